//! Reads and writes the objects in a cluster's namespace, and never writes those of somebody else.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Result;
use crate::resource::KvCluster;

/// The label with the name of the cluster, on all of its objects but the pods of backups.
pub const CLUSTER_LABEL: &str = "raft-kv.dev/cluster";

pub trait Object:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned
{
}

impl<K> Object for K where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + Debug
        + DeserializeOwned
{
}

#[derive(Clone, Copy)]
pub struct Objects<'a> {
    pub client: &'a Client,
    pub cluster: &'a KvCluster,
}

impl Objects<'_> {
    pub fn api<K: Object>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.cluster.namespace().unwrap_or_default())
    }

    /// Fails if the name is taken, for example by the plain manifest, or by a deleted cluster
    /// whose objects Kubernetes has yet to collect.
    pub async fn get_own<K: Object>(&self, name: &str) -> Result<Option<K>> {
        let Some(object) = self.api::<K>().get_opt(name).await? else { return Ok(None) };
        let has_label = object.labels().get(CLUSTER_LABEL) == Some(&self.cluster.name_any());
        let mut owners = object.owner_references().iter();
        if has_label && owners.all(|owner| Some(&owner.uid) == self.cluster.uid().as_ref()) {
            return Ok(Some(object));
        }
        let kind = K::kind(&());
        Err(format!("the {kind} {name} is not ours: delete it, or choose another name").into())
    }

    /// Creates or changes the object.
    pub async fn apply<K: Object>(&self, manifest: Value) -> Result<K> {
        self.get_own::<K>(name_in(&manifest)).await?;
        self.patch(manifest, false).await
    }

    /// Returns what [`Objects::apply`] would make of the object.
    pub async fn preview<K: Object>(&self, manifest: Value) -> Result<K> {
        self.patch(manifest, true).await
    }

    /// Deletes the object with this UID. Fails if another one has taken its name.
    pub async fn delete<K: Object>(&self, name: &str, uid: &str, how: DeleteParams) -> Result<()> {
        self.api::<K>().delete(name, &how.preconditions(same_object(uid))).await?;
        Ok(())
    }

    async fn patch<K: Object>(&self, mut manifest: Value, dry_run: bool) -> Result<K> {
        manifest["apiVersion"] = json!(K::api_version(&()));
        manifest["kind"] = json!(K::kind(&()));
        let params = PatchParams { dry_run, ..PatchParams::apply("kv-operator").force() };
        Ok(self.api().patch(name_in(&manifest), &params, &Patch::Apply(&manifest)).await?)
    }
}

pub fn same_object(uid: &str) -> Preconditions {
    Preconditions { uid: Some(uid.to_owned()), resource_version: None }
}

fn name_in(manifest: &Value) -> &str {
    manifest["metadata"]["name"].as_str().unwrap_or_default()
}

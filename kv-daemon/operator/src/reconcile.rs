//! One pass over one cluster: observes it, carries out the next step, and writes the status.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::runtime::controller::Action;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::nodes::{Credentials, Nodes};
use crate::objects::{Objects, same_object};
use crate::observe::{observe, serving_ordinal};
use crate::resource::KvCluster;
use crate::status::{Status, describe};
use crate::step::{Step, leaves_member_without_pod, next_step};
use crate::view::{Start, View};
use crate::{Error, Result, backups, domain, manifests};

/// The operator polls, because Kubernetes does not tell it what the nodes know.
pub const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// A pass is given up after this time, so that no step follows from an old view. So is any other request.
pub const TIMEOUT: Duration = Duration::from_secs(30);

const NO_ANSWER: &str = "the API server has not answered in time";

pub struct Context {
    pub client: Client,
    /// The domain of Kubernetes, if it is known.
    pub domain: Option<String>,
}

pub async fn reconcile(cached: Arc<KvCluster>, context: Arc<Context>) -> io::Result<Action> {
    let client = &context.client;
    let (api, name) = (Objects { client, cluster: &cached }.api(), cached.name_any());
    let cluster: Option<KvCluster> = in_time(api.get_opt(&name)).await?;
    let Some(cluster) = cluster.filter(|it| it.metadata.deletion_timestamp.is_none()) else {
        return Ok(Action::await_change());
    };

    let mut status = cluster.status.clone().unwrap_or_default();
    let pass = pass(&context, cluster.clone(), &mut status);
    let result = timeout(TIMEOUT, pass).await.unwrap_or_else(|_| Err(NO_ANSWER.into()));
    let is_idle = result.unwrap_or_else(|error| {
        log::warn!("{}: {}", full_name(&cluster), explain(&error));
        status.record_no_view(&cluster, explain(&error));
        false
    });
    if cluster.status.as_ref() != Some(&status) {
        // With the UID, this status cannot land on a new resource of the same name.
        let patch = Patch::Merge(json!({"metadata": {"uid": cluster.uid()}, "status": status}));
        in_time(api.patch_status(&name, &PatchParams::default(), &patch)).await?;
    }
    Ok(Action::requeue(if is_idle { IDLE_INTERVAL } else { BUSY_INTERVAL }))
}

async fn in_time<T>(request: impl Future<Output = kube::Result<T>>) -> io::Result<T> {
    let result = timeout(TIMEOUT, request).await.map_err(|_| io::Error::other(NO_ANSWER))?;
    result.map_err(io::Error::other)
}

/// Returns whether there is nothing to do. Fails if it gets no view.
async fn pass(context: &Context, mut cluster: KvCluster, status: &mut Status) -> Result<bool> {
    let client = &context.client;
    let credentials = Credentials::read(Objects { client, cluster: &cluster }).await?;
    domain::choose(&mut cluster, context.domain.as_deref(), credentials.certificate.as_deref())?;
    let cluster = &cluster;
    let (objects, nodes) = (Objects { client, cluster }, Nodes { cluster, credentials });
    if !cluster.spec.paused {
        // Nothing is created beside a StatefulSet of somebody else.
        objects.get_own::<StatefulSet>(&cluster.name_any()).await?;
        objects.apply::<Service>(manifests::node_service(cluster)).await?;
    }

    let view = observe(objects, &nodes).await?;
    status.record_view(cluster, &view);
    let step = next_step(cluster, &view);
    let (reason, message) = describe(cluster, &view, &step);
    if reason == "Working" || status.message.as_ref() != Some(&message) {
        log::info!("{}: {reason}: {message}", full_name(cluster));
    }
    let result = async {
        if !cluster.spec.paused {
            let unavailable_max = u32::from(!leaves_member_without_pod(&view, &step));
            let budget = manifests::disruption_budget(cluster, unavailable_max);
            objects.apply::<PodDisruptionBudget>(budget).await?;
        }
        carry_out(objects, &nodes, &view, &step).await?;
        // Clients get their service only when the cluster can no longer be founded a second time.
        if view.start == Some(Start::Join) && !cluster.spec.paused {
            let is_first_alone = cluster.spec.replicas == 1 && view.has_healthy_member(0);
            objects.apply::<Service>(manifests::client_service(cluster, is_first_alone)).await?;
        }
        Result::Ok(())
    };
    let result = result.await;
    match result {
        Ok(()) => status.record_progress(cluster, reason, message),
        Err(error) => {
            log::warn!("{}: {}", full_name(cluster), explain(&error));
            // An object has changed since the view, or the disruption budget is used up.
            let is_transient = matches!(error.downcast_ref(), Some(kube::Error::Api(it)) if matches!(it.code, 409 | 429));
            let reason = if is_transient { "Waiting" } else { "Failed" };
            status.record_progress(cluster, reason, format!("{message}: {}", explain(&error)));
        }
    }

    if let Some(id) = &view.cluster_id {
        let result = backups::reconcile(objects, id, &mut status.last_backup).await;
        status.record_backups(cluster, result.err().as_ref().map(explain));
    }
    Ok(matches!(step, Step::Done | Step::Paused))
}

pub async fn carry_out(
    objects: Objects<'_>,
    nodes: &Nodes<'_>,
    view: &View,
    step: &Step,
) -> Result<()> {
    let cluster = objects.cluster;
    let (pods, claims) = (objects.api::<Pod>(), objects.api::<PersistentVolumeClaim>());
    let serving = serving_ordinal(view).unwrap_or_default();
    match step {
        Step::Found { backup } => {
            write_start(objects, &Start::Found { backup: backup.clone() }, None, view).await?;
        }
        Step::Join { cluster_id } => {
            write_start(objects, &Start::Join, cluster_id.as_deref(), view).await?;
        }
        Step::ApplySet { replicas } => {
            let size = view.set.as_ref().map_or(&cluster.spec.storage.size, |it| &it.volume_size);
            let mut set = manifests::stateful_set(cluster, view.start.as_ref(), *replicas, size);
            set["metadata"]["resourceVersion"] = json!(view.set_version);
            objects.apply::<StatefulSet>(set).await?;
        }
        Step::OrphanPods => {
            let uid = view.set.as_ref().map_or("", |set| &set.uid);
            objects.delete::<StatefulSet>(&cluster.name_any(), uid, DeleteParams::orphan()).await?;
        }
        Step::GrowClaim(ordinal) => {
            let requests = json!({"storage": cluster.spec.storage.size});
            let patch = Patch::Merge(json!({"spec": {"resources": {"requests": requests}}}));
            claims.patch(&cluster.claim_name(*ordinal), &PatchParams::default(), &patch).await?;
        }
        Step::DeleteClaim(ordinal) => {
            let (name, uid) = (cluster.claim_name(*ordinal), &view.claims[ordinal].uid);
            objects.delete::<PersistentVolumeClaim>(&name, uid, DeleteParams::default()).await?;
        }
        Step::EvictPod(ordinal) => {
            // `Api::evict` misspells `deleteOptions`, so the API server would ignore the UID.
            let name = cluster.pod_name(*ordinal);
            let eviction = json!({
                "apiVersion": "policy/v1",
                "kind": "Eviction",
                "metadata": {"name": name},
                "deleteOptions": {"preconditions": same_object(&view.pods[ordinal].uid)},
            });
            let params = PostParams::default();
            pods.create_subresource::<_, Value>("eviction", &name, &params, &eviction).await?;
        }
        Step::DeletePod(ordinal) => {
            let (name, uid) = (cluster.pod_name(*ordinal), &view.pods[ordinal].uid);
            objects.delete::<Pod>(&name, uid, DeleteParams::default()).await?;
        }
        Step::TransferLeadership { to } => {
            nodes.client(serving)?.transfer_leadership(Some(&cluster.pod_name(*to))).await?;
        }
        Step::AddMember(ordinal) => {
            let name = cluster.pod_name(*ordinal);
            nodes.client(serving)?.add_member(&name, &cluster.address(&name), true).await?;
        }
        Step::RemoveMember { node_id, .. } => {
            nodes.client(serving)?.remove_member(node_id).await?;
        }
        Step::FinishUpgrade => nodes.finish_upgrade(serving).await?,
        Step::Wait(_) | Step::Blocked(_) | Step::Paused | Step::Done => {}
    }
    Ok(())
}

async fn write_start(
    objects: Objects<'_>,
    start: &Start,
    cluster_id: Option<&str>,
    view: &View,
) -> Result<()> {
    let manifest = manifests::start_config(objects.cluster, start, cluster_id);
    let mut config: ConfigMap = serde_json::from_value(manifest)?;
    config.metadata.resource_version = view.start_version.clone();
    let (api, params) = (objects.api(), PostParams::default());
    match config.metadata.resource_version {
        None => api.create(&params, &config).await?,
        Some(_) => api.replace(&config.name_any(), &params, &config).await?,
    };
    Ok(())
}

fn explain(error: &Error) -> String {
    match error.downcast_ref() {
        Some(kube::Error::Api(status)) => status.message.clone(),
        _ => error.to_string(),
    }
}

fn full_name(cluster: &KvCluster) -> String {
    format!("{}/{}", cluster.namespace().unwrap_or_default(), cluster.name_any())
}

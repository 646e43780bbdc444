//! The resource `KvCluster`, and the rules by which the API server refuses a spec. The comments on
//! the fields are what `kubectl explain` shows.

use std::collections::BTreeMap;

use kube::{CustomResource, ResourceExt};
use schemars::{JsonSchema, Schema};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::status::Status;

pub const REPLICAS_MAX: u32 = 9;

/// A part of a pod's spec. The API server checks it when the StatefulSet is written.
pub type Object = Map<String, Value>;

/// What the cluster should be like.
#[allow(clippy::duplicated_attributes, reason = "several columns have the same type")]
#[derive(Clone, Debug, Default, CustomResource, Serialize, Deserialize, JsonSchema)]
#[kube(group = "raft-kv.dev", version = "v1alpha1", kind = "KvCluster", namespaced)]
#[kube(doc = "A cluster of raft-kv.", status = "Status")]
#[kube(scale(spec_replicas_path = ".spec.replicas", status_replicas_path = ".status.replicas"))]
#[kube(
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.ready"),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader"),
    printcolumn(name = "Level", type_ = "integer", json_path = ".status.level"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.message")
)]
#[kube(validation = Rule::new("self.metadata.name.matches('^[a-z][-a-z0-9]{0,39}$')")
    .message("the name must begin with a letter, and have no dot and at most 40 characters"))]
// The bound is what the volumes have, so a size that the storage class refuses can be taken back.
#[kube(validation = Rule::new("!has(oldSelf.status) || !has(oldSelf.status.volumeSize) \
    || self.spec.storage.size == oldSelf.spec.storage.size \
    || !quantity(self.spec.storage.size).isLessThan(quantity(oldSelf.status.volumeSize))")
    .message("volumes cannot shrink: storage.size must be at least status.volumeSize"))]
#[schemars(extend("x-kubernetes-validations" = [
    {"rule": "self.replicas != 2",
     "message": "two replicas stop when either fails: choose 1, or 3 or more"},
    {"rule": "self.insecure || has(self.tlsSecret) && has(self.tokensSecret)",
     "message": "set tlsSecret and tokensSecret, or allow everybody in with insecure: true"},
    {"rule": "has(self.tlsSecret) || !has(self.tokensSecret)",
     "message": "tokensSecret needs tlsSecret, because nodes know each other by certificates"},
    {"rule": "has(self.tlsSecret) == has(oldSelf.tlsSecret)",
     "message": "TLS cannot be turned on or off: restore a backup into a new cluster"},
    {"rule": "has(self.tokensSecret) || !has(oldSelf.tokensSecret)",
     "message": "tokens cannot be turned off: restore a backup into a new cluster"},
    {"rule": "has(self.encryptionSecret) == has(oldSelf.encryptionSecret) \
        && (!has(self.encryptionSecret) || self.encryptionSecret == oldSelf.encryptionSecret)",
     "message": "encryptionSecret cannot change: restore a backup into a new cluster"},
    {"rule": "has(self.storage.className) == has(oldSelf.storage.className) \
        && (!has(self.storage.className) || self.storage.className == oldSelf.storage.className)",
     "message": "storage.className cannot change: restore a backup into a new cluster"},
    {"rule": "has(oldSelf.restore) || !has(self.restore)",
     "message": "only a new cluster can start from a backup"},
]))]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// The number of members: 1, or 3 to 9.
    #[schemars(range(min = 1, max = REPLICAS_MAX))]
    pub replicas: u32,
    /// An image with the programs kv-daemon and kv, of version 0.7.0 or newer.
    #[schemars(pattern(r"^\S+$"))]
    pub image: String,
    /// The secrets with which the image is pulled.
    pub image_pull_secrets: Option<Vec<String>>,
    /// The volume of each member.
    pub storage: Storage,
    /// Allows a cluster without certificates or without tokens, which every pod can use.
    #[serde(default)]
    pub insecure: bool,
    /// A secret with the nodes' certificate in tls.crt and tls.key, and its CA in ca.crt.
    #[schemars(length(min = 1, max = 253))]
    pub tls_secret: Option<String>,
    /// A secret with the file of `kv token new` in tokens, and an admin's token in operator-token.
    #[schemars(length(min = 1, max = 253))]
    pub tokens_secret: Option<String>,
    /// A secret with at least 32 random bytes in key, which encrypt the volumes.
    #[schemars(length(min = 1, max = 253))]
    pub encryption_secret: Option<String>,
    /// The resources of each node. The default is half a CPU and 2Gi of memory.
    #[schemars(transform = keep_fields)]
    pub resources: Option<Object>,
    /// More settings of the nodes, such as KV_QUOTA.
    #[schemars(extend("maxProperties" = 64, "x-kubernetes-validations" = [{
        "rule": "self.all(name, !name.matches('^KV_(ID|.*PORT|BIND_ADDRESS|ADVERTISE|\
            DATA_DIR|PEERS?(_.*)?|JOIN|BOOTSTRAP|LEARNER|RESTORE.*|INSECURE|TLS_.*|.*_FILE)$'))",
        "message": "the operator sets the addresses, the files and the way to start",
    }]))]
    pub env: Option<BTreeMap<String, String>>,
    /// Where the pods run. By default, each needs a machine of its own.
    pub scheduling: Option<Scheduling>,
    /// More labels for the pods of nodes and backups.
    pub pod_labels: Option<BTreeMap<String, String>>,
    /// Annotations for the pods of nodes and backups.
    pub pod_annotations: Option<BTreeMap<String, String>>,
    /// Takes the place of the user and the groups 65532 in all pods. With {}, the platform chooses them.
    #[schemars(transform = keep_fields)]
    pub pod_security_context: Option<Object>,
    /// Adds to the security context of all containers.
    #[schemars(transform = keep_fields)]
    pub security_context: Option<Object>,
    /// The end of the nodes' host names. The default is the operator's, if the certificate allows it.
    #[schemars(pattern(r"^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$"), length(max = 100))]
    pub cluster_domain: Option<String>,
    /// Takes backups regularly.
    pub backups: Option<Backups>,
    /// The backup that a new cluster starts from. It has no effect after that.
    pub restore: Option<Restore>,
    /// Finishes the upgrade once all members run this image. There is no way back.
    pub finish_upgrade_to: Option<String>,
    /// Makes the operator change nothing but the status.
    #[serde(default)]
    pub paused: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Storage {
    /// The size, such as 20Gi. It can grow if the storage class allows that.
    #[schemars(pattern(r"^[1-9][0-9]{0,5}(Mi|Gi|Ti)$"), length(max = 8))]
    pub size: String,
    /// The storage class, if not the default one.
    #[schemars(length(max = 253))]
    pub class_name: Option<String>,
}

/// The fields mean the same as in a pod.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Scheduling {
    #[schemars(transform = keep_fields)]
    pub affinity: Option<Object>,
    pub node_selector: Option<BTreeMap<String, String>>,
    #[schemars(transform = keep_fields)]
    pub tolerations: Option<Vec<Object>>,
    #[schemars(transform = keep_fields)]
    pub topology_spread_constraints: Option<Vec<Object>>,
    pub priority_class_name: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Backups {
    /// When to take them, in the format of a CronJob.
    pub schedule: String,
    /// The PersistentVolumeClaim that holds them.
    #[schemars(length(min = 1))]
    pub claim: String,
    /// How many to keep. Each further backup replaces the oldest.
    #[schemars(range(min = 1, max = 10_000))]
    pub keep: u32,
    /// Allows backups with encryptionSecret. They are not encrypted.
    #[serde(default)]
    pub plain: bool,
    /// The resources of a backup. By default, it asks for little, and has the limits of a node.
    #[schemars(transform = keep_fields)]
    pub resources: Option<Object>,
    /// Labels that only the pods of backups get.
    pub pod_labels: Option<BTreeMap<String, String>>,
    /// Annotations that only the pods of backups get.
    pub pod_annotations: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Restore {
    /// The PersistentVolumeClaim that holds the backup.
    #[schemars(length(min = 1))]
    pub claim: String,
    /// Its path in that volume.
    #[schemars(length(min = 1))]
    pub file: String,
}

/// Keeps the API server from dropping the fields of an [`Object`], or of a list of them.
fn keep_fields(schema: &mut Schema) {
    match schema.get_mut("items").map(<&mut Schema>::try_from) {
        Some(Ok(items)) => keep_fields(items),
        _ => {
            schema.remove("additionalProperties");
            schema.insert("x-kubernetes-preserve-unknown-fields".into(), true.into());
        }
    }
}

impl KvCluster {
    /// The name of a pod, which is also the name of its member.
    pub fn pod_name(&self, ordinal: u32) -> String {
        format!("{}-{ordinal}", self.name_any())
    }

    pub fn claim_name(&self, ordinal: u32) -> String {
        format!("data-{}", self.pod_name(ordinal))
    }

    /// The name of one of the cluster's other objects.
    pub fn name_with(&self, suffix: &str) -> String {
        format!("{}-{suffix}", self.name_any())
    }

    pub fn host(&self, pod_name: &str) -> String {
        let namespace = self.namespace().unwrap_or_default();
        let domain = self.spec.cluster_domain.as_ref().map_or(String::new(), |it| format!(".{it}"));
        format!("{pod_name}.{}.{namespace}.svc{domain}", self.name_with("nodes"))
    }

    pub fn address(&self, pod_name: &str) -> String {
        format!("{}:8001", self.host(pod_name))
    }

    pub fn url(&self, ordinal: u32) -> String {
        let scheme = if self.spec.tls_secret.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.address(&self.pod_name(ordinal)))
    }
}

//! Which version of etcd a node reports. Clients choose features by it, and some refuse an old one.

use kv_proto::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

use crate::node::KvNode;

pub struct EtcdVersion {
    pub server: &'static str,
    pub cluster: &'static str,
    /// Only 3.6 has it.
    pub storage: Option<&'static str>,
}

impl EtcdVersion {
    /// Follows `--etcd-version`.
    pub fn of(node: &KvNode) -> EtcdVersion {
        match node.settings["etcd_version"].as_str() {
            Some("3.6") => {
                EtcdVersion { server: "3.6.5", cluster: "3.6.0", storage: Some("3.6.0") }
            }
            _ => EtcdVersion { server: ETCD_VERSION, cluster: ETCD_CLUSTER_VERSION, storage: None },
        }
    }
}

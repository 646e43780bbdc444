//! The header `KV-Cluster-Id`, with which a client says which cluster it means. After a restore,
//! another cluster answers at the same address. Only a request with the header gets one back.

use kv_api::headers::{
    ANY_CLUSTER, CLUSTER, CLUSTER_ID, SHARD_MAP, cluster_id_value, parse_cluster_id,
};
use kv_api::store_id::Sender;
use warp::http::{HeaderMap, HeaderValue};

use crate::node::KvNode;

/// Why a request is not for this node.
pub enum IdMismatch {
    /// The node belongs to no cluster yet, and might form a new one while the request waits.
    Forming,
    /// The text names both clusters.
    AnotherCluster(String),
}

/// The header of a request.
pub fn expected(headers: &HeaderMap) -> Option<&HeaderValue> {
    // A request has only a few headers, so a linear search is faster than a hash lookup.
    headers.iter().find_map(|(name, value)| (name == CLUSTER_ID).then_some(value))
}

pub fn check(node: &KvNode, expected: Option<&HeaderValue>) -> Result<(), IdMismatch> {
    let Some(expected) = expected.filter(|it| *it != ANY_CLUSTER) else { return Ok(()) };
    match node.cluster() {
        Some(id) if Some(id.0) == parse_cluster_id(expected) => Ok(()),
        // Only a node that has started knows its name in the shard map.
        Some(id) if node.raft().is_some() && !node.doubts_cluster() => {
            Err(IdMismatch::AnotherCluster(format!(
                "The request is meant for cluster {}, but this is cluster {id}.",
                String::from_utf8_lossy(expected.as_bytes())
            )))
        }
        _ => Err(IdMismatch::Forming),
    }
}

/// What a request says about the store from whose map it has this address.
pub fn sender(headers: &HeaderMap) -> Sender<'_> {
    let value = headers.iter().find_map(|(name, value)| (name == SHARD_MAP).then_some(value));
    value.map_or(Sender::default(), |it| Sender::parse(it.to_str().unwrap_or("?")))
}

/// Names this cluster in a response. A client that did not know the id also gets the name in the
/// shard map, by which it tells another member of the map from a replacement.
pub fn add_headers(node: &KvNode, expected: Option<&HeaderValue>, headers: &mut HeaderMap) {
    let Some(expected) = expected else { return };
    // A client that took such a node for the cluster would refuse the real members.
    let Some(raft) = node.raft().filter(|_| !node.doubts_cluster()) else { return };
    if Some(raft.cluster.0) == parse_cluster_id(expected) {
        headers.insert(&CLUSTER_ID, expected.clone());
        return;
    }
    headers.insert(&CLUSTER_ID, cluster_id_value(Some(raft.cluster.0)));
    if let Some(Ok(name)) = raft.ownership().map(|it| it.cluster().as_str().parse()) {
        headers.insert(&CLUSTER, name);
    }
}

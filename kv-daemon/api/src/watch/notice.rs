//! What a node tells a [merger](super::merger) beside the events of its cluster: when slots have last
//! moved here, and which clusters there are and were.

use carp::{ClusterName, Epoch, ShardMap};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Comes first in a stream, and again before the first message that follows a move or a new map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardNotice {
    /// The last revision at which slots have arrived or left; 0 if none have.
    pub moved_at: u64,
    /// The name of the sender's cluster, and its map.
    pub map: Option<(ClusterName, Members)>,
    /// The clusters that have left the map. No slot has come from one after its revision.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub former_members: BTreeMap<ClusterName, u64>,
}

/// What a watch needs of a shard map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    /// The epoch of the map.
    pub epoch: Epoch,
    /// The URLs of each cluster.
    pub urls: BTreeMap<ClusterName, Vec<String>>,
}

impl From<&ShardMap> for Members {
    fn from(map: &ShardMap) -> Members {
        let urls = map.members().iter().map(|it| (it.id.clone(), it.urls.clone())).collect();
        Members { epoch: map.epoch(), urls }
    }
}

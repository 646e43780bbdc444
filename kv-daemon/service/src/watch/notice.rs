//! What a node tells a [merger](super::merger) beside the events of its cluster: when slots have last
//! moved here, and which clusters there are and were.

use std::collections::BTreeMap;

use carp::{ClusterName, Epoch, ShardMap};
use serde::{Deserialize, Serialize};

use super::subscription::WatchEnd;
use crate::key_range::KeyRange;
use crate::store::shared::SharedStore;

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

/// Makes the notices of one stream.
#[derive(Debug, Default)]
pub struct ShardNotices {
    /// The revision of the last move and the epoch, as they were sent.
    sent: Option<(u64, Option<Epoch>)>,
}

impl ShardNotices {
    /// The notice that has to precede a message. Call this after the message has been read from the store.
    ///
    /// # Errors
    /// A snapshot is replacing the store, so the stream has to end without the message.
    pub fn due(&mut self, store: &SharedStore) -> Result<Option<ShardNotice>, WatchEnd> {
        let read = |shared: &SharedStore| {
            shared.with_store(|store| {
                let (moved_at, ownership) =
                    (store.last_move_revision_in(&KeyRange::default()), store.ownership());
                let state = (moved_at, ownership.map(|it| it.shard_map().epoch()));
                (self.sent.replace(state) != Some(state)).then(|| {
                    let map = ownership.map(|it| (it.cluster().clone(), it.shard_map().into()));
                    let former_members = BTreeMap::clone(&store.gaps().former_members);
                    ShardNotice { moved_at, map, former_members }
                })
            })
        };
        store.unless_vacated(read).ok_or(WatchEnd::Unavailable)
    }
}

//! Decides when the stream of a watch gets a [`ShardNotice`].

use std::collections::BTreeMap;

use carp::Epoch;
use kv_api::key_range::KeyRange;
use kv_api::watch::notice::ShardNotice;

use super::subscription::WatchEnd;
use crate::store::shared::SharedStore;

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

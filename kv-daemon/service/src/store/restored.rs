//! Prepares a store that was read from a backup or an old directory for its new cluster. None of
//! this is a command: it happens before that cluster has a log.

use std::time::Duration;

use super::Store;
use super::level::MEMBER_ID_LEVEL;
use super::moves::Moves;
use super::place::{Place, Seat};
use super::rights::REVISION_BUMP;
use super::shared::SharedStore;

/// Where the data of a new cluster comes from.
#[derive(Clone, Copy, Debug)]
pub enum DataOrigin {
    /// The old cluster went on writing after it.
    Backup,
    /// The directories that are left of the old cluster.
    Recovery,
}

impl Store {
    /// By how much the revisions of a new cluster rise. Clients may remember those of the old cluster, or of
    /// another one that began with the same data. Only the clock orders such clusters, so the store goes to the
    /// clock's number, unless the operator has `given` a bump.
    pub(crate) fn revision_bump(
        &self,
        origin: DataOrigin,
        given: Option<u64>,
        unix_time: Duration,
    ) -> u64 {
        let highest = self.revision.max(self.moves.source_revision_max);
        // The microseconds order two clusters that begin within one second.
        let clock = (unix_time.as_secs() << 20) + u64::from(unix_time.subsec_micros());
        match (given, clock.max(REVISION_BUMP).checked_sub(highest), origin) {
            (Some(given), ..) => given.max(REVISION_BUMP),
            (None, Some(distance), _) => distance,
            // The store is ahead of the clock.
            (None, None, DataOrigin::Backup) => REVISION_BUMP,
            (None, None, DataOrigin::Recovery) => 0,
        }
    }
}

impl SharedStore {
    /// Raises the revisions by `Store::revision_bump`.
    pub fn renew_revisions(&mut self, origin: DataOrigin, given: Option<u64>, unix_time: Duration) {
        self.raise_revisions(self.view().revision_bump(origin, given, unix_time));
    }

    /// Continues the ids of leases at a random place, since clients may remember ids that the old
    /// cluster granted later.
    pub fn move_lease_ids(&mut self, random_bits: u64) {
        let mut store = self.view();
        store.leases.move_ids(random_bits);
        self.replace(store);
    }

    /// Drops the shard map and the keys that this cluster does not serve.
    pub fn drop_shard_map(&mut self) {
        let mut store = without_hidden_keys(&self.view());
        (store.ownership, store.store_id, store.moves) = (None, None, Moves::default());
        store.place = Place::default();
        self.replace(store);
    }

    /// Raises data with a shard map to the level at which it can say that it is not the member, and makes it say that.
    pub fn give_up_place(&mut self) {
        let mut store = self.view();
        if store.ownership.is_some() {
            store.raise_level(MEMBER_ID_LEVEL, None);
            store.place.seat = Seat::Lost;
            self.replace(store);
        }
    }
}

fn without_hidden_keys(old: &Store) -> Store {
    let mut store = old.clone();
    for key in old.map.keys().filter(|key| !old.serves(key.as_bytes())) {
        store.remove_hidden_key(key.as_bytes());
    }
    store
}

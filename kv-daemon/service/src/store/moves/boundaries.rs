//! Records the *boundaries* of slots (groups of keys): the revisions at which a slot arrived at
//! this cluster or left it. This cluster can serve a slot's history (its past changes) only from
//! the slot's arrival to its departure.
//!
//! The history does not move with the slot. The source cluster keeps the changes up to the revision
//! at which it released the slot, and the history at the destination cluster begins at a higher
//! revision. A watch that has seen all changes at the source continues at the destination without a
//! gap. Any other read of history that crosses a boundary is refused, like a read of compacted
//! history.

use std::collections::BTreeMap;
use std::sync::Arc;

use carp::Slot;
use kv_api::key_range::KeyRange;
use kv_api::transaction::routing_key;
use serde::{Deserialize, Serialize};

use crate::store::Store;

/// The slots that have moved since the oldest revision of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Boundaries {
    slots: Arc<BTreeMap<Slot, Boundary>>,
    /// The revision of the last move, even if `slots` was cleared since; 0 if nothing has moved.
    last_move_revision: u64,
}

/// The most recent arrival and departure of one slot. An arrival or a departure raises the store's
/// revision without changing any key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Boundary {
    /// The revision at which the previous owner released the slot; 0 if no arrival is recorded.
    pub released_at: u64,
    /// The revision at which the slot arrived at this cluster; 0 if no arrival is recorded.
    pub arrived_at: u64,
    /// The revision at which the slot left this cluster; 0 if no departure is recorded.
    pub left_at: u64,
}

impl Boundaries {
    pub fn last_move_revision(&self) -> u64 {
        self.last_move_revision
    }

    pub fn add_arrival(&mut self, slots: &[Slot], released_at: u64, revision: u64) {
        let boundary = Boundary { released_at, arrived_at: revision, left_at: 0 };
        Arc::make_mut(&mut self.slots).extend(slots.iter().map(|slot| (*slot, boundary)));
        self.last_move_revision = revision;
    }

    pub fn add_departure(&mut self, slots: &[Slot], revision: u64) {
        let boundaries = Arc::make_mut(&mut self.slots);
        slots.iter().for_each(|slot| boundaries.entry(*slot).or_default().left_at = revision);
        self.last_move_revision = revision;
    }

    /// Forgets all boundaries if the last move happened before `oldest_revision`, the start of the
    /// history.
    pub fn forget_before(&mut self, oldest_revision: u64) {
        if self.last_move_revision < oldest_revision && !self.slots.is_empty() {
            self.slots = Arc::default();
        }
    }
}

impl Store {
    /// The most recent arrival and departure of a key's slot.
    pub(crate) fn boundary_of(&self, key: &[u8]) -> Boundary {
        let slots = &self.moves.boundaries.slots;
        let ownership = self.ownership.as_ref().filter(|_| !slots.is_empty());
        let boundary = ownership.and_then(|it| slots.get(&it.shard_map().slot(key)));
        boundary.copied().unwrap_or_default()
    }

    /// Whether a key's slot has arrived or left after this revision.
    pub(in crate::store) fn has_moved_since(&self, key: &[u8], revision: u64) -> bool {
        revision < self.moves.boundaries.last_move_revision
            && revision < self.last_move_revision_of(key)
    }

    /// The revision of the last move of any slot that can have keys in `range`. The result can be 0
    /// if that move is older than the history.
    pub(crate) fn last_move_revision_in(&self, range: &KeyRange) -> u64 {
        routing_key(range)
            .map_or(self.moves.boundaries.last_move_revision, |key| self.last_move_revision_of(key))
    }

    fn last_move_revision_of(&self, key: &[u8]) -> u64 {
        let Boundary { arrived_at, left_at, .. } = self.boundary_of(key);
        arrived_at.max(left_at)
    }
}

//! The revisions at which slots (groups of keys) arrived at this cluster or left it.
//!
//! The history of a slot does not move with it: the source keeps the changes up to the revision at
//! which it released the slot, and the destination begins at a higher revision. A watch that has
//! seen all changes at the source continues at the destination without a gap. Any other attempt to
//! read across a move is refused, like a read of compacted history.

use std::collections::BTreeMap;
use std::sync::Arc;

use carp::Slot;
use serde::{Deserialize, Serialize};

use crate::key_range::KeyRange;
use crate::store::Store;
use crate::store::command::routing_key;

/// The slots that have moved since the oldest revision of the history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Boundaries {
    slots: Arc<BTreeMap<Slot, Boundary>>,
    /// The revision of the last move, even if it is no longer in `slots`; 0 if there was none.
    last: u64,
}

/// The most recent arrival and departure of one slot. Each of the two raises the store's revision
/// without changing any key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Boundary {
    /// The revision of the previous owner when it released the slot; 0 if no arrival is recorded.
    pub released_at: u64,
    /// The revision at which the slot arrived at this cluster; 0 if no arrival is recorded.
    pub arrived_at: u64,
    /// The revision at which the slot left this cluster; 0 if no departure is recorded.
    pub left_at: u64,
}

impl Boundaries {
    pub fn last(&self) -> u64 {
        self.last
    }

    pub fn add_arrival(&mut self, slots: &[Slot], released_at: u64, revision: u64) {
        let boundary = Boundary { released_at, arrived_at: revision, left_at: 0 };
        Arc::make_mut(&mut self.slots).extend(slots.iter().map(|slot| (*slot, boundary)));
        self.last = revision;
    }

    pub fn add_departure(&mut self, slots: &[Slot], revision: u64) {
        let all = Arc::make_mut(&mut self.slots);
        slots.iter().for_each(|slot| all.entry(*slot).or_default().left_at = revision);
        self.last = revision;
    }

    /// Forgets the per-slot records once the last move is older than the history.
    pub fn forget_before(&mut self, oldest_revision: u64) {
        if self.last < oldest_revision && !self.slots.is_empty() {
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
        revision < self.moves.boundaries.last && revision < self.last_move_of(key)
    }

    /// The revision of the last move of any slot that can have keys in `range`. The result can be 0
    /// if that move is older than the history.
    pub(in crate::store) fn last_move_in(&self, range: &KeyRange) -> u64 {
        routing_key(range).map_or(self.moves.boundaries.last, |key| self.last_move_of(key))
    }

    fn last_move_of(&self, key: &[u8]) -> u64 {
        let Boundary { arrived_at, left_at, .. } = self.boundary_of(key);
        arrived_at.max(left_at)
    }
}

//! Watches, with which a client follows the changes to a range of keys.
//!
//! A watch has no queue of events. It is only a position in the history of the store, so a slow
//! client takes no more memory than a fast one. As long as the history reaches back to that
//! position, the client gets every event. Once the position has been compacted away, the client
//! gets an error, so events are never skipped silently. A position is valid on every node of the
//! cluster, so a client can continue on another node.
//!
//! If the watched keys are in one slot (a group of keys) and the slot moves to another cluster, the
//! watch ends in this cluster, and the client resumes it in the other cluster from its last
//! position. A watch of several slots returns the changes that happen in this cluster, and the
//! module `merger` joins those of all clusters.

pub mod batching;
mod index;
pub mod notice;
mod pre_compaction_copies;
pub mod registry;
mod signal;
pub mod subscription;

use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use kv_api::transaction::routing_key;

use crate::store::moves::boundaries::Boundary;
use crate::store::shared::SharedStore;
use crate::store::{Compacted, Store};

/// How many changes one `Watch::read` looks at. That takes about 20 us, and writes to the store
/// have to wait meanwhile.
const CHANGES_PER_READ_MAX: usize = 1000;

/// The maximum total size of the keys and new values that one read returns, unless a single event
/// is larger. The previous values of the keys do not count.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// A watched range of keys, and how far the client has read the changes to these keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    range: KeyRange,
    next_id: EventId,
}

/// Why a watch cannot continue in this store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The store lacks some of the changes that the watch still has to return. The client has to
    /// read the keys and begin a new watch after the revision of that read.
    Compacted(Compacted),
    /// The keys belong to another cluster. The watch continues there at [`Watch::next_id`].
    Moved,
}

impl Watch {
    /// A watch that begins with the first event whose id is `next_id` or later.
    pub fn starting_at(range: KeyRange, next_id: EventId) -> Watch {
        Watch { range, next_id }
    }

    /// The watched keys.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The next event has this id or a later one. All earlier events have been returned.
    pub fn next_id(&self) -> EventId {
        self.next_id
    }

    /// Advances the watch to `next_id`; never moves it back. The caller must know that no skipped
    /// change is in the watched range.
    pub fn skip_to(&mut self, next_id: EventId) {
        self.next_id = self.next_id.max(next_id);
    }

    /// Returns the next events, in order. One call looks at a limited number of changes, so an
    /// empty result does not mean that the watch has caught up. The watch has caught up once the
    /// revision of `next_id` is above the store's revision. A watch that began on a node that is
    /// ahead of this one may be far above the store's revision.
    ///
    /// # Errors
    /// The watch cannot continue in this store.
    pub fn read(&mut self, store: &SharedStore) -> Result<Vec<Event>, Interruption> {
        store.with_store(|store| self.read_view(store))
    }

    /// Like [`read`](Watch::read), but reads from a view (a clone) of the store.
    pub fn read_view(&mut self, store: &Store) -> Result<Vec<Event>, Interruption> {
        // A range has a routing key if all its keys are in one slot. Only the watch of such a range
        // follows a move. Any other watch reports just the changes made in this cluster.
        let Some((key, ownership)) = routing_key(&self.range).zip(store.ownership()) else {
            let gap_revision = store.gaps().last_gap_revision;
            if self.next_id.revision < gap_revision {
                let oldest_revision = gap_revision.max(store.oldest_revision());
                return Err(Interruption::Compacted(Compacted { oldest_revision }));
            }
            return self.read_changes(store);
        };
        let (is_served, boundary) = (ownership.serves(key), store.boundary_of(key));
        // These are revisions. The previous owner gave up the slot at its revision `released_at`.
        // This cluster got the slot at `arrived_at`, and gave it away at `left_at`. Each is 0 if no
        // such move is recorded.
        let Boundary { released_at, arrived_at, left_at } = boundary;
        // Another cluster serves the keys, and the watch has returned all changes made here.
        if !is_served && left_at <= self.next_id.revision {
            return Err(Interruption::Moved);
        }
        // The watch still needs changes that the slot's previous owner made. This cluster does not
        // have them, because history does not move with a slot.
        if self.next_id.revision < released_at {
            return Err(Interruption::Compacted(Compacted { oldest_revision: arrived_at }));
        }
        self.skip_to(EventId { revision: arrived_at, number: 0 });
        let events = self.read_changes(store)?;
        if is_served {
            return Ok(events);
        }
        // The keys left this cluster at `left_at`, so the watch must not advance beyond that.
        self.next_id = self.next_id.min(EventId { revision: left_at, number: 0 });
        match events.is_empty() && self.next_id.revision == left_at {
            true => Err(Interruption::Moved),
            false => Ok(events),
        }
    }

    /// A client takes the only cluster of a store for all of it. So a watch of several slots cannot begin there
    /// before the last of them has arrived: their earlier changes have left with another cluster.
    pub(crate) fn check_start(&self, store: &Store) -> Result<(), Interruption> {
        if store.ownership().is_none_or(|it| it.has_other_clusters()) {
            return Ok(());
        }
        let oldest_revision = store.last_move_revision_in(&self.range);
        match self.next_id.revision < oldest_revision && routing_key(&self.range).is_none() {
            true => Err(Interruption::Compacted(Compacted { oldest_revision })),
            false => Ok(()),
        }
    }

    /// Whether one read does not reach the end of the history.
    pub(crate) fn is_far_behind(&self, store: &SharedStore) -> bool {
        store.with_store(|store| CHANGES_PER_READ_MAX < store.history.count_from(self.next_id))
    }

    /// Advances to the next change in the range. The first skip over a long history is slow.
    pub(crate) fn skip_other_keys(&mut self, store: &SharedStore) {
        self.skip_to(store.view().next_change(&self.range, self.next_id).unwrap_or_default());
    }

    fn read_changes(&mut self, store: &Store) -> Result<Vec<Event>, Interruption> {
        let changes =
            store.changes(&self.range, self.next_id, CHANGES_PER_READ_MAX, EVENT_BYTES_MAX);
        let (events, next_id) = changes.map_err(Interruption::Compacted)?;
        self.next_id = next_id;
        Ok(events)
    }
}

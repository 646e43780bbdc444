//! Watches, with which a client follows the changes to a range of keys.
//!
//! A watch is a position in the history of the store and not a queue, so a slow client takes no
//! more memory than a fast one. As long as the history reaches back to that position, the client
//! gets every event. Once the position has been compacted away, the client gets an error, so events
//! are never skipped silently. A position is valid on every node of the cluster, so a client can
//! continue on another node.
//!
//! If the watched keys are in one slot (a group of keys) and the slot moves to another cluster, the
//! watch ends in this cluster, and the client resumes it in the other cluster from its last
//! position. A watch of several slots returns the changes that happen in this cluster.

use crate::key_range::KeyRange;
use crate::request::{Event, EventId};
use crate::store::command::routing_key;
use crate::store::moves::boundaries::Boundary;
use crate::store::shared::SharedStore;
use crate::store::{Compacted, Store};

/// How many changes one `Watch::read` looks at. This takes about 20 us, during which writes wait.
const CHANGES_PER_READ: usize = 1000;

/// The maximum total size of the keys and new values that one read returns, unless a single event
/// is larger. The previous values of the keys do not count.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// A watched range of keys, and how far the client has read the changes to these keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    range: KeyRange,
    next: EventId,
}

/// Why a watch cannot continue in this store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The store lacks some of the changes that the watch still has to return. The client has to
    /// read the keys and begin a new watch after the revision of that read.
    Compacted(Compacted),
    /// The keys belong to another cluster. The watch continues there at [`Watch::next`].
    Moved,
}

impl Watch {
    /// A watch that begins with the first event whose id is `next` or later.
    pub fn from(range: KeyRange, next: EventId) -> Watch {
        Watch { range, next }
    }

    /// The watched keys.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The next event has this id or a later one. All earlier events have been returned.
    pub fn next(&self) -> EventId {
        self.next
    }

    /// Advances the watch to `next`; never moves it back. The caller must know that no skipped
    /// change is in the watched range.
    pub fn skip_to(&mut self, next: EventId) {
        self.next = self.next.max(next);
    }

    /// Returns the next events, in order. If there are none and `next` is above the revision of the
    /// store, the watch has seen everything. A watch that began on another node may be ahead of
    /// this store.
    ///
    /// # Errors
    /// The watch cannot continue in this store.
    pub fn read(&mut self, store: &SharedStore) -> Result<Vec<Event>, Interruption> {
        store.with(|store| self.read_view(store))
    }

    /// Like [`read`](Watch::read), but reads from a view (a clone) of the store.
    pub fn read_view(&mut self, store: &Store) -> Result<Vec<Event>, Interruption> {
        // A range has a routing key if all its keys are in one slot. Only then do moves matter.
        let Some((key, ownership)) = routing_key(&self.range).zip(store.ownership()) else {
            return self.read_changes(store);
        };
        let (is_served, boundary) = (ownership.serves(key), store.boundary_of(key));
        let Boundary { released_at, arrived_at, left_at } = boundary;
        if !is_served && left_at <= self.next.revision {
            return Err(Interruption::Moved);
        }
        if self.next.revision < released_at {
            return Err(Interruption::Compacted(Compacted { oldest: arrived_at }));
        }
        self.skip_to(EventId { revision: arrived_at, number: 0 });
        let events = self.read_changes(store)?;
        if is_served {
            return Ok(events);
        }
        // The keys left this cluster at `left_at`, so the watch must not advance beyond that.
        self.next = self.next.min(EventId { revision: left_at, number: 0 });
        match events.is_empty() && self.next.revision == left_at {
            true => Err(Interruption::Moved),
            false => Ok(events),
        }
    }

    fn read_changes(&mut self, store: &Store) -> Result<Vec<Event>, Interruption> {
        let changes = store.changes(&self.range, self.next, CHANGES_PER_READ, EVENT_BYTES_MAX);
        let (events, next) = changes.map_err(Interruption::Compacted)?;
        self.next = next;
        Ok(events)
    }
}

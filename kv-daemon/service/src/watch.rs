//! A watch: a client that follows the changes of some keys.
//!
//! A watch is a position in the history of the store and not a queue, so a slow client takes no
//! more memory than a fast one. The client gets every event as long as the history reaches back to
//! that position, and an error after that; events are never skipped silently. The position means
//! the same on every node, so a client can continue on another node.

use crate::key_range::KeyRange;
use crate::request::{Event, EventId};
use crate::store::shared::SharedStore;
use crate::store::{Compacted, Store};

/// How many changes one `Watch::read` looks at. This takes about 20 us, during which writes wait.
const VISITED_MAX: usize = 1000;

/// The maximum total size of the keys and new values that one read returns, unless a single event is
/// larger. The previous values of the keys do not count.
const EVENT_BYTES_MAX: usize = 1 << 20;

/// The position of a client in the changes of a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch {
    range: KeyRange,
    next: EventId,
}

impl Watch {
    /// A watch that begins with the event `next`, or with the first event after that id.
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
    /// The store has forgotten changes that this watch has not seen. The client has to read the
    /// keys and begin a new watch after the revision of that read.
    pub fn read(&mut self, store: &SharedStore) -> Result<Vec<Event>, Compacted> {
        store.with(|store| self.read_view(store))
    }

    /// Like [`read`](Watch::read), but reads from a view (a clone) of the store.
    pub fn read_view(&mut self, store: &Store) -> Result<Vec<Event>, Compacted> {
        let (events, next) = store.changes(&self.range, self.next, VISITED_MAX, EVENT_BYTES_MAX)?;
        self.next = next;
        Ok(events)
    }
}

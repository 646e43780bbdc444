//! The recent changes of the store. Watches stream them to clients. A read at an older revision
//! uses them to reconstruct the old records.
//!
//! The history is part of the replicated state, so it is identical on every node, even after a
//! restart or after installing a snapshot. Applying a write only adds to the history. The leader
//! proposes [compactions](Store::compact) when the history gets too large ([`crate::upkeep`]).
//! Nodes do not compact on their own, because their limits may differ and their states would
//! diverge.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::Store;
use super::ordered_map::{Builder, OrderedMap};
use super::record::{Key, Stored};
use crate::key_range::KeyRange;
use crate::request::{Event, EventId};

/// The memory overhead of a change: 168 bytes in the map, plus the overhead of the old value's
/// buffer. The bytes of the key and of the old value are counted separately.
const CHANGE_OVERHEAD_BYTES: u64 = 196;

/// How many changes one compaction forgets at most, unless a single transaction has more. The limit
/// exists because a node sends no heartbeats while it compacts.
const COMPACTED_CHANGES_MAX: usize = 100_000;

/// The B-tree of the history has narrower nodes than the other maps. Changes are large, and a write
/// has to copy the last leaf whenever a clone of the store shares that leaf.
const CHANGES_PER_LEAF: usize = 16;

/// The changes of the revisions from `first` on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    changes: OrderedMap<EventId, Change, CHANGES_PER_LEAF>,
    /// The id of the newest change.
    last: EventId,
    /// The oldest revision that can be read. Earlier changes are forgotten.
    first: u64,
    /// About how much memory the changes take.
    bytes: u64,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub key: Key,
    /// The record after the change; `None` if the key was deleted.
    pub after: Option<Stored>,
    /// The record before the change; `None` if the key did not exist.
    pub before: Option<Stored>,
}

/// The history does not reach back to this position any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The oldest revision that can still be read.
    pub oldest: u64,
}

impl History {
    /// An empty history that begins at this revision.
    pub fn starting_at(first: u64) -> History {
        History { first, ..History::default() }
    }

    pub fn first(&self) -> u64 {
        self.first
    }

    pub fn len(&self) -> usize {
        self.changes.len()
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a change at this revision, which must not be lower than the revision of the last
    /// change.
    pub fn push(&mut self, revision: u64, change: Change) {
        let is_same_revision = self.last.revision == revision && self.changes.len() != 0;
        let number = if is_same_revision { self.last.number + 1 } else { 0 };
        self.last = EventId { revision, number };
        self.bytes += change.bytes();
        self.changes.append(self.last, change);
    }

    /// Sets the lease in the last change, if that change is a put of this key at this revision. A
    /// put with a lease is two operations (put, then expire). Without this method, the put's event
    /// would not show the lease.
    pub fn set_last_lease(&mut self, revision: u64, key: &[u8], lease: u64) {
        if self.last.revision == revision
            && let Some(change) = self.changes.get_mut(&self.last)
            && change.key.as_bytes() == key
            && let Some(after) = &mut change.after
        {
            after.lease = lease;
        }
    }

    /// All changes from this id on.
    pub fn from(&self, first: EventId) -> impl Iterator<Item = (&EventId, &Change)> {
        self.changes.range(Bound::Included(&first))
    }

    /// All changes before the id `end` (all changes if it is `None`), the newest first.
    pub fn before(&self, end: Option<EventId>) -> impl Iterator<Item = (&EventId, &Change)> {
        self.changes.range_down(end.as_ref().map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Builds a history from `changes`, which must be ordered newest first.
    pub fn restore(first: u64, changes: Vec<(EventId, Change)>) -> History {
        let mut history = History::starting_at(first);
        let mut map = Builder::new();
        for (id, change) in changes.into_iter().rev() {
            history.last = id;
            history.bytes += change.bytes();
            map.push(id, change);
        }
        History { changes: map.finish(), ..history }
    }

    /// The revision to compact to in order to free `bytes` bytes, while dropping at most `count`
    /// changes. `None` if that means dropping all changes. The changes of one revision are kept or
    /// dropped together.
    pub fn compaction_target(&self, mut bytes: u64, count: usize) -> Option<u64> {
        let is_kept = |(at, (_, change)): &(usize, (&EventId, &Change))| {
            let is_kept = bytes == 0 || *at == count;
            bytes = bytes.saturating_sub(change.bytes());
            is_kept
        };
        self.changes.iter().enumerate().find(is_kept).map(|(_, (id, _))| id.revision)
    }

    fn compact(&mut self, mut first: u64) {
        let mut forgotten = 0;
        self.changes.remove_first_while(|id, change| {
            if first <= id.revision {
                return false;
            }
            self.bytes -= change.bytes();
            forgotten += 1;
            if forgotten == COMPACTED_CHANGES_MAX {
                first = id.revision + 1;
            }
            true
        });
        self.first = first;
        // The history can end up empty, because moving slots (groups of keys) between clusters
        // raises the revision without changing any key.
        if self.changes.len() == 0 {
            self.last = EventId::default();
        }
    }
}

impl Change {
    fn bytes(&self) -> u64 {
        let old_value = self.before.as_ref().map_or(0, |before| before.value.len());
        CHANGE_OVERHEAD_BYTES + (self.key.as_bytes().len() + old_value) as u64
    }
}

impl Store {
    /// The oldest revision that can be read.
    pub fn oldest_revision(&self) -> u64 {
        self.history.first()
    }

    /// The number of changes in the history, and about how much memory they take.
    pub fn history_size(&self) -> (u64, u64) {
        (self.history.len() as u64, self.history.bytes())
    }

    /// Forgets the changes before this revision, or the first [`COMPACTED_CHANGES_MAX`] of them.
    pub(super) fn compact(&mut self, revision: u64) {
        let revision = revision.min(self.revision);
        if self.history.first < revision {
            self.history.compact(revision);
            self.moves.boundaries.forget_before(self.history.first);
        }
    }

    /// The changes to keys in `range`, starting at the id `from`. Looks at up to `visited_max`
    /// changes. Returns the id to continue with; if no changes remain, the revision of that id is
    /// above the store's revision.
    pub fn changes(
        &self,
        range: &KeyRange,
        from: EventId,
        visited_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Event>, EventId), Compacted> {
        if from.revision < self.history.first {
            return Err(Compacted { oldest: self.history.first });
        }
        let (mut events, mut bytes) = (Vec::new(), 0);
        for (visited, (id, change)) in self.history.from(from).enumerate() {
            if visited == visited_max {
                return Ok((events, *id));
            }
            if range.contains(change.key.as_bytes()) {
                let event = change.to_event(*id);
                bytes += event.key.len() + event.record.as_ref().map_or(0, |it| it.value.len());
                if bytes_max < bytes && !events.is_empty() {
                    return Ok((events, *id));
                }
                events.push(event);
            }
        }
        Ok((events, from.max(EventId { revision: self.revision + 1, number: 0 })))
    }

    /// Calls `visit` with the key of each change, for up to `count` changes starting at `from`.
    /// Returns the id to continue with, like [`changes`](Store::changes).
    pub fn visit_changes(
        &self,
        from: EventId,
        count: usize,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<EventId, Compacted> {
        if from.revision < self.history.first {
            return Err(Compacted { oldest: self.history.first });
        }
        for (visited, (id, change)) in self.history.from(from).enumerate() {
            if visited == count {
                return Ok(*id);
            }
            visit(change.key.as_bytes());
        }
        Ok(from.max(EventId { revision: self.revision + 1, number: 0 }))
    }

    /// For each key in `range` that has changed since `revision`, returns its record at that
    /// revision (`None` if it did not exist). Overlaying these on the current keys gives the old
    /// state.
    pub(super) fn old_records_at(
        &self,
        range: &KeyRange,
        revision: u64,
    ) -> Result<BTreeMap<&Key, Option<&Stored>>, Compacted> {
        let oldest = self.history.first.max(self.last_move_in(range));
        if revision < oldest {
            return Err(Compacted { oldest });
        }
        let mut old_records = BTreeMap::new();
        for (_, change) in self.history.from(EventId { revision: revision + 1, number: 0 }) {
            if range.contains(change.key.as_bytes()) {
                // The key's record at `revision` is the `before` of its first later change.
                old_records.entry(&change.key).or_insert(change.before.as_ref());
            }
        }
        Ok(old_records)
    }
}

impl Change {
    fn to_event(&self, id: EventId) -> Event {
        Event {
            id,
            key: self.key.to_bytes(),
            record: self.after.as_ref().map(Stored::to_record),
            previous: self.before.as_ref().map(Stored::to_record),
        }
    }
}

//! The recent changes of the store. Watches stream them to clients. A read at an older revision
//! uses them to reconstruct the old records.
//!
//! The history is part of the replicated state, so it is identical on every node, even after a
//! restart or after installing a snapshot. Applying a write only adds to the history. The leader
//! proposes [compactions](Store::compact) when the history gets too large ([`crate::upkeep`]).
//! Nodes do not compact on their own: they may be configured with different size limits, so their
//! states would diverge.

mod index;

use std::collections::{BTreeMap, BTreeSet, LinkedList};
use std::ops::Bound;

use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use kv_api::transaction::routing_key;

use self::index::Index;
use super::Store;
use super::files::Filed;
use super::level::TTL_HISTORY_LEVEL;
use super::ordered_map::{Builder, OrderedMap};
use super::record::{Key, StoredRecord};
use crate::reference::Reference;

pub(super) use self::index::Run;

/// The memory overhead of a change: its place in a leaf, and the head of the old record,
/// rounded up by the allocator. The bytes of the key and of the old value are counted separately.
const CHANGE_OVERHEAD_BYTES: u64 = 128;

/// How many changes one compaction forgets at most, unless a single transaction has more. The limit
/// keeps a compaction short, because a node sends no heartbeats while it compacts.
const COMPACTED_CHANGES_MAX: usize = 100_000;

/// The B-tree of the history has smaller leaves than the store's other maps, so that a leaf is
/// cheap to copy. That matters because a write has to copy the last
/// leaf whenever a clone of the store shares that leaf. They also have a size class of their own (768 bytes),
/// which no node of the keys or the leases has, so that a compaction frees whole pages.
const CHANGES_PER_LEAF: usize = 11;

/// To get a new revision, a leader creates and deletes a key that has this prefix and a number.
pub(crate) const STEP_KEY_PREFIX: &str = ".kv-compact/";

/// The changes of the revisions from `oldest_revision` on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    changes: OrderedMap<EventId, Change, CHANGES_PER_LEAF>,
    index: Index,
    /// The id of the newest change.
    last_id: EventId,
    /// The oldest revision that can be read. Earlier changes are forgotten.
    oldest_revision: u64,
    /// About how much memory the changes take.
    bytes: u64,
    /// The size of the values that the changes have written.
    written_bytes: u64,
    /// The part of the old values that is in files.
    pub old_filed: Filed,
    /// The part of `written_bytes` that is in files.
    pub written_filed: Filed,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub key: Key,
    /// The record after the change; `None` if the key was deleted.
    pub after: Option<StoredRecord>,
    /// The record before the change; `None` if the key did not exist.
    pub before: Option<StoredRecord>,
    /// Whether the key had a time to live of its own; `None` if the change was made below [`TTL_HISTORY_LEVEL`].
    pub had_ttl: Option<bool>,
}

/// An error: the history no longer reaches back to the requested revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compacted {
    /// The oldest revision that can still be read.
    pub oldest_revision: u64,
}

impl History {
    /// An empty history that begins at this revision.
    pub fn starting_at(oldest_revision: u64) -> History {
        History { oldest_revision, ..History::default() }
    }

    pub fn oldest_revision(&self) -> u64 {
        self.oldest_revision
    }

    pub fn len(&self) -> usize {
        self.changes.len()
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The memory that reads on this node have added to [`bytes`](History::bytes).
    pub fn index_bytes(&self) -> u64 {
        self.index.bytes()
    }

    /// The size of the keys and of the old values.
    pub fn payload_bytes(&self) -> u64 {
        self.bytes - CHANGE_OVERHEAD_BYTES * self.len() as u64
    }

    /// Adds a change at this revision, which must not be lower than the revision of the last
    /// change.
    pub fn push(&mut self, revision: u64, change: Change) {
        let is_same_revision = self.last_id.revision == revision && self.changes.len() != 0;
        let number = if is_same_revision { self.last_id.number + 1 } else { 0 };
        self.last_id = EventId { revision, number };
        self.count_in(&change);
        self.index.push(self.last_id);
        self.changes.append(self.last_id, change);
    }

    fn count_in(&mut self, change: &Change) {
        self.bytes += change.bytes();
        self.written_bytes += change.written_bytes();
        change.before.iter().for_each(|it| self.old_filed.add(it));
        change.after.iter().for_each(|it| self.written_filed.add(it));
    }

    pub fn has_references(&self) -> bool {
        self.old_filed.chunk_count + self.written_filed.chunk_count != 0
    }

    /// Gives the changes that have written these records their references.
    pub fn replace_last_values(&mut self, records: BTreeMap<&Key, &StoredRecord>) {
        let mut last_changes = BTreeMap::new();
        for revision in BTreeSet::from_iter(records.values().map(|it| it.mod_revision)) {
            let changes = self.changes_from(EventId { revision, number: 0 });
            for (id, change) in changes.take_while(|(id, _)| id.revision == revision) {
                if let Some((key, stored)) = records.get_key_value(&change.key)
                    && stored.mod_revision == revision
                {
                    last_changes.insert(*key, (*id, *stored));
                }
            }
        }
        for (id, stored) in last_changes.into_values() {
            if let Some(Change { after: Some(after), .. }) = self.changes.get_mut(&id)
                && after.value_length() == stored.value_length()
            {
                self.written_filed.subtract(after);
                *after = stored.with_lease(after.lease());
                self.written_filed.add(after);
            }
        }
    }

    /// The record that the last change has written, if that is a put of this key at this revision.
    /// A put with a lease runs as two operations: the first writes the key and records the change,
    /// and the second attaches the lease, also to this record.
    pub fn last_put_mut(&mut self, revision: u64, key: &[u8]) -> Option<&mut StoredRecord> {
        if self.last_id.revision != revision {
            return None;
        }
        self.changes.get_mut(&self.last_id).filter(|it| it.key.as_bytes() == key)?.after.as_mut()
    }

    /// Whether this is one of the two changes with which a leader has made a new revision.
    pub fn is_of_step(&self, id: EventId, change: &Change) -> bool {
        let part =
            |number| self.changes.get(&EventId { number, ..id }).filter(|it| it.key == change.key);
        change.key.as_bytes().starts_with(STEP_KEY_PREFIX.as_bytes())
            && id.number <= 1
            && part(0).is_some_and(|it| it.before.is_none())
            && part(1).is_some_and(|it| it.after.is_none())
    }

    pub fn get(&self, id: EventId) -> Option<&Change> {
        self.changes.get(&id)
    }

    /// The number of changes from this id on.
    pub fn count_from(&self, start: EventId) -> usize {
        self.len() - self.changes.rank(&start)
    }

    /// All changes from this id on.
    pub fn changes_from(&self, start: EventId) -> impl Iterator<Item = (&EventId, &Change)> {
        self.changes.range(Bound::Included(&start))
    }

    /// All changes before the id `end` (all changes if it is `None`), the newest first.
    pub fn changes_before(
        &self,
        end: Option<EventId>,
    ) -> impl Iterator<Item = (&EventId, &Change)> {
        self.changes.reverse_range(end.as_ref().map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Builds a history from `changes`, which must be ordered newest first.
    pub fn restore(oldest_revision: u64, changes: LinkedList<(EventId, Change)>) -> History {
        let mut history = History::starting_at(oldest_revision);
        let mut map = Builder::new();
        for (id, change) in changes.into_iter().rev() {
            history.last_id = id;
            history.count_in(&change);
            history.index.push(id);
            map.push(id, change);
        }
        History { changes: map.finish(), ..history }
    }

    /// Returns the oldest revision that a compaction should keep in order to free `bytes_to_free`
    /// bytes, while discarding at most `changes_max` changes. `None` if it should keep no change.
    /// A compaction never splits a revision, so it may free fewer bytes than requested.
    pub fn compaction_target(&self, mut bytes_to_free: u64, changes_max: usize) -> Option<u64> {
        let is_kept = |(index, (_, change)): &(usize, (&EventId, &Change))| {
            let is_kept = bytes_to_free == 0 || *index == changes_max;
            bytes_to_free = bytes_to_free.saturating_sub(change.bytes());
            is_kept
        };
        self.changes.iter().enumerate().find(is_kept).map(|(_, (id, _))| id.revision)
    }

    fn compact(&mut self, mut oldest_revision: u64) {
        let mut forgotten_count = 0;
        self.changes.remove_first_while(|id, change| {
            if oldest_revision <= id.revision {
                return false;
            }
            self.bytes -= change.bytes();
            self.written_bytes -= change.written_bytes();
            change.before.iter().for_each(|it| self.old_filed.subtract(it));
            change.after.iter().for_each(|it| self.written_filed.subtract(it));
            forgotten_count += 1;
            if forgotten_count == COMPACTED_CHANGES_MAX {
                oldest_revision = id.revision + 1;
            }
            true
        });
        self.oldest_revision = oldest_revision;
        self.index.forget_before(oldest_revision);
        // The history can end up empty, because the newest revision may have no changes: moving
        // slots (groups of keys) between clusters raises the revision without changing any key.
        if self.changes.len() == 0 {
            self.last_id = EventId::default();
        }
    }
}

impl Change {
    fn written_bytes(&self) -> u64 {
        self.after.as_ref().map_or(0, |after| after.value_length() as u64)
    }

    pub fn bytes(&self) -> u64 {
        let old_value_len = self.before.as_ref().map_or(0, |before| before.value_length());
        CHANGE_OVERHEAD_BYTES + (self.key.as_bytes().len() + old_value_len) as u64
    }
}

impl Store {
    /// The oldest revision that can be read.
    pub fn oldest_revision(&self) -> u64 {
        self.history.oldest_revision()
    }

    /// Whether a new change gets [`Change::had_ttl`].
    pub(super) fn records_ttls(&self) -> bool {
        TTL_HISTORY_LEVEL <= self.level
    }

    /// The number of changes in the history, and about how much memory they take.
    pub fn history_size(&self) -> (u64, u64) {
        (self.history.len() as u64, self.history.bytes())
    }

    /// An upper bound for the values that only the history holds, because their keys have moved to
    /// another cluster. [`history_size`](Store::history_size) leaves them out.
    pub(crate) fn moved_history_bytes_max(&self) -> u64 {
        let History { oldest_revision, bytes, written_bytes, .. } = self.history;
        let has_move = oldest_revision < self.moves.boundaries.last_move_revision();
        if has_move { written_bytes + bytes - self.history.payload_bytes() } else { 0 }
    }

    /// Forgets the changes before this revision. If there are more than [`COMPACTED_CHANGES_MAX`]
    /// of them, forgets only about that many, oldest first.
    pub(super) fn compact(&mut self, revision: u64) {
        let revision = revision.min(self.revision);
        if self.history.oldest_revision < revision {
            self.history.compact(revision);
            self.moves.boundaries.forget_before(self.history.oldest_revision);
        }
    }

    /// Returns the changes to keys in `range` as events, starting at the id `from`. Also returns
    /// the id to pass as `from` in the next call. If no changes remain, the revision of that id is
    /// above the store's revision.
    ///
    /// One call looks at up to `visited_max` changes, inside or outside `range`. It returns at most
    /// `bytes_max` bytes of keys and values, unless the first event alone is larger.
    pub fn changes(
        &self,
        range: &KeyRange,
        from: EventId,
        visited_max: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Event>, EventId), Compacted> {
        if from.revision < self.history.oldest_revision {
            return Err(Compacted { oldest_revision: self.history.oldest_revision });
        }
        let (mut events, mut bytes) = (Vec::new(), 0);
        for (visited_count, (id, change)) in self.history.changes_from(from).enumerate() {
            if visited_count == visited_max {
                return Ok((events, *id));
            }
            if range.contains(change.key.as_bytes()) && !self.history.is_of_step(*id, change) {
                let event = change.to_event(*id);
                bytes += event.key.len() + event.record.as_ref().map_or(0, |it| it.value_length());
                if bytes_max < bytes && !events.is_empty() {
                    return Ok((events, *id));
                }
                events.push(event);
            }
        }
        Ok((events, from.max(EventId { revision: self.revision + 1, number: 0 })))
    }

    /// Calls `visit` with the key of each change, for up to `visited_max` changes from `from` on.
    /// Returns the id to continue with, like [`changes`](Store::changes).
    pub fn visit_changes(
        &self,
        from: EventId,
        visited_max: usize,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<EventId, Compacted> {
        if from.revision < self.history.oldest_revision {
            return Err(Compacted { oldest_revision: self.history.oldest_revision });
        }
        for (visited_count, (id, change)) in self.history.changes_from(from).enumerate() {
            if visited_count == visited_max {
                return Ok(*id);
            }
            visit(change.key.as_bytes());
        }
        Ok(from.max(EventId { revision: self.revision + 1, number: 0 }))
    }

    /// The id of the first change in `range` from `from` on, or an id above the store's revision.
    /// `None` if the history does not say, because it is compacted, or the keys were not here since.
    pub(crate) fn next_change(&self, range: &KeyRange, from: EventId) -> Option<EventId> {
        let has_moved = from.revision <= self.last_move_revision_in(range);
        let is_elsewhere = routing_key(range).is_some_and(|key| !self.serves(key));
        if from.revision < self.history.oldest_revision || has_moved || is_elsewhere {
            return None;
        }
        match self.history.runs(range, from).next() {
            Some(run) => run.keys.iter().map(|it| it.first_change()).min(),
            None => Some(EventId { revision: self.revision + 1, number: 0 }),
        }
    }
}

impl Change {
    fn to_event(&self, id: EventId) -> Event {
        Event {
            id,
            key: self.key.to_bytes(),
            record: self.after.as_ref().map(StoredRecord::to_record),
            previous: self.before.as_ref().map(StoredRecord::to_record),
        }
    }
}

//! The records of a range of keys, now or at an older revision. Every read of more than one current
//! key goes through here. It takes O(log n) to count the records, and to find the first or the last.

use std::iter;
use std::ops::Bound;

use kv_api::key_range::KeyRange;
use kv_api::keys::EventId;

use super::history::{Change, Run};
use super::record::{Key, StoredRecord};
use super::{Compacted, Store};

pub(super) type Item<'a> = (&'a Key, &'a StoredRecord);

/// A range of keys at one revision: the current records, with the later changes undone.
pub(super) struct RangeAt<'a> {
    store: &'a Store,
    range: &'a KeyRange,
    /// The changes after the revision, the oldest first.
    runs: Vec<Run<'a>>,
}

impl Store {
    /// The keys of a range, in order.
    pub(super) fn range<'a>(&'a self, range: &KeyRange) -> impl Iterator<Item = Item<'a>> {
        let keys = self.map.range(Bound::Included(range.start.as_ref()));
        self.filter_served_keys(keys.take_while(|(key, _)| range.ends_after(key.as_bytes())))
    }

    pub(super) fn range_now<'a>(&'a self, range: &'a KeyRange) -> RangeAt<'a> {
        RangeAt::new(self, range, self.revision)
    }

    /// `revision` must not exceed the store's.
    pub(super) fn range_at<'a>(
        &'a self,
        range: &'a KeyRange,
        revision: u64,
    ) -> Result<RangeAt<'a>, Compacted> {
        self.check_readable_at(range, revision).map(|()| RangeAt::new(self, range, revision))
    }

    /// The history does not record the keys that arrived or left in a move between clusters, so the
    /// records from before such a move cannot be reconstructed.
    pub(super) fn check_readable_at(
        &self,
        range: &KeyRange,
        revision: u64,
    ) -> Result<(), Compacted> {
        let oldest_revision = self.oldest_revision().max(self.last_move_revision_in(range));
        if revision < oldest_revision { Err(Compacted { oldest_revision }) } else { Ok(()) }
    }
}

impl<'a> RangeAt<'a> {
    /// The range must be [readable](Store::check_readable_at) at `revision`.
    pub fn new(store: &'a Store, range: &'a KeyRange, revision: u64) -> RangeAt<'a> {
        let mut runs = Vec::new();
        if revision < store.revision {
            runs.extend(store.history.runs(range, EventId { revision: revision + 1, number: 0 }));
        }
        RangeAt { store, range, runs }
    }

    /// The number of records. If a move may hide some, this visits the whole range.
    pub fn count(&self) -> u64 {
        let (store, KeyRange { start, end }) = (self.store, self.range);
        let current_count = if store.may_hide_keys_in(self.range) {
            store.range(self.range).count()
        } else {
            let end = if end.is_empty() { store.map.len() } else { store.map.rank(&end[..]) };
            end.saturating_sub(store.map.rank(&start[..]))
        };
        let growth: i64 = self.runs.iter().map(|run| i64::from(run.growth)).sum();
        (current_count as u64).saturating_add_signed(-growth)
    }

    /// The records, in the order of their keys.
    pub fn records(self, reverse: bool) -> Box<dyn Iterator<Item = Item<'a>> + 'a> {
        let current = self.current_records(reverse);
        if self.runs.is_empty() {
            return current;
        }
        let (mut current, mut changed) = (current.peekable(), self.old_records(reverse).peekable());
        let merged = iter::from_fn(move || {
            let is_unchanged = |(key, _): &Item<'_>| {
                changed.peek().is_none_or(|(changed, _)| comes_first(key, changed, reverse))
            };
            if let Some(item) = current.next_if(is_unchanged) {
                return Some(Some(item));
            }
            let (key, old) = changed.next()?;
            current.next_if(|(current, _)| *current == key);
            Some(old.map(|old| (key, old)))
        });
        Box::new(merged.flatten())
    }

    /// The keys that have changed since the revision, in order, each with the record that it had then.
    pub fn old_records(
        self,
        reverse: bool,
    ) -> impl Iterator<Item = (&'a Key, Option<&'a StoredRecord>)> {
        self.first_changes(reverse).map(|change| (&change.key, change.before.as_ref()))
    }

    /// The first change of each of these keys.
    pub fn first_changes(self, reverse: bool) -> impl Iterator<Item = &'a Change> {
        let mut cursors = Vec::from_iter(self.runs.into_iter().map(|run| (run.keys, 0)));
        iter::from_fn(move || {
            let at = |len: usize, taken: usize| if reverse { len - 1 - taken } else { taken };
            let heads = cursors.iter().map(|(keys, taken)| &keys[at(keys.len(), *taken)]);
            // Of several runs with the same key, the oldest knows the record at the revision.
            let head =
                heads.reduce(|a, b| if comes_first(&b.key, &a.key, reverse) { b } else { a });
            let change = self.store.history.get(head?.first_change())?;
            cursors.retain_mut(|(keys, taken)| {
                *taken += usize::from(keys[at(keys.len(), *taken)].key == change.key);
                *taken < keys.len()
            });
            Some(change)
        })
    }

    fn current_records(&self, reverse: bool) -> Box<dyn Iterator<Item = Item<'a>> + 'a> {
        let (store, KeyRange { start, end }) = (self.store, self.range);
        if !reverse {
            return Box::new(store.range(self.range));
        }
        let end = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&end[..]) };
        let keys = store.map.reverse_range(end);
        Box::new(store.filter_served_keys(keys.take_while(|it| &start[..] <= it.0.as_bytes())))
    }
}

fn comes_first(a: &Key, b: &Key, reverse: bool) -> bool {
    if reverse { b < a } else { a < b }
}

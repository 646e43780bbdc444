//! Finds the changes of a range of keys without visiting those of other keys.
//!
//! The history is cut into *blocks* of consecutive changes, in three lengths. A block lists the keys
//! that it changes, in key order. The changes from any id on are covered by a few blocks, and by some
//! loose changes at either end:
//!
//! ```text
//!   from                                                          newest
//!    v                                                               v
//!    ...|256|256|    4096    |        65,536        |    4096    |256|..
//! ```
//!
//! A block is sorted by the first read that needs it, so writes and restarts pay nothing. Its changes
//! never differ between the clones of a store, which therefore share the sorted list. Where the blocks
//! begin differs between nodes, and must not affect any result.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fmt, iter};

use kv_api::key_range::KeyRange;
use kv_api::keys::EventId;

use super::{Change, History};
use crate::store::ordered_map::OrderedMap;
use crate::store::record::Key;

/// Each is a multiple of the one before. Sorting the longest takes some tens of milliseconds, and
/// each length can cost 40 bytes for a change.
const BLOCK_LENGTHS: [u64; 3] = [256, 4096, 65_536];

#[derive(Clone, Default)]
pub(super) struct Index {
    /// The complete blocks, by their first change and their length.
    blocks: OrderedMap<(EventId, Reverse<u64>), Arc<Block>>,
    /// For each length, the first change of the block that is being filled.
    open_since: [EventId; BLOCK_LENGTHS.len()],
    /// How many changes were ever added.
    change_count: u64,
    /// The memory of the sorted blocks of all clones.
    bytes: Arc<AtomicU64>,
}

struct Block {
    /// The first change after the block.
    end: EventId,
    keys: OnceLock<Box<[ChangedKey]>>,
    index_bytes: Arc<AtomicU64>,
}

/// A key that some consecutive changes have touched.
#[derive(Clone)]
pub(in crate::store) struct ChangedKey {
    pub key: Key,
    /// The id of its first change, without the padding of an `EventId`.
    revision: u64,
    number: u32,
    /// Creations minus deletions, of this key and of all that are listed before it.
    total_growth: i32,
}

/// What some consecutive changes have done to a range of keys.
pub(in crate::store) struct Run<'a> {
    /// In ascending order.
    pub keys: Cow<'a, [ChangedKey]>,
    /// Creations minus deletions.
    pub growth: i32,
}

impl Index {
    pub fn push(&mut self, id: EventId) {
        for (length, first) in BLOCK_LENGTHS.into_iter().zip(&mut self.open_since) {
            if !self.change_count.is_multiple_of(length) {
                break;
            }
            if self.change_count != 0 {
                let index_bytes = Arc::clone(&self.bytes);
                let block = Block { end: id, keys: OnceLock::new(), index_bytes };
                self.blocks.append((*first, Reverse(length)), Arc::new(block));
            }
            *first = id;
        }
        self.change_count += 1;
    }

    /// Cuts the changes from `from` on into the longest blocks, and into loose changes. Yields the
    /// start and the end of each part.
    fn spans(
        &self,
        from: EventId,
    ) -> impl Iterator<Item = (EventId, Option<EventId>, Option<&Block>)> {
        let mut next = Some(from);
        iter::from_fn(move || {
            let from = next?;
            let longest = self.blocks.range(Bound::Included(&(from, Reverse(u64::MAX)))).next();
            let block = longest.filter(|((first, _), _)| *first == from).map(|(_, block)| &**block);
            next = block.map(|it| it.end).or(longest.map(|((first, _), _)| *first));
            Some((from, next, block))
        })
    }

    pub fn forget_before(&mut self, revision: u64) {
        self.blocks.remove_first_while(|(first, _), _| first.revision < revision);
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl History {
    /// What the changes from `from` on have done to `range`, the oldest first. The history must reach
    /// back to `from`.
    pub(in crate::store) fn runs<'a>(
        &'a self,
        range: &KeyRange,
        from: EventId,
    ) -> impl Iterator<Item = Run<'a>> {
        let runs = self.index.spans(from).map(move |(from, end, block)| match block {
            Some(block) => block.run(range, || self.changed_keys(&KeyRange::default(), from, end)),
            None => self.scan(range, from, end),
        });
        runs.filter(|run| !run.keys.is_empty())
    }

    /// The same as one run, which visits the changes from `from` to before `end`, and sorts no block.
    pub(in crate::store) fn scan(
        &self,
        range: &KeyRange,
        from: EventId,
        end: Option<EventId>,
    ) -> Run<'_> {
        let keys = self.changed_keys(range, from, end);
        Run { growth: total_growth(&keys), keys: keys.into() }
    }

    /// Whether [`runs`](History::runs) has no block to sort.
    pub(in crate::store) fn is_sorted_from(&self, from: EventId) -> bool {
        self.index.spans(from).all(|(.., block)| block.is_none_or(|it| it.keys.get().is_some()))
    }

    /// Lists the keys of `range` by visiting the changes from `from` to before `end`.
    fn changed_keys(
        &self,
        range: &KeyRange,
        from: EventId,
        end: Option<EventId>,
    ) -> Vec<ChangedKey> {
        let changes = self.changes_from(from).take_while(|(id, _)| end.is_none_or(|it| **id < it));
        let mut changes = Vec::from_iter(changes.filter(|it| range.contains(it.1.key.as_bytes())));
        // The sort is stable, so the changes of a key stay in their order.
        changes.sort_by_key(|(_, change)| &change.key);
        let mut total_growth = 0;
        let list = |of_key: &[(&EventId, &Change)]| {
            let ((id, first), (_, last)) = (of_key[0], of_key[of_key.len() - 1]);
            total_growth += i32::from(last.after.is_some()) - i32::from(first.before.is_some());
            let EventId { revision, number } = *id;
            ChangedKey { key: first.key.clone(), revision, number, total_growth }
        };
        changes.chunk_by(|a, b| a.1.key == b.1.key).map(list).collect()
    }
}

impl Block {
    fn run(&self, range: &KeyRange, list_keys: impl FnOnce() -> Vec<ChangedKey>) -> Run<'_> {
        let keys = self.keys.get_or_init(|| {
            let keys = list_keys().into_boxed_slice();
            self.index_bytes.fetch_add(size_of_val(&*keys) as u64, Ordering::Relaxed);
            keys
        });
        let start = keys.partition_point(|it| it.key.as_bytes() < range.start.as_ref());
        let end = keys.partition_point(|it| range.ends_after(it.key.as_bytes())).max(start);
        let growth = total_growth(&keys[..end]) - total_growth(&keys[..start]);
        Run { keys: keys[start..end].into(), growth }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let bytes = self.keys.get().map_or(0, |keys| size_of_val(&**keys));
        self.index_bytes.fetch_sub(bytes as u64, Ordering::Relaxed);
    }
}

impl ChangedKey {
    pub fn first_change(&self) -> EventId {
        EventId { revision: self.revision, number: self.number }
    }
}

fn total_growth(keys: &[ChangedKey]) -> i32 {
    keys.last().map_or(0, |last| last.total_growth)
}

/// The index is no part of the replicated state.
impl PartialEq for Index {
    fn eq(&self, _: &Index) -> bool {
        true
    }
}

impl Eq for Index {}

impl fmt::Debug for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Index").finish_non_exhaustive()
    }
}

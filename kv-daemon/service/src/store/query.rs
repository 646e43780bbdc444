//! Queries, which read a range of keys in one request, filtered and sorted. Unlike a list, a query
//! is not paginated. In key order it stops at its limit; any other order visits the whole range.

use std::cmp::Ordering;

use bytes::Bytes;
use easy_ext::ext;
use kv_api::keys::{EventId, ListResult, ListShape, Record};
use kv_api::transaction::{Query, SortBy};

use super::command::Abort;
use super::files::Ranking;
use super::record::StoredRecord;
use super::records::{Item, RangeAt};
use super::{Compacted, ITEM_OVERHEAD_BYTES, Store};
use crate::reference::Reference;

/// A query is quick if it visits at most so many keys, and so many changes.
const QUICK_VISITS_MAX: usize = 1000;

#[ext(QueryCost)]
pub(crate) impl Query {
    /// How many of the keys in the range the query visits at most, if no move hides any.
    fn visited_keys_max(&self) -> usize {
        match self.shape {
            ListShape::Count if self.sort_by != SortBy::Value => 0,
            _ if self.is_filtered() || self.sort_by != SortBy::Key => usize::MAX,
            _ => usize::try_from(self.limit).unwrap_or(usize::MAX),
        }
    }

    fn is_filtered(&self) -> bool {
        [&self.create_revisions, &self.mod_revisions] != [&(0..=u64::MAX); 2]
    }

    fn should_return(&self, stored: &StoredRecord) -> bool {
        self.create_revisions.contains(&stored.create_revision)
            && self.mod_revisions.contains(&stored.mod_revision)
    }

    fn compare(&self, (key_a, a): &Item<'_>, (key_b, b): &Item<'_>) -> Ordering {
        let ascending = match self.sort_by {
            SortBy::Key => key_a.cmp(key_b),
            SortBy::Version => a.version().cmp(&b.version()),
            SortBy::CreateRevision => a.create_revision.cmp(&b.create_revision),
            SortBy::ModRevision => a.mod_revision.cmp(&b.mod_revision),
            SortBy::Value => a.bytes().cmp(b.bytes()),
        };
        (if self.reverse { ascending.reverse() } else { ascending }).then_with(|| key_a.cmp(key_b))
    }
}

impl Store {
    /// Executes a query. In the result, `count` is the number of all keys in the range (before
    /// filtering), `revision` is the store's current revision, and `next` is set if items were left
    /// out because of the limit.
    ///
    /// # Errors
    /// - The revision is compacted or in the future.
    /// - The result has more than one item and is larger than `bytes_max`.
    /// - The query sorts values that are in files; see [`Store::read_query`].
    pub fn query(&self, query: &Query, bytes_max: usize) -> Result<ListResult, Abort> {
        self.ranked_query(query, bytes_max, &Ranking::EMPTY)
    }

    /// Whether a query is certain to take at most about a millisecond.
    pub(crate) fn is_quick(&self, query: &Query) -> bool {
        let is_small = || self.range_now(&query.range).count() <= QUICK_VISITS_MAX as u64;
        let has_quick_history = |revision: u64| {
            let later = EventId { revision: revision.saturating_add(1), number: 0 };
            self.history.count_from(later) <= QUICK_VISITS_MAX
                || query.range.single_key().is_some() && self.history.is_sorted_from(later)
        };
        query.sort_by != SortBy::Value
            && !self.may_hide_keys_in(&query.range)
            && (query.visited_keys_max() <= QUICK_VISITS_MAX || is_small())
            && query.revision.is_none_or(has_quick_history)
    }

    pub(super) fn ranked_query(
        &self,
        query: &Query,
        bytes_max: usize,
        ranking: &Ranking,
    ) -> Result<ListResult, Abort> {
        let revision = query.revision.unwrap_or(self.revision);
        if self.revision < revision {
            return Err(Abort::FutureRevision { current: self.revision });
        }
        let range =
            self.range_at(&query.range, revision).map_err(|Compacted { oldest_revision }| {
                Abort::Compacted { oldest: oldest_revision }
            })?;
        let count = range.count();
        let limit = usize::try_from(query.limit).unwrap_or(usize::MAX);
        let selected = match query.shape {
            ListShape::Count => Vec::new(),
            // One item more shows whether the limit leaves items out.
            _ => self.select(query, range, limit.saturating_add(1), ranking)?,
        };

        let items = to_items(&selected[..limit.min(selected.len())], query.shape, bytes_max)?;
        let next = items.last().filter(|_| limit < selected.len()).map(|(key, _)| key.clone());
        Ok(ListResult {
            shape: query.shape,
            items,
            count,
            next,
            revision: self.revision,
            slots_digest: 0,
        })
    }

    /// The first `count` records that pass the query's filters, in its order.
    fn select<'a>(
        &self,
        query: &Query,
        range: RangeAt<'a>,
        count: usize,
        ranking: &Ranking,
    ) -> Result<Vec<Item<'a>>, Abort> {
        let is_by_key = query.sort_by == SortBy::Key;
        let records = range.records(is_by_key && query.reverse);
        // Each look at a record can miss the processor's cache.
        let takes_all = !query.is_filtered();
        let records = records.filter(|(_, stored)| takes_all || query.should_return(stored));
        if is_by_key {
            return Ok(records.take(count).collect());
        }
        let mut selected = Vec::from_iter(records);
        if query.sort_by == SortBy::Value && selected.iter().any(|(_, it)| it.is_reference()) {
            let mut ranked = Vec::new();
            for item in selected {
                let rank = ranking.rank(self, item.1.value()).ok_or(Abort::TooManyKeys)?;
                ranked.push((if query.reverse { usize::MAX - rank } else { rank }, item));
            }
            ranked.sort_by_key(|(rank, _)| *rank);
            return Ok(ranked.into_iter().map(|(_, item)| item).take(count).collect());
        }
        if count < selected.len() {
            selected.select_nth_unstable_by(count, |a, b| query.compare(a, b));
            selected.truncate(count);
        }
        selected.sort_unstable_by(|a, b| query.compare(a, b));
        Ok(selected)
    }
}

/// The records are read in a loop that allocates nothing for a key, so that their cache misses overlap.
/// The keys share one buffer.
fn to_items(
    selected: &[Item<'_>],
    shape: ListShape,
    bytes_max: usize,
) -> Result<Vec<(Bytes, Record)>, Abort> {
    let mut items = Vec::with_capacity(selected.len().min(bytes_max / ITEM_OVERHEAD_BYTES + 1));
    let (mut key_bytes, mut other_bytes) = (0, 0);
    for (key, stored) in selected {
        let record = stored.to_list_item(shape);
        key_bytes += key.as_bytes().len();
        other_bytes += ITEM_OVERHEAD_BYTES + record.value_length();
        if bytes_max < key_bytes + other_bytes && !items.is_empty() {
            return Err(Abort::ResultsTooLarge);
        }
        items.push((Bytes::new(), record));
    }
    let mut keys = Vec::with_capacity(key_bytes);
    selected.iter().for_each(|(key, _)| keys.extend_from_slice(key.as_bytes()));
    let mut keys = Bytes::from(keys);
    for (item, (key, _)) in items.iter_mut().zip(selected) {
        item.0 = keys.split_to(key.as_bytes().len());
    }
    Ok(items)
}

//! Queries, which read a range of keys in one request, filtered and sorted. Unlike a list, a query
//! is not paginated, and it visits all keys of its range.

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use super::command::Refusal;
use super::files::Ranking;
use super::record::{Key, StoredRecord};
use super::{Compacted, ITEM_OVERHEAD_BYTES, Store, merge};
use crate::key_range::KeyRange;
use crate::request::{ListResult, ListShape};

/// Which keys to read, and in which order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The keys to look at.
    pub range: KeyRange,
    /// Read the state at this revision. `None` means the current revision.
    pub revision: Option<u64>,
    /// Only keys that were created at one of these revisions.
    pub create_revisions: RangeInclusive<u64>,
    /// Only keys that were last changed at one of these revisions.
    pub mod_revisions: RangeInclusive<u64>,
    /// The field to sort by. Ties are in ascending order of their keys.
    pub sort_by: SortBy,
    /// Whether to sort in descending order.
    pub reverse: bool,
    /// The maximum number of items.
    pub limit: u64,
    /// Whether to return keys with values, only keys, or only a count.
    pub shape: ListShape,
}

/// The field by which items are sorted. The discriminants are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortBy {
    /// The bytes of the key.
    Key = 0,
    /// The number of writes since the key was created.
    Version = 1,
    /// The revision at which the key was created.
    CreateRevision = 2,
    /// The revision at which the key was last changed.
    ModRevision = 3,
    /// The bytes of the value.
    Value = 4,
}

type Item<'a> = (&'a Key, &'a StoredRecord);

impl Query {
    /// All keys of a range with their current values, in ascending order.
    pub fn of(range: KeyRange) -> Query {
        Query {
            range,
            revision: None,
            create_revisions: 0..=u64::MAX,
            mod_revisions: 0..=u64::MAX,
            sort_by: SortBy::Key,
            reverse: false,
            limit: u64::MAX,
            shape: ListShape::Items,
        }
    }

    fn should_return(&self, stored: &StoredRecord) -> bool {
        self.shape != ListShape::Count
            && self.create_revisions.contains(&stored.create_revision)
            && self.mod_revisions.contains(&stored.mod_revision)
    }

    fn compare(&self, (key_a, a): &Item<'_>, (key_b, b): &Item<'_>) -> Ordering {
        let ascending = match self.sort_by {
            SortBy::Key => key_a.cmp(key_b),
            SortBy::Version => a.version().cmp(&b.version()),
            SortBy::CreateRevision => a.create_revision.cmp(&b.create_revision),
            SortBy::ModRevision => a.mod_revision.cmp(&b.mod_revision),
            SortBy::Value => a.value.cmp(&b.value),
        };
        if self.reverse { ascending.reverse() } else { ascending }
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
    pub fn query(&self, query: &Query, bytes_max: usize) -> Result<ListResult, Refusal> {
        self.ranked_query(query, bytes_max, &Ranking::EMPTY)
    }

    pub(super) fn ranked_query(
        &self,
        query: &Query,
        bytes_max: usize,
        ranking: &Ranking,
    ) -> Result<ListResult, Refusal> {
        let revision = query.revision.unwrap_or(self.revision);
        if self.revision < revision {
            return Err(Refusal::FutureRevision { current: self.revision });
        }
        let old_records = self.old_records_at(&query.range, revision);
        let old_records = old_records.map_err(|Compacted { oldest_revision }| {
            Refusal::Compacted { oldest: oldest_revision }
        })?;
        let unchanged = self.range(&query.range).filter(|(key, _)| !old_records.contains_key(key));
        let changed_since_revision =
            old_records.iter().filter_map(|(key, stored)| Some((*key, (*stored)?)));

        let limit = usize::try_from(query.limit).unwrap_or(usize::MAX);
        let needs_sorting = query.sort_by != SortBy::Key || query.reverse;
        let (mut selected, mut count) = (Vec::new(), 0);
        for (key, stored) in merge(unchanged, changed_since_revision, Key::lt) {
            count += 1;
            // Keep one item more than the limit, to find out whether the limit leaves items out.
            if query.should_return(stored) && (needs_sorting || selected.len() <= limit) {
                selected.push((key, stored));
            }
        }
        if query.sort_by == SortBy::Value && selected.iter().any(|(_, it)| it.is_reference()) {
            let mut ranked = Vec::new();
            for item in selected.drain(..) {
                let rank = ranking.rank(self, item.1.value()).ok_or(Refusal::TooManyKeys)?;
                ranked.push((if query.reverse { usize::MAX - rank } else { rank }, item));
            }
            ranked.sort_by_key(|(rank, _)| *rank);
            selected.extend(ranked.into_iter().map(|(_, item)| item));
        } else if needs_sorting {
            selected.sort_by(|a, b| query.compare(a, b));
        }

        let (mut items, mut bytes) = (Vec::new(), 0);
        for (key, stored) in selected.iter().take(limit) {
            let record = stored.to_list_item(query.shape);
            bytes += ITEM_OVERHEAD_BYTES + key.as_bytes().len() + record.value_length();
            if bytes_max < bytes && !items.is_empty() {
                return Err(Refusal::ResultsTooLarge);
            }
            items.push((key.to_bytes(), record));
        }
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
}

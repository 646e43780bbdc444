//! Reads of the reference store at old revisions, and queries that filter and sort.

use std::borrow::Cow;

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListResult, ListShape, Record};
use kv_api::transaction::{Query, SortBy};

use super::ReferenceStore;

impl ReferenceStore {
    /// A store that holds what `range` held at `revision`, or holds now if there is no revision.
    /// `None` if the real store has to refuse the read.
    pub(super) fn at(&self, revision: Option<u64>, range: &KeyRange) -> Option<Cow<'_, Self>> {
        let Some(revision) = revision else { return Some(Cow::Borrowed(self)) };
        let oldest = self.compacted_revision.max(self.last_move_revision(range));
        if !(oldest..=self.revision).contains(&revision) {
            return None;
        }
        let mut records = self.records.clone();
        for event in self.events.iter().rev().take_while(|it| revision < it.id.revision) {
            match &event.previous {
                Some(record) => records.insert(event.key.clone(), record.clone()),
                None => records.remove(&event.key),
            };
        }
        Some(Cow::Owned(ReferenceStore { records, revision, ..ReferenceStore::default() }))
    }

    pub(super) fn query(&self, query: &Query) -> Option<ListResult> {
        let Query { range, shape, .. } = query;
        let state = self.at(query.revision, range)?;
        let mut found = Vec::from_iter(state.records.iter().filter(|it| range.contains(it.0)));
        let count = found.len() as u64;
        found.retain(|(_, record)| {
            *shape != ListShape::Count
                && query.create_revisions.contains(&record.create_revision)
                && query.mod_revisions.contains(&record.mod_revision)
        });
        let rank = |(key, record): &(&Bytes, &Record)| match query.sort_by {
            SortBy::Key => (0, Bytes::clone(key)),
            SortBy::Value => (0, record.value.clone()),
            SortBy::Version => (record.version, Bytes::new()),
            SortBy::CreateRevision => (record.create_revision, Bytes::new()),
            SortBy::ModRevision => (record.mod_revision, Bytes::new()),
        };
        match query.reverse {
            true => found.sort_by_key(|it| (std::cmp::Reverse(rank(it)), it.0)),
            false => found.sort_by_key(|it| (rank(it), it.0)),
        }
        let mut result =
            ListResult { shape: *shape, count, revision: self.revision, ..ListResult::default() };
        for (key, record) in found {
            if result.items.len() as u64 == query.limit {
                result.next = result.items.last().map(|(key, _)| key.clone());
                break;
            }
            let value =
                if *shape == ListShape::Items { record.value.clone() } else { Bytes::new() };
            result.items.push((key.clone(), Record { value, ..record.clone() }));
        }
        Some(result)
    }
}

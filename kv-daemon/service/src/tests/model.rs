//! A reference model of the store, as simple as possible and built on a sorted map. The tests
//! compare the real store with it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::request::{
    Expiry, ListQuery, ListResult, ListShape, OperationResult, Record, TransactionResult,
};
use crate::store::command::{
    Command, Compare, KeyOrRange, Operation, Predicate, RecordField, Refusal, Relation, Reply,
};
use crate::store::query::{Query, SortBy};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Model {
    pub records: BTreeMap<Bytes, Record>,
    pub revision: u64,
    /// The ids of all leases that were granted to clients.
    pub leases: BTreeSet<u64>,
    /// For each key that expires: the id of its lease, or 0 if the key has its own TTL instead.
    pub lease_by_key: BTreeMap<Bytes, u64>,
    /// Every record that was written (`None` for a delete) with its revision and key, oldest first.
    writes: Vec<(u64, Bytes, Option<Record>)>,
    /// Older revisions cannot be read.
    pub oldest_revision: u64,
}

impl Default for Model {
    fn default() -> Model {
        Model {
            records: BTreeMap::new(),
            revision: 1,
            leases: BTreeSet::new(),
            lease_by_key: BTreeMap::new(),
            writes: Vec::new(),
            oldest_revision: 0,
        }
    }
}

impl Model {
    pub fn apply(&mut self, command: &Command) -> Reply {
        if let Some(id) = command.lease_ids().into_iter().find(|id| !self.leases.contains(id)) {
            return Reply::Refused(Refusal::NoLease { id });
        }
        let (next_revision, mut operations) = (self.revision + 1, Vec::new());
        let before = self.clone();
        match self.execute(&before, command, next_revision, &mut operations) {
            Ok(succeeded) => {
                let revision = self.revision;
                Reply::Transaction(TransactionResult { succeeded, revision, operations })
            }
            Err(refusal) => {
                *self = before;
                Reply::Refused(refusal)
            }
        }
    }

    /// Runs a transaction, and returns whether all its compares held. The compares, including those
    /// of nested transactions, see the state from before the outermost transaction.
    fn execute(
        &mut self,
        state_before: &Model,
        command: &Command,
        next_revision: u64,
        results: &mut Vec<OperationResult>,
    ) -> Result<bool, Refusal> {
        let succeeded = command.compares.iter().all(|compare| state_before.holds(compare));
        for operation in if succeeded { &command.then } else { &command.otherwise } {
            let result = match operation {
                Operation::Put { key, value } => {
                    self.lease_by_key.remove(key);
                    self.put(key, value, next_revision)
                }
                Operation::PutKeepingExpiry { key, value } => {
                    let old = self.records.get(key).ok_or(Refusal::KeyNotFound)?.value.clone();
                    self.put(key, value.as_ref().unwrap_or(&old), next_revision)
                }
                Operation::Delete(keys) => {
                    let deleted_keys = self.keys_in(keys);
                    for key in &deleted_keys {
                        self.records.remove(key);
                        self.writes.push((next_revision, key.clone(), None));
                        self.lease_by_key.remove(key);
                    }
                    if !deleted_keys.is_empty() {
                        self.revision = next_revision;
                    }
                    OperationResult::Deleted { deleted: deleted_keys.len() as u64 }
                }
                Operation::Get(key) => OperationResult::Got(self.records.get(key).cloned()),
                Operation::List(query) => OperationResult::Listed(Box::new(self.list(query))),
                Operation::Expire { key, expiry } => {
                    let key_exists = self.records.contains_key(key);
                    self.lease_by_key.remove(key);
                    match expiry {
                        Expiry::After { .. } if key_exists => {
                            self.lease_by_key.insert(key.clone(), 0);
                        }
                        Expiry::WithLease { id } if key_exists => {
                            self.lease_by_key.insert(key.clone(), *id);
                        }
                        _ => {}
                    }
                    if let Some(record) = self.records.get_mut(key) {
                        record.lease = self.lease_by_key.get(key).copied().unwrap_or(0);
                        // A new expiry makes no revision: it amends the last write.
                        let last_write = self.writes.iter_mut().rfind(|it| it.1 == key).unwrap();
                        last_write.2 = Some(record.clone());
                    }
                    OperationResult::ExpirySet { found: key_exists }
                }
                Operation::Query(query) => match query.revision {
                    Some(revision) if state_before.revision < revision => {
                        return Err(Refusal::FutureRevision { current: state_before.revision });
                    }
                    Some(revision) if revision < self.oldest_revision => {
                        return Err(Refusal::Compacted { oldest: self.oldest_revision });
                    }
                    _ => OperationResult::Listed(Box::new(self.query(query))),
                },
                Operation::Transaction(inner) => {
                    let mut nested_results = Vec::new();
                    let succeeded =
                        self.execute(state_before, inner, next_revision, &mut nested_results)?;
                    let result_count = nested_results.len() as u32;
                    results.push(OperationResult::Transaction { succeeded, result_count });
                    results.extend(nested_results);
                    continue;
                }
            };
            results.push(result);
        }
        Ok(succeeded)
    }

    fn put(&mut self, key: &Bytes, value: &Bytes, revision: u64) -> OperationResult {
        self.revision = revision;
        let old = self.records.get(key);
        let record = Record {
            value: value.clone(),
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version + 1),
            lease: self.lease_by_key.get(key).copied().unwrap_or(0),
        };
        let (created, version) = (old.is_none(), record.version);
        self.writes.push((revision, key.clone(), Some(record.clone())));
        self.records.insert(key.clone(), record);
        OperationResult::Put { created, version }
    }

    fn keys_in(&self, keys: &KeyOrRange) -> Vec<Bytes> {
        let is_selected = |key: &&Bytes| match keys {
            KeyOrRange::One(single_key) => single_key == *key,
            KeyOrRange::Range(range) => range.contains(key),
        };
        self.records.keys().filter(is_selected).cloned().collect()
    }

    fn holds(&self, compare: &Compare) -> bool {
        let keys = self.keys_in(&compare.keys);
        let lease_of_key = |key: &Bytes| self.lease_by_key.get(key).copied().unwrap_or(0);
        let records = keys.iter().map(|key| (self.records.get(key), lease_of_key(key)));
        // If no key matches, the compare is evaluated once, as for a missing key.
        let records: Vec<_> = if keys.is_empty() { vec![(None, 0)] } else { records.collect() };
        records.into_iter().all(|(record, lease)| match &compare.predicate {
            Predicate::Number(field, relation, wanted) => {
                let number = record.map_or(0, |record| match field {
                    RecordField::Version => record.version,
                    RecordField::CreateRevision => record.create_revision,
                    RecordField::ModRevision => record.mod_revision,
                    RecordField::Lease => lease,
                });
                relates(&number, *relation, wanted)
            }
            Predicate::Value(relation, wanted) => {
                record.is_some_and(|record| relates(&record.value, *relation, wanted))
            }
            Predicate::RevisionAmong(revisions) => {
                record.is_some_and(|record| revisions.contains(&record.mod_revision))
            }
            Predicate::RevisionNotAmong(revisions) => {
                record.is_none_or(|record| !revisions.contains(&record.mod_revision))
            }
        })
    }

    /// Returns a page of the list. Unlike the real store, the model does not limit the size of the
    /// page in bytes.
    pub fn list(&self, query: &ListQuery) -> ListResult {
        let is_count = query.shape == ListShape::Count;
        let mut items: Vec<(Bytes, Record)> = self
            .records
            .iter()
            .filter(|(key, _)| query.range.contains(key))
            .filter(|(key, _)| match &query.after {
                Some(after) if !is_count && query.reverse => *key < after,
                Some(after) if !is_count => after < *key,
                _ => true,
            })
            .map(|(key, record)| (key.clone(), record.clone()))
            .collect();
        if query.reverse {
            items.reverse();
        }
        let mut listed =
            ListResult { shape: query.shape, revision: self.revision, ..ListResult::default() };
        listed.count = items.len() as u64;
        if is_count {
            return listed;
        }
        if (query.limit as usize) < items.len() {
            items.truncate(query.limit as usize);
            listed.count = items.len() as u64;
            listed.next = items.last().map(|(key, _)| key.clone());
        }
        if query.shape == ListShape::Keys {
            items.iter_mut().for_each(|(_, record)| record.value = Bytes::new());
        }
        listed.items = items;
        listed
    }

    fn query(&self, query: &Query) -> ListResult {
        let (&Query { shape, limit, .. }, revision) = (query, self.revision);
        let mut last_writes = BTreeMap::new();
        for (written_at, key, record) in &self.writes {
            if *written_at <= query.revision.unwrap_or(revision) && query.range.contains(key) {
                last_writes.insert(key.clone(), record.clone());
            }
        }
        let mut items =
            Vec::from_iter(last_writes.into_iter().filter_map(|it| Some((it.0, it.1?))));
        let count = items.len() as u64;
        items.retain(|(_, record)| {
            shape != ListShape::Count
                && query.create_revisions.contains(&record.create_revision)
                && query.mod_revisions.contains(&record.mod_revision)
        });
        let rank = |(key, record): &(Bytes, Record)| match query.sort_by {
            SortBy::Key => key.to_vec(),
            SortBy::Value => record.value.to_vec(),
            SortBy::Version => record.version.to_be_bytes().to_vec(),
            SortBy::CreateRevision => record.create_revision.to_be_bytes().to_vec(),
            SortBy::ModRevision => record.mod_revision.to_be_bytes().to_vec(),
        };
        match query.reverse {
            true => items.sort_by_key(|item| Reverse(rank(item))),
            false => items.sort_by_key(rank),
        }
        let has_more = limit < items.len() as u64;
        items.truncate(limit as usize);
        if shape == ListShape::Keys {
            items.iter_mut().for_each(|(_, record)| record.value = Bytes::new());
        }
        let next = items.last().filter(|_| has_more).map(|(key, _)| key.clone());
        ListResult { shape, items, count, next, revision, slots_digest: 0 }
    }

    pub fn key_and_value_bytes(&self) -> u64 {
        self.records.iter().map(|(key, record)| (key.len() + record.value.len()) as u64).sum()
    }
}

fn relates<T: Ord>(actual: &T, relation: Relation, wanted: &T) -> bool {
    match relation {
        Relation::Equal => actual == wanted,
        Relation::NotEqual => actual != wanted,
        Relation::Greater => wanted < actual,
        Relation::Less => actual < wanted,
    }
}

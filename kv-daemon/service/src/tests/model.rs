//! A reference model of the store, as simple as possible and built on a sorted map. The tests
//! compare the real store with it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::request::{
    Expiry, ListQuery, ListShape, Listed, OperationResult, Record, TransactionResult,
};
use crate::store::command::{Command, Compare, Field, Keys, Operation, Refusal, Reply, Test};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Model {
    pub records: BTreeMap<Bytes, Record>,
    pub revision: u64,
    /// The ids of all leases that clients have granted.
    pub leases: BTreeSet<u64>,
    /// The lease id of each key that has a lease; 0 if the key has its own TTL.
    pub lease_of: BTreeMap<Bytes, u64>,
}

impl Default for Model {
    fn default() -> Model {
        Model {
            records: BTreeMap::new(),
            revision: 1,
            leases: BTreeSet::new(),
            lease_of: BTreeMap::new(),
        }
    }
}

impl Model {
    pub fn apply(&mut self, command: &Command) -> Reply {
        if let Some(id) = command.leases().into_iter().find(|id| !self.leases.contains(id)) {
            return Reply::Refused(Refusal::NoLease { id });
        }
        let (revision, mut operations) = (self.revision + 1, Vec::new());
        let succeeded = self.execute(&self.clone(), command, revision, &mut operations);
        let revision = self.revision;
        Reply::Transaction(TransactionResult { succeeded, revision, operations })
    }

    /// Returns whether all compares held.
    fn execute(
        &mut self,
        before: &Model,
        command: &Command,
        revision: u64,
        results: &mut Vec<OperationResult>,
    ) -> bool {
        let succeeded = command.compares.iter().all(|compare| before.holds(compare));
        for operation in if succeeded { &command.then } else { &command.otherwise } {
            let result = match operation {
                Operation::Put { key, value } => self.put(key, value, revision),
                Operation::Delete(keys) => {
                    let deleted_keys = self.keys_in(keys);
                    for key in &deleted_keys {
                        self.records.remove(key);
                        self.lease_of.remove(key);
                    }
                    if !deleted_keys.is_empty() {
                        self.revision = revision;
                    }
                    OperationResult::Deleted { deleted: deleted_keys.len() as u64 }
                }
                Operation::Get(key) => OperationResult::Got(self.records.get(key).cloned()),
                Operation::List(query) => OperationResult::Listed(Box::new(self.list(query))),
                Operation::Expire { key, expiry } => {
                    let found = self.records.contains_key(key);
                    self.lease_of.remove(key);
                    match expiry {
                        Expiry::After { .. } if found => drop(self.lease_of.insert(key.clone(), 0)),
                        Expiry::WithLease { id } if found => {
                            self.lease_of.insert(key.clone(), *id);
                        }
                        _ => {}
                    }
                    if let Some(record) = self.records.get_mut(key) {
                        record.lease = self.lease_of.get(key).copied().unwrap_or(0);
                    }
                    OperationResult::ExpirySet { found }
                }
                Operation::Query(_) | Operation::Rewrite { .. } => {
                    unreachable!("queries and rewrites are tested in `query.rs`")
                }
                Operation::Transaction(inner) => {
                    let mut nested_results = Vec::new();
                    let succeeded = self.execute(before, inner, revision, &mut nested_results);
                    let result_count = nested_results.len() as u32;
                    results.push(OperationResult::Transaction { succeeded, result_count });
                    results.extend(nested_results);
                    continue;
                }
            };
            results.push(result);
        }
        succeeded
    }

    fn put(&mut self, key: &Bytes, value: &Bytes, revision: u64) -> OperationResult {
        self.revision = revision;
        self.lease_of.remove(key);
        let old = self.records.get(key);
        let record = Record {
            value: value.clone(),
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version + 1),
            lease: 0,
        };
        let (created, version) = (old.is_none(), record.version);
        self.records.insert(key.clone(), record);
        OperationResult::Put { created, version }
    }

    fn keys_in(&self, keys: &Keys) -> Vec<Bytes> {
        let is_in = |key: &&Bytes| match keys {
            Keys::One(one) => one == *key,
            Keys::Range(range) => range.contains(key),
        };
        self.records.keys().filter(is_in).cloned().collect()
    }

    fn holds(&self, compare: &Compare) -> bool {
        let keys = self.keys_in(&compare.keys);
        let lease = |key: &Bytes| self.lease_of.get(key).copied().unwrap_or(0);
        let records = keys.iter().map(|key| (self.records.get(key), lease(key)));
        // If no key matches, the test is evaluated once, as for a missing key.
        let records: Vec<_> = if keys.is_empty() { vec![(None, 0)] } else { records.collect() };
        records.into_iter().all(|(record, lease)| match &compare.test {
            Test::Number(field, relation, wanted) => {
                let number = record.map_or(0, |record| match field {
                    Field::Version => record.version,
                    Field::CreateRevision => record.create_revision,
                    Field::ModRevision => record.mod_revision,
                    Field::Lease => lease,
                });
                relation.holds(number.cmp(wanted))
            }
            Test::Value(relation, wanted) => {
                record.is_some_and(|record| relation.holds(record.value.cmp(wanted)))
            }
            Test::RevisionAmong(revisions) => {
                record.is_some_and(|record| revisions.contains(&record.mod_revision))
            }
            Test::RevisionNotAmong(revisions) => {
                record.is_none_or(|record| !revisions.contains(&record.mod_revision))
            }
        })
    }

    /// Returns a page of the list. Unlike the real store, it does not limit the size of the page in
    /// bytes.
    pub fn list(&self, query: &ListQuery) -> Listed {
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
            Listed { shape: query.shape, revision: self.revision, ..Listed::default() };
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

    pub fn bytes(&self) -> u64 {
        self.records.iter().map(|(key, record)| (key.len() + record.value.len()) as u64).sum()
    }
}

//! Executes transactions. A transaction is executed as a whole or not at all.

use std::ops::Bound;

use bytes::Bytes;

use super::history::Change;
use super::ownership::WrongCluster;
use super::query::{Query, SortBy};
use super::record::{Key, Stored, slice_or_copy_value};
use super::{ITEM_OVERHEAD_BYTES, LIST_BYTES_MAX, Store};
use crate::key_range::KeyRange;
use crate::request::{EventId, ListShape, Listed, OperationResult, Record, TransactionResult};
use crate::store::command::{Command, Compare, Field, Keys, Operation, Refusal, Reply, Test};

/// The maximum number of keys that the ranges of one transaction cover in total. Deleting that many
/// takes about a tenth of a second, during which the node sends no heartbeats.
pub const RANGE_KEYS_MAX: usize = 100_000;

/// A transaction with more operations than this is executed on a clone of the store, so that
/// readers do not wait for it.
const SHORT_OPERATIONS_MAX: usize = 1000;

impl Command {
    /// Whether the transaction runs in about a millisecond and cannot be refused halfway, so that
    /// it needs no clone of the store.
    pub(super) fn is_short(&self) -> bool {
        let are_short = |operations: &[Operation]| {
            let mut read_count = 0;
            operations.len() <= SHORT_OPERATIONS_MAX
                && operations.iter().all(|operation| match operation {
                    Operation::Put { .. }
                    | Operation::Expire { .. }
                    | Operation::Delete(Keys::One(_)) => true,
                    // A second read could make the results too large, and so cause a refusal.
                    Operation::Get(_) => {
                        read_count += 1;
                        read_count == 1
                    }
                    Operation::Delete(Keys::Range(_))
                    | Operation::List(_)
                    | Operation::Query(_)
                    | Operation::Rewrite { .. }
                    | Operation::Transaction(_) => false,
                })
        };
        self.compares.len() <= SHORT_OPERATIONS_MAX
            && self.compares.iter().all(|compare| matches!(compare.keys, Keys::One(_)))
            && are_short(&self.then)
            && are_short(&self.otherwise)
    }
}

impl Store {
    /// Executes a transaction. `length` is the size of the encoded command in bytes.
    pub(super) fn execute(&mut self, command: Command, length: usize) -> Reply {
        let leases = command.leases();
        if let Err(refusal) = self.leases.check(&leases) {
            return Reply::Refused(refusal);
        }
        let mut lease_numbers = leases.iter().filter_map(|id| self.leases.number_of(*id));
        if lease_numbers.any(|number| self.is_lease_moving(number)) {
            return Reply::WrongCluster(WrongCluster::Frozen);
        }
        if self.leases.are_full() && command.has_expiries() {
            return Reply::NoRoomForLeases;
        }
        if command.is_short() {
            let result = Execution::run(self, None, command, length);
            return Reply::Transaction(result.expect("a short transaction cannot be refused"));
        }
        let mut next = self.clone();
        match Execution::run(&mut next, Some(self), command, length) {
            Ok(result) => {
                *self = next;
                Reply::Transaction(result)
            }
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// The keys of a range, in order.
    pub(super) fn range<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a Key, &'a Stored)> {
        let keys = self.map.range(Bound::Included(range.start.as_ref()));
        self.only_served(keys.take_while(|(key, _)| range.ends_after(key.as_bytes())))
    }

    /// Writes a key. The caller must keep `self.leases` consistent with `lease`.
    fn put(&mut self, key: &[u8], value: Bytes, lease: u64, revision: u64) -> OperationResult {
        self.revision = revision;
        self.bytes += value.len() as u64;
        let new =
            Stored { value, create_revision: revision, mod_revision: revision, version: 1, lease };
        let (key, after, before) = match self.map.get_mut(key) {
            Some(stored) => {
                self.bytes -= stored.value.len() as u64;
                let (create_revision, version) = (stored.create_revision, stored.version + 1);
                let after = Stored { create_revision, version, ..new };
                let before = std::mem::replace(stored, after.clone());
                (Key::new(key), after, Some(before))
            }
            None => {
                self.bytes += key.len() as u64;
                let key = Key::new(key);
                self.map.insert(key.clone(), new.clone());
                (key, new, None)
            }
        };
        let result = OperationResult::Put { created: before.is_none(), version: after.version };
        self.history.push(revision, Change { key, after: Some(after), before });
        result
    }

    /// Returns the number of deleted keys: 0 or 1.
    pub(super) fn delete(&mut self, key: &[u8], revision: u64) -> u64 {
        self.change_key(key, |store| {
            // Detach before the early return: after a restore from a damaged snapshot, a key that
            // does not exist might still have a lease.
            store.leases.detach(key);
            let Some(before) = store.map.remove(key) else { return 0 };
            store.revision = revision;
            store.bytes -= (key.len() + before.value.len()) as u64;
            let change = Change { key: Key::new(key), after: None, before: Some(before) };
            store.history.push(revision, change);
            1
        })
    }
}

/// A transaction while it is executed.
struct Execution<'a> {
    store: &'a mut Store,
    /// The store as it was before the transaction; compares read this state. `None` for a short
    /// transaction (see `is_short`), whose compares all come before its first change.
    before: Option<&'a Store>,
    /// The revision that the store will have if the transaction changes something.
    revision: u64,
    /// The length of the encoded command.
    length: usize,
    results: Vec<OperationResult>,
    /// The size of the keys and values in `results`.
    result_bytes: usize,
    visits: Visits,
}

/// The work that a transaction has done so far: the keys it has visited in ranges, plus the changes
/// it has visited in the history.
struct Visits(usize);

impl Visits {
    /// Adds the items of `visited` to the count. Fails if the total exceeds `RANGE_KEYS_MAX`.
    fn count(&mut self, visited: impl Iterator) -> Result<(), Refusal> {
        self.0 += visited.take(RANGE_KEYS_MAX + 1 - self.0).count();
        if RANGE_KEYS_MAX < self.0 { Err(Refusal::TooManyKeys) } else { Ok(()) }
    }
}

impl Execution<'_> {
    fn run(
        store: &mut Store,
        before: Option<&Store>,
        command: Command,
        length: usize,
    ) -> Result<TransactionResult, Refusal> {
        let revision = store.revision + 1;
        let results = Vec::with_capacity(command.then.len());
        let mut execution = Execution {
            store,
            before,
            revision,
            length,
            results,
            result_bytes: 0,
            visits: Visits(0),
        };
        let succeeded = execution.transaction(command)?;
        let Execution { store, results: operations, .. } = execution;
        Ok(TransactionResult { succeeded, revision: store.revision, operations })
    }

    /// Returns whether all compares held.
    fn transaction(&mut self, command: Command) -> Result<bool, Refusal> {
        let mut succeeded = true;
        for compare in &command.compares {
            if !self.holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let operations = if succeeded { command.then } else { command.otherwise };
        for operation in operations {
            self.operation(operation)?;
        }
        Ok(succeeded)
    }

    fn operation(&mut self, operation: Operation) -> Result<(), Refusal> {
        let result = match operation {
            Operation::Put { key, value } => {
                let value = slice_or_copy_value(value, self.length);
                self.store.change_key(&key, |store| {
                    store.leases.detach(&key);
                    store.put(&key, value, 0, self.revision)
                })
            }
            Operation::Rewrite { key, value } => {
                let old = self.store.map.get(key.as_ref()).ok_or(Refusal::NoKey)?;
                let value = value
                    .map_or_else(|| old.value.clone(), |it| slice_or_copy_value(it, self.length));
                let lease = old.lease;
                self.store.change_key(&key, |store| store.put(&key, value, lease, self.revision))
            }
            Operation::Query(query) => {
                self.count_query(&query)?;
                self.list_result(self.store.query(&query, LIST_BYTES_MAX)?)?
            }
            Operation::Delete(Keys::One(key)) => {
                OperationResult::Deleted { deleted: self.store.delete(&key, self.revision) }
            }
            Operation::Delete(Keys::Range(range)) => {
                self.visits.count(self.store.range(&range))?;
                let keys: Vec<Key> = self.store.range(&range).map(|(key, _)| key.clone()).collect();
                let delete = |key: &Key| self.store.delete(key.as_bytes(), self.revision);
                OperationResult::Deleted { deleted: keys.iter().map(delete).sum() }
            }
            Operation::Get(key) => {
                let record = self.store.map.get(key.as_ref()).map(Stored::to_record);
                self.count_bytes(record.as_ref().map_or(0, |record| record.value.len()))?;
                OperationResult::Got(record)
            }
            Operation::List(query) => {
                if query.shape == ListShape::Count {
                    self.visits.count(self.store.range(&query.range))?;
                }
                self.list_result(self.store.list(&query))?
            }
            Operation::Expire { key, expiry } => OperationResult::ExpirySet {
                found: self
                    .store
                    .change_key(&key, |store| store.set_expiry(&key, expiry, self.revision)),
            },
            Operation::Transaction(inner) => {
                let at = self.results.len();
                self.results
                    .push(OperationResult::Transaction { succeeded: false, result_count: 0 });
                let succeeded = self.transaction(*inner)?;
                let result_count = (self.results.len() - at - 1) as u32;
                self.results[at] = OperationResult::Transaction { succeeded, result_count };
                return Ok(());
            }
        };
        self.results.push(result);
        Ok(())
    }

    fn list_result(&mut self, listed: Listed) -> Result<OperationResult, Refusal> {
        let length =
            |(key, record): &(Bytes, Record)| ITEM_OVERHEAD_BYTES + key.len() + record.value.len();
        self.count_bytes(listed.items.iter().map(length).sum())?;
        Ok(OperationResult::Listed(Box::new(listed)))
    }

    fn holds(&mut self, Compare { keys, test }: &Compare) -> Result<bool, Refusal> {
        let store = self.before.unwrap_or(self.store);
        let range = match keys {
            Keys::One(key) => return Ok(test.holds(store.map.get(key.as_ref()))),
            Keys::Range(range) => range,
        };
        self.visits.count(store.range(range))?;
        let mut keys = store.range(range).peekable();
        if keys.peek().is_none() {
            return Ok(test.holds(None));
        }
        Ok(keys.all(|(_, stored)| test.holds(Some(stored))))
    }

    /// Adds the work of a query to `visits`, and refuses a query that would take too long.
    fn count_query(&mut self, query: &Query) -> Result<(), Refusal> {
        let current = self.revision - 1;
        if let Some(revision) = query.revision {
            // A query cannot ask for this transaction's own revision, which is not complete yet.
            if current < revision {
                return Err(Refusal::FutureRevision { current });
            }
            if self.store.oldest_revision() <= revision {
                let later = EventId { revision: revision + 1, number: 0 };
                self.visits.count(self.store.history.from(later))?;
            }
        }
        self.visits.count(self.store.range(&query.range))?;
        if query.sort_by == SortBy::Value {
            // Comparing a KiB of values takes about as long as visiting a key.
            let values = self.store.range(&query.range).map(|(_, stored)| stored.value.len());
            self.visits.count(0..values.sum::<usize>() >> 10)?;
        }
        Ok(())
    }

    /// Adds `length` to the size of the results, and fails if the total is too large. The first
    /// result is allowed to have any size, like the answer to a plain read.
    fn count_bytes(&mut self, length: usize) -> Result<(), Refusal> {
        if self.result_bytes != 0 && LIST_BYTES_MAX < self.result_bytes + length {
            return Err(Refusal::ResultsTooLarge);
        }
        self.result_bytes += length;
        Ok(())
    }
}

impl Test {
    /// Whether the test holds for this record. `stored` is `None` if the key does not exist.
    fn holds(&self, stored: Option<&Stored>) -> bool {
        let mod_revision = stored.map(|stored| stored.mod_revision);
        match self {
            Test::Number(field, relation, wanted) => {
                let number = stored.map_or(0, |stored| match field {
                    Field::Version => stored.version,
                    Field::CreateRevision => stored.create_revision,
                    Field::ModRevision => stored.mod_revision,
                    Field::Lease => stored.lease,
                });
                relation.holds(number.cmp(wanted))
            }
            Test::Value(relation, wanted) => {
                stored.is_some_and(|stored| relation.holds(stored.value.cmp(wanted)))
            }
            Test::RevisionAmong(revisions) => {
                mod_revision.is_some_and(|it| revisions.contains(&it))
            }
            Test::RevisionNotAmong(revisions) => {
                !mod_revision.is_some_and(|it| revisions.contains(&it))
            }
        }
    }
}

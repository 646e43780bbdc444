//! Executes transactions. A transaction is executed as a whole or not at all.

use bytes::Bytes;
use easy_ext::ext;
use kv_api::key_range::KeyRange;
use kv_api::keys::{
    EventId, Expiry, ListResult, ListShape, OperationResult, Record, TransactionResult,
};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, Query, RecordField, SortBy,
};

use super::files::{Files, Prepared, Ranking, Value};
use super::history::Change;
use super::level::{EXPIRY_EVENT_LEVEL, QUERY_COST_LEVEL, TTL_GUARD_LEVEL, UNDO_GUARD_LEVEL};
use super::ownership::WrongCluster;
use super::record::{COUNTER_MAX, Key, StoredRecord, slice_or_copy_value};
use super::records::RangeAt;
use super::{ITEM_OVERHEAD_BYTES, LIST_BYTES_MAX, Store};
use crate::reference::{REFERENCE_BIT, Reference};
use crate::store::command::{Abort, CommandRules, Reply};
use crate::store::query::QueryCost;

/// The maximum number of keys that the ranges of one transaction visit in total. Deleting that many
/// takes about a tenth of a second, during which the node sends no heartbeats.
pub const RANGE_KEYS_MAX: usize = 100_000;

/// Finding the old record of one key takes about as long as visiting this many keys.
const OLD_RECORD_VISITS: usize = 100;

/// A transaction with more operations than this is executed on a clone of the store, so that
/// readers do not wait for it.
const QUICK_OPERATIONS_MAX: usize = 1000;

#[ext(CommandCost)]
pub(crate) impl Command {
    /// Whether the transaction runs in about a millisecond and cannot be refused halfway. Such a
    /// transaction changes the store in place. All others run on a clone of the store, so that a
    /// refusal can undo their changes by dropping the clone.
    fn is_quick(&self) -> bool {
        let are_quick = |operations: &[Operation]| {
            let mut read_count = 0;
            operations.len() <= QUICK_OPERATIONS_MAX
                && operations.iter().all(|operation| match operation {
                    Operation::Put { .. }
                    | Operation::Expire { .. }
                    | Operation::Delete(KeyOrRange::One(_)) => true,
                    // Allow only one `Get`. The first result may have any size, but a second one
                    // could exceed `LIST_BYTES_MAX`, and the transaction would be refused halfway.
                    Operation::Get(_) => {
                        read_count += 1;
                        read_count == 1
                    }
                    Operation::Delete(KeyOrRange::Range(_))
                    | Operation::List(_)
                    | Operation::Query(_)
                    | Operation::PutKeepingExpiry { .. }
                    | Operation::Transaction(_) => false,
                })
        };
        self.compares.len() <= QUICK_OPERATIONS_MAX
            && self.compares.iter().all(|compare| matches!(compare.keys, KeyOrRange::One(_)))
            && are_quick(&self.then)
            && are_quick(&self.otherwise)
    }
}

impl Store {
    /// Executes a transaction. `command_bytes` is the size of the encoded command in bytes.
    pub(super) fn execute(
        &mut self,
        command: Command,
        command_bytes: usize,
        prepared: &Prepared,
    ) -> Reply {
        let lease_ids = command.lease_ids();
        if let Err(refusal) = self.leases.check_attachable(&lease_ids) {
            return Reply::Aborted(refusal);
        }
        let mut lease_numbers = lease_ids.iter().filter_map(|id| self.leases.number_of(*id));
        if lease_numbers.any(|number| self.is_lease_moving(number)) {
            return Reply::WrongCluster(WrongCluster::Frozen);
        }
        if self.refuses_leases() && command.has_expiries() {
            return Reply::NoRoomForLeases;
        }
        if let Err(applied) = self.check_ranking(&command, prepared) {
            return applied;
        }
        if command.is_quick() {
            let result = Execution::run(self, None, command, command_bytes, prepared);
            return Reply::Transaction(result.expect("a quick transaction cannot be refused"));
        }
        let mut working_copy = self.clone();
        match Execution::run(&mut working_copy, Some(self), command, command_bytes, prepared) {
            Ok(result) => {
                *self = working_copy;
                Reply::Transaction(result)
            }
            Err(refusal) => Reply::Aborted(refusal),
        }
    }

    /// Writes a key, and stores `lease` (0 for none) in its record. The caller must keep
    /// `self.leases` consistent with the record, by attaching or detaching the key there.
    fn put(
        &mut self,
        key: &[u8],
        value: NewValue,
        lease: u64,
        had_ttl: bool,
        revision: u64,
    ) -> OperationResult {
        self.revision = revision;
        let key = Key::new(key);
        let entry = self.map.get_mut(&key);
        let (create_revision, version) = entry.as_deref().map_or((revision, 1), |it| {
            (it.create_revision, it.version().min(COUNTER_MAX - 1) + 1)
        });
        let version = if value.is_reference { REFERENCE_BIT | version } else { version };
        let record =
            Record { value: value.bytes, create_revision, mod_revision: revision, version, lease };
        let after = Files::store(self.files.as_ref(), record);
        let before = match entry {
            Some(stored) => Some(std::mem::replace(stored, after.clone())),
            None => self.map.insert(key.clone(), after.clone()),
        };
        self.count_in(key.as_bytes(), &after);
        if let Some(before) = &before {
            self.count_out(key.as_bytes(), before);
        }
        let result = OperationResult::Put { created: before.is_none(), version: after.version() };
        let had_ttl = self.records_ttls().then_some(had_ttl);
        self.history.push(revision, Change { key, after: Some(after), before, had_ttl });
        result
    }

    /// Whether the history proves, in little time, that a key has no change after this revision.
    fn is_unchanged_since(&self, key: &[u8], revision: u64) -> bool {
        let from = EventId { revision: revision.saturating_add(1), number: 0 };
        (self.oldest_revision()..=self.revision + 1).contains(&from.revision)
            && !self.has_moved_since(key, revision)
            && self.history.count_from(from) <= RANGE_KEYS_MAX
            && RangeAt::new(self, &KeyRange::of_key(key), revision)
                .old_records(false)
                .next()
                .is_none()
    }

    /// Returns the number of deleted keys: 0 or 1.
    pub(super) fn delete(&mut self, key: &[u8], revision: u64) -> u64 {
        self.with_export_tracking(key, |store| {
            // Detach the key from its lease even if the key does not exist: after a restore from a
            // damaged snapshot, a lease might still list such a key.
            let had_ttl = store.detach(key);
            let Some(before) = store.map.remove(key) else { return 0 };
            store.revision = revision;
            store.count_out(key, &before);
            let had_ttl = store.records_ttls().then_some(had_ttl);
            let change = Change { key: Key::new(key), after: None, before: Some(before), had_ttl };
            store.history.push(revision, change);
            1
        })
    }
}

/// The value of a put.
struct NewValue {
    bytes: Bytes,
    is_reference: bool,
}

/// The state of a transaction that is being executed.
struct Execution<'a> {
    store: &'a mut Store,
    /// The store as it was before the transaction. All conditions (`Compare`) are evaluated on this
    /// state, even those of a nested transaction that runs after some writes. `None` for a quick
    /// transaction (see `is_quick`): it has no nested transactions, so `store` is still unchanged
    /// when the conditions are evaluated.
    original_store: Option<&'a Store>,
    /// The revision that the store will have if the transaction changes something.
    revision: u64,
    only_reads: bool,
    /// The length of the encoded command.
    command_bytes: usize,
    prepared: &'a Prepared,
    results: Vec<OperationResult>,
    /// The size of the keys and values in `results`.
    result_bytes: usize,
    visit_counter: VisitCounter,
}

/// The work that a transaction has done so far: the keys it has visited in ranges, plus the changes
/// it has visited in the history.
struct VisitCounter(usize);

impl VisitCounter {
    /// Adds the items of `visited` to the count. Fails if the total exceeds `RANGE_KEYS_MAX`.
    fn add(&mut self, visited: impl Iterator) -> Result<(), Abort> {
        self.0 += visited.take(RANGE_KEYS_MAX + 1 - self.0).count();
        if RANGE_KEYS_MAX < self.0 { Err(Abort::TooManyKeys) } else { Ok(()) }
    }
}

impl Execution<'_> {
    fn run(
        store: &mut Store,
        original_store: Option<&Store>,
        command: Command,
        command_bytes: usize,
        prepared: &Prepared,
    ) -> Result<TransactionResult, Abort> {
        let revision = store.revision + 1;
        let results = Vec::with_capacity(command.then.len());
        let mut execution = Execution {
            store,
            original_store,
            revision,
            only_reads: command.only_reads(),
            command_bytes,
            prepared,
            results,
            result_bytes: 0,
            visit_counter: VisitCounter(0),
        };
        let succeeded = execution.run_transaction(command)?;
        let Execution { store, results: operations, .. } = execution;
        Ok(TransactionResult { succeeded, revision: store.revision, operations })
    }

    /// Evaluates the conditions (`compares`), and runs `then` or `otherwise`. Returns whether all
    /// conditions held.
    fn run_transaction(&mut self, command: Command) -> Result<bool, Abort> {
        let mut succeeded = true;
        for compare in &command.compares {
            if !self.compare_holds(compare)? {
                succeeded = false;
                break;
            }
        }
        let operations = if succeeded { command.then } else { command.otherwise };
        for operation in operations {
            self.run_operation(operation)?;
        }
        Ok(succeeded)
    }

    fn run_operation(&mut self, operation: Operation) -> Result<(), Abort> {
        let result = match operation {
            Operation::Put { key, value } => {
                let value = self.new_value(value);
                self.store.with_export_tracking(&key, |store| {
                    let had_ttl = store.detach(&key);
                    store.put(&key, value, 0, had_ttl, self.revision)
                })
            }
            Operation::PutKeepingExpiry { key, value } => self.put_keeping_expiry(&key, value)?,
            Operation::Query(query) => {
                self.count_query_visits(&query)?;
                let ranking = &self.prepared.ranking;
                self.checked_list_result(self.store.ranked_query(
                    &query,
                    LIST_BYTES_MAX,
                    ranking,
                )?)?
            }
            Operation::Delete(KeyOrRange::One(key)) => {
                OperationResult::Deleted { deleted: self.store.delete(&key, self.revision) }
            }
            Operation::Delete(KeyOrRange::Range(range)) => {
                self.visit_counter.add(self.store.range(&range))?;
                let keys: Vec<Key> = self.store.range(&range).map(|(key, _)| key.clone()).collect();
                let delete = |key: &Key| self.store.delete(key.as_bytes(), self.revision);
                OperationResult::Deleted { deleted: keys.iter().map(delete).sum() }
            }
            Operation::Get(key) => {
                let record = self.store.map.get(key.as_ref()).map(StoredRecord::to_record);
                self.count_result_bytes(record.as_ref().map_or(0, Record::value_length))?;
                OperationResult::Got(record)
            }
            Operation::List(query) => {
                if query.shape == ListShape::Count {
                    self.count_range_visits(&query.range, 0)?;
                }
                self.checked_list_result(self.store.list(&query))?
            }
            Operation::Expire { key, expiry } => {
                if self.needs_event(&key, expiry) {
                    self.put_keeping_expiry(&key, None)?;
                }
                let found = self.store.with_export_tracking(&key, |store| {
                    store.set_expiry(&key, expiry, self.revision)
                });
                OperationResult::ExpirySet { found }
            }
            Operation::Transaction(inner) => {
                // Push a placeholder, because the result of the nested transaction comes before
                // the results of its operations.
                let result_index = self.results.len();
                self.results
                    .push(OperationResult::Transaction { succeeded: false, result_count: 0 });
                let succeeded = self.run_transaction(*inner)?;
                let result_count = (self.results.len() - result_index - 1) as u32;
                self.results[result_index] =
                    OperationResult::Transaction { succeeded, result_count };
                return Ok(());
            }
        };
        self.results.push(result);
        Ok(())
    }

    /// Without a value, the key is written again with the one that it has.
    fn put_keeping_expiry(
        &mut self,
        key: &Bytes,
        value: Option<Bytes>,
    ) -> Result<OperationResult, Abort> {
        let old = self.store.map.get(key.as_ref()).ok_or(Abort::KeyNotFound)?;
        let value = value.map_or_else(
            || NewValue { bytes: old.to_bytes(), is_reference: old.is_reference() },
            |it| self.new_value(it),
        );
        let (lease, had_ttl) = (old.lease(), self.store.leases.has_ttl(key));
        Ok(self.store.with_export_tracking(key, |store| {
            store.put(key, value, lease, had_ttl, self.revision)
        }))
    }

    /// Whether the key begins or ceases to expire, and the transaction has made no event for it. To
    /// extend a time to live needs none.
    fn needs_event(&self, key: &[u8], expiry: Expiry) -> bool {
        EXPIRY_EVENT_LEVEL <= self.store.level
            && self.store.map.get(key).is_some_and(|it| it.mod_revision != self.revision)
            && self.store.leases.has_key(key) == (expiry == Expiry::Never)
    }

    fn new_value(&self, value: Bytes) -> NewValue {
        let is_reference = matches!(self.prepared.value(&value), Value::Reference(_));
        let is_filed =
            !is_reference && self.store.layout().is_some_and(|it| it.is_filed(value.len()));
        let bytes = if is_filed { slice_or_copy_value(value, self.command_bytes) } else { value };
        NewValue { bytes, is_reference }
    }

    fn checked_list_result(&mut self, listed: ListResult) -> Result<OperationResult, Abort> {
        let item_bytes = |(key, record): &(Bytes, Record)| {
            ITEM_OVERHEAD_BYTES + key.len() + record.value_length()
        };
        self.count_result_bytes(listed.items.iter().map(item_bytes).sum())?;
        Ok(OperationResult::Listed(Box::new(listed)))
    }

    fn compare_holds(&mut self, Compare { keys, predicate }: &Compare) -> Result<bool, Abort> {
        let store = self.original_store.unwrap_or(self.store);
        let holds = |stored| predicate.holds(stored, store, &self.prepared.ranking);
        let range = match keys {
            KeyOrRange::One(key)
                if *predicate == Predicate::HasNoTtl && TTL_GUARD_LEVEL <= store.level =>
            {
                return Ok(!store.leases.has_ttl(key));
            }
            KeyOrRange::One(key) => {
                return Ok(match (store.map.get(key.as_ref()), predicate) {
                    (None, &Predicate::UnchangedSince(revision))
                        if UNDO_GUARD_LEVEL <= store.level =>
                    {
                        store.is_unchanged_since(key, revision)
                    }
                    (stored, _) => holds(stored),
                });
            }
            KeyOrRange::Range(range) => range,
        };
        self.visit_counter.add(store.range(range))?;
        let mut keys = store.range(range).peekable();
        if keys.peek().is_none() {
            return Ok(holds(None));
        }
        Ok(keys.all(|(_, stored)| holds(Some(stored))))
    }

    /// Adds the work of a query to `visit_counter`, and refuses a query that would take too long.
    fn count_query_visits(&mut self, query: &Query) -> Result<(), Abort> {
        let current_revision = self.revision - 1;
        if let Some(revision) = query.revision {
            // A query cannot ask for this transaction's own revision, which is not complete yet.
            if current_revision < revision {
                return Err(Abort::FutureRevision { current: current_revision });
            }
            // The first read at an old revision sorts the changes since then. Only a transaction
            // without writes, which runs beside the log, has the time for any number of them.
            if self.store.oldest_revision() <= revision {
                let first_later_change = EventId { revision: revision + 1, number: 0 };
                let mut visits = self.store.history.count_from(first_later_change);
                let is_one_key = query.range.single_key().is_some();
                if is_one_key && self.only_reads && self.counts_exactly(&query.range) {
                    visits = visits.min(OLD_RECORD_VISITS);
                }
                self.visit_counter.add(0..visits)?;
            }
        }
        self.count_range_visits(&query.range, query.visited_keys_max())?;
        if query.sort_by == SortBy::Value {
            // Sorting compares the values. Count one visit per KiB of values, because comparing a
            // KiB takes about as long as visiting a key.
            let value_lengths =
                self.store.range(&query.range).map(|(_, stored)| stored.value_length());
            self.visit_counter.add(0..value_lengths.sum::<usize>() >> 10)?;
        }
        Ok(())
    }

    /// Adds the work of a read that stops after `keys_max` keys of its range.
    fn count_range_visits(&mut self, range: &KeyRange, keys_max: usize) -> Result<(), Abort> {
        let keys_max = if self.counts_exactly(range) { keys_max } else { usize::MAX };
        self.visit_counter.add(self.store.range(range).take(keys_max))
    }

    /// Whether a read is charged only for the keys that it needs, instead of its whole range.
    fn counts_exactly(&self, range: &KeyRange) -> bool {
        QUERY_COST_LEVEL <= self.store.level && !self.store.may_hide_keys_in(range)
    }

    /// Adds `bytes` to the size of the results, and fails if the total is too large. The first
    /// result is allowed to have any size, like the answer to a plain read.
    fn count_result_bytes(&mut self, bytes: usize) -> Result<(), Abort> {
        if self.result_bytes != 0 && LIST_BYTES_MAX < self.result_bytes + bytes {
            return Err(Abort::ResultsTooLarge);
        }
        self.result_bytes += bytes;
        Ok(())
    }
}

#[ext]
impl Predicate {
    /// Whether the test holds for this record. `stored` is `None` if the key does not exist.
    fn holds(&self, stored: Option<&StoredRecord>, store: &Store, ranking: &Ranking) -> bool {
        let mod_revision = stored.map(|stored| stored.mod_revision);
        match self {
            Predicate::Number(field, relation, wanted) => {
                let number = stored.map_or(0, |stored| match field {
                    RecordField::Version => stored.version(),
                    RecordField::CreateRevision => stored.create_revision,
                    RecordField::ModRevision => stored.mod_revision,
                    RecordField::Lease => stored.lease(),
                });
                relation.holds(number.cmp(wanted))
            }
            Predicate::Value(relation, wanted) => {
                stored.is_some_and(|stored| ranking.holds(store, stored.value(), *relation, wanted))
            }
            Predicate::RevisionAmong(revisions) => {
                mod_revision.is_some_and(|it| revisions.contains(&it))
            }
            Predicate::RevisionNotAmong(revisions) => {
                !mod_revision.is_some_and(|it| revisions.contains(&it))
            }
            // Where these two have no meaning of their own, they hold as they are written in the log.
            Predicate::HasNoTtl => true,
            Predicate::UnchangedSince(revision) => mod_revision != Some(*revision),
            other => unreachable!("{other:?} is in no log"),
        }
    }
}

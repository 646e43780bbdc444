//! A simple store, written independently of the real one. The white-box checker (`white_box.rs`)
//! replays the log on this store and compares this store's answers with those that clients got.
//!
//! A slot is a group of keys that moves between clusters as a whole. Near the end of a move, the
//! slot is frozen: its keys and leases can be read but not changed.

mod clusters;
mod queries;
#[cfg(test)]
#[path = "../../../tests/reference/mod.rs"]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kv_api::key_range::KeyRange;
use kv_api::keys::{
    Event, EventId, Expiry, LeaseInfo, ListQuery, ListResult, ListShape, OperationResult, Record,
    TransactionResult,
};
use kv_api::transaction::{
    Command, Compare, KeyOrRange, Operation, Predicate, RecordField, Relation,
};
use kv_service::request::{Answer, LeaseAction, Request};
use kv_service::store::ownership::SetMap;
use kv_service::store::{LIST_BYTES_MAX, LeaseCommand, LogCommand};
use raft_core::types::Time;
use twox_hash::XxHash64;

use self::clusters::ClusterSlots;
use super::Inconsistency;
use super::history::{self, LoggedCommand};
use super::random_transactions::all_operations;

pub(super) use self::clusters::{Effect, ReferenceStores};

/// The state of a cluster after an entry of its log.
#[derive(Clone)]
pub(super) struct ReferenceStore {
    pub level: u32,
    records: BTreeMap<Bytes, Record>,
    revision: u64,
    /// Older revisions cannot be read.
    compacted_revision: u64,
    /// The leases, by internal number.
    leases: BTreeMap<u64, Lease>,
    /// The internal number of the newest lease.
    last_lease_number: u64,
    /// The last lease id that the store chose itself. It chooses the id if a client asks for id 0.
    last_lease_id: u64,
    /// `None` until the cluster has a shard map.
    slots: Option<ClusterSlots>,
    /// All changes of keys.
    events: Vec<Event>,
}

/// A lease has both an internal number and an id. The store numbers all leases 1, 2, 3 and so on,
/// and the leader names expired leases by number (`LeaseCommand::End`). Clients see only the id.
#[derive(Clone)]
struct Lease {
    /// The id that clients use. A key that is written with a TTL gets a lease of its own, which
    /// clients do not see. Such a lease has the id 0.
    id: u64,
    /// The key that the lease was granted for; empty if there is none.
    routing_key: Bytes,
    ttl: Duration,
    keys: BTreeSet<Bytes>,
    /// The earliest time at which the real store can have granted or last renewed the lease.
    renewed_at: Time,
}

impl Lease {
    /// The key whose slot the lease moves with.
    fn anchor(&self) -> Option<&Bytes> {
        Some(&self.routing_key).filter(|key| !key.is_empty()).or(self.keys.first())
    }
}

/// A part of a transaction that has one result.
enum Step<'a> {
    Run(&'a Operation),
    BeginNested { succeeded: bool, result_count: u32 },
}

impl Default for ReferenceStore {
    fn default() -> ReferenceStore {
        ReferenceStore {
            level: 0,
            records: BTreeMap::new(),
            revision: 1,
            compacted_revision: 0,
            leases: BTreeMap::new(),
            last_lease_number: 0,
            last_lease_id: 0,
            slots: None,
            events: Vec::new(),
        }
    }
}

impl ReferenceStore {
    /// Applies a log entry. Returns the answer if the entry is a client's command and the store
    /// does not refuse it. Fails if the entry ends a lease too early.
    fn apply(
        &mut self,
        entry: &LoggedCommand,
        command: &LogCommand,
    ) -> Result<Option<Answer>, Inconsistency> {
        let now = entry.first_applied_at.time;
        Ok(match command {
            _ if !self.can_serve_command(command, true) => None,
            LogCommand::Transaction(command, _) if !self.has_required_leases(command) => None,
            LogCommand::Transaction(command, _) => self.execute(command, now),
            LogCommand::Lease(LeaseCommand::Grant { id, ttl_ms, key }) => {
                self.grant(*id, key, *ttl_ms, now)
            }
            LogCommand::Lease(LeaseCommand::Revoke { id, .. }) => self
                .lease_number(*id)
                .filter(|number| !self.is_lease_frozen(*number))
                .map(|number| {
                    let deleted = self.end_leases(&[number]);
                    Answer::LeaseRevoked { deleted, revision: self.revision }
                }),
            LogCommand::Lease(LeaseCommand::End { term, lease_numbers }) => {
                let mut numbers = lease_numbers.clone();
                numbers.retain(|number| *term == entry.term && !self.is_lease_frozen(*number));
                self.check_lease_expiry(&numbers, entry)?;
                self.end_leases(&numbers);
                None
            }
            LogCommand::SetMap(SetMap { cluster, .. }) => {
                // As in the real store, each cluster's lease ids start from a hash of its name.
                let digest = XxHash64::oneshot(0, cluster.as_str().as_bytes());
                self.last_lease_id = self.last_lease_id.max((digest >> 44) << 32);
                None
            }
            LogCommand::WithIdempotencyKey { .. } => {
                unreachable!("`ReferenceStores` unwraps this command and applies the inner one")
            }
            LogCommand::Compact(revision) => {
                self.compacted_revision = self.compacted_revision.max(self.revision.min(*revision));
                None
            }
            LogCommand::ForgetAnswers(_) | LogCommand::Checkpoint | LogCommand::Move(_) => None,
        })
    }

    /// Checks invariant I15 for the leases that `entry` ends: a lease expires only after a whole
    /// TTL without a renewal. 90 % of the TTL is accepted, because clocks may run 10 % fast.
    fn check_lease_expiry(
        &self,
        numbers: &[u64],
        entry: &LoggedCommand,
    ) -> Result<(), Inconsistency> {
        for Lease { id, ttl, keys, renewed_at, .. } in
            numbers.iter().filter_map(|it| self.leases.get(it))
        {
            let (index, time) = (entry.log_index, entry.first_applied_at.time);
            if time < *renewed_at + *ttl * 9 / 10 {
                let what = format!(
                    "entry {index} ended lease {id} with the keys {keys:?} at {time}, but it was \
                     renewed at {renewed_at} and has a TTL of {ttl:?}"
                );
                return Err(Inconsistency { checker: "I15 (leases)", what, operations: vec![] });
            }
        }
        Ok(())
    }

    /// A transaction can attach keys to leases. Returns whether each of these leases exists and is
    /// not frozen.
    fn has_required_leases(&self, command: &Command) -> bool {
        all_operations(command).all(|operation| match operation {
            Operation::Expire { expiry: Expiry::WithLease { id }, .. } => {
                self.lease_number(*id).is_some_and(|number| !self.is_lease_frozen(number))
            }
            _ => true,
        })
    }

    /// The internal number of the lease with this id.
    fn lease_number(&self, id: u64) -> Option<u64> {
        self.leases.iter().find(|(_, lease)| id != 0 && lease.id == id).map(|(number, _)| *number)
    }

    /// Grants a lease with the id `requested_id`, or with a new id if `requested_id` is 0. Returns
    /// `None` if `requested_id` is in use.
    fn grant(
        &mut self,
        requested_id: u64,
        routing_key: &Bytes,
        ttl_ms: u64,
        now: Time,
    ) -> Option<Answer> {
        let is_id_incoming =
            self.slots.iter().any(|slots| slots.incoming_lease_ids.contains(&requested_id));
        if self.lease_number(requested_id).is_some() || is_id_incoming {
            return None;
        }
        let mut id = requested_id;
        if id == 0 {
            id = self.last_lease_id + 1;
            while self.lease_number(id).is_some() {
                id += 1;
            }
            self.last_lease_id = id;
        }
        self.add_lease(id, routing_key, ttl_ms, now);
        Some(Answer::LeaseGranted { id, ttl_ms })
    }

    /// Adds a lease and returns its internal number.
    fn add_lease(&mut self, id: u64, routing_key: &Bytes, ttl_ms: u64, now: Time) -> u64 {
        self.last_lease_number += 1;
        let ttl = Duration::from_millis(ttl_ms);
        let lease = Lease {
            id,
            routing_key: routing_key.clone(),
            ttl,
            keys: BTreeSet::new(),
            renewed_at: now,
        };
        self.leases.insert(self.last_lease_number, lease);
        self.last_lease_number
    }

    /// Removes a key from its lease. If the lease exists only for that key (id 0), the lease ends.
    fn detach_from_lease(&mut self, key: &Bytes) {
        for lease in self.leases.values_mut() {
            lease.keys.remove(key);
        }
        self.leases.retain(|_, lease| lease.id != 0 || !lease.keys.is_empty());
    }

    /// Ends these leases and deletes their keys, all in one revision. Returns how many keys were
    /// deleted.
    fn end_leases(&mut self, numbers: &[u64]) -> u64 {
        let (next_revision, mut deleted) = (self.revision + 1, 0);
        for number in numbers {
            let Some(lease) = self.leases.remove(number) else { continue };
            for key in lease.keys {
                self.delete(&key, next_revision);
                deleted += 1;
            }
        }
        deleted
    }

    /// Returns `None`, and changes nothing, if the store has to refuse the transaction.
    fn execute(&mut self, command: &Command, now: Time) -> Option<Answer> {
        let mut steps = Vec::new();
        let succeeded = self.choose_steps(command, &mut steps);
        let can_fail = |step: &Step<'_>| {
            matches!(step, Step::Run(Operation::Query(_) | Operation::PutKeepingExpiry { .. }))
        };
        let before = steps.iter().any(can_fail).then(|| {
            (self.records.clone(), self.leases.clone(), self.last_lease_number, self.revision)
        });
        let event_count = self.events.len();
        let Some(operations) = self.run_steps(steps, now) else {
            (self.records, self.leases, self.last_lease_number, self.revision) =
                before.expect("no other step fails");
            self.events.truncate(event_count);
            return None;
        };
        Some(Answer::Transaction(TransactionResult {
            succeeded,
            revision: self.revision,
            operations,
        }))
    }

    /// Evaluates all compares, also the nested ones, before anything is written. Returns whether those
    /// of `command` itself hold.
    fn choose_steps<'a>(&self, command: &'a Command, steps: &mut Vec<Step<'a>>) -> bool {
        let succeeded = command.compares.iter().all(|compare| self.compare_holds(compare));
        for operation in if succeeded { &command.then } else { &command.otherwise } {
            if let Operation::Transaction(inner) = operation {
                let mut nested = Vec::new();
                let succeeded = self.choose_steps(inner, &mut nested);
                steps.push(Step::BeginNested { succeeded, result_count: nested.len() as u32 });
                steps.extend(nested);
            } else {
                steps.push(Step::Run(operation));
            }
        }
        succeeded
    }

    fn run_steps(&mut self, steps: Vec<Step<'_>>, now: Time) -> Option<Vec<OperationResult>> {
        let (next_revision, mut results) = (self.revision + 1, Vec::new());
        for step in steps {
            let operation = match step {
                Step::Run(operation) => operation,
                Step::BeginNested { succeeded, result_count } => {
                    results.push(OperationResult::Transaction { succeeded, result_count });
                    continue;
                }
            };
            let result = match operation {
                Operation::Put { key, value } => {
                    self.detach_from_lease(key);
                    self.put(key, value, 0, next_revision)
                }
                Operation::PutKeepingExpiry { key, value } => {
                    let old = self.records.get(key)?.clone();
                    self.put(key, value.as_ref().unwrap_or(&old.value), old.lease, next_revision)
                }
                Operation::Delete(keys) => {
                    let keys: Vec<Bytes> = self.records_of(keys).map(|it| it.0.clone()).collect();
                    keys.iter().for_each(|key| self.delete(key, next_revision));
                    OperationResult::Deleted { deleted: keys.len() as u64 }
                }
                Operation::Get(key) => OperationResult::Got(self.records.get(key).cloned()),
                Operation::List(query) => OperationResult::Listed(Box::new(self.list(query))),
                Operation::Expire { key, expiry } => {
                    let found = self.records.contains_key(key);
                    if found {
                        let old = self.records[key].clone();
                        let expires = self.leases.values().any(|it| it.keys.contains(key));
                        if 11 <= self.level
                            && old.mod_revision < next_revision
                            && expires == (*expiry == Expiry::Never)
                        {
                            self.put(key, &old.value, old.lease, next_revision);
                        }
                        self.set_expiry(key, *expiry, now);
                        self.set_lease_id(key, *expiry, next_revision);
                    }
                    OperationResult::ExpirySet { found }
                }
                Operation::Query(query) if Some(next_revision) <= query.revision => return None,
                Operation::Query(query) => OperationResult::Listed(Box::new(self.query(query)?)),
                Operation::Transaction(_) => unreachable!("`choose_steps` has replaced it"),
            };
            results.push(result);
        }
        Some(results)
    }

    fn put(&mut self, key: &Bytes, value: &Bytes, lease: u64, revision: u64) -> OperationResult {
        self.revision = revision;
        let previous = self.records.get(key).cloned();
        let record = Record {
            value: value.clone(),
            create_revision: previous.as_ref().map_or(revision, |it| it.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(0, |it| it.version) + 1,
            lease,
        };
        let (created, version) = (previous.is_none(), record.version);
        self.records.insert(key.clone(), record);
        self.add_event(key, previous);
        OperationResult::Put { created, version }
    }

    /// Deletes a key that exists.
    fn delete(&mut self, key: &Bytes, revision: u64) {
        self.detach_from_lease(key);
        self.revision = revision;
        let previous = self.records.remove(key);
        self.add_event(key, previous);
    }

    fn set_expiry(&mut self, key: &Bytes, expiry: Expiry, now: Time) {
        self.detach_from_lease(key);
        let number = match expiry {
            Expiry::Never => return,
            Expiry::After { ttl_ms } => Some(self.add_lease(0, key, ttl_ms, now)),
            Expiry::WithLease { id } => self.lease_number(id),
        };
        let lease = number.and_then(|number| self.leases.get_mut(&number));
        lease.expect("the lease exists").keys.insert(key.clone());
    }

    /// Stores the lease id in the key's record. If the same transaction has just put the key, also
    /// stores the id in the `Event` for that put.
    fn set_lease_id(&mut self, key: &Bytes, expiry: Expiry, revision: u64) {
        let event = self.events.last_mut().filter(|it| it.id.revision == revision && it.key == key);
        let event_record = event.and_then(|event| event.record.as_mut());
        for record in self.records.get_mut(key).into_iter().chain(event_record) {
            record.lease = if let Expiry::WithLease { id } = expiry { id } else { 0 };
        }
    }

    /// Records an `Event` for the change that has just been made to `key`.
    fn add_event(&mut self, key: &Bytes, previous: Option<Record>) {
        let revision = self.revision;
        let number = match self.events.last() {
            Some(last) if last.id.revision == revision => last.id.number + 1,
            _ => 0,
        };
        let (id, record) = (EventId { revision, number }, self.records.get(key).cloned());
        self.events.push(Event { id, key: key.clone(), record, previous });
    }

    fn compare_holds(&self, compare: &Compare) -> bool {
        let holds_for_key = |key: Option<&Bytes>| {
            let record = key.and_then(|key| self.records.get(key));
            let lease_id = || {
                let has_key = |lease: &&Lease| key.is_some_and(|key| lease.keys.contains(key));
                self.leases.values().find(has_key).map_or(0, |lease| lease.id)
            };
            let relation_holds = |relation, order: std::cmp::Ordering| match relation {
                Relation::Equal => order.is_eq(),
                Relation::NotEqual => order.is_ne(),
                Relation::Greater => order.is_gt(),
                Relation::Less => order.is_lt(),
            };
            match &compare.predicate {
                Predicate::Number(field, relation, operand) => {
                    let number = record.map_or(0, |record| match field {
                        RecordField::Version => record.version,
                        RecordField::CreateRevision => record.create_revision,
                        RecordField::ModRevision => record.mod_revision,
                        RecordField::Lease => lease_id(),
                    });
                    relation_holds(*relation, number.cmp(operand))
                }
                Predicate::Value(relation, operand) => {
                    record.is_some_and(|it| relation_holds(*relation, it.value.cmp(operand)))
                }
                Predicate::RevisionAmong(revisions) => {
                    record.is_some_and(|it| revisions.contains(&it.mod_revision))
                }
                Predicate::RevisionNotAmong(revisions) => {
                    record.is_none_or(|it| !revisions.contains(&it.mod_revision))
                }
                other => unreachable!("no simulated client asks {other:?}"),
            }
        };
        let mut keys = self.records_of(&compare.keys).map(|(key, _)| key).peekable();
        match keys.peek() {
            None => holds_for_key(None),
            Some(_) => keys.all(|key| holds_for_key(Some(key))),
        }
    }

    /// The correct answer to a read of this state; `None` if the cluster has to refuse it.
    /// `actual_answer` is the answer that the client actually got. A lease's remaining TTL is
    /// copied from `actual_answer`, because only the leader knows that value.
    pub fn read(&mut self, read: &history::Operation, actual_answer: &Answer) -> Option<Answer> {
        if read.request.key().is_some_and(|key| !self.serves(key)) {
            return None;
        }
        Some(match &read.request {
            Request::Get { key, revision, .. } => {
                let state = self.at(*revision, &KeyRange::of_key(key))?;
                Answer::Got { record: state.records.get(key).cloned(), revision: state.revision }
            }
            Request::List { query, revision, .. } => {
                let page = self.at(*revision, &query.range)?.list(query);
                Answer::Listed(ListResult { slots_digest: self.slots_digest(), ..page })
            }
            Request::Transaction { command, .. } => {
                let command = Command::clone(command);
                if !self.can_serve_command(&LogCommand::Transaction(command.clone(), 0), false) {
                    return None;
                }
                // If the command writes after all, later answers differ from those of the real store.
                self.execute(&command, Time::default())?
            }
            Request::Lease { action: LeaseAction::List { after }, .. } => {
                let ids: BTreeSet<u64> = self.leases.values().map(|lease| lease.id).collect();
                Answer::Leases(ids.into_iter().filter(|id| after.max(&0) < id).collect())
            }
            Request::Lease { action, .. } => {
                self.renew_or_show_lease(action, read.begin.time, actual_answer)
            }
            Request::Put { .. }
            | Request::Delete { .. }
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Upload { .. }
            | Request::Rights(_)
            | Request::Compact { .. } => {
                unreachable!("the request is not a read of a client")
            }
        })
    }

    /// Renews or shows a lease. A renewal counts from the time when the client sent the request,
    /// because the real store cannot have renewed the lease earlier.
    fn renew_or_show_lease(
        &mut self,
        action: &LeaseAction,
        sent_at: Time,
        actual_answer: &Answer,
    ) -> Answer {
        let (LeaseAction::Renew { id, .. } | LeaseAction::Show { id }) = action else {
            unreachable!("the request is not a read")
        };
        let number = self.lease_number(*id);
        let Some(lease) = number.and_then(|number| self.leases.get_mut(&number)) else {
            return Answer::Leases(Vec::new());
        };
        if matches!(action, LeaseAction::Renew { .. }) {
            lease.renewed_at = lease.renewed_at.max(sent_at);
        }
        let ttl_ms = lease.ttl.as_millis() as u64;
        let left_ms = match actual_answer {
            Answer::Lease(LeaseInfo { left_ms: Some(left), .. }) => *left.min(&ttl_ms),
            _ => ttl_ms,
        };
        let left_ms = Some(left_ms);
        let (keys, key_count) = (lease.keys.iter().cloned().collect(), lease.keys.len() as u64);
        Answer::Lease(LeaseInfo { id: *id, ttl_ms, left_ms, keys, key_count })
    }

    fn list(&self, query: &ListQuery) -> ListResult {
        let mut page =
            ListResult { shape: query.shape, revision: self.revision, ..ListResult::default() };
        let mut value_bytes = 0;
        let range = KeyOrRange::Range(query.range.clone());
        let mut records: Vec<_> = self.records_of(&range).collect();
        if query.reverse {
            records.reverse();
        }
        for (key, record) in records {
            // A count query ignores paging, and counts the whole range.
            if query.shape == ListShape::Count {
                page.count += 1;
                continue;
            }
            let is_on_earlier_page =
                |after| key == after || (if query.reverse { after < key } else { key < after });
            if query.after.as_ref().is_some_and(is_on_earlier_page) {
                continue;
            }
            let value = match query.shape {
                ListShape::Items => record.value.clone(),
                ListShape::Keys | ListShape::Count => Bytes::new(),
            };
            value_bytes += value.len();
            let is_full = page.count == u64::from(query.limit)
                || (0 < page.count && LIST_BYTES_MAX < value_bytes);
            if is_full {
                page.next = page.items.last().map(|(key, _)| key.clone());
                break;
            }
            page.items.push((key.clone(), Record { value, ..record.clone() }));
            page.count += 1;
        }
        page
    }

    /// The existing records among `keys`, in key order.
    fn records_of<'a>(
        &'a self,
        keys: &'a KeyOrRange,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Record)> {
        let (KeyOrRange::One(first) | KeyOrRange::Range(KeyRange { start: first, .. })) = keys;
        self.records.range::<Bytes, _>(first..).take_while(move |(key, _)| match keys {
            KeyOrRange::One(single_key) => single_key == *key,
            KeyOrRange::Range(range) => range.end.is_empty() || **key < range.end,
        })
    }
}

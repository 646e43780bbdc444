//! A simple store, written independently of the real one. The white-box checker (`white_box.rs`)
//! replays the log on this store and compares its answers with those that clients got.

mod clusters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kv_service::key_range::KeyRange;
use kv_service::request::{
    Answer, Event, EventId, Expiry, LeaseAction, LeaseInfo, ListQuery, ListShape, Listed,
    OperationResult, Record, Request, TransactionResult,
};
use kv_service::store::command::{Command, Compare, Field, Keys, Operation, Relation, Test};
use kv_service::store::ownership::SetMap;
use kv_service::store::{LIST_BYTES_MAX, LeaseCommand, LogCommand};
use raft_core::types::Time;
use twox_hash::XxHash64;

use self::clusters::Slots;
pub(super) use self::clusters::{Effect, References};
use super::Inconsistency;
use super::history::{self, LoggedCommand};

/// The state of a cluster after an entry of its log.
pub(super) struct Reference {
    records: BTreeMap<Bytes, Record>,
    revision: u64,
    /// The leases, by internal number.
    leases: BTreeMap<u64, Lease>,
    /// The internal number of the newest lease.
    last_lease_number: u64,
    /// The last lease id that the store chose for a client that did not ask for a specific id.
    last_lease_id: u64,
    /// `None` until the cluster has a shard map.
    slots: Option<Slots>,
    /// All changes of keys.
    events: Vec<Event>,
}

/// A lease has both an internal number and an id. The store numbers all leases 1, 2, 3 and so on,
/// and the leader's `LeaseCommand::End` lists these numbers. Clients see only the id.
#[derive(Clone)]
struct Lease {
    /// The id that clients use. 0 if the lease only implements the TTL of a single key.
    id: u64,
    /// The key that determines the lease's slot. The lease moves with that slot.
    routing_key: Bytes,
    ttl: Duration,
    keys: BTreeSet<Bytes>,
    /// A lower bound for when the lease's TTL last started.
    renewed_at: Time,
}

impl Default for Reference {
    fn default() -> Reference {
        Reference {
            records: BTreeMap::new(),
            revision: 1,
            leases: BTreeMap::new(),
            last_lease_number: 0,
            last_lease_id: 0,
            slots: None,
            events: Vec::new(),
        }
    }
}

impl Reference {
    /// Applies an entry. Returns the answer if the entry comes from a client and is carried out.
    /// Fails if the entry ends a lease too early.
    fn apply(
        &mut self,
        entry: &LoggedCommand,
        command: &LogCommand,
    ) -> Result<Option<Answer>, Inconsistency> {
        let now = entry.applied.time;
        Ok(match command {
            _ if !self.accepts(command, true) => None,
            LogCommand::Transaction(command, _) if !self.has_required_leases(command) => None,
            LogCommand::Transaction(command, _) => Some(self.execute(command, now)),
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
            LogCommand::Lease(LeaseCommand::End { term, numbers }) => {
                let mut numbers = numbers.clone();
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
            LogCommand::WithRetryKey { .. } => {
                unreachable!("`References` passes on the inner command")
            }
            LogCommand::Compact(_)
            | LogCommand::ForgetAnswers(_)
            | LogCommand::Checkpoint
            | LogCommand::Move(_) => None,
        })
    }

    /// Checks rule I15: a lease expires only after a whole TTL without a renewal. 90 % of the TTL
    /// is accepted, because simulated clocks may run 10 % fast.
    fn check_lease_expiry(
        &self,
        numbers: &[u64],
        entry: &LoggedCommand,
    ) -> Result<(), Inconsistency> {
        for Lease { id, ttl, keys, renewed_at, .. } in
            numbers.iter().filter_map(|it| self.leases.get(it))
        {
            let (at, time) = (entry.at, entry.applied.time);
            if time < *renewed_at + *ttl * 9 / 10 {
                let what = format!(
                    "entry {at} ended lease {id} with the keys {keys:?} at {time}, but it was \
                     renewed at {renewed_at} and has a TTL of {ttl:?}"
                );
                return Err(Inconsistency { checker: "I15 (leases)", what, operations: vec![] });
            }
        }
        Ok(())
    }

    /// Whether every lease that the transaction would attach a key to exists, and is not frozen.
    fn has_required_leases(&self, command: &Command) -> bool {
        command.then.iter().chain(&command.otherwise).all(|operation| match operation {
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

    /// Grants a lease with the id `wanted`, or with a new id if `wanted` is 0. Returns `None` if
    /// `wanted` is in use.
    fn grant(
        &mut self,
        wanted: u64,
        routing_key: &Bytes,
        ttl_ms: u64,
        now: Time,
    ) -> Option<Answer> {
        let is_arriving = self.slots.iter().any(|slots| slots.arriving_leases.contains(&wanted));
        if self.lease_number(wanted).is_some() || is_arriving {
            return None;
        }
        let mut id = wanted;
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

    /// Removes a key from its lease. A lease with id 0 exists only for that key, so it ends.
    fn detach(&mut self, key: &Bytes) {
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

    fn execute(&mut self, command: &Command, now: Time) -> Answer {
        let (next, mut operations) = (self.revision + 1, Vec::new());
        let succeeded = command.compares.iter().all(|compare| self.compare_holds(compare));
        for operation in if succeeded { &command.then } else { &command.otherwise } {
            let result = match operation {
                Operation::Put { key, value } => self.put(key, value, next),
                Operation::Delete(keys) => {
                    let keys: Vec<Bytes> = self.records_of(keys).map(|it| it.0.clone()).collect();
                    keys.iter().for_each(|key| self.delete(key, next));
                    OperationResult::Deleted { deleted: keys.len() as u64 }
                }
                Operation::Get(key) => OperationResult::Got(self.records.get(key).cloned()),
                Operation::List(query) => OperationResult::Listed(Box::new(self.list(query))),
                Operation::Expire { key, expiry } => {
                    let found = self.records.contains_key(key);
                    if found {
                        self.set_expiry(key, *expiry, now);
                        self.set_lease_id(key, *expiry, next);
                    }
                    OperationResult::ExpirySet { found }
                }
                Operation::Transaction(_) | Operation::Query(_) | Operation::Rewrite { .. } => {
                    unreachable!("no simulated client sends this")
                }
            };
            operations.push(result);
        }
        Answer::Transaction(TransactionResult { succeeded, revision: self.revision, operations })
    }

    fn put(&mut self, key: &Bytes, value: &Bytes, revision: u64) -> OperationResult {
        self.detach(key);
        self.revision = revision;
        let previous = self.records.get(key).cloned();
        let record = Record {
            value: value.clone(),
            create_revision: previous.as_ref().map_or(revision, |it| it.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(0, |it| it.version) + 1,
            lease: 0,
        };
        let (created, version) = (previous.is_none(), record.version);
        self.records.insert(key.clone(), record);
        self.add_event(key, previous);
        OperationResult::Put { created, version }
    }

    /// Deletes a key that exists.
    fn delete(&mut self, key: &Bytes, revision: u64) {
        self.detach(key);
        self.revision = revision;
        let previous = self.records.remove(key);
        self.add_event(key, previous);
    }

    fn set_expiry(&mut self, key: &Bytes, expiry: Expiry, now: Time) {
        self.detach(key);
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
        let written = event.and_then(|event| event.record.as_mut());
        for record in self.records.get_mut(key).into_iter().chain(written) {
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
        let test = |key: Option<&Bytes>| {
            let record = key.and_then(|key| self.records.get(key));
            let lease = || {
                let has_key = |lease: &&Lease| key.is_some_and(|key| lease.keys.contains(key));
                self.leases.values().find(has_key).map_or(0, |lease| lease.id)
            };
            let relation_holds = |relation, order: std::cmp::Ordering| match relation {
                Relation::Equal => order.is_eq(),
                Relation::NotEqual => order.is_ne(),
                Relation::Greater => order.is_gt(),
                Relation::Less => order.is_lt(),
            };
            match &compare.test {
                Test::Number(field, relation, wanted) => {
                    let number = record.map_or(0, |record| match field {
                        Field::Version => record.version,
                        Field::CreateRevision => record.create_revision,
                        Field::ModRevision => record.mod_revision,
                        Field::Lease => lease(),
                    });
                    relation_holds(*relation, number.cmp(wanted))
                }
                Test::Value(relation, wanted) => {
                    record.is_some_and(|it| relation_holds(*relation, it.value.cmp(wanted)))
                }
                Test::RevisionAmong(all) => record.is_some_and(|it| all.contains(&it.mod_revision)),
                Test::RevisionNotAmong(all) => {
                    record.is_none_or(|it| !all.contains(&it.mod_revision))
                }
            }
        };
        let mut keys = self.records_of(&compare.keys).map(|(key, _)| key).peekable();
        match keys.peek() {
            None => test(None),
            Some(_) => keys.all(|key| test(Some(key))),
        }
    }

    /// The correct answer to a read of this state; `None` if the cluster does not serve its keys.
    /// `given` is the answer that the client actually got. A lease's remaining TTL is copied from
    /// `given`, because only the leader knows that value.
    pub fn read(&mut self, read: &history::Operation, given: &Answer) -> Option<Answer> {
        if read.request.key().is_some_and(|key| !self.serves(key)) {
            return None;
        }
        Some(match &read.request {
            Request::Get { key, .. } => {
                Answer::Got { record: self.records.get(key).cloned(), revision: self.revision }
            }
            Request::List { query, .. } => {
                Answer::Listed(Listed { slots_digest: self.slots_digest(), ..self.list(query) })
            }
            Request::Transaction { command, .. } => {
                let command = Command::decode(command).expect("an answered command is valid");
                if !self.accepts(&LogCommand::Transaction(command.clone(), 0), false) {
                    return None;
                }
                // The command runs on a copy, so that it has no effect even if it writes.
                let Reference { records, leases, .. } = self;
                let (records, leases, events) = (records.clone(), leases.clone(), Vec::new());
                let mut copy = Reference { records, leases, slots: None, events, ..*self };
                copy.execute(&command, Time::default())
            }
            Request::Lease { action: LeaseAction::List { after }, .. } => {
                let ids: BTreeSet<u64> = self.leases.values().map(|lease| lease.id).collect();
                Answer::Leases(ids.into_iter().filter(|id| after.max(&0) < id).collect())
            }
            Request::Lease { action, .. } => self.read_lease(action, read.begin.time, given),
            Request::Put { .. }
            | Request::Delete { .. }
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => {
                unreachable!("the request is not a read of a client")
            }
        })
    }

    /// Renews or shows a lease. A renewal counts from `begin`, when the client sent the request.
    fn read_lease(&mut self, action: &LeaseAction, begin: Time, given: &Answer) -> Answer {
        let (LeaseAction::Renew { id } | LeaseAction::Show { id }) = action else {
            unreachable!("the request is not a read")
        };
        let number = self.lease_number(*id);
        let Some(lease) = number.and_then(|number| self.leases.get_mut(&number)) else {
            return Answer::Leases(Vec::new());
        };
        if matches!(action, LeaseAction::Renew { .. }) {
            lease.renewed_at = lease.renewed_at.max(begin);
        }
        let ttl_ms = lease.ttl.as_millis() as u64;
        let left_ms = match given {
            Answer::Lease(LeaseInfo { left_ms: Some(left), .. }) => *left.min(&ttl_ms),
            _ => ttl_ms,
        };
        let left_ms = Some(left_ms);
        let (keys, key_count) = (lease.keys.iter().cloned().collect(), lease.keys.len() as u64);
        Answer::Lease(LeaseInfo { id: *id, ttl_ms, left_ms, keys, key_count })
    }

    fn list(&self, query: &ListQuery) -> Listed {
        let mut listed =
            Listed { shape: query.shape, revision: self.revision, ..Listed::default() };
        let mut bytes = 0;
        let range = Keys::Range(query.range.clone());
        let mut records: Vec<_> = self.records_of(&range).collect();
        if query.reverse {
            records.reverse();
        }
        for (key, record) in records {
            // A count query ignores paging, and counts the whole range.
            if query.shape == ListShape::Count {
                listed.count += 1;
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
            bytes += value.len();
            let is_full = listed.count == u64::from(query.limit)
                || (0 < listed.count && LIST_BYTES_MAX < bytes);
            if is_full {
                listed.next = listed.items.last().map(|(key, _)| key.clone());
                break;
            }
            listed.items.push((key.clone(), Record { value, ..record.clone() }));
            listed.count += 1;
        }
        listed
    }

    /// The existing records among `keys`, in key order.
    fn records_of<'a>(&'a self, keys: &'a Keys) -> impl Iterator<Item = (&'a Bytes, &'a Record)> {
        let (Keys::One(first) | Keys::Range(KeyRange { start: first, .. })) = keys;
        self.records.range::<Bytes, _>(first..).take_while(move |(key, _)| match keys {
            Keys::One(one) => one == *key,
            Keys::Range(range) => range.end.is_empty() || **key < range.end,
        })
    }
}

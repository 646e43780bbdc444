//! The white-box checker ("checker A") checks that every answer follows from the log. It knows
//! which commands the cluster has applied, and the index at which each operation took effect.
//!
//! The checker replays each cluster's log on a reference store (a simple model of the real store).
//! It checks three things for each client operation (the rules I12 and I15 are described in
//! `docs/simulation.md`):
//!
//! 1. Order: the operation's index and revision are at least as new as those of every answer given
//!    before the operation began (for reads this is rule I12).
//! 2. Answer: the client got the same answer that the reference store gives at the operation's
//!    index. For a read that is allowed to be stale, this is the only check.
//! 3. Origin: every command in the log belongs to one operation. That operation either was answered
//!    with the command's index, or has an unknown outcome. No command is applied twice, or before
//!    it was requested. No refused command is applied. An operation with an idempotency key may
//!    have several entries, but only one takes effect.
//!
//! It also checks rule I15: no lease expires before its TTL has passed.
//!
//! `checkers::invariants` checks that all nodes hold the same log.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kv_api::keys::{Event, OperationResult, TransactionResult};
use kv_api::transaction::{self, Command, KeyOrRange, RecordField, Relation};
use kv_service::request::{Answer, Condition, LeaseAction, Request, RevisionMatch};
use kv_service::retention::is_revision_step;
use kv_service::store::command::CommandEncoding;
use kv_service::store::control::Control;
use kv_service::store::level::decode_raise;
use kv_service::store::{LeaseCommand, LogCommand};

use super::Inconsistency;
use super::history::{History, LoggedCommand, Operation, revision_of};
use super::reference::{Effect, ReferenceStore, ReferenceStores};
use crate::app::{LogIndex, OpId};
use crate::plan::Cluster;

const CHECKER_NAME: &str = "A (white box)";

/// What happened according to the logs.
#[derive(Debug)]
pub struct Replay {
    /// The operations in the order in which they took effect. An unanswered write is included only
    /// if it changed something.
    pub operation_order: Vec<OpId>,
    /// For each cluster: all changes to its keys.
    pub events: BTreeMap<Cluster, Vec<Event>>,
}

/// Replays the logs of all clusters and compares every answer.
///
/// # Errors
///
/// The first answer that does not follow from the logs.
pub fn check(history: &History) -> Result<Replay, Inconsistency> {
    history.operations().iter().try_for_each(check_order)?;
    let mut origins = EntryOrigins::of(history)?;
    let mut reads = reads_by_index(history);
    let mut references = ReferenceStores::default();
    let (mut operation_order, mut pauses) = (Vec::new(), BTreeMap::new());
    // A read is ordered right after the previous entry of its cluster. If it stood before the next
    // one, it could follow writes to other clusters that were made long after it.
    let mut last_numbers = BTreeMap::new();
    for (number, entry) in (1..).zip(history.log()) {
        let previous_number = last_numbers.insert(entry.log_index.cluster, number);
        let (cluster, reads) =
            (entry.log_index.cluster, reads.entry(entry.log_index.cluster).or_default());
        let earlier_read_count = reads.iter().take_while(|(at, _)| *at < entry.log_index).count();
        for (_, read) in reads.drain(..earlier_read_count) {
            check_read(references.store_mut(cluster), read)?;
            check_read_is_current(read, entry)?;
            operation_order.push((previous_number, read.id));
        }
        if let Some(Ok((level, _))) = decode_raise(&entry.command) {
            let store = references.store_mut(cluster);
            store.level = store.level.max(level);
            continue;
        }
        if let Some(Ok(control)) = Control::decode(&entry.command) {
            match control {
                Control::Resume(index) => pauses.retain(|it, at| (*it, *at) != (cluster, index)),
                _ => _ = pauses.entry(cluster).or_insert(entry.log_index.index),
            }
            continue;
        }
        let command = decode(entry)?;
        if pauses.contains_key(&cluster) && !matches!(command, LogCommand::Compact(_)) {
            continue;
        }
        let (answer, is_first_execution) = match references.apply(entry, &command)? {
            Effect::CarriedOut(answer) => (answer, true),
            Effect::Duplicate(answer) => (answer, false),
            Effect::None => continue,
        };
        if matches!(&command, LogCommand::Transaction(it, _) if is_revision_step(it)) {
            continue;
        }
        let origin = origins.take_origin(entry, &command)?;
        let answer = to_client_answer(&origin.request, answer);
        if let Some((given_answer, at)) = origin.answer_and_index()
            && at == entry.log_index
            && *given_answer != answer
        {
            let what = format!("entry {at} gives {answer:?}, but the answer was {given_answer:?}");
            return Err(inconsistency(what, origin));
        }
        if is_first_execution && (origin.answer_and_index().is_some() || changed_something(&answer))
        {
            operation_order.push((Some(number), origin.id));
        }
    }
    for (at, read) in reads.into_values().flatten() {
        check_read(references.store_mut(at.cluster), read)?;
        operation_order.push((last_numbers.get(&at.cluster).copied(), read.id));
    }
    operation_order.sort_by_key(|(number, _)| *number);
    let operation_order = operation_order.into_iter().map(|(_, id)| id).collect();
    origins.check_all_found()?;
    Ok(Replay { operation_order, events: references.into_events() })
}

/// Checks that an operation took effect after everything that was answered before it began. For a
/// linearizable read this is rule I12. The check can run as soon as the operation has ended.
///
/// # Errors
///
/// The operation was answered from an older state than an earlier answer was.
pub fn check_order(operation: &Operation) -> Result<(), Inconsistency> {
    let Some((answer, at)) = operation.answer_and_index() else {
        return Ok(());
    };
    if !operation.is_linearizable() {
        return Ok(());
    }
    let (index_before, _) = operation.highest_answered_before.index_and_revision(at.cluster);
    let revision_cluster = operation.carried_out_in.unwrap_or(at.cluster);
    let (_, revision_before) =
        operation.highest_answered_before.index_and_revision(revision_cluster);
    let is_write = operation.request.is_write();
    if at.index < index_before || (at.index == index_before && is_write) {
        let what = format!(
            "took effect at entry {at}, but entry {index_before} was already answered before it \
             began"
        );
        return Err(inconsistency(what, operation));
    }
    let Some(revision) = revision_of(answer) else { return Ok(()) };
    if revision < revision_before || (revision == revision_before && changed_something(answer)) {
        let what = format!(
            "has revision {revision}, but revision {revision_before} was already answered before \
             it began"
        );
        return Err(inconsistency(what, operation));
    }
    Ok(())
}

fn decode(entry: &LoggedCommand) -> Result<LogCommand, Inconsistency> {
    LogCommand::decode(&entry.command).map_err(|why| {
        let what = format!("entry {} is not a valid command: {why:?}", entry.log_index);
        Inconsistency { checker: CHECKER_NAME, what, operations: vec![] }
    })
}

/// Checks the answer to `read` against the current state of `reference`.
fn check_read(reference: &mut ReferenceStore, read: &Operation) -> Result<(), Inconsistency> {
    let (given_answer, at) = read.answer_and_index().expect("an answered read");
    let expected_answer = reference.read(read, given_answer);
    let what = match expected_answer {
        Some(answer) if *given_answer == answer => return Ok(()),
        Some(answer) => {
            format!("the state after {at} gives {answer:?}, but the answer was {given_answer:?}")
        }
        None => {
            format!("the state after {at} has to refuse the read, but answered {given_answer:?}")
        }
    };
    Err(inconsistency(what, read))
}

/// Checks that a linearizable read did not miss `next_entry`, the first entry after the state that
/// the read saw. The read must see that entry if the entry was applied before the read began. In
/// particular, once a cluster has handed a slot (a group of keys) to another cluster, it must not
/// answer new reads of that slot, because the new owner may have changed the keys since.
fn check_read_is_current(
    read: &Operation,
    next_entry: &LoggedCommand,
) -> Result<(), Inconsistency> {
    if !read.is_linearizable()
        || read.begin.sequence_number < next_entry.first_applied_at.sequence_number
    {
        return Ok(());
    }
    let what = format!(
        "read the state before entry {}, which was applied before it began",
        next_entry.log_index
    );
    Err(inconsistency(what, read))
}

/// Converts the store's answer to the form that the client gets. A put or delete is carried out as
/// a transaction, but has its own kind of answer.
fn to_client_answer(request: &Request, answer: Answer) -> Answer {
    let is_one_key = matches!(request, Request::Put { .. } | Request::Delete { .. });
    let Answer::Transaction(TransactionResult { succeeded, revision, operations }) = &answer else {
        return answer;
    };
    match &operations[..] {
        _ if !is_one_key => answer,
        [OperationResult::Put { created, version }] if *succeeded => {
            Answer::Put { revision: *revision, created: *created, version: *version }
        }
        [OperationResult::Deleted { deleted }] if *succeeded => {
            Answer::Deleted { deleted: *deleted, revision: *revision }
        }
        [OperationResult::Got(record)] if !*succeeded => {
            let current = record.as_ref().map(|record| record.mod_revision);
            Answer::ConditionFailed { current, revision: *revision }
        }
        _ => answer,
    }
}

fn changed_something(answer: &Answer) -> bool {
    match answer {
        Answer::Put { .. } => true,
        Answer::Deleted { deleted, .. } => 0 < *deleted,
        Answer::Transaction(result) => result.operations.iter().any(|operation| match operation {
            OperationResult::Put { .. } => true,
            OperationResult::Deleted { deleted } => 0 < *deleted,
            OperationResult::Got(_)
            | OperationResult::Listed(_)
            | OperationResult::ExpirySet { .. }
            | OperationResult::Transaction { .. } => false,
        }),
        Answer::LeaseRevoked { deleted, .. } => 0 < *deleted,
        Answer::Got { .. }
        | Answer::ConditionFailed { .. }
        | Answer::Listed(_)
        | Answer::LeaseGranted { .. }
        | Answer::Lease(_)
        | Answer::Leases(_)
        | Answer::MapSet { .. }
        | Answer::Shard(_)
        | Answer::Compacted { .. } => false,
    }
}

/// The answered reads of each cluster, sorted by the index of the state that they read.
fn reads_by_index(history: &History) -> BTreeMap<Cluster, VecDeque<(LogIndex, &Operation)>> {
    let reads = history.operations().iter().filter(|it| !it.request.is_write());
    let mut reads: Vec<(LogIndex, &Operation)> =
        reads.filter_map(|it| Some((it.answer_and_index()?.1, it))).collect();
    reads.sort_by_key(|(index, read)| (*index, read.id));
    let mut by_cluster: BTreeMap<Cluster, VecDeque<_>> = BTreeMap::new();
    reads.into_iter().for_each(|it| by_cluster.entry(it.0.cluster).or_default().push_back(it));
    by_cluster
}

/// Finds the operation from which each entry of the log comes.
struct EntryOrigins<'a> {
    history: &'a History,
    /// The answered writes, by index.
    answered_writes: BTreeMap<LogIndex, &'a Operation>,
    /// The writes of unknown outcome, grouped by content, in the order in which they began. If
    /// several writes have the content of a log entry, the earliest counts as the entry's origin.
    unknown_outcome_writes: BTreeMap<WriteContent, VecDeque<&'a Operation>>,
    /// The writes with an idempotency key that might have taken effect. Such a write can have any
    /// number of log entries, because the client may have sent it several times.
    writes_with_idempotency_key: BTreeMap<WriteContent, &'a Operation>,
}

/// The content of a write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WriteContent {
    /// Key, value (a delete has none), and conditions.
    OneKey(Bytes, Option<Bytes>, Vec<KeyCondition>),
    /// The encoded transaction.
    Transaction(Bytes),
    /// The encoded command that grants or revokes a lease.
    Lease(Bytes),
    /// The idempotency key of a write, and its content.
    WithIdempotencyKey(Bytes, Box<WriteContent>),
}

/// A condition. Requests and log commands have different condition types; both are converted to
/// this type so that they can be compared.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KeyCondition {
    Exists,
    Absent,
    RevisionAmong(Vec<u64>),
    RevisionNotAmong(Vec<u64>),
}

impl<'a> EntryOrigins<'a> {
    fn of(history: &'a History) -> Result<EntryOrigins<'a>, Inconsistency> {
        let (mut answered_writes, mut unknown_outcome_writes) = (BTreeMap::new(), BTreeMap::new());
        let mut writes_with_idempotency_key = BTreeMap::new();
        for operation in history.operations().iter().filter(|it| it.request.is_write()) {
            if let Some((_, at)) = operation.answer_and_index()
                && let Some(other) = answered_writes.insert(at, operation)
            {
                let what = format!("two operations were answered with entry {at}");
                let operations = vec![other.id, operation.id];
                return Err(Inconsistency { checker: CHECKER_NAME, what, operations });
            }
            let is_answered_or_unknown =
                operation.answer_and_index().is_some() || operation.may_take_effect();
            if !operation.may_take_effect() && operation.request.idempotency_key().is_none() {
                continue;
            }
            match content_of_request(&operation.request) {
                Some(content @ WriteContent::WithIdempotencyKey(..)) if is_answered_or_unknown => {
                    writes_with_idempotency_key.insert(content, operation);
                }
                Some(content) if operation.may_take_effect() => {
                    unknown_outcome_writes
                        .entry(content)
                        .or_insert_with(VecDeque::new)
                        .push_back(operation);
                }
                _ => {}
            }
        }
        Ok(EntryOrigins {
            history,
            answered_writes,
            unknown_outcome_writes,
            writes_with_idempotency_key,
        })
    }

    /// Returns the operation from which `entry` comes. An operation without an idempotency key may
    /// have only one entry, so such an operation is removed and cannot be matched again.
    fn take_origin(
        &mut self,
        entry: &LoggedCommand,
        command: &LogCommand,
    ) -> Result<&'a Operation, Inconsistency> {
        let LoggedCommand { log_index: index, first_applied_at, .. } = entry;
        let entry_error = |what: String, operations: Vec<OpId>| {
            Err(Inconsistency {
                checker: CHECKER_NAME,
                what: format!("entry {index} {what}"),
                operations,
            })
        };
        let content = content_of_entry(command);
        let origin = match self.answered_writes.remove(index) {
            Some(origin) if content_of_request(&origin.request).as_ref() == Some(&content) => {
                origin
            }
            Some(other) => {
                let what = format!("is in this operation's answer, but holds {command:?}");
                return entry_error(what, vec![other.id]);
            }
            None => match self.take_write_by_content(&content) {
                Some(origin) => origin,
                None => {
                    // Report all operations with this content. Probably one of them was applied
                    // twice, or applied although it was refused.
                    let operations = self.history.operations().iter();
                    let operations = operations
                        .filter(|it| content_of_request(&it.request).as_ref() == Some(&content));
                    let what = format!("belongs to no operation that may take effect: {command:?}");
                    return entry_error(what, operations.map(|it| it.id).collect());
                }
            },
        };
        if first_applied_at.sequence_number < origin.begin.sequence_number {
            return entry_error("was applied before it was requested".to_owned(), vec![origin.id]);
        }
        Ok(origin)
    }

    /// Finds the origin of an entry whose index appears in no answer. The origin is a write with
    /// this content that has an idempotency key or an unknown outcome.
    fn take_write_by_content(&mut self, content: &WriteContent) -> Option<&'a Operation> {
        match self.writes_with_idempotency_key.get(content) {
            Some(operation) => Some(operation),
            None => self.unknown_outcome_writes.get_mut(content)?.pop_front(),
        }
    }

    /// Checks that every answered write was found in the log.
    fn check_all_found(&self) -> Result<(), Inconsistency> {
        match self.answered_writes.first_key_value() {
            None => Ok(()),
            Some((index, operation)) => {
                let what = format!("answered with entry {index}, which was never applied");
                Err(inconsistency(what, operation))
            }
        }
    }
}

fn content_of_request(request: &Request) -> Option<WriteContent> {
    let content = match request {
        Request::Put { key, value, condition } => {
            Some(WriteContent::OneKey(key.clone(), Some(value.clone()), key_conditions(condition)))
        }
        Request::Delete { key, condition } => {
            Some(WriteContent::OneKey(key.clone(), None, key_conditions(condition)))
        }
        Request::Transaction { command, .. } if !command.only_reads() => {
            Some(content_of_transaction(command))
        }
        Request::Lease { action: LeaseAction::Grant { id, ttl_ms }, key, .. } => {
            let key = key.clone().unwrap_or_default();
            let command = LeaseCommand::Grant { id: *id, ttl_ms: *ttl_ms, key };
            Some(WriteContent::Lease(command.encode()))
        }
        Request::Lease { action: LeaseAction::Revoke { id }, key, .. } => {
            let key = key.clone().unwrap_or_default();
            Some(WriteContent::Lease(LeaseCommand::Revoke { id: *id, key }.encode()))
        }
        Request::Get { .. }
        | Request::Transaction { .. }
        | Request::Lease { .. }
        | Request::List { .. }
        | Request::Upload { .. }
        | Request::Rights(_)
        | Request::SetMap { .. }
        | Request::Shard(_)
        | Request::Compact { .. } => None,
    }?;
    Some(match request.idempotency_key() {
        Some(idempotency_key) => {
            WriteContent::WithIdempotencyKey(idempotency_key.clone(), Box::new(content))
        }
        None => content,
    })
}

/// The content of a logged command that comes from a client.
fn content_of_entry(command: &LogCommand) -> WriteContent {
    match command {
        LogCommand::Transaction(command, _) => content_of_transaction(command),
        LogCommand::Lease(command) => WriteContent::Lease(command.encode()),
        LogCommand::WithIdempotencyKey { idempotency_key, command, .. } => {
            WriteContent::WithIdempotencyKey(
                idempotency_key.clone(),
                Box::new(content_of_entry(command)),
            )
        }
        LogCommand::SetMap(_)
        | LogCommand::Move(_)
        | LogCommand::Compact(_)
        | LogCommand::ForgetAnswers(_)
        | LogCommand::Checkpoint => {
            unreachable!("this command does not come from a client")
        }
    }
}

/// The content of a transaction. A transaction that is equivalent to a single put or delete gets
/// the same content as that put or delete.
fn content_of_transaction(command: &Command) -> WriteContent {
    let one_key_content = || {
        let [operation] = &command.then[..] else { return None };
        let (key, value) = match operation {
            transaction::Operation::Put { key, value } => (key, Some(value.clone())),
            transaction::Operation::Delete(KeyOrRange::One(key)) => (key, None),
            _ => return None,
        };
        let to_key_condition = |compare: &transaction::Compare| match &compare.predicate {
            _ if compare.keys != KeyOrRange::One(key.clone()) => None,
            transaction::Predicate::Number(RecordField::Version, Relation::Greater, 0) => {
                Some(KeyCondition::Exists)
            }
            transaction::Predicate::Number(RecordField::Version, Relation::Equal, 0) => {
                Some(KeyCondition::Absent)
            }
            transaction::Predicate::RevisionAmong(revisions) => {
                Some(KeyCondition::RevisionAmong(revisions.clone()))
            }
            transaction::Predicate::RevisionNotAmong(revisions) => {
                Some(KeyCondition::RevisionNotAmong(revisions.clone()))
            }
            _ => None,
        };
        let conditions: Vec<KeyCondition> =
            command.compares.iter().map(to_key_condition).collect::<Option<_>>()?;
        // A conditional put or delete reads the key in `otherwise`, to report the key's revision.
        let expected_otherwise = Vec::from_iter(
            (!conditions.is_empty()).then(|| transaction::Operation::Get(key.clone())),
        );
        (command.otherwise == expected_otherwise)
            .then(|| WriteContent::OneKey(key.clone(), value, conditions))
    };
    one_key_content().unwrap_or_else(|| WriteContent::Transaction(command.encode()))
}

/// The `If-Match` and `If-None-Match` parts of a condition, as [`KeyCondition`]s.
fn key_conditions(condition: &Condition) -> Vec<KeyCondition> {
    let if_match = condition.if_match.as_ref().map(|wanted| match wanted {
        RevisionMatch::Any => KeyCondition::Exists,
        RevisionMatch::Revisions(revisions) => KeyCondition::RevisionAmong(revisions.clone()),
    });
    let if_none_match = condition.if_none_match.as_ref().map(|wanted| match wanted {
        RevisionMatch::Any => KeyCondition::Absent,
        RevisionMatch::Revisions(revisions) => KeyCondition::RevisionNotAmong(revisions.clone()),
    });
    if_match.into_iter().chain(if_none_match).collect()
}

fn inconsistency(what: String, operation: &Operation) -> Inconsistency {
    Inconsistency { checker: CHECKER_NAME, what, operations: vec![operation.id] }
}

//! The black-box linearizability checker ("checker B"): searches for an order of the operations
//! that explains all answers. It sees only requests and answers, not the log.
//!
//! Operations on different keys do not depend on each other, so the keys are split into groups that
//! no operation spans. Each group is searched separately (linearizability is compositional: Herlihy
//! & Wing 1990). The search covers answered linearizable reads of a key, answered writes, and
//! writes with an unknown outcome. Failed reads and refused writes do not matter. Leases, lists,
//! transactions with lists, and reads that allow stale data are left to checker A (`white_box.rs`),
//! which replays the log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_service::request::{self, Answer, Condition, Record, Request, RevisionMatch};
use kv_service::store::command::{self, Command, Field, Keys, Relation};

use super::Inconsistency;
use super::history::{History, Operation, revision_of};
use super::linearizability::{self, Call, SearchResult, Verdict};
use super::model::{
    Compare, Op, OperationResult, ReadRecord, Reply, Step, StoreModel, Test, Value,
};
use crate::app::OpId;

/// Limits the steps of the search for one group of keys. A correct history needs about one step for
/// each operation, and a million steps take about a second.
pub const STEPS_MAX: u64 = 1_000_000;

const NAME: &str = "B (black box)";

/// The total numbers of operations and steps in all searches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchStats {
    pub operations: u64,
    pub steps: u64,
}

/// The input of one search.
#[derive(Clone, Debug)]
pub struct SearchInput {
    pub model: StoreModel,
    /// The group's operations, in the order they began.
    pub calls: Vec<Call<Op>>,
}

/// Searches for a valid order of the operations of each group of keys. A search that needs more
/// than `steps_max` steps is an error.
///
/// The order in `try_first` is tried before others. `try_first` may be empty or wrong: it affects
/// only the number of steps. If `try_first` is empty, a search can take too long if many writes
/// have an unknown outcome.
pub fn check(
    history: &History,
    try_first: &[OpId],
    steps_max: u64,
) -> Result<SearchStats, Inconsistency> {
    let mut positions = vec![None; history.operations().len()];
    (0..).zip(try_first).for_each(|(position, id)| positions[id.0 as usize] = Some(position));
    let mut stats = SearchStats::default();
    for group in groups(history) {
        let SearchInput { model, calls } = group.search_input(&positions)?;
        stats.operations += calls.len() as u64;
        let result = linearizability::search(&model, &calls, steps_max);
        stats.steps += result.steps;
        group.check_result(&result)?;
    }
    Ok(stats)
}

/// The inputs of all searches of [`check`], so that tests can pass them to another search
/// algorithm.
pub fn search_inputs(history: &History) -> Result<Vec<SearchInput>, Inconsistency> {
    groups(history).iter().map(|group| group.search_input(&[])).collect()
}

/// A set of connected keys, and all operations on them in the order in which they began. Two keys
/// are connected if one operation uses both.
struct Group<'a> {
    /// The keys, sorted. The model refers to each key by its index in this list.
    keys: Vec<KeyId>,
    /// The name of one of the keys, for messages.
    name: Bytes,
    operations: Vec<GroupOperation<'a>>,
    /// Whether the keys can move between clusters; see [`StoreModel::keys_move`].
    keys_move: bool,
}

/// Stands for a key: its index among [all keys](all_keys) of the history.
type KeyId = usize;

/// An operation that takes part in the search.
struct GroupOperation<'a> {
    operation: &'a Operation,
    action: Action,
}

/// What an operation does.
enum Action {
    /// Reads a key.
    Get(KeyId),
    /// A transaction, or a put or delete expressed as a transaction.
    Write { compares: Vec<(KeyId, Test)>, then: Vec<Change>, otherwise: Vec<Change> },
}

/// A step of a transaction.
enum Change {
    Put { key: KeyId, value: Bytes },
    Delete(Vec<KeyId>),
    Get(KeyId),
}

/// The groups of a history, in the order in which their first operations began.
fn groups(history: &History) -> Vec<Group<'_>> {
    let takes_part = |it: &&Operation| match &it.request {
        Request::Get { .. } => it.is_linearizable() && it.answered().is_some(),
        Request::Put { .. } | Request::Delete { .. } | Request::Transaction { .. } => {
            it.answered().is_some() || it.may_take_effect()
        }
        Request::Lease { .. }
        | Request::List { .. }
        | Request::SetMap { .. }
        | Request::Shard(_)
        | Request::Compact { .. } => false,
    };
    let all_keys = all_keys(history);
    let mut members = Vec::new();
    for operation in history.operations().iter().filter(takes_part) {
        let Some(action) = Action::of(&operation.request, &all_keys) else { continue };
        members.push(GroupOperation { operation, action });
    }
    let numbers = group_numbers(all_keys.len(), members.iter().map(|it| it.action.keys()));

    let mut groups: Vec<Group<'_>> = Vec::new();
    for (member, group) in members.into_iter().zip(numbers) {
        if group == groups.len() {
            let name = member.action.keys().next().map(|key| all_keys[key].clone());
            let (name, keys_move) = (name.unwrap_or_default(), history.has_several_clusters());
            groups.push(Group { keys: Vec::new(), name, operations: Vec::new(), keys_move });
        }
        let group = &mut groups[group];
        for key in member.action.keys() {
            if let Err(at) = group.keys.binary_search(&key) {
                group.keys.insert(at, key);
            }
        }
        group.operations.push(member);
    }
    groups
}

/// All keys that the requests of a history name, sorted.
fn all_keys(history: &History) -> Vec<Bytes> {
    let mut keys = BTreeSet::new();
    let mut add = |key: &Bytes| {
        if !keys.contains(key) {
            keys.insert(key.clone());
        }
    };
    for Operation { request, .. } in history.operations() {
        let Request::Transaction { command, .. } = request else {
            request.key().map(&mut add);
            continue;
        };
        let Command { compares, then, otherwise } = Command::decode(command).unwrap_or_default();
        for compare in &compares {
            if let Keys::One(key) = &compare.keys {
                add(key);
            }
        }
        for operation in then.iter().chain(&otherwise) {
            use command::Operation::{Delete, Get, Put};
            if let Put { key, .. } | Get(key) | Delete(Keys::One(key)) = operation {
                add(key);
            }
        }
    }
    Vec::from_iter(keys)
}

fn key_id(all_keys: &[Bytes], key: &Bytes) -> KeyId {
    all_keys.binary_search(key).expect("`all_keys` has every key that a request names")
}

impl Action {
    /// Returns `None` for a request that is left to checker A. `all_keys` lists every key that can
    /// exist, and is used to expand a range into single keys.
    fn of(request: &Request, all_keys: &[Bytes]) -> Option<Action> {
        let (key, condition, change) = match request {
            Request::Get { key, .. } => return Some(Action::Get(key_id(all_keys, key))),
            Request::Put { key, value, condition } => {
                let key = key_id(all_keys, key);
                (key, condition, Change::Put { key, value: value.clone() })
            }
            Request::Delete { key, condition } => {
                let key = key_id(all_keys, key);
                (key, condition, Change::Delete(vec![key]))
            }
            Request::Transaction { command, .. } => {
                return Action::of_transaction(&Command::decode(command).ok()?, all_keys);
            }
            Request::Lease { .. }
            | Request::List { .. }
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => return None,
        };
        let compares = tests_of(condition).into_iter().map(|test| (key, test)).collect();
        Some(Action::Write { compares, then: vec![change], otherwise: Vec::new() })
    }

    fn of_transaction(command: &Command, all_keys: &[Bytes]) -> Option<Action> {
        let id = |key: &Bytes| key_id(all_keys, key);
        let compare = |compare: &command::Compare| {
            let Keys::One(key) = &compare.keys else { return None };
            let test = match &compare.test {
                command::Test::Number(Field::Version, Relation::Greater, 0) => Test::Exists,
                command::Test::Number(Field::Version, Relation::Equal, 0) => Test::Absent,
                command::Test::Number(Field::ModRevision, Relation::Equal, revision) => {
                    Test::RevisionAmong(vec![*revision])
                }
                _ => return None,
            };
            Some((id(key), test))
        };
        let change = |operation: &command::Operation| match operation {
            command::Operation::Put { key, value } => {
                Some(Change::Put { key: id(key), value: value.clone() })
            }
            command::Operation::Delete(Keys::One(key)) => Some(Change::Delete(vec![id(key)])),
            command::Operation::Delete(Keys::Range(range)) => {
                let keys = (0..all_keys.len()).filter(|key| range.contains(&all_keys[*key]));
                Some(Change::Delete(keys.collect()))
            }
            command::Operation::Get(key) => Some(Change::Get(id(key))),
            command::Operation::List(_)
            | command::Operation::Expire { .. }
            | command::Operation::Query(_)
            | command::Operation::Rewrite { .. }
            | command::Operation::Transaction(_) => None,
        };
        Some(Action::Write {
            compares: command.compares.iter().map(compare).collect::<Option<_>>()?,
            then: command.then.iter().map(change).collect::<Option<_>>()?,
            otherwise: command.otherwise.iter().map(change).collect::<Option<_>>()?,
        })
    }

    /// The keys that this action reads or writes.
    fn keys(&self) -> impl Iterator<Item = KeyId> {
        let (read, compares, then, otherwise): (_, &[_], &[_], &[_]) = match self {
            Action::Get(key) => (Some(key), &[], &[], &[]),
            Action::Write { compares, then, otherwise } => (None, compares, then, otherwise),
        };
        let of_changes = then.iter().chain(otherwise).flat_map(|change| match change {
            Change::Put { key, .. } | Change::Get(key) => std::slice::from_ref(key),
            Change::Delete(keys) => keys,
        });
        read.into_iter().chain(compares.iter().map(|(key, _)| key)).chain(of_changes).copied()
    }
}

/// Gives each set of keys the number of its group. Sets that share a key are in one group, and so
/// are sets that are connected only through other sets. Groups are numbered in the order of their
/// first sets. All keys are below `key_count`.
fn group_numbers(
    key_count: usize,
    sets: impl ExactSizeIterator<Item = impl Iterator<Item = KeyId>>,
) -> Vec<usize> {
    /// The root of the union-find tree that contains the set with index `at`.
    fn root(parents: &mut [usize], mut at: usize) -> usize {
        while parents[at] != at {
            parents[at] = parents[parents[at]];
            at = parents[at];
        }
        at
    }
    let mut parents: Vec<usize> = (0..sets.len()).collect();
    let mut first_sets = vec![None; key_count];
    for (at, keys) in sets.enumerate() {
        for key in keys {
            let first_set = *first_sets[key].get_or_insert(at);
            let (one, other) = (root(&mut parents, at), root(&mut parents, first_set));
            parents[one.max(other)] = one.min(other);
        }
    }
    let mut numbers: BTreeMap<usize, usize> = BTreeMap::new();
    let count = parents.len();
    let mut number = |at| {
        let next = numbers.len();
        *numbers.entry(root(&mut parents, at)).or_insert(next)
    };
    (0..count).map(&mut number).collect()
}

impl Group<'_> {
    /// The index by which the model refers to a key.
    fn index_of(&self, key: KeyId) -> usize {
        self.keys.binary_search(&key).expect("a group has the keys of its operations")
    }

    /// Converts the group's operations to the input of the search. `positions` is indexed by
    /// operation id. Operations that have a position are tried in that order.
    fn search_input(&self, positions: &[Option<u64>]) -> Result<SearchInput, Inconsistency> {
        let read_values = ReadValues::of(self);
        let call = |member: &GroupOperation<'_>| {
            let (operation, op) = (member.operation, self.model_op(member, &read_values)?);
            let begin = operation.begin.order;
            let (end, hint) = match operation.answered() {
                // Revisions never go back, so try the operations in the order of their revisions.
                Some((answer, _)) => {
                    (operation.end.map(|end| end.order), revision_of(answer).unwrap_or(0))
                }
                // If a read returned the value of a write, the write took effect before that read
                // ended.
                None => match read_values.proving_read(member) {
                    Some(seen) => (Some(seen.end), seen.revision),
                    None => (None, hint_for_unended_write(&op)),
                },
            };
            let hint = positions.get(operation.id.0 as usize).copied().flatten().unwrap_or(hint);
            Ok(Call { op, begin, end, hint })
        };
        let calls = self.operations.iter().map(call).collect::<Result<_, _>>()?;
        let model = StoreModel { key_count: self.keys.len(), keys_move: self.keys_move };
        Ok(SearchInput { model, calls })
    }

    fn model_op(
        &self,
        member: &GroupOperation<'_>,
        read_values: &ReadValues<'_>,
    ) -> Result<Op, Inconsistency> {
        let GroupOperation { operation, action } = member;
        let answer = operation.answered().map(|(answer, _)| answer);
        let (compares, then, otherwise) = match action {
            Action::Get(key) => {
                let Some(Answer::Got { record, revision }) = answer else {
                    return Err(wrong_kind_of_answer(operation));
                };
                let saw = record.as_ref().map(|record| read_values.read_record(*key, record));
                return Ok(Op::Get { key: self.index_of(*key), saw, revision: *revision });
            }
            Action::Write { compares, then, otherwise } => (compares, then, otherwise),
        };
        let reply = match (&operation.request, answer) {
            (Request::Put { .. }, Some(&Answer::Put { revision, created, version })) => {
                Reply::Succeeded { revision, done: vec![OperationResult::Put { created, version }] }
            }
            (Request::Delete { .. }, Some(&Answer::Deleted { deleted, revision })) => {
                Reply::Succeeded { revision, done: vec![OperationResult::Deleted(deleted)] }
            }
            (
                Request::Put { .. } | Request::Delete { .. },
                Some(&Answer::ConditionFailed { current, revision }),
            ) => Reply::ConditionFailed { current: Some(current), revision, done: Vec::new() },
            (Request::Transaction { .. }, Some(Answer::Transaction(result))) => {
                let changes = if result.succeeded { then } else { otherwise };
                let done = results(changes, &result.operations, read_values);
                let done = done.ok_or_else(|| wrong_kind_of_answer(operation))?;
                match result.succeeded {
                    true => Reply::Succeeded { revision: result.revision, done },
                    false => {
                        Reply::ConditionFailed { current: None, revision: result.revision, done }
                    }
                }
            }
            (_, None) => match read_values.proving_read(member) {
                Some(seen) => Reply::UnansweredButApplied { revision: seen.revision },
                None => Reply::Unknown,
            },
            (_, Some(_)) => return Err(wrong_kind_of_answer(operation)),
        };
        let compare =
            |(key, test): &(KeyId, Test)| Compare { key: self.index_of(*key), test: test.clone() };
        let step = |change: &Change| match change {
            Change::Put { key, value } => {
                Step::Put { key: self.index_of(*key), value: read_values.number(*key, value) }
            }
            Change::Delete(keys) => {
                Step::Delete(keys.iter().map(|key| self.index_of(*key)).collect())
            }
            Change::Get(key) => Step::Get(self.index_of(*key)),
        };
        Ok(Op::Write {
            compares: compares.iter().map(compare).collect(),
            then: then.iter().map(step).collect(),
            otherwise: otherwise.iter().map(step).collect(),
            reply,
        })
    }

    /// Turns a failed search into an error that lists the operations at which it got stuck.
    fn check_result(&self, result: &SearchResult) -> Result<(), Inconsistency> {
        let reason = match result.verdict {
            Verdict::Linearizable => return Ok(()),
            Verdict::NotLinearizable => "no order explains the answers".to_owned(),
            Verdict::StepLimit => format!("the search gave up after {} steps", result.steps),
        };
        let what = format!(
            "key {:?}: {reason}; the longest partial order has {} of {} operations, and none \
             of these can come next",
            self.name,
            result.order.len(),
            self.operations.len(),
        );
        let operations =
            result.next_candidates.iter().map(|&at| self.operations[at].operation.id).collect();
        Err(Inconsistency { checker: NAME, what, operations })
    }
}

/// Converts the results of a transaction to the model's type. Returns `None` if the results do not
/// match `changes`.
fn results(
    changes: &[Change],
    results: &[request::OperationResult],
    read_values: &ReadValues<'_>,
) -> Option<Vec<OperationResult>> {
    let result = |(change, result): (&Change, &request::OperationResult)| match (change, result) {
        (Change::Put { .. }, request::OperationResult::Put { created, version }) => {
            Some(OperationResult::Put { created: *created, version: *version })
        }
        (Change::Delete(_), request::OperationResult::Deleted { deleted }) => {
            Some(OperationResult::Deleted(*deleted))
        }
        (Change::Get(key), request::OperationResult::Got(record)) => {
            let saw = record.as_ref().map(|record| read_values.read_record(*key, record));
            Some(OperationResult::Got(saw))
        }
        _ => None,
    };
    let are_complete = changes.len() == results.len();
    are_complete.then(|| changes.iter().zip(results).map(result).collect())?
}

/// The values that the reads of one group returned.
#[derive(Default)]
struct ReadValues<'a> {
    /// Indexed by key and value.
    seen: BTreeMap<(KeyId, &'a [u8]), ReadValue>,
}

/// A value that a read returned.
#[derive(Clone, Copy)]
struct ReadValue {
    /// The number that stands for this value in the model.
    number: Value,
    /// The revision that was returned with the value.
    revision: u64,
    /// The earliest end of a read that returned the value.
    end: u64,
    /// How many writes put this value under this key.
    write_count: u32,
}

impl<'a> ReadValues<'a> {
    fn of(group: &'a Group<'_>) -> ReadValues<'a> {
        let mut read_values = ReadValues::default();
        for GroupOperation { operation, action } in &group.operations {
            let answered = operation.answered().map(|(answer, _)| answer);
            match (action, answered, operation.end) {
                (Action::Get(key), Some(Answer::Got { record: Some(record), .. }), Some(end)) => {
                    read_values.add(*key, record, end.order);
                }
                (
                    Action::Write { then, otherwise, .. },
                    Some(Answer::Transaction(result)),
                    Some(end),
                ) => {
                    let changes = if result.succeeded { then } else { otherwise };
                    for (change, result) in changes.iter().zip(&result.operations) {
                        if let (Change::Get(key), request::OperationResult::Got(Some(record))) =
                            (change, result)
                        {
                            read_values.add(*key, record, end.order);
                        }
                    }
                }
                _ => {}
            }
        }
        for GroupOperation { action, .. } in &group.operations {
            let Action::Write { then, otherwise, .. } = action else { continue };
            for change in then.iter().chain(otherwise) {
                if let Change::Put { key, value } = change
                    && let Some(seen) = read_values.seen.get_mut(&(*key, &value[..]))
                {
                    seen.write_count += 1;
                }
            }
        }
        read_values
    }

    fn add(&mut self, key: KeyId, record: &'a Record, end: u64) {
        let number = Value(self.seen.len() as u32 + 1);
        let first_read = ReadValue { number, revision: record.mod_revision, end, write_count: 0 };
        let seen = self.seen.entry((key, &record.value)).or_insert(first_read);
        seen.end = seen.end.min(end);
    }

    fn number(&self, key: KeyId, value: &[u8]) -> Value {
        self.seen.get(&(key, value)).map_or(Value::UNSEEN, |seen| seen.number)
    }

    fn read_record(&self, key: KeyId, record: &Record) -> ReadRecord {
        ReadRecord {
            value: self.number(key, &record.value),
            created: record.create_revision,
            modified: record.mod_revision,
            version: record.version,
        }
    }

    /// For an unanswered write: a read that proves that the write took effect, if there is one.
    /// Such a read returned a value that only this write wrote, and ended after the write began.
    fn proving_read(&self, member: &GroupOperation<'_>) -> Option<ReadValue> {
        let Action::Write { then, otherwise, .. } = &member.action else { return None };
        if otherwise.iter().any(|change| matches!(change, Change::Put { .. })) {
            return None;
        }
        let read_of_put = |change: &Change| {
            let Change::Put { key, value } = change else { return None };
            let seen = *self.seen.get(&(*key, &value[..]))?;
            (seen.write_count == 1 && member.operation.begin.order < seen.end).then_some(seen)
        };
        then.iter().filter_map(read_of_put).min_by_key(|seen| seen.end)
    }
}

/// The search priority (lowest first) of a write that never ended. Such writes are tried last.
/// Among them, writes with strict conditions come first, because they fit into fewer positions.
fn hint_for_unended_write(op: &Op) -> u64 {
    let Op::Write { compares, .. } = op else {
        return u64::MAX;
    };
    let strictness = |compare: &Compare| match compare.test {
        Test::RevisionAmong(_) => 3,
        Test::Exists | Test::Absent => 2,
        Test::RevisionNotAmong(_) => 1,
    };
    u64::MAX - compares.iter().map(strictness).max().unwrap_or(0)
}

fn tests_of(condition: &Condition) -> Vec<Test> {
    let if_match = condition.if_match.as_ref().map(|wanted| match wanted {
        RevisionMatch::Any => Test::Exists,
        RevisionMatch::Revisions(revisions) => Test::RevisionAmong(revisions.clone()),
    });
    let if_none_match = condition.if_none_match.as_ref().map(|wanted| match wanted {
        RevisionMatch::Any => Test::Absent,
        RevisionMatch::Revisions(revisions) => Test::RevisionNotAmong(revisions.clone()),
    });
    if_match.into_iter().chain(if_none_match).collect()
}

fn wrong_kind_of_answer(operation: &Operation) -> Inconsistency {
    let what = "the answer is for another kind of request".to_owned();
    Inconsistency { checker: NAME, what, operations: vec![operation.id] }
}

#[cfg(test)]
mod tests {
    use super::group_numbers;

    #[test]
    fn keys_are_one_group_when_a_chain_of_operations_connects_them() {
        let sets = [vec![1], vec![2], vec![3, 4], vec![2, 3], vec![5], vec![4], vec![1]];
        let numbers =
            |sets: &[Vec<usize>]| group_numbers(6, sets.iter().map(|it| it.iter().copied()));
        assert_eq!(numbers(&sets), [0, 1, 1, 1, 2, 1, 0]);
        assert!(numbers(&[]).is_empty());
    }
}

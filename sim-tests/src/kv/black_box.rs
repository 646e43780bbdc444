//! The black-box linearizability checker ("checker B"): searches for an order of the operations
//! that explains all answers. It sees only requests and answers, not the log.
//!
//! Operations on different keys do not depend on each other, so the keys are split into groups that
//! no operation spans. Each group is searched separately (linearizability is compositional: Herlihy
//! & Wing 1990). The search covers answered linearizable reads of a key, answered writes, and
//! writes with an unknown outcome. Failed reads and refused writes do not matter. The rest is left
//! to checker A (`white_box.rs`), which replays the log: leases, lists, transactions with lists,
//! and reads that may be stale.

use std::collections::btree_map::Entry;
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
/// only the number of steps. Without it, a search can take too long if many writes have an unknown
/// outcome.
pub fn check(
    history: &History,
    try_first: &[OpId],
    steps_max: u64,
) -> Result<SearchStats, Inconsistency> {
    let positions: BTreeMap<OpId, u64> = try_first.iter().copied().zip(0..).collect();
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
    groups(history).iter().map(|group| group.search_input(&BTreeMap::new())).collect()
}

/// A set of connected keys, and all operations on them in the order in which they began. Two keys
/// are connected if one operation uses both.
struct Group<'a> {
    /// The index by which the model refers to each key.
    keys: BTreeMap<Bytes, usize>,
    operations: Vec<GroupMember<'a>>,
    /// See [`StoreModel::keys_move`].
    keys_move: bool,
}

/// An operation that takes part in the search.
struct GroupMember<'a> {
    operation: &'a Operation,
    action: Action,
}

/// What an operation does.
enum Action {
    /// Reads a key.
    Get(Bytes),
    /// A transaction, or a put or delete expressed as a transaction.
    Write { compares: Vec<(Bytes, Test)>, then: Vec<Change>, otherwise: Vec<Change> },
}

/// A step of a transaction.
enum Change {
    Put { key: Bytes, value: Bytes },
    Delete(Vec<Bytes>),
    Get(Bytes),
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
        members.push(GroupMember { operation, action });
    }
    let keys: Vec<Vec<Bytes>> = members.iter().map(|member| member.action.keys()).collect();

    let mut groups: Vec<Group<'_>> = Vec::new();
    let numbers = group_numbers(&keys);
    for ((member, keys), group) in members.into_iter().zip(keys).zip(numbers) {
        if group == groups.len() {
            let keys_move = history.has_several_clusters();
            groups.push(Group { keys: BTreeMap::new(), operations: Vec::new(), keys_move });
        }
        let group = &mut groups[group];
        for key in keys {
            let next = group.keys.len();
            group.keys.entry(key).or_insert(next);
        }
        group.operations.push(member);
    }
    groups
}

/// All keys that occur in the requests of a history.
fn all_keys(history: &History) -> BTreeSet<Bytes> {
    let mut keys = BTreeSet::new();
    for operation in history.operations() {
        keys.extend(operation.request.key().cloned());
        if let Some(action) = Action::of(&operation.request, &BTreeSet::new()) {
            keys.extend(action.keys());
        }
    }
    keys
}

impl Action {
    /// Returns `None` for a request that is left to checker A. `all_keys` lists every key that can
    /// exist, and is used to expand a range into single keys.
    fn of(request: &Request, all_keys: &BTreeSet<Bytes>) -> Option<Action> {
        let (key, condition, change) = match request {
            Request::Get { key, .. } => return Some(Action::Get(key.clone())),
            Request::Put { key, value, condition } => {
                (key, condition, Change::Put { key: key.clone(), value: value.clone() })
            }
            Request::Delete { key, condition } => {
                (key, condition, Change::Delete(vec![key.clone()]))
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
        let compares = compares(condition).into_iter().map(|test| (key.clone(), test)).collect();
        Some(Action::Write { compares, then: vec![change], otherwise: Vec::new() })
    }

    fn of_transaction(command: &Command, all_keys: &BTreeSet<Bytes>) -> Option<Action> {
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
            Some((key.clone(), test))
        };
        let change = |operation: &command::Operation| match operation {
            command::Operation::Put { key, value } => {
                Some(Change::Put { key: key.clone(), value: value.clone() })
            }
            command::Operation::Delete(Keys::One(key)) => Some(Change::Delete(vec![key.clone()])),
            command::Operation::Delete(Keys::Range(range)) => {
                let keys = all_keys.iter().filter(|key| range.contains(key));
                Some(Change::Delete(keys.cloned().collect()))
            }
            command::Operation::Get(key) => Some(Change::Get(key.clone())),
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
    fn keys(&self) -> Vec<Bytes> {
        let Action::Write { compares, then, otherwise } = self else {
            let Action::Get(key) = self else { unreachable!("an action is a write or a get") };
            return vec![key.clone()];
        };
        let mut keys: Vec<Bytes> = compares.iter().map(|(key, _)| key.clone()).collect();
        for change in then.iter().chain(otherwise) {
            match change {
                Change::Put { key, .. } | Change::Get(key) => keys.push(key.clone()),
                Change::Delete(all) => keys.extend(all.iter().cloned()),
            }
        }
        keys
    }
}

/// Gives each set of keys the number of its group. Sets that share a key are in one group, and so
/// are sets that are connected only through other sets. Groups are numbered in the order of their
/// first sets.
fn group_numbers<K: Ord>(sets: &[Vec<K>]) -> Vec<usize> {
    /// The root of the union-find tree that contains the set with index `at`.
    fn root(parents: &mut [usize], mut at: usize) -> usize {
        while parents[at] != at {
            parents[at] = parents[parents[at]];
            at = parents[at];
        }
        at
    }
    let mut parents: Vec<usize> = (0..sets.len()).collect();
    let mut owners: BTreeMap<&K, usize> = BTreeMap::new();
    for (at, keys) in sets.iter().enumerate() {
        for key in keys {
            match owners.entry(key) {
                Entry::Vacant(entry) => {
                    entry.insert(at);
                }
                Entry::Occupied(entry) => {
                    let (one, other) = (root(&mut parents, at), root(&mut parents, *entry.get()));
                    parents[one.max(other)] = one.min(other);
                }
            }
        }
    }
    let mut numbers: BTreeMap<usize, usize> = BTreeMap::new();
    let mut number = |at| {
        let next = numbers.len();
        *numbers.entry(root(&mut parents, at)).or_insert(next)
    };
    (0..sets.len()).map(&mut number).collect()
}

impl Group<'_> {
    /// Converts the group's operations to the input of the search. Operations listed in `positions`
    /// are tried in that order.
    fn search_input(&self, positions: &BTreeMap<OpId, u64>) -> Result<SearchInput, Inconsistency> {
        let read_values = ReadValues::of(self);
        let call = |member: &GroupMember<'_>| {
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
                    None => (None, hint_without_end(&op)),
                },
            };
            let hint = positions.get(&operation.id).copied().unwrap_or(hint);
            Ok(Call { op, begin, end, hint })
        };
        let calls = self.operations.iter().map(call).collect::<Result<_, _>>()?;
        let model = StoreModel { key_count: self.keys.len(), keys_move: self.keys_move };
        Ok(SearchInput { model, calls })
    }

    fn model_op(
        &self,
        member: &GroupMember<'_>,
        read_values: &ReadValues,
    ) -> Result<Op, Inconsistency> {
        let GroupMember { operation, action } = member;
        let answer = operation.answered().map(|(answer, _)| answer);
        let (compares, then, otherwise) = match action {
            Action::Get(key) => {
                let Some(Answer::Got { record, revision }) = answer else {
                    return Err(wrong_kind_of_answer(operation));
                };
                let saw = record.as_ref().map(|record| read_values.read_record(key, record));
                return Ok(Op::Get { key: self.keys[key], saw, revision: *revision });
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
            |(key, test): &(Bytes, Test)| Compare { key: self.keys[key], test: test.clone() };
        let step = |change: &Change| match change {
            Change::Put { key, value } => {
                Step::Put { key: self.keys[key], value: read_values.number(key, value) }
            }
            Change::Delete(keys) => Step::Delete(keys.iter().map(|key| self.keys[key]).collect()),
            Change::Get(key) => Step::Get(self.keys[key]),
        };
        Ok(Op::Write {
            compares: compares.iter().map(compare).collect(),
            then: then.iter().map(step).collect(),
            otherwise: otherwise.iter().map(step).collect(),
            reply,
        })
    }

    fn check_result(&self, result: &SearchResult) -> Result<(), Inconsistency> {
        let key = self.keys.keys().next().map(|key| format!("{key:?}")).unwrap_or_default();
        let reason = match result.verdict {
            Verdict::Linearizable => return Ok(()),
            Verdict::NotLinearizable => "no order explains the answers".to_owned(),
            Verdict::StepLimit => format!("the search gave up after {} steps", result.steps),
        };
        let what = format!(
            "key {key}: {reason}; the longest partial order has {} of {} operations, and none \
             of these can come next",
            result.order.len(),
            self.operations.len(),
        );
        let operations = result.stuck.iter().map(|&at| self.operations[at].operation.id).collect();
        Err(Inconsistency { checker: NAME, what, operations })
    }
}

/// Converts the results of a transaction to the model's type. Returns `None` if the results do not
/// match `changes`.
fn results(
    changes: &[Change],
    results: &[request::OperationResult],
    read_values: &ReadValues,
) -> Option<Vec<OperationResult>> {
    let result = |(change, result): (&Change, &request::OperationResult)| match (change, result) {
        (Change::Put { .. }, request::OperationResult::Put { created, version }) => {
            Some(OperationResult::Put { created: *created, version: *version })
        }
        (Change::Delete(_), request::OperationResult::Deleted { deleted }) => {
            Some(OperationResult::Deleted(*deleted))
        }
        (Change::Get(key), request::OperationResult::Got(record)) => {
            let saw = record.as_ref().map(|record| read_values.read_record(key, record));
            Some(OperationResult::Got(saw))
        }
        _ => None,
    };
    let are_complete = changes.len() == results.len();
    are_complete.then(|| changes.iter().zip(results).map(result).collect())?
}

/// The values that the reads of one group returned.
#[derive(Default)]
struct ReadValues {
    /// Indexed by key and value.
    seen: BTreeMap<(Bytes, Bytes), ReadValue>,
    /// For each pair of key and value: how many writes put that value under that key.
    writers: BTreeMap<(Bytes, Bytes), u32>,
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
}

impl ReadValues {
    fn of(group: &Group<'_>) -> ReadValues {
        let mut read_values = ReadValues::default();
        for GroupMember { operation, action } in &group.operations {
            let answered = operation.answered().map(|(answer, _)| answer);
            match (action, answered, operation.end) {
                (Action::Get(key), Some(Answer::Got { record: Some(record), .. }), Some(end)) => {
                    read_values.add(key, record, end.order);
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
                            read_values.add(key, record, end.order);
                        }
                    }
                }
                _ => {}
            }
            if let Action::Write { then, otherwise, .. } = action {
                for change in then.iter().chain(otherwise) {
                    if let Change::Put { key, value } = change {
                        let writers = &mut read_values.writers;
                        *writers.entry((key.clone(), value.clone())).or_default() += 1;
                    }
                }
            }
        }
        read_values
    }

    fn add(&mut self, key: &Bytes, record: &Record, end: u64) {
        let number = Value(self.seen.len() as u32 + 1);
        let now = ReadValue { number, revision: record.mod_revision, end };
        let seen = self.seen.entry((key.clone(), record.value.clone())).or_insert(now);
        seen.end = seen.end.min(end);
    }

    fn number(&self, key: &Bytes, value: &Bytes) -> Value {
        self.seen.get(&(key.clone(), value.clone())).map_or(Value::UNSEEN, |seen| seen.number)
    }

    fn read_record(&self, key: &Bytes, record: &Record) -> ReadRecord {
        ReadRecord {
            value: self.number(key, &record.value),
            created: record.create_revision,
            modified: record.mod_revision,
            version: record.version,
        }
    }

    /// For an unanswered write: a read that proves that the write took effect, if there is one.
    /// Such a read returned a value that only this write wrote, and ended after the write began.
    fn proving_read(&self, member: &GroupMember<'_>) -> Option<ReadValue> {
        let Action::Write { then, otherwise, .. } = &member.action else { return None };
        if otherwise.iter().any(|change| matches!(change, Change::Put { .. })) {
            return None;
        }
        let proof = |change: &Change| {
            let Change::Put { key, value } = change else { return None };
            let written = (key.clone(), value.clone());
            let seen = self.seen.get(&written)?;
            let is_only_writer = self.writers.get(&written) == Some(&1);
            (is_only_writer && member.operation.begin.order < seen.end).then_some(*seen)
        };
        then.iter().filter_map(proof).min_by_key(|seen| seen.end)
    }
}

/// The search priority (lowest first) of a write that never ended. Such writes are tried last.
/// Among them, writes with strict conditions come first, because they fit into fewer positions.
fn hint_without_end(op: &Op) -> u64 {
    let Op::Write { compares, .. } = op else {
        return u64::MAX;
    };
    let of_test = |compare: &Compare| match compare.test {
        Test::RevisionAmong(_) => 3,
        Test::Exists | Test::Absent => 2,
        Test::RevisionNotAmong(_) => 1,
    };
    u64::MAX - compares.iter().map(of_test).max().unwrap_or(0)
}

fn compares(condition: &Condition) -> Vec<Test> {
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
        assert_eq!(group_numbers(&sets), [0, 1, 1, 1, 2, 1, 0]);
        assert!(group_numbers::<u8>(&[]).is_empty());
    }
}

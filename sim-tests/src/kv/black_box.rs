//! The black-box linearizability checker ("checker B"): searches for an order of the operations
//! that explains all answers. It sees only requests and answers, not the log.
//!
//! Operations on different keys are independent, so the keys are split into groups such that no
//! operation uses keys of two groups. Each group is searched separately (linearizability is
//! compositional: Herlihy & Wing 1990).
//!
//! The search covers answered linearizable reads of a key, answered writes, and writes with an
//! unknown outcome. Failed reads and refused writes do not matter. Leases, lists, transactions with
//! lists, random transactions, and reads of stale or old data are left to checker A
//! (`white_box.rs`), which replays the log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_api::keys::{self, Record};
use kv_api::transaction::{self, Command, KeyOrRange, RecordField, Relation};
use kv_service::request::{Answer, Condition, Request, RevisionMatch};

use super::Inconsistency;
use super::history::{History, Operation, revision_of};
use super::linearizability::{self, Call, SearchResult, Verdict};
use super::model::{
    Compare, Op, OperationResult, Predicate, ReadRecord, Reply, Step, StoreModel, Value,
};
use super::random_transactions::is_random;
use crate::app::OpId;

/// Limits the steps of the search for one group of keys. A correct history needs about one step for
/// each operation, and a million steps take about a second.
pub const STEPS_MAX: u64 = 1_000_000;

const CHECKER_NAME: &str = "B (black box)";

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
/// `try_first` is a guess at the order of the operations, which the search tries before other
/// orders. `try_first` may be empty or wrong: it affects only the number of steps. Without a good
/// guess, a history with many writes of unknown outcome can exceed `steps_max`.
pub fn check(
    history: &History,
    try_first: &[OpId],
    steps_max: u64,
) -> Result<SearchStats, Inconsistency> {
    let mut positions = vec![None; history.operations().len()];
    (0..).zip(try_first).for_each(|(position, id)| positions[id.0 as usize] = Some(position));
    let mut stats = SearchStats::default();
    for group in split_into_groups(history) {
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
    split_into_groups(history).iter().map(|group| group.search_input(&[])).collect()
}

/// A set of connected keys, and all operations on them in the order in which they began. Two keys
/// are connected if one operation uses both.
struct Group<'a> {
    /// The keys, sorted. The model refers to each key by its index in this list.
    keys: Vec<KeyId>,
    /// The name of one of the keys, for messages.
    key_name: Bytes,
    operations: Vec<GroupOperation<'a>>,
    /// Whether the keys can move between clusters; see [`StoreModel::can_keys_move`].
    can_keys_move: bool,
}

/// Identifies a key by its index among [all keys](all_keys) of the history.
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
    Write {
        compares: Vec<(KeyId, Predicate)>,
        then: Vec<TransactionStep>,
        otherwise: Vec<TransactionStep>,
    },
}

/// A step of a transaction: a write or a read.
enum TransactionStep {
    Put { key: KeyId, value: Bytes },
    Delete(Vec<KeyId>),
    Get(KeyId),
}

/// The groups of a history, in the order in which their first operations began.
fn split_into_groups(history: &History) -> Vec<Group<'_>> {
    let is_searched = |it: &&Operation| match &it.request {
        Request::Get { .. } => it.is_linearizable() && it.answer_and_index().is_some(),
        Request::Put { .. } | Request::Delete { .. } | Request::Transaction { .. } => {
            it.answer_and_index().is_some() || it.may_take_effect()
        }
        Request::Lease { .. }
        | Request::List { .. }
        | Request::Upload { .. }
        | Request::Rights(_)
        | Request::SetMap { .. }
        | Request::Shard(_)
        | Request::Compact { .. } => false,
    };
    let all_keys = all_keys(history);
    let mut operations = Vec::new();
    for operation in history.operations().iter().filter(is_searched) {
        let Some(action) = Action::of(&operation.request, &all_keys) else { continue };
        operations.push(GroupOperation { operation, action });
    }
    let operation_groups =
        group_numbers(all_keys.len(), operations.iter().map(|it| it.action.keys()));

    let mut groups: Vec<Group<'_>> = Vec::new();
    for (operation, group_number) in operations.into_iter().zip(operation_groups) {
        if group_number == groups.len() {
            let name = operation.action.keys().next().map(|key| all_keys[key].clone());
            let (key_name, can_keys_move) =
                (name.unwrap_or_default(), history.has_several_clusters());
            groups.push(Group {
                keys: Vec::new(),
                key_name,
                operations: Vec::new(),
                can_keys_move,
            });
        }
        let group = &mut groups[group_number];
        for key in operation.action.keys() {
            if let Err(index) = group.keys.binary_search(&key) {
                group.keys.insert(index, key);
            }
        }
        group.operations.push(operation);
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
        let Command { compares, then, otherwise } = Command::clone(command);
        for compare in &compares {
            if let KeyOrRange::One(key) = &compare.keys {
                add(key);
            }
        }
        for operation in then.iter().chain(&otherwise) {
            use transaction::Operation::{Delete, Get, Put};
            if let Put { key, .. } | Get(key) | Delete(KeyOrRange::One(key)) = operation {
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
        let (key, condition, step) = match request {
            Request::Get { key, .. } => return Some(Action::Get(key_id(all_keys, key))),
            Request::Put { key, value, condition } => {
                let key = key_id(all_keys, key);
                (key, condition, TransactionStep::Put { key, value: value.clone() })
            }
            Request::Delete { key, condition } => {
                let key = key_id(all_keys, key);
                (key, condition, TransactionStep::Delete(vec![key]))
            }
            Request::Transaction { command, .. } => {
                return Action::of_transaction(
                    Some(command).filter(|it| !is_random(it))?,
                    all_keys,
                );
            }
            Request::Lease { .. }
            | Request::List { .. }
            | Request::Upload { .. }
            | Request::Rights(_)
            | Request::SetMap { .. }
            | Request::Shard(_)
            | Request::Compact { .. } => return None,
        };
        let compares = predicates_of(condition).into_iter().map(|test| (key, test)).collect();
        Some(Action::Write { compares, then: vec![step], otherwise: Vec::new() })
    }

    fn of_transaction(command: &Command, all_keys: &[Bytes]) -> Option<Action> {
        let id = |key: &Bytes| key_id(all_keys, key);
        let compare = |compare: &transaction::Compare| {
            let KeyOrRange::One(key) = &compare.keys else { return None };
            let test = match &compare.predicate {
                transaction::Predicate::Number(RecordField::Version, Relation::Greater, 0) => {
                    Predicate::Exists
                }
                transaction::Predicate::Number(RecordField::Version, Relation::Equal, 0) => {
                    Predicate::Absent
                }
                transaction::Predicate::Number(
                    RecordField::ModRevision,
                    Relation::Equal,
                    revision,
                ) => Predicate::RevisionAmong(vec![*revision]),
                _ => return None,
            };
            Some((id(key), test))
        };
        let to_step = |operation: &transaction::Operation| match operation {
            transaction::Operation::Put { key, value } => {
                Some(TransactionStep::Put { key: id(key), value: value.clone() })
            }
            transaction::Operation::Delete(KeyOrRange::One(key)) => {
                Some(TransactionStep::Delete(vec![id(key)]))
            }
            transaction::Operation::Delete(KeyOrRange::Range(range)) => {
                let keys = (0..all_keys.len()).filter(|key| range.contains(&all_keys[*key]));
                Some(TransactionStep::Delete(keys.collect()))
            }
            transaction::Operation::Get(key) => Some(TransactionStep::Get(id(key))),
            transaction::Operation::List(_)
            | transaction::Operation::Expire { .. }
            | transaction::Operation::Query(_)
            | transaction::Operation::PutKeepingExpiry { .. }
            | transaction::Operation::Transaction(_) => None,
        };
        Some(Action::Write {
            compares: command.compares.iter().map(compare).collect::<Option<_>>()?,
            then: command.then.iter().map(to_step).collect::<Option<_>>()?,
            otherwise: command.otherwise.iter().map(to_step).collect::<Option<_>>()?,
        })
    }

    /// The keys that this action reads or writes.
    fn keys(&self) -> impl Iterator<Item = KeyId> {
        let (read, compares, then, otherwise): (_, &[_], &[_], &[_]) = match self {
            Action::Get(key) => (Some(key), &[], &[], &[]),
            Action::Write { compares, then, otherwise } => (None, compares, then, otherwise),
        };
        let keys_of_steps = then.iter().chain(otherwise).flat_map(|step| match step {
            TransactionStep::Put { key, .. } | TransactionStep::Get(key) => {
                std::slice::from_ref(key)
            }
            TransactionStep::Delete(keys) => keys,
        });
        read.into_iter().chain(compares.iter().map(|(key, _)| key)).chain(keys_of_steps).copied()
    }
}

/// Returns a group number for each of `key_sets`. Sets are in the same group if they share a key,
/// directly or through a chain of other sets. Groups are numbered in order of first appearance. For
/// example, `{1}, {2}, {3}, {2, 3}` gives `[0, 1, 1, 1]`. All key ids must be below `key_count`.
fn group_numbers(
    key_count: usize,
    key_sets: impl ExactSizeIterator<Item = impl Iterator<Item = KeyId>>,
) -> Vec<usize> {
    /// The root of the union-find tree that contains the set with index `at`.
    fn root(parents: &mut [usize], mut at: usize) -> usize {
        while parents[at] != at {
            parents[at] = parents[parents[at]];
            at = parents[at];
        }
        at
    }
    let mut parents: Vec<usize> = (0..key_sets.len()).collect();
    let mut first_set_of_key = vec![None; key_count];
    for (set_index, keys) in key_sets.enumerate() {
        for key in keys {
            let first_set = *first_set_of_key[key].get_or_insert(set_index);
            let (one, other) = (root(&mut parents, set_index), root(&mut parents, first_set));
            parents[one.max(other)] = one.min(other);
        }
    }
    let mut numbers: BTreeMap<usize, usize> = BTreeMap::new();
    let count = parents.len();
    let mut group_number_of = |at| {
        let next = numbers.len();
        *numbers.entry(root(&mut parents, at)).or_insert(next)
    };
    (0..count).map(&mut group_number_of).collect()
}

impl Group<'_> {
    /// The index by which the model refers to a key.
    fn index_of(&self, key: KeyId) -> usize {
        self.keys.binary_search(&key).expect("a group has the keys of its operations")
    }

    /// Converts the group's operations to the input of the search. `positions` holds, for each
    /// operation id, the operation's position in `try_first` (see [`check`]), if it has one.
    fn search_input(&self, positions: &[Option<u64>]) -> Result<SearchInput, Inconsistency> {
        let observed_values = ObservedValues::of(self);
        let to_call = |group_operation: &GroupOperation<'_>| {
            let (operation, op) =
                (group_operation.operation, self.model_op(group_operation, &observed_values)?);
            let begin = operation.begin.sequence_number;
            let (end, hint) = match operation.answer_and_index() {
                // Revisions never go back, so try the operations in the order of their revisions.
                Some((answer, _)) => {
                    (operation.end.map(|end| end.sequence_number), revision_of(answer).unwrap_or(0))
                }
                // The write has no answer. But if a read returned its value, the write took effect
                // before that read ended, so the end of the read serves as the end of the write.
                None => match observed_values.find_proof_of_write(group_operation) {
                    Some(observed) => (Some(observed.earliest_read_end), observed.revision),
                    None => (None, order_hint_for_unanswered_write(&op)),
                },
            };
            let order_hint =
                positions.get(operation.id.0 as usize).copied().flatten().unwrap_or(hint);
            Ok(Call { op, begin, end, order_hint })
        };
        let calls = self.operations.iter().map(to_call).collect::<Result<_, _>>()?;
        let model = StoreModel { key_count: self.keys.len(), can_keys_move: self.can_keys_move };
        Ok(SearchInput { model, calls })
    }

    fn model_op(
        &self,
        group_operation: &GroupOperation<'_>,
        observed_values: &ObservedValues<'_>,
    ) -> Result<Op, Inconsistency> {
        let GroupOperation { operation, action } = group_operation;
        let answer = operation.answer_and_index().map(|(answer, _)| answer);
        let (compares, then, otherwise) = match action {
            Action::Get(key) => {
                let Some(Answer::Got { record, revision }) = answer else {
                    return Err(wrong_kind_of_answer(operation));
                };
                let record =
                    record.as_ref().map(|record| observed_values.model_record(*key, record));
                return Ok(Op::Get { key: self.index_of(*key), record, revision: *revision });
            }
            Action::Write { compares, then, otherwise } => (compares, then, otherwise),
        };
        let reply = match (&operation.request, answer) {
            (Request::Put { .. }, Some(&Answer::Put { revision, created, version })) => {
                Reply::Succeeded {
                    revision,
                    results: vec![OperationResult::Put { created, version }],
                }
            }
            (Request::Delete { .. }, Some(&Answer::Deleted { deleted, revision })) => {
                Reply::Succeeded { revision, results: vec![OperationResult::Deleted(deleted)] }
            }
            (
                Request::Put { .. } | Request::Delete { .. },
                Some(&Answer::ConditionFailed { current, revision }),
            ) => Reply::ConditionFailed {
                mod_revision: Some(current),
                revision,
                results: Vec::new(),
            },
            (Request::Transaction { .. }, Some(Answer::Transaction(result))) => {
                let steps = if result.succeeded { then } else { otherwise };
                let step_results = model_results(steps, &result.operations, observed_values);
                let step_results = step_results.ok_or_else(|| wrong_kind_of_answer(operation))?;
                match result.succeeded {
                    true => Reply::Succeeded { revision: result.revision, results: step_results },
                    false => Reply::ConditionFailed {
                        mod_revision: None,
                        revision: result.revision,
                        results: step_results,
                    },
                }
            }
            (_, None) => match observed_values.find_proof_of_write(group_operation) {
                Some(observed) => Reply::UnansweredButApplied { revision: observed.revision },
                None => Reply::Unknown,
            },
            (_, Some(_)) => return Err(wrong_kind_of_answer(operation)),
        };
        let to_model_compare = |(key, test): &(KeyId, Predicate)| Compare {
            key: self.index_of(*key),
            predicate: test.clone(),
        };
        let to_model_step = |step: &TransactionStep| match step {
            TransactionStep::Put { key, value } => Step::Put {
                key: self.index_of(*key),
                value: observed_values.number_of(*key, value),
            },
            TransactionStep::Delete(keys) => {
                Step::Delete(keys.iter().map(|key| self.index_of(*key)).collect())
            }
            TransactionStep::Get(key) => Step::Get(self.index_of(*key)),
        };
        Ok(Op::Write {
            compares: compares.iter().map(to_model_compare).collect(),
            then: then.iter().map(to_model_step).collect(),
            otherwise: otherwise.iter().map(to_model_step).collect(),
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
            self.key_name,
            result.order.len(),
            self.operations.len(),
        );
        let operations =
            result.next_candidates.iter().map(|&at| self.operations[at].operation.id).collect();
        Err(Inconsistency { checker: CHECKER_NAME, what, operations })
    }
}

/// Converts the results of a transaction to the model's type. Returns `None` if the results do not
/// match `steps`.
fn model_results(
    steps: &[TransactionStep],
    results: &[keys::OperationResult],
    observed_values: &ObservedValues<'_>,
) -> Option<Vec<OperationResult>> {
    let convert = |(step, result): (&TransactionStep, &keys::OperationResult)| match (step, result)
    {
        (TransactionStep::Put { .. }, keys::OperationResult::Put { created, version }) => {
            Some(OperationResult::Put { created: *created, version: *version })
        }
        (TransactionStep::Delete(_), keys::OperationResult::Deleted { deleted }) => {
            Some(OperationResult::Deleted(*deleted))
        }
        (TransactionStep::Get(key), keys::OperationResult::Got(record)) => {
            let record = record.as_ref().map(|record| observed_values.model_record(*key, record));
            Some(OperationResult::Got(record))
        }
        _ => None,
    };
    let has_all_results = steps.len() == results.len();
    has_all_results.then(|| steps.iter().zip(results).map(convert).collect())?
}

/// The values that the reads of one group returned.
#[derive(Default)]
struct ObservedValues<'a> {
    by_key_and_value: BTreeMap<(KeyId, &'a [u8]), ObservedValue>,
}

/// A value that a read returned.
#[derive(Clone, Copy)]
struct ObservedValue {
    /// The number that stands for this value in the model.
    number: Value,
    /// The revision that was returned with the value.
    revision: u64,
    /// The earliest end of a read that returned the value, as a sequence number in the history.
    earliest_read_end: u64,
    /// How many writes put this value under this key.
    write_count: u32,
}

impl<'a> ObservedValues<'a> {
    fn of(group: &'a Group<'_>) -> ObservedValues<'a> {
        let mut observed_values = ObservedValues::default();
        for GroupOperation { operation, action } in &group.operations {
            let answer = operation.answer_and_index().map(|(answer, _)| answer);
            match (action, answer, operation.end) {
                (Action::Get(key), Some(Answer::Got { record: Some(record), .. }), Some(end)) => {
                    observed_values.add(*key, record, end.sequence_number);
                }
                (
                    Action::Write { then, otherwise, .. },
                    Some(Answer::Transaction(result)),
                    Some(end),
                ) => {
                    let steps = if result.succeeded { then } else { otherwise };
                    for (step, result) in steps.iter().zip(&result.operations) {
                        if let (
                            TransactionStep::Get(key),
                            keys::OperationResult::Got(Some(record)),
                        ) = (step, result)
                        {
                            observed_values.add(*key, record, end.sequence_number);
                        }
                    }
                }
                _ => {}
            }
        }
        for GroupOperation { action, .. } in &group.operations {
            let Action::Write { then, otherwise, .. } = action else { continue };
            for step in then.iter().chain(otherwise) {
                if let TransactionStep::Put { key, value } = step
                    && let Some(seen) =
                        observed_values.by_key_and_value.get_mut(&(*key, &value[..]))
                {
                    seen.write_count += 1;
                }
            }
        }
        observed_values
    }

    fn add(&mut self, key: KeyId, record: &'a Record, earliest_read_end: u64) {
        let number = Value(self.by_key_and_value.len() as u32 + 1);
        let first_read = ObservedValue {
            number,
            revision: record.mod_revision,
            earliest_read_end,
            write_count: 0,
        };
        let seen = self.by_key_and_value.entry((key, &record.value)).or_insert(first_read);
        seen.earliest_read_end = seen.earliest_read_end.min(earliest_read_end);
    }

    fn number_of(&self, key: KeyId, value: &[u8]) -> Value {
        self.by_key_and_value.get(&(key, value)).map_or(Value::UNSEEN, |seen| seen.number)
    }

    fn model_record(&self, key: KeyId, record: &Record) -> ReadRecord {
        ReadRecord {
            value: self.number_of(key, &record.value),
            create_revision: record.create_revision,
            mod_revision: record.mod_revision,
            version: record.version,
        }
    }

    /// Looks for proof that an unanswered write took effect. The proof is a value that no other
    /// write puts under the same key, and that a read returned after the write began.
    fn find_proof_of_write(&self, group_operation: &GroupOperation<'_>) -> Option<ObservedValue> {
        let Action::Write { then, otherwise, .. } = &group_operation.action else { return None };
        if otherwise.iter().any(|step| matches!(step, TransactionStep::Put { .. })) {
            return None;
        }
        let proof_of_put = |step: &TransactionStep| {
            let TransactionStep::Put { key, value } = step else { return None };
            let seen = *self.by_key_and_value.get(&(*key, &value[..]))?;
            (seen.write_count == 1
                && group_operation.operation.begin.sequence_number < seen.earliest_read_end)
                .then_some(seen)
        };
        then.iter().filter_map(proof_of_put).min_by_key(|seen| seen.earliest_read_end)
    }
}

/// The order hint for an unanswered write that no read proves to have taken effect. The search
/// tries operations with low hints first, so these writes get the highest hints. A write with a
/// strict condition gets a slightly lower hint, because it fits in fewer places of the order.
fn order_hint_for_unanswered_write(op: &Op) -> u64 {
    let Op::Write { compares, .. } = op else {
        return u64::MAX;
    };
    let strictness = |compare: &Compare| match compare.predicate {
        Predicate::RevisionAmong(_) => 3,
        Predicate::Exists | Predicate::Absent => 2,
        Predicate::RevisionNotAmong(_) => 1,
    };
    u64::MAX - compares.iter().map(strictness).max().unwrap_or(0)
}

fn predicates_of(condition: &Condition) -> Vec<Predicate> {
    let if_match = condition.if_match.as_ref().map(|wanted| match wanted {
        RevisionMatch::Any => Predicate::Exists,
        RevisionMatch::Revisions(revisions) => Predicate::RevisionAmong(revisions.clone()),
    });
    let if_none_match = condition.if_none_match.as_ref().map(|wanted| match wanted {
        RevisionMatch::Any => Predicate::Absent,
        RevisionMatch::Revisions(revisions) => Predicate::RevisionNotAmong(revisions.clone()),
    });
    if_match.into_iter().chain(if_none_match).collect()
}

fn wrong_kind_of_answer(operation: &Operation) -> Inconsistency {
    let what = "the answer is for another kind of request".to_owned();
    Inconsistency { checker: CHECKER_NAME, what, operations: vec![operation.id] }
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

//! A sequential model of a few keys of the store. The black-box checker (`black_box.rs`) compares
//! the answers that clients got with this model. The model shares no code with the store.
//!
//! Each key is absent, or has a value, a version, and the revisions at which it was created and
//! last modified. A revision counts the changes of the *whole* store, but the model has only a few
//! of the keys. So the model often knows only bounds of a revision (`RevisionRange`). The bounds
//! follow from these rules:
//!
//! - The store's revision never goes back.
//! - A change gets a higher revision than any revision in earlier answers.
//! - The revision of an unanswered write is unknown until a read returns it.
//!
//! Revisions are compared because values alone do not show every stale read: the same value may
//! have been written again later.
//!
//! If keys move between clusters, two keys may be in stores whose revisions are unrelated. The
//! rules above then apply to each key separately, whichever cluster answers. The keys of one
//! operation are always in the same store.

use super::linearizability::Model;

/// A store with this many keys, numbered from 0.
#[derive(Clone, Copy, Debug)]
pub struct StoreModel {
    pub key_count: usize,
    /// Whether the keys can move between several clusters.
    pub can_keys_move: bool,
}

/// Everything that is known about the keys between two operations.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct State {
    key_states: Vec<KeyState>,
    /// The store's revision is at least this.
    revision_min: u64,
    /// For each key, a lower bound for the revision of the store that holds the key. This list is
    /// used only if keys can move between clusters, and is empty otherwise. When it is used,
    /// `revision_min` is temporary: `step` sets it from this list before each operation, and resets
    /// it to 0 afterwards.
    revision_min_by_key: Vec<u64>,
}

/// The state of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum KeyState {
    Absent,
    /// If `version` is 1, `create_revision` and `mod_revision` are the same revision.
    Present {
        value: Value,
        create_revision: RevisionRange,
        mod_revision: RevisionRange,
        version: u64,
    },
}

/// A number that stands for a value. All values that no read has returned share the number
/// [`Value::UNSEEN`], because no answer depends on the difference between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Value(pub u32);

impl Value {
    /// Any value that no read returned.
    pub const UNSEEN: Value = Value(0);
}

/// The bounds of an unknown revision, both inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RevisionRange {
    min: u64,
    max: u64,
}

/// A request and its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// A read of one key.
    Get {
        key: usize,
        /// The record that was read; `None` if the key did not exist.
        record: Option<ReadRecord>,
        /// The store's revision.
        revision: u64,
    },
    /// A transaction: `then` is carried out if all conditions hold, and `otherwise` if not.
    Write { compares: Vec<Compare>, then: Vec<Step>, otherwise: Vec<Step>, reply: Reply },
}

/// The record that a read returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadRecord {
    pub value: Value,
    pub create_revision: u64,
    pub mod_revision: u64,
    pub version: u64,
}

/// A condition for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub key: usize,
    pub predicate: Predicate,
}

/// The test of a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Predicate {
    Exists,
    Absent,
    /// The key exists and was last modified at one of these revisions.
    RevisionAmong(Vec<u64>),
    /// The key does not exist, or was last modified at none of these revisions.
    RevisionNotAmong(Vec<u64>),
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Put {
        key: usize,
        value: Value,
    },
    /// Deletes each of these keys that exists.
    Delete(Vec<usize>),
    Get(usize),
}

/// The answer to a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// All conditions held.
    Succeeded {
        /// The store's revision after the write.
        revision: u64,
        /// The result of each step that was carried out.
        results: Vec<OperationResult>,
    },
    /// A condition did not hold.
    ConditionFailed {
        /// For the first condition that did not hold: the revision at which its key was last
        /// modified, or `Some(None)` if the key does not exist. `None` if the answer does not say.
        mod_revision: Option<Option<u64>>,
        /// The store's revision after the write.
        revision: u64,
        /// The result of each step that was carried out.
        results: Vec<OperationResult>,
    },
    /// There was no answer, so the outcome of the write is unknown.
    Unknown,
    /// There was no answer, but a read shows that `then` was carried out.
    UnansweredButApplied {
        /// The revision that the read returned.
        revision: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationResult {
    Put {
        /// Whether the key did not exist before.
        created: bool,
        /// How many times the key was written, including the write that created it.
        version: u64,
    },
    /// A delete: how many of the keys existed.
    Deleted(u64),
    /// A read; `None` if the key did not exist.
    Got(Option<ReadRecord>),
}

impl Model for StoreModel {
    type State = State;
    type Op = Op;

    fn initial(&self) -> State {
        let revision_min_by_key = vec![0; if self.can_keys_move { self.key_count } else { 0 }];
        State {
            key_states: vec![KeyState::Absent; self.key_count],
            revision_min: 0,
            revision_min_by_key,
        }
    }

    fn step(&self, state: &State, op: &Op, next_states: &mut Vec<State>) {
        if !self.can_keys_move {
            return step_in_one_store(state, op, next_states);
        }
        let (keys, first_new_index) = (op.keys(), next_states.len());
        let revision_min = state.revision_min_for(op);
        step_in_one_store(&State { revision_min, ..state.clone() }, op, next_states);
        for next_state in &mut next_states[first_new_index..] {
            let revision_min = std::mem::take(&mut next_state.revision_min);
            for key in 0..self.key_count {
                match keys.contains(&key) {
                    true => next_state.revision_min_by_key[key] = revision_min,
                    // The answer says nothing about the revisions of the other keys.
                    false => next_state.key_states[key] = state.key_states[key],
                }
            }
        }
    }

    fn is_read_only(&self, op: &Op) -> bool {
        match op {
            Op::Get { .. } => true,
            Op::Write { then, reply: Reply::Succeeded { .. }, .. } => are_all_reads(then),
            Op::Write { otherwise, reply: Reply::ConditionFailed { .. }, .. } => {
                are_all_reads(otherwise)
            }
            Op::Write { .. } => false,
        }
    }

    fn is_answer_unreachable(&self, state: &State, op: &Op) -> bool {
        let (revision, changes_something) = match op {
            Op::Get { revision, .. } => (*revision, false),
            Op::Write { reply: Reply::Succeeded { revision, results }, .. }
            | Op::Write { reply: Reply::ConditionFailed { revision, results, .. }, .. } => {
                (*revision, results.iter().any(OperationResult::changed_something))
            }
            Op::Write { reply: Reply::UnansweredButApplied { revision }, .. } => (*revision, true),
            Op::Write { reply: Reply::Unknown, .. } => return false,
        };
        let revision_min = state.revision_min_for(op);
        revision < revision_min || (revision == revision_min && changes_something)
    }
}

impl Op {
    /// The keys that the operation names, in its conditions or in either branch.
    fn keys(&self) -> Vec<usize> {
        let (compares, then, otherwise) = match self {
            Op::Get { key, .. } => return vec![*key],
            Op::Write { compares, then, otherwise, .. } => (compares, then, otherwise),
        };
        let step_keys = then.iter().chain(otherwise).flat_map(|step| match step {
            Step::Put { key, .. } | Step::Get(key) => std::slice::from_ref(key),
            Step::Delete(keys) => keys,
        });
        compares.iter().map(|compare| compare.key).chain(step_keys.copied()).collect()
    }
}

/// Adds the states that are possible after an operation, if all keys are in one store.
fn step_in_one_store(state: &State, op: &Op, next_states: &mut Vec<State>) {
    match op {
        Op::Get { key, record, revision } => {
            next_states.extend(state_after_get(state, *key, *record, *revision))
        }
        Op::Write { compares, then, otherwise, reply } => match reply {
            // Most writes have no condition.
            Reply::Succeeded { revision, results } if compares.is_empty() => {
                next_states.extend(apply_steps(
                    state.clone(),
                    then,
                    Some(*revision),
                    Some(results),
                ));
            }
            Reply::Succeeded { revision, results } => {
                let states = states_where_all_hold(state, compares);
                let apply = |it: State| apply_steps(it, then, Some(*revision), Some(results));
                next_states.extend(states.into_iter().filter_map(apply));
            }
            Reply::ConditionFailed { mod_revision, revision, results } => {
                let states = states_where_one_fails(state, compares, *mod_revision);
                let apply = |it: State| apply_steps(it, otherwise, Some(*revision), Some(results));
                next_states.extend(states.into_iter().filter_map(apply));
            }
            Reply::UnansweredButApplied { revision } => {
                let states = states_where_all_hold(state, compares);
                let apply = |it: State| apply_steps(it, then, Some(*revision), None);
                next_states.extend(states.into_iter().filter_map(apply));
            }
            Reply::Unknown => {
                let states = states_where_all_hold(state, compares);
                next_states
                    .extend(states.into_iter().filter_map(|it| apply_steps(it, then, None, None)));
                let states = states_where_one_fails(state, compares, None);
                let apply = |it: State| apply_steps(it, otherwise, None, None);
                next_states.extend(states.into_iter().filter_map(apply));
            }
        },
    }
}

/// The state after a read, if the read can have returned this record.
fn state_after_get(
    state: &State,
    key: usize,
    record: Option<ReadRecord>,
    revision: u64,
) -> Option<State> {
    let mut next = state.clone();
    let is_possible =
        next.narrow_to_store_revision(revision) && next.key_states[key].narrow_to_record(record);
    is_possible.then_some(next)
}

fn are_all_reads(steps: &[Step]) -> bool {
    steps.iter().all(|step| matches!(step, Step::Get(_)))
}

/// Narrows `state` to the states in which all conditions hold.
fn states_where_all_hold(state: &State, compares: &[Compare]) -> Vec<State> {
    let mut states = vec![state.clone()];
    for compare in compares {
        states = states.iter().flat_map(|it| states_where_compare_is(it, compare, true)).collect();
    }
    states
}

/// Narrows `state` to the states in which at least one condition fails. `mod_revision` is the
/// revision that the answer gives for the key of the first failed condition: `Some(None)` if the
/// key does not exist, and `None` if the answer does not give that revision.
fn states_where_one_fails(
    state: &State,
    compares: &[Compare],
    mod_revision: Option<Option<u64>>,
) -> Vec<State> {
    let mut states = Vec::new();
    for (index, compare) in compares.iter().enumerate() {
        for mut candidate in states_where_all_hold(state, &compares[..index]) {
            let key_state = &mut candidate.key_states[compare.key];
            let is_possible = match mod_revision {
                None => true,
                Some(None) => *key_state == KeyState::Absent,
                Some(Some(revision)) => key_state.narrow_mod_revision(revision),
            };
            if is_possible {
                states.extend(states_where_compare_is(&candidate, compare, false));
            }
        }
    }
    states
}

/// Narrows `state` to the states in which the result of `compare` is `holds`.
fn states_where_compare_is(state: &State, compare: &Compare, holds: bool) -> Vec<State> {
    let key_state = state.key_states[compare.key];
    let (revisions, revision_is_listed) = match &compare.predicate {
        Predicate::Exists => return state_if(state, (key_state != KeyState::Absent) == holds),
        Predicate::Absent => return state_if(state, (key_state == KeyState::Absent) == holds),
        Predicate::RevisionAmong(revisions) => (revisions, holds),
        Predicate::RevisionNotAmong(revisions) => (revisions, !holds),
    };
    let KeyState::Present { mod_revision, .. } = key_state else {
        return state_if(state, !revision_is_listed);
    };
    if !revision_is_listed {
        // The key's revision must be none of `revisions`. A `RevisionRange` cannot express "3 to 9,
        // but not 5". So rule out the state only if the revision is known exactly and is listed.
        return state_if(
            state,
            mod_revision.min < mod_revision.max || !revisions.contains(&mod_revision.min),
        );
    }
    let mut states: Vec<State> = Vec::new();
    for &revision in revisions {
        let mut narrowed = state.clone();
        if narrowed.key_states[compare.key].narrow_mod_revision(revision)
            && !states.contains(&narrowed)
        {
            states.push(narrowed);
        }
    }
    states
}

fn state_if(state: &State, is_possible: bool) -> Vec<State> {
    if is_possible { vec![state.clone()] } else { Vec::new() }
}

/// The state after these steps. `None` if they cannot lead to the revision or the results in the
/// answer.
fn apply_steps(
    mut state: State,
    steps: &[Step],
    revision: Option<u64>,
    expected_results: Option<&Vec<OperationResult>>,
) -> Option<State> {
    if expected_results.is_some_and(|expected| expected.len() != steps.len()) {
        return None;
    }
    let changes_something = steps.iter().any(|step| match step {
        Step::Put { .. } => true,
        Step::Delete(keys) => keys.iter().any(|key| state.key_states[*key] != KeyState::Absent),
        Step::Get(_) => false,
    });
    // If nothing changes, `new_revision` is not used.
    let new_revision = match (changes_something, revision) {
        (true, Some(revision)) => {
            if revision <= state.revision_min || !state.narrow_to_store_revision(revision - 1) {
                return None;
            }
            state.revision_min = revision;
            RevisionRange { min: revision, max: revision }
        }
        (true, None) => {
            state.revision_min += 1;
            RevisionRange { min: state.revision_min, max: u64::MAX }
        }
        (false, Some(revision)) => {
            if !state.narrow_to_store_revision(revision) {
                return None;
            }
            RevisionRange { min: 0, max: 0 }
        }
        (false, None) => RevisionRange { min: 0, max: 0 },
    };
    let mut results = expected_results.into_iter().flatten();
    let mut is_possible = |step| state.apply_step(step, new_revision, results.next());
    steps.iter().all(&mut is_possible).then_some(state)
}

impl OperationResult {
    fn changed_something(&self) -> bool {
        !matches!(self, OperationResult::Deleted(0) | OperationResult::Got(_))
    }
}

impl State {
    /// The lowest possible revision of the store that carries out this operation.
    fn revision_min_for(&self, op: &Op) -> u64 {
        if self.revision_min_by_key.is_empty() {
            return self.revision_min;
        }
        op.keys().into_iter().map(|key| self.revision_min_by_key[key]).max().unwrap_or(0)
    }

    /// Narrows the bounds, given that the store's revision is now `revision`. Returns false if that
    /// is impossible.
    fn narrow_to_store_revision(&mut self, revision: u64) -> bool {
        if revision < self.revision_min {
            return false;
        }
        self.revision_min = revision;
        for key_state in &mut self.key_states {
            if let KeyState::Present { create_revision, mod_revision, .. } = key_state {
                create_revision.max = create_revision.max.min(revision);
                mod_revision.max = mod_revision.max.min(revision);
            }
        }
        true
    }

    /// Carries out a step. Returns false if its result cannot be `expected`. If `expected` is
    /// `None`, any result is accepted.
    fn apply_step(
        &mut self,
        step: &Step,
        revision: RevisionRange,
        expected: Option<&OperationResult>,
    ) -> bool {
        let result = match step {
            Step::Put { key, value } => {
                let (create_revision, version) = match self.key_states[*key] {
                    KeyState::Absent => (revision, 1),
                    KeyState::Present { create_revision, version, .. } => {
                        (create_revision, version + 1)
                    }
                };
                self.key_states[*key] = KeyState::Present {
                    value: *value,
                    create_revision,
                    mod_revision: revision,
                    version,
                };
                OperationResult::Put { created: version == 1, version }
            }
            Step::Delete(keys) => {
                let deleted_count =
                    keys.iter().filter(|key| self.key_states[**key] != KeyState::Absent).count();
                keys.iter().for_each(|key| self.key_states[*key] = KeyState::Absent);
                OperationResult::Deleted(deleted_count as u64)
            }
            Step::Get(key) => {
                return match expected {
                    Some(OperationResult::Got(record)) => {
                        self.key_states[*key].narrow_to_record(*record)
                    }
                    Some(_) => false,
                    None => true,
                };
            }
        };
        expected.is_none_or(|expected| *expected == result)
    }
}

impl KeyState {
    /// Narrows the bounds after a read. Returns false if the read cannot have returned `record`.
    fn narrow_to_record(&mut self, record: Option<ReadRecord>) -> bool {
        match (&*self, record) {
            (KeyState::Absent, None) => true,
            (KeyState::Present { value, version, .. }, Some(record)) => {
                (*value, *version) == (record.value, record.version)
                    && self.narrow_mod_revision(record.mod_revision)
                    && self.narrow_create_revision(record.create_revision)
            }
            _ => false,
        }
    }

    /// Narrows the bounds, given that the key was last modified at `revision`. Returns false
    /// if that is impossible.
    fn narrow_mod_revision(&mut self, revision: u64) -> bool {
        match self {
            KeyState::Absent => false,
            KeyState::Present { create_revision, mod_revision, version, .. } => {
                mod_revision.narrow_to(revision)
                    && (*version != 1 || create_revision.narrow_to(revision))
            }
        }
    }

    /// Narrows the bounds, given that the key was created at `revision`. Returns false if that is
    /// impossible.
    fn narrow_create_revision(&mut self, revision: u64) -> bool {
        match self {
            KeyState::Absent => false,
            KeyState::Present { create_revision, mod_revision, version, .. } => {
                create_revision.narrow_to(revision)
                    && (*version != 1 || mod_revision.narrow_to(revision))
            }
        }
    }
}

impl RevisionRange {
    /// Narrows the range to this revision. Returns false if the revision is outside.
    fn narrow_to(&mut self, revision: u64) -> bool {
        let is_within = self.min <= revision && revision <= self.max;
        if is_within {
            *self = RevisionRange { min: revision, max: revision };
        }
        is_within
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether these operations are possible on one key, one after the other.
    fn are_possible(ops: &[Op]) -> bool {
        let model = StoreModel { key_count: 1, can_keys_move: false };
        let step = |states: Vec<State>, op: &Op| {
            let mut next = Vec::new();
            states.iter().for_each(|state| model.step(state, op, &mut next));
            next
        };
        !ops.iter().fold(vec![model.initial()], step).is_empty()
    }

    fn put(reply: Reply) -> Op {
        let then = vec![Step::Put { key: 0, value: Value::UNSEEN }];
        Op::Write { compares: vec![], then, otherwise: vec![], reply }
    }

    /// A put that overwrites the first version of the key, and is answered with this revision.
    fn put_again(revision: u64) -> Op {
        put(Reply::Succeeded {
            revision,
            results: vec![OperationResult::Put { created: false, version: 2 }],
        })
    }

    /// A delete that requires the key to be absent. The condition failed: the key exists and was
    /// last modified at `mod_revision`.
    fn failed_delete(mod_revision: u64, revision: u64) -> Op {
        let compares = vec![Compare { key: 0, predicate: Predicate::Absent }];
        let reply = Reply::ConditionFailed {
            mod_revision: Some(Some(mod_revision)),
            revision,
            results: vec![],
        };
        Op::Write { compares, then: vec![Step::Delete(vec![0])], otherwise: vec![], reply }
    }

    fn get(create_revision: u64, mod_revision: u64, version: u64, revision: u64) -> Op {
        let record =
            Some(ReadRecord { value: Value::UNSEEN, create_revision, mod_revision, version });
        Op::Get { key: 0, record, revision }
    }

    #[test]
    fn an_unanswered_change_has_a_revision_between_those_of_its_neighbours() {
        let unknown = || put(Reply::Unknown);
        for (create_revision, is_possible) in
            [(0, false), (1, true), (4, true), (5, false), (9, false)]
        {
            let ops = [unknown(), put_again(5), get(create_revision, 5, 2, 9)];
            assert_eq!(are_possible(&ops), is_possible, "created at {create_revision}");
        }
    }

    #[test]
    fn a_revision_stays_the_same_after_it_was_returned() {
        let first_ops = || [put(Reply::Unknown), failed_delete(3, 4)];
        assert!(are_possible(&[first_ops().to_vec(), vec![failed_delete(3, 5)]].concat()));
        assert!(!are_possible(&[first_ops().to_vec(), vec![failed_delete(4, 5)]].concat()));
        // The first version was created and last modified at the same revision.
        assert!(are_possible(
            &[first_ops().to_vec(), vec![put_again(6), get(3, 6, 2, 6)]].concat()
        ));
        assert!(!are_possible(
            &[first_ops().to_vec(), vec![put_again(6), get(2, 6, 2, 6)]].concat()
        ));
    }

    #[test]
    fn unanswered_changes_increase_the_revision() {
        // The first change has revision 1 or more, and the second 2 or more.
        assert!(are_possible(&[put(Reply::Unknown), get(1, 1, 1, 1)]));
        assert!(!are_possible(&[put(Reply::Unknown), get(1, 1, 1, 0)]));
        assert!(are_possible(&[put(Reply::Unknown), put(Reply::Unknown), get(1, 2, 2, 2)]));
        assert!(!are_possible(&[put(Reply::Unknown), put(Reply::Unknown), get(1, 1, 2, 2)]));
    }

    #[test]
    fn a_write_whose_value_was_read_took_effect_at_that_revision() {
        assert!(are_possible(&[put(Reply::UnansweredButApplied { revision: 3 }), get(3, 3, 1, 3)]));
        assert!(!are_possible(&[
            put(Reply::UnansweredButApplied { revision: 3 }),
            get(2, 2, 1, 3)
        ]));
        let is_possible_after_read_at = |revision| {
            let absent = Op::Get { key: 0, record: None, revision };
            are_possible(&[absent, put(Reply::UnansweredButApplied { revision: 3 })])
        };
        assert!(is_possible_after_read_at(2) && !is_possible_after_read_at(3));
        let compares = vec![Compare { key: 0, predicate: Predicate::Exists }];
        let reply = Reply::UnansweredButApplied { revision: 3 };
        let then = vec![Step::Put { key: 0, value: Value(1) }];
        let put_if_exists = Op::Write { compares, then, otherwise: vec![], reply };
        assert!(!are_possible(&[put_if_exists]), "its condition did not hold");
    }

    #[test]
    fn moving_keys_have_independent_revisions_unless_one_operation_uses_both() {
        let are_possible = |can_keys_move, ops: &[&Op]| {
            let model = StoreModel { key_count: 2, can_keys_move };
            let step = |state: State, op: &&Op| {
                let mut next = Vec::new();
                model.step(&state, op, &mut next);
                next.pop()
            };
            ops.iter().try_fold(model.initial(), step).is_some()
        };
        let get = |key, revision| Op::Get { key, record: None, revision };
        let get_both = Op::Write {
            compares: Vec::new(),
            then: vec![Step::Get(0), Step::Get(1)],
            otherwise: Vec::new(),
            reply: Reply::Succeeded { revision: 7, results: vec![OperationResult::Got(None); 2] },
        };
        assert!(are_possible(true, &[&get(0, 9), &get(1, 5)]));
        assert!(!are_possible(false, &[&get(0, 9), &get(1, 5)]));
        assert!(!are_possible(true, &[&get(0, 9), &get(0, 5)]));
        assert!(!are_possible(true, &[&get(0, 9), &get_both]));
        assert!(!are_possible(true, &[&get_both, &get(1, 5)]));
    }
}

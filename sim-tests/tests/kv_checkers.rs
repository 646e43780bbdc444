//! Tests of the checkers of the key-value service: they accept correct histories of requests and
//! answers, and find the errors in wrong ones.
//!
//! There are three checkers (see `sim_tests::internal::kv`):
//!
//! - Checker A (`white_box`) knows the log, and checks all answers.
//! - Checker B (`black_box`) knows only requests and answers, and searches for an order that
//!   explains them. B ignores list requests and any read that allows a stale answer.
//! - `values` checks rule I16: no read returns a value that nobody wrote.
//!
//! Checker A also checks rule I12 as soon as a linearizable read ends: the read must see every
//! write that was acknowledged before the read began.
//!
//! `CHECKERS_TIMES=20 cargo test -p sim-tests --test kv_checkers` runs 20 times as many histories.

#![cfg(feature = "kv")]

mod support;

use bytes::Bytes;
use kv_api::failure::Outcome;
use kv_api::keys::{LeaseInfo, ListQuery, ListResult, ReadLevel, Record};
use kv_api::transaction::Command;
use kv_service::request::{Answer, Condition, LeaseAction, Request, RevisionMatch};
use kv_service::store::LeaseCommand;
use kv_service::store::command::{CommandEncoding, CommandRules};
use raft_core::types::{Index, Term, Time};
use sim_tests::app::{LogIndex, OpId};
use sim_tests::internal::kv::black_box::{self, SearchInput};
use sim_tests::internal::kv::history::{Ending, History};
use sim_tests::internal::kv::linearizability::{Call, Verdict, search};
use sim_tests::internal::kv::model::{
    Compare, Op, OperationResult, Predicate, ReadRecord, Reply, Step, StoreModel, Value,
};
use sim_tests::internal::kv::{brute_force, check_all, values, white_box};

use support::{HistoryShape, Rng, linearizable_history};

const SMALL_SHAPE: HistoryShape = HistoryShape {
    operations: 7,
    clients: 3,
    keys: 1,
    operations_per_lost_answer: 8,
    operations_per_refusal: 30,
    operations_per_list_or_stale_read: 1_000,
    reads_per_transaction: None,
};

/// The factor by which `CHECKERS_TIMES` multiplies the number of histories.
fn repeat_factor() -> usize {
    std::env::var("CHECKERS_TIMES").map_or(1, |it| it.parse().expect("a number"))
}

// --- Correct histories ---

#[test]
fn correct_histories_pass() {
    let mut rng = Rng::new(1);
    for round in 0..400 * repeat_factor() {
        let shape = HistoryShape {
            operations: 1 + rng.below(300),
            clients: 1 + rng.below(12),
            keys: 1 + rng.below(6),
            operations_per_lost_answer: 5 + rng.below(40),
            operations_per_refusal: 5 + rng.below(40),
            operations_per_list_or_stale_read: 2 + rng.below(20),
            reads_per_transaction: Some(2 + rng.below(20)),
        };
        let history = linearizable_history(&mut rng, shape);
        if let Err(inconsistencies) = check_all(&history) {
            let texts: Vec<String> =
                inconsistencies.iter().map(|it| it.explain(&history)).collect();
            panic!("round {round}: {}", texts.join("\n"));
        }
    }
}

#[test]
fn long_histories_need_few_steps_per_operation() {
    // Lost answers make the search longer: an unanswered write may take effect at any later time.
    for (operations_per_lost_answer, steps_per_operation_max) in [(100, 8), (30, 12), (12, 100)] {
        for seed in 0..3 {
            let shape = HistoryShape {
                operations: 6_000,
                clients: 12,
                keys: 5,
                operations_per_lost_answer,
                operations_per_refusal: 30,
                operations_per_list_or_stale_read: 20,
                reads_per_transaction: None,
            };
            let history = linearizable_history(&mut Rng::new(seed), shape);
            let stats = black_box::check(&history, &[], black_box::STEPS_MAX).expect("B accepts");
            assert!(3_000 < stats.operations, "too few operations were searched");
            assert!(
                stats.steps < steps_per_operation_max * stats.operations,
                "one answer in {operations_per_lost_answer} is lost: {stats:?}"
            );
        }
    }
}

/// Checker B needs few steps when it is given the order that checker A found in the log. Most
/// writes in these histories have an unknown outcome, so without that hint the search would try far
/// too many combinations.
#[test]
fn the_order_of_the_log_makes_the_search_short() {
    for seed in 0..20 {
        let shape = HistoryShape {
            operations: 2_000,
            clients: 12,
            keys: 1,
            operations_per_lost_answer: 2,
            operations_per_refusal: 30,
            operations_per_list_or_stale_read: 20,
            reads_per_transaction: None,
        };
        let history = linearizable_history(&mut Rng::new(seed), shape);
        let order = white_box::check(&history).expect("A accepts the history").operation_order;
        let stats = black_box::check(&history, &order, black_box::STEPS_MAX).expect("B agrees");
        assert!(stats.steps <= 2 * stats.operations, "seed {seed}: {stats:?}");
    }
}

// --- The search of checker B, compared with brute force ---

#[test]
fn search_and_brute_force_agree_on_small_histories() {
    let mut rng = Rng::new(2);
    let (mut linearizable_count, mut search_count) = (0, 0);
    let rounds = 100_000 * repeat_factor();
    for round in 0..rounds {
        let operations = 2 + rng.below(5);
        let reads_per_transaction = rng.one_in(2).then_some(2);
        let keys = 1 + rng.below(2);
        let shape = HistoryShape { operations, keys, reads_per_transaction, ..SMALL_SHAPE };
        let history = linearizable_history(&mut rng, shape);
        for SearchInput { model, mut calls } in black_box::search_inputs(&history).unwrap() {
            for _ in 0..rng.below(3) {
                mutate_call(&mut rng, &mut calls);
            }
            let result = search(&model, &calls, u64::MAX);
            let is_linearizable = brute_force::is_linearizable(&model, &calls);
            let has_found_order = result.verdict == Verdict::Linearizable;
            assert_eq!(has_found_order, is_linearizable, "round {round}: {calls:#?}");
            if has_found_order {
                assert_valid_order(&model, &calls, &result.order);
            }
            linearizable_count += usize::from(is_linearizable);
            search_count += 1;
        }
    }
    assert!(
        search_count / 3 < linearizable_count && linearizable_count < search_count * 19 / 20,
        "one verdict is too rare; linearizable: {linearizable_count}"
    );
}

#[test]
fn search_and_brute_force_agree_on_transactions_over_two_keys() {
    let mut rng = Rng::new(3);
    let mut linearizable_count = 0;
    let rounds = 20_000 * repeat_factor();
    for round in 0..rounds {
        let calls = random_transactions(&mut rng);
        let model = StoreModel { key_count: 2, can_keys_move: false };
        let has_found_order = search(&model, &calls, u64::MAX).verdict == Verdict::Linearizable;
        let is_linearizable = brute_force::is_linearizable(&model, &calls);
        assert_eq!(has_found_order, is_linearizable, "round {round}: {calls:#?}");
        linearizable_count += usize::from(is_linearizable);
    }
    assert!(
        rounds / 20 < linearizable_count && linearizable_count < rounds * 19 / 20,
        "one verdict is too rare; linearizable: {linearizable_count}"
    );
}

/// Changes a random call's begin time, end time, operation or answer. A write of unknown outcome
/// may be removed instead.
fn mutate_call(rng: &mut Rng, calls: &mut Vec<Call<Op>>) {
    let index = rng.below(calls.len());
    let other = calls[rng.below(calls.len())].clone();
    let call = &mut calls[index];
    match rng.below(5) {
        0 => call.begin = call.begin.saturating_sub(rng.below(8) as u64),
        1 => call.end = call.end.map(|end| end + rng.below(8) as u64),
        2 => {
            call.end =
                call.end.map(|end| (call.begin + 1).max(end.saturating_sub(rng.below(8) as u64)))
        }
        3 => call.op = other.op,
        _ => match &mut call.op {
            Op::Get { record: Some(record), revision, .. } => match rng.below(4) {
                0 => record.version += 1,
                1 => record.mod_revision += 1,
                2 => record.value = Value(1 + rng.below(3) as u32),
                _ => *revision += 1,
            },
            Op::Get { record, revision, .. } => {
                let value = Value(rng.below(3) as u32);
                *record = Some(ReadRecord {
                    value,
                    create_revision: *revision,
                    mod_revision: *revision,
                    version: 1,
                });
            }
            Op::Write { reply: Reply::Succeeded { revision, .. }, .. } => *revision += 1,
            Op::Write { reply: Reply::ConditionFailed { mod_revision, .. }, .. } => {
                *mod_revision = Some(None)
            }
            Op::Write { reply: Reply::UnansweredButApplied { revision }, .. } => *revision += 1,
            Op::Write { reply: Reply::Unknown, .. } => {
                calls.remove(index);
                if calls.is_empty() {
                    calls.push(other);
                }
            }
        },
    }
    // A call has an end if and only if it has an answer.
    for call in calls {
        match &call.op {
            Op::Write { reply: Reply::Unknown, .. } => call.end = None,
            _ => call.end = call.end.or(Some(call.begin + 1)),
        }
    }
}

/// Checks that `order` (indexes into `calls`) contains every ended call exactly once, respects
/// real-time order, and explains all answers.
fn assert_valid_order(model: &StoreModel, calls: &[Call<Op>], order: &[usize]) {
    use sim_tests::internal::kv::linearizability::Model;
    let mut states = vec![model.initial()];
    for (position, &call_index) in order.iter().enumerate() {
        assert!(!order[..position].contains(&call_index), "a call appears twice in the order");
        let mut next_states = Vec::new();
        states.iter().for_each(|state| model.step(state, &calls[call_index].op, &mut next_states));
        states = next_states;
        assert!(!states.is_empty(), "the order does not explain an answer");
        for &later in &order[position + 1..] {
            let respects_real_time =
                calls[later].end.is_none_or(|end| calls[call_index].begin <= end);
            assert!(respects_real_time, "the order contradicts real time");
        }
    }
    let is_ordered_if_ended =
        |call_index: usize| calls[call_index].end.is_none() || order.contains(&call_index);
    assert!((0..calls.len()).all(is_ordered_if_ended), "an ended call is missing from the order");
}

/// A few transactions over two keys, with random answers. Only some of these histories are
/// linearizable.
fn random_transactions(rng: &mut Rng) -> Vec<Call<Op>> {
    let mut calls = Vec::new();
    let mut time = 0;
    let mut revision = 0;
    for _ in 0..2 + rng.below(4) {
        let random_steps = |rng: &mut Rng, count: usize| -> Vec<Step> {
            let random_step = |rng: &mut Rng| match rng.below(3) {
                0 if rng.one_in(4) => Step::Delete(vec![0, 1]),
                0 => Step::Delete(vec![rng.below(2)]),
                1 if rng.one_in(3) => Step::Get(rng.below(2)),
                _ => Step::Put { key: rng.below(2), value: Value(rng.below(3) as u32) },
            };
            (0..count).map(|_| random_step(rng)).collect()
        };
        let random_results = |rng: &mut Rng, steps: &[Step]| -> Vec<OperationResult> {
            let result = |step: &Step| match step {
                Step::Put { .. } => {
                    let version = 1 + rng.below(2) as u64;
                    OperationResult::Put { created: version == 1, version }
                }
                Step::Get(_) => OperationResult::Got(None),
                Step::Delete(_) => OperationResult::Deleted(rng.below(2) as u64),
            };
            steps.iter().map(result).collect()
        };
        let predicate = match rng.below(4) {
            0 => Predicate::Exists,
            1 => Predicate::Absent,
            2 => Predicate::RevisionAmong(vec![1, 2]),
            _ => Predicate::RevisionNotAmong(vec![1, revision]),
        };
        let compare_count = rng.below(2);
        let compares =
            [Compare { key: rng.below(2), predicate }].into_iter().take(compare_count).collect();
        let (then_count, otherwise_count) = (1 + rng.below(2), rng.below(2));
        let (then, otherwise) = (random_steps(rng, then_count), random_steps(rng, otherwise_count));
        revision += rng.below(2) as u64;
        let op = match rng.below(6) {
            0 => Op::Write { compares, then, otherwise, reply: Reply::Unknown },
            1 => Op::Get { key: rng.below(2), record: None, revision },
            2 => {
                let read_record = ReadRecord {
                    value: Value(1),
                    create_revision: 1,
                    mod_revision: revision,
                    version: 1,
                };
                Op::Get { key: rng.below(2), record: Some(read_record), revision }
            }
            3 => {
                let results = random_results(rng, &otherwise);
                let mod_revision = rng.one_in(3).then(|| rng.one_in(2).then_some(revision));
                let reply = Reply::ConditionFailed { mod_revision, revision, results };
                Op::Write { compares, then, otherwise, reply }
            }
            _ => {
                let results = random_results(rng, &then);
                Op::Write {
                    compares,
                    then,
                    otherwise,
                    reply: Reply::Succeeded { revision, results },
                }
            }
        };
        time += rng.below(3) as u64;
        let is_unknown = matches!(op, Op::Write { reply: Reply::Unknown, .. });
        let end = (!is_unknown).then_some(time + 1 + rng.below(4) as u64);
        calls.push(Call { op, begin: time, end, order_hint: rng.below(4) as u64 });
    }
    calls
}

#[test]
fn a_search_that_reaches_its_limit_does_not_pass() {
    let shape = HistoryShape { operations: 50, clients: 6, ..SMALL_SHAPE };
    let history = linearizable_history(&mut Rng::new(4), shape);
    assert_eq!(black_box::check(&history, &[], black_box::STEPS_MAX).err(), None);
    let inconsistency = black_box::check(&history, &[], 3).expect_err("three steps are too few");
    assert!(inconsistency.what.contains("the search gave up after 3 steps"), "{inconsistency}");
}

// --- One wrong answer in a correct history ---

#[test]
fn one_changed_read_is_caught_or_still_linearizable() {
    let mut rng = Rng::new(5);
    let (mut changed_count, mut still_linearizable_count) = (0, 0);
    let rounds = 10_000 * repeat_factor();
    while changed_count < rounds {
        let operations = 4 + rng.below(8);
        let keys = 1 + rng.below(2);
        let history =
            linearizable_history(&mut rng, HistoryShape { operations, keys, ..SMALL_SHAPE });
        let Some((id, ending)) = corrupt_random_read(&mut rng, &history) else { continue };
        let history = history.with_ending(id, ending);
        changed_count += 1;

        let error = white_box::check(&history).expect_err("A knows the state of the store");
        assert_eq!(error.operations, [id], "{}", error.explain(&history));
        if black_box::check(&history, &[], black_box::STEPS_MAX).is_ok() {
            let searches = black_box::search_inputs(&history).unwrap();
            let is_linearizable =
                |it: &SearchInput| brute_force::is_linearizable(&it.model, &it.calls);
            assert!(searches.iter().all(is_linearizable), "{:#?}", history.operations());
            still_linearizable_count += 1;
        }
    }
    assert!(
        (1..changed_count / 4).contains(&still_linearizable_count),
        "B missed {still_linearizable_count} of {changed_count} changes; some, but fewer than a quarter, were expected"
    );
}

/// Even in long histories, checker B finds most wrong answers before its search runs out of steps.
#[test]
fn most_wrong_answers_in_long_histories_are_caught() {
    let mut rng = Rng::new(6);
    let (mut changed_count, mut caught_count) = (0, 0);
    while changed_count < 60 * repeat_factor() {
        let shape = HistoryShape {
            operations: 3_000,
            clients: 10,
            keys: 10,
            operations_per_lost_answer: 30,
            operations_per_refusal: 30,
            operations_per_list_or_stale_read: 20,
            reads_per_transaction: None,
        };
        let history = linearizable_history(&mut rng, shape);
        let Some((id, ending)) = corrupt_random_read(&mut rng, &history) else { continue };
        let history = history.with_ending(id, ending);
        changed_count += 1;
        if let Err(inconsistency) = black_box::check(&history, &[], black_box::STEPS_MAX) {
            caught_count += usize::from(!inconsistency.what.contains("the search gave up"));
        }
    }
    assert!(
        changed_count * 3 / 4 < caught_count,
        "only {caught_count} of {changed_count} were caught"
    );
}

/// Picks a linearizable read from the history, and returns its id with an altered answer.
fn corrupt_random_read(rng: &mut Rng, history: &History) -> Option<(OpId, Ending)> {
    let reads: Vec<(OpId, &Bytes, &Answer, LogIndex)> = history
        .operations()
        .iter()
        .filter(|it| it.is_linearizable())
        .filter_map(|it| match (&it.request, it.answer_and_index()) {
            (Request::Get { key, .. }, Some((answer, at))) => Some((it.id, key, answer, at)),
            _ => None,
        })
        .collect();
    if reads.is_empty() {
        return None;
    }
    let (id, key, old_answer, at) = reads[rng.below(reads.len())];
    let Answer::Got { record, revision } = old_answer else { unreachable!("a get") };
    let (mut record, mut revision) = (record.clone(), *revision);
    let (_, other_key, other_answer, _) = reads[rng.below(reads.len())];
    let Answer::Got { record: other_record, revision: other_revision } = other_answer else {
        unreachable!("a get")
    };
    match (rng.below(6), &mut record) {
        (0, Some(record)) => record.value = Bytes::from_static(b"nobody wrote this"),
        (1, Some(record)) => record.version += 1,
        (2, _) => revision += 1,
        (3, _) => record = None,
        (4, _) if key == other_key => record = other_record.clone(),
        (_, _) if key == other_key => {
            (record, revision) = (other_record.clone(), *other_revision);
        }
        _ => return None,
    }
    let answer = Answer::Got { record, revision };
    (answer != *old_answer).then_some((id, Ending::Answered { answer, at }))
}

// --- Each rule broken separately ---

/// Builds a history. Operations do not overlap, except those that a test begins with `begin`.
#[derive(Default)]
struct HistoryWriter {
    history: History,
}

impl HistoryWriter {
    fn begin(&mut self, request: Request) -> OpId {
        self.history.begin(Time(1), 0, request)
    }

    fn answer(&mut self, id: OpId, answer: Answer, log_index: u64) {
        self.history.end(Time(1), id, Ending::Answered { answer, at: Index(log_index).into() });
    }

    fn fail(&mut self, id: OpId, outcome: Outcome) {
        self.history.end(Time(1), id, Ending::Failed { outcome: Some(outcome) });
    }

    /// Records that the command of `request` was applied at log index `log_index`.
    fn record_applied(&mut self, log_index: u64, request: &Request) {
        let command = Command::encode_request(request).unwrap();
        self.history.record_applied(Time(1), Index(log_index).into(), Term(1), &command);
    }

    /// Adds a put that takes effect at log index `log_index`. The revision in its answer is one
    /// higher than that index, because an empty store has revision 1.
    fn put(&mut self, value: &'static str, log_index: u64, version: u64) -> OpId {
        let id = self.begin(put(value));
        self.record_applied(log_index, &put(value));
        self.answer(
            id,
            Answer::Put { revision: log_index + 1, created: version == 1, version },
            log_index,
        );
        id
    }

    /// Adds a read that is answered immediately with `record`, as of log index `log_index`.
    fn read(&mut self, record: Option<Record>, log_index: u64) -> OpId {
        let id = self.begin(get());
        self.answer(id, Answer::Got { record, revision: log_index + 1 }, log_index);
        id
    }

    /// Checks that all checkers accept the history.
    fn assert_passes(&self) {
        let explain_all = |inconsistencies: Vec<sim_tests::internal::kv::Inconsistency>| {
            let texts = inconsistencies.iter().map(|it| it.explain(&self.history));
            texts.collect::<Vec<_>>().join("\n")
        };
        check_all(&self.history).map_err(explain_all).unwrap();
    }

    /// Asserts that checker A reports an error containing `expected_text`, and that B reports an
    /// error too.
    fn assert_both_checkers_reject(&self, expected_text: &str) {
        self.assert_white_box_rejects(expected_text);
        let result = black_box::check(&self.history, &[], black_box::STEPS_MAX);
        assert_rejected(result, "no order explains the answers");
    }

    /// Asserts that checker A reports an error containing `expected_text`, and that B reports none.
    fn assert_only_white_box_rejects(&self, expected_text: &str) {
        self.assert_white_box_rejects(expected_text);
        black_box::check(&self.history, &[], black_box::STEPS_MAX).expect("B accepts the history");
    }

    fn assert_white_box_rejects(&self, expected_text: &str) {
        assert_rejected(white_box::check(&self.history), expected_text);
    }
}

#[track_caller]
fn assert_rejected<T>(
    result: Result<T, sim_tests::internal::kv::Inconsistency>,
    expected_text: &str,
) {
    let Err(inconsistency) = result else { panic!("no error, but {expected_text:?} was expected") };
    assert!(
        inconsistency.what.contains(expected_text),
        "{inconsistency}, but {expected_text:?} was expected"
    );
}

fn key() -> Bytes {
    Bytes::from_static(b"k")
}

fn get() -> Request {
    Request::Get { key: key(), revision: None, level: ReadLevel::Linearizable }
}

fn put(value: &'static str) -> Request {
    Request::Put { key: key(), value: Bytes::from(value), condition: Condition::default() }
}

fn put_if(value: &'static str, revision: u64) -> Request {
    let condition = Condition {
        if_match: Some(RevisionMatch::Revisions(vec![revision])),
        ..Condition::default()
    };
    Request::Put { key: key(), value: Bytes::from(value), condition }
}

fn record(value: &'static str, mod_revision: u64, version: u64) -> Option<Record> {
    let value = Bytes::from(value);
    Some(Record { value, create_revision: 2, mod_revision, version, lease: 0 })
}

#[test]
fn reads_that_follow_the_writes_pass() {
    let mut writer = HistoryWriter::default();
    writer.read(None, 0);
    writer.put("a", 1, 1);
    writer.read(record("a", 2, 1), 1);
    writer.put("b", 2, 2);
    writer.read(record("b", 3, 2), 2);
    writer.assert_passes();
}

#[test]
fn a_stale_read_is_caught() {
    let mut writer = HistoryWriter::default();
    writer.put("a", 1, 1);
    writer.put("b", 2, 2);
    writer.read(record("a", 2, 1), 1);
    writer.assert_both_checkers_reject(
        "took effect at entry 1, but entry 2 was already answered before it began",
    );
    let read = writer.history.operations().last().unwrap();
    assert_rejected(white_box::check_order(read), "entry 2 was already answered");
}

#[test]
fn a_read_older_than_another_read_is_caught() {
    let mut writer = HistoryWriter::default();
    writer.put("a", 1, 1);
    let pending_put = writer.begin(put("b"));
    writer.record_applied(2, &put("b"));
    writer.read(record("b", 3, 2), 2);
    writer.read(record("a", 2, 1), 1);
    writer.fail(pending_put, Outcome::Unknown);
    writer.assert_both_checkers_reject(
        "took effect at entry 1, but entry 2 was already answered before it began",
    );
}

#[test]
fn a_stale_level_read_may_return_any_older_state() {
    let stale =
        || Request::Get { key: key(), revision: None, level: ReadLevel::Stale { max_stale: None } };
    let mut writer = HistoryWriter::default();
    writer.put("a", 1, 1);
    writer.put("b", 2, 2);
    let id = writer.begin(stale());
    writer.answer(id, Answer::Got { record: record("a", 2, 1), revision: 2 }, 1);
    writer.read(record("b", 3, 2), 2);
    writer.assert_passes();
    let id = writer.begin(stale());
    writer.answer(id, Answer::Got { record: record("b", 3, 2), revision: 2 }, 1);
    writer.assert_only_white_box_rejects("the state after 1 gives");
}

#[test]
fn a_lost_update_is_caught() {
    let mut writer = HistoryWriter::default();
    writer.put("a", 1, 1);
    // Two compare-and-swaps from the same revision, both answered as successful.
    for (value, log_index) in [("b", 2), ("c", 3)] {
        let id = writer.begin(put_if(value, 2));
        writer.record_applied(log_index, &put_if(value, 2));
        writer.answer(
            id,
            Answer::Put { revision: log_index + 1, created: false, version: log_index },
            log_index,
        );
    }
    writer.assert_both_checkers_reject("entry 3 gives ConditionFailed");
}

#[test]
fn a_condition_that_failed_although_it_held_is_caught() {
    let mut writer = HistoryWriter::default();
    writer.put("a", 1, 1);
    let id = writer.begin(put_if("b", 2));
    writer.record_applied(2, &put_if("b", 2));
    writer.answer(id, Answer::ConditionFailed { current: Some(2), revision: 2 }, 2);
    writer.assert_both_checkers_reject("entry 2 gives Put");
}

#[test]
fn a_lost_write_is_caught() {
    let mut writer = HistoryWriter::default();
    let id = writer.begin(put("a"));
    writer.answer(id, Answer::Put { revision: 2, created: true, version: 1 }, 1);
    writer.assert_only_white_box_rejects("entry 1, which was never applied");
    writer.read(None, 1);
    writer.assert_both_checkers_reject("the state after 1 gives");
}

#[test]
fn a_write_carried_out_twice_is_caught() {
    let mut writer = HistoryWriter::default();
    writer.put("a", 1, 1);
    writer.record_applied(2, &put("a"));
    writer.read(record("a", 3, 2), 2);
    writer.assert_both_checkers_reject("entry 2 belongs to no operation that may take effect");
    // A write of unknown outcome may also be carried out only once.
    let mut writer = HistoryWriter::default();
    let id = writer.begin(put("a"));
    writer.fail(id, Outcome::Unknown);
    writer.record_applied(1, &put("a"));
    writer.read(record("a", 2, 1), 1);
    writer.assert_passes();
    writer.record_applied(2, &put("a"));
    writer.read(record("a", 3, 2), 2);
    writer.assert_both_checkers_reject("entry 2 belongs to no operation that may take effect");
}

#[test]
fn a_refused_write_that_was_carried_out_is_caught() {
    let mut writer = HistoryWriter::default();
    let id = writer.begin(put("a"));
    writer.fail(id, Outcome::NotApplied);
    writer.record_applied(1, &put("a"));
    writer.assert_only_white_box_rejects("entry 1 belongs to no operation that may take effect");
    assert_eq!(values::check(&writer.history), Ok(()));
    writer.read(record("a", 2, 1), 1);
    writer.assert_both_checkers_reject("entry 1 belongs to no operation that may take effect");
    assert!(values::check(&writer.history).is_err(), "no put can have written the value");
}

#[test]
fn a_write_of_unknown_outcome_may_come_late_or_never() {
    let mut writer = HistoryWriter::default();
    let (never, late) = (writer.begin(put("never")), writer.begin(put("late")));
    writer.fail(never, Outcome::Unknown);
    writer.fail(late, Outcome::Unknown);
    writer.put("a", 1, 1);
    writer.read(record("a", 2, 1), 1);
    writer.record_applied(2, &put("late"));
    writer.read(record("late", 3, 2), 2);
    writer.assert_passes();
    // Once the late write has taken effect, a read must not return the older value.
    writer.read(record("a", 2, 1), 2);
    writer.assert_both_checkers_reject("the state after 2 gives");
}

#[test]
fn a_read_of_a_value_not_yet_written_is_caught() {
    let mut writer = HistoryWriter::default();
    writer.read(record("a", 2, 1), 1);
    writer.put("a", 1, 1);
    writer.assert_both_checkers_reject(
        "took effect at entry 1, but entry 1 was already answered before it began",
    );
    assert!(values::check(&writer.history).is_err(), "the value was not written yet");

    let mut writer = HistoryWriter::default();
    writer.record_applied(1, &put("a"));
    let id = writer.begin(put("a"));
    writer.answer(id, Answer::Put { revision: 2, created: true, version: 1 }, 1);
    writer.assert_only_white_box_rejects("entry 1 was applied before it was requested");
}

#[test]
fn an_entry_without_exactly_one_matching_operation_is_caught() {
    let mut writer = HistoryWriter::default();
    let other_put = writer.begin(put("a"));
    writer.put("a", 1, 1);
    writer.answer(other_put, Answer::Put { revision: 2, created: true, version: 1 }, 1);
    writer.assert_both_checkers_reject("two operations were answered with entry 1");

    let mut writer = HistoryWriter::default();
    let id = writer.begin(put("a"));
    writer.record_applied(1, &put("b"));
    writer.answer(id, Answer::Put { revision: 2, created: true, version: 1 }, 1);
    writer.assert_only_white_box_rejects("entry 1 is in this operation's answer, but holds");

    let mut writer = HistoryWriter::default();
    writer.history.record_applied(Time(1), Index(1).into(), Term(1), &Bytes::from_static(b"?"));
    writer.assert_only_white_box_rejects("entry 1 is not a valid command");

    let mut writer = HistoryWriter::default();
    writer.history.record_applied(Time(1), Index(1).into(), Term(1), &Command::default().encode());
    writer.assert_only_white_box_rejects("entry 1 belongs to no operation");
}

#[test]
fn a_revision_that_goes_back_is_caught() {
    let mut writer = HistoryWriter::default();
    writer.put("a", 1, 1);
    let id = writer.begin(put("b"));
    writer.record_applied(2, &put("b"));
    writer.answer(id, Answer::Put { revision: 2, created: false, version: 2 }, 2);
    writer.assert_both_checkers_reject(
        "revision 2, but revision 2 was already answered before it began",
    );
}

#[test]
fn a_delete_with_a_wrong_count_is_caught() {
    let delete = || Request::Delete { key: key(), condition: Condition::default() };
    for (deleted, revision, is_correct) in [(1, 3, true), (0, 2, false), (2, 3, false)] {
        let mut writer = HistoryWriter::default();
        writer.put("a", 1, 1);
        let id = writer.begin(delete());
        writer.record_applied(2, &delete());
        writer.answer(id, Answer::Deleted { deleted, revision }, 2);
        if is_correct {
            writer.assert_passes();
        } else {
            writer.assert_both_checkers_reject("entry 2 gives Deleted");
        }
    }
}

#[test]
fn a_wrong_list_is_caught() {
    let query = || ListQuery { limit: 10, ..ListQuery::default() };
    let list = || Request::List { query: query(), revision: None, level: ReadLevel::Linearizable };
    let page = |items: Vec<(Bytes, Record)>| {
        let count = items.len() as u64;
        Answer::Listed(ListResult { items, count, revision: 2, ..ListResult::default() })
    };
    for (items, expected_error) in [
        (vec![(key(), record("a", 2, 1).unwrap())], None),
        (vec![], Some("the state after 1 gives")),
        (vec![(key(), record("b", 2, 1).unwrap())], Some("the state after 1 gives")),
    ] {
        let mut writer = HistoryWriter::default();
        writer.put("a", 1, 1);
        let id = writer.begin(list());
        writer.answer(id, page(items), 1);
        match expected_error {
            None => writer.assert_passes(),
            Some(expected_text) => writer.assert_only_white_box_rejects(expected_text),
        }
    }
    // `values` also checks lists.
    let mut writer = HistoryWriter::default();
    let id = writer.begin(list());
    writer.answer(id, page(vec![(key(), record("b", 2, 1).unwrap())]), 1);
    assert!(values::check(&writer.history).is_err(), "nobody wrote the value");
}

#[test]
fn an_answer_to_another_kind_of_request_is_caught() {
    for (request, answer) in [
        (get(), Answer::Deleted { deleted: 0, revision: 1 }),
        (put("a"), Answer::Got { record: None, revision: 1 }),
        (put("a"), Answer::Deleted { deleted: 0, revision: 1 }),
    ] {
        let mut writer = HistoryWriter::default();
        let id = writer.begin(request.clone());
        if request.is_write() {
            writer.record_applied(1, &request);
        }
        writer.answer(id, answer, 1);
        writer.assert_white_box_rejects("1 gives");
        let inconsistency =
            black_box::check(&writer.history, &[], black_box::STEPS_MAX).unwrap_err();
        assert_eq!(inconsistency.what, "the answer is for another kind of request");
    }
}

#[test]
fn an_inconsistency_lists_the_operations_involved() {
    let mut writer = HistoryWriter::default();
    writer.put("a", 1, 1);
    writer.read(None, 1);
    let inconsistencies = check_all(&writer.history).unwrap_err();
    assert_eq!(inconsistencies.len(), 2, "A and B");
    assert_eq!(
        inconsistencies[1].explain(&writer.history),
        "B (black box): key b\"k\": no order explains the answers; the longest partial order has \
         1 of 2 operations, and none of these can come next\n  \
         op1 client 0 [1..1] get b\"k\" -> Got { record: None, revision: 2 } at 1"
    );
}

#[test]
fn a_retried_write_that_takes_effect_twice_is_caught() {
    let request = put("a").with_idempotency_key(Some(Bytes::from_static(b"r")));
    let history_with_answer_revision = |revision| {
        let mut writer = HistoryWriter::default();
        let id = writer.begin(request.clone());
        writer.record_applied(1, &request);
        writer.record_applied(2, &request);
        writer.answer(
            id,
            Answer::Put { revision, created: revision == 2, version: revision - 1 },
            2,
        );
        writer
    };
    history_with_answer_revision(2).assert_passes();
    history_with_answer_revision(3).assert_white_box_rejects("entry 2 gives Put { revision: 2,");
}

#[test]
fn a_lease_that_ends_too_early_is_caught() {
    let history_with_lease_end = |end_ms: u64, end_term: u64| {
        let ms = |millis: u64| Time(millis * 1_000_000);
        let lease = |action| Request::Lease { action, key: None, idempotency_key: None };
        let mut writer = HistoryWriter::default();
        let record_lease_command =
            |history: &mut History, log_index: u64, time, command: LeaseCommand| {
                history.record_applied(time, Index(log_index).into(), Term(1), &command.encode());
            };
        let grant = writer.begin(lease(LeaseAction::Grant { id: 7, ttl_ms: 1000 }));
        record_lease_command(
            &mut writer.history,
            1,
            ms(0),
            LeaseCommand::Grant { id: 7, ttl_ms: 1000, key: Bytes::new() },
        );
        writer.answer(grant, Answer::LeaseGranted { id: 7, ttl_ms: 1000 }, 1);
        let renew =
            writer.history.begin(ms(500), 0, lease(LeaseAction::Renew { id: 7, with_keys: true }));
        let info =
            LeaseInfo { id: 7, ttl_ms: 1000, left_ms: Some(1000), keys: vec![], key_count: 0 };
        writer.answer(renew, Answer::Lease(info), 1);
        let end = LeaseCommand::End { term: Term(end_term), lease_numbers: vec![1] };
        record_lease_command(&mut writer.history, 2, ms(end_ms), end);
        writer
    };
    history_with_lease_end(1450, 1).assert_passes();
    history_with_lease_end(1350, 1).assert_only_white_box_rejects("entry 2 ended lease 7");
    // An `End` command from another term has no effect, so the lease does not end early.
    history_with_lease_end(1350, 2).assert_passes();
}

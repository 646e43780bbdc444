//! Tests of `Call`, the state machine that serves one client request. Each test gives a call a
//! sequence of inputs and checks the steps it returns. Times are in milliseconds. Unless a test
//! says otherwise, the deadline is at 5000. This node is n1.

use std::time::Duration;

use proptest::prelude::*;
use raft_core::consensus::event::{ProposalRefusal, ReadRefusal};
use raft_core::proposals::{self, UnknownCause};
use raft_core::state_machine::{Malformed, StateMachine};
use raft_core::types::{Index, LogPosition, NodeId, Term, Time};

use super::*;
use crate::call::{Call, Forwarded, Input, Limits, Phase, Step, View};
use crate::request::{Answer, Failure, LeaseAction, Outcome, ReadLevel, Reason, Record};
use crate::store::LeaseCommand;
use crate::store::command::{Keys, Operation, Refusal};
use crate::store::shared::SharedStore;

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);

pub(super) fn ms(millis: u64) -> Time {
    Time::default() + Duration::from_millis(millis)
}

fn view_with_leader(leader: Option<NodeId>) -> View<'static> {
    View {
        me: ME,
        leader,
        leader_term: None,
        last_leader_contact: None,
        phase: Phase::Serving,
        ownership: None,
    }
}

fn view_in(phase: Phase) -> View<'static> {
    View { phase, ..view_with_leader(Some(ME)) }
}

fn get(level: ReadLevel) -> Request {
    Request::Get { key: bytes("k"), revision: None, level }
}

fn stale_get(max_stale: Option<u64>) -> Request {
    get(ReadLevel::Stale { max_stale: max_stale.map(Duration::from_millis) })
}

fn call(request: Request) -> Call {
    Call::new(request, ms(5000), 0, Limits::default())
}

fn propose(request: &Request) -> Step {
    Step::Propose(encoded(request))
}

fn forward(to: NodeId) -> Step {
    Step::Forward { to, hops: 1 }
}

fn wait_until(millis: u64) -> Step {
    Step::WaitToRetry { until: ms(millis) }
}

fn failed(reason: Reason, outcome: Outcome) -> Step {
    Step::Answer(Err(Failure { reason, outcome: Some(outcome) }))
}

fn read_failed(reason: Reason) -> Step {
    Step::Answer(Err(Failure { reason, outcome: None }))
}

pub(super) fn applied(reply: Reply) -> Input {
    let at = LogPosition::new(Index(7), Term(2));
    Input::Proposed(proposals::Outcome::Applied { at, reply })
}

fn refused(refusal: ProposalRefusal) -> Input {
    Input::Proposed(proposals::Outcome::Refused(refusal))
}

fn not_leader(leader: Option<NodeId>) -> Input {
    refused(ProposalRefusal::NotLeader { leader })
}

fn unknown(cause: UnknownCause) -> Input {
    Input::Proposed(proposals::Outcome::Unknown(cause))
}

const NOT_APPLIED: Input = Input::Proposed(proposals::Outcome::NotApplied);

fn forwarded_failure(reason: Reason, outcome: Option<Outcome>) -> Input {
    Input::Forwarded(Forwarded::Answered(Err(Failure { reason, outcome })))
}

fn reply_to_put() -> Reply {
    succeeded(4, vec![OperationResult::Put { created: true, version: 1 }])
}

fn answer_to_put() -> Answer {
    Answer::Put { revision: 4, created: true, version: 1 }
}

/// Wraps a call, so that a test can check each step that the call returns.
struct Run(Call);

impl Run {
    /// Gives `input` to the call at time `now`, with `leader` as the known leader, and checks the
    /// step that the call returns.
    #[track_caller]
    fn step(&mut self, now: u64, leader: Option<NodeId>, input: Input, expected: Step) {
        let step = self.0.step(ms(now), &view_with_leader(leader), input.clone());
        assert_eq!(step, expected, "at {now} ms after {input:?}");
    }
}

#[test]
fn a_leader_proposes_and_answers_with_what_was_applied() {
    let request = put("k", "v");
    let check = |request: &Request, reply, answer| {
        let mut run = Run(call(request.clone()));
        run.step(0, Some(ME), Input::Begin, propose(request));
        run.step(5, Some(ME), applied(reply), Step::Answer(answer));
    };
    check(&request, reply_to_put(), Ok(answer_to_put()));

    let record =
        Record { value: bytes("v"), create_revision: 1, mod_revision: 3, version: 2, lease: 0 };
    let failed = failed_compare(9, vec![OperationResult::Got(Some(record))]);
    let answer = Answer::ConditionFailed { current: Some(3), revision: 9 };
    check(&request, failed, Ok(answer));

    let malformed = Reply::Malformed(Malformed::new("no"));
    let reason = Reason::Invalid { why: "no".into() };
    let failure = Failure { reason, outcome: Some(Outcome::NotApplied) };
    check(&request, malformed, Err(failure));

    let reply = succeeded(4, vec![OperationResult::Deleted { deleted: 1 }]);
    // If a put gets the reply of a delete, that reply must have been saved for another write with
    // the same retry key.
    let failure = Failure { reason: Reason::RetryKeyReused, outcome: Some(Outcome::NotApplied) };
    check(&request, reply.clone(), Err(failure));
    let answer = Ok(Answer::Deleted { deleted: 1, revision: 4 });
    check(&delete("k"), reply, answer);
}

/// The outcome is `NotApplied` if the command never reached the log, and `Unknown` if it may have.
#[test]
fn each_result_of_a_proposal_has_its_true_outcome() {
    use Outcome::{NotApplied, Unknown};
    let too_large = ProposalRefusal::TooLarge { bytes: 9, bytes_max: 8 };
    let table = [
        (refused(ProposalRefusal::Busy), Reason::Busy, NotApplied),
        (refused(ProposalRefusal::NoSpace), Reason::NoSpace, NotApplied),
        (refused(ProposalRefusal::Deadline), Reason::Deadline, NotApplied),
        (refused(ProposalRefusal::Stopped), Reason::ShuttingDown, NotApplied),
        (refused(too_large), Reason::TooLarge { bytes_max: 8 }, NotApplied),
        (unknown(UnknownCause::Deadline), Reason::Deadline, Unknown),
        (unknown(UnknownCause::CoveredBySnapshot), Reason::LeaderLost, Unknown),
        (unknown(UnknownCause::Stopped), Reason::ShuttingDown, Unknown),
        (unknown(UnknownCause::Failed), Reason::ShuttingDown, Unknown),
        (Input::DeadlinePassed, Reason::Deadline, Unknown),
    ];
    let request = put("k", "v");
    for (input, reason, outcome) in table {
        let mut run = Run(call(request.clone()));
        run.step(0, Some(ME), Input::Begin, propose(&request));
        run.step(9, Some(ME), input, failed(reason, outcome));
    }
}

/// The outcome that the leader reports is passed on. If the leader reports none, the outcome is
/// `Unknown`.
#[test]
fn each_result_of_a_forwarded_write_has_its_true_outcome() {
    use Outcome::{NotApplied, Unknown};
    let mismatch =
        Reason::Invalid { why: "the answer of the other node does not match the request".into() };
    let wrong_answer = Answer::Deleted { deleted: 1, revision: 4 };
    let table = [
        (Input::Forwarded(Forwarded::Broken), Reason::LeaderLost, Unknown),
        (Input::DeadlinePassed, Reason::Deadline, Unknown),
        (forwarded_failure(Reason::Busy, Some(NotApplied)), Reason::Busy, NotApplied),
        (forwarded_failure(Reason::NoLeader, Some(NotApplied)), Reason::NoLeader, NotApplied),
        (forwarded_failure(Reason::LeaderLost, Some(Unknown)), Reason::LeaderLost, Unknown),
        (forwarded_failure(Reason::ShuttingDown, Some(Unknown)), Reason::ShuttingDown, Unknown),
        (forwarded_failure(Reason::Busy, None), Reason::Busy, Unknown),
        (forwarded_failure(Reason::ShuttingDown, None), Reason::ShuttingDown, Unknown),
        (Input::Forwarded(Forwarded::Answered(Ok(wrong_answer))), mismatch, Unknown),
    ];
    for (input, reason, outcome) in table {
        let mut run = Run(call(put("k", "v")));
        run.step(0, Some(OTHER), Input::Begin, forward(OTHER));
        run.step(9, Some(OTHER), input, failed(reason, outcome));
    }
    let done = Input::Forwarded(Forwarded::Answered(Ok(answer_to_put())));
    let mut run = Run(call(put("k", "v")));
    run.step(0, Some(OTHER), Input::Begin, forward(OTHER));
    run.step(9, Some(OTHER), done, Step::Answer(Ok(answer_to_put())));
    // The leader did not answer before the deadline, so the reason is `Deadline`, not `LeaderLost`.
    let mut run = Run(call(put("k", "v")));
    run.step(0, Some(OTHER), Input::Begin, forward(OTHER));
    let no_answer = Input::Forwarded(Forwarded::Broken);
    run.step(5000, Some(OTHER), no_answer, failed(Reason::Deadline, Unknown));
}

/// If the outcome of a write is unknown, the call ends. The write must not be sent again.
#[test]
fn a_write_with_unknown_outcome_is_never_sent_again() {
    let unknown_results = [
        (ME, unknown(UnknownCause::Deadline)),
        (ME, unknown(UnknownCause::CoveredBySnapshot)),
        (ME, unknown(UnknownCause::Stopped)),
        (ME, unknown(UnknownCause::Failed)),
        (ME, Input::DeadlinePassed),
        (OTHER, Input::Forwarded(Forwarded::Broken)),
        (OTHER, Input::DeadlinePassed),
        (OTHER, forwarded_failure(Reason::ShuttingDown, Some(Outcome::Unknown))),
        (OTHER, forwarded_failure(Reason::TooManyHops, None)),
    ];
    for (leader, input) in unknown_results {
        let mut call = call(put("k", "v"));
        call.step(ms(0), &view_with_leader(Some(leader)), Input::Begin);
        let step = call.step(ms(1), &view_with_leader(Some(leader)), input.clone());
        let Step::Answer(Err(failure)) = step else {
            panic!("after {input:?} the call continued with {step:?}")
        };
        assert_eq!(failure.outcome, Some(Outcome::Unknown), "{input:?}");
    }
}

#[test]
fn without_a_leader_a_request_waits_two_seconds() {
    for (request, end) in [
        (put("k", "v"), failed(Reason::NoLeader, Outcome::NotApplied)),
        (get(ReadLevel::Linearizable), read_failed(Reason::NoLeader)),
    ] {
        let mut run = Run(call(request));
        run.step(100, None, Input::Begin, wait_until(2100));
        // There is still no leader. The wait continues and does not start again.
        run.step(900, None, Input::Waited, wait_until(2100));
        run.step(2100, None, Input::Waited, end);
    }
}

#[test]
fn a_request_waits_no_longer_than_its_deadline() {
    let mut run = Run(Call::new(put("k", "v"), ms(300), 0, Limits::default()));
    run.step(100, None, Input::Begin, wait_until(300));
    run.step(300, Some(ME), Input::Waited, failed(Reason::NoLeader, Outcome::NotApplied));
    let end = failed(Reason::Deadline, Outcome::NotApplied);
    let mut run = Run(Call::new(put("k", "v"), ms(300), 0, Limits::default()));
    run.step(300, Some(ME), Input::Begin, end);
    let mut run = Run(Call::new(get(ReadLevel::Linearizable), ms(300), 0, Limits::default()));
    run.step(100, None, Input::Begin, wait_until(300));
    run.step(300, None, Input::DeadlinePassed, read_failed(Reason::NoLeader));
}

#[test]
fn a_new_leader_ends_the_wait() {
    let request = put("k", "v");
    let mut run = Run(call(request.clone()));
    run.step(0, None, Input::Begin, wait_until(2000));
    run.step(50, Some(OTHER), Input::Waited, forward(OTHER));
    // Nothing was sent, so the write may go to another node. The known leader may be outdated, so
    // the call checks again soon.
    run.step(60, Some(OTHER), Input::Forwarded(Forwarded::NothingSent), wait_until(80));
    run.step(80, Some(ME), Input::Waited, propose(&request));
    run.step(85, Some(ME), applied(reply_to_put()), Step::Answer(Ok(answer_to_put())));
}

/// The call stops retrying if the known leader stays unreachable or keeps refusing.
#[test]
fn retries_end_after_two_seconds() {
    let request = put("k", "v");
    for (leader, step, input) in [
        (OTHER, forward(OTHER), Input::Forwarded(Forwarded::NothingSent)),
        (ME, propose(&request), not_leader(None)),
        (ME, propose(&request), not_leader(Some(ME))),
        (ME, propose(&request), refused(ProposalRefusal::Transferring { to: OTHER })),
    ] {
        let mut run = Run(call(request.clone()));
        run.step(0, Some(leader), Input::Begin, step.clone());
        run.step(10, Some(leader), input.clone(), wait_until(30));
        run.step(30, Some(leader), Input::Waited, step.clone());
        run.step(40, None, input.clone(), wait_until(2010));
        run.step(2009, Some(leader), Input::Waited, step);
        run.step(2010, Some(leader), input, failed(Reason::NoLeader, Outcome::NotApplied));
    }
    let mut read = call(get(ReadLevel::Linearizable));
    let mut now = 0;
    let mut step = read.step(ms(0), &view_with_leader(Some(OTHER)), Input::Begin);
    while step == Step::ReadBarrier {
        let refusal = Err(ReadRefusal::NotLeader { leader: Some(OTHER) });
        step = read.step(ms(now), &view_with_leader(Some(OTHER)), Input::ReadBarrier(refusal));
        if let Step::WaitToRetry { until } = step {
            assert!(ms(now) < until, "the wait must end in the future");
            now = until.0 / 1_000_000;
            step = read.step(until, &view_with_leader(Some(OTHER)), Input::Waited);
        }
    }
    assert_eq!((now, step), (2000, read_failed(Reason::NoLeader)));
}

/// Another entry was committed at the index of the write. So the write was certainly not applied,
/// and it is safe to propose it again.
#[test]
fn a_write_that_was_not_committed_is_proposed_again_before_its_deadline() {
    let request = put("k", "v");
    let mut run = Run(call(request.clone()));
    run.step(0, None, Input::Begin, wait_until(2000));
    run.step(1500, Some(ME), Input::Waited, propose(&request));
    // A leader was known after the first wait, so a new wait of two seconds begins.
    run.step(1900, None, NOT_APPLIED, wait_until(3900));
    run.step(2000, Some(OTHER), Input::Waited, forward(OTHER));
    let end = failed(Reason::LeaderLost, Outcome::Unknown);
    run.step(2010, Some(OTHER), Input::Forwarded(Forwarded::Broken), end);
    let mut run = Run(call(request.clone()));
    run.step(0, Some(ME), Input::Begin, propose(&request));
    run.step(5000, Some(ME), NOT_APPLIED, failed(Reason::LeaderLost, Outcome::NotApplied));
}

#[test]
fn a_write_goes_at_once_to_the_leader_named_by_a_refusal() {
    let request = put("k", "v");
    let mut run = Run(call(request.clone()));
    run.step(0, Some(ME), Input::Begin, propose(&request));
    run.step(1, Some(ME), not_leader(Some(THIRD)), forward(THIRD));
}

#[test]
fn a_request_is_forwarded_three_times_at_most() {
    let mut run = Run(Call::new(put("k", "v"), ms(5000), 2, Limits::default()));
    run.step(0, Some(OTHER), Input::Begin, Step::Forward { to: OTHER, hops: 3 });

    let request = put("k", "v");
    let end = failed(Reason::TooManyHops, Outcome::NotApplied);
    let mut run = Run(Call::new(request.clone(), ms(5000), 3, Limits::default()));
    run.step(0, Some(OTHER), Input::Begin, end.clone());
    let mut run = Run(Call::new(request.clone(), ms(5000), 3, Limits::default()));
    run.step(0, Some(ME), Input::Begin, propose(&request));
    run.step(1, Some(ME), not_leader(Some(THIRD)), end);
}

/// If another node refused the request without applying it, the node that the client contacted
/// retries. Intermediate nodes only pass the refusal back.
#[test]
fn only_the_first_node_retries_after_another_node_refused() {
    let reasons = [Reason::TooManyHops, Reason::ShuttingDown, Reason::Forming, Reason::Restoring];
    for reason in reasons {
        let input = forwarded_failure(reason.clone(), Some(Outcome::NotApplied));
        let mut run = Run(call(put("k", "v")));
        run.step(0, Some(OTHER), Input::Begin, forward(OTHER));
        run.step(5, Some(OTHER), input.clone(), wait_until(25));
        run.step(9, Some(THIRD), Input::Waited, forward(THIRD));
        let second = Call::new(put("k", "v"), ms(5000), 1, Limits::default());
        let mut run = Run(second);
        run.step(0, Some(OTHER), Input::Begin, Step::Forward { to: OTHER, hops: 2 });
        run.step(5, Some(OTHER), input, failed(reason, Outcome::NotApplied));
    }
}

#[test]
fn a_linearizable_read_waits_for_a_barrier_on_any_node_and_may_be_retried() {
    let new_leader = || Input::ReadBarrier(Err(ReadRefusal::NotLeader { leader: Some(THIRD) }));
    let no_leader = || Input::ReadBarrier(Err(ReadRefusal::NotLeader { leader: None }));
    for leader in [ME, OTHER] {
        let mut run = Run(call(get(ReadLevel::Linearizable)));
        run.step(0, Some(leader), Input::Begin, Step::ReadBarrier);
        run.step(5, None, new_leader(), wait_until(2005));
        run.step(50, Some(THIRD), Input::Waited, Step::ReadBarrier);
        run.step(60, Some(THIRD), no_leader(), wait_until(80));
        run.step(80, Some(THIRD), Input::Waited, Step::ReadBarrier);
        run.step(90, Some(THIRD), Input::ReadBarrier(Ok(Index(3))), Step::Read);
    }
}

#[test]
fn a_read_never_carries_an_outcome() {
    let ends = [
        (Input::ReadBarrier(Err(ReadRefusal::Busy)), Reason::Busy),
        (Input::ReadBarrier(Err(ReadRefusal::Deadline)), Reason::Deadline),
        (Input::ReadBarrier(Err(ReadRefusal::Stopped)), Reason::ShuttingDown),
        (Input::DeadlinePassed, Reason::Deadline),
    ];
    for (input, reason) in ends {
        let mut run = Run(call(get(ReadLevel::Linearizable)));
        run.step(0, Some(ME), Input::Begin, Step::ReadBarrier);
        run.step(9, Some(ME), input, read_failed(reason));
    }
}

#[test]
fn a_stale_read_needs_no_other_node_but_respects_its_bound() {
    let contact = |millis: Option<u64>| View {
        last_leader_contact: millis.map(ms),
        ..view_with_leader(None)
    };
    let too_stale = |millis: Option<u64>| {
        read_failed(Reason::TooStale { last_contact: millis.map(Duration::from_millis) })
    };
    let table = [
        (stale_get(None), contact(None), Step::Read),
        (stale_get(None), contact(Some(10)), Step::Read),
        (stale_get(Some(100)), contact(Some(900)), Step::Read),
        (stale_get(Some(100)), contact(Some(899)), too_stale(Some(101))),
        (stale_get(Some(100)), contact(None), too_stale(None)),
        (stale_get(Some(0)), contact(Some(1000)), Step::Read),
    ];
    for (request, view, expected) in table {
        assert_eq!(
            call(request.clone()).step(ms(1000), &view, Input::Begin),
            expected,
            "{request:?}"
        );
    }
}

#[test]
fn a_node_refuses_what_its_phase_does_not_allow() {
    use Outcome::NotApplied;
    let table = [
        (put("k", "v"), Phase::Stopping, failed(Reason::ShuttingDown, NotApplied)),
        (put("k", "v"), Phase::Restoring, propose(&put("k", "v"))),
        (get(ReadLevel::Linearizable), Phase::Stopping, read_failed(Reason::ShuttingDown)),
        // The read barrier (the wait for the read index) ends only after the state is restored.
        (get(ReadLevel::Linearizable), Phase::Restoring, Step::ReadBarrier),
        (stale_get(None), Phase::Restoring, read_failed(Reason::Restoring)),
        (stale_get(None), Phase::Serving, Step::Read),
    ];
    for (request, phase, expected) in table {
        let step = call(request.clone()).step(ms(0), &view_in(phase), Input::Begin);
        assert_eq!(step, expected, "{request:?} while {phase:?}");
    }
}

/// A follower does not forward a request that every leader would refuse.
#[test]
fn an_invalid_or_too_large_request_is_not_forwarded() {
    let limits = Limits { value_bytes_max: 3 };
    let too_large = failed(Reason::TooLarge { bytes_max: 3 }, Outcome::NotApplied);
    let empty = Reason::Invalid { why: "a key must not be empty".into() };
    let long = Reason::Invalid { why: "a key is at most 4096 bytes long".into() };
    let limit = Reason::Invalid { why: "the limit of a list must be between 1 and 10000".into() };
    let list = Request::List {
        query: ListQuery::default(),
        revision: None,
        level: ReadLevel::Linearizable,
    };
    let table = [
        (put("k", "1234"), too_large),
        (put("k", "123"), forward(OTHER)),
        (put("", ""), failed(empty.clone(), Outcome::NotApplied)),
        (delete(&"k".repeat(4097)), failed(long, Outcome::NotApplied)),
        (
            Request::Get { key: Bytes::new(), revision: None, level: ReadLevel::Linearizable },
            read_failed(empty),
        ),
        (list, read_failed(limit)),
    ];
    for (request, expected) in table {
        let mut call = Call::new(request.clone(), ms(5000), 0, limits);
        assert_eq!(
            call.step(ms(0), &view_with_leader(Some(OTHER)), Input::Begin),
            expected,
            "{request:?}"
        );
    }
}

#[test]
fn a_read_is_answered_from_the_store_of_this_node() {
    let mut store = SharedStore::new();
    store.apply(LogPosition::new(Index(1), Term(1)), &encoded(&put("k", "v")));
    let record = match call(stale_get(None)).read(ms(0), &store) {
        Some(Ok(Answer::Got { record: Some(record), revision: 2 })) => record,
        other => panic!("{other:?}"),
    };
    assert_eq!(record.value, bytes("v"));
    let query = ListQuery { limit: 1, ..ListQuery::default() };
    let list =
        Request::List { query: query.clone(), revision: None, level: ReadLevel::Linearizable };
    assert_eq!(call(list).read(ms(0), &store), Some(Ok(Answer::Listed(store.list(&query)))));
}

/// The possible results of a step, each with a flag that says whether the write might have been
/// applied.
fn results_of(step: &Step) -> Vec<(Input, bool)> {
    let shutting_down = |outcome| forwarded_failure(Reason::ShuttingDown, outcome);
    match step {
        Step::Propose(_) => vec![
            (not_leader(None), false),
            (not_leader(Some(OTHER)), false),
            (not_leader(Some(ME)), false),
            (refused(ProposalRefusal::Transferring { to: THIRD }), false),
            (refused(ProposalRefusal::Busy), false),
            (NOT_APPLIED, false),
            (unknown(UnknownCause::Deadline), true),
            (unknown(UnknownCause::CoveredBySnapshot), true),
            (unknown(UnknownCause::Stopped), true),
            (Input::DeadlinePassed, true),
        ],
        Step::Forward { .. } | Step::ForwardToCluster { .. } => vec![
            (Input::Forwarded(Forwarded::NothingSent), false),
            (shutting_down(Some(Outcome::NotApplied)), false),
            (forwarded_failure(Reason::TooManyHops, Some(Outcome::NotApplied)), false),
            (forwarded_failure(Reason::NoLeader, Some(Outcome::NotApplied)), false),
            (shutting_down(Some(Outcome::Unknown)), true),
            (shutting_down(None), true),
            (Input::Forwarded(Forwarded::Broken), true),
            (Input::DeadlinePassed, true),
        ],
        Step::WaitToRetry { .. } => vec![(Input::Waited, false), (Input::DeadlinePassed, false)],
        Step::ReadBarrier | Step::Read | Step::Answer(_) => {
            unreachable!("a write never takes this step")
        }
    }
}

proptest! {
    /// For any sequence of results: a write is sent again only if it was certainly not applied; its
    /// outcome is `NotApplied` if and only if it was certainly not applied; and the call ends by
    /// its deadline.
    #[test]
    fn a_write_reports_its_true_outcome_after_any_results(
        hops in 0..5u8,
        results in prop::collection::vec(
            (any::<prop::sample::Index>(), 0..4u64, 0..400u64), 60..61,
        ),
    ) {
        let mut call = Call::new(put("k", "v"), ms(5000), hops, Limits::default());
        let (mut now, mut may_be_applied) = (0, false);
        let mut input = Input::Begin;
        let mut has_ended = false;
        for (choice, leader, elapsed_ms) in results {
            let view = view_with_leader((leader != 0).then_some(NodeId(leader)));
            let step = call.step(ms(now), &view, input.clone());
            if let Step::Answer(answer) = step {
                let outcome = answer.expect_err("nothing was applied").outcome;
                let expected = if may_be_applied { Outcome::Unknown } else { Outcome::NotApplied };
                prop_assert_eq!(outcome, Some(expected));
                has_ended = true;
                break;
            }
            prop_assert!(!may_be_applied, "sent again although it may be applied: {:?}", step);
            if let Step::Forward { hops: sent_hops, .. } = step {
                prop_assert!(sent_hops == hops + 1 && sent_hops <= 3);
            }
            if let Step::WaitToRetry { until } = step {
                prop_assert!(ms(now) < until && until <= ms(5000));
            }
            let ends = results_of(&step);
            (input, may_be_applied) = ends[choice.index(ends.len())].clone();
            // Once the deadline has passed, a call gets `DeadlinePassed` instead of any result.
            now += elapsed_ms;
            if 5000 <= now {
                (input, may_be_applied) = (Input::DeadlinePassed, !matches!(step, Step::WaitToRetry { .. }));
            }
        }
        prop_assert!(has_ended || now < 5000, "the call continues after its deadline");
    }
}

/// A read-only transaction needs no log entry. Its results come from the store of this node.
#[test]
fn a_transaction_that_only_reads_is_served_like_a_read() {
    let get = |key| Operation::Get(bytes(key));
    let request = |then| Command { then, ..Command::default() }.into_request();
    let mut run = Run(call(request(vec![get("a"), get("k")])));
    run.step(0, Some(OTHER), Input::Begin, Step::ReadBarrier);
    run.step(5, Some(OTHER), Input::ReadBarrier(Ok(Index(7))), Step::Read);
    let mut store = SharedStore::new();
    store.apply(LogPosition::new(Index(1), Term(1)), &encoded(&put("k", "v")));
    let Some(Ok(Answer::Transaction(result))) = run.0.read(ms(0), &store) else {
        panic!("no result")
    };
    assert!(matches!(
        result.operations[..],
        [OperationResult::Got(None), OperationResult::Got(Some(_))]
    ));

    let writes = request(vec![get("a"), Operation::Delete(Keys::One(bytes("a")))]);
    let mut run = Run(call(writes.clone()));
    let Request::Transaction { command, .. } = &writes else { unreachable!("a transaction") };
    run.step(0, Some(ME), Input::Begin, Step::Propose(command.clone()));
    let refused = applied(Reply::Refused(Refusal::TooManyKeys));
    let Step::Answer(Err(failure)) = run.0.step(ms(5), &view_with_leader(Some(ME)), refused) else {
        panic!("expected a failure, because the store refused the transaction")
    };
    assert_eq!(failure.outcome, Some(Outcome::NotApplied));
}

/// The receiver of a forwarded transaction validates it again, because the sender may run another
/// version of the program.
#[test]
fn an_invalid_transaction_is_refused_before_anything_is_sent() {
    let put = |key: &str, value: &str| Operation::Put { key: bytes(key), value: bytes(value) };
    let valid = Command { then: vec![put("a", "12345")], ..Command::default() };
    let twice = Command { then: vec![put("a", "1"), put("a", "2")], ..Command::default() };
    let mislabeled =
        Request::Transaction { command: valid.encode(), only_reads: true, retry_key: None };
    let garbage = Request::Transaction { command: bytes("?"), only_reads: false, retry_key: None };
    let step = call(twice.into_request()).step(ms(0), &view_with_leader(Some(OTHER)), Input::Begin);
    assert_eq!(step, failed(Reason::DuplicateKey { key: bytes("a") }, Outcome::NotApplied));
    for (request, why) in [(mislabeled, "read-only flag"), (garbage, "version")] {
        let step = call(request).step(ms(0), &view_with_leader(Some(OTHER)), Input::Begin);
        let Step::Answer(Err(Failure { reason: Reason::Invalid { why: actual }, .. })) = step
        else {
            panic!("{step:?}")
        };
        assert!(actual.contains(why), "{actual}");
    }
    let limits = Limits { value_bytes_max: 4 };
    let mut call = Call::new(valid.into_request(), ms(5000), 0, limits);
    let too_large = failed(Reason::TooLarge { bytes_max: 4 }, Outcome::NotApplied);
    assert_eq!(call.step(ms(0), &view_with_leader(Some(ME)), Input::Begin), too_large);
}

/// Only the leader knows a lease's remaining time. To renew a lease, a node must be the leader in
/// the same term before and after the read barrier. Otherwise another leader may have proposed to
/// end the lease in the meantime.
#[test]
fn a_lease_is_renewed_only_if_the_leader_keeps_its_term_during_the_barrier() {
    let renew =
        || Request::Lease { action: LeaseAction::Renew { id: 7 }, key: None, retry_key: None };
    let leader_term =
        |term: Option<u64>| View { leader_term: term.map(Term), ..view_with_leader(Some(ME)) };
    let barrier = || Input::ReadBarrier(Ok(Index(7)));
    let mut run = Run(call(renew()));
    run.step(0, Some(OTHER), Input::Begin, forward(OTHER));
    // It is safe to send the request again, because renewing twice does no harm.
    run.step(1, Some(OTHER), Input::Forwarded(Forwarded::Broken), wait_until(21));

    let mut call = call(renew());
    assert_eq!(call.step(ms(0), &leader_term(None), Input::Begin), wait_until(20), "just elected");
    assert_eq!(call.step(ms(20), &leader_term(Some(2)), Input::Waited), Step::ReadBarrier);
    assert_eq!(call.step(ms(21), &leader_term(Some(4)), barrier()), Step::ReadBarrier);
    assert_eq!(call.step(ms(22), &leader_term(Some(4)), barrier()), Step::Read);
    let mut store = SharedStore::new();
    let no_lease = Failure { reason: Reason::NoLease { id: 7 }, outcome: None };
    assert_eq!(call.read(ms(22), &store), Some(Err(no_lease)));
    let grant = LeaseCommand::Grant { id: 7, ttl_ms: 3000, key: Bytes::new() }.encode();
    store.apply(LogPosition::new(Index(1), Term(1)), &grant);
    let Some(Ok(Answer::Lease(info))) = call.read(ms(22), &store) else { panic!("no lease") };
    assert_eq!(info.left_ms, Some(3000));
}

//! Tests of `Call`, the state machine that serves one client request. Each test gives a call a
//! sequence of inputs and checks the steps it returns. Times are in milliseconds. Unless a test
//! says otherwise, the deadline is at 5000. The call runs on the node `ME`. The third argument of
//! `Call::new` is the number of hops: how often the request has already been forwarded.

use std::time::Duration;

use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::keys::{ReadLevel, Record};
use kv_api::transaction::{KeyOrRange, Operation};
use proptest::prelude::*;
use raft_core::consensus::event::{ProposalRefusal, ReadRefusal};
use raft_core::membership::{Member, Membership};
use raft_core::proposals::{self, UnknownOutcomeCause};
use raft_core::state_machine::{Malformed, StateMachine};
use raft_core::types::{Index, LogPosition, NodeId, Term, Time};

use super::*;
use crate::call::admission::Admission;
use crate::call::{Call, ForwardResult, Input, Limits, LocalView, Phase, Step};
use crate::quota::Meter;
use crate::request::{Answer, LeaseAction};
use crate::store::LeaseCommand;
use crate::store::command::CommandEncoding;
use crate::store::command::{Abort, CommandRules};
use crate::store::control::{CONTROL_LEVEL, Control};
use crate::store::level::encode_raise;
use crate::store::shared::SharedStore;

const ME: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);

pub(super) fn ms(millis: u64) -> Time {
    Time::default() + Duration::from_millis(millis)
}

fn view_with_leader(leader: Option<NodeId>) -> LocalView<'static> {
    LocalView {
        me: ME,
        leader,
        leader_term: None,
        last_leader_contact: None,
        phase: Phase::Serving,
        ownership: None,
    }
}

fn view_in_phase(phase: Phase) -> LocalView<'static> {
    LocalView { phase, ..view_with_leader(Some(ME)) }
}

fn get(level: ReadLevel) -> Request {
    Request::Get { key: bytes("k"), revision: None, level }
}

fn stale_get(max_stale_ms: Option<u64>) -> Request {
    get(ReadLevel::Stale { max_stale: max_stale_ms.map(Duration::from_millis) })
}

fn new_call(request: Request) -> Call {
    Call::new(request, ms(5000), 0, Limits::default())
}

fn propose(request: &Request) -> Step {
    Step::Propose(encode_as_command(request))
}

fn forward(to: NodeId) -> Step {
    Step::Forward { to, hops: 1 }
}

fn wait_until_ms(millis: u64) -> Step {
    Step::WaitToRetry { until: ms(millis) }
}

fn write_failed(reason: Reason, outcome: Outcome) -> Step {
    Step::Answer(Err(Failure { reason, outcome: Some(outcome) }))
}

fn read_failed(reason: Reason) -> Step {
    Step::Answer(Err(Failure { reason, outcome: None }))
}

pub(super) fn proposal_applied(reply: Reply) -> Input {
    let at = LogPosition::new(Index(7), Term(2));
    Input::Proposed(proposals::Outcome::Applied { at, reply })
}

fn proposal_refused(refusal: ProposalRefusal) -> Input {
    Input::Proposed(proposals::Outcome::Refused(refusal))
}

fn not_leader(leader: Option<NodeId>) -> Input {
    proposal_refused(ProposalRefusal::NotLeader { leader })
}

fn proposal_unknown(cause: UnknownOutcomeCause) -> Input {
    Input::Proposed(proposals::Outcome::Unknown(cause))
}

const NOT_APPLIED: Input = Input::Proposed(proposals::Outcome::NotApplied);

fn forwarded_failure(reason: Reason, outcome: Option<Outcome>) -> Input {
    Input::Forwarded(ForwardResult::Answered(Err(Failure { reason, outcome })))
}

fn reply_to_put() -> Reply {
    success_reply(4, vec![OperationResult::Put { created: true, version: 1 }])
}

fn answer_to_put() -> Answer {
    Answer::Put { revision: 4, created: true, version: 1 }
}

/// Wraps a call, so that a test can check each step that the call returns.
struct CallTester(Call);

impl CallTester {
    /// Gives `input` to the call at time `now_ms`, with `leader` as the known leader, and checks
    /// the step that the call returns.
    #[track_caller]
    fn assert_step(&mut self, now_ms: u64, leader: Option<NodeId>, input: Input, expected: Step) {
        let step = self.0.step(ms(now_ms), &view_with_leader(leader), input.clone());
        assert_eq!(step, expected, "at {now_ms} ms after {input:?}");
    }
}

#[test]
fn a_leader_proposes_and_answers_with_what_was_applied() {
    let request = put("k", "v");
    let assert_answer = |request: &Request, reply, answer| {
        let mut run = CallTester(new_call(request.clone()));
        run.assert_step(0, Some(ME), Input::Begin, propose(request));
        run.assert_step(5, Some(ME), proposal_applied(reply), Step::Answer(answer));
    };
    assert_answer(&request, reply_to_put(), Ok(answer_to_put()));

    let record =
        Record { value: bytes("v"), create_revision: 1, mod_revision: 3, version: 2, lease: 0 };
    let compare_failed = failed_compare_reply(9, vec![OperationResult::Got(Some(record))]);
    let answer = Answer::ConditionFailed { current: Some(3), revision: 9 };
    assert_answer(&request, compare_failed, Ok(answer));

    let malformed = Reply::Malformed(Malformed::new("no"));
    let reason = Reason::Invalid { why: "no".into() };
    let failure = Failure { reason, outcome: Some(Outcome::NotApplied) };
    assert_answer(&request, malformed, Err(failure));

    let reply = success_reply(4, vec![OperationResult::Deleted { deleted: 1 }]);
    // The store saves the reply of a write under the write's idempotency key, and gives
    // the saved reply to any later write with that key. Here a put gets the reply of a delete. The
    // call concludes that the client has used one idempotency key for two different writes.
    let failure =
        Failure { reason: Reason::IdempotencyKeyReused, outcome: Some(Outcome::NotApplied) };
    assert_answer(&request, reply.clone(), Err(failure));
    let answer = Ok(Answer::Deleted { deleted: 1, revision: 4 });
    assert_answer(&delete("k"), reply, answer);
}

/// The outcome says whether a failed write took effect. A refused proposal is `NotApplied`. If the
/// command might still be committed, the outcome is `Unknown`.
#[test]
fn a_failed_proposal_reports_whether_it_may_have_been_applied() {
    use Outcome::{NotApplied, Unknown};
    let too_large = ProposalRefusal::TooLarge { bytes: 9, bytes_max: 8 };
    let table = [
        (proposal_refused(ProposalRefusal::Busy), Reason::Busy, NotApplied),
        (proposal_refused(ProposalRefusal::NoSpace), Reason::NoSpace, NotApplied),
        (proposal_refused(ProposalRefusal::Deadline), Reason::Deadline, NotApplied),
        (proposal_refused(ProposalRefusal::Stopped), Reason::ShuttingDown, NotApplied),
        (proposal_refused(too_large), Reason::TooLarge { bytes_max: 8 }, NotApplied),
        (proposal_unknown(UnknownOutcomeCause::Deadline), Reason::Deadline, Unknown),
        (proposal_unknown(UnknownOutcomeCause::CoveredBySnapshot), Reason::LeaderLost, Unknown),
        (proposal_unknown(UnknownOutcomeCause::Stopped), Reason::ShuttingDown, Unknown),
        (proposal_unknown(UnknownOutcomeCause::Failed), Reason::ShuttingDown, Unknown),
        (Input::DeadlinePassed, Reason::Deadline, Unknown),
    ];
    let request = put("k", "v");
    for (input, reason, outcome) in table {
        let mut run = CallTester(new_call(request.clone()));
        run.assert_step(0, Some(ME), Input::Begin, propose(&request));
        run.assert_step(9, Some(ME), input, write_failed(reason, outcome));
    }
}

/// The call passes on the outcome that the leader reports. If the leader reports none, the outcome
/// is `Unknown`.
#[test]
fn each_result_of_a_forwarded_write_has_its_true_outcome() {
    use Outcome::{NotApplied, Unknown};
    let mismatch_reason =
        Reason::Invalid { why: "the answer of the other node does not match the request".into() };
    let wrong_answer = Answer::Deleted { deleted: 1, revision: 4 };
    let table = [
        (Input::Forwarded(ForwardResult::Unanswered), Reason::LeaderLost, Unknown),
        (Input::DeadlinePassed, Reason::Deadline, Unknown),
        (forwarded_failure(Reason::Busy, Some(NotApplied)), Reason::Busy, NotApplied),
        (forwarded_failure(Reason::NoLeader, Some(NotApplied)), Reason::NoLeader, NotApplied),
        (forwarded_failure(Reason::LeaderLost, Some(Unknown)), Reason::LeaderLost, Unknown),
        (forwarded_failure(Reason::ShuttingDown, Some(Unknown)), Reason::ShuttingDown, Unknown),
        (forwarded_failure(Reason::Busy, None), Reason::Busy, Unknown),
        (forwarded_failure(Reason::ShuttingDown, None), Reason::ShuttingDown, Unknown),
        (Input::Forwarded(ForwardResult::Answered(Ok(wrong_answer))), mismatch_reason, Unknown),
    ];
    for (input, reason, outcome) in table {
        let mut run = CallTester(new_call(put("k", "v")));
        run.assert_step(0, Some(OTHER), Input::Begin, forward(OTHER));
        run.assert_step(9, Some(OTHER), input, write_failed(reason, outcome));
    }
    let success = Input::Forwarded(ForwardResult::Answered(Ok(answer_to_put())));
    let mut run = CallTester(new_call(put("k", "v")));
    run.assert_step(0, Some(OTHER), Input::Begin, forward(OTHER));
    run.assert_step(9, Some(OTHER), success, Step::Answer(Ok(answer_to_put())));
    // The leader did not answer before the deadline, so the reason is `Deadline`, not `LeaderLost`.
    let mut run = CallTester(new_call(put("k", "v")));
    run.assert_step(0, Some(OTHER), Input::Begin, forward(OTHER));
    let no_answer = Input::Forwarded(ForwardResult::Unanswered);
    run.assert_step(5000, Some(OTHER), no_answer, write_failed(Reason::Deadline, Unknown));
}

/// If the outcome of a write is unknown, the call ends. The write must not be sent again.
#[test]
fn a_write_with_unknown_outcome_is_never_sent_again() {
    let unknown_results = [
        (ME, proposal_unknown(UnknownOutcomeCause::Deadline)),
        (ME, proposal_unknown(UnknownOutcomeCause::CoveredBySnapshot)),
        (ME, proposal_unknown(UnknownOutcomeCause::Stopped)),
        (ME, proposal_unknown(UnknownOutcomeCause::Failed)),
        (ME, Input::DeadlinePassed),
        (OTHER, Input::Forwarded(ForwardResult::Unanswered)),
        (OTHER, Input::DeadlinePassed),
        (OTHER, forwarded_failure(Reason::ShuttingDown, Some(Outcome::Unknown))),
        (OTHER, forwarded_failure(Reason::TooManyHops, None)),
    ];
    for (leader, input) in unknown_results {
        let mut call = new_call(put("k", "v"));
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
    for (request, final_step) in [
        (put("k", "v"), write_failed(Reason::NoLeader, Outcome::NotApplied)),
        (get(ReadLevel::Linearizable), read_failed(Reason::NoLeader)),
    ] {
        let mut run = CallTester(new_call(request));
        run.assert_step(100, None, Input::Begin, wait_until_ms(2100));
        // There is still no leader. The wait continues and does not start again.
        run.assert_step(900, None, Input::Waited, wait_until_ms(2100));
        run.assert_step(2100, None, Input::Waited, final_step);
    }
}

#[test]
fn a_request_waits_no_longer_than_its_deadline() {
    let mut run = CallTester(Call::new(put("k", "v"), ms(300), 0, Limits::default()));
    run.assert_step(100, None, Input::Begin, wait_until_ms(300));
    run.assert_step(
        300,
        Some(ME),
        Input::Waited,
        write_failed(Reason::NoLeader, Outcome::NotApplied),
    );
    let final_step = write_failed(Reason::Deadline, Outcome::NotApplied);
    let mut run = CallTester(Call::new(put("k", "v"), ms(300), 0, Limits::default()));
    run.assert_step(300, Some(ME), Input::Begin, final_step);
    let mut run =
        CallTester(Call::new(get(ReadLevel::Linearizable), ms(300), 0, Limits::default()));
    run.assert_step(100, None, Input::Begin, wait_until_ms(300));
    run.assert_step(300, None, Input::DeadlinePassed, read_failed(Reason::NoLeader));
}

#[test]
fn a_new_leader_ends_the_wait() {
    let request = put("k", "v");
    let mut run = CallTester(new_call(request.clone()));
    run.assert_step(0, None, Input::Begin, wait_until_ms(2000));
    run.assert_step(50, Some(OTHER), Input::Waited, forward(OTHER));
    // Nothing was sent, so the write may go to another node. The view still names the unreachable
    // node as the leader, so the call waits 20 ms and then looks at the view again.
    run.assert_step(
        60,
        Some(OTHER),
        Input::Forwarded(ForwardResult::NothingSent),
        wait_until_ms(80),
    );
    run.assert_step(80, Some(ME), Input::Waited, propose(&request));
    run.assert_step(
        85,
        Some(ME),
        proposal_applied(reply_to_put()),
        Step::Answer(Ok(answer_to_put())),
    );
}

/// The call stops retrying if the known leader stays unreachable or keeps refusing.
#[test]
fn retries_end_after_two_seconds() {
    let request = put("k", "v");
    for (leader, step, input) in [
        (OTHER, forward(OTHER), Input::Forwarded(ForwardResult::NothingSent)),
        (ME, propose(&request), not_leader(None)),
        (ME, propose(&request), not_leader(Some(ME))),
        (ME, propose(&request), proposal_refused(ProposalRefusal::Transferring { to: OTHER })),
    ] {
        let mut run = CallTester(new_call(request.clone()));
        run.assert_step(0, Some(leader), Input::Begin, step.clone());
        run.assert_step(10, Some(leader), input.clone(), wait_until_ms(30));
        run.assert_step(30, Some(leader), Input::Waited, step.clone());
        run.assert_step(40, None, input.clone(), wait_until_ms(2010));
        run.assert_step(2009, Some(leader), Input::Waited, step);
        run.assert_step(
            2010,
            Some(leader),
            input,
            write_failed(Reason::NoLeader, Outcome::NotApplied),
        );
    }
    let mut read = new_call(get(ReadLevel::Linearizable));
    let mut now_ms = 0;
    let mut step = read.step(ms(0), &view_with_leader(Some(OTHER)), Input::Begin);
    while step == Step::ReadBarrier {
        let refusal = Err(ReadRefusal::NotLeader { leader: Some(OTHER) });
        step = read.step(ms(now_ms), &view_with_leader(Some(OTHER)), Input::ReadBarrier(refusal));
        if let Step::WaitToRetry { until } = step {
            assert!(ms(now_ms) < until, "the wait must end in the future");
            now_ms = until.0 / 1_000_000;
            step = read.step(until, &view_with_leader(Some(OTHER)), Input::Waited);
        }
    }
    assert_eq!((now_ms, step), (2000, read_failed(Reason::NoLeader)));
}

/// The input `NOT_APPLIED` means that another entry was committed at the index of the write. So the
/// write was certainly not applied, and it is safe to propose it again.
#[test]
fn a_write_that_was_not_committed_is_proposed_again_before_its_deadline() {
    let request = put("k", "v");
    let mut run = CallTester(new_call(request.clone()));
    run.assert_step(0, None, Input::Begin, wait_until_ms(2000));
    run.assert_step(1500, Some(ME), Input::Waited, propose(&request));
    // The first wait ended with a known leader, so losing that leader starts a new wait of two
    // seconds.
    run.assert_step(1900, None, NOT_APPLIED, wait_until_ms(3900));
    run.assert_step(2000, Some(OTHER), Input::Waited, forward(OTHER));
    let final_step = write_failed(Reason::LeaderLost, Outcome::Unknown);
    run.assert_step(2010, Some(OTHER), Input::Forwarded(ForwardResult::Unanswered), final_step);
    let mut run = CallTester(new_call(request.clone()));
    run.assert_step(0, Some(ME), Input::Begin, propose(&request));
    run.assert_step(
        5000,
        Some(ME),
        NOT_APPLIED,
        write_failed(Reason::LeaderLost, Outcome::NotApplied),
    );
}

#[test]
fn a_write_goes_at_once_to_the_leader_named_by_a_refusal() {
    let request = put("k", "v");
    let mut run = CallTester(new_call(request.clone()));
    run.assert_step(0, Some(ME), Input::Begin, propose(&request));
    run.assert_step(1, Some(ME), not_leader(Some(THIRD)), forward(THIRD));
}

#[test]
fn a_request_is_forwarded_three_times_at_most() {
    let mut run = CallTester(Call::new(put("k", "v"), ms(5000), 2, Limits::default()));
    run.assert_step(0, Some(OTHER), Input::Begin, Step::Forward { to: OTHER, hops: 3 });

    let request = put("k", "v");
    let final_step = write_failed(Reason::TooManyHops, Outcome::NotApplied);
    let mut run = CallTester(Call::new(request.clone(), ms(5000), 3, Limits::default()));
    run.assert_step(0, Some(OTHER), Input::Begin, final_step.clone());
    let mut run = CallTester(Call::new(request.clone(), ms(5000), 3, Limits::default()));
    run.assert_step(0, Some(ME), Input::Begin, propose(&request));
    run.assert_step(1, Some(ME), not_leader(Some(THIRD)), final_step);
}

/// If another node refused the request without applying it, the node that the client contacted
/// retries. Intermediate nodes only pass the refusal back.
#[test]
fn only_the_first_node_retries_after_another_node_refused() {
    let reasons = [Reason::TooManyHops, Reason::ShuttingDown, Reason::Forming, Reason::Restoring];
    for reason in reasons {
        let input = forwarded_failure(reason.clone(), Some(Outcome::NotApplied));
        let mut run = CallTester(new_call(put("k", "v")));
        run.assert_step(0, Some(OTHER), Input::Begin, forward(OTHER));
        run.assert_step(5, Some(OTHER), input.clone(), wait_until_ms(25));
        run.assert_step(9, Some(THIRD), Input::Waited, forward(THIRD));
        let intermediate_call = Call::new(put("k", "v"), ms(5000), 1, Limits::default());
        let mut run = CallTester(intermediate_call);
        run.assert_step(0, Some(OTHER), Input::Begin, Step::Forward { to: OTHER, hops: 2 });
        run.assert_step(5, Some(OTHER), input, write_failed(reason, Outcome::NotApplied));
    }
}

#[test]
fn a_linearizable_read_waits_for_a_barrier_on_any_node_and_may_be_retried() {
    let refusal_with_leader =
        || Input::ReadBarrier(Err(ReadRefusal::NotLeader { leader: Some(THIRD) }));
    let refusal_without_leader =
        || Input::ReadBarrier(Err(ReadRefusal::NotLeader { leader: None }));
    for leader in [ME, OTHER] {
        let mut run = CallTester(new_call(get(ReadLevel::Linearizable)));
        run.assert_step(0, Some(leader), Input::Begin, Step::ReadBarrier);
        run.assert_step(5, None, refusal_with_leader(), wait_until_ms(2005));
        run.assert_step(50, Some(THIRD), Input::Waited, Step::ReadBarrier);
        run.assert_step(60, Some(THIRD), refusal_without_leader(), wait_until_ms(80));
        run.assert_step(80, Some(THIRD), Input::Waited, Step::ReadBarrier);
        run.assert_step(90, Some(THIRD), Input::ReadBarrier(Ok(Index(3))), Step::Read);
    }
}

#[test]
fn a_failed_read_has_a_reason_but_no_outcome() {
    let failures = [
        (Input::ReadBarrier(Err(ReadRefusal::Busy)), Reason::Busy),
        (Input::ReadBarrier(Err(ReadRefusal::Deadline)), Reason::Deadline),
        (Input::ReadBarrier(Err(ReadRefusal::Stopped)), Reason::ShuttingDown),
        (Input::DeadlinePassed, Reason::Deadline),
    ];
    for (input, reason) in failures {
        let mut run = CallTester(new_call(get(ReadLevel::Linearizable)));
        run.assert_step(0, Some(ME), Input::Begin, Step::ReadBarrier);
        run.assert_step(9, Some(ME), input, read_failed(reason));
    }
}

#[test]
fn a_stale_read_needs_no_other_node_but_respects_max_stale() {
    let view_with_contact = |millis: Option<u64>| LocalView {
        last_leader_contact: millis.map(ms),
        ..view_with_leader(None)
    };
    let too_stale = |millis: Option<u64>| {
        read_failed(Reason::TooStale { last_contact: millis.map(Duration::from_millis) })
    };
    let table = [
        (stale_get(None), view_with_contact(None), Step::Read),
        (stale_get(None), view_with_contact(Some(10)), Step::Read),
        (stale_get(Some(100)), view_with_contact(Some(900)), Step::Read),
        (stale_get(Some(100)), view_with_contact(Some(899)), too_stale(Some(101))),
        (stale_get(Some(100)), view_with_contact(None), too_stale(None)),
        (stale_get(Some(0)), view_with_contact(Some(1000)), Step::Read),
    ];
    for (request, view, expected) in table {
        assert_eq!(
            new_call(request.clone()).step(ms(1000), &view, Input::Begin),
            expected,
            "{request:?}"
        );
    }
}

#[test]
fn a_node_refuses_what_its_phase_does_not_allow() {
    use Outcome::NotApplied;
    let table = [
        (put("k", "v"), Phase::Stopping, write_failed(Reason::ShuttingDown, NotApplied)),
        (put("k", "v"), Phase::Restoring, propose(&put("k", "v"))),
        (get(ReadLevel::Linearizable), Phase::Stopping, read_failed(Reason::ShuttingDown)),
        // The read barrier (the wait for the read index) ends only after the state is restored.
        (get(ReadLevel::Linearizable), Phase::Restoring, Step::ReadBarrier),
        (stale_get(None), Phase::Restoring, read_failed(Reason::Restoring)),
        (stale_get(None), Phase::CatchingUp, Step::ReadBarrier),
        (stale_get(None), Phase::Serving, Step::Read),
    ];
    for (request, phase, expected) in table {
        let step = new_call(request.clone()).step(ms(0), &view_in_phase(phase), Input::Begin);
        assert_eq!(step, expected, "{request:?} while {phase:?}");
    }
}

/// A follower does not forward a request that every leader would refuse.
#[test]
fn an_invalid_or_too_large_request_is_not_forwarded() {
    let limits = Limits { value_bytes_max: 3 };
    let too_large = write_failed(Reason::TooLarge { bytes_max: 3 }, Outcome::NotApplied);
    let empty_key = Reason::Invalid { why: "a key must not be empty".into() };
    let long_key = Reason::Invalid { why: "a key is at most 4096 bytes long".into() };
    let bad_limit =
        Reason::Invalid { why: "the limit of a list must be between 1 and 10000".into() };
    let list = Request::List {
        query: ListQuery::default(),
        revision: None,
        level: ReadLevel::Linearizable,
    };
    let table = [
        (put("k", "1234"), too_large),
        (put("k", "123"), forward(OTHER)),
        (put("", ""), write_failed(empty_key.clone(), Outcome::NotApplied)),
        (delete(&"k".repeat(4097)), write_failed(long_key, Outcome::NotApplied)),
        (
            Request::Get { key: Bytes::new(), revision: None, level: ReadLevel::Linearizable },
            read_failed(empty_key),
        ),
        (list, read_failed(bad_limit)),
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
    store.apply(LogPosition::new(Index(1), Term(1)), &encode_as_command(&put("k", "v")));
    let record = match new_call(stale_get(None)).read(ms(0), &store) {
        Some(Ok(Answer::Got { record: Some(record), revision: 2 })) => record,
        other => panic!("{other:?}"),
    };
    assert_eq!(record.value, bytes("v"));
    let query = ListQuery { limit: 1, ..ListQuery::default() };
    let list =
        Request::List { query: query.clone(), revision: None, level: ReadLevel::Linearizable };
    assert_eq!(new_call(list).read(ms(0), &store), Some(Ok(Answer::Listed(store.list(&query)))));
}

/// The inputs other than success that can follow `step` in a write. Each input comes with a flag
/// that says whether the write might have been applied.
fn possible_failures(step: &Step) -> Vec<(Input, bool)> {
    let shutting_down = |outcome| forwarded_failure(Reason::ShuttingDown, outcome);
    match step {
        Step::Propose(_) => vec![
            (not_leader(None), false),
            (not_leader(Some(OTHER)), false),
            (not_leader(Some(ME)), false),
            (proposal_refused(ProposalRefusal::Transferring { to: THIRD }), false),
            (proposal_refused(ProposalRefusal::Busy), false),
            (NOT_APPLIED, false),
            (proposal_unknown(UnknownOutcomeCause::Deadline), true),
            (proposal_unknown(UnknownOutcomeCause::CoveredBySnapshot), true),
            (proposal_unknown(UnknownOutcomeCause::Stopped), true),
            (Input::DeadlinePassed, true),
        ],
        Step::Forward { .. } | Step::ForwardToCluster { .. } => vec![
            (Input::Forwarded(ForwardResult::NothingSent), false),
            (shutting_down(Some(Outcome::NotApplied)), false),
            (forwarded_failure(Reason::TooManyHops, Some(Outcome::NotApplied)), false),
            (forwarded_failure(Reason::NoLeader, Some(Outcome::NotApplied)), false),
            (shutting_down(Some(Outcome::Unknown)), true),
            (shutting_down(None), true),
            (Input::Forwarded(ForwardResult::Unanswered), true),
            (Input::DeadlinePassed, true),
        ],
        Step::WaitToRetry { .. } => vec![(Input::Waited, false), (Input::DeadlinePassed, false)],
        Step::ReadBarrier | Step::Read | Step::Answer(_) => {
            unreachable!("a write never takes this step")
        }
    }
}

proptest! {
    /// Checks three rules for any sequence of failures. A write is sent again only if it was
    /// certainly not applied. Its outcome is `NotApplied` if and only if it was certainly not
    /// applied. The call ends by its deadline.
    #[test]
    fn a_write_reports_its_true_outcome_after_any_results(
        hops in 0..5u8,
        results in prop::collection::vec(
            (any::<prop::sample::Index>(), 0..4u64, 0..400u64), 60..61,
        ),
    ) {
        let mut call = Call::new(put("k", "v"), ms(5000), hops, Limits::default());
        let (mut now_ms, mut may_be_applied) = (0, false);
        let mut input = Input::Begin;
        let mut has_ended = false;
        for (choice, leader, elapsed_ms) in results {
            let view = view_with_leader((leader != 0).then_some(NodeId(leader)));
            let step = call.step(ms(now_ms), &view, input.clone());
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
                prop_assert!(ms(now_ms) < until && until <= ms(5000));
            }
            let candidates = possible_failures(&step);
            (input, may_be_applied) = candidates[choice.index(candidates.len())].clone();
            // Once the deadline has passed, a call gets `DeadlinePassed` instead of any result.
            now_ms += elapsed_ms;
            if 5000 <= now_ms {
                (input, may_be_applied) = (Input::DeadlinePassed, !matches!(step, Step::WaitToRetry { .. }));
            }
        }
        prop_assert!(has_ended || now_ms < 5000, "the call continues after its deadline");
    }
}

/// A read-only transaction needs no log entry. Its results come from the store of this node.
#[test]
fn a_transaction_that_only_reads_is_served_like_a_read() {
    let get = |key| Operation::Get(bytes(key));
    let transaction = |then| Command { then, ..Command::default() }.into_request();
    let mut run = CallTester(new_call(transaction(vec![get("a"), get("k")])));
    run.assert_step(0, Some(OTHER), Input::Begin, Step::ReadBarrier);
    run.assert_step(5, Some(OTHER), Input::ReadBarrier(Ok(Index(7))), Step::Read);
    let mut store = SharedStore::new();
    store.apply(LogPosition::new(Index(1), Term(1)), &encode_as_command(&put("k", "v")));
    let Some(Ok(Answer::Transaction(result))) = run.0.read(ms(0), &store) else {
        panic!("no result")
    };
    assert!(matches!(
        result.operations[..],
        [OperationResult::Got(None), OperationResult::Got(Some(_))]
    ));

    let write_request = transaction(vec![get("a"), Operation::Delete(KeyOrRange::One(bytes("a")))]);
    let mut run = CallTester(new_call(write_request.clone()));
    let Request::Transaction { command, .. } = &write_request else {
        unreachable!("a transaction")
    };
    run.assert_step(0, Some(ME), Input::Begin, Step::Propose(command.encode()));
    let refused_by_store = proposal_applied(Reply::Aborted(Abort::TooManyKeys));
    let Step::Answer(Err(failure)) =
        run.0.step(ms(5), &view_with_leader(Some(ME)), refused_by_store)
    else {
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
    let duplicate_key = Command { then: vec![put("a", "1"), put("a", "2")], ..Command::default() };
    let nest = |inner, _| Command {
        then: vec![Operation::Transaction(Box::new(inner))],
        ..Command::default()
    };
    let too_deep = (0..8).fold(valid.clone(), nest).into_request();
    let query = ListQuery { after: Some(vec![0; 4097].into()), limit: 1, ..ListQuery::default() };
    let too_long =
        Command { then: vec![Operation::List(query.into())], ..Command::default() }.into_request();
    let step = new_call(duplicate_key.into_request()).step(
        ms(0),
        &view_with_leader(Some(OTHER)),
        Input::Begin,
    );
    assert_eq!(step, write_failed(Reason::DuplicateKey { key: bytes("a") }, Outcome::NotApplied));
    for (request, expected_text) in [(too_deep, "more than 8 levels"), (too_long, "4096 bytes")] {
        let step = new_call(request).step(ms(0), &view_with_leader(Some(OTHER)), Input::Begin);
        let Step::Answer(Err(Failure { reason: Reason::Invalid { why: actual }, .. })) = step
        else {
            panic!("{step:?}")
        };
        assert!(actual.contains(expected_text), "{actual}");
    }
    let limits = Limits { value_bytes_max: 4 };
    let mut call = Call::new(valid.into_request(), ms(5000), 0, limits);
    let too_large = write_failed(Reason::TooLarge { bytes_max: 4 }, Outcome::NotApplied);
    assert_eq!(call.step(ms(0), &view_with_leader(Some(ME)), Input::Begin), too_large);
}

/// Only the leader knows a lease's remaining time. Before a renewal, the leader passes a read
/// barrier: a quorum confirms its leadership. If the leader's term has changed during the barrier,
/// another leader may have proposed to end the lease in between. The call must then repeat the
/// barrier.
#[test]
fn a_lease_is_renewed_only_if_the_leader_keeps_its_term_during_the_barrier() {
    let renew = || Request::Lease {
        action: LeaseAction::Renew { id: 7, with_keys: true },
        key: None,
        idempotency_key: None,
    };
    let view_in_term =
        |term: Option<u64>| LocalView { leader_term: term.map(Term), ..view_with_leader(Some(ME)) };
    let barrier_passed = || Input::ReadBarrier(Ok(Index(7)));
    let mut run = CallTester(new_call(renew()));
    run.assert_step(0, Some(OTHER), Input::Begin, forward(OTHER));
    // The outcome is unknown, but the call retries, because renewing twice does no harm.
    run.assert_step(1, Some(OTHER), Input::Forwarded(ForwardResult::Unanswered), wait_until_ms(21));

    let mut call = new_call(renew());
    assert_eq!(
        call.step(ms(0), &view_in_term(None), Input::Begin),
        wait_until_ms(20),
        "just elected"
    );
    assert_eq!(call.step(ms(20), &view_in_term(Some(2)), Input::Waited), Step::ReadBarrier);
    assert_eq!(call.step(ms(21), &view_in_term(Some(4)), barrier_passed()), Step::ReadBarrier);
    assert_eq!(call.step(ms(22), &view_in_term(Some(4)), barrier_passed()), Step::Read);
    let mut store = SharedStore::new();
    let no_lease = Failure { reason: Reason::NoLease { id: 7 }, outcome: None };
    assert_eq!(call.read(ms(22), &store), Some(Err(no_lease)));
    let grant = LeaseCommand::Grant { id: 7, ttl_ms: 3000, key: Bytes::new() }.encode();
    store.apply(LogPosition::new(Index(1), Term(1)), &grant);
    let Some(Ok(Answer::Lease(info))) = call.read(ms(22), &store) else { panic!("no lease") };
    assert_eq!(info.left_ms, Some(3000));
}

fn probe_of(call: &mut Call, last_failed: NodeId) -> Option<(NodeId, Request)> {
    let member = |id: NodeId| (id, Member { name: id.to_string(), address: format!("{id}:1") });
    call.probe(ME, &Membership::of_voters([ME, OTHER, THIRD].map(member)), last_failed)
}

#[test]
fn a_cut_off_node_forwards_to_the_member_that_answers_its_probe() {
    let view = view_with_leader(None);
    let mut call = new_call(put("k", "v")).with_relay(true);
    assert_eq!(call.step(ms(400), &view, Input::Begin), wait_until_ms(1000));
    assert_eq!(probe_of(&mut call, THIRD), None, "it may be an ordinary election");
    assert_eq!(call.step(ms(1000), &view, Input::Waited), wait_until_ms(1500));
    assert_eq!(probe_of(&mut call, THIRD).unwrap().0, OTHER);
    assert_eq!(call.step(ms(1500), &view, Input::Waited), wait_until_ms(2000));
    let (_, probe) = probe_of(&mut call, OTHER).unwrap();
    let answer = new_call(probe).read(ms(1501), &SharedStore::default()).unwrap();
    let answered = Input::Forwarded(ForwardResult::Answered(answer));
    assert_eq!(call.step(ms(1502), &view, answered), forward(THIRD));
    let step = call.step(ms(1600), &view, Input::Forwarded(ForwardResult::Unanswered));
    assert_eq!(step, write_failed(Reason::LeaderLost, Outcome::Unknown));
}

#[test]
fn an_isolated_node_sends_no_write_and_refuses_after_the_usual_wait() {
    let view = view_with_leader(None);
    let mut call = new_call(put("k", "v")).with_relay(true);
    call.step(ms(1000), &view, Input::Begin);
    assert!(!probe_of(&mut call, ME).unwrap().1.is_write());
    let unanswered = Input::Forwarded(ForwardResult::Unanswered);
    assert_eq!(call.step(ms(1100), &view, unanswered), wait_until_ms(1150));
    assert_eq!(call.step(ms(2900), &view, Input::Waited), wait_until_ms(3000));
    let step = call.step(ms(3000), &view, Input::Waited);
    assert_eq!(step, write_failed(Reason::NoLeader, Outcome::NotApplied));
}

#[test]
fn a_relay_is_used_only_if_allowed_and_two_hops_are_left() {
    for (is_allowed, hops, probes) in [(false, 0, false), (true, 1, true), (true, 2, false)] {
        let call = Call::new(get(ReadLevel::Linearizable), ms(5000), hops, Limits::default());
        let mut call = call.with_relay(is_allowed);
        call.step(ms(1000), &view_with_leader(None), Input::Begin);
        assert_eq!(probe_of(&mut call, ME).is_some(), probes);
    }
}

#[test]
fn the_probe_for_a_list_is_one_that_several_clusters_refuse() {
    let query = ListQuery { limit: 1, ..Default::default() };
    let list = Request::List { query, revision: None, level: ReadLevel::Linearizable };
    let mut call = new_call(list).with_relay(true);
    call.step(ms(1000), &view_with_leader(None), Input::Begin);
    let Some((_, Request::Transaction { command, .. })) = probe_of(&mut call, ME) else {
        panic!("the probe is not a reading transaction")
    };
    assert!(command.only_reads() && command.mixes_multi_slot_range_with_others());
}

#[test]
fn a_write_waits_out_a_pause_in_its_own_time_unless_the_node_stops() {
    let mut store = SharedStore::new();
    for (index, command) in [(1, encode_raise(CONTROL_LEVEL)), (2, Control::Pause.encode())] {
        store.apply(LogPosition::new(Index(index), Term(1)), &command);
    }
    let request = delete("k");
    let frozen = store.apply(LogPosition::new(Index(3), Term(1)), &encode_as_command(&request));
    let admission = Admission {
        store: &store,
        quota: &Meter::new(u64::MAX),
        answer_bytes_max: u64::MAX,
        is_out_of_memory: false,
        cluster_id: 1,
        comes_from_ac9c422: false,
        readiness: Default::default(),
    };
    let (mut call, leading) = (new_call(request.clone()), view_with_leader(Some(ME)));
    let mut step = |millis, view, input| admission.step(&mut call, ms(millis), &view, input);
    step(0, view_with_leader(None), Input::Begin);
    assert_eq!(step(1500, leading, Input::Waited), propose(&request));
    step(1500, leading, proposal_applied(frozen));
    assert_eq!(step(1600, leading, Input::Waited), wait_until_ms(1601));
    assert_eq!(step(2500, leading, Input::Waited), wait_until_ms(2501));
    assert_eq!(
        step(2501, view_in_phase(Phase::Stopping), Input::Waited),
        write_failed(Reason::ShuttingDown, Outcome::NotApplied)
    );
}

#[test]
fn a_stale_read_waits_a_moment_for_a_write_that_its_node_has_acknowledged() {
    let (store, mut applier) = (SharedStore::new(), SharedStore::new());
    applier.apply(LogPosition::new(Index(1), Term(1)), &encode_as_command(&put("k", "v")));
    let quota = &Meter::new(u64::MAX);
    let admission = |store| Admission {
        store,
        quota,
        answer_bytes_max: u64::MAX,
        is_out_of_memory: false,
        cluster_id: 1,
        comes_from_ac9c422: false,
        readiness: Default::default(),
    };
    let following = &view_with_leader(Some(OTHER));
    for store in [&store, &applier] {
        let mut write = new_call(put("k", "v"));
        admission(store).step(&mut write, ms(0), following, Input::Begin);
        let answer = Answer::Put { revision: applier.revision(), created: true, version: 1 };
        let input = Input::Forwarded(ForwardResult::Answered(Ok(answer.clone())));
        let step = admission(store).step(&mut write, ms(1), following, input);
        assert_eq!(step, Step::Answer(Ok(answer)));
    }
    let begin = |store, request, view| {
        admission(store).step(&mut new_call(request), ms(1), view, Input::Begin)
    };
    let (level, cut_off) = (ReadLevel::Stale { max_stale: None }, &view_with_leader(None));
    let other_key = Request::Get { key: bytes("other"), revision: None, level };
    assert_eq!(begin(&store, other_key, following), Step::Read);
    assert_eq!(begin(&store, stale_get(None), cut_off), Step::Read);
    assert_eq!(begin(&applier, stale_get(None), following), Step::Read);

    let mut read = new_call(stale_get(None));
    let mut step = |millis, input| admission(&store).step(&mut read, ms(millis), following, input);
    assert_eq!(step(1, Input::Begin), wait_until_ms(2));
    assert_eq!(step(500, Input::Waited), wait_until_ms(501));
    assert_eq!(step(501, Input::Waited), Step::Read);
}

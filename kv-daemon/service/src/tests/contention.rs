//! A transaction that orders a value in a file, while that value is overwritten all the time.

use std::collections::VecDeque;

use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::transaction::{Compare, KeyOrRange, Predicate, Relation};
use raft_core::proposals;
use raft_core::state_machine::StateMachine;
use raft_core::types::{NodeId, Time};

use super::call::ms;
use super::snapshot::position_at;
use super::*;
use crate::call::admission::Admission;
use crate::call::{Call, Input, Limits, LocalView, Phase, Step};
use crate::quota::Meter;
use crate::request::Answer;
use crate::store::command::{CommandRules, Reply};
use crate::store::files::{FILES_LEVEL, FileCommand, Layout};
use crate::store::level::encode_raise;
use crate::store::shared::SharedStore;
use crate::upload::Proposal;

struct Leader {
    store: SharedStore,
    now: Time,
    /// Entries that are proposed and not applied yet.
    log: VecDeque<(Call, Bytes)>,
    waiting: Vec<Call>,
    answers: Vec<(Request, Result<Answer, Failure>)>,
    entries_without_effect: usize,
}

impl Leader {
    fn new() -> Leader {
        let (mut store, layout) = (SharedStore::new(), Layout::STANDARD);
        for command in [encode_raise(FILES_LEVEL), FileCommand::Start(layout).encode()] {
            store.apply(position_at(1), &command);
        }
        store.apply(position_at(1), &encode_as_command(&overwrite(0)));
        let (log, waiting, answers) = Default::default();
        Leader { store, now: ms(0), log, waiting, answers, entries_without_effect: 0 }
    }

    fn begin(&mut self, request: Request) {
        self.step(Call::new(request, ms(60_000), 0, Limits::default()), Input::Begin);
    }

    fn step(&mut self, mut call: Call, input: Input) {
        let view = LocalView {
            me: NodeId(1),
            leader: Some(NodeId(1)),
            leader_term: None,
            last_leader_contact: None,
            phase: Phase::Serving,
            ownership: None,
        };
        let admission = Admission {
            store: &self.store,
            quota: &Meter::new(1 << 40),
            answer_bytes_max: u64::MAX,
            is_out_of_memory: false,
            cluster_id: 1,
            comes_from_ac9c422: false,
            readiness: Default::default(),
        };
        match admission.step(&mut call, self.now, &view, input) {
            Step::Propose(command) => {
                let mut proposal = Proposal::new(&command, &self.store.view(), 1).unwrap();
                self.log.push_back((call, proposal.next_entry(0)));
            }
            Step::WaitToRetry { .. } => self.waiting.push(call),
            Step::Answer(result) => self.answers.push((call.request().clone(), result)),
            step => panic!("{step:?}"),
        }
    }

    /// Applies one entry, and wakes the calls that wait.
    fn advance(&mut self) {
        if let Some((call, entry)) = self.log.pop_front() {
            let (at, reply) = (position_at(1), self.store.apply(position_at(1), &entry));
            self.entries_without_effect += usize::from(reply == Reply::Unprepared);
            self.step(call, Input::Proposed(proposals::Outcome::Applied { at, reply }));
        }
        std::mem::take(&mut self.waiting).into_iter().for_each(|it| self.step(it, Input::Waited));
    }
}

fn overwrite(number: usize) -> Request {
    put("k", &format!("{number:01100}"))
}

fn transaction() -> Request {
    let predicate = Predicate::Value(Relation::Greater, bytes("0"));
    let compares = vec![Compare { keys: KeyOrRange::One(bytes("k")), predicate }];
    Command { compares, ..Command::from_request(&put("result", "")).unwrap() }.into_request()
}

/// Regression: it was proposed again and again, as long as a write came before it.
#[test]
fn it_succeeds_after_two_entries_without_effect() {
    let mut leader = Leader::new();
    for number in 1..=50 {
        leader.begin(overwrite(number));
        if number == 1 {
            leader.begin(overwrite(100));
            leader.begin(transaction());
        }
        leader.advance();
    }
    assert!(leader.entries_without_effect <= 2, "{}", leader.entries_without_effect);
    assert!(leader.answers.iter().any(|(request, _)| *request == transaction()));
    (0..50).for_each(|_| leader.advance());
    assert_eq!(leader.answers.iter().filter(|(_, result)| result.is_ok()).count(), 52);
}

#[test]
fn it_is_refused_after_four_entries_without_effect() {
    let mut leader = Leader::new();
    leader.begin(transaction());
    for number in 1..=50 {
        // Such as an upload that began earlier.
        leader.store.apply(position_at(1), &encode_as_command(&overwrite(number)));
        leader.advance();
    }
    assert_eq!(leader.entries_without_effect, 4);
    let busy = Failure { reason: Reason::Busy, outcome: Some(Outcome::NotApplied) };
    assert_eq!(leader.answers, [(transaction(), Err(busy))]);
}

#[test]
fn it_delays_only_puts_of_its_keys_and_only_for_a_second() {
    let mut leader = Leader::new();
    leader.begin(overwrite(1));
    leader.begin(transaction());
    (0..2).for_each(|_| leader.advance());
    for request in [overwrite(2), put("other", ""), delete("k")] {
        leader.begin(request);
    }
    assert_eq!(Vec::from_iter(leader.waiting.iter().map(Call::request)), [&overwrite(2)]);
    leader.now = ms(1000);
    leader.begin(overwrite(3));
    assert_eq!(leader.waiting.len(), 1);
}

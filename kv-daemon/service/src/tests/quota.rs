//! Tests of the quota: which writes a full store refuses.

use kv_api::failure::Reason;
use kv_api::transaction::Operation;
use raft_core::types::{NodeId, Term, Time};

use super::files::{LAYOUT, apply_request, store_with};
use super::*;
use crate::call::admission::Admission;
use crate::call::{Call, Input, Limits, LocalView, Phase, Step};
use crate::quota::{Meter, needs_more_memory};
use crate::request::LeaseAction;
use crate::store::command::CommandRules;
use crate::store::shared::SharedStore;
use crate::upload::StreamedPut;

#[test]
fn writes_that_free_memory_need_no_room() {
    let mut store = SharedStore::new();
    raft_core::state_machine::StateMachine::apply(
        &mut store,
        Default::default(),
        &encode_as_command(&put("a", "123")),
    );
    let transaction = |then: Vec<Operation>| Command { then, ..Command::default() }.into_request();
    let put_operation =
        |key: &str, value: &str| Operation::Put { key: bytes(key), value: bytes(value) };
    let delete_a = Operation::Delete(kv_api::transaction::KeyOrRange::One(bytes("a")));
    let nested_transaction = Command { then: vec![put_operation("b", "1")], ..Command::default() };
    let grant = LeaseAction::Grant { id: 0, ttl_ms: 1000 };
    for (request, should_need_memory) in [
        (put("a", "1234"), true),
        (put("a", "123"), false),
        (put("b", ""), true),
        (delete("a"), false),
        (transaction(vec![put_operation("b", "1"), delete_a.clone()]), false),
        (transaction(vec![put_operation("bc", "123"), delete_a]), true),
        (transaction(vec![Operation::Transaction(Box::new(nested_transaction))]), true),
        (Request::Lease { action: grant, key: None, idempotency_key: None }, true),
    ] {
        assert_eq!(needs_more_memory(&request, &store), should_need_memory, "{request:?}");
    }
    // The key and its value have 4 bytes, and each key has an overhead of 200 bytes.
    assert_eq!(store.view().used_bytes(), 204);
}

#[derive(Debug, PartialEq)]
enum Decision {
    Admitted,
    Waits,
    Refused,
}

pub(super) fn step_as_leader(
    store: &SharedStore,
    quota: &Meter,
    call: &mut Call,
    input: Input,
) -> Step {
    let admission = Admission {
        store,
        quota,
        answer_bytes_max: u64::MAX,
        is_out_of_memory: false,
        cluster_id: 1,
        comes_from_ac9c422: false,
        readiness: Default::default(),
    };
    let view = LocalView {
        me: NodeId(1),
        leader: Some(NodeId(1)),
        leader_term: Some(Term(1)),
        last_leader_contact: None,
        phase: Phase::Serving,
        ownership: None,
    };
    admission.step(call, Time(0), &view, input)
}

/// A leader whose values use 88 % of its disk quota.
struct Leader(SharedStore, Meter);

impl Leader {
    fn new() -> Leader {
        let mut store = store_with(Some(LAYOUT));
        for key in 0..22 {
            apply_request(&mut store, &put(&key.to_string(), &"v".repeat(64)));
        }
        Leader(store, Meter::new(1 << 30).with_disk_quota(1600))
    }

    fn begin(&self, request: &Request) -> (Decision, Call) {
        let mut call = Call::new(request.clone(), Time::NEVER, 0, Limits::default());
        let decision = match step_as_leader(&self.0, &self.1, &mut call, Input::Begin) {
            Step::Propose(_) => Decision::Admitted,
            Step::WaitToRetry { .. } => Decision::Waits,
            Step::Answer(Err(failure)) if failure.reason == Reason::Quota => Decision::Refused,
            step => panic!("{step:?}"),
        };
        (decision, call)
    }

    fn write(&mut self, request: &Request) -> Decision {
        let (decision, _call) = self.begin(request);
        if decision == Decision::Admitted {
            apply_request(&mut self.0, request);
        }
        decision
    }

    /// Streams a value of 64 bytes to each key, a part of each in turn. Returns how many are refused.
    fn stream(&mut self, keys: impl Iterator<Item = u64>) -> usize {
        let requests_of = |(key, upload): (u64, u64)| {
            let request = put(&key.to_string(), "");
            let mut put = StreamedPut::begin(request, None, LAYOUT, upload).unwrap();
            let mut requests = Vec::from_iter((0..4).map(|_| put.stage(&vec![1; 16].into())));
            requests.push(put.finish());
            (requests, put.abandon())
        };
        let mut uploads = Vec::from_iter(keys.zip(0..).map(requests_of));
        let mut refused_count = 0;
        for _ in 0..100 {
            for (requests, abandon) in uploads.iter_mut().filter(|it| !it.0.is_empty()) {
                match self.write(&requests[0]) {
                    Decision::Admitted => drop(requests.remove(0)),
                    Decision::Waits => {}
                    Decision::Refused => {
                        refused_count += 1;
                        *requests = vec![abandon.clone()];
                    }
                }
                assert!(self.0.view().file_bytes() <= 2 * 1600 + 64);
            }
        }
        assert!(uploads.iter().all(|it| it.0.is_empty()), "uploads wait for each other");
        refused_count
    }
}

#[test]
fn streamed_overwrites_wait_for_their_turn_and_new_values_keep_to_the_quota() {
    let mut leader = Leader::new();
    assert_eq!(leader.stream((0..22).cycle().take(60)), 0);
    assert_eq!(leader.stream(22..28), 4);
    assert_eq!(leader.0.view().file_bytes(), 24 * 64);
}

#[test]
fn a_large_write_holds_its_room_until_it_ends() {
    let (mut leader, value) = (Leader::new(), "v".repeat(100));
    let (decision, first) = leader.begin(&put("a", &value));
    assert_eq!((decision, leader.write(&put("b", &value))), (Decision::Admitted, Decision::Waits));
    drop(first);
    assert_eq!(leader.write(&put("b", &value)), Decision::Admitted);
    assert_eq!(leader.write(&put("a", &value)), Decision::Refused);
}

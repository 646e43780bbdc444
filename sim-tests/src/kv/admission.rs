//! Runs the daemon's rules for admitting a write, and checks their decisions. While faults strike, some
//! calls find their node short of memory.

use kv_api::failure::Reason;
use kv_service::call::admission::Admission;
use kv_service::call::readiness::Readiness;
use kv_service::call::{Call, Input, LocalView, Step};
use kv_service::quota::Meter;
use kv_service::request::Request;
use kv_service::store::command::Reply;
use kv_service::store::shared::SharedStore;
use raft_core::proposals::Outcome;
use raft_core::types::{Index, Time};

use super::sharding::cluster_id_of;
use crate::rng::Rng;

/// The state of a node, as one call meets it.
#[derive(Default)]
pub(super) struct NodeConditions {
    lacks_room_for_answers: bool,
    is_out_of_memory: bool,
    /// The pause of a backup that has last held the call's write back, and how often.
    held_back: (Index, u32),
}

impl NodeConditions {
    pub(super) fn random(call_id: u64) -> NodeConditions {
        let mut rng = Rng::stream(call_id, "admission", 0);
        NodeConditions {
            lacks_room_for_answers: rng.below(16) == 0,
            is_out_of_memory: rng.below(64) == 0,
            held_back: (Index(0), 0),
        }
    }

    pub(super) fn step(
        &mut self,
        call: &mut Call,
        (now, view, input): (Time, &LocalView<'_>, Input),
        (store, floor): (&SharedStore, u32),
    ) -> Step {
        let admission = Admission {
            store,
            cluster_id: store.ownership().map_or(0, |it| cluster_id_of(&it)),
            // `KvLimiter` has the quota.
            quota: &Meter::new(u64::MAX),
            answer_bytes_max: if self.lacks_room_for_answers { 0 } else { u64::MAX },
            is_out_of_memory: self.is_out_of_memory,

            comes_from_ac9c422: false,
            readiness: Readiness { floor, ..Readiness::default() },
        };
        if let Input::Proposed(Outcome::Applied { reply: Reply::WrongCluster(_), .. }) = input
            && let Some(pause) = store.paused_at()
        {
            self.count_held_back(pause);
        }
        let is_own_decision = matches!(input, Input::Begin | Input::Waited);
        let step = admission.step(call, now, view, input);
        match &step {
            Step::Propose(_) => self.check_admitted(call.request(), store),
            Step::Answer(Err(failure)) if is_own_decision => {
                check_refused(call.request(), &failure.reason, store);
            }
            _ => {}
        }
        step
    }

    fn check_admitted(&self, request: &Request, store: &SharedStore) {
        if !is_retry(request, store) {
            let saves_answer = request.idempotency_key().is_some() && 0 < store.answer_bytes();
            assert!(!(self.lacks_room_for_answers && saves_answer), "saved answers grow unbounded");
            let is_put = matches!(request, Request::Put { .. });
            assert!(!(self.is_out_of_memory && is_put), "a node without memory takes a value");
        }
    }

    /// A write that a pause has held back is proposed once more, when its wait is over.
    fn count_held_back(&mut self, pause: Index) {
        let count = if self.held_back.0 == pause { self.held_back.1 + 1 } else { 1 };
        assert!(count <= 2, "a write is proposed again and again during a pause");
        self.held_back = (pause, count);
    }
}

fn check_refused(request: &Request, reason: &Reason, store: &SharedStore) {
    if matches!(reason, Reason::Quota | Reason::TooManyIdempotencyKeys) {
        assert!(!is_retry(request, store), "a retry is refused although its write was applied");
    }
    let is_delete = matches!(request, Request::Delete { .. });
    assert!(!(is_delete && *reason == Reason::Quota), "a node without memory refuses a delete");
}

fn is_retry(request: &Request, store: &SharedStore) -> bool {
    request.idempotency_key().is_some_and(|key| store.has_answer(key))
}

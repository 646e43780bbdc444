//! Runs the daemon's request handling. Some puts are streamed, and every answer gets its values
//! before it leaves the node.

use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::{Failure, Reason};
use kv_api::keys::ReadLevel;
use kv_api::transaction::Command;
use kv_service::call::read::failure_of_loading;
use kv_service::call::rights::{request_to_forward, with_user};
use kv_service::call::view::barrier;
use kv_service::call::{self, ForwardResult, Limits, LocalView, Phase, Step};
use kv_service::quota::Meter;
use kv_service::reference::Records;
use kv_service::request::Request;
use kv_service::rights::{Envelope, Principal};
use kv_service::store::command::CommandRules;
use kv_service::store::files::CommandValues;
use kv_service::store::shared::SharedStore;
use kv_service::upload::StreamedPut;
use kv_service::upload::streamed::{can_stream, pause_before_resending};
use raft_core::membership::Membership;
use raft_core::types::{NodeId, Time};

use super::admission::NodeConditions;
use super::app::{Kv, KvResult};
use crate::app::{Call, CallInput, CallStep, NodeView};
use crate::rng::Rng;

/// With this much time left, a part is sent again.
const RESEND_TIME: Duration = Duration::from_millis(100);

/// Adapts the daemon's request handling (`kv_service::call::Call`) to the simulation.
pub struct KvCall {
    /// For a streamed put, the call of its current request.
    call: call::Call,
    user: Principal,
    /// The request of `call`. From a step that forwards it until the next step, it may have its user.
    envelope: Envelope,
    id: u64,
    is_from_client: bool,
    floor: u32,
    conditions: NodeConditions,
    stream: Option<Box<Stream>>,
}

struct Stream {
    put: StreamedPut,
    /// The part of the value that was not sent yet.
    rest: Bytes,
    part_bytes: usize,
    stage: StreamStage,
    /// When the part that has failed is sent again.
    resends_at: Option<Time>,
}

/// The request of a stream that is under way.
enum StreamStage {
    Part,
    Finish,
    Abandon(Failure),
}

impl Call<Kv> for KvCall {
    fn new(envelope: Envelope, deadline: Time, hops: u8, follows_redirects: bool) -> KvCall {
        // The client knows only the first shard map (epoch 1), so a node with a newer map can
        // redirect it.
        let client_epoch = follows_redirects.then_some(1);
        let (user, request) = envelope.open();
        let may_use_relay = request != barrier(ReadLevel::Linearizable);
        let call =
            with_user(call::Call::new(request, deadline, hops, Limits::default()), user.clone());
        let call = call.with_client_epoch(client_epoch).with_relay(may_use_relay);
        let conditions = NodeConditions::default();
        KvCall {
            envelope: call.request().into(),
            call,
            user,
            id: 0,
            is_from_client: hops == 0,
            floor: 0,
            conditions,
            stream: None,
        }
    }

    fn set_id(&mut self, id: u64) {
        self.id = id;
    }

    fn set_floor(&mut self, level: u32) {
        self.floor = level;
    }

    fn allow_faults(&mut self) {
        self.conditions = NodeConditions::random(self.id);
    }

    fn request(&self) -> &Envelope {
        &self.envelope
    }

    fn step(
        &mut self,
        now: Time,
        view: &NodeView,
        state: &SharedStore,
        input: CallInput<Kv>,
    ) -> CallStep<Kv> {
        self.envelope.user = None;
        if matches!(input, CallInput::Begin) && self.is_from_client && self.stream.is_none() {
            self.begin_stream(state);
        }
        let resends_at = self.stream.as_mut().and_then(|it| it.resends_at.take());
        let input = match input {
            CallInput::Waited if resends_at.is_some() => call::Input::Begin,
            CallInput::Begin => call::Input::Begin,
            CallInput::Proposed(outcome) => call::Input::Proposed(outcome),
            CallInput::ReadBarrier(result) => call::Input::ReadBarrier(result),
            CallInput::WrongCluster => call::Input::WrongCluster,
            CallInput::Forwarded(answer) => call::Input::Forwarded(ForwardResult::Answered(answer)),
            CallInput::NothingSent => call::Input::Forwarded(ForwardResult::NothingSent),
            CallInput::ConnectionBroken => call::Input::Forwarded(ForwardResult::Unanswered),
            CallInput::Waited => call::Input::Waited,
            CallInput::DeadlinePassed => call::Input::DeadlinePassed,
        };
        let NodeView { me, leader, leader_term, last_contact, is_restoring } = *view;
        let phase = if is_restoring { Phase::Restoring } else { Phase::Serving };
        let ownership = state.ownership();
        let local_view = LocalView {
            me,
            leader,
            leader_term,
            last_leader_contact: last_contact,
            phase,
            ownership: ownership.as_deref(),
        };
        let step =
            self.conditions.step(&mut self.call, (now, &local_view, input), (state, self.floor));
        if let Step::Forward { .. } | Step::ForwardToCluster { .. } = step {
            self.envelope = request_to_forward(&self.call, state);
        }
        match step {
            Step::Propose(command) => CallStep::Propose(command),
            Step::ReadBarrier => CallStep::ReadBarrier,
            Step::Read => CallStep::Read,
            Step::Forward { to, hops } => CallStep::Forward { to, hops },
            Step::ForwardToCluster { urls, hops, .. } => CallStep::ForwardToCluster { urls, hops },
            Step::WaitToRetry { until } => CallStep::WaitToRetry { until },
            Step::Answer(result) => match self.end_request(now, result) {
                Some(result) => CallStep::End(self.load(result, state)),
                None => match self.stream.as_ref().and_then(|it| it.resends_at) {
                    Some(until) => CallStep::WaitToRetry { until },
                    None => self.step(now, view, state, CallInput::Begin),
                },
            },
        }
    }

    fn probe(
        &mut self,
        me: NodeId,
        membership: &Membership,
        last_failed: NodeId,
    ) -> Option<(NodeId, Envelope, u8)> {
        self.call
            .probe(me, membership, last_failed)
            .map(|(to, probe)| (to, probe.into(), call::HOPS_MAX))
    }

    fn has_waited_for_move(&self) -> bool {
        self.call.has_waited_for_move()
    }

    fn read(&self, now: Time, state: &SharedStore) -> Option<KvResult> {
        let read_count = state.values().stats().reads;
        let result = self.call.read(now, state)?;
        assert!(
            self.call.reads_files() || state.values().stats().reads == read_count,
            "a thread that serves connections has read the disk"
        );
        Some(self.load(result, state))
    }
}

impl KvCall {
    pub(super) fn current(&self) -> &call::Call {
        &self.call
    }

    /// Streams every second put of several chunks. Each attempt decides anew.
    fn begin_stream(&mut self, store: &SharedStore) -> Option<()> {
        let (layout, mut rng) = (store.layout()?, Rng::new(self.id));
        let mut request = self.call.request().clone();
        let rest = match &mut request {
            Request::Put { key, value, .. }
                if can_stream(key, value.len() as u64, store, &Meter::new(u64::MAX)) =>
            {
                std::mem::take(value)
            }
            Request::Transaction { command, idempotency_key }
                if store.ownership().is_none() && command.otherwise.is_empty() =>
            {
                let mut transaction = Command::clone(command);
                let value = std::mem::take(transaction.values_mut().pop()?);
                request = transaction.into_request().with_idempotency_key(idempotency_key.clone());
                value
            }
            _ => return None,
        };
        if rest.len() <= layout.chunk_bytes || rng.coin() {
            return None;
        }
        let put = StreamedPut::begin(request, Some(rest.len() as u64), layout, self.id)?;
        let part_bytes = layout.chunk_bytes * rng.range(1..4) as usize;
        let mut stream =
            Stream { put, rest, part_bytes, stage: StreamStage::Part, resends_at: None };
        self.begin_request(stream.next_request());
        self.stream = Some(Box::new(stream));
        Some(())
    }

    fn begin_request(&mut self, request: Request) {
        self.envelope = (&request).into();
        let call = call::Call::new(request, self.call.deadline(), 0, Limits::default());
        self.call = with_user(call.with_relay(true), self.user.clone());
    }

    /// Takes the result of the current request. Returns `None` if another one has begun.
    fn end_request(&mut self, now: Time, result: KvResult) -> Option<KvResult> {
        let Some(stream) = &mut self.stream else { return Some(result) };
        let time_left = self.call.deadline().since(now);
        let request = match (&stream.stage, result) {
            (StreamStage::Part, Ok(_)) => stream.next_request(),
            (StreamStage::Part, Err(it)) => match pause_before_resending(it.reason, time_left) {
                Ok(pause) => {
                    stream.resends_at = Some(now + pause);
                    self.call.request().clone()
                }
                Err(failure) => {
                    assert!(
                        failure.reason != Reason::LeaderLost || time_left < RESEND_TIME,
                        "a change of leader ends a streamed put"
                    );
                    stream.abandon(failure)
                }
            },
            (StreamStage::Finish, Ok(answer)) => return Some(stream.put.answer(answer)),
            (StreamStage::Finish, Err(failure)) => stream.abandon(failure),
            (StreamStage::Abandon(failure), _) => return Some(Err(failure.clone())),
        };
        self.begin_request(request);
        None
    }

    fn load(&self, result: KvResult, store: &SharedStore) -> KvResult {
        let mut answer = result.inspect_err(|failure| {
            assert_ne!(failure.reason, Reason::IdempotencyKeyReused, "a retry is not recognized");
        })?;
        if answer.load_cached(store.values()) != 0 {
            let loaded = answer.load(store.values()).map_err(Failure::from);
            loaded.map_err(|it| failure_of_loading(self.call.request(), it))?;
        }
        Ok(answer)
    }
}

impl Stream {
    fn next_request(&mut self) -> Request {
        if self.rest.is_empty() {
            self.stage = StreamStage::Finish;
            return self.put.finish();
        }
        self.put.stage(&self.rest.split_to(self.part_bytes.min(self.rest.len())))
    }

    fn abandon(&mut self, failure: Failure) -> Request {
        self.stage = StreamStage::Abandon(failure);
        self.put.abandon()
    }
}

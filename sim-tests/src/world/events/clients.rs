//! The client side of requests: sends them, follows redirects, and interprets the responses. Each
//! client has at most one operation open (in progress). Calls of `marks.hit` only record that a
//! rare situation occurred, to measure coverage.

use std::time::Duration;

use raft_core::types::Time;

use crate::app::observed::ObservedState;
use crate::app::{AnswerKind, App, OpId};
use crate::observers::marks::CoverageMark;
use crate::observers::trace::{OpEnd, TraceEvent};
use crate::plan::{ClientOp, Machine, OpKind};
use crate::world::World;
use crate::world::call::Caller;
use crate::world::client::{OpenOp, Response};
use crate::world::packet::Packet;
use crate::world::queue::Event;

/// The maximum number of operations that wait behind a client's open operation. Further ones are
/// skipped.
const QUEUED_OPS_MAX: usize = 16;

/// The maximum number of redirects that a client follows for one request.
const REDIRECTS_MAX: u8 = 3;

/// The maximum number of retries of a request whose outcome is unknown.
const RETRIES_MAX: u8 = 3;

/// How much longer than the request's own timeout a client waits for a response.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_millis(500);

impl<A: App> World<A> {
    pub(in crate::world) fn enqueue_op(&mut self, op: ClientOp) {
        let client = &mut self.clients[usize::from(op.client)];
        if client.queue.len() < QUEUED_OPS_MAX {
            client.queue.push_back(op);
            self.begin_next_op(op.client);
        }
    }

    /// Begins the next queued operation, if none is open.
    fn begin_next_op(&mut self, client_id: u8) {
        let client = &mut self.clients[usize::from(client_id)];
        if client.open_op.is_some() {
            return;
        }
        let Some(planned_op) = client.queue.pop_front() else { return };
        let id = OpId(self.counts.ops as u32);
        self.counts.ops += 1;
        if let Some(via) = planned_op.via {
            client.target = via;
        }
        let to = client.target;
        let state = self.hosts[to].running().map(|it| it.replica.state());
        let state = state.filter(|it| !it.is_restoring()).map(ObservedState::inner);
        let last_answer = client.last_answers.get(&planned_op.key);
        let request = A::make_request_at((state, self.now), &planned_op, id, last_answer);
        self.emit(TraceEvent::OpBegun { op: id, planned: &planned_op, to, request: &request });
        self.clients[usize::from(client_id)].open_op = Some(OpenOp {
            id,
            planned_op,
            request,
            connections_refused: 0,
            redirects: 0,
            retries: 0,
            attempt_deadline: Time(0),
        });
        self.begin_attempt(client_id);
    }

    /// Sends the open request for the first time, or again after an unknown outcome.
    fn begin_attempt(&mut self, client_id: u8) {
        let open =
            self.clients[usize::from(client_id)].open_op.as_mut().expect("an operation is open");
        open.attempt_deadline = self.now + open.planned_op.timeout + RESPONSE_GRACE_PERIOD;
        self.queue.push(open.attempt_deadline, Event::ClientTimeout(client_id, open.id.0));
        self.send_request(client_id);
    }

    fn send_request(&mut self, client_id: u8) {
        let client = &self.clients[usize::from(client_id)];
        let Some(open) = &client.open_op else { return };
        let (op, to) = (open.id, client.target);
        let (request, timeout) = (open.request.clone(), open.planned_op.timeout);
        let delay = self.random_client_delay();
        self.send_packet(
            delay,
            Packet::Request { client: client_id, op, to, request: Box::new(request), timeout },
        );
    }

    fn random_client_delay(&mut self) -> Duration {
        self.rng.uniform_duration(Duration::from_micros(50), Duration::from_micros(400))
    }

    pub(super) fn on_request(
        &mut self,
        client_id: u8,
        op: OpId,
        to: Machine,
        request: A::Request,
        timeout: Duration,
    ) {
        if self.hosts[to].running().is_none() {
            self.marks.hit(CoverageMark::ConnectionRefused);
            return self.respond(client_id, op, to, Response::ConnectionRefused);
        }
        let deadline = self.local_time(to) + timeout;
        self.begin_call(to, request, deadline, 0, Caller::Client(client_id, op));
    }

    pub(super) fn respond(
        &mut self,
        client_id: u8,
        op: OpId,
        from: Machine,
        response: Response<A>,
    ) {
        if self.hosts[from].faults.drops_answers && !matches!(response, Response::ConnectionRefused)
        {
            return self.marks.hit(CoverageMark::AnswerLost);
        }
        let delay = self.random_client_delay();
        self.send_packet(
            delay,
            Packet::Response { client: client_id, op, response: Box::new(response) },
        );
    }

    pub(super) fn on_response(&mut self, client_id: u8, op: OpId, response: Response<A>) {
        let machine_count = self.plan.machine_count();
        let client = &mut self.clients[usize::from(client_id)];
        let Some(open) = client.open_op.as_mut().filter(|open| open.id == op) else { return };
        let next_machine = Machine((client.target.0 + 1) % machine_count);
        match response {
            Response::ConnectionRefused => {
                // Nothing was sent, so it is safe to try another machine.
                client.target = next_machine;
                open.connections_refused += 1;
                if open.connections_refused < machine_count {
                    return self.send_request(client_id);
                }
                self.end_op(client_id, OpEnd::NotApplied);
            }
            Response::ConnectionBroken => {
                client.target = next_machine;
                self.retry_or_give_up(client_id);
            }
            Response::Answer(answer, _)
                if open.redirects < REDIRECTS_MAX && !A::redirect_urls(&answer).is_empty() =>
            {
                open.redirects += 1;
                self.marks.hit(CoverageMark::ClientRedirected);
                let owner = self.pick_machine_from_urls(A::redirect_urls(&answer));
                self.clients[usize::from(client_id)].target = owner.unwrap_or(next_machine);
                self.send_request(client_id);
            }
            Response::Answer(answer, at) => match A::classify(&answer) {
                AnswerKind::Answered => {
                    if A::is_failed_condition(&answer) {
                        self.marks.hit(CoverageMark::ConditionFailed);
                    }
                    if A::has_more_pages(&answer) {
                        self.marks.hit(CoverageMark::ListContinued);
                        client.queue.push_front(open.planned_op);
                    }
                    self.end_op(client_id, OpEnd::Answered { answer, at });
                }
                AnswerKind::NotApplied => {
                    client.target = next_machine;
                    self.end_op(client_id, OpEnd::NotApplied);
                }
                AnswerKind::Unknown => self.retry_or_give_up(client_id),
            },
        }
    }

    /// If the current attempt has timed out, the client switches to the next machine, and either
    /// retries or gives up.
    pub(in crate::world) fn on_client_timeout(&mut self, client_id: u8, op: OpId) {
        let (now, machine_count) = (self.now, self.plan.machine_count());
        let client = &mut self.clients[usize::from(client_id)];
        // The timeout of an earlier attempt does not end a later one.
        if client.open_op.as_ref().is_some_and(|open| open.id == op && open.attempt_deadline <= now)
        {
            client.target = Machine((client.target.0 + 1) % machine_count);
            self.retry_or_give_up(client_id);
        }
    }

    /// Retries the open request if that is safe and retries are left. Otherwise ends the operation
    /// with an unknown outcome.
    fn retry_or_give_up(&mut self, client_id: u8) {
        let client = &mut self.clients[usize::from(client_id)];
        let open = client.open_op.as_mut().expect("an operation is open");
        if !A::is_safe_to_retry(&open.request) || open.retries == RETRIES_MAX {
            return self.end_op(client_id, OpEnd::Unknown);
        }
        open.retries += 1;
        open.connections_refused = 0;
        self.marks.hit(CoverageMark::WriteRetried);
        self.begin_attempt(client_id);
    }

    fn end_op(&mut self, client_id: u8, end: OpEnd<A>) {
        let client = &mut self.clients[usize::from(client_id)];
        let open = client.open_op.take().expect("an operation is open");
        let is_write = A::is_write(&open.request);
        let end = match end {
            // A failed read never changes anything.
            OpEnd::Unknown if !is_write => OpEnd::NotApplied,
            // The last attempt was not applied, but an earlier one might have been.
            OpEnd::NotApplied if open.retries != 0 => OpEnd::Unknown,
            end => end,
        };
        match &end {
            OpEnd::Answered { .. } if is_write => self.counts.writes_acknowledged += 1,
            OpEnd::NotApplied if is_write => self.marks.hit(CoverageMark::WriteNotApplied),
            OpEnd::Unknown => self.marks.hit(CoverageMark::WriteUnknown),
            _ => {}
        }
        self.record_probe_result(client_id, matches!(end, OpEnd::Answered { .. }));
        self.emit(TraceEvent::OpEnded { op: open.id, client: client_id, end: &end });
        // The client builds its next request for a key from the last answer about that key.
        // `last_answers` is indexed by key number. In a lease operation the same number stands for
        // a different key, so the answer to a lease operation is not stored.
        if let OpEnd::Answered { answer, .. } = end
            && open.planned_op.kind != OpKind::Lease
        {
            self.clients[usize::from(client_id)].last_answers.insert(open.planned_op.key, answer);
        }
        self.begin_next_op(client_id);
    }
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::plan::Plan;

    #[test]
    fn each_attempt_gets_its_full_timeout() {
        let mut world = World::<Kv>::new(Plan::default());
        let time_at_millis = |millis| Time(0) + Duration::from_millis(millis);
        let retries = |world: &World<Kv>| world.clients[0].open_op.as_ref().expect("open").retries;
        let (kind, timeout) = (OpKind::Put, Duration::from_secs(1));
        // The workload gives a put of size 4 an idempotency key, so the client may retry the put.
        world.enqueue_op(ClientOp { client: 0, kind, key: 0, size: 4, timeout, via: None });
        world.now = time_at_millis(900);
        world.on_response(0, OpId(0), Response::ConnectionBroken);
        assert_eq!(retries(&world), 1);
        world.now = time_at_millis(1_500);
        world.on_client_timeout(0, OpId(0));
        assert_eq!(retries(&world), 1, "the timeout of the first attempt is ignored");
        world.now = time_at_millis(2_400);
        world.on_client_timeout(0, OpId(0));
        assert_eq!(retries(&world), 2);
    }
}

//! The client side of requests: sends them, follows redirects, and interprets the responses. Each
//! client has at most one operation open (in progress). Calls of `marks.hit` only record that a
//! rare situation occurred, to measure coverage.

use std::time::Duration;

use raft_core::types::Time;

use crate::app::{AnswerKind, App, OpId};
use crate::observers::marks::Mark;
use crate::observers::trace::{OpEnd, TraceEvent};
use crate::plan::{ClientOp, Machine, OpKind};
use crate::world::World;
use crate::world::call::Caller;
use crate::world::client::{OpenOp, Response};
use crate::world::packet::Packet;
use crate::world::queue::Event;

/// The maximum number of operations that wait behind a client's open operation. Further ones are
/// skipped.
const QUEUE_MAX: usize = 16;

/// The maximum number of redirects that a client follows for one request.
const REDIRECTS_MAX: u8 = 3;

/// The maximum number of retries of a request whose outcome is unknown.
const RETRIES_MAX: u8 = 3;

/// How much longer than the request's own timeout a client waits for a response.
const RESPONSE_GRACE: Duration = Duration::from_millis(500);

impl<A: App> World<A> {
    pub(in crate::world) fn enqueue_op(&mut self, op: ClientOp) {
        let client = &mut self.clients[usize::from(op.client)];
        if client.queue.len() < QUEUE_MAX {
            client.queue.push_back(op);
            self.begin_op(op.client);
        }
    }

    /// Begins the next queued operation, if none is open.
    fn begin_op(&mut self, number: u8) {
        let client = &mut self.clients[usize::from(number)];
        if client.open.is_some() {
            return;
        }
        let Some(planned) = client.queue.pop_front() else { return };
        let op = OpId(self.counts.ops as u32);
        self.counts.ops += 1;
        if let Some(via) = planned.via {
            client.target = via;
        }
        let to = client.target;
        let request = A::request(&planned, op, client.last_answers.get(&planned.key));
        self.emit(TraceEvent::OpBegun { op, planned: &planned, to, request: &request });
        self.clients[usize::from(number)].open = Some(OpenOp {
            op,
            planned,
            request,
            connections_refused: 0,
            redirects: 0,
            repeats: 0,
            gives_up_at: Time(0),
        });
        self.begin_attempt(number);
    }

    /// Sends the open request for the first time, or again after an unknown outcome.
    fn begin_attempt(&mut self, number: u8) {
        let open = self.clients[usize::from(number)].open.as_mut().expect("an operation is open");
        open.gives_up_at = self.now + open.planned.timeout + RESPONSE_GRACE;
        self.queue.push(open.gives_up_at, Event::ClientTimeout(number, open.op.0));
        self.send_request(number);
    }

    fn send_request(&mut self, number: u8) {
        let client = &self.clients[usize::from(number)];
        let Some(open) = &client.open else { return };
        let (op, to) = (open.op, client.target);
        let (request, timeout) = (open.request.clone(), open.planned.timeout);
        let delay = self.client_delay();
        self.send_packet(
            delay,
            Packet::Request { client: number, op, to, request: Box::new(request), timeout },
        );
    }

    fn client_delay(&mut self) -> Duration {
        self.rng.uniform_duration(Duration::from_micros(50), Duration::from_micros(400))
    }

    pub(super) fn on_request(
        &mut self,
        client: u8,
        op: OpId,
        to: Machine,
        request: A::Request,
        timeout: Duration,
    ) {
        if self.hosts[to].running().is_none() {
            self.marks.hit(Mark::ConnectionRefused);
            return self.respond(client, op, to, Response::ConnectionRefused);
        }
        let deadline = self.local_time(to) + timeout;
        self.begin_call(to, request, deadline, 0, Caller::Client(client, op));
    }

    pub(super) fn respond(&mut self, client: u8, op: OpId, from: Machine, response: Response<A>) {
        if self.hosts[from].faults.drops_answers && !matches!(response, Response::ConnectionRefused)
        {
            return self.marks.hit(Mark::AnswerLost);
        }
        let delay = self.client_delay();
        self.send_packet(delay, Packet::Response { client, op, response: Box::new(response) });
    }

    pub(super) fn on_response(&mut self, number: u8, op: OpId, response: Response<A>) {
        let machines = self.plan.machine_count();
        let client = &mut self.clients[usize::from(number)];
        let Some(open) = client.open.as_mut().filter(|open| open.op == op) else { return };
        let next = Machine((client.target.0 + 1) % machines);
        match response {
            Response::ConnectionRefused => {
                // Nothing was sent, so it is safe to try another machine.
                client.target = next;
                open.connections_refused += 1;
                if open.connections_refused < machines {
                    return self.send_request(number);
                }
                self.end_op(number, OpEnd::NotApplied);
            }
            Response::ConnectionBroken => {
                client.target = next;
                self.retry_or_give_up(number);
            }
            Response::Answer(answer, _)
                if open.redirects < REDIRECTS_MAX && !A::redirect(&answer).is_empty() =>
            {
                open.redirects += 1;
                self.marks.hit(Mark::Redirected);
                let owner = self.machine_of_url(A::redirect(&answer));
                self.clients[usize::from(number)].target = owner.unwrap_or(next);
                self.send_request(number);
            }
            Response::Answer(answer, at) => match A::classify(&answer) {
                AnswerKind::Answered => {
                    if A::is_failed_condition(&answer) {
                        self.marks.hit(Mark::ConditionFailed);
                    }
                    if A::has_more(&answer) {
                        self.marks.hit(Mark::ListContinued);
                        client.queue.push_front(open.planned);
                    }
                    self.end_op(number, OpEnd::Answered { answer, at });
                }
                AnswerKind::NotApplied => {
                    client.target = next;
                    self.end_op(number, OpEnd::NotApplied);
                }
                AnswerKind::Unknown => self.retry_or_give_up(number),
            },
        }
    }

    /// Gives up an attempt that is still open after its timeout.
    pub(in crate::world) fn on_client_timeout(&mut self, number: u8, op: OpId) {
        let (now, machines) = (self.now, self.plan.machine_count());
        let client = &mut self.clients[usize::from(number)];
        // The timeout of an earlier attempt does not end a later one.
        if client.open.as_ref().is_some_and(|open| open.op == op && open.gives_up_at <= now) {
            client.target = Machine((client.target.0 + 1) % machines);
            self.retry_or_give_up(number);
        }
    }

    /// Retries the open request if that is safe and retries are left. Otherwise ends the operation
    /// with an unknown outcome.
    fn retry_or_give_up(&mut self, number: u8) {
        let client = &mut self.clients[usize::from(number)];
        let open = client.open.as_mut().expect("an operation is open");
        if !A::is_repeatable(&open.request) || open.repeats == RETRIES_MAX {
            return self.end_op(number, OpEnd::Unknown);
        }
        open.repeats += 1;
        open.connections_refused = 0;
        self.marks.hit(Mark::Repeated);
        self.begin_attempt(number);
    }

    fn end_op(&mut self, number: u8, end: OpEnd<A>) {
        let client = &mut self.clients[usize::from(number)];
        let open = client.open.take().expect("an operation is open");
        let is_write = A::is_write(&open.request);
        let end = match end {
            // A failed read never changes anything.
            OpEnd::Unknown if !is_write => OpEnd::NotApplied,
            // The last attempt was not applied, but an earlier one might have been.
            OpEnd::NotApplied if open.repeats != 0 => OpEnd::Unknown,
            end => end,
        };
        match &end {
            OpEnd::Answered { .. } if is_write => self.counts.writes_acknowledged += 1,
            OpEnd::NotApplied if is_write => self.marks.hit(Mark::WriteNotApplied),
            OpEnd::Unknown => self.marks.hit(Mark::WriteUnknown),
            _ => {}
        }
        self.record_probe_result(number, matches!(end, OpEnd::Answered { .. }));
        self.emit(TraceEvent::OpEnded { op: open.op, client: number, end: &end });
        // Lease operations use keys of their own, but the same key numbers. So their answers must
        // not replace the last answer for an ordinary key.
        if let OpEnd::Answered { answer, .. } = end
            && open.planned.kind != OpKind::Lease
        {
            self.clients[usize::from(number)].last_answers.insert(open.planned.key, answer);
        }
        self.begin_op(number);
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
        let at = |millis| Time(0) + Duration::from_millis(millis);
        let repeats = |world: &World<Kv>| world.clients[0].open.as_ref().expect("open").repeats;
        let (kind, timeout) = (OpKind::Put, Duration::from_secs(1));
        // A put of size 4 gets a retry key, so the client may retry it.
        world.enqueue_op(ClientOp { client: 0, kind, key: 0, size: 4, timeout, via: None });
        world.now = at(900);
        world.on_response(0, OpId(0), Response::ConnectionBroken);
        assert_eq!(repeats(&world), 1);
        world.now = at(1_500);
        world.on_client_timeout(0, OpId(0));
        assert_eq!(repeats(&world), 1, "the timeout of the first attempt is ignored");
        world.now = at(2_400);
        world.on_client_timeout(0, OpId(0));
        assert_eq!(repeats(&world), 2);
    }
}

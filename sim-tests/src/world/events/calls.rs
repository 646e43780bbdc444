//! Requests inside the nodes. For each request, the application's own [`Call`] decides on the next
//! step. This module carries the step out and gives the result to the call.

use std::time::Duration;

use raft_core::consensus::event::{ProposalRefusal, ReadRefusal};
use raft_core::proposals::{Outcome, UnknownCause};
use raft_core::replica::Input;
use raft_core::types::{Index, NodeId, ProposalId, ReadId, Time};

use crate::app::{App, Call, CallInput, CallStep, LogIndex};
use crate::observers::marks::{Mark, Marks};
use crate::observers::trace::TraceEvent;
use crate::plan::Machine;
use crate::world::World;
use crate::world::call::{ActiveCall, CallId, CallStage, Caller};
use crate::world::client::Response;
use crate::world::packet::Packet;
use crate::world::queue::{Event, ProcessEvent};

/// How long new reads are collected into a batch while earlier reads are still waiting for their
/// round of heartbeats. This equals the daemon's shortest batch window.
const READ_BATCH_WINDOW: Duration = Duration::from_millis(1);

impl<A: App> World<A> {
    /// A node begins to work on a request.
    pub(super) fn begin_call(
        &mut self,
        machine: Machine,
        request: A::Request,
        deadline: Time,
        hops: u8,
        caller: Caller,
    ) {
        self.last_call.0 += 1;
        let id = self.last_call;
        // With several clusters, every second client follows redirects. For the other clients, the
        // node forwards the request.
        let follows_redirects = 1 < self.plan.clusters
            && matches!(caller, Caller::Client(client, _) if client % 2 == 1);
        let call = A::Call::new(request, deadline, hops, follows_redirects);
        let stage = CallStage::InReplica;
        let at = LogIndex { cluster: self.plan.cluster_of(machine), index: Index(0) };
        let applied_before = self.applied_index(machine);
        let active = ActiveCall { machine, call, caller, deadline, stage, at, applied_before };
        self.calls.insert(id, Box::new(active));
        self.step_call(id, CallInput::Begin, None);
    }

    /// Gives a call the result of its last step, and carries out the next step. If another node has
    /// answered the forwarded request, `at` is the log index that came with the answer.
    pub(super) fn step_call(&mut self, id: CallId, input: CallInput<A>, at: Option<LogIndex>) {
        let Some(active) = self.calls.get_mut(&id) else {
            return self.record_task_result(id, input);
        };
        let machine = active.machine;
        let host = &mut self.hosts[machine];
        let (local, me) = (host.clock.read(self.now), host.id);
        let Some(running) = host.running_mut() else { return };
        if let Some(at) = at {
            active.at = at;
        }
        // Set the cluster along with the index: an earlier, forwarded attempt might have left
        // another cluster's log index in `active.at`.
        let in_own_log = |index| LogIndex { cluster: self.plan.cluster_of(machine), index };
        match &input {
            CallInput::Proposed(Outcome::Applied { at, .. }) => active.at = in_own_log(at.index),
            input => record_input_coverage(&mut self.marks, input),
        }
        let view = running.view(me);
        let is_after_barrier = matches!(input, CallInput::ReadBarrier(_));
        let has_waited_for_move = active.call.has_waited_for_move();
        match active.call.step(local, &view, running.replica.state().inner(), input) {
            CallStep::Propose(command) => {
                active.stage = CallStage::InReplica;
                let proposal = ProposalId(running.next_id());
                running.proposals.insert(proposal, id);
                let deadline = active.deadline;
                running.inbox.requests.push_back(Input::Propose {
                    id: proposal,
                    command,
                    deadline,
                });
                self.request_pass(machine);
            }
            CallStep::ReadBarrier => {
                active.stage = CallStage::InReplica;
                let read = ReadId(running.next_id());
                running.reads.insert(read, id);
                running
                    .inbox
                    .requests
                    .push_back(Input::Read { id: read, deadline: active.deadline });
                if running.replica.raft().is_confirming_reads() {
                    self.schedule_after(machine, READ_BATCH_WINDOW, ProcessEvent::RaftPass);
                } else {
                    self.request_pass(machine);
                }
            }
            CallStep::Read => {
                if is_after_barrier && view.leader != Some(me) {
                    self.marks.hit(Mark::FollowerRead);
                }
                active.at = in_own_log(running.replica.applied());
                match active.call.read(local, running.replica.state().inner()) {
                    Some(answer) => self.end_call(id, answer),
                    None => self.step_call(id, CallInput::WrongCluster, None),
                }
            }
            CallStep::Forward { to, hops } => {
                self.marks.hit(if hops < 2 { Mark::Forwarded } else { Mark::ForwardedTwice });
                self.forward(id, self.machine_of_node(to), Some(to), hops);
            }
            CallStep::ForwardToCluster { urls, hops } => {
                self.marks.hit(Mark::ForwardedToCluster);
                let receiver = self.machine_of_url(&urls);
                self.forward(id, receiver, None, hops);
            }
            CallStep::WaitForLeader { until } => {
                self.marks.hit(Mark::WaitedForLeader);
                running.waiting_for_leader.push((id, view.leader));
                let until = host.clock.world_time(until).max(self.now);
                active.stage = CallStage::WaitingForLeader(until);
                self.queue.push(until, Event::CallTimeout(id));
                if !has_waited_for_move && active.call.has_waited_for_move() {
                    let (request, since) = (&active.call.request().clone(), active.applied_before);
                    self.marks.hit(Mark::RequestHeld);
                    self.emit(TraceEvent::Held { machine, request, since });
                }
            }
            CallStep::End(answer) => self.end_call(id, answer),
        }
    }

    /// Handles the end of a wait or a deadline, unless the call has moved on since the timer was
    /// set.
    pub(in crate::world) fn on_call_timeout(&mut self, id: CallId) {
        let Some(active) = self.calls.get(&id) else { return };
        match active.stage {
            CallStage::WaitingForLeader(until) if until <= self.now => {
                if let Some(running) = self.hosts[active.machine].running_mut() {
                    running.waiting_for_leader.retain(|(call, _)| *call != id);
                }
                self.step_call(id, CallInput::Waited, None);
            }
            CallStage::Forwarded(until) if until <= self.now => {
                self.step_call(id, CallInput::DeadlinePassed, None);
            }
            _ => {}
        }
    }

    fn end_call(&mut self, id: CallId, answer: A::Answer) {
        let active = self.calls.remove(&id).expect("the call was active");
        let ActiveCall { machine, caller, at, .. } = *active;
        match caller {
            Caller::Client(client, op) => {
                self.respond(client, op, machine, Response::Answer(answer, at));
            }
            Caller::Node(origin, call) => {
                let response = Response::Answer(A::reencode_answer(answer), at);
                let packet = Packet::ForwardResponse { call, response: Box::new(response) };
                if !self.send_reliably(machine, origin, packet) {
                    self.on_forward_lost(origin, call, machine);
                }
            }
            Caller::Operator(cluster) => self.on_operator_answer(cluster, &answer),
            Caller::Task(step) => self.record_task_result(step, CallInput::Forwarded(answer)),
        }
    }

    /// Forwards the request of a call to machine `to`. If `node` is set, only that node may serve
    /// the request.
    fn forward(&mut self, id: CallId, to: Option<Machine>, node: Option<NodeId>, hops: u8) {
        let Some(to) = to else {
            return self.step_call(id, CallInput::NothingSent, None);
        };
        let Some(active) = self.calls.get_mut(&id) else { return };
        let (from, request) = (active.machine, active.call.request().clone());
        let clock = self.hosts[from].clock;
        let until = clock.world_time(active.deadline);
        active.stage = CallStage::Forwarded(until);
        let timeout = active.deadline.since(clock.read(self.now));
        self.queue.push(until, Event::CallTimeout(id));
        let request = A::reencode_request(request);
        let packet =
            Packet::Forward { call: id, from, to, node, request: Box::new(request), hops, timeout };
        if !self.send_reliably(from, to, packet) {
            self.on_forward_lost(from, id, to);
        }
    }

    /// Handles a broken connection after `origin` forwarded a request to `target`. If packets from
    /// `target` still reach `origin`, `origin` notices the break. Otherwise it waits until the
    /// deadline.
    pub(super) fn on_forward_lost(&mut self, origin: Machine, call: CallId, target: Machine) {
        if self.network.is_open(target, origin) {
            let after =
                self.rng.uniform_duration(Duration::from_millis(1), Duration::from_millis(200));
            let response = Response::ConnectionBroken;
            self.send_packet(after, Packet::ForwardResponse { call, response: Box::new(response) });
        }
    }

    pub(super) fn on_forward(
        &mut self,
        call: CallId,
        from: Machine,
        to: Machine,
        node: Option<NodeId>,
        request: A::Request,
        (hops, timeout): (u8, Duration),
    ) {
        let host = &self.hosts[to];
        if host.running().is_none() || node.is_some_and(|node| host.id != node) {
            // The intended node is not running here. The sender sees either a refused connection
            // (nothing was sent), or an open connection that broke after the request was sent.
            let response = match self.rng.coin() {
                true => Response::ConnectionRefused,
                false => Response::ConnectionBroken,
            };
            self.send_reliably(
                to,
                from,
                Packet::ForwardResponse { call, response: Box::new(response) },
            );
            return;
        }
        let deadline = self.local_time(to) + timeout;
        self.begin_call(to, request, deadline, hops, Caller::Node(from, call));
    }

    pub(super) fn on_forward_response(&mut self, call: CallId, response: Response<A>) {
        let is_forwarded = |active: &ActiveCall<A>| matches!(active.stage, CallStage::Forwarded(_));
        if !self.calls.get(&call).is_some_and(|it| is_forwarded(it))
            && !self.tasks.contains_key(&call)
        {
            return;
        }
        match response {
            Response::Answer(answer, at) => {
                self.step_call(call, CallInput::Forwarded(answer), Some(at));
            }
            Response::ConnectionBroken => self.step_call(call, CallInput::ConnectionBroken, None),
            Response::ConnectionRefused => self.step_call(call, CallInput::NothingSent, None),
        }
    }

    /// Ends the calls of a process that has ended, and notifies their callers.
    pub(super) fn drop_calls(&mut self, machine: Machine) {
        let mut callers = Vec::new();
        self.calls.retain(|_, active| {
            let stays = active.machine != machine;
            if !stays {
                callers.push(active.caller);
            }
            stays
        });
        for caller in callers {
            match caller {
                Caller::Client(client, op) => {
                    self.respond(client, op, machine, Response::ConnectionBroken);
                }
                Caller::Node(origin, call) => self.on_forward_lost(origin, call, machine),
                // Operators and tasks need no notification, because they retry after a timeout.
                Caller::Operator(_) | Caller::Task(_) => {}
            }
        }
    }
}

/// Records the coverage mark (a rare situation that some run must reach) for this input, if any.
fn record_input_coverage<A: App>(marks: &mut Marks, input: &CallInput<A>) {
    let mark = match input {
        CallInput::Proposed(Outcome::NotApplied) => Mark::ProposalDisplaced,
        CallInput::Proposed(Outcome::Unknown(UnknownCause::CoveredBySnapshot)) => {
            Mark::ProposalCoveredBySnapshot
        }
        CallInput::Proposed(Outcome::Unknown(UnknownCause::Deadline))
        | CallInput::DeadlinePassed => Mark::DeadlinePassed,
        CallInput::Proposed(Outcome::Refused(ProposalRefusal::NoSpace)) => Mark::RefusedNoSpace,
        CallInput::Proposed(Outcome::Refused(ProposalRefusal::Busy))
        | CallInput::ReadBarrier(Err(ReadRefusal::Busy)) => Mark::RefusedBusy,
        CallInput::ConnectionBroken => Mark::ForwardBroken,
        _ => return,
    };
    marks.hit(mark);
}

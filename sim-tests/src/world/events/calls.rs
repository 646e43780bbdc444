//! Simulates how the nodes process requests. Each request in progress is a [`Call`]: a state
//! machine of the application that decides on the next step, such as proposing or forwarding. This
//! module carries the step out and gives the result to the call.

use std::time::Duration;

use raft_core::consensus::event::{ProposalRefusal, ReadRefusal};
use raft_core::proposals::{Outcome, UnknownOutcomeCause};
use raft_core::replica::Input;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, NodeId, ReadId, Time};

use crate::app::{App, Call, CallInput, CallStep, LogIndex};
use crate::observers::marks::{CoverageMark, CoverageMarks};
use crate::observers::trace::TraceEvent;
use crate::plan::Machine;
use crate::world::call::{ActiveCall, CallId, CallStage, Caller};
use crate::world::client::Response;
use crate::world::packet::Packet;
use crate::world::queue::{Event, ProcessEvent};
use crate::world::{Phase, World};

/// A leader confirms reads with a round of heartbeats. While such a round is in progress, a new
/// read waits this long, so that several reads can share the next round. The value equals the
/// shortest such wait in the real server.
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
        self.last_call_id.0 += 1;
        let id = self.last_call_id;
        // With several clusters, every second client follows redirects. For the other clients, the
        // node forwards the request.
        let follows_redirects = 1 < self.plan.clusters
            && matches!(caller, Caller::Client(client, _) if client % 2 == 1);
        let mut call = A::Call::new(request, deadline, hops, follows_redirects);
        call.set_id(id.0);
        let floor = self.hosts[machine].dir().and_then(|it| self.floor_of(it)).map(|it| it.level());
        floor.inspect(|it| call.set_floor(*it));
        if matches!((&self.phase, caller), (Phase::Faults, Caller::Client(..) | Caller::Node(..))) {
            call.allow_faults();
        }
        let stage = CallStage::WaitingForReplica;
        let log_index = LogIndex { cluster: self.plan.cluster_of(machine), index: Index(0) };
        let applied_at_arrival = self.applied_index(machine);
        let active = ActiveCall {
            machine,
            call,
            caller,
            deadline,
            stage,
            log_index,
            applied_at_arrival,
            probe: None,
            floor,
        };
        self.calls.insert(id, Box::new(active));
        self.step_call(id, CallInput::Begin, None);
    }

    /// Gives a call the result of its last step, and carries out the next step. `log_index` is set
    /// if `input` is another node's answer to a forwarded request. It is the log index at which
    /// the request took effect on that node.
    pub(super) fn step_call(
        &mut self,
        id: CallId,
        input: CallInput<A>,
        log_index: Option<LogIndex>,
    ) {
        let Some(active) = self.calls.get_mut(&id) else {
            // The id may instead belong to a step of a task (background work; see `tasks.rs`).
            return self.record_task_result(id, input);
        };
        let machine = active.machine;
        let host = &mut self.hosts[machine];
        let (local_time, node_id) = (host.clock.read(self.now), host.id);
        let Some(running) = host.running_mut() else { return };
        if let Some(log_index) = log_index {
            active.log_index = log_index;
        }
        // `active.log_index` names a cluster and an index in that cluster's log. Always set both,
        // because an earlier attempt may have been forwarded and stored another cluster there.
        let in_own_log = |index| LogIndex { cluster: self.plan.cluster_of(machine), index };
        match &input {
            CallInput::Proposed(Outcome::Applied { at, .. }) => {
                active.log_index = in_own_log(at.index)
            }
            input => record_input_coverage(&mut self.marks, input),
        }
        let view = running.view(node_id);
        let is_after_barrier = matches!(input, CallInput::ReadBarrier(_));
        let has_waited_for_move = active.call.has_waited_for_move();
        let step = active.call.step(local_time, &view, running.replica.state().inner(), input);
        if let Some((_, member)) = active.probe.take() {
            running.waiting_for_leader.retain(|(call, _)| *call != id);
            match (&step, view.leader) {
                (CallStep::Forward { .. }, None) => self.marks.hit(CoverageMark::RequestRelayed),
                _ => running.last_failed_relay = member,
            }
        }
        if let Some(floor) = active.floor
            && running.replica.state().inner().cluster_level() < floor
        {
            match step {
                CallStep::WaitToRetry { .. } => {
                    self.marks.hit(CoverageMark::RequestWaitedBelowFloor)
                }
                // A state that is being restored, or that no leader reaches, says nothing about the level of its cluster.
                CallStep::Forward { .. } if view.is_restoring || view.leader.is_none() => {}
                CallStep::Propose(_) | CallStep::Read | CallStep::Forward { .. } => {
                    return self.check_at_floor(machine, "serves a request");
                }
                _ => {}
            }
        }
        match step {
            CallStep::Propose(command) if A::IS_EMBEDDED => {
                let deadline = active.deadline;
                self.submit(machine, id, command, deadline);
            }
            CallStep::ReadBarrier if A::IS_EMBEDDED => self.begin_read(machine, id),
            CallStep::Propose(command) => {
                let limiter = running.limiter.as_ref();
                if let Some(refusal) = limiter.and_then(|it| it.refusal(active.call.request())) {
                    self.marks.hit(CoverageMark::QuotaRefusedWrite);
                    return self.end_call(id, refusal);
                }
                active.stage = CallStage::WaitingForReplica;
                let deadline = active.deadline;
                self.propose(machine, id, command, deadline);
            }
            CallStep::ReadBarrier => {
                active.stage = CallStage::WaitingForReplica;
                let read_id = ReadId(running.next_request_id());
                running.reads.insert(read_id, id);
                running
                    .inbox
                    .requests
                    .push_back(Input::Read { id: read_id, deadline: active.deadline });
                if running.replica.raft().is_confirming_reads() {
                    self.schedule_for_process(machine, READ_BATCH_WINDOW, ProcessEvent::RaftPass);
                } else {
                    self.wake_raft_thread(machine);
                }
            }
            CallStep::Read => {
                if is_after_barrier && view.leader != Some(node_id) {
                    self.marks.hit(CoverageMark::FollowerRead);
                }
                active.log_index = in_own_log(running.replica.applied());
                match active.call.read(local_time, running.replica.state().inner()) {
                    Some(answer) => self.end_call(id, answer),
                    None => self.step_call(id, CallInput::WrongCluster, None),
                }
            }
            CallStep::Forward { to, hops } => {
                self.marks.hit(if hops < 2 {
                    CoverageMark::RequestForwarded
                } else {
                    CoverageMark::ForwardedTwice
                });
                self.forward(id, self.machine_of_node(to), Some(to), hops);
            }
            CallStep::ForwardToCluster { urls, hops } => {
                self.marks.hit(CoverageMark::ForwardedToCluster);
                let receiver = self.pick_machine_from_urls(&urls);
                self.forward(id, receiver, None, hops);
            }
            CallStep::WaitToRetry { until } => {
                self.marks.hit(CoverageMark::WaitedForLeader);
                running.waiting_for_leader.push((id, view.leader));
                let until = host.clock.world_time(until).max(self.now);
                active.stage = CallStage::WaitingForLeader(until);
                self.queue.push(until, Event::CallTimeout(id));
                if !has_waited_for_move && active.call.has_waited_for_move() {
                    let (request, applied_at_arrival) =
                        (&active.call.request().clone(), active.applied_at_arrival);
                    self.marks.hit(CoverageMark::RequestWaitedForMove);
                    self.emit(TraceEvent::RequestHeld { machine, request, applied_at_arrival });
                }
                self.probe_for_relay(id, until.since(self.now));
            }
            CallStep::End(answer) => self.end_call(id, answer),
        }
    }

    /// Sends the probe of a waiting call, if it has one.
    fn probe_for_relay(&mut self, id: CallId, timeout: Duration) {
        let Some(active) = self.calls.get_mut(&id) else { return };
        let (from, host) = (active.machine, &self.hosts[active.machine]);
        let Some(running) = host.running() else { return };
        let membership = running.replica.raft().log().membership();
        let probe = active.call.probe(host.id, membership, running.last_failed_relay);
        let Some((member, request, hops)) = probe else { return };
        self.last_call_id.0 += 1;
        let call = self.last_call_id;
        active.probe = Some((call, member));
        let Some(to) = self.machine_of_node(member) else { return };
        let (leader, request) = (Some(member), Box::new(A::reencode_request(request)));
        let packet = Packet::Forward { call, from, to, leader, request, hops, timeout };
        if !self.send_reliably(from, to, packet) {
            self.on_forward_lost(from, call, to);
        }
    }

    /// Ends a call's wait for a leader, for its turn to upload, or for the answer to a forwarded
    /// request. Does nothing if the call has moved on since the timer was set.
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
            CallStage::WaitingForReplica => self.resume_upload(active.machine, id),
            _ => {}
        }
    }

    fn end_call(&mut self, id: CallId, answer: A::Answer) {
        let active = self.calls.remove(&id).expect("the call was active");
        let ActiveCall { machine, caller, log_index, .. } = *active;
        match caller {
            Caller::Client(client, op) => {
                self.respond(client, op, machine, Response::Answer(answer, log_index));
            }
            Caller::Node(origin, call) => {
                let response = Response::Answer(A::reencode_answer(answer), log_index);
                let packet = Packet::ForwardResponse { call, response: Box::new(response) };
                if !self.send_reliably(machine, origin, packet) {
                    self.on_forward_lost(origin, call, machine);
                }
            }
            Caller::Operator(cluster) => self.on_first_shard_map_answer(cluster, &answer),
            Caller::Task(step_id) => self.record_task_result(step_id, CallInput::Forwarded(answer)),
        }
    }

    /// Forwards the request of a call to machine `to`. If `expected_node` is set, only that node
    /// may serve the request.
    fn forward(
        &mut self,
        id: CallId,
        to: Option<Machine>,
        expected_node: Option<NodeId>,
        hops: u8,
    ) {
        let Some(to) = to else {
            return self.step_call(id, CallInput::NothingSent, None);
        };
        let Some(active) = self.calls.get_mut(&id) else { return };
        let (from, request) = (active.machine, active.call.request().clone());
        let clock = self.hosts[from].clock;
        let world_deadline = clock.world_time(active.deadline);
        active.stage = CallStage::Forwarded(world_deadline);
        let timeout = active.deadline.since(clock.read(self.now));
        self.queue.push(world_deadline, Event::CallTimeout(id));
        let request = A::reencode_request(request);
        let packet = Packet::Forward {
            call: id,
            from,
            to,
            leader: expected_node,
            request: Box::new(request),
            hops,
            timeout,
        };
        if !self.send_reliably(from, to, packet) {
            self.on_forward_lost(from, id, to);
        }
    }

    /// Handles a connection that broke after `origin` forwarded a request to `target`. `origin`
    /// notices the break only if packets from `target` still reach it. Otherwise the call waits
    /// until its deadline.
    pub(super) fn on_forward_lost(&mut self, origin: Machine, call: CallId, target: Machine) {
        if self.network.is_link_up(target, origin) {
            let delay =
                self.rng.uniform_duration(Duration::from_millis(1), Duration::from_millis(200));
            let response = Response::ConnectionBroken;
            self.send_packet(delay, Packet::ForwardResponse { call, response: Box::new(response) });
        }
    }

    pub(super) fn on_forward(
        &mut self,
        call: CallId,
        from: Machine,
        to: Machine,
        expected_node: Option<NodeId>,
        request: A::Request,
        (hops, timeout): (u8, Duration),
    ) {
        let host = &self.hosts[to];
        if host.running().is_none() || expected_node.is_some_and(|node| host.id != node) {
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
        let call = if self.calls.get(&call).is_some_and(|it| is_forwarded(it))
            || self.tasks.contains_key(&call)
        {
            call
        } else {
            let prober = self.calls.iter().find(|(_, it)| it.probe.is_some_and(|it| it.0 == call));
            let Some((id, _)) = prober else { return };
            *id
        };
        match response {
            Response::Answer(answer, log_index) => {
                self.step_call(call, CallInput::Forwarded(answer), Some(log_index));
            }
            Response::ConnectionBroken => self.step_call(call, CallInput::ConnectionBroken, None),
            Response::ConnectionRefused => self.step_call(call, CallInput::NothingSent, None),
        }
    }

    /// Drops the calls of a machine whose process has ended, and notifies their callers.
    pub(super) fn drop_calls(&mut self, machine: Machine) {
        let mut callers = Vec::new();
        self.calls.retain(|_, active| {
            let is_on_other_machine = active.machine != machine;
            if !is_on_other_machine {
                callers.push(active.caller);
            }
            is_on_other_machine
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

/// Records the coverage mark that belongs to this input, if any. A mark stands for a rare situation
/// that at least one simulation run must reach.
fn record_input_coverage<A: App>(marks: &mut CoverageMarks, input: &CallInput<A>) {
    let mark = match input {
        CallInput::Proposed(Outcome::NotApplied) => CoverageMark::ProposalDisplaced,
        CallInput::Proposed(Outcome::Unknown(UnknownOutcomeCause::CoveredBySnapshot)) => {
            CoverageMark::ProposalCoveredBySnapshot
        }
        CallInput::Proposed(Outcome::Unknown(UnknownOutcomeCause::Deadline))
        | CallInput::DeadlinePassed => CoverageMark::DeadlinePassed,
        CallInput::Proposed(Outcome::Refused(ProposalRefusal::NoSpace)) => {
            CoverageMark::RefusedNoSpace
        }
        CallInput::Proposed(Outcome::Refused(ProposalRefusal::Busy))
        | CallInput::ReadBarrier(Err(ReadRefusal::Busy)) => CoverageMark::RefusedBusy,
        CallInput::ConnectionBroken => CoverageMark::ForwardBroken,
        _ => return,
    };
    marks.hit(mark);
}

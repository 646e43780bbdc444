//! Carries out what [`raft_core::cluster`] decides, over the simulated network. Half of the runs
//! use the library's protocol, and the others the daemon's.

use std::time::Duration;

use raft_core::cluster::{
    Action, Change, ChangeError, ChangeInput, ChangeRequest, ChangeStep, Contact, Input, RaftView,
};
use raft_core::consensus::event::MembershipChange;
use raft_core::internal::bootstrap::{Hello, Identity, NodeState};
use raft_core::level::LevelReport;
use raft_core::membership::{LearnerGoal, Member};
use raft_core::replica;
use raft_core::storage::Founding;
use raft_core::types::{NodeId, ReadId, Time};

use super::membership::CHANGE_TIMEOUT;
use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::plan::Machine;
use crate::rules::Rule;
use crate::world::World;
use crate::world::cluster_packet::{
    Answer, Applicant, ClusterPacket, HeldChange, PendingChange, ProcessId, Waiter,
};
use crate::world::host::Process;
use crate::world::network::Delivery;
use crate::world::node_config::{ALIAS_PREFIX, identity};
use crate::world::packet::Packet;
use crate::world::queue::ProcessEvent;
use crate::world::survey::{SurveyPurpose, SurveyResult};

const CALL_TIMEOUT: Duration = Duration::from_secs(1);

impl<A: App> World<A> {
    /// In the library, a call names the caller. In the daemon, a Raft message does, and a node asks
    /// for its new address to be recorded.
    pub(super) fn calls_name_the_caller(&self) -> bool {
        self.plan.seed.is_multiple_of(2)
    }

    pub(in crate::world) fn on_driver_timer(&mut self, machine: Machine) {
        if self.hosts[machine].driver_wake_at <= self.now {
            self.hosts[machine].driver_wake_at = Time::NEVER;
            self.step_driver(machine, Input::Wake);
        }
    }

    pub(super) fn step_driver(&mut self, machine: Machine, input: Input) {
        let (fenced_at, now) = (self.when_fenced(machine, &input), self.local_time(machine));
        let host = &mut self.hosts[machine];
        let status = host.running().map(|running| running.replica.raft().status());
        if let (Process::Repairing(process), Input::Contact(contact)) = (&mut host.process, &input)
        {
            contact.address.iter().for_each(|it| process.repair.add_peer(it.clone()));
        }
        let Some(driver) = &mut host.driver else { return };
        for action in
            driver.step(now, status.as_ref().map(|status| RaftView { status, now }), input)
        {
            self.carry_out_action(machine, action);
        }
        fenced_at.inspect(|at| self.check_fenced(machine, *at));
        self.follow_decision(machine);
        self.schedule_driver(machine);
    }

    pub(super) fn schedule_driver(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let Some(driver) = &host.driver else { return };
        let wake_at =
            host.clock.world_time(driver.deadline()).max(self.now + Duration::from_micros(10));
        if wake_at < host.driver_wake_at
            && (host.running().is_some()
                || matches!(host.process, Process::Forming(_)) && driver.decision().is_none())
        {
            host.driver_wake_at = wake_at;
            self.schedule_for_process_at(machine, wake_at, ProcessEvent::DriverTimer);
        }
    }

    fn carry_out_action(&mut self, machine: Machine, action: Action) {
        let (process, host) = (self.process_on(machine), &self.hosts[machine]);
        let me = identity(machine, host.id, host.has_alias);
        match action {
            Action::Call(call) => {
                let (address, expects_member) = (call.address.clone(), call.expects_member());
                self.call(machine, &address, expects_member, Waiter::Driver(call));
            }
            Action::AskToJoin(member) => {
                let wants_to_vote = host.driver.as_ref().is_some_and(|it| it.wants_to_vote());
                let (number, expected) =
                    (host.answered_admissions, Some(format!("{:016x}", host.id.0)));
                let request = ChangeRequest::Add { address: me.address, expected, wants_to_vote };
                let was_sent = self.send_change(
                    machine,
                    &member,
                    request,
                    Some(Applicant(process, number)),
                    false,
                );
                let timeout = if was_sent { CHANGE_TIMEOUT } else { CALL_TIMEOUT };
                self.answer_after(
                    timeout,
                    process,
                    Answer::Admission(number, Err("timeout".to_owned())),
                );
            }
            Action::Announce(member) if !self.calls_name_the_caller() => {
                self.send_change(
                    machine,
                    &member,
                    ChangeRequest::Move(me.node_id, me.address),
                    None,
                    false,
                );
            }
            Action::Propose(change) => self.propose_change(machine, change, LevelReport::default()),
            Action::ConfirmFounding => {
                // If this fails, the next process tries again.
                let _ = host.running().map(|it| Founding::Deliberate.store(&**it.dir.disk()));
            }
            Action::Fence(by) => {
                let _ = host.running().map(|it| Founding::Fenced(by).store(&**it.dir.disk()));
            }
            // A machine answers at both of its addresses.
            Action::Announce(_) | Action::Route(..) => {}
        }
    }

    pub(super) fn on_cluster_packet(&mut self, machine: Machine, packet: ClusterPacket) {
        match packet {
            ClusterPacket::Call { from, contact, waiter } => {
                contact.into_iter().for_each(|it| self.step_driver(machine, Input::Contact(it)));
                let (delay, hello) = match self.delay_between(machine, from.machine) {
                    Some(delay) => (delay, self.hello(machine).ok_or("connection refused")),
                    None => (CALL_TIMEOUT, Err("timeout")),
                };
                self.answer_after(delay, from, waiter.with_answer(hello.map_err(str::to_owned)));
            }
            ClusterPacket::Change { request, applicant, is_forwarded } => {
                self.begin_change(machine, request, applicant, is_forwarded)
            }
            ClusterPacket::Answer { incarnation, answer } => match answer {
                _ if self.hosts[machine].incarnation != incarnation => {}
                Answer::Driver(input) => self.step_driver(machine, input),
                Answer::Change(change, input) => self.step_change(machine, change, input),
                Answer::Admission(number, result) => {
                    if self.hosts[machine].answered_admissions == number {
                        self.hosts[machine].answered_admissions += 1;
                        self.step_driver(machine, Input::Admission(result));
                    }
                }
            },
        }
    }

    /// A node has received a request to change the members. It forwards it unless it leads.
    pub(super) fn begin_change(
        &mut self,
        machine: Machine,
        request: ChangeRequest,
        applicant: Option<Applicant>,
        is_forwarded: bool,
    ) {
        let (now, host) = (self.local_time(machine), &self.hosts[machine]);
        let leader = host.running().and_then(|running| running.replica.raft().leader());
        match (host.running(), leader.and_then(|id| self.machine_of_node(id))) {
            (Some(running), _) if leader == Some(host.id) => {
                let leaving = match request {
                    ChangeRequest::Remove(id) => {
                        id.filter(|id| self.is_certainly_member(machine, *id))
                    }
                    _ => None,
                };
                let level = running.dir.level_mark().report().prepared();
                let change =
                    Change::new(request.clone(), running.cluster, level, now, now + CHANGE_TIMEOUT)
                        .with_election_timeout(self.plan.settings.election_timeout_min);
                let change =
                    Box::new(PendingChange { request, change, applicant, called: None, leaving });
                self.resume_change(Duration::ZERO, machine, change, ChangeInput::Begin);
            }
            (_, Some(leader)) if !is_forwarded => {
                self.send_change(machine, &leader.address(), request, applicant, true);
            }
            _ => self.answer_applicant(machine, applicant, Err("no leader".to_owned())),
        }
    }

    pub(super) fn resume_change(
        &mut self,
        delay: Duration,
        machine: Machine,
        change: Box<PendingChange>,
        input: ChangeInput,
    ) {
        self.answer_after(delay, self.process_on(machine), Answer::Change(change, input));
    }

    fn step_change(
        &mut self,
        machine: Machine,
        mut pending: Box<PendingChange>,
        input: ChangeInput,
    ) {
        let now = self.local_time(machine);
        let Some(running) = self.hosts[machine].running_mut() else { return };
        let mut levels = None;
        match &input {
            ChangeInput::Hello(Ok(hello)) => pending.called = Some(hello.identity.clone()),
            ChangeInput::Levels(Ok(report)) => levels = Some(*report),
            _ => {}
        }
        match pending.change.step(RaftView { status: &running.replica.raft().status(), now }, input)
        {
            Ok(ChangeStep::Call(address)) => {
                self.call(machine, &address, false, Waiter::Change(pending))
            }
            Ok(ChangeStep::PrepareLevel(_, id, level)) => {
                self.begin_survey(machine, SurveyPurpose::Admission(id, pending), &[id], level)
            }
            Ok(ChangeStep::ReadBarrier) => {
                let (id, deadline) = (ReadId(running.next_request_id()), now + CHANGE_TIMEOUT);
                running.changes_at_barrier.insert(id, pending);
                running.inbox.requests.push_back(replica::Input::Read { id, deadline });
                self.wake_raft_thread(machine);
            }
            Ok(ChangeStep::Wait(pause)) => {
                self.resume_change(pause, machine, pending, ChangeInput::Begin)
            }
            // The quorum that has to serve was chosen for the present voters.
            Ok(ChangeStep::Propose(
                MembershipChange::Remove(_) | MembershipChange::Promote(_),
                _,
            )) if self.is_in_first_check(machine) => {}
            // Disks may have been lost since the operator asked.
            Ok(ChangeStep::Propose(MembershipChange::Remove(id), _))
                if !self.may_remove(machine, id) => {}
            Ok(ChangeStep::Propose(MembershipChange::Promote(id), _)) if self.is_data_lost(id) => {}
            Ok(ChangeStep::Propose(change, report)) => {
                let PendingChange { request, applicant, .. } = *pending;
                let leader = self.process_on(machine);
                let checked = HeldChange { leader, request, change, report, applicant };
                match &mut self.held_changes {
                    Some(held) => held.push(checked),
                    None => self.finish_change(checked),
                }
            }
            Ok(ChangeStep::AlreadyRemoved) => {
                if let Some(id) =
                    pending.leaving.filter(|id| self.is_certainly_member(machine, *id))
                {
                    self.record_violation(
                        Rule::I21,
                        format!("{machine} reports the member {id} as removed"),
                    );
                }
            }
            Err(error) => {
                self.answer_applicant(machine, pending.applicant, Err(error.to_string()));
                match (error, pending.called, levels) {
                    (ChangeError::NotAdmitted(_), ..) => {
                        self.marks.hit(CoverageMark::AdmissionRefused)
                    }
                    // A program may also go to the replica directly, which has to refuse too.
                    (
                        ChangeError::TooOld(_),
                        Some(Identity { node_id: id, name, address }),
                        Some(report),
                    ) => {
                        let (member, goal) = (Member { name, address }, LearnerGoal::Voter);
                        self.propose_change(
                            machine,
                            MembershipChange::Add { id, member, goal },
                            report,
                        );
                    }
                    _ => {}
                }
            }
        }
    }

    pub(super) fn finish_change(
        &mut self,
        HeldChange { leader, change, report, applicant, .. }: HeldChange,
    ) {
        self.answer_applicant(leader.machine, applicant, Ok(()));
        self.propose_change(leader.machine, change, report);
    }

    pub(super) fn propose_change(
        &mut self,
        machine: Machine,
        change: MembershipChange,
        report: LevelReport,
    ) {
        match change {
            MembershipChange::Add { goal: LearnerGoal::Replacement(_), .. } => {
                self.marks.hit(CoverageMark::ReplacementAdmitted)
            }
            MembershipChange::Update { .. } => self.marks.hit(CoverageMark::NewAddressFound),
            _ => {}
        }
        let deadline = self.local_time(machine) + CHANGE_TIMEOUT;
        let Some(running) = self.hosts[machine].running_mut() else { return };
        if matches!(change, MembershipChange::Add { .. })
            && 0 < running.dir.level_mark().report().prepared()
        {
            running.inbox.survey_results.push_back(SurveyResult::Admit(change, report));
            return self.wake_raft_thread(machine);
        }
        self.send_admin_request(machine, |id| replica::Input::ChangeMembership {
            id,
            change,
            deadline,
        });
    }

    pub(super) fn is_certainly_member(&self, machine: Machine, id: NodeId) -> bool {
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        self.plan.recoverable
            && memberships.only_possible_membership().is_some_and(|it| it.contains(id))
    }

    fn hello(&mut self, machine: Machine) -> Option<Hello> {
        let host = &self.hosts[machine];
        let status = host.running().map(|running| running.replica.raft().status());
        let hello = host.driver.as_ref()?.hello(status.as_ref());
        if let Some(log) = host.running().map(|it| it.replica.raft().log()) {
            let committed = log.committed_membership().members().map(|(id, _)| id);
            if !hello.known_nodes.iter().map(|it| it.node_id).eq(committed) {
                self.record_violation(Rule::I10, format!("{machine} lists uncommitted members"));
            }
        }
        if let NodeState::Fresh { proposed_cluster: Some(cluster) } = hello.state {
            self.agreed_to_form_at.insert((hello.identity.node_id, cluster), self.now);
        }
        Some(hello)
    }

    fn call(&mut self, machine: Machine, address: &str, expects_member: bool, waiter: Waiter) {
        let (from, host) = (self.process_on(machine), &self.hosts[machine]);
        let contact = host.running().filter(|_| self.calls_name_the_caller()).map(|running| {
            let address = Some(identity(machine, host.id, host.has_alias).address);
            Contact { cluster: running.cluster, address, id: Some(host.id), expects_member }
        });
        match self.machine_at(address).and_then(|to| Some((to, self.delay_between(machine, to)?))) {
            Some((to, delay)) => {
                let packet = Box::new(ClusterPacket::Call { from, contact, waiter });
                self.send_packet(delay, Packet::Cluster { to, packet });
            }
            None => {
                self.answer_after(CALL_TIMEOUT, from, waiter.with_answer(Err("timeout".to_owned())))
            }
        }
    }

    fn send_change(
        &mut self,
        from: Machine,
        address: &str,
        request: ChangeRequest,
        applicant: Option<Applicant>,
        is_forwarded: bool,
    ) -> bool {
        let packet = Box::new(ClusterPacket::Change { request, applicant, is_forwarded });
        self.machine_at(address)
            .is_some_and(|to| self.send_reliably(from, to, Packet::Cluster { to, packet }))
    }

    fn answer_applicant(
        &mut self,
        from: Machine,
        applicant: Option<Applicant>,
        result: Result<(), String>,
    ) {
        if let Some(Applicant(process, number)) = applicant
            && let Some(delay) = self.delay_between(from, process.machine)
        {
            self.answer_after(delay, process, Answer::Admission(number, result));
        }
    }

    fn answer_after(&mut self, delay: Duration, to: ProcessId, answer: Answer) {
        let packet = Box::new(ClusterPacket::Answer { incarnation: to.incarnation, answer });
        self.send_packet(delay, Packet::Cluster { to: to.machine, packet });
    }

    /// `None` if the connection breaks or times out.
    pub(super) fn delay_between(&mut self, from: Machine, to: Machine) -> Option<Duration> {
        match self.network.route(self.now, from, to, 0) {
            Delivery::Arrives { delay, .. } if delay < CHANGE_TIMEOUT => Some(delay),
            _ => None,
        }
    }

    pub(super) fn process_on(&self, machine: Machine) -> ProcessId {
        ProcessId { machine, incarnation: self.hosts[machine].incarnation }
    }

    /// The machine that has this address, either as its normal address or as its alias (a second
    /// host name).
    pub(super) fn machine_at(&self, address: &str) -> Option<Machine> {
        let address = address.strip_prefix(ALIAS_PREFIX).unwrap_or(address);
        self.plan.machines().find(|machine| machine.address() == address)
    }
}

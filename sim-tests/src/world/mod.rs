//! The simulated world: machines, network, clients and faults on one virtual timeline.
//!
//! One thread takes events from one queue, ordered by virtual time, then by a random tie-break.
//! Time jumps from event to event. The result of a run depends only on its [`Plan`] (the seed,
//! settings, faults and client operations): the same plan gives the same [`RunSummary`].
//!
//! The files of this folder are the parts of the world (`clock`, `queue`, `network`, `host`,
//! `client`, `call`, `packet` ...). They do not use [`World`], which contains them. `events/` has
//! the methods of [`World`] that handle events, one file for each subject.

mod byzantine_peer;
mod call;
mod client;
mod clock;
mod cluster_packet;
mod embedded;
mod events;
mod foreign_peer;
mod hash;
mod host;
mod memberships;
mod network;
mod node_config;
mod packet;
mod queue;
mod survey;
mod task;
mod view;

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::BytesMut;
use raft_core::membership::{LearnerGoal, Member, Membership};
use raft_core::node::form;
use raft_core::state_machine::StateMachine;
use raft_core::storage::meta::DataDir;
use raft_core::types::{ClusterId, NodeId, Time};

use crate::app::floor::Floor;
use crate::app::{App, OpId, whole_state_digest};
use crate::checkers::invariants::Invariants;
use crate::checkers::submissions::SubmissionChecker;
use crate::disk::MachineDisk;
use crate::observers::Observer;
use crate::observers::mark_detector::MarkDetector;
use crate::observers::marks::CoverageMarks;
use crate::observers::summary::{Counts, RunSummary};
use crate::observers::trace::{DeliveryId, MachineEvent, TraceEvent};
use crate::plan::{
    BULK_CLIENT, Cluster, Machine, MachineSet, PerMachine, Plan, SpaceSettings, Start,
};
use crate::rng::Rng;
use crate::rules::{Rule, Violation};
use call::{ActiveCall, CallId};
use client::Client;
pub(crate) use cluster_packet::HeldChange;
#[cfg(feature = "kv")]
pub(crate) use cluster_packet::ProcessId;
pub(crate) use events::AppDrills;
use events::{CalmPeriod, RecoveryCheck};
#[cfg(feature = "kv")]
pub(crate) use events::{Response, Testbed};
use hash::RunHash;
use host::{AppWork, Host, StartFlags};
use memberships::Memberships;
use network::Network;
use node_config::{machine_of_node, node_id_for, storage_options};
use packet::Packet;
use queue::{Event, ProcessEvent, Queue};
use task::ActiveTask;
use view::WorldView;

pub struct World<A: App> {
    plan: Plan,
    /// `None` unless both the plan and the application have a floor.
    floor: Option<&'static dyn Floor<A>>,
    /// Whether tracing is on: replicas describe each of their decisions, and `observers` also see
    /// the events that are only details of replication.
    is_traced: bool,
    now: Time,
    queue: Queue,
    hosts: PerMachine<Host<A>>,
    network: Network,
    clients: Vec<Client<A>>,
    /// The requests that nodes are working on.
    calls: BTreeMap<CallId, Box<ActiveCall<A>>>,
    /// The background tasks of leaders and operators, such as moving slots (groups of keys) between
    /// clusters. Each step of a task is a call, and the key is the id of the current one.
    tasks: BTreeMap<CallId, ActiveTask<A>>,
    /// The last call id that was assigned.
    last_call_id: CallId,
    /// The last id that was assigned to a copy of a message. A duplicated message has two copies.
    last_delivery_id: DeliveryId,
    /// The packets in flight, indexed by the number in each packet's `PacketArrived` event.
    /// `free_packet_indexes` lists the unused indexes.
    packets: Vec<Option<Packet<A>>>,
    free_packet_indexes: Vec<u32>,
    /// For each fault of the plan: the machine that it affects, while it is active.
    active_faults: Vec<Option<Machine>>,
    /// The indexes in `faults` of the faults that are waiting for their trigger: they strike
    /// when a process reaches a certain state.
    waiting_triggers: Vec<usize>,
    /// The machines that have applied commands since `waiting_triggers` was last checked. Some
    /// faults wait until a move of keys between clusters reaches a certain step. Only an applied
    /// command can advance a move, so the world looks for that step only on these machines.
    machines_with_new_commands: MachineSet,
    /// For each node and cluster id: the last time at which the node agreed to form that cluster.
    agreed_to_form_at: BTreeMap<(NodeId, ClusterId), Time>,
    /// For each cluster: the memberships that may be in force.
    memberships: Vec<Memberships>,
    /// For each cluster: its number of elections and its commit index.
    cluster_progress: Vec<ClusterProgress>,
    /// For each cluster: the current period without faults; `None` outside such a period.
    calm_periods: Vec<Option<CalmPeriod>>,
    /// For each cluster: the current period in which a quorum runs without a leader.
    leaderless_periods: Vec<Option<events::LeaderlessPeriod>>,
    phase: Phase,
    /// The index of that fault, until it strikes.
    rot_everywhere: Option<usize>,
    /// The faults that wait for the end of the final checks, with their targets.
    drills: Vec<(usize, Machine)>,
    pub(crate) app_drills: Option<AppDrills<A>>,
    /// While a drill prepares the changes of the members: those that it has not seen yet.
    held_changes: Option<Vec<HeldChange>>,
    /// The machines that a leader has told to take over, since a drill last cleared this set.
    successors: MachineSet,
    /// The random generator for delays of clients, and for all choices that have no generator of
    /// their own.
    rng: Rng,
    /// Buffers that are used again, to save allocations.
    spare_work_buffer: Option<Box<AppWork<A>>>,
    spare_frame_buffers: Vec<BytesMut>,
    /// This field and the next are the built-in observers. They see each event before `observers`.
    invariants: Invariants<A>,
    mark_detector: MarkDetector,
    submission_checker: SubmissionChecker,
    /// Those of the application. They end before the drills.
    checkers: Vec<Box<dyn Observer<A>>>,
    observers: Vec<Box<dyn Observer<A>>>,
    violation: Option<Violation>,
    counts: Counts,
    /// The rare situations that this run has reached.
    marks: CoverageMarks,
    hash: RunHash,
}

#[derive(Clone, Copy, Default)]
struct ClusterProgress {
    /// How many times a node of the cluster became the leader.
    election_count: u64,
    /// The highest commit index of any node.
    commit_index: u64,
    /// Whether the cluster has received its first shard map. Only used in plans with several
    /// clusters.
    has_shard_map: bool,
}

enum Phase {
    /// Faults are injected and clients send requests.
    Faults,
    /// The faults are over. Each listed cluster has to serve requests again, first with only a
    /// quorum of its members and then with all of them.
    Recovery(Vec<RecoveryCheck>),
    /// All clusters have recovered. All moves of slots between them have to end by the given time.
    FinishingMoves(Time),
    /// At last, values have to be repaired and collected by the given time.
    SettlingValues(Time),
    Done,
}

/// A run that takes more events than this counts as stuck, and fails.
const EVENTS_MAX: u64 = 50_000_000;

impl<A: App> World<A> {
    /// A world for this plan.
    ///
    /// # Panics
    ///
    /// If the plan cannot be run ([`Plan::validation_error`]).
    pub fn new(mut plan: Plan) -> World<A> {
        assert_eq!(plan.validation_error(), None, "the plan is invalid");
        // An application runs without the settings that it has no use for.
        if A::limiter(&A::empty_state(), &plan, u64::MAX).is_none() {
            plan.space = SpaceSettings::default();
        }
        plan.values = plan.values.filter(|_| A::empty_state().value_store().is_some());
        let rng_stream = |name, number| Rng::stream(plan.seed, name, number);
        let machine_count = plan.machine_count();
        let hosts = plan.machines().map(|machine @ Machine(number)| {
            let disk = MachineDisk::new(rng_stream("disk", number.into()).bits(), plan.encrypted);
            disk.set_latency(plan.disk);
            if rng_stream("direct", number.into()).below(4) != 0 {
                disk.enable_direct_io();
            }
            if plan.space.copies_on_write {
                disk.enable_copy_on_write();
            }
            plan.space.disk_bytes.get(usize::from(number)).inspect(|bytes| disk.resize(**bytes));
            let drift_ppm = plan.drift_ppm.get(usize::from(number)).copied().unwrap_or(0);
            let level_max = plan.levels.first_program_of(machine).level_max(A::LEVEL_MAX);
            Host::new(disk, drift_ppm, level_max, rng_stream("machine", number.into()))
        });
        let last_client = plan.ops.iter().map(|op| op.what.client).max().unwrap_or(0);
        let last_client = last_client.max(if plan.space.is_limited() { BULK_CLIENT } else { 0 });
        let clients =
            (0..=last_client.max(plan.clusters - 1)).map(|it| Machine(it % machine_count));
        World {
            is_traced: false,
            now: Time(0),
            queue: Queue::new(rng_stream("ties", 0)),
            hosts: hosts.collect(),
            network: Network::new(machine_count.into(), rng_stream("network", 0)),
            clients: clients.map(Client::new).collect(),
            calls: BTreeMap::new(),
            tasks: BTreeMap::new(),
            last_call_id: CallId(0),
            last_delivery_id: DeliveryId(0),
            packets: Vec::new(),
            free_packet_indexes: Vec::new(),
            active_faults: vec![None; plan.faults.len()],
            floor: A::floor().filter(|_| plan.levels.has_floor),
            waiting_triggers: Vec::new(),
            machines_with_new_commands: MachineSet::default(),
            agreed_to_form_at: BTreeMap::new(),
            memberships: plan.clusters().map(|_| Memberships::default()).collect(),
            cluster_progress: vec![ClusterProgress::default(); plan.clusters.into()],
            leaderless_periods: plan.clusters().map(|_| None).collect(),
            calm_periods: plan.clusters().map(|_| None).collect(),
            phase: Phase::Faults,
            rot_everywhere: None,
            drills: Vec::new(),
            app_drills: None,
            held_changes: None,
            successors: MachineSet::default(),
            rng: rng_stream("world", 0),
            spare_work_buffer: None,
            spare_frame_buffers: Vec::new(),
            invariants: Invariants::new(&plan),
            mark_detector: MarkDetector::default(),
            submission_checker: SubmissionChecker::default(),
            checkers: Vec::new(),
            observers: Vec::new(),
            violation: None,
            counts: Counts::default(),
            marks: CoverageMarks::default(),
            hash: RunHash::default(),
            plan,
        }
    }

    pub fn add_checker(&mut self, checker: Box<dyn Observer<A>>) {
        self.checkers.push(checker);
    }

    /// Adds an observer. Observers are called in the order in which they were added.
    pub fn add_observer(&mut self, observer: Box<dyn Observer<A>>) {
        self.observers.push(observer);
    }

    /// Lets every replica describe each decision ([`MachineEvent::Note`]). This does not change the
    /// run.
    pub fn enable_tracing(&mut self) {
        self.is_traced = true;
    }

    /// Runs the plan to its end, or until a [`Rule`] is broken. A panic also counts as a violation.
    pub fn run(mut self) -> RunSummary {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| self.run_events())) {
            // The world may be inconsistent, so observers get no more events. The counts are still
            // right.
            let details = format!("panicked: {}", panic_message(&*panic));
            self.violation = Some(Violation { rule: Rule::I20, details });
        }
        self.marks.merge(Observer::<A>::marks(&self.mark_detector));
        self.observers.iter().for_each(|observer| self.marks.merge(observer.marks()));
        self.counts.elections = self.cluster_progress.iter().map(|it| it.election_count).sum();
        self.counts.committed_entries =
            self.cluster_progress.iter().map(|it| it.commit_index).sum();
        RunSummary {
            hash: self.hash.value(),
            failure: self.violation,
            ended_at: self.now,
            counts: self.counts,
            marks: self.marks,
        }
    }

    fn run_events(&mut self) {
        self.schedule_initial_events();
        while !matches!(self.phase, Phase::Done) && self.run_next_event().is_some() {}
        let view = WorldView { plan: &self.plan, hosts: &self.hosts };
        for mut checker in self.checkers.drain(..) {
            let result = checker.observe(self.now, &TraceEvent::End, &view);
            self.violation = self.violation.take().or(result.err());
            self.marks.merge(checker.marks());
        }
        if self.violation.is_none() {
            self.run_drills();
        }
        self.emit(TraceEvent::End);
        self.hash_final_states();
    }

    /// `None` once a rule is broken.
    fn run_next_event(&mut self) -> Option<()> {
        let Some((now, event)) = self.queue.pop() else {
            self.record_violation(Rule::World, "the event queue is empty".to_owned());
            return None;
        };
        self.now = now;
        self.counts.events += 1;
        self.hash.add(now.0, event.code());
        if EVENTS_MAX < self.counts.events {
            self.record_violation(Rule::World, "the run has too many events".to_owned());
        }
        self.handle(event);
        if !self.waiting_triggers.is_empty() {
            self.fire_triggers();
        }
        self.violation.is_none().then_some(())
    }

    /// Schedules the first start of each machine, the faults and client operations of the plan, and
    /// the periodic events.
    fn schedule_initial_events(&mut self) {
        if self.plan.start == Start::Formed {
            self.plan.clusters().for_each(|cluster| self.form_cluster(cluster));
        }
        for machine in self.plan.clusters().flat_map(|it| self.plan.spares_of(it)) {
            self.hosts[machine].start_flags = StartFlags::UnusedSpare;
        }
        for machine in self.plan.machines() {
            let delay = self.rng.uniform_duration(Duration::ZERO, Duration::from_millis(50));
            self.schedule_for_process(machine, delay, ProcessEvent::Start);
        }
        let faults = (0..).zip(&self.plan.faults);
        self.queue.push_planned(
            faults.map(|(index, fault)| (Time(0) + fault.at, Event::BeginFault(index))),
        );
        let ops = (0..).zip(&self.plan.ops);
        self.queue.push_planned(ops.map(|(index, op)| (Time(0) + op.at, Event::BeginOp(index))));
        self.queue.push(Time(0) + self.plan.fault_phase, Event::EndOfFaultPhase);
        self.queue.push(Time(0), Event::CheckBetweenFaults);
        self.queue.push(Time(0), Event::Upkeep);
        if 1 < self.plan.clusters {
            self.queue.push(Time(0), Event::SendFirstShardMaps);
        }
    }

    /// Writes the first membership of a cluster to the disks of all its members.
    fn form_cluster(&mut self, cluster: Cluster) {
        let mut dirs = Vec::new();
        for machine in self.plan.initial_members_of(cluster) {
            let dir = self.hosts[machine].open_dir(machine, node_id_for(machine, 0));
            let dir = dir.expect("a new disk does not fail");
            self.prepare_floor(&dir).expect("a new disk does not fail");
            dirs.push((machine, dir));
        }
        let member = |(machine, dir): &(Machine, DataDir)| {
            let (name, address) = (dir.meta().name.clone(), machine.address());
            (dir.meta().node_id, Member { name, address })
        };
        let members: BTreeMap<NodeId, Member> = dirs.iter().map(member).collect();
        let voters =
            self.plan.initial_voters_of(cluster).map(|it| NodeId(node_id_for(it, 0))).collect();
        let learners = self.plan.initial_learners_of(cluster);
        let learners =
            learners.map(|it| (NodeId(node_id_for(it, 0)), LearnerGoal::Reader)).collect();
        let membership = Membership::new(members, voters, Default::default(), learners)
            .expect("every machine is a voter or a learner");
        for (machine, mut dir) in dirs {
            let seed = self.hosts[machine].rng.bits();
            let cluster_id =
                form(&mut dir, &membership, &storage_options(&self.plan.settings, seed))
                    .expect("a new disk does not fail");
            drop(dir);
            self.hosts[machine].disk.kill_processes();
            self.emit_on_machine(machine, MachineEvent::ClusterFormed(cluster_id));
        }
    }

    fn handle(&mut self, event: Event) {
        let is_fault_phase = matches!(self.phase, Phase::Faults);
        match event {
            Event::Process { machine, incarnation, event: what } => {
                let host = &self.hosts[machine];
                if host.incarnation != incarnation {
                    return;
                }
                if self.now < host.paused_until {
                    return self.queue.push(host.paused_until, event);
                }
                self.handle_process_event(machine, what);
            }
            Event::PacketArrived(number) => self.deliver_packet(number),
            Event::BeginOp(index) if is_fault_phase && self.all_clusters_have_shard_map() => {
                self.enqueue_op(self.plan.ops[index as usize].what)
            }
            Event::BeginFault(index) if is_fault_phase => self.inject_fault(index as usize),
            Event::BeginOp(_) | Event::BeginFault(_) | Event::DrillTick => {}
            Event::ClientTimeout(client, op) => self.on_client_timeout(client, OpId(op)),
            Event::CallTimeout(call) => self.on_call_timeout(call),
            Event::EndFault(index) => self.end_fault(index as usize),
            Event::ToggleFlappingCut(index) => self.toggle_cut(index as usize),
            Event::EndOfFaultPhase => self.end_fault_phase(),
            Event::CheckLiveness => self.check_liveness(),
            Event::CheckBetweenFaults => self.check_between_faults(),
            Event::SendFirstShardMaps => self.send_first_shard_maps(),
            Event::Upkeep => self.run_upkeep(),
            Event::StepTask(step_id) => self.step_task(step_id),
            Event::CheckMovesEnded => self.check_moves(),
            Event::EndSurvey(machine, survey) => self.end_survey(machine, survey),
        }
    }

    fn handle_process_event(&mut self, machine: Machine, event: ProcessEvent) {
        match event {
            ProcessEvent::Start => self.start(machine),
            ProcessEvent::DiskOpened => self.finish_opening(machine),
            ProcessEvent::AskMembers => self.ask_before_start(machine),
            ProcessEvent::ClusterFormed => self.finish_forming(machine),
            ProcessEvent::DriverTimer => self.on_driver_timer(machine),
            ProcessEvent::RestartWithJoin => self.restart_with_join(machine),
            ProcessEvent::RaftPass => self.run_scheduled_pass(machine),
            ProcessEvent::RaftTimer => self.on_raft_timer(machine),
            ProcessEvent::LogSynced => self.finish_log_write(machine),
            ProcessEvent::LogTimer => self.on_log_timer(machine),
            ProcessEvent::SegmentCreated => self.finish_segment_job(machine),
            ProcessEvent::FilesRemoved => self.finish_removal(machine),
            ProcessEvent::SnapshotStep => self.run_snapshot_step(machine),
            ProcessEvent::SnapshotRead => self.finish_snapshot_read(machine),
            ProcessEvent::RepairStep => self.step_repair(machine),
            ProcessEvent::StateJobStep => self.step_state_job(machine),
            ProcessEvent::SubmitTimer => self.on_submit_timer(machine),
            ProcessEvent::ScrubStep => self.step_scrubber(machine),
            ProcessEvent::StopNode => self.stop_node(machine),
            ProcessEvent::Resume => self.emit_on_machine(machine, MachineEvent::Resumed),
            ProcessEvent::ReplaceDisk => self.replace_disk(machine, Duration::ZERO),
            ProcessEvent::ValuesRead | ProcessEvent::PacksChanged => {
                self.run_value_step(machine, event)
            }
            ProcessEvent::LevelPrepared => self.finish_preparing_level(machine),
        }
    }

    fn hash_final_states(&mut self) {
        for host in self.hosts.iter() {
            let mut add = |word| self.hash.add(word, 0);
            add(host.disk.digest());
            if let Some(running) = host.running() {
                let raft = running.replica.raft();
                add(raft.term().0 << 32 ^ raft.log().committed().0);
                add(whole_state_digest(running.replica.state().inner()));
            }
        }
    }
}

impl<A: App> World<A> {
    fn local_time(&self, machine: Machine) -> Time {
        self.hosts[machine].clock.read(self.now)
    }

    /// The machine of a node; `None` if the plan has no such machine. That can happen because a
    /// message might name a node that does not exist.
    fn machine_of_node(&self, node: NodeId) -> Option<Machine> {
        machine_of_node(node).filter(|machine| machine.0 < self.plan.machine_count())
    }

    fn schedule(&mut self, delay: Duration, event: Event) {
        self.queue.push(self.now + delay, event);
    }

    /// Schedules an event for this machine's current process, after the given delay. The event is
    /// ignored if that process has ended by then.
    fn schedule_for_process(&mut self, machine: Machine, delay: Duration, event: ProcessEvent) {
        self.schedule_for_process_at(machine, self.now + delay, event);
    }

    /// Like `schedule_for_process`, but at an absolute time. If `at` is [`Time::NEVER`], nothing is
    /// scheduled.
    fn schedule_for_process_at(&mut self, machine: Machine, at: Time, event: ProcessEvent) {
        let incarnation = self.hosts[machine].incarnation;
        self.queue.push(at, Event::Process { machine, incarnation, event });
    }

    /// Shows an event to all observers. This function is inlined, and so are the `observe` methods
    /// of `invariants` and `mark_detector`. The compiler then knows the kind of event at each call
    /// site, and drops the code for all other kinds.
    #[inline(always)]
    fn emit(&mut self, event: TraceEvent<'_, A>) {
        let view = WorldView { plan: &self.plan, hosts: &self.hosts };
        let mut record_violation = |result| {
            if let Err(violation) = result {
                self.violation.get_or_insert(violation);
            }
        };
        let is_astray = matches!(event, TraceEvent::OnMachine(it, _) if self.hosts[it].is_astray);
        if !event.is_about_side_message() && !is_astray {
            record_violation(self.invariants.observe(self.now, &event, &view));
            record_violation(self.mark_detector.observe(self.now, &event, &view));
        }
        if self.is_traced || !event.is_replication_detail() {
            for observer in self.checkers.iter_mut().chain(&mut self.observers) {
                record_violation(observer.observe(self.now, &event, &view));
            }
        }
    }

    #[inline(always)]
    fn emit_on_machine(&mut self, machine: Machine, event: MachineEvent<'_>) {
        self.emit(TraceEvent::OnMachine(machine, event));
    }

    /// Ends the run because the world itself, rather than an observer, found a broken rule. Only
    /// the first violation of a run is kept.
    #[cold]
    fn record_violation(&mut self, rule: Rule, details: String) {
        self.violation.get_or_insert(Violation { rule, details });
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("(no message)").to_owned()
}

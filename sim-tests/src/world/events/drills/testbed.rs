//! The cluster as a drill of the application sees it. Such a drill plays clients, operators and the
//! server's tasks, and polls for their results.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::cluster::ChangeRequest;
use raft_core::consensus::event::Status;
use raft_core::types::{Index, NodeId, Time};

use super::{CLUSTER, POLL_INTERVAL};
use crate::app::App;
use crate::app::task::{Task, TaskInput, TaskStep};
use crate::observers::marks::CoverageMark;
use crate::plan::{CrashLoss, Drill, Machine};
use crate::rng::Rng;
use crate::rules::Rule;
use crate::world::World;
use crate::world::cluster_packet::{HeldChange, ProcessId};
use crate::world::node_config::{identity, node_id_for};
use crate::world::task::ActiveTask;

/// Runs a drill. Returns `None` once a rule is broken.
pub type AppDrills<A> = fn(Drill, &mut Testbed<'_, A>) -> Option<()>;

pub struct Testbed<'a, A: App> {
    world: &'a mut World<A>,
    pub(crate) rng: Rng,
    cut_until: Time,
    deadline: Time,
}

/// Receives the answer to a request.
pub(crate) struct Response<A: App>(Rc<Cell<Option<TaskInput<A>>>>);

impl<A: App> Response<A> {
    /// `Some(None)` if the request has ended without an answer.
    pub(crate) fn take(&self) -> Option<Option<A::Answer>> {
        self.0.take().map(|it| if let TaskInput::Answered(it) = it { Some(it) } else { None })
    }
}

impl<A: App> Task<A> for Response<A> {
    fn step(&mut self, _: Time, input: TaskInput<A>) -> TaskStep<A> {
        self.0.set(Some(input));
        TaskStep::End
    }
}

impl<A: App> World<A> {
    pub(super) fn ask_for_response(&mut self, to: Machine, request: A::Request) -> Response<A> {
        let (cell, timeout) = (Rc::default(), self.task_timeout());
        let task = ActiveTask::new(Box::new(Response(Rc::clone(&cell))), None);
        let id = self.schedule_task_step(task, timeout * 2);
        self.ask_as_operator(id, to, request, timeout);
        Response(cell)
    }

    pub(super) fn drill_application(&mut self, drill: Drill) -> Option<()> {
        let Some(run) = self.app_drills else { return Some(()) };
        let rng = Rng::stream(self.plan.seed, "testbed", drill as u64);
        let mut testbed =
            Testbed { world: self, rng, cut_until: Time::NEVER, deadline: Time::NEVER };
        testbed.renew_deadline();
        run(drill, &mut testbed)?;
        self.held_changes = None;
        self.reconnect();
        Some(())
    }
}

impl<A: App> Testbed<'_, A> {
    pub(crate) fn now(&self) -> Time {
        self.world.now
    }

    /// A random time, at most `scale` times as long as a few elections take.
    pub(crate) fn draw_time(&mut self, scale: u32) -> Duration {
        self.rng.log_uniform_duration(POLL_INTERVAL, self.world.a_while() * scale)
    }

    /// Lets a moment pass, which ends early at an election. `goal` has to be reached in time after the last fault.
    pub(crate) fn tick(&mut self, goal: &str) -> Option<()> {
        if self.cut_until <= self.now() {
            self.cut_until = Time::NEVER;
            self.world.reconnect();
        }
        let election_count = |world: &World<A>| world.cluster_progress[0].election_count;
        let (poll_at, elections_before) = (self.now() + POLL_INTERVAL, election_count(self.world));
        while self.now() < poll_at && election_count(self.world) == elections_before {
            self.world.run_next_event()?;
        }
        let is_in_time = self.now() < self.deadline;
        self.world
            .require(is_in_time, Rule::Liveness, || format!("a drill waits in vain until {goal}"))
    }

    pub(crate) fn require(&mut self, holds: bool, details: impl Fn() -> String) -> Option<()> {
        self.world.require(holds, Rule::Application, details)
    }

    pub(crate) fn hit(&mut self, mark: CoverageMark) {
        self.world.marks.hit(mark);
    }

    /// Injects a fault that ends by itself, mostly at the leader.
    pub(crate) fn inject_fault(&mut self) {
        let (members, lasts) = (self.world.members(), self.draw_time(1));
        let leader = self.leader().filter(|_| self.rng.below(3) != 0);
        let target = leader.map_or(*self.rng.pick(&members), |it| it.machine);
        let (world, loss) = (&mut *self.world, CrashLoss::RandomSectors);
        match self.rng.below(5) {
            0 => members.iter().for_each(|it| world.crash_and_restart(*it, lasts, 0, loss)),
            _ if world.hosts[target].running().is_none() => {}
            1 => world.crash_and_restart(target, lasts, 0, loss),
            2 => world.stop_and_restart(target, lasts),
            3 => world.pause(target, lasts),
            _ => {
                world.cut_off([target].into_iter().collect());
                self.cut_until = world.now + lasts;
            }
        }
        self.renew_deadline();
    }

    fn renew_deadline(&mut self) {
        self.deadline = self.now() + self.world.time_limits(CLUSTER).settle_within * 4;
    }

    /// The process of a random member, which may be down.
    pub(crate) fn any_member(&mut self) -> ProcessId {
        self.world.process_on(*self.rng.pick(&self.world.members()))
    }

    /// The leader of the highest term, unless it is paused.
    pub(crate) fn leader(&self) -> Option<ProcessId> {
        let machine = self.world.leader_among(self.world.plan.machines())?;
        Some(self.world.process_on(machine)).filter(|it| !self.is_paused(*it))
    }

    /// The highest commit index of any node.
    pub(crate) fn committed(&self) -> Index {
        Index(self.world.cluster_progress[0].commit_index)
    }

    pub(crate) fn is_paused(&self, process: ProcessId) -> bool {
        self.now() < self.world.hosts[process.machine].paused_until
    }

    /// `None` unless the process runs a node.
    pub(crate) fn state(&self, process: ProcessId) -> Option<&A::State> {
        let host = &self.world.hosts[process.machine];
        let running = host.running().filter(|_| host.incarnation == process.incarnation)?;
        Some(running.replica.state().inner())
    }

    pub(crate) fn status(&self, process: ProcessId) -> Option<Status> {
        self.state(process).and(self.world.raft_on(process.machine)).map(|it| it.status())
    }

    pub(crate) fn send(&mut self, to: ProcessId, request: impl Into<A::Request>) -> Response<A> {
        self.world.ask_for_response(to.machine, request.into())
    }

    pub(crate) fn propose(&mut self, leader: ProcessId, command: Bytes) {
        let deadline = self.world.local_time(leader.machine) + self.world.task_timeout();
        self.world.propose_entry(leader.machine, None, command, deadline);
    }

    /// A machine that is no member, and its address.
    pub(crate) fn spare(&self) -> Option<(Machine, String)> {
        let machine = self.world.plan.machines().find(|it| !self.world.has_member_data(*it))?;
        Some((machine, identity(machine, NodeId(0), self.world.hosts[machine].has_alias).address))
    }

    /// Starts a new node, which asks to join as a voter.
    pub(crate) fn start_node(&mut self, machine: Machine) -> NodeId {
        self.world.hosts[machine].level_max = A::LEVEL_MAX;
        self.world.join_anew(machine);
        NodeId(node_id_for(machine, self.world.hosts[machine].wipe_count))
    }

    /// Stops all nodes that are no members.
    pub(crate) fn stop_strangers(&mut self) {
        self.world.stop_strangers();
    }

    /// Asks a leader to change the members.
    pub(crate) fn request_change(&mut self, leader: ProcessId, request: ChangeRequest) {
        self.world.begin_change(leader.machine, request, None, true);
    }

    /// The changes of the members that have passed a leader's checks. From the first call on, they wait
    /// for [`Testbed::resume_change`].
    pub(crate) fn take_changes(&mut self) -> Vec<HeldChange> {
        self.world.held_changes.replace(Vec::new()).unwrap_or_default()
    }

    pub(crate) fn resume_change(&mut self, change: HeldChange) {
        self.world.finish_change(change);
    }
}

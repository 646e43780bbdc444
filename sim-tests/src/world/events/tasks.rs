//! Runs the tasks of leaders and operators, step by step. A task is background work, such as
//! importing slots (groups of keys) from another cluster or changing the shard map.
//!
//! A step, such as sending a request, gets its result later. To match results to steps, each step
//! gets a new [`CallId`], just as a client's request does. The task is stored under that id until
//! the result arrives or the step times out. A result that arrives after the timeout is ignored,
//! because no task is stored under its id any more.

use std::time::Duration;

use bytes::Bytes;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::proposals::Outcome;

use crate::app::task::{TaskInput, TaskStep};
use crate::app::{AnswerKind, App, CallInput};
use crate::observers::marks::CoverageMark;
use crate::observers::trace::TraceEvent;
use crate::plan::{Cluster, Machine, MachineSet, MapChange};
use crate::world::World;
use crate::world::call::{CallId, Caller};
use crate::world::network::Delivery;
use crate::world::packet::Packet;
use crate::world::queue::Event;
use crate::world::task::{ActiveTask, Leadership};

/// A move needs many proposals, so only a few may be late.
const LATE_PROPOSALS_PPM: u32 = 60_000;
const REFUSED_PROPOSALS_PPM: u32 = 20_000;
/// How many steps of a leader may still be repeated. They reach back into earlier moves.
const PAST_STEPS_MAX: usize = 32;

impl<A: App> World<A> {
    /// Starts the tasks of the node on this machine if it has become the leader.
    pub(super) fn start_leader_tasks(&mut self, machine: Machine) {
        let Some(leadership) = self.leadership(machine) else { return };
        if self.tasks.values().any(|task| task.leadership == Some(leadership)) {
            return;
        }
        let Some(running) = self.hosts[machine].running() else { return };
        for task in A::leader_tasks(running.replica.state().inner(), &self.plan) {
            self.schedule_task_step(ActiveTask::new(task, Some(leadership)), Duration::ZERO);
        }
    }

    /// Starts an operator's task that changes the shard map. Does nothing unless there are several
    /// clusters and each of them already has a map.
    pub(super) fn start_operator_task(&mut self, change: MapChange) {
        if 1 < self.plan.clusters
            && self.all_clusters_have_shard_map()
            && let Some(task) = A::operator_task(&self.plan, change)
        {
            self.schedule_task_step(ActiveTask::new(task, None), Duration::ZERO);
        }
    }

    /// Gives a task the result of its last step, and carries out the next step.
    pub(in crate::world) fn step_task(&mut self, id: CallId) {
        let Some(leadership) = self.tasks.get(&id).map(|active| active.leadership) else { return };
        let machine = leadership.map(|leader| leader.machine);
        if let Some(paused_until) = machine.map(|machine| self.hosts[machine].paused_until)
            && self.now < paused_until
        {
            return self.queue.push(paused_until, Event::StepTask(id));
        }
        let mut active_task = self.tasks.remove(&id).expect("the task was just found");
        // The task of a leader ends when that leadership ends.
        if machine.is_some_and(|machine| self.leadership(machine) != leadership) {
            return;
        }
        // The next step gets `Failed` as its input unless a result arrives before the timeout.
        let input = std::mem::replace(&mut active_task.next_input, TaskInput::Failed);
        match (active_task.asked_machine.take(), &input) {
            (Some(asked_machine), TaskInput::Answered(it))
                if A::classify(it) == AnswerKind::Answered =>
            {
                active_task.responsive_machines.insert(asked_machine);
            }
            (Some(asked_machine), _) => active_task.responsive_machines.remove(asked_machine),
            (None, _) => {}
        }
        let now = machine.map_or(self.now, |machine| self.local_time(machine));
        let was_refused = matches!(input, TaskInput::Refused(_));
        let step = active_task.task.step(now, input);
        self.emit(TraceEvent::TaskStep { machine, step: &step });
        let timeout = self.task_timeout();
        match step {
            TaskStep::Propose(command) => {
                let machine = machine.expect("only the task of a leader proposes");
                let id = self.schedule_task_step(active_task, timeout);
                let running = self.hosts[machine].running_mut().expect("a leader runs");
                if running.limiter.as_ref().is_some_and(|it| !it.allows_command(&command)) {
                    self.marks.hit(CoverageMark::QuotaRefusedPiece);
                    let refused = Outcome::Refused(ProposalRefusal::NoSpace);
                    return self.record_task_result(id, CallInput::Proposed(refused));
                }
                // A disk is full for a moment, and what the task does about that is late.
                if self.has_late_proposals() && self.rng.chance_ppm(REFUSED_PROPOSALS_PPM) {
                    let refused = Outcome::Refused(ProposalRefusal::NoSpace);
                    return self.record_task_result(id, CallInput::Proposed(refused));
                }
                if self.has_late_proposals() && was_refused {
                    self.repeat_past_step(machine, command);
                    return self.record_task_result(id, CallInput::DeadlinePassed);
                }
                if self.hold_back(machine, &command, LATE_PROPOSALS_PPM) {
                    return self.record_task_result(id, CallInput::DeadlinePassed);
                }
                self.propose(machine, id, command.clone(), now + timeout);
                self.repeat_past_step(machine, command);
            }
            TaskStep::SendRequest(cluster, request) => {
                let to = self.machine_to_ask(cluster, active_task.responsive_machines);
                active_task.asked_machine = Some(to);
                let id = self.schedule_task_step(active_task, timeout);
                match machine {
                    Some(from) => self.ask_as_leader(id, (from, to), &request, timeout),
                    None => self.ask_as_operator(id, to, request, timeout),
                }
            }
            TaskStep::Wait(pause) => {
                active_task.next_input = TaskInput::Done;
                self.schedule_task_step(active_task, pause);
            }
            TaskStep::End => {}
        }
    }

    /// An attempt that was given up lands right after this step, whichever move it was meant for.
    fn repeat_past_step(&mut self, machine: Machine, step: Bytes) {
        let is_enabled = self.has_late_proposals();
        let Some(running) = self.hosts[machine].running_mut().filter(|_| is_enabled) else {
            return;
        };
        running.past_steps.insert(0, step);
        running.past_steps.truncate(PAST_STEPS_MAX);
        let age = self.rng.log_uniform(1, PAST_STEPS_MAX as u64) as usize;
        let Some(command) = running.past_steps.get(age).cloned() else { return };
        self.propose_entry(machine, None, command, self.local_time(machine) + self.task_timeout());
    }

    pub(super) fn task_timeout(&self) -> Duration {
        self.plan.settings.election_timeout_min * 4 + self.plan.disk.sync_max * 6
    }

    /// Restarts the timeout of a step, and returns the step's new id.
    pub(super) fn prolong_task_step(&mut self, id: CallId) -> CallId {
        self.tasks.remove(&id).map_or(id, |task| self.schedule_task_step(task, self.task_timeout()))
    }

    /// Records the result of a step, if a task still waits for it.
    pub(super) fn record_task_result(&mut self, id: CallId, result: CallInput<A>) {
        let Some(active_task) = self.tasks.get_mut(&id) else { return };
        active_task.next_input = match result {
            CallInput::Proposed(Outcome::Applied { .. }) => TaskInput::Done,
            CallInput::Proposed(Outcome::Refused(refusal)) => TaskInput::Refused(refusal),
            CallInput::Forwarded(answer) => TaskInput::Answered(answer),
            _ => TaskInput::Failed,
        };
        self.schedule(Duration::ZERO, Event::StepTask(id));
    }

    /// Stores a task and schedules its next step, which for a new task is the first step. The step
    /// runs after `timeout`, or earlier if a result is delivered under the returned id.
    pub(super) fn schedule_task_step(
        &mut self,
        active_task: ActiveTask<A>,
        timeout: Duration,
    ) -> CallId {
        self.last_call_id.0 += 1;
        let id = self.last_call_id;
        self.tasks.insert(id, active_task);
        self.schedule(timeout, Event::StepTask(id));
        id
    }

    /// The current leadership of the node on this machine. `None` if the node is not the leader,
    /// has not committed an entry of its term yet, or is stopping.
    pub(super) fn leadership(&self, machine: Machine) -> Option<Leadership> {
        let host = &self.hosts[machine];
        let running = host.running().filter(|running| running.stop_deadline.is_none())?;
        let term = running.replica.raft().term_if_ready_leader()?;
        Some(Leadership { machine, incarnation: host.incarnation, term })
    }

    /// Picks a machine of the cluster. Prefers one in `responsive_machines`, the machines that
    /// answered when the task last asked them. Otherwise picks at random.
    fn machine_to_ask(&mut self, cluster: Cluster, responsive_machines: MachineSet) -> Machine {
        let machines: Vec<Machine> = self.plan.machines_of(cluster).collect();
        let responsive_machine =
            machines.iter().copied().find(|machine| responsive_machines.contains(*machine));
        responsive_machine.unwrap_or_else(|| *self.rng.pick(&machines))
    }

    fn ask_as_leader(
        &mut self,
        call: CallId,
        (from, to): (Machine, Machine),
        request: &A::Request,
        timeout: Duration,
    ) {
        let Delivery::Arrives { delay, duplicate_delay, .. } =
            self.network.route(self.now, from, to, 0)
        else {
            return self.on_forward_lost(from, call, to);
        };
        if duplicate_delay.is_some() {
            self.marks.hit(CoverageMark::InterClusterRequestDuplicated);
        }
        for delivery_delay in duplicate_delay.into_iter().chain([delay]) {
            let request = A::reencode_request(request.clone());
            let packet = Packet::Forward {
                call,
                from,
                to,
                leader: None,
                request: Box::new(request),
                hops: 0,
                timeout,
            };
            self.send_packet(delivery_delay, packet);
        }
    }

    /// Hands the request directly to the node: an operator does not use the links between the
    /// machines.
    pub(super) fn ask_as_operator(
        &mut self,
        id: CallId,
        to: Machine,
        request: A::Request,
        timeout: Duration,
    ) {
        let host = &self.hosts[to];
        if host.running().is_none() || self.now < host.paused_until {
            return self.record_task_result(id, CallInput::NothingSent);
        }
        let deadline = self.local_time(to) + timeout;
        self.begin_call(to, request, deadline, 0, Caller::Task(id));
    }
}

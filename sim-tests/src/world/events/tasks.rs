//! Runs the tasks of leaders and operators, step by step. A task is background work, such as
//! importing slots or changing the shard map.
//!
//! Each step gets a new [`CallId`], so its result is delivered in the same way as the result of a
//! call (a request in progress). A late result of an earlier step is ignored, because no task waits
//! for that id any more.

use std::time::Duration;

use raft_core::proposals::Outcome;
use raft_core::replica::Input;
use raft_core::types::ProposalId;

use crate::app::task::{TaskInput, TaskStep};
use crate::app::{AnswerKind, App, CallInput};
use crate::observers::marks::Mark;
use crate::observers::trace::TraceEvent;
use crate::plan::{Cluster, Machine, MachineSet, MapChange};
use crate::world::World;
use crate::world::call::{CallId, Caller};
use crate::world::network::Route;
use crate::world::packet::Packet;
use crate::world::queue::Event;
use crate::world::task::{ActiveTask, Leadership};

impl<A: App> World<A> {
    /// Starts the tasks of the node on this machine if it has become the leader.
    pub(super) fn start_leader_tasks(&mut self, machine: Machine) {
        let Some(leader) = self.leadership(machine) else { return };
        if self.tasks.values().any(|task| task.leader == Some(leader)) {
            return;
        }
        let Some(running) = self.hosts[machine].running() else { return };
        for task in A::leader_tasks(running.replica.state().inner(), &self.plan) {
            self.await_result(ActiveTask::new(task, Some(leader)), Duration::ZERO);
        }
    }

    /// An operator begins to change the shard map, provided that every cluster already has a map.
    pub(super) fn start_operator_task(&mut self, change: MapChange) {
        if 1 < self.plan.clusters
            && self.all_clusters_have_shard_map()
            && let Some(task) = A::operator_task(&self.plan, change)
        {
            self.await_result(ActiveTask::new(task, None), Duration::ZERO);
        }
    }

    /// Gives a task the result of its last step, and carries out the next step.
    pub(in crate::world) fn step_task(&mut self, id: CallId) {
        let Some(leader) = self.tasks.get(&id).map(|active| active.leader) else { return };
        let machine = leader.map(|leader| leader.machine);
        if let Some(until) = machine.map(|machine| self.hosts[machine].paused_until)
            && self.now < until
        {
            return self.queue.push(until, Event::Task(id));
        }
        let mut active = self.tasks.remove(&id).expect("the task was just found");
        if machine.is_some_and(|machine| self.leadership(machine) != leader) {
            return;
        }
        let input = std::mem::replace(&mut active.input, TaskInput::Failed);
        match (active.asked.take(), &input) {
            (Some(asked), TaskInput::Answered(it)) if A::classify(it) == AnswerKind::Answered => {
                active.responsive_machines.insert(asked);
            }
            (Some(asked), _) => active.responsive_machines.remove(asked),
            (None, _) => {}
        }
        let now = machine.map_or(self.now, |machine| self.local_time(machine));
        let step = active.task.step(now, input);
        self.emit(TraceEvent::TaskStep { machine, step: &step });
        let timeout = self.plan.settings.election_timeout_min * 4 + self.plan.disk.sync_max * 6;
        match step {
            TaskStep::Propose(command) => {
                let machine = machine.expect("only the task of a leader proposes");
                let id = self.await_result(active, timeout);
                let running = self.hosts[machine].running_mut().expect("a leader runs");
                let (proposal, deadline) = (ProposalId(running.next_id()), now + timeout);
                running.proposals.insert(proposal, id);
                running.inbox.requests.push_back(Input::Propose {
                    id: proposal,
                    command,
                    deadline,
                });
                self.request_pass(machine);
            }
            TaskStep::Ask(cluster, request) => {
                let to = self.machine_to_ask(cluster, active.responsive_machines);
                active.asked = Some(to);
                let id = self.await_result(active, timeout);
                match machine {
                    Some(from) => self.ask_as_leader(id, (from, to), &request, timeout),
                    None => self.ask_as_operator(id, to, request, timeout),
                }
            }
            TaskStep::Wait(pause) => {
                active.input = TaskInput::Done;
                self.await_result(active, pause);
            }
            TaskStep::End => {}
        }
    }

    /// Records the result of a step, if a task still waits for it.
    pub(super) fn record_task_result(&mut self, id: CallId, result: CallInput<A>) {
        let Some(active) = self.tasks.get_mut(&id) else { return };
        active.input = match result {
            CallInput::Proposed(Outcome::Applied { .. }) => TaskInput::Done,
            CallInput::Proposed(Outcome::Refused(refusal)) => TaskInput::Refused(refusal),
            CallInput::Forwarded(answer) => TaskInput::Answered(answer),
            _ => TaskInput::Failed,
        };
        self.schedule(Duration::ZERO, Event::Task(id));
    }

    /// Lets a task wait for a result, for at most `timeout`. Returns the id under which the result
    /// has to be delivered.
    fn await_result(&mut self, active: ActiveTask<A>, timeout: Duration) -> CallId {
        self.last_call.0 += 1;
        let id = self.last_call;
        self.tasks.insert(id, active);
        self.schedule(timeout, Event::Task(id));
        id
    }

    /// The current leadership of the node on this machine. `None` if the node is not the leader,
    /// has not committed an entry of its term yet, or is stopping.
    pub(super) fn leadership(&self, machine: Machine) -> Option<Leadership> {
        let host = &self.hosts[machine];
        let running = host.running().filter(|running| running.stop_deadline.is_none())?;
        let term = running.replica.raft().leader_term()?;
        Some(Leadership { machine, incarnation: host.incarnation, term })
    }

    /// Picks a machine of the cluster. Prefers one in `responsive_machines`, the machines that
    /// answered when the task last asked them. Otherwise picks at random.
    fn machine_to_ask(&mut self, cluster: Cluster, responsive_machines: MachineSet) -> Machine {
        let machines: Vec<Machine> = self.plan.machines_of(cluster).collect();
        let known = machines.iter().copied().find(|machine| responsive_machines.contains(*machine));
        known.unwrap_or_else(|| *self.rng.pick(&machines))
    }

    fn ask_as_leader(
        &mut self,
        call: CallId,
        (from, to): (Machine, Machine),
        request: &A::Request,
        timeout: Duration,
    ) {
        let Route::Arrives { after, again, .. } = self.network.route(self.now, from, to, 0) else {
            return self.on_forward_lost(from, call, to);
        };
        if again.is_some() {
            self.marks.hit(Mark::TaskRequestDuplicated);
        }
        for after in again.into_iter().chain([after]) {
            let request = A::reencode_request(request.clone());
            let packet = Packet::Forward {
                call,
                from,
                to,
                node: None,
                request: Box::new(request),
                hops: 0,
                timeout,
            };
            self.send_packet(after, packet);
        }
    }

    /// Hands the request directly to the node: an operator does not use the links between the
    /// machines.
    fn ask_as_operator(&mut self, id: CallId, to: Machine, request: A::Request, timeout: Duration) {
        let host = &self.hosts[to];
        if host.running().is_none() || self.now < host.paused_until {
            return self.record_task_result(id, CallInput::NothingSent);
        }
        let deadline = self.local_time(to) + timeout;
        self.begin_call(to, request, deadline, 0, Caller::Task(id));
    }
}

//! Faults that are injected when a process reaches a certain state (a `Moment`), such as
//! campaigning in an election. A fault at a fixed time would usually miss such a short-lived state.
//! While any such fault is waiting, the state is checked after every event.

use raft_core::consensus::event::RoleName;
use raft_core::replica::Input;
use raft_core::types::Time;
use raft_core::write::{SnapshotWrite, Write};

use crate::app::App;
use crate::observers::marks::CoverageMark;
use crate::observers::trace::TraceEvent;
use crate::plan::{
    Fault, FileKind, FillMoment, Machine, MachineSet, Moment, MoveRole, MoveStep, Target,
    TriggeredFault,
};
use crate::world::World;
use crate::world::host::{Process, ReadJob, RunningNode};

impl<A: App> World<A> {
    /// Injects each waiting fault whose moment has come.
    pub(in crate::world) fn fire_triggers(&mut self) {
        let machines_with_new_commands = std::mem::take(&mut self.machines_with_new_commands);
        let mut next_trigger = 0;
        while let Some(&fault_index) = self.waiting_triggers.get(next_trigger) {
            next_trigger += 1;
            let (victim, effect) = match self.plan.faults[fault_index].what {
                Fault::Triggered { target, moment, effect, .. } => (
                    self.resolve_target(target)
                        .filter(|it| self.is_at_moment(*it, moment, fault_index)),
                    effect,
                ),
                Fault::DuringMove { step, role, effect, .. } => {
                    (self.victim_during_move(machines_with_new_commands, step, role), effect)
                }
                Fault::FillDisk { when, stays, keeps_filling, takes_inodes, .. } => {
                    if let Some(machine) =
                        self.victim_of_filler(machines_with_new_commands, when, fault_index)
                    {
                        next_trigger -= 1;
                        self.take_trigger(next_trigger, machine);
                        self.fill_disk(machine, stays, keeps_filling, takes_inodes);
                    }
                    continue;
                }
                Fault::DuringChange { target, entry, effect, .. } => {
                    if let Some(leader) = self.resolve_target(target)
                        && let Some(joint) = self.change_at(leader, entry)
                    {
                        next_trigger -= 1;
                        self.take_trigger(next_trigger, leader);
                        self.interrupt_change(fault_index, leader, &joint, effect);
                    }
                    continue;
                }
                _ => continue,
            };
            let Some(machine) = victim else { continue };
            let fault = self.plan.faults[fault_index].what;
            if matches!(fault, Fault::DuringMove { .. }) {
                self.marks.hit(CoverageMark::FaultDuringMove);
            }
            if let Fault::Triggered { moment: Moment::Rising(_), .. } = fault {
                self.marks.hit(CoverageMark::CrashInRise);
            }
            next_trigger -= 1;
            self.take_trigger(next_trigger, machine);
            match effect {
                TriggeredFault::Crash { down, after_disk_ops, loss } => {
                    if self.rng.coin() {
                        self.drop_some_frames_from(machine);
                    }
                    self.crash_and_restart(machine, down, after_disk_ops, loss);
                }
                TriggeredFault::Rot(rot) => self.inject_rot(machine, rot, FileKind::Snapshot),
                TriggeredFault::Pause(duration) => {
                    // `checks_between_faults.rs` requires a working cluster once `counts.faults`
                    // has not changed for a while. Count the pause, so that the check does not
                    // blame the cluster for an outage that the pause caused.
                    self.counts.faults += 1;
                    self.pause(machine, duration);
                }
            }
        }
    }

    /// Ends the wait of the fault at `position` of `waiting_triggers`, which strikes `victim`.
    fn take_trigger(&mut self, position: usize, victim: Machine) {
        let fault_index = self.waiting_triggers.remove(position);
        let fault = self.plan.faults[fault_index].what;
        self.emit(TraceEvent::Fault { fault_index, fault: &fault, target: Some(victim) });
    }

    /// Whether `machine` is at the moment for which a fault waits.
    fn is_at_moment(&self, machine: Machine, moment: Moment, fault_index: usize) -> bool {
        let host = &self.hosts[machine];
        match (moment, &host.process) {
            (Moment::PreparingLevel, _) => !host.levels_to_prepare.is_empty(),
            (Moment::Rising(moment), _) => self.is_at_rise_moment(machine, moment),
            (Moment::Recovering, Process::Opening) => true,
            (Moment::Forming, Process::Forming(process)) => process.decision.is_some(),
            (_, Process::Running(running)) => {
                running.is_at_moment(moment, Time(0) + self.plan.faults[fault_index].at, self.now)
            }
            _ => false,
        }
    }

    fn victim_of_filler(
        &mut self,
        machines: MachineSet,
        when: FillMoment,
        fault_index: usize,
    ) -> Option<Machine> {
        match when {
            FillMoment::Now(target) => self.resolve_target(target),
            FillMoment::Process(target, moment) => {
                self.resolve_target(target).filter(|it| self.is_at_moment(*it, moment, fault_index))
            }
            FillMoment::Move(step, role) => {
                let victim = self.victim_during_move(machines, step, role);
                victim.inspect(|_| self.marks.hit(CoverageMark::FilledDuringMove))
            }
        }
    }

    /// Finds the victim of a `Fault::DuringMove`. A move transfers slots (groups of keys) between
    /// clusters.
    ///
    /// This method looks in the state of each leader among `machines` for a move that is at `step`.
    /// The victim is the leader of the cluster that has `role` in that move. For example, the
    /// method may find the move at the source's leader, and return the destination's leader.
    fn victim_during_move(
        &self,
        machines: MachineSet,
        step: MoveStep,
        role: MoveRole,
    ) -> Option<Machine> {
        let mut leaders = machines.iter().filter(|machine| self.leadership(*machine).is_some());
        leaders.find_map(|machine| {
            let state = self.hosts[machine].running()?.replica.state().inner();
            self.resolve_target(Target::LeaderOf(A::cluster_in_move(state, step, role)?))
        })
    }
}

impl<A: App> RunningNode<A> {
    fn is_at_moment(&self, moment: Moment, waits_since: Time, now: Time) -> bool {
        let raft = self.replica.raft();
        let (log, is_leader) = (raft.log(), raft.role_name() == RoleName::Leader);
        match moment {
            Moment::Recovering | Moment::Forming | Moment::PreparingLevel | Moment::Rising(_) => {
                false
            }
            Moment::Campaigning => raft.role_name() == RoleName::Candidate,
            Moment::JustElected => is_leader && log.term_at(log.durable()) != Some(raft.term()),
            Moment::Synced => {
                self.inbox.io_results.iter().any(|it| matches!(it, Input::Persisted(_)))
            }
            Moment::Voting => {
                let has_vote = |write: &Write| write.hard_state.is_some_and(|it| it.vote.is_some());
                self.unsynced_writes().any(has_vote)
            }
            Moment::Restoring => self.replica.is_restoring(),
            Moment::Snapshotting => self.snapshot_job.is_some(),
            Moment::Receiving => {
                self.unsynced_writes().flat_map(|write| &write.snapshots).any(|it| {
                    matches!(
                        it,
                        SnapshotWrite::Chunk { offset: 1.., .. } | SnapshotWrite::Install(_)
                    )
                })
            }
            Moment::ChangingVoters => {
                let changes_voters =
                    log.membership().is_joint() || log.previous_membership().is_joint();
                is_leader && changes_voters && !log.is_membership_committed()
            }
            Moment::Sending => {
                let is_later_chunk =
                    |job: &ReadJob| matches!(job, ReadJob::Chunk(it) if 0 < it.offset);
                self.read_jobs.iter().any(is_later_chunk)
            }
            Moment::Writing => {
                self.log_thread.writes_in_progress.as_ref().is_some_and(|it| !it.is_empty())
            }
            Moment::Packing(steps) => {
                self.snapshot_job.as_ref().is_some_and(|it| it.packing_steps == Some(steps.into()))
            }
            Moment::TendingPacks(steps) => {
                !self.value_writer.jobs.is_empty()
                    && self.value_writer.step_count == u32::from(steps)
            }
            Moment::Fetching => !self.value_reader.jobs.is_empty() && self.is_fetching(),
            Moment::SendingValues => !self.value_reader.jobs.is_empty(),
            Moment::Restarted(uptime) => {
                waits_since < self.started_at && self.started_at + uptime <= now
            }
        }
    }
}

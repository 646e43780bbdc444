//! The newest program on data below its floor, in a plan with `has_floor`. The rules are those of
//! the application ([`Floor`]); as in the daemon, a process waits before it opens its log, stands
//! aside, and as the leader raises the level by itself. This file also checks rule I25.
//!
//! A leader asks the members over the network (`levels.rs`). All other questions are answered at once.

use std::sync::Arc;
use std::time::Duration;

use raft_core::consensus::event::RoleName;
use raft_core::level::{LevelReports, UpgradeStep};
use raft_core::membership::Membership;
use raft_core::replica::Input;
use raft_core::state_machine::StateMachine;
use raft_core::storage::Storage;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use raft_core::types::{Entry, Payload, ReadId};

use super::membership::CHANGE_TIMEOUT;
use crate::app::floor::{Floor, RiseStep};
use crate::app::{App, whole_state_digest};
use crate::observers::marks::CoverageMark;
use crate::plan::{Cluster, Machine, RiseMoment};
use crate::rules::Rule;
use crate::world::World;
use crate::world::host::{Process, WaitingProcess};
use crate::world::queue::ProcessEvent;
use crate::world::survey::{Rise, SurveyPurpose};

/// How often a waiting process asks the members; the same as in the daemon.
const ASK_INTERVAL: Duration = Duration::from_millis(200);

impl<A: App> World<A> {
    /// The rules that the program with this directory follows, if it has a floor.
    pub(super) fn floor_of(&self, dir: &DataDir) -> Option<&'static dyn Floor<A>> {
        self.floor.filter(|_| dir.level_mark().report().level_max() == A::LEVEL_MAX)
    }

    /// The rules of a running node, if its program has a floor and its state is below that.
    pub(super) fn floor_above(&self, machine: Machine) -> Option<&'static dyn Floor<A>> {
        self.floor?;
        let running = self.hosts[machine].running()?;
        let level = running.replica.state().inner().cluster_level();
        self.floor_of(&running.dir).filter(|it| level < it.level())
    }

    /// A directory without a cluster prepares the floor, before any founder can count on that.
    pub(in crate::world) fn prepare_floor(&self, dir: &DataDir) -> Result<(), StorageError> {
        self.floor_of(dir).map_or(Ok(()), |it| dir.level_mark().prepare(it.level()).map(drop))
    }

    /// Starts the node of a directory that belongs to a cluster, unless it has to wait for the members.
    pub(super) fn run_node_or_wait(&mut self, machine: Machine, dir: DataDir) {
        if self.floor_of(&dir).is_none_or(|it| it.level() <= dir.level_mark().report().prepared()) {
            return self.run_node(machine, dir, Rise::default());
        }
        // Damage is reported, or repaired, when the log is opened.
        let stored = Storage::read(Arc::clone(dir.disk()), dir.meta());
        let members = stored.ok().and_then(|(_, it)| it.memberships().next().cloned());
        let process = WaitingProcess { dir, members: members.unwrap_or_default() };
        self.hosts[machine].process = Process::Waiting(Box::new(process));
        self.schedule_for_process(machine, Duration::from_millis(1), ProcessEvent::AskMembers);
    }

    /// A waiting process asks the members, and opens its log if it may.
    pub(in crate::world) fn ask_before_start(&mut self, machine: Machine) {
        let (Some(floor), Process::Waiting(process)) = (self.floor, &self.hosts[machine].process)
        else {
            return;
        };
        let (members, cluster) = (process.members.clone(), process.dir.meta().cluster);
        let is_prepared = floor.level() <= process.dir.level_mark().report().prepared();
        let reports = self.ask_members(machine, &members);
        let has_started = is_prepared
            || self.plan.peers(machine).any(|peer| {
                self.hosts[peer].running().is_some_and(|it| Some(it.cluster) == cluster)
                    && self.answers(machine, peer)
            });
        if !floor.may_start(&members, &reports, has_started) {
            self.marks.hit(CoverageMark::StartHeldBack);
            return self.schedule_for_process(machine, ASK_INTERVAL, ProcessEvent::AskMembers);
        }
        if reports.values().flatten().any(|it| it.level_max() < floor.level()) {
            let what = format!("{machine} opens its log beside a program below the floor");
            return self.record_violation(Rule::I25, what);
        }
        let rise = self.decide_on_standing(floor, &members, &reports);
        if let Process::Waiting(process) =
            std::mem::replace(&mut self.hosts[machine].process, Process::Opening)
        {
            self.run_node(machine, process.dir, rise);
        }
    }

    /// What every node does regularly until its state is at the floor.
    pub(super) fn tend_floor(&mut self, machine: Machine) {
        self.tend_old_map(machine);
        let (floor, host) = (self.floor_above(machine), &mut self.hosts[machine]);
        let is_paused = self.now < host.paused_until;
        let Some(running) = host.running_mut().filter(|_| !is_paused) else { return };
        let Some(floor) = floor else {
            running.rise = Rise::default();
            return running.replica.stand_aside(false);
        };
        // Otherwise the state may be below the floor only because it has not applied its log yet.
        let (members, is_known) =
            (running.replica.raft().log().membership().clone(), running.rise.is_cluster_below);
        let reports = self.ask_members(machine, &members);
        if is_known || reports.values().flatten().any(|it| floor.is_old_data(*it)) {
            let decision = self.decide_on_standing(floor, &members, &reports);
            let running = self.hosts[machine].running_mut().expect("it has asked");
            running.rise = Rise { barrier: running.rise.barrier, ..decision };
            running.replica.stand_aside(decision.stands_aside);
        }
        let running = self.hosts[machine].running().expect("it is below the floor");
        if running.replica.raft().leader().is_some() && running.surveys.is_empty() {
            self.begin_rise_barrier(machine, 0);
        }
    }

    /// With `has_unconfirmed_map`: an older leader writes that map, and no risen state lacks it.
    fn tend_old_map(&mut self, machine: Machine) {
        let floor = self.floor.filter(|_| self.plan.levels.has_unconfirmed_map);
        let Some((floor, running)) = floor.zip(self.hosts[machine].running()) else { return };
        let (state, log) = (running.replica.state().inner(), running.replica.raft().log());
        if floor.level() <= state.cluster_level() && !floor.is_confirmed(state) {
            return self.record_violation(Rule::I25, format!("{machine} has lost its shard map"));
        }
        let is_command = |it: &Entry| matches!(it.payload, Payload::Command(_));
        if self.floor_of(&running.dir).is_none()
            && running.replica.raft().term_if_ready_leader().is_some()
            && !log.last_entries(1).iter().any(is_command)
        {
            let deadline = self.local_time(machine) + CHANGE_TIMEOUT;
            self.propose_entry(machine, None, floor.command_to_confirm(), deadline);
        }
    }

    fn decide_on_standing(
        &mut self,
        floor: &dyn Floor<A>,
        members: &Membership,
        reports: &LevelReports,
    ) -> Rise {
        let has_heard_older = reports.values().flatten().any(|it| it.level_max() < A::LEVEL_MAX);
        let stands_aside = !floor.may_stand(members, reports);
        if stands_aside && has_heard_older {
            self.marks.hit(CoverageMark::StoodAsideForOlderRelease);
        }
        Rise { is_cluster_below: true, stands_aside, has_heard_older, barrier: None }
    }

    fn ask_members(&mut self, from: Machine, members: &Membership) -> LevelReports {
        let mut report_of = |id| {
            let to = self.machine_of_node(id).filter(|to| self.answers(from, *to))?;
            self.hosts[to].level_mark().filter(|it| it.node_id() == id).map(|it| it.report())
        };
        members.members().map(|(id, _)| (id, report_of(id).ok_or("silent".to_owned()))).collect()
    }

    fn answers(&mut self, from: Machine, to: Machine) -> bool {
        from == to
            || self.hosts[to].paused_until <= self.now
                && self.delay_between(from, to).and(self.delay_between(to, from)).is_some()
    }

    /// The rise depends on what the whole log does to the state, so each of its surveys follows a
    /// read barrier. That survey will ask the members to prepare `level`.
    pub(super) fn begin_rise_barrier(&mut self, machine: Machine, level: u32) {
        let deadline = self.local_time(machine) + CHANGE_TIMEOUT;
        let running = self.hosts[machine].running_mut();
        let Some(running) = running.filter(|it| it.rise.barrier.is_none()) else { return };
        let id = ReadId(running.next_request_id());
        running.rise.barrier = Some((id, level));
        running.inbox.requests.push_back(Input::Read { id, deadline });
        self.wake_raft_thread(machine);
    }

    pub(super) fn end_rise_barrier(&mut self, machine: Machine, level: u32, has_passed: bool) {
        if !has_passed || self.floor_above(machine).is_none() {
            return;
        }
        let running = self.hosts[machine].running_mut().expect("it is below the floor");
        running.rise.is_cluster_below = true;
        if running.replica.raft().role_name() == RoleName::Leader {
            let members = running.replica.raft().log().membership().clone();
            let nodes = Vec::from_iter(members.members().map(|(node, _)| node));
            self.begin_survey(machine, SurveyPurpose::Rise(members), &nodes, level);
        }
    }

    /// Takes the step that follows from a survey of the rise. A raise is left to the caller.
    pub(super) fn step_rise(
        &mut self,
        machine: Machine,
        members: &Membership,
        reports: &LevelReports,
    ) -> Option<UpgradeStep> {
        let (floor, running) = (self.floor_above(machine)?, self.hosts[machine].running()?);
        let (state, own) = (running.replica.state().inner(), running.dir.level_mark().report());
        match floor.next_rise(state, own, members, reports) {
            RiseStep::Confirm(command) => {
                let deadline = self.local_time(machine) + CHANGE_TIMEOUT;
                self.propose_entry(machine, None, command, deadline);
            }
            RiseStep::Level(UpgradeStep::Prepare(level)) => self.begin_rise_barrier(machine, level),
            RiseStep::Level(UpgradeStep::Silent(_)) => {
                self.marks.hit(CoverageMark::RiseWaitedForMember)
            }
            RiseStep::Level(UpgradeStep::Done | UpgradeStep::TooOld(_)) => {}
            RiseStep::Level(UpgradeStep::Raise(confirmation)) => {
                let is_empty = whole_state_digest(state) == whole_state_digest(&A::empty_state());
                self.check_raise(machine, confirmation.level(), reports, is_empty);
                return Some(UpgradeStep::Raise(confirmation));
            }
        }
        None
    }

    /// Only an empty state rises without a member. Otherwise the goal is what all programs support.
    fn check_raise(
        &mut self,
        machine: Machine,
        level: u32,
        reports: &LevelReports,
        is_empty: bool,
    ) {
        let supported = reports.values().flatten().map(|it| it.level_max()).min();
        if reports.values().all(Result::is_ok) {
            if supported != Some(level) {
                self.record_violation(Rule::I25, format!("{machine} rises only to level {level}"));
            }
            if !is_empty && level == A::LEVEL_MAX {
                self.marks.hit(CoverageMark::OldDataRose);
            }
        } else if is_empty {
            self.marks.hit(CoverageMark::RoseWithoutFounder);
        } else {
            self.record_violation(Rule::I25, format!("{machine} raises old data without a member"));
        }
    }

    /// An empty cluster that an older program has founded is taken for a new one, so a member that
    /// was away reaches the floor without having prepared it. Returns that level, or else 0.
    pub(super) fn level_prepared_by_trust(&self) -> u32 {
        let is_trusted = self.marks.contains(CoverageMark::RoseWithoutFounder)
            && !self.plan.levels.programs.is_empty();
        self.floor.filter(|_| is_trusted).map_or(0, |it| it.level())
    }

    /// Called when a node does what only a serving node may do.
    pub(super) fn check_at_floor(&mut self, machine: Machine, deed: &str) {
        if self.floor_above(machine).is_some() {
            self.record_violation(Rule::I25, format!("{machine} {deed} below the floor"));
        }
    }

    /// Whether some members might rightly refuse to serve or to lead, until all run the newest program.
    pub(super) fn may_wait_for_floor(&self, cluster: Cluster) -> bool {
        let Some(floor) = self.floor else { return false };
        self.plan.machines_of(cluster).any(|it| self.hosts[it].has_older_program())
            || self.newest_state(cluster).is_none_or(|it| it.cluster_level() < floor.level())
    }

    /// Whether the newest program runs beside an older one. Then it may stand aside, or not start.
    pub(super) fn has_mixed_floors(&self, cluster: Cluster) -> bool {
        let programs = self.plan.machines_of(cluster).filter_map(|it| self.hosts[it].dir());
        let has_floor = Vec::from_iter(programs.map(|it| self.floor_of(it).is_some()));
        has_floor.contains(&true) && has_floor.contains(&false)
    }

    pub(super) fn is_at_rise_moment(&self, machine: Machine, moment: RiseMoment) -> bool {
        let (Some(floor), host) = (self.floor, &self.hosts[machine]) else { return false };
        let Some(running) = host.running().filter(|it| self.floor_of(&it.dir).is_some()) else {
            return moment == RiseMoment::Waiting && matches!(host.process, Process::Waiting(_));
        };
        if self.floor_above(machine).is_none() {
            return moment == RiseMoment::Risen;
        }
        let log = running.replica.raft().log();
        let is_synced = log.durable() == log.last().index;
        let is_last_a_raise = || match log.last_entries(1).pop()?.payload {
            Payload::Command(it) if log.applied() < log.last().index => Some(floor.is_raise(&it)),
            _ => None,
        };
        let is_leader = running.replica.raft().role_name() == RoleName::Leader;
        let is_prepared = floor.level() <= running.dir.level_mark().report().prepared();
        match moment {
            RiseMoment::Waiting | RiseMoment::Risen => false,
            RiseMoment::Replaying => running.replica.raft().leader().is_some(),
            RiseMoment::Asking => !running.surveys.is_empty(),
            RiseMoment::Confirming => {
                (is_leader || log.term_at(log.applied()) == Some(running.replica.raft().term()))
                    && is_last_a_raise() == Some(false)
            }
            RiseMoment::Prepared => is_prepared,
            RiseMoment::Appended => !is_synced && is_prepared && is_last_a_raise() == Some(true),
            RiseMoment::Synced => is_synced && is_prepared && is_last_a_raise() == Some(true),
        }
    }
}

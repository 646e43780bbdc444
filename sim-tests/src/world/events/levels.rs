//! Old and new programs, and the rise of a cluster's level. The rules are those of
//! [`raft_core::level`]; as in the daemon, the leader asks the nodes over the network.
//!
//! Calls of `marks.hit` only record that a rare situation occurred, to measure coverage.

use std::time::Duration;

use raft_core::cluster::ChangeInput;
use raft_core::consensus::event::MembershipChange;
use raft_core::level::{LevelReport, UpgradeStep, next_step};
use raft_core::state_machine::StateMachine;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::META_FILE;
use raft_core::types::{AdminRequestId, NodeId, ProposalId, Time};

use super::membership::CHANGE_TIMEOUT;
use crate::app::App;
use crate::checkers::invariants::levels::{NodeLevels, check_levels};
use crate::observers::marks::CoverageMark;
use crate::observers::trace::Exit;
use crate::plan::{CrashLoss, Machine, MachineSet, Program};
use crate::rules::Rule;
use crate::world::call::CallId;
use crate::world::packet::Packet;
use crate::world::queue::{Event, ProcessEvent};
use crate::world::survey::{LevelQuestion, Survey, SurveyPurpose, SurveyResult};
use crate::world::{Phase, World};

/// How long a node may take to answer, not counting its disk; the same as in the daemon.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a new cluster tries to rise by itself; the same as in the daemon.
const RISE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an operator needs to replace a program that is too old.
const UPGRADE_DOWNTIME: Duration = Duration::from_millis(500);

impl<A: App> World<A> {
    /// An operator installs a program, and restarts the process if one runs.
    pub(super) fn install_program(&mut self, machine: Machine, program: Program, down: Duration) {
        self.hosts[machine].level_max = program.level_max(A::LEVEL_MAX);
        if self.hosts[machine].is_up() {
            self.stop_and_restart(machine, down);
        }
    }

    /// Installs the newest program. If that replaces an older one, the process ends.
    pub(super) fn install_newest_program(&mut self, machine: Machine) {
        if self.hosts[machine].has_older_program() {
            self.crash(machine, 0, CrashLoss::Nothing);
            self.hosts[machine].level_max = A::LEVEL_MAX;
        }
    }

    /// An older program has refused its directory, whose META held `meta_before`. The operator
    /// installs the newest program.
    pub(super) fn on_directory_too_new(
        &mut self,
        machine: Machine,
        error: &StorageError,
        meta_before: Option<Vec<u8>>,
    ) {
        let disk = &self.hosts[machine].disk;
        if disk.contents(META_FILE) != meta_before {
            let what = format!("{machine} changed a directory that it refused: {error}");
            return self.record_violation(Rule::I14, what);
        }
        if disk.wrong_file().is_none() {
            self.marks.hit(CoverageMark::PreparedDirectoryRefused);
            let state = self.newest_state(self.plan.cluster_of(machine));
            if state.is_some_and(|it| it.cluster_level() <= self.hosts[machine].level_max) {
                self.marks.hit(CoverageMark::DowngradedBetweenSteps);
            }
        }
        self.exit_process(machine, Exit::from_storage_error(error));
        self.install_newest_program(machine);
        self.schedule_start(machine, UPGRADE_DOWNTIME);
    }

    /// Lets a leader try to raise the level, if its cluster is new or the faults are over.
    pub(super) fn finish_upgrade_if_due(&mut self, machine: Machine) {
        let levels = &self.plan.levels;
        let is_due = match &self.phase {
            Phase::Faults => levels.rises_at_once && self.now < Time(0) + RISE_TIMEOUT,
            Phase::Recovery(checks) => {
                levels.finishes_at_end && checks.iter().any(|it| it.must_rejoin(machine))
            }
            Phase::FinishingMoves(_) | Phase::SettlingValues(_) | Phase::Done => false,
        };
        if is_due
            && self.leadership(machine).is_some()
            && !self.has_highest_level(machine)
            && self.hosts[machine].running().is_some_and(|it| it.surveys.is_empty())
        {
            self.survey_members(machine, 0);
        }
    }

    /// Whether these machines are at the level that the plan requires after the faults.
    pub(super) fn is_upgrade_finished(&self, machines: MachineSet) -> bool {
        machines.iter().all(|it| self.floor_above(it).is_none())
            && (!self.plan.levels.finishes_at_end
                || machines.iter().all(|it| self.has_highest_level(it)))
    }

    fn has_highest_level(&self, machine: Machine) -> bool {
        let running = self.hosts[machine].running();
        running.is_some_and(|it| it.replica.state().inner().cluster_level() == A::LEVEL_MAX)
    }

    /// Asks all members to prepare `level`. An attempt to finish an upgrade begins with level 0.
    pub(super) fn survey_members(&mut self, machine: Machine, level: u32) {
        // Below its floor, a leader needs nobody to ask it.
        let running = self.hosts[machine].running();
        let Some(running) = running.filter(|_| self.floor_above(machine).is_none()) else { return };
        let membership = running.replica.raft().log().membership().clone();
        let nodes = Vec::from_iter(membership.members().map(|(node, _)| node));
        self.begin_survey(machine, SurveyPurpose::Upgrade(membership), &nodes, level);
    }

    pub(super) fn begin_survey(
        &mut self,
        from: Machine,
        purpose: SurveyPurpose,
        nodes: &[NodeId],
        level: u32,
    ) {
        let host = &mut self.hosts[from];
        let is_paused = self.now < host.paused_until;
        let Some(running) = host.running_mut().filter(|_| !is_paused) else { return };
        self.last_call_id.0 += 1;
        let survey = self.last_call_id;
        let reports = nodes.iter().map(|node| (*node, Err("timeout".to_owned()))).collect();
        let missing_answer_count = nodes.len();
        running.surveys.insert(survey, Survey { purpose, reports, missing_answer_count });
        self.schedule(ANSWER_TIMEOUT + self.plan.disk.sync_max, Event::EndSurvey(from, survey));
        for &node in nodes {
            let Some(to) = self.machine_of_node(node) else { continue };
            let question = LevelQuestion { survey, from, node, level };
            self.send_level_packet(from, to, Packet::LevelRequest { to, question });
        }
    }

    pub(super) fn on_level_request(&mut self, machine: Machine, question: LevelQuestion) {
        let host = &mut self.hosts[machine];
        let mark = host.level_mark().filter(|mark| mark.node_id() == question.node);
        let Some(report) = mark.map(|mark| mark.report()) else {
            return self.send_level_reply(machine, question, Err("not there".to_owned()));
        };
        if question.level <= report.prepared() {
            return self.send_level_reply(machine, question, Ok(report));
        }
        host.levels_to_prepare.push_back(question);
        let duration = host.disk.random_call_duration();
        self.schedule_disk_call(machine, duration, ProcessEvent::LevelPrepared);
    }

    /// Writes META, now that the simulated duration of that call has elapsed.
    pub(in crate::world) fn finish_preparing_level(&mut self, machine: Machine) {
        let host = &mut self.hosts[machine];
        let question = host.levels_to_prepare.pop_front().expect("a level is being prepared");
        let answer = host.level_mark().expect("the directory is open").prepare(question.level);
        if let Some(running) = host.running_mut() {
            running.replica.set_prepared_level(running.dir.level_mark().report().prepared());
        }
        self.send_level_reply(machine, question, answer.map_err(|error| error.to_string()));
    }

    fn send_level_reply(
        &mut self,
        machine: Machine,
        question: LevelQuestion,
        answer: Result<LevelReport, String>,
    ) {
        self.send_level_packet(machine, question.from, Packet::LevelReply { question, answer });
    }

    fn send_level_packet(&mut self, from: Machine, to: Machine, packet: Packet<A>) {
        if from == to {
            return self.send_packet(Duration::ZERO, packet);
        }
        self.send_reliably(from, to, packet);
    }

    pub(super) fn on_level_reply(
        &mut self,
        question: LevelQuestion,
        answer: Result<LevelReport, String>,
    ) {
        let running = self.hosts[question.from].running_mut();
        let Some(survey) = running.and_then(|it| it.surveys.get_mut(&question.survey)) else {
            return;
        };
        survey.reports.insert(question.node, answer);
        survey.missing_answer_count -= 1;
        if survey.missing_answer_count == 0 {
            self.end_survey(question.from, question.survey);
        }
    }

    /// Takes the next step after all nodes have answered, or the time for that is over.
    pub(in crate::world) fn end_survey(&mut self, machine: Machine, id: CallId) {
        let host = &mut self.hosts[machine];
        if self.now < host.paused_until {
            return self.queue.push(host.paused_until, Event::EndSurvey(machine, id));
        }
        let Some(running) = host.running_mut() else { return };
        let Some(Survey { purpose, reports, .. }) = running.surveys.remove(&id) else { return };
        let level = running.replica.state().inner().cluster_level();
        let (step, members) = match purpose {
            SurveyPurpose::Admission(node, change) => {
                let levels = ChangeInput::Levels(reports[&node].clone());
                return self.resume_change(Duration::ZERO, machine, change, levels);
            }
            SurveyPurpose::Upgrade(members) => (next_step(level, &members, &reports), members),
            SurveyPurpose::Rise(members) => match self.step_rise(machine, &members, &reports) {
                Some(raise) => (raise, members),
                None => return,
            },
        };
        let result = match step {
            UpgradeStep::Done => return,
            UpgradeStep::TooOld(_) => return self.marks.hit(CoverageMark::MemberTooOld),
            UpgradeStep::Silent(_) => return self.marks.hit(CoverageMark::MemberSilent),
            UpgradeStep::Prepare(level) => return self.survey_members(machine, level),
            UpgradeStep::Raise(confirmation) => SurveyResult::Raise(confirmation, members),
        };
        let running = self.hosts[machine].running_mut().expect("its survey has ended");
        running.inbox.survey_results.push_back(result);
        self.wake_raft_thread(machine);
    }

    /// Gives the replica the results of surveys, as part of a pass. Nobody waits for the outcomes.
    #[cold]
    pub(super) fn step_survey_results(&mut self, machine: Machine) {
        let now = self.local_time(machine);
        let deadline = now + CHANGE_TIMEOUT;
        let Some(running) = self.hosts[machine].running_mut() else { return };
        while let Some(result) = running.inbox.survey_results.pop_front() {
            let id = running.next_request_id();
            let replica = &mut running.replica;
            let membership = replica.raft().log().membership();
            match result {
                SurveyResult::Raise(confirmation, asked) => {
                    if membership.members().any(|(node, _)| !asked.contains(node)) {
                        self.marks.hit(CoverageMark::JoinedDuringSurvey);
                    }
                    let command =
                        replica.state().inner().cluster_level_command(confirmation.level());
                    let command =
                        command.expect("`cluster_level_command` has no command for a level");
                    replica.raise_level(now, ProposalId(id), (&confirmation, command), deadline);
                }
                SurveyResult::Admit(change, report) => {
                    let level = running.dir.level_mark().report().prepared();
                    if matches!(change, MembershipChange::Add { id, .. } if !membership.contains(id))
                    {
                        self.marks.hit(match report.prepared() < level {
                            true => CoverageMark::JoiningNodeTooOld,
                            false => CoverageMark::JoiningNodePrepared,
                        });
                    }
                    replica.admit(now, AdminRequestId(id), (change, report), deadline);
                }
            }
        }
    }

    /// Checks the levels (rule I20) after a pass. Returns whether the process still runs.
    pub(super) fn check_level(&mut self, machine: Machine) -> bool {
        let host = &self.hosts[machine];
        let Some(running) = host.running() else { return false };
        let state = running.replica.state();
        let levels = NodeLevels {
            level: state.inner().cluster_level(),
            prepared: running
                .dir
                .level_mark()
                .report()
                .prepared()
                .max(self.level_prepared_by_trust()),
            failure: state.refusal(),
        };
        let Err(violation) = check_levels(machine, levels) else { return true };
        let memberships = &self.memberships[usize::from(self.plan.cluster_of(machine).0)];
        if memberships.has_member(host.id) {
            self.violation.get_or_insert(violation);
            return true;
        }
        // Nobody asks a node that is being removed, but it may still get the entries that follow
        // its removal. If its program is too old for them, it stops.
        if levels.failure.is_none() {
            return true;
        }
        if running.dir.level_mark().report().level_max() == A::LEVEL_MAX {
            self.violation.get_or_insert(violation);
            return true;
        }
        self.crash(machine, 0, CrashLoss::Nothing);
        self.install_newest_program(machine);
        self.schedule_start(machine, UPGRADE_DOWNTIME);
        false
    }
}

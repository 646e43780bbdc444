//! Records the history (all requests, answers and applied commands) of a run of the key-value
//! service, and runs the checkers on it when the run ends.

use bytes::Bytes;
use kv_api::failure::Outcome;
use raft_core::types::{LogPosition, Time};

use super::app::Kv;
use super::history::{Ending, History};
use super::moves::MoveChecker;
use super::staging::Staging;
use super::watches::Watches;
use super::{Inconsistency, check_all, white_box};
use crate::app::LogIndex;
use crate::observers::marks::{CoverageMark, CoverageMarks};
use crate::observers::trace::{MachineEvent, OpEnd, TraceEvent};
use crate::observers::{Observer, View};
use crate::plan::{CLUSTERS_MAX, Machine};
use crate::rules::{CheckResult, Rule, Violation};
use crate::run::CheckedApp;
use crate::world::AppDrills;

/// Observes a run of the key-value service.
#[derive(Default)]
pub struct HistoryRecorder {
    history: History,
    watches: Watches,
    stagings: [Staging; CLUSTERS_MAX as usize],
    marks: CoverageMarks,
    /// Checks the moves of keys between clusters. Created when the first command is applied. Stays
    /// `None` if the plan has only one cluster.
    move_checker: Option<MoveChecker>,
}

impl CheckedApp for Kv {
    fn checkers() -> Vec<Box<dyn Observer<Kv>>> {
        vec![Box::new(HistoryRecorder::default())]
    }

    fn drills() -> Option<AppDrills<Kv>> {
        Some(super::drills::run)
    }
}

impl Observer<Kv> for HistoryRecorder {
    fn observe(
        &mut self,
        now: Time,
        event: &TraceEvent<'_, Kv>,
        view: &dyn View<Kv>,
    ) -> CheckResult {
        match event {
            TraceEvent::OpBegun { planned, request, to, .. } => {
                self.watches.poll(now, *to, view);
                self.history.begin(now, planned.client.into(), request.request.clone());
            }
            TraceEvent::OpEnded { op, end, .. } => {
                let is_write = self.history.operation(*op).request.is_write();
                let failed_ending =
                    |outcome| Ending::Failed { outcome: is_write.then_some(outcome) };
                let ending = match end {
                    OpEnd::Answered { answer, at } => Ending::from_result(answer.clone(), *at),
                    OpEnd::NotApplied => failed_ending(Outcome::NotApplied),
                    OpEnd::Unknown => failed_ending(Outcome::Unknown),
                };
                self.history.end(now, *op, ending);
                // Rule I12: an operation must see everything that was answered before it began.
                white_box::check_order(self.history.operation(*op))
                    .map_err(|it| self.violation(Rule::I12, &[it]))?;
            }
            TraceEvent::OnMachine(
                machine,
                MachineEvent::Crashed | MachineEvent::Exited(_) | MachineEvent::Paused,
            ) => self.watches.on_machine_failed(*machine, view.plan()),
            TraceEvent::OnMachine(machine, MachineEvent::Started { .. }) => {
                self.watches.on_started(*machine)
            }
            TraceEvent::OnMachine(machine, MachineEvent::Restored { .. }) => {
                if let Some((move_checker, replica)) =
                    self.move_checker.as_mut().zip(view.replica(*machine))
                {
                    move_checker.record_restore(replica.state().inner());
                }
                self.watches.poll(now, *machine, view);
            }
            TraceEvent::OnMachine(machine, MachineEvent::Applied { at, command, .. }) => {
                self.watches.poll(now, *machine, view);
                self.record_entry(now, *machine, *at, command, view)?;
            }
            TraceEvent::RequestHeld { machine, request, applied_at_arrival } => {
                if let Some((move_checker, replica)) =
                    self.move_checker.as_ref().zip(view.replica(*machine))
                    && !replica.is_restoring()
                {
                    let cluster = view.plan().cluster_of(*machine);
                    move_checker.check_wait_reason(
                        cluster,
                        &request.request,
                        *applied_at_arrival,
                        replica.applied(),
                    )?;
                }
            }
            TraceEvent::End => {
                let replay = check_all(&self.history);
                let replay = replay.map_err(|inconsistencies| {
                    self.violation(Rule::Linearizable, &inconsistencies)
                })?;
                // Rule I24: a watch returns every change of its keys once and in order.
                self.watches
                    .check(&replay.events)
                    .map_err(|it| self.violation(Rule::I24, &[it]))?;
            }
            _ => {}
        }
        Ok(())
    }

    /// The rare situations that this run has reached, for the coverage report.
    fn marks(&self) -> CoverageMarks {
        let mut marks =
            self.move_checker.as_ref().map(|move_checker| move_checker.marks).unwrap_or_default();
        marks.merge(self.marks);
        if self.watches.has_followed_key() {
            marks.hit(CoverageMark::WatchFollowedKey);
        }
        marks
    }
}

impl HistoryRecorder {
    /// Records an entry, if this machine is the first to apply it.
    fn record_entry(
        &mut self,
        now: Time,
        machine: Machine,
        at: LogPosition,
        entry: &Bytes,
        view: &dyn View<Kv>,
    ) -> CheckResult {
        let (plan, cluster) = (view.plan(), view.plan().cluster_of(machine));
        let staging = &mut self.stagings[usize::from(cluster.0)];
        if at.index <= staging.last_index {
            return Ok(());
        }
        staging.last_index = at.index;
        let log_index = LogIndex { cluster, index: at.index };
        let reply_digest =
            view.replica(machine).expect("it applies").state().taken_effect().reply_digest;
        let command = staging.apply(entry, reply_digest, &mut self.marks).map_err(|what| {
            Violation { rule: Rule::Linearizable, details: format!("entry {log_index} {what}") }
        })?;
        if let Some(command) = &command {
            self.history.record_applied(now, log_index, at.term, command);
        }
        if 1 < plan.clusters {
            let move_checker = self.move_checker.get_or_insert_with(|| MoveChecker::new(plan));
            match command {
                Some(_) => move_checker.check_last_entry(&mut self.history, entry)?,
                None => move_checker.apply_unnoticed(cluster, at, entry),
            }
        }
        Ok(())
    }

    fn violation(&self, rule: Rule, inconsistencies: &[Inconsistency]) -> Violation {
        let texts: Vec<String> =
            inconsistencies.iter().map(|it| it.explain(&self.history)).collect();
        Violation { rule, details: texts.join("\n") }
    }
}

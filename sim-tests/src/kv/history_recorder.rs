//! Records the history (all requests, answers and applied commands) of a run of the key-value
//! service, and runs the checkers on it when the run ends.

use kv_service::request::Outcome;
use raft_core::types::Time;

use super::app::Kv;
use super::history::{Ending, History};
use super::moves::MoveChecker;
use super::watches::Watches;
use super::{Inconsistency, check_all, white_box};
use crate::app::LogIndex;
use crate::observers::marks::{Mark, Marks};
use crate::observers::trace::{MachineEvent, OpEnd, TraceEvent};
use crate::observers::{Observer, View};
use crate::rules::{CheckResult, Rule, Violation};
use crate::run::Checked;

/// Observes a run of the key-value service.
#[derive(Default)]
pub struct HistoryRecorder {
    history: History,
    watches: Watches,
    /// Checks the moves of keys between clusters. Created when the first command is applied. Stays
    /// `None` if the plan has only one cluster.
    moves: Option<MoveChecker>,
}

impl Checked for Kv {
    fn checkers() -> Vec<Box<dyn Observer<Kv>>> {
        vec![Box::new(HistoryRecorder::default())]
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
            TraceEvent::OpBegun { planned, request, .. } => {
                self.history.begin(now, planned.client.into(), (*request).clone());
            }
            TraceEvent::OpEnded { op, end, .. } => {
                let is_write = self.history.operation(*op).request.is_write();
                let failed = |outcome| Ending::Failed { outcome: is_write.then_some(outcome) };
                let ending = match end {
                    OpEnd::Answered { answer, at } => Ending::of(answer.clone(), *at),
                    OpEnd::NotApplied => failed(Outcome::NotApplied),
                    OpEnd::Unknown => failed(Outcome::Unknown),
                };
                self.history.end(now, *op, ending);
                white_box::check_order(self.history.operation(*op))
                    .map_err(|it| self.violation(Rule::I12, &[it]))?;
            }
            TraceEvent::On(
                machine,
                MachineEvent::Crashed | MachineEvent::Exited(_) | MachineEvent::Paused,
            ) => self.watches.on_machine_failed(*machine, view.plan()),
            TraceEvent::On(machine, MachineEvent::Restored { .. }) => {
                if let Some((moves, replica)) = self.moves.as_mut().zip(view.replica(*machine)) {
                    moves.record_restore(replica.state().inner());
                }
                self.watches.on_store_changed(*machine, view);
            }
            TraceEvent::On(machine, MachineEvent::Applied { at, command, .. }) => {
                self.watches.on_store_changed(*machine, view);
                let plan = view.plan();
                let cluster = plan.cluster_of(*machine);
                let at_index = LogIndex { cluster, index: at.index };
                if self.history.record_applied(now, at_index, at.term, command) && 1 < plan.clusters
                {
                    let moves = self.moves.get_or_insert_with(|| MoveChecker::new(plan));
                    moves.check_last_entry(&mut self.history)?;
                }
            }
            TraceEvent::Held { machine, request, since } => {
                if let Some((moves, replica)) = self.moves.as_ref().zip(view.replica(*machine))
                    && !replica.is_restoring()
                {
                    let cluster = view.plan().cluster_of(*machine);
                    moves.check_wait_reason(cluster, request, *since, replica.applied())?;
                }
            }
            TraceEvent::End => {
                let replay = check_all(&self.history);
                let replay = replay.map_err(|all| self.violation(Rule::Linearizable, &all))?;
                self.watches
                    .check(&replay.events)
                    .map_err(|it| self.violation(Rule::I24, &[it]))?;
            }
            _ => {}
        }
        Ok(())
    }

    /// The rare situations that this run has reached, for the coverage report.
    fn marks(&self) -> Marks {
        let mut marks = self.moves.as_ref().map(|moves| moves.marks).unwrap_or_default();
        if self.watches.has_followed_key() {
            marks.hit(Mark::WatchFollowedKey);
        }
        marks
    }
}

impl HistoryRecorder {
    fn violation(&self, rule: Rule, found: &[Inconsistency]) -> Violation {
        let texts: Vec<String> = found.iter().map(|it| it.explain(&self.history)).collect();
        Violation { rule, what: texts.join("\n") }
    }
}

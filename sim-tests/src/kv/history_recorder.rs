//! Records the history of a run of the key-value service, and runs the checkers on it when the run
//! ends.

use bytes::Bytes;
use carp::ShardMap;
use kv_service::request::Outcome;
use kv_service::store::command::{Keys, Operation};
use kv_service::store::ownership::ShardCommand;
use kv_service::store::{LeaseCommand, LogCommand};
use raft_core::types::Time;

use super::app::{Kv, owner, shard_map};
use super::history::{Ending, History};
use super::watches::Watches;
use super::{Inconsistency, check_all, white_box};
use crate::app::LogIndex;
use crate::observers::trace::{MachineEvent, OpEnd, TraceEvent};
use crate::observers::{Observer, View};
use crate::plan::Cluster;
use crate::rules::{CheckResult, Rule, Violation};
use crate::run::Checked;

/// Observes a run of the key-value service.
#[derive(Default)]
pub struct HistoryRecorder {
    history: History,
    watches: Watches,
    /// Which cluster owns which keys, in a plan with several clusters. `None` until the first
    /// command is applied.
    map: Option<ShardMap>,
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
            ) => self.watches.machine_failed(*machine, view.plan()),
            TraceEvent::On(machine, MachineEvent::Restored { .. }) => {
                self.watches.store_changed(*machine, view);
            }
            TraceEvent::On(machine, MachineEvent::Applied { at, command, .. }) => {
                self.watches.store_changed(*machine, view);
                let plan = view.plan();
                let cluster = plan.cluster_of(*machine);
                if plan.clusters == 1
                    || is_carried_out(
                        self.map.get_or_insert_with(|| shard_map(plan)),
                        cluster,
                        command,
                    )
                {
                    let index = LogIndex { cluster, index: at.index };
                    self.history.applied(now, index, at.term, command);
                }
            }
            TraceEvent::End => {
                check_all(&self.history).map_err(|all| self.violation(Rule::Linearizable, &all))?;
                let expected = white_box::events(&self.history, Cluster(0));
                let watched = expected.and_then(|expected| self.watches.check(&expected));
                watched.map_err(|it| self.violation(Rule::I24, &[it]))?;
            }
            _ => {}
        }
        Ok(())
    }
}

/// Whether the store of this cluster carries out the command. A store refuses commands for keys
/// that other clusters own.
fn is_carried_out(map: &ShardMap, cluster: Cluster, command: &Bytes) -> bool {
    let command = match LogCommand::decode(command) {
        Ok(LogCommand::Once { command, .. }) => *command,
        Ok(command) => command,
        Err(_) => return false,
    };
    let is_ours = |key: &Bytes| owner(map, key) == cluster;
    let command = match command {
        LogCommand::Transaction(command, _) => command,
        LogCommand::Lease(LeaseCommand::Grant { key, .. } | LeaseCommand::Revoke { key, .. }) => {
            return is_ours(&key);
        }
        command => {
            return !matches!(command, LogCommand::Sharding(ShardCommand::CompleteHandoffs { .. }));
        }
    };
    let compares = command.compares.iter().all(|compare| match &compare.keys {
        Keys::One(key) => is_ours(key),
        Keys::Range(_) => true,
    });
    let mut operations = command.then.iter().chain(&command.otherwise);
    // The workload deletes a range only together with other operations. With several clusters, such
    // a transaction is refused.
    compares
        && operations.all(|operation| match operation {
            Operation::Put { key, .. }
            | Operation::Rewrite { key, .. }
            | Operation::Expire { key, .. }
            | Operation::Get(key)
            | Operation::Delete(Keys::One(key)) => is_ours(key),
            Operation::Delete(Keys::Range(_)) => false,
            Operation::List(_) | Operation::Query(_) | Operation::Transaction(_) => true,
        })
}

impl HistoryRecorder {
    fn violation(&self, rule: Rule, found: &[Inconsistency]) -> Violation {
        let texts: Vec<String> = found.iter().map(|it| it.explain(&self.history)).collect();
        Violation { rule, what: texts.join("\n") }
    }
}

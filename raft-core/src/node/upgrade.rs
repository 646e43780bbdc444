//! Raises the [level](crate::level) of a cluster that the library runs. This file asks the members
//! and waits; the module `level` decides.

use std::time::{Duration, Instant};

use super::errors::UpgradeError;
use super::handle::Handle;
use super::open::Node;
use crate::level::{LevelReport, LevelReports, UpgradeStep, next_step};
use crate::proposals::Outcome;
use crate::session::clock_ms;
use crate::state_machine::StateMachine;
use crate::types::NodeId;

impl<S: StateMachine> Node<S> {
    /// Called on a node that has decided to form a cluster. The cluster works at level 0 too, so a
    /// failure is only logged.
    pub(super) fn raise_level_of_new_cluster(&self) {
        if 0 < self.level_mark().report().level_max()
            && let Err(error) = self.finish_upgrade()
        {
            log::warn!("the new cluster stays at its level until `finish_upgrade`: {error}");
        }
    }
}

/// One attempt to finish an upgrade. `ask` makes another member prepare a level, and returns its
/// report. Preparing level 0 changes nothing.
pub(super) fn finish_on_leader<S: StateMachine>(
    node: &Handle<S>,
    timeout: Duration,
    ask: impl Fn(NodeId, u32) -> Result<LevelReport, String>,
) -> Result<u32, UpgradeError> {
    let unknown = |why: &dyn ToString| UpgradeError::Unknown(why.to_string());
    let deadline = Some(Instant::now() + timeout);
    let mut level_to_prepare = 0;
    loop {
        let query = |state: &S| state.cluster_level();
        let level = node.read_with_deadline(deadline, query).wait().map_err(|why| unknown(&why))?;
        let membership = node.status().core.membership.clone();
        let report_of = |id| match id == node.id() {
            true => node.level_mark().prepare(level_to_prepare).map_err(|why| why.to_string()),
            false => ask(id, level_to_prepare),
        };
        let reports: LevelReports =
            membership.members().map(|(id, _)| (id, report_of(id))).collect();
        let confirmation = match next_step(level, &membership, &reports) {
            UpgradeStep::Done => return Ok(level),
            UpgradeStep::TooOld(why) => return Err(UpgradeError::Refused(why)),
            UpgradeStep::Silent(why) => return Err(UpgradeError::Unknown(why)),
            UpgradeStep::Prepare(level) => {
                level_to_prepare = level;
                continue;
            }
            UpgradeStep::Raise(confirmation) => confirmation,
        };
        let goal = confirmation.level();
        let query = move |state: &S| {
            Some(state.stamp_level_command(goal, state.cluster_level_command(goal)?, clock_ms()))
        };
        let command =
            node.read_with_deadline(deadline, query).wait().map_err(|why| unknown(&why))?;
        let no_command = || format!("`cluster_level_command` returns no command for level {goal}");
        let command = command.ok_or_else(|| UpgradeError::Refused(no_command()))?;
        match node.raise_level(confirmation, command, deadline).wait() {
            Outcome::Applied { .. } => {}
            Outcome::Refused(why) => return Err(unknown(&why)),
            Outcome::NotApplied => return Err(unknown(&"the leader has changed")),
            Outcome::Unknown(why) => return Err(unknown(&why)),
        }
        let query = |state: &S| state.cluster_level();
        return match node.read_with_deadline(deadline, query).wait() {
            Ok(level) if level < goal => Err(UpgradeError::Refused(format!(
                "`cluster_level` returns {level} after the command for level {goal}"
            ))),
            result => result.map_err(|why| unknown(&why)),
        };
    }
}

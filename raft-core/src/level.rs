//! The level of a cluster: how old and new programs serve together, and when the old one has to go.
//!
//! The *level* is a number in the replicated state, set by a command. It starts at 0. A program that
//! changes a format, or what `apply` does, gives the change a new level, and keeps the old behaviour
//! while the state is at a lower one. So members can be upgraded one by one, and downgraded again,
//! until [`Handle::finish_upgrade`](crate::node::Handle::finish_upgrade) raises the level.
//!
//! ```
//! use raft_core::prelude::*;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Default, Serialize, Deserialize)]
//! struct Counter {
//!     count: u8,
//!     level: u32,
//! }
//!
//! #[derive(Serialize, Deserialize)]
//! enum Command {
//!     Add(u8),
//!     RaiseLevel(u32),
//! }
//!
//! impl TypedState for Counter {
//!     type Command = Command;
//!     type Reply = u8;
//!     const CLUSTER_LEVEL_MAX: u32 = 1;
//!
//!     fn apply(&mut self, command: Command) -> u8 {
//!         match command {
//!             Command::Add(n) if self.level == 0 => self.count = self.count.wrapping_add(n),
//!             Command::Add(n) => self.count = self.count.saturating_add(n),
//!             Command::RaiseLevel(level) => self.level = self.level.max(level),
//!         }
//!         self.count
//!     }
//!     fn cluster_level(&self) -> u32 {
//!         self.level
//!     }
//!     fn cluster_level_command(level: u32) -> Option<Command> {
//!         Some(Command::RaiseLevel(level))
//!     }
//! }
//!
//! # let dir = tempfile::tempdir()?;
//! let node = Node::open(dir.path(), Typed::new(Counter::default()))?;
//! assert_eq!(node.finish_upgrade()?, 1);
//! node.submit(Command::Add(200)).wait()?;
//! assert_eq!(node.submit(Command::Add(200)).wait()?, 255);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # How the level rises
//!
//! 1. The leader asks every member, learners included, which levels its program supports. If one is
//!    too old or does not answer, nothing changes.
//! 2. Every member *prepares* the level: it records the level durably in its data directory, and
//!    confirms. From then on an older program refuses the directory.
//! 3. The leader proposes the command, provided that every member of its newest membership has
//!    confirmed.
//!
//! A leader that has prepared a level adds only nodes that have prepared it too. So wherever the
//! command stands in a log, all members from there on have prepared its level, and no program meets
//! a level that it does not know.
//!
//! This module makes the decisions, and does no IO. The checks that must be atomic with appending an
//! entry are in `replica/levels.rs`.

use std::collections::{BTreeMap, BTreeSet};

use crate::membership::Membership;
use crate::types::NodeId;

/// What a node says about its levels. The default stands for a program that knows no levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LevelReport {
    level_max: u32,
    prepared: u32,
}

impl LevelReport {
    /// The report of a node whose program supports the levels up to `level_max`, and whose data
    /// directory is prepared for the level `prepared`.
    pub fn new(level_max: u32, prepared: u32) -> LevelReport {
        LevelReport { level_max, prepared }
    }

    /// The highest level that the node supports.
    pub fn level_max(self) -> u32 {
        self.level_max
    }

    /// The level that the node has recorded in its data directory. It never decreases.
    pub fn prepared(self) -> u32 {
        self.prepared
    }

    /// Checks the answer of a node that wants to join, and was asked to prepare the level that the
    /// leader has prepared. The error is a message for the operator.
    pub fn check_can_join(self, node: &str, level: u32) -> Result<(), String> {
        if level <= self.prepared {
            return Ok(());
        }
        Err(format!(
            "node {node} supports levels up to {}, but this cluster needs level {level}: upgrade it",
            self.level_max
        ))
    }
}

/// The answers of the members to a request for their levels. An error says why there is no answer.
pub type LevelReports = BTreeMap<NodeId, Result<LevelReport, String>>;

/// What has to happen next to finish an upgrade; see [`next_step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    /// No member supports a higher level than the cluster has.
    Done,
    /// Some members do not support the level that others do. The text names them.
    TooOld(String),
    /// Some members have not answered. The text names them.
    Silent(String),
    /// Ask all members to prepare this level, and call [`next_step`] with their answers.
    Prepare(u32),
    /// Propose the command that raises the level.
    Raise(Confirmation),
}

/// Proof that some nodes have prepared a level. Only [`next_step`] makes one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confirmation {
    level: u32,
    nodes: BTreeSet<NodeId>,
}

impl Confirmation {
    /// The level that the nodes have prepared.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// Whether all members are among the nodes.
    pub(crate) fn covers(&self, membership: &Membership) -> bool {
        membership.members().all(|(id, _)| self.nodes.contains(&id))
    }
}

/// Decides the next step for a cluster at `level`. The goal is the highest level that any member
/// supports, so an upgrade that has reached only some members cannot be finished.
pub fn next_step(level: u32, membership: &Membership, reports: &LevelReports) -> UpgradeStep {
    let report_of = |id| reports.get(&id).and_then(|report| report.as_ref().ok());
    let answers = || membership.members().filter_map(|(id, _)| report_of(id));
    let goal = answers().map(|report| report.level_max).max().unwrap_or(0);
    if goal <= level {
        return UpgradeStep::Done;
    }
    let (mut too_old, mut silent) = (Vec::new(), Vec::new());
    for (id, member) in membership.members() {
        let name = &member.name;
        match reports.get(&id) {
            Some(Ok(LevelReport { level_max, .. })) if *level_max < goal => {
                too_old.push(format!("{name} supports levels up to {level_max}"));
            }
            Some(Ok(_)) => {}
            Some(Err(why)) => silent.push(format!("{name} does not confirm ({why})")),
            None => silent.push(format!("{name} has just joined")),
        }
    }
    let explain = |mut problems: Vec<String>, advice: &str| {
        problems.sort();
        format!("level {goal} needs every member, but {}: {advice}", problems.join(", "))
    };
    if !too_old.is_empty() {
        let problems = [too_old, silent].concat();
        return UpgradeStep::TooOld(explain(problems, "upgrade all members first"));
    }
    if !silent.is_empty() {
        return UpgradeStep::Silent(explain(silent, "start, repair or remove such members first"));
    }
    if answers().any(|report| report.prepared < goal) {
        return UpgradeStep::Prepare(goal);
    }
    let nodes = membership.members().map(|(id, _)| id).collect();
    UpgradeStep::Raise(Confirmation { level: goal, nodes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{LearnerGoal, Member};

    /// The voters n1 and n2, and the learner n3.
    fn membership() -> Membership {
        let member = |id| Member { name: format!("n{id}"), address: format!("a:{id}") };
        let voters = Membership::of_voters([1, 2].map(|id| (NodeId(id), member(id))));
        voters.with_learner(NodeId(3), member(3), LearnerGoal::Reader)
    }

    /// Each answer is `(level_max, prepared)`.
    fn step(level: u32, answers: [Option<(u32, u32)>; 3]) -> UpgradeStep {
        let report = |answer: Option<(u32, u32)>| {
            answer.map(|(max, prepared)| LevelReport::new(max, prepared)).ok_or("down".to_owned())
        };
        next_step(level, &membership(), &(1..).map(NodeId).zip(answers.map(report)).collect())
    }

    #[test]
    fn nothing_is_prepared_while_a_member_is_too_old_or_silent() {
        let (new, old) = (Some((1, 0)), Some((0, 0)));
        let why =
            "level 1 needs every member, but n3 supports levels up to 0: upgrade all members first";
        assert_eq!(step(0, [new, new, old]), UpgradeStep::TooOld(why.into()));
        assert!(matches!(step(0, [new, None, old]), UpgradeStep::TooOld(_)));
        assert!(
            matches!(step(0, [new, new, None]), UpgradeStep::Silent(why) if why.contains("n3"))
        );
        assert!(matches!(step(0, [Some((2, 0)), new, new]), UpgradeStep::TooOld(_)));
    }

    #[test]
    fn the_level_rises_only_when_all_members_have_prepared_it() {
        let (new, prepared) = (Some((1, 0)), Some((1, 1)));
        assert_eq!(step(0, [prepared, prepared, new]), UpgradeStep::Prepare(1));
        let UpgradeStep::Raise(confirmation) = step(0, [prepared; 3]) else { panic!("no raise") };
        assert!(confirmation.level() == 1 && confirmation.covers(&membership()));
        let joined = Member { name: "n4".into(), address: "a:4".into() };
        assert!(!confirmation.covers(&membership().with_learner(
            NodeId(4),
            joined,
            LearnerGoal::Voter
        )));
        assert_eq!(step(1, [prepared, prepared, None]), UpgradeStep::Done);
    }
}

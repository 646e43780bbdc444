//! What an application adds to the simulation if its newest program serves only from some level on.

use bytes::Bytes;
use raft_core::level::{LevelReport, LevelReports, UpgradeStep};
use raft_core::membership::Membership;

use super::App;

/// The rules by which the newest program brings a cluster to its floor. Every other program is an
/// older release, which serves at all levels.
pub trait Floor<A: App> {
    /// The lowest level at which the newest program serves.
    fn level(&self) -> u32;

    /// Whether the directory of this report shows that its cluster is below the floor.
    fn is_old_data(&self, report: LevelReport) -> bool;
    /// Whether a node may open a log that is not prepared for the floor. `has_started` tells that
    /// another node of its cluster runs Raft.
    fn may_start(&self, members: &Membership, reports: &LevelReports, has_started: bool) -> bool;
    /// Whether a node below the floor may stand for election.
    fn may_stand(&self, members: &Membership, reports: &LevelReports) -> bool;
    /// The next step of a leader below the floor, whose own report is `own`.
    fn next_rise(
        &self,
        state: &A::State,
        own: LevelReport,
        members: &Membership,
        reports: &LevelReports,
    ) -> RiseStep;
    /// Whether a leader proposes no maintenance.
    fn rests(&self, state: &A::State) -> bool;
    /// Whether this command raises the level.
    fn is_raise(&self, command: &Bytes) -> bool;
    /// A command of the first release, whose effect a raise drops unless it is confirmed.
    fn command_to_confirm(&self) -> Bytes;
    /// Whether the state shows that this command is in force.
    fn is_confirmed(&self, state: &A::State) -> bool;
}

/// What a leader below the floor does next.
pub enum RiseStep {
    /// Propose this command, and begin again.
    Confirm(Bytes),
    /// A step of [`raft_core::level`].
    Level(UpgradeStep),
}

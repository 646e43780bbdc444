//! Surveys: a leader asks nodes to prepare a level (`raft_core::level`), and collects their reports.

use raft_core::consensus::event::MembershipChange;
use raft_core::level::{Confirmation, LevelReport, LevelReports};
use raft_core::membership::Membership;
use raft_core::types::{NodeId, ReadId};

use super::call::CallId;
use super::cluster_packet::PendingChange;
use crate::plan::Machine;

/// A survey that waits for answers.
pub(super) struct Survey {
    pub(super) purpose: SurveyPurpose,
    pub(super) reports: LevelReports,
    pub(super) missing_answer_count: usize,
}

pub(super) enum SurveyPurpose {
    /// To finish an upgrade. The members were asked.
    Upgrade(Membership),
    /// To reach the floor. The members were asked.
    Rise(Membership),
    /// To add a node, which was asked.
    Admission(NodeId, Box<PendingChange>),
}

/// Asks `node` to prepare `level`, and to report its levels. Level 0 changes nothing.
#[derive(Clone, Copy)]
pub(super) struct LevelQuestion {
    pub(super) survey: CallId,
    pub(super) from: Machine,
    pub(super) node: NodeId,
    pub(super) level: u32,
}

/// The result of a survey, on its way to the raft thread.
pub(super) enum SurveyResult {
    /// The membership is the one that was asked.
    Raise(Confirmation, Membership),
    Admit(MembershipChange, LevelReport),
}

/// How far a node below the floor has come; see `events/floor.rs`.
#[derive(Clone, Copy, Default)]
pub(super) struct Rise {
    /// Whether the node knows that its whole cluster is below the floor.
    pub(super) is_cluster_below: bool,
    pub(super) stands_aside: bool,
    /// Whether an older release has answered its last question.
    pub(super) has_heard_older: bool,
    /// The read barrier that is under way, and the level that the survey after it will ask for.
    pub(super) barrier: Option<(ReadId, u32)>,
}

//! How one run of the simulator ended: its counters, its hash, and the first broken rule.

use raft_core::types::Time;

use super::marks::CoverageMarks;
use crate::rules::Violation;

/// How one run ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunSummary {
    /// A hash of all events, all network frames and the final states. Runs of the same plan always
    /// give the same hash.
    pub hash: u128,
    /// The first rule that was broken; the run ended there.
    pub failure: Option<Violation>,
    /// When the run ended.
    pub ended_at: Time,
    /// The number of events of each kind.
    pub counts: Counts,
    /// The coverage marks that this run hit. A mark stands for a rare situation that at least one
    /// run must reach.
    pub marks: CoverageMarks,
}

/// How often things happened in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Events taken from the simulator's event queue.
    pub events: u64,
    /// Raft messages that nodes sent.
    pub messages: u64,
    /// Operations that clients began.
    pub ops: u64,
    /// Writes that were acknowledged.
    pub writes_acknowledged: u64,
    /// The highest commit index of each cluster, added up.
    pub committed_entries: u64,
    /// Faults that were injected.
    pub faults: u64,
    /// Elections won.
    pub elections: u64,
    /// Processes that crashed.
    pub crashes: u64,
}

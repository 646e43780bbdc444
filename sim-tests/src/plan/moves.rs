//! The parts of a plan (the settings and faults of a run) that make slots move between clusters. A
//! slot is a group of keys, and the shard map says which cluster owns each slot.

use serde::{Deserialize, Serialize};

use super::Cluster;

/// For a plan with several clusters: the number of slots, and the batch sizes of moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MoveSettings {
    /// The number of slots is 2^`slot_bits`.
    pub slot_bits: u8,
    /// Whether the last cluster is missing from the initial shard map, and so starts without slots.
    pub last_joins_later: bool,
    /// How many slots move together.
    pub slots_per_move: u16,
    /// A move copies its data in pieces of about this many bytes.
    pub piece_bytes: u32,
}

/// What an operator does to the shard map. A change that is not possible has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MapChange {
    /// Adds the cluster to the shard map. The cluster then gets its share of the slots.
    Add(Cluster),
    /// Moves all slots of the cluster to the other clusters.
    Drain(Cluster),
    /// Removes the cluster as soon as it has no slots. The operator waits only a few seconds for
    /// the last slots to leave.
    Remove(Cluster),
    /// Sets the weight of the cluster, which determines its share of the slots. A cluster that is
    /// being drained stops draining.
    Weight(Cluster, u32),
    /// Cancels all planned moves.
    Cancel,
    /// Suspends the copying of slots between clusters.
    Pause,
    /// Continues the copying after a pause.
    Resume,
    /// Continues the copying with at most this many bytes per second; 0 for no limit.
    Limit(u64),
}

/// A step of a move. A move reaches a step when the leader of the source or destination cluster has
/// applied the log entry for that step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveStep {
    /// The destination has begun the move.
    Begun,
    /// The source has begun to hand out its data, and tracks which keys change from now on.
    Exporting,
    /// The destination has some of the data.
    Copying,
    /// The source accepts no writes for the slots.
    Frozen,
    /// The destination has all data.
    Ready,
    /// The source has given the slots away.
    Released,
    /// The destination serves the slots, but the shard map does not show that yet.
    Activated,
    /// The source deletes its copy of the moved keys.
    Dropping,
}

/// One of the clusters that take part in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MoveRole {
    /// The cluster that the slots leave.
    Source,
    /// The cluster that gets the slots.
    Destination,
    /// The cluster that receives all changes of the shard map and puts them in order.
    Coordinator,
}

impl Default for MoveSettings {
    fn default() -> MoveSettings {
        MoveSettings { slot_bits: 6, last_joins_later: false, slots_per_move: 8, piece_bytes: 512 }
    }
}

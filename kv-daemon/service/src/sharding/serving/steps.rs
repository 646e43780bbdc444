//! What [`Serving`](super::Serving) asks of its driver, and what it is told.

use std::time::Duration;

use carp::{ClusterName, Epoch, Member, ShardMap};
use raft_core::types::Time;

use crate::sharding::steps::Finding;

/// What the data directory records, because no log can: the cluster has no map, or is below level 11.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Whether release 0.7.0 has not let this directory serve yet. That counts only with restored data.
    pub has_unchecked_slots: bool,
    /// The name by which a store with an id has asked this cluster, which has no map. A store has an id only once all
    /// its members have had the map, so this one has lost its data.
    pub lost_map_as: Option<ClusterName>,
    /// The epoch of a map that has shown it not to be the member.
    pub replaced_at: Option<Epoch>,
}

/// What happens between the steps.
#[derive(Clone, Debug)]
pub enum Event {
    /// The node has opened its directory.
    Started {
        /// What that records.
        record: Record,
        /// Whether it belongs to no cluster yet.
        is_new: bool,
        /// Whether the operator has taken the data out of its store.
        is_alone: bool,
    },
    /// See [`Verdict::may_have_twin`](super::Verdict::may_have_twin).
    Moved,
    /// The URLs of the nodes of this cluster.
    Members(Vec<String>),
    /// This node has told another cluster, which calls it by this name, that it has no map.
    Asked(ClusterName, Time),
    /// That cluster has an id, and this one in its map. Or such a cluster has asked another node of this one.
    AskedAsMember(ClusterName),
    /// Such a cluster asks, and this node has no map so far. It may not even have a log.
    AskedEarly(ClusterName),
    /// This member of some map has asked for a report.
    Called(Member, Time),
    /// See [`MapSync::take_ousting_map`](crate::sharding::map_sync::MapSync::take_ousting_map).
    Saw(Box<ShardMap>),
    /// Another node of this cluster has this [`Record::replaced_at`]. Only the leader keeps asking the store.
    PeerIsReplaced(Epoch),
}

/// What to do next. Unless another result is named, it is [`Input::Done`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Wait for an event, a new map or a new leader, at most for this long.
    Wait(Option<Duration>),
    /// Make the data directory say this.
    Record(Record),
    /// Apply all that is committed.
    CatchUp,
    /// Ask these clusters for a report with their map. Result: [`Input::Surveyed`].
    Survey(Vec<Member>),
    /// Succeeds if another process at one of these URLs runs on a copy of this node's directory.
    FindTwin(Vec<String>),
    /// Make the log of this cluster say that the map of this epoch has ousted it.
    Resign(Epoch),
    /// Make this change of the map, as [`MapChange::FollowNodes`](crate::admin::map_change::MapChange::FollowNodes).
    FollowNodes {
        /// The URLs that the map has for this cluster.
        listed: Vec<String>,
        /// Those that it should have.
        urls: Vec<String>,
    },
}

/// The result of a [`Step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// Whether it has succeeded. Also the first input.
    Done(bool),
    /// In the order of the members.
    Surveyed(Vec<Finding>),
}

/// What the node knows of its own cluster when it takes a step.
#[derive(Clone, Copy, Debug)]
pub struct Node {
    /// Whether it leads.
    pub is_leader: bool,
    /// The id of its Raft cluster.
    pub cluster_id: u64,
}

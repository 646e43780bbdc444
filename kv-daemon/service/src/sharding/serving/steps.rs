//! What [`Serving`](super::Serving) asks of its driver, and what it is told.

use std::collections::BTreeSet;
use std::time::Duration;

use carp::{ClusterName, Epoch, Member};
use raft_core::types::Time;

use super::Sight;
use crate::sharding::own_urls::Target;
use crate::sharding::steps::Finding;

/// What the data directory records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// See [`Verdict::has_unchecked_slots`](super::Verdict::has_unchecked_slots).
    pub has_unchecked_slots: bool,
    /// The name by which a store with an id has asked this cluster, which has no map. A store has an id only once all
    /// its members have had the map, so this one has lost its data.
    pub lost_map_as: Option<ClusterName>,
    /// See [`State::Replaced`](super::State::Replaced). It is 0 while a cluster that has got its place back checks its slots.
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
    /// See [`Verdict::has_new_address`](super::Verdict::has_new_address).
    Moved,
    /// The addresses of the nodes of this cluster.
    Members(BTreeSet<String>),
    /// This node has told another cluster, which calls it by this name, that it has no map.
    Asked(ClusterName, Time),
    /// That cluster has an id, and this one in its map. Or such a cluster has asked another node of this one.
    AskedAsMember(ClusterName),
    /// Another node of this cluster doubts its place. Only the leader keeps asking the store.
    PeerDoubts,
    /// See [`MapSync::is_displaced`](crate::sharding::map_sync::MapSync::is_displaced).
    Displaced,
    /// An operator has put this cluster, which did not speak to the others, into their map.
    Attached,
    /// What was found at the URLs of [`Serving::way_in_to_check`](super::Serving::way_in_to_check).
    WayInChecked {
        /// How many connections had been accepted before.
        connection_count: u64,
        /// One for each URL.
        targets: Vec<Target>,
        /// Whether a URL has taken the connection, and stayed silent.
        has_timed_out: bool,
    },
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
    /// Succeeds if another node of this cluster has checked its slots, and does not doubt its place.
    AskPeers,
    /// Ask these clusters for a report with their map. Result: [`Input::Surveyed`].
    Survey(Vec<Member>),
    /// Find out where these URLs lead. Result: [`Input::Seen`].
    Look(Member),
    /// Propose a map with the URLs of the present nodes.
    FollowNodes,
}

/// The result of a [`Step`].
#[derive(Clone, Debug)]
pub enum Input {
    /// Whether it has succeeded. Also the first input.
    Done(bool),
    /// In the order of the members.
    Surveyed(Vec<Finding>),
    /// What is at the URLs.
    Seen(Sight),
}

/// What the node knows of its own cluster when it takes a step.
#[derive(Clone, Copy, Debug)]
pub struct Node {
    /// Whether it leads.
    pub is_leader: bool,
}

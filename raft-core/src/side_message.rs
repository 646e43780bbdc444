//! The messages that take no part in Raft. They travel as [`Body::Side`](crate::message::Body::Side),
//! and `codec/side.rs` has their bytes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::integrity::Notice;
use crate::types::{NodeId, Term};
use crate::values::ValueMessage;

#[derive(Debug, PartialEq)]
pub(crate) enum SideMessage {
    Values(ValueMessage),
    Notice(Notice),
    Priority(Signal),
    Probe(Report),
    /// The answer to a probe.
    Echo,
}

/// What a follower tells its leader about priorities; see `replica/leadership/`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Signal {
    Offer { priority: u32, fit_ms: u64 },
    Hold,
}

/// What a voter tells the others with each probe.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Report {
    pub round_trips: Vec<(NodeId, RoundTrip)>,
    pub stance: Stance,
    pub attempt: Option<Attempt>,
}

/// What a voter has to say about the lead.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Stance {
    pub priority: u32,
    pub is_fit: bool,
    /// Like [`Signal::Hold`], which can be stuck behind values on the link to a slow leader.
    pub asks_to_hold: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RoundTrip {
    /// Reached in most of the recent periods.
    pub typical: Duration,
    /// Exceeded in only one of them.
    pub high: Duration,
}

/// An attempt of a slow leader to hand over.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub leader: NodeId,
    pub term: Term,
    /// On that leader's clock. It only orders the attempts of one term.
    pub time: u64,
    /// How often the wait before the next attempt is doubled.
    pub doublings: u32,
    pub age: Duration,
}

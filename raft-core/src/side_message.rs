//! The messages that take no part in Raft. They travel as a chunk that no snapshot can have
//! ([`Body::value_message`]), so that every transport carries them. The first byte says what follows.

#[cfg(test)]
#[path = "../tests/wire/messages.rs"]
mod wire;

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{decode_value, encode_value};
use crate::integrity::Notice;
use crate::message::{Body, ECHO, PROBE};
use crate::state_machine::Malformed;
use crate::types::{NodeId, Term};
use crate::values::ValueMessage;

pub(crate) const VALUE_REQUEST: u8 = 1;
pub(crate) const VALUE_ANSWER: u8 = 2;
pub(crate) const NOTICE: u8 = 3;
const PRIORITY: u8 = 4;
// `PROBE` and `ECHO` are 5 and 6.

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

impl SideMessage {
    pub(crate) fn encode(&self) -> Body {
        match self {
            SideMessage::Values(message) => message.encode(),
            SideMessage::Notice(notice) => notice.encode(),
            SideMessage::Priority(signal) => {
                Body::of_value_message(encode_value(&(PRIORITY, signal)).freeze())
            }
            SideMessage::Probe(report) => {
                Body::of_value_message(encode_value(&(PROBE, report)).freeze())
            }
            SideMessage::Echo => Body::of_value_message(Bytes::from_static(&[ECHO])),
        }
    }

    /// Decodes the result of [`Body::value_message`].
    pub(crate) fn decode(data: &Bytes) -> Result<SideMessage, Malformed> {
        match data.split_first() {
            Some((&NOTICE, rest)) => decode_value(rest, "a notice").map(SideMessage::Notice),
            Some((&PRIORITY, rest)) => decode_value(rest, "a signal").map(SideMessage::Priority),
            Some((&PROBE, rest)) => decode_value(rest, "a probe").map(SideMessage::Probe),
            Some((&ECHO, [])) => Ok(SideMessage::Echo),
            _ => ValueMessage::decode(data).map(SideMessage::Values),
        }
    }
}

/// Whether this is a probe or its answer.
pub fn is_probe(body: &Body) -> bool {
    matches!(body.side_kind(), Some(PROBE | ECHO))
}

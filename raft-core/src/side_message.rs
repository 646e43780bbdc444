//! The messages that take no part in Raft. They travel as a chunk that no snapshot can have
//! ([`Body::value_message`]), so that every transport carries them. The first byte says what follows.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{decode_value, encode_value};
use crate::integrity::Notice;
use crate::message::Body;
use crate::state_machine::Malformed;
use crate::values::ValueMessage;

pub(crate) const VALUE_REQUEST: u8 = 1;
pub(crate) const VALUE_ANSWER: u8 = 2;
pub(crate) const NOTICE: u8 = 3;
const PRIORITY: u8 = 4;

pub(crate) enum SideMessage {
    Values(ValueMessage),
    Notice(Notice),
    Priority(Signal),
}

/// What a follower tells its leader about priorities; see `replica/priority.rs`.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Signal {
    Offer { priority: u32, fit_ms: u64 },
    Hold,
}

impl SideMessage {
    pub(crate) fn encode(&self) -> Body {
        match self {
            SideMessage::Values(message) => message.encode(),
            SideMessage::Notice(notice) => notice.encode(),
            SideMessage::Priority(signal) => {
                Body::of_value_message(encode_value(&(PRIORITY, signal)).freeze())
            }
        }
    }

    /// Decodes the result of [`Body::value_message`].
    pub(crate) fn decode(data: &Bytes) -> Result<SideMessage, Malformed> {
        match data.split_first() {
            Some((&NOTICE, rest)) => decode_value(rest, "a notice").map(SideMessage::Notice),
            Some((&PRIORITY, rest)) => decode_value(rest, "a signal").map(SideMessage::Priority),
            _ => ValueMessage::decode(data).map(SideMessage::Values),
        }
    }
}

/// Whether this message is about priorities. Version 0.2.0 and earlier ones cannot read it.
pub fn is_priority_signal(body: &Body) -> bool {
    body.value_message().is_some_and(|data| data.starts_with(&[PRIORITY]))
}

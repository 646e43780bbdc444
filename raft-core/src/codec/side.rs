//! Encodes and decodes the messages that take no part in Raft. The first byte says what follows.
//!
//! ```text
//! request for values   1 | id*
//! answer with values   2 | (length u32, little-endian | value)*
//! notice               3 | bincode of Notice
//! priority             4 | bincode of Signal
//! probe                5 | bincode of Report
//! echo                 6
//! ```

#[cfg(test)]
#[path = "../../tests/wire/messages.rs"]
mod wire;

use bytes::{Buf, Bytes};
use serde::Serialize;

use super::{decode_value, encode_value};
use crate::integrity::Notice;
use crate::message::{Body, Side};
use crate::side_message::SideMessage;
use crate::state_machine::Malformed;
use crate::values::{VALUE_BYTES_MAX, ValueId, ValueMessage};

const VALUE_REQUEST: u8 = 1;
const VALUE_ANSWER: u8 = 2;
const NOTICE: u8 = 3;
const PRIORITY: u8 = 4;
const PROBE: u8 = 5;
const ECHO: u8 = 6;

impl Side {
    /// Whether this is a probe or its answer. Those travel like heartbeats.
    pub fn is_probe_or_echo(&self) -> bool {
        self.is_probe() || self.is_echo()
    }

    pub(crate) fn is_probe(&self) -> bool {
        self.0.first() == Some(&PROBE)
    }

    pub(crate) fn is_echo(&self) -> bool {
        self.0.first() == Some(&ECHO)
    }

    pub(crate) fn decode(&self) -> Result<SideMessage, Malformed> {
        match self.0.split_first() {
            Some((&NOTICE, rest)) => decode_value(rest, "a notice").map(SideMessage::Notice),
            Some((&PRIORITY, rest)) => decode_value(rest, "a signal").map(SideMessage::Priority),
            Some((&PROBE, rest)) => decode_value(rest, "a probe").map(SideMessage::Probe),
            Some((&ECHO, [])) => Ok(SideMessage::Echo),
            _ => ValueMessage::decode(&self.0).map(SideMessage::Values),
        }
    }
}

impl Body {
    /// The last release hands a side message to its transport as a chunk that no snapshot can have. A
    /// transport with an encoding of its own delivers it so.
    pub(crate) fn upgrade_side_message(&mut self) {
        if let Body::InstallSnapshot { meta, offset: u64::MAX, data } = self
            && meta.membership.is_empty()
        {
            *self = Body::Side(Side(std::mem::take(data)));
        }
    }
}

impl SideMessage {
    pub(crate) fn encode(&self) -> Body {
        match self {
            SideMessage::Values(message) => message.encode(),
            SideMessage::Notice(notice) => notice.encode(),
            SideMessage::Priority(signal) => tagged(PRIORITY, signal),
            SideMessage::Probe(report) => tagged(PROBE, report),
            SideMessage::Echo => Body::Side(Side(Bytes::from_static(&[ECHO]))),
        }
    }
}

impl Notice {
    /// The body that carries this notice.
    pub fn encode(&self) -> Body {
        tagged(NOTICE, self)
    }

    /// The notice that `body` carries, if it has a well-formed one.
    pub fn decode(body: &Body) -> Option<Notice> {
        decode_value(body.side()?.0.strip_prefix(&[NOTICE])?, "a notice").ok()
    }
}

impl ValueMessage {
    /// The body that carries this message.
    pub fn encode(&self) -> Body {
        Body::Side(Side(self.to_bytes()))
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut data = Vec::new();
        match self {
            ValueMessage::Request(ids) => {
                data.push(VALUE_REQUEST);
                ids.iter().for_each(|id| data.extend_from_slice(id.as_bytes()));
            }
            ValueMessage::Answer(values) => {
                data.reserve(1 + values.iter().map(|value| 4 + value.len()).sum::<usize>());
                data.push(VALUE_ANSWER);
                for value in values {
                    data.extend_from_slice(&(value.len() as u32).to_le_bytes());
                    data.extend_from_slice(value);
                }
            }
        }
        data.into()
    }

    /// Decodes the bytes of a [`Side`], or of a query or an answer in a repair.
    pub fn decode(data: &Bytes) -> Result<ValueMessage, Malformed> {
        ValueMessage::parse(data.clone()).ok_or_else(|| {
            Malformed::new("expected the ids or the bytes of up to 1024 values, 1 MiB in all")
        })
    }

    fn parse(mut data: Bytes) -> Option<ValueMessage> {
        let fits = |count, bytes| count <= Self::VALUES_MAX && bytes <= VALUE_BYTES_MAX as u64;
        match data.try_get_u8().ok()? {
            VALUE_REQUEST if data.len().is_multiple_of(ValueId::BYTES) => {
                let ids = ValueId::list(&data);
                fits(ids.len(), ids.clone().map(|id| id.length() as u64).sum())
                    .then(|| ValueMessage::Request(ids.collect()))
            }
            VALUE_ANSWER => {
                let (mut values, mut bytes) = (Vec::new(), 0);
                while !data.is_empty() {
                    let length = data.try_get_u32_le().ok()? as usize;
                    bytes += length as u64;
                    if data.len() < length || !fits(values.len() + 1, bytes) {
                        return None;
                    }
                    values.push(data.split_to(length));
                }
                Some(ValueMessage::Answer(values))
            }
            _ => None,
        }
    }
}

fn tagged(tag: u8, contents: &impl Serialize) -> Body {
    Body::Side(Side(encode_value(&(tag, contents)).freeze()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write::SnapshotMeta;

    #[test]
    fn the_old_form_of_a_side_message_does_not_pass_for_a_leaders_chunk() {
        let data = Bytes::from_static(&[ECHO]);
        let chunk = |offset| Body::InstallSnapshot {
            meta: SnapshotMeta::default(),
            offset,
            data: data.clone(),
        };
        let mut bodies = [chunk(u64::MAX), chunk(0)];
        bodies.iter_mut().for_each(Body::upgrade_side_message);
        assert_eq!(bodies, [SideMessage::Echo.encode(), chunk(0)]);
    }
}

//! The messages with which any node gets values from any other. They take no part in Raft.
//!
//! ```text
//! request   1 | id*
//! answer    2 | (length u32, little-endian | value)*
//! ```

use bytes::{Buf, Bytes};

use super::{VALUE_BYTES_MAX, ValueId};
use crate::message::Body;
use crate::side_message::{VALUE_ANSWER, VALUE_REQUEST};
use crate::state_machine::Malformed;

/// A request for values, or its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueMessage {
    /// Send me these values.
    Request(Vec<ValueId>),
    /// Those that I could read. Their hashes tell which they are.
    Answer(Vec<Bytes>),
}

impl ValueMessage {
    /// The most values in a message. Together they have at most [`VALUE_BYTES_MAX`] bytes.
    pub const VALUES_MAX: usize = 1024;

    /// The body that carries this message.
    pub fn encode(&self) -> Body {
        Body::of_value_message(self.to_bytes())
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

    /// Decodes the result of [`Body::value_message`].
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

/// The first ids that fit into one request; at least one, if there is any.
pub(crate) fn batch<'a>(ids: impl Iterator<Item = &'a ValueId>, bytes_max: u64) -> Vec<ValueId> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for id in ids.take(ValueMessage::VALUES_MAX) {
        bytes += id.length() as u64;
        if bytes_max.min(VALUE_BYTES_MAX as u64) < bytes && !batch.is_empty() {
            break;
        }
        batch.push(*id);
    }
    batch
}

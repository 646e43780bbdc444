//! The messages with which any node gets values from any other. They take no part in Raft.

use bytes::Bytes;

use super::{VALUE_BYTES_MAX, ValueId};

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

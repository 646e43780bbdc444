//! What a damaged node asks, and what its peers answer. Neither contains a term or a vote.
//!
//! ```text
//! query    bincode of the cluster's id and `Query`
//! answer   bincode of `Head` | the payloads | the chunk | CRC-32 of all that
//! ```

#[cfg(test)]
#[path = "../../tests/wire/repair.rs"]
mod wire;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::buffer;
use crate::codec::{
    decode_leading_value, decode_payload, decode_snapshot_meta, decode_value, encode_payload,
    encode_snapshot_meta, encode_value,
};
use crate::state_machine::Malformed;
use crate::storage::salvage::EntryCopy;
use crate::types::{ClusterId, LogPosition, Term};
use crate::write::SnapshotMeta;

/// Says that the peer knows a cluster with only one voter. Older programs neither send nor read it.
pub(super) const ONE_VOTER: Bytes = Bytes::from_static(&[1]);

/// A request of a damaged node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Only whether there is a leader.
    Leader,
    /// This entry and some before it, and the list of snapshots.
    Entries(LogPosition),
    /// The body of a snapshot from this offset on.
    Chunk(LogPosition, u64),
    /// An encoded request for values. The answer takes the place of a chunk.
    Values(Bytes),
}

/// Whatever of it the peer can read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    pub(super) has_leader: bool,
    pub(super) addresses: Vec<String>,
    pub(super) snapshots: Vec<SnapshotMeta>,
    pub(super) copies: Vec<EntryCopy>,
    /// After a query for the leader or for entries, this is [`ONE_VOTER`] or empty.
    pub(super) chunk: Bytes,
}

#[derive(Serialize, Deserialize)]
struct Head {
    has_leader: bool,
    addresses: Vec<String>,
    snapshots: Vec<Bytes>,
    copies: Vec<CopyHead>,
}

/// Position, previous term, and the kind and length of the payload.
type CopyHead = (LogPosition, Option<Term>, Option<(u8, usize)>);

impl Query {
    /// The bytes to send.
    pub fn encode(self, cluster: ClusterId) -> Bytes {
        encode_value(&(cluster, self)).freeze()
    }

    /// The reverse of `encode`.
    pub fn decode(bytes: &[u8]) -> Result<(ClusterId, Query), Malformed> {
        decode_value(bytes, "a query")
    }
}

impl Answer {
    /// The bytes to send.
    pub fn encode(&self) -> Bytes {
        let payloads =
            Vec::from_iter(self.copies.iter().map(|it| it.payload.as_ref().map(encode_payload)));
        let copies = self.copies.iter().zip(&payloads).map(|(copy, payload)| {
            (
                copy.position,
                copy.previous_term,
                payload.as_ref().map(|(kind, it)| (*kind, it.len())),
            )
        });
        let mut bytes = encode_value(&Head {
            has_leader: self.has_leader,
            addresses: self.addresses.clone(),
            snapshots: self.snapshots.iter().map(encode_snapshot_meta).collect(),
            copies: copies.collect(),
        });
        payloads.iter().flatten().for_each(|(_, payload)| bytes.extend_from_slice(payload));
        bytes.extend_from_slice(&self.chunk);
        let crc = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes.freeze()
    }

    /// The reverse of `encode`.
    pub fn decode(bytes: &[u8]) -> Result<Answer, Malformed> {
        let invalid = || Malformed::new("an answer with a wrong checksum, length or term");
        let checked =
            bytes.split_last_chunk().filter(|(it, crc)| crc32fast::hash(it).to_le_bytes() == **crc);
        let bytes = checked.ok_or_else(invalid)?.0;
        let (head, head_bytes): (Head, _) = decode_leading_value(bytes, "an answer")?;
        let (mut rest, mut copies) = (&bytes[head_bytes..], Vec::new());
        for (position, previous_term, payload) in head.copies {
            if Some(position.term) < previous_term {
                return Err(invalid());
            }
            let payload = payload.map(|(kind, length)| {
                decode_payload(
                    kind,
                    buffer::from_slice(rest.split_off(..length).ok_or_else(invalid)?),
                )
            });
            copies.push(EntryCopy { position, previous_term, payload: payload.transpose()? });
        }
        Ok(Answer {
            has_leader: head.has_leader,
            addresses: head.addresses,
            snapshots: head
                .snapshots
                .iter()
                .map(|it| decode_snapshot_meta(it))
                .collect::<Result<_, _>>()?,
            copies,
            chunk: Bytes::copy_from_slice(rest),
        })
    }
}

//! Simulates a foreign peer: a node of another cluster that sends messages to a node of this
//! cluster by mistake. Its messages have a higher term, so they would depose the leader if they
//! were accepted.
//!
//! Half of the peer's frames (encoded messages) imitate another version of the program: their
//! checksum is valid, but most have malformed or contradictory content. The decoder must either
//! refuse a frame or report the id of the other cluster.

use bytes::{BufMut, BytesMut};
use raft_core::codec::encode_frame;
use raft_core::message::{Body, Message, Side};
use raft_core::types::{ClusterId, Term};
use raft_core::write::SnapshotMeta;

use crate::rng::Rng;

/// Byte offsets in a frame. A frame begins with three `u32` fields: its length, its checksum, and
/// the length of its head. The head (the part of the message that bincode encodes) follows.
const CRC_OFFSET: usize = 4;
const HEAD_LEN_OFFSET: usize = 8;
const HEAD_OFFSET: usize = 12;

/// Encodes a message like `message`, but with a higher term and a cluster id other than
/// `our_cluster`.
pub(super) fn foreign_frame(our_cluster: ClusterId, message: &Message, rng: &mut Rng) -> BytesMut {
    let mut message = Message { term: Term(message.term.0 + 7), ..message.clone() };
    let is_other_version = rng.coin();
    if is_other_version && rng.coin() {
        make_contradictory(&mut message, rng);
    }
    let mut frame = BytesMut::new();
    encode_frame(ClusterId(!our_cluster.0), &message, &mut frame);
    if is_other_version {
        maybe_corrupt(&mut frame, rng);
    }
    frame
}

/// Makes parts of the message contradict each other.
fn make_contradictory(message: &mut Message, rng: &mut Rng) {
    match &mut message.body {
        Body::InstallSnapshot { meta, offset, .. } => {
            *offset = offset.wrapping_add(meta.body_bytes).wrapping_add(1)
        }
        // A chunk of no snapshot.
        Body::Side(Side(data)) => {
            let (meta, data) = (SnapshotMeta::default(), data.clone());
            message.body = Body::InstallSnapshot { meta, offset: 0, data };
        }
        Body::Append { prev, .. } if rng.coin() => prev.term = Term(u64::MAX),
        _ if rng.coin() => message.term = Term(0),
        _ => message.to = message.from,
    }
}

/// With a probability of 4/5, corrupts the frame: appends bytes, truncates it, or overwrites the
/// head's length or one byte. Then makes the frame's length and checksum valid again.
fn maybe_corrupt(frame: &mut BytesMut, rng: &mut Rng) {
    match rng.below(5) {
        0 => frame.put_bytes(7, 3),
        1 => frame.truncate(HEAD_OFFSET + rng.below((frame.len() - HEAD_OFFSET) as u64) as usize),
        2 => {
            frame[HEAD_LEN_OFFSET..HEAD_OFFSET].copy_from_slice(&(rng.bits() as u32).to_le_bytes())
        }
        3 => {
            let offset = rng.range(HEAD_OFFSET as u64..frame.len() as u64) as usize;
            frame[offset] = rng.bits() as u8;
        }
        // The frame stays as it is.
        _ => {}
    }
    let len = (frame.len() - HEAD_LEN_OFFSET) as u32;
    frame[..CRC_OFFSET].copy_from_slice(&len.to_le_bytes());
    let mut crc = crc32fast::Hasher::new();
    crc.update(&frame[..CRC_OFFSET]);
    crc.update(&frame[HEAD_LEN_OFFSET..]);
    frame[CRC_OFFSET..HEAD_LEN_OFFSET].copy_from_slice(&crc.finalize().to_le_bytes());
}

#[cfg(test)]
mod tests {
    use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder};
    use raft_core::types::{Entry, Index, LogPosition, NodeId, Payload};

    use super::*;

    /// Every frame is either refused or has the id of another cluster. Both outcomes are common.
    #[test]
    fn a_foreign_peer_is_never_taken_for_a_member() {
        let our_cluster = ClusterId(0x1234_5678_9abc_def0);
        let at = |index| LogPosition::new(Index(index), Term(2));
        let entries = vec![Entry { position: at(6), payload: Payload::Noop }];
        let body = Body::Append { prev: at(5), entries, commit: Index(5) };
        let message = Message { from: NodeId(1), to: NodeId(2), term: Term(2), id: 9, body };
        let (mut refused_count, mut foreign_count) = (0, 0);
        let mut rng = Rng::stream(1, "foreign", 0);
        for _ in 0..2_000 {
            let mut frame = foreign_frame(our_cluster, &message, &mut rng);
            match FrameDecoder::new(FRAME_BYTES_MAX).decode(&mut frame) {
                Ok(Some((cluster, _))) => {
                    assert_ne!(cluster, our_cluster, "taken for a member");
                    foreign_count += 1;
                }
                Ok(None) => panic!("the frame looks incomplete"),
                Err(_) => refused_count += 1,
            }
        }
        assert!(
            300 < refused_count && 1_000 < foreign_count,
            "{refused_count} refused, {foreign_count} foreign"
        );
    }
}

//! Encodes messages as frames, and decodes them.
//!
//! ```text
//! frame       0  len       u32 4  number of bytes after `crc`
//!             4  crc       u32 4  CRC-32 of `len` and of everything after `crc`
//!             8  head_len  u32 4
//!            12  head             the message without its payloads, see `Head`
//!             .  payloads         unencoded, one after the other: the commands and memberships of
//!                                 an append, or the data of a snapshot chunk or a side message
//! ```
//!
//! Integers are little-endian. The indexes of an append's entries are not sent, because they count
//! up from `prev`, the position before the first entry. [`FrameDecoder::decode`] returns only
//! well-formed messages: the terms of entries never decrease, memberships are valid, and chunks lie
//! inside their snapshot.
//! Whether a message fits the node's state is checked later, by the consensus core.

use std::borrow::Cow;

use bytes::{Buf, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::{
    HEAD_BYTES_MAX, HEAD_BYTES_TYPICAL, KIND_COMMAND, TERM_OR_INDEX_MAX, append_value,
    decode_payload, decode_value, encode_payload, validate_meta, validate_position,
};
use crate::buffer;
use crate::config::ENTRY_BYTES_LIMIT;
use crate::message::{AppendResult, Body, Message, Side};
use crate::state_machine::Malformed;
use crate::types::{ClusterId, Entry, Index, LogPosition, NodeId, Payload, Term};
use crate::write::SnapshotMeta;

/// The largest frame that any valid [`Config`](crate::config::Config) allows, a little more than 1
/// GiB. The limit does not depend on this node's own settings: a follower that refused the
/// large entries of its leader could never catch up.
pub const FRAME_BYTES_MAX: usize = ENTRY_BYTES_LIMIT as usize + HEAD_BYTES_MAX + (1 << 20);

/// The size of the fields `len` and `crc` at the start of a frame. `len` does not count them.
const PREFIX_BYTES: usize = 8;
const HEAD_LEN_BYTES: usize = 4;

/// Decodes the messages in a stream of frames.
#[derive(Clone, Copy, Debug)]
pub struct FrameDecoder {
    frame_bytes_max: usize,
}

/// Appends the frame of `message`, which belongs to `cluster`, to `out`.
///
/// # Panics
///
/// Panics if the indexes of the message's entries have a gap, if its head (the message without
/// payloads) is longer than [`HEAD_BYTES_MAX`], or if the frame has 4 GiB or more.
pub fn encode_frame(cluster: ClusterId, message: &Message, out: &mut BytesMut) {
    let large_payloads = encode_frame_without_large_payloads(cluster, message, usize::MAX, out);
    assert!(large_payloads.is_empty(), "no payload should have been left out");
}

/// Like [`encode_frame`], but leaves out payloads of `large_bytes_min` bytes or more, to avoid
/// copying them. Returns those payloads in order, each with the offset in `out` where it belongs.
pub(super) fn encode_frame_without_large_payloads(
    cluster: ClusterId,
    message: &Message,
    large_bytes_min: usize,
    out: &mut BytesMut,
) -> Vec<(usize, Bytes)> {
    let Message { from, to, term, id, .. } = *message;
    let head_body = to_head_body(&message.body);
    let lengths = head_body.payload_lengths();
    let copied_bytes: usize = lengths.filter(|length| *length < large_bytes_min).sum();
    let start = out.len();
    out.reserve(PREFIX_BYTES + HEAD_LEN_BYTES + HEAD_BYTES_TYPICAL + copied_bytes);
    // Lengths and checksum are filled in at the end.
    out.extend_from_slice(&[0; PREFIX_BYTES + HEAD_LEN_BYTES]);
    let head_len = append_value(&Head { cluster, from, to, term, id, body: head_body }, out);
    let mut large_payloads = Vec::new();
    let mut write_payload = |payload: &Bytes| {
        if payload.len() < large_bytes_min {
            out.extend_from_slice(payload);
        } else {
            large_payloads.push((out.len(), payload.clone()));
        }
    };
    match &message.body {
        Body::Append { entries, .. } => {
            entries.iter().for_each(|it| write_payload(&kind_and_payload(it).1))
        }
        Body::InstallSnapshot { data, .. } | Body::Side(Side(data)) => write_payload(data),
        _ => {}
    }
    let large_bytes: usize = large_payloads.iter().map(|(_, payload)| payload.len()).sum();
    let frame = &mut out[start..];
    let len = u32::try_from(frame.len() - PREFIX_BYTES + large_bytes);
    let len = len.expect("limits on messages keep frames below 4 GiB");
    frame[..4].copy_from_slice(&len.to_le_bytes());
    frame[PREFIX_BYTES..][..HEAD_LEN_BYTES].copy_from_slice(&(head_len as u32).to_le_bytes());
    let crc = frame_crc(frame, large_payloads.iter().map(|(at, payload)| (at - start, payload)));
    frame[4..PREFIX_BYTES].copy_from_slice(&crc.to_le_bytes());
    large_payloads
}

impl FrameDecoder {
    /// A decoder that refuses a frame of more than `frame_bytes_max` bytes as soon as it has read
    /// the frame's length.
    pub fn new(frame_bytes_max: usize) -> FrameDecoder {
        FrameDecoder { frame_bytes_max }
    }

    /// How many bytes of the first frame in `buffer` are still missing; 0 if that is not known yet,
    /// or if the frame is complete.
    pub fn missing_bytes(&self, buffer: &[u8]) -> usize {
        let Some(len) = buffer.get(..4) else { return 0 };
        // Cap the length at `frame_bytes_max`: `decode` refuses a longer frame, so the caller
        // should not make room for it.
        (PREFIX_BYTES + read_u32_le(len) as usize)
            .min(self.frame_bytes_max)
            .saturating_sub(buffer.len())
    }

    /// Compares the length of the first frame in `buffer` with the lengths in its head. Returns
    /// `false` if the head has not arrived yet.
    ///
    /// The checksum shows a damaged length only at the end that this length announces. If it is too
    /// large, the frame would take in all later messages, for days on a quiet connection.
    pub(crate) fn check_length(buffer: &[u8]) -> Result<bool, Malformed> {
        let Some((prefix, rest)) = buffer.split_at_checked(PREFIX_BYTES + HEAD_LEN_BYTES) else {
            return Ok(false);
        };
        let len = read_u32_le(&prefix[..4]) as usize;
        let head_len = read_u32_le(&prefix[PREFIX_BYTES..]) as usize;
        if HEAD_BYTES_MAX.min(len) < head_len {
            return Err(Malformed::new(format!("a head of {head_len} bytes in a frame of {len}")));
        }
        let Some(head) = rest.get(..head_len) else { return Ok(false) };
        let Head { body, .. } = decode_value(head, "a head")?;
        let expected =
            body.payload_lengths().fold(HEAD_LEN_BYTES + head_len, usize::saturating_add);
        if len != expected {
            return Err(Malformed::new(format!(
                "a frame of {len} bytes, whose head says {expected}"
            )));
        }
        Ok(true)
    }

    /// Removes the first message from the front of `buffer`, and returns it with the cluster it
    /// belongs to. Returns `None` if the first frame is not complete yet. After an error the rest
    /// of the stream cannot be decoded.
    ///
    /// Each payload is copied into a buffer of its own: a slice would keep all of `buffer` in
    /// memory for as long as the entry exists.
    #[inline]
    pub fn decode(&self, buffer: &mut BytesMut) -> Result<Option<(ClusterId, Message)>, Malformed> {
        let Some(len) = buffer.get(..4) else { return Ok(None) };
        let len = read_u32_le(len) as usize;
        let len_max = self.frame_bytes_max.saturating_sub(PREFIX_BYTES);
        if len < HEAD_LEN_BYTES || len_max < len {
            return Err(Malformed::new(format!(
                "a frame of {len} bytes, expected {HEAD_LEN_BYTES} to {len_max}"
            )));
        }
        if buffer.len().saturating_sub(PREFIX_BYTES) < len {
            return Ok(None);
        }
        let frame_len = PREFIX_BYTES + len;
        let decoded = decode_frame(&buffer[..frame_len]);
        // `advance` instead of `split_to`: no part of the frame is kept, and `split_to` would
        // needlessly make the buffer reference-counted.
        buffer.advance(frame_len);
        decoded.map(Some)
    }
}

#[inline(always)]
fn decode_frame(frame: &[u8]) -> Result<(ClusterId, Message), Malformed> {
    let (computed, stored) = (frame_crc(frame, []), read_u32_le(&frame[4..PREFIX_BYTES]));
    if computed != stored {
        let text = format!("a frame with CRC {stored:08x}, but the computed CRC is {computed:08x}");
        return Err(Malformed::new(text));
    }
    let (head_len, rest) = frame[PREFIX_BYTES..].split_at(HEAD_LEN_BYTES);
    let head_len = read_u32_le(head_len) as usize;
    if HEAD_BYTES_MAX < head_len || rest.len() < head_len {
        let text =
            format!("a head of {head_len} bytes in a frame of {}", frame.len() - PREFIX_BYTES);
        return Err(Malformed::new(text));
    }
    let (head, payloads) = rest.split_at(head_len);
    let Head { cluster, from, to, term, id, body } = decode_value(head, "a head")?;
    if from == to {
        return Err(Malformed::new(format!("a message from {from} to itself")));
    }
    if TERM_OR_INDEX_MAX < term.0 {
        return Err(Malformed::new(format!("a message with the implausibly high term {term}")));
    }
    let mut payloads = PayloadReader { rest: payloads };
    let body = build_body(body, term, &mut payloads)?;
    if !payloads.rest.is_empty() {
        let text = format!("{} bytes after the last payload", payloads.rest.len());
        return Err(Malformed::new(text));
    }
    Ok((cluster, Message { from, to, term, id, body }))
}

/// A message without its payloads. The order of fields and variants is part of the format.
#[derive(Serialize, Deserialize)]
struct Head {
    cluster: ClusterId,
    from: NodeId,
    to: NodeId,
    term: Term,
    id: u64,
    body: HeadBody,
}

/// [`Body`] without its payloads.
#[derive(Serialize, Deserialize)]
enum HeadBody {
    PreVote { last: LogPosition },
    PreVoteReply { granted: bool, request_term: Term, removal_position: Option<LogPosition> },
    RequestVote { last: LogPosition, is_transfer: bool },
    VoteReply { granted: bool },
    Append { prev: LogPosition, commit: Index, entries: Vec<HeadEntry> },
    AppendMatched { index: Index },
    AppendConflict { prev_index: Index, hint: LogPosition },
    Heartbeat { round: u64, commit: Index, leader_commit: Index },
    HeartbeatReply { round: u64, matched: Index, received: Index, applied: Index },
    InstallSnapshot { meta: Box<SnapshotMeta>, offset: u64, data_length: u32 },
    SnapshotReply { position: LogPosition, next_offset: Option<u64> },
    TimeoutNow { last: LogPosition },
    ReadIndex,
    ReadIndexReply { index: Option<Index> },
    Side { data_length: u32 },
}

/// An entry without its index and payload.
#[derive(Serialize, Deserialize)]
struct HeadEntry {
    term: Term,
    kind: u8,
    length: u32,
}

/// The payloads of a frame that are not decoded yet.
struct PayloadReader<'a> {
    rest: &'a [u8],
}

impl HeadBody {
    fn payload_lengths(&self) -> impl Iterator<Item = usize> {
        let (entries, data) = match self {
            HeadBody::Append { entries, .. } => (&entries[..], None),
            HeadBody::InstallSnapshot { data_length, .. } | HeadBody::Side { data_length } => {
                (&[][..], Some(*data_length))
            }
            _ => (&[][..], None),
        };
        entries.iter().map(|entry| entry.length).chain(data).map(|length| length as usize)
    }
}

/// Like [`encode_payload`], but borrows the bytes of a command instead of cloning them.
fn kind_and_payload(entry: &Entry) -> (u8, Cow<'_, Bytes>) {
    if let Payload::Command(command) = &entry.payload {
        return (KIND_COMMAND, Cow::Borrowed(command));
    }
    let (kind, bytes) = encode_payload(&entry.payload);
    (kind, Cow::Owned(bytes))
}

fn to_head_body(body: &Body) -> HeadBody {
    match body {
        Body::PreVote { last } => HeadBody::PreVote { last: *last },
        Body::PreVoteReply { granted, request_term, removal_position } => HeadBody::PreVoteReply {
            granted: *granted,
            request_term: *request_term,
            removal_position: *removal_position,
        },
        Body::RequestVote { last, is_transfer } => {
            HeadBody::RequestVote { last: *last, is_transfer: *is_transfer }
        }
        Body::VoteReply { granted } => HeadBody::VoteReply { granted: *granted },
        Body::Append { prev, entries, commit } => {
            let mut heads = Vec::with_capacity(entries.len());
            let mut index = prev.index;
            for entry in entries {
                assert_eq!(entry.index(), index.next(), "entries of an append must have no gap");
                index = entry.index();
                let (kind, payload) = kind_and_payload(entry);
                heads.push(HeadEntry { term: entry.term(), kind, length: length_of(&payload) });
            }
            HeadBody::Append { prev: *prev, commit: *commit, entries: heads }
        }
        Body::AppendReply { result: AppendResult::Matched(index) } => {
            HeadBody::AppendMatched { index: *index }
        }
        Body::AppendReply { result: AppendResult::Conflict { prev_index, hint } } => {
            HeadBody::AppendConflict { prev_index: *prev_index, hint: *hint }
        }
        Body::Heartbeat { round, commit_up_to, leader_commit } => HeadBody::Heartbeat {
            round: *round,
            commit: *commit_up_to,
            leader_commit: *leader_commit,
        },
        Body::HeartbeatReply { round, matched, received, applied } => HeadBody::HeartbeatReply {
            round: *round,
            matched: *matched,
            received: *received,
            applied: *applied,
        },
        Body::InstallSnapshot { meta, offset, data } => HeadBody::InstallSnapshot {
            meta: Box::new(meta.clone()),
            offset: *offset,
            data_length: length_of(data),
        },
        Body::Side(Side(data)) => HeadBody::Side { data_length: length_of(data) },
        Body::SnapshotReply { position, next_offset } => {
            HeadBody::SnapshotReply { position: *position, next_offset: *next_offset }
        }
        Body::TimeoutNow { last } => HeadBody::TimeoutNow { last: *last },
        Body::ReadIndex => HeadBody::ReadIndex,
        Body::ReadIndexReply { index } => HeadBody::ReadIndexReply { index: *index },
    }
}

/// Builds a message body from a head and its payloads. `term` is the sender's current term. Fails
/// if the sender claims to have an entry of a later term, because no log can hold such an entry.
#[inline(always)]
fn build_body(
    head: HeadBody,
    term: Term,
    payloads: &mut PayloadReader<'_>,
) -> Result<Body, Malformed> {
    Ok(match head {
        HeadBody::PreVote { last } => {
            Body::PreVote { last: check_sender_position("the last entry", last, term)? }
        }
        HeadBody::PreVoteReply { granted, request_term, removal_position: unchecked_position } => {
            let removal_position = unchecked_position
                .map(|at| check_sender_position("a removal", at, term))
                .transpose()?;
            Body::PreVoteReply { granted, request_term, removal_position }
        }
        HeadBody::RequestVote { last, is_transfer } => Body::RequestVote {
            last: check_sender_position("the last entry", last, term)?,
            is_transfer,
        },
        HeadBody::VoteReply { granted } => Body::VoteReply { granted },
        HeadBody::Append { prev, commit, entries } => {
            let prev = check_sender_position("the previous entry", prev, term)?;
            let entries = decode_entries(prev, entries, term, payloads)?;
            Body::Append { prev, entries, commit }
        }
        HeadBody::AppendMatched { index } => {
            Body::AppendReply { result: AppendResult::Matched(index) }
        }
        HeadBody::AppendConflict { prev_index, hint } => {
            let hint = check_sender_position("the hint", hint, term)?;
            Body::AppendReply { result: AppendResult::Conflict { prev_index, hint } }
        }
        HeadBody::Heartbeat { round, commit: commit_up_to, leader_commit } => {
            Body::Heartbeat { round, commit_up_to, leader_commit }
        }
        HeadBody::HeartbeatReply { round, matched, received, applied } => {
            Body::HeartbeatReply { round, matched, received, applied }
        }
        HeadBody::InstallSnapshot { meta, offset, data_length } => {
            let meta = validate_meta(*meta)?;
            check_sender_position("the snapshot", meta.position, term)?;
            let data = payloads.take(data_length)?;
            if offset.checked_add(u64::from(data_length)).is_none_or(|end| meta.body_bytes < end) {
                let body_bytes = meta.body_bytes;
                let text = format!(
                    "a chunk of {data_length} bytes at {offset} exceeds the {body_bytes}-byte snapshot"
                );
                return Err(Malformed::new(text));
            }
            Body::InstallSnapshot { meta, offset, data }
        }
        HeadBody::Side { data_length } => Body::Side(Side(payloads.take(data_length)?)),
        HeadBody::SnapshotReply { position, next_offset } => {
            let position = validate_position("the snapshot", position)?;
            Body::SnapshotReply { position, next_offset }
        }
        HeadBody::TimeoutNow { last } => {
            Body::TimeoutNow { last: check_sender_position("the last entry", last, term)? }
        }
        HeadBody::ReadIndex => Body::ReadIndex,
        HeadBody::ReadIndexReply { index } => Body::ReadIndexReply { index },
    })
}

/// Decodes the entries that follow `prev`, and gives them consecutive indexes. Fails if their terms
/// decrease.
fn decode_entries(
    prev: LogPosition,
    heads: Vec<HeadEntry>,
    term: Term,
    payloads: &mut PayloadReader<'_>,
) -> Result<Vec<Entry>, Malformed> {
    let mut previous_position = prev;
    let mut entries = Vec::with_capacity(heads.len());
    for head in heads {
        let position = LogPosition::new(previous_position.index.next(), head.term);
        check_sender_position("an entry", position, term)?;
        if position.term < previous_position.term {
            return Err(Malformed::new(format!(
                "{position} after {previous_position}: terms never decrease"
            )));
        }
        let payload = decode_payload(head.kind, payloads.take(head.length)?)?;
        entries.push(Entry { position, payload });
        previous_position = position;
    }
    Ok(entries)
}

impl PayloadReader<'_> {
    /// Takes the next payload, copied into a buffer of its own.
    fn take(&mut self, length: u32) -> Result<Bytes, Malformed> {
        let (payload, rest) = self.rest.split_at_checked(length as usize).ok_or_else(|| {
            let text =
                format!("a payload of {length} bytes, but only {} are left", self.rest.len());
            Malformed::new(text)
        })?;
        self.rest = rest;
        Ok(buffer::from_slice(payload))
    }
}

/// Checks a position that the sender of a message in `term` claims to have in its log.
fn check_sender_position(
    what: &str,
    position: LogPosition,
    term: Term,
) -> Result<LogPosition, Malformed> {
    if term < position.term {
        return Err(Malformed::new(format!(
            "{what} is {position}, but its sender is in term {term}"
        )));
    }
    validate_position(what, position)
}

/// Computes the CRC of a frame, skipping its CRC field. `large_payloads` lists the payloads that
/// were left out of `frame`, each with the offset at which it belongs; the CRC covers them too.
fn frame_crc<'a>(
    frame: &[u8],
    large_payloads: impl IntoIterator<Item = (usize, &'a Bytes)>,
) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&frame[..4]);
    let mut hashed_up_to = PREFIX_BYTES;
    for (offset, payload) in large_payloads {
        crc.update(&frame[hashed_up_to..offset]);
        crc.update(payload);
        hashed_up_to = offset;
    }
    crc.update(&frame[hashed_up_to..]);
    crc.finalize()
}

fn length_of(payload: &Bytes) -> u32 {
    u32::try_from(payload.len()).expect("limits on entries and chunks keep payloads below 4 GiB")
}

fn read_u32_le(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(bytes.try_into().expect("the caller passes four bytes"))
}

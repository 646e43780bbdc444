//! Pins the encoded bytes of every kind of message and payload. Changing the encoding would break
//! running clusters.
//!
//! `UPDATE=1 cargo test -p raft-core-tests --test integration codec_golden` rewrites the expected
//! bytes in `tests/data/codec.txt`; review the change with `git diff`.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use raft_core::codec::{
    FrameDecoder, decode_payload, encode_frame, encode_payload, encode_snapshot_meta,
};
use raft_core::membership::{LearnerGoal, Member, Membership};
use raft_core::message::{AppendResult, Body, Message};
use raft_core::types::{ClusterId, Entry, Index, LogPosition, NodeId, Payload, Term};
use raft_core::write::SnapshotMeta;

const CLUSTER: ClusterId = ClusterId(0xc1c2_c3c4_c5c6_c7c8);

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition::new(Index(index), Term(term))
}

fn sample_membership() -> Membership {
    let member = |name: &str| Member { name: name.into(), address: format!("{name}:1") };
    let members = [(1, "a"), (2, "b"), (3, "c"), (4, "d"), (5, "e"), (6, "f")];
    let members = members.map(|(id, name)| (NodeId(id), member(name))).into();
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    let goals = [LearnerGoal::Reader, LearnerGoal::Voter, LearnerGoal::Replacement(NodeId(3))];
    let learners = (4..).map(NodeId).zip(goals).collect();
    Membership::new(members, ids(&[1, 2]), ids(&[2, 3]), learners).unwrap()
}

fn sample_snapshot() -> SnapshotMeta {
    let (position, membership) = (at(9, 3), sample_membership());
    SnapshotMeta { position, membership, body_bytes: 0x0100, digest: 0xd1d2_d3d4_d5d6_d7d8 }
}

fn entry(index: u64, term: u64, payload: Payload) -> Entry {
    Entry { position: at(index, term), payload }
}

fn sample_bodies() -> Vec<Body> {
    let entries = vec![
        entry(6, 2, Payload::Noop),
        entry(7, 3, Payload::Command(Bytes::from_static(b"set x"))),
        entry(8, 3, Payload::Command(Bytes::new())),
        entry(9, 3, Payload::Membership(sample_membership())),
    ];
    let conflict = AppendResult::Conflict { prev_index: Index(9), hint: at(5, 2) };
    vec![
        Body::PreVote { last: at(9, 3) },
        Body::PreVoteReply {
            granted: true,
            request_term: Term(3),
            removal_position: Some(at(9, 2)),
        },
        Body::RequestVote { last: at(9, 3), is_transfer: true },
        Body::VoteReply { granted: false },
        Body::Append { prev: at(0, 0), entries: vec![], commit: Index(0) },
        Body::Append { prev: at(5, 2), entries, commit: Index(5) },
        Body::AppendReply { result: AppendResult::Matched(Index(9)) },
        Body::AppendReply { result: conflict },
        Body::Heartbeat { round: 7, commit_up_to: Index(5), leader_commit: Index(5) },
        Body::HeartbeatReply { round: 7, matched: Index(5), received: Index(9), applied: Index(4) },
        Body::InstallSnapshot {
            meta: sample_snapshot(),
            offset: 16,
            data: Bytes::from_static(b"bytes"),
        },
        Body::SnapshotReply { position: at(9, 3), next_offset: Some(21) },
        Body::SnapshotReply { position: at(9, 3), next_offset: None },
        Body::TimeoutNow { last: at(9, 3) },
        Body::ReadIndex,
        Body::ReadIndexReply { index: Some(Index(9)) },
        Body::ReadIndexReply { index: None },
    ]
}

fn message(body: Body) -> Message {
    Message { from: NodeId(0xa1), to: NodeId(0xb2), term: Term(4), id: 0x1d, body }
}

fn frame(body: Body) -> BytesMut {
    let mut out = BytesMut::new();
    encode_frame(CLUSTER, &message(body), &mut out);
    out
}

/// Prints sixteen bytes per line, so that a difference is easy to find.
fn hex(bytes: &[u8]) -> String {
    bytes.chunks(16).fold(String::new(), |mut text, line| {
        let line: Vec<String> = line.iter().map(|byte| format!("{byte:02x}")).collect();
        let _ = writeln!(text, "  {}", line.join(" "));
        text
    })
}

fn golden_text() -> String {
    let mut text = String::from("The bytes of every message and payload. See codec_golden.rs.\n");
    for body in sample_bodies() {
        let bytes = frame(body.clone());
        let _ = write!(text, "\n{body:?}\n{}", hex(&bytes));
    }
    let payloads = [
        Payload::Noop,
        Payload::Command(Bytes::from_static(b"set x")),
        Payload::Membership(sample_membership()),
    ];
    for payload in payloads {
        let (kind, bytes) = encode_payload(&payload);
        let _ = write!(text, "\npayload {payload:?}\n  kind {kind}\n{}", hex(&bytes));
    }
    let _ = write!(
        text,
        "\n{:?}\n{}",
        sample_snapshot(),
        hex(&encode_snapshot_meta(&sample_snapshot()))
    );
    text
}

#[test]
fn the_bytes_of_messages_and_payloads_never_change() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("data/codec.txt");
    if std::env::var_os("UPDATE").is_some() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, golden_text()).unwrap();
    }
    let expected = fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(golden_text(), expected, "the encoding differs from {}", path.display());
}

#[test]
fn the_golden_file_covers_every_kind_of_message() {
    let kinds: std::collections::BTreeSet<&str> = sample_bodies().iter().map(Body::kind).collect();
    // `Body::kind` can return 13 different names.
    assert_eq!(kinds.len(), 13);
}

#[test]
fn encoding_and_decoding_a_payload_does_not_copy_the_command() {
    let command = Bytes::from(vec![7; 1000]);
    let (kind, bytes) = encode_payload(&Payload::Command(command.clone()));
    assert_eq!(bytes.as_ptr(), command.as_ptr());
    let Ok(Payload::Command(decoded)) = decode_payload(kind, bytes) else {
        panic!("not a command")
    };
    assert_eq!(decoded.as_ptr(), command.as_ptr());
}

/// A decoded command is copied out of the read buffer. A slice would keep the whole buffer in
/// memory for as long as the entry exists.
#[test]
fn a_received_command_has_its_own_buffer() {
    // The command must be long: for a short one, `Bytes::is_unique` would not be a reliable check.
    let command = Bytes::from(vec![b'x'; 600]);
    let entries = vec![entry(1, 1, Payload::Command(command))];
    let mut buffer = frame(Body::Append { prev: at(0, 0), entries, commit: Index(0) });
    let read_buffer_range = buffer.as_ptr_range();
    let (_, message) = FrameDecoder::new(1000).decode(&mut buffer).unwrap().unwrap();
    let Body::Append { entries, .. } = message.body else { panic!("not an append") };
    let Payload::Command(command) = &entries[0].payload else { panic!("not a command") };
    assert!(!read_buffer_range.contains(&command.as_ptr()));
    assert!(command.is_unique(), "its buffer must not be shared");
}

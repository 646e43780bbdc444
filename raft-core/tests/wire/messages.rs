//! The frames of Raft's messages and of the side messages, and the JSON that programs send for us.

use std::time::Duration;

use bytes::BytesMut;
use serde::de::DeserializeOwned;

use super::*;
use crate::bootstrap::{Hello, Identity, NodeState, PROTOCOL_VERSION};
use crate::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use crate::integrity::Acknowledged;
use crate::membership::{LearnerGoal, Member, Membership};
use crate::message::{AppendResult, Message};
use crate::recording::{check, variants};
use crate::side_message::{Attempt, Report, RoundTrip, Signal, Stance};
use crate::space::DiskReport;
use crate::state_machine::SpacePriority;
use crate::types::{ClusterId, Entry, Index, LogPosition, NodeId, Payload, Term};
use crate::values::ValueId;
use crate::write::SnapshotMeta;

const CLUSTER: ClusterId = ClusterId(0xc1c2_c3c4_c5c6_c7c8);

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition::new(Index(index), Term(term))
}

fn membership() -> Membership {
    let member = |name: &str| Member { name: name.into(), address: format!("{name}:1") };
    let members = [(1, "a"), (2, "b"), (3, "c"), (4, "d"), (5, "e"), (6, "f")];
    let members = members.map(|(id, name)| (NodeId(id), member(name))).into();
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    let goals = variants!(LearnerGoal: "d" => Reader, "e" => Voter, "f" => Replacement(NodeId(3)),);
    let learners = (4..).map(NodeId).zip(goals.map(|(_, goal)| goal)).collect();
    Membership::new(members, ids(&[1, 2]), ids(&[2, 3]), learners).unwrap()
}

fn message(body: Body) -> Message {
    Message { from: NodeId(0xa1), to: NodeId(0xb2), term: Term(4), id: 0x1d, body }
}

fn frame(body: &Body) -> BytesMut {
    let mut out = BytesMut::new();
    encode_frame(CLUSTER, &message(body.clone()), &mut out);
    out
}

fn body_in(frame: &Bytes) -> Body {
    let decoded = FrameDecoder::new(FRAME_BYTES_MAX).decode(&mut frame[..].into());
    let (cluster, decoded) = decoded.unwrap().unwrap();
    assert_eq!((cluster, &decoded), (CLUSTER, &message(decoded.body.clone())));
    decoded.body
}

#[test]
fn the_messages_of_raft_keep_their_bytes() {
    let payloads = variants!(Payload:
        "noop" => Noop,
        "command" => Command("set x".into()),
        "empty" => Command(Bytes::new()),
        "membership" => Membership(membership()),
    );
    let positions = [at(6, 2), at(7, 3), at(8, 3), at(9, 3)].into_iter();
    let entries =
        positions.zip(payloads).map(|(position, (_, payload))| Entry { position, payload });
    let [(_, matched), (_, conflict)] = variants!(AppendResult:
        "matched" => Matched(Index(9)),
        "conflict" => Conflict { prev_index: Index(9), hint: at(5, 2) },
    );
    let (position, membership, digest) = (at(9, 3), membership(), 0xd1d2_d3d4_d5d6_d7d8);
    let meta = SnapshotMeta { position, membership, body_bytes: 0x0100, digest };
    let bodies = variants!(Body:
        "pre-vote" => PreVote { last: at(9, 3) },
        "pre-vote-reply" => PreVoteReply {
            granted: true, request_term: Term(3), removal_position: Some(at(9, 2))
        },
        "request-vote" => RequestVote { last: at(9, 3), is_transfer: true },
        "vote-reply" => VoteReply { granted: false },
        "empty-append" => Append { prev: at(0, 0), entries: vec![], commit: Index(0) },
        "append" => Append { prev: at(5, 2), entries: entries.collect(), commit: Index(4) },
        "matched" => AppendReply { result: matched },
        "conflict" => AppendReply { result: conflict },
        "heartbeat" => Heartbeat { round: 7, commit_up_to: Index(5), leader_commit: Index(6) },
        "heartbeat-reply" => HeartbeatReply {
            round: 7, matched: Index(5), received: Index(9), applied: Index(4)
        },
        "chunk" => InstallSnapshot { meta, offset: 16, data: "bytes".into() },
        "chunk-reply" => SnapshotReply { position, next_offset: Some(21) },
        "last-chunk-reply" => SnapshotReply { position, next_offset: None },
        "timeout-now" => TimeoutNow { last: at(9, 3) },
        "read-index" => ReadIndex,
        "read-index-reply" => ReadIndexReply { index: Some(Index(9)) },
        "read-index-refusal" => ReadIndexReply { index: None },
        "side" => Side(Side(Bytes::new())),
    );
    // The next test has the side messages.
    check("raft", bodies.into_iter().filter(|(_, it)| it.side().is_none()), frame, body_in);
}

fn check_side(group: &str, samples: impl IntoIterator<Item = (&'static str, SideMessage)>) {
    let decode = |it: &Bytes| body_in(it).side().unwrap().decode().unwrap();
    check(group, samples, |it| frame(&it.encode()), decode);
}

#[test]
fn the_side_messages_keep_their_bytes() {
    let millis = Duration::from_millis;
    let report = Report {
        round_trips: vec![(NodeId(2), RoundTrip { typical: millis(3), high: millis(1004) })],
        stance: Stance { priority: 5, is_fit: true, asks_to_hold: false },
        attempt: Some(Attempt {
            leader: NodeId(6),
            term: Term(7),
            time: 8,
            doublings: 9,
            age: millis(10),
        }),
    };
    check_side(
        "side",
        variants!(SideMessage:
            "values" => Values(ValueMessage::Request(Vec::new())),
            "notice" => Notice(Notice::Question),
            "priority" => Priority(Signal::Hold),
            "probe" => Probe(report),
            "echo" => Echo,
        ),
    );
    let values = variants!(ValueMessage:
        "request" => Request(vec![ValueId::of(b"one"), ValueId::of(b"three")]),
        "answer" => Answer(vec!["one".into(), "three".into()]),
    );
    check_side("values", values.map(|(name, it)| (name, SideMessage::Values(it))));
    let mut acknowledged = Acknowledged::default();
    acknowledged.raise(NodeId(1), (Index(8), Term(2)));
    let notices = variants!(Notice:
        "question" => Question,
        "table" => Table { acknowledged, is_leader: true, log: Some((at(9, 3), vec![NodeId(5)])) },
        "wants-entry" => WantsEntry(at(9, 3)),
    );
    check_side("notice", notices.map(|(name, it)| (name, SideMessage::Notice(it))));
    let signals = variants!(Signal: "offer" => Offer { priority: 5, fit_ms: 6 }, "hold" => Hold,);
    check_side("priority", signals.map(|(name, it)| (name, SideMessage::Priority(it))));
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap()
}

fn from_json<T: DeserializeOwned>(json: &Bytes) -> T {
    serde_json::from_slice(json).unwrap()
}

#[test]
fn hellos_and_disk_reports_keep_their_json() {
    let node = |id, name: &str| Identity {
        node_id: NodeId(id),
        name: name.into(),
        address: format!("{name}:1"),
    };
    let states = variants!(NodeState:
        "fresh" => Fresh { proposed_cluster: None },
        "proposing" => Fresh { proposed_cluster: Some(CLUSTER) },
        "formed" => Formed { cluster: CLUSTER },
    );
    let hello = |state| Hello {
        identity: node(0xa1, "a"),
        state,
        known_nodes: vec![node(0xb2, "b")],
        peers: vec!["c:1".into()],
        protocol: PROTOCOL_VERSION,
        version: "0.7.0".into(),
    };
    check("hello", states.map(|(name, it)| (name, hello(it))), to_json, from_json);

    let priorities = variants!(SpacePriority:
        "ordinary" => Ordinary,
        "frees-little" => FreesLittle,
        "frees-space" => FreesSpace,
        "essential" => Essential,
    );
    let report = |priority_min| DiskReport {
        capacity_bytes: 1,
        snapshot_bytes_max: 2,
        priority_min,
        needs_snapshot: true,
    };
    check("disk", priorities.map(|(name, it)| (name, report(it))), to_json, from_json);
}

//! Properties of the codec: messages are decoded unchanged however the stream is split, changed
//! bytes are detected, invalid messages are refused with a reason, and nothing panics.
//!
//! A frame begins with three fields of 4 bytes each: its length, its CRC, and the length of its
//! "head". The head is the bincode-encoded message without its payloads. The raw payloads follow.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use raft_core::codec::{
    FRAME_BYTES_MAX, FrameDecoder, decode_payload, decode_snapshot_meta, encode_frame,
    encode_payload, encode_snapshot_meta,
};
use raft_core::config::Config;
use raft_core::membership::{LearnerGoal, Member, Membership};
use raft_core::message::{AppendResult, Body, Message};
use raft_core::types::{ClusterId, Entry, Index, LogPosition, NodeId, Payload, Term};
use raft_core::write::SnapshotMeta;

/// The term of all generated messages. Their entries have this term or a lower one.
const TERM: u64 = 1000;

fn position() -> impl Strategy<Value = LogPosition> {
    prop_oneof![
        1 => Just(LogPosition::ORIGIN),
        9 => (1..u64::MAX / 2, 1..=TERM).prop_map(|(i, t)| LogPosition::new(Index(i), Term(t))),
    ]
}

fn membership() -> impl Strategy<Value = Membership> {
    let member = ("[a-z]{1,9}", "[a-z.:0-9]{0,20}");
    let member = member.prop_map(|(name, address)| Member { name, address });
    // Each member gets a role number. The first member always has role 0.
    // - 0: a voter. If the bool is true, the member is also an outgoing voter.
    // - 1: a learner that only reads. The last of these is to replace the first member instead.
    // - 2: only an outgoing voter (one of the old voters during joint consensus).
    // - 3: a learner that is to become an additional voter.
    let role = (0..4_u8, any::<bool>());
    btree_map(any::<u64>(), (member, role), 1..8).prop_map(|members_with_roles| {
        let first_id = *members_with_roles.keys().next().expect("at least one");
        let ids_where = |predicate: &dyn Fn(u8, bool) -> bool| -> BTreeSet<NodeId> {
            let chosen = members_with_roles.iter().filter(|(id, (_, (role, is_also_outgoing)))| {
                let role = if **id == first_id { 0 } else { *role };
                predicate(role, *is_also_outgoing)
            });
            chosen.map(|(id, _)| NodeId(*id)).collect()
        };
        let voters: BTreeSet<NodeId> = ids_where(&|role, _| role == 0);
        let mut readers: BTreeSet<NodeId> = ids_where(&|role, _| role == 1);
        let mut learners: BTreeMap<NodeId, LearnerGoal> = BTreeMap::new();
        learners
            .extend(readers.pop_last().map(|id| (id, LearnerGoal::Replacement(NodeId(first_id)))));
        learners.extend(readers.into_iter().map(|id| (id, LearnerGoal::Reader)));
        learners
            .extend(ids_where(&|role, _| role == 3).into_iter().map(|id| (id, LearnerGoal::Voter)));
        let outgoing =
            ids_where(&|role, is_also_outgoing| role == 2 || (role == 0 && is_also_outgoing));
        let members = members_with_roles
            .iter()
            .map(|(id, (member, _))| (NodeId(*id), member.clone()))
            .collect();
        Membership::new(members, voters, outgoing, learners).expect("valid by construction")
    })
}

fn snapshot_meta() -> impl Strategy<Value = SnapshotMeta> {
    let position = position().prop_filter("above 0", |at| *at != LogPosition::ORIGIN);
    (position, membership(), 0..u64::MAX / 2, any::<u64>()).prop_map(
        |(position, membership, body_bytes, digest)| SnapshotMeta {
            position,
            membership,
            body_bytes,
            digest,
        },
    )
}

fn payload() -> impl Strategy<Value = Payload> {
    prop_oneof![
        1 => Just(Payload::Noop),
        4 => vec(any::<u8>(), 0..300).prop_map(|bytes| Payload::Command(bytes.into())),
        1 => membership().prop_map(Payload::Membership),
    ]
}

fn append() -> impl Strategy<Value = Body> {
    (position(), vec((payload(), 0..3_u64), 0..8), any::<u64>()).prop_map(
        |(prev, payloads, commit)| {
            let mut last_position = prev;
            let mut entries = Vec::new();
            for (payload, term_increase) in payloads {
                let term = Term((last_position.term.0 + term_increase).clamp(1, TERM));
                last_position = LogPosition::new(last_position.index.next(), term);
                entries.push(Entry { position: last_position, payload });
            }
            Body::Append { prev, entries, commit: Index(commit) }
        },
    )
}

fn install_snapshot() -> impl Strategy<Value = Body> {
    (snapshot_meta(), vec(any::<u8>(), 0..300), 0..u64::MAX / 4).prop_map(|(meta, data, offset)| {
        let body_bytes = meta.body_bytes.max(offset + data.len() as u64);
        let meta = SnapshotMeta { body_bytes, ..meta };
        Body::InstallSnapshot { meta, offset, data: data.into() }
    })
}

fn body() -> impl Strategy<Value = Body> {
    let field_values = any::<(u64, u64, u64, bool, bool)>();
    let without_payload = (0..12_u8, position(), field_values).prop_map(
        |(variant, at, (a, b, c, flag, has_next_offset))| match variant {
            0 => Body::PreVote { last: at },
            1 => Body::PreVoteReply {
                granted: flag,
                request_term: Term(a),
                removal_position: flag.then_some(at),
            },
            2 => Body::RequestVote { last: at, is_transfer: flag },
            3 => Body::VoteReply { granted: flag },
            4 => Body::AppendReply { result: AppendResult::Matched(Index(a)) },
            5 => {
                let result = AppendResult::Conflict { prev_index: Index(a), hint: at };
                Body::AppendReply { result }
            }
            6 => Body::Heartbeat { round: a, commit_up_to: Index(b), leader_commit: Index(b) },
            7 => {
                let [matched, received, applied] = [b, c, a].map(Index);
                Body::HeartbeatReply { round: a, matched, received, applied }
            }
            8 => Body::SnapshotReply { position: at, next_offset: has_next_offset.then_some(a) },
            9 => Body::TimeoutNow { last: at },
            10 => Body::ReadIndex,
            _ => Body::ReadIndexReply { index: flag.then_some(Index(a)) },
        },
    );
    prop_oneof![2 => append(), 1 => install_snapshot(), 4 => without_payload]
}

fn message() -> impl Strategy<Value = (ClusterId, Message)> {
    (any::<(u64, u64, u64, u64)>(), body()).prop_map(|((cluster, from, to, id), body)| {
        let to = if from == to { to ^ 1 } else { to };
        let (from, to, term) = (NodeId(from), NodeId(to), Term(TERM));
        (ClusterId(cluster), Message { from, to, term, id, body })
    })
}

fn frame(cluster: ClusterId, message: &Message) -> BytesMut {
    let mut out = BytesMut::new();
    encode_frame(cluster, message, &mut out);
    out
}

/// Creates a frame with a correct length and CRC from any head and payloads.
fn frame_from_parts(head: &[u8], payloads: &[u8]) -> BytesMut {
    let len = (4 + head.len() + payloads.len()) as u32;
    let rest = [&(head.len() as u32).to_le_bytes(), head, payloads].concat();
    let mut crc = crc32fast::Hasher::new();
    crc.update(&len.to_le_bytes());
    crc.update(&rest);
    let crc = crc.finalize();
    BytesMut::from(&[&len.to_le_bytes()[..], &crc.to_le_bytes(), &rest].concat()[..])
}

fn head_len(frame: &[u8]) -> usize {
    u32::from_le_bytes(frame[8..12].try_into().unwrap()) as usize
}

fn decode(frame: &BytesMut) -> Result<Option<(ClusterId, Message)>, String> {
    let decoder = FrameDecoder::new(FRAME_BYTES_MAX);
    decoder.decode(&mut frame.clone()).map_err(|why| why.to_string())
}

proptest! {
    #[test]
    fn messages_are_decoded_unchanged_from_any_pieces_of_a_stream(
        messages in vec(message(), 1..6),
        piece_lengths in vec(1..400_usize, 1..20),
    ) {
        let mut stream = BytesMut::new();
        for (cluster, message) in &messages {
            encode_frame(*cluster, message, &mut stream);
        }
        let decoder = FrameDecoder::new(FRAME_BYTES_MAX);
        let (mut buffer, mut decoded) = (BytesMut::new(), Vec::new());
        for piece_length in piece_lengths.iter().cycle() {
            if stream.is_empty() {
                break;
            }
            buffer.unsplit(stream.split_to((*piece_length).min(stream.len())));
            while let Some(next) = decoder.decode(&mut buffer).unwrap() {
                decoded.push(next);
            }
        }
        prop_assert_eq!(decoded, messages);
        prop_assert!(buffer.is_empty());
    }

    #[test]
    fn a_flipped_bit_is_always_detected((cluster, message) in message(), at: usize) {
        let mut frame = frame(cluster, &message);
        let bit = at % (frame.len() * 8);
        frame[bit / 8] ^= 1 << (bit % 8);
        // The decoder waits for more bytes only if the flipped bit made the length larger.
        match decode(&frame) {
            Ok(Some(decoded)) => prop_assert!(false, "bit {} made {:?}", bit, decoded),
            Ok(None) => prop_assert!(bit < 32),
            Err(_) => {}
        }
    }

    /// A faulty peer may send a wrong head with a correct CRC. The decoder must either return a
    /// valid message or refuse the frame.
    #[test]
    fn a_changed_head_is_valid_or_refused(
        (cluster, message) in message(),
        changes in vec((any::<usize>(), any::<u8>()), 1..4),
    ) {
        let intact_frame = frame(cluster, &message);
        let (head, payloads) = intact_frame[12..].split_at(head_len(&intact_frame));
        let mut head = head.to_vec();
        for (at, byte) in changes {
            let at = at % head.len();
            head[at] = byte;
        }
        if let Ok(Some((cluster, message))) = decode(&frame_from_parts(&head, payloads)) {
            assert_valid(&message);
            // An accepted message can be encoded again.
            prop_assert_eq!(decode(&frame(cluster, &message)).unwrap(), Some((cluster, message)));
        }
    }

    #[test]
    fn random_bytes_never_panic(bytes in vec(any::<u8>(), 0..400), split in 0..400_usize) {
        let _ = decode(&BytesMut::from(&bytes[..]));
        let (head, payloads) = bytes.split_at(split.min(bytes.len()));
        if let Ok(Some((_, message))) = decode(&frame_from_parts(head, payloads)) {
            assert_valid(&message);
        }
        let _ = decode_snapshot_meta(&bytes);
        for kind in 0..5 {
            let _ = decode_payload(kind, Bytes::copy_from_slice(&bytes));
        }
    }

    #[test]
    fn payloads_and_metas_are_decoded_unchanged(payload in payload(), meta in snapshot_meta()) {
        let (kind, bytes) = encode_payload(&payload);
        prop_assert_eq!(decode_payload(kind, bytes).unwrap(), payload);
        let bytes = encode_snapshot_meta(&meta);
        // Without the goals of its learners, a meta has the length of the format of ac9c422. The
        // checksum of a record covers its length, so a cut one never reaches the decoder.
        let goal_bytes = |goal: &LearnerGoal| match goal {
            LearnerGoal::Reader | LearnerGoal::Voter => 4,
            LearnerGoal::Replacement(_) => 12,
        };
        let goals_length: usize = meta.membership.learners().values().map(goal_bytes).sum();
        prop_assert_eq!(decode_snapshot_meta(&bytes).unwrap(), meta);
        for prefix_length in (0..bytes.len()).filter(|it| it + goals_length != bytes.len()) {
            prop_assert!(decode_snapshot_meta(&bytes[..prefix_length]).is_err());
        }
    }
}

/// The decoder accepts the largest entry that any valid config allows. Limits can differ between
/// nodes during a rolling config change, and a follower that refused a large entry from the leader
/// would be stuck forever.
#[test]
fn the_largest_entry_of_any_settings_is_accepted() {
    let config = Config { entry_bytes_max: 1 << 30, ..Config::new(NodeId(1)) };
    assert_eq!(config.first_error(), None);
    let announced_length = u32::try_from(config.entry_bytes_max + 1024).unwrap();
    assert_eq!(
        decode(&BytesMut::from(&announced_length.to_le_bytes()[..])),
        Ok(None),
        "the decoder must wait for more bytes"
    );
    assert!(decode(&BytesMut::from(&[0xff; 4][..])).is_err(), "no frame is that large");
    let config = Config { chunk_bytes: 2 << 30, ..Config::new(NodeId(1)) };
    assert!(config.first_error().is_some(), "followers would refuse every chunk");
}

fn assert_valid(message: &Message) {
    assert_ne!(message.from, message.to);
    match &message.body {
        Body::Append { prev, entries, .. } => {
            let mut previous = *prev;
            for entry in entries {
                assert_eq!(entry.index(), previous.index.next());
                assert!(previous.term <= entry.term() && entry.term() <= message.term);
                assert!(Term(0) < entry.term());
                if let Payload::Membership(membership) = &entry.payload {
                    assert!(membership.is_valid());
                }
                previous = entry.position;
            }
        }
        Body::InstallSnapshot { meta, offset, data } => {
            assert!(meta.membership.is_valid() && Index(0) < meta.position.index);
            assert!(offset + data.len() as u64 <= meta.body_bytes);
        }
        _ => {}
    }
}

/// The error with which the decoder refuses this frame.
fn decode_error(frame: &BytesMut) -> String {
    decode(frame).expect_err("the frame must be refused")
}

fn message_with(body: Body) -> Message {
    Message { from: NodeId(1), to: NodeId(2), term: Term(5), id: 1, body }
}

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition::new(Index(index), Term(term))
}

/// Each of these messages can be encoded, but is invalid. Their sender is in term 5.
#[test]
fn invalid_messages_are_refused_with_a_reason() {
    let command = |at| Entry { position: at, payload: Payload::Command(Bytes::from_static(b"x")) };
    let append = |prev, entries| Body::Append { prev, entries, commit: Index(0) };
    let member = Member { name: "a".into(), address: "a:1".into() };
    let meta = SnapshotMeta {
        position: at(4, 2),
        membership: Membership::of_voters([(NodeId(1), member)]),
        body_bytes: 10,
        digest: 0,
    };
    let install = |meta: SnapshotMeta, offset| Body::InstallSnapshot {
        meta,
        offset,
        data: Bytes::from_static(b"0123456789"),
    };
    let without_members = SnapshotMeta { membership: Membership::default(), ..meta.clone() };
    let at_zero = SnapshotMeta { position: LogPosition::ORIGIN, ..meta.clone() };
    let of_later_term = SnapshotMeta { position: at(4, 6), ..meta.clone() };
    let at_max_index = SnapshotMeta { position: at(u64::MAX, 4), ..meta.clone() };
    let membership = Payload::Membership(Membership::default());
    let cases = [
        (append(at(4, 3), vec![command(at(5, 2))]), "terms never decrease"),
        (append(at(4, 3), vec![command(at(5, 6))]), "its sender is in term 5"),
        (append(at(0, 0), vec![command(at(1, 0))]), "must be 0, or neither"),
        (append(at(0, 3), vec![]), "must be 0, or neither"),
        (append(at(3, 0), vec![]), "must be 0, or neither"),
        (append(at(3, 9), vec![]), "its sender is in term 5"),
        (append(at(4, 3), vec![Entry { position: at(5, 3), payload: membership }]), "membership"),
        (Body::RequestVote { last: at(7, 6), is_transfer: false }, "its sender is in term 5"),
        (install(meta.clone(), 1), "a chunk of 10 bytes at 1 exceeds the 10-byte snapshot"),
        (install(meta.clone(), u64::MAX), "exceeds the 10-byte snapshot"),
        (install(without_members, 0), "membership"),
        (install(at_zero, 0), "a snapshot at index 0"),
        (install(of_later_term, 0), "its sender is in term 5"),
        // The next index would overflow.
        (install(at_max_index, 0), "the index is implausibly high"),
        (append(at(u64::MAX, 4), vec![]), "the index is implausibly high"),
    ];
    for (body, reason) in cases {
        let text = decode_error(&frame(ClusterId(1), &message_with(body.clone())));
        assert!(text.contains(reason), "{body:?}: {text}");
    }
    assert!(decode(&frame(ClusterId(1), &message_with(install(meta, 0)))).unwrap().is_some());
    let to_itself = Message { to: NodeId(1), ..message_with(Body::ReadIndex) };
    assert!(decode_error(&frame(ClusterId(1), &to_itself)).contains("to itself"));
    // A node in the highest possible term could never start another election.
    let in_max_term = Message { term: Term(u64::MAX), ..message_with(Body::ReadIndex) };
    assert!(decode_error(&frame(ClusterId(1), &in_max_term)).contains("implausibly high"));
}

#[test]
fn inconsistent_frames_are_refused_with_a_reason() {
    let entries = vec![Entry { position: at(1, 1), payload: Payload::Command("abc".into()) }];
    let body = Body::Append { prev: LogPosition::ORIGIN, entries, commit: Index(0) };
    let intact_frame = frame(ClusterId(1), &message_with(body));
    let (head, payloads) = intact_frame[12..].split_at(head_len(&intact_frame));
    assert_eq!(payloads, b"abc");
    assert_eq!(
        frame_from_parts(head, payloads),
        intact_frame,
        "`frame_from_parts` must make the same frame"
    );

    assert!(decode_error(&frame_from_parts(head, b"ab")).contains("3 bytes, but only 2 are left"));
    assert!(
        decode_error(&frame_from_parts(head, b"abcd")).contains("1 bytes after the last payload")
    );
    assert!(
        decode_error(&frame_from_parts(&[head, b"x"].concat(), payloads))
            .contains("1 bytes after it")
    );
    assert!(
        decode_error(&frame_from_parts(&head[..head.len() - 1], b"")).contains("cannot be read")
    );

    // Set the number of entries to `u64::MAX`. The decoder must refuse the frame, and not try to
    // allocate memory for that many. The head ends with the number of entries (8 bytes) and the one
    // entry (13 bytes: 8 for its term, 1 for its payload kind, and 4 for its payload length).
    let count_offset = head.len() - 13 - 8;
    let mut head_with_huge_count = head.to_vec();
    head_with_huge_count[count_offset..count_offset + 8].copy_from_slice(&u64::MAX.to_le_bytes());
    assert!(
        decode_error(&frame_from_parts(&head_with_huge_count, payloads)).contains("cannot be read")
    );

    let mut head_with_wrong_kind = head.to_vec();
    head_with_wrong_kind[head.len() - 5] = 9;
    assert!(
        decode_error(&frame_from_parts(&head_with_wrong_kind, payloads)).contains("payload kind 9")
    );
    head_with_wrong_kind[head.len() - 5] = 1;
    assert!(
        decode_error(&frame_from_parts(&head_with_wrong_kind, payloads)).contains("a noop with 3")
    );
}

#[test]
fn a_frame_above_the_limit_is_refused_as_soon_as_its_length_is_seen() {
    let frame = frame(ClusterId(1), &message_with(Body::ReadIndex));
    let exact_decoder = FrameDecoder::new(frame.len());
    assert!(exact_decoder.decode(&mut frame.clone()).unwrap().is_some());
    let smaller_decoder = FrameDecoder::new(frame.len() - 1);
    assert!(smaller_decoder.decode(&mut BytesMut::from(&frame[..4])).is_err());
    assert!(
        exact_decoder.decode(&mut BytesMut::from(&[3, 0, 0, 0][..])).is_err(),
        "too short for a head"
    );
    for received_bytes in 0..frame.len() {
        let mut part = BytesMut::from(&frame[..received_bytes]);
        assert_eq!(exact_decoder.decode(&mut part).unwrap(), None);
        assert_eq!(part.len(), received_bytes, "received bytes must be kept");
    }
}

#[test]
#[should_panic(expected = "have no gap")]
fn encoding_entries_with_a_gap_panics() {
    let entries = vec![Entry { position: at(6, 3), payload: Payload::Noop }];
    let body = Body::Append { prev: at(4, 3), entries, commit: Index(0) };
    let _ = frame(ClusterId(1), &message_with(body));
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
    let position = LogPosition::new(Index(1), Term(1));
    let entries = vec![Entry { position, payload: Payload::Command(command) }];
    let body = Body::Append { prev: LogPosition::ORIGIN, entries, commit: Index(0) };
    let message = Message { from: NodeId(1), to: NodeId(2), term: Term(1), id: 0, body };
    let mut buffer = BytesMut::new();
    encode_frame(ClusterId(1), &message, &mut buffer);
    let read_buffer_range = buffer.as_ptr_range();
    let (_, message) = FrameDecoder::new(1000).decode(&mut buffer).unwrap().unwrap();
    let Body::Append { entries, .. } = message.body else { panic!("not an append") };
    let Payload::Command(command) = &entries[0].payload else { panic!("not a command") };
    assert!(!read_buffer_range.contains(&command.as_ptr()));
    assert!(command.is_unique(), "its buffer must not be shared");
}

//! Fuzz targets for the messages between nodes, and for the commands in the log. Each returns
//! whether its input was valid.

use std::sync::LazyLock;

use bytes::{Buf, Bytes, BytesMut};
use kv_api::json::ValueEncoding;
use kv_api::json::transaction_result::TransactionResultJson;
use kv_api::keys::Expiry;
use kv_api::transaction::{Command, Operation};
use kv_service::codec::{decode_request, decode_result, encode_request, encode_result};
use kv_service::frame::{read_answer, read_request, take_frame};
use kv_service::request::{Answer, Request};
use kv_service::store::command::{CommandEncoding, CommandRules};
use kv_service::store::fingerprint::Fingerprint;
use kv_service::store::level::encode_raise;
use kv_service::store::reservations::{RESERVATIONS_LEVEL, ReservationCommand};
use kv_service::store::shared::SharedStore;
use kv_service::store::{LeaseCommand, LogCommand, Store};
use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use raft_core::internal::{Notice, repair};
use raft_core::message::{Body, Side};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, LogPosition, Term};

use super::files::check_snapshot;
use super::moves::{SAMPLE_MOVE, apply};

/// Fuzzes the messages of Raft. The input is decoded twice: as a stream of frames, and as the
/// content of one frame. In the second case the correct length and CRC are added, because random
/// input would rarely pass the CRC check.
pub fn frames(input: &[u8]) -> bool {
    let length = (input.len() as u32).to_le_bytes();
    let mut crc = crc32fast::Hasher::new();
    crc.update(&length);
    crc.update(input);
    let frame = [&length, &crc.finalize().to_le_bytes(), input].concat();
    check_frame_round_trips(input) | check_frame_round_trips(&frame)
}

fn check_frame_round_trips(stream: &[u8]) -> bool {
    let decoder = FrameDecoder::new(FRAME_BYTES_MAX);
    let mut stream = BytesMut::from(stream);
    let mut is_valid = false;
    while let Ok(Some((cluster, message))) = decoder.decode(&mut stream) {
        let mut frame = BytesMut::new();
        encode_frame(cluster, &message, &mut frame);
        assert_eq!(decoder.decode(&mut frame), Ok(Some((cluster, message))));
        assert!(!frame.has_remaining(), "a frame has one message");
        is_valid = true;
    }
    is_valid
}

/// Fuzzes the frames that carry forwarded requests and their results. The stream contains the input
/// twice: first as the content of a frame with a correct length and CRC, then as raw frames.
pub fn forwarding(input: &[u8]) -> bool {
    let (length, crc) = (input.len() as u32, crc32fast::hash(input));
    let stream = [&length.to_le_bytes(), &crc.to_le_bytes(), input, input].concat();
    let mut stream = BytesMut::from(&stream[..]);
    let mut is_valid = false;
    while let Ok(Some(frame)) = take_frame(&mut stream) {
        assert!(input.len() >= frame.len());
        if let Ok(forwarded) = read_request(frame.clone()) {
            assert!(frame.ends_with(&forwarded.request), "a request is the end of its frame");
            is_valid = true;
        }
        if let Ok((_, result)) = read_answer(frame.clone()) {
            assert!(frame.ends_with(&result), "a result is the end of its frame");
            is_valid = true;
        }
    }
    is_valid
}

/// Fuzzes the decoding of requests that come from another node or another cluster.
pub fn requests(input: &[u8]) -> bool {
    let Ok(envelope) = decode_request(&Bytes::copy_from_slice(input)) else { return false };
    assert_eq!(
        decode_request(&encode_request(envelope.clone()).to_bytes()).as_ref(),
        Ok(&envelope)
    );
    let request = envelope.request;
    if let Some(command) = Command::encode_request(&request) {
        LogCommand::decode(&command).expect("a valid request becomes a valid command");
    }
    if let Request::Shard(request) = &request {
        SAMPLE_MOVE.stores().for_each(|store| drop(request.read(&store.view())));
    }
    true
}

/// Fuzzes the results of forwarded requests.
pub fn results(input: &[u8]) -> bool {
    let Ok(result) = decode_result(&Bytes::copy_from_slice(input)) else { return false };
    assert_eq!(decode_result(&encode_result(&result).to_bytes()).as_ref(), Ok(&result));
    if let Ok(Answer::Transaction(result)) = &result {
        serde_json::to_string(&TransactionResultJson(result, ValueEncoding::Text))
            .expect("the result converts to JSON");
    }
    true
}

/// Fuzzes the commands in the log, and checks these rules:
///
/// - Applying a command is deterministic.
/// - A move command, which moves slots (groups of keys) between clusters, leaves the store valid.
///   The command is tried on each store of `SAMPLE_MOVE`, and so at every stage of a move.
/// - Every command other than a move command has exactly one encoding.
pub fn commands(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let Ok(command) = LogCommand::decode(&bytes) else { return false };
    match &command {
        LogCommand::WithIdempotencyKey { command, .. } => {
            let inner =
                try_encode(command).expect("a command with an idempotency key is encodable");
            assert!(bytes.ends_with(&inner), "{command:?} has another encoding: {inner:?}");
        }
        LogCommand::Move(step) => {
            assert_eq!(LogCommand::decode(&step.encode()).as_ref(), Ok(&command));
            for mut store in SAMPLE_MOVE.stores() {
                apply(&mut store, bytes.clone());
                check_snapshot(&store);
            }
        }
        command => assert_eq!(try_encode(command).unwrap_or(bytes.clone()), bytes, "{command:?}"),
    }
    static STORE: LazyLock<Store> = LazyLock::new(|| sample_store().view());
    let apply_to_sample_store = || {
        let mut store = STORE.clone();
        (store.apply(&bytes), store)
    };
    assert_eq!(apply_to_sample_store(), apply_to_sample_store());
    true
}

pub fn reservations(input: &[u8]) -> bool {
    let Some(Ok(command)) = ReservationCommand::decode(input) else { return false };
    let mut store = sample_store();
    apply(&mut store, encode_raise(RESERVATIONS_LEVEL));
    apply(&mut store, command.encode());
    check_snapshot(&store);
    assert_eq!(ReservationCommand::decode(&command.encode()), Some(Ok(command)));
    true
}

pub fn repair(input: &[u8]) -> bool {
    let answer = repair::Answer::decode(&[input, &crc32fast::hash(input).to_le_bytes()].concat());
    answer.iter().for_each(|it| assert_eq!(repair::Answer::decode(&it.encode()), answer));
    let hash = twox_hash::XxHash64::oneshot(0, input).to_le_bytes();
    answer.is_ok()
        | repair::Query::decode(input).is_ok()
        | Fingerprint::decode(&[input, &hash].concat()).is_some()
        | Notice::decode(&Body::Side(Side(Bytes::copy_from_slice(input)))).is_some()
}

/// Encodes a command. Returns `None` for commands that only `kv-service` itself encodes.
fn try_encode(command: &LogCommand) -> Option<Bytes> {
    match command {
        LogCommand::Transaction(command, _) => Some(command.encode()),
        LogCommand::SetMap(command) => Some(command.encode()),
        LogCommand::Move(command) => Some(command.encode()),
        LogCommand::Lease(command) => Some(command.encode()),
        LogCommand::Checkpoint => Some(LogCommand::encode_checkpoint()),
        LogCommand::WithIdempotencyKey { .. }
        | LogCommand::Compact(_)
        | LogCommand::ForgetAnswers(_) => None,
    }
}

/// A store with keys, leases and a history.
pub fn sample_store() -> SharedStore {
    let mut store = SharedStore::new();
    apply_sample_commands(&mut store);
    store
}

/// Applies a few typical commands.
pub fn apply_sample_commands(store: &mut SharedStore) {
    let mut apply = |command| store.apply(LogPosition::new(Index(1), Term(1)), &command);
    for id in [0, 7] {
        apply(LeaseCommand::Grant { id, ttl_ms: 60_000, key: Bytes::new() }.encode());
    }
    let (never, after_ttl) = (Expiry::Never, Expiry::After { ttl_ms: 60_000 });
    let expiries = [never, after_ttl, Expiry::WithLease { id: 7 }, after_ttl];
    for (key, expiry) in ["a", "b", "c", "a"].into_iter().zip(expiries) {
        let (key, value) = (Bytes::from(key), Bytes::from_static(b"value"));
        let then =
            vec![Operation::Put { key: key.clone(), value }, Operation::Expire { key, expiry }];
        apply(Command { then, ..Command::default() }.encode());
    }
}

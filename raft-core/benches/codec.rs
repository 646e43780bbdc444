//! The cost of encoding messages: `cargo bench -p raft-kv-core --bench codec`.
//!
//! The benchmarks encode an AppendEntries message as a frame (head, payloads, CRC), and decode it.
//! Decoding verifies the frame and copies each payload once into its own buffer.

use bytes::{Bytes, BytesMut};
use divan::Bencher;
use divan::counter::ItemsCount;
use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use raft_core::message::{AppendResult, Body, Message};
use raft_core::types::{ClusterId, Entry, Index, LogPosition, NodeId, Payload, Term};

fn main() {
    divan::main();
}

const CLUSTER: ClusterId = ClusterId(1);

// `consts` are command sizes in bytes: 16 is a tiny command, and 272 is a put with a 16-byte key
// and a 256-byte value. `args` are the numbers of entries per message.
#[divan::bench(consts = [16, 272], args = [1, 16, 64, 256], min_time = 0.5)]
fn encode<const COMMAND_BYTES: usize>(bencher: Bencher<'_, '_>, entry_count: usize) {
    let message = append_message(entry_count, COMMAND_BYTES);
    let mut out = BytesMut::new();
    bencher.counter(ItemsCount::new(entry_count)).bench_local(|| {
        out.clear();
        encode_frame(CLUSTER, &message, &mut out);
        out.len()
    });
}

#[divan::bench(consts = [16, 272], args = [1, 16, 64, 256], min_time = 0.5)]
fn decode<const COMMAND_BYTES: usize>(bencher: Bencher<'_, '_>, entry_count: usize) {
    let mut frame = BytesMut::new();
    encode_frame(CLUSTER, &append_message(entry_count, COMMAND_BYTES), &mut frame);
    bencher
        .counter(ItemsCount::new(entry_count))
        .with_inputs(|| frame.clone())
        .bench_local_values(|mut frame| decode_message(&mut frame));
}

/// Encodes and decodes the answer to an append.
#[divan::bench(min_time = 0.5)]
fn acknowledgement(bencher: Bencher<'_, '_>) {
    let result = AppendResult::Matched(Index(1000));
    let message = Message { body: Body::AppendReply { result }, ..append_message(0, 0) };
    let mut out = BytesMut::new();
    bencher.bench_local(|| {
        out.clear();
        encode_frame(CLUSTER, &message, &mut out);
        decode_message(&mut out)
    });
}

fn decode_message(frame: &mut BytesMut) -> Message {
    let decoded = FrameDecoder::new(FRAME_BYTES_MAX).decode(frame);
    decoded.expect("a valid frame").expect("a complete frame").1
}

fn append_message(entry_count: usize, command_bytes: usize) -> Message {
    let term = Term(3);
    let entry = |n| Entry {
        position: LogPosition::new(Index(1000 + n as u64), term),
        payload: Payload::Command(Bytes::from(vec![n as u8; command_bytes])),
    };
    let prev = LogPosition::new(Index(999), term);
    let entries = (0..entry_count).map(entry).collect();
    let body = Body::Append { prev, entries, commit: Index(990) };
    Message { from: NodeId(1), to: NodeId(2), term, id: 17, body }
}

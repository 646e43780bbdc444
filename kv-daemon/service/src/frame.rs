//! The binary format in which a node forwards a request to another node, and gets the answer. Each
//! request and each answer is one frame. A request has these fields:
//!
//! | offset | field | type | meaning |
//! |---|---|---|---|
//! | 0 | `len` | u32 | the number of bytes after `crc` |
//! | 4 | `crc` | u32 | the CRC-32 of the bytes after `crc` |
//! | 8 | `cluster` | u64 | the id of the cluster |
//! | 16 | `from` | u64 | the id of the sending node |
//! | 24 | `to` | u64 | the id of the receiving node |
//! | 32 | `id` | u64 | identifies the request; the answer has the same id |
//! | 40 | `time_left_ms` | u32 | the time from the request's arrival to its deadline |
//! | 44 | `hops` | u8 | how often the request was forwarded, including this time |
//! | 45 | `request` | bytes | the encoded request |
//!
//! An answer begins with `len` and `crc` too. They are followed by `id` at offset 8, and by the
//! encoded result at offset 16.
//!
//! Integers are little-endian. [`crate::codec`] encodes the request and the result.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raft_core::codec::FRAME_BYTES_MAX;
use raft_core::transport::stream::PeerLink;
use raft_core::types::{ClusterId, NodeId};

use crate::codec::EncodedMessage;

/// The size of the fields `len` and `crc`.
const PREFIX_BYTES: usize = 8;
/// The size of the fields from `cluster` to `hops`.
const REQUEST_HEADER_BYTES: usize = 37;

/// Appends the frame of a request.
pub fn append_request_frame(
    buffer: &mut BytesMut,
    link: PeerLink,
    id: u64,
    time_left: Duration,
    hops: u8,
    request: &EncodedMessage,
) {
    let mut header = [0; REQUEST_HEADER_BYTES];
    let mut out = &mut header[..];
    out.put_u64_le(link.cluster.0);
    out.put_u64_le(link.from.0);
    out.put_u64_le(link.to.0);
    out.put_u64_le(id);
    out.put_u32_le(u32::try_from(time_left.as_millis()).unwrap_or(u32::MAX));
    out.put_u8(hops);
    append_frame(buffer, &header, request);
}

/// A request that a peer has forwarded to this node.
#[derive(Debug, PartialEq, Eq)]
pub struct ForwardedRequest {
    /// The cluster, sender and receiver of the request.
    pub link: PeerLink,
    /// Identifies the request. The answer has the same id.
    pub id: u64,
    /// The time until the request's deadline.
    pub time_left: Duration,
    /// How many times the request has been forwarded, including this time.
    pub hops: u8,
    /// The request, as encoded by [`crate::codec`].
    pub request: Bytes,
}

/// Decodes the frame of a request, as [`take_frame`] returns it.
pub fn read_request(mut frame: Bytes) -> Result<ForwardedRequest, String> {
    if frame.len() < REQUEST_HEADER_BYTES {
        return Err(format!("a forwarded request is too short: {} bytes", frame.len()));
    }
    let link = PeerLink {
        cluster: ClusterId(frame.get_u64_le()),
        from: NodeId(frame.get_u64_le()),
        to: NodeId(frame.get_u64_le()),
    };
    let id = frame.get_u64_le();
    let time_left = Duration::from_millis(frame.get_u32_le().into());
    let hops = frame.get_u8();
    Ok(ForwardedRequest { link, id, time_left, hops, request: frame })
}

/// Appends the frame of the answer to the request with this id.
pub fn append_answer_frame(buffer: &mut BytesMut, id: u64, result: &EncodedMessage) {
    append_frame(buffer, &id.to_le_bytes(), result);
}

/// Decodes the frame of an answer into the id of its request and the encoded result.
pub fn read_answer(mut frame: Bytes) -> Result<(u64, Bytes), String> {
    if frame.len() < 8 {
        return Err(format!("an answer is too short: {} bytes", frame.len()));
    }
    let id = frame.get_u64_le();
    Ok((id, frame))
}

fn append_frame(buffer: &mut BytesMut, header: &[u8], encoded: &EncodedMessage) {
    let len = header.len() + encoded.len();
    let mut crc = crc32fast::Hasher::new();
    crc.update(header);
    crc.update(&encoded.head);
    crc.update(&encoded.values);
    buffer.reserve(PREFIX_BYTES + len);
    buffer.put_u32_le(u32::try_from(len).expect("values are far below 4 GiB"));
    buffer.put_u32_le(crc.finalize());
    buffer.put_slice(header);
    buffer.put_slice(&encoded.head);
    buffer.put_slice(&encoded.values);
}

/// Takes one frame from the front of the buffer and returns it without `len` and `crc`. Returns
/// `None` if the frame is still incomplete.
pub fn take_frame(buffer: &mut BytesMut) -> Result<Option<Bytes>, String> {
    /// After a longer frame, the rest gets a new buffer, so that it does not keep the old one alive.
    const KEPT_BUFFER_BYTES_MAX: usize = 1 << 20;
    if buffer.len() < PREFIX_BYTES {
        return Ok(None);
    }
    let len = u32::from_le_bytes([buffer[0], buffer[1], buffer[2], buffer[3]]) as usize;
    if FRAME_BYTES_MAX < len {
        return Err(format!("a frame has {len} bytes; the limit is {FRAME_BYTES_MAX}"));
    }
    if buffer.len() < PREFIX_BYTES + len {
        return Ok(None);
    }
    let stored_crc = u32::from_le_bytes([buffer[4], buffer[5], buffer[6], buffer[7]]);
    let mut frame = buffer.split_to(PREFIX_BYTES + len).freeze();
    if KEPT_BUFFER_BYTES_MAX < len {
        *buffer = BytesMut::from(&buffer[..]);
    }
    frame.advance(PREFIX_BYTES);
    let computed_crc = crc32fast::hash(&frame);
    if computed_crc != stored_crc {
        return Err(format!(
            "wrong frame CRC: stored {stored_crc:08x}, computed {computed_crc:08x}"
        ));
    }
    Ok(Some(frame))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode_result, encode_request, encode_result};
    use crate::request::{Answer, Condition, Request};

    fn link() -> PeerLink {
        PeerLink { cluster: ClusterId(0xc1), from: NodeId(1), to: NodeId(2) }
    }

    fn put(value: &'static [u8]) -> Request {
        let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(value));
        Request::Put { key, value, condition: Condition::default() }
    }

    fn request_frame() -> BytesMut {
        let mut buffer = BytesMut::new();
        let encoded_request = encode_request(put(b"value"));
        append_request_frame(
            &mut buffer,
            link(),
            7,
            Duration::from_secs(3600),
            2,
            &encoded_request,
        );
        buffer
    }

    #[test]
    fn requests_and_answers_survive_encoding_and_decoding() {
        let mut buffer = request_frame();
        let frame = take_frame(&mut buffer).expect("well formed").expect("whole");
        let request = read_request(frame).expect("well formed");
        assert_eq!((request.link, request.id, request.hops), (link(), 7, 2));
        assert_eq!(request.time_left, Duration::from_secs(3600));
        let request = crate::codec::decode_request(&request.request);
        assert_eq!(request, Ok(put(b"value").into()));

        let result = Ok(Answer::Put { revision: 9, created: true, version: 1 });
        let mut buffer = BytesMut::new();
        append_answer_frame(&mut buffer, 7, &encode_result(&result));
        let frame = take_frame(&mut buffer).expect("well formed").expect("whole");
        let (id, bytes) = read_answer(frame).expect("well formed");
        assert_eq!((id, decode_result(&bytes)), (7, Ok(result)));
    }

    /// A damaged frame is never returned. For an incomplete frame, `take_frame` returns `None`, so
    /// that the caller waits for the rest.
    #[test]
    fn frames_with_changed_or_missing_bytes_are_not_decoded() {
        let intact_frame = request_frame();
        for offset in 0..intact_frame.len() {
            let mut damaged_frame = intact_frame.clone();
            damaged_frame[offset] ^= 0x10;
            let result = take_frame(&mut damaged_frame);
            assert!(!matches!(result, Ok(Some(_))), "byte {offset}");
            let result = take_frame(&mut BytesMut::from(&intact_frame[..offset]));
            assert_eq!(result, Ok(None), "cut at {offset}");
        }
        take_frame(&mut BytesMut::from(&[0xff; 8][..])).expect_err("no frame is that large");
        read_request(Bytes::from_static(b"short")).expect_err("the frame is shorter than a header");
    }
}

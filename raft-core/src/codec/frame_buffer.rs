//! Encoded frames that wait to be written to a socket.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use super::frame::encode_frame_without_large;
use crate::message::Message;
use crate::types::ClusterId;

/// Payloads of at least this size are written from their own buffer. Smaller ones are copied, so
/// that many of them can be written as a single slice.
const LARGE_BYTES_MIN: usize = 32 << 10;

/// A queue of encoded frames. Small payloads are copied into one buffer; large payloads are shared
/// and become separate slices of a vectored write.
#[derive(Debug, Default)]
pub struct FrameBuffer {
    /// Everything but large payloads.
    bytes: BytesMut,
    /// Large payloads, each with the offset in `bytes` at which it belongs.
    large: VecDeque<(usize, Bytes)>,
    /// The number of unwritten bytes, including large payloads.
    len: usize,
}

impl FrameBuffer {
    /// Appends the frame of `message`.
    ///
    /// # Panics
    /// In the same cases as [`encode_frame`](super::encode_frame).
    pub fn put(&mut self, cluster: ClusterId, message: &Message) {
        let before = self.bytes.len();
        let large = encode_frame_without_large(cluster, message, LARGE_BYTES_MIN, &mut self.bytes);
        self.len += self.bytes.len() - before;
        self.len += large.iter().map(|(_, payload)| payload.len()).sum::<usize>();
        self.large.extend(large);
    }

    /// How many bytes are not written yet.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether everything is written.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The unwritten bytes, in order, as slices for a vectored write.
    pub fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(1 + 2 * self.large.len());
        let mut done = 0;
        for (at, payload) in &self.large {
            slices.push(IoSlice::new(&self.bytes[done..*at]));
            slices.push(IoSlice::new(payload));
            done = *at;
        }
        slices.push(IoSlice::new(&self.bytes[done..]));
        slices.retain(|slice| !slice.is_empty());
        slices
    }

    /// Removes the first `written` bytes.
    ///
    /// # Panics
    /// When the buffer holds fewer than `written` bytes.
    pub fn advance(&mut self, mut written: usize) {
        assert!(written <= self.len, "{written} bytes written of {}", self.len);
        self.len -= written;
        while let Some((at, _)) = self.large.front() {
            let before = written.min(*at);
            self.bytes.advance(before);
            written -= before;
            self.large.iter_mut().for_each(|(at, _)| *at -= before);
            let (at, payload) = &mut self.large[0];
            let of_payload = if *at == 0 { written.min(payload.len()) } else { 0 };
            payload.advance(of_payload);
            written -= of_payload;
            if !payload.is_empty() {
                return;
            }
            self.large.pop_front();
        }
        self.bytes.advance(written);
    }

    /// Discards everything that is not written yet.
    pub fn clear(&mut self) {
        *self = FrameBuffer::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode_frame;
    use crate::message::Body;
    use crate::types::{Entry, Index, LogPosition, NodeId, Payload, Term};

    const CLUSTER: ClusterId = ClusterId(7);

    fn append(sizes: &[usize]) -> Message {
        let prev = LogPosition::new(Index(4), Term(2));
        let entry = |(number, size): (usize, &usize)| Entry {
            position: LogPosition::new(Index(5 + number as u64), Term(2)),
            payload: Payload::Command(vec![number as u8; *size].into()),
        };
        let entries = sizes.iter().enumerate().map(entry).collect();
        let body = Body::Append { prev, entries, commit: Index(3) };
        Message { from: NodeId(1), to: NodeId(2), term: Term(2), id: 9, body }
    }

    /// The result is the same whether payloads are copied or not, and however many bytes are
    /// written at a time.
    #[test]
    fn slices_contain_the_bytes_of_encode_frame() {
        const LARGE: usize = LARGE_BYTES_MIN;
        let messages = [
            append(&[10, 20]),
            append(&[LARGE, 5, LARGE + 1, LARGE]),
            append(&[]),
            append(&[LARGE]),
            append(&[3, LARGE, 3]),
        ];
        let mut expected = BytesMut::new();
        messages.iter().for_each(|message| encode_frame(CLUSTER, message, &mut expected));
        for step in [1000, 4096, LARGE, LARGE + 77, usize::MAX] {
            let mut buffer = FrameBuffer::default();
            let mut written = Vec::new();
            let mut left = messages.iter();
            // Frames are added while others are half written.
            while !buffer.is_empty() || left.len() != 0 {
                left.next().into_iter().for_each(|message| buffer.put(CLUSTER, message));
                let whole: Vec<u8> =
                    buffer.slices().iter().flat_map(|it| it.iter().copied()).collect();
                assert_eq!(whole.len(), buffer.len());
                let count = step.min(whole.len());
                written.extend_from_slice(&whole[..count]);
                buffer.advance(count);
            }
            assert!(written == expected, "in steps of {step}");
        }
    }
}

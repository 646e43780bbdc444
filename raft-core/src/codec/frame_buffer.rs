//! Encoded frames that wait to be written to a socket.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use super::frame::encode_frame_without_large_payloads;
use crate::message::Message;
use crate::types::ClusterId;

/// Payloads of at least this size are written from their own buffer. Smaller ones are copied, so
/// that many of them can be written as a single slice.
const LARGE_PAYLOAD_BYTES_MIN: usize = 32 << 10;

/// A queue of encoded frames. Small payloads are copied into one buffer; large payloads are shared
/// and become separate slices of a vectored write.
#[derive(Debug, Default)]
pub struct FrameBuffer {
    /// Everything but large payloads.
    copied_bytes: BytesMut,
    /// Large payloads, each with the offset in `copied_bytes` at which it belongs.
    large_payloads: VecDeque<(usize, Bytes)>,
    /// The number of unwritten bytes, including large payloads.
    len: usize,
}

impl FrameBuffer {
    /// Appends the frame of `message`.
    ///
    /// # Panics
    /// In the same cases as [`encode_frame`](super::encode_frame).
    pub fn put(&mut self, cluster: ClusterId, message: &Message) {
        let len_before = self.copied_bytes.len();
        let large_payloads = encode_frame_without_large_payloads(
            cluster,
            message,
            LARGE_PAYLOAD_BYTES_MIN,
            &mut self.copied_bytes,
        );
        self.len += self.copied_bytes.len() - len_before;
        self.len += large_payloads.iter().map(|(_, payload)| payload.len()).sum::<usize>();
        self.large_payloads.extend(large_payloads);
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
        let mut slices = Vec::with_capacity(1 + 2 * self.large_payloads.len());
        let mut slice_start = 0;
        for (offset, payload) in &self.large_payloads {
            slices.push(IoSlice::new(&self.copied_bytes[slice_start..*offset]));
            slices.push(IoSlice::new(payload));
            slice_start = *offset;
        }
        slices.push(IoSlice::new(&self.copied_bytes[slice_start..]));
        slices.retain(|slice| !slice.is_empty());
        slices
    }

    /// Removes the first `written_bytes` bytes.
    ///
    /// # Panics
    /// When the buffer holds fewer than `written_bytes` bytes.
    pub fn advance(&mut self, mut written_bytes: usize) {
        assert!(written_bytes <= self.len, "{written_bytes} bytes written of {}", self.len);
        self.len -= written_bytes;
        while let Some((offset, _)) = self.large_payloads.front() {
            let written_before_payload = written_bytes.min(*offset);
            self.copied_bytes.advance(written_before_payload);
            written_bytes -= written_before_payload;
            self.large_payloads
                .iter_mut()
                .for_each(|(offset, _)| *offset -= written_before_payload);
            let (offset, payload) = &mut self.large_payloads[0];
            let written_of_payload =
                if *offset == 0 { written_bytes.min(payload.len()) } else { 0 };
            payload.advance(written_of_payload);
            written_bytes -= written_of_payload;
            if !payload.is_empty() {
                return;
            }
            self.large_payloads.pop_front();
        }
        self.copied_bytes.advance(written_bytes);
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

    fn append_message(payload_sizes: &[usize]) -> Message {
        let prev = LogPosition::new(Index(4), Term(2));
        let entry = |(number, size): (usize, &usize)| Entry {
            position: LogPosition::new(Index(5 + number as u64), Term(2)),
            payload: Payload::Command(vec![number as u8; *size].into()),
        };
        let entries = payload_sizes.iter().enumerate().map(entry).collect();
        let body = Body::Append { prev, entries, commit: Index(3) };
        Message { from: NodeId(1), to: NodeId(2), term: Term(2), id: 9, body }
    }

    /// The buffer yields the same bytes as `encode_frame`, for small and large payloads and for any
    /// number of bytes per write.
    #[test]
    fn slices_contain_the_bytes_of_encode_frame() {
        const LARGE: usize = LARGE_PAYLOAD_BYTES_MIN;
        let messages = [
            append_message(&[10, 20]),
            append_message(&[LARGE, 5, LARGE + 1, LARGE]),
            append_message(&[]),
            append_message(&[LARGE]),
            append_message(&[3, LARGE, 3]),
        ];
        let mut expected = BytesMut::new();
        messages.iter().for_each(|message| encode_frame(CLUSTER, message, &mut expected));
        for bytes_per_write in [1000, 4096, LARGE, LARGE + 77, usize::MAX] {
            let mut buffer = FrameBuffer::default();
            let mut written = Vec::new();
            let mut remaining_messages = messages.iter();
            // Frames are added while others are half written.
            while !buffer.is_empty() || remaining_messages.len() != 0 {
                remaining_messages
                    .next()
                    .into_iter()
                    .for_each(|message| buffer.put(CLUSTER, message));
                let unwritten: Vec<u8> =
                    buffer.slices().iter().flat_map(|it| it.iter().copied()).collect();
                assert_eq!(unwritten.len(), buffer.len());
                let count = bytes_per_write.min(unwritten.len());
                written.extend_from_slice(&unwritten[..count]);
                buffer.advance(count);
            }
            assert!(written == expected, "in steps of {bytes_per_write}");
        }
    }
}

//! Messages in transit in the simulated cluster, and patterns that select some of them.

use bytes::BytesMut;
use raft_core::codec::{FRAME_BYTES_MAX, FrameDecoder, encode_frame};
use raft_core::message::Message;
use raft_core::types::{ClusterId, NodeId};

/// Encodes and decodes a message, as on the way to another node. Every message that the consensus
/// core sends must survive the round trip unchanged.
pub fn codec_round_trip(message: &Message) -> Message {
    let mut frame = BytesMut::new();
    encode_frame(ClusterId(7), message, &mut frame);
    let decoded = FrameDecoder::new(FRAME_BYTES_MAX).decode(&mut frame);
    let (_, received) =
        decoded.expect("a message of the core is valid").expect("the frame is complete");
    assert_eq!(received, *message);
    received
}

/// A message in transit.
#[derive(Clone)]
pub struct InTransit {
    /// 1, 2, 3 ... in the order in which the messages were sent.
    pub number: u64,
    pub message: Message,
}

/// Selects messages by sender, receiver and kind (as in `Body::kind`). A `None` field matches any
/// value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MessagePattern {
    pub from: Option<NodeId>,
    pub to: Option<NodeId>,
    pub kind: Option<String>,
}

impl MessagePattern {
    pub fn matches(&self, message: &Message) -> bool {
        self.from.is_none_or(|from| from == message.from)
            && self.to.is_none_or(|to| to == message.to)
            && self.kind.as_ref().is_none_or(|kind| kind == message.body.kind())
    }
}

//! Passes replies of the Raft core to the HTTP handlers that wait for them. Most Raft messages
//! arrive on a long-lived stream, and do not use this module. But a message can also arrive as a
//! separate HTTP request. Its handler then waits for the reply, to send it as the HTTP response.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use raft_core::message::Message;
use raft_core::types::NodeId;
use tokio::sync::oneshot;

use super::shared::lock;

/// How many HTTP handlers may wait at the same time, across all peers.
const WAITING_HANDLERS_MAX: usize = 1024;

/// The HTTP handlers that wait for a reply of the core, keyed by the request's sender and id.
#[derive(Default)]
pub(super) struct PendingResponses {
    reply_senders: Mutex<BTreeMap<(NodeId, u64), oneshot::Sender<Message>>>,
    /// The size of `reply_senders`. The size is nearly always 0, and `try_respond` can then return
    /// without locking `reply_senders`.
    waiting_count: AtomicUsize,
}

impl PendingResponses {
    /// Registers a request and returns the receiver for its reply; `None` if too many are waiting.
    pub(super) fn register(
        &self,
        peer: NodeId,
        request_id: u64,
    ) -> Option<oneshot::Receiver<Message>> {
        let mut reply_senders = lock(&self.reply_senders);
        // Requests that were cancelled or timed out are removed now, so that they do not count
        // towards the limit.
        reply_senders.retain(|_, sender| !sender.is_closed());
        if WAITING_HANDLERS_MAX <= reply_senders.len() {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        reply_senders.insert((peer, request_id), sender);
        self.waiting_count.store(reply_senders.len(), Ordering::Release);
        Some(receiver)
    }

    /// Hands the core's reply to the HTTP handler that waits for it, and returns `None`. If no
    /// handler waits for it, gives the reply back to the caller.
    pub(super) fn try_respond(&self, reply: Message) -> Option<Message> {
        if self.waiting_count.load(Ordering::Acquire) == 0 {
            return Some(reply);
        }
        let mut reply_senders = lock(&self.reply_senders);
        let sender = reply_senders.remove(&(reply.to, reply.id));
        self.waiting_count.store(reply_senders.len(), Ordering::Release);
        drop(reply_senders);
        match sender {
            Some(sender) => sender.send(reply).err(),
            None => Some(reply),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_core::message::Body;
    use raft_core::types::Term;

    fn reply(to: u64, id: u64) -> Message {
        let body = Body::VoteReply { granted: true };
        Message { from: NodeId(9), to: NodeId(to), term: Term(1), id, body }
    }

    #[test]
    fn a_reply_reaches_the_matching_request_or_is_returned() {
        let pending = PendingResponses::default();
        assert!(pending.try_respond(reply(1, 5)).is_some(), "no request waits");
        let mut receiver = pending.register(NodeId(1), 5).expect("there is room");
        assert!(pending.try_respond(reply(2, 5)).is_some(), "the request of another peer");
        assert!(pending.try_respond(reply(1, 6)).is_some(), "another request");
        assert!(pending.try_respond(reply(1, 5)).is_none());
        assert_eq!(receiver.try_recv().map(|reply| reply.id), Ok(5));
        drop(pending.register(NodeId(1), 7));
        assert!(pending.try_respond(reply(1, 7)).is_some(), "the request was cancelled");
    }

    #[test]
    fn cancelled_requests_do_not_count_towards_the_limit() {
        let pending = PendingResponses::default();
        let receivers: Vec<_> =
            (0..WAITING_HANDLERS_MAX as u64).map(|id| pending.register(NodeId(1), id)).collect();
        assert!(pending.register(NodeId(2), 0).is_none());
        drop(receivers);
        assert!(pending.register(NodeId(2), 0).is_some());
    }
}

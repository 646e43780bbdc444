//! A Raft message can arrive as a single HTTP request. Its handler then waits here for the reply of
//! the Raft core. Messages on streams do not need this.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use raft_core::message::Message;
use raft_core::types::NodeId;
use tokio::sync::oneshot;

use crate::cluster::transport::shared::lock;

/// How many HTTP handlers may wait at the same time, across all peers.
const WAITING_MAX: usize = 1024;

/// The HTTP handlers that wait for a reply of the core, keyed by the request's sender and id.
#[derive(Default)]
pub(super) struct PendingResponses {
    waiting: Mutex<BTreeMap<(NodeId, u64), oneshot::Sender<Message>>>,
    /// The size of `waiting`. It is nearly always 0, and `respond` then skips the lock.
    count: AtomicUsize,
}

impl PendingResponses {
    /// Registers a request and returns the receiver for its answer; `None` if too many are waiting.
    pub(super) fn register(&self, peer: NodeId, id: u64) -> Option<oneshot::Receiver<Message>> {
        let mut waiting = lock(&self.waiting);
        // Requests that were cancelled or timed out are removed now, so that they do not count
        // towards the limit.
        waiting.retain(|_, response| !response.is_closed());
        if WAITING_MAX <= waiting.len() {
            return None;
        }
        let (response, answer) = oneshot::channel();
        waiting.insert((peer, id), response);
        self.count.store(waiting.len(), Ordering::Release);
        Some(answer)
    }

    /// Hands the core's reply to the waiting HTTP handler. Returns the reply if no handler is
    /// waiting.
    pub(super) fn respond(&self, answer: Message) -> Option<Message> {
        if self.count.load(Ordering::Acquire) == 0 {
            return Some(answer);
        }
        let mut waiting = lock(&self.waiting);
        let response = waiting.remove(&(answer.to, answer.id));
        self.count.store(waiting.len(), Ordering::Release);
        drop(waiting);
        match response {
            Some(response) => response.send(answer).err(),
            None => Some(answer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_core::message::Body;
    use raft_core::types::Term;

    fn answer(to: u64, id: u64) -> Message {
        let body = Body::VoteReply { granted: true };
        Message { from: NodeId(9), to: NodeId(to), term: Term(1), id, body }
    }

    #[test]
    fn an_answer_reaches_the_matching_request_or_is_returned() {
        let pending = PendingResponses::default();
        assert!(pending.respond(answer(1, 5)).is_some(), "no request waits");
        let mut receiver = pending.register(NodeId(1), 5).expect("there is room");
        assert!(pending.respond(answer(2, 5)).is_some(), "the request of another peer");
        assert!(pending.respond(answer(1, 6)).is_some(), "another request");
        assert!(pending.respond(answer(1, 5)).is_none());
        assert_eq!(receiver.try_recv().map(|answer| answer.id), Ok(5));
        drop(pending.register(NodeId(1), 7));
        assert!(pending.respond(answer(1, 7)).is_some(), "the request was cancelled");
    }

    #[test]
    fn cancelled_requests_do_not_count_towards_the_limit() {
        let pending = PendingResponses::default();
        let receivers: Vec<_> =
            (0..WAITING_MAX as u64).map(|id| pending.register(NodeId(1), id)).collect();
        assert!(pending.register(NodeId(2), 0).is_none());
        drop(receivers);
        assert!(pending.register(NodeId(2), 0).is_some());
    }
}

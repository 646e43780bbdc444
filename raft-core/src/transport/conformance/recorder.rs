//! A fake node for the transport conformance checks: it records what arrives, and answers it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use bytes::Bytes;

use crate::message::{AppendResult, Body, Message};
use crate::node::lock;
use crate::transport::{Endpoint, Transport};
use crate::types::{ClusterId, Index, NodeId};

/// A request whose answer is delayed for as long as `Recorder::blocks_deliveries` is set.
pub(super) const SLOW_REQUEST: &[u8] = b"slow";

pub(super) type SharedAddresses = Arc<Mutex<BTreeMap<NodeId, String>>>;

thread_local! {
    /// Whether this thread is in `Recorder::send`. A transport may deliver a message directly from
    /// `send`, on the sender's thread. `blocks_deliveries` must not block that delivery, because
    /// `send` would then hang.
    static IS_SENDING: Cell<bool> = const { Cell::new(false) };
}

pub(super) struct Recorder {
    id: NodeId,
    addresses: SharedAddresses,
    pub(super) transport: Mutex<Option<Box<dyn Transport>>>,
    pub(super) received_messages: Mutex<Vec<Message>>,
    pub(super) received_requests: Mutex<Vec<Bytes>>,
    /// The peers that the transport has reported as down.
    pub(super) down_peers: Mutex<Vec<NodeId>>,
    /// While set, threads that deliver an append or `SLOW_REQUEST` are blocked.
    pub(super) blocks_deliveries: AtomicBool,
    /// Whether `blocks_deliveries` has ever blocked a thread.
    pub(super) has_blocked_delivery: AtomicBool,
}

impl Recorder {
    pub(super) fn new(id: u64, addresses: &SharedAddresses) -> Arc<Recorder> {
        Arc::new(Recorder {
            id: NodeId(id),
            addresses: Arc::clone(addresses),
            transport: Mutex::default(),
            received_messages: Mutex::default(),
            received_requests: Mutex::default(),
            down_peers: Mutex::default(),
            blocks_deliveries: AtomicBool::new(false),
            has_blocked_delivery: AtomicBool::new(false),
        })
    }

    pub(super) fn send(&self, messages: Vec<Message>) {
        let was_sending = IS_SENDING.replace(true);
        if let Some(transport) = &mut *lock(&self.transport) {
            transport.send(messages);
        }
        IS_SENDING.set(was_sending);
    }

    fn wait_while_blocking(&self) {
        while self.blocks_deliveries.load(Ordering::SeqCst) && !IS_SENDING.get() {
            self.has_blocked_delivery.store(true, Ordering::SeqCst);
            thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Endpoint for Recorder {
    fn id(&self) -> NodeId {
        self.id
    }

    fn cluster(&self) -> Option<ClusterId> {
        Some(ClusterId(0xc1))
    }

    fn address_of(&self, peer: NodeId) -> Option<String> {
        lock(&self.addresses).get(&peer).cloned()
    }

    fn receive(&self, messages: Vec<Message>) {
        for message in messages {
            let (reply, is_append) =
                (reply_to(&message), matches!(message.body, Body::Append { .. }));
            lock(&self.received_messages).push(message);
            if is_append {
                self.wait_while_blocking();
            }
            if let Some(reply) = reply {
                self.send(vec![reply]);
            }
        }
    }

    /// Answers with the bytes of the request in reverse order.
    fn answer(&self, request: Bytes) -> Bytes {
        lock(&self.received_requests).push(request.clone());
        if request == SLOW_REQUEST {
            self.wait_while_blocking();
        }
        request.iter().rev().copied().collect()
    }

    fn peer_down(&self, peer: NodeId) {
        lock(&self.down_peers).push(peer);
    }
}

/// A plausible reply to `message`, or `None` if that kind of message has no reply.
pub(super) fn reply_to(message: &Message) -> Option<Message> {
    let Message { from, to, term, id, .. } = *message;
    let body = match &message.body {
        Body::PreVote { .. } => {
            Body::PreVoteReply { granted: true, request_term: term, removal_position: None }
        }
        Body::RequestVote { .. } => Body::VoteReply { granted: true },
        Body::Append { prev, .. } => {
            Body::AppendReply { result: AppendResult::Matched(prev.index.next()) }
        }
        Body::Heartbeat { round, .. } => {
            let [matched, received, applied] = [Index(1); 3];
            Body::HeartbeatReply { round: *round, matched, received, applied }
        }
        Body::InstallSnapshot { meta, .. } => {
            Body::SnapshotReply { position: meta.position, next_offset: None }
        }
        Body::ReadIndex => Body::ReadIndexReply { index: Some(Index(7)) },
        _ => return None,
    };
    Some(Message { from: to, to: from, term, id, body })
}

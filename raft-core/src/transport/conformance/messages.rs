//! Conformance checks for how a transport delivers Raft messages. Each check has a *rule*: a text
//! that describes the correct behaviour, and is reported if the check fails.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::recorder::{Recorder, SharedAddresses, reply_to};
use super::{BrokenRule, ensure, eventually, run_with_timeout};
use crate::membership::{Member, Membership};
use crate::message::{Body, Message};
use crate::node::lock;
use crate::transport::{Endpoint, Transport};
use crate::types::{Entry, Index, LogPosition, NodeId, Payload, Term};
use crate::values::ValueMessage;
use crate::write::SnapshotMeta;

/// A message might be lost, so it is sent again after this time.
const RESEND_AFTER: Duration = Duration::from_millis(250);
/// This many appends of 1 MiB are sent to a peer that has stopped reading. A bounded queue must
/// drop some of them.
const FLOOD_APPEND_COUNT: u64 = 1024;
/// An arbitrary log position, used as the last entry in the messages of these checks.
const LAST_POSITION: LogPosition = LogPosition { index: Index(5), term: Term(2) };

/// A `Recorder` (a fake node that records messages) with its transport. Dropping this value
/// drops the transport, as if the node's process had ended.
struct TestNode(Arc<Recorder>);

/// Checks the rules for delivering messages. The transport need not support requests.
///
/// `start_transport` is given a node. It must create a transport for that node, and return the
/// transport's address and the transport. Dropping the transport must close its connections. The
/// nodes have the ids 1 and 2.
pub fn check_messages<T: Transport>(
    mut start_transport: impl FnMut(Arc<dyn Endpoint>) -> (String, T),
) -> Result<(), BrokenRule> {
    let addresses = SharedAddresses::default();
    let [one, two] = [1, 2].map(|id| TestNode::start(id, &addresses, &mut start_transport));
    check_every_message_kind_arrives(&one, &two)?;
    ensure(
        lock(&one.0.down_peers).is_empty() && lock(&two.0.down_peers).is_empty(),
        "a running peer is not reported as down",
    )?;
    check_stuck_peer_delays_nothing_else(&one, &two)?;

    let to_unknown = Message { to: NodeId(9), ..message(2000, heartbeat()) };
    one.send("`send` returns if the receiver is unknown", vec![to_unknown])?;
    drop(two);
    one.send("`send` returns if the receiver is dead", vec![message(2001, heartbeat())])?;
    let two = TestNode::start(2, &addresses, &mut start_transport);
    let rule = "a peer is reached again after it has restarted at another address";
    one.exchange(&two, rule, &message(2002, heartbeat()))?;
    one.exchange(&two, rule, &message(2003, append(&Bytes::new())))?;
    ensure(
        lock(&two.0.received_messages).iter().all(|it| it.to == two.0.id()),
        "a message goes only to its receiver",
    )
}

/// Checks an *optional* feature: that the transport calls [`Endpoint::peer_down`] at a follower
/// when the process of its leader ends. `start_transport` is the same as for [`check_messages`].
pub fn check_peer_down<T: Transport>(
    mut start_transport: impl FnMut(Arc<dyn Endpoint>) -> (String, T),
) -> Result<(), BrokenRule> {
    let addresses = SharedAddresses::default();
    let [one, two] = [1, 2].map(|id| TestNode::start(id, &addresses, &mut start_transport));
    one.exchange(&two, "a heartbeat and its reply arrive", &message(1, heartbeat()))?;
    drop(one);
    eventually("a peer that has ended is reported", || lock(&two.0.down_peers).contains(&NodeId(1)))
}

fn check_every_message_kind_arrives(one: &TestNode, two: &TestNode) -> Result<(), BrokenRule> {
    let large_payload: Bytes = (0..251).collect::<Vec<u8>>().repeat(40_000).into();
    let member = Member { name: "one".to_owned(), address: "one:1".to_owned() };
    let membership = Membership::of_voters([(NodeId(1), member)]);
    let meta = SnapshotMeta {
        position: LAST_POSITION,
        membership,
        body_bytes: 1 << 20,
        ..SnapshotMeta::default()
    };
    let bodies = [
        heartbeat(),
        Body::PreVote { last: LAST_POSITION },
        Body::RequestVote { last: LAST_POSITION, is_transfer: false },
        Body::TimeoutNow { last: LAST_POSITION },
        Body::ReadIndex,
        append(&large_payload.slice(..10)),
        append(&large_payload),
        Body::InstallSnapshot { meta, offset: 0, data: large_payload.slice(..1 << 20) },
        ValueMessage::Answer(vec![large_payload.slice(..10)]).encode(),
    ];
    let sent: Vec<Message> = (1..).zip(bodies).map(|(id, body)| message(id, body)).collect();
    for message in &sent {
        let rule = format!(
            "a message of the kind {} arrives unchanged, and so does its reply",
            message.body.kind()
        );
        one.exchange(two, &rule, message)?;
    }
    ensure(
        lock(&two.0.received_messages).iter().all(|it| sent.contains(it)),
        "only what was sent arrives",
    )
}

/// Blocks the thread that delivers appends to `two`, as a busy state machine would. Checks that
/// `send` still returns, heartbeats still arrive, and queues stay bounded.
fn check_stuck_peer_delays_nothing_else(one: &TestNode, two: &TestNode) -> Result<(), BrokenRule> {
    let command = Bytes::from(vec![7; 1 << 20]);
    let flood_ids = 100..100 + FLOOD_APPEND_COUNT;
    two.0.blocks_deliveries.store(true, Ordering::SeqCst);
    let first = message(99, append(&command));
    // A late copy of an earlier append may block the delivery before this one arrives.
    one.send_until("an append arrives", &first, || {
        two.has_received(&first) || two.0.has_blocked_delivery.load(Ordering::SeqCst)
    })?;
    let appends = flood_ids.clone().map(|id| message(id, append(&command))).collect();
    one.send("`send` returns while the receiver is blocked", appends)?;
    one.exchange(two, "heartbeats do not wait behind appends", &message(98, heartbeat()))?;
    two.0.blocks_deliveries.store(false, Ordering::SeqCst);
    one.exchange(two, "appends arrive again after a pause", &message(97, append(&Bytes::new())))?;
    let arrived_count =
        lock(&two.0.received_messages).iter().filter(|it| flood_ids.contains(&it.id)).count();
    // If a delivery was blocked, the appends piled up in a queue, and the transport must have
    // dropped some. A transport that delivers on the sender's thread has no queue. The recorder
    // does not block such a transport, so all appends may arrive.
    ensure(
        !two.0.has_blocked_delivery.load(Ordering::SeqCst)
            || (arrived_count as u64) < FLOOD_APPEND_COUNT,
        "queues are bounded",
    )
}

impl TestNode {
    fn start<T: Transport>(
        id: u64,
        addresses: &SharedAddresses,
        start_transport: &mut impl FnMut(Arc<dyn Endpoint>) -> (String, T),
    ) -> TestNode {
        let node = Recorder::new(id, addresses);
        let (address, transport) = start_transport(node.clone());
        lock(addresses).insert(node.id(), address);
        *lock(&node.transport) = Some(Box::new(transport));
        TestNode(node)
    }

    fn send(&self, rule: &str, messages: Vec<Message>) -> Result<(), BrokenRule> {
        let node = Arc::clone(&self.0);
        run_with_timeout(rule, move || node.send(messages))
    }

    /// Sends a message repeatedly until it has arrived at `other`, and the reply has arrived at
    /// `self`.
    fn exchange(&self, other: &TestNode, rule: &str, message: &Message) -> Result<(), BrokenRule> {
        let reply = reply_to(message);
        self.send_until(rule, message, || {
            other.has_received(message) && reply.iter().all(|it| self.has_received(it))
        })
    }

    fn send_until(
        &self,
        rule: &str,
        message: &Message,
        is_done: impl Fn() -> bool,
    ) -> Result<(), BrokenRule> {
        let (mut next_send_at, mut send_result) = (Instant::now(), Ok(()));
        eventually(rule, || {
            if next_send_at <= Instant::now() {
                send_result = self
                    .send("`send` returns at once, even inside `receive`", vec![message.clone()]);
                next_send_at = Instant::now() + RESEND_AFTER;
            }
            send_result.is_err() || is_done()
        })?;
        send_result
    }

    fn has_received(&self, message: &Message) -> bool {
        lock(&self.0.received_messages).contains(message)
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.0.blocks_deliveries.store(false, Ordering::SeqCst);
        let node = Arc::clone(&self.0);
        // A transport that is stuck in `send` has already failed a check, so ignore the result.
        let _ = run_with_timeout("", move || {
            let transport = lock(&node.transport).take();
            drop(transport);
        });
    }
}

fn message(id: u64, body: Body) -> Message {
    Message { from: NodeId(1), to: NodeId(2), term: LAST_POSITION.term, id, body }
}

fn heartbeat() -> Body {
    Body::Heartbeat { round: 1, commit_up_to: Index(0), leader_commit: Index(0) }
}

fn append(command: &Bytes) -> Body {
    let position = LogPosition::new(LAST_POSITION.index.next(), LAST_POSITION.term);
    let entries = vec![Entry { position, payload: Payload::Command(command.clone()) }];
    Body::Append { prev: LAST_POSITION, entries, commit: Index(0) }
}

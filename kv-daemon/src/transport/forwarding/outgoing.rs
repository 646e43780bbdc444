//! Queues the requests that this node forwards to a peer, and keeps a connection open for them
//! (`connection.rs`). Requests that are queued together are written together.
//!
//! A connection that has stalled is *retired* instead of closed: later requests take a new one, and
//! the old one stays for as long as somebody waits for its answers. From here, a frame that will
//! never end looks like a large one on a slow link, and a proxy that swallows requests like a leader
//! that is late. Retiring is right in all of these cases.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use kv_service::call::ForwardResult;
use kv_service::codec::{EncodedMessage, encode_request};
use kv_service::frame::append_request_frame;
use kv_service::rights::Envelope;
use raft_core::transport::stream::PeerLink;
use tokio::sync::oneshot;

use super::CONNECTIONS_MAX;
use super::connection::{End, ForwardConnection};
use crate::spawn;
use crate::transport::opened_streams::AbortOnDrop;
use crate::transport::peer::{Peer, PeerTask};
use crate::transport::queue::{QueueBody, SendQueue};
use crate::transport::shared::{Shared, lock};

/// Requests above this size use a separate connection, so that small ones do not wait behind them.
const SMALL_REQUEST_BYTES_MAX: usize = 64 << 10;
/// The maximum number and total size of the requests queued for one connection. An empty queue
/// accepts one request of any size.
const QUEUED_REQUESTS_MAX: usize = 4096;
const QUEUED_BYTES_MAX: usize = 128 << 20;

/// The requests that are forwarded to one peer, either the small or the large ones.
pub(in crate::transport) struct ForwardQueue {
    pub(super) path: &'static str,
    link: PeerLink,
    /// The time limit for detecting a stuck connection. Raft messages travel to the peer on
    /// separate streams, which this node reopens if the peer stops answering. The connection for
    /// forwarded requests may then be stuck too, so the node closes it unless data arrives within
    /// this time.
    pub(super) silence_timeout: Duration,
    queue: Arc<SendQueue<QueuedRequest>>,
    /// The callers that wait for an answer, by the id of their request.
    callers: Mutex<BTreeMap<u64, Caller>>,
    last_id: AtomicU64,
}

pub(super) struct QueuedRequest {
    id: u64,
    encoded: EncodedMessage,
    deadline: Instant,
    hops: u8,
}

/// A caller of [`forward`] that waits for the answer to its request.
struct Caller {
    answer_sender: oneshot::Sender<ForwardResult>,
    /// Whether bytes of the request might have left this node.
    is_sent: bool,
}

/// Forwards a request to this peer, and asks the peer to answer by `deadline`. Waits for the answer
/// until `give_up` resolves. `hops` counts how often the request has been forwarded, so that the
/// peer can stop a request that goes round in circles.
pub(in crate::transport) async fn forward(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    request: Envelope,
    deadline: Instant,
    give_up: impl Future<Output = ()>,
    hops: u8,
) -> ForwardResult {
    let encoded = encode_request(request);
    let request_bytes = encoded.len();
    let (requests, task) = if request_bytes <= SMALL_REQUEST_BYTES_MAX {
        (&peer.small_requests, PeerTask::SmallRequests)
    } else {
        (&peer.large_requests, PeerTask::LargeRequests)
    };
    let id = requests.last_id.fetch_add(1, Ordering::Relaxed) + 1;
    let (answer_sender, answer_receiver) = oneshot::channel();
    lock(&requests.callers).insert(id, Caller { answer_sender, is_sent: false });
    let caller_guard = RemoveCallerOnDrop { requests, id };
    let queued = QueuedRequest { id, encoded, deadline, hops };
    if requests.queue.push(queued, request_bytes).is_err() {
        return ForwardResult::NothingSent;
    }
    shared.ensure_task_started(peer, task);
    tokio::select! {
        biased;
        // An error is not expected: the sender in `callers` is dropped only after it has sent an
        // answer, or when this function stops waiting.
        forwarded = answer_receiver => forwarded.unwrap_or(ForwardResult::Unanswered),
        () = give_up => caller_guard.give_up(),
    }
}

/// Removes the entry from `callers` when `forward` returns or is cancelled. A request that is still
/// queued is then never sent.
struct RemoveCallerOnDrop<'a> {
    requests: &'a ForwardQueue,
    id: u64,
}

impl RemoveCallerOnDrop<'_> {
    /// Stops waiting. Returns `NothingSent` if the request is still queued, otherwise `Unanswered`.
    fn give_up(self) -> ForwardResult {
        match lock(&self.requests.callers).remove(&self.id) {
            Some(Caller { is_sent: false, .. }) => ForwardResult::NothingSent,
            _ => ForwardResult::Unanswered,
        }
    }
}

impl Drop for RemoveCallerOnDrop<'_> {
    fn drop(&mut self) {
        lock(&self.requests.callers).remove(&self.id);
    }
}

impl ForwardQueue {
    /// An empty queue for requests to `path` on this link.
    pub(in crate::transport) fn new(
        path: &'static str,
        link: PeerLink,
        silence_timeout: Duration,
    ) -> ForwardQueue {
        ForwardQueue {
            path,
            link,
            silence_timeout,
            queue: Arc::new(SendQueue::new(QUEUED_REQUESTS_MAX, QUEUED_BYTES_MAX)),
            callers: Mutex::default(),
            last_id: AtomicU64::new(0),
        }
    }

    /// Closes the queue, so that it accepts no more requests.
    pub(in crate::transport) fn close(&self) {
        self.queue.close();
    }

    /// The frames of the queued requests. `on_sent` is told the id and the remaining time of each
    /// request, before its first byte is written.
    pub(super) fn frames(
        self: &Arc<Self>,
        on_sent: impl Fn(u64, Duration) + Send + Sync + 'static,
    ) -> QueueBody<QueuedRequest> {
        let this = self.clone();
        let encode = move |queued, chunk: &mut BytesMut| {
            let QueuedRequest { id, encoded, deadline, hops } = queued;
            // A request whose caller has stopped waiting is not sent. Any other request is marked
            // as sent before its first byte is written.
            let mut callers = lock(&this.callers);
            let Some(caller) = callers.get_mut(&id) else { return };
            caller.is_sent = true;
            drop(callers);
            let time_left = deadline.saturating_duration_since(Instant::now());
            on_sent(id, time_left);
            append_request_frame(chunk, this.link, id, time_left, hops, &encoded);
        };
        QueueBody::new(self.queue.clone(), Box::new(encode))
    }

    /// Passes the result of a request to its caller, if that still waits.
    pub(super) fn resolve(&self, id: u64, result: ForwardResult) {
        if let Some(caller) = lock(&self.callers).remove(&id) {
            // Fails only if the caller has just been cancelled.
            let _ = caller.answer_sender.send(result);
        }
    }

    /// Drops the requests that are still queued, so that they are not sent later.
    fn fail_queued(&self) {
        for request in self.queue.take_all() {
            self.resolve(request.id, ForwardResult::NothingSent);
        }
    }
}

/// Sends the requests of this queue until it is closed or the node stops.
pub(in crate::transport) async fn run(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    requests: Arc<ForwardQueue>,
) {
    let mut stopping = shared.stopping.subscribe();
    tokio::select! {
        () = send_requests(&shared, &peer, &requests) => {}
        _ = stopping.wait_for(|stop| *stop) => {}
    }
    requests.close();
    requests.fail_queued();
}

/// Opens a connection whenever there are requests to send.
async fn send_requests(shared: &Arc<Shared>, peer: &Arc<Peer>, requests: &Arc<ForwardQueue>) {
    let mut retired = VecDeque::<AbortOnDrop<()>>::new();
    while requests.queue.wait_for_item().await {
        // No request is sent until the peer has accepted the connection. A peer that refuses it has
        // therefore received none, and the callers can safely retry.
        requests.queue.set_readable(false);
        match ForwardConnection::open(shared, peer, requests).await {
            Ok(mut connection) => {
                peer.reachability.record_success();
                requests.queue.set_readable(true);
                match connection.run().await {
                    End::Stalled => {
                        peer.record_stall("the connection for forwarded requests");
                        retired.retain(|task| !task.0.is_finished());
                        retired.push_back(AbortOnDrop(spawn::task(connection.retire())));
                        if CONNECTIONS_MAX <= retired.len() {
                            retired.pop_front();
                        }
                        continue;
                    }
                    End::Broken => {
                        peer.error_count.fetch_add(1, Ordering::Relaxed);
                        shared.handle_broken_connection(peer);
                    }
                    End::Silent => {}
                }
            }
            Err(error) => peer.record_request_error(error),
        }
        requests.fail_queued();
        peer.reachability.wait_to_retry().await;
    }
}

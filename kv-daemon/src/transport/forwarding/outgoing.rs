//! Sends the requests that this node forwards, as frames in the never-ending body of a `POST` to
//! `/raft/propose` or `/raft/propose-large`. The answers arrive in the response body, which never
//! ends either.
//!
//! Requests that are queued together are written together. No request is sent until the peer has
//! accepted the `POST` with status 200. A peer that refuses the `POST` has therefore received no
//! forwarded request, and the callers can safely retry.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request as HttpRequest, StatusCode};
use kv_service::call::ForwardResult;
use kv_service::codec::{EncodedMessage, decode_result, encode_request};
use kv_service::frame::{append_request_frame, read_answer, take_frame};
use kv_service::rights::Envelope;
use raft_core::transport::stream::PeerLink;
use tokio::sync::oneshot;
use tokio::time::{sleep_until, timeout};

use crate::transport::headers::{FRAMES_CONTENT_TYPE, insert_peer_headers};
use crate::transport::http1::{
    OpenConnection, PeerError, drive_connection, open_to_peer, read_refusal_reason, streaming_body,
};
use crate::transport::peer::{Peer, PeerTask};
use crate::transport::queue::{EncodeFn, QueueBody, SendQueue};
use crate::transport::shared::{Shared, lock, warn_malformed};

/// A connection that loses packets can be silent for so long, and still deliver its answers.
const SLOW_PEER_SILENCE: Duration = Duration::from_secs(4);

/// Requests above this size use a separate connection, so that small ones do not wait behind them.
const SMALL_REQUEST_BYTES_MAX: usize = 64 << 10;
/// The maximum number and total size of the requests queued for one connection. An empty queue
/// accepts one request of any size.
const QUEUED_REQUESTS_MAX: usize = 4096;
const QUEUED_BYTES_MAX: usize = 128 << 20;

/// The requests that are forwarded on one connection.
pub(in crate::transport) struct ForwardQueue {
    path: &'static str,
    link: PeerLink,
    /// The time limit for detecting a stuck connection. Raft messages travel to the peer on
    /// separate streams, which this node reopens if the peer stops answering. The connection for
    /// forwarded requests may then be stuck too, so the node closes it unless data arrives within
    /// this time.
    silence_timeout: Duration,
    queue: Arc<SendQueue<QueuedRequest>>,
    /// The callers that wait for an answer, by the id of their request.
    callers: Mutex<BTreeMap<u64, Caller>>,
    last_id: AtomicU64,
}

struct QueuedRequest {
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

    /// Returns the callback that encodes each request when the connection takes it from the queue.
    fn encoder(self: &Arc<Self>) -> EncodeFn<QueuedRequest> {
        let this = self.clone();
        Box::new(move |queued, chunk| {
            let QueuedRequest { id, encoded, deadline, hops } = queued;
            // A request whose caller has stopped waiting is not sent. Any other request is marked
            // as sent before its first byte is written.
            let mut callers = lock(&this.callers);
            let Some(caller) = callers.get_mut(&id) else { return };
            caller.is_sent = true;
            drop(callers);
            let time_left = deadline.saturating_duration_since(Instant::now());
            append_request_frame(chunk, this.link, id, time_left, hops, &encoded);
        })
    }

    /// Takes all complete answers out of the buffer and passes them to their callers.
    fn deliver_answers(&self, buffer: &mut BytesMut) -> Result<(), String> {
        while let Some(frame) = take_frame(buffer)? {
            let (id, result) = read_answer(frame)?;
            let result = decode_result(&result).map_err(|error| error.to_string())?;
            if let Some(caller) = lock(&self.callers).remove(&id) {
                // Fails only if the caller has just been cancelled.
                let _ = caller.answer_sender.send(ForwardResult::Answered(result));
            }
        }
        Ok(())
    }

    /// Answers all callers after the connection has failed. Requests that are still queued are
    /// dropped, so that they are not sent later.
    fn fail_all(&self) {
        drop(self.queue.take_all());
        let callers = std::mem::take(&mut *lock(&self.callers));
        for Caller { answer_sender, is_sent } in callers.into_values() {
            let _ = answer_sender.send(if is_sent {
                ForwardResult::Unanswered
            } else {
                ForwardResult::NothingSent
            });
        }
    }
}

/// Opens a connection whenever there are requests to send, until the queue is closed or the node
/// stops.
pub(in crate::transport) async fn run(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    requests: Arc<ForwardQueue>,
) {
    requests.queue.set_readable(false);
    let mut stopping = shared.stopping.subscribe();
    while requests.queue.wait_for_item().await {
        let is_stopping = tokio::select! {
            () = run_connection(&shared, &peer, &requests) => false,
            _ = stopping.wait_for(|stop| *stop) => true,
        };
        requests.queue.set_readable(false);
        requests.fail_all();
        if is_stopping {
            break;
        }
        peer.reachability.wait_to_retry().await;
    }
    requests.fail_all();
}

/// Opens a connection, then sends requests and receives answers until it fails.
async fn run_connection(shared: &Arc<Shared>, peer: &Arc<Peer>, requests: &Arc<ForwardQueue>) {
    let OpenConnection { address, mut sender, mut connection } =
        match open_to_peer(shared, peer).await {
            Ok(opened) => opened,
            Err(error) => return peer.record_request_error(error),
        };
    let mut raft_stream_reconnects = peer.reconnect_count.subscribe();

    let body = QueueBody::new(requests.queue.clone(), requests.encoder());
    let request = HttpRequest::post(requests.path)
        .header(HOST, &address)
        .header(CONTENT_TYPE, FRAMES_CONTENT_TYPE)
        .body(streaming_body(body));
    let Ok(mut request) = request else {
        return peer.record_unreachable("its address is not valid in an HTTP header");
    };
    insert_peer_headers(shared.link_to(peer.id), request.headers_mut());

    let accept_timeout = shared.config.deadlines().work;
    let pending_response =
        timeout(accept_timeout, drive_connection(&mut connection, sender.send_request(request)));
    let response = match pending_response.await {
        Ok(Ok(Ok(response))) => response,
        Ok(Ok(Err(error))) => return peer.record_unreachable(&error.to_string()),
        Ok(Err(error)) => return peer.record_unreachable(&error),
        Err(_) => return peer.record_unreachable("no answer in time"),
    };
    let status = response.status();
    let mut body = response.into_body();
    if status != StatusCode::OK {
        let detail =
            timeout(accept_timeout, drive_connection(&mut connection, read_refusal_reason(body)))
                .await;
        let detail = detail.ok().and_then(Result::ok).unwrap_or_default();
        return peer.record_request_error(PeerError::from_response(status, detail));
    }
    peer.reachability.record_success();
    requests.queue.set_readable(true);

    let mut buffer = BytesMut::new();
    // This deadline is set when the Raft streams are reopened because the peer stopped answering.
    // If no data arrives before the deadline, we assume that this connection is stuck too.
    let mut silence_deadline: Option<Instant> = None;
    loop {
        let silent_for_too_long = async {
            match silence_deadline {
                Some(at) => sleep_until(at.into()).await,
                None => std::future::pending().await,
            }
        };
        let frame = tokio::select! {
            frame = drive_connection(&mut connection, body.frame()) => frame,
            _ = raft_stream_reconnects.changed() => {
                let is_slow = shared.local_node.get().is_some_and(|it| it.is_slow_peer(peer.id));
                let extra = if is_slow { SLOW_PEER_SILENCE } else { Duration::ZERO };
                silence_deadline = Some(Instant::now() + requests.silence_timeout + extra);
                continue;
            }
            () = silent_for_too_long => return,
        };
        silence_deadline = None;
        let Ok(Some(Ok(frame))) = frame else { break };
        let Ok(data) = frame.into_data() else { continue };
        buffer.extend_from_slice(&data);
        if let Err(error) = requests.deliver_answers(&mut buffer) {
            warn_malformed(peer.id, "answer to a forwarded request", &error);
            break;
        }
    }
    peer.error_count.fetch_add(1, Ordering::Relaxed);
    shared.handle_broken_connection(peer);
}

//! Sends the requests that this node forwards, as frames in the never-ending body of a `POST` to
//! `/raft/propose` or `/raft/propose-large`. The answers arrive in the response body, which never
//! ends either.
//!
//! Requests that are queued together are written together. No request is sent until the peer has
//! accepted the `POST` with status 200. So if the peer refuses the `POST`, it has not received any
//! forwarded request.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request as HttpRequest, StatusCode};
use raft_core::transport::stream::PeerLink;
use tokio::sync::oneshot;
use tokio::time::{sleep_until, timeout};

use crate::cluster::transport::headers::{FRAMES, insert_peer_headers};
use crate::cluster::transport::http1::{
    OpenConnection, PeerError, drive, endless_body, open_to, read_refusal,
};
use crate::cluster::transport::peer::{Peer, PeerTask};
use crate::cluster::transport::queue::{Encode, QueueBody, SendQueue};
use crate::cluster::transport::shared::{Shared, lock, warn_malformed};
use kv_service::call::Forwarded;
use kv_service::codec::{Parts, decode_result, encode_request};
use kv_service::frame::{append_request_frame, read_answer, take_frame};
use kv_service::request::Request;

/// How long the peer may take to accept the connection.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests above this size use a separate connection, so that small ones do not wait behind them.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// The maximum number and total size of the requests queued for one connection. An empty queue
/// accepts one request of any size.
const QUEUED_REQUESTS_MAX: usize = 4096;
const QUEUED_BYTES_MAX: usize = 128 << 20;

/// The requests that are forwarded on one connection.
pub(in crate::cluster::transport) struct ForwardQueue {
    path: &'static str,
    link: PeerLink,
    /// How long this connection is allowed to stay silent after the Raft streams to the peer were
    /// reopened because they were stuck. If no data arrives in that time, this connection counts as
    /// stuck too, and is closed.
    silence_timeout: Duration,
    queue: Arc<SendQueue<QueuedRequest>>,
    /// The callers that wait for an answer, by the id of their request.
    callers: Mutex<BTreeMap<u64, Caller>>,
    last_id: AtomicU64,
}

struct QueuedRequest {
    id: u64,
    encoded: Parts,
    deadline: Instant,
    hops: u8,
}

/// A caller of [`forward`] that waits for the answer to its request.
struct Caller {
    answer: oneshot::Sender<Forwarded>,
    /// Whether bytes of the request might have left this node.
    is_sent: bool,
}

/// Forwards a request to this peer, which is asked to answer by `deadline`. Waits for the answer
/// until `give_up` resolves.
pub(in crate::cluster::transport) async fn forward(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    request: &Request,
    deadline: Instant,
    give_up: impl Future<Output = ()>,
    hops: u8,
) -> Forwarded {
    let encoded = encode_request(request);
    let bytes = encoded.len();
    let (requests, task) = if bytes <= SMALL_BYTES_MAX {
        (&peer.small_requests, PeerTask::SmallRequests)
    } else {
        (&peer.large_requests, PeerTask::LargeRequests)
    };
    let id = requests.last_id.fetch_add(1, Ordering::Relaxed) + 1;
    let (answer, answered) = oneshot::channel();
    lock(&requests.callers).insert(id, Caller { answer, is_sent: false });
    let caller = RemoveCallerOnDrop { requests, id };
    let queued = QueuedRequest { id, encoded, deadline, hops };
    if requests.queue.push(queued, bytes).is_err() {
        return Forwarded::NothingSent;
    }
    shared.ensure_task_started(peer, task);
    tokio::select! {
        biased;
        // An error is not expected: the sender in `callers` is dropped only after it has sent an
        // answer, or when this function stops waiting.
        forwarded = answered => forwarded.unwrap_or(Forwarded::Broken),
        () = give_up => caller.give_up(),
    }
}

/// Removes the entry from `callers` when `forward` returns or is cancelled. A request that is still
/// queued is then never sent.
struct RemoveCallerOnDrop<'a> {
    requests: &'a ForwardQueue,
    id: u64,
}

impl RemoveCallerOnDrop<'_> {
    /// Stops waiting. Returns `NothingSent` if the request is still queued, otherwise `Broken`.
    fn give_up(self) -> Forwarded {
        match lock(&self.requests.callers).remove(&self.id) {
            Some(Caller { is_sent: false, .. }) => Forwarded::NothingSent,
            _ => Forwarded::Broken,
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
    pub(in crate::cluster::transport) fn new(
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

    /// Accepts no more requests.
    pub(in crate::cluster::transport) fn close(&self) {
        self.queue.close();
    }

    /// Encodes requests as they are sent.
    fn encoder(self: &Arc<Self>) -> Encode<QueuedRequest> {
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
    fn take_answers(&self, buffer: &mut BytesMut) -> Result<(), String> {
        while let Some(frame) = take_frame(buffer)? {
            let (id, result) = read_answer(frame)?;
            let result = decode_result(&result).map_err(|fault| fault.to_string())?;
            if let Some(caller) = lock(&self.callers).remove(&id) {
                // Fails only if the caller has just been cancelled.
                let _ = caller.answer.send(Forwarded::Answered(result));
            }
        }
        Ok(())
    }

    /// Answers all callers after the connection has failed. Requests that are still queued are
    /// dropped, so that they are not sent later.
    fn fail_all(&self) {
        drop(self.queue.take_all());
        let callers = std::mem::take(&mut *lock(&self.callers));
        for Caller { answer, is_sent } in callers.into_values() {
            let _ = answer.send(if is_sent { Forwarded::Broken } else { Forwarded::NothingSent });
        }
    }
}

/// Opens a connection whenever there are requests to send, until the queue is closed or the node
/// stops.
pub(in crate::cluster::transport) async fn run(
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    requests: Arc<ForwardQueue>,
) {
    requests.queue.set_readable(false);
    let mut stopping = shared.stopping.subscribe();
    while requests.queue.wait_for_item().await {
        let is_stopping = tokio::select! {
            () = use_connection(&shared, &peer, &requests) => false,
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
async fn use_connection(shared: &Arc<Shared>, peer: &Arc<Peer>, requests: &Arc<ForwardQueue>) {
    let OpenConnection { address, mut sender, mut connection } = match open_to(shared, peer).await {
        Ok(opened) => opened,
        Err(error) => return peer.record_error(error),
    };
    let mut reconnects = peer.reconnects.subscribe();

    let body = QueueBody::new(requests.queue.clone(), requests.encoder());
    let request = HttpRequest::post(requests.path)
        .header(HOST, &address)
        .header(CONTENT_TYPE, FRAMES)
        .body(endless_body(body));
    let Ok(mut request) = request else {
        return peer.record_failure("its address is not valid in an HTTP header");
    };
    insert_peer_headers(shared.link_to(peer.id), request.headers_mut());

    let accepted = timeout(ACCEPT_TIMEOUT, drive(&mut connection, sender.send_request(request)));
    let response = match accepted.await {
        Ok(Ok(Ok(response))) => response,
        Ok(Ok(Err(error))) => return peer.record_failure(&error.to_string()),
        Ok(Err(error)) => return peer.record_failure(&error),
        Err(_) => return peer.record_failure("no answer in time"),
    };
    let status = response.status();
    let mut body = response.into_body();
    if status != StatusCode::OK {
        let detail = timeout(ACCEPT_TIMEOUT, drive(&mut connection, read_refusal(body))).await;
        let detail = detail.ok().and_then(Result::ok).unwrap_or_default();
        return peer.record_error(PeerError::from_response(status, detail));
    }
    peer.reachability.record_success();
    requests.queue.set_readable(true);

    let mut buffer = BytesMut::new();
    // A deadline, set when the Raft streams are reopened because the peer stopped answering. If no
    // data arrives before it, we assume that this connection is stuck too.
    let mut give_up_at: Option<Instant> = None;
    loop {
        let silent_for_too_long = async {
            match give_up_at {
                Some(at) => sleep_until(at.into()).await,
                None => std::future::pending().await,
            }
        };
        let frame = tokio::select! {
            frame = drive(&mut connection, body.frame()) => frame,
            _ = reconnects.changed() => {
                give_up_at = Some(Instant::now() + requests.silence_timeout);
                continue;
            }
            () = silent_for_too_long => return,
        };
        give_up_at = None;
        let Ok(Some(Ok(frame))) = frame else { break };
        let Ok(data) = frame.into_data() else { continue };
        buffer.extend_from_slice(&data);
        if let Err(fault) = requests.take_answers(&mut buffer) {
            warn_malformed(peer.id, "answer to a forwarded request", &fault);
            break;
        }
    }
    peer.errors.fetch_add(1, Ordering::Relaxed);
    shared.handle_broken_connection(peer);
}

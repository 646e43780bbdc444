//! The requests that peers forward to this node. Each peer sends them in the body of an HTTP
//! request that never ends, and the answers go out in the response, in any order.
//!
//! A request that has arrived completely is served, even if malformed data follows or the
//! connection fails. Its answer may be lost; the peer then reports an unknown outcome.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::StreamExt;
use log::debug;
use raft_core::types::NodeId;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use warp::reply::{Reply, Response};

use crate::cluster::transport::endpoints::{BodyChunks, with_content_type};
use crate::cluster::transport::headers::FRAMES;
use crate::cluster::transport::queue::{QueueBody, SendQueue};
use crate::cluster::transport::shared::{Shared, lock, warn_malformed};
use kv_service::codec::{Parts, decode_request, encode_result};
use kv_service::frame::{append_answer_frame, read_request, take_frame};
use kv_service::request::{Failure, Outcome, Reason};

/// How many requests of one connection may be in progress at a time. Further requests are answered
/// with "busy".
const IN_PROGRESS_MAX: usize = 4096;
/// How many forwarding connections one peer may have open.
const CONNECTIONS_MAX: usize = 4;
/// How long a peer may pause in the middle of a request.
const MID_REQUEST_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The maximum total size of the answers queued for one connection.
const QUEUED_ANSWER_BYTES_MAX: usize = 64 << 20;

/// Encoded answers that were not sent yet, with the ids of their requests.
type AnswerQueue = SendQueue<(u64, Parts)>;

impl Shared {
    /// Accepts a connection on which `sender` forwards requests. `is_large` says whether this is
    /// the connection for large requests.
    pub(in crate::cluster::transport) fn accept_forwarded(
        self: &Arc<Self>,
        sender: NodeId,
        is_large: bool,
        body: BodyChunks,
    ) -> Response {
        let answers: Arc<AnswerQueue> =
            Arc::new(SendQueue::new(IN_PROGRESS_MAX * 2, QUEUED_ANSWER_BYTES_MAX));
        let response_body = QueueBody::new(
            answers.clone(),
            Box::new(|(id, result): (u64, Parts), chunk| append_answer_frame(chunk, id, &result)),
        );
        let reading = self.clone().read_forwarded(sender, answers, body);
        // Large values are received on the `bulk` runtime, where they delay neither heartbeats nor
        // fast requests of clients.
        let reading =
            if is_large { self.threads.bulk.spawn(reading) } else { tokio::spawn(reading) };
        // A peer uses one connection for small and one for large requests. Any further connections
        // are left over from failures that this node has not noticed, so the oldest can be closed.
        let peer = self.peer(sender);
        let mut streams = lock(&peer.forwarded_request_readers);
        streams.retain(|stream| !stream.is_finished());
        streams.push_back(reading.abort_handle());
        if CONNECTIONS_MAX < streams.len() {
            streams.pop_front().into_iter().for_each(|oldest| oldest.abort());
        }
        with_content_type(FRAMES, warp::reply::stream(response_body).into_response())
    }

    async fn read_forwarded(
        self: Arc<Self>,
        sender: NodeId,
        answers: Arc<AnswerQueue>,
        mut body: BodyChunks,
    ) {
        let _close = CloseOnDrop(answers.clone());
        let in_progress = Arc::new(Semaphore::new(IN_PROGRESS_MAX));
        let mut stopping = self.stopping.subscribe();
        let mut buffer = BytesMut::new();
        let closed_by_peer = 'reading: loop {
            let is_within_request = !buffer.is_empty();
            let chunk = tokio::select! {
                chunk = body.next() => chunk,
                () = sleep(MID_REQUEST_PAUSE_MAX), if is_within_request => break false,
                _ = stopping.wait_for(|stop| *stop) => break false,
            };
            match chunk {
                Some(Ok(chunk)) => buffer.extend_from_slice(&chunk),
                Some(Err(_)) | None => break true,
            }
            loop {
                match self.start_next_request(sender, &mut buffer, &answers, &in_progress) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(fault) => {
                        warn_malformed(sender, "forwarded request", &fault);
                        break 'reading false;
                    }
                }
            }
        };
        if closed_by_peer {
            debug!("the connection with forwarded requests from {sender} ended");
            self.handle_broken_connection(&self.peer(sender));
        }
        // Wait for the requests in progress before `_close` ends the response: their answers may
        // still reach the sender.
        let _all_permits = in_progress.acquire_many(IN_PROGRESS_MAX as u32).await;
    }

    /// Takes one request out of the buffer and starts to work on it. Returns `false` if the buffer
    /// contains no complete request.
    fn start_next_request(
        &self,
        sender: NodeId,
        buffer: &mut BytesMut,
        answers: &Arc<AnswerQueue>,
        in_progress: &Arc<Semaphore>,
    ) -> Result<bool, String> {
        let Some(frame) = take_frame(buffer)? else {
            return Ok(false);
        };
        let forwarded = read_request(frame)?;
        let link = self.link_to(sender).reversed();
        if forwarded.link != link {
            return Err(format!("a frame has the link {}, expected {link}", forwarded.link));
        }
        let request = decode_request(&forwarded.request).map_err(|fault| fault.to_string())?;
        let id = forwarded.id;
        let permit = in_progress.clone().try_acquire_owned();
        let (Ok(permit), Some(service)) = (permit, self.service.get()) else {
            let outcome = request.is_write().then_some(Outcome::NotApplied);
            let busy = Err(Failure { reason: Reason::Busy, outcome });
            queue_answer(answers, id, encode_result(&busy));
            return Ok(true);
        };
        let call = service.call(request, forwarded.time_left, forwarded.hops);
        let answers = answers.clone();
        tokio::spawn(async move {
            let result = call.await;
            queue_answer(&answers, id, encode_result(&result));
            drop(permit);
        });
        Ok(true)
    }
}

/// Ends the response when the reading task ends: after the last answer, or on cancellation.
struct CloseOnDrop(Arc<AnswerQueue>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Queues an answer. If there is no room for it, the response is ended: the peer then reports the
/// outcome of its requests as unknown, instead of waiting for an answer that never comes.
fn queue_answer(answers: &AnswerQueue, id: u64, result: Parts) {
    let bytes = result.len();
    if answers.push((id, result), bytes).is_err() {
        answers.close();
    }
}

//! Serves the requests that peers forward to this node. Each peer sends them in the endless body of
//! one HTTP request. This node sends the answers in the body of the HTTP response, in any order.
//!
//! A request that has arrived completely is served, even if malformed data follows or the
//! connection fails. If the answer is lost, the peer tells its client that the outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::StreamExt;
use kv_api::failure::{Failure, Outcome, Reason};
use kv_service::codec::{EncodedMessage, decode_request, encode_result};
use kv_service::frame::{append_answer_frame, read_request, take_frame};
use log::debug;
use raft_core::types::NodeId;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use warp::reply::{Reply, Response};

use super::CONNECTIONS_MAX;
use crate::spawn;
use crate::transport::endpoints::{BodyChunks, with_content_type};
use crate::transport::headers::FRAMES_CONTENT_TYPE;
use crate::transport::queue::{QueueBody, SendQueue};
use crate::transport::shared::{Shared, lock, warn_malformed};

/// How many requests of one connection may be in progress at a time. Further requests are answered
/// with "busy".
const REQUESTS_IN_PROGRESS_MAX: usize = 4096;
/// How long a peer may pause in the middle of a request.
const MID_REQUEST_PAUSE_MAX: Duration = Duration::from_secs(10);
/// The maximum total size of the answers queued for one connection.
const QUEUED_ANSWER_BYTES_MAX: usize = 64 << 20;

/// Encoded answers that were not sent yet, with the ids of their requests.
type AnswerQueue = SendQueue<(u64, EncodedMessage)>;

impl Shared {
    /// Accepts a connection on which `sender` forwards requests. `is_large` says whether this is
    /// the connection for large requests.
    pub(in crate::transport) fn accept_forwarded(
        self: &Arc<Self>,
        sender: NodeId,
        is_large: bool,
        body: BodyChunks,
    ) -> Response {
        let answers: Arc<AnswerQueue> =
            Arc::new(SendQueue::new(REQUESTS_IN_PROGRESS_MAX * 2, QUEUED_ANSWER_BYTES_MAX));
        let response_body = QueueBody::new(
            answers.clone(),
            Box::new(|(id, result): (u64, EncodedMessage), chunk| {
                append_answer_frame(chunk, id, &result)
            }),
        );
        let read_requests = self.clone().serve_forwarded_requests(sender, answers, body);
        // Large values are received on the `bulk` runtime (the threads for slow work), where they
        // delay neither heartbeats nor fast requests of clients.
        let reader_task = if is_large {
            spawn::task_on(&self.threads.bulk, read_requests)
        } else {
            spawn::task(read_requests)
        };
        // Limit the connections by closing the oldest, which the peer has replaced. Each size has a
        // limit of its own, so that the trouble of one does not close the connection of the other.
        let peer = self.peer(sender);
        let mut readers = lock(&peer.forwarded_request_readers[usize::from(is_large)]);
        readers.retain(|reader| !reader.is_finished());
        readers.push_back(reader_task.abort_handle());
        if CONNECTIONS_MAX < readers.len() {
            readers.pop_front().into_iter().for_each(|oldest| oldest.abort());
        }
        with_content_type(FRAMES_CONTENT_TYPE, warp::reply::stream(response_body).into_response())
    }

    async fn serve_forwarded_requests(
        self: Arc<Self>,
        sender: NodeId,
        answers: Arc<AnswerQueue>,
        mut body: BodyChunks,
    ) {
        let _close_guard = CloseOnDrop(answers.clone());
        let request_permits = Arc::new(Semaphore::new(REQUESTS_IN_PROGRESS_MAX));
        let mut closing = std::pin::pin!(self.closing());
        let mut buffer = BytesMut::new();
        let is_closed_by_peer = 'reading: loop {
            let has_partial_request = !buffer.is_empty();
            let chunk = tokio::select! {
                biased;
                () = &mut closing => break false,
                chunk = body.next() => chunk,
                () = sleep(MID_REQUEST_PAUSE_MAX), if has_partial_request => break false,
            };
            match chunk {
                Some(Ok(chunk)) => buffer.extend_from_slice(&chunk),
                Some(Err(_)) | None => break true,
            }
            loop {
                match self.start_next_request(sender, &mut buffer, &answers, &request_permits) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        warn_malformed(sender, "forwarded request", &error);
                        break 'reading false;
                    }
                }
            }
        };
        if is_closed_by_peer {
            debug!("the connection with forwarded requests from {sender} ended");
            self.handle_broken_connection(&self.peer(sender));
        }
        // The answers to the requests in progress may still reach the sender, so wait for them
        // before `_close_guard` ends the response. Each request holds a permit until it is done.
        let _all_permits = request_permits.acquire_many(REQUESTS_IN_PROGRESS_MAX as u32).await;
    }

    /// Takes one request out of the buffer and starts to work on it. Returns `false` if the buffer
    /// contains no complete request.
    fn start_next_request(
        &self,
        sender: NodeId,
        buffer: &mut BytesMut,
        answers: &Arc<AnswerQueue>,
        request_permits: &Arc<Semaphore>,
    ) -> Result<bool, String> {
        let Some(frame) = take_frame(buffer)? else {
            return Ok(false);
        };
        let forwarded = read_request(frame)?;
        let expected_link = self.link_to(sender).reversed();
        if forwarded.link != expected_link {
            return Err(format!(
                "a frame has the link {}, expected {expected_link}",
                forwarded.link
            ));
        }
        let envelope = decode_request(&forwarded.request).map_err(|error| error.to_string())?;
        let id = forwarded.id;
        let permit = request_permits.clone().try_acquire_owned();
        let (Ok(permit), Some(service)) = (permit, self.service.get()) else {
            let outcome = envelope.request.is_write().then_some(Outcome::NotApplied);
            let busy = Err(Failure { reason: Reason::Busy, outcome });
            queue_answer(answers, id, encode_result(&busy));
            return Ok(true);
        };
        let call = service.call(envelope, forwarded.time_left, forwarded.hops);
        let answers = answers.clone();
        spawn::task(async move {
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

/// Queues an answer. If the queue is full, ends the HTTP response instead. The peer then reports
/// the outcome of its requests as unknown, and does not wait for an answer that never comes.
fn queue_answer(answers: &AnswerQueue, id: u64, result: EncodedMessage) {
    let bytes = result.len();
    if answers.push((id, result), bytes).is_err() {
        answers.close();
    }
}

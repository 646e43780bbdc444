//! Serves a connection that uses HTTP/2. Each stream is one call, and the connection's task polls
//! all of them. gRPC does not go through warp, whose responses cannot end with trailers.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use h2::server::{Builder, Connection, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use tokio::time::timeout;
use warp::http::Request;
use warp::http::header::CONTENT_TYPE;

use super::departure::Departure;
use super::origin::add_host_header;
use super::timeouts::{DISCARD_TIMEOUT, ExpiredTimeout, PhaseTimer, TimedStream, timeout_ticker};
use super::tls::Caller;
use crate::config::HttpLimits;
use kv_client::grpc::GRPC_CONTENT_TYPE;
use kv_client::internal::Coalesced;

/// How many streams a client may have open. The client's gRPC library queues further calls.
const STREAMS_MAX: u32 = 1024;
/// How many calls may be in progress. This is more than `STREAMS_MAX`, because a call continues for
/// a while after its stream was reset.
const CALLS_MAX: usize = 2 * STREAMS_MAX as usize;
/// h2 closes a connection after this many protocol errors in its whole life, or this many cancelled calls in one
/// read. Both take memory. docs/decisions/grpc-on-h2.md says how an ordinary client causes them.
const RESETS_MAX: usize = 8 * STREAMS_MAX as usize;
/// How long frames may still arrive for a stream that this server has reset. Later ones are protocol errors.
const LATE_FRAMES_TIMEOUT: Duration = Duration::from_secs(30);
/// The flow-control windows: how many unread bytes a client may have sent, per stream and per
/// connection. Smaller windows make uploads over long distances slower.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 20;
/// The memory limit for small frames that have arrived but have not been read yet. Each renewal of
/// a lease is such a frame, and this limit lets a client renew 16,000 leases at once.
const SMALL_FRAMES_BYTES_MAX: usize = 4 << 20;
/// How many unsent bytes are buffered per stream before the sending task has to wait.
const UNSENT_BYTES_MAX: usize = 64 << 10;
/// The maximum number of responses that are collected before they are written to the socket.
/// Writing early lets the client process these responses while the server produces the next ones.
/// With a larger value, the client would sit idle for longer. A smaller value costs more system
/// calls.
const RESPONSES_PER_WRITE: usize = 8;

/// Answers the streams of one connection.
pub type StreamHandler =
    Box<dyn Fn(Request<RecvStream>, SendResponse<Bytes>) -> BoxFuture<'static, ()> + Send>;

/// Makes the handler for a new connection.
pub type StreamHandlerFactory = Arc<dyn Fn(Caller) -> StreamHandler + Send + Sync>;

/// Serves the connection until it is closed. A returned error is only meant to be logged.
pub(super) async fn serve(
    stream: TimedStream,
    timer: &PhaseTimer,
    limits: &HttpLimits,
    handler: StreamHandler,
    departure: &Departure,
) -> Result<(), Box<dyn std::error::Error>> {
    let first_authority = stream.first_authority();
    let handshake = Builder::new()
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_local_error_reset_streams(Some(RESETS_MAX))
        .max_concurrent_reset_streams(STREAMS_MAX as usize)
        .reset_stream_duration(LATE_FRAMES_TIMEOUT)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(SMALL_FRAMES_BYTES_MAX)
        .max_header_list_size(u32::try_from(limits.header_bytes_max).unwrap_or(u32::MAX))
        .max_send_buffer_size(UNSENT_BYTES_MAX)
        .handshake(Coalesced::new(stream));
    let connection = timeout(limits.header_timeout, handshake).await??;
    let mut calls = ConnectionCalls {
        connection,
        handler,
        running_calls: FuturesUnordered::new(),
        first_authority,
        has_call_ended: false,
        uploads: Arc::default(),
    };
    let (mut timeout_check, mut last_call_at) = (timeout_ticker(limits), Instant::now());
    let mut due = pin!(departure.due().fuse());
    loop {
        tokio::select! {
            biased;
            () = &mut due => {
                // The client acknowledges the last responses, which must not reset the connection.
                timer.mark_body_possibly_unread();
                calls.connection.graceful_shutdown();
            }
            _ = timeout_check.tick() => {
                if std::mem::take(&mut calls.has_call_ended) || !calls.running_calls.is_empty() {
                    last_call_at = Instant::now();
                }
                let idle_time = last_call_at.elapsed();
                if timer.check_timeouts(limits) == Some(ExpiredTimeout::Write) {
                    return Err("closed because the client stopped reading".into());
                } else if limits.idle_timeout + limits.header_timeout < idle_time {
                    // The next branch began a graceful shutdown after `idle_timeout`. The client
                    // has had `header_timeout` since then to close the connection.
                    return Err("closed because it was idle".into());
                } else if limits.idle_timeout < idle_time {
                    calls.connection.graceful_shutdown();
                }
            }
            close_result = poll_fn(|cx| calls.poll(cx)) => return Ok(close_result?),
        }
    }
}

pub fn is_grpc(request: &Request<RecvStream>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    content_type.is_some_and(|it| it.as_bytes().starts_with(GRPC_CONTENT_TYPE.as_bytes()))
}

pub enum SendError {
    Reset,
    TooSlow,
}

/// Sends `unsent` in chunks, as fast as the client's flow-control window allows.
pub async fn send_data(
    body: &mut SendStream<Bytes>,
    mut unsent: Bytes,
    pause_timeout: Duration,
) -> Result<(), SendError> {
    while !unsent.is_empty() {
        body.reserve_capacity(unsent.len());
        while body.capacity() == 0 {
            let capacity = timeout(pause_timeout, poll_fn(|cx| body.poll_capacity(cx))).await;
            capacity
                .map_err(|_| SendError::TooSlow)?
                .and_then(Result::ok)
                .ok_or(SendError::Reset)?;
        }
        let chunk = unsent.split_to(body.capacity().min(unsent.len()));
        body.send_data(chunk, false).map_err(|_| SendError::Reset)?;
    }
    Ok(())
}

/// Returns the next bytes of a request, and lets the client send as many more.
pub fn poll_data(
    body: &mut RecvStream,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, h2::Error>>> {
    body.poll_data(cx).map_ok(|data| {
        let _ = body.flow_control().release_capacity(data.len());
        data
    })
}

/// Reads a request to its end, after it was answered. Dropping it earlier resets the stream. Some clients then lose
/// the response, and h2 counts the frames that are on their way against the connection.
pub async fn discard_rest<T>(
    mut poll_next: impl FnMut(&mut Context<'_>) -> Poll<Option<Result<T, h2::Error>>>,
) {
    let discard = async { while let Some(Ok(_)) = poll_fn(&mut poll_next).await {} };
    let _ = timeout(DISCARD_TIMEOUT, discard).await;
}

/// A connection, and the calls that are in progress on it.
struct ConnectionCalls {
    first_authority: Arc<OnceLock<Vec<u8>>>,
    connection: Connection<Coalesced<TimedStream>, Bytes>,
    handler: StreamHandler,
    running_calls: FuturesUnordered<BoxFuture<'static, ()>>,
    /// Whether a call has ended since the last check for an idle connection.
    has_call_ended: bool,
    /// Each request with a body holds a clone, unless it is gRPC.
    uploads: Arc<()>,
}

impl ConnectionCalls {
    /// Alternates between the socket and the calls, until the connection is closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        loop {
            // Besides accepting calls, this reads and writes the frames of all streams.
            while let Poll::Ready(accepted) = self.connection.poll_accept(cx) {
                let Some((mut request, mut responder)) = accepted.transpose()? else {
                    return Poll::Ready(Ok(()));
                };
                // After a stall, the calls that the client has given up must not crowd out its new ones.
                if responder.poll_reset(&mut Context::from_waker(Waker::noop())).is_ready() {
                    continue;
                }
                add_host_header(&mut request, self.first_authority.get());
                if CALLS_MAX <= self.running_calls.len() {
                    responder.send_reset(Reason::REFUSED_STREAM);
                } else if is_grpc(&request) || request.body().is_end_stream() {
                    self.running_calls.push((self.handler)(request, responder));
                } else {
                    // An upload that waits for memory leaves its window full, and must not stop others.
                    let window_bytes =
                        STREAM_WINDOW_BYTES * Arc::strong_count(&self.uploads) as u32;
                    self.connection.set_target_window_size(CONNECTION_WINDOW_BYTES + window_bytes);
                    let (call, upload) =
                        ((self.handler)(request, responder), Arc::clone(&self.uploads));
                    self.running_calls.push(call.map(move |()| drop(upload)).boxed());
                }
            }
            for _ in 0..RESPONSES_PER_WRITE {
                // Returning `Pending` leaves no response unsent: if a call has queued frames, h2
                // has already scheduled this task again, and the next poll writes them.
                let Poll::Ready(Some(())) = self.running_calls.poll_next_unpin(cx) else {
                    return Poll::Pending;
                };
                self.has_call_ended = true;
            }
        }
    }
}

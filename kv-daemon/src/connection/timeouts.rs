//! Timeouts of a connection. [`PhaseTimer`] records what the connection is doing and since when.
//! [`TimedStream`] wraps the socket and updates the timer. When [`PhaseTimer::check_timeouts`]
//! reports a timeout, the task that serves the connection closes it.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use kv_client::internal::stream::Stream;
use kv_proto::authority::AuthorityHeaderRewriter;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Interval, interval};

use crate::config::HttpLimits;

// The phases of a connection:

/// No request is in progress.
const IDLE: u8 = 0;
/// The headers of a request have started to arrive.
const READING_HEADERS: u8 = 1;
/// A request is being served. This phase has no timeout: reading the body and writing the response
/// have their own timeouts.
const BUSY: u8 = 2;
/// The connection is closing. Data that the client still sends is read and discarded.
const DISCARDING: u8 = 3;
/// A response is streaming until the client closes the connection. This phase has no timeout.
const ENDLESS_RESPONSE: u8 = 4;

/// The first bytes of the HTTP/2 connection preface. No HTTP/1.1 method starts with them.
const HTTP2_PREFIX: &[u8] = b"PRI";

/// How long, and for how many bytes, a closing connection discards data. A response such as 413 can
/// be sent before the whole request has arrived. Closing the socket while there is unread data
/// would reset the connection, and the client could lose that response.
pub const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
const DISCARD_BYTES_MAX: usize = 4 << 20;

/// The value of a timestamp that is not set.
const UNSET: u64 = u64::MAX;

/// What a connection is doing, and since when. Shared by the connection's socket, request handler
/// and task.
#[derive(Debug)]
pub struct PhaseTimer {
    origin: Instant,
    phase: AtomicU8,
    /// The start of the current phase, in milliseconds after `origin`. A phase change stores only
    /// `UNSET` here, to avoid reading the clock for each request. The next call of `check_timeouts`
    /// replaces `UNSET` with the current time.
    phase_since_ms: AtomicU64,
    /// The time at which writing to the client became blocked, in milliseconds after `origin`.
    /// [`UNSET`] while writing is not blocked.
    write_blocked_since_ms: AtomicU64,
    /// Whether the last request may have been answered before its whole body was read.
    body_may_be_unread: AtomicBool,
}

/// Which timeout has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiredTimeout {
    Idle,
    /// The headers of a request were not complete in time.
    Headers,
    /// The client did not read its response.
    Write,
    /// The client kept sending after the last response.
    Discarding,
}

impl PhaseTimer {
    pub fn new() -> Arc<PhaseTimer> {
        Arc::new(PhaseTimer {
            origin: Instant::now(),
            phase: AtomicU8::new(IDLE),
            phase_since_ms: AtomicU64::new(0),
            write_blocked_since_ms: AtomicU64::new(UNSET),
            body_may_be_unread: AtomicBool::new(false),
        })
    }

    /// Called when the headers of a request are complete. These headers follow the body of the
    /// previous request, so that earlier body has been read in full.
    pub fn begin_request(&self) {
        self.body_may_be_unread.store(false, Ordering::Relaxed);
        self.phase.store(BUSY, Ordering::Relaxed);
    }

    /// Called when a request may have been answered before its whole body was read.
    pub fn mark_body_possibly_unread(&self) {
        self.body_may_be_unread.store(true, Ordering::Relaxed);
    }

    /// Called at the start of a response that streams until the client closes the connection.
    pub fn begin_endless_response(&self) {
        self.phase.store(ENDLESS_RESPONSE, Ordering::Relaxed);
    }

    /// Called when hyper has taken the whole response, or has dropped it. Bytes that the socket has
    /// not accepted yet are subject to `write_timeout`.
    pub fn end_response(&self) {
        self.phase_since_ms.store(UNSET, Ordering::Relaxed);
        self.phase.store(IDLE, Ordering::Relaxed);
    }

    pub async fn wait_for_timeout(&self, limits: &HttpLimits) -> ExpiredTimeout {
        let mut ticker = timeout_ticker(limits);
        loop {
            ticker.tick().await;
            if let Some(expired_timeout) = self.check_timeouts(limits) {
                return expired_timeout;
            }
        }
    }

    pub fn check_timeouts(&self, limits: &HttpLimits) -> Option<ExpiredTimeout> {
        let has_expired = |since_ms: u64, limit: Duration| {
            since_ms != UNSET
                && limit < Duration::from_millis(self.now_ms().saturating_sub(since_ms))
        };
        // `UNSET` is the largest value, so `fetch_min` replaces it and keeps any real start time.
        let phase_since_ms = self.phase_since_ms.fetch_min(self.now_ms(), Ordering::Relaxed);
        if has_expired(self.write_blocked_since_ms.load(Ordering::Relaxed), limits.write_timeout) {
            return Some(ExpiredTimeout::Write);
        }
        match self.phase.load(Ordering::Relaxed) {
            IDLE if has_expired(phase_since_ms, limits.idle_timeout) => Some(ExpiredTimeout::Idle),
            READING_HEADERS if has_expired(phase_since_ms, limits.header_timeout) => {
                Some(ExpiredTimeout::Headers)
            }
            DISCARDING if has_expired(phase_since_ms, DISCARD_TIMEOUT) => {
                Some(ExpiredTimeout::Discarding)
            }
            _ => None,
        }
    }

    /// The current time, in milliseconds after `origin`.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(UNSET - 1)
    }

    fn record_read(&self) {
        if self.phase.load(Ordering::Relaxed) == IDLE {
            self.phase_since_ms.store(UNSET, Ordering::Relaxed);
            self.phase.store(READING_HEADERS, Ordering::Relaxed);
        }
    }

    fn record_write<T>(&self, result: &Poll<T>) {
        match (result.is_pending(), self.write_blocked_since_ms.load(Ordering::Relaxed)) {
            (true, UNSET) => self.write_blocked_since_ms.store(self.now_ms(), Ordering::Relaxed),
            (true, _) | (false, UNSET) => {}
            (false, _) => {
                self.write_blocked_since_ms.store(UNSET, Ordering::Relaxed);
                // A client that is still reading a large response is not idle.
                self.phase_since_ms.store(UNSET, Ordering::Relaxed);
            }
        }
    }
}

/// Ticks whenever the timeouts are to be checked. A timeout may fire up to two intervals late: one
/// check records the start of the phase, and a later check notices the expiry.
pub fn timeout_ticker(limits: &HttpLimits) -> Interval {
    let shortest = limits.header_timeout.min(limits.idle_timeout).min(limits.write_timeout);
    interval((shortest / 4).max(Duration::from_millis(10)))
}

/// A socket that updates the timer of its connection.
#[derive(Debug)]
pub struct TimedStream {
    stream: Stream,
    timer: Arc<PhaseTimer>,
    /// The bytes that `is_http2` has consumed. The next read returns them again.
    first_bytes: Vec<u8>,
    /// `Some` if the connection uses HTTP/2. The rewriter overwrites the `:authority` header in the
    /// incoming bytes, because gRPC clients send values that the h2 crate rejects.
    authority_rewriter: Option<AuthorityHeaderRewriter>,
    /// How many bytes were read and discarded while the connection was closing.
    discarded_bytes: usize,
}

impl TimedStream {
    pub fn new(stream: Stream, timer: Arc<PhaseTimer>) -> TimedStream {
        TimedStream {
            stream,
            timer,
            first_bytes: Vec::new(),
            authority_rewriter: None,
            discarded_bytes: 0,
        }
    }

    /// Reads the first bytes of the connection, which show the protocol. Later reads return these
    /// bytes again.
    pub async fn is_http2(&mut self) -> io::Result<bool> {
        let mut first_bytes = vec![0; HTTP2_PREFIX.len()];
        self.read_exact(&mut first_bytes).await?;
        self.authority_rewriter =
            (first_bytes == HTTP2_PREFIX).then(AuthorityHeaderRewriter::default);
        self.first_bytes = first_bytes;
        Ok(self.authority_rewriter.is_some())
    }

    /// Gets the first `:authority` that is overwritten.
    pub fn first_authority(&self) -> Arc<OnceLock<Vec<u8>>> {
        self.authority_rewriter.as_ref().map(|it| it.first_value()).unwrap_or_default()
    }

    /// Leaves `:authority` as it is.
    pub fn keep_authority(&mut self) {
        self.authority_rewriter = None;
    }

    /// Returns the socket, for a connection that was upgraded and does not use HTTP any more.
    pub fn into_inner(self) -> Stream {
        self.stream
    }
}

impl AsyncRead for TimedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buf.filled().len();
        if self.first_bytes.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        } else {
            let length = self.first_bytes.len().min(buf.remaining());
            buf.put_slice(self.first_bytes.drain(..length).as_slice());
        }
        if filled_before < buf.filled().len() {
            self.timer.record_read();
        }
        if let Some(rewriter) = &mut self.authority_rewriter {
            rewriter.rewrite(&mut buf.filled_mut()[filled_before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.timer.record_write(&result);
        result
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.timer.record_write(&result);
        result
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // While hyper waits for more response data, it flushes but does not read. So check here
        // whether the client has disconnected; hyper would notice only at its next write.
        if self.timer.phase.load(Ordering::Relaxed) == ENDLESS_RESPONSE
            && Pin::new(&mut self.stream).poll_read(cx, &mut ReadBuf::new(&mut [0])).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_shutdown(cx))?;
        if !self.timer.body_may_be_unread.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        if self.timer.phase.swap(DISCARDING, Ordering::Relaxed) != DISCARDING {
            self.timer.phase_since_ms.store(self.timer.now_ms(), Ordering::Relaxed);
        }
        let mut scratch = [0; 4096];
        while self.discarded_bytes < DISCARD_BYTES_MAX {
            let mut buf = ReadBuf::new(&mut scratch);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buf))?;
            if buf.filled().is_empty() {
                break;
            }
            self.discarded_bytes += buf.filled().len();
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    fn limits_with_timeout(timeout: Duration) -> HttpLimits {
        HttpLimits {
            header_timeout: timeout,
            idle_timeout: timeout,
            write_timeout: timeout,
            ..HttpLimits::default()
        }
    }

    #[test]
    fn each_phase_has_its_own_limit() {
        let (zero_limits, one_hour_limits) =
            (limits_with_timeout(Duration::ZERO), limits_with_timeout(Duration::from_secs(3600)));
        let mut timer = PhaseTimer::new();
        Arc::get_mut(&mut timer).unwrap().origin -= Duration::from_secs(60);

        assert_eq!(timer.check_timeouts(&zero_limits), Some(ExpiredTimeout::Idle));
        assert_eq!(timer.check_timeouts(&one_hour_limits), None);
        timer.phase.store(READING_HEADERS, Ordering::Relaxed);
        assert_eq!(timer.check_timeouts(&zero_limits), Some(ExpiredTimeout::Headers));
        timer.begin_request();
        assert_eq!(timer.check_timeouts(&zero_limits), None, "the busy phase must have no timeout");
        timer.write_blocked_since_ms.store(0, Ordering::Relaxed);
        assert_eq!(timer.check_timeouts(&zero_limits), Some(ExpiredTimeout::Write));
        timer.record_write(&Poll::Ready(()));
        assert_eq!(timer.check_timeouts(&zero_limits), None);
    }

    #[test]
    fn a_client_that_reads_slowly_is_not_idle() {
        let mut timer = PhaseTimer::new();
        Arc::get_mut(&mut timer).unwrap().origin -= Duration::from_secs(60);
        timer.record_write(&Poll::<()>::Pending);
        timer.record_write(&Poll::Ready(()));
        assert_eq!(timer.check_timeouts(&limits_with_timeout(Duration::from_secs(50))), None);
    }

    #[test]
    fn slow_headers_do_not_extend_their_timeout() {
        let mut timer = PhaseTimer::new();
        Arc::get_mut(&mut timer).unwrap().origin -= Duration::from_secs(60);
        timer.record_read();
        let limits = limits_with_timeout(Duration::from_secs(50));
        assert_eq!(timer.check_timeouts(&limits), None);
        Arc::get_mut(&mut timer).unwrap().origin -= Duration::from_secs(60);
        timer.record_read();
        assert_eq!(timer.check_timeouts(&limits), Some(ExpiredTimeout::Headers));
    }

    /// The start of a request proves that the body of the previous request was read in full.
    #[tokio::test]
    async fn closing_waits_for_the_client_only_if_the_last_body_may_be_unread() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let timer = PhaseTimer::new();
        let mut stream = {
            let accepted = Stream::Plain(listener.accept().await.unwrap().0);
            TimedStream::new(accepted, Arc::clone(&timer))
        };
        timer.begin_request();
        timer.mark_body_possibly_unread();
        timer.begin_request();
        assert!(stream.shutdown().now_or_never().is_some());
        timer.mark_body_possibly_unread();
        assert!(stream.shutdown().now_or_never().is_none());
    }
}

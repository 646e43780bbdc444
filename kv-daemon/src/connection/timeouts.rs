//! Timeouts of a connection. [`PhaseTimer`] records what the connection is doing and since when;
//! [`TimedStream`] is its socket, which updates the timer. [`PhaseTimer::overdue`] reports a
//! timeout, and `accept` then closes the connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Interval, interval};

use crate::config::HttpLimits;
use kv_client::stream::Stream;
use kv_proto::authority::AuthorityHeaderRewriter;

// The phases of a connection:

/// No request is in progress.
const IDLE: u8 = 0;
/// The headers of a request have started to arrive.
const READING_HEADERS: u8 = 1;
/// A request is being served. Its body and its response have limits of their own.
const BUSY: u8 = 2;
/// The connection is closing. Data that the client still sends is read and discarded.
const DISCARDING: u8 = 3;
/// A response is streaming until the client closes the connection.
const ENDLESS: u8 = 4;

/// The first bytes of the HTTP/2 connection preface. No HTTP/1.1 method starts with them.
const HTTP2_PREFIX: &[u8] = b"PRI";

/// How long, and for how many bytes, a closing connection discards data. A response such as 413 can
/// be sent before the whole request has arrived. Closing the socket while there is unread data
/// would reset the connection, and the client could lose that response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
const DISCARD_BYTES_MAX: usize = 4 << 20;

/// The value of a timestamp that is not set.
const UNSET: u64 = u64::MAX;

/// What a connection is doing, and since when. Shared by the connection's socket, request handler
/// and task.
#[derive(Debug)]
pub struct PhaseTimer {
    origin: Instant,
    phase: AtomicU8,
    /// When the phase began, in milliseconds after `origin`. To avoid reading the clock for each
    /// request, a phase change stores `UNSET`, and the next call of `overdue` replaces that with
    /// the current time.
    phase_since_ms: AtomicU64,
    /// When writing to the client became blocked, in milliseconds after `origin`. [`UNSET`] if it
    /// is not blocked.
    write_blocked_since_ms: AtomicU64,
    /// Whether the last request may have been answered before its whole body was read.
    body_may_be_unread: AtomicBool,
}

/// Which timeout has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiredTimeout {
    Idle,
    /// The headers of a request were not complete in time.
    Head,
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

    /// Called when the headers of a request are complete. This also proves that the previous
    /// request's body was read in full.
    pub fn begin_request(&self) {
        self.body_may_be_unread.store(false, Ordering::Relaxed);
        self.phase.store(BUSY, Ordering::Relaxed);
    }

    /// Called when a request may have been answered before its whole body was read.
    pub fn expect_unread_body(&self) {
        self.body_may_be_unread.store(true, Ordering::Relaxed);
    }

    /// Called at the start of a response that streams until the client closes the connection.
    pub fn begin_endless_response(&self) {
        self.phase.store(ENDLESS, Ordering::Relaxed);
    }

    /// Called when hyper has taken the whole response, or has dropped it. Bytes that the socket has
    /// not accepted yet are subject to `write_timeout`.
    pub fn end_response(&self) {
        self.phase_since_ms.store(UNSET, Ordering::Relaxed);
        self.phase.store(IDLE, Ordering::Relaxed);
    }

    pub async fn wait_until_overdue(&self, limits: &HttpLimits) -> ExpiredTimeout {
        let mut check = check_interval(limits);
        loop {
            check.tick().await;
            if let Some(what) = self.overdue(limits) {
                return what;
            }
        }
    }

    pub fn overdue(&self, limits: &HttpLimits) -> Option<ExpiredTimeout> {
        let has_expired = |since: u64, limit: Duration| {
            since != UNSET && limit < Duration::from_millis(self.now_ms().saturating_sub(since))
        };
        let since = self.phase_since_ms.fetch_min(self.now_ms(), Ordering::Relaxed);
        if has_expired(self.write_blocked_since_ms.load(Ordering::Relaxed), limits.write_timeout) {
            return Some(ExpiredTimeout::Write);
        }
        match self.phase.load(Ordering::Relaxed) {
            IDLE if has_expired(since, limits.idle_timeout) => Some(ExpiredTimeout::Idle),
            READING_HEADERS if has_expired(since, limits.head_timeout) => {
                Some(ExpiredTimeout::Head)
            }
            DISCARDING if has_expired(since, DISCARD_TIMEOUT) => Some(ExpiredTimeout::Discarding),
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

/// The interval at which timeouts are checked. A timeout may fire up to two intervals late.
pub fn check_interval(limits: &HttpLimits) -> Interval {
    let shortest = limits.head_timeout.min(limits.idle_timeout).min(limits.write_timeout);
    interval((shortest / 4).max(Duration::from_millis(10)))
}

/// A socket that updates the timer of its connection.
#[derive(Debug)]
pub struct TimedStream {
    stream: Stream,
    timer: Arc<PhaseTimer>,
    /// The bytes that `is_http2` has consumed. The next read returns them again.
    first_bytes: Vec<u8>,
    /// `Some` if the connection uses HTTP/2. It overwrites the `:authority` header in the incoming
    /// bytes, because gRPC clients send values that the h2 crate rejects.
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

    /// Waits for the first bytes, which show the protocol. Later reads return these bytes again.
    pub async fn is_http2(&mut self) -> io::Result<bool> {
        let mut first_bytes = vec![0; HTTP2_PREFIX.len()];
        self.read_exact(&mut first_bytes).await?;
        self.authority_rewriter =
            (first_bytes == HTTP2_PREFIX).then(AuthorityHeaderRewriter::default);
        self.first_bytes = first_bytes;
        Ok(self.authority_rewriter.is_some())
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
        let before = buf.filled().len();
        if self.first_bytes.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        } else {
            let length = self.first_bytes.len().min(buf.remaining());
            buf.put_slice(self.first_bytes.drain(..length).as_slice());
        }
        if before < buf.filled().len() {
            self.timer.record_read();
        }
        if let Some(rewriter) = &mut self.authority_rewriter {
            rewriter.rewrite(&mut buf.filled_mut()[before..]);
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
        if self.timer.phase.load(Ordering::Relaxed) == ENDLESS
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

    fn limits_of(timeout: Duration) -> HttpLimits {
        HttpLimits {
            head_timeout: timeout,
            idle_timeout: timeout,
            write_timeout: timeout,
            ..HttpLimits::default()
        }
    }

    #[test]
    fn each_phase_has_its_own_limit() {
        let (zero, hour) = (limits_of(Duration::ZERO), limits_of(Duration::from_secs(3600)));
        let mut timer = PhaseTimer::new();
        Arc::get_mut(&mut timer).unwrap().origin -= Duration::from_secs(60);

        assert_eq!(timer.overdue(&zero), Some(ExpiredTimeout::Idle));
        assert_eq!(timer.overdue(&hour), None);
        timer.phase.store(READING_HEADERS, Ordering::Relaxed);
        assert_eq!(timer.overdue(&zero), Some(ExpiredTimeout::Head));
        timer.begin_request();
        assert_eq!(timer.overdue(&zero), None, "a request has limits of its own");
        timer.write_blocked_since_ms.store(0, Ordering::Relaxed);
        assert_eq!(timer.overdue(&zero), Some(ExpiredTimeout::Write));
        timer.record_write(&Poll::Ready(()));
        assert_eq!(timer.overdue(&zero), None);
    }

    #[test]
    fn a_client_that_reads_slowly_is_not_idle() {
        let mut timer = PhaseTimer::new();
        Arc::get_mut(&mut timer).unwrap().origin -= Duration::from_secs(60);
        timer.record_write(&Poll::<()>::Pending);
        timer.record_write(&Poll::Ready(()));
        assert_eq!(timer.overdue(&limits_of(Duration::from_secs(50))), None);
    }

    #[test]
    fn slow_headers_do_not_extend_their_timeout() {
        let mut timer = PhaseTimer::new();
        Arc::get_mut(&mut timer).unwrap().origin -= Duration::from_secs(60);
        timer.record_read();
        let limits = limits_of(Duration::from_secs(50));
        assert_eq!(timer.overdue(&limits), None);
        Arc::get_mut(&mut timer).unwrap().origin -= Duration::from_secs(60);
        timer.record_read();
        assert_eq!(timer.overdue(&limits), Some(ExpiredTimeout::Head));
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
        timer.expect_unread_body();
        timer.begin_request();
        assert!(stream.shutdown().now_or_never().is_some());
        timer.expect_unread_body();
        assert!(stream.shutdown().now_or_never().is_none());
    }
}

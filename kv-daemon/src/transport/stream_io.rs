//! Sends and receives Raft messages on a stream (a long-lived connection between two nodes). Any
//! thread can send through a [`MessageWriter`]; one task receives with a [`MessageReader`].
//! [`raft_core::transport::stream`] defines the format of a stream, and when it counts as lost.
//!
//! The thread that sends a message writes it to the socket itself, because waking another thread
//! for that would take longer. Only large messages, and bytes that do not fit into the socket's
//! buffer, are left to the *writing task*, which runs [`MessageWriter::write_to`].

use std::future::poll_fn;
use std::io::{self, Cursor};
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kv_client::internal::connect::configure_socket;
use kv_client::internal::stream::Stream;
use log::warn;
use raft_core::internal::SocketMonitor;
use raft_core::message::Message;
use raft_core::transport::stream::{Incoming, Outgoing};
use raft_core::types::Time;
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, split};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use super::shared::lock;
use crate::connection::timeouts::TimedStream;

/// If more bytes than this are queued, the sending thread leaves them all to the writing task.
/// Writing that much would keep the thread from sending its next message, perhaps a heartbeat.
const DIRECT_WRITE_BYTES_MAX: u64 = 256 << 10;

/// About how many bytes the writing task writes before it lets other tasks of its thread run.
const POLL_BYTES_MAX: usize = 1 << 20;

/// A connection after its HTTP upgrade, in a form that can be moved to any tokio runtime.
pub(super) struct UpgradedStream {
    stream: MovableStream,
    monitor: SocketMonitor,
    /// Bytes that the HTTP implementation has read beyond the end of the HTTP message.
    read_ahead: Bytes,
}

enum MovableStream {
    /// Not registered with any runtime.
    Plain(std::net::TcpStream),
    /// A TLS stream stays registered with the runtime that accepted or opened it. That runtime
    /// wakes the task that uses the stream, even if the task runs elsewhere.
    Tls(Box<TlsStream<TcpStream>>),
}

/// A connection in use, split into its two directions.
pub(super) struct Socket {
    pub(super) read_half: Box<dyn AsyncRead + Send + Unpin>,
    pub(super) write_half: Box<dyn AsyncWrite + Send + Unpin>,
    pub(super) monitor: SocketMonitor,
}

/// Sends messages on a stream. While there is no connection, messages are queued.
pub(super) struct MessageWriter {
    state: Mutex<WriterState>,
    sent_bytes: AtomicU64,
    dropped_messages: AtomicU64,
}

struct WriterState {
    outgoing: Outgoing,
    socket: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    /// Incremented on each connect and disconnect, so that a writing task notices that its
    /// connection is gone.
    generation: u64,
    /// Wakes the task that runs [`MessageWriter::write_to`].
    waker: Option<Waker>,
    /// When true, the writing task ends.
    is_closed: bool,
}

impl UpgradedStream {
    pub(super) fn new(upgraded: Upgraded) -> io::Result<UpgradedStream> {
        let (stream, read_ahead) = match upgraded.downcast::<TokioIo<Stream>>() {
            Ok(parts) => (parts.io.into_inner(), parts.read_buf),
            Err(upgraded) => {
                let parts = upgraded.downcast::<TokioIo<TimedStream>>();
                let parts = parts.map_err(|_| io::Error::other("unknown type of connection"))?;
                (parts.io.into_inner().into_inner(), parts.read_buf)
            }
        };
        configure_socket(stream.socket())?;
        let monitor = SocketMonitor::new(stream.socket().local_addr(), stream.socket().peer_addr());
        let stream = match stream {
            Stream::Plain(stream) => MovableStream::Plain(stream.into_std()?),
            Stream::Tls(stream) => MovableStream::Tls(stream),
        };
        Ok(UpgradedStream { stream, monitor, read_ahead })
    }

    /// A second handle to the same connection, for reading on another runtime. Returns `None` for a
    /// TLS connection, which needs no second handle because it can be used on any runtime.
    pub(super) fn try_clone_socket(&self) -> io::Result<Option<std::net::TcpStream>> {
        match &self.stream {
            MovableStream::Plain(stream) => stream.try_clone().map(Some),
            MovableStream::Tls(_) => Ok(None),
        }
    }

    /// Whether the other side has already closed the connection.
    pub(super) fn is_closed(&self) -> bool {
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        let peek_result = match &self.stream {
            MovableStream::Plain(stream) => recv(stream, &mut [0], flags),
            MovableStream::Tls(stream) => recv(stream.get_ref().0, &mut [0], flags),
        };
        matches!(peek_result, Ok((_, 0)))
    }

    /// Registers the connection with the runtime of the calling thread, unless it uses TLS.
    pub(super) fn into_socket(self) -> io::Result<Socket> {
        let read_ahead = Cursor::new(self.read_ahead);
        Ok(match self.stream {
            MovableStream::Plain(stream) => {
                let (read_half, write_half) = TcpStream::from_std(stream)?.into_split();
                Socket {
                    read_half: Box::new(read_ahead.chain(read_half)),
                    write_half: Box::new(write_half),
                    monitor: self.monitor,
                }
            }
            MovableStream::Tls(stream) => {
                let (read_half, write_half) = split(stream);
                Socket {
                    read_half: Box::new(read_ahead.chain(read_half)),
                    write_half: Box::new(write_half),
                    monitor: self.monitor,
                }
            }
        })
    }
}

impl MessageWriter {
    pub(super) fn new(outgoing: Outgoing) -> MessageWriter {
        let state =
            WriterState { outgoing, socket: None, generation: 0, waker: None, is_closed: false };
        let (sent_bytes, dropped_messages) = (AtomicU64::new(0), AtomicU64::new(0));
        MessageWriter { state: Mutex::new(state), sent_bytes, dropped_messages }
    }

    /// Queues a message, to be written by the next [`flush`](MessageWriter::flush). Returns whether
    /// there is a connection.
    pub(super) fn queue(&self, now: Time, message: Message) -> bool {
        let mut state = lock(&self.state);
        if !state.outgoing.push(now, message) {
            self.dropped_messages.fetch_add(1, Ordering::Relaxed);
        }
        state.socket.is_some()
    }

    /// Writes as much of the queue as the socket accepts without waiting.
    pub(super) fn flush(&self) {
        let mut state = lock(&self.state);
        let Some(waker) = state.waker.clone() else {
            // The writing task has not run yet. When it does, it writes the queued messages.
            return;
        };
        if state.outgoing.waiting_bytes() <= DIRECT_WRITE_BYTES_MAX {
            // The writing task finishes what this thread cannot. If the socket is full, tokio wakes
            // the task once there is room, because we poll with the task's waker. If the write
            // fails, we wake the task below, and the task handles the error.
            let write_result = self.poll_write(&mut state, &mut Context::from_waker(&waker));
            if !matches!(write_result, Poll::Ready(Err(_))) {
                return;
            }
        }
        drop(state);
        waker.wake();
    }

    /// The writing task: makes `socket` the current connection, and writes the bytes that
    /// [`flush`](MessageWriter::flush) left in the queue. Returns when the connection breaks or the
    /// writer is closed; messages still queued then are dropped.
    pub(super) async fn write_to(&self, socket: Box<dyn AsyncWrite + Send + Unpin>) -> io::Error {
        let generation = self.connect(socket);
        let _disconnect = DisconnectOnDrop { writer: self, generation };
        poll_fn(|context| {
            let mut state = lock(&self.state);
            if state.is_closed || state.generation != generation {
                return Poll::Ready(io::Error::from(io::ErrorKind::ConnectionAborted));
            }
            match &mut state.waker {
                Some(waker) => waker.clone_from(context.waker()),
                empty_slot => *empty_slot = Some(context.waker().clone()),
            }
            match ready!(self.poll_write(&mut state, context)) {
                Ok(()) => Poll::Pending,
                Err(error) => Poll::Ready(error),
            }
        })
        .await
    }

    /// Makes `socket` the current connection, and returns its generation.
    fn connect(&self, socket: Box<dyn AsyncWrite + Send + Unpin>) -> u64 {
        let mut state = lock(&self.state);
        state.socket = Some(socket);
        state.generation += 1;
        state.generation
    }

    /// Closes the writer permanently, which makes [`write_to`](MessageWriter::write_to) return.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Drops the connection, if any, and the queued messages. Nothing is written to the old
    /// connection after this, even if its writing task has not ended yet.
    pub(super) fn disconnect(&self) {
        self.disconnect_locked(&mut lock(&self.state));
    }

    fn disconnect_locked(&self, state: &mut WriterState) {
        state.generation += 1;
        state.socket = None;
        state.waker = None;
        self.dropped_messages.fetch_add(state.outgoing.reset(), Ordering::Relaxed);
    }

    /// Gives access to the queue and its timeouts.
    pub(super) fn with_outgoing<T>(&self, access: impl FnOnce(&mut Outgoing) -> T) -> T {
        access(&mut lock(&self.state).outgoing)
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Messages dropped because the queue was full or the connection was lost.
    pub(super) fn dropped_messages(&self) -> u64 {
        self.dropped_messages.load(Ordering::Relaxed)
    }

    fn poll_write(
        &self,
        state: &mut WriterState,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), io::Error>> {
        let WriterState { outgoing, socket: Some(socket), .. } = state else {
            return Poll::Ready(Ok(()));
        };
        let mut total_written = 0;
        loop {
            let slices = outgoing.slices();
            if slices.is_empty() {
                // Flush, because TLS buffers data too.
                return Pin::new(&mut *socket).poll_flush(context);
            }
            if POLL_BYTES_MAX <= total_written {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let written = ready!(Pin::new(&mut *socket).poll_write_vectored(context, &slices))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            outgoing.advance(written);
            total_written += written;
            self.sent_bytes.fetch_add(written as u64, Ordering::Relaxed);
        }
    }
}

/// Drops the connection of a writing task when that task returns or is cancelled. Cancelling a task
/// on another runtime takes time, so the writer may have a newer connection by then. The guard
/// leaves a newer connection alone.
struct DisconnectOnDrop<'a> {
    writer: &'a MessageWriter,
    /// The value of `WriterState::generation` while the task's connection is the current one.
    generation: u64,
}

impl Drop for DisconnectOnDrop<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.writer.state);
        if state.generation == self.generation {
            self.writer.disconnect_locked(&mut state);
        }
    }
}

pub(super) struct MessageReader {
    socket: Box<dyn AsyncRead + Send + Unpin>,
    pub(super) decoder: MessageDecoder,
}

/// Turns the bytes of a stream into messages.
pub(super) struct MessageDecoder {
    incoming: Incoming,
    /// Why the stream has ended; `None` while it is open.
    end_reason: Option<String>,
}

impl MessageReader {
    pub(super) fn new(
        socket: Box<dyn AsyncRead + Send + Unpin>,
        incoming: Incoming,
    ) -> MessageReader {
        MessageReader { socket, decoder: MessageDecoder { incoming, end_reason: None } }
    }

    /// Waits for messages, and returns all that have arrived together. No message is lost if the
    /// future is dropped. The error is a human-readable reason why the stream has ended.
    pub(super) async fn next_messages(&mut self) -> Result<Vec<Message>, String> {
        self.decoder.read_from(&mut self.socket).await
    }

    /// Passes on all messages until the stream ends. Returns a human-readable reason why it ended.
    pub(super) async fn deliver_all(mut self, mut deliver: impl FnMut(Vec<Message>)) -> String {
        loop {
            match self.next_messages().await {
                Ok(messages) => deliver(messages),
                Err(reason) => return reason,
            }
        }
    }
}

impl MessageDecoder {
    /// Reads the next messages like `MessageReader::next_messages`, but from `socket`, which may be
    /// any handle to this decoder's connection.
    pub(super) async fn read_from(
        &mut self,
        socket: &mut (impl AsyncRead + Unpin),
    ) -> Result<Vec<Message>, String> {
        loop {
            if let Some(reason) = &self.end_reason {
                return Err(reason.clone());
            }
            match socket.read_buf(self.incoming.buffer()).await {
                Ok(0) => self.end_reason = Some("the connection was closed".to_owned()),
                Ok(_) => {}
                Err(error) => self.end_reason = Some(format!("the connection broke: {error}")),
            }
            let messages = self.take_messages();
            if !messages.is_empty() {
                return Ok(messages);
            }
        }
    }

    fn take_messages(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        loop {
            match self.incoming.take_message() {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => return messages,
                // The messages before the malformed one are valid and still delivered.
                Err(error) => {
                    let link = self.incoming.link();
                    warn!("received a malformed message ({link}), closing the stream: {error}");
                    self.end_reason = Some("the peer sent a malformed message".to_owned());
                    return messages;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use raft_core::message::Body;
    use raft_core::types::{ClusterId, Index, NodeId, Term};
    use std::time::Duration;
    use tokio::io::{DuplexStream, duplex};
    use tokio::task::JoinHandle;

    use super::*;

    type WritingTask = JoinHandle<io::Error>;

    fn writer() -> Arc<MessageWriter> {
        let outgoing = Outgoing::new(ClusterId(7), 1 << 20, Duration::from_secs(1));
        Arc::new(MessageWriter::new(outgoing))
    }

    /// Opens a connection, and returns its writing task and its remote end.
    async fn connect(writer: &Arc<MessageWriter>) -> (WritingTask, DuplexStream) {
        let (local_end, remote_end) = duplex(1 << 10);
        let writer = writer.clone();
        let task = tokio::spawn(async move { writer.write_to(Box::new(local_end)).await });
        tokio::task::yield_now().await;
        (task, remote_end)
    }

    /// Sends a message. Returns whether there was a connection.
    fn send(writer: &MessageWriter) -> bool {
        let body = Body::Heartbeat { round: 1, commit_up_to: Index(0), leader_commit: Index(0) };
        let message = Message { from: NodeId(1), to: NodeId(2), term: Term(1), id: 1, body };
        let is_connected = writer.queue(Time(1), message);
        writer.flush();
        is_connected
    }

    /// The task of an old connection is cancelled asynchronously on another runtime, so it can end
    /// after the next connection has been opened.
    #[tokio::test]
    async fn a_connection_that_ends_late_leaves_the_next_one_open() {
        let writer = writer();
        let (old_task, _) = connect(&writer).await;
        let (_new_task, mut remote_end) = connect(&writer).await;
        old_task.abort();
        assert!(old_task.await.is_err_and(|error| error.is_cancelled()));
        assert!(send(&writer));
        assert!(remote_end.read_u8().now_or_never().is_some(), "the message was not written");
    }

    #[tokio::test]
    async fn nothing_is_written_after_disconnecting_even_if_the_task_still_exists() {
        let writer = writer();
        let (_old_task, mut remote_end) = connect(&writer).await;
        writer.disconnect();
        assert!(!send(&writer));
        assert!(remote_end.read_u8().now_or_never().is_none_or(|read| read.is_err()));
        let (_new_task, mut remote_end) = connect(&writer).await;
        assert!(remote_end.read_u8().now_or_never().is_some(), "the queued message is missing");
    }
}

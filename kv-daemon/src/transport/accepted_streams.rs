//! The two streams that a peer opens to this node: control (votes, heartbeats, read indexes) and
//! log (appends). They carry the peer's requests and this node's answers. `endpoints.rs` checks the
//! HTTP requests that open them.
//!
//! When one of these streams ends, the peer's process might have died, so this node checks at once
//! whether the peer still runs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper::header::{CONNECTION, HeaderValue, UPGRADE};
use hyper::upgrade::OnUpgrade;
use log::debug;
use raft_core::codec::FRAME_BYTES_MAX;
use raft_core::message::Message;
use raft_core::transport::stream::{Direction, Incoming, Outgoing, StreamKind};
use raft_core::types::{NodeId, Time};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinHandle;
use warp::http::StatusCode;
use warp::reply::Response;

use super::endpoints::CONTROL_BYTES_MAX;
use super::headers::UPGRADE_PROTOCOL;
use super::peer::Peer;
use super::shared::{Shared, lock};
use super::stream_io::{MessageReader, MessageWriter, UpgradedStream};
use crate::spawn;

/// The maximum total size of the answers queued for a peer that is not reading them.
const QUEUED_ANSWER_BYTES_MAX: u64 = 1 << 20;

/// A disk sync that takes longer than this counts as slow. The *log thread* (`peer-log`) reads
/// appends and then waits for their sync, so it reads nothing during a sync. During a slow sync,
/// another tokio runtime (`PeerThreads::bulk`) takes over the reading.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(20);

/// A log thread that has not taken a new stream within this time counts as blocked.
const BLOCKED_THREAD_TIME: Duration = Duration::from_millis(500);

impl Shared {
    /// Accepts a stream from `sender`. The stream is served once the returned response has been
    /// sent.
    pub(super) fn accept_stream(
        self: &Arc<Self>,
        kind: StreamKind,
        sender: NodeId,
        upgrade: OnUpgrade,
    ) -> Response {
        let shared = self.clone();
        spawn::task(async move {
            match upgrade.await.map_err(std::io::Error::other).and_then(UpgradedStream::new) {
                Ok(stream) => shared.hand_to_thread(kind, sender, stream).await,
                Err(error) => {
                    debug!("the {} stream from {sender} was not opened: {error}", kind.name())
                }
            }
        });
        let mut response = Response::default();
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
        response.headers_mut().insert(UPGRADE, UPGRADE_PROTOCOL);
        response
    }

    /// While the log thread waits for a disk that hangs, a new stream is served on `bulk`. The leader would otherwise
    /// take the silence for a link that loses its appends.
    async fn hand_to_thread(
        self: Arc<Self>,
        kind: StreamKind,
        sender: NodeId,
        stream: UpgradedStream,
    ) {
        let unclaimed = Arc::new(std::sync::Mutex::new(Some(stream)));
        let (shared, offered) = (self.clone(), unclaimed.clone());
        let thread = spawn::task_on(self.threads.for_accepted_stream(kind), async move {
            let Some(stream) = lock(&offered).take() else { return };
            shared.serve_stream(kind, sender, stream, None).await;
        });
        tokio::time::sleep(BLOCKED_THREAD_TIME).await;
        if let Some(stream) = lock(&unclaimed).take_if(|_| kind == StreamKind::Log) {
            let serving = self.clone().serve_stream(kind, sender, stream, Some(thread));
            spawn::task_on(&self.threads.bulk, serving);
        }
    }

    /// Reads requests and sends answers until the stream ends or the peer replaces it with a newer
    /// one. Once a `blocked_thread` runs again, the stream is closed, so that it gets the next one.
    async fn serve_stream(
        self: Arc<Self>,
        kind: StreamKind,
        sender: NodeId,
        stream: UpgradedStream,
        blocked_thread: Option<JoinHandle<()>>,
    ) {
        if stream.is_closed() {
            // The peer has given up on this stream and may have opened a newer one. If we served
            // this closed stream, it would replace the newer one.
            return;
        }
        let second_handle = stream.try_clone_socket();
        let (Ok(second_handle), Ok(socket)) = (second_handle, stream.into_socket()) else { return };
        let peer = self.peer(sender);
        let outgoing =
            Outgoing::new(self.config.cluster, QUEUED_ANSWER_BYTES_MAX, self.config.answer_timeout);
        let answer_writer = Arc::new(MessageWriter::new(outgoing));
        peer.set_answer_writer(kind, &answer_writer);
        let frame_bytes_max = match kind {
            StreamKind::Control => CONTROL_BYTES_MAX,
            StreamKind::Log => FRAME_BYTES_MAX,
        };
        let incoming = Incoming::new(
            self.link_to(sender).reversed(),
            kind,
            Direction::Requests,
            frame_bytes_max,
        );
        let reader = MessageReader::new(socket.read_half, incoming);
        let read_requests = async {
            match (kind, blocked_thread) {
                (StreamKind::Control, _) => {
                    reader
                        .deliver_all(|requests| {
                            self.deliver_control_and_check_sync(&peer, requests)
                        })
                        .await
                }
                (StreamKind::Log, None) => {
                    self.read_appends(&peer, LogStream::new(reader, second_handle)).await
                }
                (StreamKind::Log, Some(thread)) => tokio::select! {
                    reason = reader.deliver_all(|requests| self.deliver(requests)) => reason,
                    _ = thread => "the log thread is free again".to_owned(),
                },
            }
        };
        let reason = tokio::select! {
            biased;
            () = self.closing() => return,
            error = answer_writer.write_to(socket.write_half) => error.to_string(),
            reason = read_requests => reason,
        };
        if peer.remove_answer_writer(kind, &answer_writer) {
            debug!("the {} stream from {sender} ended: {reason}", kind.name());
            self.handle_broken_connection(&peer);
        }
    }

    /// Delivers control messages, which never wait for the disk. Also checks whether the log thread
    /// is stuck in a slow sync, and if so, lets another runtime read the appends. A leader sends
    /// control messages many times a second, so this check runs often enough without a timer.
    fn deliver_control_and_check_sync(self: &Arc<Self>, peer: &Peer, requests: Vec<Message>) {
        self.deliver(requests);
        let log_stream = lock(&peer.log_stream).upgrade();
        if let Some(log_stream) = log_stream.filter(|stream| stream.is_sync_slow(self.now())) {
            spawn::task_on(&self.threads.bulk, self.clone().read_during_sync(log_stream));
        }
    }

    /// Reads appends until the stream ends, and returns why it ended. After each read, the log
    /// thread is blocked until the appends are synced.
    async fn read_appends(&self, peer: &Peer, stream: LogStream) -> String {
        let stream = Arc::new(stream);
        *lock(&peer.log_stream) = Arc::downgrade(&stream);
        loop {
            let requests = match stream.reader.lock().await.next_messages().await {
                Ok(requests) => requests,
                Err(reason) => return reason,
            };
            let Some(core) = self.local_node.get() else { continue };
            stream.syncing_since_ns.store(self.now().0.max(1), Ordering::Relaxed);
            core.receive_and_sync(requests);
            stream.syncing_since_ns.store(0, Ordering::Relaxed);
            stream.sync_finished.notify_waiters();
        }
    }

    /// Reads appends on the `bulk` runtime while the log thread is blocked in a slow sync. These
    /// appends are delivered without waiting for the disk.
    async fn read_during_sync(self: Arc<Self>, stream: Arc<LogStream>) {
        let sync_finished = stream.sync_finished.notified();
        tokio::pin!(sync_finished);
        // Subscribe before checking whether the sync still runs, so that the end of the sync is not
        // missed.
        sync_finished.as_mut().enable();
        let Ok(mut reader) = stream.reader.try_lock() else { return };
        // The reader's own socket is registered with the log thread's runtime, which cannot notice
        // incoming bytes while the log thread is blocked. So register a second handle with the
        // `bulk` runtime.
        let socket =
            stream.second_handle.as_ref().map(|socket| TcpStream::from_std(socket.try_clone()?));
        let Ok(mut socket) = socket.transpose() else { return };
        while stream.is_sync_slow(self.now()) {
            let read_requests = async {
                match &mut socket {
                    Some(socket) => reader.decoder.read_from(socket).await,
                    None => reader.next_messages().await,
                }
            };
            tokio::select! {
                requests = read_requests => match requests {
                    Ok(requests) => self.deliver(requests),
                    // The log thread gets the same error when it reads next, and ends the stream.
                    Err(_) => return,
                },
                () = &mut sync_finished => return,
            }
        }
    }
}

/// A log stream that a peer has opened. The log thread reads it, except during a slow sync.
pub(super) struct LogStream {
    reader: Mutex<MessageReader>,
    /// A second handle to the connection, for reading on another runtime. `None` with TLS, where
    /// `reader` works on any runtime.
    second_handle: Option<std::net::TcpStream>,
    /// The time at which the log thread began to wait for the current sync, in nanoseconds on the
    /// clock of [`Shared::now`]. 0 while the thread is not waiting.
    syncing_since_ns: AtomicU64,
    /// Notified when the log thread has finished waiting for a sync.
    sync_finished: Notify,
}

impl LogStream {
    fn new(reader: MessageReader, second_handle: Option<std::net::TcpStream>) -> LogStream {
        let (syncing_since_ns, sync_finished) = (AtomicU64::new(0), Notify::new());
        LogStream { reader: Mutex::new(reader), second_handle, syncing_since_ns, sync_finished }
    }

    fn is_sync_slow(&self, now: Time) -> bool {
        let since_ns = self.syncing_since_ns.load(Ordering::Relaxed);
        since_ns != 0 && SLOW_SYNC_THRESHOLD < now.since(Time(since_ns))
    }
}

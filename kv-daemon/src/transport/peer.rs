//! The state of one peer: its connections, queues and counters.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use kv_client::internal::connect::Cause;
use raft_core::transport::stream::StreamKind;
use raft_core::types::NodeId;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::accepted_streams::LogStream;
use super::forwarding::ForwardQueue;
use super::http1::PeerError;
use super::levels::Program;
use super::opened_streams::OpenedStreams;
use super::reachability::Reachability;
use super::shared::{Shared, lock};
use super::snapshots::BulkQueue;
use super::stream_io::MessageWriter;

/// Room for the requests that a node has in flight, and for the answers to those of the peer.
const VALUE_MESSAGES_MAX: usize = 16;

pub(super) struct Peer {
    pub(super) id: NodeId,
    pub(super) reachability: Reachability,
    /// What the peer said about itself when the newest stream was opened.
    pub(super) program: Mutex<Option<Program>>,
    /// `(address in the membership, new address)`, if the peer was found at a new address.
    pub(super) address_change: Mutex<Option<(String, String)>>,
    /// The streams that this node opens. They carry this node's requests and the peer's answers.
    pub(super) opened_streams: OpenedStreams,
    /// Where this node writes its answers: for each `StreamKind`, the newest stream that the peer
    /// has opened.
    answer_writers: Mutex<[Option<Arc<MessageWriter>>; 2]>,
    /// The newest stream that the peer has opened for sending log entries.
    pub(super) log_stream: Mutex<Weak<LogStream>>,
    /// Tells the tasks that send snapshots and forward requests that their connections may be
    /// stuck. After a network outage, TCP can wait a long time before it retransmits, so a new
    /// connection is faster than an old one. The count rises at two signs of such an outage: this
    /// node reopens its streams because an answer was overdue, or the peer replaces a stream that
    /// still seems open. The tasks watch the count to decide when to close their connections.
    pub(super) reconnect_count: watch::Sender<u64>,
    /// The number of the newest large message that the peer has sent as a single HTTP request. The
    /// task that handles such a message watches the number, and gives up when a newer message
    /// arrives.
    pub(super) newest_large_message: watch::Sender<u64>,
    pub(super) newest_value_message: watch::Sender<u64>,
    /// The tasks that read requests forwarded by the peer, oldest first: for small requests, and
    /// for large ones.
    pub(super) forwarded_request_readers: [Mutex<VecDeque<AbortHandle>>; 2],
    /// The next snapshot chunk to send to the peer.
    pub(super) next_chunk: BulkQueue,
    pub(super) value_messages: BulkQueue,
    /// Where to ask the peer for values. A node that is receiving a snapshot has no membership yet,
    /// or an old one.
    pub(super) address_hint: Mutex<Option<String>>,
    /// The client requests that this node forwards to the peer, in two queues by size.
    pub(super) small_requests: Arc<ForwardQueue>,
    pub(super) large_requests: Arc<ForwardQueue>,
    /// Whether each task has been started, indexed by [`PeerTask`].
    pub(super) is_task_started: [AtomicBool; 5],
    /// The total size of the snapshot chunks that were sent to the peer. The streams count their
    /// own bytes.
    pub(super) sent_snapshot_bytes: AtomicU64,
    pub(super) error_count: AtomicU64,
    /// The number of snapshot chunks dropped. The streams count their own dropped messages.
    pub(super) dropped_chunks: AtomicU64,
}

/// The tasks that send to a peer. Each task starts the first time it has something to send.
#[derive(Clone, Copy)]
pub(super) enum PeerTask {
    Streams,
    Snapshots,
    Values,
    SmallRequests,
    LargeRequests,
}

/// Counters and state of one peer, for `/metrics`, `/cluster/status` and `/health`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStats {
    /// The peer.
    pub id: NodeId,
    /// The time from a heartbeat to its answer, smoothed; `None` before the first answer.
    pub rtt: Option<Duration>,
    /// The number of bytes of Raft messages sent to the peer.
    pub sent_bytes: u64,
    /// The number of failed connection attempts, failed requests and broken connections.
    pub error_count: u64,
    /// Messages dropped because a queue was full or the peer could not be reached.
    pub dropped_messages: u64,
    /// Whether the latest attempt to reach the peer succeeded; `None` before any attempt.
    pub is_up: Option<bool>,
    /// Why the latest attempt failed, if it did.
    pub failure: Option<(Cause, String)>,
    /// The reason that the peer gave for refusing this node's messages.
    pub refusal_reason: Option<String>,
    /// Whether that refusal comes from a proxy in front of the peer.
    pub is_refused_by_proxy: bool,
}

impl Peer {
    pub(super) fn new(shared: &Shared, id: NodeId) -> Peer {
        // A peer answers only after the whole request has arrived, and sending a value of 64 MiB
        // takes a while.
        const LARGE_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
        let (config, link) = (&shared.config, shared.link_to(id));
        let forward_queue =
            |path, answer_timeout| Arc::new(ForwardQueue::new(path, link, answer_timeout));
        Peer {
            id,
            reachability: Reachability::new(id.to_string(), id.0 ^ config.node_id.0),
            program: Mutex::default(),
            address_change: Mutex::default(),
            opened_streams: OpenedStreams::new(config),
            answer_writers: Mutex::default(),
            log_stream: Mutex::default(),
            reconnect_count: watch::Sender::new(0),
            newest_large_message: watch::Sender::new(0),
            newest_value_message: watch::Sender::new(0),
            forwarded_request_readers: Default::default(),
            next_chunk: BulkQueue::new(1),
            value_messages: BulkQueue::new(VALUE_MESSAGES_MAX),
            address_hint: Mutex::default(),
            small_requests: forward_queue("/raft/propose", config.answer_timeout),
            large_requests: forward_queue("/raft/propose-large", LARGE_ANSWER_TIMEOUT),
            is_task_started: Default::default(),
            sent_snapshot_bytes: AtomicU64::new(0),
            error_count: AtomicU64::new(0),
            dropped_chunks: AtomicU64::new(0),
        }
    }

    /// Counts an error and marks the peer as unreachable.
    pub(super) fn record_unreachable(&self, error: &str) {
        self.record_failure(Cause::Other, error);
    }

    /// Like [`Peer::record_unreachable`], if the cause is known.
    pub(super) fn record_failure(&self, cause: Cause, error: &str) {
        self.error_count.fetch_add(1, Ordering::Relaxed);
        self.reachability.record_failure(cause, error);
    }

    /// Counts and logs that one connection is replaced, while the peer may be reachable on others.
    pub(super) fn record_stall(&self, connection: &str) {
        self.error_count.fetch_add(1, Ordering::Relaxed);
        let name = self.reachability.peer_name();
        log::warn!("answers of peer {name} are overdue on {connection}, connecting anew");
    }

    /// Records why a request to the peer failed.
    pub(super) fn record_request_error(&self, error: PeerError) {
        if !matches!(error, PeerError::NoAddress | PeerError::NotReady(_)) {
            // The peer may have returned to the address in the membership.
            *lock(&self.address_change) = None;
        }
        let is_by_proxy = matches!(error, PeerError::RefusedByProxy(_));
        match error {
            PeerError::NoAddress => self.reachability.retry_soon(),
            PeerError::NotReady(why) => self.reachability.record_not_ready(&why),
            PeerError::NotConnected(cause, error) => self.record_failure(cause, &error),
            PeerError::Failed(error) => self.record_unreachable(&error),
            PeerError::Refused(refusal) | PeerError::RefusedByProxy(refusal) => {
                self.error_count.fetch_add(1, Ordering::Relaxed);
                self.reachability.record_refusal(refusal, is_by_proxy);
            }
        }
    }

    /// Notifies the tasks that watch [`Peer::reconnect_count`].
    pub(super) fn notify_streams_replaced(&self) {
        self.reconnect_count.send_modify(|count| *count += 1);
    }

    /// The writer for this node's answers, if the peer has opened a stream of this kind.
    pub(super) fn answer_writer(&self, kind: StreamKind) -> Option<Arc<MessageWriter>> {
        lock(&self.answer_writers)[kind as usize].clone()
    }

    /// Call this when the peer has opened a stream. Answers are sent there from now on, and the
    /// peer's previous stream of this kind is closed.
    pub(super) fn set_answer_writer(&self, kind: StreamKind, writer: &Arc<MessageWriter>) {
        let previous = lock(&self.answer_writers)[kind as usize].replace(writer.clone());
        if let Some(previous) = previous {
            previous.close();
            self.notify_streams_replaced();
        }
    }

    /// Call this when a stream opened by the peer has ended. `writer` is that stream's writer.
    /// Removes the writer and returns true, unless a newer stream has already replaced it.
    pub(super) fn remove_answer_writer(
        &self,
        kind: StreamKind,
        writer: &Arc<MessageWriter>,
    ) -> bool {
        let mut writers = lock(&self.answer_writers);
        writers[kind as usize].take_if(|newest| Arc::ptr_eq(newest, writer)).is_some()
    }

    pub(super) fn stats(&self) -> PeerStats {
        let writers = StreamKind::ALL.map(|kind| self.opened_streams.writer(kind));
        let sum_over_streams =
            |count: fn(&MessageWriter) -> u64| writers.into_iter().map(count).sum::<u64>();
        let control_writer = self.opened_streams.writer(StreamKind::Control);
        PeerStats {
            id: self.id,
            rtt: control_writer.with_outgoing(|outgoing| outgoing.round_trip()),
            sent_bytes: self.sent_snapshot_bytes.load(Ordering::Relaxed)
                + sum_over_streams(MessageWriter::sent_bytes),
            error_count: self.error_count.load(Ordering::Relaxed),
            dropped_messages: self.dropped_chunks.load(Ordering::Relaxed)
                + sum_over_streams(MessageWriter::dropped_messages),
            is_up: self.reachability.is_up(),
            failure: self.reachability.failure(),
            refusal_reason: self.reachability.refusal_reason(),
            is_refused_by_proxy: self.reachability.is_refused_by_proxy(),
        }
    }

    /// Ends the tasks that wait for requests to forward. The other tasks end by themselves,
    /// because they watch [`Shared::stopping`].
    pub(super) fn close_forward_queues(&self) {
        self.small_requests.close();
        self.large_requests.close();
    }
}

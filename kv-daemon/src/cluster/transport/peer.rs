//! The state of one peer: its connections, queues and counters.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use raft_core::transport::stream::StreamKind;
use raft_core::types::NodeId;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::cluster::transport::accepted_streams::LogStream;
use crate::cluster::transport::forwarding::ForwardQueue;
use crate::cluster::transport::http1::PeerError;
use crate::cluster::transport::opened_streams::OpenedStreams;
use crate::cluster::transport::reachability::Reachability;
use crate::cluster::transport::shared::{Shared, lock};
use crate::cluster::transport::snapshots::NextChunk;
use crate::cluster::transport::stream_io::MessageWriter;

pub(super) struct Peer {
    pub(super) id: NodeId,
    pub(super) reachability: Reachability,
    /// `(address in the membership, new address)`, if the peer was found at a new address.
    pub(super) address_change: Mutex<Option<(String, String)>>,
    /// The streams that this node opens. They carry its requests and the peer's answers.
    pub(super) streams: OpenedStreams,
    /// Where this node writes its answers: for each `StreamKind`, the newest stream that the peer
    /// has opened.
    answer_writers: Mutex<[Option<Arc<MessageWriter>>; 2]>,
    /// The newest log stream that the peer has opened.
    pub(super) log_stream: Mutex<Weak<LogStream>>,
    /// Counts how often a stuck stream to or from this peer was replaced by a new one. The
    /// connections for snapshots and forwarded requests might then be stuck too, in TCP's
    /// retransmission backoff. Their tasks watch this counter to find out when to close such a
    /// connection.
    pub(super) reconnects: watch::Sender<u64>,
    /// Counts the large messages that the peer has sent as single HTTP requests. The task that
    /// receives or answers such a message watches the count, and gives up when it rises.
    pub(super) large_message_count: watch::Sender<u64>,
    /// The tasks that read requests forwarded by the peer, oldest first.
    pub(super) forwarded_request_readers: Mutex<VecDeque<AbortHandle>>,
    /// The next snapshot chunk to send to the peer.
    pub(super) next_chunk: NextChunk,
    /// The client requests that this node forwards to the peer, in two queues by size.
    pub(super) small_requests: Arc<ForwardQueue>,
    pub(super) large_requests: Arc<ForwardQueue>,
    /// Which [`PeerTask`]s have been started.
    pub(super) is_task_started: [AtomicBool; 4],
    /// The bytes of the snapshot chunks sent. The streams count their own bytes.
    pub(super) sent_bytes: AtomicU64,
    pub(super) errors: AtomicU64,
    /// The number of snapshot chunks dropped. The streams count their own dropped messages.
    pub(super) dropped: AtomicU64,
}

/// The tasks that send to a peer. Each task starts the first time it has something to send.
#[derive(Clone, Copy)]
pub(super) enum PeerTask {
    Streams,
    Snapshots,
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
    pub errors: u64,
    /// Messages dropped because a queue was full or the peer could not be reached.
    pub dropped: u64,
    /// Whether the latest attempt to reach the peer succeeded; `None` before any attempt.
    pub up: Option<bool>,
    /// Why the latest attempt failed, if it did.
    pub failure: Option<String>,
    /// The reason that the peer gave for refusing this node's messages.
    pub problem: Option<String>,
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
            address_change: Mutex::default(),
            streams: OpenedStreams::new(config),
            answer_writers: Mutex::default(),
            log_stream: Mutex::default(),
            reconnects: watch::Sender::new(0),
            large_message_count: watch::Sender::new(0),
            forwarded_request_readers: Mutex::default(),
            next_chunk: NextChunk::default(),
            small_requests: forward_queue("/raft/propose", config.answer_timeout),
            large_requests: forward_queue("/raft/propose-large", LARGE_ANSWER_TIMEOUT),
            is_task_started: Default::default(),
            sent_bytes: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    /// Counts an error and marks the peer as unreachable.
    pub(super) fn record_failure(&self, error: &str) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        self.reachability.record_failure(error);
    }

    /// Records why a request to the peer failed.
    pub(super) fn record_error(&self, error: PeerError) {
        match error {
            PeerError::NoAddress => self.reachability.retry_soon(),
            PeerError::NotReady(why) => self.reachability.record_not_ready(&why),
            PeerError::Failed(error) => self.record_failure(&error),
            PeerError::Refused(explanation) => {
                self.errors.fetch_add(1, Ordering::Relaxed);
                self.reachability.record_refusal(explanation);
            }
        }
    }

    /// Notifies the tasks that watch [`Peer::reconnects`].
    pub(super) fn notify_streams_replaced(&self) {
        self.reconnects.send_modify(|count| *count += 1);
    }

    /// The writer for answers of this kind, if the peer has opened a stream for them.
    pub(super) fn answer_writer(&self, kind: StreamKind) -> Option<Arc<MessageWriter>> {
        lock(&self.answer_writers)[kind as usize].clone()
    }

    /// Call this when the peer has opened a stream. Answers are sent there from now on, and its
    /// previous stream of this kind is closed.
    pub(super) fn set_answer_writer(&self, kind: StreamKind, writer: &Arc<MessageWriter>) {
        let previous = lock(&self.answer_writers)[kind as usize].replace(writer.clone());
        if let Some(previous) = previous {
            previous.close();
            self.notify_streams_replaced();
        }
    }

    /// Call this when a stream opened by the peer has ended. Removes `writer` and returns true if
    /// that stream was still the newest of its kind.
    pub(super) fn remove_answer_writer(
        &self,
        kind: StreamKind,
        writer: &Arc<MessageWriter>,
    ) -> bool {
        let mut writers = lock(&self.answer_writers);
        writers[kind as usize].take_if(|newest| Arc::ptr_eq(newest, writer)).is_some()
    }

    pub(super) fn stats(&self) -> PeerStats {
        let writers = StreamKind::ALL.map(|kind| self.streams.writer(kind));
        let sum = |count: fn(&MessageWriter) -> u64| writers.into_iter().map(count).sum::<u64>();
        let control = self.streams.writer(StreamKind::Control);
        PeerStats {
            id: self.id,
            rtt: control.with_outgoing(|outgoing| outgoing.round_trip()),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed) + sum(MessageWriter::sent_bytes),
            errors: self.errors.load(Ordering::Relaxed),
            dropped: self.dropped.load(Ordering::Relaxed) + sum(MessageWriter::dropped),
            up: self.reachability.is_up(),
            failure: self.reachability.failure(),
            problem: self.reachability.refusal(),
        }
    }

    /// Ends the tasks that wait for requests to forward. The other tasks watch
    /// [`Shared::stopping`].
    pub(super) fn close(&self) {
        self.small_requests.close();
        self.large_requests.close();
    }
}

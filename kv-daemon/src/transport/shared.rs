//! The state that all connections share: the peers, and the local Raft node (the *core*), to which
//! received messages are delivered. This module also chooses the connection for each sent message.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use hyper::header::HeaderValue;
use log::warn;
use raft_core::membership::{MEMBERS_MAX, Membership};
use raft_core::message::Message;
use raft_core::transport::stream::{PeerLink, StreamKind};
use raft_core::types::{ClusterId, NodeId, Time};
use tokio::sync::watch;
use tokio::time::sleep;

use super::config::{PeerThreads, PeersConfig};
use super::levels::Program;
use super::peer::{Peer, PeerTask};
use super::peers::{LocalNode, Service};
use super::pending_responses::PendingResponses;
use super::{forwarding, opened_streams, snapshots};
use crate::spawn;

/// The maximum number of peers for which state is kept. It is higher than the maximum number of
/// members, because the state of a removed member is kept until this node restarts.
const PEERS_MAX: usize = 4 * MEMBERS_MAX;

pub(super) struct Shared {
    pub(super) config: PeersConfig,
    pub(super) threads: PeerThreads,
    /// The instant from which [`Shared::now`] counts.
    started_at: Instant,
    /// Unset until the Raft node has started.
    pub(super) local_node: OnceLock<Arc<dyn LocalNode>>,
    /// Answers the client requests that peers forward to this node.
    pub(super) service: OnceLock<Arc<dyn Service>>,
    /// How this node introduces itself on a stream.
    pub(super) program: OnceLock<Program>,
    pub(super) pending_responses: PendingResponses,
    /// The membership may list an old address of this node, or none.
    pub(super) own_address: OnceLock<String>,
    pub(super) peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    /// The last cluster that mistook this node for one of its own members, and the time of that.
    pub(super) foreign_cluster: Mutex<Option<(ClusterId, Instant)>>,
    /// Becomes true when the node stops.
    pub(super) stopping: watch::Sender<bool>,
    /// While it is true, accepted connections end.
    pub(super) refuses_peers: watch::Sender<bool>,
}

/// Locks a mutex of this transport. It cannot be poisoned, since no code panics while holding such
/// a lock.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code panics while it holds this lock")
}

impl Shared {
    pub(super) fn new(config: PeersConfig, threads: PeerThreads) -> Shared {
        Shared {
            config,
            threads,
            started_at: Instant::now(),
            local_node: OnceLock::new(),
            service: OnceLock::new(),
            program: OnceLock::new(),
            own_address: OnceLock::new(),
            pending_responses: PendingResponses::default(),
            peers: Mutex::default(),
            foreign_cluster: Mutex::default(),
            stopping: watch::Sender::new(false),
            refuses_peers: watch::Sender::new(false),
        }
    }

    /// Waits until accepted connections have to end.
    pub(super) async fn closing(&self) {
        let (mut stopping, mut refusing) =
            (self.stopping.subscribe(), self.refuses_peers.subscribe());
        tokio::select! {
            _ = stopping.wait_for(|it| *it) => {}
            _ = refusing.wait_for(|it| *it) => {}
        }
    }

    /// Sends a request of the core to a peer. Never blocks. If `should_flush` is false, the
    /// message is only queued. The caller passes false if it is about to send another message on
    /// the same stream.
    pub(super) fn send_request(self: &Arc<Self>, now: Time, message: Message, should_flush: bool) {
        let peer = self.peer(message.to);
        let Some(kind) = StreamKind::of(&message.body) else {
            // Snapshot chunks and values do not travel on a stream: separate tasks send them. In a
            // full queue, a new message replaces the oldest.
            let (queue, task) = match message.body.side() {
                Some(_) => (&peer.value_messages, PeerTask::Values),
                None => (&peer.next_chunk, PeerTask::Snapshots),
            };
            let has_replaced_chunk = queue.put(message);
            if has_replaced_chunk {
                peer.dropped_chunks.fetch_add(1, Ordering::Relaxed);
            }
            return self.ensure_task_started(&peer, task);
        };
        if kind == StreamKind::Log {
            lock(&peer.opened_streams.append_timer).on_sent(now, &message);
        }
        let writer = peer.opened_streams.writer(kind);
        if writer.queue(now, message) {
            if should_flush {
                writer.flush();
            }
        } else {
            // There is no connection. Wake the task that opens one.
            self.ensure_task_started(&peer, PeerTask::Streams);
            peer.opened_streams.message_queued.notify_one();
        }
    }

    /// Sends an answer of the core to the peer that asked. If the peer asked in an HTTP request
    /// instead of on a stream, the answer is the HTTP response. Otherwise it goes on the stream
    /// that the peer has opened. Never blocks. `should_flush` works as in
    /// [`send_request`](Shared::send_request).
    pub(super) fn send_answer(&self, now: Time, message: Message, should_flush: bool) {
        let kind = StreamKind::of(&message.body).expect("only snapshot chunks have no stream");
        let writer = self.peer(message.to).answer_writer(kind);
        let unsent_message = self.pending_responses.try_respond(message);
        let Some(writer) = writer else { return };
        if let Some(message) = unsent_message {
            writer.queue(now, message);
        }
        // Flush even if this answer was sent as an HTTP response: earlier answers may be queued on
        // the stream.
        if should_flush {
            writer.flush();
        }
    }

    /// Starts this task for the peer unless it was started before.
    pub(super) fn ensure_task_started(self: &Arc<Self>, peer: &Arc<Peer>, task: PeerTask) {
        if peer.is_task_started[task as usize].swap(true, Ordering::Relaxed) {
            return;
        }
        let (shared, peer, threads) = (self.clone(), peer.clone(), &self.threads);
        match task {
            PeerTask::Streams => {
                drop(spawn::task_on(&threads.outgoing, opened_streams::run(shared, peer)))
            }
            PeerTask::Snapshots => {
                spawn::task_on(&threads.bulk, snapshots::run(shared, peer, |it| &it.next_chunk));
            }
            PeerTask::Values => {
                spawn::task_on(
                    &threads.bulk,
                    snapshots::run(shared, peer, |it| &it.value_messages),
                );
            }
            PeerTask::SmallRequests => {
                let queue = peer.small_requests.clone();
                spawn::task_on(&threads.outgoing, forwarding::run(shared, peer, queue));
            }
            PeerTask::LargeRequests => {
                let queue = peer.large_requests.clone();
                spawn::task_on(&threads.bulk, forwarding::run(shared, peer, queue));
            }
        }
    }

    /// The state kept for this peer, created at the first contact.
    pub(super) fn peer(&self, id: NodeId) -> Arc<Peer> {
        let mut peers = lock(&self.peers);
        peers.entry(id).or_insert_with(|| Arc::new(Peer::new(self, id))).clone()
    }

    /// Whether this peer is already in `peers`, or there is room to add it. The map is bounded
    /// because an attacker could fill it by connecting with invented node ids.
    pub(super) fn has_room_for(&self, id: NodeId) -> bool {
        let peers = lock(&self.peers);
        peers.contains_key(&id) || peers.len() < PEERS_MAX
    }

    /// The cluster, sender and receiver of all messages that this node sends to a peer.
    pub(super) fn link_to(&self, peer: NodeId) -> PeerLink {
        PeerLink { cluster: self.config.cluster, from: self.config.node_id, to: peer }
    }

    pub(super) fn now(&self) -> Time {
        Time::default() + self.started_at.elapsed()
    }

    /// Returns the peer's address, and updates the name that log lines use for the peer. `None` if
    /// the peer is not in this node's membership list. If the peer was found at a new address that
    /// the membership does not have yet, returns the new address.
    pub(super) fn look_up_address(&self, peer: &Peer) -> Option<String> {
        let membership = self.local_node.get()?.membership();
        let member = membership.member(peer.id)?;
        let address_change = lock(&peer.address_change).clone();
        let address = match address_change {
            Some((old, new)) if old == member.address => new,
            _ => member.address.clone(),
        };
        peer.reachability.set_peer_name(format!("{} ({address})", member.name));
        Some(address)
    }

    /// Notes where the members of a snapshot are that this node does not know yet.
    pub(super) fn hint_addresses(&self, membership: &Membership) {
        let Some(known) = self.local_node.get().map(|node| node.membership()) else { return };
        for (id, member) in membership.members() {
            if id != self.config.node_id && !known.contains(id) && self.has_room_for(id) {
                lock(&self.peer(id).address_hint).get_or_insert_with(|| member.address.clone());
            }
        }
    }

    /// The address at which other nodes reach this one.
    pub(super) fn own_address_header(&self) -> Option<HeaderValue> {
        let membership = self.local_node.get()?.membership();
        let listed = membership.member(self.config.node_id).map(|it| &it.address);
        HeaderValue::from_str(self.own_address.get().or(listed)?).ok()
    }

    pub(super) fn deliver(&self, messages: Vec<Message>) {
        if let Some(core) = self.local_node.get()
            && !messages.is_empty()
        {
            core.receive(messages);
        }
    }

    /// Call this when a connection from or to the peer broke. Starts a task that checks whether the
    /// peer's process is gone. If so, the task notifies the core at once, so that a killed leader
    /// is replaced without waiting for the election timeout.
    pub(super) fn handle_broken_connection(self: &Arc<Self>, peer: &Arc<Peer>) {
        if *self.stopping.borrow() || !peer.reachability.try_begin_probe() {
            return;
        }
        spawn::task_on(&self.threads.outgoing, probe_peer(self.clone(), peer.clone()));
    }
}

/// Finds out whether the peer's process is gone, by trying to connect to it. A dying process may
/// still accept connections for a moment after its existing connections broke. So if connecting
/// succeeds, this function tries again after a pause.
async fn probe_peer(shared: Arc<Shared>, peer: Arc<Peer>) {
    const PAUSES: [Duration; 4] = [
        Duration::ZERO,
        Duration::from_millis(5),
        Duration::from_millis(20),
        Duration::from_millis(60),
    ];
    let mut is_gone = false;
    if let Some(address) = shared.look_up_address(&peer) {
        for pause in PAUSES {
            sleep(pause).await;
            let Err(error) = kv_client::internal::connect::connect(&address, None).await else {
                continue;
            };
            peer.record_failure(error.cause, &error.message);
            is_gone = error.is_port_closed;
            break;
        }
    }
    peer.reachability.end_probe(is_gone);
    if let Some(core) = shared.local_node.get().filter(|_| is_gone) {
        core.peer_down(peer.id);
    }
}

/// Logs that a peer has sent something that cannot be decoded.
pub(super) fn warn_malformed(peer: NodeId, what: &str, error: &str) {
    warn!("{peer} sent a malformed {what}, closing the connection: {error}");
}

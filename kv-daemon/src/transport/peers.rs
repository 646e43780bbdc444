//! The transport as the rest of the daemon uses it: [`Peers`] forwards requests and reports on
//! connections, [`PeersTransport`] sends this node's Raft messages, [`LocalNode`] receives the Raft
//! messages of peers, and [`Service`] receives the requests that peers forward.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_api::failure::Failure;
use kv_service::call::ForwardResult;
use kv_service::request::Answer;
use kv_service::rights::Envelope;
use raft_core::membership::Membership;
use raft_core::message::Message;
use raft_core::node::Handle;
use raft_core::state_machine::StateMachine;
use raft_core::transport::stream::StreamKind;
use raft_core::transport::{StallReport, Transport};
use raft_core::types::{ClusterId, NodeId};

use super::config::{PeerThreads, PeersConfig};
use super::forwarding;
use super::levels::Program;
use super::peer::PeerStats;
use super::shared::{Shared, lock};

/// The Raft node that sends and receives through this transport.
pub trait LocalNode: Send + Sync + 'static {
    /// Delivers messages from peers. This call never blocks, but it may drop messages.
    fn receive(&self, messages: Vec<Message>);
    /// Delivers messages from peers. This call may block until the log entries in them are synced
    /// to disk.
    fn receive_and_sync(&self, messages: Vec<Message>);
    /// Tells the node that this peer's process seems to have ended.
    fn peer_down(&self, id: NodeId);
    /// Tells the node how the log stream to this peer fares.
    fn report_stall(&self, _id: NodeId, _report: StallReport) {}
    /// The current members with their addresses.
    fn membership(&self) -> Membership;
    /// Whether this peer is known to be up, but slow. Its answers get more time.
    fn is_slow_peer(&self, _id: NodeId) -> bool {
        false
    }
}

/// Answers the requests that other nodes forward to this one.
pub trait Service: Send + Sync + 'static {
    /// Answers a request that has been forwarded `hops` times. After `time_left` nobody waits for
    /// the answer any more.
    fn call(
        &self,
        request: Envelope,
        time_left: Duration,
        hops: u8,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, Failure>> + Send>>;
}

/// The connections to all peers. Clones share the same connections.
#[derive(Clone)]
pub struct Peers {
    pub(super) shared: Arc<Shared>,
}

/// Sends the messages of the local Raft node to its peers.
pub struct PeersTransport {
    shared: Arc<Shared>,
}

impl Peers {
    /// Creates a transport whose tasks run on `threads`. It delivers nothing until
    /// [`attach`](Peers::attach) is called.
    pub fn new(config: PeersConfig, threads: PeerThreads) -> Peers {
        Peers { shared: Arc::new(Shared::new(config, threads)) }
    }

    /// The transport to start the Raft node with.
    pub fn transport(&self) -> PeersTransport {
        PeersTransport { shared: self.shared.clone() }
    }

    /// Sets the receiver of Raft messages and the handler of forwarded requests. Only the first
    /// call has an effect.
    pub fn attach(&self, local_node: Arc<dyn LocalNode>, service: Arc<dyn Service>) {
        let _ = self.shared.service.set(service);
        let _ = self.shared.local_node.set(local_node);
    }

    /// Sets how this node introduces itself to its peers. Only the first call has an effect.
    pub(crate) fn set_program(&self, program: Program) {
        let _ = self.shared.program.set(program);
    }

    /// Sets where peers send their answers to value messages.
    pub(crate) fn set_own_address(&self, address: String) {
        let _ = self.shared.own_address.set(address);
    }

    /// The program of this node, or the one that a peer ran when it last opened or accepted a stream.
    pub(crate) fn program_of(&self, id: NodeId) -> Option<Program> {
        if id == self.shared.config.node_id {
            return self.shared.program.get().cloned();
        }
        let peer = lock(&self.shared.peers).get(&id).cloned()?;
        lock(&peer.program).clone()
    }

    /// Forwards a request to the leader, and asks the leader to answer by `deadline`. Waits for the
    /// answer until `give_up` resolves. Returns `NothingSent` only if no byte of the request has
    /// left this node.
    pub async fn forward(
        &self,
        leader: NodeId,
        request: Envelope,
        deadline: Instant,
        give_up: impl Future<Output = ()>,
        hops: u8,
    ) -> ForwardResult {
        if *self.shared.stopping.borrow() || leader == self.shared.config.node_id {
            return ForwardResult::NothingSent;
        }
        let peer = self.shared.peer(leader);
        forwarding::forward(&self.shared, &peer, request, deadline, give_up, hops).await
    }

    /// Counters and state of every peer this node has had contact with, in the order of their ids.
    pub fn stats(&self) -> Vec<PeerStats> {
        lock(&self.shared.peers).values().map(|peer| peer.stats()).collect()
    }

    /// The id of another cluster that has mistaken this node for one of its members in the last 5
    /// seconds. Such a cluster retries about once a second, so this function returns its id for as
    /// long as the mistake lasts.
    pub fn foreign_cluster(&self) -> Option<ClusterId> {
        let last_seen = *lock(&self.shared.foreign_cluster);
        last_seen
            .filter(|(_, at)| at.elapsed() < Duration::from_secs(5))
            .map(|(cluster, _)| cluster)
    }

    /// Overrides the address that the membership lists for a peer, because the peer was found at
    /// `address`. New connections use `address` until it fails, or the membership has another one.
    pub fn set_address(&self, id: NodeId, address: String) {
        let Some(local_node) = self.shared.local_node.get() else { return };
        if let Some(member) = local_node.membership().member(id) {
            *lock(&self.shared.peer(id).address_change) = Some((member.address.clone(), address));
        }
    }

    /// Closes all connections and opens no new ones.
    pub fn stop(&self) {
        self.shared.stopping.send_replace(true);
        for peer in lock(&self.shared.peers).values() {
            peer.close_forward_queues();
        }
    }
}

impl Transport for PeersTransport {
    fn send(&mut self, messages: Vec<Message>) {
        if *self.shared.stopping.borrow() {
            return;
        }
        let now = self.shared.now();
        let mut messages = messages.into_iter().peekable();
        while let Some(message) = messages.next() {
            // Consecutive messages for the same stream are written with one system call, so flush
            // only after the last of them.
            let stream = stream_of(&message);
            let should_flush = messages.peek().is_none_or(|next| stream_of(next) != stream);
            if message.body.is_reply() {
                self.shared.send_answer(now, message, should_flush);
            } else {
                self.shared.send_request(now, message, should_flush);
            }
        }
    }
}

/// Identifies the stream that carries a message: (receiver, stream kind, is an answer). Answers go
/// on the stream that the peer opened, requests on the one that this node opened.
fn stream_of(message: &Message) -> (NodeId, Option<StreamKind>, bool) {
    (message.to, StreamKind::of(&message.body), message.body.is_reply())
}

impl<S: StateMachine> LocalNode for Handle<S>
where
    Handle<S>: Send + Sync,
{
    fn receive(&self, messages: Vec<Message>) {
        Handle::receive(self, messages);
    }

    fn receive_and_sync(&self, messages: Vec<Message>) {
        Handle::receive_and_sync(self, messages);
    }

    fn peer_down(&self, id: NodeId) {
        Handle::peer_down(self, id);
    }

    fn report_stall(&self, id: NodeId, report: StallReport) {
        Handle::report_stall(self, id, report);
    }

    fn membership(&self) -> Membership {
        self.status().core.membership.clone()
    }

    fn is_slow_peer(&self, id: NodeId) -> bool {
        self.slow_nodes().iter().any(|it| it.id == id)
    }
}

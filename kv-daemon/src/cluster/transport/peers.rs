//! The transport as the rest of the daemon uses it: [`Peers`] forwards requests and reports on
//! connections, [`PeersTransport`] takes the core's messages, [`Core`] receives the Raft messages
//! of peers, and [`Service`] receives the requests that peers forward.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::membership::Membership;
use raft_core::message::Message;
use raft_core::node::Handle;
use raft_core::state_machine::StateMachine;
use raft_core::transport::Transport;
use raft_core::transport::stream::StreamKind;
use raft_core::types::{ClusterId, NodeId};

use crate::cluster::transport::config::{PeerThreads, PeersConfig};
use crate::cluster::transport::forwarding;
use crate::cluster::transport::peer::PeerStats;
use crate::cluster::transport::shared::{Shared, lock};
use kv_service::call::Forwarded;
use kv_service::request::{Answer, Failure, Request};

/// The Raft node that sends and receives through this transport.
pub trait Core: Send + Sync + 'static {
    /// Delivers messages from peers. Never blocks; may drop them.
    fn receive(&self, messages: Vec<Message>);
    /// Delivers messages from peers, and may block until the entries in them are synced.
    fn receive_and_sync(&self, messages: Vec<Message>);
    /// Tells the node that this peer's process seems to have ended.
    fn peer_down(&self, id: NodeId);
    /// The current members with their addresses.
    fn membership(&self) -> Membership;
}

/// Answers the requests that other nodes forward to this one.
pub trait Service: Send + Sync + 'static {
    /// Answers a request that has been forwarded `hops` times. After `time_left` nobody waits for
    /// the answer any more.
    fn call(
        &self,
        request: Request,
        time_left: Duration,
        hops: u8,
    ) -> Pin<Box<dyn Future<Output = Result<Answer, Failure>> + Send>>;
}

/// The connections to all peers. Clones share the same connections.
#[derive(Clone)]
pub struct Peers {
    pub(super) shared: Arc<Shared>,
}

/// Takes the messages that the core sends.
pub struct PeersTransport {
    shared: Arc<Shared>,
}

impl Peers {
    /// A transport whose tasks run on these threads. It delivers nothing before
    /// [`attach`](Peers::attach).
    pub fn new(config: PeersConfig, threads: PeerThreads) -> Peers {
        Peers { shared: Arc::new(Shared::new(config, threads)) }
    }

    /// The transport to start the Raft node with.
    pub fn transport(&self) -> PeersTransport {
        PeersTransport { shared: self.shared.clone() }
    }

    /// Sets the receiver of Raft messages and the handler of forwarded requests. Only the first
    /// call has an effect.
    pub fn attach(&self, core: Arc<dyn Core>, service: Arc<dyn Service>) {
        let _ = self.shared.service.set(service);
        let _ = self.shared.core.set(core);
    }

    /// Forwards a request to the leader, which is asked to answer by `deadline`, and waits for the
    /// answer until `give_up` resolves. Returns `NothingSent` only if no byte of the request has
    /// left this node.
    pub async fn forward(
        &self,
        leader: NodeId,
        request: &Request,
        deadline: Instant,
        give_up: impl Future<Output = ()>,
        hops: u8,
    ) -> Forwarded {
        if *self.shared.stopping.borrow() || leader == self.shared.config.node_id {
            return Forwarded::NothingSent;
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
        let last = *lock(&self.shared.foreign_cluster);
        last.filter(|(_, at)| at.elapsed() < Duration::from_secs(5)).map(|(cluster, _)| cluster)
    }

    /// Records that the peer was found at `address`. New connections use `address` until the peer's
    /// address in the membership changes.
    pub fn set_address(&self, id: NodeId, address: String) {
        let Some(core) = self.shared.core.get() else { return };
        if let Some(member) = core.membership().member(id) {
            *lock(&self.shared.peer(id).address_change) = Some((member.address.clone(), address));
        }
    }

    /// Closes all connections and opens no new ones.
    pub fn stop(&self) {
        self.shared.stopping.send_replace(true);
        for peer in lock(&self.shared.peers).values() {
            peer.close();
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
            let flush = messages.peek().is_none_or(|next| stream_of(next) != stream);
            if message.body.is_reply() {
                self.shared.send_answer(now, message, flush);
            } else {
                self.shared.send_request(now, message, flush);
            }
        }
    }
}

/// Identifies the stream that carries a message: (receiver, stream kind, is an answer). Answers go
/// on the stream that the peer opened, requests on the one that this node opened.
fn stream_of(message: &Message) -> (NodeId, Option<StreamKind>, bool) {
    (message.to, StreamKind::of(&message.body), message.body.is_reply())
}

impl<S: StateMachine> Core for Handle<S>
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

    fn membership(&self) -> Membership {
        self.status().core.membership.clone()
    }
}

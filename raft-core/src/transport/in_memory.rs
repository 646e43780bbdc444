//! A network within one process, for tests, examples and programs that run several nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use std::{io, thread};

use bytes::Bytes;

use super::{Endpoint, MemberTransport, RequestError, Transport};
use crate::message::Message;
use crate::node::{Handle, lock};
use crate::state_machine::StateMachine;
use crate::types::NodeId;

/// Connects the nodes of one process. Clones refer to the same network.
///
/// A message goes directly into the receiver's inbox. If the inbox is full, the message is dropped,
/// so the sender never blocks. Links can be cut, separately for each direction.
#[derive(Clone, Default)]
pub struct InMemoryNetwork {
    shared: Arc<Mutex<NetworkState>>,
}

#[derive(Default)]
struct NetworkState {
    nodes: BTreeMap<NodeId, Arc<dyn NetworkNode>>,
    /// The nodes that have called `listen`, by address.
    listeners: BTreeMap<String, Arc<dyn Endpoint>>,
    /// The links that lose every message, as (sender, receiver).
    cut_links: BTreeSet<(NodeId, NodeId)>,
    /// Nodes whose links lose every message, in both directions.
    isolated_nodes: BTreeSet<NodeId>,
}

impl NetworkState {
    fn can_deliver(&self, from: NodeId, to: NodeId) -> bool {
        !(self.cut_links.contains(&(from, to))
            || self.isolated_nodes.contains(&from)
            || self.isolated_nodes.contains(&to))
    }
}

/// What the network needs from a node. The trait hides the type of the node's state machine.
trait NetworkNode: Send + Sync {
    fn receive(&self, messages: Vec<Message>);
    fn peer_down(&self, peer: NodeId);
}

impl<S: StateMachine> NetworkNode for Handle<S> {
    fn receive(&self, messages: Vec<Message>) {
        Handle::receive(self, messages);
    }

    fn peer_down(&self, peer: NodeId) {
        Handle::peer_down(self, peer);
    }
}

impl NetworkNode for Arc<dyn Endpoint> {
    fn receive(&self, messages: Vec<Message>) {
        Endpoint::receive(&**self, messages);
    }

    fn peer_down(&self, peer: NodeId) {
        Endpoint::peer_down(&**self, peer);
    }
}

impl InMemoryNetwork {
    /// A network without nodes.
    pub fn new() -> InMemoryNetwork {
        InMemoryNetwork::default()
    }

    /// The transport for [`Node::open_member`](crate::node::Node::open_member) at this address. The
    /// address can be any text of the form `host:port`, such as `a:1`.
    pub fn bind(&self, address: &str) -> InMemoryTransport {
        InMemoryTransport { network: self.clone(), address: address.to_owned() }
    }

    /// The transport for [`Node::start`](crate::node::Node::start). Other nodes can reach the
    /// started node only after [`connect`](InMemoryNetwork::connect).
    pub fn transport(&self) -> impl Transport {
        self.bind("")
    }

    /// Delivers messages for `id` to `node` from now on.
    pub fn connect<S: StateMachine>(&self, id: NodeId, node: Handle<S>) {
        lock(&self.shared).nodes.insert(id, Arc::new(node));
    }

    /// Disconnects a node as if its process had ended: messages to it are lost, and the other nodes
    /// are told at once, just as a refused connection would tell them on a real network.
    pub fn disconnect(&self, id: NodeId) {
        let mut state = lock(&self.shared);
        state.nodes.remove(&id);
        let others: Vec<Arc<dyn NetworkNode>> = state.nodes.values().cloned().collect();
        drop(state);
        for other in others {
            other.peer_down(id);
        }
    }

    /// Drops every message from `from` to `to`; the other direction is not affected. No node is
    /// told.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        lock(&self.shared).cut_links.insert((from, to));
    }

    /// Drops every message from and to this node. No node is told.
    pub fn isolate(&self, id: NodeId) {
        lock(&self.shared).isolated_nodes.insert(id);
    }

    /// Restores all links, including the links of isolated nodes.
    pub fn heal(&self) {
        let mut state = lock(&self.shared);
        state.cut_links.clear();
        state.isolated_nodes.clear();
    }
}

/// The transport of one node in an [`InMemoryNetwork`].
#[derive(Clone)]
pub struct InMemoryTransport {
    network: InMemoryNetwork,
    address: String,
}

impl Transport for InMemoryTransport {
    fn send(&mut self, messages: Vec<Message>) {
        // Group the messages by receiver, so that each inbox is locked only once. The network's
        // lock is released before a node receives its messages.
        let mut outgoing: BTreeMap<NodeId, Vec<Message>> = BTreeMap::new();
        for message in messages {
            outgoing.entry(message.to).or_default().push(message);
        }
        for (to, messages) in outgoing {
            let state = lock(&self.network.shared);
            let deliverable: Vec<Message> =
                messages.into_iter().filter(|m| state.can_deliver(m.from, to)).collect();
            let node = state.nodes.get(&to).cloned();
            drop(state);
            if let Some(node) = node {
                node.receive(deliverable);
            }
        }
    }
}

impl MemberTransport for InMemoryTransport {
    fn address(&self) -> String {
        self.address.clone()
    }

    fn listen(&self, node: Arc<dyn Endpoint>) -> io::Result<()> {
        let mut state = lock(&self.network.shared);
        if state.listeners.contains_key(&self.address) {
            return Err(io::Error::new(
                io::ErrorKind::AddrInUse,
                format!("{} is in use", self.address),
            ));
        }
        state.nodes.insert(node.id(), Arc::new(Arc::clone(&node)));
        state.listeners.insert(self.address.clone(), node);
        Ok(())
    }

    fn request(
        &self,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RequestError> {
        let state = lock(&self.network.shared);
        let endpoints = state.listeners.get(&self.address).zip(state.listeners.get(address));
        let endpoints = endpoints.filter(|(from, to)| state.can_deliver(from.id(), to.id()));
        let Some((from, receiver)) = endpoints.map(|(from, to)| (from.id(), Arc::clone(to))) else {
            return Err(RequestError::NotSent(format!("no node can be reached at {address}")));
        };
        drop(state);
        let (to, (answer_sender, answer_receiver)) = (receiver.id(), mpsc::channel());
        // Answer on a separate thread, so that we can time out. A late answer is discarded.
        let answer_thread =
            thread::Builder::new().spawn(move || answer_sender.send(receiver.answer(request)));
        answer_thread.map_err(|error| RequestError::NotSent(error.to_string()))?;
        let answer = answer_receiver.recv_timeout(timeout).ok();
        let answer = answer.filter(|_| lock(&self.network.shared).can_deliver(to, from));
        answer.ok_or_else(|| RequestError::NoAnswer(format!("no answer within {timeout:?}")))
    }

    fn close(&self) {
        let listener = lock(&self.network.shared).listeners.remove(&self.address);
        if let Some(node) = listener {
            self.network.disconnect(node.id());
        }
    }
}

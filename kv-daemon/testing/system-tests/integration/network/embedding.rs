//! Runs raft-core's conformance test for transports on the daemon's transport.

use std::sync::Arc;

use kv_daemon::transport::{LocalNode, PeerServer, PeerThreads, Peers, PeersConfig};
use raft_core::membership::{Member, Membership};
use raft_core::message::Message;
use raft_core::prelude::*;
use raft_core::transport::{Endpoint, Transport, conformance};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

use crate::support::peers::{FakeService, bind_listeners, close_listener, hello_of, serve};

/// Adapts a node of the conformance test to `LocalNode`, the trait through which the daemon's
/// transport delivers messages to a Raft node.
struct LocalNodeAdapter(Arc<dyn Endpoint>);

impl LocalNode for LocalNodeAdapter {
    fn receive(&self, messages: Vec<Message>) {
        self.0.receive(messages);
    }

    fn receive_and_sync(&self, messages: Vec<Message>) {
        self.0.receive(messages);
    }

    fn peer_down(&self, id: NodeId) {
        self.0.peer_down(id);
    }

    fn membership(&self) -> Membership {
        let member = |id: NodeId| {
            Some((id, Member { name: id.to_string(), address: self.0.address_of(id)? }))
        };
        Membership::of_voters([NodeId(1), NodeId(2)].into_iter().filter_map(member))
    }
}

/// The daemon's transport with its threads. Dropping it closes all its sockets.
struct DaemonTransport {
    peers: Peers,
    server: JoinHandle<()>,
    _runtimes: [Runtime; 2],
}

impl Drop for DaemonTransport {
    fn drop(&mut self) {
        close_listener(&self.server);
    }
}

impl Transport for DaemonTransport {
    fn send(&mut self, messages: Vec<Message>) {
        self.peers.transport().send(messages);
    }
}

fn new_runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn start_transport(node: Arc<dyn Endpoint>) -> (String, DaemonTransport) {
    let (main_runtime, log_runtime, listener) =
        (new_runtime(), new_runtime(), bind_listeners(1).remove(0));
    let address = listener.local_addr().unwrap().to_string();
    let [outgoing, control, bulk] = [(); 3].map(|()| main_runtime.handle().clone());
    let threads = PeerThreads { outgoing, control, log: log_runtime.handle().clone(), bulk };
    let peers = Peers::new(PeersConfig::new(node.id(), node.cluster().unwrap()), threads);
    let hello = hello_of(node.id(), &address);
    peers.attach(Arc::new(LocalNodeAdapter(node)), Arc::new(FakeService::default()));
    let peer_server = PeerServer::new(move || hello.clone());
    peer_server.accept_peer_messages(peers.clone());
    let server = serve(&main_runtime, listener, peer_server);
    (address, DaemonTransport { peers, server, _runtimes: [main_runtime, log_runtime] })
}

#[test]
fn the_transport_of_the_daemon_passes_the_conformance_test() {
    conformance::check_messages(start_transport).unwrap();
    conformance::check_peer_down(start_transport).unwrap();
}

//! Tests the transport between peers on a network that drops all packets for a while. In the test,
//! connections opened before the outage stay silent afterwards. Real connections do that too after
//! a long partition, because TCP waits longer and longer before it retransmits.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use kv_daemon::transport::PeersConfig;
use kv_service::call::ForwardResult;
use raft_core::message::Body;
use raft_core::types::NodeId;

use crate::support::peers::{
    CLUSTER, Node, answer_with_success, append, bind_listeners, heartbeat, membership_at, message,
    put,
};
use crate::support::wait_until;

/// A TCP proxy in front of a node. The proxy numbers its connections. Those with a number below
/// `first_live_connection` are *dead*: they stay open, but everything sent on them is lost.
struct Proxy {
    connection_count: AtomicUsize,
    first_live_connection: AtomicUsize,
}

impl Proxy {
    fn start(target_port: u16, listener: TcpListener) -> Arc<Proxy> {
        let proxy = Arc::new(Proxy {
            connection_count: AtomicUsize::new(0),
            first_live_connection: AtomicUsize::new(0),
        });
        let acceptor_proxy = proxy.clone();
        thread::spawn(move || {
            for client in listener.incoming() {
                let connection_number =
                    acceptor_proxy.connection_count.fetch_add(1, Ordering::SeqCst);
                let (Ok(client), Ok(server)) =
                    (client, TcpStream::connect(("127.0.0.1", target_port)))
                else {
                    continue;
                };
                for (from, to) in [(&client, &server), (&server, &client)] {
                    let from = from.try_clone().expect("a socket");
                    let to = to.try_clone().expect("a socket");
                    let proxy = acceptor_proxy.clone();
                    thread::spawn(move || proxy.relay(connection_number, from, to));
                }
            }
        });
        proxy
    }

    fn relay(&self, connection_number: usize, mut from: TcpStream, mut to: TcpStream) {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if !self.is_dead(connection_number) && to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        // On a dead connection, the close is lost too, so the other end never learns of it.
        if !self.is_dead(connection_number) {
            let _ = to.shutdown(Shutdown::Both);
        }
    }

    fn is_dead(&self, connection_number: usize) -> bool {
        connection_number < self.first_live_connection.load(Ordering::SeqCst)
    }

    /// Makes all connections dead, including future ones.
    fn cut(&self) {
        self.first_live_connection.store(usize::MAX, Ordering::SeqCst);
    }

    /// Lets future connections work. Existing connections stay dead.
    fn heal(&self) {
        self.first_live_connection
            .store(self.connection_count.load(Ordering::SeqCst), Ordering::SeqCst);
    }
}

/// Starts two nodes, each behind a proxy.
fn nodes_behind_proxies() -> (Vec<Node>, Vec<Arc<Proxy>>) {
    let (proxy_listeners, node_listeners) = (bind_listeners(2), bind_listeners(2));
    let membership = membership_at(&proxy_listeners);
    let mut proxies = Vec::new();
    let mut nodes = Vec::new();
    for (index, (proxy_listener, node_listener)) in
        proxy_listeners.into_iter().zip(node_listeners).enumerate()
    {
        proxies
            .push(Proxy::start(node_listener.local_addr().expect("a port").port(), proxy_listener));
        let answer_timeout = Duration::from_millis(400);
        let id = NodeId(index as u64 + 1);
        let config = PeersConfig { answer_timeout, ..PeersConfig::new(id, CLUSTER) };
        nodes.push(Node::start_with_config(
            config,
            node_listener,
            membership.clone(),
            Box::new(answer_with_success),
        ));
    }
    (nodes, proxies)
}

/// After the partition, the leader opens new streams to the follower, both for heartbeats and for
/// appends. The follower opens a new connection for the requests that it forwards to the leader.
#[test]
fn dead_connections_are_replaced_after_a_partition() {
    let (nodes, proxies) = nodes_behind_proxies();
    let (leader, follower) = (&nodes[0], &nodes[1]);
    let id_counter = AtomicU64::new(1);
    let next_id = || id_counter.fetch_add(1, Ordering::SeqCst);
    // Like the Raft core, send again: a message is lost if its stream times out.
    let send_until_answered = |what: &str, body: Body| {
        let mut sent_ids = Vec::new();
        wait_until(what, || {
            let message_id = next_id();
            sent_ids.push(message_id);
            leader.send(message(1, 2, message_id, body.clone()));
            thread::sleep(Duration::from_millis(20));
            leader.core.received_ids(Body::is_reply).iter().any(|id| sent_ids.contains(id))
        });
    };
    let long_timeout = Duration::from_secs(60);

    send_until_answered("appends are answered", append(1, 10));
    send_until_answered("heartbeats are answered", heartbeat(1));
    let forward_result =
        follower.block_on(follower.forward(NodeId(1), put(10), long_timeout)).expect("no panic");
    assert!(matches!(forward_result, ForwardResult::Answered(Ok(_))), "{forward_result:?}");

    proxies.iter().for_each(|proxy| proxy.cut());
    let errors_before = leader.peers.stats()[0].error_count;
    let stuck_request = follower.forward(NodeId(1), put(11), long_timeout);
    // Wait until the leader has timed out six times waiting for an answer (400 ms each). By then
    // the follower has heard nothing from the leader for more than two seconds.
    wait_until("heartbeats go unanswered", || {
        thread::sleep(Duration::from_millis(20));
        leader.send(message(1, 2, next_id(), heartbeat(2)));
        errors_before + 6 <= leader.peers.stats()[0].error_count
    });
    assert!(
        !stuck_request.is_finished(),
        "the request must still wait, because TCP has not noticed the outage"
    );

    proxies.iter().for_each(|proxy| proxy.heal());
    send_until_answered("heartbeats are answered again", heartbeat(3));
    send_until_answered("appends are answered again", append(2, 10));
    assert_eq!(follower.block_on(stuck_request).expect("no panic"), ForwardResult::Unanswered);
    let forward_result =
        follower.block_on(follower.forward(NodeId(1), put(12), long_timeout)).expect("no panic");
    assert!(matches!(forward_result, ForwardResult::Answered(Ok(_))), "{forward_result:?}");
    // Only the network was down, so the Raft core must not be told that the leader is gone.
    assert!(follower.core.down_peers.lock().expect("not poisoned").is_empty());
}

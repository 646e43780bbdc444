//! Forming a cluster over real sockets. New nodes find each other with *hello* requests, which ask
//! the node at an address who it is and whether it belongs to a cluster.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::support::peers::{self, bind_listeners};
use crate::support::wait_until;
use kv_daemon::cluster::discovery::{self, fetch_hello};
use kv_daemon::cluster::transport::PeerServer;
use raft_core::bootstrap::{Bootstrap, BootstrapDecision, Formation, Identity, PeerSpec};
use raft_core::internal::Deadlines;
use raft_core::types::{NodeId, Time};

#[test]
fn three_nodes_form_one_cluster_over_sockets() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let listeners = bind_listeners(3);
    let ports: Vec<u16> =
        listeners.iter().map(|l| l.local_addr().expect("a bound port").port()).collect();
    let started_at = Instant::now();
    let now = move || Time(started_at.elapsed().as_nanos() as u64);
    let mut tasks = Vec::new();
    for (node_index, listener) in listeners.into_iter().enumerate() {
        // Each node lists all three nodes as peers: itself as 127.0.0.1, the others as localhost.
        // The nodes must form one cluster although their lists spell the addresses differently.
        let peer_spec = |(peer_index, port): (usize, &u16)| {
            let host = if peer_index == node_index { "127.0.0.1" } else { "localhost" };
            format!("{host}:{port}").parse::<PeerSpec>().expect("a valid host:port")
        };
        let peers = ports.iter().enumerate().map(peer_spec).collect();
        let me = Identity {
            node_id: NodeId(0xa0 + node_index as u64),
            name: format!("node{node_index}"),
            address: format!("localhost:{}", ports[node_index]),
        };
        let bootstrap =
            Arc::new(Mutex::new(Bootstrap::new(me, peers, Duration::ZERO, "0.1.0", now())));
        let bootstrap_for_hello = bootstrap.clone();
        let peer_server =
            PeerServer::new(move || bootstrap_for_hello.lock().expect("not poisoned").hello());
        peers::serve(&runtime, listener, peer_server.clone());
        let discover =
            async move { discovery::run(bootstrap, &peer_server, true, None, now).await };
        tasks.push(runtime.spawn(discover));
    }
    let decisions = tasks.into_iter().map(|task| runtime.block_on(task).expect("no panic"));
    let formations: Vec<Formation> = decisions
        .map(|decision| match decision {
            BootstrapDecision::Form(formation) | BootstrapDecision::AlreadyFormed(formation) => {
                formation
            }
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(formations[0].membership.members().count(), 3);
    assert!(formations.iter().all(|formation| *formation == formations[0]));
}

#[test]
fn a_node_without_a_cluster_answers_only_hello() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let listener = bind_listeners(1).remove(0);
    let address = format!("localhost:{}", listener.local_addr().expect("a bound port").port());
    let expected = peers::hello_of(NodeId(1), &address);
    let answer = expected.clone();
    peers::serve(&runtime, listener, PeerServer::new(move || answer.clone()));
    assert_eq!(runtime.block_on(fetch_hello(&address, None, Deadlines::default())), Ok(expected));
    for kind in ["heartbeat", "request-vote", "append-entries", "propose"] {
        let request_head = format!("POST /raft/{kind} HTTP/1.1\nkv-from: 2");
        let (status, text) = peers::send_http(&address, &request_head, b"");
        assert_eq!(status, 503, "{text}");
        assert!(text.contains("not joined a cluster yet"), "{text}");
    }
}

#[test]
fn an_invalid_hello_and_a_refused_connection_are_different_errors() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let listener = bind_listeners(1).remove(0);
    let address = format!("localhost:{}", listener.local_addr().expect("a bound port").port());
    let server = std::thread::spawn(move || {
        use std::io::{Read, Write};
        let (mut stream, _) = listener.accept().expect("a request arrives");
        let _ = stream.read(&mut [0; 1024]);
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi");
        drop(listener);
    });
    let error = runtime
        .block_on(fetch_hello(&address, None, Deadlines::default()))
        .expect_err("`hi` is not a valid hello");
    assert!(error.contains("not a hello"), "{error}");
    server.join().expect("no panic");
    // If another test forks, the child inherits the listener and keeps it open until `exec`.
    wait_until("the error says that the connection was refused", || {
        let error = runtime
            .block_on(fetch_hello(&address, None, Deadlines::default()))
            .expect_err("nobody answers");
        error.contains("connection refused")
    });
}

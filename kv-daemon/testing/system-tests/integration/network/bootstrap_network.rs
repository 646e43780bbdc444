//! *Hello* requests over real sockets. They ask the node at an address who it is and whether it
//! belongs to a cluster.

use kv_daemon::transport::PeerServer;
use kv_daemon::transport::discovery::fetch_hello;
use raft_core::internal::Deadlines;
use raft_core::types::NodeId;

use crate::support::peers::{self, bind_listeners};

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
    });
    let error = runtime
        .block_on(fetch_hello(&address, None, Deadlines::default()))
        .expect_err("`hi` is not a valid hello");
    assert!(error.contains("not a hello"), "{error}");
    server.join().expect("no panic");

    // This socket keeps its port, and does not listen.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let address = socket.local_addr().expect("a bound port").to_string();
    let error = runtime
        .block_on(fetch_hello(&address, None, Deadlines::default()))
        .expect_err("nobody answers");
    assert!(error.contains("connection refused"), "{error}");
}

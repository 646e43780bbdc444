//! Limits for clients: slow headers and bodies, idle connections, too many connections, large
//! bodies and malformed requests. The tests set small limits and do not check how long anything
//! takes.

use std::thread;
use std::time::Duration;

use crate::support::http::{Connection, Request};
use crate::support::one_node::OneNode;
use crate::support::{TIMEOUT, wait_for, wait_until};

const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

#[test]
fn a_client_that_never_completes_its_headers_is_disconnected() {
    let node = OneNode::start_with("", |config| config.http.head_timeout = SHORT_TIMEOUT);
    let mut slow = node.connect();
    slow.send(b"GET /health HTTP/1.1\r\nhost: te").unwrap();
    let mut healthy = node.connect();
    assert!(slow.wait_closed(), "the slow client was not disconnected");
    assert_eq!(healthy.call(&Request::get("/livez")).unwrap().status, 200);
}

#[test]
fn an_idle_connection_is_closed() {
    let node = OneNode::start_with("", |config| config.http.idle_timeout = SHORT_TIMEOUT);
    let mut client = node.connect();
    assert_eq!(client.call(&Request::get("/livez")).unwrap().status, 200);
    assert!(client.wait_closed());
}

#[test]
fn a_body_that_stalls_is_refused_with_408() {
    let node = OneNode::start_with("", |config| config.http.body_timeout = SHORT_TIMEOUT);
    let mut client = node.connect();
    client.send(b"PUT /kv/a HTTP/1.1\r\nhost: test\r\ncontent-length: 10\r\n\r\n12345").unwrap();
    let reply = client.receive("PUT").unwrap();
    assert_eq!((reply.status, reply.problem().as_str()), (408, "too-slow"));
    assert_eq!(reply.json()["outcome"], "not_applied");
    assert_eq!(node.get("/kv/a").status, 404);
}

#[test]
fn a_connection_above_the_limit_is_refused_with_503() {
    let node = OneNode::start_with("", |config| config.http.connections_max = 2);
    // Connections that the test opened while the node was starting may still be closing, so retry.
    let mut open_connections: Vec<Connection> = Vec::new();
    wait_until("two connections are held", || {
        let mut client = node.connect();
        let _ = client.send(b"GET /health HTTP/1.1\r\nhost: test\r\n\r\n");
        if client.receive("GET").is_ok_and(|reply| reply.status == 200) {
            open_connections.push(client);
        }
        open_connections.len() == 2
    });
    let reply = node.connect().call(&Request::get("/health")).unwrap();
    assert_eq!((reply.status, reply.header("retry-after")), (503, "1"));
    assert_eq!(reply.json()["type"], "urn:kv:connections");
    assert_eq!(reply.header("connection"), "close");
    // After a refusal, the node reads the rest of the upload. Otherwise the client could lose the
    // response.
    wait_until("the body of a refused request is read", || {
        let mut upload = node.connect();
        let head = "PUT /kv/a HTTP/1.1\r\nhost: test\r\ncontent-length: 2000000\r\n\r\n";
        upload.send(head.as_bytes()).unwrap();
        assert_eq!(upload.receive("PUT").unwrap().status, 503);
        // If the node had closed the connection, the second or third send would fail.
        (0..3).all(|_| {
            thread::sleep(Duration::from_millis(50));
            upload.send(&[0; 100_000]).is_ok()
        })
    });
    // `/livez` still answers, so that a supervisor does not restart a node that merely has too many
    // clients.
    assert_eq!(node.connect().call(&Request::get("/livez")).unwrap().status, 200);
    // Other nodes can still connect. Otherwise clients could prevent an election.
    let mut peer = node.connect();
    assert_eq!(peer.call(&Request::get("/raft/hello")).unwrap().status, 200);
    assert!(peer.wait_closed(), "the connection of a peer must be closed after one answer");

    open_connections.pop();
    wait_until("a new connection is accepted again", || {
        let mut client = node.connect();
        let _ = client.send(b"GET /health HTTP/1.1\r\nhost: test\r\n\r\n");
        client.receive("GET").is_ok_and(|reply| reply.status == 200)
    });
}

/// Uploads share a memory budget. Only received bytes count against it, so slow clients that
/// announce large bodies do not block others.
#[test]
fn large_bodies_share_a_budget() {
    let node = OneNode::start_with("", |config| {
        config.http.bodies_bytes_max = 1 << 20;
        config.http.body_timeout = TIMEOUT;
    });
    let begin_upload = |sent: usize| {
        let mut client = node.connect();
        let head = "PUT /kv/a HTTP/1.1\r\nhost: test\r\ncontent-length: 1000000\r\n\r\n";
        client.send(head.as_bytes()).and_then(|()| client.send(&vec![0; sent])).unwrap();
        client
    };
    let small_upload_gets = |expected: u16| {
        let mut client = node.connect();
        let head = "PUT /kv/b HTTP/1.1\r\nhost: test\r\ncontent-length: 500000\r\n\r\n";
        let _ = client.send(head.as_bytes()).and_then(|()| client.send(&[1; 500_000]));
        client.receive("PUT").is_ok_and(|reply| {
            let busy = reply.status == 429;
            assert!(!busy || reply.header("retry-after") == "1");
            reply.status == expected
        })
    };
    let barely_started_uploads: Vec<_> = (0..5).map(|_| begin_upload(1000)).collect();
    assert!(small_upload_gets(201), "bytes that were only announced must take no memory");
    // The memory of the previous upload may still be in use, so retry.
    let mut almost_done_upload = wait_for("there is no memory left for another upload", || {
        let client = begin_upload(900_000);
        small_upload_gets(429).then_some(client)
    });
    almost_done_upload.send(&[0; 100_000]).unwrap();
    assert_eq!(almost_done_upload.receive("PUT").unwrap().status, 201);
    wait_until("the budget is free again", || small_upload_gets(200));
    drop(barely_started_uploads);
}

#[test]
fn json_responses_that_nobody_reads_take_limited_memory() {
    let node = OneNode::start_with("", |config| {
        config.http.bodies_bytes_max = 40 << 20;
        config.http.write_timeout = TIMEOUT;
    });
    // The value is too large for the socket buffers, so an unread response stays in memory.
    let value = vec![b'7'; 20 << 20];
    assert_eq!(node.put("/kv/large", &value).status, 201);
    let json = || node.ask("GET", "/kv/large", &["accept: application/json"], b"");
    let mut slow = node.connect();
    slow.send(b"GET /kv/large HTTP/1.1\r\nhost: test\r\naccept: application/json\r\n\r\n").unwrap();
    slow.read_head().unwrap();
    let refused = json();
    assert_eq!((refused.status, refused.header("retry-after")), (429, "1"));
    assert_eq!(
        node.get("/kv/large").body,
        value,
        "a raw value needs no extra memory, so it must be served"
    );
    drop(slow);
    wait_until("the memory is free again", || json().status == 200);
}

#[test]
fn malformed_requests_end_only_their_own_connection() {
    let node = OneNode::start("");
    for bytes in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"[..],
        b"GET / HTTP/9.9\r\n\r\n",
        b"PUT /kv/a HTTP/1.1\r\nhost: t\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
        b"PUT /kv/a HTTP/1.1\r\nhost: t\r\ncontent-length: -1\r\n\r\n",
    ] {
        let mut client = node.connect();
        client.send(bytes).unwrap();
        // The node may answer first. Then it closes the connection.
        while let Ok(reply) = client.receive("PUT") {
            assert!(400 <= reply.status, "{reply:?}");
        }
    }
    let mut client = node.connect();
    let head = format!("GET /livez HTTP/1.1\r\nhost: t\r\nx: {}\r\n\r\n", "a".repeat(40 << 10));
    // hyper answers 431 or closes the connection. Either way the headers do not fill the memory.
    let _ = client.send(head.as_bytes());
    assert!(client.receive("GET").map_or(true, |reply| reply.status == 431));
    assert_eq!(node.get("/livez").status, 200);
}

#[test]
fn a_full_store_refuses_writes_that_need_more_memory_until_it_has_room_again() {
    let node = OneNode::start("--quota 1MiB");
    let value = vec![b'v'; 100_000];
    assert_eq!(
        node.put("/kv/too-large", &vec![0; 2 << 20]).status,
        507,
        "a value larger than the quota must be refused"
    );
    let mut keys = 0;
    let refused = loop {
        let reply = node.put(&format!("/kv/k{keys}"), &value);
        if reply.status != 201 {
            break reply;
        }
        keys += 1;
        assert!(keys < 1000, "the quota is never reached");
    };
    let json = refused.json();
    assert_eq!((refused.status, &json["type"]), (507, &"urn:kv:quota".into()), "{json}");
    assert_eq!(json["outcome"], "not_applied");
    assert!(node.get("/health").json()["warning"].as_str().unwrap().contains("--quota"));
    // Reads, and writes that free memory, still succeed.
    assert_eq!(node.put("/kv/k0", b"smaller").status, 200);
    assert_eq!(node.get("/kv/k1").body, value);
    assert_eq!(node.ask("DELETE", "/kv?prefix=k", &[], b"").status, 200);
    wait_until("the store has room again", || node.put("/kv/new", &value).status < 300);
    assert_eq!(node.get("/health").json().get("warning"), None);
}

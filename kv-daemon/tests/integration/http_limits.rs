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
    let node = OneNode::start_with("", |config| config.http.header_timeout = SHORT_TIMEOUT);
    let mut slow_client = node.connect();
    slow_client.send(b"GET /health HTTP/1.1\r\nhost: te").unwrap();
    let mut healthy_client = node.connect();
    assert!(slow_client.wait_closed(), "the slow client was not disconnected");
    assert_eq!(healthy_client.call(&Request::get("/livez")).unwrap().status, 200);
}

#[test]
fn an_idle_connection_is_closed() {
    let node = OneNode::start_with("", |config| config.http.idle_timeout = SHORT_TIMEOUT);
    // A connection is also idle before its first request, and may be closed then.
    let mut client = wait_for("a connection is served", || {
        let mut client = node.connect();
        assert_eq!(client.call(&Request::get("/livez")).ok()?.status, 200);
        Some(client)
    });
    assert!(client.wait_closed());
}

#[test]
fn a_body_that_stalls_is_refused_with_408() {
    let node = OneNode::start_with("", |config| config.http.body_timeout = SHORT_TIMEOUT);
    let mut client = node.connect();
    client.send(b"PUT /kv/a HTTP/1.1\r\nhost: test\r\ncontent-length: 10\r\n\r\n12345").unwrap();
    let reply = client.receive("PUT").unwrap();
    assert_eq!((reply.status, reply.problem_kind().as_str()), (408, "too-slow"));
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
    // After a refusal, the node must still read the rest of the upload. Closing a socket with
    // unread data would reset the connection, and the client could lose the response.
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
    // Other nodes can still connect. Otherwise clients could prevent an election by using up all
    // connections.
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

/// The thread that parses large bodies neither accepts connections nor answers probes.
#[test]
fn new_connections_probes_and_small_requests_do_not_wait_for_long_work() {
    let node = OneNode::start("");
    node.put("/kv/a?timeout=1m", b"1");
    node.while_background_is_busy(|| {
        for path in ["/livez", "/health/live", "/raft/hello"] {
            assert_eq!(node.get(path).status, 200, "{path}");
        }
        assert!(matches!(node.get("/readyz").status, 200 | 503));
        let transaction = br#"{"success":[{"get":{"key":"a"}},{"list":{"prefix":"a"}}]}"#;
        assert_eq!(node.request("POST", "/txn?timeout=1m", &[], transaction).status, 200);
    });
}

/// Uploads share a memory budget. Only received bytes count against the budget, so slow clients
/// that announce large bodies do not block others.
#[test]
fn large_bodies_share_a_memory_budget() {
    let node = OneNode::start_with("", |config| {
        config.http.total_body_bytes_max = 1 << 20;
        config.http.body_timeout = TIMEOUT;
    });
    // Sending fails if the node has refused the upload and closed the connection.
    let begin_upload = |key: &str, total_bytes: usize, sent_bytes: usize| {
        let mut client = node.connect();
        let head = format!(
            "PUT /kv/{key} HTTP/1.1\r\nhost: test\r\ncontent-length: {total_bytes}\r\n\r\n"
        );
        let _ = client.send(head.as_bytes()).and_then(|()| client.send(&vec![0; sent_bytes]));
        client
    };
    let finish_upload = |mut client: Connection, remaining_bytes: usize| {
        let _ = client.send(&vec![0; remaining_bytes]);
        let reply = client.receive("PUT").ok()?;
        assert!(reply.status != 429 || reply.header("retry-after") == "1");
        Some(reply.status)
    };
    let small_upload = || finish_upload(begin_upload("small", 500_000, 0), 500_000);

    let barely_started_uploads = [(); 5].map(|()| begin_upload("slow", 1_000_000, 1000));
    assert_eq!(small_upload(), Some(201), "bytes that were only announced must take no memory");
    // The node reads both uploads at the same time. When the budget runs out, it may refuse either
    // of them, or both. So retry until it refuses only the small one.
    wait_until("a large upload succeeds and leaves no memory for a small one", || {
        let large_upload = begin_upload("large", 1_000_000, 900_000);
        let small_status = small_upload();
        let large_status = finish_upload(large_upload, 100_000);
        matches!((small_status, large_status), (Some(429), Some(200 | 201)))
    });
    wait_until("the budget is free again", || small_upload() == Some(200));
    drop(barely_started_uploads);
}

#[test]
fn json_responses_that_nobody_reads_take_limited_memory() {
    let node = OneNode::start_with("", |config| {
        config.http.total_body_bytes_max = 40 << 20;
        config.http.write_timeout = TIMEOUT;
    });
    // The list takes 21 MiB, too much for the socket buffers, so an unread response stays in memory.
    for number in 0..56 {
        assert_eq!(node.put(&format!("/kv/k{number}"), &vec![1; 64 << 10]).status, 201);
    }
    let value = vec![b'7'; 20 << 20];
    assert_eq!(node.put("/kv/large", &value).status, 201);
    let get_as_json = || node.get("/kv?prefix=k");
    let mut slow_client = node.connect();
    slow_client.send(b"GET /kv?prefix=k HTTP/1.1\r\nhost: test\r\n\r\n").unwrap();
    slow_client.read_head().unwrap();
    let refusal = get_as_json();
    assert_eq!((refusal.status, refusal.header("retry-after")), (429, "1"));
    assert_eq!(
        node.get("/kv/large").body,
        value,
        "a raw value needs no extra memory, so it must be served"
    );
    drop(slow_client);
    wait_until("the memory is free again", || get_as_json().status == 200);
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
        assert!(client.wait_closed(), "{}", bytes.escape_ascii());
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
    let mut key_count = 0;
    let refusal = loop {
        let reply = node.put(&format!("/kv/k{key_count}"), &value);
        if reply.status != 201 {
            break reply;
        }
        key_count += 1;
        assert!(key_count < 1000, "the quota is never reached");
    };
    let json = refusal.json();
    assert_eq!((refusal.status, &json["type"]), (507, &"urn:kv:quota".into()), "{json}");
    assert_eq!(json["outcome"], "not_applied");
    // The node shares its process with other tests, so it may also warn of the memory that they use.
    let warns = || node.get("/health").json()["problems"].to_string().contains("of its quota");
    assert!(warns());
    // Reads, and writes that free memory, still succeed.
    assert_eq!(node.put("/kv/k0", b"smaller").status, 200);
    assert_eq!(node.get("/kv/k1").body, value);
    assert_eq!(node.request("DELETE", "/kv?prefix=k", &[], b"").status, 200);
    wait_until("the store has room again", || node.put("/kv/new", &value).status < 300);
    // The warning is based on an estimate that is only updated periodically.
    wait_until("the warning ends", || !warns());
}

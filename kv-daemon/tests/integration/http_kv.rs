//! Requests for keys, on a single node: limits, and which keys are valid.
//! `transcripts/keys.md` has status codes, conditions and lists.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use crate::support::http::Request;
use crate::support::one_node::OneNode;
use crate::support::wait_until;

#[test]
fn head_is_get_without_a_body() {
    let node = OneNode::start("");
    node.put("/kv/a", b"12345");
    let mut client = node.connect();
    let get = client.call(&Request::get("/kv/a")).unwrap();
    let head = client.call(&Request::new("HEAD", "/kv/a")).unwrap();
    assert_eq!((head.status, head.header("content-length")), (200, "5"));
    assert_eq!(head.header("etag"), get.header("etag"));
    // If a body followed the response to HEAD, the client could not parse the next responses.
    assert_eq!(client.call(&Request::new("HEAD", "/kv/b")).unwrap().status, 404);
    assert_eq!(client.call(&Request::new("HEAD", "/health")).unwrap().status, 200);
    assert_eq!(client.call(&Request::get("/kv/a")).unwrap().text(), "12345");
}

/// With the defaults of Varnish, a client read its old value after a write, and a dead node stayed ready.
#[test]
fn no_cache_may_answer_a_read_by_itself() {
    let node = OneNode::start("");
    assert_eq!(node.put("/kv/a", b"1").header("cache-control"), "");
    let unchanged = format!("If-None-Match: {}", node.get("/kv/a").header("etag"));
    let mut responses = vec![
        (304, node.request("GET", "/kv/a", &[&unchanged], b"")),
        (200, node.request("HEAD", "/kv/a", &[], b"")),
        (404, node.get("/kv/b")),
        (200, node.request("POST", "/v3/kv/range", &[], br#"{"key":"YQ=="}"#)),
    ];
    let targets = "/kv/a /kv/a?stale /kv /leases /livez /health /cluster/status /metrics /ui";
    responses.extend(targets.split(' ').map(|it| (200, node.get(it))));
    for (status, response) in responses {
        let found = (response.status, response.header("cache-control"));
        assert_eq!(found, (status, "no-cache"), "{}", response.text());
    }
}

#[test]
fn a_partial_or_compressed_body_does_not_replace_the_value() {
    let node = OneNode::start("");
    node.put("/kv/a", b"hello world");
    for (header, status) in [("Content-Range: bytes 6-10/11", 400), ("Content-Encoding: GZIP", 415)]
    {
        let reply = node.request("PUT", "/kv/a", &[header], b"world");
        assert_eq!((reply.status, &reply.json()["outcome"]), (status, &json!("not_applied")));
    }
    let mut connection = node.connect();
    let head = "PUT /kv/a HTTP/1.1\r\nhost: x\r\ntransfer-encoding: gzip, chunked\r\n\r\n";
    connection.send(format!("{head}0\r\n\r\n").as_bytes()).unwrap();
    assert_eq!(connection.receive("PUT").unwrap().status, 501);
    assert_eq!(node.get("/kv/a").text(), "hello world");
}

#[test]
fn a_key_is_the_rest_of_the_path_decoded_once() {
    let node = OneNode::start("");
    let cases: [(&str, &str); 9] = [
        ("/kv//a", "/a"),
        ("/kv/a/", "a/"),
        ("/kv/a+b", "a+b"),
        ("/kv/..", ".."),
        ("/kv/../x", "../x"),
        ("/kv/%00", "\0"),
        ("/kv/%2541", "%41"),
        ("/kv/a%3Fb", "a?b"),
        ("/kv/%C3%A9", "é"),
    ];
    for (path, key) in cases {
        assert_eq!(node.put(path, path.as_bytes()).json()["key"], key, "{path}");
    }
    for (path, _) in cases {
        assert_eq!(node.get(path).text(), path);
    }
    assert_eq!(node.put("/kv/%ff", b"x").json()["key_b64"], "/w==");
    assert_eq!(node.get("/kv/%FF").text(), "x");

    for path in ["/kv/", "/kv/%", "/kv/%g0"] {
        assert_eq!(node.put(path, b"x").problem_kind(), "invalid", "{path}");
    }
    let longest_key = "k".repeat(4096);
    assert_eq!(node.put(&format!("/kv/{longest_key}"), b"x").status, 201);
    let reply = node.put(&format!("/kv/{longest_key}k"), b"x");
    assert_eq!((reply.status, reply.problem_kind().as_str()), (414, "key-too-long"));
    assert_eq!(node.put(&format!("/kv/{}", "%6b".repeat(4096)), b"y").status, 200);
}

#[test]
fn unknown_methods_and_paths_are_refused() {
    let node = OneNode::start("");
    let cases = [
        ("PATCH", "/kv/a", "GET, HEAD, PUT, DELETE, OPTIONS"),
        ("POST", "/kv/a", "GET, HEAD, PUT, DELETE, OPTIONS"),
        ("PUT", "/kv", "GET, HEAD, DELETE, OPTIONS"),
        ("GET", "/txn", "POST, OPTIONS"),
        ("GET", "/cluster/snapshot", "POST, OPTIONS"),
        ("HEAD", "/cluster/snapshot", "POST, OPTIONS"),
        ("DELETE", "/cluster/leader", "GET, HEAD, POST, OPTIONS"),
        ("PUT", "/metrics", "GET, HEAD, OPTIONS"),
    ];
    for (method, path, allow) in cases {
        let reply = node.request(method, path, &[], b"");
        assert_eq!((reply.status, reply.header("allow")), (405, allow), "{method} {path}");
        let options = node.request("OPTIONS", path, &[], b"");
        assert_eq!((options.status, options.header("allow")), (204, allow), "OPTIONS {path}");
    }
    for path in ["/nothing", "/kvx", "/health/", "/api/v2/health"] {
        assert_eq!(node.get(path).problem_kind(), "no-route", "{path}");
    }
}

/// `?ttl` and base64 also work for large values, which are handled on a different thread than small
/// values.
#[test]
fn a_large_value_can_be_written_with_a_ttl_or_in_base64() {
    let node = OneNode::start("");
    let value = vec![7; 2 << 20];
    assert_eq!(node.put("/kv/expires?ttl=1h", &value).status, 201);
    let json = json!({"value": STANDARD.encode(&value)}).to_string();
    assert_eq!(node.put("/api/v1/kv/encoded", json.as_bytes()).status, 201);
    for path in ["/kv/expires", "/kv/encoded"] {
        assert!(node.get(path).body == value, "{path}");
    }
}

#[test]
fn a_value_can_have_any_bytes_up_to_the_limit() {
    let node = OneNode::start("--max-value-size 1MiB");
    let value: Vec<u8> =
        (0..1 << 20).map(|offset: u32| offset.to_le_bytes()[offset as usize % 3]).collect();
    assert_eq!(node.put("/kv/big", &value).status, 201);
    assert_eq!(node.get("/kv/big").body, value);
    assert_eq!(node.put("/kv/empty", b"").status, 201);
    assert_eq!(node.get("/kv/empty").body, b"");

    let reply = node.put("/kv/more", &[0; (1 << 20) + 1]);
    assert_eq!((reply.status, reply.problem_kind().as_str()), (413, "too-large"));
    assert_eq!(reply.json()["outcome"], "not_applied");
    assert_eq!(node.get("/kv/more").status, 404);
}

#[test]
fn chunked_uploads_have_the_same_limit() {
    let node = OneNode::start("--max-value-size 1MiB");
    let mut client = node.connect();
    client.begin_chunked_put("/kv/a").unwrap();
    for piece in ["abc", "-", "def", ""] {
        client.send_chunk(piece.as_bytes()).unwrap();
    }
    assert_eq!(client.receive("PUT").unwrap().status, 201);
    assert_eq!(client.call(&Request::get("/kv/a")).unwrap().text(), "abc-def");

    client.begin_chunked_put("/kv/a").unwrap();
    for _ in 0..17 {
        client.send_chunk(&[7; 1 << 16]).unwrap();
    }
    // The node answers although the client has not finished the upload.
    let reply = client.receive("PUT").unwrap();
    assert_eq!((reply.status, reply.problem_kind().as_str()), (413, "too-large"));
    assert_eq!(node.get("/kv/a").text(), "abc-def");
}

#[test]
fn an_upload_above_the_limit_is_refused_before_it_is_sent() {
    let node = OneNode::start("--max-value-size 1KiB");
    let mut client = node.connect();
    let head = "PUT /kv/a HTTP/1.1\r\nhost: test\r\ncontent-length: 1025\r\n\
                expect: 100-continue\r\n\r\n";
    client.send(head.as_bytes()).unwrap();
    assert_eq!(client.receive("PUT").unwrap().status, 413);
}

#[test]
fn reads_have_consistency_levels() {
    let node = OneNode::start("");
    node.put("/kv/a", b"x");
    for (query, level) in [
        ("", "linearizable"),
        ("?consistency=strong", "linearizable"),
        ("?consistency=l", "linearizable"),
        ("?consistent", "linearizable"),
        ("?consistency=stale", "stale"),
        ("?consistency=none", "stale"),
        ("?consistency=s&max_stale=1h", "stale"),
        ("?stale", "stale"),
    ] {
        let reply = node.get(&format!("/kv/a{query}"));
        assert_eq!((reply.text(), reply.header("kv-consistency")), ("x", level), "{query}");
        let list = node.get(&format!("/kv{query}"));
        assert_eq!(list.header("kv-consistency"), level, "{query}");
        assert_eq!(reply.header("kv-last-contact-ms").is_empty(), level != "stale", "{query}");
    }
    assert_eq!(node.get("/kv/a?stale&consistent").problem_kind(), "invalid");
}

/// Pitfall 37 of `docs/raft.md`: a restarted single node applies the writes that it had
/// acknowledged.
#[test]
fn pitfall_37_acknowledged_writes_survive_a_restart() {
    let mut node = OneNode::start("");
    node.put("/kv/a", b"x");
    node.put("/kv/a", b"y");
    node.restart();
    let response = node.get("/kv/a");
    assert_eq!(
        (response.text(), response.header("etag"), response.header("kv-version")),
        ("y", "\"3\"", "2")
    );
    assert_eq!(node.put("/kv/a", b"z").json()["revision"], 4);
}

#[test]
fn an_upload_that_streams_has_the_same_limit() {
    let node = OneNode::start("--max-value-size 8MiB");
    let mut client = node.connect();
    client.begin_chunked_put("/kv/a?timeout=100s").unwrap();
    client.send_chunk(&vec![7; 8 << 20]).unwrap();
    wait_until("parts are staged", || 0 < node.get("/metrics").metric("kv_values_staged_bytes"));
    client.send_chunk(b"7").unwrap();
    assert_eq!(client.receive("PUT").unwrap().status, 413);
    assert_eq!(node.get("/kv/a").status, 404);
}

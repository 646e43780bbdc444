//! Reads and writes of values that a node keeps in files.

use serde_json::json;

use crate::support::etcd::{GrpcClient, base64, post_json};
use crate::support::http::{Request, Response, send_once};
use crate::support::one_node::OneNode;
use crate::support::random::Random;
use crate::support::wait_until;

/// Longer than two parts of an upload, and no multiple of a chunk.
const STREAMED_BYTES: usize = 4_500_000;

#[test]
fn every_way_to_read_returns_the_value() {
    let mut node = OneNode::start("");
    let [old, text, other] = ["old ", "new ", "abc "].map(|word| word.repeat(500));
    for (key, value) in [("/kv/a", &old), ("/kv/a", &text), ("/kv/b", &other)] {
        put(&node, key, value.as_bytes());
    }
    wait_until("a snapshot is taken", || {
        node.request("POST", "/cluster/snapshot", &[], b"").status == 200
    });
    node.restart();
    assert_eq!(metric(&node, "kv_values_reads_total"), 0, "a start reads no value");

    let if_greater = |operations| {
        json!({ "compare": [{ "key": "a", "op": ">", "value": other }], "success": operations })
            .to_string()
    };
    let read = if_greater(json!([{ "get": { "key": "a" } }]));
    let write = if_greater(json!([{ "get": { "key": "a" } }, { "delete": { "key": "c" } }]));
    for request in [
        Request::get("/kv/a").with_headers(&["Accept: application/json"]),
        Request::get("/kv"),
        Request::get("/kv?separator=/"),
        Request::get("/kv").with_headers(&["Accept: application/x-ndjson"]),
        Request::post("/txn", read.as_bytes()),
        Request::post("/txn", write.as_bytes()),
    ] {
        let response = call(&node, &request);
        assert!(response.text().contains(&text), "{}: {}", request.target, response.text());
        assert!(response.text().contains(r#""version":2"#), "{}", request.target);
    }
    assert_eq!(node.get("/kv/a").header("kv-version"), "2");
    assert_eq!(node.get("/kv/a?rev=2").body, old.as_bytes());

    let port = node.port();
    let range = json!({ "key": base64("a"), "range_end": base64("c"), "sort_target": "VALUE", "sort_order": "ASCEND" });
    let sorted = &post_json(port, "kv/range", range)["kvs"];
    assert_eq!(sorted[0]["value"], base64(&other));
    assert_eq!(sorted[1]["value"], base64(&text));
    let client = GrpcClient::connect(port);
    let mut watch =
        client.watch(json!({ "key": base64("a"), "start_revision": 3, "prev_kv": true }));
    let event = client.next_response(&mut watch).events.remove(0);
    assert_eq!(event.kv.unwrap().value, text);
    assert_eq!(event.prev_kv.unwrap().value, old);
    let mut connection = node.connect();
    connection.send(b"GET /watch?key=a&from=3&prev HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    connection.read_head().unwrap();
    let event = String::from_utf8(connection.read_chunk().unwrap()).unwrap();
    assert!(event.contains(&text) && event.contains(&old), "{event}");

    // A refusal of work that reads files is not taken for damage.
    put(&node, "/kv/large", &[b'x'; 900_000]);
    let too_much = if_greater(json!(vec![json!({ "get": { "key": "large" } }); 10]));
    let response = call(&node, &Request::post("/txn", too_much.as_bytes()));
    assert!(response.text().contains("read less at a time"), "{}", response.text());
}

#[test]
fn a_range_is_served_from_a_value_of_any_size() {
    let node = OneNode::start("");
    for length in [100, 5000, 900_000] {
        let value = value(0, length);
        put(&node, "/kv/v", &value);
        let get = |range: &str, other: &str| {
            call(
                &node,
                &Request::get("/kv/v").with_headers(&[&format!("Range: bytes={range}"), other]),
            )
        };
        let if_same = format!("If-Range: {}", node.get("/kv/v").header("etag"));
        let middle = length / 4..length * 3 / 4;
        for (text, range) in [
            ("0-0", 0..1),
            ("-7", length - 7..length),
            ("9-", 9..length),
            ("9-99999999999999999999999", 9..length),
            (&format!("{}-{}", middle.start, middle.end - 1), middle),
        ] {
            let response = get(text, &if_same);
            let expected = format!("bytes {}-{}/{length}", range.start, range.end - 1);
            assert_eq!((response.status, response.header("content-range")), (206, &*expected));
            assert!(response.body == value[range], "{text} of {length}");
        }
        for whole in [get("0-1,5-6", &if_same), get("5-1", &if_same), get("0-1", "If-Range: \"1\"")]
        {
            assert!(whole.status == 200 && whole.body == value);
        }
        let outside = get(&format!("{length}-"), &if_same);
        assert_eq!(
            (outside.status, outside.header("content-range")),
            (416, &*format!("bytes */{length}"))
        );
    }
}

#[test]
fn a_streamed_put_has_all_options_and_leaves_no_chunks() {
    let node = OneNode::start("");
    let (first, second) = (value(1, STREAMED_BYTES), value(2, 4 << 20));
    put(&node, "/kv/v", b"small");
    let once = |body| {
        Request::put("/kv/v?prev&ttl=1h&timeout=1m", body).with_headers(&["Idempotency-Key: a"])
    };
    let answer = call(&node, &once(&first)).json();
    assert_eq!(answer["previous"]["value"], "small");
    assert_eq!(call(&node, &once(&first)).json(), answer);
    assert_eq!(call(&node, &once(&second)).status, 422);
    assert_eq!(call(&node, &Request::put("/kv/v?cas=0&timeout=1m", &second)).status, 412);
    assert_eq!(metric(&node, "kv_values_staged_bytes"), 0);

    let mut connection = node.connect();
    connection.begin_chunked_put("/kv/v").unwrap();
    connection.send_chunk(&second).unwrap();
    wait_until("parts are staged", || 0 < metric(&node, "kv_values_staged_bytes"));
    drop(connection);
    wait_until("they are dropped", || metric(&node, "kv_values_staged_bytes") == 0);
    let response = node.get("/kv/v");
    assert!(response.body == first && response.header("kv-ttl-ms") == "3600000");
}

#[test]
fn overwrites_that_stream_into_a_nearly_full_store_all_succeed() {
    let node = OneNode::start("--quota=29MiB");
    let length = 4 << 20;
    (0..6).for_each(|key| put(&node, &format!("/kv/{key}"), &value(key, length)));
    let mut clients = Vec::from_iter((0..6).map(|key| {
        let mut client = node.connect();
        let head = format!(
            "PUT /kv/{key}?timeout=1m HTTP/1.1\r\nhost: test\r\ncontent-length: {length}\r\n\
             expect: 100-continue\r\n\r\n"
        );
        client.send(head.as_bytes()).unwrap();
        assert!(client.read_head().unwrap().0.contains("100"));
        client
    }));
    clients.iter_mut().for_each(|client| client.send(&vec![7; length - 1]).unwrap());
    wait_until("parts are staged", || 0 < metric(&node, "kv_values_staged_bytes"));
    assert_eq!(call(&node, &Request::put("/kv/new", &value(9, 1 << 20))).status, 201);
    for mut client in clients {
        client.send(&[7]).unwrap();
        assert_eq!(client.receive("PUT").unwrap().status, 200);
    }
}

#[test]
fn old_values_in_files_do_not_count_as_memory() {
    let node = OneNode::start("");
    (0..2).for_each(|seed| put(&node, "/kv/a", &value(seed, 100_000)));
    assert!(100_000 < metric(&node, "kv_store_history_bytes"));
    assert!(metric(&node, "kv_memory_used_bytes{part=\"history\"}") < 2000);
}

fn value(seed: u64, length: usize) -> Vec<u8> {
    Random::new(seed + 1).bytes(length)
}

fn call(node: &OneNode, request: &Request<'_>) -> Response {
    send_once(node.port(), request).expect("the node answers")
}

fn put(node: &OneNode, path: &str, value: &[u8]) {
    let response = node.put(&format!("{path}?timeout=1m"), value);
    assert!(response.status < 300, "{response:?}");
}

fn metric(node: &OneNode, name: &str) -> u64 {
    node.get("/metrics").metric(name)
}

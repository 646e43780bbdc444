//! Responses that are read slowly take little memory, or are counted, and others are served beside
//! them. The nodes run in a cgroup where one can be made.

use kv_proto::{TxnRequest, TxnResponse};
use serde_json::{Value, json};

use crate::support::budget;
use crate::support::cgroup::MemoryLimit;
use crate::support::cluster::Cluster;
use crate::support::etcd::{GrpcClient, base64, message_from_json};
use crate::support::http::{Connection, Headers, Request};
use crate::support::kv::kv_ok;
use crate::support::no_write_timeout;
use crate::support::wait_until;

const MIB: usize = 1 << 20;

/// A value of this size stays in memory.
const SMALL_VALUE_BYTES: usize = 1000;

const GET_AND_PUT: &[u8] = br#"{"success":[{"get":{"key":"a"}},{"put":{"key":"n","value":""}}]}"#;

/// The share for responses is 16 MiB in the cgroup, and 32 MiB without one.
struct LimitedCluster {
    cluster: Cluster,
    limits: Vec<MemoryLimit>,
}

impl LimitedCluster {
    fn start(node_count: usize) -> LimitedCluster {
        let limits = Vec::from_iter((0..node_count).map(|_| MemoryLimit::new(256 * MIB)));
        let mut cluster = Cluster::prepare(node_count, &["--quota=128MiB"]);
        for (i, limit) in limits.iter().enumerate() {
            cluster.spawn_node_with_wrapper(i, limit.wrapper());
        }
        (0..node_count).for_each(|i| cluster.daemon(i).wait_ready());
        LimitedCluster { cluster, limits }
    }

    fn without_write_timeout(mut self) -> LimitedCluster {
        no_write_timeout::restart(&mut self.cluster, |i| self.limits[i].wrapper());
        self
    }
}

/// Sends a request, and reads only the head of its response.
fn begin(port: u16, request: Request<'_>) -> (String, Headers, Connection) {
    let Request { method, target, body, .. } = request;
    let head = format!("{method} {target} HTTP/1.1\r\nhost: t\r\ncontent-length: {}", body.len());
    let mut client = Connection::to_port(port);
    client.send(&[head.as_bytes(), b"\r\n\r\n", body].concat()).unwrap();
    let (line, headers) = client.read_head().unwrap();
    (line[9..12].to_owned(), headers, client)
}

fn used_bytes(cluster: &Cluster, i: usize, part: &str) -> u64 {
    let name = format!("kv_memory_used_bytes{{part=\"{part}\"}}");
    cluster.call(i, &Request::get("/metrics")).metric(&name)
}

/// Regression: each of these answers was kept whole, in HTTP's API beyond any limit.
#[test]
fn unread_answers_of_writes_hold_no_values_from_files() {
    budget::run_alone();
    let LimitedCluster { cluster, .. } = &mut LimitedCluster::start(2).without_write_timeout();
    let value = vec![0xfe; 6 * MIB];
    let keep_value = json!({ "key": base64("a"), "prev_kv": true, "ignore_value": true });
    let etcd_txn = json!({ "success": [{ "request_put": keep_value }] }).to_string();
    let mut etcd_put = keep_value.to_string();
    // The request is large enough to be counted.
    etcd_put.push_str(&" ".repeat(100_000));
    let mut unread = Vec::new();
    for (i, port) in cluster.ports().into_iter().enumerate() {
        cluster.put(i, "/kv/a", &value);
        for request in [
            Request::post("/txn?timeout=1m", GET_AND_PUT),
            Request::post("/v3/kv/put", etcd_put.as_bytes()),
            Request::post("/v3/kv/txn", etcd_txn.as_bytes()),
            Request::put("/kv/a?prev&timeout=1m", &value),
            Request::new("DELETE", "/kv/a?prev&timeout=1m"),
        ] {
            // A follower sends from its own files, so it must have the value.
            cluster.call(i, &Request::get("/kv?keys"));
            let name = format!("{} {} at node {i}", request.method, request.target);
            let (status, headers, client) = begin(port, request);
            assert_eq!(status, "200", "{name}");
            assert!(used_bytes(cluster, i, "responses") < MIB as u64, "{name}");
            assert_eq!(used_bytes(cluster, i, "requests"), 0, "{name}");
            unread.push((name, headers, client));
        }
    }
    let expected = base64(&value);
    for (name, headers, mut client) in unread {
        let body = String::from_utf8(client.read_body(&headers).unwrap()).unwrap();
        assert!(body.split('"').any(|it| it == expected), "{name}");
    }
}

/// Regression: the answer to a write was kept although the memory was used up.
#[test]
#[cfg(target_os = "linux")]
fn unread_answers_of_writes_stay_within_the_memory_limit() {
    budget::run_alone();
    let LimitedCluster { cluster, .. } = &LimitedCluster::start(1).without_write_timeout();
    cluster.put(0, "/kv/a", &[0xfe; SMALL_VALUE_BYTES]);
    let lines = (0..7000).map(|it| format!("k{it}\t{}\n", "x".repeat(SMALL_VALUE_BYTES)));
    kv_ok(cluster.ports()[0], "import -", &String::from_iter(lines));
    // Each answer has that value so often that it takes about 7 MiB, in base64.
    let gets = std::iter::repeat_n(json!({ "get": { "key": "a" } }), 5000);
    let put = json!({ "put": { "key": "n", "value": "" } });
    let gets_and_put = json!({ "success": Vec::from_iter(gets.chain([put])) }).to_string();
    let write = || Request::post("/txn?timeout=1m", gets_and_put.as_bytes());
    let (mut unread, mut answers) =
        (Vec::new(), (0..60).map(|_| begin(cluster.ports()[0], write())));
    let (status, headers, mut refused) = loop {
        match answers.next().expect("an answer is refused") {
            answer if answer.0 == "200" => unread.push(answer),
            refusal => break refusal,
        }
    };
    let refusal: Value = serde_json::from_slice(&refused.read_body(&headers).unwrap()).unwrap();
    assert_eq!((&*status, &refusal["outcome"]), ("503", &json!("unknown")));
    assert!((4..40).contains(&unread.len()), "{} answers of 7 MiB", unread.len());
    // Clients of gRPC repeat a call after the code `Unavailable`.
    let delete =
        json!({ "key": base64("k"), "range_end": base64("l"), "prev_kv": true }).to_string();
    let (_, headers, mut refused) =
        begin(cluster.ports()[0], Request::post("/v3/kv/deleterange", delete.as_bytes()));
    let refusal: Value = serde_json::from_slice(&refused.read_body(&headers).unwrap()).unwrap();
    assert!(
        refusal["code"] == 2 && refusal["message"].as_str().unwrap().contains("was executed"),
        "{refusal}"
    );
    drop(unread);
    wait_until("the memory is free again", || used_bytes(cluster, 0, "responses") == 0);
}

/// Regression: this range reserved the whole share for responses.
#[test]
fn others_are_served_beside_a_large_unread_range() {
    for (count, length) in [(2, 8 * MIB), (16_000, SMALL_VALUE_BYTES)] {
        let LimitedCluster { cluster, .. } = &LimitedCluster::start(1);
        let lines = (0..count).map(|it| format!("a{it}\t{}\n", "x".repeat(length)));
        kv_ok(cluster.ports()[0], "import -", &String::from_iter(lines));
        cluster.put(0, "/kv/b", &vec![b'x'; 400_000]);
        let range = json!({ "key": base64("a"), "range_end": base64("b") }).to_string();
        let unread = begin(cluster.ports()[0], Request::post("/v3/kv/range", range.as_bytes()));
        assert_eq!(unread.0, "200");
        let get = json!({ "key": base64("b") }).to_string();
        for request in [
            Request::get("/kv/b").with_headers(&["accept: application/json"]),
            Request::get("/kv?prefix=b"),
            Request::post("/v3/kv/range", get.as_bytes()),
        ] {
            let response = cluster.call(0, &request);
            assert_eq!(response.status, 200, "{} beside {count} values", request.target);
            assert!(400_000 < response.body.len());
        }
    }
}

#[test]
fn values_from_files_are_whole_in_every_encoding() {
    // Characters and escapes span chunks and pieces. One value turns out to be no text at its end.
    let text = "\u{20ac}\"\u{1f600}\n\\a".repeat(30_000).into_bytes();
    let cut_text = [&text[..], b"\xe2\x82"].concat();
    let values = [text, cut_text, vec![1; 70_000], vec![0xff; 256 << 10], vec![b's'; 2000], vec![]];
    let LimitedCluster { cluster, .. } = &LimitedCluster::start(1);
    let check = |method: &str, target: &str, headers: &[&str], body: &[u8], values: &[Vec<u8>]| {
        let response = cluster.call(0, &Request { method, target, headers, body });
        assert!(response.status < 300, "{target}: {response:?}");
        let documents = serde_json::Deserializer::from_slice(&response.body).into_iter::<Value>();
        let documents = Value::from_iter(documents.map(Result::unwrap));
        assert!(has_all(&documents, values), "{method} {target}");
    };
    let (first, all_values) = (&values[..1], &values[..]);
    for (key, value) in values.iter().enumerate() {
        let (target, own) = (format!("/kv/{key}"), &values[key..=key]);
        check("PUT", &format!("{target}?prev"), &[], value, &[]);
        check("PUT", &format!("{target}?prev"), &[], value, own);
        check("GET", &target, &["accept: application/json"], b"", own);
    }
    for target in ["/kv", "/kv?pretty", "/kv?separator=/"] {
        check("GET", target, &[], b"", all_values);
    }
    check("GET", "/api/v1/kv/0", &[], b"", first);
    check("GET", "/kv", &["accept: application/x-ndjson"], b"", all_values);
    check("POST", "/txn", &[], br#"{"success":[{"list":{}},{"get":{"key":"0"}}]}"#, all_values);

    let all = json!({ "key": "AA==", "range_end": "AA==" });
    let inner = json!({ "success": [{ "request_range": all }] });
    let get = json!({ "key": base64("0") });
    let txn = json!({ "success": [{ "request_txn": inner }, { "request_range": get }] });
    let grpc = GrpcClient::connect(cluster.ports()[0]);
    let request: TxnRequest = message_from_json(txn.clone());
    let responses = grpc.call::<TxnResponse>("KV/Txn", &request).unwrap().responses;
    assert!(has_all(&json!(responses), all_values));
    check("POST", "/v3/kv/txn", &[], txn.to_string().as_bytes(), all_values);
    for (range, values) in [(all, all_values), (get, first)] {
        check("POST", "/v3/kv/range", &[], range.to_string().as_bytes(), values);
        let request: kv_proto::RangeRequest = message_from_json(range);
        let response: kv_proto::RangeResponse = grpc.call("KV/Range", &request).unwrap();
        assert!(has_all(&json!(response.kvs), values));
    }
}

/// Whether each value is a string in `json`, as text or in base64. etcd's API leaves an empty one out.
fn has_all(json: &Value, values: &[Vec<u8>]) -> bool {
    fn has(json: &Value, forms: [&[u8]; 2]) -> bool {
        match json {
            Value::String(text) => forms.contains(&text.as_bytes()),
            Value::Array(items) => items.iter().any(|it| has(it, forms)),
            Value::Object(fields) => fields.values().any(|it| has(it, forms)),
            _ => false,
        }
    }
    values.iter().all(|it| it.is_empty() || has(json, [it, base64(it).as_bytes()]))
}

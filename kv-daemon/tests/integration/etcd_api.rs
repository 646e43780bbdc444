//! Tests the parts of our etcd API that cannot be tested by comparison with a real etcd: tokens,
//! limits, newer fields, and `kv --protocol grpc`.
//!
//! etcd's JSON has keys and values in base64: `YQ==` is `a`, and `AA==` is a zero byte. As a
//! `range_end`, a zero byte means that the range has no upper bound.

use std::fs;

use kv_proto::status::{Code, Status};
use kv_proto::{StatusRequest, StatusResponse, WatchRequest, WatchResponse};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::etcd::{GrpcClient, base64, message_from_json, post_json};
use crate::support::http::{Connection, Request};
use crate::support::kv::kv;
use crate::support::one_node::OneNode;
use crate::support::rights::Caller;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

#[test]
fn every_method_checks_the_token() {
    let sandbox = Sandbox::new();
    let token_file = sandbox.path("tokens").display().to_string();
    let tokens = ["r", "w --role write", "a --role admin", "o --role write --prefix log/"].map(
        |token_args| {
            let words =
                ["token", "new", "--file", &token_file].into_iter().chain(token_args.split(' '));
            kv(&words.collect::<Vec<_>>()).text().trim().to_owned()
        },
    );
    let node = OneNode::start(&format!("--auth-file {token_file}"));
    let (key_body, lease_body) = (json!({ "key": "YQ==" }), json!({ "ID": 7, "TTL": 99 }));
    let nested_in_failure_branch =
        |kind: &str| json!({ "failure": [{ "request_txn": { "success": [{ kind: key_body }] } }] });
    // The third column lists the accepted tokens: r = reader, w = writer, a = admin, o = writer
    // that may use only keys with the prefix `log/`.
    for (paths, body, accepted_tokens) in [
        ("kv/range", &key_body, "rwa"),
        ("kv/range", &json!({ "key": base64("log/"), "range_end": "AA==" }), "rwa"),
        ("kv/range", &json!({ "key": base64("log/"), "range_end": base64("log0") }), "rwao"),
        ("kv/put kv/deleterange", &key_body, "wa"),
        ("kv/txn", &json!({ "compare": [key_body] }), "rwa"),
        ("kv/txn", &nested_in_failure_branch("request_range"), "rwa"),
        ("kv/txn", &nested_in_failure_branch("request_put"), "wa"),
        ("lease/grant lease/keepalive kv/lease/revoke", &lease_body, "wao"),
        ("lease/leases", &lease_body, "rwa"),
        (
            "lease/timetolive cluster/member/list maintenance/status maintenance/alarm auth/status",
            &lease_body,
            "rwao",
        ),
        ("cluster/member/add cluster/member/remove cluster/member/update", &key_body, "a"),
        ("cluster/member/promote maintenance/transfer-leadership kv/compaction", &key_body, "a"),
        (
            "maintenance/hash maintenance/hashkv maintenance/snapshot maintenance/defragment",
            &key_body,
            "a",
        ),
    ] {
        for path in paths.split(' ') {
            let post_with_headers = |headers: &[&str]| {
                node.request("POST", &format!("/v3/{path}"), headers, body.to_string().as_bytes())
            };
            assert_eq!(post_with_headers(&[]).json()["error"], *Status::NO_TOKEN.message, "{path}");
            assert_eq!(post_with_headers(&["Authorization: wrong"]).status, 401, "{path}");
            for (token_name, token) in "rwao".chars().zip(&tokens) {
                let status = post_with_headers(&[&format!("Authorization: {token}")]).status;
                assert_ne!(status, 500, "{path}");
                assert_eq!(
                    [401, 403].contains(&status),
                    !accepted_tokens.contains(token_name),
                    "{path} {body} as {token_name}"
                );
            }
        }
    }
    let post_with_token = |token_index: usize, path: &str, body: Value| {
        let token = format!("Authorization: {}", tokens[token_index]);
        node.request("POST", &format!("/v3/{path}"), &[&token], body.to_string().as_bytes()).json()
    };
    post_with_token(1, "lease/grant", lease_body);
    post_with_token(1, "kv/put", json!({ "key": "YQ==", "lease": 7 }));
    let visible_lease_keys = |token_index| {
        post_with_token(token_index, "lease/timetolive", json!({ "ID": 7, "keys": true }))["keys"]
            .take()
    };
    assert_eq!(
        [visible_lease_keys(0), visible_lease_keys(3)],
        [json!(["YQ=="]), Value::Null],
        "a token must see only its keys"
    );
    let login = |name| {
        post_json(node.port(), "auth/authenticate", json!({ "name": name, "password": tokens[3] }))
    };
    assert_eq!(login("o")["token"], tokens[3]);
    assert_eq!(login("a")["error"], *Status::AUTH_FAILED.message);

    let mut grpc = GrpcClient::connect(node.port());
    assert_eq!(
        grpc.block_on(grpc.open_stream("Watch/Watch").receive::<WatchResponse>()),
        Err(Status::NO_TOKEN)
    );
    grpc.channel.metadata.insert("token", tokens[3].parse().unwrap());
    let mut watch = grpc.watch(json!({ "key": base64("log/a") }));
    watch.send(&message_from_json::<WatchRequest>(json!({ "create_request": key_body })));
    assert!(grpc.next_response(&mut watch).cancel_reason.ends_with("permission denied"));
    // Removing the token from the file ends the open watch.
    fs::write(&token_file, "").unwrap();
    assert_eq!(grpc.block_on(watch.receive::<WatchResponse>()), Err(Status::INVALID_TOKEN));
}

#[test]
fn requests_beyond_the_limits_are_refused() {
    let node = OneNode::start("--quota 1MiB --max-value-size 512KiB");
    let (port, long_key) = (node.port(), base64([7; 5000]));
    let nested_txn =
        (0..8).fold(json!({}), |inner_txn, _| json!({ "success": [{ "request_txn": inner_txn }] }));
    for (path, request, expected_error) in [
        ("kv/put", json!({ "key": long_key }), "at most 4096"),
        ("kv/put", json!({ "key": "!" }), "Invalid"),
        ("kv/put", json!({ "key": "YQ==", "value": base64(vec![7; 600_000]) }), "too large"),
        ("kv/txn", nested_txn, "at most 8 levels"),
        ("kv/txn", json!({ "compare": vec![json!({}); 50_000] }), "too many operations"),
        ("maintenance/downgrade", json!({}), "does not serve"),
    ] {
        let answer = post_json(port, path, request);
        assert!(
            answer["error"].as_str().is_some_and(|it| it.contains(expected_error)),
            "{expected_error}: {answer}"
        );
    }
    let deleted = post_json(
        port,
        "kv/deleterange",
        json!({ "key": long_key, "range_end": long_key, "prev_kv": true }),
    );
    assert_eq!(deleted["header"]["revision"], "1");
    let unknown_method_result = GrpcClient::connect(port)
        .call::<StatusResponse>("Maintenance/Downgrade", &StatusRequest {});
    assert_eq!(unknown_method_result.unwrap_err().code, Code::Unimplemented);

    let put = |n: u8| {
        post_json(port, "kv/put", json!({ "key": base64([n]), "value": base64(vec![7; 8000]) }))
    };
    assert!((0..200).any(|n| put(n)["error"] == *Status::NO_SPACE.message));
    assert_eq!(post_json(port, "maintenance/alarm", json!({}))["alarms"][0]["alarm"], "NOSPACE");
}

#[test]
fn kv_prints_the_same_over_grpc_as_over_http() {
    let sandbox = Sandbox::new();
    let grpc_port = sandbox.reserve_port();
    let (http_node, grpc_node) =
        (OneNode::start(""), OneNode::start(&format!("--grpc-port {grpc_port}")));
    let puts: Vec<Value> =
        (0..1500).map(|n| json!({ "request_put": { "key": base64(format!("k/{n}")) } })).collect();
    for port in [http_node.port(), grpc_port] {
        post_json(port, "kv/txn", json!({ "success": puts }));
    }
    for line in [
        "put a 1",
        "put a 2 --create",
        "put a 2 --if-rev 3",
        "put b 3 --ttl 1h",
        "get a",
        "get none",
        "list k/",
        "list --all",
        "list k/ --all --reverse --keys",
        "list --start b --limit 2",
        "delete a --if-rev 3",
        "delete a",
        "delete k/ --prefix",
    ] {
        let [http_output, grpc_output] =
            [(http_node.port(), "http"), (grpc_port, "grpc")].map(|(port, protocol)| {
                // A list in JSON has times to live, so it would use HTTP.
                let format = if line.starts_with("list") { "table" } else { "json" };
                let line = format!(
                    "-p {port} --protocol {protocol} --format {format} --timeout 1m {line}"
                );
                let output = kv(&line.split(' ').collect::<Vec<_>>());
                (output.code, output.text().to_owned(), output.stderr)
            });
        assert_eq!(grpc_output, http_output, "{line}");
    }
    let hung_server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("{},127.0.0.1:{grpc_port}", hung_server.local_addr().unwrap());
    // `kv` waits half of its timeout for the hung server before it tries the next one. With the
    // tests' usual long timeout, this test would be slow.
    let put = kv(&["--timeout", "20s", "-s", &servers, "--protocol", "grpc", "put", "a", "1"]);
    assert_eq!(put.code, Some(0));
    let metrics = grpc_node.get("/metrics");
    assert_eq!(metrics.metric(r#"kv_etcd_calls_total{method="KV/Range",code="Ok"}"#), 9);
    assert!(!metrics.text().contains(r#"route="/kv"#));
}

#[test]
fn only_the_last_part_of_a_snapshot_has_no_remaining_bytes() {
    let node = OneNode::start("");
    node.put("/kv/large", &vec![7; 3_000_000]);
    let response = node.request("POST", "/v3/maintenance/snapshot", &[], b"{}");
    let parts = response.text().lines().map(|it| serde_json::from_str::<Value>(it).unwrap());
    let mut has_more = Vec::from_iter(parts.map(|it| !it["result"]["remaining_bytes"].is_null()));
    assert_eq!(has_more.pop(), Some(false));
    assert!(100 < has_more.len() && has_more.iter().all(|it| *it), "{has_more:?}");
}

#[test]
fn whole_numbers_may_have_a_point_unless_they_may_be_rounded() {
    let node = OneNode::start("");
    let post =
        |path: &str, body: &str| node.request("POST", &format!("/v3/{path}"), &[], body.as_bytes());
    for ttl in ["30.0", "3e1", r#""30.0""#] {
        assert_eq!(
            post("lease/grant", &format!(r#"{{"TTL":{ttl}}}"#)).json()["TTL"],
            "30",
            "{ttl}"
        );
    }
    assert_eq!(post("lease/grant", r#"{"TTL":30.5}"#).status, 400);
    let statuses = [(); 2].map(|()| post("lease/grant", r#"{"TTL":30,"ID":7}"#).status);
    assert_eq!(statuses, [200, 400]);
    let watch = r#"{"create_request":{"key":"YQ==","start_revision":1.8858654270751e+15}}"#;
    for response in [post("watch", watch), node.get("/kv/a?rev=1.8858654270751e%2B15")] {
        assert!(
            response.status == 400 && response.text().contains("--restore-revision-bump"),
            "{response:?}"
        );
    }
    let status = post("auth/status", "{}");
    assert!(status.status == 200 && status.json()["enabled"].is_null(), "{status:?}");
}

#[test]
fn an_idempotency_key_and_a_negative_revision_are_refused() {
    let node = OneNode::start("");
    let post = |path| node.request("POST", path, &["Idempotency-Key: 1"], br#"{"key":"YQ=="}"#);
    assert!(post("/v3/kv/put").text().contains("does not support Idempotency-Key"));
    assert_eq!(post("/v3/kv/range").json()["header"]["revision"], "1");
    // As from etcd 3.5.24 on.
    let grpc = GrpcClient::connect(node.port());
    let mut watch = grpc.open_stream("Watch/Watch");
    let request = json!({ "create_request": { "key": "YQ==", "start_revision": -1 } });
    watch.send(&message_from_json::<WatchRequest>(request));
    assert_eq!(grpc.next_response(&mut watch).cancel_reason, Status::COMPACTED.message);
}

/// etcd's client 3.7 with `RejectOldCluster` refuses a version below 3.6.
#[test]
fn a_node_can_report_version_3_6_with_the_fields_that_it_has_added() {
    let cluster = Cluster::start(1, &["--etcd-version=3.6", "--quota=64MiB"]);
    let status = post_json(cluster.ports()[0], "maintenance/status", json!({}));
    let fields =
        ["version", "storageVersion", "dbSizeQuota", "downgradeInfo"].map(|it| &status[it]);
    assert_eq!(json!(fields), json!(["3.6.5", "3.6.0", "67108864", {}]));
    let version = cluster.call(0, &Request::get("/version")).json();
    let fields = ["etcdserver", "etcdcluster", "storage"].map(|it| &version[it]);
    assert_eq!(fields, ["3.6.5", "3.6.0", "3.6.0"]);
}

fn lock(port: u16, lease: i64) -> Value {
    post_json(port, "lock/lock", json!({ "name": base64("x"), "lease": lease }))
}

fn begin_lock(port: u16, lease: i64) -> Connection {
    let body = json!({ "name": base64("x"), "lease": lease }).to_string();
    let length = format!("Content-Length: {}", body.len());
    let mut connection = Caller::nobody(port).begin("POST /v3/lock/lock", &[&length]);
    connection.send(body.as_bytes()).unwrap();
    connection
}

/// A proxy may close the first attempt only after that has begun to wait.
#[test]
fn a_late_call_that_has_queued_does_not_undo_its_retry() {
    let node = OneNode::start("");
    let port = node.port();
    for id in [10, 11] {
        post_json(port, "lease/grant", json!({ "ID": id, "TTL": 3600 }));
    }
    assert_eq!(lock(port, 10)["key"], base64("x/a"));
    let wait_for_waiters = |count| {
        wait_until("the calls wait", || node.get("/metrics").metric("kv_watchers") == count)
    };
    let mut retry = begin_lock(port, 11);
    wait_for_waiters(1);
    let late = begin_lock(port, 11);
    wait_for_waiters(2);
    drop(late);
    wait_until("the late call has ended", || node.get("/metrics").metric("kv_watchers") < 2);
    post_json(port, "lock/unlock", json!({ "key": base64("x/a") }));
    assert_eq!(retry.receive("POST").unwrap().json()["key"], base64("x/b"));
}

//! Transactions (`POST /txn`), range deletes (`DELETE /kv`), and writes that return the previous
//! record (`?prev`).

use std::thread;

use crate::support::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use crate::support::http::{Connection, Request, Response};
use crate::support::one_node::OneNode;
use serde_json::{Value, json};

fn post_txn(node: &OneNode, body: &Value) -> Response {
    node.request("POST", "/txn", &[], body.to_string().as_bytes())
}

fn count_keys(node: &OneNode, query: &str) -> u64 {
    node.get(&format!("/kv?count&{query}")).json()["count"].as_u64().expect("a count")
}

#[test]
fn ten_thousand_keys_are_written_in_one_transaction() {
    let node = OneNode::start("");
    let put = |n: u32| json!({"put": {"key": format!("k{n:05}"), "value": format!("v{n}")}});
    let batch = json!({"success": (0..10_000).map(put).collect::<Vec<_>>()});
    let reply = post_txn(&node, &batch);
    assert_eq!((reply.status, reply.header("kv-revision")), (200, "2"));
    let result = reply.json();
    assert_eq!((&result["succeeded"], &result["revision"]), (&json!(true), &json!(2)));
    assert_eq!(result["results"].as_array().unwrap().len(), 10_000);
    assert_eq!((count_keys(&node, ""), count_keys(&node, "prefix=k00")), (10_000, 1000));
    let last = node.get("/kv/k09999");
    assert_eq!((last.text(), last.header("etag")), ("v9999", "\"2\""));

    let deleted = node.request("DELETE", "/kv?prefix=k00&start=k005", &[], b"");
    assert_eq!(deleted.json(), json!({"deleted": 500, "revision": 3}));
    let deleted = node.request("DELETE", "/kv?all", &[], b"");
    assert_eq!(deleted.json(), json!({"deleted": 9500, "revision": 4}));
    assert_eq!(node.request("DELETE", "/kv?all", &[], b"").json()["revision"], 4);
}

#[test]
fn a_condition_decides_which_operations_are_executed() {
    let node = OneNode::start("");
    let take_lock = json!({
        "compare": [{"key": "lock", "target": "version", "value": 0}],
        "success": [{"put": {"key": "lock", "value": "me"}}, {"put": {"key_b64": "/w==", "value_b64": "/g=="}}],
        "failure": [{"get": {"key": "lock"}}, {"list": {"end": "m", "keys": true}}],
    });
    let first_attempt = post_txn(&node, &take_lock).json();
    assert_eq!(first_attempt["results"][1], json!({"put": {"created": true, "version": 1}}));
    assert_eq!(node.get("/kv/%ff").body, b"\xfe");
    let second_attempt = post_txn(&node, &take_lock);
    let item = json!({"revision": 2, "create_revision": 2, "version": 1});
    let (mut get_result, mut list_item) = (item.clone(), item);
    get_result["value"] = json!("me");
    list_item["key"] = json!("lock");
    let page = json!({"items": [list_item], "next": null, "count": 1, "revision": 2});
    let expected = json!({"succeeded": false, "revision": 2, "results": [{"get": get_result}, {"list": page}]});
    assert_eq!((second_attempt.status, second_attempt.json()), (200, expected));
}

#[test]
fn invalid_transactions_are_refused_with_a_reason() {
    let node = OneNode::start("--max-value-size 1KiB");
    let put = |key: &str, value: &str| json!({"put": {"key": key, "value": value}});
    let too_deeply_nested =
        (0..9).fold(put("a", "1"), |inner, _| json!({"transaction": {"success": [inner]}}));
    let cases = [
        ("nonsense".to_owned(), 400, "expected ident at line 1"),
        (json!({"succes": []}).to_string(), 400, "unknown field `succes`"),
        (json!({"success": [put("a", "1"), put("a", "2")]}).to_string(), 400, "at most once"),
        (json!({"success": [too_deeply_nested]}).to_string(), 400, "more than 8 levels"),
        (json!({"success": [put("a", &"v".repeat(1025))]}).to_string(), 413, "1KiB"),
    ];
    for (body, status, expected_text) in cases {
        let reply = node.request("POST", "/txn", &[], body.as_bytes());
        let json = reply.json();
        assert_eq!((reply.status, &json["outcome"]), (status, &json!("not_applied")), "{json}");
        assert!(json["detail"].as_str().unwrap().contains(expected_text), "{json}");
    }
    for (target, expected_text) in [
        ("/kv", "give a `prefix`"),
        ("/kv?prefix=", "give a `prefix`"),
        ("/kv?prefix=a&all", "give a `prefix`"),
        ("/kv?prefx=a", "`prefx`"),
    ] {
        let reply = node.request("DELETE", target, &[], b"");
        assert_eq!(reply.status, 400, "{target}");
        assert!(
            reply.json()["detail"].as_str().unwrap().contains(expected_text),
            "{}",
            reply.text()
        );
    }
    assert_eq!(node.get("/health").json()["revision"], 1);
}

#[test]
fn a_write_can_return_the_previous_record() {
    let node = OneNode::start("");
    let put = |value: &str, query: &str| {
        node.request("PUT", &format!("/kv/a?prev{query}"), &[], value.as_bytes())
    };
    let first = put("1", "");
    assert_eq!((first.status, &first.json()["previous"]), (201, &json!(null)));
    let second = put("2", "");
    let previous = json!({"value": "1", "revision": 2, "create_revision": 2, "version": 1});
    let expected =
        json!({"key": "a", "revision": 3, "version": 2, "created": false, "previous": previous});
    assert_eq!((second.status, second.json(), second.header("etag")), (200, expected, "\"3\""));
    let failed_cas = put("3", "&cas=2");
    assert_eq!((failed_cas.status, &failed_cas.json()["current_revision"]), (412, &json!(3)));
    let deleted = node.request("DELETE", "/kv/a?prev", &[], b"").json();
    assert_eq!((&deleted["deleted"], &deleted["previous"]["value"]), (&json!(1), &json!("2")));
}

#[test]
fn batches_of_many_clients_are_all_written() {
    let mut cluster = Cluster::start(3, LONG_ELECTION_TIMEOUT);
    let leader = cluster.wait_leader();
    let (port, batch_count) = (cluster.ports()[leader], 5);
    let body = |client: usize, batch: usize| {
        let put = |n| json!({"put": {"key": format!("{client}/{batch}/{n}"), "value": "0123456789abcdef"}});
        json!({"success": (0..1000).map(put).collect::<Vec<_>>()}).to_string()
    };
    let bodies_of = |client| (0..batch_count).map(|batch| body(client, batch)).collect::<Vec<_>>();
    let bodies_by_client: Vec<_> = (0..8).map(bodies_of).collect();
    let send_batches = move |bodies: Vec<String>| {
        let mut connection = Connection::to_port(port);
        for body in &bodies {
            let request = Request::post("/txn", body.as_bytes());
            assert_eq!(connection.call(&request).unwrap().status, 200);
        }
    };
    let clients: Vec<_> = bodies_by_client
        .into_iter()
        .map(|bodies| thread::spawn(move || send_batches(bodies)))
        .collect();
    clients.into_iter().for_each(|client| client.join().unwrap());
    let count = cluster.get(leader, "/kv?count");
    let count: Value = serde_json::from_slice(&count).unwrap();
    assert_eq!(count["count"], 8 * batch_count * 1000);
}

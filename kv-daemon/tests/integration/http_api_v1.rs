//! Tests the paths below `/api/v1`. They accept the same requests as the paths without that prefix,
//! but every `value` in JSON is base64. In base64, `b25l` is "one", and `dHdv` is "two".

use serde_json::{Value, json};

use crate::support::one_node::OneNode;

#[test]
fn key_requests_support_all_parameters_and_conditions() {
    let node = OneNode::start("--max-value-size 1KiB");
    let (body_one, body_two) = (br#"{"key":"a/1","value":"b25l"}"#, br#"{"value":"dHdv"}"#);
    assert_eq!(node.put("/api/v1/kv/a/1?cas=0&ttl=1h", body_one).status, 201);
    assert_eq!(node.get("/kv/a/1").text(), "one");
    let response = node.get("/api/v1/kv/a/1?consistency=stale");
    assert_eq!((&response.json()["value"], response.header("etag")), (&json!("b25l"), "\"2\""));
    assert_ne!(response.header("kv-ttl-ms"), "");
    assert_eq!(node.request("PUT", "/api/v1/kv/a/1", &["If-None-Match: *"], body_two).status, 412);
    assert_eq!(node.put("/api/v1/kv/a/1?prev", body_two).json()["previous"]["value"], "b25l");

    // The value decodes to 342 * 3 = 1026 bytes, just above the limit of 1 KiB.
    let too_large_body = json!({ "value": "AAAA".repeat(342) }).to_string();
    assert_eq!(
        node.put("/api/v1/kv/b?ttl=1h", too_large_body.as_bytes()).problem_kind(),
        "too-large"
    );
    for invalid in [&body_one[..], br#"{"value":"?"}"#, b"raw"] {
        assert_eq!(node.put("/api/v1/kv/b", invalid).problem_kind(), "invalid");
    }

    node.put("/kv/a/2", b"\xff");
    let page = node.get("/api/v1/kv?prefix=a/&limit=1&reverse").json();
    assert_eq!((&page["items"][0]["value"], &page["count"]), (&json!("/w=="), &json!(1)));
    assert_eq!(node.get("/api/v1/kv?prefix=a/&separator=/").json()["items"][0]["value"], "dHdv");
    let ndjson_response =
        node.request("GET", "/api/v1/kv?limit=1", &["Accept: application/x-ndjson"], b"");
    assert_eq!(ndjson_response.json()["value"], "dHdv");
    let item = &node.get("/api/v1/kv?keys").json()["items"][0];
    assert_eq!((&item["key"], &item["value"]), (&json!("a/1"), &Value::Null));
    assert_eq!(node.request("DELETE", "/api/v1/kv?prefix=a/", &[], b"").json()["deleted"], 2);
}

/// Regression: a transaction used to store the base64 text itself, and to return plain text.
#[test]
fn transactions_take_and_return_base64() {
    let node = OneNode::start("");
    let txn = |body: Value| node.request("POST", "/api/v1/txn", &[], body.to_string().as_bytes());
    node.put("/kv/a", b"one");
    let nested_txn =
        json!({"success": [{"put": {"key": "b", "value": "dHdv"}}, {"get": {"key": "a"}}]});
    let result = txn(json!({
        "compare": [{"key": "a", "value": "b25l"}, {"key": "a", "target": "version", "value": 1}],
        "success": [{"transaction": nested_txn}, {"put": {"key": "c", "value_b64": "b25l"}}, {"list": {}}],
    }));
    let results = &result.json()["results"];
    assert_eq!(results[0]["transaction"]["results"][1]["get"]["value"], "b25l", "{result:?}");
    assert_eq!(results[2]["list"]["items"][1]["value"], "dHdv");
    assert_eq!((node.get("/kv/b").text(), node.get("/kv/c").text()), ("two", "one"));
    let invalid = txn(json!({"success": [{"put": {"key": "a", "value": "?"}}]}));
    assert!(invalid.status == 400 && invalid.text().contains("not base64"), "{invalid:?}");
}

#[test]
fn watches_send_base64() {
    let node = OneNode::start("");
    node.put("/kv/a", b"one");
    node.put("/kv/a", b"two");
    let mut watch = node.connect();
    watch.send(b"GET /api/v1/watch?key=a&from=3&prev HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    watch.read_head().unwrap();
    let event = String::from_utf8(watch.read_chunk().unwrap()).unwrap();
    let data = event.lines().find_map(|line| line.strip_prefix("data:")).unwrap();
    let data: Value = serde_json::from_str(data).unwrap();
    assert_eq!((&data["value"], &data["previous"]["value"]), (&json!("dHdv"), &json!("b25l")));
}

//! Watches below `/api/v1`. `transcripts/api-v1.md` explains these paths, and has the other requests.

use serde_json::{Value, json};

use crate::support::one_node::OneNode;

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

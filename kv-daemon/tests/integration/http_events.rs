//! `GET /events`: which events the stream sends, what it hides from a limited token, and when it
//! ends.

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::{Connection, Request};
use crate::support::kv::new_token;
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;
use crate::support::{wait_for, wait_until};

/// The response stream of a `GET /events` request.
struct Events(Connection);

impl Events {
    /// Returns `None` if the node has too many streams.
    fn open(port: u16, token: &str) -> Option<Events> {
        let mut connection = Connection::to(port);
        let head = format!("GET /events HTTP/1.1\r\nhost: x\r\nauthorization: {token}\r\n\r\n");
        connection.send(head.as_bytes()).unwrap();
        let (line, _) = connection.read_head().unwrap();
        assert!(line.contains(" 200 ") || line.contains(" 429 "), "{line}");
        line.contains(" 200 ").then_some(Events(connection))
    }

    /// The name and the data of the next event; `None` at the end of the stream.
    fn next(&mut self) -> Option<(String, Value)> {
        let chunk = String::from_utf8(self.0.read_chunk().unwrap()).unwrap();
        let (name, data) = chunk.strip_prefix("event:")?.split_once("\ndata:").unwrap();
        Some((name.to_owned(), serde_json::from_str(data).unwrap()))
    }

    /// Skips events until one with this name meets the condition.
    fn find(&mut self, wanted: &str, condition: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("an event {wanted} meets the condition"), || {
            let (name, data) = self.next().expect("the stream continues");
            (name == wanted && condition(&data)).then_some(data)
        })
    }

    /// Each Raft log entry in the next `entries` event, as its kind and its key.
    fn entries(&mut self) -> Vec<String> {
        let entries = self.find("entries", |_| true);
        let line = |entry: &Value| {
            assert!(entry["kind"] != "hidden" || entry["bytes"].is_null(), "{entry}");
            let parts = ["kind", "key", "key_b64"].map(|name| entry[name].as_str());
            parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
        };
        entries.as_array().unwrap().iter().map(line).collect()
    }
}

#[test]
fn only_the_newest_entries_are_sent_and_each_only_once() {
    let node = OneNode::start("");
    for number in 0..30 {
        node.put(&format!("/kv/{number}"), b"x");
    }
    let mut events = Events::open(node.port(), "").unwrap();
    events.find("role", |role| role["role"] == "leader" && role["leader"] == "node1");
    assert_eq!(events.entries(), Vec::from_iter((14..30).map(|number| format!("put {number}"))));
    node.ask("DELETE", "/kv/7", &[], b"");
    assert_eq!(events.entries(), ["delete 7"]);
    node.put("/kv/%ff", b"x");
    assert_eq!(events.entries(), ["put /w=="]);
}

#[test]
fn a_token_sees_only_its_own_keys_and_only_while_it_is_valid() {
    let sandbox = Sandbox::new();
    let file = sandbox.path("tokens").display().to_string();
    let writer = new_token(&file, "writer", &["--role", "write"]);
    let only_writer = std::fs::read(&file).unwrap();
    let limited = new_token(&file, "limited", &["--prefix", "app/"]);
    let node = OneNode::start(&format!("--auth-file {file}"));
    let bearer = format!("Authorization: Bearer {writer}");
    let put = |key| json!({"put": {"key": key, "value": "1"}});
    let mixed = json!({"success": [put("app/a"), put("secret")]}).to_string();
    let guarded = json!({"compare": [{"key": "secret", "value": "1"}], "success": [put("app/a")]});
    let (guarded, large) = (guarded.to_string(), "x".repeat(20_000));
    // Each row is a request, then how its log entry appears to the writer and to the limited token.
    let writes = [
        ("PUT", "/kv/app/a", "1", "put app/a", "put app/a"),
        ("PUT", "/kv/secret", "1", "put secret", "hidden"),
        ("PUT", "/kv/app/b?ttl=1h", "1", "put app/b", "put app/b"),
        ("PUT", "/kv/secret", &large, "large", "hidden"),
        ("POST", "/txn", &mixed, "transaction", "hidden"),
        ("POST", "/txn", &guarded, "put app/a", "hidden"),
        ("POST", "/leases", r#"{"ttl":"1h"}"#, "lease", "hidden"),
    ];
    for (number, (method, target, body, ..)) in writes.iter().enumerate() {
        let retry_key = format!("Idempotency-Key: {number}");
        let headers = &[bearer.as_str(), &retry_key][..1 + number % 2];
        assert!(node.ask(method, target, headers, body.as_bytes()).status < 300, "{target}");
    }
    let seen = Events::open(node.port(), &writer).unwrap().entries();
    assert!(seen.ends_with(&writes.map(|write| write.3.to_owned())), "{seen:?}");
    let mut events = Events::open(node.port(), &limited).unwrap();
    let seen = events.entries();
    assert!(seen.ends_with(&writes.map(|write| write.4.to_owned())), "{seen:?}");

    std::fs::write(&file, only_writer).unwrap();
    wait_until("the stream of the removed token ends", || events.next().is_none());
    // A `Basic` challenge makes a browser open its own password dialog. Only requests from scripts
    // get `Bearer` instead.
    let challenge = |headers| node.ask("GET", "/events", headers, b"");
    assert!(challenge(&[]).header("www-authenticate").starts_with("Basic"));
    assert_eq!(challenge(&["X-Requested-With: fetch"]).header("www-authenticate"), "Bearer");
}

#[test]
fn the_number_of_streams_is_limited_and_closing_one_allows_another() {
    let node = OneNode::start("");
    let mut open: Vec<Events> = (0..40).map_while(|_| Events::open(node.port(), "")).collect();
    assert_eq!(open.len(), 32);
    open.pop();
    wait_for("another stream is accepted", || Events::open(node.port(), ""));
}

#[test]
fn a_follower_reports_the_log_indexes_of_all_members_and_the_next_election() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.wait_leader();
    let follower = cluster.others(leader)[0];
    let mut events = Events::open(cluster.ports()[follower], "").unwrap();
    cluster.put(leader, "/kv/a", b"1");
    let written = cluster.health(leader).unwrap().commit_index;
    let all_have_applied = |status: &Value| {
        let indexes = ["match_index", "commit_index", "applied_index"];
        status["members"].as_array().unwrap().iter().all(|member| {
            let has_reached = |index: &&str| Some(written) <= member[index].as_u64();
            member["term"] == status["term"] && indexes.iter().all(has_reached)
        })
    };
    let status = events.find("status", all_have_applied);
    assert_eq!(status["id"], cluster.name(follower));
    wait_until("/cluster/status of the leader has the same indexes", || {
        let leader = cluster.wait_leader();
        all_have_applied(&cluster.call(leader, &Request::get("/cluster/status")).json())
    });

    let leader = cluster.wait_leader();
    let follower = cluster.others(leader)[0];
    let mut events = Events::open(cluster.ports()[follower], "").unwrap();
    let term = cluster.health(leader).unwrap().term;
    cluster.kill(leader);
    events.find("role", |role| Some(term) < role["term"].as_u64() && role["leader"].is_string());
    // An open stream does not keep a node from stopping.
    cluster.stop(follower);
}

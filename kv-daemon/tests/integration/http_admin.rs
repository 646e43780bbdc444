//! The administrative endpoints of a single node: health, readiness, cluster status, metrics,
//! snapshots and leadership.

use crate::support::one_node::OneNode;
use serde_json::{Value, json};

#[test]
fn health_has_the_fields_that_tools_rely_on() {
    let node = OneNode::start("");
    node.put("/kv/a", b"x");
    let reply = node.get("/health");
    assert_eq!(reply.status, 200);
    let health = reply.json();
    let fields: Vec<&str> = health.as_object().unwrap().keys().map(String::as_str).collect();
    let mut wanted = [
        "status",
        "id",
        "node_id",
        "cluster",
        "role",
        "leader",
        "leader_url",
        "term",
        "commit_index",
        "applied_index",
        "last_log_index",
        "revision",
        "version",
        "uptime_s",
        "health",
    ];
    wanted.sort_unstable();
    assert_eq!(fields, wanted);
    for (field, value) in [
        ("status", json!("ok")),
        ("id", json!("node1")),
        ("role", json!("leader")),
        ("leader", json!("node1")),
        ("leader_url", json!(format!("http://127.0.0.1:{}", node.port()))),
        ("revision", json!(2)),
        ("version", json!(env!("CARGO_PKG_VERSION"))),
    ] {
        assert_eq!(health[field], value, "{field}");
    }
    for field in ["node_id", "cluster"] {
        let id = health[field].as_str().unwrap();
        assert!(id.len() == 16 && id.bytes().all(|b| b.is_ascii_hexdigit()), "{field}: {id}");
    }
    assert_eq!(health["commit_index"], health["applied_index"]);
}

#[test]
fn liveness_and_readiness() {
    let node = OneNode::start("");
    for path in ["/livez", "/health/live", "/readyz", "/health/ready", "/readyz?sync"] {
        let reply = node.get(path);
        assert_eq!((reply.status, reply.text()), (200, "ok\n"), "{path}");
    }
    let verbose = node.get("/readyz?verbose");
    assert_eq!(verbose.text(), "[+]node ok\n[+]storage ok\n[+]leader ok\n[+]applied ok\nok\n");
    let with_exclusions = node.get("/readyz?verbose&noleader&exclude=applied,storage");
    assert_eq!(with_exclusions.text(), "[+]node ok\nok\n");
    assert_eq!(node.get("/readyz?exclude=disk").problem(), "invalid");
}

#[test]
fn a_single_node_reports_its_cluster_and_refuses_transfers() {
    let node = OneNode::start("");
    let status = node.get("/cluster/status").json();
    assert_eq!((&status["quorum"], &status["failure_tolerance"]), (&json!(1), &json!(0)));
    let member = &status["members"][0];
    assert_eq!((&member["id"], &member["role"]), (&json!("node1"), &json!("leader")));
    assert_eq!((&member["voter"], &member["learner"]), (&json!(true), &json!(false)));
    let leader = node.get("/cluster/leader").json();
    assert_eq!((&leader["id"], &leader["url"]), (&json!("node1"), &status["leader_url"]));

    let transfer = |body: &str| node.ask("POST", "/cluster/leader", &[], body.as_bytes());
    let already_leads = transfer("{\"id\":\"node1\"}").json();
    assert_eq!(already_leads, json!({"id": "node1", "changed": false}));
    assert_eq!(transfer("{\"id\":\"node9\"}").problem(), "no-node");
    assert_eq!(transfer("{\"name\":\"node1\"}").problem(), "invalid");
    assert_eq!(transfer("").problem(), "no-voter");
}

/// Regression: a refused request used to change the address anyway, while its response said that
/// nothing had changed.
#[test]
fn a_change_of_a_member_that_is_refused_changes_nothing() {
    let node = OneNode::start("");
    let change = br#"{"address":"127.0.0.1:1","voter":false}"#;
    let refused = node.ask("PATCH", "/cluster/nodes/node1", &[], change);
    assert_eq!(refused.problem(), "voter", "{}", refused.text());
    let members = node.get("/cluster/nodes");
    assert!(members.text().contains("node1") && !members.text().contains("127.0.0.1:1\""));
}

#[test]
fn a_snapshot_is_taken_on_request() {
    let mut node = OneNode::start("");
    node.put("/kv/a", b"x");
    let taken = node.ask("POST", "/cluster/snapshot", &[], b"");
    assert_eq!(taken.status, 200);
    assert!(0 < taken.json()["bytes"].as_u64().unwrap(), "{}", taken.text());
    let index = taken.json()["index"].clone();
    assert_eq!(node.ask("POST", "/cluster/snapshot", &[], b"").json()["index"], index);
    assert_eq!(node.get("/cluster/status").json()["snapshot_index"], index);
    node.restart();
    assert_eq!(node.get("/kv/a").text(), "x");
}

/// The names in the table of metrics in `docs/http-api.md`, sorted.
fn documented_metrics() -> Vec<&'static str> {
    let page = include_str!("../../../docs/http-api.md");
    let (_, section) = page.split_once("\n## Metrics\n").unwrap();
    let table = section.lines().skip_while(|line| !line.starts_with('|'));
    let rows = table.take_while(|line| line.starts_with('|')).skip(2);
    // The first cell of a row lists metric names, with or without labels: `name{label}`, `name`.
    let cells = rows.map(|row| row.split('|').nth(1).unwrap());
    let names = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    let mut names: Vec<&str> = names.map(|name| name.split('{').next().unwrap()).collect();
    names.sort_unstable();
    names
}

#[test]
fn exactly_the_documented_metrics_are_served() {
    let node = OneNode::start("");
    node.put("/kv/secret-key", b"x");
    let reply = node.get("/metrics");
    assert_eq!(reply.header("content-type"), "text/plain; version=0.0.4; charset=utf-8");
    let text = reply.text();
    let mut documented = documented_metrics();
    if !cfg!(target_os = "linux") {
        documented
            .retain(|name| !name.starts_with("process_") || *name == "process_uptime_seconds");
    }
    for kind in ["# HELP ", "# TYPE "] {
        let lines = text.lines().filter_map(|line| line.strip_prefix(kind));
        let mut served: Vec<&str> = lines.map(|line| line.split(' ').next().unwrap()).collect();
        served.sort_unstable();
        assert_eq!(served, documented);
    }
    for line in [
        "kv_raft_is_leader 1",
        "kv_raft_voters 1",
        "kv_raft_learners 0",
        "kv_raft_is_joint 0",
        "kv_raft_is_removed 0",
        "kv_raft_proposals_total{result=\"applied\"} 1",
        "kv_store_keys 1",
        "kv_store_revision 2",
        "kv_http_requests_total{route=\"/kv/{key}\",method=\"PUT\",code=\"201\"} 1",
        "kv_http_inflight 1",
    ] {
        assert!(text.lines().any(|other| other == line), "{line} is not in {text}");
    }
    assert!(!text.contains("secret-key"), "labels must not contain keys");
}

#[test]
fn the_root_page_shows_how_to_start() {
    let node = OneNode::start("");
    let root = node.get("/");
    assert!(root.text().contains("node1, leader") && root.text().contains("curl -X PUT"));
    let version: Value = node.get("/version").json();
    let expected = json!({
        "name": "kv-daemon", "version": env!("CARGO_PKG_VERSION"),
        "etcdserver": "3.5.13", "etcdcluster": "3.5.0",
    });
    assert_eq!(version, expected);
    for path in ["/", "/version", "/metrics", "/health"] {
        assert_eq!(node.get(path).header("kv-served-by"), "node1", "{path}");
        assert_eq!(node.get(path).header("kv-revision"), "1", "{path}");
    }
}

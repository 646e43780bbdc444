//! Lists and events show times to live, and no copy makes a key that expires permanent.

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::Request;
use crate::support::kv::{kv_at, kv_ok, kv_with_stdin, spawn_kv};
use crate::support::one_node::OneNode;
use crate::support::process::Process;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{budget, wait_until};

const HOUR: u64 = 3_600_000;

/// Has the keys `lock` on a lease of two hours, `plain`, and `session` with a time to live of one hour.
fn node_with_keys() -> OneNode {
    let node = OneNode::start("");
    node.request("POST", "/leases", &[], br#"{"ttl":"2h","id":7}"#);
    for key in ["lock?lease=7", "plain", "session?ttl=1h"] {
        node.put(&format!("/kv/{key}"), b"1");
    }
    node
}

fn ttls<'a>(items: impl IntoIterator<Item = &'a Value>) -> Value {
    items.into_iter().map(|it| it["ttl_ms"].clone()).collect()
}

fn ttls_of_page(page: &Value) -> Value {
    ttls(page["items"].as_array().unwrap())
}

fn ttls_of_lines(text: &str) -> Value {
    ttls(&Vec::from_iter(text.lines().map(|it| serde_json::from_str(it).unwrap())))
}

fn keys(node: &OneNode) -> Vec<String> {
    let keys = kv_ok(node.port(), "list --keys", "");
    keys.text().lines().filter(|it| !it.starts_with(".kv-mirror")).map(str::to_owned).collect()
}

fn mirror(source: u16, target: u16, flags: &str) -> Process {
    let line = format!("-p {source} mirror 127.0.0.1:{target} {flags}");
    spawn_kv(&Vec::from_iter(line.split_whitespace()))
}

#[test]
fn every_kind_of_list_and_the_events_show_times_to_live() {
    let node = node_with_keys();
    let expected = json!([2 * HOUR, null, HOUR]);
    for query in ["", "&keys", "&sizes", "&separator=/", "&scatter", "&stale"] {
        assert_eq!(ttls_of_page(&node.get(&format!("/kv?ttl{query}")).json()), expected, "{query}");
    }
    let lines = node.request("GET", "/kv?ttl", &["Accept: application/x-ndjson"], b"");
    assert_eq!(ttls_of_lines(lines.text()), expected);
    assert_eq!(ttls_of_page(&node.get("/kv").json()), json!([null, null, null]));
    let listed = kv_ok(node.port(), "list --format json", "").json();
    assert_eq!((ttls_of_page(&listed), &listed["items"][0]["lease"]), (expected, &json!(7)));

    let revision = node.get("/kv").json()["revision"].clone();
    kv_ok(node.port(), "delete session", "");
    let earlier = node.get(&format!("/kv?ttl&rev={revision}")).json();
    assert_eq!(ttls_of_page(&earlier), json!([2 * HOUR, null, 0]));
    let events = kv_ok(node.port(), "watch --from 1 --count 4 --format json", "");
    assert_eq!(ttls_of_lines(events.text()), json!([2 * HOUR, null, 0, null]));
    let export = kv_ok(node.port(), &format!("export --at {revision}"), "");
    assert_eq!(ttls_of_lines(export.text()), json!([2 * HOUR, null]));
    assert!(export.stderr.contains("left out 1 key with a lease or a time to live"));
}

#[test]
fn a_list_of_several_clusters_shows_the_times_to_live_of_each() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let sharded = ShardedClusters::start(layout);
    for (prefix, cluster, flags) in [("a", 0, " --ttl 1h"), ("b", 1, ""), ("c", 1, " --ttl 2h")] {
        kv_ok(sharded.port(0), &format!("put {} 1{flags}", sharded.key_of(cluster, prefix)), "");
    }
    for cluster in 0..2 {
        let page = sharded.get(cluster, "/kv?scatter&ttl").json();
        assert_eq!(ttls_of_page(&page), json!([HOUR, null, 2 * HOUR]));
    }
}

/// Regression: a session came back as a permanent key, and a lock blocked for ever.
#[test]
fn an_export_carries_times_to_live_or_leaves_the_keys_out() {
    budget::reserve(2);
    let (source, target) = (node_with_keys(), OneNode::start(""));
    let export = kv_ok(source.port(), "export", "");
    kv_ok(target.port(), "import -", export.text());
    let page = target.get("/kv?ttl").json();
    assert_eq!(ttls_of_page(&page), json!([2 * HOUR, null, HOUR]));
    assert!(page["items"][0]["lease"].is_null());

    let csv = kv_ok(source.port(), "-q export --format csv", "");
    assert!(csv.text().lines().count() == 2 && csv.stderr.contains("left out 2 keys"), "{csv:?}");
    let csv = kv_ok(source.port(), "export --format csv --include-expiring", "");
    assert_eq!(csv.text().lines().count(), 4);

    let of_0_7_0 =
        r#"{"create_revision":2,"key":"old","lease":7,"revision":2,"value":"","version":1}"#;
    assert!(kv_ok(target.port(), "-q import -", of_0_7_0).stderr.contains("left out 1 key"));
    assert_eq!(target.get("/kv/old").status, 404);
    kv_ok(target.port(), "import - --ttl 1h", of_0_7_0);
    assert_eq!(target.get("/kv/old").header("kv-ttl-ms"), HOUR.to_string());
}

/// Regression: these records lacked the time to live, so an import made their keys permanent.
#[test]
fn every_record_in_json_has_its_time_to_live() {
    let node = node_with_keys();
    for (number, line) in ["get KEY", "list KEY --protocol grpc"].iter().enumerate() {
        for key in ["lock", "plain", "session"] {
            let json = kv_ok(node.port(), &(line.replace("KEY", key) + " --format json"), "");
            kv_ok(node.port(), &format!("import - --prefix {number}/"), json.text());
        }
        let page = node.get(&format!("/kv?ttl&prefix={number}/")).json();
        assert_eq!(ttls_of_page(&page), json!([2 * HOUR, null, HOUR]), "{line}");
    }
}

#[test]
fn an_import_takes_no_key_off_its_lease() {
    let node = node_with_keys();
    let (port, export) = (node.port(), kv_ok(node.port(), "export", ""));
    node.put("/kv/lock2?lease=7", b"1");
    for (flags, input) in [("", export.text()), (" --replace lo --yes", "lock\t2\nlow\t2\n")] {
        let plan = kv_ok(port, &format!("import - --dry-run{flags}"), input);
        assert!(!plan.text().contains("permanent") && !plan.text().contains("lock2"), "{plan:?}");
        let import = kv_ok(port, &format!("import -{flags}"), input);
        assert_eq!(import.stderr.contains("spared 1 key (`lock2`)"), !flags.is_empty());
        assert_eq!(node.get("/leases/7").json()["key_count"], 2);
    }
    assert_eq!([node.get("/kv/lock").text(), node.get("/kv/low").text()], ["2", "2"]);
}

#[test]
fn a_client_that_may_only_write_takes_no_key_off_its_lease() {
    for (level, value) in [(11, "2"), (10, "1")] {
        let node = Cluster::one_at_level(level);
        let port = node.ports()[0];
        node.call(0, &Request::post("/leases", br#"{"ttl":"2h","id":7}"#));
        node.put(0, "/kv/app/lock?lease=7", b"1");
        let root = kv_ok(port, "auth enable", "").text().trim().to_owned();
        let as_root = |line: &str| kv_ok(port, &format!("--token {root} {line}"), "");
        as_root("role grant loader write app/ --write-only");
        as_root("user add loader --role loader");
        let token = as_root("user token loader").text().trim().to_owned();
        let args = ["-p", &port.to_string(), "--token", &token, "import", "-"];
        let import = kv_with_stdin(&args, b"app/k\t1\napp/lock\t2\n");
        assert_eq!(import.stderr.contains("upgrade finish"), level == 10, "{import:?}");
        assert_eq!(as_root("get app/lock").text(), value);
        assert!(as_root("lease show 7").text().contains("app/lock"));
    }
}

/// Lets the key `last` begin and cease to expire, without a put.
fn follow_expiry_of_last(source: u16, target: u16) {
    for (expiry, has_copy) in [(r#","ttl":"1h""#, false), ("", true)] {
        let transaction = format!(r#"{{"success":[{{"expire":{{"key":"last"{expiry}}}}}]}}"#);
        kv_ok(source, "txn -", &transaction);
        wait_until("the mirror follows", || {
            (kv_at(target, "get last").code == Some(0)) == has_copy
        });
    }
}

#[test]
fn below_level_11_a_mirror_finds_an_expiry_that_made_no_event() {
    budget::reserve(2);
    let (source, target) = (Cluster::one_at_level(10), OneNode::start(""));
    source.put(0, "/kv/last", b"1");
    let running = mirror(source.ports()[0], target.port(), "");
    running.wait_for_log_text("following");
    follow_expiry_of_last(source.ports()[0], target.port());
}

/// Regression: a copy was permanent, and stayed if its original expired while no mirror ran.
#[test]
fn a_mirror_leaves_out_the_keys_that_expire_and_deletes_their_copies() {
    budget::reserve(2);
    let (source, target) = (node_with_keys(), node_with_keys());
    kv_ok(target.port(), "delete session", "");
    let running = mirror(source.port(), target.port(), "--delete");
    running.wait_for_log_text("copied 1 key; left out 2 keys with a lease or a time to live");
    for key in ["plain?ttl=1h", "new?ttl=1h", "last"] {
        source.put(&format!("/kv/{key}"), b"2");
    }
    // The destination's own key of the same name stays.
    wait_until("the changes have arrived", || keys(&target) == ["last", "lock"]);
    follow_expiry_of_last(source.port(), target.port());
    drop(running);

    let running = mirror(source.port(), target.port(), "--include-expiring");
    wait_until("all keys are copied", || keys(&target) == keys(&source));
    source.put("/kv/binary", b"\xff");
    wait_until("the key is copied", || keys(&target) == keys(&source));
    drop(running);
    for key in ["binary?ttl=1h", "session?ttl=1h"] {
        source.put(&format!("/kv/{key}"), b"renewed");
    }
    mirror(source.port(), target.port(), "").wait_for_log_text("following");
    assert_eq!(keys(&target), ["last", "lock"]);
}

/// Regression: the mirror deleted them at its start, at a put of their names, and when those expired.
#[test]
fn a_mirror_deletes_no_key_that_it_has_not_copied() {
    budget::reserve(2);
    let (source, target) = (node_with_keys(), OneNode::start(""));
    for key in ["later", "session"] {
        target.put(&format!("/kv/{key}"), b"own");
    }
    let running = mirror(source.port(), target.port(), "");
    running.wait_for_log_text("following");
    source.put("/kv/later?ttl=1h", b"1");
    kv_ok(source.port(), "delete session", "");
    source.put("/kv/last", b"1");
    wait_until("the changes have arrived", || target.get("/kv/last").status == 200);
    assert_eq!(keys(&target), ["last", "later", "plain", "session"]);
    running.wait_for_log_text("kept 1 key");
    drop(running);

    mirror(source.port(), target.port(), "--delete").wait_for_log_text("following");
    assert_eq!(keys(&target), ["last", "plain"]);
}

#[test]
fn each_cluster_of_a_pair_keeps_its_expiring_keys_to_itself() {
    budget::reserve(2);
    let nodes = [node_with_keys(), node_with_keys()];
    nodes[0].put("/kv/early?ttl=1h", b"1");
    let mirrors = [0, 1].map(|side| mirror(nodes[side].port(), nodes[1 - side].port(), ""));
    mirrors.iter().for_each(|it| it.wait_for_log_text("wins conflicts"));
    for key in ["plain?ttl=1h", "session?ttl=1h", "last"] {
        nodes[0].put(&format!("/kv/{key}"), b"2");
    }
    wait_until("the changes have arrived", || keys(&nodes[1]) == ["last", "lock", "session"]);
    assert_eq!(keys(&nodes[0]), ["early", "last", "lock", "plain", "session"]);
    follow_expiry_of_last(nodes[0].port(), nodes[1].port());
}

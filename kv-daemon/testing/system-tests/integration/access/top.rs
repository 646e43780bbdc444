//! The operator sees who loads the store: in `kv top`, and in the log.

use std::time::{Duration, Instant};

use kv_proto::WatchRequest;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::etcd::{base64, message_from_json};
use crate::support::kv::kv_at;
use crate::support::rights::{Caller, SecuredStore};
use crate::support::{wait_for, wait_until};

/// Null if the client is not listed.
fn load_of(admin: &Caller, name: &str) -> Value {
    let report = wait_for("all nodes answer", || {
        Some(admin.expect(200, "GET /top?timeout=30s").json())
            .filter(|it| it["missing"] == json!([]))
    });
    let row = report["clients"].as_array().unwrap().iter().find(|it| it["name"] == name);
    row.map_or(Value::Null, |it| it["load"].clone())
}

fn large_value() -> String {
    "sesame".repeat(200_000)
}

#[test]
fn top_counts_each_request_once_over_all_nodes_and_names_the_missing_ones() {
    let mut store = SecuredStore::start();
    let root = Caller::nobody(store.port(0)).enable();
    let pay = root.add_team("pay");
    let ports = Vec::from_iter(store.clusters.iter().flat_map(Cluster::ports));
    // A node that knows the later user knows both.
    let web = root.add_team("web");
    for port in &ports {
        wait_until("it knows the users", || web.at(*port).send("GET /kv/web/a", &[]).status == 404);
    }
    let began_at = Instant::now();
    for pay in ports.iter().map(|it| pay.at(*it)) {
        pay.send("PUT /kv/pay/a 12345", &[]);
        pay.send("GET /usage?prefix=pay/&cluster=b", &[]);
        pay.etcd("kv/range", json!({ "key": base64("web/a") }));
    }
    let load = load_of(&root, "pay");
    let is_whole = load["requests"] == 18 && Some(0) < load["refusals"].as_u64();
    let has_aged = 60 <= began_at.elapsed().as_secs() && load["requests"].as_u64() < Some(18);
    assert!(is_whole || has_aged, "{load}");
    pay.expect(403, "GET /top");

    store.clusters[0].kill(1);
    store.clusters[1].kill_all();
    let run = |flags: &str| kv_at(root.port, &format!("--token {} top{flags}", root.token));
    let report = wait_for("only the killed nodes are missing", || {
        Some(run(" --format json"))
            .filter(|it| it.code == Some(8) && it.json()["missing"].get(2).is_none())
    });
    let missing = "of cluster a does not answer; cluster b does not";
    assert!(report.stderr.contains(missing), "{report:?}");
    let top = run("");
    assert!(top.code == Some(8) && top.text().contains("user "), "{top:?}");
}

#[test]
fn streams_count_while_they_are_open_and_heavy_requests_are_logged_without_values() {
    let mut cluster = Cluster::start(1, &[]);
    let root = Caller::nobody(cluster.ports()[0]).enable();
    let [pay, web, shop] = ["pay", "web", "shop"].map(|it| root.add_team(it));
    let mut watch = shop.begin("GET /watch?prefix=shop/", &[]);
    watch.read_head().unwrap();
    let (grpc, create) = (shop.grpc(), json!({ "key": base64("shop/b") }));
    let mut watches = grpc.watch(create.clone());
    watches.send(&message_from_json::<WatchRequest>(json!({ "create_request": create })));
    assert!(grpc.next_response(&mut watches).created);
    wait_until("it has three watches", || load_of(&root, "shop")["streams"] == 3);
    root.expect(201, &format!("PUT /kv/shop/a {}", "x".repeat(9000)));
    wait_until("the event counts", || Some(9000) < load_of(&root, "shop")["bytes_out"].as_u64());
    drop((watch, watches, grpc));
    wait_until("they are closed", || {
        root.expect(200, "PUT /kv/shop/a");
        load_of(&root, "shop")["streams"].as_u64().unwrap_or(0) == 0
    });

    pay.expect(201, &format!("PUT /kv/pay/a%0A?timeout=60s {}", large_value()));
    pay.send("GET /kv?prefix=pay/&timeout=60s", &["Accept: application/x-ndjson"]);
    pay.expect(200, r#"POST /txn?timeout=60s {"success":[{"get":{"key":"pay/a\n"}}]}"#);
    web.grpc().put("web/a", large_value().as_bytes());
    let range = json!({ "key": base64("web/"), "range_end": base64("web0") });
    web.etcd("kv/range", range.clone());
    web.etcd("kv/txn", json!({ "success": [{ "request_range": range }] }));
    let mut slow = shop.begin("PUT /kv/shop/slow", &["Content-Length: 1", "Expect: 100-continue"]);
    slow.read_head().unwrap();
    std::thread::sleep(Duration::from_millis(500));
    slow.send(b"x").unwrap();
    for line in [
        r#"user pay at 127.0.0.1: PUT /kv/{key} for the key "pay/a\n": 201, 1200000 bytes in"#,
        r#"user pay at 127.0.0.1: GET /kv for the prefix "pay/": 200, 0 bytes in, 1200"#,
        r#"user pay at 127.0.0.1: POST /txn for the key "pay/a\n": 200"#,
        r#"user web at 127.0.0.1: KV/Put for the key "web/a": Ok, 1200"#,
        r#"user web at 127.0.0.1: KV/Range for the prefix "web/": Ok"#,
        r#"user web at 127.0.0.1: KV/Txn for the prefix "web/": Ok"#,
        r#"user shop at 127.0.0.1: PUT /kv/{key} for the key "shop/slow""#,
    ] {
        cluster.daemon(0).wait_for_log_text(line);
    }
    let log = cluster.daemon(0).stderr();
    assert!(["sesame", "/watch", "Watch/", "GET /top"].iter().all(|it| !log.contains(it)), "{log}");
}

#[test]
fn an_open_node_names_addresses_and_an_encrypted_one_logs_no_keys() {
    let mut cluster = Cluster::prepare(1, &[]);
    let key_file = cluster.sandbox.path("key");
    std::fs::write(&key_file, [7; 32]).unwrap();
    cluster.node_setup_mut(0).flags.push(format!("--encryption-key-file={}", key_file.display()));
    cluster.start_node(0);
    let nobody = Caller::nobody(cluster.ports()[0]);
    nobody.expect(201, &format!("PUT /kv/sesame?timeout=60s {}", large_value()));
    assert!(Some(1_200_000) <= load_of(&nobody, "127.0.0.1")["bytes_in"].as_u64());
    cluster.daemon(0).wait_for_log_text("a client at 127.0.0.1: PUT /kv/{key}: 201, 1200000 bytes");
    nobody.expect(200, "PUT /quotas?prefix=sesame&limit=1");
    nobody.expect(409, "PUT /quotas?prefix=sesame/a&limit=1");
    cluster.daemon(0).wait_for_log_text("of its quota: (hidden)");
    nobody.expect(200, "DELETE /quotas?prefix=sesame");
    cluster.daemon(0).wait_for_log_text("remove the quota");
    assert!(!cluster.daemon(0).stderr().contains("sesame"));
}

//! The quota of a prefix stops one team and no other, in each API and in each cluster.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::etcd::base64;
use crate::support::kv::{kv_at, kv_ok};
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{wait_for, wait_until};

#[test]
fn a_team_at_its_quota_is_refused_alone_and_also_after_a_restore() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.start_node(0);
    let root = Caller::nobody(cluster.ports()[0]).enable();
    let [pay, web] = ["pay", "web"].map(|it| root.add_team(it));
    let kv = |line: &str| kv_ok(root.port, &format!("--token {} {line}", root.token), "");
    let put = |key: &str, length| format!("PUT /kv/{key} {}", "v".repeat(length));
    pay.expect(201, &put("pay/a", 9875));
    kv("quota set pay/ 10100");
    root.expect(409, "PUT /quotas?prefix=pay/a&limit=1MiB");
    root.expect(404, "GET /auth/roles/%00quotas");
    root.expect(400, "DELETE /auth/roles/%00quotas");
    let role = "\0quotas";
    for (path, body) in [
        ("auth/role/add", json!({ "name": role })),
        ("auth/role/grant", json!({ "name": role, "perm": { "key": base64("a") } })),
        ("auth/role/revoke", json!({ "role": role, "key": base64("pay/") })),
        ("auth/user/grant", json!({ "user": "pay", "role": role })),
    ] {
        assert_eq!(root.etcd(path, body)["code"], 3, "{path}");
    }

    let numbers = r#""pay/" uses 10000 of its quota of 10100 bytes"#;
    for length in [1, 6 << 20] {
        let refusal = pay.expect(507, &put("pay/b", length)).json();
        assert!(refusal["detail"].as_str().unwrap().contains(numbers), "{refusal}");
        assert_eq!([&refusal["type"], &refusal["outcome"]], ["urn:kv:quota", "not_applied"]);
        assert_eq!(refusal["retry_after_ms"], 5000);
    }
    let refusal = pay.etcd("kv/put", json!({ "key": base64("pay/b") }));
    assert!(
        refusal["code"] == 8 && refusal["message"].as_str().unwrap().contains(numbers),
        "{refusal}"
    );
    assert!(!root.etcd("maintenance/alarm", json!({})).to_string().contains("NOSPACE"));
    web.expect(201, &put("web/a", 20_000));

    assert_eq!(pay.expect(200, "GET /quotas").json()[0]["used"], 10_000);
    assert_eq!(web.expect(200, "GET /quotas").json(), json!([]));
    assert_eq!(kv("du pay/a --format json").json()["prefix_quotas"][0]["limit"], 10_100);
    let problems = |it: &Caller| it.expect(200, "GET /health").json()["problems"].to_string();
    assert!(problems(&web).contains("prefix-quota") && !problems(&web).contains("pay/"));
    assert!(problems(&root).contains("pay/") && problems(&pay).contains("pay/"));
    let metrics = root.expect(200, "GET /metrics");
    assert!(metrics.metric("kv_prefixes_nearly_full") == 1 && !metrics.text().contains("pay/"));

    let file = cluster.sandbox.path("backup");
    std::fs::write(&file, root.expect(200, "GET /backup").body).unwrap();
    cluster.stop(0);
    let setup = cluster.node_setup_mut(0);
    setup.data_dir.set_file_name("restored");
    setup.flags.push(format!("--restore={}", file.display()));
    cluster.start_node(0);
    pay.expect(200, "GET /kv/pay/a");
    pay.expect(507, &put("pay/b", 1));
    kv("quota remove pay/");
    pay.expect(201, &put("pay/b", 1));
    assert!(!problems(&root).contains("prefix-quota"));
}

#[test]
fn the_first_quota_of_an_open_store_reaches_a_cluster_that_was_down() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 4 };
    let mut sharded = ShardedClusters::start(layout);
    let (a, key) = (Caller::nobody(sharded.port(0)), sharded.key_of(1, "pay/"));
    a.expect(201, &format!("PUT /kv/{key} 1"));
    sharded.clusters[1].stop(0);
    a.expect(202, "PUT /quotas?prefix=pay/&limit=1");
    for (line, done) in [("quota list", "pay/"), ("lease revoke --user pay", "have moved")] {
        let output = wait_for("a answers within the timeout", || {
            Some(kv_at(a.port, &format!("--timeout 2s {line}"))).filter(|it| it.code == Some(8))
        });
        assert!(output.stderr.contains("cluster b is missing"), "{output:?}");
        assert!(output.text().contains(done) || output.stderr.contains(done), "{output:?}");
    }
    sharded.clusters[1].start_node(0);
    wait_until("b has the quota", || a.expect(200, "GET /quotas?cluster=b").json() != json!([]));
    a.expect(507, &format!("PUT /kv/{key} 12"));
    let listed = kv_ok(a.port, "quota list --format json", "").json();
    assert_eq!([&listed[0]["used"], &listed[1]["used"]], [0, 121 + key.len()]);
}

#[test]
fn a_cluster_that_would_lose_its_quotas_does_not_join() {
    let mut clusters = ["a", "b"].map(|it| Cluster::prepare(1, &[&format!("--cluster-name={it}")]));
    clusters.iter_mut().for_each(|it| it.start_node(0));
    let [a, b] = [0, 1].map(|it| clusters[it].ports()[0]);
    wait_until("b has a quota", || kv_at(b, "quota set pay/ 1MiB").code == Some(0));
    let [url_a, url_b] = [a, b].map(|it| format!("http://127.0.0.1:{it}"));
    let file = clusters[0].sandbox.path("map.json").display().to_string();
    let map = kv_ok(a, &format!("carp new --member a={url_a} --member b={url_b}"), "");
    std::fs::write(&file, map.text()).unwrap();

    for (port, line) in [
        (b, format!("join-cluster --known-cluster-node 127.0.0.1:{a}")),
        (a, format!("carp add b --url {url_b} --yes")),
        (a, format!("carp apply {file} --yes")),
        (b, format!("carp apply {file} --yes")),
    ] {
        let output = kv_at(port, &line);
        assert!(output.code == Some(1) && output.stderr.contains("quotas"), "{line}: {output:?}");
    }
    clusters[1].stop(0);
    clusters[1].node_setup_mut(0).flags.push(format!("--carp={file}"));
    clusters[1].spawn_node(0);
    clusters[1].daemon(0).wait_problem("shard-map", "quotas");
    clusters[1].stop(0);
    clusters[1].node_setup_mut(0).flags.pop();
    clusters[1].start_node(0);
    kv_ok(b, "quota remove pay/", "");
    // Those of the coordinator stay.
    wait_until("a has a quota", || kv_at(a, "quota set web/ 1MiB").code == Some(0));
    kv_ok(b, &format!("carp apply {file} --yes"), "");
    wait_until("b has it", || kv_at(b, "quota list").text().matches("web/").count() == 2);
}

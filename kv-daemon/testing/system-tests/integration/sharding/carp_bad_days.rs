//! A sharded store whose clusters are down, busy or out of reach.

use std::fs;

use carp::{Member, ShardMap, SlotBits};
use serde_json::{Value, json};

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::etcd::base64;
use crate::support::forwarded_port::ForwardedPort;
use crate::support::http::{Request, send_once};
use crate::support::kv::{KvOutput, kv};
use crate::support::sharded_clusters::{NAMES, ShardedClusters, to_cluster_name};

#[track_caller]
fn run(port: u16, line: &str) -> KvOutput {
    let output = kv(&Vec::from_iter(format!("-p {port} --timeout 30s {line}").split(' ')));
    assert_eq!(output.code, Some(0), "{line}: {}", output.stderr);
    output
}

#[test]
fn a_request_needs_only_the_clusters_of_its_keys() {
    let mut store = ShardedClusters::of_single_nodes(3, 0);
    let (port, tag) = (store.port(0), store.key_of(1, "tag"));
    store.write_keys(&[1, 2].map(|it| format!("{{{tag}}}/{it}")), 1);
    store.clusters[2].kill(0);
    run(port, &format!("lock {tag} -- /bin/sh -c :"));
    assert_eq!(run(port, &format!("list {{{tag}}}/ --keys")).text().lines().count(), 2);
    let listed =
        store.clusters[0].call(0, &Request::get(&format!("/kv?prefix=%7B{tag}%7D/&scatter")));
    assert_eq!(listed.status, 200);
    run(port, &format!("delete {{{tag}}}/ --prefix"));
    assert_eq!(run(port, &format!("list {{{tag}}}/ --keys")).text(), "");
}

#[test]
fn a_watch_of_several_clusters_resumes_from_its_position() {
    let store = ShardedClusters::of_single_nodes(2, 0);
    let (port, [busy, quiet]) = (store.port(0), [0, 1].map(|i| store.key_of(i, "jobs/")));
    let put = |key: &str, value: &str| drop(run(port, &format!("put {key} {value}")));
    (0..5).for_each(|it| put(&busy, &it.to_string()));
    put(&quiet, "0");
    let watch = |from: &str, count: u64| {
        let output =
            run(port, &format!("--format json watch jobs/ --prefix --from {from} --count {count}"));
        let events = output.text().lines().map(|it| serde_json::from_str::<Value>(it).unwrap());
        (Vec::from_iter(events), output.stderr)
    };
    let (events, note) = watch("1", 6);
    let position = events[5]["position"].as_str().unwrap();
    let noted = note.split_once("--from ").expect("a note says how to go on").1.trim();

    put(&quiet, "1");
    for position in [position, noted] {
        let resumed = watch(position, 1).0;
        assert_eq!(json!([resumed[0]["key"], resumed[0]["value"]]), json!([quiet, "1"]));
    }
    let command = ["--count", "1", "--", "/bin/sh", "-c", "echo $KV_POSITION"];
    let echoed =
        store.kv(&[&["watch", "jobs/", "--prefix", "--from", position], &command[..]].concat());
    put(&busy, "last");
    assert_eq!(watch(echoed.text().trim(), 1).0[0]["value"], "last");
    let refused = store.kv(&["watch", "jobs/", "--prefix", "--from", "5", "--count", "1"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("position"), "{refused:?}");
}

#[test]
fn kv_works_through_one_forwarded_port() {
    budget::reserve(2);
    for cluster_count in [1, 2] {
        let mut clusters = Vec::from_iter((0..cluster_count).map(|_| Cluster::prepare(1, &[])));
        let (mut members, mut inner_ports) = (Vec::new(), Vec::new());
        for (cluster, name) in clusters.iter().zip(NAMES) {
            // Only clusters get through at the URLs in the map.
            let port = cluster.sandbox.reserve_port();
            let is_node = |head: &str| head.contains("/carp/ask") || head.contains("carp-cluster:");
            inner_ports.push(ForwardedPort::open_for(port, cluster.ports()[0], is_node));
            members
                .push(Member::new(to_cluster_name(name), vec![format!("http://127.0.0.1:{port}")]));
        }
        let map = ShardMap::with_members("kv", SlotBits::new(8).unwrap(), 0, members).unwrap();
        let file = clusters[0].sandbox.path("map.json");
        fs::write(&file, map.to_json()).unwrap();
        for (cluster, name) in clusters.iter_mut().zip(NAMES) {
            cluster.node_setup_mut(0).flags =
                vec![format!("--cluster-name={name}"), format!("--carp={}", file.display())];
            cluster.spawn_node(0);
        }
        clusters.iter_mut().for_each(Cluster::start_all);
        let port = clusters[0].ports()[0];
        for key in ["k1", "k2", "k3", "k4", "k5"] {
            clusters[0].put(0, &format!("/kv/{key}"), b"old");
            run(port, &format!("put {key} new"));
            assert_eq!(run(port, &format!("get {key}")).text().trim(), "new");
        }
        let own = ["k1", "k2", "k3", "k4", "k5"]
            .into_iter()
            .find(|it| map.route(it.as_bytes()).member.id.as_str() == "a");
        assert!(
            run(port, &format!("watch {} --from 1 --count 1", own.unwrap())).text().contains("old")
        );
        let file = clusters[0].sandbox.path("backup").display().to_string();
        let summary = run(port, &format!("backup {file}")).stderr;
        assert_eq!(summary.contains("they show one moment"), 1 < cluster_count, "{summary}");
        let verified = run(port, &format!("--format json backup verify {file}"));
        let keys_of =
            |line| serde_json::from_str::<Value>(line).unwrap()["backup"]["keys"].as_u64();
        assert_eq!(verified.text().lines().map(keys_of).sum::<Option<u64>>(), Some(5));
        run(port, "carp stats");
        run(port, "cluster-status");
        run(port, "check consistency");
    }
}

#[test]
fn a_request_for_a_named_cluster_is_answered_by_no_other() {
    let mut store = ShardedClusters::of_single_nodes(3, 0);
    let port = store.port(0);
    let get = |target: &str| send_once(port, &Request::get(target)).unwrap();
    for name in ["a", "b"] {
        assert_eq!(get(&format!("/carp/stats?cluster={name}")).json()["cluster"], name);
    }
    assert_eq!(get("/backup?cluster=x").status, 400);
    store.clusters[1].kill(0);
    assert_eq!(get("/backup?cluster=b").status, 503);
    for other in [0, 2] {
        let _address = ForwardedPort::open(store.port(1), store.port(other));
        assert_eq!(get("/backup?cluster=b").json()["type"], "urn:kv:not-in-map");
    }
}

#[test]
fn etcds_api_deletes_a_plain_prefix_if_it_may_scatter() {
    let store = ShardedClusters::of_single_nodes(2, 0);
    store.write_keys(&[store.key_of(0, "web/"), store.key_of(1, "web/"), "x".to_owned()], 1);
    let body = json!({ "key": base64("web/"), "range_end": base64("web0") }).to_string();
    let delete = |headers: &[&str]| {
        let request = Request::post("/v3/kv/deleterange", body.as_bytes()).with_headers(headers);
        send_once(store.port(0), &request).unwrap()
    };
    assert_eq!(delete(&[]).status, 400);
    assert_eq!(delete(&["Grpc-Metadata-Scatter: true"]).json()["deleted"], "2");
    assert_eq!(run(store.port(0), "list --keys").text().trim(), "x");
}

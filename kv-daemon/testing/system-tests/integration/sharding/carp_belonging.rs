//! A cluster takes maps, moves and requests only from its own store.

use carp::Change;
use serde_json::json;

use crate::disks::value_files::restart;
use crate::support::budget;
use crate::support::certificates::peer_flags;
use crate::support::cluster::Cluster;
use crate::support::forwarded_port::ForwardedPort;
use crate::support::http::{Request, send_once};
use crate::support::kv::{kv, kv_at, kv_ok, new_token};
use crate::support::sharded_clusters::{
    ShardedClusters, ShardingLayout, shard_map_at, to_cluster_name,
};
use crate::support::wait_until;

fn keys() -> Vec<String> {
    (0..200).map(|it| format!("k{it:03}")).collect()
}

/// Two clusters, with the same names in every store.
fn start_store() -> ShardedClusters {
    let mut store = ShardedClusters::of_single_nodes(1, 1);
    store.change_and_wait(Change::Add(store.member(1)));
    store.settle();
    store
}

#[test]
fn a_cluster_of_another_store_at_a_known_address_changes_nothing() {
    budget::reserve(4);
    let [mut ours, mut theirs] = [start_store(), start_store()];
    ours.write_keys(&keys(), 10);
    theirs.change_and_wait(Change::Weight(to_cluster_name("b"), 9));
    let (map, port) = (ours.shard_map(), ours.port(1));
    assert!(map.epoch() < theirs.shard_map().epoch());

    ours.clusters[1].kill(0);
    let address = ForwardedPort::open(port, theirs.port(1));
    ours.clusters[0].daemon(0).wait_problem("shard-map", "is not at its address");
    let key = ours.key_of(1, "new");
    let put = send_once(ours.port(0), &Request::put(&format!("/kv/{key}"), b"v"));
    assert_eq!(put.unwrap().status, 503);
    assert_ne!(ours.kv(&["--timeout", "1s", "put", &key, "v"]).code, Some(0));
    let their_keys = theirs.kv(&["list", "--keys", "--all"]);
    assert_eq!((their_keys.code, their_keys.text()), (Some(0), ""));
    assert_ne!(ours.kv(&["--timeout", "1s", "upgrade", "status"]).code, Some(0));

    theirs.clusters[1].kill(0);
    drop(address);
    restart(&mut ours.clusters[1], 0);
    ours.clusters[0].daemon(0).wait_no_problem("shard-map");
    assert_eq!(Vec::from_iter(ours.kv(&["list", "--keys", "--all"]).text().lines()), keys());
}

/// Regression: a watch that was running got its old changes after the new ones.
#[test]
fn a_cluster_that_was_removed_is_added_again_only_when_it_is_empty() {
    let mut store = start_store();
    let (a, key) = (store.port(0), store.key_of(1, "k"));
    for line in
        [&format!("put {key} old"), "carp drain b", "carp remove b", &format!("put {key} new")]
    {
        kv_ok(a, line, "");
    }
    let (add, map) = (format!("carp add b --url {}", store.member(1).urls[0]), shard_map_at(a));
    let refused = kv_at(a, &add);
    assert!(refused.code == Some(1) && refused.stderr.contains("empty data dir"), "{refused:?}");
    assert_eq!(shard_map_at(a), map);

    store.lose(1);
    store.clusters[1].start_all();
    kv_ok(a, &add, "");
    assert_eq!(store.clusters[1].get(0, &format!("/kv/{key}")), b"new");
}

#[test]
fn a_store_with_tokens_adds_no_cluster_without_them() {
    budget::reserve(2);
    let [mut closed, mut open] = [0, 1].map(|_| Cluster::prepare(1, &[]));
    let file = closed.sandbox.path("tokens").display().to_string();
    let token = new_token(&file, "ada", &["--role", "admin"]);
    let flags = [peer_flags(&closed.sandbox.path("certs")), vec!["--insecure".to_owned()]].concat();
    let with_tokens = [&flags[..], &[format!("--auth-file={file}")]].concat();
    (closed.node_setup_mut(0).flags, open.node_setup_mut(0).flags) = (with_tokens.clone(), flags);
    restart(&mut closed, 0);
    restart(&mut open, 0);
    let (port, url) =
        (closed.ports()[0].to_string(), format!("http://127.0.0.1:{}", open.ports()[0]));
    let add = || kv(&["-p", &port, "--token", &token, "carp", "add", "b", "--url", &url]);

    let refused = add();
    assert!(refused.code != Some(0) && refused.stderr.contains("--auth-file"), "{refused:?}");
    assert_eq!(open.call(0, &Request::get("/carp")).status, 404);
    open.kill(0);
    let flags = std::mem::replace(&mut open.node_setup_mut(0).flags, with_tokens);
    restart(&mut open, 0);
    assert_eq!(add().code, Some(0));

    let (set, mut copy) =
        (closed.sandbox.path("set").display().to_string(), Cluster::prepare(1, &[]));
    assert_eq!(kv(&["-p", &port, "--token", &token, "backup", &set]).code, Some(0));
    open.kill(0);
    copy.node_setup_mut(0).flags = flags;
    copy.start_from(&format!("{set}.b"));
    let refused = kv(&["-p", &copy.ports()[0].to_string(), "carp", "attach"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("--auth-file"), "{refused:?}");
}

#[test]
fn a_call_that_is_meant_for_another_address_changes_nothing() {
    budget::reserve(5);
    let mut caller = Cluster::start(3, &[]);
    caller.kill(2);
    caller.wait_leader();
    for node_count in [1, 3] {
        let (mut other, last) = (Cluster::prepare(node_count, &[]), node_count - 1);
        other.node_setup_mut(last).name = "node3".to_owned();
        other.spawn_node(last);
        other.daemon(last).wait_alive();
        if node_count == 1 {
            other.put(0, "/kv/a", b"1");
        }
        let port = caller.ports()[2];
        let address = ForwardedPort::open(port, other.ports()[last]);
        wait_until("the other cluster has called", || 6 < address.call_count());
        other.start_all();
        wait_until("the node serves", || {
            other.daemon(last).call(&Request::put("/kv/a", b"2")).is_ok_and(|it| it.status < 300)
        });
    }
}

#[test]
fn an_empty_cluster_at_the_former_address_of_a_member_serves() {
    let mut store = start_store();
    store.clusters[1].kill(0);
    let port = store.port(1);
    for flags in [&["--cluster-name=shop"][..], &[]] {
        let other = Cluster::start(1, flags);
        let address = ForwardedPort::open(port, other.ports()[0]);
        wait_until("the store has called", || 0 < address.call_count());
        store.clusters[0].daemon(0).wait_problem("shard-map", "kv carp forget b");
        assert_eq!(send_once(other.ports()[0], &Request::put("/kv/a", b"1")).unwrap().status, 201);
    }
}

/// Only the coordinator's leader vouches for the others, so they have to find it.
#[test]
fn idle_clusters_ask_only_the_coordinator() {
    budget::run_alone();
    let layout =
        ShardingLayout { member_count: 3, spare_count: 0, nodes_per_cluster: 3, slot_bits: 4 };
    let store = ShardedClusters::start(layout);
    let asked_count = |cluster: &Cluster| -> u64 {
        let metrics =
            (0..3).map(|it| cluster.call(it, &Request::get("/metrics")).text().to_string());
        let count = |line: &str| {
            let line = line.strip_prefix("kv_http_requests_total{route=\"/carp/ask\"")?;
            line.rsplit_once(' ')?.1.parse::<u64>().ok()
        };
        metrics.map(|it| it.lines().filter_map(count).sum::<u64>()).sum()
    };
    let transfer = json!({ "id": store.clusters[0].name(2) }).to_string();
    wait_until("the last node of the coordinator leads", || {
        store.call(0, &Request::post("/cluster/leader", transfer.as_bytes())).status == 200
    });
    wait_until("the coordinator is asked by two, and another cluster by one", || {
        let before = [0, 1].map(|it| asked_count(&store.clusters[it]));
        wait_until("a few rounds have passed", || before[0] + 8 <= asked_count(&store.clusters[0]));
        asked_count(&store.clusters[1]) <= before[1] + 5
    });
}

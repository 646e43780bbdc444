//! After one of its clusters is restored, there is one store.

use std::fs;

use carp::{Member, ShardMap, SlotBits};
use kv_service::internal::sharding::SKIPPED_EPOCHS;

use crate::support::daemon::{Daemon, Setup};
use crate::support::kv::{kv, kv_at, kv_ok};
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout, shard_map_at};
use crate::support::{budget, wait_until};

pub(super) fn start(member_count: usize, nodes_per_cluster: usize) -> ShardedClusters {
    let layout = ShardingLayout { member_count, spare_count: 0, nodes_per_cluster, slot_bits: 8 };
    ShardedClusters::start(layout)
}

pub(super) fn back_up(store: &ShardedClusters, node: &Caller) {
    fs::write(store.path("backup"), node.own_backup()).unwrap();
}

/// Starts a node with the last backup, by default at a new address.
pub(super) fn restore(
    store: &ShardedClusters,
    port: Option<u16>,
    flags: &[String],
) -> (Daemon, Caller) {
    let sandbox = &store.clusters[0].sandbox;
    let port = port.unwrap_or_else(|| sandbox.reserve_port());
    let mut setup = Setup::new(sandbox.root(), &format!("restored-{port}"), port);
    setup.flags = [flags, &[format!("--restore={}", store.path("backup").display())]].concat();
    let mut node = setup.start();
    node.wait_alive();
    (node, Caller::nobody(port))
}

fn attach_elsewhere(store: &ShardedClusters) -> (Daemon, Caller) {
    let (mut node, caller) = restore(store, None, &[]);
    node.wait_ready();
    kv_ok(caller.port, "carp attach", "");
    node.wait_ready();
    (node, caller)
}

#[track_caller]
pub(super) fn assert_waits_for_map(node: &Caller, line: &str) {
    wait_until("the refusal is about the map, not about a leader", || {
        let response = node.send(line, &[]);
        assert!(matches!(response.status, 503 | 504), "{line}: {}", response.text());
        response.problem_kind() == "map-missing"
    });
}

/// The write is the first request for keys that the node gets.
#[track_caller]
fn assert_is_replaced(node: &mut Daemon, key: &str) {
    node.wait_alive();
    for line in [
        format!("PUT /kv/{key}?timeout=500ms"),
        format!("GET /kv/{key}?consistency=stale&timeout=500ms"),
    ] {
        assert_waits_for_map(&Caller::nobody(node.setup().port), &line);
    }
    node.wait_problem("shard-map", "kv debug keys");
    assert_eq!(node.get("/readyz?exclude=storage").unwrap().status, 503);
}

/// It once served as a copy, and none of the writes that it acknowledged reached the store.
#[test]
fn a_cluster_that_returns_after_it_was_replaced_serves_no_keys() {
    // A cluster that is too slow to answer counts as silent.
    budget::run_alone();
    let mut store = start(2, 3);
    let (b, key) = (Caller::nobody(store.port(1)), store.key_of(1, "k"));
    back_up(&store, &b);
    b.expect(201, &format!("PUT /kv/{key} late"));
    store.clusters[1].wait_synced(0);
    store.clusters[1].kill_all();
    let (mut replacement, new_b) = attach_elsewhere(&store);

    store.clusters[1].spawn_all();
    (0..3).for_each(|i| assert_is_replaced(store.clusters[1].daemon(i), &key));
    assert_eq!(kv_at(b.port, "health").code, Some(8));
    assert!(kv_at(b.port, "carp attach").stderr.contains("stop it first"));

    let dir = store.clusters[1].node_setup_mut(0).data_dir.clone();
    let file = format!("REPLACED-{}", new_b.expect(200, "GET /carp").json()["epoch"]);
    wait_until("it is recorded", || dir.join(&file).exists());
    store.clusters[1].stop(0);
    kv_ok(new_b.port, "import -", kv(&["debug", "keys", dir.to_str().unwrap()]).text());
    assert_eq!(store.clusters[0].get(0, &format!("/kv/{key}")), b"late");

    replacement.kill();
    store.clusters[0].kill_all();
    store.clusters[1].spawn_node(0);
    assert_is_replaced(store.clusters[1].daemon(0), &key);
}

#[test]
fn clusters_that_were_forgotten_serve_no_keys_despite_a_higher_epoch() {
    let mut store = start(3, 1);
    let ([a, c], keys) = ([0, 2].map(|i| store.port(i)), [0, 1].map(|i| store.key_of(i, "k")));
    store.clusters[2].kill(0);
    for line in ["carp pause", "carp resume"] {
        kv_ok(a, line, "");
    }
    store.settle();
    (0..2).for_each(|i| store.clusters[i].kill(0));
    store.clusters[2].start_node(0);
    kv_ok(c, "carp forget a b --accept-data-loss", "");
    wait_until("c has skipped", || SKIPPED_EPOCHS < shard_map_at(c).epoch().0);
    let map = shard_map_at(c);

    // They serve before they meet the store, as after a partition.
    store.clusters[2].kill(0);
    (0..3).for_each(|i| store.clusters[i].start_node(0));
    for (cluster, key) in store.clusters.iter_mut().zip(&keys) {
        cluster.daemon(0).wait_problem("shard-map", "has forgotten it");
        assert_is_replaced(cluster.daemon(0), key);
    }
    assert_eq!(shard_map_at(c), map);
}

#[test]
fn a_replaced_cluster_waits_while_its_replacement_is_down() {
    let mut store = start(2, 1);
    let (b, key) = (Caller::nobody(store.port(1)), store.key_of(1, "k"));
    back_up(&store, &b);
    store.clusters[1].kill(0);
    attach_elsewhere(&store).0.kill();
    store.clusters[1].spawn_node(0);
    store.clusters[1].daemon(0).wait_problem("shard-map", "cannot reach itself");
    store.clusters[1].daemon(0).wait_problem("shard-map", "URLs that do not answer");
    assert_waits_for_map(&b, &format!("PUT /kv/{key}?timeout=500ms"));

    kv_ok(b.port, "carp attach", "");
    b.expect(201, &format!("PUT /kv/{key} v"));
    assert_eq!(store.clusters[0].get(0, &format!("/kv/{key}")), b"v");
}

#[test]
fn a_copy_says_so_and_its_attachment_counts_the_keys_that_have_left() {
    let mut store = start(2, 1);
    let b = Caller::nobody(store.port(1));
    for prefix in ["k", "l", "m"] {
        b.expect(201, &format!("PUT /kv/{} v", store.key_of(1, prefix)));
    }
    back_up(&store, &b);
    kv_ok(b.port, "carp drain b", "");
    store.clusters[1].kill(0);
    let (mut node, copy) = restore(&store, None, &[]);
    node.wait_ready();
    node.wait_problem("copy", "kv carp attach");
    assert!(copy.expect(200, "GET /health").json()["warning"].is_string());
    wait_until("it is attached", || {
        let output = kv_at(copy.port, "carp attach");
        assert_eq!(
            output.code == Some(0),
            output.stderr.contains("drops 3 keys"),
            "{}",
            output.stderr
        );
        output.code == Some(0)
    });
    node.wait_no_problem("copy");
}

#[test]
fn missing_keys_of_gained_slots_are_a_problem_until_the_operator_accepts_it() {
    let mut store = start(2, 1);
    let b = Caller::nobody(store.port(1));
    back_up(&store, &b);
    kv_ok(b.port, "carp drain a", "");
    store.clusters[1].kill(0);
    let (mut node, _) = restore(&store, Some(b.port), &[]);
    node.wait_problem("shard-map", "lacks the keys");
    node.wait_ready();
    node.kill();

    let mut node = node.setup().start();
    node.wait_ready();
    let problem = node.wait_problem("shard-map", "lacks the keys");
    assert_eq!(kv_at(b.port, "health").code, Some(8));
    fs::remove_file(problem["message"].as_str().unwrap().rsplit("delete ").next().unwrap())
        .unwrap();
    node.wait_no_problem("shard-map");
}

#[test]
fn a_backup_from_before_sharding_brings_back_the_keys_of_one_member() {
    let layout =
        ShardingLayout { member_count: 0, spare_count: 2, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::start(layout);
    let [a, b] = [0, 1].map(|it| Caller::nobody(store.port(it)));
    let keys = Vec::from_iter((0..20).map(|it| format!("k{it}")));
    let grant = |key| {
        let id = a.expect(201, r#"POST /leases {"ttl":"1h"}"#).json()["id"].to_string();
        store.clusters[0].put(0, &format!("/kv/{key}?lease={id}"), b"old");
        id
    };
    let leases = Vec::from_iter(keys.iter().map(grant));
    back_up(&store, &a);
    kv_ok(a.port, &format!("carp add b --url http://127.0.0.1:{}", b.port), "");
    keys.iter().for_each(|key| store.clusters[0].put(0, &format!("/kv/{key}"), b"new"));
    let map = store.shard_map();
    store.clusters[0].kill(0);
    let (mut node, _) = restore(&store, Some(a.port), &[]);
    node.wait_problem("shard-map", "--cluster-name a --restore-map map.json");
    node.kill();

    fs::remove_dir_all(&node.setup().data_dir).unwrap();
    fs::write(store.path("map.json"), b.expect(200, "GET /carp").body).unwrap();
    let flags = [
        "--cluster-name=a".to_owned(),
        format!("--restore-map={}", store.path("map.json").display()),
    ];
    let (mut node, _) = restore(&store, Some(a.port), &flags);
    node.wait_ready();
    let kept = a.expect(200, "GET /leases?cluster=a").json()["leases"].take();
    for (key, lease) in keys.iter().zip(leases) {
        let due = if map.route(key.as_bytes()).member.id.as_str() == "a" { "old" } else { "new" };
        assert_eq!(kept.as_array().unwrap().contains(&lease.parse().unwrap()), due == "old");
        assert_eq!(
            [&a, &b].map(|it| it.expect(200, &format!("GET /kv/{key}")).text().to_owned()),
            [due; 2]
        );
    }
    store.wait_key_count(20);
    wait_until("the maps agree", || kv_at(b.port, "carp check").code == Some(0));
}

#[test]
fn an_operator_chooses_between_two_maps_with_the_same_epoch() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::prepare(&layout);
    let members = vec![store.member(0), Member { weight: 9, ..store.member(1) }];
    let other = ShardMap::with_members("kv", SlotBits::new(8).unwrap(), 0, members).unwrap();
    let file = store.path("other.json");
    fs::write(&file, other.to_json()).unwrap();
    *store.clusters[1].node_setup_mut(0).flags.last_mut().unwrap() = file.display().to_string();
    store.start_all(2);
    let b = store.port(1);
    let command = format!("kv carp adopt a --accept-data-loss -s http://127.0.0.1:{b}");
    for cluster in &mut store.clusters {
        cluster.daemon(0).wait_problem("shard-map", &command);
    }
    for (line, advice) in [("carp check", "carp adopt"), ("carp adopt a", "add --accept-data-loss")]
    {
        let output = kv_at(b, line);
        assert!(output.stderr.contains(advice), "{line}: {output:?}");
    }
    wait_until("b takes the map", || kv_at(b, "carp adopt a --accept-data-loss").code == Some(0));
    store.clusters.iter_mut().for_each(|it| it.daemon(0).wait_no_problem("shard-map"));
    assert_eq!(shard_map_at(b), shard_map_at(store.port(0)));
    assert_eq!(shard_map_at(b).members()[1].weight, 1);
}

#[test]
fn the_followers_of_a_cluster_that_was_cut_off_learn_that_it_is_replaced() {
    let mut store = start(2, 2);
    back_up(&store, &Caller::nobody(store.port(1)));
    (0..2).for_each(|i| store.clusters[1].pause(i));
    let _replacement = attach_elsewhere(&store);
    (0..2).for_each(|i| store.clusters[1].resume(i));
    for i in 0..2 {
        store.clusters[1].daemon(i).wait_problem("shard-map", "has replaced this one");
    }
}

#[test]
fn a_replacement_is_noticed_at_the_address_of_an_old_node() {
    let mut store = start(2, 3);
    back_up(&store, &Caller::nobody(store.port(1)));
    store.clusters[1].kill_all();
    let (mut node, caller) = restore(&store, Some(store.port(1)), &[]);
    node.wait_ready();
    kv_ok(caller.port, "carp attach", "");
    (1..3).for_each(|i| store.clusters[1].spawn_node(i));
    for i in 1..3 {
        store.clusters[1].daemon(i).wait_problem("shard-map", "has replaced this one");
    }
}

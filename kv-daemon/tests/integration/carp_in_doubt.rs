//! A cluster that may lack its data, or hold outdated slots, serves no keys until the others have answered.

use std::fs;

use crate::support::kv::{kv_at, kv_ok};
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::wait_until;

fn start(member_count: usize) -> ShardedClusters {
    let layout =
        ShardingLayout { member_count, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let store = ShardedClusters::start(layout);
    for i in 0..member_count {
        wait_until("the store has an id", || {
            !at(&store, i).expect(200, "GET /carp").header("kv-store-id").is_empty()
        });
    }
    store
}

fn at(store: &ShardedClusters, cluster: usize) -> Caller {
    Caller::nobody(store.port(cluster))
}

/// Starts `b` on an empty directory, and waits until it has a leader.
fn replace_b(store: &mut ShardedClusters, adjust: impl FnOnce(&mut Vec<String>)) {
    store.clusters[1].kill(0);
    let setup = store.clusters[1].node_setup_mut(0);
    fs::remove_dir_all(&setup.data_dir).unwrap();
    adjust(&mut setup.flags);
    spawn_b(store);
}

fn spawn_b(store: &mut ShardedClusters) {
    store.clusters[1].spawn_node(0);
    store.clusters[1].daemon(0).wait_alive();
    at(store, 1).expect(200, "GET /readyz?exclude=storage");
}

#[track_caller]
fn assert_waits(node: &Caller, key: &str) {
    for line in
        [format!("GET /kv/{key}?consistency=stale"), format!("PUT /kv/{key}"), "GET /readyz".into()]
    {
        assert_eq!(node.send(&line, &[]).status, 503, "{line}");
    }
}

#[test]
fn an_empty_cluster_that_starts_first_does_not_take_silence_for_a_new_store() {
    let mut store = start(2);
    let (b, key) = (at(&store, 1), store.key_of(1, "k"));
    b.expect(201, &format!("PUT /kv/{key}"));
    store.clusters[0].kill(0);
    replace_b(&mut store, |_| {});
    assert_waits(&b, &key);
    store.clusters[1].daemon(0).wait_problem("shard-map", "until cluster a answers");
    store.clusters[0].start_node(0);
    store.clusters[1].daemon(0).wait_problem("shard-map", "kv carp forget b");
    assert_waits(&b, &key);
    let backup = format!("--timeout 1s backup {}", store.path("set").display());
    for (port, line) in [(b.port, "health"), (b.port, &backup), (store.port(0), &backup)] {
        assert_ne!(kv_at(port, line).code, Some(0), "{line}");
    }
}

#[test]
fn an_operator_gives_an_empty_cluster_its_map_without_the_others() {
    let mut store = start(2);
    let (b, key) = (at(&store, 1), store.key_of(1, "k"));
    store.clusters[0].kill(0);
    replace_b(&mut store, |_| {});
    store.clusters[1].daemon(0).wait_problem("shard-map", "kv carp apply");
    let applied = kv_at(b.port, &format!("carp apply {}", store.path("carp.json").display()));
    assert!(applied.stderr.contains("a does not have the shard map yet"), "{applied:?}");
    kv_ok(b.port, &format!("put {key} v"), "");
}

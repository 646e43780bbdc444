//! The members of a sharded store get their ids in an upgrade. See `upgrade` for the programs that stand in.

use std::fs;
use std::process::Command;

use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::store::level::LEVEL_MAX;

use super::old_data::leave_out;
use super::upgrade::{
    previous_release, restart_with, use_new_program, use_old_program, wait_level,
};
use crate::support::cluster::Cluster;
use crate::support::kv::{KvOutput, kv_at, kv_ok, kv_output};
use crate::support::load::ClientLoad;
use crate::support::paths::kv_program;
use crate::support::releases::unpack;
use crate::support::sharded_clusters::{
    NAMES, ShardedClusters, ShardingLayout, has_member_ids, shard_map_at,
};
use crate::support::{budget, wait_until};

fn old_store() -> ShardedClusters {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::start_with(layout, use_old_program);
    store.clusters.iter().for_each(|cluster| wait_level(cluster, LEVEL_FLOOR));
    store.settle();
    store
}

/// Runs `kv` of the last release.
#[track_caller]
fn old_kv_ok(port: u16, line: &str) -> KvOutput {
    let program = previous_release().map_or(kv_program().into(), |it| it.with_file_name("kv"));
    let line = format!("--timeout 100s -p {port} {line}");
    let output = Command::new(program).env_clear().args(line.split(' ')).output();
    let output = kv_output(output.unwrap());
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output
}

fn old_set(store: &ShardedClusters) -> String {
    let set = store.path("set").display().to_string();
    old_kv_ok(store.port(0), &format!("backup {set}"));
    set
}

pub fn wait_for_member_ids(store: &ShardedClusters) {
    for port in store.ports() {
        wait_until("the map has the ids of all members", || has_member_ids(&shard_map_at(port)));
    }
}

#[test]
fn a_store_is_upgraded_under_load_and_gets_its_ids_without_a_further_command() {
    let mut store = old_store();
    let load = ClientLoad::start(&store, 2);
    for cluster in [1, 0] {
        restart_with(&mut store.clusters[cluster], 0, use_new_program);
        load.wait_for_more_answers();
    }
    assert!(!has_member_ids(&shard_map_at(store.port(0))));
    kv_ok(store.port(0), "upgrade finish", "");
    wait_for_member_ids(&store);
    load.wait_for_more_answers();
    kv_ok(store.port(0), "carp weight b 3", "");
    load.stop_and_check(&store);
}

#[test]
fn a_cluster_that_is_lost_halfway_is_forgotten_or_restored() {
    for (lost, is_restored) in [(1, false), (0, true)] {
        let (mut store, other) = (old_store(), 1 - lost);
        let keys = [0, 1].map(|it| store.key_of(it, "k"));
        store.write_keys(&keys, 1);
        let (set, port) = (old_set(&store), store.port(other));
        restart_with(&mut store.clusters[other], 0, use_new_program);
        store.lose(lost);
        if is_restored {
            use_new_program(store.clusters[lost].node_setup_mut(0));
            store.clusters[lost].start_from(&format!("{set}.{}", NAMES[lost]));
            store.clusters[lost].assert_is_not_the_member(&keys[lost]);
            store.attach(&[lost]);
        } else {
            kv_ok(port, &format!("carp forget {} --accept-data-loss", NAMES[lost]), "");
        }
        wait_level(&store.clusters[other], LEVEL_MAX);
        assert!(has_member_ids(&shard_map_at(port)));
        let node = store.clusters[other].daemon(0);
        let found = [lost, other].map(|it| node.read_value(&format!("/kv/{}", keys[it])).is_some());
        assert_eq!(found, [is_restored, true]);
        kv_ok(port, &format!("put {} v", keys[lost]), "");
    }
}

#[test]
fn a_cluster_that_was_replaced_or_never_attached_does_not_begin_to_serve() {
    if previous_release().is_none() {
        return leave_out();
    }
    budget::reserve(4);
    let mut store = old_store();
    let (key, set) = (store.key_of(1, "k"), old_set(&store));
    let [replacement, mut unattached] = [(); 2].map(|()| {
        let mut cluster = Cluster::prepare(1, &[]);
        use_old_program(cluster.node_setup_mut(0));
        cluster.start_from(&format!("{set}.b"));
        cluster.start_all();
        cluster
    });
    let mut replaced = std::mem::replace(&mut store.clusters[1], replacement);
    replaced.kill(0);
    old_kv_ok(store.port(1), "carp attach");
    store.clusters[0].put(0, &format!("/kv/{key}"), b"v");
    replaced.spawn_all();
    let dir = replaced.node_setup_mut(0).data_dir.clone();
    wait_until("the old cluster has recorded that it is replaced", || {
        let mut files = fs::read_dir(&dir).unwrap().map(|it| it.unwrap().file_name());
        files.any(|it| it.to_string_lossy().starts_with("REPLACED-"))
    });

    // Nobody can tell them.
    store.clusters.iter_mut().for_each(Cluster::stop_all);
    for cluster in [&mut replaced, &mut unattached] {
        cluster.stop(0);
        use_new_program(cluster.node_setup_mut(0));
        cluster.spawn_all();
        cluster.assert_is_not_the_member(&key);
    }

    for cluster in &mut store.clusters {
        use_new_program(cluster.node_setup_mut(0));
        cluster.start_all();
    }
    kv_ok(store.port(0), "upgrade finish", "");
    wait_for_member_ids(&store);
    assert_eq!(store.clusters[0].get(0, &format!("/kv/{key}")), b"v");
    for cluster in [&mut replaced, &mut unattached] {
        cluster.assert_is_not_the_member(&key);
        assert!(kv_at(cluster.ports()[0], "carp attach").stderr.contains("stop it first"));
    }
}

#[test]
fn the_sets_of_earlier_levels_are_restored_and_attached() {
    budget::reserve(2);
    let sandbox = unpack("cf140012/special/sets");
    // The command asks at the addresses in the map.
    sandbox.ports.reserve_fixed(&[21_310, 21_311]);
    for set in ["level-1", "level-10"] {
        let layout =
            ShardingLayout { member_count: 0, spare_count: 2, nodes_per_cluster: 1, slot_bits: 14 };
        let mut store = ShardedClusters::prepare(&layout);
        for (cluster, name) in store.clusters.iter_mut().zip(NAMES) {
            cluster.start_from(&format!("{}.{name}", sandbox.path(set).display()));
        }
        store.attach(&[0, 1]);
        store.settle();
        for number in 0..10 {
            let value = store.clusters[number % 2].get(0, &format!("/kv/key{number}"));
            assert_eq!(value, format!("value{number}").as_bytes(), "{set}");
        }
        store.clusters.iter().for_each(|cluster| wait_level(cluster, LEVEL_MAX));
    }
}

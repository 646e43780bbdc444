//! Backups of several clusters: a set shows one moment, whatever moves or fails meanwhile.
//!
//! `SETS=50 cargo test -p system-tests backup_sets` takes more sets.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use bytes::Bytes;
use carp::Change;
use kv_api::keys::{LIST_ITEMS_MAX, ListQuery};
use kv_client::{MapChange, Precondition};

use crate::support::http::Request;
use crate::support::kv::{kv, kv_ok};
use crate::support::sharded_clusters::{NAMES, ShardedClusters, ShardingLayout, to_cluster_name};
use crate::support::{SetOnDrop, budget, number_from_env, wait_until};

const KEY_COUNT: usize = 300;
const COUNTER_COUNT: u64 = 12;

fn three_clusters() -> ShardedClusters {
    let layout =
        ShardingLayout { member_count: 3, spare_count: 0, nodes_per_cluster: 1, slot_bits: 12 };
    let clusters = ShardedClusters::start(layout);
    clusters.write_keys(&Vec::from_iter((0..KEY_COUNT).map(|it| format!("k{it}"))), 100);
    clusters
}

fn set_weight(weight: u32) -> MapChange {
    MapChange::Members(Change::Weight(to_cluster_name(NAMES[0]), weight))
}

fn contents(set: &str) -> BTreeMap<Bytes, Bytes> {
    let mut all = BTreeMap::new();
    for name in &NAMES[..3] {
        let (_, store) =
            kv_service::backup::restore(File::open(format!("{set}.{name}")).unwrap()).unwrap();
        let page = store.list(&ListQuery { limit: LIST_ITEMS_MAX, ..ListQuery::default() });
        for (key, record) in page.items {
            assert_eq!(all.insert(key, record.value), None, "a key is in two files");
        }
    }
    all
}

/// One client writes 0, 1, 2 ... to the counters in turn, so at any moment they hold consecutive
/// numbers.
#[test]
fn a_set_shows_one_moment_while_slots_move_and_nodes_are_killed() {
    budget::run_alone();
    let mut clusters = three_clusters();
    let (set, port) = (clusters.path("set").display().to_string(), clusters.port(0).to_string());
    let (client, runtime) = (clusters.new_client(), clusters.runtime.handle().clone());
    let should_stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = SetOnDrop(&should_stop);
        scope.spawn(|| {
            for number in (0..).take_while(|_| !should_stop.load(Ordering::Relaxed)) {
                let key = format!("counter{}", number % COUNTER_COUNT);
                let put = client.put(key.as_bytes(), number.to_string(), Precondition::Always);
                runtime.block_on(put).unwrap();
            }
        });
        let last_counter = format!("counter{}", COUNTER_COUNT - 1);
        wait_until("all counters exist", || clusters.kv(&["get", &last_counter]).code == Some(0));
        for round in 0..number_from_env("SETS", 4) {
            let change = set_weight(if round % 2 == 0 { 9 } else { 1 });
            wait_until("slots move", || runtime.block_on(client.change_shard_map(&change)).is_ok());
            let backup = scope.spawn(|| kv(&["-p", &port, "backup", &set]));
            let kills_node = round % 4 == 3;
            if kills_node {
                clusters.clusters[round % 3].put(0, "/kv/k0", b"during the backup");
                clusters.clusters[round % 3].kill(0);
                clusters.clusters[round % 3].start_node(0);
            }
            let mut output = Some(backup.join().unwrap());
            wait_until("a backup succeeds", || {
                let output = output.take().unwrap_or_else(|| kv(&["-p", &port, "backup", &set]));
                // A cluster may be unavailable, or each moment may fall into the handover of a slot.
                let is_refused =
                    output.code == Some(3) || output.stderr.contains("do not fit together");
                assert!(output.code == Some(0) || is_refused || kills_node, "{output:?}");
                output.code == Some(0)
            });
            let mut counters = contents(&set);
            assert_eq!(counters.split_off(&b"k"[..]).len(), KEY_COUNT);
            assert_eq!(counters.len() as u64, COUNTER_COUNT);
            let parse = |value: &Bytes| str::from_utf8(value).unwrap().parse().unwrap();
            let numbers: Vec<u64> = counters.values().map(parse).collect();
            let lowest = numbers.iter().min().unwrap();
            assert!(numbers.iter().all(|it| *it < lowest + COUNTER_COUNT), "{numbers:?}");
            assert_eq!(kv(&["backup", "verify", &set]).code, Some(0));
        }
    });
}

#[test]
fn a_set_from_the_middle_of_a_move_becomes_a_new_store_beside_the_running_one() {
    budget::reserve(6);
    let live = three_clusters();
    live.start_change(MapChange::LimitCopyRate(1024));
    live.start_change(set_weight(3));
    wait_until("slots are being copied", || {
        let progress = live.runtime.block_on(live.client.moves());
        progress.is_ok_and(|it| it.reports().any(|report| report.import.is_some()))
    });
    let set = live.back_up("set");

    let layout =
        ShardingLayout { member_count: 0, spare_count: 3, nodes_per_cluster: 1, slot_bits: 12 };
    let mut copy = ShardedClusters::prepare(&layout);
    for (cluster, name) in copy.clusters.iter_mut().zip(NAMES) {
        cluster.start_from(&format!("{set}.{name}"));
    }
    for (clusters, flags, why) in
        [(&[0, 1, 2][..], "", "add --new-store"), (&[0, 1], "--new-store", "c is not named")]
    {
        let refusal = copy.try_attach(clusters, flags);
        assert!(refusal.code == Some(1) && refusal.stderr.contains(why), "{refusal:?}");
    }
    let output = copy.try_attach(&[0, 1, 2], "--new-store");
    assert_eq!(output.code, Some(0), "{output:?}");
    let [ours, theirs] =
        [&copy, &live].map(|it| it.get(2, "/carp").header("kv-store-id").to_owned());
    assert!(ours.len() == 16 && ours != theirs, "{ours} {theirs}");

    let on_copy = |line: &str| kv_ok(copy.port(1), line, "").text().lines().count();
    on_copy("carp limit off");
    on_copy("carp moves --watch");
    assert_eq!(on_copy("export"), KEY_COUNT);
    (0..10).for_each(|it| _ = on_copy(&format!("delete k{it}")));
    assert_eq!(live.kv(&["export"]).text().lines().count(), KEY_COUNT);
    let map = live.shard_map();
    assert_eq!((map.pace().limit_bytes_per_s, &map.members()[1]), (1024, &live.member(1)));
}

#[test]
fn a_set_is_private_and_is_refused_with_a_missing_or_foreign_file() {
    let clusters = three_clusters();
    let [old, new] = ["old", "new"].map(|name| clusters.path(name).display().to_string());
    let second_of = |set: &str| format!("{set}.{}", NAMES[1]);
    fs::write(&old, "").unwrap();
    fs::set_permissions(&old, Permissions::from_mode(0o644)).unwrap();
    assert_eq!(clusters.kv(&["backup", &old]).code, Some(0));
    for file in [&old, &second_of(&old)] {
        assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
    }
    // The leader ends a pause that nobody else ends.
    let pause = Request { method: "POST", ..Request::get("/backup/pause") };
    assert_eq!(clusters.clusters[1].call(0, &pause).status, 200);
    clusters.write_keys(&Vec::from_iter((0..40).map(|it| format!("later{it}"))), 1);
    assert_eq!(clusters.kv(&["backup", &new]).code, Some(0));

    let check_refused = |set: &str, why: &str| {
        let output = kv(&["backup", "verify", set]);
        assert!(output.code == Some(1) && output.stderr.contains(why), "{output:?}");
    };
    fs::rename(second_of(&old), second_of(&new)).unwrap();
    check_refused(&old, &second_of(&old));
    check_refused(&new, "belongs to another backup");
    let mut manifest: serde_json::Value = serde_json::from_slice(&fs::read(&new).unwrap()).unwrap();
    manifest["files"].as_array_mut().unwrap().remove(1);
    fs::write(&new, manifest.to_string()).unwrap();
    check_refused(&new, "is missing");
}

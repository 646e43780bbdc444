//! Values in files, on real processes.

use std::path::PathBuf;

use carp::Change;
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::etcd::{GrpcClient, base64};
use crate::support::files::{FilePosition, find_in_log, read_all};
use crate::support::http::{Request, send_once};
use crate::support::kv::kv;
use crate::support::random::Random;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::wait_until;

/// Longer than two parts of an upload, and no multiple of a chunk.
const STREAMED_BYTES: usize = 4_500_000;

pub fn value(seed: u64, length: usize) -> Vec<u8> {
    Random::new(seed + 1).bytes(length)
}

pub fn start(node_count: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::start(node_count, flags);
    (0..node_count).for_each(|i| cluster.daemon(i).wait_ready());
    cluster
}

pub fn metric(cluster: &Cluster, i: usize, name: &str) -> u64 {
    cluster.call(i, &Request::get("/metrics")).metric(name)
}

pub fn pack_dir(cluster: &mut Cluster, i: usize) -> PathBuf {
    cluster.node_setup_mut(i).data_dir.join("values")
}

/// Afterwards the node has its values only in files.
pub fn snapshot_and_kill(cluster: &mut Cluster, i: usize) {
    cluster.wait_caught_up(i);
    cluster.take_snapshot(i);
    cluster.kill(i);
}

pub fn restart(cluster: &mut Cluster, i: usize) {
    cluster.start_node(i);
}

pub fn damage(cluster: &mut Cluster, i: usize, value: &[u8]) {
    let position = read_all(&pack_dir(cluster, i)).into_iter().find_map(|(file, bytes)| {
        let offset = bytes.windows(32).position(|it| it == &value[..32])? as u64;
        Some(FilePosition { file: pack_dir(cluster, i).join(file), offset })
    });
    position.expect("the value is in a pack").flip_bit();
}

/// Whole values in the log of a new cluster once held up its small writes for more than a second.
#[test]
fn a_large_write_that_waits_for_a_new_cluster_is_split_like_any_other() {
    let (mut cluster, value) = (Cluster::prepare(1, &[]), value(1, 1 << 20));
    cluster.spawn_node(0);
    let (port, put) = (cluster.ports()[0], Request::put("/kv/k?timeout=60s", &value));
    wait_until("the write succeeds", || send_once(port, &put).is_ok_and(|it| it.status == 201));
    cluster.kill(0);
    let log = kv(&["debug", "log", cluster.node_setup_mut(0).data_dir.to_str().unwrap()]);
    assert!(log.text().contains("chunks from number"), "{}", log.text());
}

#[test]
fn without_a_good_copy_only_that_key_fails() {
    let mut cluster = start(1, &[]);
    let (bad, good) = (value(1, 5000), value(2, 5000));
    cluster.put(0, "/kv/bad", &bad);
    cluster.put(0, "/kv/good", &good);
    snapshot_and_kill(&mut cluster, 0);
    damage(&mut cluster, 0, &bad);
    find_in_log(&cluster.node_setup_mut(0).data_dir, &bad).flip_bit();
    // The repair cuts the log at the snapshot.
    restart(&mut cluster, 0);
    cluster.kill(0);
    let dir = cluster.node_setup_mut(0).data_dir.display().to_string();
    for args in [["debug", "keys", &dir], ["recover", "--yes", &dir]] {
        let output = kv(&args);
        assert!(output.code == Some(1) && output.stderr.contains(": bad"), "{output:?}");
    }
    restart(&mut cluster, 0);
    let response = cluster.call(0, &Request::get("/kv/bad"));
    assert_eq!((response.status, &*response.problem_kind()), (500, "value-damaged"));
    assert_eq!(cluster.get(0, "/kv/good"), good);
    assert_eq!(
        cluster.call(0, &Request::put("/kv/bad?cas=0", &value(3, STREAMED_BYTES))).status,
        412
    );
    let client = GrpcClient::connect(cluster.ports()[0]);
    let mut watch = client.watch(json!({ "key": base64("bad"), "start_revision": 2 }));
    assert!(client.next_response(&mut watch).cancel_reason.contains("damaged"));
    assert!(cluster.call(0, &Request::get("/health")).text().contains("damaged"));
    for target in ["/backup", "/watch?key=bad&from=2"] {
        assert_eq!(cluster.call(0, &Request::get(target)).problem_kind(), "value-damaged");
    }
    cluster.put(0, "/kv/bad", &bad);
    assert_eq!(cluster.get(0, "/kv/bad"), bad);
}

#[test]
fn more_data_than_the_quota_is_kept_restored_recovered_and_sent_to_a_new_member() {
    let mut cluster = Cluster::prepare(3, &["--quota=1MiB", "--disk-quota=3MiB"]);
    (0..3).for_each(|i| cluster.node_setup_mut(i).peers.clear());
    restart(&mut cluster, 0);
    let put =
        |key| cluster.call(0, &Request::put(&format!("/kv/{key}"), &value(key, 600_000))).status;
    assert_eq!([0, 1, 2, 3, 4, 5].map(put), [201, 201, 201, 201, 201, 507]);
    assert_eq!(cluster.call(0, &Request::new("DELETE", "/kv/0")).status, 200);
    assert_eq!(put(5), 201);
    let check = |cluster: &Cluster, i| {
        assert!((1..=5).all(|key| cluster.get(i, &format!("/kv/{key}")) == value(key, 600_000)));
    };

    let file = cluster.node_setup_mut(0).data_dir.with_extension("backup");
    std::fs::write(&file, cluster.get(0, "/backup")).unwrap();
    cluster.node_setup_mut(1).flags.push(format!("--restore={}", file.display()));
    restart(&mut cluster, 1);
    check(&cluster, 1);
    cluster.join_through(2, 1);
    restart(&mut cluster, 2);
    check(&cluster, 2);
    assert_eq!(metric(&cluster, 2, "kv_values_fetched_bytes_total"), 3_000_000);

    // Each directory has the good copy of what the other one lacks.
    cluster.kill_all();
    let old_dirs = [1, 2].map(|i| {
        damage(&mut cluster, i, &value(i as u64, 32));
        cluster.node_setup_mut(i).data_dir.display().to_string()
    });
    let new_dir = file.with_extension("new");
    let output =
        kv(&["recover", "--yes", &old_dirs[0], &old_dirs[1], "--to", new_dir.to_str().unwrap()]);
    assert_eq!(output.code, Some(0), "{output:?}");
    old_dirs.iter().for_each(|dir| std::fs::remove_dir_all(dir).unwrap());
    let keys = kv(&["debug", "keys", new_dir.to_str().unwrap()]);
    assert_eq!((keys.code, keys.text().lines().count()), (Some(0), 5), "{}", keys.stderr);
}

#[test]
fn a_cluster_joins_and_gets_its_files_once_both_have_finished_the_upgrade() {
    let layout =
        ShardingLayout { member_count: 1, spare_count: 1, nodes_per_cluster: 1, slot_bits: 4 };
    let mut sharded =
        ShardedClusters::start_with(layout, |it| it.flags.push("--max-level=10".into()));
    let finish_upgrade = |cluster: &mut Cluster| {
        cluster.stop(0);
        cluster.node_setup_mut(0).flags.retain(|it| it != "--max-level=10");
        restart(cluster, 0);
        assert_eq!(cluster.call(0, &Request::post("/cluster/upgrade/finish", b"")).status, 200);
    };
    (0..10).for_each(|key| sharded.clusters[0].put(0, &format!("/kv/{key}"), &value(key, 600_000)));
    let member = sharded.member(1);
    let body = json!({ "id": member.id, "urls": member.urls }).to_string();
    for i in 0..2 {
        // The refusal has another reason until the store has made its id.
        sharded.settle();
        let refusal = sharded.clusters[0].call(0, &Request::post("/carp/members", body.as_bytes()));
        assert!(refusal.text().contains("kv upgrade finish"), "{}", refusal.text());
        finish_upgrade(&mut sharded.clusters[i]);
    }
    sharded.change_and_wait(Change::Add(member));
    assert!(0 < metric(&sharded.clusters[1], 0, "kv_values_bytes"));
    assert!(
        (0..10).all(|key| sharded.clusters[0].get(0, &format!("/kv/{key}")) == value(key, 600_000))
    );
}

//! The commands of `kv carp` that move slots (groups of keys), run against real clusters of one
//! node each. The clusters divide the keys according to one shard map.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use carp::Change;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::kv::{KvOutput, kv, kv_command};
use crate::support::sharded_clusters::{
    ShardedClusters, ShardingLayout, find_moving_key, is_moving,
};
use crate::support::{wait_for, wait_until};

/// Two clusters with 1024 slots, and a third one that is not in the map.
fn two_clusters_and_a_spare() -> ShardedClusters {
    let mut sharded = ShardedClusters::start(ShardingLayout {
        member_count: 2,
        spare_count: 1,
        nodes_per_cluster: 1,
        slot_bits: 10,
    });
    sharded.settle();
    sharded
}

fn cluster_urls(sharded: &ShardedClusters, cluster: usize) -> String {
    sharded.member(cluster).urls.join(",")
}

/// Runs `kv`, and checks that it exits with `code` and that its stderr contains `message`.
#[track_caller]
fn run_and_expect(sharded: &ShardedClusters, args: &[&str], code: i32, message: &str) -> KvOutput {
    let output = sharded.kv(args);
    assert!(output.code == Some(code) && output.stderr.contains(message), "{args:?}: {output:?}");
    output
}

fn move_progress(sharded: &ShardedClusters) -> Value {
    let output = wait_for("all clusters answer in time", || {
        let output = sharded.kv(&["carp", "moves", "--json"]);
        let clusters = output.json()["clusters"].take();
        clusters.as_array()?.iter().all(|it| it["error"].is_null()).then_some(output)
    });
    assert_eq!(output.code, Some(0), "{output:?}");
    output.json()
}

/// Writes 200 keys, each with a value of 1000 bytes.
fn write_200_keys(sharded: &ShardedClusters) {
    sharded.write_keys(&Vec::from_iter((0..200).map(|number| format!("key/{number}"))), 1000);
}

fn key_count(sharded: &ShardedClusters) -> usize {
    run_and_expect(sharded, &["list", "--keys", "--all"], 0, "").text().lines().count()
}

#[test]
fn a_cluster_is_added_drained_and_removed() {
    let mut sharded = two_clusters_and_a_spare();
    write_200_keys(&sharded);
    let epoch = sharded.shard_map().epoch();
    let add_args = ["carp", "add", "c", "--url", &cluster_urls(&sharded, 2), "--weight", "2"];
    let dry_run = run_and_expect(
        &sharded,
        &[&add_args[..], &["--dry-run"]].concat(),
        0,
        "nothing was changed",
    );
    let expected_table =
        "a\t1\tactive\t512\t256\t-256\nb\t1\tactive\t512\t256\t-256\nc\t2\tactive\t0\t512\t+512\n";
    assert_eq!((dry_run.text(), sharded.shard_map().epoch()), (expected_table, epoch));

    // A cluster that has ever had a key cannot be added, and keeps that key.
    let spare_port = sharded.port(2).to_string();
    let kv_at_spare = |args: &[&str]| kv(&[&["-p", &spare_port], args].concat());
    assert_eq!(kv_at_spare(&["put", "stray", "v"]).code, Some(0));
    run_and_expect(&sharded, &add_args, 1, "has had keys before");
    assert_eq!(
        (kv_at_spare(&["get", "stray"]).text().trim(), sharded.shard_map().epoch()),
        ("v", epoch)
    );
    assert_eq!(kv_at_spare(&["delete", "stray"]).code, Some(0));
    run_and_expect(&sharded, &add_args, 1, "has had keys before");
    sharded.lose(2);
    sharded.clusters[2].start_all();

    assert_eq!(
        run_and_expect(&sharded, &add_args, 0, "is in force in every cluster").text(),
        expected_table
    );
    assert_eq!(sharded.shard_map().slot_counts(), [256, 256, 512]);
    run_and_expect(&sharded, &["carp", "check"], 0, "all 3 nodes have the shard map");
    run_and_expect(&sharded, &["carp", "remove", "c"], 1, "still owns 512 slots");
    run_and_expect(&sharded, &["carp", "forget", "c"], 2, "--accept-data-loss");
    run_and_expect(&sharded, &["carp", "forget", "c", "--accept-data-loss"], 1, "still answers");

    let drain_output =
        run_and_expect(&sharded, &["carp", "drain", "c", "--json"], 0, "in every cluster").json();
    assert_eq!(
        (&drain_output["plan"]["moved"], &drain_output["changed"]),
        (&json!(512), &json!(true))
    );
    run_and_expect(&sharded, &["carp", "remove", "c"], 0, "in every cluster");
    assert_eq!((sharded.shard_map().slot_counts(), key_count(&sharded)), (vec![512, 512], 200));
}

#[test]
fn moves_are_paused_limited_resumed_and_cancelled() {
    let sharded = two_clusters_and_a_spare();
    write_200_keys(&sharded);
    run_and_expect(&sharded, &["carp", "pause"], 0, "paused");
    let weight_args = ["carp", "weight", "b", "3"];
    let stall_timeout_args = [&weight_args[..], &["--stall-timeout", "300ms"]].concat();
    run_and_expect(&sharded, &stall_timeout_args, 8, "moves are paused");
    assert_eq!(move_progress(&sharded)["moves"], json!([{ "from": "a", "to": "b", "slots": 256 }]));
    let show_output = run_and_expect(&sharded, &["carp", "show"], 0, "");
    assert!(show_output.text().starts_with("a\t1\tactive\t512\t50.00%\t256\t"), "{show_output:?}");

    // Ctrl-C ends only the command, not the moves.
    let mut watch = kv_command(&["-p", &sharded.port(0).to_string(), "carp", "moves", "--watch"]);
    let mut watch = watch.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let (mut stderr, mut text) = (BufReader::new(watch.stderr.take().unwrap()), String::new());
    stderr.read_line(&mut text).unwrap();
    kill_process(Pid::from_child(&watch), Signal::INT).unwrap();
    stderr.read_to_string(&mut text).unwrap();
    assert_eq!(watch.wait().unwrap().code(), Some(130), "{text}");
    assert!(
        text.contains("0 of 256 slots, paused") && text.contains("continue in the background"),
        "{text}"
    );

    // About 50 kB have to move. At 100 bytes per second that takes minutes, so the move is still
    // running when it is cancelled.
    run_and_expect(&sharded, &["carp", "limit", "0"], 2, " carp pause");
    run_and_expect(&sharded, &["carp", "limit", "100B"], 0, "at most 100B per second");
    run_and_expect(&sharded, &["carp", "resume"], 0, "moves continue");
    let progress_while_copying = wait_for("a key has been copied", || {
        Some(move_progress(&sharded)).filter(|it| it["clusters"][1]["imported_keys"] != 0)
    });
    assert_eq!(
        progress_while_copying["clusters"][1]["import"]["state"], "copying",
        "{progress_while_copying}"
    );
    run_and_expect(
        &sharded,
        &["carp", "cancel"],
        0,
        "the planned moves of 256 slots will be cancelled",
    );
    assert_eq!(sharded.shard_map().slot_counts(), [512, 512]);
    sharded.wait_key_count(200);

    run_and_expect(&sharded, &["carp", "limit", "off"], 0, "without a speed limit");
    run_and_expect(
        &sharded,
        &[&weight_args[..], &["--no-wait"]].concat(),
        0,
        " carp moves --watch",
    );
    run_and_expect(&sharded, &["carp", "moves", "--watch"], 0, "in every cluster");
    assert_eq!((sharded.shard_map().slot_counts(), key_count(&sharded)), (vec![256, 768], 200));
}

#[test]
fn a_lost_cluster_is_reported_and_can_be_forgotten() {
    let mut sharded = two_clusters_and_a_spare();
    write_200_keys(&sharded);
    let key_count_of_a = move_progress(&sharded)["clusters"][0]["keys"].clone();
    sharded.clusters[1].kill(0);
    run_and_expect(&sharded, &["carp", "moves"], 8, "b does not answer");
    let drain_args = ["carp", "drain", "b", "--stall-timeout", "300ms"];
    run_and_expect(&sharded, &drain_args, 8, "b does not answer");
    let forget_args = ["carp", "forget", "b", "--accept-data-loss"];
    run_and_expect(&sharded, &forget_args, 0, "the keys in the 512 slots of b will be lost");
    assert_eq!(
        (sharded.shard_map().slot_counts(), json!(key_count(&sharded))),
        (vec![1024], key_count_of_a)
    );
    write_200_keys(&sharded);
    assert_eq!(key_count(&sharded), 200);
}

#[test]
fn carp_moves_reports_the_lease_that_blocks_a_move() {
    let sharded = two_clusters_and_a_spare();
    let planned_map = sharded.map_after(Change::Add(sharded.member(2)));
    let key = find_moving_key(&planned_map, "leased/");
    let owner = |key: &str| planned_map.route(key.as_bytes()).member;
    let mut candidate_keys = (0..).map(|number| format!("other/{number}"));
    let staying_key =
        candidate_keys.find(|it| owner(it) == owner(&key) && !is_moving(&planned_map, it)).unwrap();
    let lease = run_and_expect(&sharded, &["lease", "grant", "1h", "--key", &staying_key], 0, "");
    let lease = lease.text().trim();
    run_and_expect(&sharded, &["put", &key, "v", "--lease", lease], 0, "");
    for cluster in 0..2 {
        let (port, urls) = (sharded.port(cluster).to_string(), cluster_urls(&sharded, 2));
        let dry_run = kv(&["-p", &port, "carp", "add", "c", "--url", &urls, "--dry-run"]);
        assert_eq!(
            dry_run.stderr.matches(&format!("lease {lease} in ")).count(),
            1,
            "{}",
            dry_run.stderr
        );
        assert!(dry_run.stderr.contains("1 key and "), "{dry_run:?}");
    }
    run_and_expect(
        &sharded,
        &["carp", "add", "c", "--url", &cluster_urls(&sharded, 2), "--no-wait"],
        0,
        "",
    );
    wait_until("the lease is named", || {
        let output = sharded.kv(&["carp", "moves"]);
        output.code == Some(8) && output.stderr.contains(lease)
    });
    run_and_expect(&sharded, &["lease", "revoke", lease, "--key", &staying_key], 0, "");
    run_and_expect(&sharded, &["carp", "moves", "--watch"], 0, "in every cluster");
}

/// A lock uses a lease, a queue of keys, and a watch for each waiter. All three must survive a move
/// of the lock's slot.
#[test]
fn a_lock_is_held_and_handed_over_after_its_slot_has_moved() {
    let sharded = two_clusters_and_a_spare();
    let add_spare = Change::Add(sharded.member(2));
    let lock_name = find_moving_key(&sharded.map_after(add_spare.clone()), "lock");
    let (port, fence_file) = (sharded.port(0).to_string(), sharded.path("fences"));
    let queue_length =
        || run_and_expect(&sharded, &["list", "locks/", "--keys"], 0, "").text().lines().count();
    // Each process holds the lock until its input is closed. Then it appends its fencing token (a
    // number that grows with each holder of the lock) to a file.
    let script = format!("read line; echo $KV_FENCE >> {}", fence_file.display());
    let mut processes = Vec::new();
    for queue_position in 1..=3 {
        let mut lock = kv_command(&["-p", &port, "lock", &lock_name, "--ttl", "60s", "--"]);
        processes
            .push(lock.args(["/bin/sh", "-c", &script]).stdin(Stdio::piped()).spawn().unwrap());
        wait_until("the process has joined the queue", || queue_length() == queue_position);
        if queue_position == 2 {
            sharded.change_and_wait(add_spare.clone());
        }
    }
    // Close the input of the two waiting processes. If one of them has wrongly taken the lock, that
    // process now writes the file and ends, and the next assertion can detect the error.
    processes[1..].iter_mut().for_each(|process| drop(process.stdin.take()));
    assert_eq!((queue_length(), fence_file.exists()), (3, false));
    for mut process in processes {
        assert_eq!(process.wait().unwrap().code(), Some(0));
    }
    let fences = std::fs::read_to_string(fence_file).unwrap();
    let fences: Vec<u64> = fences.lines().map(|line| line.parse().unwrap()).collect();
    assert!(fences.len() == 3 && fences.is_sorted_by(|a, b| a < b), "{fences:?}");
}

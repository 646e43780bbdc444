//! The commands of `kv carp` that move slots (groups of keys), run against real clusters of one
//! node each.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use carp::Change;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::array::{Array, Shape, is_moving, moving_key};
use crate::support::kv::{KvOutput, command, kv};
use crate::support::{wait_for, wait_until};

/// Two clusters with 1024 slots, and a third one that is not in the map.
fn two_clusters_and_a_spare() -> Array {
    Array::start(Shape { members: 2, spares: 1, nodes_per_cluster: 1, slot_bits: 10 })
}

fn url(array: &Array, cluster: usize) -> String {
    array.member(cluster).urls.join(",")
}

/// Runs `kv`, and checks its exit code and a part of its messages.
#[track_caller]
fn run_and_expect(array: &Array, args: &[&str], code: i32, message: &str) -> KvOutput {
    let output = array.kv(args);
    assert!(output.code == Some(code) && output.err.contains(message), "{args:?}: {output:?}");
    output
}

fn progress(array: &Array) -> Value {
    run_and_expect(array, &["carp", "moves", "--json"], 0, "").json()
}

/// Writes 200 keys of 1000 bytes.
fn fill(array: &Array) {
    array.write_keys(&Vec::from_iter((0..200).map(|number| format!("key/{number}"))), 1000);
}

fn key_count(array: &Array) -> usize {
    run_and_expect(array, &["list", "--keys", "--all"], 0, "").text().lines().count()
}

#[test]
fn a_cluster_is_added_drained_and_removed() {
    let array = two_clusters_and_a_spare();
    fill(&array);
    let add = ["carp", "add", "c", "--url", &url(&array, 2), "--weight", "2"];
    let dry =
        run_and_expect(&array, &[&add[..], &["--dry-run"]].concat(), 0, "nothing was changed");
    let table =
        "a\t1\tactive\t512\t256\t-256\nb\t1\tactive\t512\t256\t-256\nc\t2\tactive\t0\t512\t+512\n";
    assert_eq!((dry.text(), array.shard_map().epoch().0), (table, 1));

    // A cluster with a key is refused, and keeps that key.
    let spare = array.port(2).to_string();
    let at_spare = |args: &[&str]| kv(&[&["-p", &spare], args].concat());
    assert_eq!(at_spare(&["put", "stray", "v"]).code, Some(0));
    run_and_expect(&array, &add, 1, "holds 1 key");
    assert_eq!((at_spare(&["get", "stray"]).text().trim(), array.shard_map().epoch().0), ("v", 1));
    assert_eq!(at_spare(&["delete", "stray"]).code, Some(0));

    assert_eq!(run_and_expect(&array, &add, 0, "is in force in every cluster").text(), table);
    assert_eq!(array.shard_map().slot_counts(), [256, 256, 512]);
    run_and_expect(&array, &["carp", "check"], 0, "all 3 nodes have the shard map");
    run_and_expect(&array, &["carp", "remove", "c"], 1, "still owns 512 slots");
    run_and_expect(&array, &["carp", "forget", "c"], 2, "--accept-data-loss");
    run_and_expect(&array, &["carp", "forget", "c", "--accept-data-loss"], 1, "still answers");

    let drained =
        run_and_expect(&array, &["carp", "drain", "c", "--json"], 0, "in every cluster").json();
    assert_eq!((&drained["plan"]["moved"], &drained["changed"]), (&json!(512), &json!(true)));
    run_and_expect(&array, &["carp", "remove", "c"], 0, "in every cluster");
    assert_eq!((array.shard_map().slot_counts(), key_count(&array)), (vec![512, 512], 200));
}

#[test]
fn moves_are_paused_limited_resumed_and_cancelled() {
    let array = two_clusters_and_a_spare();
    fill(&array);
    run_and_expect(&array, &["carp", "pause"], 0, "paused");
    let weight = ["carp", "weight", "b", "3"];
    let stalled = [&weight[..], &["--stall-timeout", "300ms"]].concat();
    run_and_expect(&array, &stalled, 8, "moves are paused");
    assert_eq!(progress(&array)["moves"], json!([{ "from": "a", "to": "b", "slots": 256 }]));
    let shown = run_and_expect(&array, &["carp", "show"], 0, "");
    assert!(shown.text().starts_with("a\t1\tactive\t512\t50.00%\t256\t"), "{shown:?}");

    // Ctrl-C ends only the command, not the moves.
    let mut watch = command(&["-p", &array.port(0).to_string(), "carp", "moves", "--watch"]);
    let mut watch = watch.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let (mut messages, mut text) = (BufReader::new(watch.stderr.take().unwrap()), String::new());
    messages.read_line(&mut text).unwrap();
    kill_process(Pid::from_child(&watch), Signal::INT).unwrap();
    messages.read_to_string(&mut text).unwrap();
    assert_eq!(watch.wait().unwrap().code(), Some(130), "{text}");
    assert!(
        text.contains("0 of 256 slots, paused") && text.contains("continue in the background"),
        "{text}"
    );

    // At this speed the 50 kB would take minutes, so the move is cancelled in the middle.
    run_and_expect(&array, &["carp", "limit", "0"], 2, "kv carp pause");
    run_and_expect(&array, &["carp", "limit", "100B"], 0, "at most 100B per second");
    run_and_expect(&array, &["carp", "resume"], 0, "moves continue");
    let copying = wait_for("a key has been copied", || {
        Some(progress(&array)).filter(|it| it["clusters"][1]["imported_keys"] != 0)
    });
    assert_eq!(copying["clusters"][1]["import"]["state"], "copying", "{copying}");
    run_and_expect(
        &array,
        &["carp", "cancel"],
        0,
        "the planned moves of 256 slots will be cancelled",
    );
    assert_eq!(array.shard_map().slot_counts(), [512, 512]);
    array.wait_key_count(200);

    run_and_expect(&array, &["carp", "limit", "off"], 0, "without a speed limit");
    run_and_expect(&array, &[&weight[..], &["--no-wait"]].concat(), 0, "kv carp moves --watch");
    run_and_expect(&array, &["carp", "moves", "--watch"], 0, "in every cluster");
    assert_eq!((array.shard_map().slot_counts(), key_count(&array)), (vec![256, 768], 200));
}

#[test]
fn a_lost_cluster_is_reported_and_can_be_forgotten() {
    let mut array = two_clusters_and_a_spare();
    fill(&array);
    let keys_of_a = progress(&array)["clusters"][0]["keys"].clone();
    array.clusters[1].kill(0);
    run_and_expect(&array, &["carp", "moves"], 8, "b does not answer");
    let drain = ["carp", "drain", "b", "--stall-timeout", "300ms"];
    run_and_expect(&array, &drain, 8, "b does not answer");
    let forget = ["carp", "forget", "b", "--accept-data-loss"];
    run_and_expect(&array, &forget, 0, "the keys in the 512 slots of b will be lost");
    assert_eq!(
        (array.shard_map().slot_counts(), json!(key_count(&array))),
        (vec![1024], keys_of_a)
    );
    fill(&array);
    assert_eq!(key_count(&array), 200);
}

#[test]
fn carp_moves_reports_the_lease_that_blocks_a_move() {
    let array = two_clusters_and_a_spare();
    let planned = array.map_after(Change::Add(array.member(2)));
    let key = moving_key(&planned, "leased/");
    let owner = |key: &str| planned.route(key.as_bytes()).member;
    let mut others = (0..).map(|number| format!("other/{number}"));
    let other = others.find(|it| owner(it) == owner(&key) && !is_moving(&planned, it)).unwrap();
    let lease = run_and_expect(&array, &["lease", "grant", "1h", "--key", &other], 0, "");
    let lease = lease.text().trim();
    run_and_expect(&array, &["put", &key, "v", "--lease", lease], 0, "");
    run_and_expect(&array, &["carp", "add", "c", "--url", &url(&array, 2), "--no-wait"], 0, "");
    wait_until("the lease is named", || {
        let shown = array.kv(&["carp", "moves"]);
        shown.code == Some(8) && shown.err.contains(&format!("lease {lease} "))
    });
    run_and_expect(&array, &["lease", "revoke", lease, "--key", &other], 0, "");
    run_and_expect(&array, &["carp", "moves", "--watch"], 0, "in every cluster");
}

/// A lock uses a lease, a queue of keys, and a watch for each waiter. All three must survive a move
/// of the lock's slot.
#[test]
fn a_lock_is_held_and_handed_over_after_its_slot_has_moved() {
    let array = two_clusters_and_a_spare();
    let add = Change::Add(array.member(2));
    let name = moving_key(&array.map_after(add.clone()), "lock");
    let (port, fences) = (array.port(0).to_string(), array.path("fences"));
    let queue_length =
        || run_and_expect(&array, &["list", "locks/", "--keys"], 0, "").text().lines().count();
    // Each process holds the lock until its input is closed.
    let script = format!("read line; echo $KV_FENCE >> {}", fences.display());
    let mut processes = Vec::new();
    for place in 1..=3 {
        let mut lock = command(&["-p", &port, "lock", &name, "--ttl", "60s", "--"]);
        processes
            .push(lock.args(["/bin/sh", "-c", &script]).stdin(Stdio::piped()).spawn().unwrap());
        wait_until("the process has joined the queue", || queue_length() == place);
        if place == 2 {
            array.change(add.clone());
        }
    }
    // Close the input of the waiters, so that they would end at once if they wrongly got the lock.
    processes[1..].iter_mut().for_each(|process| drop(process.stdin.take()));
    assert_eq!((queue_length(), fences.exists()), (3, false));
    for mut process in processes {
        assert_eq!(process.wait().unwrap().code(), Some(0));
    }
    let fences = std::fs::read_to_string(fences).unwrap();
    let fences: Vec<u64> = fences.lines().map(|line| line.parse().unwrap()).collect();
    assert!(fences.len() == 3 && fences.is_sorted_by(|a, b| a < b), "{fences:?}");
}

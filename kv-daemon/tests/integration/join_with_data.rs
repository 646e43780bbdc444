//! Two nodes join a single node that already has data, while clients write to it.
//!
//! `JOIN_KEYS=1000000 cargo test -p kv-daemon --test integration join_with_data -- --nocapture`
//! prints how long that takes, and the latency of writes before, during and after the join.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::support::cluster::Cluster;
use crate::support::http::{Connection, Request};
use crate::support::kv::kv;
use crate::support::{SetOnDrop, TIMEOUT, number_from_env, wait_until};

const VALUE_BYTES: usize = 256;
/// The length of a key such as `bench/0000000000`.
const KEY_BYTES: usize = 16;

const CLIENTS: usize = 8;
/// The time between two writes of one client. All clients together write 200 times per second. Even
/// a busy machine keeps up with that, so any extra latency is caused by the new nodes.
const WRITE_INTERVAL: Duration = Duration::from_millis(40);

#[test]
fn two_nodes_join_a_single_node_that_has_data() {
    let mut cluster = Cluster::start_only_first(3);
    let keys = number_from_env("JOIN_KEYS", 2000);
    fill(cluster.ports()[0], keys);

    // Writing the keys has triggered a snapshot. Wait for it, so that it does not slow down the
    // baseline measurement.
    wait_until("no snapshot is being written", || {
        cluster.call(0, &Request::post("/cluster/snapshot?timeout=60s", b"")).status == 200
    });

    let port = cluster.ports()[0];
    let baseline_duration = Duration::from_secs(if keys < 100_000 { 1 } else { 5 });
    let before = latencies_during(port, || thread::sleep(baseline_duration));
    let mut join_duration = Duration::ZERO;
    let during = latencies_during(port, || {
        cluster.start_node(1);
        let begin = Instant::now();
        cluster.start_node(2);
        cluster.wait_voters(&[0, 1, 2]);
        join_duration = begin.elapsed();
    });
    let after = latencies_during(port, || thread::sleep(baseline_duration));

    let megabytes = (keys * (KEY_BYTES + VALUE_BYTES)) as f64 / 1e6;
    let rate = megabytes / join_duration.as_secs_f64();
    println!(
        "{keys} keys, {megabytes:.1} MB: three voters {join_duration:.1?} after the third start, {rate:.0} MB/s \
         to each new node"
    );
    println!("writes before: {}", describe(before));
    println!("writes during it: {}", describe(during));
    println!("writes to three voters: {}", describe(after));
    for i in [1, 2] {
        let count = cluster.get(i, "/kv?prefix=bench/&count");
        let count: serde_json::Value = serde_json::from_slice(&count).expect("JSON");
        assert_eq!(count["count"], keys, "node{} must have all keys", i + 1);
    }
}

/// Writes every key once. This runs a short `kv bench` of reads, which first writes all keys.
fn fill(port: u16, keys: usize) {
    let (port, keys, size) = (port.to_string(), keys.to_string(), VALUE_BYTES.to_string());
    let size_args = ["--keys", &keys, "--size", &size];
    let read_args = ["--read-ratio", "1", "--seconds", "0.1"];
    let filled = kv(&[&["-p", &port, "bench"], &size_args[..], &read_args].concat());
    assert_eq!(filled.code, Some(0), "{filled:?}");
}

/// Writes at a fixed rate while `work` runs. Returns the latency of each write, measured from its
/// scheduled start.
fn latencies_during(port: u16, work: impl FnOnce()) -> Vec<Duration> {
    let done = AtomicBool::new(false);
    let write = |client: usize| {
        let mut connection = Connection::open(port, TIMEOUT).expect("the node listens");
        let mut latencies = Vec::new();
        let mut due = Instant::now() + WRITE_INTERVAL.mul_f64(client as f64 / CLIENTS as f64);
        while !done.load(Ordering::SeqCst) {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let answer = connection.call(&Request::put(&format!("/kv/client/{client}"), b"x"));
            assert!(answer.expect("a response").status < 300, "a write has failed");
            latencies.push(due.elapsed());
            due += WRITE_INTERVAL;
        }
        latencies
    };
    thread::scope(|scope| {
        let write = &write;
        let clients: Vec<_> = (0..CLIENTS).map(|i| scope.spawn(move || write(i))).collect();
        {
            let _stop = SetOnDrop(&done);
            work();
        }
        clients.into_iter().flat_map(|client| client.join().expect("all writes succeed")).collect()
    })
}

fn describe(mut latencies: Vec<Duration>) -> String {
    latencies.sort();
    let at = |share: f64| latencies[(latencies.len() as f64 * share) as usize];
    let longest = latencies[latencies.len() - 1];
    let (p50, p99) = (at(0.5), at(0.99));
    format!("{} writes, p50 {p50:.1?}, p99 {p99:.1?}, longest {longest:.1?}", latencies.len())
}

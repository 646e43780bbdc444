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

const CLIENT_COUNT: usize = 8;
/// The time between two writes of one client. All clients together write 200 times per second. Even
/// a busy machine keeps up with that, so any extra latency is caused by the new nodes.
const WRITE_INTERVAL: Duration = Duration::from_millis(40);

#[test]
fn two_nodes_join_a_single_node_that_has_data() {
    let mut cluster = Cluster::start_only_first(3);
    let key_count = number_from_env("JOIN_KEYS", 2000);
    write_keys(cluster.ports()[0], key_count);

    // Writing the keys has triggered a snapshot. Wait until it is written, so that it does not slow
    // down the baseline measurement. A request for another snapshot succeeds only once the first
    // snapshot is complete.
    wait_until("no snapshot is being written", || {
        cluster.call(0, &Request::post("/cluster/snapshot?timeout=60s", b"")).status == 200
    });

    let port = cluster.ports()[0];
    let baseline_duration = Duration::from_secs(if key_count < 100_000 { 1 } else { 5 });
    let latencies_before = write_latencies_during(port, || thread::sleep(baseline_duration));
    let mut join_duration = Duration::ZERO;
    let latencies_while_joining = write_latencies_during(port, || {
        cluster.start_node(1);
        let start = Instant::now();
        cluster.start_node(2);
        cluster.wait_voters(&[0, 1, 2]);
        join_duration = start.elapsed();
    });
    let latencies_after = write_latencies_during(port, || thread::sleep(baseline_duration));

    let megabytes = (key_count * (KEY_BYTES + VALUE_BYTES)) as f64 / 1e6;
    let megabytes_per_second = megabytes / join_duration.as_secs_f64();
    println!(
        "{key_count} keys, {megabytes:.1} MB: three voters {join_duration:.1?} after the third start, {megabytes_per_second:.0} MB/s \
         to each new node"
    );
    println!("writes before: {}", latency_summary(latencies_before));
    println!("writes during it: {}", latency_summary(latencies_while_joining));
    println!("writes to three voters: {}", latency_summary(latencies_after));
    for i in [1, 2] {
        let count = cluster.get(i, "/kv?prefix=bench/&count");
        let count: serde_json::Value = serde_json::from_slice(&count).expect("JSON");
        assert_eq!(count["count"], key_count, "node{} must have all keys", i + 1);
    }
}

/// Writes every key once, by running a very short read benchmark: `kv bench` writes all keys before
/// it starts to read.
fn write_keys(port: u16, key_count: usize) {
    let (port, keys, size) = (port.to_string(), key_count.to_string(), VALUE_BYTES.to_string());
    let size_args = ["--keys", &keys, "--size", &size];
    let read_args = ["--read-ratio", "1", "--seconds", "0.1"];
    let output = kv(&[&["-p", &port, "bench"], &size_args[..], &read_args].concat());
    assert_eq!(output.code, Some(0), "{output:?}");
}

/// Writes at a fixed rate while `work` runs. Returns the latency of each write, measured from its
/// scheduled start.
fn write_latencies_during(port: u16, work: impl FnOnce()) -> Vec<Duration> {
    let is_done = AtomicBool::new(false);
    let run_client = |client: usize| {
        let mut connection = Connection::open(port, TIMEOUT).expect("the node listens");
        let mut latencies = Vec::new();
        let mut scheduled_at =
            Instant::now() + WRITE_INTERVAL.mul_f64(client as f64 / CLIENT_COUNT as f64);
        while !is_done.load(Ordering::SeqCst) {
            thread::sleep(scheduled_at.saturating_duration_since(Instant::now()));
            let answer = connection.call(&Request::put(&format!("/kv/client/{client}"), b"x"));
            assert!(answer.expect("a response").status < 300, "a write has failed");
            latencies.push(scheduled_at.elapsed());
            scheduled_at += WRITE_INTERVAL;
        }
        latencies
    };
    thread::scope(|scope| {
        let run_client = &run_client;
        let clients: Vec<_> =
            (0..CLIENT_COUNT).map(|i| scope.spawn(move || run_client(i))).collect();
        {
            let _stop = SetOnDrop(&is_done);
            work();
        }
        clients.into_iter().flat_map(|client| client.join().expect("all writes succeed")).collect()
    })
}

fn latency_summary(mut latencies: Vec<Duration>) -> String {
    latencies.sort();
    let quantile = |fraction: f64| latencies[(latencies.len() as f64 * fraction) as usize];
    let longest = latencies[latencies.len() - 1];
    let (p50, p99) = (quantile(0.5), quantile(0.99));
    format!("{} writes, p50 {p50:.1?}, p99 {p99:.1?}, longest {longest:.1?}", latencies.len())
}

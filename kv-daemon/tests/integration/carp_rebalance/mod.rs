//! Three clusters hold data, and a fourth is added while clients write through the client library.
//! The test prints how long the rebalancing takes, and the rate and latency of writes. It checks
//! only that no write fails and no key is lost.
//!
//! As in CARP (Cache Array Routing Protocol), the clusters together are called an array. Their
//! shard map assigns each slot (a group of keys) to one cluster.
//!
//! `MOVE_KEYS=1000000 cargo test --release -p kv-daemon --test integration carp_rebalance --
//! --nocapture` runs it with a million keys of 256 bytes. The environment variables are:
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `MOVE_KEYS` | the number of keys | 2000 |
//! | `MOVE_NODES` | the number of nodes in each cluster | 1 |
//! | `MOVE_LIMIT` | the bytes to copy per second, such as `64MiB`; 0 for no limit | the default limit of a new shard map |
//! | `MOVE_RATE` | writes per second; with 0, the clients write as fast as they can | 0 |
//! | `MOVE_CLIENTS` | the number of clients if the rate is 0 | 4 |
//! | `MOVE_DAEMON` | the path of another build of `kv-daemon` | the build under test |
//! | `MOVE_CHARTS` | where to write the charts for `docs/carp.md` | a temporary directory |
//!
//! After the load has stopped, the test doubles the new cluster's weight, and then drains that
//! cluster (moves all its slots away). The charts also show how many keys these two changes copy.

mod charts;
mod writers;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use carp::{Change, ShardMap};
use kv_client::MapChange;
use kv_service::units::parse_size;

use self::writers::{Sample, Writers};
use crate::support::cluster::Cluster;
use crate::support::http::{Request, send_once};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout, to_cluster_name};
use crate::support::{number_from_env, wait_for, wait_until};

const VALUE_BYTES: usize = 256;

/// How much of the data one change of the shard map has moved.
struct CopiedShare {
    change_name: &'static str,
    /// The share of all keys that were copied.
    actual: f64,
    /// The smallest share that must move so that each cluster holds keys in proportion to its
    /// weight.
    ideal: f64,
}

#[test]
fn a_fourth_cluster_is_added_while_clients_write() {
    let (key_count, node_count) =
        (number_from_env("MOVE_KEYS", 2000), number_from_env("MOVE_NODES", 1));
    let shape = ShardingLayout {
        member_count: 3,
        spare_count: 1,
        nodes_per_cluster: node_count,
        slot_bits: 14,
    };
    let array = ShardedClusters::start_with(shape, |setup| {
        if let Some(program) = std::env::var_os("MOVE_DAEMON") {
            setup.program = program.into();
        }
    });
    if let Ok(limit) = std::env::var("MOVE_LIMIT") {
        array.wait_for_moves(
            array.start_change(MapChange::LimitCopyRate(parse_size(&limit).unwrap())),
        );
    }
    write_all_keys(&array, key_count);
    let add_fourth_cluster = Change::Add(array.member(3));
    let (first_map, planned_map) = (array.shard_map(), array.map_after(add_fourth_cluster.clone()));

    let baseline_duration = Duration::from_secs(if key_count < 100_000 { 1 } else { 5 });
    let writers = Writers::start(&array, &planned_map, key_count);
    std::thread::sleep(baseline_duration);
    let rebalance_start = writers.elapsed();
    let halfway_map = rebalance(&array, add_fourth_cluster);
    let rebalance_span = rebalance_start..writers.elapsed();
    std::thread::sleep(baseline_duration);
    let load_end = writers.elapsed();
    let samples = writers.stop(&array);
    array.wait_key_count(key_count as u64);
    assert_eq!(array.shard_map().slot_counts(), [4096; 4]);

    let pause_buckets = pause_histogram(&array.clusters[3]);
    let (copied_keys, copied_bytes) = imported_totals(&array);
    println!(
        "{key_count} keys on clusters of {node_count}, limit {} bytes/s: rebalanced in {:.2?}; {copied_keys} \
         keys and {:.1} MB were copied",
        first_map.pace().limit_bytes_per_s,
        rebalance_span.end - rebalance_span.start,
        copied_bytes as f64 / 1e6
    );
    // Skip the first fifth of the baseline period, in which the connections are opened.
    print_write_stats(
        &samples,
        baseline_duration / 5..rebalance_span.start,
        rebalance_span.clone(),
        rebalance_span.end..load_end,
    );
    let nonempty_buckets = pause_buckets.iter().filter(|(_, count)| *count != 0);
    let bucket_texts =
        nonempty_buckets.map(|(bound, count)| format!("{count} up to {} ms", 1000.0 * bound));
    println!("pauses: {}", Vec::from_iter(bucket_texts).join(", "));

    let dir = std::env::var_os("MOVE_CHARTS").map_or_else(|| array.path("charts"), PathBuf::from);
    fs::create_dir_all(&dir).unwrap();
    let copied_share = copied_keys as f64 / key_count as f64;
    // The new cluster should hold 1/4 of the keys with weight 1, and 2/5 with weight 2.
    let shares = [
        CopiedShare { change_name: "3 clusters become 4", actual: copied_share, ideal: 0.25 },
        measure_change(
            &array,
            key_count,
            "one gets weight 2",
            Change::Weight(to_cluster_name("d"), 2),
            0.4 - 0.25,
        ),
        measure_change(
            &array,
            key_count,
            "that one is drained",
            Change::Drain(to_cluster_name("d")),
            0.4,
        ),
    ];
    draw_with_kv(&array, &halfway_map, &["show"], &dir.join("carp-slots.svg"));
    let plan_args = ["plan", "add", "d", "--url", &array.member(3).urls[0]];
    draw_with_kv(&array, &first_map, &plan_args, &dir.join("carp-flow.svg"));
    for (name, chart) in [
        ("carp-moved.svg", charts::copied_shares_chart(&shares, key_count)),
        (
            "carp-timeline.svg",
            charts::timeline_chart(&samples, rebalance_span, load_end, key_count),
        ),
        ("carp-pauses.svg", charts::write_pauses_chart(&pause_buckets)),
    ] {
        fs::write(dir.join(name), chart).unwrap();
    }
    array.wait_key_count(key_count as u64);
}

/// Writes every key once, by running a short read-only `kv bench`: the benchmark writes all keys
/// before it starts to read.
fn write_all_keys(array: &ShardedClusters, key_count: usize) {
    let (count, size) = (key_count.to_string(), VALUE_BYTES.to_string());
    let size_args = ["--keys", &count, "--size", &size];
    let output =
        array.kv(&[&["bench", "--read-ratio", "1", "--seconds", "0.5"], &size_args[..]].concat());
    assert!(output.code == Some(0) && !output.stderr.contains("failed"), "{output:?}");
    // Writing the keys has triggered snapshots. Wait for them, so that they do not slow down the
    // baseline (the measurement before the rebalancing). A node answers a snapshot request with
    // status 200 only after it has finished writing.
    for port in array.clusters.iter().flat_map(Cluster::ports) {
        wait_until("no snapshot is being written", || {
            let request = Request::post("/cluster/snapshot?timeout=60s", b"");
            send_once(port, &request).unwrap().status == 200
        });
    }
}

/// Changes the shard map, and waits until the slots have moved. Returns the map as it was when
/// about half of the slots had moved.
fn rebalance(array: &ShardedClusters, change: Change) -> ShardMap {
    let epoch = array.start_change(MapChange::Members(change));
    let halfway_map = wait_for("half of the slots have moved", || {
        std::thread::sleep(Duration::from_millis(50));
        let map = array.shard_map();
        (epoch <= map.epoch().0 && 2 * map.slots_to_move() <= map.slots_planned()).then_some(map)
    });
    array.wait_for_moves(epoch);
    halfway_map
}

/// Changes the shard map, waits until the slots have moved, and measures the share of copied keys.
fn measure_change(
    array: &ShardedClusters,
    key_count: usize,
    name: &'static str,
    change: Change,
    ideal: f64,
) -> CopiedShare {
    let (keys_before, _) = imported_totals(array);
    array.change_and_wait(change);
    CopiedShare {
        change_name: name,
        actual: (imported_totals(array).0 - keys_before) as f64 / key_count as f64,
        ideal,
    }
}

/// The keys and the bytes that all clusters together have copied so far.
fn imported_totals(array: &ShardedClusters) -> (u64, u64) {
    let progress = array.runtime.block_on(array.client.moves()).unwrap();
    let keys = progress.reports().map(|report| report.imported_keys).sum();
    (keys, progress.reports().map(|report| report.imported_bytes).sum())
}

/// Writes to a slot are paused at the end of its move. Returns the histogram of these pauses for
/// the moves to `cluster`: each bucket's upper bound in seconds, and its number of pauses.
fn pause_histogram(cluster: &Cluster) -> Vec<(f64, u64)> {
    let mut buckets: Vec<(f64, u64)> = Vec::new();
    for port in cluster.ports() {
        let metrics = send_once(port, &Request::get("/metrics")).unwrap();
        let lines = metrics.text().lines();
        let lines = lines.filter_map(|it| it.strip_prefix("kv_carp_pause_seconds_bucket{le=\""));
        let mut previous_cumulative = 0;
        for (bucket_index, line) in lines.enumerate() {
            let (bound, count) = line.split_once("\"} ").unwrap();
            if buckets.len() == bucket_index {
                buckets.push((bound.parse().unwrap(), 0));
            }
            let count: u64 = count.parse().unwrap();
            buckets[bucket_index].1 += count - std::mem::replace(&mut previous_cumulative, count);
        }
    }
    assert!(buckets.iter().any(|(_, count)| *count != 0), "the metrics have no pause");
    buckets
}

/// Prints the rate and the latencies of the writes before, during and after the rebalancing.
fn print_write_stats(
    samples: &[Sample],
    before: Range<Duration>,
    during: Range<Duration>,
    after: Range<Duration>,
) {
    let writes_per_s = |span: &Range<Duration>| {
        let answered = samples.iter().filter(|it| span.contains(&(it.scheduled_at + it.latency)));
        answered.count() as f64 / (span.end - span.start).as_secs_f64()
    };
    for (name, span) in [("before", &before), ("during", &during), ("after", &after)] {
        let percent = 100.0 * writes_per_s(span) / writes_per_s(&before);
        println!("{name}: {:.0} writes/s ({percent:.0} %)", writes_per_s(span));
        for (label, is_moving) in [("keys that move", true), ("keys that stay", false)] {
            let matching_samples = samples
                .iter()
                .filter(|it| it.is_moving_key == is_moving && span.contains(&it.scheduled_at));
            let mut latencies: Vec<Duration> = matching_samples.map(|it| it.latency).collect();
            latencies.sort();
            let [p50, p99, worst] = [0.5, 0.99, 1.0].map(|it| quantile(&latencies, it));
            let count = latencies.len();
            println!("  {label}: {count} writes, p50 {p50:.1?}, p99 {p99:.1?}, worst {worst:.1?}");
        }
    }
}

/// A quantile of the sorted latencies: for example, the median if `share` is 0.5. Zero if there are
/// no latencies.
fn quantile(sorted: &[Duration], share: f64) -> Duration {
    let index = (sorted.len() as f64 * share) as usize;
    sorted.get(index).or(sorted.last()).copied().unwrap_or_default()
}

/// Runs a `kv carp` command with `--svg` to draw a chart of `map`.
fn draw_with_kv(array: &ShardedClusters, map: &ShardMap, command: &[&str], chart: &Path) {
    let file = array.path("drawn.json");
    fs::write(&file, map.to_json()).unwrap();
    let file_args = ["--map", file.to_str().unwrap(), "--svg", chart.to_str().unwrap()];
    let output = array.kv(&[&["carp"], command, &file_args].concat());
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(fs::read_to_string(chart).unwrap().contains("<path class=\"owner-"));
}

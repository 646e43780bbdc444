//! Measures adding a fourth cluster to three that hold data, while clients write through the client
//! library. The test prints how long the rebalancing takes, and the rate and latency of writes. It
//! checks only that no write fails and no key is lost.
//!
//! `MOVE_KEYS=1000000 cargo test --release -p kv-daemon --test integration carp_rebalance --
//! --nocapture` runs it with a million keys of 256 bytes. The environment variables are:
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `MOVE_KEYS` | the number of keys | 2000 |
//! | `MOVE_NODES` | the number of nodes in each cluster | 1 |
//! | `MOVE_LIMIT` | the speed limit, such as `64MiB`; 0 for none | the default limit of a new shard map |
//! | `MOVE_RATE` | writes per second; with 0, the clients write as fast as they can | 0 |
//! | `MOVE_CLIENTS` | the number of clients if the rate is 0 | 4 |
//! | `MOVE_DAEMON` | the path of another build of `kv-daemon` | the build under test |
//! | `MOVE_CHARTS` | where to write the charts for `docs/carp.md` | a temporary directory |
//!
//! After the load has stopped, the test doubles the new cluster's weight and then drains it. The
//! charts also show how many keys these two changes copy.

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
use crate::support::array::{Array, Shape, id};
use crate::support::cluster::Cluster;
use crate::support::http::{Request, send_once};
use crate::support::{number_from_env, wait_for, wait_until};

const VALUE_BYTES: usize = 256;

/// How much of the data one change has moved.
struct Share {
    change: &'static str,
    /// The share of all keys that were copied.
    copied: f64,
    /// The smallest share that must move so that each cluster holds keys in proportion to its
    /// weight.
    ideal: f64,
}

#[test]
fn a_fourth_cluster_is_added_while_clients_write() {
    let (keys, nodes) = (number_from_env("MOVE_KEYS", 2000), number_from_env("MOVE_NODES", 1));
    let shape = Shape { members: 3, spares: 1, nodes_per_cluster: nodes, slot_bits: 14 };
    let array = Array::start_with(shape, |setup| {
        if let Some(program) = std::env::var_os("MOVE_DAEMON") {
            setup.program = program.into();
        }
    });
    if let Ok(limit) = std::env::var("MOVE_LIMIT") {
        array.wait_moved(array.begin(MapChange::Limit(parse_size(&limit).unwrap())));
    }
    fill(&array, keys);
    let add = Change::Add(array.member(3));
    let (first_map, planned) = (array.shard_map(), array.map_after(add.clone()));

    let baseline_duration = Duration::from_secs(if keys < 100_000 { 1 } else { 5 });
    let writers = Writers::start(&array, &planned, keys);
    std::thread::sleep(baseline_duration);
    let begin = writers.now();
    let halfway_map = rebalance(&array, add);
    let span = begin..writers.now();
    std::thread::sleep(baseline_duration);
    let end = writers.now();
    let samples = writers.stop(&array);
    array.wait_key_count(keys as u64);
    assert_eq!(array.shard_map().slot_counts(), [4096; 4]);

    let pauses = pauses(&array.clusters[3]);
    let (copied_keys, copied_bytes) = imported_totals(&array);
    println!(
        "{keys} keys on clusters of {nodes}, limit {} bytes/s: rebalanced in {:.2?}; {copied_keys} \
         keys and {:.1} MB were copied",
        first_map.pace().limit_bytes_per_s,
        span.end - span.start,
        copied_bytes as f64 / 1e6
    );
    // Skip the first fifth of the baseline period, in which the connections are opened.
    report(&samples, baseline_duration / 5..span.start, span.clone(), span.end..end);
    let counts = pauses.iter().filter(|(_, count)| *count != 0);
    let counts = counts.map(|(bound, count)| format!("{count} up to {} ms", 1000.0 * bound));
    println!("pauses: {}", Vec::from_iter(counts).join(", "));

    let dir = std::env::var_os("MOVE_CHARTS").map_or_else(|| array.path("charts"), PathBuf::from);
    fs::create_dir_all(&dir).unwrap();
    let copied = copied_keys as f64 / keys as f64;
    let shares = [
        Share { change: "3 clusters become 4", copied, ideal: 0.25 },
        share(&array, keys, "one gets weight 2", Change::Weight(id("d"), 2), 0.4 - 0.25),
        share(&array, keys, "that one is drained", Change::Drain(id("d")), 0.4),
    ];
    draw_with_kv(&array, &halfway_map, &["show"], &dir.join("carp-slots.svg"));
    let plan = ["plan", "add", "d", "--url", &array.member(3).urls[0]];
    draw_with_kv(&array, &first_map, &plan, &dir.join("carp-flow.svg"));
    for (name, chart) in [
        ("carp-moved.svg", charts::shares(&shares, keys)),
        ("carp-timeline.svg", charts::timeline(&samples, span, end, keys)),
        ("carp-pauses.svg", charts::pauses(&pauses)),
    ] {
        fs::write(dir.join(name), chart).unwrap();
    }
    array.wait_key_count(keys as u64);
}

/// Writes every key once. This runs a short `kv bench` of reads, which first writes all keys.
fn fill(array: &Array, keys: usize) {
    let (count, size) = (keys.to_string(), VALUE_BYTES.to_string());
    let size_args = ["--keys", &count, "--size", &size];
    let filled =
        array.kv(&[&["bench", "--read-ratio", "1", "--seconds", "0.5"], &size_args[..]].concat());
    assert!(filled.code == Some(0) && !filled.err.contains("failed"), "{filled:?}");
    // Writing the keys has triggered snapshots. Wait for them, so that they do not slow down the
    // baseline measurement.
    for port in array.clusters.iter().flat_map(Cluster::ports) {
        wait_until("no snapshot is being written", || {
            let request = Request::post("/cluster/snapshot?timeout=60s", b"");
            send_once(port, &request).unwrap().status == 200
        });
    }
}

/// Makes a change, and waits for the moves. Returns the map as it was when about half of the slots
/// had moved.
fn rebalance(array: &Array, change: Change) -> ShardMap {
    let epoch = array.begin(MapChange::Members(change));
    let halfway = wait_for("half of the slots have moved", || {
        std::thread::sleep(Duration::from_millis(50));
        let map = array.shard_map();
        (epoch <= map.epoch().0 && 2 * map.slots_left() <= map.slots_planned()).then_some(map)
    });
    array.wait_moved(epoch);
    halfway
}

/// Makes a change, waits for its moves, and measures which fraction of the keys was copied.
fn share(array: &Array, keys: usize, name: &'static str, change: Change, ideal: f64) -> Share {
    let (before, _) = imported_totals(array);
    array.change(change);
    Share { change: name, copied: (imported_totals(array).0 - before) as f64 / keys as f64, ideal }
}

/// The keys and the bytes that all clusters together have copied so far.
fn imported_totals(array: &Array) -> (u64, u64) {
    let progress = array.runtime.block_on(array.client.moves()).unwrap();
    let keys = progress.reports().map(|report| report.imported_keys).sum();
    (keys, progress.reports().map(|report| report.imported_bytes).sum())
}

/// The histogram of how long writes were paused by the moves to a cluster: the upper bound of each
/// bucket in seconds, and the number of pauses in it.
fn pauses(cluster: &Cluster) -> Vec<(f64, u64)> {
    let mut buckets: Vec<(f64, u64)> = Vec::new();
    for port in cluster.ports() {
        let metrics = send_once(port, &Request::get("/metrics")).unwrap();
        let lines = metrics.text().lines();
        let lines = lines.filter_map(|it| it.strip_prefix("kv_carp_pause_seconds_bucket{le=\""));
        let mut previous_cumulative = 0;
        for (at, line) in lines.enumerate() {
            let (bound, count) = line.split_once("\"} ").unwrap();
            if buckets.len() == at {
                buckets.push((bound.parse().unwrap(), 0));
            }
            let count: u64 = count.parse().unwrap();
            buckets[at].1 += count - std::mem::replace(&mut previous_cumulative, count);
        }
    }
    assert!(buckets.iter().any(|(_, count)| *count != 0), "the metrics have no pause");
    buckets
}

/// Prints the rate and the latencies of the writes before, during and after the rebalancing.
fn report(
    samples: &[Sample],
    before: Range<Duration>,
    during: Range<Duration>,
    after: Range<Duration>,
) {
    let rate = |span: &Range<Duration>| {
        let answered = samples.iter().filter(|it| span.contains(&(it.start + it.latency)));
        answered.count() as f64 / (span.end - span.start).as_secs_f64()
    };
    for (name, span) in [("before", &before), ("during", &during), ("after", &after)] {
        let percent = 100.0 * rate(span) / rate(&before);
        println!("{name}: {:.0} writes/s ({percent:.0} %)", rate(span));
        for (keys, moves) in [("keys that move", true), ("keys that stay", false)] {
            let chosen =
                samples.iter().filter(|it| it.is_moving_key == moves && span.contains(&it.start));
            let mut latencies: Vec<Duration> = chosen.map(|it| it.latency).collect();
            latencies.sort();
            let [p50, p99, worst] = [0.5, 0.99, 1.0].map(|it| quantile(&latencies, it));
            let count = latencies.len();
            println!("  {keys}: {count} writes, p50 {p50:.1?}, p99 {p99:.1?}, worst {worst:.1?}");
        }
    }
}

/// The value below which this share of the sorted latencies lies; zero if there are none.
fn quantile(sorted: &[Duration], share: f64) -> Duration {
    let at = (sorted.len() as f64 * share) as usize;
    sorted.get(at).or(sorted.last()).copied().unwrap_or_default()
}

/// Runs a `kv carp` command with `--svg` to draw a chart of `map`.
fn draw_with_kv(array: &Array, map: &ShardMap, command: &[&str], chart: &Path) {
    let file = array.path("drawn.json");
    fs::write(&file, map.to_json()).unwrap();
    let files = ["--map", file.to_str().unwrap(), "--svg", chart.to_str().unwrap()];
    let drawn = array.kv(&[&["carp"], command, &files].concat());
    assert_eq!(drawn.code, Some(0), "{drawn:?}");
    assert!(fs::read_to_string(chart).unwrap().contains("<path class=\"owner-"));
}

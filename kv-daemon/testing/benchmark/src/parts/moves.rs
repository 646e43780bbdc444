//! Three clusters share many keys, and a fourth is added while a client writes at a steady rate.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use carp::{Change, ClusterName, Member, ShardMap, SlotBits};
use kv_api::json::shard_map::MovesProgress;
use kv_client::internal::pool::HttpRequest;
use kv_client::{Client, MapChange};
use tokio::time::sleep;

use super::charts::{self, CopiedShare};
use crate::cluster::{Cluster, System, WAIT_MAX};
use crate::load::{self, LATENCY_COLUMNS, Sample, SteadyWrites};
use crate::programs::{command, output_of};
use crate::report::{Failures, count, number, table};
use crate::{Result, Run};

/// The last cluster is the new one.
const CLUSTER_NAMES: [&str; 4] = ["a", "b", "c", "d"];
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Array {
    clusters: Vec<Cluster>,
    first_map: ShardMap,
    new_member: Member,
    /// Changes the map, and asks for the progress of moves.
    operator: Client,
}

/// What happened from the first write to the last.
struct Rebalancing {
    whole_span: Range<Instant>,
    moving_span: Range<Instant>,
    halfway_map: ShardMap,
    samples: Vec<Sample>,
    /// The map with the new targets, before any slot has moved.
    planned_map: ShardMap,
}

impl Rebalancing {
    fn is_moving_key(&self, key: &[u8]) -> bool {
        let slot = self.planned_map.slot(key);
        self.planned_map.owner(slot) != self.planned_map.target(slot)
    }
}

pub async fn measure(run: &Run) -> Result<String> {
    let mut failures = Failures::default();
    let array = Array::start(run, &mut failures).await?;
    let writes = SteadyWrites {
        client: array.clusters[0].client(0),
        key_count: run.sizes.keys,
        per_second: run.sizes.steady_writes_per_s,
    };
    let rebalancing = array.add_cluster(run, &writes).await?;
    let Rebalancing { moving_span, samples, .. } = &rebalancing;
    let is_moving_key = |key: &[u8]| rebalancing.is_moving_key(key);
    for why in samples.iter().filter_map(|it| it.error.as_ref()) {
        failures.add("raft-kv", why, 1);
    }
    let progress = array.wait_for_key_count(run.sizes.keys).await?;
    if let Some(dir) = &run.charts_dir {
        array.draw_charts(run, &rebalancing, dir).await?;
    }

    let row = |name: &str, is_included: &dyn Fn(&Sample) -> bool| {
        let cells = load::latency_cells(samples.iter().filter(|it| is_included(it)));
        [&[name.to_owned()][..], &cells].concat()
    };
    let is_during = |sample: &Sample| moving_span.contains(&sample.due);
    let rows = [
        row("before the moves", &|it| it.due < moving_span.start),
        row("during them, to keys that move", &|it| is_during(it) && is_moving_key(&it.key)),
        row("during them, to keys that stay", &|it| is_during(it) && !is_moving_key(&it.key)),
    ];
    Ok(format!(
        "{}\n\nOne run with {} and {}. The moves took {} s, and copied {} ({} MB).\n{failures}",
        table(&[&["writes"], &LATENCY_COLUMNS[..]].concat(), &rows),
        count(run.sizes.keys, "key"),
        writes.description(),
        number((moving_span.end - moving_span.start).as_secs_f64()),
        count(copied_keys(&progress), "key"),
        number(progress.reports().map(|it| it.imported_bytes).sum::<u64>() as f64 / 1e6),
    ))
}

impl Array {
    /// Starts all four clusters, and writes the keys to the first three.
    async fn start(run: &Run, failures: &mut Failures) -> Result<Array> {
        let (mut clusters, mut members) = (Vec::new(), Vec::new());
        for name in CLUSTER_NAMES {
            let cluster = Cluster::prepare(run, System::RaftKv, None)?;
            let urls = cluster.nodes.iter().map(|it| it.url.to_string()).collect();
            members.push(Member::new(ClusterName::new(name).expect("a valid name"), urls));
            clusters.push(cluster);
        }
        let new_member = members.pop().expect("there are four members");
        let slot_bits = SlotBits::new(run.sizes.slot_bits).expect("a valid number of slots");
        let first_map = ShardMap::with_members("kv", slot_bits, 0, members)?;
        let map_file = run.data_dir.path().join("first-map.json");
        fs::write(&map_file, first_map.to_json())?;
        let map_file = map_file.to_string_lossy();

        for (cluster, member) in clusters.iter_mut().zip(first_map.members()) {
            cluster
                .start_nodes(&["--cluster-name", member.id.as_str(), "--carp", &map_file])
                .await?;
        }
        for (cluster, member) in clusters.iter_mut().zip(first_map.members()) {
            for node in &cluster.nodes {
                let has_map = async || Ok(node.client().shard_map().await?.ok_or("it has none")?);
                cluster.wait_for("the shard map", has_map).await?;
            }
            let keys = (0..run.sizes.keys).map(load::key);
            let own_keys = keys.filter(|key| first_map.owner(first_map.slot(key)) == Some(member));
            load::write_keys(cluster, own_keys, failures).await?;
        }
        clusters[3].start_nodes(&[]).await?;
        for cluster in &clusters {
            cluster.finish_snapshots().await?;
        }
        Ok(Array { operator: clusters[0].nodes[0].client(), clusters, first_map, new_member })
    }

    async fn add_cluster(&self, run: &Run, writes: &SteadyWrites) -> Result<Rebalancing> {
        let change = Change::Add(self.new_member.clone());
        let mut planned_map = self.first_map.clone();
        planned_map.start_plan(&planned_map.plan(change.clone())?)?;
        writes.warm_up(run.sizes.span).await?;
        let started_at = Instant::now();
        let work = async {
            sleep(3 * run.sizes.span).await;
            let changed_at = Instant::now();
            let halfway_map = self.change(MapChange::Members(change)).await?;
            let moving_span = changed_at..Instant::now();
            sleep(3 * run.sizes.span).await;
            Ok((halfway_map, moving_span, started_at..Instant::now()))
        };
        let ((halfway_map, moving_span, whole_span), samples) = writes.during(work).await?;
        Ok(Rebalancing { whole_span, moving_span, halfway_map, samples, planned_map })
    }

    /// Changes the map, and waits as long as slots keep moving. Returns the map as it was when half
    /// of them had moved.
    async fn change(&self, change: MapChange) -> Result<ShardMap> {
        let epoch = self.operator.change_shard_map(&change).await?.epoch;
        let (mut halfway_map, mut slots_left, mut progressed_at) = (None, 0, Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            let progress = self.operator.moves().await?;
            if epoch <= progress.epoch && 2 * progress.slots_left <= progress.slots_planned {
                if halfway_map.is_none() {
                    halfway_map = self.operator.shard_map().await?;
                }
                if progress.is_finished() {
                    return Ok(halfway_map.ok_or("the shard map is gone")?);
                }
            }
            if slots_left != progress.slots_left {
                (slots_left, progressed_at) = (progress.slots_left, Instant::now());
            } else if WAIT_MAX < progressed_at.elapsed() {
                return Err(format!("the moves are stuck: {progress:?}").into());
            }
        }
    }

    /// Waits until the sources have dropped what has moved. No key may be missing then.
    async fn wait_for_key_count(&self, key_count: u64) -> Result<MovesProgress> {
        let ask = async || {
            let progress = self.operator.moves().await?;
            match progress.reports().map(|it| it.keys).sum::<u64>() {
                count if count == key_count => Ok(progress),
                count => Err(format!("the clusters have {count} keys").into()),
            }
        };
        self.clusters[0].wait_for(&count(key_count, "key"), ask).await
    }

    /// Draws the charts of `docs/performance.md`. For one of them, it changes the map twice more.
    async fn draw_charts(&self, run: &Run, rebalancing: &Rebalancing, dir: &Path) -> Result {
        let Rebalancing { whole_span, moving_span, halfway_map, samples, .. } = rebalancing;
        let (key_count, new_id) = (run.sizes.keys, &self.new_member.id);
        let is_moving_key = |key: &[u8]| rebalancing.is_moving_key(key);
        let timeline =
            charts::timeline_chart(samples, &is_moving_key, moving_span, whole_span, key_count);
        let pauses = charts::write_pauses_chart(&self.pause_histogram().await?);

        self.change(MapChange::LimitCopyRate(0)).await?;
        let (mut shares, mut copied_before) = (Vec::new(), 0);
        // The new cluster has 1/4 of the slots with weight 1, and 2/5 with weight 2.
        for (change_name, change, ideal) in [
            ("3 clusters become 4", None, 0.25),
            ("one gets weight 2", Some(Change::Weight(new_id.clone(), 2)), 0.4 - 0.25),
            ("that one is drained", Some(Change::Drain(new_id.clone())), 0.4),
        ] {
            if let Some(change) = change {
                self.change(MapChange::Members(change)).await?;
            }
            let copied = copied_keys(&self.wait_for_key_count(key_count).await?);
            let actual = copied.saturating_sub(copied_before) as f64 / key_count as f64;
            shares.push(CopiedShare { change_name, actual, ideal });
            copied_before = copied;
        }
        fs::write(dir.join("carp-timeline.svg"), timeline)?;
        fs::write(dir.join("carp-pauses.svg"), pauses)?;
        fs::write(dir.join("carp-moved.svg"), charts::copied_shares_chart(&shares, key_count))?;

        let plan = ["plan", "add", new_id.as_str(), "--url", &self.new_member.urls[0]];
        for (map, arguments, name) in [
            (halfway_map, &["show"][..], "carp-slots.svg"),
            (&self.first_map, &plan, "carp-flow.svg"),
        ] {
            let map_file = run.data_dir.path().join("drawn-map.json");
            fs::write(&map_file, map.to_json())?;
            let mut kv = command(&run.programs.kv);
            kv.arg("carp").args(arguments).arg("--map").arg(map_file);
            kv.arg("--svg").arg(dir.join(name));
            output_of(kv).await?;
        }
        Ok(())
    }

    /// For how long the moves to the new cluster have held writes: each bucket's upper bound in
    /// seconds, and its number of moves.
    async fn pause_histogram(&self) -> Result<Vec<(f64, u64)>> {
        let mut buckets: Vec<(f64, u64)> = Vec::new();
        for node in &self.clusters[3].nodes {
            let request = HttpRequest::get("/metrics");
            let metrics = self.operator.request_to_server(&node.url, request).await?.body;
            let metrics = String::from_utf8_lossy(&metrics);
            let lines = metrics.lines().filter_map(|line| {
                line.strip_prefix("kv_carp_pause_seconds_bucket{le=\"")?.split_once("\"} ")
            });
            let mut count_below = 0;
            for (at, (bound, count)) in lines.enumerate() {
                if buckets.len() == at {
                    buckets.push((bound.parse()?, 0));
                }
                let count: u64 = count.parse()?;
                buckets[at].1 += count.saturating_sub(std::mem::replace(&mut count_below, count));
            }
        }
        match buckets.iter().any(|(_, count)| *count != 0) {
            true => Ok(buckets),
            false => Err("the metrics of the new cluster have no pause".into()),
        }
    }
}

fn copied_keys(progress: &MovesProgress) -> u64 {
    progress.reports().map(|it| it.imported_keys).sum()
}

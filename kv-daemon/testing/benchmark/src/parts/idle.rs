//! What an idle node costs in a small and in a large store. Each cluster has one node, so all traffic is
//! between clusters.

use std::fs;
use std::time::{Duration, Instant};

use carp::{ClusterName, Member, ShardMap, SlotBits};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::hosts::Hosts;
use crate::report::{cell, table};
use crate::{Result, Run, load, machine, note};

/// A small map, because all clusters share one machine when they start and exchange it.
const SLOT_BITS: u8 = 8;
/// Each new cluster shakes hands with all others. One machine cannot do that for all at once before they time out.
const START_PAUSE: Duration = Duration::from_millis(250);

/// The mean over the nodes, per second; NaN where the system does not tell.
#[derive(Clone, Copy)]
struct Cost {
    sent_bytes: f64,
    cpu_ms: f64,
}

pub async fn measure(run: &Run) -> Result<String> {
    // On a host of their own, only the nodes use the loopback interface.
    let hosts = Hosts::create(1);
    let _on_host = hosts.as_ref().ok().map(|hosts| hosts.enter(0)).transpose()?;
    let remark = hosts.as_ref().err().map(|why| {
        format!(
            "\n**The bytes include the loopback traffic of other programs.** Leaving that out needs \
             a network namespace, and so Linux, root and `ip` ({why})."
        )
    });
    let mut rows = Vec::new();
    for (uses_tls, certificates) in [(false, "no"), (true, "yes")] {
        let mut smallest = None;
        for cluster_count in run.sizes.idle_clusters {
            let cost = measure_store(run, cluster_count, uses_tls).await?;
            let smallest = smallest.get_or_insert(cost);
            rows.push(vec![
                cluster_count.to_string(),
                certificates.to_owned(),
                cell(cost.sent_bytes),
                cell(cost.sent_bytes / smallest.sent_bytes),
                cell(cost.cpu_ms),
                cell(cost.cpu_ms / smallest.cpu_ms),
            ]);
        }
    }
    Ok(format!(
        "{}\n\nEach row is measured for {:?}.{}",
        table(&["clusters", "certificates", "bytes/s", "growth", "CPU, ms/s", "growth"], &rows),
        run.sizes.idle_time,
        remark.unwrap_or_default(),
    ))
}

async fn measure_store(run: &Run, cluster_count: usize, uses_tls: bool) -> Result<Cost> {
    let store = start_store(run, cluster_count, uses_tls).await?;
    note(format_args!("{cluster_count} clusters serve"));
    // At the start, each cluster connects to all others. TCP probes those connections until they close after 45 s.
    sleep(2 * run.sizes.idle_time).await;

    let sample = || (Instant::now(), machine::loopback_bytes(), store.thread_times());
    let (started_at, bytes_before, threads_before) = sample();
    sleep(run.sizes.idle_time).await;
    let (ended_at, bytes, threads) = sample();
    wait_until_all_serve(&store).await?;

    let sent_bytes = bytes.zip(bytes_before).map(|(after, before)| after - before);
    let cpu_ms = threads
        .zip(threads_before)
        .map(|(after, before)| after.since(before).map(|(_, nanoseconds)| nanoseconds / 1e6).sum());
    let node_seconds = cluster_count as f64 * (ended_at - started_at).as_secs_f64();
    let [sent_bytes, cpu_ms] =
        [sent_bytes, cpu_ms].map(|sum| sum.unwrap_or(f64::NAN) / node_seconds);
    Ok(Cost { sent_bytes, cpu_ms })
}

async fn start_store(run: &Run, cluster_count: usize, uses_tls: bool) -> Result<Cluster> {
    let mut store = Cluster::prepare_lone_nodes(run, cluster_count, uses_tls)?;
    let members = store.nodes.iter().map(|node| {
        Member::new(ClusterName::new(&node.name).expect("a valid name"), vec![node.url.to_string()])
    });
    let slot_bits = SlotBits::new(SLOT_BITS).expect("a valid number of slots");
    let map = ShardMap::with_members("kv", slot_bits, 0, Vec::from_iter(members))?;
    let map_file = run.data_dir.path().join("idle-map.json");
    fs::write(&map_file, map.to_json())?;
    for node in &mut store.nodes {
        let name = node.name.clone();
        node.start_with(&["--cluster-name", &name, "--carp", &map_file.to_string_lossy()])?;
        sleep(START_PAUSE).await;
    }
    wait_until_all_serve(&store).await?;
    Ok(store)
}

/// A node takes a write only if it has the shard map, and reaches the key's cluster.
async fn wait_until_all_serve(store: &Cluster) -> Result {
    for node in &store.nodes {
        let write = async || Ok(load::put(&node.channel().await?, load::key(0)).await?);
        store.wait_for("a write", write).await?;
    }
    Ok(())
}

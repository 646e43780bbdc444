//! The most memory and disk that a node takes: while keys are overwritten at full speed, and while a
//! follower is paused, catches up, a backup is read, and a node restarts.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use kv_client::Precondition;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::cluster::{Cluster, NODE_COUNT, Node, System};
use crate::report::{Failures, count, number, table};
use crate::{Result, Run, load, note};

const MIB: f64 = (1 << 20) as f64;
const WRITERS: usize = 16;

struct Workload {
    flag: String,
    keys: u64,
    value_bytes: usize,
    /// How many of the keys are overwritten.
    hot_keys: u64,
    unread_lists: u64,
}

pub async fn measure(run: &Run) -> Result<String> {
    // The sizes are those for a million keys.
    let scaled = |full: u64| (full * run.sizes.keys).div_ceil(1_000_000);
    let workload = |flag, keys, value_bytes| {
        let keys = scaled(keys);
        Workload { flag, keys, value_bytes, hot_keys: keys, unread_lists: 0 }
    };
    let quota = |mib| format!("--quota={}MiB", scaled(mib).max(2));
    let workloads = [
        workload(quota(1024), 15_500, 64 << 10),
        Workload {
            hot_keys: scaled(4),
            unread_lists: scaled(100),
            ..workload(quota(256), 230, 1 << 20)
        },
        workload("--history-bytes=64MiB".to_owned(), 1000, 64 << 10),
        Workload {
            hot_keys: 0,
            ..workload("--history-age=1s".to_owned(), 1_000_000, load::VALUE_BYTES)
        },
    ];
    let (mut rows, failures) = (Vec::new(), RefCell::default());
    for workload in &workloads {
        let row = measure_workload(run, workload, &failures).await?;
        note(format_args!("{}", row.join(" | ")));
        rows.push(row);
    }
    let header = [
        "store",
        "overwritten, MiB/s",
        "writes",
        "paused follower",
        "catching up",
        "backup",
        "at rest",
        "restart",
        "disk, peak",
        "disk at rest",
    ];
    Ok(format!("{}\n\nSizes are in MiB. {}", table(&header, &rows), failures.borrow()))
}

async fn measure_workload(
    run: &Run,
    workload: &Workload,
    failures: &RefCell<Failures>,
) -> Result<Vec<String>> {
    let Workload { flag, keys, value_bytes, hot_keys, unread_lists } = workload;
    let mut cluster = Cluster::prepare(run, System::RaftKv, None)?;
    cluster.start_nodes(&[flag]).await?;
    let (value_count, phase_time) = (Cell::new(0), run.sizes.overwrite_time);
    let mut fill_failures = failures.take();
    let is_small = *value_bytes == load::VALUE_BYTES;
    load::fill(&cluster, if is_small { *keys } else { 0 }, &mut fill_failures).await?;
    failures.replace(fill_failures);
    let client = cluster.client(cluster.leader().await?);
    let put = async |key: &[u8]| {
        let value = load::distinct_value(value_count.replace(value_count.get() + 1), *value_bytes);
        let result = client.put(key, value, Precondition::Always).await;
        result.inspect_err(|why| failures.borrow_mut().add(flag, &why.to_string(), 1))
    };
    let fill_from = async |first: usize| -> Result {
        for key in (first as u64..*keys).step_by(WRITERS).map(load::key) {
            cluster.wait_for("a write", async || Ok(put(&key).await?)).await?;
        }
        Ok(())
    };
    if !is_small {
        try_join_all((0..WRITERS).map(fill_from)).await?;
    }

    let (write_count, disk_peak) = (Cell::new(0), Cell::new(0));
    let overwrite = async || {
        let end = Instant::now() + phase_time;
        let write = async |_| {
            while *hot_keys != 0 && Instant::now() < end {
                let number = write_count.replace(write_count.get() + 1);
                let _ = put(&load::scattered_key(number, *hot_keys)).await;
            }
        };
        join_all((0..WRITERS).map(write)).await;
    };
    let phases = async {
        let started_at = Instant::now();
        let _unread = begin_lists(&cluster, *unread_lists).await?;
        overwrite().await;
        let written_bytes = write_count.get() as f64 * *value_bytes as f64;
        let mut figures = vec![written_bytes / started_at.elapsed().as_secs_f64(), peak(&cluster)];

        let leader = cluster.leader().await?;
        let follower = &cluster.nodes[(leader + 1) % NODE_COUNT];
        follower.freeze()?;
        overwrite().await;
        figures.push(peak(&cluster));

        follower.thaw()?;
        overwrite().await;
        try_join_all((0..NODE_COUNT).map(|i| load::wait_until_served(&cluster, i))).await?;
        figures.push(peak(&cluster));

        if let (Err(why), ()) = tokio::join!(read_backup(&cluster.nodes[leader]), overwrite()) {
            failures.borrow_mut().add(flag, &format!("backup: {why}"), 1);
        }
        figures.push(peak(&cluster));
        Result::Ok(figures)
    };
    let phases_and_rest = async {
        let figures = phases.await?;
        sleep(2 * phase_time).await;
        Result::Ok(figures)
    };
    let watch_disk = async {
        loop {
            disk_peak.set(disk_peak.get().max(cluster.disk_bytes()));
            sleep(run.sizes.span / 10).await;
        }
    };
    let mut figures = tokio::select! {
        figures = phases_and_rest => figures?,
        never = watch_disk => never,
    };
    figures.push(cluster.nodes.iter().filter_map(Node::resident_bytes).fold(f64::NAN, f64::max));
    let disk_at_rest = cluster.disk_bytes();

    // The node is killed right after writes, when its log is long.
    overwrite().await;
    let leader = cluster.leader().await?;
    cluster.nodes[leader].kill();
    cluster.nodes[leader].start()?;
    load::wait_until_served(&cluster, leader).await?;
    figures.push(cluster.nodes[leader].take_peak_bytes().unwrap_or(f64::NAN));
    figures.extend([disk_peak.get() as f64, disk_at_rest as f64]);

    let store = format!("`{flag}`, {} of {}", count(*keys, "value"), count(*value_bytes, "byte"));
    Ok([store].into_iter().chain(figures.iter().map(|bytes| number(bytes / MIB))).collect())
}

/// The highest resident memory of any node since the last call.
fn peak(cluster: &Cluster) -> f64 {
    cluster.nodes.iter().filter_map(Node::take_peak_bytes).fold(f64::NAN, f64::max)
}

/// Asks the leader for lists, and reads none of them.
async fn begin_lists(cluster: &Cluster, count: u64) -> Result<Vec<TcpStream>> {
    let address = cluster.nodes[cluster.leader().await?].url.authority();
    let begin = async |_| -> Result<TcpStream> {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"GET /kv HTTP/1.1\r\nhost: benchmark\r\n\r\n").await?;
        Ok(stream)
    };
    try_join_all((0..count).map(begin)).await
}

async fn read_backup(node: &Node) -> Result {
    let mut backup = node.client().backup().await?;
    while backup.next_chunk().await?.is_some() {}
    Ok(())
}

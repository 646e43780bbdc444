//! The speed of large values, and of small writes beside them. The clients are processes of
//! `kv bench`, which hide no failure by a retry. Nothing here needs a server with value files.

use std::time::Duration;

use super::store::VALUE_BYTES;
use crate::cluster::{Cluster, System};
use crate::kv_bench::{self, Report};
use crate::load::{self, LATENCY_COLUMNS};
use crate::report::{Failures, Series, cell, count, table};
use crate::{Result, Run};

const LARGE_CLIENTS: usize = 4;
const SMALL_CLIENTS: usize = 16;
const CACHED_KEYS: u64 = 100;

pub async fn mixed(run: &Run) -> Result<String> {
    let (span, rate) = (10 * run.sizes.span, run.sizes.steady_writes_per_s);
    let small_flags = format!(
        "--clients={SMALL_CLIENTS} --rate={rate} --size={} --keys=1000000",
        load::VALUE_BYTES
    );
    let (mut rows, mut failures) = (Vec::new(), Failures::default());
    for size in run.sizes.large_value_bytes {
        let cluster = Cluster::start(run, System::RaftKv).await?;
        let (first_term, large_flags) = (term(&cluster).await?, large_flags(size));
        let (small, large) = tokio::try_join!(
            bench(run, &cluster, false, span, &small_flags),
            bench(run, &cluster, false, span, &large_flags),
        )?;
        let name = size_name(size);
        let failure_count = small.count_failures(&format!("beside {name}"), &mut failures)?
            + large.count_failures(&name, &mut failures)?;
        let mut row = vec![name, cell(megabytes_per_second(&large, size))];
        row.push(cell(small.number("per_second")));
        row.extend(["p50_us", "p99_us", "max_us"].map(|it| cell(small.number(it) / 1e3)));
        row.extend([failure_count.to_string(), (term(&cluster).await? - first_term).to_string()]);
        rows.push(row);
    }
    let first_columns = ["four writers of", "their MB/s", "small writes/s"];
    let header = [&first_columns[..], &LATENCY_COLUMNS, &["failed writes", "elections"]].concat();
    Ok(format!(
        "{}\n\n{span:?} for each row; {SMALL_CLIENTS} clients try {rate} small writes per second. \
         {failures}",
        table(&header, &rows)
    ))
}

pub async fn large(run: &Run) -> Result<String> {
    let (write_span, read_span) = (8 * run.sizes.span, 2 * run.sizes.span);
    let (mut rows, mut failures) = (Vec::new(), Failures::default());
    for size in run.sizes.large_value_bytes {
        let cluster = Cluster::start(run, System::RaftKv).await?;
        fill(&cluster, LARGE_CLIENTS as u64, size).await?;
        let mut row = vec![size_name(size)];
        for (is_read, span) in [(true, read_span), (false, write_span)] {
            let report = bench(run, &cluster, is_read, span, &large_flags(size)).await?;
            report.count_failures(&row[0], &mut failures)?;
            row.push(cell(megabytes_per_second(&report, size)));
        }
        rows.push(row);
    }
    Ok(format!(
        "{}\n\nReads for {read_span:?}, then writes for {write_span:?}. {failures}",
        table(&["four clients alone, with", "GET, MB/s", "PUT, MB/s"], &rows)
    ))
}

pub async fn cached(run: &Run) -> Result<String> {
    let cluster = Cluster::start(run, System::RaftKv).await?;
    fill(&cluster, CACHED_KEYS, VALUE_BYTES).await?;
    let flags = format!("--clients={SMALL_CLIENTS} --keys={CACHED_KEYS}");
    let (mut reports, mut failures) = (Vec::new(), Failures::default());
    for _ in 0..=run.sizes.rounds {
        let report = bench(run, &cluster, true, run.sizes.span, &flags).await?;
        report.count_failures("GET", &mut failures)?;
        reports.push(report);
    }
    // The first round fills the cache.
    let series = |name, unit: f64| {
        Series::from_iter(reports[1..].iter().map(|it| it.number(name) / unit)).to_string()
    };
    let name = format!("{CACHED_KEYS} of {} KB", VALUE_BYTES / 1000);
    let row = vec![name, series("per_second", 1.0), series("p50_us", 1e3), series("p99_us", 1e3)];
    Ok(format!(
        "{}\n\n{} of {:?}, with {SMALL_CLIENTS} clients. {failures}",
        table(&["cached values", "GET/s", "p50, ms", "p99, ms"], &[row]),
        count(run.sizes.rounds, "round"),
        run.sizes.span,
    ))
}

/// Writes the keys that `kv bench` will read. The snapshots move their values into files.
async fn fill(cluster: &Cluster, key_count: u64, size: usize) -> Result {
    let client = cluster.client(cluster.leader().await?);
    for number in 0..key_count {
        let (key, value) = (load::key(number), load::distinct_value(number, size));
        let options = kv_client::Precondition::Always;
        let put = async || Ok(client.put(&key, value.clone(), options).await?);
        cluster.wait_for("a write", put).await?;
    }
    cluster.finish_snapshots().await
}

async fn bench(
    run: &Run,
    cluster: &Cluster,
    is_read: bool,
    span: Duration,
    flags: &str,
) -> Result<Report> {
    kv_bench::run(run, &cluster.nodes[cluster.leader().await?], is_read, span, flags).await
}

fn large_flags(size: usize) -> String {
    format!("--clients={LARGE_CLIENTS} --keys={LARGE_CLIENTS} --size={size}")
}

async fn term(cluster: &Cluster) -> Result<f64> {
    cluster.nodes[cluster.leader().await?].metric("kv_raft_term").await
}

fn megabytes_per_second(report: &Report, size: usize) -> f64 {
    report.number("requests") * size as f64 / 1e6 / report.seconds()
}

fn size_name(bytes: usize) -> String {
    format!("{} MiB", bytes as f64 / f64::from(1 << 20))
}

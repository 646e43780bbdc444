//! Sustained overwrites, reads and lists by the size of the value, with one gRPC client for both systems.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::grpc::Channel;
use kv_proto::{PutRequest, PutResponse, RangeRequest, RangeResponse};

use crate::cluster::{Cluster, NODE_COUNT, System};
use crate::load::{self, CONNECTIONS_MAX};
use crate::report::{Failures, Series, cell, count, table};
use crate::{Result, Run, machine};

/// The name, the size of a value, and the time that a round trip between nodes gains.
const CASES: [(&str, usize, Duration); 5] = [
    ("4 KiB", 4 << 10, Duration::ZERO),
    ("16 KiB", 16 << 10, Duration::ZERO),
    ("100 KB", 100_000, Duration::ZERO),
    ("1 MB", 1_000_000, Duration::ZERO),
    ("4 KiB, nodes 2 ms apart", 4 << 10, Duration::from_millis(2)),
];

const KEYS_MAX: usize = 20_000;
const PAGE_BYTES: usize = 25_000_000;

/// A value that is unknown is NaN.
struct Round {
    puts_per_s: f64,
    p99_ms: f64,
    written_per_byte: f64,
    gets_per_s: f64,
    listed_mb_per_s: f64,
}

pub async fn measure(run: &Run) -> Result<String> {
    let systems = run.installed(&[System::Etcd, System::RaftKv]);
    let (mut writes, mut reads, mut failures) = (Vec::new(), Vec::new(), Failures::default());
    let disk_mb_per_s = machine::write_speed(run.data_dir.path(), run.sizes.live_bytes)? / 1e6;
    for (name, size, delay) in CASES {
        let mut rounds = Vec::from_iter(systems.iter().map(|_| Vec::new()));
        for _ in 0..run.sizes.long_rounds {
            for (system, rounds) in systems.iter().zip(&mut rounds) {
                rounds.push(measure_round(run, *system, size, delay, &mut failures).await?);
            }
        }
        for (system, own) in systems.iter().zip(&rounds) {
            let series = |of: fn(&Round) -> f64| Series::from_iter(own.iter().map(of));
            let times_etcd = |of: fn(&Round) -> f64| {
                let pairs = own.iter().zip(&rounds[0]).filter(|_| systems[0] == System::Etcd);
                let ratios = Series::from_iter(pairs.map(|(it, etcd)| of(it) / of(etcd)));
                if *system == System::Etcd { "1".to_owned() } else { ratios.to_string() }
            };
            let (name, system) = (name.to_owned(), system.name().to_owned());
            let puts_per_s = series(|it| it.puts_per_s).quantile(0.5).unwrap_or(f64::NAN);
            writes.push(vec![
                name.clone(),
                system.clone(),
                cell(puts_per_s),
                cell(puts_per_s * size as f64 / 1e6),
                times_etcd(|it| it.puts_per_s),
                series(|it| it.p99_ms).to_string(),
                series(|it| it.written_per_byte).quantile_cell(0.5),
            ]);
            reads.push(vec![
                name,
                system,
                series(|it| it.gets_per_s).quantile_cell(0.5),
                times_etcd(|it| it.gets_per_s),
                series(|it| it.listed_mb_per_s).quantile_cell(0.5),
                times_etcd(|it| it.listed_mb_per_s),
            ]);
        }
    }
    Ok(format!(
        "{}\n\n{}\n\n{} for each row, with writes for {:?} and reads for {:?}, on up to {} MB in up \
         to {}. The disk alone writes {} MB/s.\n{failures}",
        table(&["value", "server", "PUT/s", "MB/s", "times etcd", "p99, ms", "written"], &writes),
        table(&["value", "server", "GET/s", "times etcd", "list, MB/s", "times etcd"], &reads),
        count(run.sizes.long_rounds, "round"),
        write_span(run),
        run.sizes.span,
        run.sizes.live_bytes / 1_000_000,
        count(KEYS_MAX, "key"),
        cell(disk_mb_per_s),
    ))
}

fn write_span(run: &Run) -> Duration {
    5 * run.sizes.span
}

async fn measure_round(
    run: &Run,
    system: System,
    size: usize,
    delay: Duration,
    failures: &mut Failures,
) -> Result<Round> {
    let cluster = Cluster::start_with_delay(run, system, delay).await?;
    let channels = cluster.nodes[cluster.leader().await?].channels(CONNECTIONS_MAX).await?;
    let clients = channels.iter().cycle().take(if size < 500_000 { 64 } else { 8 });
    let key_count = (run.sizes.live_bytes / size).min(KEYS_MAX) as u64;
    let (last_value, last_key) = (Cell::new(0), Cell::new(0));
    let next = |counter: &Cell<u64>| counter.replace(counter.get() + 1);
    let put = async |channel: &Channel, key: Bytes| {
        let value = load::distinct_value(next(&last_value), size);
        let request = PutRequest { key, value, ..Default::default() };
        load::call::<PutResponse>(channel, "KV/Put", &request).await.map(drop)
    };
    let fill = async |channel: &Channel| -> Result {
        while let Some(key) = Some(next(&last_key)).filter(|it| *it < key_count).map(load::key) {
            cluster.wait_for("a write", async || Ok(put(channel, key.clone()).await?)).await?;
        }
        Ok(())
    };
    try_join_all(clients.clone().map(fill)).await?;

    let next_key = || load::scattered_key(next(&last_key), key_count);
    let written_before = cluster.written_bytes().unwrap_or(f64::NAN);
    let puts =
        load::closed_loop(clients.clone(), write_span(run), async |it| put(it, next_key()).await);
    let puts = puts.await.counted(system.name(), failures);
    let written_bytes = cluster.written_bytes().unwrap_or(f64::NAN) - written_before;

    let read = async |channel: &Channel, request: RangeRequest| {
        let found = load::call::<RangeResponse>(channel, "KV/Range", &request).await?;
        let is_right = !found.kvs.is_empty() && found.kvs.iter().all(|it| it.value.len() == size);
        if is_right { Ok(found) } else { Err("the value is missing or wrong".to_owned()) }
    };
    let list = async || -> Result<f64> {
        let (started_at, page_keys) = (Instant::now(), (PAGE_BYTES / size) as u64);
        for first in (0..key_count).step_by(page_keys as usize) {
            let (key, range_end) = (load::key(first), load::key(first + page_keys));
            read(&channels[0], RangeRequest { key, range_end, ..Default::default() }).await?;
        }
        Ok(key_count as f64 * size as f64 / 1e6 / started_at.elapsed().as_secs_f64())
    };
    // The first list brings the files into the page cache.
    cluster.wait_for("a list", list).await?;
    let get =
        async |it| read(it, RangeRequest { key: next_key(), ..Default::default() }).await.map(drop);
    let gets =
        load::closed_loop(clients, run.sizes.span, get).await.counted(system.name(), failures);
    Ok(Round {
        puts_per_s: puts.per_second,
        p99_ms: puts.p99_ms,
        written_per_byte: written_bytes / (puts.requests * (size * NODE_COUNT) as f64),
        gets_per_s: gets.per_second,
        listed_mb_per_s: cluster.wait_for("a list", list).await?,
    })
}

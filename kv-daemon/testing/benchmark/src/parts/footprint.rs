//! The memory that a key and a connection take in a single node, and how many keys fit into it.

use futures_util::future::try_join_all;
use kv_client::internal::set_waiting_for_room;
use kv_client::transaction::{Command, Operation};
use kv_client::{Error, Expiry, Precondition, ReadLevel};
use kv_proto::{CompactionRequest, CompactionResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::load::{self, PUTS_PER_TRANSACTION};
use crate::report::{cell, count, table};
use crate::{Result, Run};

const SMALL_VALUE_BYTES: usize = 16;
const MIB: f64 = (1 << 20) as f64;

pub async fn measure(run: &Run) -> Result<String> {
    let key_count = run.sizes.keys * 3 / 10;
    let hour = Some(Expiry::After { ttl_ms: 3_600_000 });
    let kinds = [(SMALL_VALUE_BYTES, None), (256, None), (900, None), (SMALL_VALUE_BYTES, hour)];
    let keys = try_join_all(kinds.map(|kind| measure_keys(run, key_count, kind))).await?;
    let header =
        ["value", "fresh", "idle", "after a compaction", "then restarted", "the quota charges"];
    let connections = [
        measure_connections(run, "idle, after a GET", "/kv/key").await?,
        measure_connections(run, "a watch over HTTP", "/watch?key=key").await?,
    ];
    Ok(format!(
        "{}\n\nBytes for each of {}.\n\n{}\n\n{}",
        table(&header, &keys),
        count(key_count, "key"),
        table(&["connection", "open", "KiB for each"], &connections),
        table(&["full node", "keys", "peak memory, MiB"], &[measure_full_node(run).await?]),
    ))
}

async fn measure_keys(
    run: &Run,
    key_count: u64,
    (value_bytes, expiry): (usize, Option<Expiry>),
) -> Result<Vec<String>> {
    let mut cluster = start(run, &[]).await?;
    let empty_bytes = resident_bytes(&cluster);
    let per_key = |bytes: f64| cell(bytes / key_count as f64);
    let after = async |cluster: &Cluster, spans: u32| {
        sleep(spans * run.sizes.span).await;
        per_key(resident_bytes(cluster) - empty_bytes)
    };
    let client = cluster.nodes[0].client();
    for first in (0..key_count).step_by(PUTS_PER_TRANSACTION) {
        let keys = (first..key_count).take(PUTS_PER_TRANSACTION).map(load::key);
        client.transaction(&puts(keys, value_bytes, expiry)).await?;
    }
    let (fresh, idle) = (after(&cluster, 2).await, after(&cluster, 18).await);

    let revision = client.put(b"mark", "", Precondition::Always).await?.revision;
    let request = CompactionRequest { revision: revision as i64, ..Default::default() };
    let channel = cluster.nodes[0].channel().await?;
    load::call::<CompactionResponse>(&channel, "KV/Compact", &request).await?;
    let compacted = after(&cluster, 12).await;

    cluster.finish_snapshots().await?;
    cluster.nodes[0].kill();
    cluster.nodes[0].start()?;
    cluster
        .wait_for("the restart", async || Ok(client.get(b"mark", ReadLevel::Linearizable).await?))
        .await?;
    let restarted = after(&cluster, 7).await;

    let charged = per_key(cluster.nodes[0].metric("kv_store_used_bytes").await?);
    let name = format!("{value_bytes} B{}", expiry.map_or("", |_| ", with a time to live"));
    Ok(vec![name, fresh, idle, compacted, restarted, charged])
}

async fn measure_connections(run: &Run, name: &str, path: &str) -> Result<Vec<String>> {
    let cluster = start(run, &[]).await?;
    cluster.nodes[0].client().put(b"key", "value", Precondition::Always).await?;
    let (empty_bytes, mut streams) = (resident_bytes(&cluster), Vec::new());
    for _ in 0..run.sizes.idle_connections / 2 {
        let mut stream = TcpStream::connect(cluster.nodes[0].url.authority()).await?;
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes())
            .await?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await?;
        if !status.ends_with(b"200") {
            return Err(format!("GET {path} has got {}", status.escape_ascii()).into());
        }
        streams.push(stream);
    }
    sleep(7 * run.sizes.span).await;
    let kib = (resident_bytes(&cluster) - empty_bytes) / streams.len() as f64 / 1024.0;
    Ok(vec![name.to_owned(), cell(streams.len() as f64), cell(kib)])
}

/// In the full form, the node has the quota and the memory limit that a machine of 1 GiB gets by default.
async fn measure_full_node(run: &Run) -> Result<Vec<String>> {
    let flag = format!("--quota={}MiB", (512 * run.sizes.keys).div_ceil(1_000_000));
    let cluster = start(run, &[&flag]).await?;
    let (client, mut key_count) = (cluster.nodes[0].client(), 0);
    set_waiting_for_room(&client, false);
    let random_key = |it: u64| format!("{:016x}", it.wrapping_mul(0x9e37_79b9_7f4a_7c15)).into();
    loop {
        let keys = (key_count..).take(PUTS_PER_TRANSACTION).map(random_key);
        match client.transaction(&puts(keys, SMALL_VALUE_BYTES, None)).await {
            Ok(_) => key_count += PUTS_PER_TRANSACTION as u64,
            Err(Error::NotApplied(problem)) if problem.status == 507 => break,
            Err(error) => return Err(error.into()),
        }
    }
    cluster.finish_snapshots().await?;
    let peak_bytes = cluster.nodes[0].take_peak_bytes().unwrap_or(f64::NAN);
    let name = format!("`{flag}`, random keys, values of {SMALL_VALUE_BYTES} B");
    Ok(vec![name, cell(key_count as f64), cell(peak_bytes / MIB)])
}

async fn start(run: &Run, flags: &[&str]) -> Result<Cluster> {
    let mut cluster = Cluster::prepare_lone_nodes(run, 1, false)?;
    cluster.start_nodes(flags).await?;
    sleep(run.sizes.span).await;
    Ok(cluster)
}

fn resident_bytes(cluster: &Cluster) -> f64 {
    cluster.nodes[0].resident_bytes().unwrap_or(f64::NAN)
}

fn puts(
    keys: impl Iterator<Item = bytes::Bytes>,
    value_bytes: usize,
    expiry: Option<Expiry>,
) -> Command {
    let mut then = Vec::new();
    for key in keys {
        then.push(Operation::Put { key: key.clone(), value: vec![b'x'; value_bytes].into() });
        then.extend(expiry.map(|expiry| Operation::Expire { key, expiry }));
    }
    Command { then, ..Command::default() }
}

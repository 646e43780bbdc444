//! The gap in writes after the leader has failed.

use std::time::Instant;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::sleep;

use crate::cluster::{Cluster, NODE_COUNT, System, WAIT_MAX};
use crate::hosts::Hosts;
use crate::report::{Series, count, table};
use crate::{Result, Run, load};

/// Writes begin at this rate without waiting for earlier ones, so no timeout of a client is part of
/// the gap.
const WRITES_PER_SECOND: u32 = 200;

const TIMERS: &str = "\nWith raft-kv's timeouts, the election timers of both systems have the same lower bound. \
    Ours run for 400 to 800 ms, and etcd's for 400 to 880 (`--heartbeat-interval=80 --election-timeout=480`).";

#[derive(Clone, Copy)]
enum Fault<'a> {
    Kill,
    /// The leader's host loses its link. The clients are on one more host.
    Vanish(&'a Hosts),
    /// In place of `Vanish`, where there are no network namespaces.
    Freeze,
}

pub async fn measure(run: &Run) -> Result<String> {
    let hosts = Hosts::create(NODE_COUNT + 1);
    let (silent_fault, name, remark) = match &hosts {
        Ok(hosts) => (Fault::Vanish(hosts), "its machine vanishes", String::new()),
        Err(why) => (
            Fault::Freeze,
            "`SIGSTOP`",
            format!(
                "\n**Skipped: the leader's machine vanishes.** That needs network namespaces, and \
                 so Linux, root and `ip` ({why}). `SIGSTOP` stands in for it: the leader is as \
                 silent, but its kernel still acknowledges packets."
            ),
        ),
    };
    let systems = run.installed(&[System::RaftKv, System::Etcd, System::EtcdWithOurTimeouts]);
    let timers = if systems.contains(&System::EtcdWithOurTimeouts) { TIMERS } else { "" };
    let mut rows = Vec::new();
    for (fault, name) in [(Fault::Kill, "`kill -9`"), (silent_fault, name)] {
        let mut gaps = vec![Vec::new(); systems.len()];
        for _ in 0..run.sizes.failures {
            for (system, gaps) in systems.iter().zip(&mut gaps) {
                gaps.push(measure_gap(run, *system, fault).await?);
            }
        }
        for (system, gaps) in systems.iter().zip(gaps) {
            let gaps_ms: Series = gaps.iter().map(|it| it.ms).collect();
            let unacknowledged: Series = gaps.iter().map(|it| it.unacknowledged_writes).collect();
            let names = [name, system.name()].map(str::to_owned);
            let unacknowledged = unacknowledged.quantile(0.5).unwrap_or_default().to_string();
            rows.push([names, [gaps_ms.to_string(), unacknowledged]].concat());
        }
    }
    Ok(format!(
        "{}\n\n{} for each row, with {WRITES_PER_SECOND} writes per second.{timers}{remark}",
        table(&["the leader's fault", "server", "gap, ms", "writes that failed or hung"], &rows),
        count(run.sizes.failures, "fault"),
    ))
}

#[derive(Clone)]
struct Gap {
    ms: f64,
    /// The writes that began in the gap, and had no acknowledgement shortly after it.
    unacknowledged_writes: f64,
}

async fn measure_gap(run: &Run, system: System, fault: Fault<'_>) -> Result<Gap> {
    let hosts = if let Fault::Vanish(hosts) = fault { Some(hosts) } else { None };
    let mut cluster = Cluster::prepare(run, system, hosts)?;
    let _on_client_host = hosts.map(|hosts| hosts.enter(NODE_COUNT)).transpose()?;
    cluster.start_nodes(&[]).await?;
    let mut channels = Vec::new();
    for node in &cluster.nodes {
        let channel = node.channel().await?;
        cluster.wait_for("a write", async || Ok(load::put(&channel, load::key(0)).await?)).await?;
        channels.push(channel);
    }
    sleep(run.sizes.span / 2).await;
    let leader = cluster.leader().await?;
    channels.remove(leader);

    match fault {
        Fault::Kill => cluster.nodes[leader].send_kill()?,
        Fault::Vanish(hosts) => hosts.disconnect(leader),
        Fault::Freeze => cluster.nodes[leader].freeze()?,
    }
    let failed_at = Instant::now();
    let (mut schedule, mut writes) = (load::schedule(WRITES_PER_SECOND), FuturesUnordered::new());
    let mut begun_count = 0;
    let gap = loop {
        tokio::select! {
            Some(result) = writes.next() => if let Ok(()) = result {
                break failed_at.elapsed();
            },
            Some(_) = schedule.recv() => {
                writes.push(load::put(&channels[begun_count % channels.len()], load::key(0)));
                begun_count += 1;
            }
        }
        if WAIT_MAX < failed_at.elapsed() {
            return Err(format!("{}: no write succeeds after the fault", system.name()).into());
        }
    };
    let late_answers = writes.take_until(sleep(run.sizes.span / 5)).collect::<Vec<_>>().await;
    let acknowledged_count = 1 + late_answers.iter().flatten().count();
    drop(cluster);
    if let Some(hosts) = hosts {
        hosts.reconnect(leader);
    }
    let unacknowledged_writes = (begun_count - acknowledged_count) as f64;
    Ok(Gap { ms: 1e3 * gap.as_secs_f64(), unacknowledged_writes })
}

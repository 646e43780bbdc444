//! The time from sending a put until all watchers of its key have the event.

use std::time::Instant;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_client::grpc::{Channel, StreamingCall};
use kv_proto::watch_request::RequestUnion;
use kv_proto::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::time::timeout;

use crate::cluster::{Cluster, System, WAIT_MAX};
use crate::load::{self, CONNECTIONS_MAX};
use crate::report::{Failures, Series, count, table};
use crate::{Result, Run};

const PUTS_PER_ROUND: usize = 21;

pub async fn measure(run: &Run) -> Result<String> {
    let systems = run.installed(&[System::RaftKv, System::Etcd]);
    let mut failures = Failures::default();
    let mut rounds = vec![Vec::new(); systems.len()];
    for _ in 0..run.sizes.rounds {
        for (system, rounds) in systems.iter().zip(&mut rounds) {
            let round = timeout(WAIT_MAX, measure_round(run, *system, &mut failures)).await;
            rounds.push(round.map_err(|_| format!("{}: an event is missing", system.name()))??);
        }
    }
    let row = |(system, rounds): (&System, &Vec<[f64; 3]>)| {
        let cells = (0..3).map(|at| Series::from_iter(rounds.iter().map(|it| it[at])).to_string());
        [system.name().to_owned()].into_iter().chain(cells).collect()
    };
    let rows: Vec<Vec<String>> = systems.iter().zip(&rounds).map(row).collect();
    let many = format!("{}, ms", count(run.sizes.watchers, "watcher"));
    Ok(format!(
        "{}\n\n{}, each the median of {PUTS_PER_ROUND} puts. {failures}",
        table(&["server", "1 watcher, ms", &many, "KB per watcher"], &rows),
        count(run.sizes.rounds, "round"),
    ))
}

/// Returns the milliseconds for one watcher and for many, and the kilobytes for each of the many.
async fn measure_round(run: &Run, system: System, failures: &mut Failures) -> Result<[f64; 3]> {
    let cluster = Cluster::start(run, system).await?;
    let leader = &cluster.nodes[cluster.leader().await?];
    let (writer, channels) = (leader.channel().await?, leader.channels(CONNECTIONS_MAX).await?);
    let mut median_delay_ms = async |key: Bytes, watches: &mut [StreamingCall]| -> Result<f64> {
        let mut delays_ms = Vec::new();
        for _ in 0..PUTS_PER_ROUND {
            let sent_at = Instant::now();
            let put = async { Ok(load::put(&writer, key.clone()).await?) };
            let events = async {
                try_join_all(watches.iter_mut().map(next_event)).await?;
                Result::Ok(1e3 * sent_at.elapsed().as_secs_f64())
            };
            match tokio::try_join!(put, events) {
                Ok(((), delay_ms)) => delays_ms.push(delay_ms),
                Err(error) => {
                    // The put may still take effect, and its event would pass for the next one.
                    failures.add(system.name(), &error.to_string(), 1);
                    break;
                }
            }
        }
        Ok(Series::from_iter(delays_ms).quantile(0.5).unwrap_or(f64::NAN))
    };
    let mut one_watch = [watch(&channels[0], load::key(0)).await?];
    let one_ms = median_delay_ms(load::key(0), &mut one_watch).await?;

    let bytes_before = leader.resident_bytes().unwrap_or(f64::NAN);
    let channel_of_each = channels.iter().cycle().take(run.sizes.watchers);
    let mut watches = try_join_all(channel_of_each.map(|it| watch(it, load::key(1)))).await?;
    let bytes = leader.resident_bytes().unwrap_or(f64::NAN) - bytes_before;
    let many_ms = median_delay_ms(load::key(1), &mut watches).await?;
    Ok([one_ms, many_ms, bytes / 1e3 / run.sizes.watchers as f64])
}

async fn watch(channel: &Channel, key: Bytes) -> Result<StreamingCall> {
    let create = WatchCreateRequest { key, ..Default::default() };
    let mut watch = channel.open("Watch/Watch").await?;
    watch.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    match watch.receive::<WatchResponse>().await? {
        Some(response) if response.created && !response.canceled => Ok(watch),
        response => Err(format!("a watch was not created: {response:?}").into()),
    }
}

async fn next_event(watch: &mut StreamingCall) -> Result {
    loop {
        let response: WatchResponse = watch.receive().await?.ok_or("a watch has ended")?;
        if !response.events.is_empty() {
            return Ok(());
        }
    }
}

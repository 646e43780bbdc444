//! Benchmarks servers through etcd's gRPC API, alternating between the servers. Measures the
//! throughput of puts and of linearizable gets with 64 clients, and the time from sending a put to
//! receiving its watch event. Prints the medians of eleven rounds.
//!
//! `cargo run --release --example etcd_bench -- localhost:2379 localhost:8001`
//!
//! The environment variable `CONNECTIONS` sets how many connections the clients share. The default
//! is one, as in a program that uses an etcd client library.

#![allow(clippy::print_stdout, reason = "it prints what it measures")]

use std::env;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_client::grpc::Channel;
use kv_client::{Client, ServerUrl, Settings};
use kv_proto::status::Status;
use kv_proto::watch_request::RequestUnion;
use kv_proto::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tokio::task::JoinSet;

const CLIENTS: usize = 64;
const KEYS_PER_CLIENT: usize = 100;
const ROUNDS: usize = 11;
const MEASUREMENT_DURATION: Duration = Duration::from_secs(1);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Disable tracing. Otherwise the HTTP/2 crate `h2` spends a tenth of its time on traces that
    // nobody reads.
    tracing::dispatcher::set_global_default(tracing::Dispatch::none())?;
    let servers: Vec<ServerUrl> =
        env::args().skip(1).map(|it| it.parse()).collect::<Result<_, _>>()?;
    let connection_count: usize = env::var("CONNECTIONS").map_or(Ok(1), |it| it.parse())?;
    let mut results = vec![[Vec::new(), Vec::new(), Vec::new()]; servers.len()];
    for _ in 0..ROUNDS {
        for (server, [put_rates, get_rates, event_latencies_ms]) in servers.iter().zip(&mut results)
        {
            let (client, mut channels) =
                (Client::new(Settings::new(vec![server.clone()])), Vec::new());
            for _ in 0..connection_count.max(1) {
                channels.push(client.channel(server).await?);
            }
            put_rates.push(calls_per_second(&channels, true).await?);
            get_rates.push(calls_per_second(&channels, false).await?);
            event_latencies_ms.push(median_event_latency_ms(&channels[0]).await?);
        }
    }
    for (server, result) in servers.iter().zip(results) {
        let [put_rate, get_rate, latency_ms] = result.map(median);
        println!(
            "{server}: {put_rate:.0} puts/s, {get_rate:.0} gets/s, an event after {latency_ms:.2} ms"
        );
    }
    Ok(())
}

/// Measures the throughput of puts if `measure_puts` is true, and of gets otherwise.
async fn calls_per_second(channels: &[Channel], measure_puts: bool) -> Result<f64, Status> {
    let (start, mut clients) = (Instant::now(), JoinSet::new());
    for (client, channel) in (0..CLIENTS).zip(channels.iter().cloned().cycle()) {
        clients.spawn(async move {
            let mut calls = 0;
            while start.elapsed() < MEASUREMENT_DURATION {
                let key = format!("bench/{client:04}/{:05}", calls % KEYS_PER_CLIENT).into();
                if measure_puts {
                    put(&channel, key).await?;
                } else {
                    let get = RangeRequest { key, ..Default::default() };
                    channel.call::<RangeResponse>("KV/Range", &get).await?;
                }
                calls += 1;
            }
            Ok(calls)
        });
    }
    let calls = clients.join_all().await.into_iter().sum::<Result<usize, Status>>()?;
    Ok(calls as f64 / start.elapsed().as_secs_f64())
}

async fn median_event_latency_ms(channel: &Channel) -> Result<f64, Status> {
    let key = Bytes::from("bench/watched");
    let create = WatchCreateRequest { key: key.clone(), ..Default::default() };
    let mut watch = channel.open("Watch/Watch").await?;
    watch.send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    // The first response only confirms that the watch was created.
    watch.receive::<WatchResponse>().await?;
    let mut latencies_ms = Vec::new();
    for _ in 0..200 {
        let start = Instant::now();
        let wait_for_event =
            async { watch.receive::<WatchResponse>().await.map(|_| start.elapsed()) };
        let (latency, _) = tokio::try_join!(wait_for_event, put(channel, key.clone()))?;
        latencies_ms.push(latency.as_secs_f64() * 1000.0);
    }
    Ok(median(latencies_ms))
}

async fn put(channel: &Channel, key: Bytes) -> Result<PutResponse, Status> {
    let value = Bytes::from_static(&[7; 256]);
    channel.call("KV/Put", &PutRequest { key, value, ..Default::default() }).await
}

fn median(mut numbers: Vec<f64>) -> f64 {
    numbers.sort_by(f64::total_cmp);
    numbers[numbers.len() / 2]
}

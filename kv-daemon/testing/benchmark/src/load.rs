//! The requests that the parts send: single calls, many keys at once, and writes at a steady rate.

use std::cell::RefCell;
use std::pin::pin;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt, stream};
use kv_client::grpc::Channel;
use kv_client::{Client, Precondition};
use kv_proto::encoding::Message;
use kv_proto::request_op::Request;
use kv_proto::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::Result;
use crate::cluster::Cluster;
use crate::options::Sizes;
use crate::report::{Failures, Series, count};

pub const VALUE_BYTES: usize = 256;
static VALUE: Bytes = Bytes::from_static(&[b'x'; VALUE_BYTES]);

/// Longer than the timeouts of the servers, so that their own errors are reported.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The clients of a measurement share at most this many gRPC connections.
pub const CONNECTIONS_MAX: usize = 8;

/// etcd accepts at most 128 operations in a transaction.
pub const PUTS_PER_TRANSACTION: usize = 125;

/// Written after all other keys, so a node that has it has them all.
const LAST_KEY: Bytes = Bytes::from_static(b"loaded");

/// The same keys as those of `kv bench`.
pub fn key(number: u64) -> Bytes {
    format!("bench/{number:010}").into()
}

/// The key for request `number` of a sequence that jumps about in `key_count` keys.
pub fn scattered_key(number: u64, key_count: u64) -> Bytes {
    key((number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16) % key_count)
}

/// The value with this number. Servers store equal chunks only once, so each block of each value is
/// unique.
pub fn distinct_value(number: u64, size: usize) -> Bytes {
    let mut value = vec![b'x'; size];
    for (index, block) in value.chunks_mut(4096).enumerate() {
        let stamp = (u128::from(number) | (index as u128) << 64).to_le_bytes();
        let length = block.len().min(stamp.len());
        block[..length].copy_from_slice(&stamp[..length]);
    }
    value.into()
}

pub async fn call<R: Message>(
    channel: &Channel,
    method: &str,
    request: &impl Message,
) -> std::result::Result<R, String> {
    let answer = timeout(REQUEST_TIMEOUT, channel.call(method, request)).await;
    answer.map_err(|_| "no answer in time")?.map_err(|status| status.message.into_owned())
}

pub async fn put(channel: &Channel, key: Bytes) -> std::result::Result<(), String> {
    call::<PutResponse>(channel, "KV/Put", &put_request(key)).await.map(drop)
}

/// A linearizable read of a key that must exist.
pub async fn get(channel: &Channel, key: Bytes) -> std::result::Result<(), String> {
    read(channel, RangeRequest { key, ..Default::default() }).await
}

async fn read(channel: &Channel, request: RangeRequest) -> std::result::Result<(), String> {
    match &call::<RangeResponse>(channel, "KV/Range", &request).await?.kvs[..] {
        [found] if found.value == VALUE => Ok(()),
        _ => Err("the value is missing or wrong".to_owned()),
    }
}

fn put_request(key: Bytes) -> PutRequest {
    PutRequest { key, value: VALUE.clone(), ..Default::default() }
}

pub async fn write_keys(
    cluster: &Cluster,
    keys: impl Iterator<Item = Bytes>,
    failures: &mut Failures,
) -> Result {
    write_all(cluster, keys.map(put_request), failures).await
}

/// Sends `puts` in transactions, one at a time on each connection. A transaction that fails is
/// counted and repeated.
pub async fn write_all(
    cluster: &Cluster,
    puts: impl Iterator<Item = PutRequest>,
    failures: &mut Failures,
) -> Result {
    let channels = cluster.nodes[cluster.leader().await?].channels(CONNECTIONS_MAX).await?;
    let (puts, failures) = (RefCell::new(puts), RefCell::new(failures));
    let write_through = async |channel: &Channel| -> Result {
        loop {
            let put = |put| RequestOp { request: Some(Request::RequestPut(put)) };
            let success: Vec<RequestOp> =
                puts.borrow_mut().by_ref().take(PUTS_PER_TRANSACTION).map(put).collect();
            if success.is_empty() {
                return Ok(());
            }
            let request = TxnRequest { success, ..Default::default() };
            let send = async || {
                let answer = call::<TxnResponse>(channel, "KV/Txn", &request).await;
                let count = |why: &String| failures.borrow_mut().add(cluster.system.name(), why, 1);
                Ok(answer.inspect_err(count)?)
            };
            cluster.wait_for("a transaction", send).await?;
        }
    };
    try_join_all(channels.iter().map(write_through)).await.map(drop)
}

/// Writes the first `key_count` keys, and waits until every node serves them.
pub async fn fill(cluster: &Cluster, key_count: u64, failures: &mut Failures) -> Result {
    write_keys(cluster, (0..key_count).map(key), failures).await?;
    write_keys(cluster, [LAST_KEY].into_iter(), failures).await?;
    try_join_all((0..cluster.nodes.len()).map(|i| wait_until_served(cluster, i))).await.map(drop)
}

/// Waits until node `i` has the keys of [`fill`] in its own state, and answers a linearizable read.
pub async fn wait_until_served(cluster: &Cluster, i: usize) -> Result {
    let read_last_key = async || {
        let channel = cluster.nodes[i].channel().await?;
        let own_state = RangeRequest { key: LAST_KEY, serializable: true, ..Default::default() };
        read(&channel, own_state).await?;
        Ok(get(&channel, LAST_KEY).await?)
    };
    cluster.wait_for("a node to serve all keys", read_last_key).await
}

/// The latency in milliseconds or the error of each request of a closed loop.
pub struct Answers {
    results: Vec<std::result::Result<f64, String>>,
    seconds: f64,
}

/// One closed loop. Only successful requests count; a value that is unknown is NaN.
pub struct Speed {
    pub requests: f64,
    pub per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
}

/// Each client sends its next request when the last one is answered, for `span`.
pub async fn closed_loop<C: Copy>(
    clients: impl Iterator<Item = C>,
    span: Duration,
    request: impl AsyncFn(C) -> std::result::Result<(), String>,
) -> Answers {
    let started_at = Instant::now();
    let run_client = async |client| {
        let mut results = Vec::new();
        loop {
            let sent_at = Instant::now();
            results.push(request(client).await.map(|()| 1e3 * sent_at.elapsed().as_secs_f64()));
            if results.last().is_some_and(|it| it.is_err()) {
                // A closed connection fails at once, and would keep the other clients waiting.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            if span <= started_at.elapsed() {
                return results;
            }
        }
    };
    let results = FuturesUnordered::from_iter(clients.map(run_client)).concat().await;
    Answers { results, seconds: started_at.elapsed().as_secs_f64() }
}

impl Answers {
    /// Adds the errors to `failures`.
    pub fn counted(self, who: &str, failures: &mut Failures) -> Speed {
        let results = self.results.into_iter();
        let latencies_ms = Vec::from_iter(
            results.filter_map(|it| it.map_err(|why| failures.add(who, &why, 1)).ok()),
        );
        let (requests, latencies_ms) = (latencies_ms.len() as f64, Series::from_iter(latencies_ms));
        let [p50_ms, p99_ms] = [0.5, 0.99].map(|it| latencies_ms.quantile(it).unwrap_or(f64::NAN));
        Speed { requests, per_second: requests / self.seconds, p50_ms, p99_ms }
    }
}

/// Yields the times of a fixed schedule as they arrive, until the receiver is dropped. It has its
/// own thread, because tokio's timers are up to a millisecond late.
pub fn schedule(per_second: u32) -> mpsc::Receiver<Instant> {
    let (sender, receiver) = mpsc::channel(1024);
    let start = Instant::now();
    thread::spawn(move || {
        for number in 0.. {
            let due = start + Duration::from_secs(number) / per_second;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if sender.blocking_send(due).is_err() {
                return;
            }
        }
    });
    receiver
}

/// A request of [`puts_and_gets`] that has succeeded.
pub struct Answered {
    pub node: usize,
    pub is_put: bool,
    pub due: Instant,
    /// From `due` until the answer.
    pub ms: f64,
}

/// An open loop that puts and gets the hot keys in turn, for `span`. Each node has one of `channels`.
pub async fn puts_and_gets(
    channels: &[Channel],
    sizes: &Sizes,
    span: Duration,
) -> Vec<std::result::Result<Answered, String>> {
    let request = async |(number, due): (usize, Instant)| {
        let (node, is_put) = (number % channels.len(), number % 2 == 0);
        let key = scattered_key(number as u64, sizes.hot_keys);
        let result = match is_put {
            true => put(&channels[node], key).await,
            false => get(&channels[node], key).await,
        };
        result.map(|()| Answered { node, is_put, due, ms: 1e3 * due.elapsed().as_secs_f64() })
    };
    let request_count = (span * sizes.steady_writes_per_s).as_secs() as usize;
    let mut schedule = schedule(sizes.steady_writes_per_s);
    let times = stream::poll_fn(|cx| schedule.poll_recv(cx)).take(request_count);
    times.enumerate().map(request).buffer_unordered(request_count).collect().await
}

/// One write of an open loop.
pub struct Sample {
    pub key: Bytes,
    pub due: Instant,
    /// From `due` until the answer.
    pub latency: Duration,
    pub error: Option<String>,
}

/// An open loop that overwrites the first `key_count` keys through our HTTP API.
pub struct SteadyWrites {
    pub client: Client,
    pub key_count: u64,
    pub per_second: u32,
}

impl SteadyWrites {
    /// Opens the client's connections.
    pub async fn warm_up(&self, span: Duration) -> Result {
        self.during(tokio::time::sleep(span).map(Ok)).await.map(drop)
    }

    /// Writes until `work` is done, and then waits for the writes that have begun.
    pub async fn during<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<(T, Vec<Sample>)> {
        let (mut work, mut schedule) = (pin!(work), schedule(self.per_second));
        let (mut writes, mut samples) = (FuturesUnordered::new(), Vec::new());
        let value = loop {
            tokio::select! {
                value = &mut work => break value?,
                Some(sample) = writes.next() => samples.push(sample),
                Some(due) = schedule.recv() => {
                    writes.push(self.write((samples.len() + writes.len()) as u64, due));
                }
            }
        };
        samples.extend(writes.collect::<Vec<_>>().await);
        Ok((value, samples))
    }

    async fn write(&self, number: u64, due: Instant) -> Sample {
        let key = scattered_key(number, self.key_count);
        let error = match self.client.put(&key, VALUE.clone(), Precondition::Always).await {
            Ok(put) => put.created.then(|| "the key was lost".to_owned()),
            // Only the kind of error is kept, so that failures can be counted by kind.
            Err(error) => format!("{error:?}").split(['(', ' ']).next().map(str::to_owned),
        };
        Sample { key, due, latency: due.elapsed(), error }
    }

    pub fn description(&self) -> String {
        format!("{} per second", count(self.per_second, "write"))
    }
}

/// The latencies in milliseconds, also of the writes that failed.
pub fn latencies_ms<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> Series {
    samples.into_iter().map(|it| 1e3 * it.latency.as_secs_f64()).collect()
}

pub const LATENCY_COLUMNS: [&str; 3] = ["p50, ms", "p99, ms", "longest, ms"];

/// The cells for [`LATENCY_COLUMNS`].
pub fn latency_cells<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> [String; 3] {
    let latencies = latencies_ms(samples);
    [0.5, 0.99, 1.0].map(|share| latencies.quantile_cell(share))
}

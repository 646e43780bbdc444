//! The life of a store that is much larger than its nodes' memory. A wrong value fails the part.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use kv_client::{Client, HttpRequest, Precondition, ReadLevel, Settings};
use kv_proto::{CompactionRequest, CompactionResponse};
use tokio::time::sleep;

use crate::cluster::{Cluster, NODE_COUNT, Node, System, WAIT_MAX};
use crate::options::STORED_VALUES_FULL;
use crate::report::{Failures, cell, count, number, table};
use crate::{Result, Run, load, note};

pub const VALUE_BYTES: usize = 100_000;
const CLIENTS: usize = 16;
const FETCHED_BYTES: &str = "kv_values_fetched_bytes_total";

/// This many values are more than the log that a leader keeps after a snapshot.
const RETAINED_VALUES_MAX: usize = 200;

struct Store {
    cluster: Cluster,
    client: Client,
    /// For each key, the number of its value; `None` if it has none.
    expected: Vec<Cell<Option<u64>>>,
    write_count: Cell<u64>,
    span: Duration,
    rows: Vec<Vec<String>>,
    failures: RefCell<Failures>,
}

pub async fn measure(run: &Run) -> Result<String> {
    let key_count = run.sizes.stored_values;
    let disk_quota =
        format!("--disk-quota={}MiB", (8192 * key_count / STORED_VALUES_FULL).max(256));
    let mut cluster = Cluster::prepare(run, System::RaftKv, None)?;
    cluster.wait_max = WAIT_MAX * key_count.div_ceil(STORED_VALUES_FULL / 2) as u32;
    cluster.start_nodes(&["--quota=256MiB", &disk_quota]).await?;
    let client = cluster.client(cluster.leader().await?);
    let mut store = Store {
        client,
        cluster,
        expected: vec![Cell::new(None); key_count],
        write_count: Cell::new(0),
        span: run.sizes.span,
        rows: Vec::new(),
        failures: RefCell::default(),
    };
    store.fill().await?;
    store.restart().await?;
    store.read_back().await?;
    store.miss_writes().await?;
    store.wipe_follower().await?;
    store.shrink().await?;
    store.read_back().await?;
    Ok(format!(
        "{}\n\n{} of {} KB, with `--quota=256MiB {disk_quota}`. {}",
        table(&["step", "takes, s", "peak memory, MiB", "disk, MB", "result"], &store.rows),
        count(key_count, "value"),
        VALUE_BYTES / 1000,
        store.failures.borrow(),
    ))
}

impl Store {
    async fn fill(&mut self) -> Result {
        let started_at = Instant::now();
        for_each(0..self.expected.len(), |key| self.put(key)).await?;
        self.wait_until_caught_up().await?;
        let rate = megabytes(self.live_bytes() / started_at.elapsed().as_secs_f64());
        self.add_row("write all values", started_at.elapsed(), format!("{rate}/s"));
        Ok(())
    }

    async fn restart(&mut self) -> Result {
        self.cluster.nodes.iter().try_for_each(Node::send_kill)?;
        self.cluster.nodes.iter_mut().for_each(Node::kill);
        let started_at = Instant::now();
        self.cluster.start_nodes(&[]).await?;
        self.wait_until_caught_up().await?;
        let result = format!("a node reads {}", megabytes(self.highest(Node::read_bytes)));
        self.add_row("restart all nodes after `kill -9`", started_at.elapsed(), result);
        Ok(())
    }

    async fn read_back(&mut self) -> Result {
        self.wait_until_caught_up().await?;
        let started_at = Instant::now();
        for node in &self.cluster.nodes {
            self.compare(node).await?;
        }
        let rate = NODE_COUNT as f64 * self.live_bytes() / started_at.elapsed().as_secs_f64();
        let result = format!("all are equal; {}/s", megabytes(rate));
        self.add_row("read all values from each node", started_at.elapsed(), result);
        Ok(())
    }

    async fn miss_writes(&mut self) -> Result {
        self.cluster.finish_snapshots().await?;
        let leader = self.cluster.leader().await?;
        let follower = (leader + 1) % NODE_COUNT;
        self.cluster.nodes[follower].kill();
        // The old client may have connections to that node.
        self.client = self.cluster.client(leader);
        let keys = (0..self.expected.len()).step_by(100);
        for_each(keys.clone(), |key| self.put(key)).await?;
        // Repeating a value lengthens the log, but adds nothing to fetch.
        for_each(keys.len()..RETAINED_VALUES_MAX, |_| self.write(0)).await?;
        // The leader keeps its log for a follower that has answered lately.
        sleep(3 * self.span).await;
        self.write(0).await?;
        self.cluster.finish_snapshots().await?;

        let started_at = Instant::now();
        self.cluster.nodes[follower].start()?;
        self.wait_until_caught_up().await?;
        let fetched = megabytes(self.cluster.nodes[follower].metric(FETCHED_BYTES).await?);
        let missed = megabytes((keys.len() * VALUE_BYTES) as f64);
        let result = format!("it has missed {missed}, and fetches {fetched}");
        self.add_row("a follower returns after 1 % has changed", started_at.elapsed(), result);
        Ok(())
    }

    async fn wipe_follower(&mut self) -> Result {
        let leader = self.cluster.leader().await?;
        let [wiped, successor] = [1, 2].map(|offset| (leader + offset) % NODE_COUNT);
        self.cluster.wipe(wiped)?;
        self.client = self.cluster.client(leader);
        let (started_at, writes_before) = (Instant::now(), self.write_count.get());
        self.cluster.nodes[wiped].start()?;
        let (cluster, is_done) = (&self.cluster, Cell::new(false));
        let (wiped, successor) = (&cluster.nodes[wiped], &cluster.nodes[successor]);
        let wait_until_ready_or_fetched = async |bytes: f64| {
            let ask = async || {
                sleep(self.span / 10).await;
                let request = HttpRequest::get("/readyz");
                let status = wiped.client().request_to_server(&wiped.url, request).await?.status;
                let is_there = status.is_success() || bytes <= wiped.metric(FETCHED_BYTES).await?;
                Ok(is_there.then_some(()).ok_or("it is not ready")?)
            };
            cluster.wait_for("the wiped node", ask).await
        };
        let catch_up = async {
            wait_until_ready_or_fetched(self.live_bytes() / 3.0).await?;
            let client = successor.client();
            let transfer = async || Ok(client.transfer_leadership(Some(&successor.name)).await?);
            cluster.wait_for("another leader", transfer).await?;
            let fetched_at_change = wiped.metric(FETCHED_BYTES).await?;
            wait_until_ready_or_fetched(f64::INFINITY).await?;
            self.wait_until_caught_up().await?;
            is_done.set(true);
            Result::Ok(fetched_at_change)
        };
        let overwrite = async {
            for key in (0..self.expected.len()).cycle().take_while(|_| !is_done.get()) {
                tokio::join!(self.put(key), sleep(Duration::from_millis(20))).0?;
            }
            Ok(())
        };
        let (fetched_at_change, ()) = tokio::try_join!(catch_up, overwrite)?;
        let time = started_at.elapsed();
        let result = format!(
            "it fetches {} beside {}; the leader changes after {}",
            megabytes(wiped.metric(FETCHED_BYTES).await?),
            count(self.write_count.get() - writes_before, "write"),
            megabytes(fetched_at_change),
        );
        self.wait_until_caught_up().await?;
        self.compare(wiped).await?;
        self.add_row("a wiped follower catches up", time, result);
        Ok(())
    }

    /// Leaves some live values in each file, so that only merging frees the disk.
    async fn shrink(&mut self) -> Result {
        let (started_at, keys) = (Instant::now(), 0..self.expected.len());
        for_each(keys.clone().step_by(6), |key| self.put(key)).await?;
        let delete = |key: usize| {
            self.expected[key].set(None);
            self.write(key)
        };
        for_each(keys.filter(|key| key % 3 != 0), delete).await?;
        let result = format!("{} are live", megabytes(self.live_bytes()));
        self.add_row("overwrite a sixth, delete two thirds", started_at.elapsed(), result);

        let started_at = Instant::now();
        let compact = async || {
            let revision = self.client.put(b"mark", "", Precondition::Always).await?.revision;
            let request = CompactionRequest { revision: revision as i64, ..Default::default() };
            let channel = self.cluster.nodes[0].channel().await?;
            Ok(load::call::<CompactionResponse>(&channel, "KV/Compact", &request).await?)
        };
        self.cluster.wait_for("a compaction", compact).await?;
        let (mut disk_bytes, mut changed_at) = (self.cluster.disk_bytes(), Instant::now());
        while changed_at.elapsed() < 15 * self.span && started_at.elapsed() < self.cluster.wait_max
        {
            sleep(self.span / 2).await;
            let bytes = self.cluster.disk_bytes();
            if VALUE_BYTES as u64 <= bytes.abs_diff(disk_bytes) {
                (disk_bytes, changed_at) = (bytes, Instant::now());
            }
        }
        let ratio = number(disk_bytes as f64 / self.live_bytes());
        let result = format!("{ratio} times the live data, with the log");
        self.add_row("compact the history, and rest", changed_at - started_at, result);
        Ok(())
    }

    /// Gives a key a value that no key has had before.
    async fn put(&self, key: usize) -> Result {
        self.expected[key].set(Some(self.write_count.replace(self.write_count.get() + 1)));
        self.write(key).await
    }

    /// Makes a key what it is expected to be. A write that fails is counted and repeated.
    async fn write(&self, key: usize) -> Result {
        let name = load::key(key as u64);
        let write = async || {
            let result = match self.expected_value(key) {
                Some(value) => self.client.put(&name, value, Precondition::Always).await.map(drop),
                None => self.client.delete(&name, Precondition::Always).await.map(drop),
            };
            Ok(result
                .inspect_err(|why| self.failures.borrow_mut().add("write", &why.to_string(), 1))?)
        };
        self.cluster.wait_for("a write", write).await
    }

    /// Reads every key from the node's own state.
    async fn compare(&self, node: &Node) -> Result {
        let settings = Settings { use_shard_map: false, ..node.client().settings().clone() };
        let client = &Client::new(settings);
        let compare_key = |key: usize| async move {
            let level = ReadLevel::Stale { max_stale: None };
            let found = client.get(&load::key(key as u64), level).await?.map(|it| it.value);
            match found == self.expected_value(key) {
                true => Ok(()),
                false => Err(format!("{} has a wrong value for key {key}", node.name).into()),
            }
        };
        for_each(0..self.expected.len(), compare_key).await
    }

    /// Waits until every node has applied a new write, and so all earlier ones.
    async fn wait_until_caught_up(&self) -> Result {
        let mark = async || Ok(self.client.put(b"mark", "", Precondition::Always).await?.revision);
        let revision = self.cluster.wait_for("a write", mark).await? as f64;
        let wait = async |node: &Node| {
            let ask = async || {
                let is_there = revision <= node.metric("kv_store_revision").await?;
                Ok(is_there.then_some(()).ok_or("it lags")?)
            };
            self.cluster.wait_for("a node to catch up", ask).await
        };
        try_join_all(self.cluster.nodes.iter().map(wait)).await.map(drop)
    }

    fn add_row(&mut self, step: &str, time: Duration, result: String) {
        let peak = cell(self.highest(Node::take_peak_bytes) / f64::from(1 << 20));
        let disk = number(self.cluster.disk_bytes() as f64 / 1e6);
        let row = vec![step.to_owned(), number(time.as_secs_f64()), peak, disk, result];
        note(format_args!("{}", row.join(" | ")));
        self.rows.push(row);
    }

    fn highest(&self, figure: fn(&Node) -> Option<f64>) -> f64 {
        self.cluster.nodes.iter().filter_map(figure).fold(f64::NAN, f64::max)
    }

    fn expected_value(&self, key: usize) -> Option<Bytes> {
        self.expected[key].get().map(|number| load::distinct_value(number, VALUE_BYTES))
    }

    fn live_bytes(&self) -> f64 {
        (self.expected.iter().filter_map(Cell::get).count() * VALUE_BYTES) as f64
    }
}

async fn for_each<F: Future<Output = Result>>(
    keys: impl Iterator<Item = usize>,
    request: impl FnMut(usize) -> F,
) -> Result {
    stream::iter(keys).map(Ok).try_for_each_concurrent(CLIENTS, request).await
}

fn megabytes(bytes: f64) -> String {
    format!("{} MB", cell(bytes / 1e6))
}

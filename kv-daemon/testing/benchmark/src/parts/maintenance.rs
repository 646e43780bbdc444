//! The latency of steady writes to a large store while its cluster has other things to do.

use std::time::{Duration, Instant};

use hyper::Method;
use kv_client::internal::pool::HttpRequest;
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::cluster::{Cluster, NODE_COUNT, Node, System};
use crate::load::{self, LATENCY_COLUMNS, SteadyWrites};
use crate::report::{Failures, count, number, table};
use crate::{Result, Run, machine};

/// The open files that idle connections leave for everything else.
const SPARE_FILES: usize = 900;

pub async fn measure(run: &Run) -> Result<String> {
    let mut failures = Failures::default();
    let mut cluster = Cluster::start(run, System::RaftKv).await?;
    load::fill(&cluster, run.sizes.keys, &mut failures).await?;
    cluster.finish_snapshots().await?;
    let leader = cluster.leader().await?;
    let writes = SteadyWrites {
        client: cluster.client(leader),
        key_count: run.sizes.keys,
        per_second: run.sizes.steady_writes_per_s,
    };
    let mut rows = Rows { writes, span_min: 3 * run.sizes.span, rows: Vec::new(), failures };
    rows.writes.warm_up(run.sizes.span).await?;
    rows.add("nothing else happens", async { Ok(None) }).await?;

    let mut idle_connections = Vec::new();
    let connections_max = machine::open_file_limit().saturating_sub(SPARE_FILES);
    for _ in 0..run.sizes.idle_connections.min(connections_max) {
        idle_connections.push(TcpStream::connect(cluster.nodes[leader].url.authority()).await?);
    }
    let name = format!("the leader has {}", count(idle_connections.len(), "idle connection"));
    rows.add(&name, async { Ok(None) }).await?;
    drop(idle_connections);
    sleep(run.sizes.span).await;

    let client = cluster.nodes[leader].client();
    let snapshot = cluster.wait_for("a snapshot", async || Ok(client.take_snapshot().await?));
    rows.add("the leader writes a snapshot", timed(snapshot)).await?;
    rows.add("a fourth node joins and becomes a voter", timed(join(run, &mut cluster))).await?;

    let leader = cluster.leader().await?;
    let follower = &cluster.nodes[(leader + 1) % NODE_COUNT];
    // Unlike `Client::remove_member`, this can be repeated after an unknown outcome.
    let request =
        HttpRequest::new(Method::DELETE, format!("/cluster/nodes/{}", cluster.nodes[leader].name));
    let remove = async || expect_success(follower, request.clone()).await;
    rows.add("the leader is removed", timed(cluster.wait_for("a removal", remove))).await?;

    Ok(format!(
        "{}\n\nOne run with {} and {}. {}",
        table(&[&["writes while", "that takes, s"], &LATENCY_COLUMNS[..]].concat(), &rows.rows),
        count(run.sizes.keys, "key"),
        rows.writes.description(),
        rows.failures,
    ))
}

struct Rows {
    writes: SteadyWrites,
    span_min: Duration,
    rows: Vec<Vec<String>>,
    failures: Failures,
}

impl Rows {
    /// Measures the writes until `work` is done, but at least for `span_min`. `work` returns how
    /// long it took, if that is of interest.
    async fn add(&mut self, name: &str, work: impl Future<Output = Result<Option<f64>>>) -> Result {
        let work = async { tokio::join!(work, sleep(self.span_min)).0 };
        let (seconds, samples) = self.writes.during(work).await?;
        for why in samples.iter().filter_map(|it| it.error.as_ref()) {
            self.failures.add(name, why, 1);
        }
        let first_cells = [name.to_owned(), seconds.map(number).unwrap_or_default()];
        self.rows.push([&first_cells[..], &load::latency_cells(&samples)].concat());
        Ok(())
    }
}

async fn timed<T>(work: impl Future<Output = Result<T>>) -> Result<Option<f64>> {
    let started_at = Instant::now();
    work.await?;
    Ok(Some(started_at.elapsed().as_secs_f64()))
}

async fn join(run: &Run, cluster: &mut Cluster) -> Result {
    let new_node = cluster.join(run)?;
    // A new node is ready once it is a voter.
    let is_ready =
        async || expect_success(&cluster.nodes[new_node], HttpRequest::get("/readyz")).await;
    cluster.wait_for("the new node to become a voter", is_ready).await?;
    load::wait_until_served(cluster, new_node).await
}

/// 202 is no success here: it means that the work goes on.
async fn expect_success(node: &Node, request: HttpRequest) -> Result {
    let response = node.client().request_to_server(&node.url, request).await?;
    match response.status.as_u16() {
        200 | 204 => Ok(()),
        status => Err(format!("{status} {}", String::from_utf8_lossy(&response.body)).into()),
    }
}

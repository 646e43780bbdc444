//! The latency at the two healthy nodes while the leader is slow, but not dead.

use std::future::pending;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tokio::time::sleep;

use crate::cluster::{Cluster, Node, System};
use crate::report::{Failures, Series, count, table};
use crate::{Result, Run, load, sockets};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Nothing,
    SlowLinks,
    Throttled,
}

const ROWS: [(&str, Fault); 3] = [
    ("no fault", Fault::Nothing),
    ("links that take 50 ms longer each way", Fault::SlowLinks),
    ("the processor for 50 of every 200 ms", Fault::Throttled),
];

impl Fault {
    /// Returns only with an error.
    async fn inflict<T>(self, cluster: &Cluster, i: usize) -> Result<T> {
        match self {
            Fault::Nothing => {}
            Fault::SlowLinks => cluster.slow_down_links(i, Duration::from_millis(50))?,
            Fault::Throttled => loop {
                cluster.nodes[i].freeze()?;
                sleep(Duration::from_millis(150)).await;
                cluster.nodes[i].thaw()?;
                sleep(Duration::from_millis(50)).await;
            },
        }
        pending().await
    }
}

pub async fn measure(run: &Run) -> Result<String> {
    let (mut rows, mut failures, mut remark) = (Vec::new(), Failures::default(), "");
    for (name, fault) in ROWS {
        if fault == Fault::SlowLinks && !sockets::can_tell_owners() {
            remark = "\n**Skipped: slow links.** They need Linux with `sock_diag`.";
            continue;
        }
        for system in run.installed(run.sizes.slowed_systems) {
            let mut row = vec![name.to_owned(), system.name().to_owned()];
            row.extend(measure_row(run, system, fault, &mut failures).await?);
            rows.push(row);
        }
    }
    let header = ["the leader has", "server", "p50, ms", "p99, ms", "failed requests", "the lead"];
    Ok(format!(
        "{}\n\nEach row is measured for {:?}, after {:?} of the fault, with {} per second.\n\
         {failures}{remark}",
        table(&header, &rows),
        span(run),
        run.sizes.settle_time,
        count(run.sizes.steady_writes_per_s, "request"),
    ))
}

fn span(run: &Run) -> Duration {
    run.sizes.settle_time * 2 / 5
}

async fn measure_row(
    run: &Run,
    system: System,
    fault: Fault,
    failures: &mut Failures,
) -> Result<[String; 4]> {
    // All rows have relays, so that they differ only in the fault.
    let cluster = Cluster::start_with_relays(run, system).await?;
    load::fill(&cluster, run.sizes.hot_keys, failures).await?;
    let channels = try_join_all(cluster.nodes.iter().map(Node::channel)).await?;
    let slow = cluster.leader().await?;

    let settled_at = Instant::now() + run.sizes.settle_time;
    let results = tokio::select! {
        biased;
        error = fault.inflict(&cluster, slow) => error?,
        results = load::puts_and_gets(&channels, &run.sizes, run.sizes.settle_time + span(run)) => results,
    };
    cluster.nodes[slow].thaw()?;
    let leader = cluster.leader().await?;

    let errors = Vec::from_iter(results.iter().filter_map(|it| it.as_ref().err()));
    errors.iter().for_each(|why| failures.add(system.name(), why, 1));
    let puts = results.iter().flatten().filter(|it| it.is_put && it.node != slow);
    let latencies: Series = puts.filter(|it| settled_at <= it.due).map(|it| it.ms).collect();
    let [p50, p99] = [0.5, 0.99].map(|share| latencies.quantile_cell(share));
    let lead = if leader == slow { "stayed" } else { "moved" };
    Ok([p50, p99, errors.len().to_string(), lead.to_owned()])
}

//! A large store: how fast it is loaded, how much memory it takes, and how soon a node that was
//! killed serves it again.

use std::time::Instant;

use tokio::time::sleep;

use crate::cluster::{Cluster, NODE_COUNT, Node, System};
use crate::load::{self, PUTS_PER_TRANSACTION};
use crate::report::{Failures, Series, count, number, table};
use crate::{Result, Run};

pub async fn measure(run: &Run) -> Result<String> {
    let (mut rows, mut failures) = (Vec::new(), Failures::default());
    for system in run.installed(&[System::RaftKv, System::Etcd]) {
        rows.push(measure_system(run, system, &mut failures).await?);
    }
    let header = [
        "server",
        "keys loaded per second",
        "memory of an empty node, MB",
        "bytes per key",
        "bytes per key after a restart",
        "restart, s",
    ];
    Ok(format!(
        "{}\n\n{}, loaded once in transactions of {PUTS_PER_TRANSACTION}; {}. {failures}",
        table(&header, &rows),
        count(run.sizes.keys, "key"),
        count(run.sizes.restarts, "restart"),
    ))
}

async fn measure_system(run: &Run, system: System, failures: &mut Failures) -> Result<Vec<String>> {
    let mut cluster = Cluster::start(run, system).await?;
    let resident_bytes = |node: &Node| node.resident_bytes().unwrap_or(f64::NAN);
    let empty_bytes: Vec<f64> = cluster.nodes.iter().map(resident_bytes).collect();
    let bytes_per_key = |cluster: &Cluster, i: usize| {
        (resident_bytes(&cluster.nodes[i]) - empty_bytes[i]) / run.sizes.keys as f64
    };

    let started_at = Instant::now();
    load::fill(&cluster, run.sizes.keys, failures).await?;
    let keys_per_second = run.sizes.keys as f64 / started_at.elapsed().as_secs_f64();
    sleep(5 * run.sizes.span).await;
    let loaded_bytes: Series = (0..NODE_COUNT).map(|i| bytes_per_key(&cluster, i)).collect();

    let (mut restart_seconds, mut restarted_bytes) = (Vec::new(), Vec::new());
    for restart in 0..run.sizes.restarts {
        let follower = (cluster.leader().await? + 1 + restart % 2) % NODE_COUNT;
        cluster.nodes[follower].kill();
        let started_at = Instant::now();
        cluster.nodes[follower].start()?;
        load::wait_until_served(&cluster, follower).await?;
        restart_seconds.push(started_at.elapsed().as_secs_f64());
        sleep(run.sizes.span).await;
        restarted_bytes.push(bytes_per_key(&cluster, follower));
    }
    Ok(vec![
        system.name().to_owned(),
        number(keys_per_second),
        Series::from_iter(empty_bytes.iter().map(|it| it / 1e6)).quantile_cell(0.5),
        loaded_bytes.to_string(),
        Series::from_iter(restarted_bytes).to_string(),
        Series::from_iter(restart_seconds).to_string(),
    ])
}

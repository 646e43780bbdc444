//! Closed loops of PUTs and linearizable GETs at the leader.

use std::cell::Cell;
use std::time::Duration;

use crate::cluster::{Cluster, Node, System};
use crate::load::{self, CONNECTIONS_MAX, Speed, VALUE_BYTES};
use crate::report::{Failures, Series, count, table};
use crate::threads::{self, Shares};
use crate::{Result, Run, kv_bench, machine};

const CLIENT_COUNTS: [usize; 4] = [1, 16, 64, 256];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Put,
    Get,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Target {
    name: &'static str,
    system: System,
    is_http: bool,
}

const ETCD: Target = Target { name: "etcd, gRPC", system: System::Etcd, is_http: false };
const TARGETS: [Target; 3] = [
    ETCD,
    Target { name: "raft-kv, gRPC", system: System::RaftKv, is_http: false },
    Target { name: "raft-kv, HTTP", system: System::RaftKv, is_http: true },
];

#[derive(Clone, Copy, PartialEq, Eq)]
struct Case {
    target: Target,
    operation: Operation,
    clients: usize,
}

struct Outcome {
    speed: Speed,
    /// NaN if it is unknown.
    cpu_us_per_request: f64,
    shares: Shares,
}

pub async fn measure(run: &Run) -> Result<String> {
    let systems = run.installed(&[System::RaftKv, System::Etcd]);
    let targets: Vec<Target> =
        TARGETS.into_iter().filter(|it| systems.contains(&it.system)).collect();
    let sync_times_ms = machine::sync_times_ms(run.data_dir.path())?;
    let (mut outcomes, mut failures) = (Vec::new(), Failures::default());
    for _ in 0..run.sizes.rounds {
        for target in &targets {
            outcomes.extend(measure_round(run, *target, &mut failures).await?);
        }
    }
    Ok(format!(
        "{}\n\n{}\n\n{} of {:?} for each row, on {}. A sync of 4 KiB takes {sync_times_ms} ms on \
         this disk.\n{failures}",
        operation_table("PUT", Operation::Put, &targets, &outcomes),
        operation_table("GET", Operation::Get, &targets, &outcomes),
        count(run.sizes.rounds, "round"),
        run.sizes.span,
        count(run.sizes.hot_keys, "key"),
    ))
}

/// Each round has a new cluster, so that no history piles up, and no system does its background
/// work in the time of another. For the same reason the reads come first.
async fn measure_round(
    run: &Run,
    target: Target,
    failures: &mut Failures,
) -> Result<Vec<(Case, Outcome)>> {
    let cluster = Cluster::start(run, target.system).await?;
    load::fill(&cluster, run.sizes.hot_keys, failures).await?;
    let mut closed_loop = async |case: Case, span: Duration| -> Result<Outcome> {
        let leader = &cluster.nodes[cluster.leader().await?];
        let cpu_before = cluster.cpu_seconds().unwrap_or(f64::NAN);
        let times_before = leader.thread_times();
        let speed = match target.is_http {
            true => http_loop(run, leader, case, span, failures).await?,
            false => grpc_loop(run, leader, case, span, failures).await?,
        };
        let cpu = cluster.cpu_seconds().unwrap_or(f64::NAN) - cpu_before;
        let shares = Shares::between(times_before, leader.thread_times());
        Ok(Outcome { cpu_us_per_request: 1e6 * cpu / speed.requests, speed, shares })
    };
    let mut outcomes = Vec::new();
    for operation in [Operation::Get, Operation::Put] {
        let warm_up = Case { target, operation, clients: 16 };
        closed_loop(warm_up, run.sizes.span / 4).await?;
        for clients in CLIENT_COUNTS {
            let case = Case { target, operation, clients };
            outcomes.push((case, closed_loop(case, run.sizes.span).await?));
        }
    }
    Ok(outcomes)
}

async fn grpc_loop(
    run: &Run,
    leader: &Node,
    case: Case,
    span: Duration,
    failures: &mut Failures,
) -> Result<Speed> {
    let channels = leader.channels(case.clients.min(CONNECTIONS_MAX)).await?;
    let (clients, count) = (channels.iter().cycle().take(case.clients), Cell::new(0));
    let answers = load::closed_loop(clients, span, async |channel| {
        let key = load::scattered_key(count.replace(count.get() + 1), run.sizes.hot_keys);
        match case.operation {
            Operation::Put => load::put(channel, key).await,
            Operation::Get => load::get(channel, key).await,
        }
    });
    Ok(answers.await.counted(case.target.name, failures))
}

async fn http_loop(
    run: &Run,
    leader: &Node,
    case: Case,
    span: Duration,
    failures: &mut Failures,
) -> Result<Speed> {
    let flags =
        format!("--clients={} --size={VALUE_BYTES} --keys={}", case.clients, run.sizes.hot_keys);
    let report = kv_bench::run(run, leader, case.operation == Operation::Get, span, &flags).await?;
    report.count_failures(case.target.name, failures)?;
    Ok(Speed {
        requests: report.number("requests"),
        per_second: report.number("per_second"),
        p50_ms: report.number("p50_us") / 1e3,
        p99_ms: report.number("p99_us") / 1e3,
    })
}

fn operation_table(
    name: &str,
    operation: Operation,
    targets: &[Target],
    outcomes: &[(Case, Outcome)],
) -> String {
    let mut rows = Vec::new();
    for clients in CLIENT_COUNTS {
        let rounds_of = |target: Target| {
            let case = Case { target, operation, clients };
            outcomes.iter().filter(move |it| it.0 == case).map(|it| &it.1)
        };
        for &target in targets {
            let series =
                |value: fn(&Outcome) -> f64| Series::from_iter(rounds_of(target).map(value));
            let pairs = rounds_of(target).zip(rounds_of(ETCD));
            let ratios: Series =
                pairs.map(|(it, etcd)| it.speed.per_second / etcd.speed.per_second).collect();
            rows.push(vec![
                clients.to_string(),
                target.name.to_owned(),
                series(|it| it.speed.per_second).to_string(),
                if target == ETCD { "1".to_owned() } else { ratios.to_string() },
                series(|it| it.speed.p50_ms).quantile_cell(0.5),
                series(|it| it.speed.p99_ms).quantile_cell(0.5),
                series(|it| it.cpu_us_per_request).quantile_cell(0.5),
                threads::cell(rounds_of(target).map(|it| &it.shares)),
            ]);
        }
    }
    let rate = format!("{name}/s");
    let header = [
        "clients",
        "server",
        &rate,
        "times etcd",
        "p50, ms",
        "p99, ms",
        "CPU, µs",
        threads::COLUMN,
    ];
    table(&header, &rows)
}

//! The latency of a steady load at nodes that are far apart, with TLS and a team's login.

use std::time::Duration;

use futures_util::future::try_join_all;
use kv_client::grpc::Channel;
use kv_proto::encoding::Message;
use kv_proto::{
    AuthEmptyRequest, AuthNameRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, AuthenticateResponse, HeaderResponse,
    Permission, permission,
};

use crate::cluster::{Cluster, Node, System};
use crate::report::{Failures, Series, cell, count, table};
use crate::{Result, Run, load, machine};

const ROUND_TRIPS_MS: [u32; 2] = [1, 20];
const PASSWORD: &str = "benchmark";

#[derive(Clone, Copy)]
struct Kind {
    is_put: bool,
    is_at_leader: bool,
}

const ROWS: [(&str, Kind); 4] = [
    ("put at the leader", Kind { is_put: true, is_at_leader: true }),
    ("put at a follower", Kind { is_put: true, is_at_leader: false }),
    ("get at the leader", Kind { is_put: false, is_at_leader: true }),
    ("get at a follower", Kind { is_put: false, is_at_leader: false }),
];

impl Kind {
    fn floor_ms(self, round_trip_ms: f64, sync_ms: f64) -> f64 {
        match (self.is_put, self.is_at_leader) {
            (true, true) => round_trip_ms + sync_ms,
            (true, false) => 2.0 * round_trip_ms + sync_ms,
            (false, _) => round_trip_ms,
        }
    }
}

pub async fn measure(run: &Run) -> Result<String> {
    let sync_ms = machine::sync_times_ms(run.data_dir.path())?.quantile(0.5).unwrap_or(f64::NAN);
    let (mut rows, mut failures) = (Vec::new(), Failures::default());
    for round_trip_ms in ROUND_TRIPS_MS {
        let (mut ours, mut of_etcd) = (Vec::new(), Vec::new());
        for _ in 0..run.sizes.long_rounds {
            for system in run.installed(&[System::Etcd, System::RaftKv]) {
                let delay = Duration::from_millis(round_trip_ms.into());
                let rounds = if system == System::Etcd { &mut of_etcd } else { &mut ours };
                rounds.push(measure_round(run, system, delay, &mut failures).await?);
            }
        }
        rows.extend(ROWS.iter().enumerate().map(|(i, (name, kind))| {
            vec![
                format!("{round_trip_ms} ms"),
                (*name).to_owned(),
                cell(kind.floor_ms(round_trip_ms.into(), sync_ms)),
                Series::from_iter(ours.iter().map(|it| it[i])).to_string(),
                Series::from_iter(of_etcd.iter().map(|it| it[i])).to_string(),
                Series::from_iter(ours.iter().zip(&of_etcd).map(|(a, b)| a[i] / b[i])).to_string(),
            ]
        }));
    }
    let header =
        ["round trip", "request", "floor, ms", "raft-kv, ms", "etcd, ms", "share of etcd's time"];
    Ok(format!(
        "{}\n\n{} of {:?}, with {} per second. A sync takes {} ms on this disk.\n{failures}",
        table(&header, &rows),
        count(run.sizes.long_rounds, "round"),
        span(run),
        count(run.sizes.steady_writes_per_s, "request"),
        cell(sync_ms),
    ))
}

fn span(run: &Run) -> Duration {
    4 * run.sizes.span
}

/// The median latency for each of the [`ROWS`], in milliseconds.
async fn measure_round(
    run: &Run,
    system: System,
    delay: Duration,
    failures: &mut Failures,
) -> Result<[f64; 4]> {
    let cluster = Cluster::start_with_tls(run, system, delay).await?;
    load::fill(&cluster, run.sizes.hot_keys, failures).await?;
    let leader = cluster.leader().await?;
    turn_rights_on(&cluster, &cluster.nodes[leader].channel().await?).await?;
    let logins =
        cluster.nodes.iter().map(|it| cluster.wait_for("a login", async || log_in(it).await));
    let channels = try_join_all(logins).await?;

    let results = load::puts_and_gets(&channels, &run.sizes, span(run)).await;
    results
        .iter()
        .filter_map(|it| it.as_ref().err())
        .for_each(|why| failures.add(system.name(), why, 1));
    Ok(ROWS.map(|(_, kind)| {
        let answers = results.iter().flatten().filter(|it| it.is_put == kind.is_put);
        let latencies =
            answers.filter(|it| (it.node == leader) == kind.is_at_leader).map(|it| it.ms);
        Series::from_iter(latencies).quantile(0.5).unwrap_or(f64::NAN)
    }))
}

/// The user `team` gets the keys of the benchmark.
async fn turn_rights_on(cluster: &Cluster, channel: &Channel) -> Result {
    let to = (cluster, channel);
    change(to, "Auth/RoleAdd", AuthNameRequest { name: "team".into() }).await?;
    let perm_type = permission::Type::Readwrite.into();
    let perm = Some(Permission { perm_type, key: "bench/".into(), range_end: "bench0".into() });
    change(
        to,
        "Auth/RoleGrantPermission",
        AuthRoleGrantPermissionRequest { name: "team".into(), perm },
    )
    .await?;
    for name in ["root", "team"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        change(to, "Auth/UserAdd", user).await?;
        change(
            to,
            "Auth/UserGrantRole",
            AuthUserGrantRoleRequest { user: name.into(), role: name.into() },
        )
        .await?;
    }
    change(to, "Auth/AuthEnable", AuthEmptyRequest {}).await
}

/// A new cluster may not have the level for rights yet.
async fn change(
    (cluster, channel): (&Cluster, &Channel),
    method: &str,
    request: impl Message,
) -> Result {
    let attempt = async || match load::call::<HeaderResponse>(channel, method, &request).await {
        Err(why) if !why.contains("already exists") => Err(why.into()),
        _ => Ok(()),
    };
    cluster.wait_for(method, attempt).await
}

async fn log_in(node: &Node) -> Result<Channel> {
    let mut channel = node.channel().await?;
    let request = AuthenticateRequest { name: "team".into(), password: PASSWORD.into() };
    let login: AuthenticateResponse = load::call(&channel, "Auth/Authenticate", &request).await?;
    channel.metadata.insert("token", login.token.parse()?);
    load::get(&channel, load::key(0)).await?;
    Ok(channel)
}

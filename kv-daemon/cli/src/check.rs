//! `kv check` and `kv doctor`: whether all replicas hold the same data, whether the servers are
//! fast enough, and which problems need an administrator's attention.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::pool::Call;
use kv_client::{ServerUrl, problem};
use serde_json::{Value, json};

use crate::args::{BenchArgs, CheckCommand, Format};
use crate::bench;
use crate::cluster::{Cluster, ask_until_success, clusters, get_json, leader_status};
use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, Table, counted, field};
use crate::session::Session;

/// The highest p99 write latency that `kv check perf` accepts. A cluster on SSDs stays far below
/// it.
const P99_MAX: Duration = Duration::from_millis(50);

/// The keys that `kv check perf` writes begin with this prefix. The command deletes every key with
/// the prefix afterwards, so applications must not use it.
const PERF_PREFIX: &str = "kv-check-perf/";

pub async fn run(session: &Session, command: CheckCommand) -> Result<(), CliError> {
    match command {
        CheckCommand::Consistency => consistency(session).await,
        CheckCommand::Perf => perf(session).await,
    }
}

/// Checks that all members of each cluster have the same digest (a hash of their data) at the same
/// log index. In the JSON output, `equal` is null if no difference was found but a digest is
/// missing.
async fn consistency(session: &Session) -> Result<(), CliError> {
    let mut table = Table::new(&["cluster", "member", ">index", ">revision", "digest"]);
    let (mut reports, mut problems, mut found_difference) = (Vec::new(), Vec::new(), false);
    for cluster in clusters(session).await {
        let name = cluster.name.clone().unwrap_or_else(|| "-".to_owned());
        let members = members(session, &cluster).await.map_err(CliError::no_server)?;
        let index = begin_digest(session, &members).await.map_err(CliError::no_server)?;
        let target = format!("/cluster/digest?index={index}");
        let ask = async |server: &ServerUrl| get_json(&session.client, server, &target).await;
        let answers = join_all(members.iter().map(|(_, server)| ask(server))).await;
        let mut digests = Vec::new();
        for ((member, _), answer) in members.iter().zip(answers) {
            let (report, digest) = match answer {
                Ok(digest) => (digest.clone(), field(&digest["digest"])),
                Err(why) => {
                    problems.push(format!("cannot get the digest of {member}: {why}"));
                    (Value::Null, why)
                }
            };
            let numbers = ["index", "revision"].map(|name| field(&report[name]));
            table.row(
                [name.clone(), member.clone()].into_iter().chain(numbers).chain([digest.clone()]),
            );
            reports.push(json!({ "cluster": cluster.name, "member": member, "result": report }));
            if !report.is_null() {
                digests.push(digest);
            }
        }
        if digests.windows(2).any(|pair| pair[0] != pair[1]) {
            found_difference = true;
            let cluster =
                cluster.name.map_or_else(String::new, |name| format!(" of cluster {name}"));
            problems.push(format!("the members{cluster} hold different data: please report it"));
        }
    }
    let equal =
        if problems.is_empty() || found_difference { Some(!found_difference) } else { None };
    output::print_data(session.format, &table, &json!({ "equal": equal, "members": reports }))?;
    match problems.is_empty() {
        true => Ok(()),
        false => Err(CliError::new(UNHEALTHY, problems.join("; "))),
    }
}

/// The names and URLs of all members.
async fn members(session: &Session, cluster: &Cluster) -> Result<Vec<(String, ServerUrl)>, String> {
    let status = leader_status(session, &cluster.servers).await?;
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let server =
        |member: &Value| Some((field(&member["id"]), member["url"].as_str()?.parse().ok()?));
    Ok(members.iter().filter_map(server).collect())
}

/// Appends a log entry that makes every member compute its digest. Returns the entry's index.
async fn begin_digest(session: &Session, members: &[(String, ServerUrl)]) -> Result<u64, String> {
    let servers: Vec<ServerUrl> = members.iter().map(|(_, server)| server.clone()).collect();
    let ask = async |server: &ServerUrl| {
        let call = Call::new(hyper::Method::POST, "/cluster/digest");
        let reply = session.client.request_from(server, call).await;
        let reply = reply.map_err(|error| error.to_string())?;
        let answer: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
        answer["index"].as_u64().ok_or_else(|| problem(&reply).to_string())
    };
    ask_until_success(&servers, ask).await
}

/// Writes for five seconds and checks the latency.
async fn perf(session: &Session) -> Result<(), CliError> {
    let args = BenchArgs {
        clients: 64,
        size: 256,
        keys: 10_000,
        read_ratio: 0.0,
        seconds: 5.0,
        rate: None,
        no_fill: true,
        json: false,
    };
    let measurement = bench::measure_writes(session, &args, PERF_PREFIX).await;
    let cleanup = session.client.delete_prefix(PERF_PREFIX.as_bytes()).await;
    let (per_second, p99) = measurement?;
    cleanup?;
    let is_fast = p99 <= P99_MAX;
    match session.format {
        Format::Json => output::print_json(&json!({
            "writes_per_second": per_second.round(), "p99_ms": p99.as_secs_f64() * 1e3, "ok": is_fast,
        }))?,
        Format::Plain | Format::Table => {
            session.note(format!("{per_second:.0} writes per second, 99 % within {p99:.1?}"));
        }
    }
    match is_fast {
        true => Ok(()),
        false => {
            let why = format!("1 % of the writes took longer than {P99_MAX:?}; see kv doctor");
            Err(CliError::new(UNHEALTHY, why))
        }
    }
}

/// `kv doctor`: reports current and imminent problems, and suggests remedies.
pub async fn doctor(session: &Session) -> Result<(), CliError> {
    let mut findings = Vec::new();
    let configured_servers = &session.client.settings().servers;
    let ask = async |server: &ServerUrl| get_json(&session.client, server, "/version").await;
    findings.extend(
        join_all(configured_servers.iter().map(ask)).await.into_iter().filter_map(Result::err),
    );
    for cluster in clusters(session).await {
        let name = cluster.name.clone().unwrap_or_else(|| "the cluster".to_owned());
        let status = match leader_status(session, &cluster.servers).await {
            Ok(status) => status,
            Err(why) => {
                findings.push(format!("{name}: cannot get the status from any node: {why}"));
                continue;
            }
        };
        findings.extend(examine_cluster(&name, &status));
        let members = members(session, &cluster).await.unwrap_or_default();
        let config = async |server: &ServerUrl| get_json(&session.client, server, "/config").await;
        let configs = join_all(members.iter().map(|(_, server)| config(server))).await;
        let quotas: BTreeSet<u64> =
            configs.iter().flatten().filter_map(|config| config["quota"].as_u64()).collect();
        if 1 < quotas.len() {
            findings.push(format!(
                "{name}: the nodes have different quotas ({quotas:?}), so the limit depends on \
                 which node leads: give all nodes the same --quota"
            ));
        }
        let nodes = join_all(members.iter().map(|(_, server)| examine_node(session, server))).await;
        for ((member, _), found) in members.iter().zip(nodes) {
            findings.extend(found.into_iter().map(|finding| format!("{member}: {finding}")));
        }
    }
    let mut text = String::new();
    for finding in &findings {
        let _ = writeln!(text, "- {finding}");
    }
    match session.format {
        Format::Json => {
            output::print_json(&json!({ "ok": findings.is_empty(), "findings": findings }))?
        }
        Format::Plain | Format::Table if findings.is_empty() => session.note("nothing is wrong"),
        Format::Plain | Format::Table => {
            use std::io::Write as _;
            let mut out = output::stdout();
            write!(out, "{text}")?;
            out.flush()?;
        }
    }
    match findings.len() {
        0 => Ok(()),
        count => Err(CliError::new(UNHEALTHY, counted(count, "finding"))),
    }
}

/// Finds problems in a cluster's status. The status comes from the leader, or from another node if
/// there is no leader.
fn examine_cluster(name: &str, status: &Value) -> Vec<String> {
    let mut findings = Vec::new();
    if status["leader"].is_null() {
        findings.push(format!("{name} has no leader: start more of its nodes"));
    }
    let members = status["members"].as_array().cloned().unwrap_or_default();
    let voters = members.iter().filter(|member| member["voter"] == true).count();
    match (voters, status["failure_tolerance"].as_u64()) {
        (1, _) => findings.push(format!(
            "{name} has one voter, so one failed disk loses all data: add two nodes"
        )),
        (voters, _) if voters % 2 == 0 => {
            findings.push(format!(
                "{name} has {voters} voters: with one more, it would survive one more failure"
            ));
        }
        (_, Some(0)) => findings.push(format!(
            "{name} would not survive another failure: bring back the nodes that are down"
        )),
        _ => {}
    }
    for member in &members {
        if !member["problem"].is_null() {
            let [reporter, member, problem] =
                [&status["id"], &member["id"], &member["problem"]].map(field);
            findings.push(format!("{reporter} has a problem with {member}: {problem}"));
        }
    }
    findings
}

/// Finds problems in a node's `/health` and `/metrics`.
async fn examine_node(session: &Session, server: &ServerUrl) -> Vec<String> {
    let reply = match session.client.request_from(server, Call::get("/health")).await {
        Ok(reply) => reply,
        Err(error) => return vec![format!("does not answer: {error}")],
    };
    let health: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
    let mut findings = Vec::new();
    match health["status"].as_str() {
        Some("ok") => {}
        Some(status) => findings.push(status.to_owned()),
        // For example, the node rejected our token.
        None => return vec![problem(&reply).to_string()],
    }
    findings.extend(health["warning"].as_str().map(str::to_owned));
    if health["version"] != env!("CARGO_PKG_VERSION") {
        findings.push(format!(
            "runs version {}, but this program is version {}",
            field(&health["version"]),
            env!("CARGO_PKG_VERSION")
        ));
    }
    let Ok(reply) = session.client.request_from(server, Call::get("/metrics")).await else {
        return findings;
    };
    let text = String::from_utf8_lossy(&reply.body);
    let metric = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.and_then(|value| value.parse::<f64>().ok()).unwrap_or(0.0)
    };
    let syncs = metric("kv_wal_fsync_duration_seconds_count");
    let mean =
        Duration::from_secs_f64(metric("kv_wal_fsync_duration_seconds_sum") / syncs.max(1.0));
    if Duration::from_millis(10) < mean {
        findings.push(format!(
            "a disk sync takes {mean:.1?} on average, and every write waits for one: use an SSD"
        ));
    }
    let hours = (metric("process_uptime_seconds") / 3600.0).max(1.0);
    let changes = metric("kv_raft_leader_changes_total");
    if 10.0 < changes / hours {
        findings.push(format!(
            "it has seen {changes} leader changes in {hours:.0} h: look for a slow network or \
             disk, or raise --election-timeout"
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_reported_by_the_node_that_was_asked() {
        let member = |id: &str, problem: Option<&str>| json!({ "id": id, "voter": true, "problem": problem });
        let members = [member("a", None), member("b", Some("silent")), member("c", Some("silent"))];
        let status = json!({ "id": "a", "leader": null, "members": members });
        let findings = examine_cluster("the cluster", &status);
        assert_eq!(findings[0], "the cluster has no leader: start more of its nodes");
        assert_eq!(findings[1], "a has a problem with b: silent");
    }
}

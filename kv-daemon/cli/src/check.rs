//! `kv check` and `kv doctor`: whether all replicas hold the same data, whether the servers are
//! fast enough, and which problems need an administrator's attention.

mod usage;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::json::status::{AppendedEntry, ClusterStatus, Digest, Health, NodeConfig, Version};
use kv_client::pool::HttpRequest;
use kv_client::{ServerUrl, problem_from_response};
use serde_json::json;

use crate::args::{BenchArgs, CheckCommand, Format};
use crate::cluster::{
    ask_until_success, clusters_to_diagnose, discover_clusters, get_json, leader_status, member_url,
};
use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, Table, count_with_noun, field_text};
use crate::session::Session;
use crate::{bench, upgrade};

/// The highest p99 write latency that `kv check perf` accepts. A cluster on SSDs stays far below
/// this limit.
const P99_LATENCY_MAX: Duration = Duration::from_millis(50);

/// The keys that `kv check perf` writes begin with this prefix and a random number, so that the
/// command overwrites and deletes nobody else's.
const PERF_KEY_PREFIX: &str = "kv-check-perf/";

pub async fn run(session: &Session, command: CheckCommand) -> Result<(), CliError> {
    match command {
        CheckCommand::Consistency => check_consistency(session).await,
        CheckCommand::Perf => check_performance(session).await,
    }
}

/// Checks that all members of each cluster have the same digest (a hash of their data) at the same
/// log index.
///
/// In the JSON output, "equal" is false if two digests of a cluster differ. Otherwise "equal" is
/// true if every member has sent its digest, and null (unknown) if a digest is missing.
async fn check_consistency(session: &Session) -> Result<(), CliError> {
    let mut table = Table::new(&["cluster", "member", ">index", ">revision", "digest"]);
    let (mut reports, mut problems, mut found_difference) = (Vec::new(), Vec::new(), false);
    for cluster in discover_clusters(session).await? {
        let name = cluster.name.clone().unwrap_or_else(|| "-".to_owned());
        let status = leader_status(session, &cluster.servers).await.map_err(CliError::no_server)?;
        let (members, url_errors) = names_and_urls(&status);
        problems.extend(url_errors);
        if members.is_empty() {
            problems.push("no member can be contacted".to_owned());
            continue;
        }
        let index = request_digests(session, &members).await.map_err(CliError::no_server)?;
        let digest_path = format!("/cluster/digest?index={index}");
        let fetch_digest = async |server: &ServerUrl| {
            get_json::<Digest>(&session.client, server, &digest_path).await
        };
        let answers = join_all(members.iter().map(|(_, server)| fetch_digest(server))).await;
        let mut digests = Vec::new();
        for ((member, _), answer) in members.iter().zip(answers) {
            let (report, digest_or_error) = match &answer {
                Ok(body) => (Some(body), body.digest.clone()),
                Err(why) => {
                    problems.push(format!("cannot get the digest of {member}: {why}"));
                    (None, why.clone())
                }
            };
            let index_and_revision =
                [report.map(|it| it.index), report.map(|it| it.revision)].map(field_text);
            table.add_row(
                [name.clone(), member.clone()]
                    .into_iter()
                    .chain(index_and_revision)
                    .chain([digest_or_error.clone()]),
            );
            reports.push(json!({ "cluster": cluster.name, "member": member, "result": report }));
            if report.is_some() {
                digests.push(digest_or_error);
            }
        }
        if digests.windows(2).any(|pair| pair[0] != pair[1]) {
            found_difference = true;
            let of_cluster =
                cluster.name.map_or_else(String::new, |name| format!(" of cluster {name}"));
            problems.push(format!("the members{of_cluster} hold different data: please report it"));
        }
    }
    let is_equal =
        if problems.is_empty() || found_difference { Some(!found_difference) } else { None };
    output::print_data(session.format, &table, &json!({ "equal": is_equal, "members": reports }))?;
    match problems.is_empty() {
        true => Ok(()),
        false => Err(CliError::new(UNHEALTHY, problems.join("; "))),
    }
}

/// The names and URLs of the members in a cluster's status, and an error message for each member
/// that is left out because its URL is invalid.
fn names_and_urls(status: &ClusterStatus) -> (Vec<(String, ServerUrl)>, Vec<String>) {
    let (mut members, mut errors) = (Vec::new(), Vec::new());
    for member in &status.members {
        match member_url(member) {
            Ok(url) => members.push((member.id.clone(), url)),
            Err(why) => errors.push(why),
        }
    }
    (members, errors)
}

/// Appends a log entry that makes every member compute its digest. Returns the entry's index.
async fn request_digests(
    session: &Session,
    members: &[(String, ServerUrl)],
) -> Result<u64, String> {
    let servers: Vec<ServerUrl> = members.iter().map(|(_, server)| server.clone()).collect();
    let request_from = async |server: &ServerUrl| {
        let request = HttpRequest::new(hyper::Method::POST, "/cluster/digest");
        let reply = session.client.request_to_server(server, request).await;
        let reply = reply.map_err(|error| error.to_string())?;
        let entry = serde_json::from_slice::<AppendedEntry>(&reply.body);
        entry.map(|it| it.index).map_err(|_| problem_from_response(&reply).to_string())
    };
    ask_until_success(&servers, request_from).await
}

/// Writes for five seconds and checks the latency.
async fn check_performance(session: &Session) -> Result<(), CliError> {
    let args = BenchArgs {
        clients: 64,
        size: 256,
        keys: 10_000,
        prefix: format!("{PERF_KEY_PREFIX}{:016x}/", RandomState::new().hash_one(())),
        overwrite: true,
        read_ratio: 0.0,
        seconds: 5.0,
        rate: None,
        no_fill: true,
        json: false,
    };
    let measurement = bench::measure_writes(session, &args).await;
    let cleanup_result = session.client.delete_prefix(args.prefix.as_bytes()).await;
    if cleanup_result.is_err() {
        session.print_note(format!("test keys may be left: kv delete {} --prefix", args.prefix));
    }
    let (writes_per_second, p99) = measurement?;
    cleanup_result?;
    let is_fast = p99 <= P99_LATENCY_MAX;
    match session.format {
        Format::Json => output::print_json(&json!({
            "writes_per_second": writes_per_second.round(), "p99_ms": p99.as_secs_f64() * 1e3, "ok": is_fast,
        }))?,
        Format::Plain | Format::Table => {
            session.print_note(format!(
                "{writes_per_second:.0} writes per second, 99 % within {p99:.1?}"
            ));
        }
    }
    match is_fast {
        true => Ok(()),
        false => {
            let why =
                format!("1 % of the writes took longer than {P99_LATENCY_MAX:?}; see kv doctor");
            Err(CliError::new(UNHEALTHY, why))
        }
    }
}

/// `kv doctor`: reports current and imminent problems, and suggests remedies.
pub async fn doctor(session: &Session) -> Result<(), CliError> {
    let mut findings = Vec::new();
    let mut usages = Vec::new();
    let configured_servers = &session.client.settings().servers;
    let fetch_version =
        async |server: &ServerUrl| get_json::<Version>(&session.client, server, "/version").await;
    findings.extend(
        join_all(configured_servers.iter().map(fetch_version))
            .await
            .into_iter()
            .filter_map(Result::err),
    );
    let (clusters, discovery) = clusters_to_diagnose(session).await;
    findings.extend(discovery.err().map(|error| error.message));
    for cluster in clusters {
        let name = cluster.name.clone().unwrap_or_else(|| "the cluster".to_owned());
        let status = match leader_status(session, &cluster.servers).await {
            Ok(status) => status,
            Err(why) => {
                findings.push(format!("{name}: cannot get the status from any node: {why}"));
                continue;
            }
        };
        findings.extend(find_cluster_problems(&name, &status));
        // Without a leader there is no answer, and that is a finding already.
        if status.leader.is_some()
            && let Ok((_, levels)) = upgrade::fetch_status(session, &cluster).await
            && levels.level < levels.max_level
        {
            findings.push(format!("{name} is {}", upgrade::summary(&levels)));
        }
        let (members, url_errors) = names_and_urls(&status);
        findings.extend(url_errors.iter().map(|why| format!("{name}: {why}")));
        let fetch_config = async |server: &ServerUrl| {
            get_json::<NodeConfig>(&session.client, server, "/config").await
        };
        let configs = join_all(members.iter().map(|(_, server)| fetch_config(server))).await;
        let settings = configs.iter().flatten().map(|config| &config.settings);
        for (flag, quotas) in [
            ("--quota", BTreeSet::from_iter(settings.clone().filter_map(|it| it.quota))),
            ("--disk-quota", settings.map(|it| it.disk_quota.unwrap_or(0)).collect()),
        ] {
            if 1 < quotas.len() {
                findings.push(format!(
                    "{name}: the nodes have different quotas ({quotas:?}), so the limit depends on \
                     which node leads: give all nodes the same {flag}"
                ));
            }
        }
        let fetch_usage = async |(member, server): &(String, ServerUrl)| {
            let reply = session
                .client
                .request_to_server(server, HttpRequest::get("/metrics"))
                .await
                .ok()?;
            Some((member.clone(), usage::Usage::parse(&String::from_utf8_lossy(&reply.body))))
        };
        let answering = members.iter().zip(&configs).filter(|(_, config)| config.is_ok());
        let usage_by_member = join_all(answering.map(|(member, _)| fetch_usage(member))).await;
        for (member, resources) in usage_by_member.into_iter().flatten() {
            for usage in resources {
                findings.extend(usage.finding().map(|finding| format!("{member}: {finding}")));
                usages.push(usage.to_json(&member));
                if session.format != Format::Json {
                    session.print_note(format!("{member} uses {usage}"));
                }
            }
        }
        let findings_by_member =
            join_all(members.iter().map(|(_, server)| find_node_problems(session, server))).await;
        for ((member, _), node_findings) in members.iter().zip(findings_by_member) {
            findings
                .extend(node_findings.into_iter().map(|finding| format!("{member}: {finding}")));
        }
    }
    let mut text = String::new();
    for finding in &findings {
        let _ = writeln!(text, "- {finding}");
    }
    match session.format {
        Format::Json => output::print_json(
            &json!({ "ok": findings.is_empty(), "findings": findings, "usage": usages }),
        )?,
        Format::Plain | Format::Table if findings.is_empty() => {
            session.print_note("nothing is wrong")
        }
        Format::Plain | Format::Table => {
            use std::io::Write as _;
            let mut out = output::stdout();
            write!(out, "{text}")?;
            out.flush()?;
        }
    }
    match findings.len() {
        0 => Ok(()),
        count => Err(CliError::new(UNHEALTHY, count_with_noun(count, "finding"))),
    }
}

/// Finds problems in a cluster's status. The status comes from the leader, or from another node if
/// there is no leader.
fn find_cluster_problems(name: &str, status: &ClusterStatus) -> Vec<String> {
    let mut findings = Vec::new();
    if status.leader.is_none() {
        // A node that runs an incompatible release has a finding of its own, with the remedy.
        let mut members = status.members.iter();
        let has_old_node = members.any(|it| field_text(&it.problem).contains("release ac9c422"));
        let advice = if has_old_node { "" } else { ": start more of its nodes" };
        findings.push(format!("{name} has no leader{advice}"));
    }
    let voter_count = status.members.iter().filter(|member| member.voter).count();
    match (voter_count, status.failure_tolerance) {
        (1, _) => findings.push(format!(
            "{name} has one voter, so one failed disk loses all data: add two nodes"
        )),
        (voter_count, _) if voter_count % 2 == 0 => {
            findings.push(format!(
                "{name} has {voter_count} voters: with one more, it would survive one more failure"
            ));
        }
        (_, Some(0)) => findings.push(format!(
            "{name} would not survive another failure: bring back the nodes that are down"
        )),
        _ => {}
    }
    for member in &status.members {
        if let Some(problem) = &member.problem {
            findings.push(format!("{} has a problem with {}: {problem}", status.id, member.id));
        }
    }
    findings
}

/// Finds problems in a node's `/health` and `/metrics`.
async fn find_node_problems(session: &Session, server: &ServerUrl) -> Vec<String> {
    let reply = match session.client.request_to_server(server, HttpRequest::get("/health")).await {
        Ok(reply) => reply,
        Err(error) => return vec![format!("does not answer: {error}")],
    };
    let health: Health = serde_json::from_slice(&reply.body).unwrap_or_default();
    let mut findings = Vec::new();
    match health.status.as_str() {
        "ok" => {}
        // For example, the node rejected our token.
        "" => return vec![problem_from_response(&reply).to_string()],
        status => findings.push(status.to_owned()),
    }
    findings.extend(health.warning);
    if health.version != env!("CARGO_PKG_VERSION") {
        findings.push(format!(
            "runs version {}, but this program is version {}",
            health.version,
            env!("CARGO_PKG_VERSION")
        ));
    }
    let Ok(reply) = session.client.request_to_server(server, HttpRequest::get("/metrics")).await
    else {
        return findings;
    };
    let text = String::from_utf8_lossy(&reply.body);
    let metric = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.and_then(|value| value.parse::<f64>().ok()).unwrap_or(0.0)
    };
    let sync_count = metric("kv_wal_fsync_duration_seconds_count");
    let mean_sync_time =
        Duration::from_secs_f64(metric("kv_wal_fsync_duration_seconds_sum") / sync_count.max(1.0));
    if Duration::from_millis(10) < mean_sync_time {
        findings.push(format!(
            "a disk sync takes {mean_sync_time:.1?} on average, and every write waits for one: use an SSD"
        ));
    }
    let uptime_hours = (metric("process_uptime_seconds") / 3600.0).max(1.0);
    let leader_changes = metric("kv_raft_leader_changes_total");
    if 10.0 < leader_changes / uptime_hours {
        findings.push(format!(
            "it has seen {leader_changes} leader changes in {uptime_hours:.0} h: look for a slow network or \
             disk, or raise --election-timeout"
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_names_the_node_that_reported_the_problem() {
        let member = |id: &str, problem: Option<&str>| json!({ "id": id, "voter": true, "problem": problem });
        let members = [member("a", None), member("b", Some("silent")), member("c", Some("silent"))];
        let status = json!({ "id": "a", "leader": null, "members": members });
        let findings =
            find_cluster_problems("the cluster", &serde_json::from_value(status).unwrap());
        assert_eq!(findings[0], "the cluster has no leader: start more of its nodes");
        assert_eq!(findings[1], "a has a problem with b: silent");
    }
}

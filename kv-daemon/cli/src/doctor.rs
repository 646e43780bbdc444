//! `kv doctor`: collects the problems that the nodes report, and adds what no node can: that it does
//! not answer, and advice on the number of voters and on upgrades.

mod usage;

use std::io::Write as _;

use futures_util::future::join_all;
use kv_api::json::status::{ClusterStatus, HealthReport, NodeProblem, Version};
use kv_client::internal::pool::HttpRequest;
use kv_client::{ServerUrl, problem_from_response};
use serde_json::json;

use self::usage::Usage;
use crate::args::Format;
use crate::cluster::{clusters_to_diagnose, get_json, warn_of_other_stores, without_recovery};
use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, count_with_noun};
use crate::session::Session;
use crate::survey::{Node, is_same_address, out_of_reach};
use crate::{suggest, upgrade};

/// A follower may be far away on purpose, so this problem is shown, but is no finding.
const SLOW_FOLLOWER: &str = "slow-follower";
/// The same holds for a flag that a deployment may keep.
const NOTES: [&str; 2] = [SLOW_FOLLOWER, "restore-flag"];

/// What is known about one node.
#[derive(Default)]
struct Examination {
    has_health: bool,
    knows_leader: bool,
    problems: Vec<NodeProblem>,
    other_findings: Vec<String>,
    usages: Vec<Usage>,
}

pub async fn run(session: &Session) -> Result<(), CliError> {
    let (mut problems, mut notes, mut usages) = (Vec::new(), Vec::new(), Vec::new());
    let configured_servers = &session.client.settings().servers;
    let fetch_version =
        async |server: &ServerUrl| get_json::<Version>(&session.client, server, "/version").await;
    let versions = join_all(configured_servers.iter().map(fetch_version)).await;
    let mut silent_servers = Vec::from_iter(
        configured_servers.iter().zip(versions).filter_map(|(url, it)| Some((url, it.err()?))),
    );
    let (clusters, discovery) = clusters_to_diagnose(session).await;
    let (mut findings, mut discovery_error) = (Vec::new(), discovery.err().map(|it| it.message));
    let mut surveys = Vec::new();
    for cluster in &clusters {
        surveys.push(cluster.survey(session).await);
    }
    for (cluster, survey) in clusters.into_iter().zip(surveys) {
        let name = cluster.name.clone().unwrap_or_else(|| "the cluster".to_owned());
        let mut status_error = None;
        if cluster.name.is_none() {
            warn_of_other_stores(session, survey.listed.iter());
        }
        // Without any status, the map is missing for the same reason.
        discovery_error = discovery_error.filter(|_| survey.status.is_ok());
        // A node that has no data yet knows no members.
        let status = survey.status.and_then(|it| match it.members.is_empty() {
            true => Err("none knows the members yet".to_owned()),
            false => Ok(it),
        });
        let members = match status {
            Ok(status) => {
                findings.extend(advice_on_voters(&status).map(|it| format!("{name} has {it}")));
                if status.leader.is_some()
                    && let Ok((_, levels)) = upgrade::fetch_status(session, &cluster).await
                    && levels.level < levels.max_level
                {
                    findings.push(format!("{name} is {}", upgrade::summary(&levels)));
                }
                let mut members = Vec::new();
                for (member, node) in survey.members {
                    match node.map(|it| (out_of_reach(&member, &it), it)) {
                        Ok((None, node)) => members.push((member.id, node)),
                        Ok((Some(why), _)) => {
                            findings
                                .push(format!("{} of {name} is not examined: {why}", member.id));
                        }
                        Err(why) => findings.push(format!("{name}: {why}")),
                    }
                }
                members
            }
            // A node that does not serve still says why.
            Err(why) => {
                status_error = Some(format!("{name}: cannot get the status from any node: {why}"));
                survey.listed.into_iter().map(|it| (it.url.to_string(), it)).collect()
            }
        };
        let mut examinations = join_all(members.iter().map(|(_, it)| examine(session, it))).await;
        name_slow_nodes_once(&mut examinations);
        withhold_recovery(&mut examinations);
        let is_explained = examinations.iter().any(|it| {
            it.problems.iter().any(|it| !NOTES.contains(&&*it.code))
                || !it.other_findings.is_empty()
        });
        // Nodes without a status are known only by their URLs.
        let of_cluster = cluster
            .name
            .as_ref()
            .filter(|_| status_error.is_some())
            .map_or(String::new(), |it| format!(" (cluster {it})"));
        findings.extend(status_error.filter(|_| !is_explained));
        let reports =
            examinations.iter().flat_map(|it| &it.problems).filter(|it| it.code == "member-down");
        let reports = String::from_iter(reports.map(|it| &*it.message));
        for ((member, found), mut node) in members.iter().zip(examinations) {
            let complete =
                |text: &str| found.complete_advice(session, cluster.name.is_some(), text);
            if !node.has_health {
                silent_servers.retain(|(it, _)| !is_same_address(it, &found.url));
                // The leader's report has the reason and the advice.
                node.other_findings.retain(|_| !reports.contains(&format!(" with {member}: ")));
            }
            for problem in node.problems {
                let finding = format!("{member}: {}: {problem}", problem.code);
                let list = if NOTES.contains(&&*problem.code) { &mut notes } else { &mut findings };
                list.push(complete(&finding));
                let NodeProblem { code, message, advice, .. } = problem;
                problems.push(
                    json!({ "node": member, "code": code, "message": message, "advice": advice }),
                );
            }
            findings.extend(
                node.other_findings
                    .iter()
                    .map(|it| format!("{member}{of_cluster}: {}", complete(it))),
            );
            for usage in node.usages {
                usages.push(usage.to_json(member));
                if session.format != Format::Json {
                    session.print_note(format!("{member} uses {usage}"));
                }
            }
        }
    }
    findings.extend(silent_servers.into_iter().map(|(_, why)| why).chain(discovery_error));
    let findings = Vec::from_iter(findings.iter().map(|it| suggest::complete(it)));
    match session.format {
        Format::Json => output::print_json(
            &json!({ "ok": findings.is_empty(), "findings": findings, "problems": problems, "usage": usages }),
        )?,
        Format::Plain | Format::Table if findings.is_empty() && notes.is_empty() => {
            session.print_note("nothing is wrong")
        }
        Format::Plain | Format::Table => {
            let mut out = output::stdout();
            findings.iter().chain(&notes).try_for_each(|line| writeln!(out, "- {line}"))?;
            out.flush()?;
        }
    }
    match findings.len() {
        0 => Ok(()),
        count => Err(CliError::new(UNHEALTHY, count_with_noun(count, "finding"))),
    }
}

/// All voters of a cluster report the same slow nodes. Keeps the reports of the first.
fn name_slow_nodes_once(examinations: &mut [Examination]) {
    for code in ["slow-leader", SLOW_FOLLOWER] {
        let lists = examinations.iter_mut().map(|it| &mut it.problems);
        for problems in lists.filter(|list| list.iter().any(|it| it.code == code)).skip(1) {
            problems.retain(|it| it.code != code);
        }
    }
}

fn withhold_recovery(examinations: &mut [Examination]) {
    if !examinations.iter().any(|it| it.knows_leader) {
        return;
    }
    for Examination { problems, other_findings, .. } in examinations {
        for text in problems.iter_mut().map(|it| &mut it.message).chain(other_findings) {
            *text = without_recovery(text);
        }
    }
}

fn advice_on_voters(status: &ClusterStatus) -> Option<String> {
    match status.members.iter().filter(|member| member.voter).count() {
        1 => Some("one voter, so one failed disk loses all data: add two nodes".to_owned()),
        count if count % 2 == 0 => {
            Some(format!("{count} voters: with one more, it would survive one more failure"))
        }
        _ => None,
    }
}

async fn examine(session: &Session, node: &Node) -> Examination {
    let only = |finding| Examination { other_findings: vec![finding], ..Examination::default() };
    let reply = match &node.reply {
        Ok(reply) => reply,
        Err(why) => return only(format!("does not answer: {why}")),
    };
    let HealthReport { health, problems, .. } =
        serde_json::from_slice(&reply.body).unwrap_or_default();
    // For example, the node rejected our token.
    if health.status.is_empty() {
        return only(problem_from_response(reply).to_string());
    }
    let mut other_findings = Vec::new();
    let own_version = env!("CARGO_PKG_VERSION");
    if health.version != own_version {
        other_findings.push(format!(
            "runs version {}, but this program is version {own_version}",
            health.version
        ));
    }
    let metrics = session.client.request_to_server(&node.url, HttpRequest::get("/metrics")).await;
    let metrics = metrics.map(|reply| reply.body).unwrap_or_default();
    let usages = Usage::parse(&String::from_utf8_lossy(&metrics)).collect();
    let (knows_leader, problems) = (health.leader.is_some(), problems.unwrap_or_default());
    Examination { has_health: true, knows_leader, problems, other_findings, usages }
}

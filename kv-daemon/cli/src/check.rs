//! `kv check`: whether all replicas hold the same data, and whether the servers are fast enough.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures_util::future::join_all;
use kv_api::json::status::{AppendedEntry, Digest, MemberStatus};
use kv_client::internal::pool::HttpRequest;
use kv_client::{ServerUrl, problem_from_response};
use serde_json::json;

use crate::args::{BenchArgs, CheckCommand, Format};
use crate::bench;
use crate::cluster::{ask_until_success, discover_clusters, get_json};
use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, Table, field_text};
use crate::session::Session;
use crate::survey::{Node, out_of_reach};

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
        let survey = cluster.survey(session).await;
        survey.status.map_err(CliError::no_server)?;
        let mut members = Vec::new();
        for (member, node) in survey.members {
            match node {
                Ok(node) => members.push((member, node)),
                Err(why) => problems.push(why),
            }
        }
        if members.is_empty() {
            problems.push("no member can be contacted".to_owned());
            continue;
        }
        let found = members.iter().filter(|(_, node)| node.reply.is_ok());
        let servers = Vec::from_iter(found.map(|(_, node)| node.url.clone()));
        let index = match servers.is_empty() {
            true => 0,
            false => request_digests(session, &servers).await.map_err(CliError::no_server)?,
        };
        let digest_path = format!("/cluster/digest?index={index}");
        let fetch_digest = async |(member, node): &(MemberStatus, Node)| match &node.reply {
            Ok(_) => get_json::<Digest>(&session.client, &node.url, &digest_path).await,
            Err(why) => Err(out_of_reach(member, node).unwrap_or(format!("{}: {why}", node.url))),
        };
        let answers = join_all(members.iter().map(fetch_digest)).await;
        let mut digests = Vec::new();
        for (member, answer) in members.iter().map(|(it, _)| &it.id).zip(answers) {
            let (report, digest_or_error) = match &answer {
                Ok(body) => (Some(body), body.digest.clone()),
                Err(why) => {
                    problems.push(format!("cannot get the digest of {member}: {why}"));
                    (None, crate::suggest::complete(why))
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

/// Appends a log entry that makes every member compute its digest. Returns the entry's index.
async fn request_digests(session: &Session, servers: &[ServerUrl]) -> Result<u64, String> {
    let request_from = async |server: &ServerUrl| {
        let request = HttpRequest::new(hyper::Method::POST, "/cluster/digest");
        let reply = session.client.request_to_server(server, request).await;
        let reply = reply.map_err(|error| error.to_string())?;
        let entry = serde_json::from_slice::<AppendedEntry>(&reply.body);
        entry.map(|it| it.index).map_err(|_| problem_from_response(&reply).to_string())
    };
    ask_until_success(servers, request_from).await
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
        session.print_warning(format!("test keys may be left: kv delete {} --prefix", args.prefix));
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

//! `kv upgrade status` and `kv upgrade finish`, for every cluster of the shard map.

use carp::{ClusterName, ShardMap};
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use kv_api::json::problem::{ProblemJson, WriteOutcome};
use kv_api::json::upgrade::{LEVEL_FLOOR, UpgradeStatus};
use kv_client::internal::level_of;
use kv_client::internal::pool::{HttpRequest, HttpResponse};
use kv_client::{Client, Error, Problem, ServerUrl, problem_from_response};
use serde_json::json;

use crate::args::UpgradeCommand;
use crate::cluster::{discover_clusters, member_url};
use crate::exit::{CliError, DENIED, NO_SERVER, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::output::{self, Table, field_text};
use crate::session::Session;
use crate::survey::{Cluster, require_same_cluster};

pub async fn run(session: &Session, command: UpgradeCommand) -> Result<(), CliError> {
    let clusters = discover_clusters(session).await?;
    let mut answers = join_all(clusters.iter().map(|cluster| fetch_status(session, cluster))).await;
    let can_finish = |answer: &Result<(_, UpgradeStatus), _>| {
        answer.as_ref().is_ok_and(|(_, status)| status.problem.is_none())
    };
    // There is no way back, so begin only if all clusters can follow.
    let is_finishing = command == UpgradeCommand::Finish;
    if is_finishing && answers.iter().all(can_finish) {
        for answer in &mut answers {
            let Ok((server, _)) = answer else { continue };
            let request = HttpRequest::new(Method::POST, "/cluster/upgrade/finish");
            let status =
                parse_status(server, session.client.request_to_server(server, request).await);
            *answer = status.map(|status| (server.clone(), status));
        }
    }

    let headings = ["cluster", "member", "version", ">max level", ">prepared", "problem"];
    let (mut table, mut clusters_json, mut errors) =
        (Table::new(&headings), Vec::new(), Vec::new());
    for (cluster, answer) in clusters.iter().zip(answers) {
        let prefix = cluster.name.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
        let status = answer.as_ref().ok().map(|(_, status)| status);
        let error = answer.as_ref().err().map(|error| &error.message);
        clusters_json.push(json!({ "name": cluster.name, "status": status, "error": error }));
        match answer {
            Err(error) => errors.push(CliError::new(error.code, prefix + &error.message)),
            Ok((_, status)) => {
                for it in &status.members {
                    let row = json!([
                        cluster.name,
                        it.id,
                        it.version,
                        it.max_level,
                        it.prepared_level,
                        it.problem
                    ]);
                    table.add_row(row.as_array().into_iter().flatten().map(field_text));
                }
                match &status.problem {
                    Some(why) if is_finishing => {
                        errors.push(CliError::new(UNHEALTHY, prefix + why))
                    }
                    _ => session.print_note(prefix + &summary(&status)),
                }
            }
        }
    }
    output::print_data(session.format, &table, &json!({ "clusters": clusters_json }))?;
    let Some(code) = errors.first().map(|error| error.code) else { return Ok(()) };
    Err(CliError::new(code, Vec::from_iter(errors.into_iter().map(|it| it.message)).join("; ")))
}

/// For a command that would give a wrong result below the floor, where only a cluster of 0.7.0 serves. Every
/// cluster counts, because keys can move.
pub async fn require_floor(client: &Client, map: Option<&ShardMap>) -> Result<(), Error> {
    let clusters =
        map.map_or(vec![None], |map| Vec::from_iter(map.members().iter().map(|it| Some(&it.id))));
    for cluster in clusters {
        if level_of(client, cluster).await? < LEVEL_FLOOR {
            return Err(below_floor(cluster));
        }
    }
    Ok(())
}

/// The refusal of [`require_floor`]. A cluster has no name if there is no map.
pub fn below_floor(cluster: Option<&ClusterName>) -> Error {
    let name = cluster.map_or("the cluster".to_owned(), |it| format!("cluster {it}"));
    let title = format!("{name} is below level {LEVEL_FLOOR}: run kv upgrade finish");
    Error::InvalidRequest(Problem { title, ..Problem::default() })
}

/// The level of a cluster, and what remains to be done.
pub fn summary(status: &UpgradeStatus) -> String {
    let UpgradeStatus { level, max_level, problem, .. } = status;
    match problem.clone().or_else(|| status.describe_prepared_members()) {
        why if status.rises_by_itself() => format!(
            "at level {level}; its data migrates by itself once all members run this release{}",
            why.map_or(String::new(), |why| format!(": {why}"))
        ),
        Some(why) => format!("at level {level}; {why}"),
        None if level < max_level => format!(
            "at level {level}; all members support level {max_level}: run kv upgrade finish, which \
             locks older programs out"
        ),
        None => format!("at level {level}, the highest that its members support"),
    }
}

/// The status of a cluster, and the server that has reported it. All members are tried.
pub async fn fetch_status(
    session: &Session,
    cluster: &Cluster,
) -> Result<(ServerUrl, UpgradeStatus), CliError> {
    let cluster_status = cluster.status(session).await;
    let members = cluster_status.iter().flat_map(|it| &it.members);
    let other_members =
        members.filter_map(|it| member_url(it).ok()).filter(|it| !cluster.servers.contains(it));
    let (mut first_error, mut address_error) = (None, None);
    for server in cluster.addresses().cloned().chain(other_members) {
        let identity = match &cluster_status {
            _ if cluster.name.is_none() && session.is_given(&server) => Ok(()),
            Ok(status) => require_same_cluster(session, &server, status).await,
            Err(why) => Err(why.clone()),
        };
        if let Err(why) = identity {
            // A given server may well belong to another cluster of the map.
            if cluster.servers.contains(&server) || !session.is_given(&server) {
                address_error.get_or_insert(CliError::no_server(why));
            }
            continue;
        }
        let request = HttpRequest::get("/cluster/upgrade");
        let reply = session.client.request_to_server(&server, request).await;
        match parse_status(&server, reply) {
            Ok(status) => return Ok((server, status)),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    let no_address = || CliError::no_server("no node URL is known for the cluster");
    Err(first_error.or(address_error).unwrap_or_else(no_address))
}

fn parse_status(
    server: &ServerUrl,
    reply: Result<HttpResponse, Error>,
) -> Result<UpgradeStatus, CliError> {
    let reply = reply?;
    if reply.status.is_success() {
        return serde_json::from_slice(&reply.body).map_err(CliError::from_library);
    }
    let outcome = ProblemJson::parse(&reply.body).outcome;
    let code = match reply.status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => DENIED,
        StatusCode::CONFLICT => UNHEALTHY,
        _ if outcome == Some(WriteOutcome::Unknown) => OUTCOME_UNKNOWN,
        _ => NO_SERVER,
    };
    Err(CliError::new(code, format!("{server}: {}", problem_from_response(&reply))))
}

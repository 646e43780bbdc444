//! `kv health` and `kv cluster-status`: the health of each node, and the members of each cluster as
//! reported by its leader.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kv_api::headers::EPOCH;
use kv_api::json::status::{ClusterReport, ClusterStatus, Health, MemberStatus};
use kv_client::internal::RECOVERY_HINT;
use kv_client::internal::pool::HttpRequest;
use kv_client::{Client, Error, ServerUrl, problem_from_response};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::exit::{CliError, UNHEALTHY, require_all_answers};
use crate::output::{self, Table, field_text};
use crate::received::Received;
use crate::session::Session;
use crate::survey::{Cluster, Node, Survey};

/// If a server has not answered a question after this time, the next one is asked as well.
pub const ASK_NEXT_AFTER: Duration = Duration::from_secs(1);

/// A row of `kv health`.
struct CheckedNode {
    cluster: Option<String>,
    server: String,
    /// The error says why `server` is invalid.
    node: Result<Node, String>,
}

/// `kv health`: exit code 0 if all nodes are healthy, 8 if some are not, 3 if none answers.
pub async fn health(session: &Session) -> Result<(), CliError> {
    let (clusters, discovery) = clusters_to_diagnose(session).await;
    let nodes = join_all(clusters.iter().map(|cluster| check_nodes(session, cluster))).await;
    let nodes = Vec::from_iter(nodes.into_iter().flatten());

    let has_leader = |cluster: &Option<String>| {
        let nodes = nodes.iter().filter(|it| it.cluster == *cluster);
        nodes.filter_map(|it| it.node.as_ref().ok()?.health()).any(|it| it.leader.is_some())
    };

    let mut table = Table::new(&["cluster", "server", "id", "role", "leader", ">term", "status"]);
    let mut nodes_json = Vec::new();
    let (mut answered_count, mut healthy_count) = (0, 0);
    for CheckedNode { cluster, server, node } in &nodes {
        let health = node.as_ref().ok().and_then(Node::health);
        let json = node.as_ref().ok().and_then(Node::health_json);
        let complete = |text: &str| match node {
            Ok(node) => node.complete_advice(session, cluster.is_some(), text),
            Err(_) => text.to_owned(),
        };
        answered_count += usize::from(json.is_some());
        // The node itself may be well, but the store is not.
        let problems = json.iter().flat_map(|it| it["problems"].as_array()).flatten();
        let store_problem = problems
            .filter(|it| {
                matches!(it["code"].as_str(), Some("shard-map" | "split-cluster" | "uncommitted"))
            })
            .find_map(|it| it["message"].as_str());
        let is_healthy = health.as_ref().is_some_and(Health::is_ok) && store_problem.is_none();
        healthy_count += usize::from(is_healthy);
        let status = match (&health, node.as_ref().and_then(|it| it.reply.as_ref())) {
            (Some(health), _) => {
                store_problem.filter(|_| health.is_ok()).unwrap_or(&health.status).to_owned()
            }
            (None, Ok(reply)) if json.is_some() => reply.status.as_u16().to_string(),
            (None, Ok(reply)) => format!("unexpected status {}", reply.status.as_u16()),
            (None, Err(why)) => why.clone(),
        };
        let status = if has_leader(cluster) { without_recovery(&status) } else { status };
        let health = health.as_ref();
        if let Some(Health { id, warning, damage, .. }) = health {
            warning
                .iter()
                .chain(damage)
                .take(1)
                .for_each(|note| session.print_note(format!("{id}: {}", complete(note))));
        }
        table.add_row([
            cluster.clone().unwrap_or_else(|| "-".to_owned()),
            server.clone(),
            field_text(health.map(|it| &it.id)),
            field_text(health.map(|it| &it.role)),
            field_text(health.map(|it| &it.leader)),
            field_text(health.map(|it| &it.term)),
            complete(&status),
        ]);
        nodes_json.push(json!({
            "cluster": cluster, "server": server, "ok": is_healthy,
            "status": status, "health": json,
        }));
    }
    output::print_data(
        session.format,
        &table,
        &json!({ "ok": healthy_count == nodes.len(), "nodes": nodes_json }),
    )?;
    match (answered_count, healthy_count) {
        (0, _) => Err(CliError::no_server("no node answers")),
        (_, healthy_count) if healthy_count == nodes.len() => discovery,
        _ => Err(CliError::new(
            UNHEALTHY,
            format!("{healthy_count} of {} nodes are healthy", nodes.len()),
        )),
    }
}

/// What a node says, for a cluster that has a leader. A node that is cut off cannot know of that leader,
/// beside which a recovery would lose writes.
pub fn without_recovery(text: &str) -> String {
    text.replace(RECOVERY_HINT, "; the others have a leader, so check the network of this node")
}

/// For the given servers of a store without a shard map. A command may reach any of them.
pub fn warn_of_other_stores<'a>(session: &Session, nodes: impl Iterator<Item = &'a Node>) {
    let clusters =
        BTreeMap::from_iter(nodes.filter_map(|it| Some((it.health()?.cluster?, &it.url))));
    if 1 < clusters.len() {
        let places = Vec::from_iter(
            clusters.iter().map(|(cluster, url)| format!("{url} is in cluster {cluster}")),
        );
        session.print_warning(format!(
            "the servers belong to different stores, so a command may reach any of them: {}",
            places.join(", ")
        ));
    }
}

/// Checks the known servers of a cluster, and then any other members that its status lists.
async fn check_nodes(session: &Session, cluster: &Cluster) -> Vec<CheckedNode> {
    let Survey { listed, mut members, .. } = cluster.survey(session).await;
    if cluster.name.is_none() {
        warn_of_other_stores(session, listed.iter());
    }
    // A given server that is another node must not hide the member that is missing there.
    members.retain(|(member, found)| {
        let is_there = |node: &Node| found.as_ref().is_ok_and(|it| it.url == node.url);
        let is_ok = |node: &Node| node.health().is_some_and(|it| it.is_ok());
        !listed.iter().any(|it| it.is(member) || (is_there(it) && !is_ok(it)))
    });
    let row = |url: String, node: Result<Node, String>| {
        let server = node.as_ref().map_or(url, |it| it.url.to_string());
        CheckedNode { cluster: cluster.name.clone(), server, node }
    };
    let listed = listed.into_iter().map(|it| row(it.url.to_string(), Ok(it)));
    listed.chain(members.into_iter().map(|(member, node)| row(member.url, node))).collect()
}

/// The URL of a member in a cluster's status.
pub fn member_url(member: &MemberStatus) -> Result<ServerUrl, String> {
    let url = member.url.parse();
    url.map_err(|why| format!("cannot contact {}: {why}", member.id))
}

/// `kv cluster-status`: exit code 0 if every cluster has a leader that reaches all members.
pub async fn status(session: &Session) -> Result<(), CliError> {
    let (clusters, discovery) = clusters_to_diagnose(session).await;
    let answers = join_all(clusters.iter().map(|it| status_or_reason(session, it))).await;

    let headings =
        ["cluster", "member", "role", "url", "reachable", ">match", ">lag", ">rtt ms", "problem"];
    let mut table = Table::new(&headings);
    let mut clusters_json = Vec::new();
    for (cluster, answer) in clusters.iter().zip(&answers) {
        let name = cluster.name.clone().unwrap_or_else(|| "-".to_owned());
        match answer {
            Ok(status) => {
                for member in &status.members {
                    table.add_row([
                        name.clone(),
                        member.id.clone(),
                        member.role.clone(),
                        member.url.clone(),
                        field_text(member.reachable),
                        field_text(member.match_index),
                        field_text(member.lag),
                        field_text(member.rtt_ms),
                        field_text(&member.problem),
                    ]);
                }
                session.print_note(format!("{name}: {}{}", summary(status), priorities(status)));
            }
            Err(why) => session.print_warning(format!("{name}: {why}")),
        }
        let (status, error) = (answer.as_ref().ok(), answer.as_ref().err());
        clusters_json.push(json!({ "name": cluster.name, "status": status, "error": error }));
    }
    output::print_data(session.format, &table, &json!({ "clusters": clusters_json }))?;
    require_all_answers(&answers)?;
    let problems: Vec<String> =
        answers.iter().flatten().filter_map(|it| require_healthy(it).err()).collect();
    match problems.is_empty() {
        true => discovery,
        false => Err(CliError::new(UNHEALTHY, problems.join("; "))),
    }
}

/// A node that has no status says why in its health.
async fn status_or_reason(
    session: &Session,
    cluster: &Cluster,
) -> Result<Received<ClusterStatus>, String> {
    let reason_of = async |server| {
        let health = Node::probe(session, server).await.health().filter(|it| !it.is_ok())?;
        Some(format!("{server}: {}", health.status))
    };
    match cluster.status(session).await {
        Err(why) => Err(join_all(cluster.servers.iter().map(reason_of))
            .await
            .into_iter()
            .flatten()
            .next()
            .unwrap_or(why)),
        status => status,
    }
}

/// Checks that a cluster has a leader that reaches all members. The error says what is wrong.
pub fn require_healthy(status: &ClusterStatus) -> Result<(), String> {
    if status.leader.is_none() {
        return Err("there is no leader".to_owned());
    }
    let members = status.members.iter();
    let unreachable_members =
        members.filter(|it| it.reachable == Some(false) || it.problem.is_some());
    let unreachable_members: Vec<String> =
        unreachable_members.map(|member| member.id.clone()).collect();
    match unreachable_members.is_empty() {
        true => Ok(()),
        false => Err(format!("the leader does not reach {}", unreachable_members.join(", "))),
    }
}

/// A one-line summary: the leader and how many more node failures the cluster survives, or why
/// there is no leader.
fn summary(status: &ClusterStatus) -> String {
    if status.leader.is_none() {
        let members = status.members.iter();
        let voters: Vec<_> = members.filter(|member| member.voter).collect();
        let reachable_count = voters.iter().filter(|member| member.reachable == Some(true)).count();
        return format!(
            "no leader: {} reaches {reachable_count} of {} voters, and {} are needed",
            status.id,
            voters.len(),
            status.quorum
        );
    }
    format!(
        "leader {}, term {}, revision {}, failure tolerance: {}",
        field_text(&status.leader),
        status.term,
        status.revision,
        field_text(status.failure_tolerance)
    )
}

/// The end of the summary, if any member is preferred as the leader.
fn priorities(status: &Received<ClusterStatus>) -> String {
    let report: ClusterReport = serde_json::from_value(status.json.clone()).unwrap_or_default();
    let preferred = report.leader_priorities.iter().filter(|(_, priority)| **priority != 0);
    let list: Vec<_> = preferred.map(|(name, priority)| format!("{name} {priority}")).collect();
    if list.is_empty() {
        String::new()
    } else {
        format!(", leader priorities: {}", list.join(", "))
    }
}

/// The clusters of the shard map. Without a map, the servers given on the command line are one
/// cluster. Fails if there may be a map that cannot be read, because clusters would be left out.
pub async fn discover_clusters(session: &Session) -> Result<Vec<Cluster>, CliError> {
    match session.client.shard_map().await {
        Ok(Some(map)) => Ok(Cluster::all_of(session, &map)),
        Ok(None) => Ok(vec![Cluster::given(session)]),
        Err(Error::Denied(_)) if has_no_map(session).await => Ok(vec![Cluster::given(session)]),
        Err(error) => {
            let CliError { code, message, .. } = error.into();
            Err(CliError::new(code, format!("cannot find out which clusters there are: {message}")))
        }
    }
}

/// The clusters for a command that explains what is wrong. If they cannot be discovered, it still
/// examines the given servers, and returns the error if it finds no other.
pub async fn clusters_to_diagnose(session: &Session) -> (Vec<Cluster>, Result<(), CliError>) {
    match discover_clusters(session).await {
        Ok(clusters) => (clusters, Ok(())),
        Err(error) => (vec![Cluster::given(session)], Err(error)),
    }
}

/// Finds out without a token that there is no map: a server with a map sends its epoch in every
/// answer.
async fn has_no_map(session: &Session) -> bool {
    let client = &session.client;
    let ask = |server| client.request_to_server(server, HttpRequest::get("/livez"));
    let replies = join_all(client.settings().servers.iter().map(ask)).await;
    let mut replies = replies.iter().flatten().filter(|it| it.status.is_success()).peekable();
    replies.peek().is_some() && replies.all(|reply| reply.header(&EPOCH).is_none())
}

/// The first answer that is a success, or else the last error. The requests start one after the
/// other, but one that hangs does not hold up the rest.
pub async fn first_success<T>(
    mut requests: impl Iterator<Item: Future<Output = Result<T, String>>>,
) -> Result<T, String> {
    let mut last_error = "no node URL is known for the cluster".to_owned();
    let mut pending = FuturesUnordered::new();
    loop {
        pending.extend(requests.next());
        match tokio::time::timeout(ASK_NEXT_AFTER, pending.next()).await {
            Ok(Some(Ok(json))) => return Ok(json),
            Ok(Some(Err(why))) => last_error = why,
            Ok(None) => return Err(last_error),
            Err(_) => {}
        }
    }
}

/// Asks the servers of a cluster one after the other, until `ask` succeeds. Returns the last error
/// if `ask` fails for all of them.
pub async fn ask_until_success<T>(
    servers: &[ServerUrl],
    ask: impl AsyncFn(&ServerUrl) -> Result<T, String>,
) -> Result<T, String> {
    let mut result = Err("no node URL is known for the cluster".to_owned());
    for server in servers {
        result = ask(server).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

/// The JSON object that a server returns for a `GET` of `path_and_query`. An error message begins
/// with the server's URL.
pub async fn get_json<T: DeserializeOwned>(
    client: &Client,
    server: &ServerUrl,
    path_and_query: &str,
) -> Result<Received<T>, String> {
    let reply = client.request_to_server(server, HttpRequest::get(path_and_query)).await;
    let reply = reply.map_err(|error| format!("{server}: {}", message_without_url(&error)))?;
    let object = serde_json::from_slice(&reply.body).ok().filter(|_| reply.status.is_success());
    object.ok_or_else(|| format!("{server}: {}", problem_from_response(&reply)))
}

/// The message of an error, without the server's URL at its beginning.
pub fn message_without_url(error: &Error) -> String {
    match error {
        Error::Unavailable(why) | Error::Timeout(why) => {
            why.split_once(": ").map_or(why.as_str(), |(_, why)| why).to_owned()
        }
        other => other.to_string(),
    }
}

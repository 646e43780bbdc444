//! Finds the nodes of a cluster from this machine. Behind a forwarded port, the addresses that nodes
//! and shard maps advertise lead nowhere, or to another store. So the given servers say which
//! cluster and which members are meant, and whoever answers elsewhere has to have their ids.

use futures_util::future::join_all;
use kv_api::json::status::{ClusterStatus, Health, MemberStatus};
use kv_client::ServerUrl;
use kv_client::internal::pool::{HttpRequest, HttpResponse};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::cluster::{ASK_NEXT_AFTER, first_success, get_json, member_url, message_without_url};
use crate::received::Received;
use crate::session::Session;
use crate::shard_map::server_urls;
use crate::suggest;

const STATUS_PATH: &str = "/cluster/status";
const ANOTHER_CLUSTER: &str = "another cluster answers at this address";

/// So many of the given servers are asked to pass a request on.
const RELAYS_MAX: usize = 3;

/// A cluster. It has a name only if it is listed in a shard map, which divides the keys among
/// several clusters.
pub struct Cluster {
    pub name: Option<String>,
    /// Its URLs in the map, or else the given servers.
    pub servers: Vec<ServerUrl>,
    /// The given servers that the map does not list. Each may lead to any of its clusters.
    unlisted: Vec<ServerUrl>,
}

/// An address, and its answer to `GET /health`.
#[derive(Clone)]
pub struct Node {
    pub url: ServerUrl,
    /// The error says why there is no answer, or none from the node that is meant.
    pub reply: Result<HttpResponse, String>,
}

/// Who answers for a cluster.
pub struct Survey {
    pub status: Result<Received<ClusterStatus>, String>,
    /// One node for each of the cluster's URLs. A given server stands in for a URL that fails.
    pub listed: Vec<Node>,
    /// The members in the status. The error is that of an invalid URL.
    pub members: Vec<(MemberStatus, Result<Node, String>)>,
}

impl Cluster {
    /// The cluster of the given servers.
    pub fn given(session: &Session) -> Cluster {
        let servers = session.client.settings().servers.clone();
        Cluster { name: None, servers, unlisted: Vec::new() }
    }

    /// One cluster for each member of the map.
    pub fn all_of(session: &Session, map: &carp::ShardMap) -> Vec<Cluster> {
        let listed = Vec::from_iter(map.members().iter().flat_map(server_urls));
        let mut unlisted = session.client.settings().servers.clone();
        unlisted.retain(|it| !listed.contains(it));
        let cluster_of = |member: &carp::Member| Cluster {
            name: Some(member.id.to_string()),
            servers: server_urls(member),
            unlisted: unlisted.clone(),
        };
        map.members().iter().map(cluster_of).collect()
    }

    /// The addresses that may lead to this cluster.
    pub fn addresses(&self) -> impl Iterator<Item = &ServerUrl> {
        self.unlisted.iter().chain(&self.servers)
    }

    /// The answer of any node of this cluster, for a path that takes `?cluster=`. A given server is
    /// asked to pass the request on, since the URLs in the map are meant for its network.
    pub async fn get_json<T: DeserializeOwned>(
        &self,
        session: &Session,
        path: &str,
        name_in: impl Fn(&T) -> Option<&str>,
    ) -> Result<Received<T>, String> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let relayed = self.name.as_ref().map(|name| format!("{path}{separator}cluster={name}"));
        let relays = session.client.settings().servers.iter().zip(relayed.iter().cycle());
        let is_ours = |it: &T| self.name.is_none() || name_in(it) == self.name.as_deref();
        let (given, others): (Vec<_>, Vec<_>) =
            self.addresses().partition(|it| session.is_given(it));
        let ask = |server| get_checked(session, server, path, &is_ours);
        let relays = relays.map(|(server, path)| get_checked(session, server, path, &is_ours));
        match first_success(relays.take(RELAYS_MAX).chain(given.into_iter().map(ask))).await {
            // These come last, because a cluster of another store may have the same name.
            Err(_) if !others.is_empty() => first_success(others.into_iter().map(ask)).await,
            answer => answer,
        }
    }

    /// The status that the leader reports, or another node if the leader does not answer.
    pub async fn status(&self, session: &Session) -> Result<Received<ClusterStatus>, String> {
        let mut status = self.get_json(session, STATUS_PATH, name_in_map).await?;
        // While a leader does not answer, the others elect a new one. So ask a second time.
        for _ in 0..2 {
            let Some(leader) = status.leader.as_ref().filter(|it| **it != status.id) else { break };
            let url: Option<ServerUrl> = status.leader_url.as_ref().and_then(|it| it.parse().ok());
            let servers = url.iter().chain(self.addresses().filter(|it| Some(*it) != url.as_ref()));
            let is_leader = |it: &ClusterStatus| it.cluster == status.cluster && it.id == *leader;
            let answers = servers.map(|it| get_checked(session, it, STATUS_PATH, &is_leader));
            if let Ok(of_leader) = first_success(answers).await {
                return Ok(of_leader);
            }
            match self.get_json(session, STATUS_PATH, name_in_map).await {
                Ok(newer) if newer.leader != status.leader => status = newer,
                _ => break,
            }
        }
        Ok(status)
    }

    pub async fn survey(&self, session: &Session) -> Survey {
        let probes = join_all(self.addresses().map(|it| Node::probe(session, it)));
        let (mut known, status) = tokio::join!(probes, self.status(session));
        let find = async |it: &MemberStatus| (it.clone(), find_member(session, it, &known).await);
        let members = join_all(status.iter().flat_map(|it| &it.members).map(find)).await;
        let is_stranger = |health: Health| match &status {
            Ok(status) => health.cluster.is_some_and(|it| it != status.cluster),
            // A healthy node of this cluster would have sent the status.
            Err(_) => health.is_ok(),
        };
        let mut listed = known.split_off(self.unlisted.len());
        for node in listed.iter_mut().filter(|it| !session.is_given(&it.url)) {
            let is_advertised =
                |it| member_url(it).is_ok_and(|url| is_same_address(&url, &node.url));
            if let Some((member, Ok(found))) = members.iter().find(|it| is_advertised(&it.0))
                && !node.is(member)
            {
                *node = found.clone();
            } else if node.health().is_some_and(is_stranger) {
                node.reply = Err(ANOTHER_CLUSTER.to_owned());
            }
        }
        Survey { status, listed, members }
    }
}

impl Node {
    pub async fn probe(session: &Session, url: &ServerUrl) -> Node {
        let reply = session.client.request_to_server(url, HttpRequest::get("/health")).await;
        Node { url: url.clone(), reply: reply.map_err(|error| message_without_url(&error)) }
    }

    /// The JSON object in the answer; `None` if the node did not answer with one.
    pub fn health_json(&self) -> Option<Value> {
        serde_json::from_slice(&self.reply.as_ref().ok()?.body).ok().filter(Value::is_object)
    }

    /// `None` also if the node has answered with a problem, such as a missing token.
    pub fn health(&self) -> Option<Health> {
        serde_json::from_value(self.health_json()?).ok()
    }

    /// Completes the commands in this node's advice. Without a map, a node that was not given is in
    /// the cluster of those that were.
    pub fn complete_advice(&self, session: &Session, has_map: bool, text: &str) -> String {
        match has_map || session.is_given(&self.url) {
            true => suggest::complete_from(&self.url, text),
            false => suggest::complete(text),
        }
    }

    pub fn is(&self, member: &MemberStatus) -> bool {
        self.health().is_some_and(|it| it.node_id == member.node_id)
    }
}

/// A member's own address is preferred, because another may be that of a load balancer.
async fn find_member(
    session: &Session,
    member: &MemberStatus,
    known: &[Node],
) -> Result<Node, String> {
    let url = member_url(member)?;
    let at_own_address = async {
        match known.iter().find(|it| it.url == url) {
            Some(node) => node.clone(),
            None => Node::probe(session, &url).await,
        }
    };
    if let Some(found) = known.iter().find(|it| it.is(member)) {
        let direct = tokio::time::timeout(ASK_NEXT_AFTER, at_own_address).await;
        return Ok(direct.ok().filter(|it| it.is(member)).unwrap_or_else(|| found.clone()));
    }
    let mut node = at_own_address.await;
    if let (Ok(reply), false) = (&node.reply, node.is(member)) {
        node.reply = Err(match node.health() {
            Some(_) => "another node answers at this address".to_owned(),
            None => kv_client::problem_from_response(reply).to_string(),
        });
    }
    Ok(node)
}

/// Why a member cannot be asked, unless its cluster says that it is down.
pub fn out_of_reach(member: &MemberStatus, node: &Node) -> Option<String> {
    let why = node.reply.as_ref().err().filter(|_| member.reachable != Some(false))?;
    Some(format!(
        "it cannot be reached from here ({}: {why}); if it runs, add an address of it to -s",
        node.url
    ))
}

/// Fails unless a node of the cluster with this status answers at `server`.
pub async fn require_same_cluster(
    session: &Session,
    server: &ServerUrl,
    status: &ClusterStatus,
) -> Result<(), String> {
    let is_ours = |it: &ClusterStatus| it.cluster == status.cluster;
    get_checked(session, server, STATUS_PATH, &is_ours).await.map(drop)
}

pub fn is_same_address(a: &ServerUrl, b: &ServerUrl) -> bool {
    let [a, b] = [a, b].map(|it| it.authority().replace("localhost:", "127.0.0.1:"));
    a == b
}

fn name_in_map(status: &ClusterStatus) -> Option<&str> {
    status.carp_epoch.and(status.cluster_name.as_ref()).map(|it| it.as_str())
}

async fn get_checked<T: DeserializeOwned>(
    session: &Session,
    server: &ServerUrl,
    path: &str,
    is_meant: &impl Fn(&T) -> bool,
) -> Result<Received<T>, String> {
    let answer = get_json::<T>(&session.client, server, path).await?;
    if is_meant(&answer) { Ok(answer) } else { Err(format!("{server}: {ANOTHER_CLUSTER}")) }
}

//! Finds the clusters to back up, and in each a node that works. Both are looked up for every
//! backup, because clusters and nodes come and go.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join_all, select_ok};
use kv_api::headers::{CLUSTER, OWN_PART, STORE_ID};
use kv_api::json::status::ClusterStatus;
use kv_client::internal::backup_from;
use kv_client::{BackupStream, Client, Error, HttpRequest, ServerUrl, problem_from_response};

use super::encryption::{Objection, require_plain};
use crate::cluster::{get_json, member_url};
use crate::exit::CliError;
use crate::session::Session;
use crate::shard_map::server_urls;

/// How long a node may take to answer before the next one is asked as well.
const HEAD_START: Duration = Duration::from_millis(250);

/// The node that sends the backup of a cluster.
#[derive(Clone)]
pub struct Source {
    /// The cluster's name in the shard map; empty without a map.
    pub cluster: String,
    pub server: ServerUrl,
    /// A client that asks no other node.
    pub client: Client,
    /// Whether `server` only passes the requests on to the cluster.
    is_relayed: bool,
    cluster_id: String,
    /// What the node calls its cluster and its store, if it says so.
    name: Option<String>,
    store_id: Option<String>,
    members: Vec<ServerUrl>,
    /// The name and the URL of each voter.
    pub voters: Vec<(String, ServerUrl)>,
}

impl Source {
    /// The path and query of a request to the cluster.
    pub fn target(&self, path: &str) -> String {
        if self.is_relayed { relayed(path, &self.cluster) } else { path.to_owned() }
    }

    pub async fn backup(&self, set: Option<u64>) -> Result<BackupStream, Error> {
        backup_from(&self.client, &self.target("/backup"), set).await
    }
}

fn relayed(path: &str, cluster: &str) -> String {
    format!("{path}?cluster={cluster}")
}

/// What one backup passes on to the next.
#[derive(Default)]
pub struct Sources {
    /// Whether the backup goes into files, and `--plain` is not given.
    refuses_encrypted: bool,
    last: Vec<Source>,
    /// The clusters of the shard map that have answered the last time, even if others have not.
    pub answering_shards: Vec<Source>,
    rotation: usize,
}

impl Sources {
    pub fn new(refuses_encrypted: bool) -> Sources {
        Sources { refuses_encrypted, ..Sources::default() }
    }

    /// Fails if the backups of these clusters may not be written.
    pub async fn check_encryption(&self, found: &[Source]) -> Result<(), Objection> {
        if self.refuses_encrypted { require_plain(found).await } else { Ok(()) }
    }

    pub async fn find(&mut self, session: &Session) -> Result<Vec<Source>, CliError> {
        self.answering_shards.clear();
        let given = &session.client.settings().servers;
        let mut servers = given.clone();
        let members = self.last.iter().flat_map(|source| &source.members);
        servers.extend(members.filter(|it| !given.contains(it)).cloned());
        // The address of a former member may belong to any cluster by now.
        let known_ids = BTreeSet::from_iter(self.last.iter().map(|it| &it.cluster_id));
        let is_wanted =
            |it: &Source| given.contains(&it.server) || known_ids.contains(&it.cluster_id);
        let first = self.first_to_answer(session, servers, "", &is_wanted).await?;
        let sources = match first.client.shard_map().await? {
            Some(map) => {
                let find = async |member: &carp::Member| {
                    let (id, urls) = (member.id.as_str(), server_urls(member));
                    let is_same_store = |it: &Source| {
                        it.store_id
                            .as_ref()
                            .zip(first.store_id.as_ref())
                            .is_none_or(|(a, b)| a == b)
                    };
                    let may_be_member = |it: &Source| {
                        is_same_store(it) && it.name.as_ref().is_none_or(|name| name == id)
                    };
                    let direct = self.first_to_answer(session, urls, id, &may_be_member).await;
                    let (error, direct): (fn(String) -> Error, _) = match direct {
                        Err(Error::Unavailable(why)) => (Error::Unavailable, why),
                        Err(Error::Timeout(why)) => (Error::Timeout, why),
                        result => return result,
                    };
                    // The URLs in the map may lead nowhere from here, as behind a forwarded port.
                    let is_member = |it: &Source| may_be_member(it) && it.name.is_some();
                    match self.first_to_answer(session, given.clone(), id, &is_member).await {
                        Err(_) => probe_through(&first, id)
                            .await
                            .map_err(|why| error(format!("{direct}; and through {why}"))),
                        found => found,
                    }
                };
                let answers = join_all(map.members().iter().map(find)).await;
                self.answering_shards = answers.iter().flatten().cloned().collect();
                answers.into_iter().collect::<Result<_, _>>()?
            }
            None => vec![first],
        };
        for Source { cluster, cluster_id, server, .. } in &sources {
            if self.last.iter().any(|it| it.cluster == *cluster && it.cluster_id != *cluster_id) {
                CliError::other(format!(
                    "{server} belongs to another cluster now, {cluster_id}; the backups of the \
                     former one are kept"
                ))
                .print();
            }
        }
        self.last.clone_from(&sources);
        Ok(sources)
    }

    /// Lets other nodes go first, after one has answered and then failed.
    pub fn prefer_other_nodes(&mut self) {
        self.rotation += 1;
    }

    async fn first_to_answer(
        &self,
        session: &Session,
        servers: Vec<ServerUrl>,
        cluster: &str,
        is_wanted: &dyn Fn(&Source) -> bool,
    ) -> Result<Source, Error> {
        if servers.is_empty() {
            return Err(Error::Unavailable(format!("cluster {cluster} has no URL")));
        }
        let in_order = servers.iter().cycle().skip(self.rotation % servers.len());
        let ask = async |(position, server): (u32, &ServerUrl)| {
            tokio::time::sleep(HEAD_START * position).await;
            match probe(session, server, cluster).await {
                Ok(source) if is_wanted(&source) => Ok(Ok(source)),
                Ok(_) => Err(Error::Unavailable(format!("{server} belongs to another cluster"))),
                Err(error @ Error::Denied(_)) => Ok(Err(error)),
                Err(error) => Err(error),
            }
        };
        select_ok((0..servers.len() as u32).zip(in_order).map(|it| Box::pin(ask(it)))).await?.0
    }
}

async fn probe(session: &Session, server: &ServerUrl, cluster: &str) -> Result<Source, Error> {
    let client = session.client.for_server(server)?;
    // A linearizable read shows that the node has a leader, and is not far behind.
    let mut read = HttpRequest::get("/kv?limit=1&keys");
    read.headers.insert(&OWN_PART, 1.into());
    let reply = client.request_to_server(server, read).await?;
    let problem = problem_from_response(&reply);
    match problem.status {
        200 => {}
        401 | 403 => return Err(Error::Denied(problem)),
        _ => return Err(Error::Unavailable(format!("{server}: {problem}"))),
    }
    // A copy of the cluster refuses this.
    let map = client.request_to_server(server, HttpRequest::get("/carp")).await?;
    if !cluster.is_empty() && !map.status.is_success() {
        return Err(Error::Unavailable(format!("{server}: {}", problem_from_response(&map))));
    }
    let status = get_json::<ClusterStatus>(&client, server, "/cluster/status")
        .await
        .map_err(Error::Unavailable)?;
    Ok(Source {
        cluster: cluster.to_owned(),
        server: server.clone(),
        client,
        is_relayed: false,
        cluster_id: status.cluster.clone(),
        name: map.header(&CLUSTER).map(str::to_owned),
        store_id: map.header(&STORE_ID).map(str::to_owned),
        members: status.members.iter().filter_map(|member| member_url(member).ok()).collect(),
        voters: voters_of(&status),
    })
}

fn voters_of(status: &ClusterStatus) -> Vec<(String, ServerUrl)> {
    let voters = status.members.iter().filter(|it| it.voter);
    voters.filter_map(|it| Some((it.id.clone(), member_url(it).ok()?))).collect()
}

/// Reaches `cluster` through a node of another one, which checks who answers.
async fn probe_through(relay: &Source, cluster: &str) -> Result<Source, String> {
    let target = relayed("/cluster/status", cluster);
    let status = get_json::<ClusterStatus>(&relay.client, &relay.server, &target).await?;
    Ok(Source {
        cluster: cluster.to_owned(),
        is_relayed: true,
        cluster_id: status.cluster.clone(),
        name: Some(cluster.to_owned()),
        members: Vec::new(),
        voters: voters_of(&status),
        ..relay.clone()
    })
}

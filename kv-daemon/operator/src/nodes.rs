//! Talks to the nodes of a cluster, with the CA and the token from its secrets.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kv_client::http::Method;
use kv_client::json::status::{ClusterStatus, Health};
use kv_client::tls::{ALPN_HTTP, ClientTls, TlsFiles};
use kv_client::{Client, HttpRequest, HttpResponse, Settings, problem_from_response};

use crate::Result;
use crate::objects::Objects;
use crate::resource::{KvCluster, REPLICAS_MAX};
use crate::view::{Member, Node, Raft};

const TIMEOUT: Duration = Duration::from_secs(3);
/// How often, and after which pause, a node is asked whether the end of its log is committed.
const COMMIT_POLLS_MAX: usize = 20;
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Nodes<'a> {
    cluster: &'a KvCluster,
    tls: Option<Arc<ClientTls>>,
    token: Option<String>,
}

impl<'a> Nodes<'a> {
    /// Fails if a secret lacks something, so that no pod is replaced by one that cannot start.
    pub async fn new(objects: Objects<'a>) -> Result<Nodes<'a>> {
        let spec = &objects.cluster.spec;
        let mut nodes = Nodes { cluster: objects.cluster, tls: None, token: None };
        if let Some(name) = &spec.tls_secret {
            let [ca, _, _] = read_secret(objects, name, ["ca.crt", "tls.crt", "tls.key"]).await?;
            // The client reads certificates only from files.
            let mut file = tempfile::NamedTempFile::new()?;
            file.write_all(&ca)?;
            let files = TlsFiles { authorities: Some(file.path().into()), ..TlsFiles::default() };
            let tls = ClientTls::read(files, ALPN_HTTP, false);
            let why =
                |_| format!("ca.crt in the secret {name} must be a certificate in PEM format");
            nodes.tls = Some(Arc::new(tls.map_err(why)?));
        }
        if let Some(name) = &spec.tokens_secret {
            let [token, _] = read_secret(objects, name, ["operator-token", "tokens"]).await?;
            nodes.token = Some(String::from_utf8_lossy(&token).trim().to_owned());
        }
        if let Some(name) = &spec.encryption_secret {
            read_secret(objects, name, ["key"]).await?;
        }
        Ok(nodes)
    }

    /// A client that asks only this node.
    pub fn client(&self, ordinal: u32) -> Result<Client> {
        let mut settings = Settings::new(vec![self.cluster.url(ordinal).parse()?]);
        settings.timeout = TIMEOUT;
        settings.use_shard_map = false;
        settings.tls = self.tls.clone();
        settings.token = self.token.clone();
        Ok(Client::new(settings))
    }

    /// Returns the node, and what it says is wrong.
    pub async fn probe(&self, ordinal: u32) -> Result<(Node, String)> {
        let client = self.client(ordinal)?;
        let read = send(&client, Method::GET, "/readyz?sync").await?;
        let response = send(&client, Method::GET, "/health").await?;
        // An unhealthy node sends its report too. A node that refuses the token does not.
        let report = serde_json::from_slice::<Health>(&response.body).ok();
        let health =
            report.filter(|it| !it.node_id.is_empty()).ok_or_else(|| refusal(&response))?;
        let serves = read.status.is_success() && health.is_ok();
        let problem = match (serves, health.is_ok()) {
            (true, _) => String::new(),
            (false, true) => "a linearizable read has failed".to_owned(),
            (false, false) => health.status,
        };
        Ok((Node { id: health.node_id, cluster_id: health.cluster, serves }, problem))
    }

    /// Asks a node that has just done a linearizable read, and so knows all earlier changes.
    pub async fn raft(&self, ordinal: u32) -> Result<Raft> {
        let client = self.client(ordinal)?;
        let status = cluster_status(&client).await?;
        let ordinal_of =
            |name: &str| (0..REPLICAS_MAX).find(|it| self.cluster.pod_name(*it) == name);
        let members = status.members.iter().map(|member| Member {
            node_id: member.node_id.clone(),
            ordinal: ordinal_of(&member.id),
            is_voter: member.voter,
        });
        Ok(Raft {
            cluster_id: status.cluster.clone(),
            leader: status.leader.as_deref().and_then(ordinal_of),
            members: members.collect(),
            is_committed: !status.changing && is_committed(&client, &status).await?,
            level: status.level,
            level_max: status.max_level,
        })
    }

    pub async fn finish_upgrade(&self, ordinal: u32) -> Result<()> {
        require(&self.client(ordinal)?, Method::POST, "/cluster/upgrade/finish").await.map(drop)
    }
}

/// A node reports the newest members in its log. They are committed once that whole log is.
async fn is_committed(client: &Client, status: &ClusterStatus) -> Result<bool> {
    let mut later = status.clone();
    for _ in 0..COMMIT_POLLS_MAX {
        if status.last_log_index <= later.commit_index {
            return Ok(later.term == status.term && later.config_digest == status.config_digest);
        }
        tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
        later = cluster_status(client).await?;
    }
    Ok(false)
}

async fn cluster_status(client: &Client) -> Result<ClusterStatus> {
    Ok(serde_json::from_slice(&require(client, Method::GET, "/cluster/status").await?.body)?)
}

async fn require(client: &Client, method: Method, path: &str) -> Result<HttpResponse> {
    let response = send(client, method, path).await?;
    if response.status.is_success() { Ok(response) } else { Err(refusal(&response).into()) }
}

async fn send(client: &Client, method: Method, path: &str) -> Result<HttpResponse> {
    let server = &client.settings().servers[0];
    Ok(client.request_to_server(server, HttpRequest::new(method, path)).await?)
}

fn refusal(response: &HttpResponse) -> String {
    format!("the node refuses the operator: {}", problem_from_response(response))
}

async fn read_secret<const N: usize>(
    objects: Objects<'_>,
    name: &str,
    keys: [&str; N],
) -> Result<[Vec<u8>; N]> {
    let secret = objects.api::<Secret>().get_opt(name).await?;
    let mut data = secret.and_then(|secret| secret.data).unwrap_or_default();
    let values = keys.map(|key| data.remove(key).unwrap_or_default().0);
    if values.iter().any(Vec::is_empty) {
        return Err(format!("create the secret {name} with the keys {}", keys.join(", ")).into());
    }
    Ok(values)
}

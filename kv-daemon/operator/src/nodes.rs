//! Talks to the nodes of a cluster, with the CA and the token from its secrets.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kv_api::json::status::{ClusterStatus, HealthReport};
use kv_client::http::Method;
use kv_client::tls::{ALPN_HTTP, ClientTls, TlsFiles};
use kv_client::{Client, HttpRequest, HttpResponse, Settings, problem_from_response};

use crate::Result;
use crate::manifests::READY_PATH;
use crate::objects::Objects;
use crate::resource::{KvCluster, REPLICAS_MAX};
use crate::view::{Member, Node, Raft};

const TIMEOUT: Duration = Duration::from_secs(3);
/// How often, and after which pause, a node is asked whether the end of its log is committed.
const COMMIT_POLLS_MAX: usize = 20;
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The metrics for each quota: how much is used, and the limit.
const QUOTA_METRICS: [(&str, &str); 2] =
    [("kv_store_used_bytes", "kv_store_quota_bytes"), ("kv_values_bytes", "kv_values_quota_bytes")];

/// What the secrets of a cluster hold for the operator.
#[derive(Default)]
pub struct Credentials {
    tls: Option<Arc<ClientTls>>,
    token: Option<String>,
    /// The nodes' certificate, in PEM format.
    pub certificate: Option<Vec<u8>>,
}

pub struct Nodes<'a> {
    pub cluster: &'a KvCluster,
    pub credentials: Credentials,
}

impl Credentials {
    /// Fails if a secret lacks something, so that no pod is replaced by one that cannot start.
    pub async fn read(objects: Objects<'_>) -> Result<Credentials> {
        let (spec, mut credentials) = (&objects.cluster.spec, Credentials::default());
        if let Some(name) = &spec.tls_secret {
            let [ca, certificate, _] =
                read_secret(objects, name, ["ca.crt", "tls.crt", "tls.key"]).await?;
            // The client reads certificates only from files.
            let mut file = tempfile::NamedTempFile::new()?;
            file.write_all(&ca)?;
            let files = TlsFiles { authorities: Some(file.path().into()), ..TlsFiles::default() };
            let tls = ClientTls::read(files, ALPN_HTTP, false);
            let why =
                |_| format!("ca.crt in the secret {name} must be a certificate in PEM format");
            credentials.tls = Some(Arc::new(tls.map_err(why)?));
            credentials.certificate = Some(certificate);
        }
        if let Some(name) = &spec.tokens_secret {
            let [token, _] = read_secret(objects, name, ["operator-token", "tokens"]).await?;
            credentials.token = Some(String::from_utf8_lossy(&token).trim().to_owned());
        }
        if let Some(name) = &spec.encryption_secret {
            read_secret(objects, name, ["key"]).await?;
        }
        Ok(credentials)
    }
}

impl Nodes<'_> {
    /// A client that asks only this node.
    pub fn client(&self, ordinal: u32) -> Result<Client> {
        let mut settings = Settings::new(vec![self.cluster.url(ordinal).parse()?]);
        settings.timeout = TIMEOUT;
        settings.use_shard_map = false;
        settings.tls = self.credentials.tls.clone();
        settings.token = self.credentials.token.clone();
        Ok(Client::new(settings))
    }

    /// Returns the node, and why it does not serve or refuses writes.
    pub async fn probe(&self, ordinal: u32) -> Result<(Node, String)> {
        let client = self.client(ordinal)?;
        let read = send(&client, Method::GET, &format!("{READY_PATH}&sync")).await?;
        let response = send(&client, Method::GET, "/health").await?;
        // An unhealthy node sends its report too. A node that refuses the token does not.
        let report = serde_json::from_slice::<HealthReport>(&response.body).ok();
        let report =
            report.filter(|it| !it.health.node_id.is_empty()).ok_or_else(|| refusal(&response))?;
        let metrics = send(&client, Method::GET, "/metrics").await?.body;
        Ok(node_of(read.status.is_success(), report, &String::from_utf8_lossy(&metrics)))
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

pub fn node_of(serves: bool, report: HealthReport, metrics: &str) -> (Node, String) {
    let (health, problems) = (report.health, report.problems.unwrap_or_default());
    let metric = |name: &str| {
        metrics
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok())
    };
    let over_quota = QUOTA_METRICS.iter().find_map(|(used, limit)| {
        let (used, limit) = metric(used).zip(metric(limit)).filter(|(used, limit)| limit < used)?;
        Some(format!(
            "it stores {} MiB, but its quota is {} MiB",
            used.div_ceil(1 << 20),
            limit >> 20
        ))
    });
    // A disk that is only slow has the problem `storage` too.
    let lacks_room =
        |code| code == "log-full" || code == "storage" && metric("kv_wal_has_room") == Some(0);
    let full_disk = problems.iter().find(|it| lacks_room(it.code.as_str()));
    let shortage = full_disk.map(|it| it.message.clone()).or(over_quota);
    // The probe skips these waits. As mere warnings, the same codes do not become the status.
    let wait = problems.iter().find(|it| {
        matches!(it.code.as_str(), "shard-map" | "rights") && it.message == health.status
    });
    let node = Node {
        id: health.node_id.clone(),
        cluster_id: health.cluster.clone(),
        serves,
        refusal: wait.map(|it| it.message.clone()),
        is_full: shortage.is_some(),
        is_damaged: problems.iter().any(|it| it.code == "damage"),
        problems: problems.iter().map(|it| format!("{}: {it}", it.code)).collect(),
    };
    let problem = match (serves, health.is_ok()) {
        (true, _) => shortage.unwrap_or_default(),
        (false, true) => "a linearizable read has failed".to_owned(),
        (false, false) => health.status,
    };
    (node, problem)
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

//! What a node reports about itself and its cluster. Fields that an older server lacks get their
//! default, and those that a newer one adds are ignored.

use std::collections::BTreeMap;

use carp::ClusterName;
use serde::{Deserialize, Serialize};

/// The fields of `/health` that every server has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct Health {
    /// `ok`, or the first problem.
    pub status: String,
    /// Something that needs attention, but does not fail a check yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The damage that this node has found since its start, and what was done about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// The name of this node.
    pub id: String,
    /// The Raft id of this node, in hexadecimal.
    pub node_id: String,
    /// The id of the cluster; `None` until the node belongs to one.
    pub cluster: Option<String>,
    pub role: String,
    pub leader: Option<String>,
    pub leader_url: Option<String>,
    pub term: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub last_log_index: u64,
    pub revision: u64,
    pub version: String,
    pub uptime_s: u64,
    /// Whether the node is healthy, as the string `true` or `false`. Programs that were written for
    /// etcd read this field.
    pub health: String,
}

impl Health {
    /// Whether the HTTP status is 200.
    pub fn is_ok(&self) -> bool {
        self.status == "ok"
    }
}

/// The body of `/health`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Health"))]
#[non_exhaustive]
pub struct HealthReport {
    #[serde(flatten)]
    pub health: Health,
    /// What is wrong with this node, or soon will be. Servers before 0.3.0 leave it out.
    pub problems: Option<Vec<NodeProblem>>,
}

/// An entry in the list of a node's problems.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NodeProblem {
    /// The kind of problem, for programs. A code keeps its meaning.
    pub code: String,
    /// What is wrong.
    pub message: String,
    /// What to do.
    pub advice: String,
}

impl HealthReport {
    pub fn new(health: Health, problems: Vec<NodeProblem>) -> HealthReport {
        HealthReport { health, problems: Some(problems) }
    }
}

impl NodeProblem {
    pub fn new(code: &str, message: &str, advice: &str) -> NodeProblem {
        NodeProblem { code: code.into(), message: message.into(), advice: advice.into() }
    }
}

impl std::fmt::Display for NodeProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}; {}", self.message, self.advice)
    }
}

/// The body of `/cluster/status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "ClusterStatus"))]
#[non_exhaustive]
pub struct ClusterReport {
    #[serde(flatten)]
    pub status: ClusterStatus,
    /// The `--leader-priority` of each member that this node has heard from, by name. Servers before
    /// 0.3.0 leave it out.
    #[serde(default)]
    pub leader_priorities: BTreeMap<String, u32>,
}

impl ClusterReport {
    pub fn new(status: ClusterStatus, leader_priorities: BTreeMap<String, u32>) -> ClusterReport {
        ClusterReport { status, leader_priorities }
    }
}

/// The fields of `/cluster/status` that every server has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct ClusterStatus {
    pub cluster: String,
    /// The name of the cluster in the shard map, which assigns keys to clusters.
    pub cluster_name: Option<ClusterName>,
    /// The version number of the shard map, if there is a map.
    pub carp_epoch: Option<u64>,
    /// The name of this node.
    pub id: String,
    pub term: u64,
    pub leader: Option<String>,
    pub leader_url: Option<String>,
    pub commit_index: u64,
    pub applied_index: u64,
    pub last_log_index: u64,
    pub snapshot_index: u64,
    pub revision: u64,
    pub version: String,
    /// The level of the cluster, as far as this node has applied the log.
    pub level: u32,
    /// The highest level that this node supports.
    pub max_level: u32,
    /// The number of voters that must agree.
    pub quorum: usize,
    /// On the leader, how many more voters can fail: the number of reachable voters minus the
    /// quorum. `None` on other nodes, and if the leader cannot reach a quorum.
    pub failure_tolerance: Option<usize>,
    /// A digest that is equal on all nodes with the same membership.
    pub config_digest: String,
    /// Whether a change of the membership is in progress.
    pub changing: bool,
    pub members: Vec<MemberStatus>,
}

/// One member in `/cluster/status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct MemberStatus {
    /// The member's name, such as `node1`.
    pub id: String,
    /// The member's Raft node id, in hexadecimal.
    pub node_id: String,
    pub address: String,
    pub url: String,
    pub role: String,
    pub voter: bool,
    pub learner: bool,
    /// What a learner becomes when it has caught up: `voter`, or `voter instead of node3`.
    pub becomes: Option<String>,
    /// Why a learner that has caught up is not a voter yet, and what the operator can do about it.
    #[serde(rename = "waiting")]
    pub waiting_reason: Option<String>,
    pub reachable: Option<bool>,
    pub version: Option<String>,
    /// The highest level that the member supports.
    pub max_level: Option<u32>,
    pub term: Option<u64>,
    /// The index up to which the member has synced the log to its disk.
    pub match_index: Option<u64>,
    pub commit_index: Option<u64>,
    pub applied_index: Option<u64>,
    /// How many entries of the leader's log the member has not acknowledged yet.
    pub lag: Option<u64>,
    pub inflight_bytes: Option<u64>,
    /// How the leader replicates to the member: `probe`, `replicate` or `snapshot`.
    pub replication: Option<String>,
    pub last_contact_ms: Option<u64>,
    pub rtt_ms: Option<f64>,
    /// Why the member does not answer, or why it refuses this node's messages.
    pub problem: Option<String>,
}

/// The body of `GET /cluster/leader`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct Leader {
    pub id: String,
    pub node_id: String,
    pub address: String,
    pub url: String,
    pub term: u64,
}

/// The body of `/version`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Version"))]
#[non_exhaustive]
pub struct VersionReport {
    #[serde(flatten)]
    pub version: Version,
    /// As in etcd from 3.6 on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
}

impl VersionReport {
    pub fn new(version: Version, storage: Option<String>) -> VersionReport {
        VersionReport { version, storage }
    }
}

/// The fields of `/version` that every server has.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct Version {
    /// The commit that the program was built from.
    pub build: String,
    pub etcdcluster: String,
    pub etcdserver: String,
    pub name: String,
    pub version: String,
}

/// The body of `/config`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeConfig<S = NodeSettings> {
    pub address: String,
    pub carp_epoch: Option<u64>,
    pub cluster_name: Option<ClusterName>,
    pub name: String,
    pub settings: S,
}

/// The settings of a node. There is a further field for most flags of the server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(extend("additionalProperties" = true)))]
pub struct NodeSettings {
    /// In bytes.
    pub quota: Option<u64>,
    /// In bytes, if the flag is given.
    pub disk_quota: Option<u64>,
}

/// The answer to `POST /cluster/snapshot`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct Snapshot {
    /// The last log entry that it covers.
    pub index: u64,
    /// 0 if nothing has changed since the previous snapshot.
    pub bytes: u64,
    pub took_ms: u64,
}

/// The log entry that a request has appended.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AppendedEntry {
    pub index: u64,
}

/// A hash of a node's store at a log index.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Digest {
    pub digest: String,
    #[serde(default)]
    pub index: u64,
    #[serde(default)]
    pub revision: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_older_and_newer_servers_is_read() {
        let json = r#"{"id":"a","zone":7,"members":[{"id":"b","role":"witness","zone":8}]}"#;
        let status: ClusterStatus = serde_json::from_str(json).unwrap();
        assert_eq!((status.level, &*status.members[0].role), (0, "witness"));
    }
}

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
    /// `leader`, `follower`, `candidate` or `learner`; before Raft runs, `forming` or `starting`.
    pub role: String,
    /// The name of the leader; `None` if this node knows of none.
    pub leader: Option<String>,
    /// The URL at which the leader serves clients, if a leader is known.
    pub leader_url: Option<String>,
    /// The latest Raft term that this node knows.
    pub term: u64,
    /// The last log entry that this node knows to be committed.
    pub commit_index: u64,
    /// The last log entry that this node has applied to its store.
    pub applied_index: u64,
    /// The last entry in this node's log, which may not be committed yet.
    pub last_log_index: u64,
    /// The revision of this node's store, which may lag behind the leader's.
    pub revision: u64,
    /// The release that this node runs, such as `0.4.0`.
    pub version: String,
    /// The seconds since this node started.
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
    /// What is wrong with this node, or soon will be.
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
    /// The `--leader-priority` of each member that this node has heard from, by name.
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
    /// The id of the cluster, which is the same on all its members.
    pub cluster: String,
    /// The name of the cluster in the shard map, which assigns keys to clusters.
    pub cluster_name: Option<ClusterName>,
    /// The version number of the shard map, if there is a map.
    pub carp_epoch: Option<u64>,
    /// The name of this node.
    pub id: String,
    /// The latest Raft term that this node knows.
    pub term: u64,
    /// The name of the leader; `None` if this node knows of none.
    pub leader: Option<String>,
    /// The URL at which the leader serves clients, if a leader is known.
    pub leader_url: Option<String>,
    /// The last log entry that this node knows to be committed.
    pub commit_index: u64,
    /// The last log entry that this node has applied to its store.
    pub applied_index: u64,
    /// The last entry in this node's log, which may not be committed yet.
    pub last_log_index: u64,
    /// The last log entry that this node's snapshot covers; 0 without a snapshot.
    pub snapshot_index: u64,
    /// The revision of this node's store, which may lag behind the leader's.
    pub revision: u64,
    /// The release that this node runs, such as `0.4.0`.
    pub version: String,
    /// The level of the cluster, as far as this node has applied the log.
    pub level: u32,
    /// The highest level that this node supports.
    pub max_level: u32,
    /// The largest value that this node takes, in bytes. Release 0.7.0 does not say.
    pub value_bytes_max: Option<u64>,
    /// The number of voters that must agree.
    pub quorum: usize,
    /// On the leader, how many more voters can fail: the number of reachable voters minus the
    /// quorum. `None` on other nodes, and if the leader cannot reach a quorum.
    pub failure_tolerance: Option<usize>,
    /// A digest that is equal on all nodes with the same membership.
    pub config_digest: String,
    /// Whether a change of the membership is in progress.
    pub changing: bool,
    /// All voters and learners, sorted by name.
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
    /// The host and port at which other nodes reach it.
    pub address: String,
    /// Its address with `http://` or `https://`.
    pub url: String,
    /// `leader`, `follower` or `learner`. A node may also report itself as `candidate`.
    pub role: String,
    /// Whether it counts towards the quorum.
    pub voter: bool,
    /// Whether it receives the log without voting; the opposite of `voter`.
    pub learner: bool,
    /// What a learner becomes when it has caught up: `voter`, or `voter instead of node3`.
    pub becomes: Option<String>,
    /// Why a learner that has caught up is not a voter yet, and what the operator can do about it.
    #[serde(rename = "waiting")]
    pub waiting_reason: Option<String>,
    /// Whether it answers; `None` if the reporting node cannot tell.
    pub reachable: Option<bool>,
    /// The release that it runs; `None` unless it is known to be reachable.
    pub version: Option<String>,
    /// The highest level that the member supports.
    pub max_level: Option<u32>,
    /// Its Raft term; `None` if the reporting node cannot tell.
    pub term: Option<u64>,
    /// The index up to which the member has synced the log to its disk.
    pub match_index: Option<u64>,
    /// The last committed entry that it has, if known. For a follower, this is the leader's estimate.
    pub commit_index: Option<u64>,
    /// The last log entry that it has applied to its store, if known.
    pub applied_index: Option<u64>,
    /// How many entries of the leader's log the member has not acknowledged yet.
    pub lag: Option<u64>,
    /// The size of the entries that the leader has sent it and that are not acknowledged yet.
    pub inflight_bytes: Option<u64>,
    /// How the leader replicates to the member: `probe`, `replicate` or `snapshot`.
    pub replication: Option<String>,
    /// The time since the leader last heard from it; `None` for the leader, or if unknown.
    pub last_contact_ms: Option<u64>,
    /// The smoothed time from the leader's heartbeat to the member's answer, if it answers.
    pub rtt_ms: Option<f64>,
    /// Why the member does not answer, or why it refuses this node's messages.
    pub problem: Option<String>,
}

/// The body of `GET /cluster/leader`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct Leader {
    /// The leader's name, such as `node1`.
    pub id: String,
    /// Its Raft id, in hexadecimal.
    pub node_id: String,
    /// The host and port at which other nodes reach it.
    pub address: String,
    /// Its address with `http://` or `https://`.
    pub url: String,
    /// The Raft term in which it leads.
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
    /// The cluster version that is reported to etcd's clients.
    pub etcdcluster: String,
    /// The server version that is reported to etcd's clients.
    pub etcdserver: String,
    /// The name of the server's Cargo package.
    pub name: String,
    /// The release that this node runs, such as `0.4.0`.
    pub version: String,
}

/// The body of `/config`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeConfig<S = NodeSettings> {
    /// The host and port at which other nodes reach this one.
    pub address: String,
    /// The version number of the shard map, if there is a map.
    pub carp_epoch: Option<u64>,
    pub cluster_name: Option<ClusterName>,
    /// The name of this node, such as `node1`.
    pub name: String,
    /// The settings in effect, including defaults.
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
    /// How long the snapshot took; 0 if no new one was needed.
    pub took_ms: u64,
}

/// The log entry that a request has appended.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AppendedEntry {
    /// Its position in the Raft log, which is not a revision.
    pub index: u64,
}

/// A hash of a node's store at a log index.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Digest {
    /// Equal on all nodes that have the same data at this index.
    pub digest: String,
    /// The log entry at which the store was hashed.
    #[serde(default)]
    pub index: u64,
    /// The revision of the store at that entry.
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

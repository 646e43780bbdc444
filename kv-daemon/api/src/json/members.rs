//! The JSON bodies of requests that change a cluster's members or its leader.

use serde::{Deserialize, Serialize};

/// The body of `POST /cluster/nodes`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AddMemberRequest {
    /// The address of the node to add, as `host:port`.
    pub address: String,
    /// The node's name or node id. If given, it must match the node that answers at `address`.
    #[serde(alias = "node_id")]
    pub id: Option<String>,
    /// Whether the node becomes a voter once it has caught up; true by default.
    #[serde(default = "default_voter")]
    pub voter: bool,
}

/// The body of `PATCH /cluster/nodes/{id}`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateMemberRequest {
    /// The member's new address. The node must answer there.
    pub address: Option<String>,
    /// If `true`, a read replica (a member that does not vote) is promoted to a voter.
    pub voter: Option<bool>,
}

/// The body of `POST /cluster/leader`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TransferLeaderRequest {
    /// The name or node id of the new leader. If `None`, the most up-to-date follower is chosen.
    pub id: Option<String>,
}

/// The answer to `POST /cluster/leader`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TransferredLeader {
    /// False if that node was already the leader.
    pub changed: bool,
    /// The name of the leader.
    pub id: String,
}

/// The body of `POST /cluster/join`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// Members of the cluster to join, as `host:port`.
    pub addresses: Vec<String>,
    /// Whether the node becomes a voter once it has caught up; true by default.
    #[serde(default = "default_voter")]
    pub voter: bool,
}

/// The answer to `POST /cluster/join`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Joining {
    /// The id of the cluster, which `/health` shows once the node has joined.
    pub cluster: String,
}

fn default_voter() -> bool {
    true
}

//! Changes of the members of a cluster as JSON.

use serde::{Deserialize, Serialize};

/// The body of `POST /cluster/nodes`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddRequest {
    /// `host:port` at which the node runs.
    pub address: String,
    /// Its name or its node id. If given, the node at `address` must have it.
    #[serde(alias = "node_id")]
    pub id: Option<String>,
    /// Whether it becomes a voter when it has caught up.
    #[serde(default = "yes")]
    pub voter: bool,
}

/// The body of `PATCH /cluster/nodes/{id}`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateRequest {
    /// Its new address. The node must answer there.
    pub address: Option<String>,
    /// `true`: a read replica becomes a voter.
    pub voter: Option<bool>,
}

/// The body of `POST /cluster/leader`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferRequest {
    /// The name or node id of the new leader; `None`: the most up-to-date follower.
    pub id: Option<String>,
}

fn yes() -> bool {
    true
}

//! The body of an error response.

use std::collections::BTreeMap;

use carp::{ClusterName, Moved};
use serde::{Deserialize, Serialize};

/// Why a request has failed (RFC 9457).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "Problem", extend("required" = ["type", "title", "status", "detail"])))]
#[serde(default)]
pub struct ProblemJson {
    /// For programs, such as `urn:kv:no-key`. It does not change between versions.
    pub r#type: String,
    /// For people: a short summary of the error.
    pub title: String,
    /// The HTTP status code of the response.
    pub status: u16,
    /// For people: what to do next.
    pub detail: String,
    /// For writes: whether the store may have changed despite the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<WriteOutcome>,
    /// After a failed condition: the revision of the key, if it exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_revision: Option<u64>,
    /// The URL of the leader, if the node knows it.
    pub leader: Option<String>,
    /// The name of the node that reports the error.
    pub node: String,
    /// The latest Raft term that this node knows.
    pub term: u64,
    /// The revision of the store when the request failed, as far as this node knows.
    pub revision: u64,
    /// How long to wait before a retry; absent if the server suggests none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    // An `Option`, so that the outcome is read even if these fields cannot be.
    #[serde(flatten)]
    #[cfg_attr(feature = "schema", schemars(with = "ProblemFields"))]
    pub more: Option<ProblemFields>,
}

/// Whether a failed write was applied. Only after `not_applied` is it safe to send it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum WriteOutcome {
    NotApplied,
    Unknown,
    #[serde(other)]
    #[cfg_attr(feature = "schema", schemars(skip))]
    Unspecified,
}

/// The fields that only some types of problems have.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ProblemFields {
    /// `unreachable`, `map-missing`: the other cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    /// `moved`: the epoch of the shard map.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// `compacted`: where the history begins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_revision: Option<u64>,
    /// `moved`: the cluster that has the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<ClusterName>,
    /// `keys-apart`: the keys of each cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owners: Option<BTreeMap<ClusterName, Vec<String>>>,
    /// A delete of a range that has failed midway: the revisions at which clusters are known to have deleted keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
    /// `moved`: the slot of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<carp::Slot>,
    /// `moved`: how many owners the slot has had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot_epoch: Option<u32>,
    /// `moved`: the nodes of the owner.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub urls: Option<Vec<String>>,
}

impl ProblemJson {
    /// All fields are empty if the body is not a problem.
    pub fn parse(body: &[u8]) -> ProblemJson {
        serde_json::from_slice(body).unwrap_or_default()
    }

    /// The type without `urn:kv:`; `None` if the problem is not from a kv server.
    pub fn kind(&self) -> Option<&str> {
        self.r#type.strip_prefix("urn:kv:")
    }
}

impl From<Moved> for ProblemFields {
    fn from(moved: Moved) -> ProblemFields {
        ProblemFields {
            epoch: Some(moved.epoch.0),
            owner: Some(moved.owner),
            slot: Some(moved.slot),
            slot_epoch: Some(moved.slot_epoch),
            urls: Some(moved.urls),
            ..ProblemFields::default()
        }
    }
}

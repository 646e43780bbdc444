//! The answer to `POST /carp/leases`.

use carp::ClusterName;
use serde::{Deserialize, Serialize};

/// The leases that would keep slots from moving.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BlockingLeases {
    /// At most 100 of each cluster.
    pub leases: Vec<BlockingLease>,
    /// How many are not listed.
    pub more: usize,
    /// The clusters that did not answer.
    pub unchecked: Vec<ClusterName>,
    /// The data that would move; `null` if a cluster did not count it.
    #[serde(default)]
    pub moving: Option<Vec<MovingKeys>>,
}

/// What one cluster would send to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MovingKeys {
    /// The cluster that has the keys.
    pub from: ClusterName,
    /// The cluster that would get them.
    pub to: ClusterName,
    /// The number of keys.
    pub keys: u64,
    /// The size of the keys and their values.
    pub bytes: u64,
}

/// A lease whose keys cannot move together.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BlockingLease {
    /// The cluster that has the lease.
    pub cluster: ClusterName,
    /// Its id.
    pub id: u64,
    /// One of its keys, or the key that it was granted for, with escapes for bytes that are not ASCII.
    pub key: String,
}

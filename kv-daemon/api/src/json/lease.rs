//! A lease as JSON.

use serde::{Deserialize, Serialize};

use super::keys::KeyJson;
use crate::keys::LeaseInfo;

/// The body of `POST /leases`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct GrantRequest {
    /// The time to live, such as `30s`.
    pub ttl: String,
    /// The requested lease id, or 0 to let the store choose.
    #[serde(default)]
    pub id: u64,
}

/// The JSON form of a lease in a response. [`LeaseInfo`] describes the fields. Each element of
/// `keys` is `{"key":...}` with the key as text, or `{"key_b64":...}` with the key in base64.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Lease"))]
#[cfg_attr(feature = "schema", schemars(description = "A lease and its keys."))]
pub struct LeaseJson {
    /// Identifies the lease in `?lease=` and below `/leases/`.
    id: u64,
    /// The time to live, which starts again with each renewal.
    ttl_ms: u64,
    /// The time until the lease expires, which only the leader knows.
    left_ms: Option<u64>,
    /// The attached keys, in order; at most the first 1000.
    keys: Vec<KeyJson>,
    /// The number of attached keys, without those that the client may neither read nor write.
    key_count: u64,
    /// Who has asked for it. Only an administrator gets this, from a `GET` without `key` to the cluster of the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
}

/// The answer to `POST /leases`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GrantedLease {
    /// Identifies the lease in `?lease=` and below `/leases/`.
    pub id: u64,
    /// The time to live, which starts again with each renewal.
    #[serde(default)]
    pub ttl_ms: u64,
}

/// The answer to `GET /leases`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LeasePage {
    /// The ids in ascending order; at most 10000 per page.
    pub leases: Vec<u64>,
    /// The `after` of the following page, if there is one.
    pub next: Option<u64>,
}

impl From<LeaseInfo> for LeaseJson {
    fn from(lease: LeaseInfo) -> LeaseJson {
        let LeaseInfo { id, ttl_ms, left_ms, keys, key_count } = lease;
        let keys = keys.iter().map(|key| KeyJson::new(key)).collect();
        LeaseJson { id, ttl_ms, left_ms, keys, key_count, user: None }
    }
}

impl LeaseJson {
    /// Parses a lease. The error says what is wrong with the JSON.
    pub fn parse(json: &[u8]) -> Result<LeaseInfo, String> {
        let received: LeaseJson = serde_json::from_slice(json).map_err(|why| why.to_string())?;
        let LeaseJson { id, ttl_ms, left_ms, keys, key_count, .. } = received;
        let keys =
            keys.iter().map(KeyJson::decode).collect::<Option<_>>().ok_or("a key is missing")?;
        Ok(LeaseInfo { id, ttl_ms, left_ms, keys, key_count })
    }
}

//! A lease as JSON.

use kv_service::request::LeaseInfo;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{decode_bytes, insert_bytes};

/// The body of `POST /leases`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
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
pub struct LeaseJson {
    id: u64,
    ttl_ms: u64,
    left_ms: Option<u64>,
    keys: Vec<Map<String, Value>>,
    key_count: u64,
}

impl From<LeaseInfo> for LeaseJson {
    fn from(lease: LeaseInfo) -> LeaseJson {
        let LeaseInfo { id, ttl_ms, left_ms, keys, key_count } = lease;
        let encode_key = |key: &bytes::Bytes| {
            let mut fields = Map::new();
            insert_bytes(&mut fields, "key", key);
            fields
        };
        LeaseJson { id, ttl_ms, left_ms, keys: keys.iter().map(encode_key).collect(), key_count }
    }
}

impl LeaseJson {
    /// Parses a lease. The error says what is wrong with the JSON.
    pub(crate) fn parse(json: &[u8]) -> Result<LeaseInfo, String> {
        let received: LeaseJson = serde_json::from_slice(json).map_err(|why| why.to_string())?;
        let LeaseJson { id, ttl_ms, left_ms, keys, key_count } = received;
        let decode_key = |fields: &Map<String, Value>| {
            let text_field = |name| fields.get(name).and_then(Value::as_str);
            decode_bytes(text_field("key"), text_field("key_b64")).ok_or("a key is missing")
        };
        let keys = keys.iter().map(decode_key).collect::<Result<_, _>>()?;
        Ok(LeaseInfo { id, ttl_ms, left_ms, keys, key_count })
    }
}

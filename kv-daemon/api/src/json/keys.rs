//! The answers to writes of keys, and to lists of folders.

use crate::keys::Record;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use carp::ClusterName;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::ttl::WithTtl;
use super::{ItemJson, ValueEncoding, decode_bytes, encode_cursor};

/// A key as text, or in base64 if it is not UTF-8.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "Key"))]
pub struct KeyJson {
    /// The key as text; absent if `key_b64` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The key in base64, for keys that are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
}

/// The answer to `PUT /kv/{key}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WrittenKey {
    /// False if an existing value was replaced.
    pub created: bool,
    #[serde(flatten)]
    pub key: KeyJson,
    /// With `prev`: the record that was replaced, or null.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<super::ReceivedItem>"))]
    pub previous: Option<Value>,
    /// The revision of this write, which is the key's new `ETag`.
    pub revision: u64,
    /// The number of writes to the key since it was created, including this one.
    pub version: u64,
}

/// The answer to a delete of a key, a range or a lease.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeletedKeys {
    /// Set if a range was deleted in only this one of several clusters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    /// The number of keys.
    pub deleted: u64,
    /// With `prev`: the record that was deleted, or null.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<super::ReceivedItem>"))]
    pub previous: Option<Value>,
    /// The revision of the store after the delete; 9000000000000000 for a range in several clusters.
    pub revision: u64,
}

/// The answer to a delete of a range.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DeletedRange {
    #[serde(flatten)]
    pub keys: DeletedKeys,
    /// With several clusters: the revision of each cluster that has deleted keys, such as `a=12,b=7`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
}

impl DeletedRange {
    pub fn new(keys: DeletedKeys, position: Option<String>) -> DeletedRange {
        DeletedRange { keys, position }
    }
}

/// Like [`PageJson`](super::PageJson), but an item may be a folder, which has only a key.
#[derive(Debug, Serialize)]
pub struct FolderPageJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    count: usize,
    items: Vec<Value>,
    next: Option<String>,
    revision: u64,
    pub position: String,
}

impl KeyJson {
    pub fn new(key: &[u8]) -> KeyJson {
        match std::str::from_utf8(key) {
            Ok(text) => KeyJson { key: Some(text.to_owned()), key_b64: None },
            Err(_) => KeyJson { key: None, key_b64: Some(STANDARD.encode(key)) },
        }
    }

    pub fn decode(&self) -> Option<Bytes> {
        decode_bytes(self.key.as_deref(), self.key_b64.as_deref())
    }
}

impl FolderPageJson {
    pub fn new(
        page: &FolderPage,
        revision: u64,
        with_value: bool,
        encoding: ValueEncoding,
        ttls: &[Option<u64>],
    ) -> Self {
        let items = page.items.iter().enumerate().map(|(index, (key, record))| match record {
            Some(record) => json!(WithTtl {
                fields: ItemJson { key: Some(key), record, with_value, encoding },
                ttl_ms: ttls.get(index).copied().flatten(),
            }),
            None => json!(KeyJson::new(key)),
        });
        let next = page.next.as_deref().map(encode_cursor);
        let (count, position) = (items.len(), revision.to_string());
        FolderPageJson { cluster: None, count, items: items.collect(), next, revision, position }
    }
}

/// One page of the content of a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderPage {
    /// The keys and subfolders, in the order that the query asks for. Only keys have a record.
    pub items: Vec<(Bytes, Option<Record>)>,
    /// The last item if more pages follow. Pass it as `after` to get the next page.
    pub next: Option<Bytes>,
}

//! The id that all clusters of one store share, from level 7 on. Names cannot tell two stores apart:
//! most shard maps are called `kv`, and one map file may start several stores.
//!
//! A cluster gets the id from the first shard map that brings one, in the extra field `store_id` of its
//! JSON, and keeps it for good.

use std::fmt;
use std::num::NonZeroU64;

use bytes::Bytes;
use carp::ShardMap;
use serde::Deserialize;
use twox_hash::XxHash64;

use super::Store;
use super::lineage::Claim;
use super::shared::SharedStore;

/// A random number, written as 16 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreId(pub(super) NonZeroU64);

impl StoreId {
    /// The id of a new store.
    pub fn new(random_bits: u64) -> StoreId {
        StoreId(NonZeroU64::new(random_bits).unwrap_or(NonZeroU64::MIN))
    }

    /// Reads what `Display` writes.
    pub fn parse(text: &str) -> Option<StoreId> {
        NonZeroU64::new(u64::from_str_radix(text, 16).ok()?).map(StoreId)
    }

    /// The id of the store that a cluster belongs to.
    pub fn of(store: &SharedStore) -> Option<StoreId> {
        store.with_store(|store| store.store_id)
    }

    /// The id of the copy of a store whose map has got a new name.
    pub(super) fn derived(self, map_name: &str) -> StoreId {
        StoreId::new(XxHash64::oneshot(self.0.get(), map_name.as_bytes()))
    }

    pub(super) fn in_map_json(json: &[u8]) -> Option<StoreId> {
        #[derive(Deserialize)]
        struct Fields {
            store_id: String,
        }
        StoreId::parse(&serde_json::from_slice::<Fields>(json).ok()?.store_id)
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A map as it is sent to a cluster.
pub(crate) fn map_json(map: &ShardMap, id: Option<StoreId>, claim: Option<Claim>) -> Bytes {
    let mut json = map.to_json();
    if let Some(id) = id {
        json.insert_str(json.len() - 1, &format!(r#","store_id":"{id}""#));
    }
    if let Some(claim) = claim {
        json.insert_str(json.len() - 1, &format!(r#","claim":{}"#, serde_json::json!(claim)));
    }
    json.into()
}

impl Store {
    /// The id that this cluster passes on with `map`. Only members do, so that the coordinator can find
    /// out by asking them whether there is one.
    pub(crate) fn id_to_send_with(&self, map: &ShardMap) -> Option<StoreId> {
        map.member(self.ownership.as_ref()?.cluster()).and(self.store_id)
    }
}

//! The id that all clusters of one store share, from level 7 on. Names cannot tell two stores apart:
//! most shard maps are called `kv`, and one map file may start several stores.
//!
//! A cluster gets the id from the first shard map that brings one, in the extra field `store_id` of its
//! JSON. Only `kv carp attach --new-store` gives it another.

use std::fmt;
use std::num::NonZeroU64;

use carp::ShardMap;
use serde::Deserialize;

use super::Store;
use super::shared::SharedStore;

/// A random number, written as 16 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreId(pub(crate) NonZeroU64);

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

impl Store {
    /// The id that this cluster passes on with `map`. Only members do, so that the coordinator can find
    /// out by asking them whether there is one.
    pub(crate) fn id_to_send_with(&self, map: &ShardMap) -> Option<StoreId> {
        map.member(self.ownership.as_ref()?.cluster()).and(self.store_id)
    }
}

//! The id that all clusters of one store share, from level 7 on. Names cannot tell two stores apart:
//! most shard maps are called `kv`, and one map file may start several stores.
//!
//! A cluster gets the id from the first shard map that brings one, in the extra field `store_id` of its
//! JSON. Only `kv carp attach --new-store` gives it another.

use carp::ShardMap;
use easy_ext::ext;
use kv_api::store_id::StoreId;
use serde::Deserialize;

use super::Store;
use super::shared::SharedStore;

/// Where the id of a store is found.
#[ext(StoreIdOf)]
pub impl StoreId {
    /// The id of the store that a cluster belongs to.
    fn of(store: &SharedStore) -> Option<StoreId> {
        store.with_store(|store| store.store_id)
    }

    /// The id in the JSON of a shard map, if it has one.
    fn in_map_json(json: &[u8]) -> Option<StoreId> {
        #[derive(Deserialize)]
        struct Fields {
            store_id: String,
        }
        StoreId::parse(&serde_json::from_slice::<Fields>(json).ok()?.store_id)
    }
}

impl Store {
    /// The id that this cluster passes on with `map`. Only members do, so that the coordinator can find
    /// out by asking them whether there is one.
    pub(crate) fn id_to_send_with(&self, map: &ShardMap) -> Option<StoreId> {
        map.member(self.ownership.as_ref()?.cluster()).and(self.store_id)
    }
}

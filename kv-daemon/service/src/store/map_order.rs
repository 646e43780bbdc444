//! What a [`SetMap`](super::ownership::SetMap) asks of a cluster, and its JSON.
//!
//! An order with a map is that map's JSON, with the further fields `store_id` and `role`. A release without
//! [`MEMBER_ID_LEVEL`] ignores `role`, and refuses the other orders, as this one does below that level.

use bytes::Bytes;
use carp::{Epoch, ShardMap, ShardMapError};
use kv_api::store_id::StoreId;
use serde::{Deserialize, Serialize};

use super::level::MEMBER_ID_LEVEL;
use crate::store::store_id::StoreIdOf;

/// The module `place` says what each one does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapOrder {
    /// Take this map, and the id of its store.
    Take(Box<ShardMap>, Option<StoreId>, Role),
    /// Take part in no move, and take no map of an earlier term.
    Promise(Promise),
    /// Stop serving, because the map of this epoch does not list this cluster.
    Resign(Epoch),
}

/// As what a cluster takes a map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// As what it is already.
    #[default]
    Unchanged,
    /// The map is from the file of `--carp`, and nobody has confirmed that it means this cluster.
    Candidate,
    /// All other members have the map, which lists this cluster anew.
    Newcomer,
}

/// The first step of a new term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// The term.
    pub term: Epoch,
    /// The Raft cluster that is meant.
    pub cluster_id: u64,
    /// Whether it goes on serving.
    pub stays: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum WithoutMap {
    Promise(Promise),
    Resign(Epoch),
}

impl MapOrder {
    /// The order to take a map in the ordinary way.
    pub fn follow(map: &ShardMap, store_id: Option<StoreId>) -> MapOrder {
        MapOrder::Take(Box::new(map.clone()), store_id, Role::Unchanged)
    }

    /// For [`Request::SetMap`](crate::request::Request::SetMap).
    pub fn encode(&self) -> Bytes {
        let (map, store_id, role) = match *self {
            MapOrder::Take(ref map, store_id, role) => (map, store_id, role),
            MapOrder::Promise(it) => return json(WithoutMap::Promise(it)).into(),
            MapOrder::Resign(it) => return json(WithoutMap::Resign(it)).into(),
        };
        let mut text = map.to_json();
        if let Some(id) = store_id {
            text.insert_str(text.len() - 1, &format!(r#","store_id":"{id}""#));
        }
        if role != Role::Unchanged {
            text.insert_str(text.len() - 1, &format!(r#","role":{}"#, json(role)));
        }
        text.into()
    }

    /// The order as a store at `level` reads it.
    pub fn decode(text: &[u8], level: u32) -> Result<MapOrder, ShardMapError> {
        #[derive(Deserialize)]
        struct Fields {
            role: Role,
        }
        let store_id = StoreId::in_map_json(text);
        if level < MEMBER_ID_LEVEL {
            return Ok(MapOrder::follow(&ShardMap::from_json(text)?.without_ids(), store_id));
        }
        Ok(match serde_json::from_slice(text) {
            Ok(WithoutMap::Promise(it)) => MapOrder::Promise(it),
            Ok(WithoutMap::Resign(it)) => MapOrder::Resign(it),
            Err(_) => {
                let role = serde_json::from_slice(text).map(|it: Fields| it.role);
                let map = Box::new(ShardMap::from_json(text)?);
                MapOrder::Take(map, store_id, role.unwrap_or_default())
            }
        })
    }
}

fn json(value: impl Serialize) -> String {
    serde_json::to_string(&value).expect("strings and numbers always serialize")
}

//! The views of the shard map that a node offers, and its reports about slots and other clusters.

use std::fmt::Write as _;

use carp::slots::hashed_part;
use carp::{ClusterName, Ownership, ShardMap, Slot};
use serde::{Deserialize, Serialize};

/// How many members `/carp/route` lists: those with the highest scores for the slot. A score is a
/// weighted hash of member and slot. The member with the highest score usually owns the slot.
const RANKED_MEMBERS_MAX: usize = 5;

/// A cluster in the shard map.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct MapMember {
    /// The name of the cluster.
    pub id: String,
    /// With `format=ranges`: its slots in the form `0-3,7`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ranges: Option<String>,
    /// How many slots it owns.
    pub slots: usize,
    /// `active` or `draining`.
    pub state: String,
    /// Where clients and other clusters reach it.
    pub urls: Vec<String>,
    /// Its share of the slots, relative to the weights of the other clusters.
    pub weight: u32,
}

/// The answer to `GET /carp?format=ranges`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MapRanges {
    /// The version number of the shard map.
    pub epoch: u64,
    /// All clusters in the map, each with its `ranges`.
    pub members: Vec<MapMember>,
    /// The name of the shard map, which never changes.
    pub name: String,
}

/// The answer to `GET /carp?since=`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MapChanges {
    /// The slots whose owner differs between the two maps.
    pub changes: Vec<SlotChange>,
    /// The version number of the current map.
    pub epoch: u64,
    /// All clusters in the current map.
    pub members: Vec<MapMember>,
    /// The name of the shard map, which never changes.
    pub name: String,
    /// The epoch of the earlier map.
    pub since: u64,
}

/// A slot that has a new owner.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SlotChange {
    pub owner: ClusterName,
    pub slot: Slot,
    /// How many owners the slot has had.
    pub slot_epoch: Option<u32>,
}

/// Which cluster owns a slot or a key, and why.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SlotOwner {
    pub slot: Slot,
    pub owner: ClusterName,
    /// How many owners the slot has had.
    pub slot_epoch: u32,
    /// The version number of the shard map.
    pub epoch: u64,
    /// Where clients reach the owner.
    pub urls: Vec<String>,
    /// The state of the slot in the cluster that answers.
    pub here: String,
    pub moves_to: Option<ClusterName>,
    /// The clusters with the highest scores for the slot.
    pub rank: Vec<String>,
    /// For people: whether the owner has the slot because of its score, or for balance.
    pub why: String,
    /// The key in the request, with invalid UTF-8 replaced; absent if the request named a slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The part of the key that decides its slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hashed: Option<String>,
}

/// The answer to `GET /carp/stats`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct ClusterStats {
    /// The name of the cluster that answers.
    pub cluster: String,
    /// The name of the shard map.
    pub map: String,
    /// The version number of the shard map.
    pub epoch: u64,
    /// A hash that is equal in all clusters with the same map.
    pub digest: String,
    /// The number of slots in the whole map.
    pub slots: usize,
    /// How many slots this cluster serves now.
    pub slots_serving: usize,
    /// How many slots this cluster is receiving and does not serve yet.
    pub slots_importing: usize,
    /// Not counted with `top=0`.
    pub slots_with_keys: Option<usize>,
    /// The number of keys in this cluster.
    pub keys: u64,
    /// The total size of this cluster's keys and values.
    pub bytes: u64,
    /// How many requests this node has passed to another cluster.
    pub forwarded: u64,
    /// How many requests this node has answered with 421.
    pub misdirected: u64,
    /// All clusters in the current map.
    pub members: Vec<MapMember>,
    /// The largest slots.
    pub top: Vec<SlotStats>,
}

/// What one slot holds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct SlotStats {
    /// The number of the slot, from 0.
    pub slot: usize,
    /// How many keys it holds.
    pub keys: u64,
    /// The total size of its keys and values.
    pub bytes: u64,
}

/// The answer to `POST /carp/check`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct MapCheck {
    /// Whether every cluster has answered with the same map.
    pub agree: bool,
    /// The version number of the map on the node that answers.
    pub epoch: u64,
    /// One result for each cluster, beginning with the one that answers.
    pub clusters: Vec<CheckedCluster>,
}

/// How the map of a cluster compares with that of the node that answers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(!default))]
#[serde(default)]
pub struct CheckedCluster {
    /// The name of the cluster.
    pub id: String,
    /// Whether the state is `same`.
    pub agrees: bool,
    /// `same`, `older`, `newer`, `conflict` (another map with the same epoch) or `unknown`.
    pub state: String,
    /// The version number of its map; absent if the state is `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// A hash of its map; absent if the state is `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// Why the state is `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl MapMember {
    pub fn all_of(map: &ShardMap) -> Vec<MapMember> {
        let members = map.members().iter().zip(map.slot_counts());
        Vec::from_iter(members.map(|(member, slots)| MapMember {
            id: member.id.to_string(),
            ranges: None,
            slots,
            state: member.state.name().to_owned(),
            urls: member.urls.clone(),
            weight: member.weight,
        }))
    }
}

impl MapRanges {
    pub fn of(map: &ShardMap) -> MapRanges {
        let mut range_texts = vec![String::new(); map.members().len()];
        // Runs of consecutive slots with the same owner: (member index, first slot, last slot).
        let mut runs: Vec<(usize, Slot, Slot)> = Vec::new();
        for slot in map.slot_bits().all_slots() {
            let owner = map.owner(slot).map(|owner| &owner.id);
            let index = map.members().iter().position(|member| Some(&member.id) == owner);
            let Some(index) = index else { continue };
            match runs.last_mut() {
                Some((run_owner, _, end)) if *run_owner == index => *end = slot,
                _ => runs.push((index, slot, slot)),
            }
        }
        for (member_index, first, last) in runs {
            let text = &mut range_texts[member_index];
            let comma = if text.is_empty() { "" } else { "," };
            let written = match first == last {
                true => write!(text, "{comma}{first}"),
                false => write!(text, "{comma}{first}-{last}"),
            };
            written.expect("writing to a string cannot fail");
        }
        let mut members = MapMember::all_of(map);
        for (member, text) in members.iter_mut().zip(range_texts) {
            member.ranges = Some(text);
        }
        MapRanges { epoch: map.epoch().0, members, name: map.name().to_owned() }
    }
}

impl MapChanges {
    pub fn between(earlier: &ShardMap, map: &ShardMap) -> MapChanges {
        let changes = earlier.diff(map).into_iter().map(|change| SlotChange {
            owner: change.to.clone(),
            slot: change.slot,
            slot_epoch: map.slot_epoch(change.slot),
        });
        MapChanges {
            changes: changes.collect(),
            epoch: map.epoch().0,
            members: MapMember::all_of(map),
            name: map.name().to_owned(),
            since: earlier.epoch().0,
        }
    }
}

impl SlotOwner {
    pub fn of_key(ownership: &Ownership, key: &[u8]) -> SlotOwner {
        SlotOwner {
            key: Some(String::from_utf8_lossy(key).into_owned()),
            hashed: Some(String::from_utf8_lossy(hashed_part(key)).into_owned()),
            ..SlotOwner::of_slot(ownership, ownership.shard_map().slot(key))
        }
    }

    pub fn of_slot(ownership: &Ownership, slot: Slot) -> SlotOwner {
        let map = ownership.shard_map();
        let (owner, slot_epoch) = ownership.owner(slot);
        let state = ownership.slot_state(slot);
        let ranking: Vec<String> =
            map.rank(slot, RANKED_MEMBERS_MAX).iter().map(|member| member.id.to_string()).collect();
        let why = match ranking.first() {
            Some(first) if *first == owner.id.as_str() => {
                format!("{first} has the highest score for slot {slot}")
            }
            _ => format!(
                "{} has slot {slot} to keep the shares balanced with the fewest moves",
                owner.id
            ),
        };
        let target =
            map.target(slot).map(|target| &target.id).filter(|target| **target != owner.id);
        SlotOwner {
            slot,
            owner: owner.id.clone(),
            slot_epoch,
            epoch: map.epoch().0,
            urls: owner.urls.clone(),
            here: state.name().to_owned(),
            moves_to: target.cloned(),
            rank: ranking,
            why,
            key: None,
            hashed: None,
        }
    }
}

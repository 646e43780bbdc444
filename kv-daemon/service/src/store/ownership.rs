//! Which keys this cluster serves: the command that sets the shard map, and the checks that run
//! before every read and write. The rules for slots (groups of keys) are in [`carp::Ownership`],
//! and the commands that move slots in [`super::moves`].
//!
//! The command `SetMap` is encoded as:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | the kind of command: 2 |
//! | 1, n | length of this cluster's name, name |
//! | the rest | a `carp::ShardMap` or another order as JSON (`super::map_order`); at level 10, perhaps with a claim (`super::lineage`) |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use carp::{ClusterName, MapRefused, Ownership, ShardMap, ShardMapError, Slot, SlotState};
use kv_api::key_range::KeyRange;
use kv_api::store_id::StoreId;
use kv_api::transaction::{Command, routing_key};
use raft_core::state_machine::Malformed;

use super::Store;
use super::command::Reply;
use super::level::{MEMBER_ID_LEVEL, STORE_ID_LEVEL};
use super::map_order::MapOrder;
use super::record::{Key, StoredRecord};
use crate::reader::Reader;
use crate::store::command::CommandRules;

/// The first byte of [`SetMap`].
pub(crate) const SET_MAP_TAG: u8 = 2;

/// The command that makes this cluster use a new shard map (which assigns slots to clusters).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetMap {
    /// The name of this cluster.
    pub cluster: ClusterName,
    /// The `carp::ShardMap` as JSON.
    pub map_json: Bytes,
}

/// This cluster cannot serve a request now. Nothing was read or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WrongCluster {
    /// The request has to be routed again with the current shard map. Either all its keys belong to
    /// a single other cluster, or the request has a range that may span several clusters.
    /// `SeveralClusters` cannot be used for such a range, because it lists individual keys.
    Elsewhere,
    /// The request would change a slot that is about to move to another cluster. The request can be
    /// tried again in a moment.
    Frozen,
    /// The request names individual keys that belong to more than one cluster. Holds the keys,
    /// grouped by cluster.
    SeveralClusters(BTreeMap<ClusterName, Vec<Bytes>>),
}

/// What a request does with its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// How much one slot contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotLoad {
    /// The number of keys.
    pub keys: u64,
    /// The total size of the keys and their values.
    pub bytes: u64,
}

impl SetMap {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let name = self.cluster.as_str();
        // A name is 1 to 128 bytes long, so its length fits in one byte.
        let mut out = vec![SET_MAP_TAG, name.len() as u8];
        out.put_slice(name.as_bytes());
        out.put_slice(&self.map_json);
        Bytes::from(out.into_boxed_slice())
    }

    /// Decodes what [`encode`](SetMap::encode) returned. The shard map itself is not checked.
    pub fn decode(bytes: &Bytes) -> Result<SetMap, Malformed> {
        let mut reader = Reader::new("command to set the shard map", bytes);
        reader.u8("kind")?;
        let len = usize::from(reader.u8("length of a name")?);
        let name = reader.bytes(len, "name")?;
        let name = std::str::from_utf8(&name).ok().and_then(ClusterName::new);
        let cluster = name.ok_or_else(|| reader.malformed("invalid cluster name"))?;
        Ok(SetMap { cluster, map_json: reader.rest() })
    }
}

impl Store {
    /// The slots that this cluster owns; `None` if it has no shard map and owns all keys.
    pub fn ownership(&self) -> Option<&Arc<Ownership>> {
        self.ownership.as_ref()
    }

    /// Checks a new shard map without applying it. `cluster` is the name of this cluster. Returns
    /// the slots that this cluster would own under the map, or `None` if the cluster already uses
    /// the map. The error says why this cluster must not use the map.
    ///
    /// A cluster's first map is refused if it assigns stored keys to other clusters, because those
    /// keys would be lost. To find such keys, the check may visit all keys, which takes about 0.1 s
    /// per million keys.
    pub fn check_map(
        &self,
        cluster: &ClusterName,
        mut map: ShardMap,
    ) -> Result<Option<Ownership>, MapRefused> {
        if self.level < STORE_ID_LEVEL {
            map.drop_pins();
        }
        if self.level < MEMBER_ID_LEVEL {
            map = map.without_ids();
        }
        let (slots, seed) = (map.slot_bits(), map.seed());
        let count_lost_keys = |is_slot_lost: &[bool]| {
            let slot = |key: &Key| slots.slot_of(key.as_bytes(), seed);
            self.map.keys().filter(|key| is_slot_lost[usize::from(slot(key).0)]).count() as u64
        };
        Ownership::after_installing(self.ownership.as_deref(), cluster, map, count_lost_keys)
    }

    /// Returns the number of keys and bytes in each slot, in slot order; empty without a shard map.
    /// Visits all keys.
    pub fn slot_loads(&self) -> Vec<SlotLoad> {
        let Some(ownership) = &self.ownership else { return Vec::new() };
        let mut loads = vec![SlotLoad::default(); ownership.shard_map().slot_bits().slot_count()];
        for (key, stored) in self.filter_served_keys(self.map.iter()) {
            let Slot(slot) = ownership.shard_map().slot(key.as_bytes());
            let load = &mut loads[usize::from(slot)];
            load.keys += 1;
            load.bytes += (key.as_bytes().len() + stored.value_length()) as u64;
        }
        loads
    }

    pub(super) fn set_map(&mut self, SetMap { cluster, map_json }: SetMap) -> Reply {
        let order = MapOrder::decode(&map_json, self.level).map_err(MapRefused::Invalid);
        order
            .and_then(|order| self.apply_order(&cluster, order, &map_json))
            .unwrap_or_else(|refused| Reply::MapRefused(Box::new(refused)))
    }

    /// Takes a map that has to follow from the one in force.
    pub(super) fn follow_map(
        &mut self,
        cluster: &ClusterName,
        (map, id): (ShardMap, Option<StoreId>),
        claim_json: &[u8],
    ) -> Result<Reply, MapRefused> {
        let id = id.filter(|_| STORE_ID_LEVEL <= self.level);
        if let Some((ours, theirs)) = self.store_id.zip(id).filter(|(ours, theirs)| ours != theirs)
        {
            let [ours, theirs] = [ours, theirs].map(|it| format!("{} of store {it}", map.name()));
            return Err(MapRefused::Invalid(ShardMapError::DifferentMap { ours, theirs }));
        }
        let claim = self.check_claim(&map, claim_json).map_err(MapRefused::Invalid)?;
        let (epoch, is_first) = (map.epoch(), self.ownership.is_none());
        let next = self.check_map(cluster, map)?;
        self.store_id = self.store_id.or(id);
        let changed = next.map(|next| self.set_ownership_by_map(next)).is_some();
        self.follow_claim(claim, is_first);
        if is_first {
            self.await_rights_of_store();
        }
        Ok(Reply::MapSet { epoch, changed })
    }

    /// Checks that this cluster may execute a transaction now.
    pub(super) fn check_transaction_ownership(
        &self,
        command: &Command,
    ) -> Result<(), WrongCluster> {
        let Some(ownership) = &self.ownership else { return Ok(()) };
        if command.may_span_clusters(ownership) {
            return Err(WrongCluster::Elsewhere);
        }
        let access = if command.only_reads() { Access::Read } else { Access::Write };
        let keys = command.routing_keys();
        // A frozen slot is about to move and must not change. The routing keys of a transaction
        // show which slots the transaction uses. A transaction without routing keys may still write
        // to a key range, which can cover any slot. So refuse such a write if any slot is frozen.
        if keys.is_empty()
            && access == Access::Write
            && 0 < ownership.slot_count_in(SlotState::Frozen)
        {
            return Err(WrongCluster::Frozen);
        }
        check_ownership(ownership, &keys, access)
    }

    /// Whether this cluster answers reads of a key.
    pub(super) fn serves(&self, key: &[u8]) -> bool {
        self.ownership.as_ref().is_none_or(|ownership| ownership.serves(key))
    }

    /// Whether the store might contain keys that this cluster does not serve, because their slots
    /// are moving to or from another cluster.
    pub(super) fn may_have_hidden_keys(&self) -> bool {
        self.ownership.as_ref().is_some_and(|ownership| ownership.may_have_hidden_keys())
    }

    /// The same for one range. A move of other slots does not affect the range of a tag.
    pub(super) fn may_hide_keys_in(&self, range: &KeyRange) -> bool {
        self.may_have_hidden_keys() && routing_key(range).is_none_or(|key| !self.serves(key))
    }

    /// Leaves out the records that this cluster does not serve.
    pub(super) fn filter_served_keys<'a>(
        &'a self,
        records: impl Iterator<Item = (&'a Key, &'a StoredRecord)>,
    ) -> impl Iterator<Item = (&'a Key, &'a StoredRecord)> {
        let serves_all = !self.may_have_hidden_keys();
        records.filter(move |(key, _)| serves_all || self.serves(key.as_bytes()))
    }
}

/// Checks that this cluster serves all of these keys. For a write, also checks that no key is in a
/// frozen slot.
pub(crate) fn check_ownership(
    ownership: &Ownership,
    keys: &[&[u8]],
    access: Access,
) -> Result<(), WrongCluster> {
    let mut is_frozen = false;
    let mut is_served = |key: &&[u8]| {
        let state = ownership.state_of_key(key);
        is_frozen |= state == SlotState::Frozen;
        state.serves_reads()
    };
    if keys.iter().all(&mut is_served) {
        return if is_frozen && access == Access::Write {
            Err(WrongCluster::Frozen)
        } else {
            Ok(())
        };
    }
    let mut keys_by_owner: BTreeMap<ClusterName, Vec<Bytes>> = BTreeMap::new();
    let mut seen_keys = BTreeSet::new();
    for key in keys.iter().filter(|key| seen_keys.insert(**key)) {
        let (owner, _) = ownership.owner(ownership.shard_map().slot(key));
        keys_by_owner.entry(owner.id.clone()).or_default().push(Bytes::copy_from_slice(key));
    }
    Err(if keys_by_owner.len() == 1 {
        WrongCluster::Elsewhere
    } else {
        WrongCluster::SeveralClusters(keys_by_owner)
    })
}

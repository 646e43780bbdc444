//! Which keys this cluster serves: the command that sets the shard map, and the checks that every
//! read and write passes. The rules for slots (groups of keys) are in [`carp::Ownership`], and the
//! commands that move slots in [`super::moves`].
//!
//! The command `SetMap` is encoded as:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | the kind of command: 2 |
//! | 1, n | length of this cluster's name, name |
//! | the rest | the `carp::ShardMap` as JSON |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use carp::{MapRefused, MemberId, Ownership, ShardMap, Slot, SlotState};
use raft_core::state_machine::Malformed;

use super::Store;
use super::command::{Command, Reply};
use super::record::{Key, Stored};
use crate::reader::Reader;

/// The first byte of [`SetMap`].
pub(crate) const SET_MAP: u8 = 2;

/// The command to follow a shard map from now on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetMap {
    /// The name of this cluster.
    pub cluster: MemberId,
    /// The `carp::ShardMap` as JSON.
    pub text: Bytes,
}

/// This cluster cannot serve a request now. Nothing was read or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WrongCluster {
    /// The request has to be routed again with the current ownership: all its keys belong to the
    /// same other cluster, or it has a range that spans several clusters.
    Elsewhere,
    /// The request would change a slot that is about to move to another cluster. The request can be
    /// tried again in a moment.
    Frozen,
    /// The keys belong to more than one cluster. Holds the keys, grouped by cluster.
    SeveralClusters(BTreeMap<MemberId, Vec<Bytes>>),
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
        // A name is 1 to 128 bytes long.
        let mut out = vec![SET_MAP, name.len() as u8];
        out.put_slice(name.as_bytes());
        out.put_slice(&self.text);
        Bytes::from(out.into_boxed_slice())
    }

    /// Decodes what [`encode`](SetMap::encode) returned. The shard map itself is not checked.
    pub fn decode(bytes: &Bytes) -> Result<SetMap, Malformed> {
        let mut reader = Reader::new("command to set the shard map", bytes);
        reader.u8("kind")?;
        let len = usize::from(reader.u8("length of a name")?);
        let name = reader.bytes(len, "name")?;
        let name = std::str::from_utf8(&name).ok().and_then(MemberId::new);
        let cluster = name.ok_or_else(|| reader.malformed("invalid cluster name"))?;
        Ok(SetMap { cluster, text: reader.rest() })
    }
}

impl Store {
    /// The slots that this cluster owns; `None` if it has no shard map and owns all keys.
    pub fn ownership(&self) -> Option<&Arc<Ownership>> {
        self.ownership.as_ref()
    }

    /// Checks a new shard map without applying it. Returns the slots that this cluster, called
    /// `me`, would own under the map, or `None` if the cluster already follows the map. If this is
    /// the cluster's first map, the check may visit all keys, which takes about 0.1 s per million
    /// keys. The error says why this cluster must not follow the map.
    pub fn check_map(&self, me: &MemberId, map: ShardMap) -> Result<Option<Ownership>, MapRefused> {
        let (slots, seed) = (map.slots(), map.seed());
        let keys_in = |is_slot_lost: &[bool]| {
            let slot = |key: &Key| slots.slot_of(key.as_bytes(), seed);
            self.map.keys().filter(|key| is_slot_lost[usize::from(slot(key).0)]).count() as u64
        };
        Ownership::install(self.ownership.as_deref(), me, map, keys_in)
    }

    /// Returns the number of keys and bytes in each slot, in slot order; empty without a shard map.
    /// Visits all keys.
    pub fn slot_loads(&self) -> Vec<SlotLoad> {
        let Some(ownership) = &self.ownership else { return Vec::new() };
        let mut loads = vec![SlotLoad::default(); ownership.shard_map().slots().count()];
        for (key, stored) in self.only_served(self.map.iter()) {
            let Slot(slot) = ownership.shard_map().slot(key.as_bytes());
            let load = &mut loads[usize::from(slot)];
            load.keys += 1;
            load.bytes += (key.as_bytes().len() + stored.value.len()) as u64;
        }
        loads
    }

    pub(super) fn set_map(&mut self, SetMap { cluster, text }: SetMap) -> Reply {
        let map = ShardMap::from_json(&text).map_err(MapRefused::Invalid);
        let map = map.and_then(|map| Ok((map.epoch(), self.check_map(&cluster, map)?)));
        match map {
            Ok((epoch, next)) => {
                let changed = next.map(|next| self.set_ownership(next, None)).is_some();
                Reply::MapSet { epoch, changed }
            }
            Err(refused) => Reply::MapRefused(Box::new(refused)),
        }
    }

    /// Checks that this cluster may execute a transaction now.
    pub(super) fn check_transaction(&self, command: &Command) -> Result<(), WrongCluster> {
        let Some(ownership) = &self.ownership else { return Ok(()) };
        if command.spans_clusters(ownership) {
            return Err(WrongCluster::Elsewhere);
        }
        let access = if command.only_reads() { Access::Read } else { Access::Write };
        let keys = command.routing_keys();
        // Without routing keys (keys that decide the slot), the transaction has at most a range
        // that can have keys in any slot. So a write has to wait if any slot is frozen (closed to
        // writes).
        if keys.is_empty() && access == Access::Write && 0 < ownership.count(SlotState::Frozen) {
            return Err(WrongCluster::Frozen);
        }
        check_ownership(ownership, &keys, access)
    }

    /// Whether this cluster answers reads of a key.
    pub(super) fn serves(&self, key: &[u8]) -> bool {
        self.ownership.as_ref().is_none_or(|ownership| ownership.serves(key))
    }

    /// Whether the store might contain keys that this cluster does not serve, because they are
    /// moving.
    pub(super) fn may_have_hidden_keys(&self) -> bool {
        self.ownership.as_ref().is_some_and(|ownership| ownership.may_have_hidden_keys())
    }

    /// Leaves out the records that this cluster does not serve.
    pub(super) fn only_served<'a>(
        &'a self,
        records: impl Iterator<Item = (&'a Key, &'a Stored)>,
    ) -> impl Iterator<Item = (&'a Key, &'a Stored)> {
        let serves_all = !self.may_have_hidden_keys();
        records.filter(move |(key, _)| serves_all || self.serves(key.as_bytes()))
    }
}

/// Checks that this cluster serves all of these keys.
pub(crate) fn check_ownership(
    ownership: &Ownership,
    keys: &[&[u8]],
    access: Access,
) -> Result<(), WrongCluster> {
    let mut is_frozen = false;
    let mut is_served = |key: &&[u8]| {
        let state = ownership.state_of_key(key);
        is_frozen |= state == SlotState::Frozen;
        state.is_served()
    };
    if keys.iter().all(&mut is_served) {
        return if is_frozen && access == Access::Write {
            Err(WrongCluster::Frozen)
        } else {
            Ok(())
        };
    }
    let mut owners: BTreeMap<MemberId, Vec<Bytes>> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for key in keys.iter().filter(|key| seen.insert(**key)) {
        let (owner, _) = ownership.owner(ownership.shard_map().slot(key));
        owners.entry(owner.id.clone()).or_default().push(Bytes::copy_from_slice(key));
    }
    Err(if owners.len() == 1 {
        WrongCluster::Elsewhere
    } else {
        WrongCluster::SeveralClusters(owners)
    })
}

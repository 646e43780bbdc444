//! Tracks which slots (hash buckets of keys) one cluster serves. Each cluster keeps its `Ownership`
//! in its own Raft log, and checks it whenever it applies a write or answers a read.
//!
//! When a slot moves, the new owner is first recorded in the logs of the source and the destination
//! ([`crate::moves`]). The shard map (which assigns slots to its members, the clusters) is updated
//! afterwards. Until then, these two clusters know more than the map, and remember the new owner as
//! *unpublished*. Each slot has a *slot epoch*, which rises with each new owner. If two records
//! name different owners, the one with the higher slot epoch is newer.
//!
//! All of this is deterministic: replicas that apply the same commands have the same ownership.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::json::ShardMapError;
use crate::moves::{CancelReason, Export, ExportState, Import};
use crate::router::Moved;
use crate::shard_map::{ClusterName, Member, ShardMap};
use crate::slots::{Slot, slot_hash};

/// The maximum length of an [`Ownership`] as JSON, in bytes. It leaves room for an unpublished
/// owner for each slot, and for the map's JSON, which is embedded as a string with escaped quotes.
pub const OWNERSHIP_BYTES_MAX: usize = 32 << 20;

/// The slots of a shard map that one cluster serves. A cluster that is not a member of the map (it
/// is about to be added, or was removed) serves no slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    pub(crate) cluster: ClusterName,
    pub(crate) map: Arc<ShardMap>,
    pub(crate) moves: MoveRecords,
    /// The state of each slot, derived from the fields above.
    slot_states: Vec<SlotState>,
    /// The number of slots in each state.
    state_counts: [usize; SlotState::ALL.len()],
    /// The cached value of [`Ownership::slots_digest`].
    slots_digest: u64,
}

/// What a cluster remembers about moves. A move to this cluster is an *import*, and a move from
/// this cluster is an *export*.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MoveRecords {
    /// The slots that have moved from or to this cluster, but whose new owner the map does not show
    /// yet. Holds the new owner (always a member of the map) and the slot epoch of each.
    pub unpublished: BTreeMap<Slot, (ClusterName, u32)>,
    /// Slots in which this cluster might still have outdated keys. Those keys have to be dropped.
    pub leftovers: BTreeSet<Slot>,
    /// The sequence number of the last import that this cluster began.
    pub last_import: u64,
    /// The move to this cluster that is in progress, if any.
    pub import: Option<Import>,
    /// For each destination, the last export to that destination.
    pub exports: BTreeMap<ClusterName, Export>,
}

/// The state of a slot in one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState {
    /// This cluster serves the slot.
    Serving,
    /// This cluster serves the slot and tracks which keys change, while another cluster copies it.
    Exporting,
    /// This cluster answers reads. Writes wait for the end of the move.
    Frozen,
    /// This cluster has given the slot away. It keeps the keys until the map shows the new owner.
    Released,
    /// This cluster is dropping the keys that it has in the slot.
    Dropping,
    /// Another cluster owns the slot.
    Elsewhere,
    /// This cluster is copying the keys from the owner.
    Importing,
    /// This cluster has all keys, and waits until the owner has released the slot.
    Ready,
}

impl SlotState {
    /// All states.
    pub const ALL: [SlotState; 8] = {
        use SlotState::*;
        [Serving, Exporting, Frozen, Released, Dropping, Elsewhere, Importing, Ready]
    };

    /// The name of the state in the API.
    pub fn name(self) -> &'static str {
        match self {
            SlotState::Serving => "serving",
            SlotState::Exporting => "exporting",
            SlotState::Frozen => "frozen",
            SlotState::Released => "released",
            SlotState::Dropping => "dropping",
            SlotState::Elsewhere => "elsewhere",
            SlotState::Importing => "importing",
            SlotState::Ready => "ready",
        }
    }

    /// Whether the cluster answers reads. In all other states, any keys that it has are hidden.
    #[inline]
    pub fn serves_reads(self) -> bool {
        matches!(self, SlotState::Serving | SlotState::Exporting | SlotState::Frozen)
    }
}

/// Why a cluster refuses a shard map. The cluster keeps its current map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapRefused {
    /// The map is invalid, or cannot replace the one in force.
    Invalid(ShardMapError),
    /// The cluster name in the request differs from the name in the cluster's log.
    WrongClusterName {
        /// The name in the cluster's log.
        ours: ClusterName,
        /// The name in the request.
        theirs: ClusterName,
    },
    /// The cluster has no map yet, and holds keys in slots that belong to other clusters.
    HoldsForeignKeys {
        /// The number of keys in those slots.
        key_count: u64,
    },
}

impl fmt::Display for MapRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MapRefused::Invalid(error) => error.fmt(f),
            MapRefused::WrongClusterName { ours, theirs } => write!(
                f,
                "this cluster is called {ours} in its log, not {theirs}; start its nodes with \
                 --cluster-name {ours}"
            ),
            MapRefused::HoldsForeignKeys { key_count } => {
                let noun = if *key_count == 1 { "key" } else { "keys" };
                write!(
                    f,
                    "the receiving cluster holds {key_count} {noun} in slots that the map \
                     assigns to other clusters; a cluster that has keys cannot join other clusters, \
                     so add empty clusters to it instead (kv carp add)"
                )
            }
        }
    }
}

impl std::error::Error for MapRefused {}

impl Ownership {
    /// Returns the ownership of `cluster` after it installs `map` in place of `current`; `Ok(None)`
    /// if `map` is already in force. A cluster without a `current` map has served every slot so
    /// far, so its first map is refused if the cluster would lose keys.
    ///
    /// `count_keys` is called only for a first map. It receives one flag per slot, which is set if
    /// the cluster would lose the slot. It returns the number of keys in the flagged slots.
    ///
    /// # Errors
    /// Returns the reason if the map is refused.
    pub fn after_installing(
        current: Option<&Ownership>,
        cluster: &ClusterName,
        map: ShardMap,
        count_keys: impl FnOnce(&[bool]) -> u64,
    ) -> Result<Option<Ownership>, MapRefused> {
        let Some(current) = current else {
            let first_ownership = Ownership::new(cluster.clone(), map, MoveRecords::default());
            let is_slot_lost: Vec<bool> =
                first_ownership.slot_states.iter().map(|state| !state.serves_reads()).collect();
            let lost_key_count =
                if is_slot_lost.contains(&true) { count_keys(&is_slot_lost) } else { 0 };
            return if lost_key_count == 0 {
                Ok(Some(first_ownership))
            } else {
                Err(MapRefused::HoldsForeignKeys { key_count: lost_key_count })
            };
        };
        if current.cluster != *cluster {
            let (ours, theirs) = (current.cluster.clone(), cluster.clone());
            return Err(MapRefused::WrongClusterName { ours, theirs });
        }
        let mut newer_map = ShardMap::clone(&current.map);
        let is_newer = newer_map.replace(map).map_err(MapRefused::Invalid)?;
        Ok(is_newer.then(|| current.with_map(newer_map)))
    }

    /// The ownership under a newer map.
    fn with_map(&self, map: ShardMap) -> Ownership {
        if map.term != self.map.term {
            return self.in_new_term(map);
        }
        let mut next = Ownership { map: Arc::new(map), ..self.clone() };
        let (me, map, is_member) = (&self.cluster, Arc::clone(&next.map), next.is_member());
        let MoveRecords { unpublished, leftovers, .. } = &mut next.moves;
        unpublished.retain(|slot, (owner, slot_epoch)| {
            // A cluster that is no longer a member has nothing left to publish.
            let is_published = !is_member || Some(*slot_epoch) <= map.slot_epoch(*slot);
            let is_owner_gone = map.member(owner).is_none();
            // We gave the slot away, and the new owner may have accepted writes since. So our keys
            // are outdated, even if the new owner has now left the map.
            if owner != me && (is_published || is_owner_gone) {
                leftovers.insert(*slot);
            }
            // The new owner was removed before the move was published, so take the slot back.
            if !is_published && is_owner_gone {
                (*owner, *slot_epoch) = (me.clone(), slot_epoch.saturating_add(1));
            }
            !is_published
        });
        // If the new map gives another cluster a slot that we still serve, we drop our keys in that
        // slot. A normal move never causes this, because we release the slot before the map
        // changes. It happens if this cluster was declared lost (`ShardMap::forget_member`), or was
        // restored from a backup taken before the slot moved.
        let is_taken_from_us =
            |slot: &Slot| self.slot_state(*slot).serves_reads() && !next.owns(*slot);
        let reassigned_slots: Vec<Slot> =
            map.slot_bits().all_slots().filter(is_taken_from_us).collect();
        next.moves.leftovers.extend(reassigned_slots);

        let is_planned = |slots: &[Slot], from: &ClusterName, to: &ClusterName| {
            let has_id =
                |member: Option<&Member>, id: &ClusterName| member.is_some_and(|it| it.id == *id);
            slots.iter().all(|slot| has_id(map.owner(*slot), from) && has_id(map.target(*slot), to))
        };
        next.moves.exports.retain(|to, _| map.member(to).is_some());
        for (to, export) in &mut next.moves.exports {
            if export.state.is_open() && !is_planned(&export.slots, me, to) {
                export.end(ExportState::Cancelled(CancelReason::NotPlanned));
            }
        }
        // Once an import is ready (all data has arrived), the source may have released the slots,
        // so the source decides how the move ends. We abandon a ready import only if we or the
        // source have left the map.
        let must_abandon_import = |import: &mut Import| match import.is_ready() {
            true => !is_member || map.member(&import.id.from).is_none(),
            false => !is_planned(&import.slots, &import.id.from, me),
        };
        if let Some(import) = next.moves.import.take_if(must_abandon_import) {
            next.moves.leftovers.extend(import.slots);
        }
        next.recompute_slot_states();
        next
    }

    /// The name of this cluster.
    pub fn cluster(&self) -> &ClusterName {
        &self.cluster
    }

    /// The shard map in force in this cluster.
    pub fn shard_map(&self) -> &ShardMap {
        &self.map
    }

    /// Whether this cluster is a member of the map.
    pub fn is_member(&self) -> bool {
        self.map.member(&self.cluster).is_some()
    }

    /// All members of the map except this cluster.
    pub fn other_clusters(&self) -> impl Iterator<Item = &Member> {
        self.map.members().iter().filter(|member| member.id != self.cluster)
    }

    /// Whether the map has a member besides this cluster.
    pub fn has_other_clusters(&self) -> bool {
        self.other_clusters().next().is_some()
    }

    /// The state of a slot in this cluster. Panics if the slot does not exist.
    #[inline]
    pub fn slot_state(&self, slot: Slot) -> SlotState {
        self.slot_states[usize::from(slot.0)]
    }

    /// The state of a key's slot in this cluster.
    #[inline]
    pub fn state_of_key(&self, key: &[u8]) -> SlotState {
        self.slot_state(self.map.slot(key))
    }

    /// Whether this cluster answers reads of a key.
    #[inline]
    pub fn serves(&self, key: &[u8]) -> bool {
        self.state_of_key(key).serves_reads()
    }

    /// The number of slots that are in `state`.
    pub fn slot_count_in(&self, state: SlotState) -> usize {
        self.state_counts[state as usize]
    }

    /// The number of slots for which this cluster answers reads.
    pub fn slots_serving(&self) -> usize {
        SlotState::ALL
            .into_iter()
            .filter(|it| it.serves_reads())
            .map(|it| self.slot_count_in(it))
            .sum()
    }

    /// Whether this cluster might have keys in slots that it does not serve. Clients must not see
    /// such keys.
    pub fn may_have_hidden_keys(&self) -> bool {
        self.slots_serving() + self.slot_count_in(SlotState::Elsewhere) < self.slot_states.len()
    }

    /// Identifies the set of slots that this cluster serves: the wrapping sum of the hashes of
    /// these slots. To check that several clusters together serve each slot exactly once, add their
    /// digests and compare the total with [`Ownership::digest_of_all_slots`].
    pub fn slots_digest(&self) -> u64 {
        self.slots_digest
    }

    /// The [`Ownership::slots_digest`] of a cluster that serves every slot.
    pub fn digest_of_all_slots(&self) -> u64 {
        self.map.slot_bits().all_slots().map(slot_hash).fold(0, u64::wrapping_add)
    }

    /// The owner of a slot and the slot epoch, as far as this cluster knows. Panics if the slot
    /// does not exist.
    pub fn owner(&self, slot: Slot) -> (&Member, u32) {
        let owner_and_epoch = match self.moves.unpublished.get(&slot) {
            Some((owner, slot_epoch)) => self.map.member(owner).zip(Some(*slot_epoch)),
            None => self.map.owner(slot).zip(self.map.slot_epoch(slot)),
        };
        owner_and_epoch.expect("the slot does not exist, or its owner is not a member")
    }

    /// The redirect for a client that asks this cluster for a key that another cluster owns; `None`
    /// if this cluster owns the key.
    pub fn redirect(&self, key: &[u8]) -> Option<Moved> {
        let slot = self.map.slot(key);
        let (owner, slot_epoch) = self.owner(slot);
        (owner.id != self.cluster).then(|| Moved {
            slot,
            owner: owner.id.clone(),
            slot_epoch,
            epoch: self.map.epoch(),
            urls: owner.urls.clone(),
        })
    }

    /// The slots that this cluster owns although its map does not show that yet, each with its slot
    /// epoch. The coordinator (the map's first member) writes these slots into the map with
    /// [`ShardMap::record_gained_slots`].
    pub fn unpublished_own_slots(&self) -> Vec<(Slot, u32)> {
        let own_slots =
            self.moves.unpublished.iter().filter(|(_, (owner, _))| *owner == self.cluster);
        own_slots.map(|(slot, (_, slot_epoch))| (*slot, *slot_epoch)).collect()
    }

    /// Returns one line of JSON with the fields `cluster`, `map` (the map's JSON as a string) and
    /// `moves`. Equal ownerships give identical JSON.
    pub fn to_json(&self) -> String {
        let (cluster, moves) = (self.cluster.clone(), self.moves.clone());
        let json = OwnershipJson { cluster, map: self.map.to_json(), moves };
        serde_json::to_string(&json).expect("strings and numbers always serialize")
    }

    /// Reads what [`Ownership::to_json`] writes.
    ///
    /// # Errors
    /// Returns a sentence that says what is wrong with the text.
    pub fn from_json(text: &[u8]) -> Result<Ownership, String> {
        if OWNERSHIP_BYTES_MAX < text.len() {
            return Err(format!("{} bytes exceed the limit of {OWNERSHIP_BYTES_MAX}", text.len()));
        }
        let OwnershipJson { cluster, map, moves } =
            serde_json::from_slice(text).map_err(|error| error.to_string())?;
        let map = ShardMap::from_json(map.as_bytes()).map_err(|error| error.to_string())?;
        let imported_slots = moves.import.iter().flat_map(|import| &import.slots);
        let received_slots = moves.import.iter().flat_map(|it| it.received.iter().flatten());
        let exported_slots = moves.exports.values().flat_map(|export| &export.slots);
        let slots =
            imported_slots.chain(received_slots.map(|(slot, _)| slot)).chain(exported_slots);
        let slots = slots.chain(&moves.leftovers).chain(moves.unpublished.keys());
        if let Some(slot) = slots.max().filter(|slot| !map.slot_bits().contains(**slot)) {
            return Err(format!("there is no slot {slot}"));
        }
        let owners = moves.unpublished.values().map(|(owner, _)| owner);
        let import_members = moves.import.iter().flat_map(|import| [&import.id.from, &cluster]);
        let members_in_moves = owners.chain(import_members).chain(moves.exports.keys());
        if let Some(id) = members_in_moves.filter(|id| map.member(id).is_none()).min() {
            return Err(format!("{id} takes part in a move, but is not a member"));
        }
        Ok(Ownership::new(cluster, map, moves))
    }

    pub(crate) fn new(cluster: ClusterName, map: ShardMap, moves: MoveRecords) -> Ownership {
        let (map, slot_states, state_counts) = (Arc::new(map), Vec::new(), Default::default());
        let mut ownership =
            Ownership { cluster, map, moves, slot_states, state_counts, slots_digest: 0 };
        ownership.recompute_slot_states();
        ownership
    }

    pub(crate) fn owns(&self, slot: Slot) -> bool {
        self.owner(slot).0.id == self.cluster
    }

    /// Computes the state of each slot. Must be called after each change of `map` or `moves`.
    pub(crate) fn recompute_slot_states(&mut self) {
        let own_index = self.map.members().iter().position(|member| member.id == self.cluster);
        let state_from_map = |owner_index: &u16| match Some(usize::from(*owner_index)) == own_index
        {
            true => SlotState::Serving,
            false => SlotState::Elsewhere,
        };
        let mut slot_states: Vec<SlotState> =
            self.map.slot_owners.iter().map(state_from_map).collect();
        let mut set_state = |slot: &Slot, state| slot_states[usize::from(slot.0)] = state;
        for (slot, (owner, _)) in &self.moves.unpublished {
            set_state(
                slot,
                if *owner == self.cluster { SlotState::Serving } else { SlotState::Released },
            );
        }
        for Export { slots, state, .. } in self.moves.exports.values() {
            let is_frozen = *state == ExportState::Frozen;
            let state = if is_frozen { SlotState::Frozen } else { SlotState::Exporting };
            slots.iter().for_each(|slot| set_state(slot, state));
        }
        if let Some(import) = &self.moves.import {
            import.slots.iter().for_each(|slot| set_state(slot, SlotState::Importing));
            import
                .received
                .iter()
                .flatten()
                .for_each(|(slot, _)| set_state(slot, SlotState::Ready));
        }
        self.moves.leftovers.iter().for_each(|slot| set_state(slot, SlotState::Dropping));

        (self.state_counts, self.slots_digest) = Default::default();
        for (slot, state) in self.map.slot_bits().all_slots().zip(&slot_states) {
            self.state_counts[*state as usize] += 1;
            if state.serves_reads() {
                self.slots_digest = self.slots_digest.wrapping_add(slot_hash(slot));
            }
        }
        self.slot_states = slot_states;
    }
}

#[derive(Serialize, Deserialize)]
struct OwnershipJson {
    cluster: ClusterName,
    map: String,
    moves: MoveRecords,
}

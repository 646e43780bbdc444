//! Tracks which slots (hash buckets of keys) one cluster serves. The shard map names the owner of
//! each slot. `Ownership`, which each cluster keeps in its own Raft log, records whether the
//! cluster has started serving the slots it owns.
//!
//! A cluster that installs a newer map follows two rules, so that no slot is ever served by two
//! clusters:
//!
//! - It gives up a slot only if the slot holds no keys. A map that would take away slots with keys
//!   is refused ([`MapRefused::HoldsKeys`] reports the number of keys), and the old map stays in
//!   force.
//! - A slot it gains is *importing*: it is not served until the previous owner reports that it has
//!   released the slot ([`MapProgress`], [`Ownership::complete_handoffs`]). Until this *handoff*
//!   completes, requests go to the previous owner.
//!
//! ```text
//!  elsewhere --(a map assigns it to us)--> importing --(the previous owner released it)--> serving
//!      ^                                       |                                              |
//!      |<--(a map assigns it to another)-------'                                              |
//!      '<--(a map assigns it to another, and it holds no key)---------------------------------'
//! ```
//!
//! A cluster may gain a slot and lose it again without ever serving it: either a newer map took the
//! slot away during the import, or this cluster missed the map that assigned the slot to it. The
//! previous owner may then still serve the slot. Until that owner has released the slot, this
//! cluster keeps its [`MapProgress::released_up_to`] below the epoch (map version) in which it lost
//! the slot, so that the next owner keeps waiting.
//!
//! All of this is deterministic: replicas that apply the same commands have the same ownership.
//! Slots cannot move together with their keys yet; that will need more slot states.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::json::ShardMapError;
use crate::router::Moved;
use crate::shard_map::{Epoch, Member, MemberId, ShardMap};
use crate::slots::Slot;

/// The maximum length of an [`Ownership`] as JSON, in bytes. It leaves room for a shard map with
/// every quote escaped, and the slots of all handoffs.
pub const OWNERSHIP_BYTES_MAX: usize = 8 << 20;

/// The slots of a shard map that one cluster serves. Invariants:
///
/// - the cluster is a member of the map;
/// - a slot is imported by at most one handoff, and only if the map assigns it to this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ownership {
    cluster: MemberId,
    map: ShardMap,
    /// Slots that were assigned to this cluster and are not known to be released by their previous
    /// owner.
    handoffs: Vec<Handoff>,
    /// The state of each slot, derived from the fields above.
    slots: Vec<StoredState>,
}

/// Slots that a map assigned to this cluster, on their way from one previous owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Handoff {
    /// The epoch of the map that assigned them to this cluster.
    assigned_at: Epoch,
    /// The earliest epoch in which this cluster may have lost the slots again; `None` while it is
    /// importing them.
    reassigned_at: Option<Epoch>,
    /// The cluster that served them before; `None` if it is unknown, because this cluster missed
    /// maps in between.
    previous_owner: Option<RemoteCluster>,
    /// The slots being imported, in ascending order; empty once they are assigned to another
    /// cluster.
    slots: Vec<Slot>,
}

/// A cluster other than this one: a member of the map, or a former member that used to own slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteCluster {
    /// Its stable name.
    pub id: MemberId,
    /// The URLs of its nodes, from the last map that listed it as a member.
    pub urls: Vec<String>,
}

/// The state of a slot as it is stored: 4 bytes for each slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StoredState {
    Serving,
    Elsewhere,
    /// Index into `handoffs`.
    Importing(u16),
}

/// A cluster's report to the other clusters about its shard map. Both epochs only grow, so an old
/// report is still safe to act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapProgress {
    /// The epoch of the map in force in the reporting cluster.
    pub epoch: Epoch,
    /// All slots that the cluster lost up to this epoch are released: neither the cluster nor any
    /// earlier owner serves them any more.
    pub released_up_to: Epoch,
}

/// The state of a slot in one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotState<'a> {
    /// This cluster serves the slot.
    Serving,
    /// The map assigns the slot to this other cluster.
    Elsewhere(&'a Member),
    /// The map assigns the slot to this cluster, but the previous owner may still serve it. `None`:
    /// the previous owner is not known.
    Importing(Option<&'a RemoteCluster>),
}

impl SlotState<'_> {
    /// The name of the state in the API: `serving`, `elsewhere` or `importing`.
    pub fn name(&self) -> &'static str {
        match self {
            SlotState::Serving => "serving",
            SlotState::Elsewhere(_) => "elsewhere",
            SlotState::Importing(_) => "importing",
        }
    }
}

/// Why a cluster refuses a shard map. The map it has stays in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapRefused {
    /// The map is invalid, or cannot replace the one in force.
    Invalid(ShardMapError),
    /// The cluster is not a member of the map.
    NotAMember(MemberId),
    /// The cluster name in the request differs from the name in the cluster's log.
    OtherName {
        /// The name in its log.
        ours: MemberId,
        /// The name in the request.
        theirs: MemberId,
    },
    /// The map would take slots from this cluster that still hold keys.
    HoldsKeys {
        /// The number of keys in those slots.
        keys: u64,
    },
}

impl fmt::Display for MapRefused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MapRefused::Invalid(error) => error.fmt(f),
            MapRefused::NotAMember(id) => {
                write!(f, "this cluster, {id}, is not a member of the shard map")
            }
            MapRefused::OtherName { ours, theirs } => write!(
                f,
                "this cluster is called {ours} in its log, not {theirs}; start its nodes with \
                 --cluster-name {ours}"
            ),
            MapRefused::HoldsKeys { keys } => {
                let noun = if *keys == 1 { "key" } else { "keys" };
                write!(
                    f,
                    "this cluster still holds {keys} {noun} in slots that the new map assigns to \
                     other clusters; keys cannot move yet, so delete them first"
                )
            }
        }
    }
}

impl std::error::Error for MapRefused {}

impl Ownership {
    /// Returns the ownership of `cluster` after it installs `map` in place of `current`; `Ok(None)`
    /// if `map` is already in force. Without a `current` map the cluster serves every slot.
    /// `count_keys` receives one flag per slot and returns the number of keys in the flagged slots;
    /// it is called at most once.
    ///
    /// # Errors
    /// Why the map is refused.
    pub fn install(
        current: Option<&Ownership>,
        cluster: &MemberId,
        map: ShardMap,
        count_keys: impl FnOnce(&[bool]) -> u64,
    ) -> Result<Option<Ownership>, MapRefused> {
        if let Some(current) = current {
            if current.cluster != *cluster {
                let (ours, theirs) = (current.cluster.clone(), cluster.clone());
                return Err(MapRefused::OtherName { ours, theirs });
            }
            if !current.map.clone().replace(map.clone()).map_err(MapRefused::Invalid)? {
                return Ok(None);
            }
        }
        if map.member(cluster).is_none() {
            return Err(MapRefused::NotAMember(cluster.clone()));
        }
        let Transition { lost, handoffs } = Transition::new(current, cluster, &map);
        if lost.contains(&true) {
            let keys = count_keys(&lost);
            if 0 < keys {
                return Err(MapRefused::HoldsKeys { keys });
            }
        }
        Ok(Some(Ownership::new(cluster.clone(), map, handoffs)))
    }

    /// Starts to serve the slots whose previous owner has released them, according to what the
    /// other clusters reported. Returns whether anything has changed.
    ///
    /// Reports from clusters with a newer map than ours are ignored, because in that map the slot
    /// may belong to the reporting cluster again. This cluster has to install the newer map first.
    pub fn complete_handoffs(&mut self, reports: &BTreeMap<MemberId, MapProgress>) -> bool {
        let before = self.handoffs.len();
        let mut handoffs = std::mem::take(&mut self.handoffs);
        handoffs.retain(|handoff| !self.is_released(handoff, reports));
        self.handoffs = handoffs;
        let changed = self.handoffs.len() < before;
        if changed {
            self.slots = slot_states(&self.cluster, &self.map, &self.handoffs);
        }
        changed
    }

    /// Whether [`Ownership::complete_handoffs`] would change anything.
    pub fn can_complete_handoffs(&self, reports: &BTreeMap<MemberId, MapProgress>) -> bool {
        self.handoffs.iter().any(|handoff| self.is_released(handoff, reports))
    }

    /// This cluster's progress report for the other clusters.
    pub fn progress(&self) -> MapProgress {
        let epoch = self.map.epoch();
        let first_reassigned =
            self.handoffs.iter().filter_map(|handoff| handoff.reassigned_at).min();
        MapProgress {
            epoch,
            released_up_to: first_reassigned.map_or(epoch, |first| Epoch(first.0 - 1)),
        }
    }

    /// The name of this cluster.
    pub fn cluster(&self) -> &MemberId {
        &self.cluster
    }

    /// The shard map in force in this cluster.
    pub fn shard_map(&self) -> &ShardMap {
        &self.map
    }

    /// The state of a slot in this cluster. Asserts that the map has the slot.
    #[inline]
    pub fn slot_state(&self, slot: Slot) -> SlotState<'_> {
        match self.slots[usize::from(slot.0)] {
            StoredState::Serving => SlotState::Serving,
            StoredState::Elsewhere => {
                SlotState::Elsewhere(self.map.owner(slot).expect("each slot has an owner"))
            }
            StoredState::Importing(index) => {
                SlotState::Importing(self.handoffs[usize::from(index)].previous_owner.as_ref())
            }
        }
    }

    /// Whether this cluster serves a key.
    #[inline]
    pub fn serves(&self, key: &[u8]) -> bool {
        self.slots[usize::from(self.map.slot(key).0)] == StoredState::Serving
    }

    /// The number of slots this cluster serves.
    pub fn slots_serving(&self) -> usize {
        self.slots.iter().filter(|slot| **slot == StoredState::Serving).count()
    }

    /// The number of slots this cluster is importing.
    pub fn slots_importing(&self) -> usize {
        self.slots.iter().filter(|slot| matches!(slot, StoredState::Importing(_))).count()
    }

    /// The redirect for a client that asks this cluster for a key that another cluster owns; `None`
    /// if the map assigns the key to this cluster.
    pub fn redirect(&self, key: &[u8]) -> Option<Moved> {
        let route = self.map.route(key);
        (route.member.id != self.cluster).then(|| Moved {
            slot: route.slot,
            owner: route.member.id.clone(),
            slot_epoch: route.slot_epoch,
            epoch: route.epoch,
            urls: route.member.urls.clone(),
        })
    }

    /// Every cluster whose reports this one needs, with its URLs: the other members, and previous
    /// owners that are not members any more.
    pub fn others(&self) -> Vec<RemoteCluster> {
        let members = self.map.members().iter().filter(|member| member.id != self.cluster);
        let mut others: Vec<RemoteCluster> = members
            .map(|member| RemoteCluster { id: member.id.clone(), urls: member.urls.clone() })
            .collect();
        for previous in self.handoffs.iter().filter_map(|handoff| handoff.previous_owner.as_ref()) {
            if others.iter().all(|other| other.id != previous.id) {
                others.push(previous.clone());
            }
        }
        others
    }

    /// As JSON, on one line: `cluster`, `map` (the map's JSON as a string), `handoffs`. Equal
    /// ownerships give equal texts.
    pub fn to_json(&self) -> String {
        let text = OwnershipText {
            cluster: self.cluster.as_str().to_owned(),
            map: self.map.to_json(),
            handoffs: self.handoffs.clone(),
        };
        serde_json::to_string(&text).expect("strings and numbers always become JSON")
    }

    /// Reads what [`Ownership::to_json`] writes.
    ///
    /// # Errors
    /// A sentence that says what is wrong with the text.
    pub fn from_json(text: &[u8]) -> Result<Ownership, String> {
        if OWNERSHIP_BYTES_MAX < text.len() {
            return Err(format!("{} bytes, at most {OWNERSHIP_BYTES_MAX} are allowed", text.len()));
        }
        let OwnershipText { cluster, map, handoffs } =
            serde_json::from_slice(text).map_err(|error| error.to_string())?;
        let cluster = MemberId::new(cluster).ok_or("the name of this cluster is invalid")?;
        let map = ShardMap::from_json(map.as_bytes()).map_err(|error| error.to_string())?;
        if map.member(&cluster).is_none() {
            return Err(MapRefused::NotAMember(cluster).to_string());
        }
        let mut seen = vec![false; map.slots().count()];
        for (index, handoff) in handoffs.iter().enumerate() {
            let is_past = |epoch: Epoch| 0 < epoch.0 && epoch <= map.epoch();
            let epochs_are_valid =
                is_past(handoff.assigned_at) && handoff.reassigned_at.is_none_or(is_past);
            let is_import = handoff.reassigned_at.is_none();
            let index_fits = !is_import || index <= usize::from(u16::MAX);
            if !epochs_are_valid || !index_fits || handoff.slots.is_empty() == is_import {
                return Err(format!(
                    "the handoff of {} slots at epoch {} is invalid",
                    handoff.slots.len(),
                    handoff.assigned_at
                ));
            }
            for slot in &handoff.slots {
                let owner = map.owner(*slot).ok_or(format!("there is no slot {slot}"))?;
                let mut is_repeated = || std::mem::replace(&mut seen[usize::from(slot.0)], true);
                if owner.id != cluster || is_repeated() {
                    return Err(format!(
                        "slot {slot} cannot be imported: another cluster owns it, or it is listed twice"
                    ));
                }
            }
        }
        Ok(Ownership::new(cluster, map, handoffs))
    }

    fn new(cluster: MemberId, map: ShardMap, handoffs: Vec<Handoff>) -> Ownership {
        let slots = slot_states(&cluster, &map, &handoffs);
        Ownership { cluster, map, handoffs, slots }
    }

    /// Whether no other cluster serves the slots of this handoff any more.
    fn is_released(&self, handoff: &Handoff, reports: &BTreeMap<MemberId, MapProgress>) -> bool {
        let report =
            |id: &MemberId| reports.get(id).filter(|report| report.epoch <= self.map.epoch());
        match &handoff.previous_owner {
            Some(previous) => report(&previous.id)
                .is_some_and(|report| handoff.assigned_at <= report.released_up_to),
            // Any member may have served the slots. Once every other member has a map that assigns
            // the slots to us, no other member serves them.
            None => {
                let mut others =
                    self.map.members().iter().filter(|member| member.id != self.cluster);
                others.all(|member| {
                    report(&member.id).is_some_and(|report| handoff.assigned_at <= report.epoch)
                })
            }
        }
    }
}

fn slot_states(cluster: &MemberId, map: &ShardMap, handoffs: &[Handoff]) -> Vec<StoredState> {
    let by_map = |slot| match map.owner(slot) {
        Some(owner) if owner.id == *cluster => StoredState::Serving,
        _ => StoredState::Elsewhere,
    };
    let mut states: Vec<StoredState> = map.slots().all().map(by_map).collect();
    let importing = handoffs.iter().enumerate().filter(|(_, it)| it.reassigned_at.is_none());
    for (index, handoff) in importing {
        // The index fits: `Transition` puts new handoffs first, at most one per slot, and the old
        // handoffs after them import nothing. For parsed input, `from_json` checks the index.
        let index = u16::try_from(index).expect("every import is among the first 2^16 handoffs");
        for slot in &handoff.slots {
            states[usize::from(slot.0)] = StoredState::Importing(index);
        }
    }
    states
}

#[derive(Serialize, Deserialize)]
struct OwnershipText {
    cluster: String,
    map: String,
    handoffs: Vec<Handoff>,
}

/// The effect of installing a newer map on one cluster.
struct Transition {
    /// For each slot, whether the cluster would lose the keys in it.
    lost: Vec<bool>,
    handoffs: Vec<Handoff>,
}

/// Slots with the same `assigned_at`, `reassigned_at` and previous owner share a [`Handoff`].
type HandoffKey = (Epoch, Option<Epoch>, Option<MemberId>);

impl Transition {
    fn new(current: Option<&Ownership>, cluster: &MemberId, map: &ShardMap) -> Transition {
        type Previous<'a> = Option<(&'a MemberId, &'a [String])>;
        let mut lost = vec![false; map.slots().count()];
        let mut handoffs: BTreeMap<HandoffKey, Handoff> = BTreeMap::new();
        let mut add_incoming =
            |assigned_at, reassigned_at: Option<Epoch>, from: Previous<'_>, slot| {
                let key = (assigned_at, reassigned_at, from.map(|(id, _)| id.clone()));
                let handoff = handoffs.entry(key).or_insert_with(|| Handoff {
                    assigned_at,
                    reassigned_at,
                    previous_owner: from
                        .map(|(id, urls)| RemoteCluster { id: id.clone(), urls: urls.to_vec() }),
                    slots: Vec::new(),
                });
                if reassigned_at.is_none() {
                    handoff.slots.push(slot);
                }
            };
        let epoch = map.epoch();
        // We may have missed some maps, so a slot that now belongs to another cluster may have been
        // reassigned as early as the epoch after our current one.
        let earliest_reassignment = Epoch(current.map_or(0, |current| current.map.epoch().0) + 1);
        for slot in map.slots().all() {
            let at = usize::from(slot.0);
            let is_ours = map.owner(slot).is_some_and(|owner| owner.id == *cluster);
            let slot_epoch = map.slot_epoch(slot).unwrap_or(0);
            let old_slot_epoch = current.and_then(|it| it.map.slot_epoch(slot)).unwrap_or(0);
            // If the owner changed more than once, any cluster may have owned the slot in between,
            // even this one. Without a current map, `changed_once` means that the slot has its
            // first owner.
            let changed_once = slot_epoch == old_slot_epoch.saturating_add(1);
            let state = current.map_or(StoredState::Elsewhere, |current| current.slots[at]);
            lost[at] = match current {
                // Without a map a cluster serves every slot and may hold keys in any of them. It
                // keeps a slot only if it is the slot's first owner: any other slot must be
                // imported.
                None => !(is_ours && changed_once),
                // Even if we missed maps, nobody else can have served a slot that we did not
                // release.
                Some(_) => state == StoredState::Serving && !is_ours,
            };
            let reassigned_at = (!is_ours).then_some(earliest_reassignment);
            match (state, current) {
                // Either we keep the slot, or we release it at once: `install` refuses the map if
                // the slot holds keys.
                (StoredState::Serving, _) => {}
                // We are the first owner of the slot: there is nobody to wait for.
                (_, None) if is_ours && changed_once => {}
                // Still importing from the same owner, or taken away before we served it.
                (StoredState::Importing(index), Some(current))
                    if changed_once || slot_epoch == old_slot_epoch =>
                {
                    let old = &current.handoffs[usize::from(index)];
                    let from = old.previous_owner.as_ref().map(|it| (&it.id, &it.urls[..]));
                    add_incoming(old.assigned_at, reassigned_at, from, slot);
                }
                // Assigned to us by its owner in the current map.
                (StoredState::Elsewhere, Some(current)) if is_ours && changed_once => {
                    let owner = current.map.owner(slot);
                    add_incoming(epoch, None, owner.map(|it| (&it.id, &it.urls[..])), slot);
                }
                // The slot is not ours, and cannot have been ours in a map that we missed.
                (StoredState::Elsewhere, _)
                    if !is_ours && slot_epoch <= old_slot_epoch.saturating_add(1) => {}
                // We missed maps: the previous owner can be anyone.
                (_, _) => add_incoming(epoch, reassigned_at, None, slot),
            }
        }
        let mut handoffs: Vec<Handoff> = handoffs.into_values().collect();
        let old = current.into_iter().flat_map(|current| &current.handoffs);
        handoffs.extend(old.filter(|handoff| handoff.reassigned_at.is_some()).cloned());
        Transition { lost, handoffs }
    }
}

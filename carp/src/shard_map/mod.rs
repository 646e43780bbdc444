//! The shard map: its members (clusters), the owner of each slot (a hash bucket of keys), and the
//! epoch that orders its versions.
//!
//! A [`ShardMap`] is always valid: its members have different names, at least one is active, and
//! each slot has an owner among them.
//!
//! A change is first planned (`plan`). If slots hold no data, as in a cache, `apply_plan_at_once`
//! gives them to their new owners at once. Otherwise `start_plan` only sets the *target* (planned
//! owner) of each slot, and the owners change as the data arrives ([`crate::moves`]). Each change
//! increments the epoch.
//!
//! A copy of the map may be outdated, so it is only a hint: each cluster decides for itself which
//! slots it serves ([`crate::ownership`]). [`crate::json`] reads and writes the map as JSON.

mod pins;
mod targets;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::targets::Pace;
use crate::json::ShardMapError;
use crate::plan::{Change, Move, Plan, PlanError, assign_slots};
use crate::slots::{Contender, Slot, SlotBits, WEIGHT_MAX};

/// The maximum number of members. It bounds the work for a new map: one hash for each pair of slot
/// and member.
pub const MEMBERS_MAX: usize = 1024;

/// The longest name of a member or a shard map, in bytes.
pub const NAME_BYTES_MAX: usize = 128;

/// The maximum number of URLs of a member.
pub const URLS_MAX: usize = 8;

/// The longest URL, in bytes.
pub const URL_BYTES_MAX: usize = 256;

/// The version of a shard map, starting at 1. Of two maps, the one with the larger epoch is newer.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(transparent)]
pub struct Epoch(pub u64);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The stable name of a cluster: 1 to 128 of the characters `a-z A-Z 0-9 . - _ :`. It must not be
/// an address that can change, because the name decides which slots the cluster gets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
#[serde(try_from = "String", into = "String")]
pub struct ClusterName(String);

impl TryFrom<String> for ClusterName {
    type Error = &'static str;

    fn try_from(name: String) -> Result<ClusterName, &'static str> {
        ClusterName::new(name).ok_or("a name needs 1 to 128 of the characters a-z A-Z 0-9 . - _ :")
    }
}

impl From<ClusterName> for String {
    fn from(name: ClusterName) -> String {
        name.0
    }
}

impl ClusterName {
    /// `None` if the name is empty, too long or has invalid characters.
    pub fn new(name: impl Into<String>) -> Option<ClusterName> {
        let name = name.into();
        is_valid_name(&name).then_some(ClusterName(name))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether a member gets slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// It owns slots in proportion to its weight.
    #[default]
    Active,
    /// It gives up its slots and gets no new ones.
    Draining,
}

impl MemberState {
    /// `active` or `draining`.
    pub fn name(self) -> &'static str {
        match self {
            MemberState::Active => "active",
            MemberState::Draining => "draining",
        }
    }
}

/// A cluster as a member of the shard map. The fields are public, so they can hold invalid values.
/// They are validated when the member is added to a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its stable name.
    pub id: ClusterName,
    /// How many slots it gets, relative to the weights of the others; from 1 to [`WEIGHT_MAX`].
    pub weight: u32,
    /// The URLs of its nodes, in order of preference: at most [`URLS_MAX`], each of at most
    /// [`URL_BYTES_MAX`] visible ASCII characters other than `"` and `\`. Without URLs, no requests
    /// can be sent to this member.
    pub urls: Vec<String>,
    /// Whether it gets slots.
    pub state: MemberState,
}

impl Member {
    /// An active member of weight 1.
    pub fn new(id: ClusterName, urls: Vec<String>) -> Member {
        Member { id, weight: 1, urls, state: MemberState::Active }
    }

    /// The weight used to assign slots: `weight`, or 0 while the member is draining.
    pub fn effective_weight(&self) -> u32 {
        match self.state {
            MemberState::Active => self.weight,
            MemberState::Draining => 0,
        }
    }

    /// Checks the weight and the URLs.
    ///
    /// # Errors
    /// The weight is out of range, or the URLs are invalid.
    pub fn validate(&self) -> Result<(), MemberError> {
        let id = &self.id;
        if !(1..=WEIGHT_MAX).contains(&self.weight) {
            return Err(MemberError::Weight { id: id.clone(), weight: self.weight });
        }
        if URLS_MAX < self.urls.len() || !self.urls.iter().all(|url| is_valid_url(url)) {
            return Err(MemberError::Urls { id: id.clone() });
        }
        Ok(())
    }
}

/// Why a member is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberError {
    /// The weight is 0 or above [`WEIGHT_MAX`]. (To take all slots from a member, drain it.)
    Weight {
        /// The member.
        id: ClusterName,
        /// Its weight.
        weight: u32,
    },
    /// Too many URLs, or one that is empty, too long or has invalid characters.
    Urls {
        /// The member.
        id: ClusterName,
    },
}

impl fmt::Display for MemberError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MemberError::Weight { id, weight } => {
                write!(f, "{id} has weight {weight}, but weights range from 1 to {WEIGHT_MAX}")
            }
            MemberError::Urls { id } => write!(
                f,
                "the URLs of {id} are invalid: at most {URLS_MAX} are allowed, each of 1 to \
                 {URL_BYTES_MAX} visible ASCII characters"
            ),
        }
    }
}

/// The slot of a key and its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route<'a> {
    /// The key's slot.
    pub slot: Slot,
    /// The owner of the slot.
    pub member: &'a Member,
    /// How many owners the slot has had, this one included.
    pub slot_epoch: u32,
    /// The epoch of the map.
    pub epoch: Epoch,
}

/// A slot that has different owners in two maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotChange<'a> {
    /// The slot.
    pub slot: Slot,
    /// Its owner in the first map.
    pub from: &'a ClusterName,
    /// Its owner in the second map.
    pub to: &'a ClusterName,
}

/// Records which cluster owns which slot. Its invariants, in the order in which they are checked:
///
/// - 1 to [`MEMBERS_MAX`] valid members with different names;
/// - at least one of them is active;
/// - each slot has an owner and a target among them, and an epoch of 1 or more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardMap {
    pub(crate) name: String,
    pub(crate) epoch: Epoch,
    pub(crate) slot_bits: SlotBits,
    pub(crate) seed: u64,
    pub(crate) ttl_s: u32,
    pub(crate) members: Vec<Member>,
    /// The owner of each slot, as an index into `members`.
    pub(crate) slot_owners: Vec<u16>,
    /// The epoch of each slot: a number that rises whenever the slot changes owner.
    pub(crate) slot_epochs: Vec<u32>,
    /// The planned owner of each slot, as an index into `members`. For a slot that does not move,
    /// this is the current owner.
    pub(crate) slot_targets: Vec<u16>,
    /// The number of slots that had to move when the last plan was started.
    pub(crate) planned_slot_count: u32,
    /// Whether the moves of slots are paused, and how fast they may copy data.
    pub(crate) pace: Pace,
    /// The slots that plans leave alone, each with its target.
    pub(crate) pins: BTreeMap<Slot, ClusterName>,
    /// The epoch at which the ids were last replaced, or 0. See [`crate::terms`].
    pub(crate) term: Epoch,
    /// Which Raft cluster each member is, as far as that is known.
    pub(crate) cluster_ids: BTreeMap<ClusterName, u64>,
}

impl ShardMap {
    /// The default of [`ShardMap::ttl_s`], in seconds.
    pub const DEFAULT_TTL_S: u32 = 60;

    /// A new map with one member, which owns every slot. It has 16,384 slots, seed 0 and epoch 1.
    /// `name` follows the same rules as a [`ClusterName`].
    pub fn new(name: &str, first_member: Member) -> Result<ShardMap, ShardMapError> {
        ShardMap::with_members(name, SlotBits::DEFAULT, 0, vec![first_member])
    }

    /// A new map with several members, each with its share of the slots.
    pub fn with_members(
        name: &str,
        slot_bits: SlotBits,
        seed: u64,
        members: Vec<Member>,
    ) -> Result<ShardMap, ShardMapError> {
        validate_members(&members)?;
        let slot_owners =
            assign_slots(slot_bits, &vec![None; slot_bits.slot_count()], &contenders(&members))
                .ok_or(ShardMapError::NoActiveMember)?;
        let map = ShardMap {
            name: name.to_owned(),
            epoch: Epoch(1),
            slot_bits,
            seed,
            ttl_s: ShardMap::DEFAULT_TTL_S,
            slot_epochs: vec![1; slot_bits.slot_count()],
            members,
            slot_targets: slot_owners.clone(),
            slot_owners,
            planned_slot_count: 0,
            pace: Pace::default(),
            pins: BTreeMap::new(),
            term: Epoch(0),
            cluster_ids: BTreeMap::new(),
        };
        map.validate()?;
        Ok(map)
    }

    /// The name of the map.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The version of the map.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The number of bits in a slot number: there are 2^bits slots. It never changes.
    pub fn slot_bits(&self) -> SlotBits {
        self.slot_bits
    }

    /// The seed for hashing keys. It never changes.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// How many seconds a client uses its copy of the map before it asks for a newer one.
    pub fn ttl_s(&self) -> u32 {
        self.ttl_s
    }

    /// All members, in the order in which they were added.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member with this name.
    pub fn member(&self, id: &ClusterName) -> Option<&Member> {
        self.members.iter().find(|member| member.id == *id)
    }

    /// The number of slots of each member, in the order of [`ShardMap::members`].
    pub fn slot_counts(&self) -> Vec<usize> {
        let mut counts = vec![0; self.members.len()];
        for owner in &self.slot_owners {
            counts[usize::from(*owner)] += 1;
        }
        counts
    }

    /// The coordinator, which is the first member. All changes of the map go through its Raft log,
    /// so only one cluster can create the next epoch. Requests for keys do not depend on the
    /// coordinator.
    pub fn coordinator(&self) -> &Member {
        &self.members[0]
    }

    /// The slot of a key.
    #[inline]
    pub fn slot(&self, key: &[u8]) -> Slot {
        self.slot_bits.slot_of(key, self.seed)
    }

    /// The owner of a slot; `None` if there is no such slot.
    #[inline]
    pub fn owner(&self, slot: Slot) -> Option<&Member> {
        self.slot_owners.get(usize::from(slot.0)).map(|owner| &self.members[usize::from(*owner)])
    }

    /// How many owners a slot has had, the present one included; `None` if there is no such slot.
    pub fn slot_epoch(&self, slot: Slot) -> Option<u32> {
        self.slot_epochs.get(usize::from(slot.0)).copied()
    }

    /// The slot of a key and its owner.
    #[inline]
    pub fn route(&self, key: &[u8]) -> Route<'_> {
        let slot = self.slot(key);
        // Indexing cannot panic: each slot has an owner and an epoch.
        let slot_index = usize::from(slot.0);
        let member = &self.members[usize::from(self.slot_owners[slot_index])];
        Route { slot, member, slot_epoch: self.slot_epochs[slot_index], epoch: self.epoch }
    }

    /// The `count` members with the highest scores for a slot, best first. A score is a weighted
    /// hash of member and slot (rendezvous hashing). The owner is usually the first. Another member
    /// can be the owner, because each member must get exactly its share of the slots.
    pub fn rank(&self, slot: Slot, count: usize) -> Vec<&Member> {
        let order = crate::slots::rank(slot, &contenders(&self.members));
        order.into_iter().take(count).map(|index| &self.members[index]).collect()
    }

    /// Computes what a change would move, without making the change.
    pub fn plan(&self, change: Change) -> Result<Plan, PlanError> {
        let (members, owners_before) = self.members_after(change)?;
        let current_owners: Vec<Option<u16>> =
            owners_before.iter().map(|owner| Some(*owner)).collect();
        let owners_after =
            self.assign_targets(current_owners, &members).ok_or(PlanError::NoActiveMember)?;
        let moves = moves_between(&members, &owners_before, &owners_after);
        let is_epoch_exhausted = |slot: &Slot| self.slot_epochs[usize::from(slot.0)] == u32::MAX;
        if self.epoch.0 == u64::MAX || moves.iter().flat_map(|it| &it.slots).any(is_epoch_exhausted)
        {
            return Err(PlanError::EpochsExhausted);
        }
        Ok(Plan {
            map_name: self.name.clone(),
            base_epoch: self.epoch,
            members,
            owners_before,
            owners_after,
            moves,
        })
    }

    /// Gives the slots of a plan to their new owners at once, and increments the epoch. Use this
    /// only if the slots hold no data; otherwise use [`ShardMap::start_plan`]. The plan must have
    /// been made for the current epoch of this map.
    pub fn apply_plan_at_once(&mut self, plan: &Plan) -> Result<(), PlanError> {
        self.start_plan(plan)?;
        for slot in plan.moves.iter().flat_map(|it| &it.slots) {
            self.slot_epochs[usize::from(slot.0)] += 1;
        }
        self.slot_owners.clone_from(&self.slot_targets);
        self.planned_slot_count = 0;
        Ok(())
    }

    /// The slots that have a different owner in `other`, in ascending order. Empty if the maps have
    /// different numbers of slots, because then their slots cannot be compared.
    pub fn diff<'a>(&'a self, other: &'a ShardMap) -> Vec<SlotChange<'a>> {
        if self.slot_bits != other.slot_bits {
            return Vec::new();
        }
        let changes = self.slot_bits.all_slots().filter_map(|slot| {
            let (from, to) = (&self.owner(slot)?.id, &other.owner(slot)?.id);
            (from != to).then_some(SlotChange { slot, from, to })
        });
        changes.collect()
    }

    /// Replaces this map by a newer one. Returns true if the map was replaced, and false if both
    /// maps are equal. If `newer` is in fact older, has a different name or contradicts this map,
    /// returns an error and changes nothing.
    pub fn replace(&mut self, newer: ShardMap) -> Result<bool, ShardMapError> {
        let is_comparable =
            newer.name == self.name && newer.slot_bits == self.slot_bits && newer.seed == self.seed;
        if !is_comparable {
            return Err(ShardMapError::DifferentMap {
                ours: self.name.clone(),
                theirs: newer.name,
            });
        }
        if newer.epoch < self.epoch {
            return Err(ShardMapError::OlderEpoch { ours: self.epoch, theirs: newer.epoch });
        }
        if newer.epoch == self.epoch {
            let is_equal = newer == *self;
            return if is_equal {
                Ok(false)
            } else {
                Err(ShardMapError::ConflictingEpoch(self.epoch))
            };
        }
        let inconsistent_slot = self.slot_bits.all_slots().find(|slot| {
            let slot_index = usize::from(slot.0);
            let has_moved =
                self.owner(*slot).map(|one| &one.id) != newer.owner(*slot).map(|one| &one.id);
            let (our_slot_epoch, their_slot_epoch) =
                (self.slot_epochs[slot_index], newer.slot_epochs[slot_index]);
            their_slot_epoch < our_slot_epoch || has_moved && their_slot_epoch == our_slot_epoch
        });
        if let Some(slot) = inconsistent_slot {
            return Err(ShardMapError::InconsistentSlotEpoch(slot));
        }
        *self = newer;
        Ok(true)
    }

    /// Checks the rules listed in the documentation of `ShardMap`.
    pub(crate) fn validate(&self) -> Result<(), ShardMapError> {
        if !is_valid_name(&self.name) {
            return Err(ShardMapError::InvalidName(excerpt(&self.name)));
        }
        if self.epoch.0 == 0 {
            return Err(ShardMapError::EpochZero);
        }
        validate_members(&self.members)?;
        for (slot, (owner, target)) in
            self.slot_bits.all_slots().zip(self.slot_owners.iter().zip(&self.slot_targets))
        {
            let highest_index = *owner.max(target);
            if self.members.len() <= usize::from(highest_index) {
                return Err(ShardMapError::UnknownOwner { slot, member_index: highest_index });
            }
            if self.slot_epochs[usize::from(slot.0)] == 0 {
                return Err(ShardMapError::SlotEpochZero(slot));
            }
        }
        Ok(())
    }

    /// The members after a change, and the current owner of each slot as an index into that list.
    fn members_after(&self, change: Change) -> Result<(Vec<Member>, Vec<u16>), PlanError> {
        let mut members = self.members.clone();
        let mut owners = self.slot_owners.clone();
        let index_of = |id: &ClusterName| {
            let position = self.members.iter().position(|member| member.id == *id);
            position.ok_or_else(|| PlanError::UnknownMember(id.clone()))
        };
        match change {
            Change::Add(member) => {
                if index_of(&member.id).is_ok() {
                    return Err(PlanError::AlreadyMember(member.id));
                }
                if members.len() == MEMBERS_MAX {
                    return Err(PlanError::TooManyMembers);
                }
                members.push(member);
            }
            Change::Drain(id) => members[index_of(&id)?].state = MemberState::Draining,
            Change::Weight(id, weight) => {
                let member = &mut members[index_of(&id)?];
                member.weight = weight;
                member.state = MemberState::Active;
            }
            Change::Remove(id) => {
                let removed_index = index_of(&id)?;
                let involves_member = |(owner, target): &(&u16, &u16)| {
                    [**owner, **target].map(usize::from).contains(&removed_index)
                };
                let pairs = self.slot_owners.iter().zip(&self.slot_targets);
                let slot_count = pairs.filter(involves_member).count();
                if 0 < slot_count {
                    return Err(PlanError::StillOwnsSlots { id, slot_count });
                }
                members.remove(removed_index);
                for owner in owners.iter_mut().filter(|owner| removed_index < usize::from(**owner))
                {
                    *owner -= 1;
                }
            }
        }
        match members.iter().try_for_each(Member::validate) {
            Err(error) => Err(PlanError::InvalidMember(error)),
            Ok(()) => Ok((members, owners)),
        }
    }
}

/// The moves that change the slot owners from `before` to `after`. Both lists hold indexes into
/// `members`.
fn moves_between(members: &[Member], before: &[u16], after: &[u16]) -> Vec<Move> {
    let mut moves: BTreeMap<(u16, u16), Vec<Slot>> = BTreeMap::new();
    for (slot, (before, after)) in (0..=u16::MAX).zip(before.iter().zip(after)) {
        if before != after {
            moves.entry((*before, *after)).or_default().push(Slot(slot));
        }
    }
    let id_at = |index: u16| members[usize::from(index)].id.clone();
    moves
        .into_iter()
        .map(|((from, to), slots)| Move { from: id_at(from), to: id_at(to), slots })
        .collect()
}

/// The name and effective weight of each member, as [`assign_slots`] needs them, in the same order.
fn contenders(members: &[Member]) -> Vec<Contender<'_>> {
    members.iter().map(|it| Contender::new(it.id.as_str(), it.effective_weight())).collect()
}

fn validate_members(members: &[Member]) -> Result<(), ShardMapError> {
    if members.is_empty() {
        return Err(ShardMapError::NoMembers);
    }
    if MEMBERS_MAX < members.len() {
        return Err(ShardMapError::TooManyMembers { found: members.len() });
    }
    members.iter().try_for_each(Member::validate).map_err(ShardMapError::InvalidMember)?;
    let mut ids: Vec<&ClusterName> = members.iter().map(|member| &member.id).collect();
    ids.sort_unstable();
    if let Some(pair) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(ShardMapError::DuplicateMember(pair[0].clone()));
    }
    if members.iter().all(|member| member.effective_weight() == 0) {
        return Err(ShardMapError::NoActiveMember);
    }
    Ok(())
}

/// Whether `name` is a valid name. The allowed characters need no escaping in a text table, an HTTP
/// header or a path.
fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

pub(crate) fn is_valid_url(url: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"\\".contains(&byte);
    (1..=URL_BYTES_MAX).contains(&url.len()) && url.bytes().all(is_allowed)
}

/// The first 40 characters of untrusted text, escaped for an error message.
pub(crate) fn excerpt(text: &str) -> String {
    text.chars().take(40).flat_map(char::escape_default).collect()
}

//! The shard map: its members (clusters), the owner of each slot (a hash bucket of keys), and the
//! epoch that orders its versions.
//!
//! A [`ShardMap`] is always valid: its members have different names, at least one is active, and
//! each slot has an owner among them. A change is first planned (`plan`). If slots hold no data,
//! as in a cache, `apply_plan` gives them to their new owners at once. Otherwise `start_plan` only
//! sets the *target* (planned owner) of each slot, and the owners change as the data arrives
//! ([`crate::moves`]). Each change increments the epoch. A copy of the map is a hint: each cluster
//! decides for itself which slots it serves ([`crate::ownership`]). [`crate::json`] reads and
//! writes the map as JSON.

mod targets;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::targets::Pace;
use crate::json::ShardMapError;
use crate::plan::{Change, Move, Plan, PlanError, assign};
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
#[serde(try_from = "String", into = "String")]
pub struct MemberId(String);

impl TryFrom<String> for MemberId {
    type Error = &'static str;

    fn try_from(name: String) -> Result<MemberId, &'static str> {
        MemberId::new(name).ok_or("a name needs 1 to 128 of the characters a-z A-Z 0-9 . - _ :")
    }
}

impl From<MemberId> for String {
    fn from(id: MemberId) -> String {
        id.0
    }
}

impl MemberId {
    /// `None` if the name is empty, too long or has invalid characters.
    pub fn new(name: impl Into<String>) -> Option<MemberId> {
        let name = name.into();
        is_valid_name(&name).then_some(MemberId(name))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether a member gets slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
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

/// A cluster as a member of the shard map. The fields are public, so they are not validated until
/// the member is added to a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its stable name.
    pub id: MemberId,
    /// How many slots it gets, relative to the weights of the others; from 1 to [`WEIGHT_MAX`].
    pub weight: u32,
    /// The URLs of its nodes, best first: at most [`URLS_MAX`], each of at most [`URL_BYTES_MAX`]
    /// visible ASCII characters without `"` and `\`. Without URLs, no requests can be sent to this
    /// member.
    pub urls: Vec<String>,
    /// Whether it gets slots.
    pub state: MemberState,
}

impl Member {
    /// An active member of weight 1.
    pub fn new(id: MemberId, urls: Vec<String>) -> Member {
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
        id: MemberId,
        /// Its weight.
        weight: u32,
    },
    /// Too many URLs, or one that is empty, too long or has invalid characters.
    Urls {
        /// The member.
        id: MemberId,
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
    pub from: &'a MemberId,
    /// Its owner in the second map.
    pub to: &'a MemberId,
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
    pub(crate) slots: SlotBits,
    pub(crate) seed: u64,
    pub(crate) ttl_s: u32,
    pub(crate) members: Vec<Member>,
    /// The owner of each slot, as an index into `members`.
    pub(crate) slot_owners: Vec<u16>,
    /// The epoch of each slot: a number that rises whenever the slot changes owner.
    pub(crate) slot_epochs: Vec<u32>,
    /// Where each slot is planned to move, as an index into `members`; its owner if it stays.
    pub(crate) slot_targets: Vec<u16>,
    /// The number of slots that had to move when the last plan was started.
    pub(crate) slots_planned: u32,
    pub(crate) pace: Pace,
}

impl ShardMap {
    /// The default of [`ShardMap::ttl_s`], in seconds.
    pub const DEFAULT_TTL_S: u32 = 60;

    /// A new map with one member, which owns every slot. It has 16,384 slots, seed 0 and epoch 1.
    /// `name` follows the same rules as a [`MemberId`].
    pub fn new(name: &str, first: Member) -> Result<ShardMap, ShardMapError> {
        ShardMap::with_members(name, SlotBits::DEFAULT, 0, vec![first])
    }

    /// A new map with several members, each with its share of the slots.
    pub fn with_members(
        name: &str,
        slots: SlotBits,
        seed: u64,
        members: Vec<Member>,
    ) -> Result<ShardMap, ShardMapError> {
        check_members(&members)?;
        let slot_owners = assign(slots, &vec![None; slots.count()], &contenders(&members))
            .ok_or(ShardMapError::NoActiveMember)?;
        let map = ShardMap {
            name: name.to_owned(),
            epoch: Epoch(1),
            slots,
            seed,
            ttl_s: ShardMap::DEFAULT_TTL_S,
            slot_epochs: vec![1; slots.count()],
            members,
            slot_targets: slot_owners.clone(),
            slot_owners,
            slots_planned: 0,
            pace: Pace::default(),
        };
        map.check()?;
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

    /// The number of slots. It never changes.
    pub fn slots(&self) -> SlotBits {
        self.slots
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
    pub fn member(&self, id: &MemberId) -> Option<&Member> {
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

    /// The first member. All changes of the map go through its Raft log, so only one cluster can
    /// create the next epoch. Requests for keys do not depend on the coordinator.
    pub fn coordinator(&self) -> &Member {
        &self.members[0]
    }

    /// The slot of a key.
    #[inline]
    pub fn slot(&self, key: &[u8]) -> Slot {
        self.slots.slot_of(key, self.seed)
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
        let at = usize::from(slot.0);
        let member = &self.members[usize::from(self.slot_owners[at])];
        Route { slot, member, slot_epoch: self.slot_epochs[at], epoch: self.epoch }
    }

    /// The first `count` members in the rendezvous-hashing order for a slot, best first. The owner
    /// is usually, but not always, the first: giving each member its exact share of the slots takes
    /// precedence.
    pub fn rank(&self, slot: Slot, count: usize) -> Vec<&Member> {
        let order = crate::slots::rank(slot, &contenders(&self.members));
        order.into_iter().take(count).map(|at| &self.members[at]).collect()
    }

    /// Computes what a change would move, without making the change.
    pub fn plan(&self, change: Change) -> Result<Plan, PlanError> {
        let (members, owners) = self.members_after(change)?;
        let current_owners: Vec<Option<u16>> = owners.iter().map(|owner| Some(*owner)).collect();
        let slot_owners = assign(self.slots, &current_owners, &contenders(&members))
            .ok_or(PlanError::NoActiveMember)?;
        let moves = moves_between(&members, &owners, &slot_owners);
        let is_exhausted = |slot: &Slot| self.slot_epochs[usize::from(slot.0)] == u32::MAX;
        if self.epoch.0 == u64::MAX || moves.iter().flat_map(|it| &it.slots).any(is_exhausted) {
            return Err(PlanError::EpochsExhausted);
        }
        Ok(Plan {
            map_name: self.name.clone(),
            base_epoch: self.epoch,
            members,
            owners_before: owners,
            slot_owners,
            moves,
        })
    }

    /// Gives the slots of a plan to their new owners at once, and increments the epoch. Use this
    /// only if the slots hold no data; otherwise use [`ShardMap::start_plan`]. The plan must have
    /// been made for the current epoch of this map.
    pub fn apply_plan(&mut self, plan: &Plan) -> Result<(), PlanError> {
        self.start_plan(plan)?;
        for slot in plan.moves.iter().flat_map(|it| &it.slots) {
            self.slot_epochs[usize::from(slot.0)] += 1;
        }
        self.slot_owners.clone_from(&self.slot_targets);
        self.slots_planned = 0;
        Ok(())
    }

    /// The slots that have a different owner in `other`, in ascending order. Empty if the maps have
    /// different numbers of slots, because then their slots cannot be compared.
    pub fn diff<'a>(&'a self, other: &'a ShardMap) -> Vec<SlotChange<'a>> {
        if self.slots != other.slots {
            return Vec::new();
        }
        let owners = self.slots.all().filter_map(|slot| {
            let (from, to) = (&self.owner(slot)?.id, &other.owner(slot)?.id);
            (from != to).then_some(SlotChange { slot, from, to })
        });
        owners.collect()
    }

    /// Replaces this map by a newer one. Returns true if the map was replaced, and false if both
    /// maps are equal. If `newer` is in fact older, has a different name or contradicts this map,
    /// returns an error and changes nothing.
    pub fn replace(&mut self, newer: ShardMap) -> Result<bool, ShardMapError> {
        let is_comparable =
            newer.name == self.name && newer.slots == self.slots && newer.seed == self.seed;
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
        let inconsistent_slot = self.slots.all().find(|slot| {
            let at = usize::from(slot.0);
            let has_moved =
                self.owner(*slot).map(|one| &one.id) != newer.owner(*slot).map(|one| &one.id);
            let (ours, theirs) = (self.slot_epochs[at], newer.slot_epochs[at]);
            theirs < ours || has_moved && theirs == ours
        });
        if let Some(slot) = inconsistent_slot {
            return Err(ShardMapError::InconsistentSlotEpoch(slot));
        }
        *self = newer;
        Ok(true)
    }

    /// Checks the rules listed in the documentation of `ShardMap`.
    pub(crate) fn check(&self) -> Result<(), ShardMapError> {
        if !is_valid_name(&self.name) {
            return Err(ShardMapError::Name(excerpt(&self.name)));
        }
        if self.epoch.0 == 0 {
            return Err(ShardMapError::EpochZero);
        }
        check_members(&self.members)?;
        for (slot, (owner, target)) in
            self.slots.all().zip(self.slot_owners.iter().zip(&self.slot_targets))
        {
            let member = *owner.max(target);
            if self.members.len() <= usize::from(member) {
                return Err(ShardMapError::UnknownOwner { slot, member });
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
        let index = |id: &MemberId| {
            let found = self.members.iter().position(|member| member.id == *id);
            found.ok_or_else(|| PlanError::UnknownMember(id.clone()))
        };
        match change {
            Change::Add(member) => {
                if index(&member.id).is_ok() {
                    return Err(PlanError::AlreadyMember(member.id));
                }
                if members.len() == MEMBERS_MAX {
                    return Err(PlanError::TooManyMembers);
                }
                members.push(member);
            }
            Change::Drain(id) => members[index(&id)?].state = MemberState::Draining,
            Change::Weight(id, weight) => {
                let member = &mut members[index(&id)?];
                member.weight = weight;
                member.state = MemberState::Active;
            }
            Change::Remove(id) => {
                let removed_at = index(&id)?;
                let involves_member = |(owner, target): &(&u16, &u16)| {
                    [**owner, **target].map(usize::from).contains(&removed_at)
                };
                let pairs = self.slot_owners.iter().zip(&self.slot_targets);
                let slots = pairs.filter(involves_member).count();
                if 0 < slots {
                    return Err(PlanError::StillOwnsSlots { id, slots });
                }
                members.remove(removed_at);
                for owner in owners.iter_mut().filter(|owner| removed_at < usize::from(**owner)) {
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

/// The moves that lead from one list of owners to another. Both hold indexes into `members`.
fn moves_between(members: &[Member], before: &[u16], after: &[u16]) -> Vec<Move> {
    let mut moves: BTreeMap<(u16, u16), Vec<Slot>> = BTreeMap::new();
    for (slot, (before, after)) in (0..=u16::MAX).zip(before.iter().zip(after)) {
        if before != after {
            moves.entry((*before, *after)).or_default().push(Slot(slot));
        }
    }
    let id = |at: u16| members[usize::from(at)].id.clone();
    moves
        .into_iter()
        .map(|((from, to), slots)| Move { from: id(from), to: id(to), slots })
        .collect()
}

/// The members as contenders for slots, in the same order.
fn contenders(members: &[Member]) -> Vec<Contender<'_>> {
    members.iter().map(|it| Contender::new(it.id.as_str(), it.effective_weight())).collect()
}

fn check_members(members: &[Member]) -> Result<(), ShardMapError> {
    if members.is_empty() {
        return Err(ShardMapError::NoMembers);
    }
    if MEMBERS_MAX < members.len() {
        return Err(ShardMapError::TooManyMembers { found: members.len() });
    }
    members.iter().try_for_each(Member::validate).map_err(ShardMapError::Member)?;
    let mut ids: Vec<&MemberId> = members.iter().map(|member| &member.id).collect();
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

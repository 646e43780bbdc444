//! Computes which member should own which slot (hash bucket of keys). A member is a whole cluster.
//! Each member gets an exact number of slots, its quota, and as few slots as possible move.
//!
//! 1. The quota of a member is its share of the slots by weight, rounded down. The slots that are
//!    left over go one by one to the members with the largest remainders.
//! 2. Each member above its quota gives up the slots with the highest cost ([`Contender::cost`], a
//!    pseudo-random number derived from the member and the slot).
//! 3. Each free slot goes to a member that is below its quota: the one with the lowest ratio of
//!    cost to weight.
//!
//! So a slot moves only if its owner has more slots than its quota.
//!
//! The shard map stores the owner of every slot, so readers of the map never run this algorithm.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::shard_map::{ClusterName, Epoch, Member, ShardMap};
use crate::slots::{Contender, Slot, SlotBits, best_contender};

/// A change of the members of a shard map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Add a cluster, which gets its share of the slots.
    Add(Member),
    /// Move all slots away from a member. The member stays in the map until it is removed.
    Drain(ClusterName),
    /// Remove a drained member. It must not own any slots.
    Remove(ClusterName),
    /// Change the weight of a member. A draining member becomes active again.
    Weight(ClusterName, u32),
}

/// Why a change cannot be planned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanError {
    /// There is no such member.
    UnknownMember(ClusterName),
    /// There is already a member with this name.
    AlreadyMember(ClusterName),
    /// No active member would be left to own the slots.
    NoActiveMember,
    /// The member has to be drained first: it still owns slots, or slots are planned to move to it.
    StillOwnsSlots {
        /// The member.
        id: ClusterName,
        /// The number of those slots.
        slot_count: usize,
    },
    /// A member is invalid.
    InvalidMember(crate::shard_map::MemberError),
    /// The map would have more than [`crate::shard_map::MEMBERS_MAX`] members.
    TooManyMembers,
    /// The plan was made for a map with another name.
    WrongMapName {
        /// The name of the map the plan was made for.
        planned: String,
        /// The name of this map.
        actual: String,
    },
    /// The plan was made for another epoch (version) of this map.
    Stale {
        /// The epoch the plan was made for.
        planned: Epoch,
        /// The epoch of the map.
        current: Epoch,
    },
    /// The epoch of the map, or of a slot that would move, is at its maximum and cannot be
    /// incremented.
    EpochsExhausted,
}

impl fmt::Display for PlanError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PlanError::UnknownMember(id) => write!(f, "there is no member {id}"),
            PlanError::AlreadyMember(id) => write!(f, "cluster {id} is already a member"),
            PlanError::NoActiveMember => {
                write!(f, "no active member would be left to own the slots; add one first")
            }
            PlanError::StillOwnsSlots { id, slot_count } => write!(
                f,
                "cluster {id} still owns {slot_count} slots, counting those planned to move to it; \
                 drain it first and wait for the moves, or forget it if it is lost for good"
            ),
            PlanError::InvalidMember(error) => error.fmt(f),
            PlanError::TooManyMembers => {
                write!(f, "a shard map has at most {} members", crate::shard_map::MEMBERS_MAX)
            }
            PlanError::WrongMapName { planned, actual } => {
                write!(f, "the plan was made for the shard map \"{planned}\", not for \"{actual}\"")
            }
            PlanError::Stale { planned, current } => {
                write!(
                    f,
                    "the plan was made for epoch {planned}, but the shard map is at epoch {current}; \
                     plan again"
                )
            }
            PlanError::EpochsExhausted => {
                write!(f, "the epochs are exhausted; create a new shard map under another name")
            }
        }
    }
}

impl std::error::Error for PlanError {}

/// Slots that move from one member to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The member that gives them up.
    pub from: ClusterName,
    /// The member that gets them.
    pub to: ClusterName,
    /// The slots, in ascending order; never empty.
    pub slots: Vec<Slot>,
}

/// A planned change, to be passed to [`ShardMap::start_plan`] or [`ShardMap::apply_plan_at_once`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The name of the shard map that the plan was made for.
    pub(crate) map_name: String,
    /// The epoch that the plan was made for.
    pub(crate) base_epoch: Epoch,
    /// The members after the change.
    pub(crate) members: Vec<Member>,
    /// The owner of each slot before the change, as an index into `members`.
    pub(crate) owners_before: Vec<u16>,
    /// The owner of each slot after the change, as an index into `members`.
    pub(crate) owners_after: Vec<u16>,
    pub(crate) moves: Vec<Move>,
}

impl Plan {
    /// All moves, ordered by source, then by destination.
    pub fn moves(&self) -> &[Move] {
        &self.moves
    }

    /// The number of slots that move. No plan with these quotas could move fewer.
    pub fn moved_slot_count(&self) -> usize {
        self.moves.iter().map(|slot_move| slot_move.slots.len()).sum()
    }

    /// The share of all slots that moves, from 0 to 1.
    pub fn moved_fraction(&self) -> f64 {
        self.moved_slot_count() as f64 / self.owners_after.len() as f64
    }
}

/// A member of a shard map before and after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberComparison {
    /// Its name.
    pub id: ClusterName,
    /// Its weight after the change; for a removed member, its last weight.
    pub weight: u32,
    /// `active`, `draining` or `removed`.
    pub state: String,
    /// The number of slots it owned before; 0 for a new member.
    pub slots_before: usize,
    /// The number of slots it owns after the change; 0 for a removed member.
    pub slots_after: usize,
}

/// Compares the members of two maps: first those of `after`, then those that are only in `before`.
/// The slots of `after` are counted as they will be once its planned moves have ended.
pub fn compare_members(before: Option<&ShardMap>, after: &ShardMap) -> Vec<MemberComparison> {
    let count_slots = |map: &ShardMap, owners: &[u16]| -> BTreeMap<ClusterName, usize> {
        let mut counts = vec![0; map.members().len()];
        owners.iter().for_each(|owner| counts[usize::from(*owner)] += 1);
        map.members().iter().map(|member| member.id.clone()).zip(counts).collect()
    };
    let counts_before = before.map(|map| count_slots(map, &map.slot_owners)).unwrap_or_default();
    let counts_after = count_slots(after, &after.slot_targets);
    let removed = before.into_iter().flat_map(ShardMap::members);
    let removed = removed.filter(|member| after.member(&member.id).is_none());
    let members = after.members().iter().map(|member| (member, member.state.name()));
    let comparison = |(member, state): (&Member, &str)| MemberComparison {
        id: member.id.clone(),
        weight: member.weight,
        state: state.to_owned(),
        slots_before: counts_before.get(&member.id).copied().unwrap_or(0),
        slots_after: counts_after.get(&member.id).copied().unwrap_or(0),
    };
    members.chain(removed.map(|member| (member, "removed"))).map(comparison).collect()
}

/// The number of slots that each contender (member) should own. `owned_counts` lists how many slots
/// each member owns now. The quotas add up to the number of slots, or are all 0 if every weight is
/// 0.
pub fn quotas(
    slot_bits: SlotBits,
    contenders: &[Contender<'_>],
    owned_counts: &[usize],
) -> Vec<usize> {
    assert_eq!(contenders.len(), owned_counts.len(), "there must be one count per contender");
    let total_weight: u64 = contenders.iter().map(|contender| u64::from(contender.weight)).sum();
    if total_weight == 0 {
        return vec![0; contenders.len()];
    }
    // Cannot overflow: at most 2^16 slots times a weight of at most 2^25.
    let slots_times_weight = |weight: u32| slot_bits.slot_count() as u64 * u64::from(weight);
    let mut quotas: Vec<usize> = contenders
        .iter()
        .map(|contender| (slots_times_weight(contender.weight) / total_weight) as usize)
        .collect();
    let leftover_slot_count = slot_bits.slot_count() - quotas.iter().sum::<usize>();
    // Rounding down has left some slots over. The members with the largest remainders each get one
    // more slot in their quota. In a tie, a member that now owns more than its quota wins: that
    // member then gives up one slot fewer, which saves a move.
    let mut by_remainder: Vec<usize> = (0..contenders.len()).collect();
    by_remainder.sort_by_key(|&index| {
        let remainder = slots_times_weight(contenders[index].weight) % total_weight;
        let is_above_quota = quotas[index] < owned_counts[index];
        (std::cmp::Reverse(remainder), !is_above_quota, contenders[index].id)
    });
    // A contender of weight 0 has the remainder 0, so it never gets a leftover slot: there are
    // always enough contenders with a larger remainder to take all leftover slots.
    for index in by_remainder.into_iter().take(leftover_slot_count) {
        quotas[index] += 1;
    }
    quotas
}

/// Returns the new owner of each slot as an index into `contenders`; `None` if every weight is 0.
/// `owners` lists the current owners, `None` for a free slot.
///
/// Running time: one logarithm for each slot of a member above its quota, and one hash
/// (`slots::draw`) for each pair of a free slot and a member below its quota. A new map of 16,384
/// slots and 64 members takes about a million hashes.
pub fn assign_slots(
    slot_bits: SlotBits,
    owners: &[Option<u16>],
    contenders: &[Contender<'_>],
) -> Option<Vec<u16>> {
    assert_eq!(owners.len(), slot_bits.slot_count(), "`owners` must have one entry for each slot");
    let mut owned_slots: Vec<Vec<Slot>> = vec![Vec::new(); contenders.len()];
    for (slot, owner) in slot_bits.all_slots().zip(owners) {
        if let Some(owner) = owner {
            owned_slots[usize::from(*owner)].push(slot);
        }
    }
    let mut owned_counts: Vec<usize> = owned_slots.iter().map(Vec::len).collect();
    let quotas = quotas(slot_bits, contenders, &owned_counts);
    if quotas.iter().all(|quota| *quota == 0) {
        return None;
    }

    let mut owners = owners.to_vec();
    for (index, contender) in contenders.iter().enumerate() {
        for slot in surplus_slots(contender, &owned_slots[index], quotas[index]) {
            owners[usize::from(slot.0)] = None;
            owned_counts[index] -= 1;
        }
    }
    let new_owners = slot_bits.all_slots().zip(owners).map(|(slot, owner)| {
        owner.unwrap_or_else(|| {
            let below_quota =
                (0..contenders.len()).filter(|index| owned_counts[*index] < quotas[*index]);
            let new_owner = best_contender(slot, contenders, below_quota)
                .expect("the quotas add up to the number of slots, so a member is below its quota");
            owned_counts[new_owner] += 1;
            new_owner as u16
        })
    });
    Some(new_owners.collect())
}

/// The slots that a member above its quota gives up: those with the highest cost. If two slots
/// cost the same, the member gives up the one with the larger number.
fn surplus_slots(contender: &Contender<'_>, owned_slots: &[Slot], quota: usize) -> Vec<Slot> {
    if owned_slots.len() <= quota {
        return Vec::new();
    }
    let mut by_cost: Vec<(u64, Slot)> =
        owned_slots.iter().map(|slot| (contender.cost(*slot), *slot)).collect();
    by_cost.sort_unstable();
    by_cost.drain(quota..).map(|(_, slot)| slot).collect()
}

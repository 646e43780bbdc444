//! The moves that a shard map plans. Each slot has a *target*, the member that should own it. The
//! slot has to move if its target is not its owner. The map changes the owner only after the target
//! has reported that it serves the slot. This change is called *publishing* the move.
//!
//! A slot is a hash bucket of keys, a member is a cluster, and the epoch is the map's version.

use serde::{Deserialize, Serialize};

use super::{ClusterName, Member, MemberState, ShardMap, moves_between, validate_members};
use crate::json::ShardMapError;
use crate::plan::{Move, Plan, PlanError};
use crate::slots::Slot;

/// How fast slots move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Pace {
    /// How many bytes each member may send in a second; 0 for no limit.
    pub limit_bytes_per_s: u64,
    /// Whether copying is suspended. A move whose data is already copied still completes.
    pub paused: bool,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { limit_bytes_per_s: 32 << 20, paused: false }
    }
}

impl ShardMap {
    /// Adopts the plan's members and slot targets, and increments the epoch. The plan replaces the
    /// moves that were planned before. Fails unless the plan was made for this map's current epoch.
    ///
    /// ```
    /// use carp::{Change, Member, ClusterName, ShardMap};
    ///
    /// let [one, two] = ["one", "two"].map(|name| ClusterName::new(name).unwrap());
    /// let mut map = ShardMap::new("kv", Member::new(one, Vec::new()))?;
    /// map.start_plan(&map.plan(Change::Add(Member::new(two.clone(), Vec::new())))?)?;
    /// assert_eq!((map.slot_counts(), map.slots_to_move()), (vec![16384, 0], 8192));
    ///
    /// // Cluster `two` reports that it serves a slot. The 2 says that it is the slot's 2nd owner.
    /// map.record_gained_slots(&two, &[(map.moves()[0].slots[0], 2)]);
    /// assert_eq!((map.slot_counts(), map.slots_to_move()), (vec![16383, 1], 8191));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn start_plan(&mut self, plan: &Plan) -> Result<(), PlanError> {
        if plan.map_name != self.name {
            let (planned, actual) = (plan.map_name.clone(), self.name.clone());
            return Err(PlanError::WrongMapName { planned, actual });
        }
        if plan.base_epoch != self.epoch {
            return Err(PlanError::Stale { planned: plan.base_epoch, current: self.epoch });
        }
        self.members.clone_from(&plan.members);
        self.slot_owners.clone_from(&plan.owners_before);
        self.set_targets(plan.owners_after.clone());
        self.epoch.0 += 1;
        self.validate().expect("a plan for a valid map gives a valid map");
        Ok(())
    }

    /// The member that a slot is planned to move to, or else its owner; `None` if there is no such
    /// slot.
    pub fn target(&self, slot: Slot) -> Option<&Member> {
        self.slot_targets
            .get(usize::from(slot.0))
            .map(|member_index| &self.members[usize::from(*member_index)])
    }

    /// The planned moves that have not been published yet, ordered like those of a [`Plan`].
    pub fn moves(&self) -> Vec<Move> {
        match self.slot_owners == self.slot_targets {
            true => Vec::new(),
            false => moves_between(&self.members, &self.slot_owners, &self.slot_targets),
        }
    }

    /// The number of slots that still have to move.
    pub fn slots_to_move(&self) -> usize {
        self.slot_owners.iter().zip(&self.slot_targets).filter(|(from, to)| from != to).count()
    }

    /// The number of slots that the last plan moves in total. It is at least `slots_to_move`.
    pub fn slots_planned(&self) -> usize {
        self.slots_to_move().max(self.planned_slot_count as usize)
    }

    /// How fast slots move.
    pub fn pace(&self) -> Pace {
        self.pace
    }

    /// Sets how fast slots move. Increments the epoch if the pace changes.
    pub fn set_pace(&mut self, pace: Pace) {
        if self.pace != pace {
            self.pace = pace;
            self.increment_epoch();
        }
    }

    /// Sets the URLs of a member. Increments the epoch if they change.
    ///
    /// # Errors
    /// Fails if there is no such member, or if the URLs are invalid.
    pub fn set_urls(&mut self, id: &ClusterName, urls: Vec<String>) -> Result<(), PlanError> {
        let index = self.index_of(id).ok_or_else(|| PlanError::UnknownMember(id.clone()))?;
        let member = &mut self.members[usize::from(index)];
        let changed = Member { urls, ..member.clone() };
        changed.validate().map_err(PlanError::InvalidMember)?;
        if changed != *member {
            *member = changed;
            self.increment_epoch();
        }
        Ok(())
    }

    /// Cancels all planned moves: each slot stays with its current owner. Increments the epoch if
    /// any moves were planned. If a slot has just moved and that move is not published yet, the
    /// slot will move back.
    pub fn cancel_moves(&mut self) {
        if self.slot_owners != self.slot_targets {
            self.set_targets(self.slot_owners.clone());
            self.increment_epoch();
        }
    }

    /// Publishes finished moves: records that `owner` now serves `gained_slots`. Returns whether
    /// the map has changed; if so, the map's epoch was incremented.
    ///
    /// The owner gets the list from
    /// [`Ownership::unpublished_own_slots`](crate::Ownership::unpublished_own_slots). Each slot
    /// comes with its slot epoch, a number that rises with each new owner. A slot is recorded only
    /// if that number is higher than the one in the map, so an outdated report changes nothing.
    pub fn record_gained_slots(
        &mut self,
        owner: &ClusterName,
        gained_slots: &[(Slot, u32)],
    ) -> bool {
        let Some(owner) = self.index_of(owner) else { return false };
        let mut has_changed = false;
        for (slot, slot_epoch) in gained_slots {
            let slot_index = usize::from(slot.0);
            if self.slot_epochs.get(slot_index).is_some_and(|known_epoch| known_epoch < slot_epoch)
            {
                (self.slot_owners[slot_index], self.slot_epochs[slot_index]) = (owner, *slot_epoch);
                has_changed = true;
            }
        }
        if has_changed {
            self.increment_epoch();
        }
        has_changed
    }

    /// Removes a member that is lost for good, and gives its slots to the other members without
    /// their data. Increments the epoch.
    ///
    /// # Errors
    /// Fails if there is no such member, or if no other member is active.
    pub fn forget_member(&mut self, id: &ClusterName) -> Result<(), PlanError> {
        let lost_index = self.index_of(id).ok_or_else(|| PlanError::UnknownMember(id.clone()))?;
        let mut members = self.members.clone();
        members[usize::from(lost_index)].state = MemberState::Draining;
        // A slot that was moving away from the lost member goes to its target, which may have the
        // data already.
        let owners = self.slot_owners.iter().zip(&self.slot_targets);
        let owners: Vec<u16> =
            owners.map(|(from, to)| if *from == lost_index { *to } else { *from }).collect();
        let surviving_owners: Vec<Option<u16>> =
            owners.iter().map(|it| (*it != lost_index).then_some(*it)).collect();
        let targets = self.assign_targets(surviving_owners.clone(), &members);
        let targets = targets.ok_or(PlanError::NoActiveMember)?;
        let renumber = |member_index: u16| {
            if lost_index < member_index { member_index - 1 } else { member_index }
        };
        for (slot_index, (surviving_owner, target)) in
            surviving_owners.iter().zip(&targets).enumerate()
        {
            if self.slot_owners[slot_index] == lost_index {
                // Add 2, not 1: the lost member might already have handed the slot to another
                // cluster, which then has the next slot epoch. The owner chosen here needs a higher
                // slot epoch to override that cluster.
                self.slot_epochs[slot_index] = self.slot_epochs[slot_index].saturating_add(2);
            }
            self.slot_owners[slot_index] = renumber(surviving_owner.unwrap_or(*target));
        }
        self.members.remove(usize::from(lost_index));
        self.set_targets(targets.into_iter().map(renumber).collect());
        self.increment_epoch();
        Ok(())
    }

    /// Replaces the members, and sets the targets. `requested_targets` has the target of each slot
    /// as an index into `members`; if it is `None`, the targets are chosen so that as few slots as
    /// possible move. Does not change the epoch.
    pub(crate) fn set_members_and_targets(
        &mut self,
        members: Vec<Member>,
        requested_targets: Option<Vec<u16>>,
    ) -> Result<(), ShardMapError> {
        validate_members(&members)?;
        let new_index_of = |old: &Member| members.iter().position(|new| new.id == old.id);
        let new_indexes: Vec<Option<usize>> = self.members.iter().map(new_index_of).collect();
        let renumber = |owner: &u16| match new_indexes[usize::from(*owner)] {
            Some(index) => Ok(index as u16),
            None => Err(ShardMapError::OwnerMissing(self.members[usize::from(*owner)].id.clone())),
        };
        let owners = self.slot_owners.iter().map(renumber).collect::<Result<Vec<u16>, _>>()?;
        // Targets must stay members too: a target might already serve a slot whose move is not
        // published yet.
        self.slot_targets.iter().try_for_each(|target| renumber(target).map(drop))?;
        let targets_with_fewest_moves =
            || self.assign_targets(owners.iter().copied().map(Some).collect(), &members);
        let targets = requested_targets
            .or_else(targets_with_fewest_moves)
            .ok_or(ShardMapError::NoActiveMember)?;
        (self.members, self.slot_owners) = (members, owners);
        self.set_targets(targets);
        Ok(())
    }

    /// Every change of the members ends with this.
    pub(crate) fn set_targets(&mut self, targets: Vec<u16>) {
        self.slot_targets = targets;
        self.cluster_ids.retain(|name, _| self.members.iter().any(|it| it.id == *name));
        self.drop_outdated_pins();
        self.planned_slot_count = self.slots_to_move() as u32;
    }

    pub(crate) fn index_of(&self, id: &ClusterName) -> Option<u16> {
        self.members.iter().position(|member| member.id == *id).map(|index| index as u16)
    }

    /// Increments the epoch. At `u64::MAX` the epoch stays the same. Clusters then refuse the
    /// changed map, because a change needs a higher epoch.
    pub(super) fn increment_epoch(&mut self) {
        self.epoch.0 = self.epoch.0.saturating_add(1);
    }
}

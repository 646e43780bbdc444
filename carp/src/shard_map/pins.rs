//! Slots that an operator has placed by hand, for example because one tag holds most of the data. Plans
//! leave a *pinned* slot with its member until that is drained or forgotten, or the move is cancelled.

use super::{ClusterName, Member, MemberState, ShardMap, contenders};
use crate::plan::{PlanError, assign_slots};
use crate::slots::Slot;

impl ShardMap {
    /// Plans to move the slot of `key` to the member `to`, and pins it there. Other planned moves
    /// stay. Increments the epoch if the map changes.
    ///
    /// # Errors
    /// Fails if `to` is no active member.
    pub fn pin(&mut self, key: &[u8], to: &ClusterName) -> Result<(), PlanError> {
        let index = self.index_of(to).ok_or_else(|| PlanError::UnknownMember(to.clone()))?;
        active_index(&self.members, to).ok_or(PlanError::NoActiveMember)?;
        let (slot, mut targets) = (self.slot(key), self.slot_targets.clone());
        if self.pins.insert(slot, to.clone()).as_ref() != Some(to) {
            targets[usize::from(slot.0)] = index;
            self.set_targets(targets);
            self.increment_epoch();
        }
        Ok(())
    }

    /// The slots that [`ShardMap::pin`] has placed, in ascending order.
    pub fn pinned_slots(&self) -> Vec<Slot> {
        self.pins.keys().copied().collect()
    }

    /// Pins exactly these slots to their present targets, and ignores those that do not exist. Does not
    /// change the epoch.
    pub(crate) fn set_pinned_slots(&mut self, slots: &[Slot]) {
        let pin = |slot: &Slot| Some((*slot, self.target(*slot)?.id.clone()));
        self.pins = slots.iter().filter_map(pin).collect();
    }

    /// Like [`assign_slots`], but a pinned slot stays with its member, even beyond that one's quota.
    pub(super) fn assign_targets(
        &self,
        mut owners: Vec<Option<u16>>,
        members: &[Member],
    ) -> Option<Vec<u16>> {
        let place =
            |(slot, id): (&Slot, _)| Some((usize::from(slot.0), active_index(members, id)?));
        let pins = Vec::from_iter(self.pins.iter().filter_map(place));
        pins.iter().for_each(|(slot, index)| owners[*slot] = Some(*index));
        let mut targets = assign_slots(self.slot_bits, &owners, &contenders(members))?;
        pins.iter().for_each(|(slot, index)| targets[*slot] = *index);
        Some(targets)
    }

    /// Call this when the targets have changed.
    pub(super) fn drop_outdated_pins(&mut self) {
        let mut pins = std::mem::take(&mut self.pins);
        pins.retain(|slot, id| self.target(*slot).is_some_and(|it| it.id == *id));
        self.pins = pins;
    }
}

fn active_index(members: &[Member], id: &ClusterName) -> Option<u16> {
    let is_wanted = |it: &Member| it.id == *id && it.state == MemberState::Active;
    members.iter().position(is_wanted).map(|index| index as u16)
}

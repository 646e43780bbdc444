//! Which Raft cluster each member of a map is, and who gets which slot when that changes.
//!
//! A map has the id of each member's Raft cluster, and a *term*. Within a term, a name keeps its id, and slots change
//! their owner only by moves. A new term ends all moves, and gives each slot to the cluster that holds its keys.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use crate::moves::{ExportState, Import};
use crate::ownership::{MoveRecords, Ownership, SlotState};
use crate::plan::PlanError;
use crate::shard_map::{ClusterName, Epoch, MemberState, ShardMap};
use crate::slots::Slot;

#[doc(hidden)]
impl ShardMap {
    /// The epoch at which the ids were last replaced, or 0.
    pub fn term(&self) -> Epoch {
        self.term
    }

    /// The id of the Raft cluster that is the member `name`.
    pub fn cluster_id(&self, name: &ClusterName) -> Option<u64> {
        self.cluster_ids.get(name).copied()
    }

    /// For a member that has just been added. Does not change the epoch.
    pub fn set_cluster_id(&mut self, name: &ClusterName, id: u64) {
        self.cluster_ids.extend(self.member(name).map(|_| (name.clone(), id)));
    }

    /// The map as a release that knows neither ids nor terms reads it.
    pub fn without_ids(self) -> ShardMap {
        ShardMap { term: Epoch(0), cluster_ids: BTreeMap::new(), ..self }
    }

    /// Raises the epochs of slots so that a cluster with the map `other` takes this one at a later epoch. Returns whether the
    /// maps differ in an owner.
    pub fn overrule(&mut self, other: &ShardMap) -> bool {
        let disputed = Vec::from_iter(self.diff(other).iter().map(|it| usize::from(it.slot.0)));
        for (index, (ours, theirs)) in
            self.slot_epochs.iter_mut().zip(&other.slot_epochs).enumerate()
        {
            *ours = theirs.saturating_add(disputed.binary_search(&index).is_ok().into()).max(*ours);
        }
        !disputed.is_empty()
    }

    /// Unpins all slots. Does not change the epoch.
    pub fn drop_pins(&mut self) {
        self.set_pinned_slots(&[]);
    }
}

/// A member of the next term.
#[derive(Clone, Debug)]
pub struct Participant {
    /// Its name in the map.
    pub name: ClusterName,
    /// The id of its Raft cluster.
    pub cluster_id: u64,
    /// Where it is reached.
    pub urls: Vec<String>,
    /// Whether it is the member already. Otherwise it is a *newcomer*.
    pub stays: bool,
    /// Whose keys it has.
    pub copy: SlotCopy,
}

/// The slots of which a cluster has the keys.
#[derive(Clone, Debug)]
pub enum SlotCopy {
    /// None, because it is empty.
    Nothing,
    /// All, as they were before the store was sharded.
    Unsharded,
    /// Those that it owns, or has imported completely.
    Of(Box<Ownership>),
}

/// The first map of a term.
#[derive(Debug)]
pub struct NewTerm {
    /// The map.
    pub map: ShardMap,
    /// The slots that nobody holds. They begin empty.
    pub lost_slots: Vec<Slot>,
    /// Whether two staying clusters serve the same slot, so that one of them would drop keys.
    pub is_disputed: bool,
}

/// Makes the map of `term` from the newest one. Its members are the `participants`, each of which has to be a member of
/// `newest`. All slots get an epoch that no participant has seen, and at least `slot_epoch_min`.
///
/// A slot remains with the staying cluster that holds it. Otherwise it goes to the newcomer with the latest copy.
///
/// # Errors
/// A participant is no member, or has invalid URLs.
pub fn begin_term(
    newest: &ShardMap,
    participants: &[Participant],
    (term, slot_epoch_min): (Epoch, u32),
) -> Result<NewTerm, PlanError> {
    let participants = Vec::from_iter(participants.iter().map(|it| it.in_term_of(newest)));
    let mut map = newest.clone();
    for Participant { name, urls, .. } in &participants {
        map.set_urls(name, urls.clone())?;
    }
    let is_participant = |name: &ClusterName| participants.iter().any(|it| it.name == *name);
    let mut staying = Vec::from_iter(map.members.iter_mut().filter(|it| is_participant(&it.id)));
    // Somebody has to take the slots of those that leave.
    if staying.iter().all(|it| it.state == MemberState::Draining) {
        staying.first_mut().ok_or(PlanError::NoActiveMember)?.state = MemberState::Active;
    }
    let (mut holders, mut highest, mut is_disputed) = (BTreeMap::new(), 0, false);
    for (index, participant) in participants.iter().enumerate() {
        for (slot, holder, slot_epoch) in participant.held_slots(newest, &participants) {
            let rank = (holder, slot_epoch, Reverse(index));
            let best = holders.entry(slot).or_insert(rank);
            is_disputed |= *best != rank && [best.0, holder] == [Holder::StayingOwner; 2];
            *best = rank.max(*best);
        }
        if let SlotCopy::Of(own) = &participant.copy {
            let epochs = own.map.slot_bits().all_slots().map(|it| own.owner(it).1);
            highest = epochs.fold(highest, u32::max);
        }
    }
    for (slot, (.., Reverse(index))) in &holders {
        let holder = map.index_of(&participants[*index].name).expect("it has got its URLs");
        map.slot_owners[usize::from(slot.0)] = holder;
    }
    for leaving in newest.members.iter().filter(|it| !is_participant(&it.id)) {
        map.forget_member(&leaving.id)?;
    }
    map.set_targets(map.slot_targets.clone());
    let highest = map.slot_epochs.iter().copied().fold(highest, u32::max);
    map.slot_epochs.fill(highest.saturating_add(2).max(slot_epoch_min));
    map.cluster_ids = participants.iter().map(|it| (it.name.clone(), it.cluster_id)).collect();
    (map.epoch, map.term) = (term, term);
    let lost_slots = map.slot_bits().all_slots().filter(|it| !holders.contains_key(it)).collect();
    Ok(NewTerm { map, lost_slots, is_disputed })
}

impl Participant {
    /// A staying cluster that has missed the first map of the present term holds what that has given to it.
    fn in_term_of(&self, newest: &ShardMap) -> Participant {
        let mut participant = self.clone();
        if let SlotCopy::Of(own) = &mut participant.copy
            && self.stays
            && own.map.term < newest.term
        {
            **own = own.in_new_term(newest.clone());
        }
        participant
    }

    fn ownership(&self) -> Option<&Ownership> {
        if let SlotCopy::Of(own) = &self.copy { Some(own) } else { None }
    }

    /// Each slot has the standing and the slot epoch of its copy.
    fn held_slots(&self, map: &ShardMap, all: &[Participant]) -> Vec<(Slot, Holder, u32)> {
        let slots = map.slot_bits().all_slots();
        let own = match &self.copy {
            SlotCopy::Nothing => return Vec::new(),
            SlotCopy::Unsharded => return slots.map(|it| (it, Holder::Newcomer, 0)).collect(),
            SlotCopy::Of(own) => own,
        };
        let [owner, importer] = match self.stays {
            true => [Holder::StayingOwner, Holder::StayingImporter],
            false => [Holder::Newcomer; 2],
        };
        let owned = slots.filter(|it| own.owns(*it)).map(|it| (it, owner, own.owner(it).1));
        // A slot that another cluster has got in the same term has not come here.
        let peers = || {
            all.iter().filter_map(Participant::ownership).filter(|it| it.map.term == own.map.term)
        };
        let has_gone_on = |slot, epoch| peers().any(|it| it.owns(slot) && epoch < it.owner(slot).1);
        let import = own.import().filter(|it| !self.has_failed(own, it, all));
        let received = import.into_iter().flat_map(|it| it.received.iter().flatten());
        let imported = received.filter(|(slot, epoch)| !has_gone_on(*slot, *epoch));
        owned.chain(imported.map(|(slot, it)| (*slot, importer, it.saturating_add(1)))).collect()
    }

    /// Whether the source of a complete import has kept the slots, and so may have taken writes since.
    fn has_failed(&self, own: &Ownership, import: &Import, all: &[Participant]) -> bool {
        let source = all.iter().find(|it| it.name == import.id.from);
        let Some((stays, source)) = source.and_then(|it| Some((it.stays, it.ownership()?))) else {
            return false;
        };
        let knows_us = source.map.cluster_id(&self.name) == own.map.cluster_id(&self.name);
        let export = source.moves.exports.get(&self.name).filter(|_| knows_us);
        match export.map(|it| (it.number.cmp(&import.id.number), it.state)) {
            Some((Ordering::Equal, ExportState::Released { .. })) => false,
            Some((Ordering::Equal, ExportState::Cancelled(_))) => true,
            Some((Ordering::Greater, _)) => import.slots.iter().any(|it| source.owns(*it)),
            // The backup of a source may be from before the release.
            Some((Ordering::Equal, _)) => stays,
            Some((Ordering::Less, _)) | None => stays && self.stays,
        }
    }
}

/// Of several copies of a slot, that of the last kind wins, and then the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Newcomer,
    StayingImporter,
    StayingOwner,
}

/// The ownership of a newcomer under the map that attaches it. Without `own`, it has the keys of all slots.
pub fn ownership_of_newcomer(
    own: Option<&Ownership>,
    name: &ClusterName,
    map: ShardMap,
) -> Ownership {
    if let Some(own) = own.filter(|it| it.map.slot_bits() == map.slot_bits()) {
        return own.in_new_term(map);
    }
    let is_foreign = |slot: &Slot| map.owner(*slot).is_some_and(|it| it.id != *name);
    let leftovers = map.slot_bits().all_slots().filter(is_foreign).collect();
    Ownership::new(name.clone(), map, MoveRecords { leftovers, ..MoveRecords::default() })
}

impl Ownership {
    /// Only the map decides. This cluster keeps the keys of the slots that it is given and holds, and drops all others.
    pub(crate) fn in_new_term(&self, map: ShardMap) -> Ownership {
        let is_left_over = |slot: &Slot| match self.slot_state(*slot) {
            SlotState::Elsewhere => false,
            SlotState::Released | SlotState::Dropping | SlotState::Importing => true,
            SlotState::Serving | SlotState::Exporting | SlotState::Frozen | SlotState::Ready => {
                map.owner(*slot).is_some_and(|it| it.id != self.cluster)
            }
        };
        let leftovers = BTreeSet::from_iter(map.slot_bits().all_slots().filter(is_left_over));
        let last_import = self.moves.last_import;
        let moves = MoveRecords { leftovers, last_import, ..MoveRecords::default() };
        Ownership::new(self.cluster.clone(), map, moves)
    }
}

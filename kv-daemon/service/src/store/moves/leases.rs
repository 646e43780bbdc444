//! Which slots a lease ties together, and where it is found after a move.
//!
//! A lease and its keys are always in one cluster. Its slots are those of its keys and of its routing
//! key, and they move in one move or not at all. A lease without a routing key takes its first key as
//! one when it leaves. Each cluster that it leaves remembers that key, because the lease's client may not
//! send it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use carp::slots::hashed_part;
use carp::{ShardMap, Slot};

use super::piece::MovedLease;
use crate::store::leases::Lease;
use crate::store::level::{ALL_DEPARTURES_LEVEL, LEASE_MOVES_LEVEL};
use crate::store::record::Key;
use crate::store::{Store, codec};

/// Beyond this many departed leases, a cluster forgets those with the lowest ids.
const DEPARTED_LEASES_MAX: usize = 100_000;

impl Store {
    /// The key whose slot a lease moves with; `None` if it has no keys and no routing key.
    pub(in crate::store) fn anchor_of<'a>(
        &'a self,
        number: u64,
        lease: &'a Lease,
    ) -> Option<&'a Key> {
        lease.routing_key.as_ref().or_else(|| self.leases.keys(number).next())
    }

    /// The routing key of a lease that has left. Below level 7, only if it had none while it was here.
    pub(crate) fn key_of_departed_lease(&self, id: u64) -> Option<Bytes> {
        let key = self.moves.departed_leases.get(&id);
        key.filter(|_| self.leases.number_of(id).is_none()).map(Key::to_bytes)
    }

    /// Call this when a lease with this id is granted here, or arrives.
    pub(in crate::store) fn forget_departure(&mut self, id: u64) {
        if ALL_DEPARTURES_LEVEL <= self.level {
            self.moves.departed_leases.remove(&id);
        }
    }

    fn slot_of(&self, key: &Key) -> Option<Slot> {
        Some(self.ownership.as_ref()?.shard_map().slot(key.as_bytes()))
    }

    fn slots_of_lease(
        &self,
        number: u64,
        lease: &Lease,
        slot_of: impl Fn(&Key) -> Option<Slot>,
    ) -> BTreeSet<Slot> {
        self.leases.keys(number).chain(&lease.routing_key).filter_map(slot_of).collect()
    }

    /// Below level 6, a lease moves only with its routing key, and only if all its keys are in that slot.
    fn can_move_at_all(&self, lease: &Lease, slots: &BTreeSet<Slot>) -> bool {
        LEASE_MOVES_LEVEL <= self.level || (slots.len() == 1 && lease.routing_key.is_some())
    }

    /// The leases that move with these slots, each with its internal number and a routing key.
    fn leases_in(&self, slots: &BTreeSet<Slot>) -> impl Iterator<Item = (u64, Lease)> {
        self.leases.client_leases().filter_map(|(number, lease)| {
            let anchor = self.anchor_of(number, lease)?;
            let routing_key = || Key::new(hashed_part(anchor.as_bytes()));
            slots.contains(&self.slot_of(anchor)?).then(|| {
                let routing_key = Some(lease.routing_key.clone().unwrap_or_else(routing_key));
                (number, Lease { routing_key, ..lease.clone() })
            })
        })
    }

    pub(super) fn leases_to_send(&self, slots: &BTreeSet<Slot>) -> Vec<MovedLease> {
        let with_keys = |(number, lease)| (lease, self.leases.keys(number).cloned().collect());
        self.leases_in(slots).map(with_keys).collect()
    }

    pub(super) fn release_leases(&mut self, slots: &BTreeSet<Slot>) {
        for (number, Lease { id, routing_key, .. }) in Vec::from_iter(self.leases_in(slots)) {
            let had_no_key = self.leases.get(number).is_some_and(|it| it.routing_key.is_none());
            self.leases.remove(number);
            let departed = &mut self.moves.departed_leases;
            if let Some(key) =
                routing_key.filter(|_| had_no_key || ALL_DEPARTURES_LEVEL <= self.level)
            {
                departed.insert(id, key);
            }
            let lowest_id = departed.keys().next().copied();
            if let Some(id) = lowest_id.filter(|_| DEPARTED_LEASES_MAX < departed.len()) {
                departed.remove(&id);
            }
        }
    }

    /// A restored cluster loses slots by a map, without a move. Their leases have left with them.
    pub(super) fn release_leases_left_behind(&mut self, slots: &[Slot]) {
        if ALL_DEPARTURES_LEVEL <= self.level {
            let mut slots = BTreeSet::from_iter(slots.iter().copied());
            let tied_to_others = self.slots_pinned_by_leases(&slots);
            slots.retain(|it| !tied_to_others.contains_key(it));
            self.release_leases(&slots);
        }
    }

    /// Those of `slots` that cannot move together, each with the id of a lease that holds it back.
    pub(super) fn slots_pinned_by_leases(&self, slots: &BTreeSet<Slot>) -> BTreeMap<Slot, u64> {
        let (mut pinned, mut ties) = (BTreeMap::new(), Vec::new());
        for (number, lease) in self.leases.client_leases() {
            let tied = self.slots_of_lease(number, lease, |key| self.slot_of(key));
            if self.can_move_at_all(lease, &tied) {
                ties.push((lease.id, tied));
            } else {
                pinned.extend(tied.into_iter().map(|slot| (slot, lease.id)));
            }
        }
        pinned.extend(slots_held_back(&ties, |slot| slots.contains(&slot)));
        pinned
    }

    /// Appends the departed leases to a snapshot, and then the gaps. What is empty at the end is left out.
    pub(in crate::store) fn put_departures(&self, out: &mut Vec<u8>) {
        let departed = Vec::from_iter(self.moves.departed_leases.iter());
        let has_gaps = !self.moves.gaps.is_empty();
        if has_gaps || !departed.is_empty() {
            codec::encode(&departed, out);
        }
        if has_gaps {
            codec::encode(&self.moves.gaps, out);
        }
    }

    pub(in crate::store) fn read_departures(&mut self, bytes: &[u8]) -> Result<(), String> {
        if bytes.is_empty() {
            return Ok(());
        }
        let (departed, rest): (Vec<(u64, Key)>, _) = codec::decode_start(bytes)?;
        if self.level < LEASE_MOVES_LEVEL || !departed.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(format!("{} bytes after the end", bytes.len()));
        }
        departed.into_iter().for_each(|(id, key)| drop(self.moves.departed_leases.insert(id, key)));
        if !rest.is_empty() {
            self.moves.gaps = codec::decode(rest)?;
            if !self.moves.gaps.are_possible(self.level, self.moves.boundaries.last_move_revision())
            {
                return Err(format!("{} bytes after the end", rest.len()));
            }
        }
        Ok(())
    }
}

/// The leases that would keep slots from moving as `map` plans it, each with one of its keys. Visits all
/// keys that have a lease.
pub fn leases_blocking(store: &Store, map: &ShardMap) -> Vec<(u64, Bytes)> {
    let blocking = store.leases.client_leases().filter_map(|(number, lease)| {
        let slots = store.slots_of_lease(number, lease, |key| Some(map.slot(key.as_bytes())));
        let targets = BTreeSet::from_iter(slots.iter().map(|it| map.target(*it).map(|it| &it.id)));
        let moves = slots.iter().any(|it| map.target(*it) != map.owner(*it));
        let blocks = moves && (1 < targets.len() || !store.can_move_at_all(lease, &slots));
        Some((lease.id, store.anchor_of(number, lease).filter(|_| blocks)?.to_bytes()))
    });
    blocking.collect()
}

/// `ties` has the id and the slots of each lease. A slot that stays holds back the other slots of its
/// leases, and these hold back further ones. Returns them, each with the id of such a lease.
pub(crate) fn slots_held_back(
    ties: &[(u64, BTreeSet<Slot>)],
    is_moving: impl Fn(Slot) -> bool,
) -> BTreeMap<Slot, u64> {
    let mut ties_by_slot: BTreeMap<Slot, Vec<usize>> = BTreeMap::new();
    for (index, (_, slots)) in ties.iter().enumerate().filter(|(_, it)| 1 < it.1.len()) {
        slots.iter().for_each(|slot| ties_by_slot.entry(*slot).or_default().push(index));
    }
    let mut staying = Vec::from_iter(ties_by_slot.keys().copied().filter(|it| !is_moving(*it)));
    let (mut held_back, mut visited) = (BTreeMap::new(), BTreeSet::new());
    while let Some(slot) = staying.pop() {
        for index in ties_by_slot[&slot].iter().filter(|it| visited.insert(**it)) {
            let (id, slots) = &ties[*index];
            for slot in slots.iter().filter(|it| is_moving(**it)) {
                if !held_back.contains_key(slot) {
                    held_back.insert(*slot, *id);
                    staying.push(*slot);
                }
            }
        }
    }
    held_back
}

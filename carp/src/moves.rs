//! The steps by which slots (hash buckets of keys) move from one cluster (the source) to another
//! (the destination), while the source serves them. Each step is an entry in the Raft log of one of
//! the two clusters. This file has the rules for the steps; the store handles the keys themselves.
//!
//! ```text
//!  destination                                      source
//!  Elsewhere --begin_import--> Importing
//!                                                   Serving --begin_export--> Exporting
//!            copies the keys, then the keys that have changed meanwhile
//!                                                   Exporting --freeze--> Frozen
//!            copies the last changes
//!  Importing --complete_import--> Ready
//!                                                   Frozen --release--> Released
//!  Ready --activate--> Serving
//!            the coordinator publishes the new owner in the shard map
//!                                                   Released --> Dropping --> Elsewhere
//! ```
//!
//! The shard map assigns each slot to a cluster. The coordinator is the cluster whose log orders
//! all changes of that map. An [`Ownership`] is one cluster's record of who owns which slots.
//!
//! The log of the source decides how a move ends: `release` and `cancel` are entries of that one
//! log, so exactly one of them takes effect. Until the source has released the slots, it can cancel
//! the move without asking anyone. A destination that has all data (`Ready`) waits until the source
//! reports how the move has ended.
//!
//! Each step takes effect only in the state that precedes it, and only for the move that it names.
//! So it does no harm if a step is repeated or arrives late, or if two leaders drive the same move.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ownership::{Ownership, SlotState};
use crate::shard_map::{ClusterName, Epoch};
use crate::slots::Slot;

/// Identifies a move. An id is reused only if the destination has lost or deleted its data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MoveId {
    /// The source.
    pub from: ClusterName,
    /// The destination.
    pub to: ClusterName,
    /// The destination's sequence number for this import. A destination runs one import at a time.
    pub number: u64,
}

impl fmt::Display for MoveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "move {} from {} to {}", self.number, self.from, self.to)
    }
}

/// A move in the log of its destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The move.
    pub id: MoveId,
    /// The slots that the destination asks for. The source may agree to move only some of them.
    pub slots: Vec<Slot>,
    /// The slots that move, each with its current slot epoch (which rises with each new owner);
    /// `None` until all data has arrived.
    pub received: Option<Vec<(Slot, u32)>>,
}

impl Import {
    /// Whether all data has arrived.
    pub fn is_ready(&self) -> bool {
        self.received.is_some()
    }
}

/// A move in the log of its source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    /// The [`MoveId::number`].
    pub number: u64,
    /// The slots that move, in ascending order; empty once the move has ended.
    pub slots: Vec<Slot>,
    /// How far the move has got.
    pub state: ExportState,
}

impl Export {
    /// Ends the move, and returns its slots.
    pub(crate) fn end(&mut self, final_state: ExportState) -> Vec<Slot> {
        self.state = final_state;
        std::mem::take(&mut self.slots)
    }
}

/// How far a move has got at its source. `Released` and `Cancelled` are final, so they can be
/// trusted even when a lagging replica reports them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExportState {
    /// The source serves the slots, and tracks which keys change.
    Exporting,
    /// The source accepts no writes for the slots.
    Frozen,
    /// The slots belong to the destination.
    Released {
        /// The revision of the source's store after it released the slots.
        revision: u64,
    },
    /// The slots stay with the source.
    Cancelled(CancelReason),
}

impl ExportState {
    /// Whether the move has not ended yet.
    pub fn is_open(self) -> bool {
        matches!(self, ExportState::Exporting | ExportState::Frozen)
    }
}

/// Why a source has cancelled a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CancelReason {
    /// The source's shard map does not plan the move, or the destination has begun a later move.
    NotPlanned,
    /// The slots were frozen for too long.
    FrozenTooLong,
    /// More keys changed during the copy than the source can track.
    TooManyChanges,
    /// The lease with this id ties these slots to others that do not move with them, and a lease cannot
    /// span two clusters.
    Lease(u64),
}

impl fmt::Display for CancelReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CancelReason::NotPlanned => write!(f, "its shard map does not plan this move"),
            CancelReason::FrozenTooLong => {
                write!(
                    f,
                    "the destination took too long to finish while writes were blocked, or the \
                     source was upgraded"
                )
            }
            CancelReason::TooManyChanges => {
                write!(f, "too many keys have changed while the slots were copied")
            }
            CancelReason::Lease(id) => write!(
                f,
                "lease {id} has keys that cannot move together; their slots stay until the lease \
                 ends or is revoked"
            ),
        }
    }
}

/// The steps at the destination.
impl Ownership {
    /// The import in progress, if any.
    pub fn import(&self) -> Option<&Import> {
        self.moves.import.as_ref()
    }

    /// Chooses the next import, of at most `slots_max` slots. Returns `None` if an import is open
    /// (in progress), or if no slot can be imported now.
    ///
    /// A move that keeps failing must not block other moves. So the sources take turns, and each
    /// time a source has its turn, the next batch of its slots is chosen.
    pub fn next_import(&self, slots_max: usize) -> Option<(MoveId, Vec<Slot>)> {
        // A cluster that this one has replaced may still send the steps of its own moves.
        let last = self.moves.last_import.max(self.map.term.0);
        let number = last.checked_add(1).filter(|_| self.import().is_none())?;
        let mut moves = self.map.moves();
        moves.retain_mut(|it| {
            it.slots.retain(|slot| self.can_import(*slot, &it.from));
            !it.slots.is_empty()
        });
        let (rotation, source_index) =
            (number.checked_div(moves.len() as u64)?, number % moves.len() as u64);
        let chosen_move = moves.swap_remove(source_index as usize);
        let batches: Vec<&[Slot]> = chosen_move.slots.chunks(slots_max).collect();
        let slots = batches[(rotation % batches.len() as u64) as usize].to_vec();
        Some((MoveId { from: chosen_move.from, to: chosen_move.to, number }, slots))
    }

    /// Begins the import that [`Ownership::next_import`] has chosen, if it is still possible.
    /// Returns whether it has begun.
    pub fn begin_import(&mut self, id: MoveId, slots: Vec<Slot>) -> bool {
        let can_begin = self.import().is_none()
            && id.to == self.cluster
            && self.moves.last_import < id.number
            && !slots.is_empty()
            && slots.iter().all(|slot| self.can_import(*slot, &id.from));
        if can_begin {
            self.moves.last_import = id.number;
            self.moves.import = Some(Import { id, slots, received: None });
            self.recompute_slot_states();
        }
        can_begin
    }

    /// Records that all data of the open import has arrived. `received` is the result of
    /// [`Ownership::exported_slots`] at the source. Returns false if no import is waiting for data,
    /// or if `received` names slots that are not being imported.
    pub fn complete_import(&mut self, received: Vec<(Slot, u32)>) -> bool {
        let is_importing = |(slot, _): &(Slot, u32)| {
            self.map.slot_bits().contains(*slot) && self.slot_state(*slot) == SlotState::Importing
        };
        let is_valid = received.iter().all(is_importing);
        let import = self.moves.import.as_mut().filter(|import| is_valid && !import.is_ready());
        let Some(import) = import else { return false };
        import.received = Some(received);
        self.recompute_slot_states();
        true
    }

    /// Starts to serve the slots of an import that is ready. Call this only after the source has
    /// reported [`ExportState::Released`] for this move. Returns whether anything has changed.
    pub fn activate_import(&mut self, id: &MoveId) -> bool {
        let import = self.moves.import.take_if(|import| import.id == *id && import.is_ready());
        let Some(Import { received: Some(received), .. }) = import else { return false };
        for (slot, slot_epoch) in received {
            let owner = (self.cluster.clone(), slot_epoch.saturating_add(1));
            self.moves.unpublished.insert(slot, owner);
        }
        self.recompute_slot_states();
        true
    }

    /// Gives up an import. If the import is ready, call this only after the source has reported
    /// [`ExportState::Cancelled`] for this move. Returns whether anything has changed.
    pub fn discard_import(&mut self, id: &MoveId) -> bool {
        let Some(import) = self.moves.import.take_if(|import| import.id == *id) else {
            return false;
        };
        self.moves.leftovers.extend(import.slots);
        self.recompute_slot_states();
        true
    }

    /// Records that the keys of all slots in the state [`SlotState::Dropping`] have been dropped.
    pub fn finish_dropping(&mut self) {
        self.moves.leftovers.clear();
        self.recompute_slot_states();
    }

    fn can_import(&self, slot: Slot, from: &ClusterName) -> bool {
        self.map.target(slot).is_some_and(|target| target.id == self.cluster)
            && self.slot_state(slot) == SlotState::Elsewhere
            && self.owner(slot).0.id == *from
    }
}

/// The steps at the source.
impl Ownership {
    /// How far a move has got. `None` if this cluster has not heard of the move. This cluster
    /// remembers only the last move to each destination. This method reports every earlier move as
    /// cancelled, even if that move succeeded.
    pub fn export_state(&self, id: &MoveId) -> Option<ExportState> {
        let last_export = self.moves.exports.get(&id.to).filter(|_| self.may_export(id))?;
        // The destination has begun a later move, so it no longer cares about the earlier ones.
        let superseded_state = ExportState::Cancelled(CancelReason::NotPlanned);
        (id.number <= last_export.number).then_some(if id.number == last_export.number {
            last_export.state
        } else {
            superseded_state
        })
    }

    /// The moves from this cluster that have not ended yet.
    pub fn open_exports(&self) -> impl Iterator<Item = (MoveId, &Export)> {
        let open = self.moves.exports.iter().filter(|(_, export)| export.state.is_open());
        open.map(|(to, export)| {
            (MoveId { from: self.cluster.clone(), to: to.clone(), number: export.number }, export)
        })
    }

    /// The slots of an open move, each with its slot epoch. Empty for any other move.
    pub fn exported_slots(&self, id: &MoveId) -> Vec<(Slot, u32)> {
        let matching_exports = self.open_exports().filter(|(open_id, _)| open_id == id);
        matching_exports
            .flat_map(|(_, it)| &it.slots)
            .map(|slot| (*slot, self.owner(*slot).1))
            .collect()
    }

    /// Begins to export those of `requested_slots` that are allowed to move, or cancels the move if
    /// there are none. `destination_epoch` is the epoch (version) of the destination's shard map.
    /// `blocking_lease_of` returns the id of a lease that keeps a slot from moving, if any.
    ///
    /// Does nothing if this cluster already knows the move, or if the two clusters have different
    /// maps. The destination then asks again later. The same map is required for two reasons:
    ///
    /// - A cluster gives up a move when it gets a map without the other cluster. If it lagged
    ///   behind, that map could be from before the other cluster was added again.
    /// - This cluster forgets its moves to a destination that leaves the map. A late duplicate of a
    ///   request for such a move must not begin the move again.
    pub fn begin_export(
        &mut self,
        id: &MoveId,
        requested_slots: &[Slot],
        destination_epoch: Epoch,
        blocking_lease_of: impl Fn(Slot) -> Option<u64>,
    ) {
        if self.export_state(id).is_some() || destination_epoch != self.map.epoch() {
            return;
        }
        let can_export = |slot: &Slot| {
            self.map.target(*slot).is_some_and(|target| target.id == id.to)
                && self.slot_state(*slot).serves_reads()
                && !self.moves.unpublished.contains_key(slot)
        };
        let mut slots: Vec<Slot> = requested_slots.iter().copied().filter(can_export).collect();
        let blocking_lease = slots.iter().find_map(|slot| blocking_lease_of(*slot));
        slots.retain(|slot| blocking_lease_of(*slot).is_none());
        slots.sort_unstable();
        slots.dedup();
        let state = match slots.is_empty() {
            true => ExportState::Cancelled(
                blocking_lease.map_or(CancelReason::NotPlanned, CancelReason::Lease),
            ),
            false => ExportState::Exporting,
        };
        self.record_export(id, slots, state);
    }

    /// Stops writes to the slots of a move that is being copied.
    pub fn freeze(&mut self, id: &MoveId) {
        if let Some(export) = self.open_export_mut(id) {
            export.state = ExportState::Frozen;
            self.recompute_slot_states();
        }
    }

    /// Gives the frozen slots of a move to the destination. Call this only after the destination
    /// has reported that it is ready. `revision` is the revision of the source's store, which the
    /// destination reads from [`ExportState::Released`].
    pub fn release(&mut self, id: &MoveId, revision: u64) {
        let exported_slots = self.exported_slots(id);
        let frozen_export =
            self.open_export_mut(id).filter(|export| export.state == ExportState::Frozen);
        let Some(export) = frozen_export else {
            // The destination is ready, so the slots were frozen once. They are not frozen now,
            // for one of two reasons:
            // - The move has already ended. Then `cancel` does nothing.
            // - This cluster was restored from a backup taken before the freeze. Its keys may now
            //   differ from the destination's copy, so the move must be cancelled.
            return self.cancel(id, CancelReason::NotPlanned);
        };
        export.end(ExportState::Released { revision });
        for (slot, slot_epoch) in exported_slots {
            self.moves.unpublished.insert(slot, (id.to.clone(), slot_epoch.saturating_add(1)));
        }
        self.recompute_slot_states();
    }

    /// Cancels a move, so that its slots stay with this cluster. Does nothing if it has ended.
    pub fn cancel(&mut self, id: &MoveId, reason: CancelReason) {
        if self.export_state(id).is_none_or(ExportState::is_open) {
            self.record_export(id, Vec::new(), ExportState::Cancelled(reason));
        }
    }

    /// Records an export in place of the previous export to the same destination. Does nothing
    /// unless the move is from this cluster to another member of the shard map.
    fn record_export(&mut self, id: &MoveId, slots: Vec<Slot>, state: ExportState) {
        if self.may_export(id) && self.other_clusters().any(|other| other.id == id.to) {
            self.moves.exports.insert(id.to.clone(), Export { number: id.number, slots, state });
            self.recompute_slot_states();
        }
    }

    /// Nothing is known of the moves of an earlier term. A destination that was told of a cancellation would drop what
    /// may be the only copy.
    fn may_export(&self, id: &MoveId) -> bool {
        id.from == self.cluster && (self.map.term == Epoch(0) || self.map.term.0 < id.number)
    }

    fn open_export_mut(&mut self, id: &MoveId) -> Option<&mut Export> {
        let is_open = self.export_state(id).is_some_and(ExportState::is_open);
        self.moves.exports.get_mut(&id.to).filter(|_| is_open)
    }
}

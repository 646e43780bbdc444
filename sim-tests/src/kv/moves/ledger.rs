//! Records which cluster owns each slot (group of keys), and how far each move of slots has got,
//! according to the committed entries of all clusters. The ledger refuses each step that the
//! protocol does not allow (rule I18).
//!
//! Each slot has exactly one owner here. The owner changes only when the source has *released*
//! (given up) the slot and the destination then *activates* (starts serving) it. So if each cluster
//! serves the slots that the ledger gives it, no slot has two owners or is lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use carp::moves::MoveId;
use carp::{Epoch, ShardMap, Slot, SlotState};
use kv_service::store::moves::{Cursor, ImportProblem};

use super::MoveEvent;
use crate::kv::sharding::cluster_of;
use crate::plan::Cluster;
use crate::rules::{CheckResult, Rule, ensure};

pub(super) struct Ledger {
    slots: Vec<SlotRecord>,
    moves: BTreeMap<MoveId, Move>,
    maps: BTreeMap<Epoch, Arc<ShardMap>>,
    /// The slot epoch that each cluster had for each slot when it was last checked.
    last_checked_epochs: BTreeMap<(Cluster, Slot), u32>,
}

#[derive(Clone, Copy, Debug)]
struct SlotRecord {
    /// The last cluster that has served the slot.
    owner: Cluster,
    /// The slot epoch: how many owners the slot has had.
    epoch: u32,
    /// The state that the slot must have in the `owner` cluster.
    state: SlotState,
}

#[derive(Debug, Default)]
struct Move {
    /// The slots that the source exports.
    slots: Vec<Slot>,
    source: SourceState,
    was_frozen: bool,
    destination: DestinationState,
    /// Where the next piece (batch of copied data) has to begin.
    next: Cursor,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SourceState {
    #[default]
    NotBegun,
    Exporting,
    Frozen,
    Released,
    Cancelled,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DestinationState {
    #[default]
    NotBegun,
    Importing,
    Ready,
    Ended,
}

impl Ledger {
    /// Creates the ledger from the initial shard map.
    pub fn new(map: &ShardMap) -> Ledger {
        let record = |slot| {
            let owner = cluster_of(&map.owner(slot).expect("the map has the slot").id);
            SlotRecord { owner, epoch: 1, state: SlotState::Serving }
        };
        let slots = map.slots().all().map(record).collect();
        let (moves, maps, last_checked_epochs) = Default::default();
        Ledger { slots, moves, maps, last_checked_epochs }
    }

    /// The slots that the source of a move exports.
    pub fn slots_of(&self, id: &MoveId) -> &[Slot] {
        self.moves.get(id).map_or(&[], |it| &it.slots)
    }

    /// Whether the destination of a move has all data, and waits for the source.
    pub fn is_ready(&self, id: &MoveId) -> bool {
        self.moves.get(id).is_some_and(|it| it.destination == DestinationState::Ready)
    }

    /// Records an event of this cluster, if the protocol allows it now.
    pub fn record(&mut self, cluster: Cluster, event: &MoveEvent) -> CheckResult {
        let id = match event {
            MoveEvent::MapSet(map) => return self.record_map(cluster, map),
            MoveEvent::ExportBegun(id, _)
            | MoveEvent::Frozen(id)
            | MoveEvent::Released(id)
            | MoveEvent::Cancelled(id, _)
            | MoveEvent::ImportBegun(id, _)
            | MoveEvent::Staged(id, _)
            | MoveEvent::Ready(id)
            | MoveEvent::Activated(id)
            | MoveEvent::Discarded(id, _) => id,
        };
        let it = self.moves.entry(id.clone()).or_default();
        let (source, destination) = (it.source, it.destination);
        let require = |holds: bool, what: &str| {
            ensure(holds, Rule::I18, || {
                format!("{id}: {what} (source: {source:?}, destination: {destination:?})")
            })
        };
        let mut set_state = |slots: &[Slot], state| {
            slots.iter().for_each(|slot| self.slots[usize::from(slot.0)].state = state);
        };
        match event {
            MoveEvent::MapSet(_) => unreachable!("a map belongs to no move"),
            MoveEvent::ExportBegun(_, slots) => {
                require(source == SourceState::NotBegun, "the export begins again")?;
                for slot in slots {
                    let record = &mut self.slots[usize::from(slot.0)];
                    let can_be_exported =
                        record.owner == cluster && record.state == SlotState::Serving;
                    require(
                        can_be_exported,
                        "an exported slot is not owned by the source, or already moving",
                    )?;
                    record.state = SlotState::Exporting;
                }
                (it.source, it.slots) = (SourceState::Exporting, slots.clone());
            }
            MoveEvent::Frozen(_) => {
                require(source == SourceState::Exporting, "slots are frozen without an export")?;
                set_state(&it.slots, SlotState::Frozen);
                (it.source, it.was_frozen) = (SourceState::Frozen, true);
            }
            MoveEvent::Released(_) => {
                let may_release =
                    (source, destination) == (SourceState::Frozen, DestinationState::Ready);
                require(may_release, "a release needs frozen slots and a ready destination")?;
                set_state(&it.slots, SlotState::Released);
                it.source = SourceState::Released;
            }
            MoveEvent::Cancelled(..) => {
                require(
                    source != SourceState::Released,
                    "the move is cancelled after its release",
                )?;
                if matches!(source, SourceState::Exporting | SourceState::Frozen) {
                    set_state(&it.slots, SlotState::Serving);
                }
                it.source = SourceState::Cancelled;
            }
            MoveEvent::ImportBegun(..) => {
                require(destination == DestinationState::NotBegun, "the move id is reused")?;
                it.destination = DestinationState::Importing;
            }
            MoveEvent::Staged(_, piece) => {
                require(piece.from == it.next, "a piece does not begin where the last one ended")?;
                it.next = piece.next.clone();
            }
            MoveEvent::Ready(_) => {
                require(it.was_frozen, "the destination is ready before the slots were frozen")?;
                it.destination = DestinationState::Ready;
            }
            MoveEvent::Activated(_) => {
                require(source == SourceState::Released, "slots are activated without a release")?;
                for slot in &it.slots {
                    let record = &mut self.slots[usize::from(slot.0)];
                    let (epoch, state) = (record.epoch + 1, SlotState::Serving);
                    *record = SlotRecord { owner: cluster, epoch, state };
                }
                it.destination = DestinationState::Ended;
            }
            MoveEvent::Discarded(_, problem) => {
                require(source != SourceState::Released, "released slots are discarded")?;
                let is_intact = *problem != Some(ImportProblem::Corrupt);
                require(is_intact, "the destination finds its copy corrupt")?;
                it.destination = DestinationState::Ended;
            }
        }
        Ok(())
    }

    fn record_map(&mut self, cluster: Cluster, map: &Arc<ShardMap>) -> CheckResult {
        let first = self.maps.entry(map.epoch()).or_insert_with(|| Arc::clone(map));
        ensure(first == map, Rule::I18, || format!("two maps have the epoch {}", map.epoch()))?;
        // A source forgets the moves to a cluster that was removed. If a late request arrives after
        // that, the source may record such a move as cancelled, but must not begin it again.
        for (id, it) in &mut self.moves {
            let has_ended =
                (it.source, it.destination) == (SourceState::Released, DestinationState::Ended);
            if has_ended && map.member(&id.to).is_none() && cluster_of(&id.from) == cluster {
                it.source = SourceState::Cancelled;
            }
        }
        Ok(())
    }

    /// Checks the state and the slot epoch that a cluster has for a slot after its last entry.
    pub fn check_slot(
        &mut self,
        cluster: Cluster,
        slot: Slot,
        (state, epoch): (SlotState, u32),
    ) -> CheckResult {
        let record = self.slots[usize::from(slot.0)];
        let is_correct = match record.owner == cluster {
            // Released keys must not be dropped before the destination serves them.
            true => state == record.state && (!state.is_served() || epoch == record.epoch),
            false => !state.is_served(),
        };
        ensure(is_correct, Rule::I18, || {
            format!("slot {slot} is {state:?} in {cluster} at slot epoch {epoch}, but {record:?}")
        })?;
        let before = self.last_checked_epochs.insert((cluster, slot), epoch).unwrap_or(0);
        ensure(before <= epoch, Rule::I18, || {
            format!("the epoch of slot {slot} goes back from {before} to {epoch} in {cluster}")
        })
    }

    /// Whether a cluster has to accept reads of a slot, and whether it has to accept writes.
    pub fn access(&self, cluster: Cluster, slot: Slot) -> (bool, bool) {
        let SlotRecord { owner, state, .. } = self.slots[usize::from(slot.0)];
        let may_read = owner == cluster && state != SlotState::Released;
        (may_read, may_read && state != SlotState::Frozen)
    }
}

#[cfg(test)]
mod tests {
    use carp::moves::CancelReason;

    use super::*;
    use crate::kv::moves::StagedPiece;
    use crate::kv::sharding::{member_id, shard_map};
    use crate::plan::Plan;

    const FROM: Cluster = Cluster(0);
    const TO: Cluster = Cluster(1);

    /// Moves a slot from the first cluster to the second with these steps. Returns the slot and the
    /// ledger, or the first step that the ledger refuses.
    fn ledger_after(steps: &str) -> Result<(Slot, Ledger), String> {
        let map = shard_map(&Plan { clusters: 2, ..Plan::default() });
        let mut ledger = Ledger::new(&map);
        let slot = map.slots().all().find(|slot| ledger.access(FROM, *slot).0).unwrap();
        for step in steps.split(' ') {
            let id = MoveId { from: member_id(FROM), to: member_id(TO), number: 1 };
            let (cluster, event) = match step {
                "import" => (TO, MoveEvent::ImportBegun(id, vec![slot])),
                "export" => (FROM, MoveEvent::ExportBegun(id, vec![slot])),
                "stage" => (TO, MoveEvent::Staged(id, StagedPiece::default())),
                "freeze" => (FROM, MoveEvent::Frozen(id)),
                "ready" => (TO, MoveEvent::Ready(id)),
                "release" => (FROM, MoveEvent::Released(id)),
                "cancel" => (FROM, MoveEvent::Cancelled(id, CancelReason::FrozenTooLong)),
                "activate" => (TO, MoveEvent::Activated(id)),
                "discard" => (TO, MoveEvent::Discarded(id, None)),
                _ => (TO, MoveEvent::Discarded(id, Some(ImportProblem::Corrupt))),
            };
            ledger.record(cluster, &event).map_err(|_| step.to_owned())?;
        }
        Ok((slot, ledger))
    }

    #[test]
    fn i18_only_the_steps_of_the_protocol_are_allowed() {
        for (steps, refused) in [
            ("import export stage freeze ready release activate", None),
            ("import export freeze cancel ready discard", None),
            ("import import", Some("import")),
            ("import export ready", Some("ready")),
            ("import export corrupt", Some("corrupt")),
            ("import export cancel freeze", Some("freeze")),
            ("import export freeze release", Some("release")),
            ("import export freeze ready activate", Some("activate")),
            ("import export freeze ready cancel release", Some("release")),
            ("import export freeze ready discard release", Some("release")),
            ("import export freeze ready release cancel", Some("cancel")),
            ("import export freeze ready release discard", Some("discard")),
        ] {
            assert_eq!(ledger_after(steps).err().as_deref(), refused, "{steps}");
        }
    }

    #[test]
    fn i18_a_slot_has_one_owner_and_its_epoch_never_goes_back() {
        let (slot, mut ledger) = ledger_after("import export freeze ready release").unwrap();
        let mut allows = |cluster, state, epoch| ledger.check_slot(cluster, slot, (state, epoch));
        assert!(allows(FROM, SlotState::Serving, 1).is_err());
        assert!(allows(FROM, SlotState::Dropping, 2).is_err());
        assert!(allows(TO, SlotState::Serving, 2).is_err());
        assert!(allows(FROM, SlotState::Released, 2).is_ok());
        assert!(allows(FROM, SlotState::Released, 1).is_err());

        let (slot, mut ledger) =
            ledger_after("import export freeze ready release activate").unwrap();
        let mut allows = |cluster, state, epoch| ledger.check_slot(cluster, slot, (state, epoch));
        assert!(allows(TO, SlotState::Elsewhere, 2).is_err());
        assert!(allows(TO, SlotState::Serving, 1).is_err());
        assert!(allows(TO, SlotState::Serving, 2).is_ok());
        assert!(allows(FROM, SlotState::Dropping, 2).is_ok());
    }
}

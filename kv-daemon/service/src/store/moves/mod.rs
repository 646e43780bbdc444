//! Moves slots (groups of keys) from one cluster (the source) to another (the destination),
//! together with their leases and the answers kept for retries. A move takes several steps.
//! [`carp::moves`] has the rules for the steps, and [`crate::sharding`] decides when to take each
//! step. This module applies the steps to the store:
//!
//! - `export`: the source tracks which keys change, and reads the data in pieces
//!   (see the module `piece`).
//! - `import`: the destination adds the pieces to its store, where the keys stay hidden until the
//!   destination serves their slots.
//! - `leases`: which slots can only move together.
//! - `boundaries`: both clusters remember at which revision a slot arrived or left, because the
//!   slot's history stays with the source.
//! - `gaps`: which changes of the members a watch cannot pass.
//!
//! No step adds or removes many keys at once, so other keys stay available throughout. In the log,
//! a command is the byte 11, followed by a [`MoveCommand`] in the format of `store::codec`.

pub(crate) mod boundaries;
mod export;
mod gaps;
mod import;
pub mod leases;
mod piece;
pub mod preview;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use carp::moves::{CancelReason, MoveId};
use carp::{ClusterName, Epoch, Ownership, Slot, SlotState};
use raft_core::state_machine::Malformed;
use raft_core::types::Index;
use serde::{Deserialize, Serialize};

use self::boundaries::Boundaries;
use self::export::ChangedKeys;
use self::gaps::Gaps;
pub use self::import::ImportProgress;
use self::import::OpenImport;
pub(crate) use self::piece::with_values_taken;
use super::command::Reply;
use super::files::Prepared;
use super::ordered_map::OrderedMap;
use super::place::Seat;
use super::record::{COUNTER_MAX, Key};
use super::{Store, codec};
pub use crate::shard_messages::{Cursor, ExportStep, ImportError, ImportTotals};

/// The first byte of a [`MoveCommand`].
pub(crate) const MOVE_TAG: u8 = 11;

/// The maximum number of keys that one [`MoveCommand::DropKeys`] scans, and the maximum that it
/// drops. Scanning or dropping that many keys takes about half a millisecond, during which reads
/// wait.
const SCANNED_KEYS_MAX: usize = 10_000;
const DROPPED_KEYS_MAX: usize = 500;

/// How far a cluster raises its revision when it takes over slots from a permanently lost cluster.
/// Clients may still use revisions of the lost cluster in conditions and watches, so new writes
/// must get higher revisions. Nobody knows the lost cluster's last revision, so the jump is large.
const LOST_CLUSTER_REVISION_JUMP: u64 = 1 << 32;

/// A step of a move, as an entry in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveCommand {
    /// At the source: a step that the destination has asked for.
    Export(MoveId, ExportStep),
    /// At the source: cancel a move whose slots have been frozen (closed to writes) for too long.
    CancelExport(MoveId),
    /// At the destination: begin to import these slots.
    BeginImport(MoveId, Vec<Slot>),
    /// At the destination: add a piece that the source has sent.
    ImportPiece(MoveId, Bytes),
    /// At the destination: serve the slots, which the source has released at this revision.
    ActivateImport(MoveId, u64),
    /// At the destination: give up the import.
    DiscardImport(MoveId, ImportError),
    /// At the source or the destination: delete a batch of the keys left over from a completed or
    /// abandoned move.
    DropKeys,
}

/// What the store keeps about moves, in addition to its [`Ownership`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moves {
    /// For each export in progress, by destination: the keys that have changed in its slots.
    changed_keys: BTreeMap<ClusterName, ChangedKeys>,
    /// The state of the import in progress, if there is one.
    open_import: Option<Arc<OpenImport>>,
    /// The last key that [`MoveCommand::DropKeys`] has looked at.
    drop_cursor: Option<Key>,
    pub boundaries: Boundaries,
    /// The highest revision of any source that has sent keys. No imported key has a higher
    /// revision.
    pub source_revision_max: u64,
    import_totals: Arc<ImportTotals>,
    /// The routing keys that leases got when they left, by id. A snapshot has them after this struct.
    #[serde(skip)]
    departed_leases: OrderedMap<u64, Key>,
    /// A snapshot has them after the departed leases.
    #[serde(skip)]
    gaps: Gaps,
}

impl MoveCommand {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![MOVE_TAG];
        codec::encode(self, &mut out);
        Bytes::from(out.into_boxed_slice())
    }

    /// Decodes what [`encode`](MoveCommand::encode) returned. The piece in an `ImportPiece` command
    /// stays encoded, and is not validated here.
    pub fn decode(bytes: &Bytes) -> Result<MoveCommand, Malformed> {
        let decoded = codec::decode(bytes.get(1..).unwrap_or_default());
        decoded.map_err(|why| Malformed::new(format!("command to move slots: {why}")))
    }

    /// Whether to apply the command to the store in place, which makes reads wait. The alternative
    /// is to apply the command to a copy-on-write clone of the store, while reads continue.
    ///
    /// Importing a piece and dropping keys both change keys all over the B-tree. In a clone, each
    /// such change would copy a tree node. So these two commands are applied in place, unless the
    /// piece is larger than 1 MiB.
    pub(super) fn is_quick(&self) -> bool {
        match self {
            MoveCommand::ImportPiece(_, piece) => piece.len() <= 1 << 20,
            command => *command == MoveCommand::DropKeys,
        }
    }
}

impl Moves {
    /// Validates this state after it was read from a snapshot. The error says what is wrong.
    pub fn validate(&self) -> Result<(), &'static str> {
        let is_valid = self.source_revision_max.max(self.boundaries.last_move_revision())
            <= COUNTER_MAX
            && self.open_import.as_ref().is_none_or(|import| import.is_valid());
        if is_valid { Ok(()) } else { Err("a move has an impossible revision or lease") }
    }
}

impl Store {
    /// Applies the command of the entry with this index.
    pub(super) fn apply_move(
        &mut self,
        command: MoveCommand,
        index: Index,
        prepared: &Prepared,
    ) -> Reply {
        let changed = match command {
            MoveCommand::Export(..) if !self.may_move_slots() => return Reply::ExportStep(None),
            MoveCommand::BeginImport(..)
            | MoveCommand::ImportPiece(..)
            | MoveCommand::ActivateImport(..)
            | MoveCommand::DiscardImport(..)
                if !self.may_move_slots() =>
            {
                false
            }
            // With different maps, do not even report a move that is known. A destination that was
            // emptied and added again reuses the ids of its earlier moves.
            MoveCommand::Export(_, ExportStep::Begin { epoch, .. })
                if self.ownership.as_ref().is_none_or(|it| it.shard_map().epoch() != epoch) =>
            {
                return Reply::ExportStep(None);
            }
            MoveCommand::Export(id, step) => {
                self.apply_export(&id, step);
                return Reply::ExportStep(self.export_state(&id));
            }
            MoveCommand::CancelExport(id) => {
                self.change_ownership(None, |it| it.cancel(&id, CancelReason::FrozenTooLong));
                return Reply::ExportStep(self.export_state(&id));
            }
            MoveCommand::BeginImport(id, slots) => self.begin_import(id, slots),
            MoveCommand::ImportPiece(id, piece) => self.import_piece(&id, &piece, index, prepared),
            MoveCommand::ActivateImport(id, released_at) => self.activate_import(&id, released_at),
            MoveCommand::DiscardImport(id, error) => self.discard_import(&id, error),
            MoveCommand::DropKeys => self.drop_keys(),
        };
        Reply::ImportStep { changed }
    }

    /// Whether [`MoveCommand::DropKeys`] has something to do. Always false if this cluster is no
    /// longer in the shard map: an operator may have declared it lost (`kv carp forget`), and then
    /// it must keep its keys, because no other cluster has a copy of them.
    pub(crate) fn has_keys_to_drop(&self) -> bool {
        let has_keys = |it: &Ownership| it.is_member() && 0 < it.slot_count_in(SlotState::Dropping);
        self.ownership.as_deref().is_some_and(has_keys) && self.place.seat != Seat::Lost
    }

    /// A number that rises with the first shard map, and whenever slots arrive or leave.
    pub(crate) fn slots_version(&self) -> u64 {
        self.ownership.as_ref().map_or(0, |_| 1 + self.moves.boundaries.last_move_revision())
    }

    /// Replaces the ownership (the shard map, and the state of each slot in this cluster). If slots
    /// arrive or leave, raises the revision and records the move in `boundaries`. Also discards the
    /// state of exports and imports that have ended.
    ///
    /// `released_at` matters only if slots arrive. It is the revision at which their source
    /// released them, or `None` if the source was removed from the map as permanently lost.
    pub(super) fn set_ownership(&mut self, next: Ownership, released_at: Option<u64>) {
        let old_ownership = self.ownership.replace(Arc::new(next));
        let next = self.ownership.clone().expect("it was just set");
        // An empty cluster that is attached takes over the slots of a lost one.
        let is_heir = next.shard_map().term() != Epoch(0) && !self.has_history();
        let without_map = if is_heir { SlotState::Elsewhere } else { SlotState::Serving };
        let state_before =
            |slot| old_ownership.as_ref().map_or(without_map, |it| it.slot_state(slot));
        let (mut arrived_slots, mut departed_slots) = (Vec::new(), Vec::new());
        for slot in next.shard_map().slot_bits().all_slots() {
            let (before, after) = (state_before(slot), next.slot_state(slot));
            if before.serves_reads() != after.serves_reads() {
                if after.serves_reads() { &mut arrived_slots } else { &mut departed_slots }
                    .push(slot);
            }
            if before != after && after == SlotState::Dropping {
                self.moves.drop_cursor = None;
            }
        }
        // A cluster without a map serves all slots. Its first map therefore makes the slots of the
        // other clusters look like departures, although this cluster has no keys in those slots.
        // If its history is empty too, readers lose nothing, so record no departure.
        if old_ownership.is_none() && self.history.len() == 0 {
            departed_slots.clear();
        }
        if !arrived_slots.is_empty() {
            let released_at = released_at.unwrap_or(self.revision + LOST_CLUSTER_REVISION_JUMP);
            self.revision = self.revision.max(released_at) + 1;
            self.moves.boundaries.add_arrival(&arrived_slots, released_at, self.revision);
        }
        if !departed_slots.is_empty() {
            if old_ownership.is_some() {
                self.release_leases_left_behind(&departed_slots);
            }
            self.revision += 1;
            self.moves.boundaries.add_departure(&departed_slots, self.revision);
        }
        let has_got_lost_slots = released_at.is_none() && !arrived_slots.is_empty();
        self.record_gaps(old_ownership.as_deref(), &next, has_got_lost_slots);
        let is_export_open = |to: &ClusterName, number| {
            next.open_exports().any(|(id, _)| id.to == *to && id.number == number)
        };
        self.moves.changed_keys.retain(|to, changed| is_export_open(to, changed.move_number));
        if next.import().is_none() {
            self.moves.open_import = None;
        }
    }

    /// Like `set_ownership`, for a new map. If that begins a term, it may complete an import.
    pub(super) fn set_ownership_by_map(&mut self, next: Ownership) {
        let import = self.ownership.as_ref().and_then(|it| it.import());
        let mut received = import.into_iter().flat_map(|it| it.received.iter().flatten());
        let is_completed = next.shard_map().term() != Epoch(0)
            && received.any(|(slot, _)| next.slot_state(*slot).serves_reads());
        let completed = self.moves.open_import.clone().filter(|_| is_completed);
        if is_completed {
            self.revision = self.revision.max(self.moves.source_revision_max);
        }
        self.set_ownership(next, None);
        completed.inspect(|it| self.grant_moved_leases(it));
    }

    /// Takes a first map, although the store has keys and leases in the slots of other clusters.
    pub(super) fn set_first_ownership(&mut self, first: Ownership) {
        let slots = first.shard_map().slot_bits().all_slots();
        let foreign = Vec::from_iter(slots.filter(|it| !first.slot_state(*it).serves_reads()));
        self.ownership = Some(Arc::new(first));
        if !foreign.is_empty() {
            self.release_leases_left_behind(&foreign);
            self.revision += 1;
            self.moves.boundaries.add_departure(&foreign, self.revision);
        }
    }

    /// Applies `change` to the ownership, and passes the result and `released_at` to
    /// `set_ownership`. Does nothing if the cluster has no shard map.
    fn change_ownership<T: Default>(
        &mut self,
        released_at: Option<u64>,
        change: impl FnOnce(&mut Ownership) -> T,
    ) -> T {
        let Some(mut next) = self.ownership.as_deref().cloned() else { return T::default() };
        let result = change(&mut next);
        self.set_ownership(next, released_at);
        result
    }

    /// Scans the next batch of keys, and removes those whose slot is in the state `Dropping`.
    /// Returns whether there was anything to do.
    fn drop_keys(&mut self) -> bool {
        let Some(ownership) = self.ownership.clone().filter(|_| self.has_keys_to_drop()) else {
            return false;
        };
        let cursor = self.moves.drop_cursor.take();
        let keys = self.map.range(cursor.as_ref().map_or(Bound::Unbounded, Bound::Excluded));
        let mut to_drop = Vec::new();
        for (scanned_count, (key, _)) in (1..).zip(keys) {
            if ownership.state_of_key(key.as_bytes()) == SlotState::Dropping {
                to_drop.push(key.clone());
            }
            if scanned_count == SCANNED_KEYS_MAX || to_drop.len() == DROPPED_KEYS_MAX {
                self.moves.drop_cursor = Some(key.clone());
                break;
            }
        }
        to_drop.iter().for_each(|key| self.remove_hidden_key(key.as_bytes()));
        if self.moves.drop_cursor.is_none() {
            self.change_ownership(None, Ownership::finish_dropping);
        }
        true
    }

    /// Removes a key that this cluster does not serve. The history does not record the removal.
    pub(super) fn remove_hidden_key(&mut self, key: &[u8]) {
        self.detach(key);
        if let Some(stored) = self.map.remove(key) {
            self.count_out(key, &stored);
        }
    }
}

//! Moves slots (groups of keys) from one cluster (the source) to another (the destination),
//! together with their leases and the answers kept for retries. [`carp::moves`] has the rules for
//! the steps, and [`crate::sharding`] decides when to take them. This module applies the steps to
//! the store:
//!
//! - `export`: the source notes which keys change, and reads the data in chunks called pieces
//!   (`piece`).
//! - `import`: the destination adds the pieces to its store, where the keys stay hidden until the
//!   destination serves their slots.
//! - `boundaries`: both clusters remember at which revision a slot arrived or left, because the
//!   slot's history stays with the source.
//!
//! No step adds or removes many keys at once, so other keys stay available throughout. In the log,
//! a command is the byte 11, followed by a [`MoveCommand`] in the format of `store::codec`.

pub(crate) mod boundaries;
mod export;
mod import;
mod piece;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use carp::moves::{CancelReason, MoveId};
use carp::{Epoch, MemberId, Ownership, Slot, SlotState};
use raft_core::state_machine::Malformed;
use raft_core::types::Index;
use serde::{Deserialize, Serialize};

use self::boundaries::Boundaries;
use self::export::ChangedKeys;
use self::import::OpenImport;
pub use self::import::{ImportProblem, ImportProgress, ImportTotals};
pub use self::piece::Cursor;
use super::command::Reply;
use super::record::{COUNTER_MAX, Key};
use super::{Store, codec};

/// The first byte of a [`MoveCommand`].
pub(crate) const MOVE: u8 = 11;

/// The maximum number of keys that one [`MoveCommand::Drop`] scans, and the maximum that it drops.
/// Each limit corresponds to about half a millisecond, during which reads wait.
const DROP_VISITED_MAX: usize = 10_000;
const DROPPED_KEYS_MAX: usize = 500;

/// How far the revision rises when a cluster takes over slots from a forgotten (permanently lost)
/// cluster. That cluster's revision is unknown, so the jump must be large enough that no earlier
/// condition or watch matches the new keys.
const LOST_CLUSTER_REVISION_JUMP: u64 = 1 << 32;

/// A step of a move, as an entry in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveCommand {
    /// At the source: a step that the destination has asked for.
    Export(MoveId, ExportStep),
    /// At the source: cancel a move whose slots have been frozen (closed to writes) for too long.
    Cancel(MoveId),
    /// At the destination: begin to import these slots.
    Import(MoveId, Vec<Slot>),
    /// At the destination: add a piece that the source has sent.
    Stage(MoveId, Bytes),
    /// At the destination: serve the slots, which the source has released at this revision.
    Activate(MoveId, u64),
    /// At the destination: give up the import.
    Discard(MoveId, ImportProblem),
    /// At the source or the destination: delete a batch of the keys left over from a completed or
    /// abandoned move.
    Drop,
}

/// A step that the destination asks the source to take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExportStep {
    /// Note which keys of these slots change from now on.
    Begin {
        /// The slots that the destination wants.
        slots: Vec<Slot>,
        /// The epoch of the destination's shard map.
        epoch: Epoch,
    },
    /// Stop the writes to the slots.
    Freeze,
    /// Give the slots to the destination, which has applied the last piece.
    Release,
}

/// What the store keeps about moves, in addition to its [`Ownership`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moves {
    /// The changes in the slots of each open export, by its destination.
    changed: BTreeMap<MemberId, ChangedKeys>,
    /// The state of the open import.
    staged: Option<Arc<OpenImport>>,
    /// The last key that [`MoveCommand::Drop`] has looked at.
    dropped_up_to: Option<Key>,
    pub boundaries: Boundaries,
    /// The highest revision of any source that has sent keys. No imported key has a higher
    /// revision.
    pub source_revision: u64,
    totals: Arc<ImportTotals>,
}

impl MoveCommand {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![MOVE];
        codec::encode(self, &mut out);
        Bytes::from(out.into_boxed_slice())
    }

    /// Decodes what [`encode`](MoveCommand::encode) returned. A piece is not checked.
    pub fn decode(bytes: &Bytes) -> Result<MoveCommand, Malformed> {
        let decoded = codec::decode(bytes.get(1..).unwrap_or_default());
        decoded.map_err(|why| Malformed::new(format!("command to move slots: {why}")))
    }

    /// Whether the command is applied to the store in place, instead of to a clone. `Stage` and
    /// `Drop` change keys all over the B-tree, so on a clone they would copy a tree node for each
    /// key.
    pub(super) fn is_short(&self) -> bool {
        match self {
            MoveCommand::Stage(_, piece) => piece.len() <= 1 << 20,
            command => *command == MoveCommand::Drop,
        }
    }
}

impl Moves {
    /// Validates this state after it was read from a snapshot. The error says what is wrong.
    pub fn validate(&self) -> Result<(), &'static str> {
        let is_valid = self.source_revision.max(self.boundaries.last()) <= COUNTER_MAX
            && self.staged.as_ref().is_none_or(|staged| staged.is_valid());
        if is_valid { Ok(()) } else { Err("a move has an impossible revision or lease") }
    }
}

impl Store {
    /// Applies the command of the entry with this index.
    pub(super) fn apply_move(&mut self, command: MoveCommand, index: Index) -> Reply {
        let changed = match command {
            MoveCommand::Export(id, step) => {
                self.apply_export(&id, step);
                return Reply::Export(self.export_state(&id));
            }
            MoveCommand::Cancel(id) => {
                self.change_ownership(None, |it| it.cancel(&id, CancelReason::FrozenTooLong));
                return Reply::Export(self.export_state(&id));
            }
            MoveCommand::Import(id, slots) => self.begin_import(id, slots),
            MoveCommand::Stage(id, piece) => self.stage(&id, &piece, index),
            MoveCommand::Activate(id, released_at) => self.activate(&id, released_at),
            MoveCommand::Discard(id, problem) => self.discard(&id, problem),
            MoveCommand::Drop => self.drop_keys(),
        };
        Reply::Import { changed }
    }

    /// Whether [`MoveCommand::Drop`] has something to do. A cluster that was removed from the map
    /// as lost (`kv carp forget`) keeps its keys, because nobody else has them.
    pub(crate) fn has_keys_to_drop(&self) -> bool {
        let has_keys = |it: &Ownership| it.is_member() && 0 < it.count(SlotState::Dropping);
        self.ownership.as_deref().is_some_and(has_keys)
    }

    /// Replaces the ownership, and updates everything that depends on it. If slots arrive,
    /// `released_at` is the revision at which their source released them, or `None` if the source
    /// was removed from the map as permanently lost.
    pub(super) fn set_ownership(&mut self, next: Ownership, released_at: Option<u64>) {
        let before = self.ownership.replace(Arc::new(next));
        let next = self.ownership.clone().expect("it was just set");
        let state_before =
            |slot| before.as_ref().map_or(SlotState::Serving, |it| it.slot_state(slot));
        let (mut arrived, mut left) = (Vec::new(), Vec::new());
        for slot in next.shard_map().slots().all() {
            let (before, after) = (state_before(slot), next.slot_state(slot));
            if before.is_served() != after.is_served() {
                if after.is_served() { &mut arrived } else { &mut left }.push(slot);
            }
            if before != after && after == SlotState::Dropping {
                self.moves.dropped_up_to = None;
            }
        }
        // A cluster that gets its first map has no keys in the slots that the map gives to other
        // clusters. If the cluster has no history either, readers see no difference, so no
        // departure is recorded.
        if before.is_none() && self.history.len() == 0 {
            left.clear();
        }
        if !arrived.is_empty() {
            let released_at = released_at.unwrap_or(self.revision + LOST_CLUSTER_REVISION_JUMP);
            self.revision = self.revision.max(released_at) + 1;
            self.moves.boundaries.add_arrival(&arrived, released_at, self.revision);
        }
        if !left.is_empty() {
            self.revision += 1;
            self.moves.boundaries.add_departure(&left, self.revision);
        }
        let is_open = |to: &MemberId, number| {
            next.open_exports().any(|(id, _)| id.to == *to && id.number == number)
        };
        self.moves.changed.retain(|to, changed| is_open(to, changed.move_number));
        if next.import().is_none() {
            self.moves.staged = None;
        }
    }

    /// Applies `change` to the ownership; `released_at` is as for `set_ownership`. Does nothing if
    /// the cluster has no shard map.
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
        let after = self.moves.dropped_up_to.take();
        let keys = self.map.range(after.as_ref().map_or(Bound::Unbounded, Bound::Excluded));
        let mut to_drop = Vec::new();
        for (visited, (key, _)) in (1..).zip(keys) {
            if ownership.state_of_key(key.as_bytes()) == SlotState::Dropping {
                to_drop.push(key.clone());
            }
            if visited == DROP_VISITED_MAX || to_drop.len() == DROPPED_KEYS_MAX {
                self.moves.dropped_up_to = Some(key.clone());
                break;
            }
        }
        to_drop.iter().for_each(|key| self.remove_hidden(key.as_bytes()));
        if self.moves.dropped_up_to.is_none() {
            self.change_ownership(None, Ownership::finish_dropping);
        }
        true
    }

    /// Removes a key that this cluster does not serve. The history does not record this.
    fn remove_hidden(&mut self, key: &[u8]) {
        self.leases.detach(key);
        if let Some(stored) = self.map.remove(key) {
            self.bytes -= (key.len() + stored.value.len()) as u64;
        }
    }
}

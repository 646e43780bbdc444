//! What Raft needs to know about the store to keep within its disk: the size of a snapshot, and which
//! commands a full disk still accepts.

use bytes::Bytes;
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_api::transaction::{Command, KeyOrRange, Operation};
use raft_core::state_machine::SpacePriority;
use raft_core::values::ValueId;

use super::control::Control;
use super::entry::Entry;
use super::files::{FileCommand, Filed, Files};
use super::moves::MoveCommand;
use super::snapshot::{CHANGE_HEAD_BYTES, RECORD_HEAD_BYTES};
use super::{LeaseCommand, LogCommand, Store};
use crate::retention::is_revision_step;

/// A command can take a whole page of the log. It is worth that if it deletes as much.
const WORTHWHILE_BYTES: u64 = 4096;

/// This many keys take [`WORTHWHILE_BYTES`], however short they are.
const COUNTED_KEYS_MAX: usize = WORTHWHILE_BYTES as usize / RECORD_HEAD_BYTES;

/// A snapshot has the id of a chunk twice: in a record, and in the list of its values.
const CHUNK_BYTES: u64 = 2 * ValueId::BYTES as u64;

impl Store {
    /// About the size of a snapshot, and rather more than less.
    pub(super) fn snapshot_bytes(&self) -> u64 {
        let map_bytes = self.ownership().map_or(0, |ownership| {
            let map = ownership.shard_map();
            1024 * map.members().len() + 32 * map.slot_bits().all_slots().size_hint().0
        });
        let head_bytes =
            RECORD_HEAD_BYTES * self.map.len() + CHANGE_HEAD_BYTES * self.history.len();
        let stored = |bytes: u64, filed: Filed| match bytes {
            0 => 0,
            _ => bytes - filed.bytes + CHUNK_BYTES * filed.chunk_count,
        };
        let bytes = stored(self.bytes, self.filed)
            + stored(self.history.payload_bytes(), self.history.old_filed)
            + stored(self.moved_history_bytes_max(), self.history.written_filed)
            + (CHUNK_BYTES + 20) * self.files.as_ref().map_or(0, Files::staged_count)
            + self.leases.bytes()
            + 18 * self.leases.holders.len() as u64
            + self.leases.owners.snapshot_bytes(9)
            + self.rights().bytes
            + self.saved_answers.snapshot_bytes()
            + (head_bytes + map_bytes) as u64;
        bytes + bytes / 1024 + 1024
    }

    pub(super) fn space_priority(&self, command: &Bytes) -> SpacePriority {
        use SpacePriority::{Essential, FreesLittle, FreesSpace, Ordinary};
        let Ok(entry) = Entry::decode(command) else { return Ordinary };
        match entry {
            Entry::Command(command) => self.priority_of(&command),
            Entry::Control(Control::Resume(index)) if self.paused_at == Some(index) => Essential,
            Entry::Control(Control::Resume(_)) => FreesLittle,
            Entry::File(FileCommand::Abandon(it)) if self.uploads().contains_key(&it) => FreesSpace,
            Entry::File(FileCommand::Finish(finish)) => self.space_priority(&finish.command),
            // Without files, a full cluster could not move its slots to one that has them.
            Entry::File(FileCommand::Start(_)) => Essential,
            // A member with a larger disk may be the way out.
            Entry::Reservation(_) => FreesLittle,
            // A token must be revocable at any time.
            Entry::Rights(_) => FreesLittle,
            Entry::Guarded(_, command) => self.space_priority(&command),
            // Below the floor, nobody can delete a key to make room.
            Entry::Raise { .. } if self.level < LEVEL_FLOOR => Essential,
            Entry::Legacy
            | Entry::Raise { .. }
            | Entry::Control(Control::Pause)
            | Entry::File(
                FileCommand::Abandon(_) | FileCommand::Convert | FileCommand::Stage { .. },
            )
            | Entry::Compare(_) => Ordinary,
        }
    }

    fn priority_of(&self, command: &LogCommand) -> SpacePriority {
        use SpacePriority::{Essential, FreesLittle, FreesSpace, Ordinary};
        let by_gain = |bytes| {
            if WORTHWHILE_BYTES <= bytes && self.paused_at.is_none() {
                FreesSpace
            } else {
                FreesLittle
            }
        };
        let can_compact = |revision: u64| self.oldest_revision() < revision.min(self.revision);
        match command {
            LogCommand::WithIdempotencyKey { command, .. } => self.priority_of(command),
            LogCommand::Transaction(command, _) if is_revision_step(command) => Essential,
            LogCommand::Transaction(command, _) => {
                self.deleted_bytes(command).map_or(Ordinary, by_gain)
            }
            LogCommand::Lease(LeaseCommand::Revoke { id, .. }) => {
                by_gain(self.leased_bytes(self.leases.number_of(*id).as_slice()))
            }
            LogCommand::Lease(LeaseCommand::End { lease_numbers, .. }) => {
                by_gain(self.leased_bytes(lease_numbers))
            }
            LogCommand::Compact(revision) if can_compact(*revision) => Essential,
            LogCommand::ForgetAnswers(_) => FreesSpace,
            // Slots can move away from a full cluster, and no move stays half done.
            LogCommand::Compact(_) | LogCommand::SetMap(_) => FreesLittle,
            LogCommand::Move(command) => match **command {
                MoveCommand::BeginImport(..) | MoveCommand::ImportPiece(..) => Ordinary,
                MoveCommand::Export(..) => FreesLittle,
                MoveCommand::DropKeys => FreesSpace,
                MoveCommand::CancelExport(_)
                | MoveCommand::ActivateImport(..)
                | MoveCommand::DiscardImport(..) => Essential,
            },
            LogCommand::Lease(LeaseCommand::Grant { .. }) | LogCommand::Checkpoint => Ordinary,
        }
    }

    /// How much the deletes of a transaction free at least, if they run. `None` if it also writes.
    fn deleted_bytes(&self, command: &Command) -> Option<u64> {
        let bytes_of = |operation: &Operation| match operation {
            Operation::Delete(KeyOrRange::One(key)) => Some(self.stored_bytes([&key[..]])),
            Operation::Delete(KeyOrRange::Range(range)) => {
                Some(self.stored_bytes(self.range(range).map(|(key, _)| key.as_bytes())))
            }
            Operation::Transaction(inner) => self.deleted_bytes(inner),
            Operation::Get(_) | Operation::List(_) | Operation::Query(_) => Some(0),
            Operation::Put { .. }
            | Operation::PutKeepingExpiry { .. }
            | Operation::Expire { .. } => None,
        };
        command.then.iter().chain(&command.otherwise).map(bytes_of).sum()
    }

    fn leased_bytes(&self, lease_numbers: &[u64]) -> u64 {
        let keys = lease_numbers.iter().flat_map(|number| self.leases.keys(*number));
        self.stored_bytes(keys.map(|key| key.as_bytes()))
    }

    /// The size of the first of these keys in a snapshot.
    fn stored_bytes<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> u64 {
        let bytes_of =
            |key: &[u8]| Some(RECORD_HEAD_BYTES + key.len() + self.map.get(key)?.value_length());
        keys.into_iter().take(COUNTED_KEYS_MAX).filter_map(bytes_of).sum::<usize>() as u64
    }
}

//! The disk work for [values](crate::values) that a replica asks for (layer 3 in
//! `docs/architecture.md`). Jobs use no thread and no clock, so a node and the simulator run the same.

use std::mem;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use crate::message::Message;
use crate::storage::error::StorageError;
use crate::storage::packs::{Packer, Packs};
use crate::storage::snapshot::SnapshotStore;
use crate::storage::{release_kept_files, salvage};
use crate::types::LogPosition;
use crate::values::table::packed_bytes;
use crate::values::{ValueId, ValueMessage, lock};

/// Work for another thread. Jobs may run in any order, and at the same time.
pub struct ValueJob {
    pub(crate) task: Task,
    pub(crate) reports: Arc<Mutex<Vec<Report>>>,
}

pub(crate) enum Task {
    /// Read these values, and answer the request.
    Serve(Message, Vec<ValueId>),
    /// Hash the values that a peer has sent, and keep the wanted ones.
    Accept(Vec<Bytes>),
    /// Try our own disk again.
    Reread {
        ids: Vec<ValueId>,
        searches_logs: bool,
    },
    Upkeep(Upkeep),
}

/// A change of files. Only one runs at a time.
pub(crate) enum Upkeep {
    /// Remove these empty packs and the obsolete snapshots, and let unpinned values die.
    Collect(Vec<u32>),
    /// Remove the snapshots before this one.
    DropFallback(LogPosition),
    /// Take the last copies of values from the files that a repair has kept.
    SearchKept,
    /// Pack the values that do not wait for a snapshot.
    PackDue,
    /// Move the live values out of these packs.
    Merge(Vec<u32>),
    Writing(Box<Packer>),
}

pub(crate) enum Report {
    Served { answer: Message, has_values: bool },
    Accepted,
    Upkeep { has_failed: bool },
}

impl ValueJob {
    /// Whether the job changes files. The others are short, and should not wait behind it.
    pub fn is_upkeep(&self) -> bool {
        matches!(self.task, Task::Upkeep(_))
    }

    /// Does some of the work, and returns whether more is left. If not, wake the replica.
    pub fn step(&mut self, snapshots: &SnapshotStore) -> bool {
        let packs = snapshots.packs().expect("only a replica with open values has jobs");
        let store = packs.store();
        let report = match &mut self.task {
            Task::Serve(request, ids) => {
                let values = Vec::from_iter(ids.iter().filter_map(|id| store.read_once(*id).ok()));
                let (has_values, body) =
                    (!values.is_empty(), ValueMessage::Answer(values).encode());
                let answer = Message { from: request.to, to: request.from, body, ..*request };
                Report::Served { answer, has_values }
            }
            Task::Accept(values) => {
                values.iter().for_each(|value| store.accept_fetched(value));
                Report::Accepted
            }
            Task::Reread { ids, searches_logs } => {
                ids.iter().for_each(|id| store.reread(*id));
                packs.search(*searches_logs);
                if *searches_logs {
                    salvage::supply_values(snapshots.disk(), snapshots.owner(), store);
                    let search_other_log = store.sources().search_other_log.clone();
                    search_other_log.inspect(|search| search(store));
                }
                Report::Accepted
            }
            Task::Upkeep(upkeep) => match upkeep.step(snapshots, packs) {
                Ok(true) => return true,
                result => {
                    let failure = result.err().map(|it| it.message_without_advice());
                    let has_failed = failure.is_some();
                    snapshots.findings().note_attempt("write or collect value files", failure);
                    Report::Upkeep { has_failed }
                }
            },
        };
        lock(&self.reports).push(report);
        store.wake();
        false
    }
}

impl Upkeep {
    fn step(&mut self, snapshots: &SnapshotStore, packs: &Packs) -> Result<bool, StorageError> {
        let store = packs.store();
        let ids = match self {
            Upkeep::Collect(empty) => {
                let retired = snapshots.retire(|_| false);
                store.sweep();
                let removed = mem::take(empty).into_iter().map(|number| packs.collect(number));
                return removed.fold(retired, Result::and).map(|()| false);
            }
            Upkeep::DropFallback(newest) => {
                snapshots.verify_on_device(*newest)?;
                return snapshots.retire(|position| position.index < newest.index).map(|()| false);
            }
            Upkeep::SearchKept => {
                release_kept_files(snapshots.disk(), packs)?;
                store.table().has_kept_segments = false;
                return Ok(false);
            }
            Upkeep::PackDue => {
                let mut table = store.table();
                table.note_unlisted_copies();
                let (pack_bytes, mut bytes) = (table.pack_bytes(), 0);
                let fits = |id: &ValueId| {
                    let has_room = bytes < pack_bytes;
                    bytes += packed_bytes(*id);
                    has_room
                };
                table.due.iter().copied().take_while(fits).collect()
            }
            Upkeep::Merge(numbers) => {
                let mut live = Vec::new();
                store.scan(
                    |entry| entry.place.is_some_and(|place| numbers.contains(&place.pack)),
                    |_, (id, entry)| live.push((entry.place, id)),
                );
                live.sort_unstable();
                live.into_iter().map(|(_, id)| id).collect()
            }
            Upkeep::Writing(packer) => return packer.step(),
        };
        *self = Upkeep::Writing(Box::new(Packer::new(packs, store, ids)));
        Ok(true)
    }
}

//! The output of the consensus core that its caller has not taken yet: the next write, messages
//! that are ready to send, and votes that wait until they are synced.
//!
//! Votes are the only messages that are *withheld* (kept here until a sync). Every other message
//! that promises durability, such as an acknowledgement, is created only after the sync; see
//! `Raft::handle_persisted`. A withheld vote belongs to the term in which it was granted, and is
//! dropped when the term changes.

use std::collections::VecDeque;
use std::mem;

use super::event::Effects;
use super::log::Log;
use crate::message::Message;
use crate::types::{HardState, Index, WriteId};
use crate::write::{SnapshotWrite, Write};

/// The output that the core's caller has not taken yet; see the top of this file.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// The effects to return next. `Raft::prepare_effects` still has to fill in `write` and
    /// `apply`.
    pub(crate) effects: Effects,
    // The next three fields collect the parts of the next write.
    hard_state: Option<HardState>,
    truncate_from: Option<Index>,
    snapshot_writes: Vec<SnapshotWrite>,
    /// Writes that the caller has taken but not yet reported as persisted (synced), oldest first.
    outstanding_writes: VecDeque<OutstandingWrite>,
    /// The last write that the caller has taken.
    last_issued_write: WriteId,
    /// The write that contains the current term and vote.
    hard_state_write: WriteId,
    last_persisted_write: WriteId,
    /// Pairs of a write and a message. The message is sent once that write is synced.
    withheld_messages: VecDeque<(WriteId, Message)>,
}

#[derive(Debug)]
struct OutstandingWrite {
    id: WriteId,
    /// The index up to which the log is durable once this write is synced.
    ///
    /// Truncating the log lowers this index (pitfall 33 in `docs/raft.md`). For example, a write
    /// holds entries 5 to 7, and a new leader replaces 6 and 7 before the write is synced. The sync
    /// then makes the log durable only up to 5, because the write holds the old entries 6 and 7.
    durable_to: Index,
}

impl Outbox {
    /// The id of the write that `take_write` will return next.
    pub(crate) fn next_write_id(&self) -> WriteId {
        WriteId(self.last_issued_write.0 + 1)
    }

    /// The newest write that is synced.
    pub(crate) fn last_persisted_write(&self) -> WriteId {
        self.last_persisted_write
    }

    /// Adds term and vote to the next write.
    pub(crate) fn write_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = Some(hard_state);
        self.hard_state_write = self.next_write_id();
    }

    /// Whether the current term and vote are synced.
    pub(crate) fn is_hard_state_durable(&self) -> bool {
        self.hard_state_write <= self.last_persisted_write
    }

    /// The write whose sync makes the current term and vote durable.
    pub(crate) fn hard_state_write_id(&self) -> WriteId {
        self.hard_state_write
    }

    /// Adds an operation on a snapshot to the next write, and returns the id of that write.
    pub(crate) fn write_snapshot(&mut self, operation: SnapshotWrite) -> WriteId {
        self.snapshot_writes.push(operation);
        self.next_write_id()
    }

    /// Makes the next write remove all entries from `first_removed` on. Call this only if some of
    /// those entries have already been passed to storage.
    pub(crate) fn truncate(&mut self, first_removed: Index) {
        self.truncate_from =
            Some(self.truncate_from.map_or(first_removed, |earlier| earlier.min(first_removed)));
    }

    /// Records that a snapshot has replaced the whole log. The old entries are gone, so a pending
    /// truncation is no longer needed. The outstanding writes hold only old entries, so their sync
    /// must not make any entry after the snapshot count as durable.
    pub(crate) fn replace_log(&mut self, snapshot_index: Index) {
        self.truncate_from = None;
        self.invalidate_from(snapshot_index.next());
    }

    /// Records that the entries from `first_removed` on were removed. The outstanding writes hold
    /// the old entries, so their sync must not make new entries at those indexes count as durable.
    pub(crate) fn invalidate_from(&mut self, first_removed: Index) {
        for outstanding in &mut self.outstanding_writes {
            outstanding.durable_to = outstanding.durable_to.min(first_removed.prev());
        }
    }

    /// Sends a message now.
    pub(crate) fn send(&mut self, message: Message) {
        self.effects.send.push(message);
    }

    /// Sends a message once the write `write_id` is synced.
    pub(crate) fn send_after(&mut self, write_id: WriteId, message: Message) {
        if write_id <= self.last_persisted_write {
            self.send(message);
        } else {
            self.withheld_messages.push_back((write_id, message));
        }
    }

    /// Drops the withheld messages, because they belong to an earlier term.
    pub(crate) fn drop_withheld_messages(&mut self) {
        self.withheld_messages.clear();
    }

    /// Records that the write `id` and all earlier writes are synced. Returns the highest log index
    /// that these writes made durable.
    pub(crate) fn mark_persisted(&mut self, id: WriteId) -> Index {
        assert!(id <= self.last_issued_write, "write {} was never handed out", id.0);
        self.last_persisted_write = self.last_persisted_write.max(id);
        let mut durable_to = Index::ZERO;
        while let Some(oldest) = self.outstanding_writes.front()
            && oldest.id <= id
        {
            durable_to = durable_to.max(oldest.durable_to);
            self.outstanding_writes.pop_front();
        }
        let is_synced = |(write_id, _): &(WriteId, Message)| *write_id <= self.last_persisted_write;
        while let Some(at) = self.withheld_messages.iter().position(is_synced) {
            self.effects.send.extend(self.withheld_messages.remove(at).map(|(_, message)| message));
        }
        durable_to
    }

    /// Collects all changes since the last call into one write; `None` if there is nothing to
    /// write. `is_installing` means that a snapshot is about to replace the log. In that case any
    /// new entries and any truncation are held back. A later write contains them only if the
    /// installation fails.
    pub(crate) fn take_write(&mut self, log: &mut Log, is_installing: bool) -> Option<Write> {
        let has_new_entries = !is_installing && log.written() < log.last().index;
        let truncate_from = if is_installing { None } else { self.truncate_from.take() };
        if self.hard_state.is_none()
            && truncate_from.is_none()
            && !has_new_entries
            && self.snapshot_writes.is_empty()
        {
            return None;
        }
        let mut entries = Vec::new();
        if has_new_entries {
            entries = log.entries(log.written().next(), log.last().index, u64::MAX);
            log.mark_all_written();
        }
        self.last_issued_write = self.next_write_id();
        self.outstanding_writes
            .push_back(OutstandingWrite { id: self.last_issued_write, durable_to: log.written() });
        Some(Write {
            id: self.last_issued_write,
            snapshots: mem::take(&mut self.snapshot_writes),
            hard_state: self.hard_state.take(),
            truncate_from,
            entries,
        })
    }
}

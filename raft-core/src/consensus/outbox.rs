//! The output of the consensus core that its caller has not taken yet: the next write, messages
//! that are ready to send, and votes that wait until they are synced.
//!
//! Only votes wait here. Everything else that promises durability, such as an acknowledgement, is
//! created only after the sync; see `Raft::handle_persisted`. A withheld vote belongs to the term
//! in which it was granted, and is dropped when the term changes.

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
    /// The effects to return next. `take_effects` still has to fill in `write` and `apply`.
    pub(crate) effects: Effects,
    hard_state: Option<HardState>,
    truncate_from: Option<Index>,
    snapshots: Vec<SnapshotWrite>,
    /// Writes that were handed out and not reported as persisted, oldest first.
    outstanding: VecDeque<OutstandingWrite>,
    /// The last write handed out.
    last_issued: WriteId,
    /// The write that contains the current term and vote.
    hard_state_write: WriteId,
    persisted: WriteId,
    /// Messages that are sent once the write with this id is synced.
    withheld: VecDeque<(WriteId, Message)>,
}

#[derive(Debug)]
struct OutstandingWrite {
    id: WriteId,
    /// How far the log is durable once this write is synced. The index is lowered as soon as the
    /// log is truncated (pitfall 33 in `docs/raft.md`): the sync of an old write proves nothing
    /// about new entries at the same indexes.
    durable_to: Index,
}

impl Outbox {
    /// The id of the next write, which will contain everything decided until then.
    pub(crate) fn next_write(&self) -> WriteId {
        WriteId(self.last_issued.0 + 1)
    }

    /// The newest write that is synced.
    pub(crate) fn persisted(&self) -> WriteId {
        self.persisted
    }

    /// Adds term and vote to the next write.
    pub(crate) fn write_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = Some(hard_state);
        self.hard_state_write = self.next_write();
    }

    /// Whether the current term and vote are synced.
    pub(crate) fn hard_state_durable(&self) -> bool {
        self.hard_state_write <= self.persisted
    }

    /// The write whose sync makes the current term and vote durable.
    pub(crate) fn hard_state_write(&self) -> WriteId {
        self.hard_state_write
    }

    /// Adds an operation on a snapshot to the next write, and returns the id of that write.
    pub(crate) fn write_snapshot(&mut self, operation: SnapshotWrite) -> WriteId {
        self.snapshots.push(operation);
        self.next_write()
    }

    /// Adds a truncation at `first` to the next write. Needed if some of the removed entries had
    /// already been passed to storage.
    pub(crate) fn truncate(&mut self, first: Index) {
        self.truncate_from = Some(self.truncate_from.map_or(first, |earlier| earlier.min(first)));
    }

    /// Records that a snapshot that ends at `at` has replaced the whole log. So a truncation that
    /// was not written yet is no longer needed, and the sync of an outstanding write proves nothing
    /// about entries above `at`.
    pub(crate) fn replace_log(&mut self, at: Index) {
        self.truncate_from = None;
        self.invalidate_from(at.next());
    }

    /// From now on the sync of an outstanding write proves nothing about entries from `first` on.
    pub(crate) fn invalidate_from(&mut self, first: Index) {
        for outstanding in &mut self.outstanding {
            outstanding.durable_to = outstanding.durable_to.min(first.prev());
        }
    }

    /// Sends a message now.
    pub(crate) fn send(&mut self, message: Message) {
        self.effects.send.push(message);
    }

    /// Sends a message once the write `after` is synced.
    pub(crate) fn send_after(&mut self, after: WriteId, message: Message) {
        if after <= self.persisted {
            self.send(message);
        } else {
            self.withheld.push_back((after, message));
        }
    }

    /// Drops the withheld messages, because they belong to an earlier term.
    pub(crate) fn drop_withheld(&mut self) {
        self.withheld.clear();
    }

    /// Records that the write `id` and all earlier writes are synced. Returns the highest log index
    /// that these writes made durable.
    pub(crate) fn mark_persisted(&mut self, id: WriteId) -> Index {
        assert!(id <= self.last_issued, "write {} was never handed out", id.0);
        self.persisted = self.persisted.max(id);
        let mut durable_to = Index::ZERO;
        while let Some(first) = self.outstanding.front()
            && first.id <= id
        {
            durable_to = durable_to.max(first.durable_to);
            self.outstanding.pop_front();
        }
        let is_synced = |(after, _): &(WriteId, Message)| *after <= self.persisted;
        while let Some(at) = self.withheld.iter().position(is_synced) {
            self.effects.send.extend(self.withheld.remove(at).map(|(_, message)| message));
        }
        durable_to
    }

    /// Collects everything decided since the last call into one write; `None` if there is nothing
    /// to write. `installing` means that a snapshot is about to replace the log. In that case the
    /// log on disk is left as it is; if the installation fails, the skipped entries are written
    /// afterwards.
    pub(crate) fn take_write(&mut self, log: &mut Log, installing: bool) -> Option<Write> {
        let has_new_entries = !installing && log.written() < log.last().index;
        let cut = if installing { None } else { self.truncate_from.take() };
        if self.hard_state.is_none()
            && cut.is_none()
            && !has_new_entries
            && self.snapshots.is_empty()
        {
            return None;
        }
        let mut entries = Vec::new();
        if has_new_entries {
            entries = log.entries(log.written().next(), log.last().index, u64::MAX);
            log.set_written();
        }
        self.last_issued = self.next_write();
        self.outstanding
            .push_back(OutstandingWrite { id: self.last_issued, durable_to: log.written() });
        Some(Write {
            id: self.last_issued,
            snapshots: mem::take(&mut self.snapshots),
            hard_state: self.hard_state.take(),
            truncate_from: cut,
            entries,
        })
    }
}

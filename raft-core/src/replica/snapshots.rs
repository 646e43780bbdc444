//! When a snapshot of our own state is due, taking one, and restoring the state from one.

use std::time::Duration;

use bytes::Bytes;

use super::state_job::Task;
use super::{PieceRequest, Replica, SnapshotFailure};
use crate::consensus::event::Event;
use crate::membership::Membership;
use crate::proposals::UnknownOutcomeCause;
use crate::state_machine::{Malformed, RestoreStep, StateMachine};
use crate::types::{AdminRequestId, Index, LogPosition, Time};
use crate::write::SnapshotMeta;

/// How long to wait after a failed snapshot before the next one.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Snapshots {
    /// The last entry of the snapshot of our own state that is being written.
    writing: Option<Index>,
    /// Whether the state machine has agreed that it is published.
    pub is_confirmed: bool,
    /// No automatic snapshot starts before this time. It is set after a snapshot has failed.
    retry_at: Time,
    /// The newest snapshot at the time when the next one failed, or could not begin.
    failed_after: Option<LogPosition>,
    /// An operator's request, until the snapshot file has been written.
    request: Option<AdminRequestId>,
    /// An operator's request after the file has been written. The request waits until the log
    /// contains a record that says that this snapshot exists.
    awaiting_log_record: Option<(AdminRequestId, SnapshotMeta)>,
    restore: Option<RestoreProgress>,
    /// The request with which a restore begins, until there is memory for the new state.
    first_piece: Option<PieceRequest>,
}

/// The state machine is being replaced by a snapshot.
struct RestoreProgress {
    meta: SnapshotMeta,
    /// The number of the snapshot piece (block of data) that was last requested from disk.
    requested_piece: u64,
}

impl Snapshots {
    pub fn index_being_written(&self) -> Option<Index> {
        self.writing
    }

    pub fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    pub fn is_restoring(&self) -> bool {
        self.restore.is_some()
    }
}

impl<S: StateMachine> Replica<S> {
    /// Called at the end of each pass.
    pub(super) fn poll_snapshots(&mut self) {
        // The position of the state is known only between its jobs.
        if !self.calls.has_job() {
            self.maybe_start_snapshot();
            self.note_missing_snapshot();
        }
        self.maybe_answer_snapshot_request();
        // A snapshot that is being written keeps the old state alive, so a restore waits for it.
        let must_wait = self.snapshots.is_writing() && self.log_limit.bytes_max().is_some();
        if let Some(request) = self.snapshots.first_piece.take_if(|_| !must_wait) {
            self.work.restore_piece_request = Some(request);
        }
    }

    // Our own snapshots.

    /// All reasons for a snapshot that no operator has asked for.
    fn due_snapshot(&mut self) -> Option<(LogPosition, Membership)> {
        let values = self.values.as_deref();
        let due = self.space.due_snapshot(&mut self.cx, values);
        if let Some(due) = due.or_else(|| self.cx.raft.snapshot_due()) {
            return Some(due);
        }
        let (cx, limit, space) = (&self.cx, &self.log_limit, &self.space);
        let is_in_transfer = || cx.raft.is_sending_snapshot() || space.is_receiving_snapshot();
        let is_due = limit.needs_snapshot(cx)
            || limit.is_idle_with_large_log(cx) && !is_in_transfer()
            || values.is_some_and(|it| it.needs_snapshot(cx))
            || values.zip(space.usage()).is_some_and(|(it, usage)| {
                let interval_bytes = limit.snapshot_interval_bytes(cx, space.state_bytes(cx));
                it.needs_early_snapshot(cx, usage, interval_bytes)
            })
            || self.healing.needs_snapshot(cx)
            || self.has_failed_snapshot();
        if is_due { cx.raft.snapshot_point() } else { None }
    }

    /// Requests a snapshot if one is due or an operator wants one, and none is being written.
    fn maybe_start_snapshot(&mut self) {
        if self.snapshots.is_writing() || self.is_restoring() {
            return;
        }
        let is_requested = self.snapshots.request.is_some();
        let next = if is_requested {
            self.cx.raft.snapshot_point()
        } else if self.snapshots.retry_at <= self.cx.now {
            self.due_snapshot()
        } else {
            None
        };
        let has_room = self.space.claim_room_for_snapshot(&self.cx, next.is_some(), is_requested);
        if let Some((position, membership)) = next.filter(|_| has_room) {
            assert!(position.index == self.cx.applied, "the state machine is not at {position}");
            self.snapshots.writing = Some(position.index);
            self.call_state(Task::Snapshot(position, membership));
        } else if is_requested && self.cx.raft.newest_snapshot().index == self.cx.applied {
            self.end_snapshot_request(Err(SnapshotFailure::NothingNew));
        }
        // If neither branch ran, an operator's request keeps waiting: the core allows no snapshot
        // until the applied entries are durable on this node. A later call starts the snapshot.
    }

    /// Called after a snapshot had its chance to begin.
    fn note_missing_snapshot(&mut self) {
        let newest = Some(self.cx.raft.newest_snapshot());
        if !self.snapshots.is_writing()
            && !self.space.is_snapshot_waiting_for_room()
            && self.log_limit.needs_snapshot(&self.cx)
            && self.cx.raft.snapshot_point().is_some()
        {
            self.snapshots.failed_after = newest;
        }
        self.log_limit.note_snapshots(&self.cx, self.snapshots.failed_after == newest);
    }

    /// Whether the last snapshot has failed or hangs, so that the log is bounded until one succeeds.
    pub(super) fn has_failed_snapshot(&self) -> bool {
        self.calls.are_deferred()
            && (self.snapshots.failed_after == Some(self.cx.raft.newest_snapshot())
                || self.calls.is_source_stalled(self.cx.now))
    }

    pub(super) fn handle_snapshot_request(&mut self, id: AdminRequestId) {
        let Snapshots { writing, request, awaiting_log_record, restore, .. } = &mut self.snapshots;
        let refusal = if restore.is_some() {
            SnapshotFailure::Restoring
        } else if writing.is_some() || request.is_some() || awaiting_log_record.is_some() {
            SnapshotFailure::InProgress
        } else {
            *request = Some(id);
            return;
        };
        self.work.snapshot_results.push((id, Err(refusal)));
    }

    pub(super) fn handle_snapshot_written(&mut self, meta: SnapshotMeta) {
        self.snapshots.writing = None;
        self.cx.raft.step(self.cx.now, Event::SnapshotWritten(meta.clone()));
        // The operator is answered only once the snapshot is recorded in the log, because old
        // entries cannot be removed before then.
        if let Some(id) = self.snapshots.request.take() {
            self.snapshots.awaiting_log_record = Some((id, meta));
        }
    }

    /// Answers the operator once the requested snapshot, or a newer snapshot from the leader, is
    /// recorded in the log.
    fn maybe_answer_snapshot_request(&mut self) {
        let recorded_index = self.cx.raft.log().snapshot().position.index;
        let is_recorded =
            |(_, meta): &mut (AdminRequestId, SnapshotMeta)| meta.position.index <= recorded_index;
        if let Some((id, meta)) = self.snapshots.awaiting_log_record.take_if(is_recorded) {
            self.work.snapshot_results.push((id, Ok(meta)));
        }
    }

    pub(super) fn handle_snapshot_failed(&mut self, why: String) {
        self.snapshots.writing = None;
        self.snapshots.retry_at = self.cx.now + RETRY_DELAY;
        self.snapshots.failed_after = Some(self.cx.raft.newest_snapshot());
        self.end_snapshot_request(Err(SnapshotFailure::Failed(why)));
    }

    fn end_snapshot_request(&mut self, result: Result<SnapshotMeta, SnapshotFailure>) {
        if let Some(id) = self.snapshots.request.take() {
            self.work.snapshot_results.push((id, result));
        }
    }

    /// Called when the replica ends.
    pub(super) fn fail_snapshot_requests(&mut self) {
        self.end_snapshot_request(Err(SnapshotFailure::Stopped));
        if let Some((id, _)) = self.snapshots.awaiting_log_record.take() {
            self.work.snapshot_results.push((id, Err(SnapshotFailure::Stopped)));
        }
    }

    // Restoring the state from a snapshot.

    #[cold]
    pub(super) fn begin_restore(&mut self, meta: SnapshotMeta) {
        let position = meta.position;
        assert!(self.cx.applied < position.index, "{position} is older than {}", self.cx.applied);
        self.requests.record_snapshot(position, &mut self.work);
        self.snapshots.first_piece = Some(PieceRequest { meta: meta.clone(), number: 0 });
        self.snapshots.restore = Some(RestoreProgress { meta, requested_piece: 0 });
        self.call_state(Task::Restore(position, RestoreStep::Begin));
    }

    pub(super) fn restore_piece(
        &mut self,
        snapshot_position: LogPosition,
        piece_number: u64,
        piece: Result<Option<Bytes>, String>,
    ) {
        let Some(progress) = &mut self.snapshots.restore else { return };
        if progress.meta.position != snapshot_position || progress.requested_piece != piece_number {
            return;
        }
        let step = match piece {
            Ok(Some(piece)) => RestoreStep::Piece(piece),
            Ok(None) => RestoreStep::End,
            Err(why) => return self.fail_restore(snapshot_position, &why),
        };
        progress.requested_piece += 1;
        self.call_state(Task::Restore(snapshot_position, step));
    }

    pub(super) fn record_restored(
        &mut self,
        snapshot: LogPosition,
        step: &RestoreStep,
        result: Result<(), Malformed>,
    ) {
        let progress = self.snapshots.restore.as_ref().expect("a restore is under way");
        match (result, step) {
            (Err(why), _) => self.fail_restore(snapshot, &why.0),
            (Ok(()), RestoreStep::Begin) => {}
            (Ok(()), RestoreStep::Piece(_)) => {
                let request =
                    PieceRequest { meta: progress.meta.clone(), number: progress.requested_piece };
                self.work.restore_piece_request = Some(request);
            }
            (Ok(()), RestoreStep::End) => {
                self.cx.applied = snapshot.index;
                self.snapshots.restore = None;
                self.cx.raft.step(self.cx.now, Event::Restored(snapshot));
            }
        }
    }

    /// Ends the replica after a failed restore. The replica can do nothing without its state, and a
    /// second attempt to restore the same snapshot would fail too.
    #[cold]
    fn fail_restore(&mut self, snapshot: LogPosition, why: &str) {
        self.end(UnknownOutcomeCause::Failed);
        self.work.restore_error = Some(format!("snapshot {snapshot}: {why}"));
    }
}

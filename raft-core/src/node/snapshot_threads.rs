//! The two threads that read and write snapshot files, so that neither the step loop (which runs
//! Raft) nor the log writer has to wait for that IO. One thread writes snapshots of this node's
//! state. The other reads snapshots, to send them to followers or to restore the state machine.

use std::error::Error;
use std::sync::atomic::AtomicBool;

use super::handle::NodeShared;
use super::inbox::StateEvent;
use super::lock;
use super::throttle::Throttle;
use super::ticket::ticket;
use crate::consensus::event::ChunkRequest;
use crate::log_writer::SnapshotFileReader;
use crate::replica::{Input, PieceRequest, SnapshotJob};
use crate::state_machine::{StateMachine, catch_panic, next_valid_piece};
use crate::storage::error::StorageError;
use crate::storage::snapshot::SnapshotStore;
use crate::write::SnapshotMeta;

/// Something to read from a snapshot file.
pub(crate) enum SnapshotReadJob {
    /// A range of bytes of the file, for a follower.
    Chunk(ChunkRequest),
    /// A piece, to restore our own state machine. A piece is one block of data, exactly as the
    /// state machine produced it when the snapshot was taken.
    Piece(PieceRequest),
}

/// Writes a snapshot, with pauses in which other threads can use the disk. Gives up once
/// `is_stopping` is set.
pub(crate) fn write<S: StateMachine>(
    shared: &NodeShared<S>,
    snapshots: &SnapshotStore,
    is_stopping: &AtomicBool,
    job: SnapshotJob,
) {
    const TASK: &str = "write a snapshot";
    let mut throttle =
        Throttle::begin(is_stopping, &shared.slows_writes, &shared.counters.written_bytes);
    if let Some(usage) = shared.space_gauge.usage() {
        throttle.set_disk_headroom(usage.headroom_bytes());
    }
    match write_file(shared, snapshots, throttle, job) {
        Ok(Some(meta)) => {
            shared.findings.note_attempt(TASK, None);
            shared.counters.snapshots_taken.add(1);
            shared.report_results([Input::SnapshotWritten(meta)]);
        }
        Ok(None) => {}
        Err(error) => {
            let reason = error
                .downcast_ref()
                .map_or_else(|| error.to_string(), StorageError::message_without_advice);
            shared.findings.note_attempt(TASK, Some(reason.clone()));
            shared.counters.snapshots_failed.add(1);
            shared.report_results([Input::SnapshotFailed(reason)]);
        }
    }
}

/// Writes the file piece by piece, verifies it by reading it back, and then gives it its final
/// name. Pauses after each piece. Returns `None` if the node is stopping; the unfinished file is
/// then removed.
fn write_file<S: StateMachine>(
    shared: &NodeShared<S>,
    snapshots: &SnapshotStore,
    mut throttle: Throttle<'_>,
    mut job: SnapshotJob,
) -> Result<Option<SnapshotMeta>, Box<dyn Error>> {
    let mut writer = snapshots.new_writer(job.position, &job.membership)?;
    writer.name_values(catch_panic(|| job.source.value_ids())?)?;
    while writer.pack_next_values()? {
        if !throttle.rest_unless_stopping() {
            return Ok(None);
        }
    }
    let mut next_piece = || {
        *lock(&shared.source_busy_since) = Some(shared.clock.now());
        let piece = next_valid_piece(&mut *job.source);
        *lock(&shared.source_busy_since) = None;
        piece
    };
    while let Some(piece) = next_piece()? {
        writer.write_piece(&piece)?;
        if !throttle.rest_unless_stopping() {
            return Ok(None);
        }
    }
    // Drop the job early. It shares data with the live state, and the state machine might have to
    // copy shared data before changing it (copy-on-write).
    catch_panic(|| drop(job))?;
    let (answer, is_confirmed) = ticket(|| false);
    shared.inbox.hand_off(shared.inbox.add_state_event(StateEvent::ConfirmSnapshot(answer)));
    if !is_confirmed.wait() {
        return Ok(None);
    }
    let mut sealed_file = writer.seal()?;
    while sealed_file.check_next_piece()? {
        if !throttle.rest_unless_stopping() {
            return Ok(None);
        }
    }
    Ok(Some(sealed_file.publish()?))
}

/// Reads from a snapshot file.
pub(crate) fn read<S: StateMachine>(
    shared: &NodeShared<S>,
    reader: &mut SnapshotFileReader,
    job: SnapshotReadJob,
) {
    shared.report_results([match job {
        SnapshotReadJob::Chunk(request) => reader.read_chunk(request),
        SnapshotReadJob::Piece(request) => reader.read_piece(&request),
    }]);
    reader.read_ahead();
}

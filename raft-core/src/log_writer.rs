//! Writes the log of a replica (layer 3 in `docs/architecture.md`). A [`LogWriter`] carries out all
//! waiting writes in one batch with one sync. The writer requests the next segment (log file) in
//! advance, and queues the writes while the disk is full.
//!
//! A batch is written only after the previous batch was synced. So crash recovery knows that every
//! batch with a successor was synced. When no more writes come, the writer *seals* the last batch:
//! it appends an empty batch as its successor.
//!
//! A [`SnapshotFileReader`] reads snapshots for followers and for this node's state machine.
//!
//! Neither type uses a thread or a clock; the caller passes in the time. So a real node and the
//! simulator run the same code. Results for the replica are returned as [`Input`]s. Any failure
//! other than a full disk is fatal; in particular, a failed sync is never retried.

mod space;

use std::time::Duration;

use self::space::SpaceKeeper;
use crate::consensus::event::ChunkRequest;
use crate::replica::{Input, PieceRequest};
use crate::storage::error::StorageError;
use crate::storage::snapshot::{SnapshotReader, SnapshotStore};
use crate::storage::{NewSegment, RemovalJob, SegmentJob, Storage, WriteReport};
use crate::types::{LogPosition, Time};
use crate::write::Write;

/// How long to wait for more writes before sealing the last batch with an empty one.
const SEAL_DELAY: Duration = Duration::from_millis(500);

/// How long to wait after the disk was full before trying again.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Owns the storage of a running node, and tracks the writes and retries that are still to be done.
pub struct LogWriter {
    storage: Storage,
    /// Writes that are not in the log yet, oldest first. They remain here only while the disk is
    /// full.
    pending_writes: Vec<Write>,
    /// The disk was full when writing. Try again at this time.
    retry_write_at: Option<Time>,
    /// The next segment could not be created. Try again at this time.
    retry_segment_at: Option<Time>,
    /// Whether the last attempt to create a segment failed. Stays set while the next attempt runs.
    has_segment_job_failed: bool,
    /// What the replica was last told about the disk: `true` if it has room.
    reported_has_room: bool,
    /// The time at which to seal the last batch; `None` if no batch needs to be sealed.
    seal_at: Option<Time>,
    space: SpaceKeeper,
}

/// The result of [`LogWriter::run_due_writes`].
#[derive(Debug, Default)]
pub struct WriteResult {
    /// The result of the batch that was written and synced, and the writes in that batch. `None` if
    /// no writes were carried out.
    pub written: Option<(WriteReport, Vec<Write>)>,
    /// Inputs that the caller must pass to the replica, in the given order.
    pub inputs: Vec<Input>,
}

impl LogWriter {
    /// A writer for this storage, which was just opened.
    pub fn new(storage: Storage) -> LogWriter {
        LogWriter {
            storage,
            pending_writes: Vec::new(),
            retry_write_at: None,
            retry_segment_at: None,
            has_segment_job_failed: false,
            reported_has_room: true,
            seal_at: None,
            space: SpaceKeeper::default(),
        }
    }

    /// The storage, for inspection.
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// The job to create the next segment, if one is needed and no retry delay is pending. Run it
    /// on another thread, then pass the result to [`LogWriter::adopt_segment`].
    pub fn segment_job(&mut self, now: Time) -> Option<SegmentJob> {
        if !may_retry(self.retry_segment_at, now) || self.lacks_room_for_segment() {
            return None;
        }
        let job = self.storage.segment_job();
        if job.is_some() {
            self.retry_segment_at = None;
        }
        job
    }

    /// Takes the result of a segment job. If the job failed for any reason, the log continues in
    /// the current segment, and proposals are refused once that segment is half full.
    pub fn adopt_segment(&mut self, now: Time, job_result: Result<NewSegment, StorageError>) {
        self.has_segment_job_failed = job_result.is_err();
        match job_result {
            Ok(segment) => self.storage.adopt_segment(segment),
            Err(error) => self.retry_segment_at = Some(self.note_refusal(now, &error)),
        }
    }

    /// The job to remove files that are no longer needed, if any; see
    /// [`Storage::take_removal_job`].
    pub fn take_removal_job(&mut self) -> Option<RemovalJob> {
        self.storage.take_removal_job()
    }

    /// Adds `writes` to the pending writes, and carries them all out in one batch with one sync.
    /// Writes must come in the order of their ids. If there is nothing to write and `seal_at` has
    /// passed, this method seals the last batch instead. If the disk is full, the writes stay
    /// pending, and a later call retries them after a delay.
    ///
    /// `is_closing` means that the node is stopping. The writer then ignores the delays for retries
    /// and for sealing, and abandons writes that do not fit on the disk.
    pub fn run_due_writes(
        &mut self,
        now: Time,
        mut writes: Vec<Write>,
        is_closing: bool,
    ) -> Result<WriteResult, StorageError> {
        let mut result = WriteResult::default();
        if self.pending_writes.is_empty() {
            self.pending_writes = writes;
        } else {
            self.pending_writes.append(&mut writes);
        }
        if !self.pending_writes.is_empty() {
            if is_closing || may_retry(self.retry_write_at, now) {
                self.write_pending(now, &mut result)?;
            }
        } else if self.seal_at.is_some_and(|at| is_closing || at <= now) {
            self.seal()?;
        }
        if is_closing && self.pending_writes.is_empty() && self.seal_at.is_some() {
            self.seal()?;
        }
        if !is_closing {
            self.keep_space(now, result.written.is_some())?;
        }
        self.report_disk_room(&mut result);
        Ok(result)
    }

    /// The time at which [`LogWriter::run_due_writes`] or [`LogWriter::segment_job`] must be called
    /// next, even if no new write arrives.
    pub fn deadline(&self) -> Time {
        let seal_at = if self.pending_writes.is_empty() { self.seal_at } else { None };
        let times = [seal_at, self.retry_write_at, self.retry_segment_at, self.space.deadline()];
        times.into_iter().flatten().min().unwrap_or(Time::NEVER)
    }

    /// Whether [`LogWriter::run_due_writes`] would access the disk now, even without new writes.
    pub fn is_due(&self, now: Time) -> bool {
        if self.space.deadline().is_some_and(|at| at <= now) {
            true
        } else if self.pending_writes.is_empty() {
            self.seal_at.is_some_and(|at| at <= now)
        } else {
            may_retry(self.retry_write_at, now)
        }
    }

    fn write_pending(&mut self, now: Time, result: &mut WriteResult) -> Result<(), StorageError> {
        let report = match self.storage.write(&self.pending_writes) {
            Err(error @ StorageError::NoSpace { .. }) => {
                self.retry_write_at = Some(self.note_refusal(now, &error));
                return Ok(());
            }
            written => written?,
        };
        self.retry_write_at = None;
        self.seal_at = Some(now + SEAL_DELAY);
        let failed_installs = report.mismatched_snapshots.iter().copied().map(Input::InstallFailed);
        let no_space =
            report.snapshots_without_space.iter().copied().map(Input::NoSpaceForSnapshot);
        result.inputs.extend(failed_installs.chain(no_space));
        result.inputs.push(Input::Persisted(report.last_id));
        result.written = Some((report, std::mem::take(&mut self.pending_writes)));
        Ok(())
    }

    fn seal(&mut self) -> Result<(), StorageError> {
        self.seal_at = None;
        match self.storage.append_empty_batch() {
            // If the disk is full, skip the empty batch: the next real batch will also prove that
            // the last batch was synced.
            Ok(()) | Err(StorageError::NoSpace { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns when to try again.
    fn note_refusal(&mut self, now: Time, error: &StorageError) -> Time {
        log::debug!("the log cannot grow, trying again later: {error}");
        self.space.note_refusal(error.shortage());
        now + RETRY_DELAY
    }

    fn can_log_grow(&self) -> bool {
        self.retry_write_at.is_none() && (!self.has_segment_job_failed || self.storage.has_room())
    }

    /// Tells the replica when the disk becomes full, or has room again.
    fn report_disk_room(&mut self, result: &mut WriteResult) {
        let has_room = self.space.usage.as_ref().map_or(self.can_log_grow(), |it| !it.is_full);
        if has_room != self.reported_has_room {
            self.reported_has_room = has_room;
            result.inputs.push(Input::DiskHasRoom(has_room));
        }
    }
}

/// Whether an attempt is allowed now. `retry_at` is set only after a failed attempt.
fn may_retry(retry_at: Option<Time>, now: Time) -> bool {
    retry_at.is_none_or(|at| at <= now)
}

/// Reads snapshots. Followers get *chunks*: byte ranges of the file. This node's state machine gets
/// *pieces*: the same blocks of bytes that the state machine produced when the snapshot was taken.
/// The file stays open between pieces.
pub struct SnapshotFileReader {
    snapshots: SnapshotStore,
    open_snapshot: Option<(LogPosition, SnapshotReader)>,
    /// The next piece of that snapshot, if it was read ahead.
    early_piece: Option<Result<Option<bytes::Bytes>, StorageError>>,
}

impl SnapshotFileReader {
    /// A reader for these snapshots.
    pub fn new(snapshots: SnapshotStore) -> SnapshotFileReader {
        SnapshotFileReader { snapshots, open_snapshot: None, early_piece: None }
    }

    /// Reads a chunk for a follower.
    pub fn read_chunk(&self, request: ChunkRequest) -> Input {
        let ChunkRequest { meta, offset, length, .. } = &request;
        let data = self.snapshots.read_chunk(meta, *offset, *length);
        Input::ChunkToSend { request, data }
    }

    /// Reads a piece for this node's state machine.
    pub fn read_piece(&mut self, request: &PieceRequest) -> Input {
        let snapshot = request.meta.position;
        let piece = self.next_piece(request).map_err(|error| error.to_string());
        Input::RestorePiece { snapshot, number: request.number, piece }
    }

    /// Reads the next piece while the state machine is busy with the last one.
    pub(crate) fn read_ahead(&mut self) {
        if let Some((_, reader)) = &mut self.open_snapshot {
            self.early_piece.get_or_insert_with(|| reader.next_piece());
        }
    }

    fn next_piece(&mut self, request: &PieceRequest) -> Result<Option<bytes::Bytes>, StorageError> {
        let position = request.meta.position;
        if request.number == 0 {
            self.early_piece = None;
            self.open_snapshot = Some((position, self.snapshots.reader(position)?));
        }
        let Some((_, reader)) =
            self.open_snapshot.as_mut().filter(|(open_position, _)| *open_position == position)
        else {
            unreachable!("pieces are requested in order, from 0 on")
        };
        let piece = self.early_piece.take().unwrap_or_else(|| reader.next_piece())?;
        if piece.is_none() {
            self.open_snapshot = None;
        }
        Ok(piece)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::storage::StorageOptions;
    use crate::storage::meta::Meta;
    use crate::storage::simulated_disk::SimulatedDisk;
    use crate::types::{ClusterId, Entry, HardState, Index, Payload, Term, WriteId};

    /// A write of one command.
    fn command_write(id: u64, bytes: usize) -> Write {
        let position = LogPosition::new(Index(id), Term(1));
        let payload = Payload::Command(Bytes::from(vec![7; bytes]));
        Write {
            id: WriteId(id),
            snapshots: Vec::new(),
            hard_state: None,
            truncate_from: None,
            entries: vec![Entry { position, payload }],
        }
    }

    /// A writer on a disk that can allocate, with a first segment of 4 MiB.
    fn new_writer(disk: &SimulatedDisk, is_encrypted: bool) -> LogWriter {
        disk.enable_direct_io();
        let process = match is_encrypted {
            #[cfg(feature = "encryption")]
            true => std::sync::Arc::new(
                crate::storage::encrypted::EncryptedDisk::open(disk.start_process(), &[7; 32])
                    .unwrap(),
            ),
            _ => disk.start_process(),
        };
        let meta = Meta { cluster: Some(ClusterId(1)), ..Meta::create("node1", 1) };
        let initial = (HardState { term: Term(1), vote: None }, Vec::new());
        Storage::create(process.clone(), &meta, &StorageOptions::new(1), initial).unwrap();
        LogWriter::new(Storage::open(process, &meta, StorageOptions::new(2)).unwrap().0)
    }

    #[test]
    fn a_whole_segment_is_zeroed_only_in_advance_and_only_for_small_batches() {
        for is_encrypted in [false, true] {
            let disk = SimulatedDisk::default();
            let mut writer = new_writer(&disk, is_encrypted);
            let steps_of_job = |writer: &mut LogWriter| {
                let mut steps = 0;
                writer.segment_job(Time(0)).unwrap().run_with_rests(|_| steps += 1).unwrap();
                steps
            };
            writer.run_due_writes(Time(0), vec![command_write(1, 100)], false).unwrap();
            assert_eq!(steps_of_job(&mut writer), 15);

            // The second of these needs a segment, and none is prepared.
            let op_counts = [2, 3].map(|id| {
                let before = disk.op_count();
                writer.run_due_writes(Time(0), vec![command_write(id, 2 << 20)], false).unwrap();
                disk.op_count() - before
            });
            assert_eq!(writer.storage.stats().segments, 2);
            assert!(op_counts[1] < op_counts[0] + 16, "8 MiB take 16 steps: {op_counts:?}");
            assert_eq!(steps_of_job(&mut writer), 0);
        }
    }

    #[test]
    fn small_batches_zero_an_allocated_segment_in_steps() {
        for is_encrypted in [false, true] {
            let disk = SimulatedDisk::default();
            let (mut writer, mut ids) = (new_writer(&disk, is_encrypted), 1..);
            // Each batch takes one write and one sync.
            let mut extra_ops = |count: u64, bytes| {
                let before = disk.op_count();
                for id in ids.by_ref().take(count as usize) {
                    writer.run_due_writes(Time(0), vec![command_write(id, bytes)], false).unwrap();
                }
                (disk.op_count() - before) - 2 * count
            };
            // An encrypted write is split at each 256 KiB.
            let splits = if is_encrypted && cfg!(feature = "encryption") { 6 } else { 0 };
            assert_eq!(extra_ops(16, 100 << 10), splits, "large values are written once");
            assert_eq!(extra_ops(4, 100), 0, "also between small ones");
            assert_eq!(extra_ops(380, 100), 3);
        }
    }

    #[test]
    fn an_idle_writer_measures_less_often_unless_the_disk_is_short() {
        for (free_bytes, idle_millis) in [(8 << 30, 5000), (512 << 20, 250)] {
            let disk = SimulatedDisk::default();
            let mut writer = new_writer(&disk, false);
            disk.resize(free_bytes);
            writer.space_gauge().lock().demand = Some(Default::default());
            let mut now = Time(0);
            for _ in 0..10 {
                now = now + Duration::from_secs(1);
                writer.run_due_writes(now, Vec::new(), false).unwrap();
                writer.reserve_job().into_iter().for_each(|job| job.run());
            }
            assert_eq!(writer.deadline().since(now).as_millis(), idle_millis);
            writer.run_due_writes(now, vec![command_write(1, 10)], false).unwrap();
            assert_eq!(writer.space.deadline().unwrap().since(now).as_millis(), 250);
        }
    }

    /// Regression: while the next attempt to create a segment was still running, the disk used to
    /// be reported as having room again, so proposals were accepted.
    #[test]
    fn a_full_disk_has_no_room_until_a_segment_was_created() {
        let disk = SimulatedDisk::default();
        let meta = Meta { cluster: Some(ClusterId(1)), ..Meta::create("node1", 1) };
        let options = StorageOptions { segment_bytes_first: 32 << 10, ..StorageOptions::new(1) };
        let initial = (HardState { term: Term(1), vote: None }, Vec::new());
        Storage::create(disk.start_process(), &meta, &options, initial).unwrap();
        let (storage, _) = Storage::open(disk.start_process(), &meta, options).unwrap();
        let mut writer = LogWriter::new(storage);
        let write_and_get_room_reports =
            |writer: &mut LogWriter, now: Time, write: Write| -> Vec<bool> {
                let inputs = writer.run_due_writes(now, vec![write], false).unwrap().inputs;
                let reported_room = |input: &Input| match input {
                    Input::DiskHasRoom(has_room) => Some(*has_room),
                    _ => None,
                };
                inputs.iter().filter_map(reported_room).collect()
            };

        disk.set_free_bytes(Some(0));
        let job = writer.segment_job(Time(0)).expect("the next segment must be requested");
        writer.adopt_segment(Time(0), job.run());
        assert_eq!(
            write_and_get_room_reports(&mut writer, Time(0), command_write(1, 9000)),
            [false],
            "segment is half full"
        );
        let later = Time(0) + RETRY_DELAY;
        let job = writer.segment_job(later).expect("the segment job is retried");
        assert!(write_and_get_room_reports(&mut writer, later, command_write(2, 10)).is_empty());
        disk.set_free_bytes(None);
        writer.adopt_segment(later, job.run());
        assert_eq!(write_and_get_room_reports(&mut writer, later, command_write(3, 10)), [true]);
    }
}

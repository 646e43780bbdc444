//! Writes the log of a replica (layer 3 in `docs/architecture.md`). A [`LogWriter`] carries out all
//! waiting writes in one batch with one sync. The writer requests the next segment (log file) in
//! advance, and queues the writes while the disk is full. When no more writes come, it *seals* the
//! last batch: it appends an empty batch, which shows recovery that the batch before it was synced.
//! A [`PieceReader`] reads snapshots for followers and for our own state machine.
//!
//! Neither uses a thread or a clock: the threads of a node and the simulator run the same code, and
//! pass in the time. Results for the replica are returned as [`Input`]s. Any failure other than a
//! full disk is fatal; in particular, a failed sync is never retried.

use std::time::Duration;

use crate::consensus::event::ChunkRequest;
use crate::replica::{Input, PieceRequest};
use crate::storage::error::StorageError;
use crate::storage::snapshot::{SnapshotReader, SnapshotStore};
use crate::storage::{NewSegment, Removal, SegmentJob, Storage, Written};
use crate::types::{LogPosition, Time};
use crate::write::Write;

/// How long to wait for more writes before sealing the last batch with an empty one.
const SEAL_AFTER: Duration = Duration::from_millis(500);

/// How long to wait after the disk was full before trying again.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The storage of a running node and what it still has to do; see the top of this file.
pub struct LogWriter {
    storage: Storage,
    /// Writes that are not in the log yet, oldest first. They remain here only while the disk is
    /// full.
    waiting: Vec<Write>,
    /// The disk was full when writing. Try again at this time.
    retry_write_at: Option<Time>,
    /// The next segment could not be created. Try again at this time.
    retry_segment_at: Option<Time>,
    /// Whether the last attempt to create a segment failed. Stays set while the next attempt runs.
    segment_failed: bool,
    /// What the replica was last told about the disk: `true` if it has room.
    reported_has_room: bool,
    /// When to append the empty batch; `None` if no empty batch is needed.
    seal_at: Option<Time>,
}

/// The result of [`LogWriter::work`].
#[derive(Debug, Default)]
pub struct WriteResult {
    /// The batch that was written and synced, if one was, and the writes in it.
    pub written: Option<(Written, Vec<Write>)>,
    /// Inputs for the replica, in this order.
    pub inputs: Vec<Input>,
}

impl LogWriter {
    /// A writer for this storage, which was just opened.
    pub fn new(storage: Storage) -> LogWriter {
        LogWriter {
            storage,
            waiting: Vec::new(),
            retry_write_at: None,
            retry_segment_at: None,
            segment_failed: false,
            reported_has_room: true,
            seal_at: None,
        }
    }

    /// The storage, for inspection.
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// The job to create the next segment, if one is needed and no retry delay is pending. Run it
    /// on another thread, then pass the result to [`LogWriter::adopt`].
    pub fn segment_job(&mut self, now: Time) -> Option<SegmentJob> {
        if !may_retry(self.retry_segment_at, now) {
            return None;
        }
        let job = self.storage.segment_job();
        if job.is_some() {
            self.retry_segment_at = None;
        }
        job
    }

    /// Takes the result of a segment job. If it failed, for whatever reason, the log continues in
    /// the current segment, and proposals are refused once that segment is half full.
    pub fn adopt(&mut self, now: Time, created: Result<NewSegment, StorageError>) {
        self.segment_failed = created.is_err();
        match created {
            Ok(segment) => self.storage.adopt(segment),
            Err(error) => self.retry_segment_at = Some(retry_time(now, &error)),
        }
    }

    /// See [`Storage::removal`].
    pub fn removal(&mut self) -> Option<Removal> {
        self.storage.removal()
    }

    /// Does what is due now: writes `writes` and all earlier waiting writes in one batch with one
    /// sync, or writes the empty batch. Writes must come in the order of their ids. If `closing` is
    /// set, nothing is postponed, and writes that cannot be made now are abandoned.
    pub fn work(
        &mut self,
        now: Time,
        mut writes: Vec<Write>,
        closing: bool,
    ) -> Result<WriteResult, StorageError> {
        let mut result = WriteResult::default();
        if self.waiting.is_empty() {
            self.waiting = writes;
        } else {
            self.waiting.append(&mut writes);
        }
        if !self.waiting.is_empty() {
            if closing || may_retry(self.retry_write_at, now) {
                self.write(now, &mut result)?;
            }
        } else if self.seal_at.is_some_and(|at| closing || at <= now) {
            self.seal()?;
        }
        if closing && self.waiting.is_empty() && self.seal_at.is_some() {
            self.seal()?;
        }
        self.report_room(&mut result);
        Ok(result)
    }

    /// When [`LogWriter::work`] or [`LogWriter::segment_job`] is next needed, if no write comes.
    pub fn deadline(&self) -> Time {
        let seal = if self.waiting.is_empty() { self.seal_at } else { None };
        let times = [seal, self.retry_write_at, self.retry_segment_at];
        times.into_iter().flatten().min().unwrap_or(Time::NEVER)
    }

    /// Whether [`LogWriter::work`] would access the disk now, even without new writes.
    pub fn is_due(&self, now: Time) -> bool {
        if self.waiting.is_empty() {
            self.seal_at.is_some_and(|at| at <= now)
        } else {
            may_retry(self.retry_write_at, now)
        }
    }

    fn write(&mut self, now: Time, result: &mut WriteResult) -> Result<(), StorageError> {
        let written = match self.storage.write(&self.waiting) {
            Err(error @ StorageError::NoSpace { .. }) => {
                self.retry_write_at = Some(retry_time(now, &error));
                return Ok(());
            }
            written => written?,
        };
        self.retry_write_at = None;
        self.seal_at = Some(now + SEAL_AFTER);
        let failed = written.install_failed.iter().copied().map(Input::InstallFailed);
        let no_space = written.no_space.iter().copied().map(Input::NoSpaceForSnapshot);
        result.inputs.extend(failed.chain(no_space));
        result.inputs.push(Input::Persisted(written.last));
        result.written = Some((written, std::mem::take(&mut self.waiting)));
        Ok(())
    }

    fn seal(&mut self) -> Result<(), StorageError> {
        self.seal_at = None;
        match self.storage.seal_last_batch() {
            // If the disk is full, skip the empty batch: the next real batch also shows recovery
            // that the last batch was synced.
            Ok(()) | Err(StorageError::NoSpace { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Tells the replica when the disk becomes full, or has room again.
    fn report_room(&mut self, result: &mut WriteResult) {
        let room =
            self.retry_write_at.is_none() && (!self.segment_failed || self.storage.has_room());
        if room != self.reported_has_room {
            self.reported_has_room = room;
            result.inputs.push(Input::DiskHasRoom(room));
        }
    }
}

fn retry_time(now: Time, error: &StorageError) -> Time {
    log::debug!("the log cannot grow, trying again later: {error}");
    now + RETRY_AFTER
}

/// Whether an attempt is allowed now. `retry_at` is set only after a failed attempt.
fn may_retry(retry_at: Option<Time>, now: Time) -> bool {
    retry_at.is_none_or(|at| at <= now)
}

/// Reads snapshots. Followers get *chunks*: byte ranges of the file. Our own state machine gets
/// *pieces*: the same blocks of bytes that the state machine produced when the snapshot was taken.
/// The file stays open between pieces.
pub struct PieceReader {
    snapshots: SnapshotStore,
    restoring: Option<(LogPosition, SnapshotReader)>,
}

impl PieceReader {
    /// A reader for these snapshots.
    pub fn new(snapshots: SnapshotStore) -> PieceReader {
        PieceReader { snapshots, restoring: None }
    }

    /// Reads a chunk for a follower.
    pub fn read_chunk(&self, request: ChunkRequest) -> Input {
        let ChunkRequest { meta, offset, length, .. } = &request;
        let data = self.snapshots.read_chunk(meta, *offset, *length);
        Input::Chunk { request, data }
    }

    /// Reads a piece for our own state machine.
    pub fn read_piece(&mut self, request: &PieceRequest) -> Input {
        let snapshot = request.meta.position;
        let piece = self.next_piece(request).map_err(|error| error.to_string());
        Input::Piece { snapshot, number: request.number, piece }
    }

    fn next_piece(&mut self, request: &PieceRequest) -> Result<Option<bytes::Bytes>, StorageError> {
        let position = request.meta.position;
        if request.number == 0 {
            self.restoring = Some((position, self.snapshots.reader(position)?));
        }
        let Some((_, reader)) = self.restoring.as_mut().filter(|(open, _)| *open == position)
        else {
            unreachable!("pieces are requested in order, from 0 on")
        };
        let piece = reader.next_piece()?;
        if piece.is_none() {
            self.restoring = None;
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
    fn write(id: u64, bytes: usize) -> Write {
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

    /// Regression: while the next attempt to create a segment was still running, the disk used to
    /// be reported as having room again, so proposals were accepted.
    #[test]
    fn a_full_disk_has_no_room_until_a_segment_was_created() {
        let disk = SimulatedDisk::default();
        let meta = Meta { cluster: Some(ClusterId(1)), ..Meta::create("node1", 1) };
        let options = StorageOptions { segment_bytes_first: 32 << 10, ..StorageOptions::new(1) };
        let initial = (HardState { term: Term(1), vote: None }, Vec::new());
        Storage::create(disk.handle(), &meta, &options, initial).unwrap();
        let (storage, _) = Storage::open(disk.handle(), &meta, options).unwrap();
        let mut writer = LogWriter::new(storage);
        let rooms = |writer: &mut LogWriter, now: Time, write: Write| -> Vec<bool> {
            let inputs = writer.work(now, vec![write], false).unwrap().inputs;
            let room = |input: &Input| match input {
                Input::DiskHasRoom(room) => Some(*room),
                _ => None,
            };
            inputs.iter().filter_map(room).collect()
        };

        disk.set_free_bytes(Some(0));
        let job = writer.segment_job(Time(0)).expect("there is no next segment");
        writer.adopt(Time(0), job.run());
        assert_eq!(rooms(&mut writer, Time(0), write(1, 9000)), [false], "segment is half full");
        let later = Time(0) + RETRY_AFTER;
        let job = writer.segment_job(later).expect("the segment job is retried");
        assert_eq!(rooms(&mut writer, later, write(2, 10)), []);
        disk.set_free_bytes(None);
        writer.adopt(later, job.run());
        assert_eq!(rooms(&mut writer, later, write(3, 10)), [true]);
    }
}

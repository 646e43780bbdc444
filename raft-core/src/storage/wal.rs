//! Writes the write-ahead log into a sequence of files called *segments*. Records are written in
//! *batches*, with one sync for each batch. A segment starts with a header page. Its first record
//! is a *state record* (the state of the log so far). A *close record* ends the segment.
//!
//! Recovery relies on two rules, which are enforced here: a batch is written only after the sync of
//! the previous one has returned, and acknowledged bytes are never changed. Because of the
//! first rule, a batch that recovery finds on the disk *proves* that the previous batch was synced.
//! With that proof, recovery can tell damage to synced data from a write that a crash interrupted.
//!
//! This file does not interpret records. After any failure other than a full disk, a `Wal` must not
//! be used again; `Storage` makes sure of that.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::StorageStats;
use super::disk::{Disk, DiskFile};
use super::error::StorageError;
use super::format::{
    BatchHeader, PAGE, Record, RecordKind, SegmentChecksum, SegmentHeader, batch_length,
    encode_batch, read_records, round_up_to_page,
};
use super::packs::SegmentFile;
use super::records::{LogRecord, LogState};
use super::recovery::{ExaminedLog, LoadedSegment, SegmentInfo, UnprovenBatch};
use super::segment::{
    Fill, NewSegment, SegmentJob, WAL_DIR, segment_path, sequence_of, write_segment,
};
use super::snapshot::FileOwner;
use crate::integrity::{FileId, LogEnd};
use crate::space::{FileSizes, Shortage};
use crate::types::{Index, LogPosition, NodeId, split_mix};

pub(super) struct SegmentFactory {
    pub disk: Arc<dyn Disk>,
    pub owner: FileOwner,
    /// The size of the first segment in bytes.
    pub first_segment_bytes: u64,
    /// The largest size of a segment, unless a single batch needs more.
    pub segment_bytes_max: u64,
    /// The largest size for which the disk has room now.
    pub segment_bytes_allowed: u64,
    /// The state of the random generator for the salts of the segments' checksums.
    pub salt_rng_state: u64,
}

/// The log, open for writing.
pub(super) struct Wal {
    factory: SegmentFactory,
    /// Oldest first; the last one is written to.
    segments: Vec<SegmentInfo>,
    file: Box<dyn DiskFile>,
    checksum: SegmentChecksum,
    write_offset: u64,
    /// From here on, the current segment may be only allocated.
    zeroed_end: u64,
    last_batch: BatchHeader,
    /// `false` if the last batch contains data, and no later batch proves yet that it was synced.
    /// A batch without data needs no proof.
    is_last_batch_proven: bool,
    /// The length of a batch at `write_offset` for which the disk was full, and of which a part may
    /// have been written. File systems that copy on write need room even to overwrite.
    torn_bytes: u64,
    next_segment: Option<NewSegment>,
    /// Prevents two jobs from preparing the next segment at once. A `SegmentJob` holds the matching
    /// `Arc`, and passes it on to the `NewSegment` that it creates. So `upgrade` succeeds as long
    /// as the job or its result exists.
    job_guard: Weak<()>,
    /// How many `SegmentJob`s were created. The count gives the file of each job a unique name.
    job_count: u64,
    /// A moving average of the size of a batch.
    mean_batch_bytes: u64,
    buffer: Vec<u8>,
}

/// How a start may make the end of the log durable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TailRepair {
    Copy,
    /// In place, if the disk has no room for the copy.
    CopyOrInPlace,
}

/// The file in which the log continues after a start.
struct OpenTail {
    file: Box<dyn DiskFile>,
    header: SegmentHeader,
    end_offset: u64,
    /// The last batch, if it is not the one that recovery has found.
    last_batch: Option<BatchHeader>,
}

/// How much memory the buffer keeps between batches.
const IDLE_BUFFER_BYTES_MAX: usize = 8 << 20;

/// From this mean size of a batch on, writing zeroes in advance costs more than it saves the syncs.
const LARGE_BATCH_BYTES: u64 = 64 << 10;

/// How much of an allocated segment is zeroed at a time. One small batch in 128 waits for that.
const ZEROED_AHEAD_BYTES: u64 = 512 << 10;

impl SegmentFactory {
    pub fn new_header(&mut self, sequence: u64, length: u64) -> SegmentHeader {
        SegmentHeader {
            owner: self.owner,
            sequence,
            length,
            salt: split_mix(&mut self.salt_rng_state),
        }
    }

    /// Durably creates a segment that contains these batches. The file is written under a temporary
    /// name and then renamed, so it appears completely or not at all. An existing segment with the
    /// same sequence number is replaced. All writes wait for this, so no zeroes are written.
    pub fn create_segment(
        &self,
        header: &SegmentHeader,
        batches: &[u8],
    ) -> Result<Box<dyn DiskFile>, StorageError> {
        let temporary_path = format!("{WAL_DIR}/{:010}.tmp", header.sequence);
        let file =
            write_segment(&*self.disk, &temporary_path, header, batches, Fill::Allocated, drop)?;
        self.rename_segment(&temporary_path, header.sequence)?;
        Ok(file)
    }

    fn rename_segment(&self, temporary_path: &str, sequence: u64) -> Result<(), StorageError> {
        let path = segment_path(sequence);
        self.disk.rename(temporary_path, &path).map_err(self.disk.error_mapper("rename", &path))?;
        self.sync_dir()
    }

    fn sync_dir(&self) -> Result<(), StorageError> {
        let sync_result = self.disk.sync_dir(WAL_DIR);
        sync_result.map_err(|error| self.fatal_error(WAL_DIR, "sync", error))
    }

    fn open_segment(&self, sequence: u64) -> Result<Box<dyn DiskFile>, StorageError> {
        let path = segment_path(sequence);
        let mut file = self.disk.open(&path).map_err(self.disk.error_mapper("open", &path))?;
        file.bypass_cache();
        Ok(file)
    }

    /// Builds the error for a failure after which it is unknown what is durable. Even a full disk
    /// is reported as `Io`: after `NoSpace` the caller would retry, which is not safe here.
    fn fatal_error(&self, path: &str, op: &'static str, error: io::Error) -> StorageError {
        StorageError::Io { file: self.disk.display_path(path), op, source: Arc::new(error) }
    }
}

impl Wal {
    /// Creates the log of a node that has none: one segment that begins with `records`, synced and
    /// with its final name. Replaces the files that an earlier attempt has left.
    pub fn create(
        factory: &mut SegmentFactory,
        records: &[Record<Bytes>],
    ) -> Result<(), StorageError> {
        let disk = factory.disk.clone();
        let create_result = disk.create_dir(WAL_DIR).and_then(|()| disk.sync_dir(""));
        create_result.map_err(disk.error_mapper("create", WAL_DIR))?;
        let names = disk.list(WAL_DIR).map_err(disk.error_mapper("list", WAL_DIR))?;
        for name in names.iter().filter(|name| sequence_of(name).is_some_and(|it| it != 1)) {
            let path = format!("{WAL_DIR}/{name}");
            disk.remove(&path).map_err(disk.error_mapper("remove", &path))?;
        }
        // An empty second batch proves that the first one was synced. Normally that needs a sync
        // between the two batches. Here one sync is enough, because recovery does not see the file
        // until it has its final name, and the file is renamed only after the sync.
        let length = factory
            .first_segment_bytes
            .max(segment_length_for(batch_length(records)) + PAGE as u64);
        let header = factory.new_header(1, length);
        let mut encoder = BatchEncoder::new(&header);
        encoder.add_next_batch(records);
        encoder.add_proof_batch();
        factory.create_segment(&header, &encoder.batches)?;
        Ok(())
    }

    /// Opens a log that recovery has examined and found undamaged. Makes sure that the end of the
    /// log is durable, and removes unfinished files.
    pub fn open(
        mut factory: SegmentFactory,
        examined: ExaminedLog,
        repair: TailRepair,
    ) -> Result<Wal, StorageError> {
        let ExaminedLog {
            mut segments,
            preallocated_next,
            tail,
            unproven_batch,
            leftover_files,
            ..
        } = examined;
        for name in leftover_files {
            let path = format!("{WAL_DIR}/{name}");
            factory
                .disk
                .remove_if_exists(&path)
                .map_err(factory.disk.error_mapper("remove", &path))?;
        }
        let has_unproven_data = matches!(unproven_batch, UnprovenBatch::WithData);
        // The last batch might not be durable. If it has no data, it can be rewritten in place.
        if let UnprovenBatch::WithoutData { sequence, offset, bytes } = unproven_batch {
            let (mut file, path) = (factory.open_segment(sequence)?, segment_path(sequence));
            file.write_at(offset, &bytes).map_err(factory.disk.error_mapper("write", &path))?;
            file.sync().map_err(|error| factory.fatal_error(&path, "sync", error))?;
        }
        // Sync the folder: the names of the segments are visible, but might not be durable yet.
        factory.sync_dir()?;

        // The tail is the last used segment. It is replaced by a synced copy in two cases: its last
        // batch has data that might not be durable, or it ends in a partly written (torn) batch.
        // Rewriting the data in place could damage data that was already acknowledged.
        let needs_repair = has_unproven_data || tail.has_torn_batch;
        let copy = match needs_repair.then(|| copy_tail(&mut factory, &tail)).transpose() {
            Err(StorageError::NoSpace { .. }) if repair == TailRepair::CopyOrInPlace => None,
            copy => copy?,
        };
        let is_repaired_in_place = needs_repair && copy.is_none();
        let OpenTail { file, header, end_offset, last_batch } = match copy {
            Some(copy) => copy,
            None => OpenTail {
                file: factory.open_segment(tail.header.sequence)?,
                header: tail.header,
                end_offset: tail.end_offset,
                last_batch: None,
            },
        };
        segments.last_mut().expect("the tail is one of the segments").header = header;
        let next_segment = match preallocated_next {
            Some(header) => {
                Some(NewSegment::with_final_name(factory.open_segment(header.sequence)?, header))
            }
            None => None,
        };
        let mut wal = Wal {
            factory,
            segments,
            file,
            checksum: SegmentChecksum::new(header.salt),
            write_offset: end_offset,
            zeroed_end: 0,
            last_batch: last_batch.unwrap_or(examined.last_batch),
            is_last_batch_proven: true,
            torn_bytes: 0,
            next_segment,
            job_guard: Weak::new(),
            job_count: 0,
            mean_batch_bytes: 0,
            buffer: Vec::new(),
        };
        if is_repaired_in_place {
            wal.is_last_batch_proven = !has_unproven_data;
            wal.repair_in_place(&tail, examined.state.positions.last())?;
        }
        Ok(wal)
    }

    /// Makes the end of the log durable without a new file. The last batch is written over itself, so
    /// only a device that garbles a sector when it loses power during that write can damage it.
    fn repair_in_place(
        &mut self,
        tail: &LoadedSegment,
        last_entry: LogPosition,
    ) -> Result<(), StorageError> {
        let (batches, rest) = tail.bytes.split_at(tail.end_offset as usize);
        if let Some(last_torn) = rest.iter().rposition(|byte| *byte != 0) {
            // The torn batch shows that the one before it was synced.
            self.torn_bytes = round_up_to_page(last_torn as u64 + 1);
        } else if let Some((offset, _)) = tail.batches.last() {
            let write_result = self.file.write_at(*offset, &batches[*offset as usize..]);
            write_result.map_err(|error| self.write_error(error))?;
            self.file.sync().map_err(|error| self.fatal_error("sync", error))?;
        }
        match self.append_empty_batch(last_entry) {
            Err(StorageError::NoSpace { .. }) => Ok(()),
            result => result,
        }
    }

    /// Makes sure that a batch of `batch_bytes` fits into the current segment. Switches to the next
    /// segment if necessary. After a `NoSpace` error, the log is unchanged.
    pub fn make_room(&mut self, state: &LogState, batch_bytes: u64) -> Result<(), StorageError> {
        // One more page must stay free for the close record.
        let required_end = self.write_offset + round_up_to_page(batch_bytes) + PAGE as u64;
        if !self.is_segment_empty() && required_end <= self.current_header().length {
            return Ok(());
        }
        let needed_bytes = segment_length_for(batch_bytes + state.state_record().encode().length());
        if !self.is_segment_empty() {
            self.ensure_next_segment(needed_bytes)?;
            return self.switch_segment(state.positions.last());
        }
        if self.current_header().length < needed_bytes {
            // The current segment is still empty, so a larger one can replace it.
            let header = self.factory.new_header(self.current_header().sequence, needed_bytes);
            self.file = self.factory.create_segment(&header, &[])?;
            self.zeroed_end = 0;
            self.checksum = SegmentChecksum::new(header.salt);
            self.segments.last_mut().expect("there is always a segment").header = header;
        }
        Ok(())
    }

    /// Appends a batch and syncs it; call `make_room` first. In an empty segment the batch's first
    /// record must be the state record. Returns the size of the batch in the file, and how long the
    /// sync took.
    pub fn append(&mut self, records: &[Record<Bytes>]) -> Result<(u64, Duration), StorageError> {
        let sync_duration = self.write_batch(records)?;
        let entries = records.iter().filter(|record| record.kind == RecordKind::Entry);
        let highest_index = entries.map(|record| Index(record.index)).max();
        let info = self.segments.last_mut().expect("there is always a segment");
        info.highest_index = info.highest_index.max(highest_index.unwrap_or_default());
        self.is_last_batch_proven = records.is_empty();
        Ok((self.last_batch.padded_length(), sync_duration))
    }

    /// Writes an empty batch to prove that the last batch was synced, unless no proof is needed.
    /// `last_entry` is the last entry of the log.
    pub fn append_empty_batch(&mut self, last_entry: LogPosition) -> Result<(), StorageError> {
        if self.is_last_batch_proven {
            return Ok(());
        }
        if self.write_offset + 2 * PAGE as u64 <= self.current_header().length {
            return self.append(&[]).map(drop);
        }
        // There is only room for the close record, which ends the segment. That record also proves
        // that the last batch was synced. Without a next segment, the batch stays unproven.
        if self.next_segment.is_some() { self.switch_segment(last_entry) } else { Ok(()) }
    }

    /// Forgets the oldest segments, as long as they contain no entry after `position`. Returns the
    /// paths of the forgotten segments, oldest first. The caller must remove the files in this
    /// order, because recovery treats a gap between segments as damage.
    pub fn forget_segments_through(&mut self, position: LogPosition) -> Vec<String> {
        let unneeded_count = self.segment_count_through(position);
        let unneeded_segments = self.segments.drain(..unneeded_count);
        unneeded_segments.map(|info| segment_path(info.header.sequence)).collect()
    }

    /// How many of the oldest segments contain no entry after `position`, and can be removed.
    fn segment_count_through(&self, position: LogPosition) -> usize {
        // The last segment is still being written. While it lacks its state record, the log needs
        // the one before it too.
        let kept_count = 1 + usize::from(self.is_segment_empty());
        let closed_segments = &self.segments[..self.segments.len().saturating_sub(kept_count)];
        closed_segments.iter().take_while(|info| info.highest_index <= position.index).count()
    }

    /// The sizes of the segments. Those that the newest snapshot covers count as fallback.
    /// Those that are packs too count only there.
    pub fn file_sizes(
        &self,
        snapshot: Option<LogPosition>,
        is_pack: impl Fn(u64) -> bool,
    ) -> FileSizes {
        let covered_count = snapshot.map_or(0, |position| self.segment_count_through(position));
        let (covered, closed) = self.segments[..self.segments.len() - 1].split_at(covered_count);
        let bytes_of = |segments: &[SegmentInfo]| {
            segments
                .iter()
                .filter(|it| !is_pack(it.header.sequence))
                .map(|it| it.header.length)
                .sum()
        };
        let current_bytes = self.current_header().length;
        FileSizes {
            fallback_bytes: bytes_of(covered),
            closed_bytes: bytes_of(closed),
            closed_through: closed.iter().map(|it| it.highest_index).max().unwrap_or_default(),
            current_bytes,
            current_room_bytes: current_bytes.saturating_sub(self.write_offset + PAGE as u64),
            next_bytes: self.next_segment.as_ref().map_or(0, |next| next.header.length),
            segment_bytes_max: self.factory.segment_bytes_max,
            ..FileSizes::default()
        }
    }

    pub fn limit_segments(&mut self, bytes_max: u64) {
        self.factory.segment_bytes_allowed = bytes_max;
    }

    /// Removes the next segment, unless it has its final name already.
    pub fn discard_next_segment(&mut self) {
        if let Some(next) = self.next_segment.take_if(|next| next.is_temporary())
            && let Err(error) = self.factory.disk.remove(&next.path)
        {
            log::warn!("could not remove {}: {error}", self.factory.disk.display_path(&next.path));
        }
    }

    /// Switches to the next segment, if it exists, although the current one has room.
    pub fn close_segment(&mut self, state: &LogState) -> Result<(), StorageError> {
        if self.next_segment.is_some() {
            self.begin_segment(state)?;
            self.switch_segment(state.positions.last())?;
            self.begin_segment(state)?;
        }
        Ok(())
    }

    /// Gives an empty segment its state record.
    fn begin_segment(&mut self, state: &LogState) -> Result<(), StorageError> {
        if self.is_segment_empty() {
            self.make_room(state, 2 * PAGE as u64)?;
            self.append(&[state.state_record().encode()])?;
            self.append(&[])?;
        }
        Ok(())
    }

    /// Returns a job that creates the next segment, unless that segment or a job for it exists
    /// already.
    pub fn segment_job(&mut self) -> Option<SegmentJob> {
        if self.next_segment.is_some() || self.job_guard.upgrade().is_some() {
            return None;
        }
        let job_guard = Arc::new(());
        self.job_guard = Arc::downgrade(&job_guard);
        self.job_count += 1;
        let header = self.next_header(0);
        let path = format!("{WAL_DIR}/ahead-{}.tmp", self.job_count);
        let fill =
            if self.mean_batch_bytes < LARGE_BATCH_BYTES { Fill::Zeroes } else { Fill::Allocated };
        Some(SegmentJob { disk: self.factory.disk.clone(), path, header, fill, job_guard })
    }

    /// Takes the segment that a job has created. If the log could not wait for the job and has
    /// created the segment itself, the job's file is removed.
    pub fn adopt_segment(&mut self, segment: NewSegment) {
        let next_sequence = self.current_header().sequence + 1;
        if self.next_segment.is_none() && segment.header.sequence == next_sequence {
            self.next_segment = Some(segment);
        } else if let Err(error) = self.factory.disk.remove(&segment.path) {
            log::warn!(
                "could not remove {}: {error}",
                self.factory.disk.display_path(&segment.path)
            );
        }
    }

    /// Whether the log has room for more batches: either the next segment exists, or at least half
    /// of the current segment is free.
    pub fn has_room(&self) -> bool {
        self.next_segment.is_some() || self.write_offset <= self.current_header().length / 2
    }

    /// Whether nothing was written to the current segment yet.
    pub fn is_segment_empty(&self) -> bool {
        self.write_offset == PAGE as u64
    }

    /// The last entry before the oldest segment.
    pub fn log_start(&self) -> LogPosition {
        self.segments[0].previous_entry
    }

    pub fn stats(&self) -> StorageStats {
        let next = self.next_segment.as_ref().map(|next| next.header.length);
        let segment_lengths = self.segments.iter().map(|info| info.header.length);
        StorageStats { segments: self.segments.len(), wal_bytes: segment_lengths.chain(next).sum() }
    }

    /// The segments, each with its salt.
    pub fn files(&self) -> impl Iterator<Item = (FileId, u64)> + Clone {
        self.segments.iter().map(|info| (FileId::Segment(info.header.sequence), info.header.salt))
    }

    pub fn current_file(&self) -> FileId {
        FileId::Segment(self.current_header().sequence)
    }

    /// The current segment, and where its next batch begins.
    pub fn next_batch_place(&self) -> (SegmentFile, u64) {
        let SegmentHeader { sequence, length, .. } = *self.current_header();
        (SegmentFile { sequence, bytes: length, inode: self.file.inode() }, self.write_offset)
    }

    pub fn end(&self) -> LogEnd {
        let sequence = self.current_header().sequence;
        LogEnd { sequence, synced_bytes: self.write_offset, inode: self.file.inode() }
    }

    pub fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.factory.disk)
    }

    pub fn node(&self) -> NodeId {
        self.factory.owner.node
    }

    /// Switches to the next segment, which must exist. `previous_entry` is the log's last entry.
    fn switch_segment(&mut self, previous_entry: LogPosition) -> Result<(), StorageError> {
        let next = self.next_segment.as_mut();
        let next = next.expect("the next segment is created before switching to it");
        if next.is_lost(&*self.factory.disk) {
            let file = self.factory.create_segment(&next.header, &[])?;
            *next = NewSegment::with_final_name(file, next.header);
        }
        // The next segment needs its final name, durably, before the close record is written,
        // because that record tells recovery to expect a next segment.
        if next.is_temporary() {
            self.factory.rename_segment(&next.path, next.header.sequence)?;
            next.path = segment_path(next.header.sequence);
        }
        self.write_batch(&[LogRecord::Close.encode()])?;
        let next = self.next_segment.take().expect("it was there a moment ago");
        self.file = next.file;
        self.zeroed_end = if next.fill == Fill::Zeroes { next.header.length } else { 0 };
        self.checksum = SegmentChecksum::new(next.header.salt);
        self.write_offset = PAGE as u64;
        // The close record needs no proof: it contains no data that could be lost.
        self.is_last_batch_proven = true;
        self.segments.push(SegmentInfo {
            header: next.header,
            previous_entry,
            highest_index: Index::ZERO,
        });
        Ok(())
    }

    /// Creates the next segment now, unless it exists already and has at least this size.
    fn ensure_next_segment(&mut self, bytes_min: u64) -> Result<(), StorageError> {
        if let Some(too_small) = self.next_segment.take_if(|next| next.header.length < bytes_min)
            && too_small.is_temporary()
        {
            let disk = &self.factory.disk;
            disk.remove_if_exists(&too_small.path)
                .map_err(disk.error_mapper("remove", &too_small.path))?;
        }
        if self.next_segment.is_none() {
            let header = self.next_header(bytes_min);
            // This also replaces a segment that is too small, if it already has the final name.
            let file = self.factory.create_segment(&header, &[])?;
            self.next_segment = Some(NewSegment::with_final_name(file, header));
        }
        Ok(())
    }

    /// The header of the next segment. That segment is twice as large as the current one, up to
    /// `segment_bytes_max`, but has at least `bytes_min` bytes.
    fn next_header(&mut self, bytes_min: u64) -> SegmentHeader {
        let SegmentHeader { sequence, length, .. } = *self.current_header();
        let SegmentFactory { first_segment_bytes, segment_bytes_max, .. } = self.factory;
        let usual_length = (2 * length).min(segment_bytes_max).max(first_segment_bytes);
        let next_length = usual_length.min(self.factory.segment_bytes_allowed).max(bytes_min);
        self.factory.new_header(sequence + 1, round_up_to_page(next_length))
    }

    /// Writes and syncs one batch. Returns how long both took. After `NoSpace`, the log is unchanged.
    fn write_batch(&mut self, records: &[Record<Bytes>]) -> Result<Duration, StorageError> {
        // Recovery would take a mix of two batches for damage.
        if self.torn_bytes != 0 {
            let write_result = self.file.write_zeroes(self.write_offset, self.torn_bytes);
            write_result.map_err(|error| self.write_error(error))?;
            self.file.sync().map_err(|error| self.fatal_error("sync", error))?;
        }
        let sequence = self.last_batch.next_sequence();
        let previous_crc = self.last_batch.crc;
        let (buffer, offset) = (&mut self.buffer, self.write_offset);
        let header = encode_batch(buffer, &self.checksum, offset, sequence, previous_crc, records);
        let end = self.write_offset + header.padded_length();
        assert!(end <= self.current_header().length, "a batch must fit into its segment");

        // A write past the cache waits for the device, and may leave nothing for the sync.
        let sync_started_at = Instant::now();
        self.torn_bytes = header.padded_length();
        let write_result = self.file.write_at(self.write_offset, &self.buffer);
        write_result.map_err(|error| self.write_error(error))?;
        self.torn_bytes = 0;
        if records.iter().any(|it| it.kind == RecordKind::Entry) {
            self.zero_ahead(end)?;
        }
        let sync_result = self.file.sync();
        sync_result.map_err(|error| self.fatal_error("sync", error))?;
        let sync_duration = sync_started_at.elapsed();

        self.write_offset = end;
        self.last_batch = header;
        self.mean_batch_bytes = (31 * self.mean_batch_bytes + header.padded_length()) / 32;
        self.buffer.clear();
        self.buffer.shrink_to(IDLE_BUFFER_BYTES_MAX);
        Ok(sync_duration)
    }

    /// The first write to allocated space makes its sync commit the file system's journal. So while
    /// batches are small, the one that ends at `end` does that for many that follow.
    fn zero_ahead(&mut self, end: u64) -> Result<(), StorageError> {
        let is_small = self.mean_batch_bytes.max(end - self.write_offset) < LARGE_BATCH_BYTES / 2;
        if end <= self.zeroed_end || !is_small {
            return Ok(());
        }
        self.zeroed_end = self.current_header().length.min(end + ZEROED_AHEAD_BYTES);
        // In the cache, zeroes that find no room might fail the sync.
        if !self.file.bypasses_cache() {
            return Ok(());
        }
        match self.file.write_zeroes(end, self.zeroed_end - end).map_err(|it| self.write_error(it))
        {
            Err(StorageError::NoSpace { .. }) => Ok(()),
            result => result,
        }
    }

    fn write_error(&self, error: io::Error) -> StorageError {
        self.factory.disk.error_mapper("write", &segment_path(self.current_header().sequence))(
            error,
        )
    }

    fn fatal_error(&self, op: &'static str, error: io::Error) -> StorageError {
        self.factory.fatal_error(&segment_path(self.current_header().sequence), op, error)
    }

    fn current_header(&self) -> &SegmentHeader {
        &self.segments.last().expect("there is always a segment").header
    }
}

/// The length of a segment with room for its header, a batch of this length, and the close record.
fn segment_length_for(batch_length: u64) -> u64 {
    PAGE as u64 + round_up_to_page(batch_length) + PAGE as u64
}

/// Replaces the tail by a synced copy. After `NoSpace`, the tail is unchanged.
fn copy_tail(factory: &mut SegmentFactory, tail: &LoadedSegment) -> Result<OpenTail, StorageError> {
    let (mut header, batches, last_batch) = reencode_tail(factory, tail);
    let end_offset = PAGE as u64 + batches.len() as u64;
    let file = match factory.create_segment(&header, &batches) {
        // Leave out the unused part, except for the page of the close record. Where files are short,
        // that part is the only room that the log has.
        Err(error @ StorageError::NoSpace { .. })
            if !error.shortage().is_some_and(Shortage::is_of_files) =>
        {
            header.length = end_offset + PAGE as u64;
            factory.create_segment(&header, &batches)?
        }
        created => created?,
    };
    Ok(OpenTail { file, header, end_offset, last_batch })
}

/// Builds the content of a file that replaces the tail (the last used segment): the tail's valid
/// batches with a new checksum salt, then an empty batch as proof that they were synced. Returns
/// the new segment header, the encoded batches, and the header of the last batch.
fn reencode_tail(
    factory: &mut SegmentFactory,
    tail: &LoadedSegment,
) -> (SegmentHeader, Vec<u8>, Option<BatchHeader>) {
    // Leave room for the empty batch and for the close record. If the segment was full, it grows by
    // a page.
    let length = tail.header.length.max(tail.end_offset + 2 * PAGE as u64);
    let header = factory.new_header(tail.header.sequence, length);
    let checksum = SegmentChecksum::new(tail.header.salt);
    let mut encoder = BatchEncoder::new(&header);
    for (offset, batch) in &tail.batches {
        let records = read_records(&checksum, &tail.bytes, *offset, batch)
            .expect("the same bytes were read a moment ago");
        // Each batch stores the checksum of the previous batch. In the first batch that value
        // stays the same, because it refers to the previous segment, which is not rewritten.
        let previous_crc = encoder.last_batch.map_or(batch.previous_crc, |last| last.crc);
        encoder.add_batch(batch.sequence, previous_crc, &records);
    }
    if encoder.last_batch.is_some() {
        encoder.add_proof_batch();
    }
    (header, encoder.batches, encoder.last_batch)
}

/// Encodes the batches of a new segment.
pub(super) struct BatchEncoder {
    checksum: SegmentChecksum,
    pub batches: Vec<u8>,
    last_batch: Option<BatchHeader>,
    buffer: Vec<u8>,
}

impl BatchEncoder {
    pub fn new(header: &SegmentHeader) -> BatchEncoder {
        let checksum = SegmentChecksum::new(header.salt);
        BatchEncoder { checksum, batches: Vec::new(), last_batch: None, buffer: Vec::new() }
    }

    fn add_batch<P: AsRef<[u8]>>(
        &mut self,
        sequence: u64,
        previous_crc: u32,
        records: &[Record<P>],
    ) {
        let offset = (PAGE + self.batches.len()) as u64;
        let buffer = &mut self.buffer;
        let header = encode_batch(buffer, &self.checksum, offset, sequence, previous_crc, records);
        self.batches.extend_from_slice(&self.buffer);
        self.last_batch = Some(header);
    }

    /// Adds an empty batch, which proves that the previous batch was synced.
    pub fn add_proof_batch(&mut self) {
        self.add_next_batch(&[]);
    }

    pub fn add_next_batch(&mut self, records: &[Record<Bytes>]) {
        let (sequence, crc) = self.last_batch.map_or((1, 0), |it| (it.next_sequence(), it.crc));
        self.add_batch(sequence, crc, records);
    }
}

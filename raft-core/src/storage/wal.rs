//! Writes the write-ahead log: batch after batch, with one sync each, into a sequence of files
//! called *segments*.
//!
//! Recovery relies on two rules, which are enforced here: a batch is written only after the sync of
//! the previous one has returned, and acknowledged bytes are never overwritten. So each batch
//! *proves* that the previous batch was synced. This file does not interpret records. After any
//! failure other than a full disk a `Wal` must not be used again; `Storage` makes sure of that.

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
use super::records::{LogRecord, LogState};
use super::recovery::{ExaminedLog, SegmentInfo, TailSegment, UnprovenBatch};
use super::segment::{NewSegment, SegmentJob, WAL_DIR, segment_path, sequence_of, write_segment};
use super::snapshot::FileOwner;
use crate::types::{Index, LogPosition, split_mix};

pub(super) struct SegmentFactory {
    pub disk: Arc<dyn Disk>,
    pub owner: FileOwner,
    /// The size of the first segment in bytes.
    pub first_segment_bytes: u64,
    /// The largest size of a segment, unless a single batch needs more.
    pub bytes_max: u64,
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
    offset: u64,
    last_batch: BatchHeader,
    /// `false` while the last batch needs another batch after it to prove that it was synced. No
    /// proof is needed if the last batch contains no data, or if the log was just opened.
    is_last_batch_proven: bool,
    next_segment: Option<NewSegment>,
    /// Tells whether the next segment is already being prepared. The matching `Arc` is held by the
    /// `SegmentJob`, and afterwards by the `NewSegment` that the job has created.
    job_guard: Weak<()>,
    /// How many jobs were handed out. Makes the names of their files unique.
    job_count: u64,
    buffer: Vec<u8>,
}

/// How much memory the buffer keeps between batches.
const BUFFER_BYTES_KEPT: usize = 8 << 20;

impl SegmentFactory {
    fn header(&mut self, sequence: u64, length: u64) -> SegmentHeader {
        SegmentHeader {
            owner: self.owner,
            sequence,
            length,
            salt: split_mix(&mut self.salt_rng_state),
        }
    }

    /// Durably creates a segment that contains these batches. The file is written under a temporary
    /// name and then renamed, so it appears completely or not at all. An existing segment with the
    /// same number is replaced.
    fn create_segment(
        &self,
        header: &SegmentHeader,
        batches: &[u8],
    ) -> Result<Box<dyn DiskFile>, StorageError> {
        let temporary = format!("{WAL_DIR}/{:010}.tmp", header.sequence);
        let file = write_segment(&*self.disk, &temporary, header, batches)?;
        self.rename_segment(&temporary, header.sequence)?;
        Ok(file)
    }

    fn rename_segment(&self, temporary: &str, sequence: u64) -> Result<(), StorageError> {
        let path = segment_path(sequence);
        self.disk.rename(temporary, &path).map_err(self.disk.failed("rename", &path))?;
        self.sync_dir()
    }

    fn sync_dir(&self) -> Result<(), StorageError> {
        let synced = self.disk.sync_dir(WAL_DIR);
        synced.map_err(|error| self.failure(WAL_DIR, "sync", error))
    }

    fn open(&self, sequence: u64) -> Result<Box<dyn DiskFile>, StorageError> {
        let path = segment_path(sequence);
        self.disk.open(&path).map_err(self.disk.failed("open", &path))
    }

    /// Builds the error for a failure after which it is unknown what is durable. Even a full disk
    /// is reported as `Io`, because `NoSpace` would allow a retry.
    fn failure(&self, path: &str, op: &'static str, error: io::Error) -> StorageError {
        StorageError::Io { file: self.disk.describe(path), op, source: Arc::new(error) }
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
        let made = disk.create_dir(WAL_DIR).and_then(|()| disk.sync_dir(""));
        made.map_err(disk.failed("create", WAL_DIR))?;
        let names = disk.list(WAL_DIR).map_err(disk.failed("list", WAL_DIR))?;
        for name in names.iter().filter(|name| sequence_of(name).is_some_and(|it| it != 1)) {
            let path = format!("{WAL_DIR}/{name}");
            disk.remove(&path).map_err(disk.failed("remove", &path))?;
        }
        // An empty second batch proves that the first one was synced. They can be written together,
        // because the file gets its final name only after the sync.
        let length = factory
            .first_segment_bytes
            .max(segment_length_for(batch_length(records)) + PAGE as u64);
        let header = factory.header(1, length);
        let mut encoder = BatchEncoder::new(&header);
        encoder.add_batch(1, 0, records);
        encoder.add_proof();
        factory.create_segment(&header, &encoder.batches)?;
        Ok(())
    }

    /// Opens a log that was examined and is not damaged: makes sure that its end is durable, and
    /// removes unfinished files.
    pub fn open(mut factory: SegmentFactory, examined: ExaminedLog) -> Result<Wal, StorageError> {
        let ExaminedLog { mut segments, preallocated_next, tail, unproven, leftover_files, .. } =
            examined;
        for name in leftover_files {
            let path = format!("{WAL_DIR}/{name}");
            factory.disk.remove_if_exists(&path).map_err(factory.disk.failed("remove", &path))?;
        }
        let has_unproven_data = matches!(unproven, UnprovenBatch::WithData);
        if let UnprovenBatch::WithoutData { sequence, offset, bytes } = unproven {
            let mut file = factory.open(sequence)?;
            let rewritten = file.write_at(offset, &bytes).and_then(|()| file.sync());
            rewritten.map_err(|error| factory.failure(&segment_path(sequence), "sync", error))?;
        }
        // Sync the folder: the names of the segments are visible, but might not be durable yet.
        factory.sync_dir()?;

        let mut end = tail.end;
        let mut last_batch = examined.last_batch;
        let file = if has_unproven_data || tail.has_torn_batch {
            let (header, batches, last) = reencode_tail(&mut factory, &tail);
            end = PAGE as u64 + batches.len() as u64;
            last_batch = last.unwrap_or(last_batch);
            let info = segments.last_mut().expect("the tail is one of the segments");
            info.header = header;
            factory.create_segment(&header, &batches)?
        } else {
            factory.open(tail.header.sequence)?
        };
        let next_segment = match preallocated_next {
            Some(header) => {
                Some(NewSegment::with_final_name(factory.open(header.sequence)?, header))
            }
            None => None,
        };
        let header = segments.last().expect("a log has at least one segment").header;
        Ok(Wal {
            factory,
            segments,
            file,
            checksum: SegmentChecksum::new(header.salt),
            offset: end,
            last_batch,
            is_last_batch_proven: true,
            next_segment,
            job_guard: Weak::new(),
            job_count: 0,
            buffer: Vec::new(),
        })
    }

    /// Makes sure that a batch of this length fits into the current segment, if need be by
    /// switching to the next one. If it fails with `NoSpace`, the log is unchanged.
    pub fn make_room(&mut self, state: &LogState, length: u64) -> Result<(), StorageError> {
        let end = self.offset + round_up_to_page(length) + PAGE as u64;
        if !self.is_segment_empty() && end <= self.current().length {
            return Ok(());
        }
        let needed_bytes = segment_length_for(length + state.state_record().encode().length());
        if !self.is_segment_empty() {
            self.ensure_next_segment(needed_bytes)?;
            return self.switch_segment(state.positions.last());
        }
        if self.current().length < needed_bytes {
            // The current segment is still empty, so a larger one can replace it.
            let header = self.factory.header(self.current().sequence, needed_bytes);
            self.file = self.factory.create_segment(&header, &[])?;
            self.checksum = SegmentChecksum::new(header.salt);
            self.segments.last_mut().expect("there is always a segment").header = header;
        }
        Ok(())
    }

    /// Appends a batch and syncs it; call `make_room` first. In an empty segment the batch's first
    /// record must be the state record. Returns the size of the batch in the file, and how long the
    /// sync took.
    pub fn append(&mut self, records: &[Record<Bytes>]) -> Result<(u64, Duration), StorageError> {
        let sync_took = self.write_batch(records)?;
        let entries = records.iter().filter(|record| record.kind == RecordKind::Entry);
        let highest = entries.map(|record| Index(record.index)).max();
        let info = self.segments.last_mut().expect("there is always a segment");
        info.highest_index = info.highest_index.max(highest.unwrap_or_default());
        self.is_last_batch_proven = records.is_empty();
        Ok((self.last_batch.padded_length(), sync_took))
    }

    /// Writes an empty batch, unless the last batch is already known to be synced. `last` is the
    /// last entry of the log.
    pub fn prove_last_batch(&mut self, last: LogPosition) -> Result<(), StorageError> {
        if self.is_last_batch_proven {
            return Ok(());
        }
        if self.offset + 2 * PAGE as u64 <= self.current().length {
            return self.append(&[]).map(drop);
        }
        // There is only room for the close record, which ends the segment. That record also proves
        // that the last batch was synced.
        if self.next_segment.is_some() { self.switch_segment(last) } else { Ok(()) }
    }

    /// Forgets the oldest segments, up to the first one that contains an entry above `position`.
    /// Returns their paths, oldest first: they must be removed in this order.
    pub fn forget_segments_through(&mut self, position: LogPosition) -> Vec<String> {
        // The last segment is still being written.
        let older = &self.segments[..self.segments.len() - 1];
        let unneeded = older.iter().take_while(|info| info.highest_index <= position.index).count();
        let unneeded = self.segments.drain(..unneeded);
        unneeded.map(|info| segment_path(info.header.sequence)).collect()
    }

    /// Returns a job that creates the next segment, unless that segment or a job for it exists
    /// already.
    pub fn segment_job(&mut self) -> Option<SegmentJob> {
        if self.next_segment.is_some() || self.job_guard.upgrade().is_some() {
            return None;
        }
        let pending_guard = Arc::new(());
        self.job_guard = Arc::downgrade(&pending_guard);
        self.job_count += 1;
        let header = self.next_header(0);
        let path = format!("{WAL_DIR}/ahead-{}.tmp", self.job_count);
        Some(SegmentJob { disk: self.factory.disk.clone(), path, header, pending_guard })
    }

    /// Takes the segment that a job has created. If the log could not wait for the job and has
    /// created the segment itself, the job's file is removed.
    pub fn adopt(&mut self, made: NewSegment) {
        let next = self.current().sequence + 1;
        if self.next_segment.is_none() && made.header.sequence == next {
            self.next_segment = Some(made);
        } else if let Err(error) = self.factory.disk.remove(&made.path) {
            log::warn!("could not remove {}: {error}", self.factory.disk.describe(&made.path));
        }
    }

    /// Whether there is room for more: the next segment exists, or half of this one is free.
    pub fn has_room(&self) -> bool {
        self.next_segment.is_some() || self.offset <= self.current().length / 2
    }

    /// Whether nothing was written to the current segment yet.
    pub fn is_segment_empty(&self) -> bool {
        self.offset == PAGE as u64
    }

    /// The last entry before the oldest segment.
    pub fn start(&self) -> LogPosition {
        self.segments[0].previous_entry
    }

    pub fn stats(&self) -> StorageStats {
        let next = self.next_segment.as_ref().map(|next| next.header.length);
        let used = self.segments.iter().map(|info| info.header.length);
        StorageStats { segments: self.segments.len(), wal_bytes: used.chain(next).sum() }
    }

    pub fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.factory.disk)
    }

    /// Switches to the next segment, which must exist. `previous_entry` is the log's last entry.
    fn switch_segment(&mut self, previous_entry: LogPosition) -> Result<(), StorageError> {
        let next = self.next_segment.take();
        let next = next.expect("the next segment is created before switching to it");
        // The next segment needs its final name, durably, before the close record says that it
        // exists.
        if next.is_temporary()
            && let Err(error) = self.factory.rename_segment(&next.path, next.header.sequence)
        {
            // Keep the segment: if the disk was merely full, the caller will try again.
            self.next_segment = Some(next);
            return Err(error);
        }
        self.write_batch(&[LogRecord::Close.encode()])?;
        self.file = next.file;
        self.checksum = SegmentChecksum::new(next.header.salt);
        self.offset = PAGE as u64;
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
    fn ensure_next_segment(&mut self, bytes: u64) -> Result<(), StorageError> {
        if let Some(too_small) = self.next_segment.take_if(|next| next.header.length < bytes)
            && too_small.is_temporary()
        {
            let disk = &self.factory.disk;
            disk.remove_if_exists(&too_small.path)
                .map_err(disk.failed("remove", &too_small.path))?;
        }
        if self.next_segment.is_none() {
            let header = self.next_header(bytes);
            // This also replaces a segment that is too small, if it already has the final name.
            let file = self.factory.create_segment(&header, &[])?;
            self.next_segment = Some(NewSegment::with_final_name(file, header));
        }
        Ok(())
    }

    /// The header of the next segment. That segment is twice as large as the current one, up to
    /// `bytes_max`, but has at least `bytes_min` bytes.
    fn next_header(&mut self, bytes_min: u64) -> SegmentHeader {
        let SegmentHeader { sequence, length, .. } = *self.current();
        let SegmentFactory { first_segment_bytes, bytes_max, .. } = self.factory;
        let doubled = (2 * length).min(bytes_max).max(first_segment_bytes).max(bytes_min);
        self.factory.header(sequence + 1, round_up_to_page(doubled))
    }

    /// Writes and syncs one batch. Returns how long the sync took.
    fn write_batch(&mut self, records: &[Record<Bytes>]) -> Result<Duration, StorageError> {
        let sequence = self.last_batch.next_sequence();
        let previous = self.last_batch.crc;
        let (buffer, offset) = (&mut self.buffer, self.offset);
        let header = encode_batch(buffer, &self.checksum, offset, sequence, previous, records);
        let end = self.offset + header.padded_length();
        assert!(end <= self.current().length, "a batch must fit into its segment");

        let written = self.file.write_at(self.offset, &self.buffer);
        written.map_err(|error| self.failure("write", error))?;
        let sync_started_at = Instant::now();
        let synced = self.file.sync();
        synced.map_err(|error| self.failure("sync", error))?;
        let sync_took = sync_started_at.elapsed();

        self.offset = end;
        self.last_batch = header;
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_KEPT);
        Ok(sync_took)
    }

    fn failure(&self, op: &'static str, error: io::Error) -> StorageError {
        self.factory.failure(&segment_path(self.current().sequence), op, error)
    }

    fn current(&self) -> &SegmentHeader {
        &self.segments.last().expect("there is always a segment").header
    }
}

/// The length of a segment that has room for a batch of this length and for the close record.
fn segment_length_for(batch_length: u64) -> u64 {
    PAGE as u64 + round_up_to_page(batch_length) + PAGE as u64
}

/// Encodes the valid batches of the tail (the last used segment) again with a new salt, for a file
/// that replaces the tail. Adds an empty batch as proof that they were synced. Returns the new
/// segment header, the encoded batches, and the header of the last one.
fn reencode_tail(
    factory: &mut SegmentFactory,
    tail: &TailSegment,
) -> (SegmentHeader, Vec<u8>, Option<BatchHeader>) {
    // Leave room for the empty batch and for the close record. If the segment was full, it grows by
    // a page.
    let length = tail.header.length.max(tail.end + 2 * PAGE as u64);
    let header = factory.header(tail.header.sequence, length);
    let checksum = SegmentChecksum::new(tail.header.salt);
    let mut encoder = BatchEncoder::new(&header);
    for (offset, batch) in &tail.batches {
        let records = read_records(&checksum, &tail.bytes, *offset, batch)
            .expect("the same bytes were read a moment ago");
        // Each batch stores the checksum of the previous batch. The first keeps its old value,
        // which refers to the previous segment; the others get the new checksums.
        let previous = encoder.last.map_or(batch.previous, |last| last.crc);
        encoder.add_batch(batch.sequence, previous, &records);
    }
    if encoder.last.is_some() {
        encoder.add_proof();
    }
    (header, encoder.batches, encoder.last)
}

/// Encodes the batches of a new segment.
struct BatchEncoder {
    checksum: SegmentChecksum,
    batches: Vec<u8>,
    last: Option<BatchHeader>,
    buffer: Vec<u8>,
}

impl BatchEncoder {
    fn new(header: &SegmentHeader) -> BatchEncoder {
        let checksum = SegmentChecksum::new(header.salt);
        BatchEncoder { checksum, batches: Vec::new(), last: None, buffer: Vec::new() }
    }

    fn add_batch<P: AsRef<[u8]>>(&mut self, sequence: u64, previous: u32, records: &[Record<P>]) {
        let offset = (PAGE + self.batches.len()) as u64;
        let buffer = &mut self.buffer;
        let header = encode_batch(buffer, &self.checksum, offset, sequence, previous, records);
        self.batches.extend_from_slice(&self.buffer);
        self.last = Some(header);
    }

    /// Adds an empty batch, which proves that the previous batch was synced.
    fn add_proof(&mut self) {
        let last = self.last.expect("there is a batch to prove");
        self.add_batch::<&[u8]>(last.next_sequence(), last.crc, &[]);
    }
}

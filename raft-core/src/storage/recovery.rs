//! Reads the log at startup and classifies every byte: acknowledged, torn (only partly written
//! before a crash), or damaged.
//!
//! The log consists of files called segments. A segment contains batches of records, and each batch
//! is written with one sync.
//!
//! *A batch is written only after the sync of the previous one has returned, so any sector written
//! after batch n proves that batch n was synced.* Therefore only the last batch in the log can be
//! torn. A new segment is filled with zeroes, so the missing sectors of a torn batch read as
//! zeroes. Any other inconsistency is damage. Recovery never truncates the log to get rid of
//! damage.
//!
//! [`examine_log`] only reads. `Wal::open` (`wal.rs`) makes the necessary repairs afterwards.

use super::disk::Disk;
use super::error::StorageError;
use super::format::{
    BatchHeader, FORMAT_VERSION, Mismatch, PAGE, Record, RecordKind, SegmentChecksum,
    SegmentHeader, count_zero_sectors, is_zero, read_batch_header, read_records,
    round_up_to_sector,
};
use super::records::{LogRecord, LogState};
use super::segment::{WAL_DIR, is_temporary, read_segment, segment_path, sequence_of};
use super::snapshot::FileOwner;
use super::stop_mark;
use crate::integrity::Findings;
use crate::types::{Entry, Index, LogPosition};
use crate::write::SnapshotMeta;

/// The contents of the log, and what is known about its end.
pub(super) struct ExaminedLog {
    /// The segments of the log, oldest first. The last one is called the *tail*.
    pub segments: Vec<SegmentInfo>,
    /// The segment after the tail, if one was created in advance and never written to.
    pub preallocated_next: Option<SegmentHeader>,
    /// The state after all records. It includes every snapshot mark (a record that names a durable
    /// snapshot), even if the snapshot has since been removed.
    pub state: LogState,
    /// The entries above `state.positions.start()`.
    pub entries: Vec<Entry>,
    pub last_batch: BatchHeader,
    /// How to make sure that `last_batch` is durable.
    pub unproven_batch: UnprovenBatch,
    /// The segment to which the next batch is written.
    pub tail: LoadedSegment,
    /// Files that a crash left unfinished.
    pub leftover_files: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentInfo {
    pub header: SegmentHeader,
    /// The position of the last entry before this segment. The segment's first record, called the
    /// state record, stores this position.
    pub previous_entry: LogPosition,
    /// The highest index of an entry in this segment; 0 when it has none.
    pub highest_index: Index,
}

pub(super) struct LoadedSegment {
    pub header: SegmentHeader,
    pub bytes: Vec<u8>,
    /// Its valid batches, each with its offset.
    pub batches: Vec<(u64, BatchHeader)>,
    /// The offset after the last valid batch, where the next batch will be written.
    pub end_offset: u64,
    /// Whether the remains of a torn batch are at `end_offset`.
    pub has_torn_batch: bool,
}

/// The last valid batch. The batch can be read, but no later batch proves that its sync returned.
/// So its bytes might be only in the memory of the operating system.
pub(super) enum UnprovenBatch {
    /// The batch is empty, or only closes its segment. No data is at risk, so `Wal::open` can write
    /// the same bytes to the same place again, and sync them.
    WithoutData { sequence: u64, offset: u64, bytes: Vec<u8> },
    /// The batch contains data, which may have been acknowledged. A crash during a rewrite in place
    /// could damage that data, so `Wal::open` copies the whole tail to a new file if it can.
    WithData,
}

/// Reads the whole log. Changes nothing.
pub(super) fn examine_log(disk: &dyn Disk, owner: FileOwner) -> Result<ExaminedLog, StorageError> {
    let folder = disk.display_path(WAL_DIR);
    let names = disk.list(WAL_DIR).map_err(disk.error_mapper("list", WAL_DIR))?;
    let sequences: Vec<u64> = names.iter().filter_map(|name| sequence_of(name)).collect();
    let leftover_files = names.into_iter().filter(|name| is_temporary(name)).collect();
    let Some(first_sequence) = sequences.first() else {
        return Err(StorageError::damage(folder, 0, "at least one log segment", "none"));
    };
    for (sequence, expected) in sequences.iter().zip(*first_sequence..) {
        if *sequence != expected {
            let (expected, found) = (segment_path(expected), segment_path(*sequence));
            return Err(StorageError::damage(folder, 0, expected, found));
        }
    }

    let mut replay = Replay::default();
    let mut remaining_sequences = sequences.iter().copied();
    let mut buffer = Vec::new();
    let tail = loop {
        let Some(sequence) = remaining_sequences.next() else {
            let last_sequence = sequences.last().expect("there is at least one segment");
            let (file, offset) = (segment_path(*last_sequence), replay.last_batch_offset);
            let file = disk.display_path(&file);
            let (expected, found) = (segment_path(last_sequence + 1), "no such file");
            return Err(StorageError::damage(
                file,
                offset,
                format!("the successor {expected}"),
                found,
            ));
        };
        let (header, bytes) = read_segment(disk, owner, sequence, buffer)?;
        let mut segment = LoadedSegment {
            header,
            bytes,
            batches: Vec::new(),
            end_offset: PAGE as u64,
            has_torn_batch: false,
        };
        let is_closed = replay.replay_segment(&mut segment).map_err(|damage| {
            let file = disk.display_path(&segment_path(sequence));
            if replay.has_met_unknown_entry {
                let file = format!("{file} (offset {}: {})", damage.offset, damage.found);
                let (found, supported_max) = (FORMAT_VERSION, FORMAT_VERSION);
                return StorageError::NewerFormat { file, found, supported_max };
            }
            StorageError::damage(file, damage.offset, damage.expected, damage.found)
        })?;
        if !is_closed {
            break segment;
        }
        buffer = segment.bytes;
    };

    let preallocated_next = check_later_segments(disk, owner, remaining_sequences, &tail)?;
    let Some((last_batch, unproven_batch)) = replay.last_batch.zip(replay.unproven_batch) else {
        let file = disk.display_path(&segment_path(*first_sequence));
        return Err(StorageError::damage(file, PAGE as u64, "the first batch", "none"));
    };
    let state = replay.state.expect("the first batch begins with a state record");
    let (last, committed) = (state.positions.last().index, stop_mark::load(disk, owner.node)?);
    if last < committed {
        let mark = disk.display_path(&stop_mark::name(owner.node, committed));
        return Err(StorageError::damage(
            disk.display_path(&segment_path(tail.header.sequence)),
            tail.end_offset,
            format!("the entries up to {committed}, which {mark} records"),
            format!(
                "only those up to {last}. Either a copy has skipped this file (give rsync -c), or an \
                 older copy was put over the directory (put it into an empty one)"
            ),
        ));
    }
    Ok(ExaminedLog {
        segments: replay.segments,
        preallocated_next,
        state,
        entries: replay.entries,
        last_batch,
        unproven_batch,
        tail,
        leftover_files,
    })
}

/// Chooses the snapshot to start from: the newest usable one. A snapshot is usable if the log has a
/// mark for it, its file can be read, and the log continues from it without a gap. Returns `None`
/// if no snapshot is usable but the log is complete from entry 1 on.
///
/// `verify` checks a snapshot for damage. `folder` is only used in the error message for an
/// incomplete log.
pub(super) fn choose_snapshot(
    folder: &str,
    state: &LogState,
    verify: impl Fn(&SnapshotMeta) -> Result<(), StorageError>,
    findings: &Findings,
) -> Result<Option<SnapshotMeta>, StorageError> {
    let mut snapshots: Vec<&SnapshotMeta> = state.marked_snapshots.iter().collect();
    snapshots.sort_by_key(|snapshot| snapshot.position.index);
    let newest_snapshot =
        snapshots.last().map_or(LogPosition::ORIGIN, |snapshot| snapshot.position);
    let (log_start, log_end) = (state.positions.start(), state.positions.last());
    let log_reaches_newest = newest_snapshot.index <= log_end.index;
    let mut first_damage: Option<StorageError> = None;
    for snapshot in snapshots.into_iter().rev() {
        // The entries that the newest snapshot covers are committed and must not be lost. So an
        // older snapshot can be used only if the log has all entries from there to the newest one.
        let log_continues_from_it = log_start.index <= snapshot.position.index
            && !state.positions.contradicts(snapshot.position)
            && log_reaches_newest;
        if !log_continues_from_it {
            continue;
        }
        match verify(snapshot) {
            Ok(()) => {
                if let Some(damage) = first_damage {
                    let why = damage.message_without_advice();
                    findings.note(format!(
                        "{why}; starting from the older snapshot {}",
                        snapshot.position
                    ));
                }
                return Ok(Some(snapshot.clone()));
            }
            Err(damage) if damage.is_damage() => first_damage = first_damage.or(Some(damage)),
            // Only damage justifies using an older snapshot. Other errors (a failing disk, a file
            // of another node, a newer format) go to the caller.
            Err(error) => return Err(error),
        }
    }
    if log_start == LogPosition::ORIGIN && log_reaches_newest {
        if let Some(damage) = first_damage {
            let why = damage.message_without_advice();
            findings.note(format!("{why}; starting without a snapshot, from the whole log"));
        }
        return Ok(None);
    }
    Err(first_damage.unwrap_or_else(|| {
        let expected = format!("a log from the snapshot {newest_snapshot} on, without a gap");
        StorageError::damage(folder, 0, expected, format!("the log from {log_start} to {log_end}"))
    }))
}

/// Checks that the segments after the tail were never written to. A segment is used only after the
/// previous one was closed, so data in a later segment means that the tail has lost its last
/// batches. Returns the header of the unused segment, if there is one.
fn check_later_segments(
    disk: &dyn Disk,
    owner: FileOwner,
    later_sequences: impl Iterator<Item = u64>,
    tail: &LoadedSegment,
) -> Result<Option<SegmentHeader>, StorageError> {
    let mut preallocated_next = None;
    for sequence in later_sequences {
        let (header, bytes) = read_segment(disk, owner, sequence, Vec::new())?;
        let file_name = |sequence| disk.display_path(&segment_path(sequence));
        if !is_zero(&bytes[PAGE..]) {
            let expected = format!("a batch, since {} is in use", file_name(sequence));
            let found = if tail.has_torn_batch { "a batch with missing sectors" } else { "zeroes" };
            let tail_location = (file_name(tail.header.sequence), tail.end_offset);
            return Err(StorageError::damage(tail_location.0, tail_location.1, expected, found));
        }
        if preallocated_next.is_some() {
            let expected = "at most one segment that is not in use";
            return Err(StorageError::damage(file_name(sequence), 0, expected, "one more"));
        }
        preallocated_next = Some(header);
    }
    Ok(preallocated_next)
}

/// What has been read so far, while the log is read from its first segment to its last.
#[derive(Default)]
struct Replay {
    segments: Vec<SegmentInfo>,
    /// `None` before the first batch.
    state: Option<LogState>,
    entries: Vec<Entry>,
    last_batch: Option<BatchHeader>,
    last_batch_offset: u64,
    unproven_batch: Option<UnprovenBatch>,
    /// Whether reading has stopped at an entry that has valid checksums but cannot be decoded. Such
    /// an entry is as some program wrote it, so it is no damage.
    has_met_unknown_entry: bool,
}

impl Replay {
    /// Reads the batches of a segment, and fills in its `batches`, `end_offset` and
    /// `has_torn_batch`. Returns whether the segment ends with a close record, which means that the
    /// log continues in the next segment.
    fn replay_segment(&mut self, segment: &mut LoadedSegment) -> Result<bool, Mismatch> {
        let previous_entry =
            self.state.as_ref().map_or(LogPosition::ORIGIN, |state| state.positions.last());
        self.segments.push(SegmentInfo {
            header: segment.header,
            previous_entry,
            highest_index: Index::ZERO,
        });
        let bytes = &segment.bytes;
        let checksum = SegmentChecksum::new(segment.header.salt);
        while segment.end_offset < bytes.len() as u64 {
            let (header, records) = match self.next_batch(&checksum, bytes, segment.end_offset)? {
                NextBatch::Batch(header, records) => (header, records),
                NextBatch::End => break,
                NextBatch::Torn => {
                    segment.has_torn_batch = true;
                    break;
                }
            };
            let closes_segment = self.add_batch(&segment.batches, segment.end_offset, &records)?;
            let batch_bytes = &bytes[segment.end_offset as usize
                ..(segment.end_offset + header.padded_length()) as usize];
            self.unproven_batch = Some(if has_data(&records) {
                UnprovenBatch::WithData
            } else {
                let (sequence, offset) = (segment.header.sequence, segment.end_offset);
                UnprovenBatch::WithoutData { sequence, offset, bytes: batch_bytes.to_vec() }
            });
            self.last_batch = Some(header);
            self.last_batch_offset = segment.end_offset;
            segment.batches.push((segment.end_offset, header));
            segment.end_offset += header.padded_length();
            if closes_segment {
                if let Some(stray_offset) =
                    bytes[segment.end_offset as usize..].iter().position(|it| *it != 0)
                {
                    let offset = segment.end_offset + stray_offset as u64;
                    return Err(Mismatch::new(
                        offset,
                        "zeroes after the close record",
                        "other bytes",
                    ));
                }
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Classifies the bytes at `offset`: a valid batch, the end of the log, a torn batch, or damage
    /// (`Err`).
    fn next_batch<'a>(
        &self,
        checksum: &SegmentChecksum,
        file: &'a [u8],
        offset: u64,
    ) -> Result<NextBatch<'a>, Mismatch> {
        let Some(header) = read_batch_header(checksum, file, offset)? else {
            if is_zero(&file[offset as usize..]) {
                return Ok(NextBatch::End);
            }
            // The batch header is all zeroes, but other bytes follow. Either the header's sector
            // never reached the disk (torn), or the sector was lost after the sync (damage). To
            // decide, look for a later batch. A later batch proves that the sync had returned, and
            // so proves damage.
            let mut later_offsets = (offset + PAGE as u64..file.len() as u64).step_by(PAGE);
            let has_batch_at = |page_offset: &u64| {
                matches!(read_batch_header(checksum, file, *page_offset), Ok(Some(_)))
            };
            return match later_offsets.find(has_batch_at) {
                None => Ok(NextBatch::Torn),
                Some(later_offset) => {
                    let expected = format!("a batch, since one follows at {later_offset}");
                    Err(Mismatch::new(offset, expected, "zeroes"))
                }
            };
        };
        self.check_chain(&header, offset)?;
        match read_records(checksum, file, offset, &header) {
            Ok(records) => Ok(NextBatch::Batch(header, records)),
            Err(damage) => {
                // The records are invalid. The batch counts as torn only if it lacks sectors and
                // nothing was written after it. A missing sector reads as zeroes, and the header
                // says how many all-zero sectors the complete batch has. Any more are missing ones.
                let batch_range =
                    offset as usize..(offset + round_up_to_sector(header.length)) as usize;
                let lacks_sectors =
                    header.zero_sector_count < count_zero_sectors(&file[batch_range.clone()]);
                let nothing_follows = is_zero(&file[batch_range.end..]);
                if lacks_sectors && nothing_follows { Ok(NextBatch::Torn) } else { Err(damage) }
            }
        }
    }

    /// Checks that a batch header contains the next sequence number and the checksum of the
    /// previous batch.
    fn check_chain(&self, header: &BatchHeader, offset: u64) -> Result<(), Mismatch> {
        let Some(previous_batch) = self.last_batch else { return Ok(()) };
        let expected = (previous_batch.next_sequence(), previous_batch.crc);
        let found = (header.sequence, header.previous_crc);
        if expected == found {
            return Ok(());
        }
        let describe = |(sequence, crc): (u64, u32)| format!("batch {sequence} after {crc:08x}");
        Err(Mismatch::new(offset + 8, describe(expected), describe(found)))
    }

    /// Adds the records of a batch. `earlier_batches` lists the earlier batches of its segment.
    /// Returns whether the batch closes the segment.
    fn add_batch(
        &mut self,
        earlier_batches: &[(u64, BatchHeader)],
        offset: u64,
        records: &[Record<&[u8]>],
    ) -> Result<bool, Mismatch> {
        if earlier_batches.is_empty()
            && records.first().is_none_or(|record| record.kind != RecordKind::State)
        {
            let expected = "a segment that begins with a state record";
            return Err(Mismatch::new(offset, expected, "another record, or none"));
        }
        let mut closes_segment = false;
        for record in records {
            let record = LogRecord::decode(record).map_err(|malformed| {
                self.has_met_unknown_entry = record.kind == RecordKind::Entry;
                Mismatch::new(offset, "a valid record", malformed.0)
            })?;
            closes_segment |= record == LogRecord::Close;
            self.add_record(record).map_err(|mismatch| Mismatch { offset, ..mismatch })?;
        }
        if closes_segment && has_data(records) {
            return Err(Mismatch::new(offset, "only a close record", "other records as well"));
        }
        Ok(closes_segment)
    }

    fn add_record(&mut self, record: LogRecord) -> Result<(), Mismatch> {
        let segment = self.segments.last_mut().expect("records are read from a segment");
        let state = match &mut self.state {
            Some(state) => state,
            unset_state => {
                let initial = LogState::from_state_record(&record)
                    .ok_or_else(|| Mismatch::new(0, "a state record", "another one"))?;
                segment.previous_entry = initial.positions.last();
                *unset_state = Some(initial);
                return Ok(());
            }
        };
        state.apply(&record)?;
        if let LogRecord::Entry(entry) = record {
            segment.highest_index = segment.highest_index.max(entry.index());
            self.entries.push(entry);
            return Ok(());
        }
        // After a truncation, or after a snapshot has replaced the log, drop the entries that are
        // no longer in the log.
        let entries_left = state.positions.last().index.0 - state.positions.start().index.0;
        self.entries.truncate(entries_left as usize);
        Ok(())
    }
}

/// Whether a batch contains data. An empty batch does not, and neither does a close record.
fn has_data(records: &[Record<&[u8]>]) -> bool {
    records.iter().any(|record| record.kind != RecordKind::Close)
}

enum NextBatch<'a> {
    Batch(BatchHeader, Vec<Record<&'a [u8]>>),
    End,
    Torn,
}

//! Reads the log at start and classifies every byte: acknowledged, torn (only partly written before
//! a crash), or damaged.
//!
//! *A batch is written only after the sync of the previous one has returned, so any sector written
//! after batch n proves that batch n was synced.* Therefore only the last batch in the log can be
//! torn. Since every file is all zero at first, a sector that never reached the disk is zero.
//! Any other inconsistency is damage. Recovery never truncates the log to get rid of damage.
//!
//! [`examine`] only reads. `Wal::open` (`wal.rs`) makes the necessary repairs afterwards.

use super::disk::Disk;
use super::error::StorageError;
use super::format::{
    BatchHeader, Mismatch, PAGE, Record, RecordKind, SegmentChecksum, SegmentHeader, is_zero,
    read_batch_header, read_records, round_up_to_sector, zero_sectors,
};
use super::records::{LogRecord, LogState};
use super::segment::{WAL_DIR, is_temporary, read_segment, segment_path, sequence_of};
use super::snapshot::FileOwner;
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
    /// The last valid batch, which must be written again to make sure that it is durable.
    pub unproven: UnprovenBatch,
    /// The segment to which the next batch is written.
    pub tail: TailSegment,
    /// Files that a crash left unfinished.
    pub leftover_files: Vec<String>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentInfo {
    pub header: SegmentHeader,
    /// The position of the last entry before this segment. It is carried over in the segment's
    /// first record, the state record.
    pub previous_entry: LogPosition,
    /// The highest index of an entry in this segment; 0 when it has none.
    pub highest_index: Index,
}

pub(super) struct TailSegment {
    pub header: SegmentHeader,
    pub bytes: Vec<u8>,
    /// Its valid batches, each with its offset.
    pub batches: Vec<(u64, BatchHeader)>,
    /// Where the next batch goes.
    pub end: u64,
    /// Whether the remains of a torn batch are at `end`.
    pub has_torn_batch: bool,
}

/// The last valid batch. The batch can be read, but no later batch proves that its sync returned.
/// So its bytes might be only in the memory of the operating system.
pub(super) enum UnprovenBatch {
    /// It contains no data (it is empty, or closes its segment), so the same bytes can safely be
    /// written to the same place again, and synced.
    WithoutData { sequence: u64, offset: u64, bytes: Vec<u8> },
    /// It contains data and is in the tail, so the tail must be written to a new file. Rewriting
    /// the batch in place could damage acknowledged data.
    WithData,
}

/// Reads the whole log. Changes nothing.
pub(super) fn examine(disk: &dyn Disk, owner: FileOwner) -> Result<ExaminedLog, StorageError> {
    let folder = disk.describe(WAL_DIR);
    let names = disk.list(WAL_DIR).map_err(disk.failed("list", WAL_DIR))?;
    let sequences: Vec<u64> = names.iter().filter_map(|name| sequence_of(name)).collect();
    let leftover_files = names.into_iter().filter(|name| is_temporary(name)).collect();
    let Some(first) = sequences.first() else {
        return Err(StorageError::damage(folder, 0, "at least one log segment", "none"));
    };
    for (sequence, expected) in sequences.iter().zip(*first..) {
        if *sequence != expected {
            let (expected, found) = (segment_path(expected), segment_path(*sequence));
            return Err(StorageError::damage(folder, 0, expected, found));
        }
    }

    let mut replay = Replay::default();
    let mut rest = sequences.iter().copied();
    let tail = loop {
        let Some(sequence) = rest.next() else {
            let last = sequences.last().expect("there is at least one segment");
            let (file, at) = (segment_path(*last), replay.last_offset);
            let file = disk.describe(&file);
            let (expected, found) = (segment_path(last + 1), "no such file");
            return Err(StorageError::damage(file, at, format!("the successor {expected}"), found));
        };
        let (header, bytes) = read_segment(disk, owner, sequence)?;
        let mut segment = TailSegment {
            header,
            bytes,
            batches: Vec::new(),
            end: PAGE as u64,
            has_torn_batch: false,
        };
        let is_closed = replay.read(&mut segment).map_err(|damage| {
            let file = disk.describe(&segment_path(sequence));
            StorageError::damage(file, damage.offset, damage.expected, damage.found)
        })?;
        if !is_closed {
            break segment;
        }
    };

    let preallocated_next = check_later_segments(disk, owner, rest, &tail)?;
    let Some((last_batch, unproven)) = replay.last_batch.zip(replay.unproven) else {
        let file = disk.describe(&segment_path(*first));
        return Err(StorageError::damage(file, PAGE as u64, "the first batch", "none"));
    };
    Ok(ExaminedLog {
        segments: replay.segments,
        preallocated_next,
        state: replay.state.expect("the first batch begins with a state record"),
        entries: replay.entries,
        last_batch,
        unproven,
        tail,
        leftover_files,
    })
}

/// Chooses the snapshot to start from: the newest one that has a mark in the log, that can be read,
/// and from which the log continues. Returns `None` if there is no such snapshot but the log is
/// complete from entry 1 on.
///
/// `verify` checks a snapshot for damage. `folder` is only used in the error message for an
/// incomplete log.
pub(super) fn choose_snapshot(
    folder: &str,
    state: &LogState,
    verify: impl Fn(&SnapshotMeta) -> Result<(), StorageError>,
) -> Result<Option<SnapshotMeta>, StorageError> {
    let mut marks: Vec<&SnapshotMeta> = state.marked_snapshots.iter().collect();
    marks.sort_by_key(|mark| mark.position.index);
    let newest = marks.last().map_or(LogPosition::ORIGIN, |mark| mark.position);
    let (start, last) = (state.positions.start(), state.positions.last());
    let reaches_newest = newest.index <= last.index;
    let mut first_damage: Option<StorageError> = None;
    for mark in marks.into_iter().rev() {
        // Everything that the newest snapshot covers is committed, so an older one can be used only
        // if the log restores all of it.
        let continues = start.index <= mark.position.index
            && !state.positions.contradicts(mark.position)
            && reaches_newest;
        if !continues {
            continue;
        }
        match verify(mark) {
            Ok(()) => {
                if let Some(damage) = first_damage {
                    let why = damage.without_advice();
                    log::warn!("starting from the older snapshot {}: {why}", mark.position);
                }
                return Ok(Some(mark.clone()));
            }
            Err(damage) if damage.is_damage() => first_damage = first_damage.or(Some(damage)),
            // A failing disk, a foreign file or a newer format is no reason to use an older
            // snapshot.
            Err(error) => return Err(error),
        }
    }
    if start == LogPosition::ORIGIN && reaches_newest {
        if let Some(damage) = first_damage {
            let why = damage.without_advice();
            log::warn!("starting without a snapshot, from the whole log: {why}");
        }
        return Ok(None);
    }
    Err(first_damage.unwrap_or_else(|| {
        let expected = format!("a log from the snapshot {newest} on, without a gap");
        StorageError::damage(folder, 0, expected, format!("the log from {start} to {last}"))
    }))
}

/// Checks that the segments after the tail were never written to. If one was, the log does not end
/// in the tail, so batches at the end of the tail were lost. Returns the header of the unused
/// segment, if there is one.
fn check_later_segments(
    disk: &dyn Disk,
    owner: FileOwner,
    later: impl Iterator<Item = u64>,
    tail: &TailSegment,
) -> Result<Option<SegmentHeader>, StorageError> {
    let mut preallocated_next = None;
    for sequence in later {
        let (header, bytes) = read_segment(disk, owner, sequence)?;
        let file = |sequence| disk.describe(&segment_path(sequence));
        if !is_zero(&bytes[PAGE..]) {
            let expected = format!("a batch, since {} is in use", file(sequence));
            let found = if tail.has_torn_batch { "a batch with missing sectors" } else { "zeroes" };
            let tail = (file(tail.header.sequence), tail.end);
            return Err(StorageError::damage(tail.0, tail.1, expected, found));
        }
        if preallocated_next.is_some() {
            let expected = "at most one segment that is not in use";
            return Err(StorageError::damage(file(sequence), 0, expected, "one more"));
        }
        preallocated_next = Some(header);
    }
    Ok(preallocated_next)
}

#[derive(Default)]
struct Replay {
    segments: Vec<SegmentInfo>,
    /// `None` before the first batch.
    state: Option<LogState>,
    entries: Vec<Entry>,
    last_batch: Option<BatchHeader>,
    last_offset: u64,
    unproven: Option<UnprovenBatch>,
}

impl Replay {
    /// Reads the batches of a segment, and fills in its `batches`, `end` and `has_torn_batch`.
    /// Returns whether it ends with a close record: then the log continues in the next segment.
    fn read(&mut self, segment: &mut TailSegment) -> Result<bool, Mismatch> {
        let previous_entry =
            self.state.as_ref().map_or(LogPosition::ORIGIN, |state| state.positions.last());
        self.segments.push(SegmentInfo {
            header: segment.header,
            previous_entry,
            highest_index: Index::ZERO,
        });
        let bytes = &segment.bytes;
        let checksum = SegmentChecksum::new(segment.header.salt);
        while segment.end < bytes.len() as u64 {
            let (header, records) = match self.next_batch(&checksum, bytes, segment.end)? {
                NextBatch::Batch(header, records) => (header, records),
                NextBatch::End => break,
                NextBatch::Torn => {
                    segment.has_torn_batch = true;
                    break;
                }
            };
            let closes_segment = self.add_batch(&segment.batches, segment.end, &records)?;
            let extent =
                &bytes[segment.end as usize..(segment.end + header.padded_length()) as usize];
            self.unproven = Some(if has_data(&records) {
                UnprovenBatch::WithData
            } else {
                let (sequence, offset) = (segment.header.sequence, segment.end);
                UnprovenBatch::WithoutData { sequence, offset, bytes: extent.to_vec() }
            });
            self.last_batch = Some(header);
            self.last_offset = segment.end;
            segment.batches.push((segment.end, header));
            segment.end += header.padded_length();
            if closes_segment {
                if let Some(stray) = bytes[segment.end as usize..].iter().position(|it| *it != 0) {
                    let at = segment.end + stray as u64;
                    return Err(Mismatch::new(at, "zeroes after the close record", "other bytes"));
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
            // Either the first sector of this batch never reached the disk, or it was lost later.
            // If another batch follows, the sector was lost: the next batch is written only after
            // the sync of this one.
            let mut later = (offset + PAGE as u64..file.len() as u64).step_by(PAGE);
            let has_batch_at =
                |at: &u64| matches!(read_batch_header(checksum, file, *at), Ok(Some(_)));
            return match later.find(has_batch_at) {
                None => Ok(NextBatch::Torn),
                Some(later) => {
                    let expected = format!("a batch, since one follows at {later}");
                    Err(Mismatch::new(offset, expected, "zeroes"))
                }
            };
        };
        self.check_chain(&header, offset)?;
        match read_records(checksum, file, offset, &header) {
            Ok(records) => Ok(NextBatch::Batch(header, records)),
            Err(damage) => {
                let sectors =
                    offset as usize..(offset + round_up_to_sector(header.length)) as usize;
                let lacks_sectors = header.zero_sectors < zero_sectors(&file[sectors.clone()]);
                let nothing_follows = is_zero(&file[sectors.end..]);
                if lacks_sectors && nothing_follows { Ok(NextBatch::Torn) } else { Err(damage) }
            }
        }
    }

    /// Checks that a batch has the next sequence number, and stores the checksum of the previous
    /// batch.
    fn check_chain(&self, header: &BatchHeader, offset: u64) -> Result<(), Mismatch> {
        let Some(before) = self.last_batch else { return Ok(()) };
        let expected = (before.next_sequence(), before.crc);
        let found = (header.sequence, header.previous);
        if expected == found {
            return Ok(());
        }
        let print = |(sequence, crc): (u64, u32)| format!("batch {sequence} after {crc:08x}");
        Err(Mismatch::new(offset + 8, print(expected), print(found)))
    }

    /// Adds the records of a batch. `before` lists the earlier batches of its segment. Returns
    /// whether the batch closes the segment.
    fn add_batch(
        &mut self,
        before: &[(u64, BatchHeader)],
        offset: u64,
        records: &[Record<&[u8]>],
    ) -> Result<bool, Mismatch> {
        if before.is_empty()
            && records.first().is_none_or(|record| record.kind != RecordKind::State)
        {
            let expected = "a segment that begins with a state record";
            return Err(Mismatch::new(offset, expected, "another record, or none"));
        }
        let mut closes_segment = false;
        for record in records {
            let record = LogRecord::decode(record)
                .map_err(|malformed| Mismatch::new(offset, "a valid record", malformed.0))?;
            closes_segment |= record == LogRecord::Close;
            self.add(record).map_err(|mismatch| Mismatch { offset, ..mismatch })?;
        }
        if closes_segment && has_data(records) {
            return Err(Mismatch::new(offset, "only a close record", "other records as well"));
        }
        Ok(closes_segment)
    }

    fn add(&mut self, record: LogRecord) -> Result<(), Mismatch> {
        let segment = self.segments.last_mut().expect("records are read from a segment");
        let state = match &mut self.state {
            Some(state) => state,
            empty => {
                let initial = LogState::from_state_record(&record)
                    .ok_or_else(|| Mismatch::new(0, "a state record", "another one"))?;
                segment.previous_entry = initial.positions.last();
                *empty = Some(initial);
                return Ok(());
            }
        };
        state.add(&record)?;
        if let LogRecord::Entry(entry) = record {
            segment.highest_index = segment.highest_index.max(entry.index());
            self.entries.push(entry);
            return Ok(());
        }
        // After a truncation, or when a new log begins, drop the entries that are no longer in the
        // log.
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

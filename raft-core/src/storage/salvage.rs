//! Reads whatever is readable in a damaged log. Changes nothing.
//!
//! Bytes that cannot be read are a *gap*. A gap can hide a vote, a truncation or entries, so after
//! one nothing is known until records say it again.

use std::sync::Arc;

use bytes::Bytes;

use super::KEPT_SUFFIX;
use super::disk::Disk;
use super::error::StorageError;
use super::format::{
    BATCH_HEADER_BYTES, BatchHeader, HeaderError, PAGE, PayloadProof, Record, RecordKind, SECTOR,
    SegmentChecksum, SegmentHeader, count_zero_sectors, is_zero, read_batch_header,
    read_record_head, read_records, round_up_to_sector,
};
use super::meta::Meta;
use super::packs::segments_without_index;
use super::records::LogRecord;
use super::segment::{WAL_DIR, segment_path, sequence_of};
use super::snapshot::{FileOwner, SnapshotStore};
use super::stop_mark;
use crate::membership::Membership;
use crate::types::{ClusterId, HardState, Index, LogPosition, NodeId, Payload, Term};
use crate::values::table::PACK_BYTES_MAX;
use crate::values::{VALUE_BYTES_MAX, ValueId, ValueStore};
use crate::yielding::yield_if_due;

/// A longer file is no segment.
const SEGMENT_BYTES_MAX: u64 = 16 << 30;

/// What one record says about an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryCopy {
    pub position: LogPosition,
    /// The term of the entry before it; unknown after a gap.
    pub previous_term: Option<Term>,
    /// `None` if it is damaged.
    pub payload: Option<Payload>,
}

/// Reads segments, oldest first.
#[derive(Default)]
pub(crate) struct Salvage {
    /// The entries in the order of their records, also those that were truncated later.
    pub copies: Vec<EntryCopy>,
    /// For the entries whose payload is damaged.
    pub proofs: Vec<(LogPosition, PayloadProof)>,
    damaged_payloads: Vec<Bytes>,
    /// That of the newest snapshot mark, in case the snapshot is lost.
    pub membership: Option<(LogPosition, Membership)>,
    hard_state: Option<HardState>,
    pub last_entry: Option<LogPosition>,
    last_batch: Option<BatchHeader>,
    /// The segment that a close record has announced.
    expected_segment: Option<u64>,
    is_last_batch_damaged: bool,
    /// Whether valid records disagree. No disk does that.
    has_contradiction: bool,
    /// How far the log reached at the last clean stop, at least.
    committed: Index,
}

/// The sequences of all segments, oldest first.
pub(crate) fn segments(disk: &dyn Disk) -> Result<Vec<u64>, StorageError> {
    let names = disk.list(WAL_DIR).map_err(disk.error_mapper("list", WAL_DIR))?;
    Ok(names.iter().filter_map(|name| sequence_of(name)).collect())
}

/// Whose directory this is, even if META is lost.
pub(crate) fn owner_of(disk: &Arc<dyn Disk>) -> Option<FileOwner> {
    if let Ok(Some(meta)) = Meta::load_up_to_level(&**disk, u32::MAX) {
        return Some(FileOwner { cluster: meta.cluster?, node: meta.node_id });
    }
    let in_log = segments(&**disk)
        .ok()?
        .into_iter()
        .find_map(|sequence| Some(header_of(&**disk, &segment_path(sequence))?.owner));
    in_log.or_else(|| {
        // A snapshot names its owner when it refuses another.
        let refusal = |cluster| {
            let owner = FileOwner { cluster, node: NodeId(0) };
            SnapshotStore::open_read_only(Arc::clone(disk), owner).check_owners_and_formats().err()
        };
        let StorageError::ForeignCluster { found: cluster, .. } = refusal(ClusterId(0))? else {
            return None;
        };
        let StorageError::ForeignNode { found: node, .. } = refusal(cluster)? else { return None };
        Some(FileOwner { cluster, node })
    })
}

fn header_of(disk: &dyn Disk, path: &str) -> Option<SegmentHeader> {
    SegmentHeader::decode(disk.read_small(path, PAGE - 1).ok()??.get(..PAGE)?).ok()
}

/// The segments that repairs have kept, each with its sequence.
pub(super) fn kept_segments(disk: &dyn Disk) -> Result<Vec<(u64, String)>, StorageError> {
    let names = disk.list(WAL_DIR).map_err(disk.error_mapper("list", WAL_DIR))?;
    let kept = names.iter().filter_map(|name| {
        Some((sequence_of(name.strip_suffix(KEPT_SUFFIX)?)?, format!("{WAL_DIR}/{name}")))
    });
    Ok(kept.collect())
}

/// Gives the store the values that it wants and the log still has, also in the files that a repair has
/// kept, and in linked segments without an index.
pub(crate) fn supply_values(disk: &dyn Disk, owner: FileOwner, store: &ValueStore) {
    let in_log = disk.list(WAL_DIR).unwrap_or_default().into_iter().filter_map(|name| {
        Some((sequence_of(name.trim_end_matches(KEPT_SUFFIX))?, format!("{WAL_DIR}/{name}")))
    });
    // What is found waits in memory. The rest is sought when that has reached a pack.
    let has_room = |_: &String| store.table().due_bytes < 2 * PACK_BYTES_MAX;
    let linked = segments_without_index(store).into_iter().take_while(has_room);
    let linked = linked.map(|path| (header_of(disk, &path).map_or(0, |it| it.sequence), path));
    for (sequence, path) in in_log.chain(linked).take_while(|_| !store.table().wanted.is_empty()) {
        // A running node may have removed the file meanwhile.
        for (id, value) in values_in(disk, owner, store, sequence, &path).unwrap_or_default() {
            store.table().supply(id, &value);
        }
    }
}

/// The values that the commands of a segment may have added to the store. Damaged commands count too,
/// because an id is the hash of its value.
pub(super) fn values_in(
    disk: &dyn Disk,
    owner: FileOwner,
    store: &ValueStore,
    sequence: u64,
    path: &str,
) -> Result<Vec<(ValueId, Bytes)>, StorageError> {
    let Some(values_of) = store.sources().values_of_command.clone() else { return Ok(Vec::new()) };
    let mut salvage = Salvage::default();
    salvage.read_file(disk, owner, sequence, path.to_owned())?;
    let commands = salvage.copies.into_iter().filter_map(|copy| match copy.payload {
        Some(Payload::Command(command)) => Some(command),
        _ => None,
    });
    let values = commands.chain(salvage.damaged_payloads).flat_map(|command| {
        yield_if_due();
        values_of(&command)
    });
    let values = values.filter(|value| value.len() <= VALUE_BYTES_MAX);
    Ok(values.map(|value| (ValueId::of(&value), value)).collect())
}

impl Salvage {
    /// Reads the whole log.
    pub fn of_log(disk: &dyn Disk, owner: FileOwner) -> Result<Salvage, StorageError> {
        let committed = stop_mark::load(disk, owner.node)?;
        let mut salvage = Salvage { committed, ..Salvage::default() };
        for sequence in segments(disk)? {
            salvage.read_segment(disk, owner, sequence)?;
        }
        Ok(salvage)
    }

    /// Term, vote and last entry, if no damage can hide later ones.
    pub fn end(&self) -> Option<(HardState, LogPosition)> {
        let is_whole = self.expected_segment.is_none() && !self.is_last_batch_damaged;
        let last_entry = self.last_entry.filter(|it| self.committed <= it.index);
        self.hard_state.zip(last_entry).filter(|_| is_whole && !self.has_contradiction)
    }

    pub fn read_segment(
        &mut self,
        disk: &dyn Disk,
        owner: FileOwner,
        sequence: u64,
    ) -> Result<(), StorageError> {
        self.read_file(disk, owner, sequence, segment_path(sequence))
    }

    fn read_file(
        &mut self,
        disk: &dyn Disk,
        owner: FileOwner,
        sequence: u64,
        path: String,
    ) -> Result<(), StorageError> {
        let file = disk.open(&path).map_err(disk.error_mapper("open", &path))?;
        let length = file.len().map_err(disk.error_mapper("read", &path))?;
        let length = if length <= SEGMENT_BYTES_MAX { length as usize } else { 0 };
        let mut bytes = vec![0; length.next_multiple_of(PAGE).max(2 * PAGE)];
        file.forget_cached();
        if file.read_at(0, &mut bytes[..length]).is_err() {
            for (offset, page) in (0..).step_by(PAGE).zip(bytes[..length].chunks_mut(PAGE)) {
                match file.read_at(offset, page).map_err(disk.error_mapper("read", &path)) {
                    // Zeroes would look like the end of the log.
                    Err(error) if error.is_damage() => page.fill(0xff),
                    result => result?,
                }
            }
        }
        let header = SegmentHeader::decode(&bytes[..PAGE]);
        let is_newer = matches!(header, Err(HeaderError::NewerFormat { .. }));
        let header = header.ok();
        let is_ours = header.is_some_and(|it| (it.owner, it.sequence) == (owner, sequence));
        let is_intact = is_ours && header.is_some_and(|it| it.length == length as u64);
        let is_unused = is_zero(&bytes[PAGE..]);
        let follows = match self.expected_segment.take() {
            Some(expected) => expected == sequence && (is_intact || !is_unused),
            None => is_unused,
        };
        if !follows {
            self.note_gap();
        }
        if is_unused {
            return Ok(());
        }
        let is_readable = |checksum: &SegmentChecksum| {
            let batch = read_batch_header(checksum, &bytes, PAGE as u64).ok().flatten();
            batch.is_some_and(|it| {
                read_record_head(checksum, it.sequence, &bytes[PAGE..], BATCH_HEADER_BYTES).is_ok()
            })
        };
        let checksum = match header.map(|it| SegmentChecksum::new(it.salt)) {
            Some(checksum) if is_ours => Some(checksum),
            // The whole file belongs elsewhere, and not just its first sector.
            Some(checksum) if is_readable(&checksum) => None,
            _ => Some(SegmentChecksum::of_first_batch(&bytes[PAGE..])).filter(is_readable),
        };
        let Some(checksum) = checksum.filter(|_| !is_newer) else {
            self.note_gap();
            return Ok(());
        };
        let end = self.read_batches(&checksum, &bytes, sequence);
        // A file that was cut short may have lost batches.
        let ends_with_zeroes = end + SECTOR <= length && is_zero(&bytes[end..]);
        if !is_intact && !ends_with_zeroes && self.expected_segment.is_none() {
            self.note_gap();
        }
        Ok(())
    }

    /// Returns the offset after the last batch. A torn batch is left out, as in `recovery`.
    fn read_batches(&mut self, checksum: &SegmentChecksum, file: &[u8], segment: u64) -> usize {
        let header_at = |offset: usize| read_batch_header(checksum, file, offset as u64);
        let mut offset = PAGE;
        while offset < file.len() && self.expected_segment.is_none() {
            let expected = self.last_batch.map(|it| (it.next_sequence(), it.crc));
            let Ok(Some(header)) = header_at(offset) else {
                let mut later = (offset + PAGE..file.len()).step_by(PAGE);
                let next = later.find_map(|at| Some((at, header_at(at).ok()??.sequence)));
                if next.is_none() && header_at(offset).is_ok() {
                    break;
                }
                let end = next.map_or(file.len(), |(at, _)| at);
                let sequence = expected.map(|it| it.0).or(next.map(|it| it.1.wrapping_sub(1)));
                self.note_gap();
                self.read_records(checksum, sequence.unwrap_or(1), &file[offset..end], segment);
                self.note_gap();
                offset = end;
                continue;
            };
            let is_damaged = read_records(checksum, file, offset as u64, &header).is_err();
            let (batch, rest) = file[offset..].split_at(round_up_to_sector(header.length) as usize);
            if expected != Some((header.sequence, header.previous_crc)) {
                self.note_gap();
            }
            if is_damaged && header.zero_sector_count < count_zero_sectors(batch) && is_zero(rest) {
                break;
            }
            self.read_records(checksum, header.sequence, &batch[..header.length as usize], segment);
            (self.last_batch, self.is_last_batch_damaged) = (Some(header), is_damaged);
            offset += header.padded_length() as usize;
        }
        offset
    }

    fn read_records(
        &mut self,
        checksum: &SegmentChecksum,
        sequence: u64,
        batch: &[u8],
        segment: u64,
    ) {
        let mut offset = BATCH_HEADER_BYTES;
        while offset < batch.len() {
            let may_be_head = matches!(batch[offset..], [1..=6, 0..=3, 0, 0, ..]);
            match may_be_head.then(|| read_record_head(checksum, sequence, batch, offset)) {
                Some(Ok((record, damage))) => {
                    self.add_record(&record, damage.is_none(), segment);
                    if damage.is_some() && record.kind == RecordKind::Entry {
                        let position = LogPosition::new(Index(record.index), Term(record.term));
                        self.proofs
                            .push((position, PayloadProof::of(checksum, sequence, batch, offset)));
                        self.damaged_payloads.push(Bytes::copy_from_slice(record.payload));
                    }
                    offset += record.length() as usize;
                }
                _ => {
                    self.note_gap();
                    offset += 1;
                }
            }
        }
    }

    fn add_record(&mut self, record: &Record<&[u8]>, has_payload: bool, segment: u64) {
        let position = LogPosition::new(Index(record.index), Term(record.term));
        let decoded = has_payload.then(|| LogRecord::decode(record));
        self.has_contradiction |= matches!(decoded, Some(Err(_)));
        let mark = match &decoded {
            Some(Ok(LogRecord::SnapshotMark { meta, .. })) => Some(meta),
            Some(Ok(LogRecord::State { marked_snapshots, .. })) => marked_snapshots.last(),
            _ => None,
        };
        mark.inspect(|meta| self.membership = Some((meta.position, meta.membership.clone())));
        match (record.kind, decoded.and_then(Result::ok)) {
            (_, Some(LogRecord::HardState(new))) => {
                self.has_contradiction |= self.hard_state.is_some_and(|old| {
                    new.term < old.term || new.term == old.term && old.vote.is_some() && old != new
                });
                self.hard_state = Some(new);
            }
            (RecordKind::HardState, _) => self.hard_state = None,
            (RecordKind::State, state) => {
                self.has_contradiction |=
                    self.last_entry.replace(position).is_some_and(|it| it != position);
                if let Some(LogRecord::State { hard_state, .. }) = state {
                    self.has_contradiction |=
                        self.hard_state.replace(hard_state).is_some_and(|it| it != hard_state);
                }
            }
            (RecordKind::Entry, entry) => {
                let last = self.last_entry.replace(position);
                let previous = last.filter(|it| {
                    Some(it.index.0) == record.index.checked_sub(1) && it.term <= position.term
                });
                self.has_contradiction |= previous != last;
                let payload =
                    if let Some(LogRecord::Entry(it)) = entry { Some(it.payload) } else { None };
                self.copies.push(EntryCopy {
                    position,
                    previous_term: previous.map(|it| it.term),
                    payload,
                });
            }
            (RecordKind::SnapshotMark, _) if record.sub_kind == 0 => {}
            (RecordKind::SnapshotMark | RecordKind::Truncate, _) => {
                self.last_entry = Some(position)
            }
            (RecordKind::Close, _) => self.expected_segment = Some(segment.saturating_add(1)),
        }
    }

    fn note_gap(&mut self) {
        (self.hard_state, self.last_entry) = (None, None);
    }
}

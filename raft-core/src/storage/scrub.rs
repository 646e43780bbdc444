//! Reads all files of a running node again and again, so that damage is found while the node still
//! has its state. Each file is checked against its own checksums, and against what the node knows of
//! it, so that another valid file cannot pass for it. The scrubber only reports to [`Findings`]: a new snapshot retires a damaged segment
//! or snapshot, and peers replace a damaged value.

use std::time::Duration;

use super::LevelMark;
use super::disk::DiskFile;
use super::error::StorageError;
use super::format::{
    Mismatch, PAGE, RecordKind, SECTOR, SegmentChecksum, SegmentHeader, decode_batch_header,
    read_records,
};
use super::segment::{open_segment, segment_path};
use super::snapshot::{self, SnapshotReader, SnapshotStore};
use crate::integrity::{FileId, Findings};
use crate::values::ValueId;
use crate::yielding::yield_if_due;

/// About how much one step reads.
const STEP_BYTES: u64 = 1 << 20;
/// The pause between two steps is this part of the pause between two passes.
const STEPS_PER_INTERVAL: u32 = 60;

/// Goes through the files in *passes*, a step at a time. It can run on any thread.
pub struct Scrubber {
    snapshots: SnapshotStore,
    meta: LevelMark,
    interval: Duration,
    /// The files that this pass has yet to read, the next one last.
    files: Vec<FileId>,
    cursor: Option<Cursor>,
    /// Whether the current file is being read for the second time. An error may be transient.
    is_retrying: bool,
}

enum Cursor {
    Segment { file: Box<dyn DiskFile>, header: SegmentHeader, offset: u64 },
    Snapshot(Box<SnapshotReader>),
    Pack(u32, std::vec::IntoIter<ValueId>),
}

impl Scrubber {
    /// The default pause between two passes. With it, the scrubber reads 1 MiB a second.
    pub const INTERVAL: Duration = Duration::from_secs(60);

    /// A scrubber whose first step is due after `interval`.
    pub fn new(snapshots: SnapshotStore, meta: LevelMark, interval: Duration) -> Scrubber {
        Scrubber { snapshots, meta, interval, files: Vec::new(), cursor: None, is_retrying: false }
    }

    /// Reads a little, and returns the pause before the next step.
    pub fn step(&mut self) -> Duration {
        if self.files.is_empty() {
            self.begin_pass();
        }
        let Some(&file) = self.files.last() else { return self.interval };
        match self.read_more(file) {
            Ok(true) => {}
            Err(_) if !self.is_retrying => (self.cursor, self.is_retrying) = (None, true),
            result => {
                result.err().inspect(|it| self.findings().add(file, &it.message_without_advice()));
                (self.cursor, self.is_retrying) = (None, false);
                self.files.pop();
            }
        }
        if !self.files.is_empty() {
            return self.interval / STEPS_PER_INTERVAL;
        }
        self.findings().note_pass();
        self.interval
    }

    fn findings(&self) -> &Findings {
        self.snapshots.findings()
    }

    fn begin_pass(&mut self) {
        if let Some(damage) = self.meta.scrub() {
            self.findings()
                .note(format!("{}; it was written anew", damage.message_without_advice()));
        }
        self.files = self.findings().files();
        if let Some(table) = self.snapshots.packs().map(|it| it.store().table()) {
            let packs = table.packs.iter().filter(|(_, pack)| !pack.is_being_written);
            self.files.extend(packs.map(|(number, _)| FileId::Pack(*number)));
        }
        self.files.reverse();
    }

    /// Returns whether the file has more to read.
    fn read_more(&mut self, id: FileId) -> Result<bool, StorageError> {
        if !self.findings().is_worth_reading(id) {
            return Ok(false);
        }
        let mut cursor = self.cursor.take().map_or_else(|| self.open(id), Ok)?;
        let has_more = match &mut cursor {
            Cursor::Segment { file, header, offset } => {
                self.read_batches(&**file, header, offset).map_err(|it| {
                    let path = self.snapshots.disk().display_path(&segment_path(header.sequence));
                    StorageError::damage(path, it.offset, it.expected, it.found)
                })?
            }
            Cursor::Snapshot(reader) => reader.check_next_bytes(STEP_BYTES)?,
            Cursor::Pack(number, ids) => self.read_values(*number, ids),
        };
        self.cursor = Some(cursor);
        Ok(has_more)
    }

    fn open(&self, id: FileId) -> Result<Cursor, StorageError> {
        let disk = self.snapshots.disk();
        let check = |path: String, name: &str, found: u64| match self.findings().fingerprint(id) {
            Some(known) if known != found => {
                let [known, found] = [known, found].map(|it| format!("the {name} {it:016x}"));
                Err(StorageError::damage(disk.display_path(&path), 0, known, found))
            }
            _ => Ok(()),
        };
        Ok(match id {
            FileId::Segment(sequence) => {
                disk.prepare_scrub(&segment_path(sequence))?;
                let (header, file) = open_segment(disk, self.snapshots.owner(), sequence)?;
                // The log may be replacing an empty segment by a larger one.
                if (PAGE as u64) < self.findings().synced_bytes(sequence) {
                    check(segment_path(sequence), "salt", header.salt)?;
                }
                Cursor::Segment { file, header, offset: PAGE as u64 }
            }
            FileId::Snapshot(position) => {
                disk.prepare_scrub(&snapshot::path_of(position))?;
                let reader = self.snapshots.reader(position)?;
                check(snapshot::path_of(position), "digest", reader.meta().digest)?;
                Cursor::Snapshot(Box::new(reader))
            }
            FileId::Pack(number) => {
                let packs = self.snapshots.packs().expect("the pack was listed");
                let (ids, damage) = packs.begin_scrub(number);
                damage.inspect(|why| self.findings().note(format!("{why}; it is rewritten")));
                Cursor::Pack(number, ids.into_iter())
            }
        })
    }

    fn read_batches(
        &self,
        file: &dyn DiskFile,
        segment: &SegmentHeader,
        offset: &mut u64,
    ) -> Result<bool, Mismatch> {
        let (checksum, mut batch) = (SegmentChecksum::new(segment.salt), Vec::new());
        let (step_end, synced_end) =
            (*offset + STEP_BYTES, self.findings().synced_bytes(segment.sequence));
        while *offset < step_end.min(synced_end) {
            let at = *offset;
            let read_up_to = |batch: &mut Vec<u8>, length: usize| {
                let known = batch.len();
                batch.resize(length, 0);
                let result = file.read_at(at + known as u64, &mut batch[known..]);
                result.map_err(|error| Mismatch::new(at, "a batch", error.to_string()))
            };
            batch.clear();
            read_up_to(&mut batch, PAGE)?;
            let header =
                decode_batch_header(&checksum, &batch[..SECTOR], at, segment.length.max(at))?;
            let header = header.ok_or_else(|| Mismatch::new(at, "a batch", "zeroes"))?;
            read_up_to(&mut batch, header.padded_length() as usize)?;
            let records = read_records(&checksum, &batch, 0, &header)
                .map_err(|it| Mismatch { offset: at + it.offset, ..it })?;
            if records.iter().any(|it| it.kind == RecordKind::Close) {
                return Ok(false);
            }
            *offset += header.padded_length();
            yield_if_due();
        }
        Ok(*offset < synced_end)
    }

    fn read_values(&self, pack: u32, ids: &mut impl Iterator<Item = ValueId>) -> bool {
        let (store, mut bytes) = (self.snapshots.packs().expect("the pack was listed").store(), 0);
        ids.any(|id| {
            store.scrub(id, pack);
            yield_if_due();
            bytes += id.length() as u64;
            STEP_BYTES <= bytes
        })
    }
}

/// Reports the segments and snapshots that a start could read only thanks to their labels.
pub(super) fn report_hidden_damage(snapshots: &SnapshotStore) {
    for file in snapshots.findings().files() {
        let path = match file {
            FileId::Segment(sequence) => segment_path(sequence),
            FileId::Snapshot(position) => snapshot::path_of(position),
            FileId::Pack(_) => continue,
        };
        if let Err(damage) = snapshots.disk().check_hidden(&path) {
            snapshots.findings().add(file, &damage.message_without_advice());
        }
    }
}

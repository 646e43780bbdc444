//! Makes a closed segment of the log a pack, so that its values are not written again. The segment gets
//! a second name among the packs, and an index beside it. The log and the packs each remove only their
//! own name.
//!
//! A value is found in a segment if it is a slice of a command that was written there. The commands
//! are kept for that, but no longer than the log in memory keeps them.

use std::collections::{BTreeMap, VecDeque};
use std::io::ErrorKind;
use std::num::NonZeroU32;

use bytes::Bytes;

use super::format::{self, Contents};
use super::write::NewPack;
use super::{INDEX_SUFFIX, LINK_SUFFIX, Packs, path_of};
use crate::integrity::FileId;
use crate::storage::error::StorageError;
use crate::storage::format::{BATCH_HEADER_BYTES, RECORD_HEADER_BYTES, Record, RecordKind};
use crate::storage::segment::segment_path;
use crate::values::table::{LinkedSegment, after, packed_bytes};
use crate::values::{VALUES_PER_LOCK, lock};

/// Smaller commands are not worth remembering.
const COMMAND_BYTES_MIN: usize = 1 << 10;

/// A file of the log.
#[derive(Clone, Copy, Default)]
pub(in crate::storage) struct SegmentFile {
    pub sequence: u64,
    pub bytes: u64,
    pub inode: Option<u64>,
}

/// The segments that have large commands after the newest snapshot, oldest first.
#[derive(Default)]
pub(super) struct RecentSegments {
    segments: VecDeque<RecentSegment>,
    /// The segment of the last batch. No earlier one is written again, not even by a start.
    current_sequence: u64,
    /// Whether the file system has refused a link, or made one that looks like another file.
    is_refused: bool,
}

pub(crate) struct RecentSegment {
    file: SegmentFile,
    /// Each with the index of its entry, and its offset in the file.
    commands: Vec<(u64, u64, Bytes)>,
}

impl Packs {
    /// Notes a batch that is durable at `offset` of a segment.
    pub(in crate::storage) fn note_batch(
        &self,
        file: SegmentFile,
        offset: u64,
        records: &[Record<Bytes>],
    ) {
        if !self.store.may_link() {
            return;
        }
        let RecentSegments { segments, current_sequence, is_refused: false } =
            &mut *lock(&self.recent)
        else {
            return;
        };
        *current_sequence = file.sequence;
        let mut offset = offset + BATCH_HEADER_BYTES as u64;
        for record in records {
            let is_kept: Option<&dyn Fn(u64) -> bool> = match record.kind {
                RecordKind::Truncate => Some(&|index| index <= record.index),
                RecordKind::SnapshotMark => {
                    Some(&|index| record.index < index && record.sub_kind == 0)
                }
                _ => None,
            };
            if let Some(is_kept) = is_kept {
                segments
                    .iter_mut()
                    .for_each(|it| it.commands.retain(|(index, ..)| is_kept(*index)));
                segments.retain(|it| !it.commands.is_empty());
            } else if record.kind == RecordKind::Entry && COMMAND_BYTES_MIN <= record.payload.len()
            {
                if segments.back().is_none_or(|it| it.file.sequence != file.sequence) {
                    segments.push_back(RecentSegment { file, commands: Vec::new() });
                }
                let command =
                    (record.index, offset + RECORD_HEADER_BYTES as u64, record.payload.clone());
                segments.back_mut().expect("it was just added").commands.push(command);
            }
            offset += record.length();
        }
    }

    /// Takes the oldest closed segment with entries up to `index`.
    pub(crate) fn take_closed_segment(&self, index: u64) -> Option<RecentSegment> {
        let RecentSegments { segments, current_sequence, .. } = &mut *lock(&self.recent);
        let oldest = segments.front()?;
        let is_closed = oldest.file.sequence < *current_sequence;
        (is_closed && oldest.commands[0].0 <= index).then(|| segments.pop_front())?
    }

    /// Makes the segment a pack, if at least half of that would be live. Otherwise, or if the file
    /// cannot be linked, its values stay unpacked.
    pub(crate) fn link(&self, segment: &RecentSegment) -> Result<(), StorageError> {
        let (file, contents) = (segment.file, self.unpacked_values_in(segment));
        let index = format::encode_link_index(self.owner, file.sequence, &contents);
        let live_bytes: u64 = contents.iter().map(|(id, _)| packed_bytes(*id)).sum();
        let file_bytes = file.bytes + index.len() as u64;
        let table = self.store.table();
        // The live half of a pack has to fit into the room that is kept for a merge.
        if 2 * live_bytes < file_bytes
            || 2 * table.pack_bytes() < file.bytes
            || table.findings.has(FileId::Segment(file.sequence))
        {
            return Ok(());
        }
        drop(table);
        // The values are about to leave the memory.
        if !self.segment_has(file.sequence, &contents) {
            return Ok(());
        }

        let mut pack = NewPack::create(self, INDEX_SUFFIX)?;
        let path = path_of(pack.number, LINK_SUFFIX);
        let linked = self
            .disk
            .link(&segment_path(file.sequence), &path)
            .and_then(|()| self.disk.open(&path));
        // Somebody may have put another file in its place.
        match linked {
            Ok(it) if it.inode() == file.inode && it.len().is_ok_and(|it| it == file.bytes) => {
                // The log is written past the cache, which may have outdated zeroes.
                it.forget_cached();
            }
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StorageFull) => {
                return Ok(());
            }
            refused => {
                let why = refused
                    .err()
                    .map_or("it looks like another file".to_owned(), |it| it.to_string());
                log::info!(
                    "values are copied from now on, because a segment cannot be linked: {why}"
                );
                *lock(&self.recent) = RecentSegments { is_refused: true, ..Default::default() };
                return Ok(());
            }
        }
        let mut table = self.store.table();
        // The remover may have begun before the link was made, and be shortening the file.
        if file.sequence <= table.removed_sequence {
            drop(table);
            return Ok(());
        }
        table.counts.file_bytes += file.bytes;
        let linked = LinkedSegment { pack: pack.number, bytes: file.bytes };
        table.linked_segments.insert(file.sequence, linked);
        let entry = table.pack_mut(pack.number);
        (entry.file_bytes, entry.value_bytes) = (file.bytes, file_bytes.saturating_sub(live_bytes));
        drop(table);
        pack.publish(&index)?;
        self.set_places(pack.number, contents);
        Ok(())
    }

    /// The log is about to remove its segments up to this one.
    pub(in crate::storage) fn note_removal(&self, sequence: u64) {
        let mut table = self.store.table();
        table.removed_sequence = sequence;
        table.linked_segments.retain(|linked, _| sequence < *linked);
    }

    /// In the order of their offsets.
    fn unpacked_values_in(&self, segment: &RecentSegment) -> Contents {
        let by_address =
            segment.commands.iter().map(|(_, at, it)| (it.as_ptr().addr(), (*at, it.len())));
        let (by_address, mut contents, mut last) =
            (BTreeMap::from_iter(by_address), Vec::new(), None);
        let offset_of = |value: &Bytes| {
            let address = value.as_ptr().addr();
            let (start, (offset, length)) = by_address.range(..=address).next_back()?;
            let offset = u32::try_from(offset + (address - start) as u64).ok();
            NonZeroU32::new(offset.filter(|_| address + value.len() <= start + length)?)
        };
        loop {
            let table = self.store.table();
            for (id, value) in table.unpacked.range(after(last.take())).take(VALUES_PER_LOCK) {
                contents.extend(offset_of(value).map(|offset| (*id, offset)));
                last = Some(*id);
            }
            if last.is_none() {
                drop(table);
                contents.sort_by_key(|(_, offset)| *offset);
                return contents;
            }
        }
    }
}

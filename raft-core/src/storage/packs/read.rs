//! Reads the index of a pack, and single values.

use std::collections::BTreeSet;
use std::io;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::format::{self, Contents, HEADER_BYTES, LINK_HEAD_BYTES, TRAILER_BYTES};
use super::{
    INDEX_SUFFIX, LINK_SUFFIX, PACK_SUFFIX, Packs, file_names, name_of, path_of, suffixes_of,
};
use crate::integrity::FileId;
use crate::storage::disk::{Disk, DiskFile};
use crate::storage::error::StorageError;
use crate::storage::format::PAGE;
use crate::storage::segment::segment_path;
use crate::values::table::{LinkedSegment, PACK_BYTES_MAX, Pack, Place, packed_bytes};
use crate::values::{PackReader, ValueId, lock};
use crate::yielding::yield_if_due;

/// How many files stay open between reads.
const OPEN_FILES_MAX: usize = 32;

/// No pack is as long as this, although its last value exceeds the limit.
const FILE_BYTES_MAX: u64 = 2 * PACK_BYTES_MAX;

pub(super) struct OpenPacks {
    disk: Arc<dyn Disk>,
    /// The most recently used last. A reader takes its file out, so readers do not wait in turn.
    files: Mutex<Vec<(u32, Box<dyn DiskFile>)>>,
}

impl OpenPacks {
    pub(super) fn new(disk: Arc<dyn Disk>) -> OpenPacks {
        OpenPacks { disk, files: Mutex::default() }
    }

    fn path_of_values(&self, pack: u32) -> String {
        let link = path_of(pack, LINK_SUFFIX);
        let is_plain = self.disk.lacks(&link) && self.disk.lacks(&path_of(pack, INDEX_SUFFIX));
        if is_plain { path_of(pack, PACK_SUFFIX) } else { link }
    }

    fn read_checked(&self, id: ValueId, place: Place) -> io::Result<Bytes> {
        let file = self.take_file(place.pack)?;
        let value = read(&*file, place.offset.get().into(), id.length())?;
        if ValueId::of(&value) != id {
            return Err(io::Error::other("the bytes do not match their hash"));
        }
        self.put_back(place.pack, file);
        Ok(value.into())
    }

    fn take_file(&self, pack: u32) -> io::Result<Box<dyn DiskFile>> {
        let mut files = lock(&self.files);
        let open = files.iter().rposition(|it| it.0 == pack).map(|at| files.remove(at).1);
        drop(files);
        open.map_or_else(|| self.disk.open(&self.path_of_values(pack)), Ok)
    }

    fn put_back(&self, pack: u32, file: Box<dyn DiskFile>) {
        let mut files = lock(&self.files);
        files.push((pack, file));
        if OPEN_FILES_MAX < files.len() {
            files.remove(0);
        }
    }
}

impl PackReader for OpenPacks {
    fn read(&self, id: ValueId, place: Place) -> Result<Bytes, String> {
        self.read_checked(id, place).map_err(|error| {
            let file = self.disk.display_path(&self.path_of_values(place.pack));
            format!("{file} at byte {}: {error}", place.offset)
        })
    }

    fn prefetch(&self, pack: u32, range: Range<u64>) {
        if let Ok(file) = self.take_file(pack) {
            file.prefetch(range.start, range.end - range.start);
            self.put_back(pack, file);
        }
    }

    fn close(&self, pack: u32) {
        lock(&self.files).retain(|it| it.0 != pack);
    }

    fn forget_cached(&self, pack: u32) {
        self.close(pack);
        let _ = self.disk.open(&self.path_of_values(pack)).map(|file| file.forget_cached());
    }
}

impl Packs {
    /// Reads which values a pack has. Damage is no error: what cannot be found is fetched later.
    pub(super) fn read_contents(&self, number: u32) -> Result<(Pack, Contents), StorageError> {
        let (disk, path) = (&self.disk, path_of(number, PACK_SUFFIX));
        let display_path = disk.display_path(&path);
        let file = disk.open(&path).map_err(disk.error_mapper("open", &path))?;
        let file_bytes = file.len().map_err(disk.error_mapper("read", &path))?;
        let header = read(&*file, 0, HEADER_BYTES).unwrap_or_default();
        let has_header =
            format::check_header(&header, self.owner, &display_path)? && !file.has_hidden_damage();
        if !has_header {
            self.store.report(format!("{display_path} is damaged at byte 0; it is rewritten"));
        }
        let index = read_index(&*file, file_bytes);
        let was_scanned = index.is_none();
        let contents = index.unwrap_or_else(|| {
            self.store.report(format!(
                "{display_path} has a damaged index before byte {file_bytes}; it is rewritten"
            ));
            scan(&*file, file_bytes)
        });
        let needs_rewrite = was_scanned || !has_header;
        Ok((Pack { file_bytes, needs_rewrite, was_scanned, ..Pack::default() }, contents))
    }

    /// The same for a linked segment. A crash may leave only one of its two files. So may a mistake,
    /// and therefore that file stays while any value is missing.
    pub(super) fn read_link_contents(&self, number: u32) -> Result<(Pack, Contents), StorageError> {
        let (disk, mut pack) = (&self.disk, Pack { is_link: true, ..Pack::default() });
        let mut files = Vec::new();
        for path in [INDEX_SUFFIX, LINK_SUFFIX].map(|suffix| path_of(number, suffix)) {
            let file = match disk.open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(disk.error_mapper("open", &path))?,
            };
            let bytes = file.len().map_err(disk.error_mapper("read", &path))?;
            pack.file_bytes += bytes;
            files.push((file, bytes));
        }
        let [(index, _), (segment, bytes)] = &files[..] else {
            return Ok((Pack { was_scanned: true, ..pack }, Vec::new()));
        };
        let (copies, path) =
            (self.read_link_index(number, &**index)?, path_of(number, INDEX_SUFFIX));
        pack.was_scanned = copies.is_empty();
        pack.needs_rewrite = copies.len() < 2 || files.iter().any(|it| it.0.has_hidden_damage());
        if pack.needs_rewrite {
            let path = disk.display_path(&path);
            self.store.report(format!("{path} or its segment is damaged; it is rewritten"));
        }
        let (sequence, contents) = copies.into_iter().next().unwrap_or_default();
        if disk.open(&segment_path(sequence)).is_ok_and(|it| it.inode() == segment.inode()) {
            let linked = LinkedSegment { pack: number, bytes: *bytes };
            self.store.table().linked_segments.insert(sequence, linked);
        }
        let value_bytes = contents.iter().map(|(id, _)| packed_bytes(*id)).sum();
        pack.value_bytes = pack.file_bytes.saturating_sub(value_bytes);
        Ok((pack, contents))
    }

    /// The intact copies. Fails if they are foreign or too new.
    fn read_link_index(
        &self,
        number: u32,
        file: &dyn DiskFile,
    ) -> Result<Vec<(u64, Contents)>, StorageError> {
        let (path, mut copies) =
            (self.disk.display_path(&path_of(number, INDEX_SUFFIX)), Vec::new());
        for offset in [Some(0), file.len().ok().map(|it| it / 2)].into_iter().flatten() {
            let head = read(file, offset, LINK_HEAD_BYTES).unwrap_or_default();
            if format::check_header(
                head.get(..HEADER_BYTES).unwrap_or_default(),
                self.owner,
                &path,
            )? {
                let length = format::link_index_bytes(&head).min(FILE_BYTES_MAX) as usize;
                copies.extend(
                    read(file, offset, length).ok().and_then(|it| format::decode_link_index(&it)),
                );
            }
        }
        Ok(copies)
    }

    /// The contents of a pack of either kind, and whether all else that describes it is intact too.
    fn read_again(&self, number: u32) -> Option<(Contents, bool)> {
        let open =
            |suffix| self.disk.open(&path_of(number, suffix)).ok().inspect(|it| it.forget_cached());
        if let Some(file) = open(PACK_SUFFIX) {
            let header = read(&*file, 0, HEADER_BYTES).unwrap_or_default();
            let has_header = format::check_header(&header, self.owner, "").is_ok_and(|it| it);
            let contents = read_index(&*file, file.len().ok()?)?;
            return Some((contents, has_header && !file.has_hidden_damage()));
        }
        let files = [open(INDEX_SUFFIX)?, open(LINK_SUFFIX)?];
        let mut copies = self.read_link_index(number, &*files[0]).ok()?;
        let is_intact = copies.len() == 2 && !files.iter().any(|it| it.has_hidden_damage());
        Some((copies.pop()?.1, is_intact))
    }

    /// What a pack may have, whether or not the table points there.
    pub(super) fn contents_to_search(&self, number: u32) -> Contents {
        let scanned = || {
            let file = self.disk.open(&path_of(number, PACK_SUFFIX)).ok()?;
            Some(scan(&*file, file.len().ok()?))
        };
        self.read_again(number).map(|it| it.0).or_else(scanned).unwrap_or_default()
    }

    /// Whether a segment of the log still has these unpacked values at their offsets. Reports damage.
    pub(super) fn segment_has(&self, sequence: u64, contents: &Contents) -> bool {
        let (path, mut bytes) = (segment_path(sequence), Vec::new());
        let Ok(file) = self.disk.open(&path) else { return false };
        file.forget_cached();
        let check = |(id, offset): &(ValueId, NonZeroU32)| {
            yield_if_due();
            let value = self.store.table().unpacked.get(id).cloned();
            let (Some(value), offset) = (value, offset.get().into()) else { return Ok(()) };
            bytes.resize(value.len(), 0);
            let path = || self.disk.display_path(&path);
            file.read_at(offset, &mut bytes)
                .map_err(|error| StorageError::of_read(path(), offset, error))?;
            match bytes == value {
                true => Ok(()),
                false => {
                    Err(StorageError::damage(path(), offset, format!("value {id}"), "other bytes"))
                }
            }
        };
        let Err(error) = contents.iter().try_for_each(check) else { return true };
        if error.is_damage() {
            let findings = self.store.table().findings.clone();
            findings.add(FileId::Segment(sequence), &error.message_without_advice());
        }
        false
    }

    /// Looks for wanted values in the packs whose index was unreadable at the start, since that error
    /// may have passed, or for older copies in all packs. What is found waits in memory, so one call
    /// takes no more than two packs hold.
    pub(crate) fn search(&self, searches_all: bool) {
        let table = self.store.table();
        let packs = table.packs.iter().filter(|(_, pack)| searches_all || pack.was_scanned);
        let (numbers, reader) = (Vec::from_iter(packs.map(|it| *it.0)), table.reader.clone());
        drop(table);
        for pack in numbers {
            for (id, offset) in self.read_again(pack).unwrap_or_default().0 {
                let table = self.store.table();
                if 2 * table.pack_bytes() <= table.due_bytes {
                    return;
                }
                let reader = reader.as_ref().filter(|_| table.wanted.contains(&id));
                drop(table);
                if let Some(Ok(value)) = reader.map(|it| it.read(id, Place { pack, offset })) {
                    self.store.table().supply(id, &value);
                }
            }
        }
    }

    /// Has the packs rewritten that are gone.
    pub(in crate::storage) fn report_missing(&self) {
        let is_needed = |it: &Pack| it.live_bytes != 0 && !it.needs_rewrite && !it.is_being_written;
        let table = self.store.table();
        let needed = table.packs.iter().filter(|it| is_needed(it.1));
        let mut files = Vec::from_iter(
            needed.flat_map(|(number, pack)| suffixes_of(pack).iter().map(|it| (*number, *it))),
        );
        drop(table);
        let Some(Ok(names)) = (!files.is_empty()).then(|| file_names(&*self.disk)) else {
            return;
        };
        let listed = BTreeSet::from_iter(names);
        files.retain(|&(number, suffix)| {
            !listed.contains(&name_of(number, suffix)) && self.disk.lacks(&path_of(number, suffix))
        });
        let mut table = self.store.table();
        files.retain(|(number, _)| {
            let pack = table.packs.get_mut(number).filter(|it| is_needed(it));
            pack.map(|it| it.needs_rewrite = true).is_some()
        });
        drop(table);
        if let Some((first, suffix)) = files.first() {
            let (count, file) = (files.len(), self.disk.display_path(&path_of(*first, suffix)));
            self.store
                .report(format!("{count} packs are missing, such as {file}; they are rewritten"));
            self.store.wake();
        }
    }

    /// The live values that a pack should have, for the scrubber, and whether its header or its index
    /// is newly found to be wrong. Such a pack is rewritten.
    pub(in crate::storage) fn begin_scrub(&self, number: u32) -> (Vec<ValueId>, Option<String>) {
        let mut live = Vec::new();
        self.store.scan(
            |entry| entry.place.is_some_and(|place| place.pack == number),
            |_, (id, entry)| live.extend(entry.place.map(|place| (place.offset, id))),
        );
        live.sort_unstable();
        let check = || {
            let mut index =
                self.read_again(number).filter(|(_, is_intact)| *is_intact)?.0.into_iter();
            live.iter().all(|(offset, id)| index.any(|it| it == (*id, *offset))).then_some(())
        };
        let damage = match (check().or_else(check), self.store.table().packs.get_mut(&number)) {
            (None, Some(pack)) if pack.live_bytes != 0 && !pack.needs_rewrite => {
                pack.needs_rewrite = true;
                let suffix = if pack.is_link { LINK_SUFFIX } else { PACK_SUFFIX };
                let file = self.disk.display_path(&path_of(number, suffix));
                Some(format!("{file} is missing, or has a wrong header or index"))
            }
            _ => None,
        };
        (live.into_iter().map(|(_, id)| id).collect(), damage)
    }
}

fn read_index(file: &dyn DiskFile, file_bytes: u64) -> Option<Contents> {
    let read_end = |bytes: u64| read(file, file_bytes.checked_sub(bytes)?, bytes as usize).ok();
    let index_bytes = format::index_bytes(&read_end(TRAILER_BYTES as u64)?);
    format::decode_index(&read_end(index_bytes.min(FILE_BYTES_MAX))?, file_bytes)
}

fn scan(file: &dyn DiskFile, file_bytes: u64) -> Contents {
    let mut bytes = vec![0; file_bytes.min(FILE_BYTES_MAX) as usize];
    for (number, page) in bytes.chunks_mut(PAGE).enumerate() {
        // An unreadable page costs only the values in it.
        let _ = file.read_at((number * PAGE) as u64, page);
    }
    format::scan(&bytes)
}

fn read(file: &dyn DiskFile, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_at(offset, &mut bytes).map(|()| bytes)
}

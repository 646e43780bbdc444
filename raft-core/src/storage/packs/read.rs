//! Reads the index of a pack, and single values.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;

use super::format::{self, Contents, HEADER_BYTES, TRAILER_BYTES};
use super::{Packs, file_names, number_of, path_of};
use crate::storage::disk::{Disk, DiskFile};
use crate::storage::error::StorageError;
use crate::storage::format::PAGE;
use crate::values::table::{PACK_BYTES_MAX, Pack, Place};
use crate::values::{PackReader, ValueId, lock};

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

    fn read_checked(&self, id: ValueId, place: Place) -> io::Result<Bytes> {
        let mut files = lock(&self.files);
        let open = files.iter().rposition(|it| it.0 == place.pack).map(|at| files.remove(at).1);
        drop(files);
        let file = open.map_or_else(|| self.disk.open(&path_of(place.pack)), Ok)?;
        let value = read(&*file, place.offset.get().into(), id.length())?;
        if ValueId::of(&value) != id {
            return Err(io::Error::other("the bytes do not match their hash"));
        }
        let mut files = lock(&self.files);
        files.push((place.pack, file));
        if OPEN_FILES_MAX < files.len() {
            files.remove(0);
        }
        Ok(value.into())
    }
}

impl PackReader for OpenPacks {
    fn read(&self, id: ValueId, place: Place) -> Result<Bytes, String> {
        self.read_checked(id, place).map_err(|error| {
            let file = self.disk.display_path(&path_of(place.pack));
            format!("{file} at byte {}: {error}", place.offset)
        })
    }

    fn close(&self, pack: u32) {
        lock(&self.files).retain(|it| it.0 != pack);
    }
}

impl Packs {
    /// Reads which values a pack has. Damage is no error: what cannot be found is fetched later.
    pub(super) fn read_contents(&self, number: u32) -> Result<(Pack, Contents), StorageError> {
        let (disk, path) = (&self.disk, path_of(number));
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
            let mut bytes = vec![0; file_bytes.min(FILE_BYTES_MAX) as usize];
            for (number, page) in bytes.chunks_mut(PAGE).enumerate() {
                // An unreadable page costs only the values in it.
                let _ = file.read_at((number * PAGE) as u64, page);
            }
            format::scan(&bytes)
        });
        let needs_rewrite = was_scanned || !has_header;
        Ok((Pack { file_bytes, needs_rewrite, was_scanned, ..Pack::default() }, contents))
    }

    /// Looks for wanted values in the packs whose index was unreadable at the start, since that error
    /// may have passed. What is found waits in memory, so one call takes no more than two packs hold.
    pub(crate) fn search_scanned(&self) {
        let table = self.store.table();
        let scanned = table.packs.iter().filter(|(_, pack)| pack.was_scanned);
        let (numbers, reader) = (Vec::from_iter(scanned.map(|it| *it.0)), table.reader.clone());
        drop(table);
        for pack in numbers {
            let file = self.disk.open(&path_of(pack)).ok();
            let index = file.and_then(|file| read_index(&*file, file.len().ok()?));
            for (id, offset) in index.unwrap_or_default() {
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
        let mut numbers =
            Vec::from_iter(table.packs.iter().filter(|it| is_needed(it.1)).map(|it| *it.0));
        drop(table);
        let Some(Ok(names)) = (!numbers.is_empty()).then(|| file_names(&*self.disk)) else {
            return;
        };
        let listed = BTreeSet::from_iter(names.iter().filter_map(|name| number_of(name)));
        numbers.retain(|number| !listed.contains(number) && self.disk.lacks(&path_of(*number)));
        let mut table = self.store.table();
        numbers.retain(|number| {
            let pack = table.packs.get_mut(number).filter(|it| is_needed(it));
            pack.map(|it| it.needs_rewrite = true).is_some()
        });
        drop(table);
        if let Some(first) = numbers.first() {
            let (count, file) = (numbers.len(), self.disk.display_path(&path_of(*first)));
            self.store
                .report(format!("{count} packs are missing, such as {file}; they are rewritten"));
            self.store.wake();
        }
    }

    /// The live values that a pack should have, for the scrubber, and whether its header or its index
    /// is newly found to be wrong. Such a pack is rewritten.
    pub(in crate::storage) fn begin_scrub(&self, number: u32) -> (Vec<ValueId>, Option<String>) {
        let (path, mut live) = (path_of(number), Vec::new());
        self.store.scan(
            |entry| entry.place.is_some_and(|place| place.pack == number),
            |_, (id, entry)| live.extend(entry.place.map(|place| (place.offset, id))),
        );
        live.sort_unstable();
        let check = || {
            let file = self.disk.open(&path).ok()?;
            file.forget_cached();
            let header =
                read(&*file, 0, HEADER_BYTES).ok().filter(|_| !file.has_hidden_damage())?;
            format::check_header(&header, self.owner, &path).ok().filter(|is_valid| *is_valid)?;
            let mut index = read_index(&*file, file.len().ok()?)?.into_iter();
            live.iter().all(|(offset, id)| index.any(|it| it == (*id, *offset))).then_some(())
        };
        let damage = match (check().or_else(check), self.store.table().packs.get_mut(&number)) {
            (None, Some(pack)) if pack.live_bytes != 0 && !pack.needs_rewrite => {
                pack.needs_rewrite = true;
                let file = self.disk.display_path(&path);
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

fn read(file: &dyn DiskFile, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_at(offset, &mut bytes).map(|()| bytes)
}

//! Writes values into new packs, in short steps, so that the caller can pause or stop between them.

use std::io;

use super::{INDEX_SUFFIX, PACK_DIR, PACK_SUFFIX, Packs, SUFFIXES, format, path_of};
use crate::storage::disk::{BYTES_PER_SYNC, DiskFile};
use crate::storage::error::StorageError;
use crate::values::table::{Pack, packed_bytes};
use crate::values::{ValueId, ValueStore};
use crate::yielding::yield_if_due;

/// About how many bytes are collected before they are written.
const BUFFER_BYTES: usize = 256 << 10;

/// Writes a list of values into as many packs as they need.
pub(crate) struct Packer {
    packs: Packs,
    source: ValueStore,
    ids: std::vec::IntoIter<ValueId>,
    current: Option<NewPack>,
}

/// A pack that is being written. It is removed unless it is published.
pub(super) struct NewPack {
    packs: Packs,
    pub number: u32,
    /// The final one.
    path: String,
    file: Box<dyn DiskFile>,
    file_bytes: u64,
    buffer: Vec<u8>,
    ids: Vec<ValueId>,
    value_bytes: u64,
    is_published: bool,
    /// Whether somebody has put a file at `path` meanwhile, which has to stay.
    is_name_taken: bool,
}

impl Packer {
    /// Copies values from `source`. Leaves out those that have died or cannot be read.
    pub(crate) fn new(packs: &Packs, source: &ValueStore, ids: Vec<ValueId>) -> Packer {
        Packer { packs: packs.clone(), source: source.clone(), ids: ids.into_iter(), current: None }
    }

    /// Packs values that are in memory, except those of which a pack has a good copy.
    pub(crate) fn of_unpacked(packs: &Packs, mut unpacked: Vec<ValueId>) -> Packer {
        unpacked.retain(|id| {
            yield_if_due();
            !packs.store.keep_packed_copy(*id)
        });
        Packer::new(packs, &packs.store, unpacked)
    }

    /// Writes some values, or completes a pack. Returns `false` when all values are durable.
    pub(crate) fn step(&mut self) -> Result<bool, StorageError> {
        let pack_bytes = self.packs.store.table().pack_bytes();
        let is_last = self.ids.len() == 0;
        if let Some(mut pack) = self.current.take_if(|it| is_last || pack_bytes <= it.value_bytes) {
            let index = format::encode_index(&pack.ids);
            pack.publish(&index)?;
            let contents = format::decode_index(&index, pack.file_bytes);
            let contents = contents.expect("the index describes what was written");
            self.packs.set_places(pack.number, contents);
            return Ok(!is_last);
        }
        let mut step_bytes = 0;
        for id in self.ids.by_ref() {
            let Ok(value) = self.source.read_once(id) else { continue };
            let pack = match &mut self.current {
                Some(pack) => pack,
                none => {
                    let pack = none.insert(NewPack::create(&self.packs, PACK_SUFFIX)?);
                    pack.buffer = format::encode_header(self.packs.owner);
                    pack
                }
            };
            pack.append(id, &value)?;
            step_bytes += packed_bytes(id);
            if pack_bytes <= pack.value_bytes {
                break;
            }
            if BYTES_PER_SYNC <= step_bytes {
                pack.sync()?;
                break;
            }
        }
        Ok(!is_last)
    }

    pub(crate) fn finish(mut self) -> Result<(), StorageError> {
        while self.step()? {}
        Ok(())
    }
}

impl Packs {
    /// Somebody may have put files back that were missing at the start, so the table is not enough.
    fn unused_number(&self) -> u32 {
        loop {
            let mut table = self.store.table();
            table.last_pack = table.last_pack.wrapping_add(1);
            let (number, is_listed) = (table.last_pack, table.packs.contains_key(&table.last_pack));
            drop(table);
            let has_file = |suffix: &&str| self.disk.identity(&path_of(number, suffix)).is_some();
            if !is_listed && !SUFFIXES.iter().any(has_file) {
                return number;
            }
        }
    }
}

impl NewPack {
    pub fn create(packs: &Packs, suffix: &str) -> Result<NewPack, StorageError> {
        let (disk, number) = (&packs.disk, packs.unused_number());
        let is_first = packs.store.table().packs.is_empty();
        let path = path_of(number, suffix) + ".tmp";
        let file = match (!is_first).then(|| disk.create(&path)) {
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => None,
            file => file,
        };
        if file.is_none() {
            let created = disk.create_dir(PACK_DIR).and_then(|()| disk.sync_dir(""));
            created.map_err(disk.error_mapper("create", PACK_DIR))?;
            // Any packs are gone with their folder. Rewriting them fetches their values.
            packs.store.table().packs.values_mut().for_each(|pack| pack.needs_rewrite = true);
        }
        let file = file.unwrap_or_else(|| disk.create(&path));
        let file = file.map_err(disk.error_mapper("create", &path))?;
        let pack =
            Pack { is_being_written: true, is_link: suffix == INDEX_SUFFIX, ..Pack::default() };
        packs.store.table().packs.insert(number, pack);
        Ok(NewPack {
            packs: packs.clone(),
            number,
            path: path_of(number, suffix),
            file,
            file_bytes: 0,
            buffer: Vec::new(),
            ids: Vec::new(),
            value_bytes: 0,
            is_published: false,
            is_name_taken: false,
        })
    }

    fn append(&mut self, id: ValueId, value: &[u8]) -> Result<(), StorageError> {
        format::encode_record(value, &mut self.buffer);
        self.ids.push(id);
        self.value_bytes += packed_bytes(id);
        if BUFFER_BYTES <= self.buffer.len() {
            self.flush()?;
            yield_if_due();
        }
        Ok(())
    }

    /// Ends the file with `index`, and makes it durable. Set the places of its values before the drop.
    pub fn publish(&mut self, index: &[u8]) -> Result<(), StorageError> {
        self.buffer.extend_from_slice(index);
        self.flush()?;
        self.sync()?;
        let disk = &self.packs.disk;
        self.is_name_taken = disk.identity(&self.path).is_some();
        if self.is_name_taken {
            return Err(self.error("rename", io::ErrorKind::AlreadyExists.into()));
        }
        let renamed = disk.rename(&format!("{}.tmp", self.path), &self.path);
        renamed.map_err(|error| self.error("rename", error))?;
        disk.sync_dir(PACK_DIR).map_err(disk.error_mapper("sync", PACK_DIR))?;
        self.is_published = true;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        let (offset, bytes) = (self.file_bytes, self.buffer.len() as u64);
        self.file_bytes += bytes;
        let mut table = self.packs.store.table();
        table.pack_mut(self.number).file_bytes += bytes;
        table.counts.file_bytes += bytes;
        drop(table);
        self.file.write_at(offset, &self.buffer).map_err(|error| self.error("write", error))?;
        self.buffer.clear();
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.file.sync().map_err(|error| self.error("sync", error))
    }

    fn error(&self, op: &'static str, error: io::Error) -> StorageError {
        self.packs.disk.error_mapper(op, &format!("{}.tmp", self.path))(error)
    }
}

impl Drop for NewPack {
    fn drop(&mut self) {
        if self.is_name_taken {
            let _ = self.packs.disk.remove(&format!("{}.tmp", self.path));
            return self.packs.forget(self.number);
        }
        // If the removal fails, the pack is collected like any other without live values.
        if self.is_published || self.packs.remove(self.number).is_err() {
            self.packs.store.table().pack_mut(self.number).is_being_written = false;
        }
    }
}

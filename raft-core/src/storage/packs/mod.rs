//! Packs: the immutable files that hold the [values](crate::values) of a state machine.
//!
//! A pack is written under a temporary name, synced and renamed. Only then does the table of the
//! [`ValueStore`] point to it. Nothing else records which packs exist: a start reads their indexes.

mod format;
mod read;
mod write;

use std::sync::Arc;

use self::format::Contents;
pub(crate) use self::write::Packer;
use super::disk::Disk;
use super::error::StorageError;
use super::snapshot::FileOwner;
use crate::values::table::{Place, packed_bytes};
use crate::values::{ValuePin, ValueStore};

/// The folder of the packs. It is created with the first one.
pub const PACK_DIR: &str = "values";

/// The packs of a data directory, and the store that they belong to.
#[derive(Clone)]
pub struct Packs {
    disk: Arc<dyn Disk>,
    owner: FileOwner,
    store: ValueStore,
}

impl Packs {
    /// Reads the indexes into `store`, and changes no file. The pin holds all values that were found.
    pub fn open(
        disk: Arc<dyn Disk>,
        owner: FileOwner,
        store: &ValueStore,
    ) -> Result<(Packs, ValuePin), StorageError> {
        let packs = Packs { disk, owner, store: store.clone() };
        packs.attach();
        let pin = ValuePin::new(store);
        let names = file_names(&*packs.disk)?;
        // The names are sorted, so the newer of two copies wins: it may be a repair of the older.
        for number in names.iter().filter_map(|name| number_of(name)) {
            let (pack, contents) = packs.read_contents(number)?;
            let mut table = store.table();
            table.counts.file_bytes += pack.file_bytes;
            table.packs.insert(number, pack);
            table.last_pack = number;
            drop(table);
            pin.add(contents.iter().map(|(id, _)| *id));
            packs.set_places(number, contents);
        }
        Ok((packs, pin))
    }

    /// The packs of a directory that belongs to no cluster yet. Removes those of an earlier attempt.
    pub(crate) fn create(
        disk: Arc<dyn Disk>,
        owner: FileOwner,
        store: &ValueStore,
    ) -> Result<Packs, StorageError> {
        remove_files(&*disk, |_| true)?;
        Ok(Packs::open(disk, owner, store)?.0)
    }

    /// The packs of `store`, if they are those of `owner`.
    pub(crate) fn of(disk: &Arc<dyn Disk>, owner: FileOwner, store: &ValueStore) -> Option<Packs> {
        let is_attached = store.table().owner == Some((owner.cluster, owner.node));
        is_attached.then(|| Packs { disk: Arc::clone(disk), owner, store: store.clone() })
    }

    /// Moves the unpacked values to the disk if they fill a pack. Cheap if they do not.
    pub fn spill(&self) -> Result<(), StorageError> {
        let table = self.store.table();
        if table.counts.unpacked_bytes < table.pack_bytes() {
            return Ok(());
        }
        let ids = table.unpacked.keys().copied().collect();
        drop(table);
        Packer::of_unpacked(self, ids).finish()
    }

    /// Removes all packs of a directory whose cluster could not be formed.
    pub fn discard(self) -> Result<(), StorageError> {
        remove_files(&*self.disk, |_| true)
    }

    pub(crate) fn store(&self) -> &ValueStore {
        &self.store
    }

    /// Removes a pack without live values. If a crash brings it back, it is removed again.
    pub(crate) fn remove(&self, number: u32) -> Result<(), StorageError> {
        let mut table = self.store.table();
        assert_eq!(table.pack_mut(number).live_bytes, 0, "pack {number} has live values");
        let reader = table.reader.clone();
        drop(table);
        reader.inspect(|reader| reader.close(number));
        for path in [path_of(number), temporary_path_of(number)] {
            self.disk.remove_if_exists(&path).map_err(self.disk.error_mapper("remove", &path))?;
        }
        let mut table = self.store.table();
        table.counts.file_bytes -= table.packs.remove(&number).map_or(0, |pack| pack.file_bytes);
        Ok(())
    }

    /// Makes the store read from this directory, and forget any that it has used before.
    fn attach(&self) {
        self.store.scan(
            |entry| entry.place.is_some(),
            |table, (id, _)| table.update(id, |entry| entry.place = None),
        );
        let mut table = self.store.table();
        while let Some((&position, _)) = table.pins.snapshots.first_key_value() {
            table.pins.forget_snapshot(position);
        }
        table.packs.clear();
        table.counts.file_bytes = 0;
        table.owner = Some((self.owner.cluster, self.owner.node));
        table.reader = Some(Arc::new(read::OpenPacks::new(Arc::clone(&self.disk))));
    }

    fn set_places(&self, pack: u32, contents: Contents) {
        self.store.for_each(contents, |table, (id, offset)| {
            table.pack_mut(pack).value_bytes += packed_bytes(id);
            table.set_place(id, Place { pack, offset });
        });
    }
}

/// Removes the selected files, and makes the names of the others durable.
pub(super) fn remove_files(
    disk: &dyn Disk,
    is_selected: impl Fn(&str) -> bool,
) -> Result<(), StorageError> {
    let names = file_names(disk)?;
    if names.is_empty() {
        return Ok(());
    }
    for name in names.iter().filter(|name| is_selected(name)) {
        let path = format!("{PACK_DIR}/{name}");
        disk.remove_if_exists(&path).map_err(disk.error_mapper("remove", &path))?;
    }
    disk.sync_dir(PACK_DIR).map_err(disk.error_mapper("sync", PACK_DIR))
}

/// Whether this is the name of a pack, finished or not.
pub(super) fn is_own_file(name: &str) -> bool {
    number_of(name.trim_end_matches(".tmp")).is_some()
}

fn file_names(disk: &dyn Disk) -> Result<Vec<String>, StorageError> {
    let names = disk.list(PACK_DIR).map_err(disk.error_mapper("list", PACK_DIR))?;
    Ok(names.into_iter().filter(|name| is_own_file(name)).collect())
}

fn number_of(name: &str) -> Option<u32> {
    let number = name.strip_suffix(".pack")?.parse().ok()?;
    (format!("{number:010}.pack") == name).then_some(number)
}

fn path_of(number: u32) -> String {
    format!("{PACK_DIR}/{number:010}.pack")
}

fn temporary_path_of(number: u32) -> String {
    path_of(number) + ".tmp"
}

//! Packs: the immutable files that hold the [values](crate::values) of a state machine.
//!
//! A pack is written under a temporary name, synced and renamed. Only then does the table of the
//! [`ValueStore`] point to it. Nothing else records which packs exist: a start reads their indexes.
//!
//! A segment of the log can become a pack as it is; see `link`. Such a pack has two files.

mod format;
mod link;
mod read;
mod rescue;
mod write;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use self::format::Contents;
use self::link::RecentSegments;
pub(super) use self::link::SegmentFile;
pub(crate) use self::write::Packer;
use super::disk::Disk;
use super::error::StorageError;
use super::snapshot::FileOwner;
use crate::values::table::{Pack, Place, packed_bytes};
use crate::values::{ValuePin, ValueStore};

/// The folder of the packs. It is created with the first one.
pub const PACK_DIR: &str = "values";

const PACK_SUFFIX: &str = ".pack";
const LINK_SUFFIX: &str = ".segment";
const INDEX_SUFFIX: &str = ".index";
const SUFFIXES: [&str; 3] = [PACK_SUFFIX, INDEX_SUFFIX, LINK_SUFFIX];

/// The packs of a data directory, and the store that they belong to.
#[derive(Clone)]
pub struct Packs {
    disk: Arc<dyn Disk>,
    owner: FileOwner,
    store: ValueStore,
    recent: Arc<Mutex<RecentSegments>>,
}

impl Packs {
    /// Reads the indexes into `store`, and changes no file. The pin holds all values that were found.
    pub fn open(
        disk: Arc<dyn Disk>,
        owner: FileOwner,
        store: &ValueStore,
    ) -> Result<(Packs, ValuePin), StorageError> {
        let packs = Packs { disk, owner, store: store.clone(), recent: Arc::default() };
        packs.attach();
        let pin = ValuePin::new(store);
        let names = BTreeSet::from_iter(file_names(&*packs.disk)?);
        // The numbers are sorted, so the newer of two copies wins: it may be a repair of the older.
        for number in BTreeSet::from_iter(names.iter().filter_map(|name| number_of(name))) {
            let (pack, contents) = match names.contains(&name_of(number, PACK_SUFFIX)) {
                true => packs.read_contents(number)?,
                false => packs.read_link_contents(number)?,
            };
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
        is_attached.then(|| Packs {
            disk: Arc::clone(disk),
            owner,
            store: store.clone(),
            recent: Arc::default(),
        })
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
        let (reader, suffixes) = (table.reader.clone(), suffixes_of(table.pack_mut(number)));
        drop(table);
        reader.inspect(|reader| reader.close(number));
        for path in suffixes.iter().map(|suffix| path_of(number, suffix)) {
            for path in [path.clone(), path + ".tmp"] {
                self.disk
                    .remove_if_exists(&path)
                    .map_err(self.disk.error_mapper("remove", &path))?;
            }
        }
        self.forget(number);
        Ok(())
    }

    fn forget(&self, number: u32) {
        let mut table = self.store.table();
        table.linked_segments.retain(|_, linked| linked.pack != number);
        table.counts.file_bytes -= table.packs.remove(&number).map_or(0, |pack| pack.file_bytes);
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
        table.linked_segments.clear();
        table.removed_sequence = 0;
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

/// The paths of the linked segments whose index is lost.
pub(super) fn segments_without_index(store: &ValueStore) -> Vec<String> {
    let table = store.table();
    let packs = table.packs.iter().filter(|(_, pack)| pack.is_link && pack.was_scanned);
    packs.map(|(number, _)| path_of(*number, LINK_SUFFIX)).collect()
}

/// Fails if the file with this name has the intact header of a pack that is foreign or too new.
pub(super) fn check_owner(
    disk: &dyn Disk,
    owner: FileOwner,
    name: &str,
) -> Result<(), StorageError> {
    let path = format!("{PACK_DIR}/{name}");
    let header =
        number_of(name).and_then(|_| disk.read_small(&path, format::HEADER_BYTES - 1).ok()?);
    let header = header.filter(|it| it.len() == format::HEADER_BYTES).unwrap_or_default();
    format::check_header(&header, owner, &disk.display_path(&path)).map(drop)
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
    let number = name.split_once('.')?.0.parse().ok()?;
    SUFFIXES.iter().any(|suffix| name_of(number, suffix) == name).then_some(number)
}

fn suffixes_of(pack: &Pack) -> &'static [&'static str] {
    if pack.is_link { &[INDEX_SUFFIX, LINK_SUFFIX] } else { &[PACK_SUFFIX] }
}

fn name_of(number: u32, suffix: &str) -> String {
    format!("{number:010}{suffix}")
}

fn path_of(number: u32, suffix: &str) -> String {
    format!("{PACK_DIR}/{}", name_of(number, suffix))
}

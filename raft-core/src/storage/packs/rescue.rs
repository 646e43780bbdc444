//! Checks the values of a file before it is removed. The copy of a value that stays may have rotted
//! unnoticed, so it is read from the device first. If it is bad, the file's copy takes its place.
//!
//! Finding the values of a segment means to parse and hash all of it. That is rarely needed, because
//! a snapshot lists the values that it copies out of the log.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use super::{PACK_DIR, Packer, Packs, SUFFIXES, path_of};
use crate::storage::error::StorageError;
use crate::storage::salvage;
use crate::types::Index;
use crate::values::table::{CopiedValues, Place, packed_bytes};
use crate::values::{ValueId, ValuePin};
use crate::yielding::yield_if_due;

impl Packs {
    /// Returns those of a snapshot's values that it has to copy, and lists them.
    pub(in crate::storage) fn note_copies(
        &self,
        snapshot: Index,
        ids: Vec<ValueId>,
    ) -> Vec<ValueId> {
        let mut unpacked = Vec::new();
        self.store.for_each(ids, |table, id| {
            unpacked.extend(table.unpacked.contains_key(&id).then_some(id));
        });
        if !unpacked.is_empty() {
            let mut table = self.store.table();
            let last_sequence = table.findings.log_end().sequence;
            table.copied.push(CopiedValues { snapshot, last_sequence, ids: unpacked.clone() });
        }
        unpacked
    }

    /// Reads what was copied out of the log up to this snapshot. A bad value becomes wanted.
    pub(in crate::storage) fn check_copies(&self, snapshot: Index) {
        let mut table = self.store.table();
        let removed_sequence = table.removed_sequence;
        table.copied.retain(|it| removed_sequence < it.last_sequence);
        let lists = table.copied.iter().filter(|it| it.snapshot <= snapshot);
        let ids = Vec::from_iter(lists.flat_map(|it| it.ids.iter().copied()));
        drop(table);
        self.without_good_copy(ids);
    }

    /// Makes it safe to remove a segment, after [`Packs::check_copies`].
    pub(in crate::storage) fn rescue_from_segment(
        &self,
        sequence: u64,
        path: &str,
    ) -> Result<(), StorageError> {
        let table = self.store.table();
        let is_checked = table.unlisted_sequence < sequence;
        if table.entries.is_empty() || is_checked && table.wanted.is_empty() && table.due.is_empty()
        {
            return Ok(());
        }
        drop(table);
        let copies = match salvage::values_in(&*self.disk, self.owner, &self.store, sequence, path)
        {
            Err(StorageError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
                return Ok(());
            }
            copies => BTreeMap::from_iter(copies?),
        };
        let ids = self.without_good_copy(copies.keys().copied().collect());
        ids.iter().for_each(|id| _ = self.store.table().supply(*id, &copies[id]));
        let path = self.disk.display_path(path);
        let bytes = ids.iter().copied().map(packed_bytes).sum();
        let packed = Packer::new(self, &self.store, ids.clone()).finish();
        packed.map_err(|it| it.needing(bytes, &format!("values that only {path} has")))?;
        match self.without_good_copy(ids).first() {
            Some(id) => {
                let expected = format!("a new copy of value {id} from {path}");
                Err(StorageError::damage(self.disk.display_path(PACK_DIR), 0, expected, "none"))
            }
            None => Ok(()),
        }
    }

    /// Removes a pack without live values, unless it turns out to have the last good copy of one. The
    /// value then moves back, which is no race, because only this job removes finished packs.
    pub(crate) fn collect(&self, pack: u32) -> Result<(), StorageError> {
        // A file that cannot be opened for now would seem to have nothing.
        for path in SUFFIXES.map(|suffix| path_of(pack, suffix)) {
            if let Some(error) =
                self.disk.open(&path).err().filter(|it| it.kind() != ErrorKind::NotFound)
            {
                return Err(self.disk.error_mapper("open", &path)(error));
            }
        }
        let offsets = BTreeMap::from_iter(self.contents_to_search(pack));
        let reader = self.store.table().reader.clone().expect("the packs are open");
        for id in self.without_good_copy(offsets.keys().copied().collect()) {
            let place = Place { pack, offset: offsets[&id] };
            if reader.read(id, place).is_ok() {
                self.store.for_each([id], |table, id| table.set_place(id, place));
            }
        }
        let is_empty = self.store.table().pack_mut(pack).live_bytes == 0;
        if is_empty { self.remove(pack) } else { Ok(()) }
    }

    /// Whether the packs have a good copy of each of these values.
    pub(in crate::storage) fn has_good_copies(&self, ids: Vec<ValueId>) -> bool {
        let pin = ValuePin::new(&self.store);
        pin.add(ids.iter().copied());
        self.without_good_copy(ids).is_empty()
    }

    /// Those of the values that are live, and need a copy on the disk that they do not have. One that
    /// waits for the next snapshot needs none: its entry is in the log.
    fn without_good_copy(&self, ids: Vec<ValueId>) -> Vec<ValueId> {
        let mut live = Vec::new();
        self.store.for_each(ids, |table, id| {
            live.extend(table.entries.get(&id).map(|entry| (entry.place, id)));
        });
        live.sort_unstable();
        live.dedup();
        let (reader, mut last_pack) = (self.store.table().reader.clone(), None);
        live.retain(|(place, id)| {
            yield_if_due();
            if let Some((Place { pack, .. }, reader)) = place.zip(reader.as_ref())
                && last_pack.replace(pack) != Some(pack)
            {
                reader.forget_cached(pack);
            }
            self.store.check_copy(*id);
            let table = self.store.table();
            table.wanted.contains(id) || table.due.contains(id)
        });
        live.into_iter().map(|(_, id)| id).collect()
    }
}

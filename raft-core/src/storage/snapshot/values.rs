//! The values of snapshots. Every snapshot file pins the values in its *manifest*, from before it
//! gets its name until it is durably removed.

use std::sync::Arc;

use super::{SnapshotReader, SnapshotStore, path_of};
use crate::integrity::FileId;
use crate::storage::error::StorageError;
use crate::storage::packs::{self, Packs};
use crate::storage::salvage;
use crate::types::LogPosition;
use crate::values::{ValueId, ValuePin, ValueStore, lock};

impl SnapshotStore {
    /// Connects the state machine's store to the packs of this directory. Call it before the node
    /// runs, and pass the result to `Replica::keep_values`.
    pub fn open_values(&self, store: &ValueStore) -> Result<ValuePin, StorageError> {
        let found = self.open_values_read_only(store)?;
        // The last process may have died before it synced the folders. Packs will be removed
        // because of what they show now.
        packs::remove_files(self.disk(), |name| name.ends_with(".tmp"))?;
        if !store.table().is_empty() {
            self.sync_dir()?;
        }
        for position in self.list()? {
            match self.reader(position).and_then(|mut reader| self.pin_manifest(&mut reader)) {
                Ok(Some(pin)) => pin.keep_for_snapshot(position),
                Ok(None) => {}
                // Nothing can be restored from it.
                Err(error) if error.is_damage() => {}
                Err(error) => return Err(error),
            }
        }
        // The packs that are gone may come back, so new ones get numbers far from theirs.
        let mut table = store.table();
        if let Some(missing) = table.wanted.first().filter(|_| table.packs.is_empty()) {
            table.last_pack = 1 << 30 | crc32fast::hash(missing.as_bytes()) >> 2;
        }
        drop(table);
        if !store.table().is_empty() {
            let has_kept_segments = !salvage::kept_segments(self.disk())?.is_empty();
            let mut table = store.table();
            table.has_kept_segments = has_kept_segments;
            table.note_unlisted_copies();
        }
        Ok(found)
    }

    /// Makes the packs readable through `store`. Without a replica, nothing is ever collected.
    pub fn open_values_read_only(&self, store: &ValueStore) -> Result<ValuePin, StorageError> {
        store.table().findings = self.findings().clone();
        let (packs, found) = Packs::open(Arc::clone(&self.shared.disk), self.owner(), store)?;
        assert!(self.shared.packs.set(packs).is_ok(), "the values are opened only once");
        Ok(found)
    }

    /// Whether a snapshot and each of its values can be read. For a directory whose node does not run.
    pub(in crate::storage) fn is_whole(&self, position: LogPosition) -> Result<bool, StorageError> {
        let mut ids = Vec::new();
        let read = self.verify_on_device(position).and_then(|()| {
            let mut reader = self.reader(position)?;
            while let Some(more) = reader.next_value_ids()? {
                ids.extend(ValueId::list(&more));
            }
            Ok(())
        });
        match read {
            Err(error) if error.is_damage() => Ok(false),
            Err(error) => Err(error),
            Ok(()) if ids.is_empty() => Ok(true),
            Ok(()) => {
                let disk = Arc::clone(&self.shared.disk);
                Ok(Packs::open(disk, self.owner(), &ValueStore::default())?.0.has_good_copies(ids))
            }
        }
    }

    pub(crate) fn packs(&self) -> Option<&Packs> {
        self.shared.packs.get()
    }

    /// Pins the values that a snapshot names, if there are any.
    pub(super) fn pin_manifest(
        &self,
        reader: &mut SnapshotReader,
    ) -> Result<Option<ValuePin>, StorageError> {
        let Some(packs) = self.packs() else { return Ok(None) };
        let mut pin = None;
        while let Some(ids) = reader.next_value_ids()? {
            pin.get_or_insert_with(|| ValuePin::new(packs.store())).add(ValueId::list(&ids));
        }
        Ok(pin)
    }

    pub(in crate::storage) fn names_values(&self, position: LogPosition) -> bool {
        self.packs().is_some_and(|it| it.store().table().pins.snapshots.contains_key(&position))
    }

    /// Removes the obsolete snapshots that name values. One that is being sent stays until a later
    /// call.
    pub(crate) fn retire(
        &self,
        is_obsolete: impl Fn(LogPosition) -> bool,
    ) -> Result<(), StorageError> {
        let Some(store) = self.packs().map(Packs::store) else { return Ok(()) };
        let _one_thread = lock(&self.shared.retiring);
        let mut table = store.table();
        table.pins.snapshots.iter_mut().for_each(|(at, it)| it.is_obsolete |= is_obsolete(*at));
        let removable = table.pins.removable_snapshots();
        drop(table);
        for position in removable {
            let (disk, path) = (self.disk(), path_of(position));
            self.findings().retire(FileId::Snapshot(position));
            disk.remove_if_exists(&path).map_err(disk.error_mapper("remove", &path))?;
            self.sync_dir()?;
            // An open file could still be sent, but its values could not.
            lock(&self.shared.sending_files).retain(|it| it.reader.meta().position != position);
            store.table().pins.forget_snapshot(position);
        }
        Ok(())
    }
}

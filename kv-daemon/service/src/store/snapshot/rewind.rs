//! Derives the record after each change of a history, by undoing the changes, the newest first.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use kv_api::keys::EventId;

use crate::store::Store;
use crate::store::record::{Key, StoredRecord};

#[derive(Default)]
pub(super) struct Rewind {
    /// The records before the changes that were undone. A key that was only created is left out, which
    /// is most of a freshly loaded store: its `create_revision` says when it did not exist.
    records: BTreeMap<Key, Option<StoredRecord>>,
    /// That does not tell within a transaction, so these are the keys left out at `revision`.
    created: BTreeSet<Key>,
    revision: u64,
}

impl Rewind {
    pub fn set(&mut self, key: Key, record: Option<StoredRecord>) {
        self.records.insert(key, record);
    }

    /// Returns the record after the change `id`.
    pub fn undo(
        &mut self,
        store: &Store,
        id: EventId,
        key: &Key,
        before: Option<StoredRecord>,
    ) -> Option<StoredRecord> {
        if std::mem::replace(&mut self.revision, id.revision) != id.revision {
            self.created.clear();
        }
        let entry = match self.records.entry(key.clone()) {
            Entry::Occupied(mut entry) => return entry.insert(before),
            Entry::Vacant(entry) => entry,
        };
        let is_delete = |it: &StoredRecord| {
            before.is_some() && (id.revision < it.create_revision || self.created.contains(key))
        };
        let after = store.map.get(key).filter(|it| !is_delete(it));
        if before.is_some() || after.is_none_or(|it| it.create_revision != id.revision) {
            entry.insert(before);
        } else if id.number != 0 {
            self.created.insert(key.clone());
        }
        after.cloned()
    }
}

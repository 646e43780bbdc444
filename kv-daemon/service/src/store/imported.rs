//! Builds a store from the data of another system, with that system's revisions and lease ids. This
//! happens before the new cluster has a log.

use kv_api::keys::{KEY_BYTES_MAX, Record, TTL_MS_RANGE, VALUE_BYTES_MAX};
use raft_core::internal::buffer;

use super::Store;
use super::files::{Files, Layout};
use super::history::{Change, History};
use super::leases::Lease;
use super::ordered_map::Builder;
use super::record::{Key, StoredRecord, is_valid_at};
use super::shared::SharedStore;
use crate::reference::Reference;

/// Takes the leases first, then the keys in order, and then the changes of the last revision.
pub struct StoreBuilder {
    target: SharedStore,
    store: Store,
    map: Builder<Key, StoredRecord>,
}

/// Whether a store can hold this key.
pub fn is_valid_key(key: &[u8]) -> bool {
    (1..=KEY_BYTES_MAX).contains(&key.len())
}

impl StoreBuilder {
    /// The history begins at `revision` if its changes are known. Otherwise the store begins one
    /// later, so that a watch from `revision` hears "compacted" instead of missing them. `level` is at least the floor.
    pub fn new(
        target: &SharedStore,
        level: u32,
        revision: u64,
        knows_changes: bool,
    ) -> StoreBuilder {
        let revision = revision + u64::from(!knows_changes);
        let files = Some(Files::new(target.values().clone(), Layout::STANDARD));
        let history = History::starting_at(revision);
        let store = Store { level, revision, files, history, ..Store::default() };
        StoreBuilder { target: target.clone(), store, map: Builder::new() }
    }

    /// Adds a lease with a new id that is not 0, and the nearest time to live that is allowed.
    pub fn add_lease(&mut self, id: u64, ttl_ms: u64) {
        let ttl_ms = ttl_ms.clamp(*TTL_MS_RANGE.start(), *TTL_MS_RANGE.end());
        self.store.leases.grant(Lease { id, ttl_ms, routing_key: None, key_count: 0 });
    }

    /// Adds a [valid](is_valid_key) key. If its lease is missing, it gets none.
    pub fn add_key(&mut self, key: &[u8], record: Record) -> Result<(), String> {
        let number = self.store.leases.number_of(record.lease);
        let stored = self.stored(Record { lease: number.map_or(0, |_| record.lease), ..record })?;
        if let Some(number) = number {
            self.store.leases.attach(key, number);
        }
        self.store.count_in(key, &stored);
        self.map.push(Key::new(key), stored);
        Ok(())
    }

    /// Adds a change of the last revision to the history.
    pub fn add_change(
        &mut self,
        key: &[u8],
        before: Option<Record>,
        after: Option<Record>,
    ) -> Result<(), String> {
        let [before, after] = [before, after].map(|it| it.map(|it| self.stored(it)).transpose());
        let had_ttl = self.store.records_ttls().then_some(false);
        let change = Change { key: Key::new(key), before: before?, after: after?, had_ttl };
        self.store.history.push(self.store.revision, change);
        Ok(())
    }

    /// Puts the store into its target.
    pub fn finish(mut self) {
        self.target.replace(Store { map: self.map.finish(), ..self.store });
    }

    fn stored(&self, record: Record) -> Result<StoredRecord, String> {
        if record.is_reference()
            || !is_valid_at(&record, self.store.revision)
            || VALUE_BYTES_MAX < record.value.len() as u64
        {
            return Err(format!("the record of revision {} is impossible", record.mod_revision));
        }
        let value = buffer::from_slice(&record.value);
        Ok(Files::store(self.store.files.as_ref(), Record { value, ..record }))
    }
}

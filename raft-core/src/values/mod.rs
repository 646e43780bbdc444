//! Values that a state machine keeps in files instead of in memory.
//!
//! In `apply`, hand a value to a [`ValueStore`], and keep the *reference* that it returns. Write
//! only references into snapshots. The node does the rest: it moves the values to files with the
//! next snapshot, removes those that nothing refers to, sends a follower the ones it lacks, and
//! replaces a damaged one with the copy of a peer.
//!
//! ```
//! use raft_core::prelude::*;
//! use raft_core::values::{ValueId, ValueStore};
//!
//! struct Album {
//!     values: ValueStore,
//!     photos: Vec<Bytes>, // references
//! }
//!
//! impl StateMachine for Album {
//!     type Reply = ();
//!     fn apply(&mut self, _at: LogPosition, photo: &Bytes) {
//!         let chunks = photo.chunks(256 << 10).map(|chunk| photo.slice_ref(chunk));
//!         self.photos.extend((!photo.is_empty()).then(|| self.values.add(chunks)));
//!     }
//!     fn snapshot(&self) -> Box<dyn SnapshotSource> {
//!         Box::new(View(self.photos.clone().into_iter()))
//!     }
//!     fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
//!         match step {
//!             RestoreStep::Begin => self.photos.clear(),
//!             RestoreStep::Piece(ids) => self.photos.push(self.values.hold(&ids)),
//!             RestoreStep::End => {}
//!         }
//!         Ok(())
//!     }
//!     fn value_store(&self) -> Option<&ValueStore> {
//!         Some(&self.values)
//!     }
//! }
//!
//! struct View(std::vec::IntoIter<Bytes>);
//!
//! impl SnapshotSource for View {
//!     fn value_ids(&self) -> Vec<ValueId> {
//!         self.0.as_slice().iter().flat_map(|photo| ValueId::list(photo)).collect()
//!     }
//!     fn next_piece(&mut self) -> Option<Bytes> {
//!         self.0.next()
//!     }
//! }
//!
//! # let dir = tempfile::tempdir()?;
//! let values = ValueStore::default();
//! let node = Node::open(dir.path(), Album { values: values.clone(), photos: Vec::new() })?;
//! node.submit_bytes("a cat").wait()?;
//!
//! // Take the reference out of the state, and wait for the disk on your own thread.
//! let photo = node.read(|album| album.photos[0].clone()).wait()?;
//! for id in ValueId::list(&photo) {
//!     assert_eq!(values.read(id)?, "a cat");
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! If no member that answers has a good copy of a value, reading it fails, and nothing else does. The
//! nodes keep asking for it until the state drops the reference, or adds the same bytes again.

mod cache;
mod id;
mod message;
mod pin;
mod prefetch;
pub(crate) mod table;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, mem};

use bytes::Bytes;

use self::cache::Cache;
pub use self::id::ValueId;
#[doc(hidden)]
pub use self::message::ValueMessage;
pub(crate) use self::message::batch;
pub(crate) use self::pin::ValuePin;
use self::table::{Entry, Place, Table};
use crate::yielding::yield_if_due;

/// The largest value. A state machine keeps a larger one as a list of chunks.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// How many values are handled before the table is unlocked, since `apply` may be waiting for it.
pub(crate) const VALUES_PER_LOCK: usize = 512;

/// The values of one state machine. Clones share them. Until a node has opened it, the store keeps
/// everything in memory.
///
/// A *reference* is a `Bytes` whose contents are [encoded ids](ValueId::list). As long as it or a
/// clone of it exists, its values can be read. A copy of its contents keeps nothing alive.
#[derive(Clone, Default)]
pub struct ValueStore(Arc<Shared>);

#[derive(Default)]
struct Shared {
    table: Mutex<Table>,
    cache: Mutex<Cache>,
    /// Whether the replica should look at the table in its next pass.
    has_news: AtomicBool,
    may_link: AtomicBool,
    waker: Mutex<Option<Arc<dyn Fn() + Send + Sync>>>,
    sources: Mutex<OtherSources>,
}

/// Where to look for a value that neither a pack nor a peer has.
#[derive(Default)]
pub(crate) struct OtherSources {
    last_resort: Option<Arc<ReadValue>>,
    pub values_of_command: Option<Arc<ValuesOfCommand>>,
    pub search_other_log: Option<Arc<SearchLog>>,
}

type ValuesOfCommand = dyn Fn(&Bytes) -> Vec<Bytes> + Send + Sync;
type SearchLog = dyn Fn(&ValueStore) + Send + Sync;
type ReadValue = dyn Fn(ValueId) -> Option<Bytes> + Send + Sync;

/// Why a value cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnreadableValue {
    /// The value.
    pub id: ValueId,
}

/// The sizes of a store, and what it has done since it was made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(hidden)]
pub struct ValueStats {
    pub packs: u64,
    pub file_bytes: u64,
    /// The part of `file_bytes` that references hold.
    pub live_bytes: u64,
    /// What the values that are only in memory will take in packs.
    pub unpacked_bytes: u64,
    pub cached_bytes: u64,
    /// Values read from the disk.
    pub reads: u64,
    pub fetched_bytes: u64,
    /// What is still to be fetched, for a snapshot or for repairs.
    pub wanted_bytes: u64,
    /// Values that have a reference, and are now known to be damaged or missing.
    pub damaged: u64,
    pub repaired: u64,
}

/// Reads values from packs. `storage::packs` implements it.
pub(crate) trait PackReader: Send + Sync {
    /// The value, if its hash is right. The error names file and offset.
    fn read(&self, id: ValueId, place: Place) -> Result<Bytes, String>;
    /// Lets the disk begin to read these bytes of a pack.
    fn prefetch(&self, pack: u32, range: Range<u64>);
    /// Closes the files of a pack that is being removed.
    fn close(&self, pack: u32);
    /// Makes the next reads of a pack come from the device, and from the file that has its name now.
    fn forget_cached(&self, pack: u32);
}

struct Holder {
    store: ValueStore,
    ids: Box<[u8]>,
}

impl ValueStore {
    /// Adds values, and returns one reference to all of them. Never touches the disk.
    pub fn add(&self, values: impl IntoIterator<Item = Bytes>) -> Bytes {
        let mut ids = Vec::new();
        for value in values {
            let id = ValueId::of(&value);
            ids.extend_from_slice(id.as_bytes());
            let mut table = self.table();
            // The replica does not poll an empty store.
            if table.is_empty() {
                self.note_news();
            }
            table.add(id, &value);
        }
        Bytes::from_owner(Holder { store: self.clone(), ids: ids.into() })
    }

    /// Makes a reference from encoded ids: those of a snapshot that is being restored, or of other
    /// references. Never touches the disk, and accepts ids whose values are missing.
    pub fn hold(&self, ids: &[u8]) -> Bytes {
        self.for_each(ValueId::list(ids), Table::hold);
        Bytes::from_owner(Holder { store: self.clone(), ids: ids.into() })
    }

    /// A value, if it is in memory.
    pub fn cached(&self, id: ValueId) -> Option<Bytes> {
        let unpacked = self.table().unpacked.get(&id).cloned();
        unpacked.or_else(|| lock(&self.0.cache).get(id))
    }

    /// Reads a value and checks its hash. May wait for the disk, so never call it in `apply`. After
    /// an error the node asks its peers for the value, and a later call may succeed.
    pub fn read(&self, id: ValueId) -> Result<Bytes, UnreadableValue> {
        self.load(id, true)
    }

    /// Like [`read`](ValueStore::read), but does not put the value into the cache. For backups.
    pub fn read_once(&self, id: ValueId) -> Result<Bytes, UnreadableValue> {
        self.load(id, false)
    }

    /// Sets how much memory the values that were read recently may take. Default 32 MiB.
    pub fn set_cache_bytes(&self, bytes_max: u64) {
        lock(&self.0.cache).resize(bytes_max);
    }

    /// Sets the size at which a pack is closed. The default of 32 MiB is also the maximum.
    #[doc(hidden)]
    pub fn set_pack_bytes(&self, bytes: u64) {
        self.table().pack_bytes_set = Some(bytes.max(1));
    }

    #[doc(hidden)]
    pub fn stats(&self) -> ValueStats {
        let cached_bytes = lock(&self.0.cache).bytes();
        ValueStats { cached_bytes, ..self.table().stats() }
    }

    fn load(&self, id: ValueId, fills_cache: bool) -> Result<Bytes, UnreadableValue> {
        if let Some(value) = lock(&self.0.cache).get(id) {
            return Ok(value);
        }
        self.load_from_disk(id, fills_cache)
    }

    /// Checks the copy of a value in this pack, unless it is dead.
    pub(crate) fn scrub(&self, id: ValueId, pack: u32) {
        let entry = self.table().entries.get(&id).copied();
        if entry.is_some_and(|it| !it.is_damaged && it.place.is_some_and(|it| it.pack == pack)) {
            self.check_copy(id);
        }
    }

    /// Reads a value from its pack, unless it waits for one. If that fails, the cache may supply it.
    pub(crate) fn check_copy(&self, id: ValueId) {
        let is_damaged = self.load_from_disk(id, false).is_err();
        let cached = is_damaged.then(|| lock(&self.0.cache).get(id)).flatten();
        cached.inspect(|value| _ = self.table().supply(id, value));
    }

    /// Sets where to look for a value that no peer has: in the directory that this node replaces.
    pub(crate) fn set_last_resort(
        &self,
        read: impl Fn(ValueId) -> Option<Bytes> + Send + Sync + 'static,
    ) {
        self.sources().last_resort = Some(Arc::new(read));
    }

    /// Lets segments of the log become packs. Call it once the level rules out that an older program opens
    /// the directory.
    #[doc(hidden)]
    pub fn allow_links(&self) {
        self.0.may_link.store(true, Ordering::Relaxed);
    }

    /// Whether [`ValueStore::allow_links`] was called.
    #[doc(hidden)]
    pub fn may_link(&self) -> bool {
        self.0.may_link.load(Ordering::Relaxed)
    }

    pub(crate) fn sources(&self) -> MutexGuard<'_, OtherSources> {
        lock(&self.0.sources)
    }

    /// Tries this node's own disk for a wanted value.
    pub(crate) fn reread(&self, id: ValueId) {
        let last_resort = self.sources().last_resort.clone();
        let value = self.read_once(id).ok().or_else(|| last_resort?(id));
        value.inspect(|value| _ = self.table().supply(id, value));
    }

    fn load_from_disk(&self, id: ValueId, fills_cache: bool) -> Result<Bytes, UnreadableValue> {
        let (mut failed_place, mut why) = (None, None);
        // A merge may move the value and remove its pack during a read. So a failure counts only if
        // the value is still in the same place afterwards.
        loop {
            let mut table = self.table();
            if let Some(value) = table.unpacked.get(&id) {
                return Ok(value.clone());
            }
            let entry = *table.entries.get(&id).ok_or(UnreadableValue { id })?;
            let untried_place = entry.place.filter(|_| entry.place != failed_place);
            let Some((place, reader)) = untried_place.zip(table.reader.clone()) else {
                // A value that is on its way for a snapshot has nothing wrong with it.
                if !entry.is_damaged && (entry.place.is_some() || entry.holders != 0) {
                    table.note_damage(id);
                    drop(table);
                    // The replica reports the values that have no place.
                    if let Some(why) = why {
                        self.report(format!(
                            "value {id} is damaged: {why}; it is fetched from a peer"
                        ));
                    }
                    self.wake();
                }
                return Err(UnreadableValue { id });
            };
            table.counts.reads += 1;
            drop(table);
            match reader.read(id, place) {
                Ok(value) => {
                    if entry.is_damaged {
                        self.table().supply(id, &value);
                    }
                    if fills_cache {
                        lock(&self.0.cache).insert(id, value.clone());
                    }
                    return Ok(value);
                }
                Err(error) => (failed_place, why) = (Some(place), Some(error)),
            }
        }
    }

    /// Checks the copy that a pack has of a value that was added again. If it is intact, drops the one
    /// in memory, and returns true.
    pub(crate) fn keep_packed_copy(&self, id: ValueId) -> bool {
        let place_in = |table: &Table| table.entries.get(&id)?.place;
        let table = self.table();
        let Some((place, reader)) = place_in(&table).zip(table.reader.clone()) else {
            return false;
        };
        drop(table);
        let damage = reader.read(id, place).err();
        let (mut is_kept, mut is_new_damage) = (false, false);
        self.for_each([id], |table, id| match place_in(table) == Some(place) {
            true if damage.is_none() => {
                table.set_place(id, place);
                is_kept = true;
            }
            true => table.update(id, |it| is_new_damage = !mem::replace(&mut it.is_damaged, true)),
            false => {}
        });
        if let Some(why) = damage.filter(|_| is_new_damage) {
            self.report(format!("value {id} is damaged: {why}; it is written anew"));
        }
        is_kept
    }

    /// Logs and counts damage, with what is done about it.
    pub(crate) fn report(&self, what: String) {
        let findings = self.table().findings.clone();
        findings.note(what);
    }

    /// Takes a value from a peer, if its hash is that of a wanted one.
    pub(crate) fn accept_fetched(&self, value: &Bytes) {
        let id = ValueId::of(value);
        let mut table = self.table();
        if table.supply(id, value) {
            table.counts.fetched_bytes += value.len() as u64;
        }
    }

    pub(crate) fn table(&self) -> MutexGuard<'_, Table> {
        lock(&self.0.table)
    }

    /// Calls `visit` for each item, and unlocks the table now and then.
    pub(crate) fn for_each<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        mut visit: impl FnMut(&mut Table, T),
    ) {
        let mut items = items.into_iter().peekable();
        loop {
            let mut table = self.table();
            items.by_ref().take(VALUES_PER_LOCK).for_each(|item| visit(&mut table, item));
            let freed = mem::take(&mut table.freed);
            drop(table);
            drop(freed);
            if items.peek().is_none() {
                return;
            }
            yield_if_due();
        }
    }

    /// Goes through the whole table, and calls `visit` for the entries that are selected.
    pub(crate) fn scan(
        &self,
        is_selected: impl Fn(&Entry) -> bool,
        mut visit: impl FnMut(&mut Table, (ValueId, Entry)),
    ) {
        let mut last = None;
        loop {
            let table = self.table();
            let batch = table.entries.range(table::after(last.take())).take(VALUES_PER_LOCK);
            let batch = batch.map(|(id, entry)| (*last.insert(*id), *entry));
            let selected = Vec::from_iter(batch.filter(|(_, entry)| is_selected(entry)));
            drop(table);
            if last.is_none() {
                return;
            }
            self.for_each(selected, &mut visit);
            yield_if_due();
        }
    }

    /// Sets the function that makes the node run a pass.
    pub(crate) fn set_waker(&self, waker: impl Fn() + Send + Sync + 'static) {
        *lock(&self.0.waker) = Some(Arc::new(waker));
    }

    pub(crate) fn wake(&self) {
        self.note_news();
        let waker = lock(&self.0.waker).clone();
        waker.inspect(|wake| wake());
    }

    pub(crate) fn note_news(&self) {
        self.0.has_news.store(true, Ordering::SeqCst);
    }

    pub(crate) fn has_news(&self) -> bool {
        self.0.has_news.load(Ordering::SeqCst)
    }

    pub(crate) fn take_news(&self) -> bool {
        self.has_news() && self.0.has_news.swap(false, Ordering::SeqCst)
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl fmt::Debug for ValueStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ValueStore")
    }
}

impl AsRef<[u8]> for Holder {
    fn as_ref(&self) -> &[u8] {
        &self.ids
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let ids = ValueId::list(&self.ids);
        self.store.for_each(ids, |table, id| table.update(id, |it| it.holders -= 1));
    }
}

impl fmt::Display for UnreadableValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "value {} is damaged or missing", self.id)
    }
}

impl std::error::Error for UnreadableValue {}

#[doc(hidden)]
impl ValueStore {
    /// How many bytes of a reference's values are in memory, because they wait for a pack.
    pub fn unpacked_bytes(&self, reference: &[u8]) -> u64 {
        let table = self.table();
        let unpacked = ValueId::list(reference).filter(|id| table.unpacked.contains_key(id));
        unpacked.map(|id| id.length() as u64).sum()
    }

    /// Tells the store which values a command may add, so that the log can replace a damaged one.
    pub fn set_values_of_command(
        &self,
        values_of: impl Fn(&Bytes) -> Vec<Bytes> + Send + Sync + 'static,
    ) {
        self.sources().values_of_command = Some(Arc::new(values_of));
    }

    /// Whether a value is known to be damaged or missing. Reads no file.
    pub fn is_wanted(&self, id: ValueId) -> bool {
        self.table().wanted.contains(&id)
    }
}

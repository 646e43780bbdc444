//! Limits the memory and the files that slow readers keep alive. A backup holds a view of the store,
//! and a download holds a value. Both share their values with the store, until one is overwritten and
//! then leaves the history. From there on only the reader *pins* it, in memory or in a file.
//!
//! At half of the limit of memory, writes are slowed down, so that readers can finish. Beyond either
//! limit, the readers that pin most are cancelled. None of this is replicated, or changes what `apply`
//! does.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kv_api::keys::EventId;
use raft_core::internal::DiskUsage;

use super::Store;
use super::record::{RECORD_BYTES, StoredRecord};

/// A write copies the leaf of its key if a view shares it. These describe an average leaf.
const KEYS_PER_LEAF: u64 = 27;
const LEAF_BYTES: u64 = 1 << 10;

/// The readers of one store.
#[derive(Default)]
pub struct Pins {
    /// The quota, and what readers may pin besides its unused part. Without them, there is no limit.
    limit: OnceLock<(u64, u64)>,
    /// What readers may pin in files, once the disk is measured.
    file_bytes_max: Mutex<Option<u64>>,
    readers: Mutex<BTreeMap<Subject, Readers>>,
    next_id: AtomicU64,
    bytes: AtomicU64,
    file_bytes: AtomicU64,
    is_short: AtomicBool,
    cancelled_count: AtomicU64,
    compacted_bytes: AtomicU64,
}

/// What a reader holds. Readers of the same subject count once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Value { address: usize },
    View { revision: u64, has_history: bool },
}

#[derive(Default)]
struct Readers {
    own: Size,
    /// What any readers have come to pin since these began, with each value counted once.
    of_all: Size,
    cancel_by_id: BTreeMap<u64, Box<dyn FnOnce() + Send>>,
}

#[derive(Clone, Copy, Default)]
struct Size {
    memory_bytes: u64,
    file_bytes: u64,
}

/// Counts a reader until it is dropped.
pub struct PinGuard {
    pins: Arc<Pins>,
    subject: Subject,
    id: u64,
}

/// Something that holds a view, and is dropped if the view pins too much.
pub struct Pinned<T> {
    /// The inner lock is held while reading, and the outer one is not, so cancelling never waits.
    holder: Arc<Mutex<Option<Arc<Mutex<T>>>>>,
    _guard: PinGuard,
}

impl Pins {
    /// Lets readers pin `bytes_max`, and as much as the store leaves unused of `quota_bytes`.
    pub fn limit(&self, quota_bytes: u64, bytes_max: u64) {
        let _ = self.limit.set((quota_bytes, bytes_max));
    }

    /// Counts a view for as long as the result of `hold` has it.
    pub fn view<T: Send + 'static>(
        self: &Arc<Pins>,
        view: Store,
        hold: impl FnOnce(Store) -> T,
    ) -> Pinned<T> {
        let subject =
            Subject::View { revision: view.revision, has_history: view.history.len() != 0 };
        let holder = Arc::new(Mutex::new(Some(Arc::new(Mutex::new(hold(view))))));
        let cancelled = Arc::clone(&holder);
        Pinned { holder, _guard: self.add(subject, move || *lock(&cancelled) = None) }
    }

    /// Counts a value that was just read from the store. `cancel` must make its reader drop it.
    pub fn value(
        self: &Arc<Pins>,
        value: &[u8],
        cancel: impl FnOnce() + Send + 'static,
    ) -> PinGuard {
        self.add(Subject::Value { address: value.as_ptr().addr() }, cancel)
    }

    /// About how much memory only readers keep alive.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// About how much of the files only readers keep alive.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes.load(Ordering::Relaxed)
    }

    /// How many readers were cancelled.
    pub fn cancelled_count(&self) -> u64 {
        self.cancelled_count.load(Ordering::Relaxed)
    }

    /// The size of all changes that have left the history.
    pub fn compacted_bytes(&self) -> u64 {
        self.compacted_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn is_limited(&self) -> bool {
        self.limit.get().is_some()
    }

    pub(super) fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// Charges readers for the values that are in the history of `old`, but not in that of `new`.
    pub(super) fn record_compaction(&self, old: &Store, new: &Store) {
        let freed_bytes = old.history.bytes().saturating_sub(new.history.bytes());
        self.compacted_bytes.fetch_add(freed_bytes, Ordering::Relaxed);
        let mut readers = lock(&self.readers);
        if readers.is_empty() {
            return;
        }
        let mut pinned = Size::default();
        let changes = old.history.changes_from(EventId::default());
        for (id, change) in changes.take_while(|(id, _)| id.revision < new.oldest_revision()) {
            let Some(before) = &change.before else { continue };
            let value = Subject::Value { address: before.bytes().as_ptr().addr() };
            let first_view = Subject::View { revision: before.mod_revision, has_history: false };
            let mut size = None;
            let mut charge = |readers: &mut Readers| {
                readers.own.add(*size.get_or_insert_with(|| Size::of(before, old)));
            };
            readers.get_mut(&value).into_iter().for_each(&mut charge);
            for (subject, readers) in readers.range_mut(first_view..) {
                if let Subject::View { revision, has_history } = *subject
                    && (has_history || revision < id.revision)
                {
                    charge(readers);
                }
            }
            pinned.add(size.unwrap_or_default());
        }
        readers.values_mut().for_each(|it| it.of_all.add(pinned));
    }

    /// Cancels readers until the others are within the limits.
    pub(super) fn enforce_limit(&self, store: &Store) {
        let Some((quota_bytes, bytes_max)) = self.limit.get() else { return };
        let bytes_max = bytes_max + quota_bytes.saturating_sub(store.memory_bytes());
        let file_bytes_max = lock(&self.file_bytes_max).unwrap_or(u64::MAX);
        let leaf_bytes = |subject: &Subject| match subject {
            Subject::Value { .. } => 0,
            Subject::View { revision, .. } => {
                let write_count = store.revision.saturating_sub(*revision);
                LEAF_BYTES * write_count.min(store.key_count() / KEYS_PER_LEAF)
            }
        };
        loop {
            let mut readers = lock(&self.readers);
            // Both are upper bounds: readers may share values, and some may have ended.
            let total = |part: fn(Size) -> u64| {
                let sum: u64 = readers.values().map(|it| part(it.own)).sum();
                sum.min(readers.values().map(|it| part(it.of_all)).max().unwrap_or(0))
            };
            // What the quota charges for each key covers one more copy of the leaves.
            let leaves = || readers.keys().map(leaf_bytes);
            let bytes =
                total(|it| it.memory_bytes) + leaves().sum::<u64>() - leaves().max().unwrap_or(0);
            let file_bytes = total(|it| it.file_bytes);
            self.bytes.store(bytes, Ordering::Relaxed);
            self.file_bytes.store(file_bytes, Ordering::Relaxed);
            self.is_short.store(bytes_max / 2 < bytes, Ordering::Relaxed);
            let largest = if bytes_max < bytes {
                readers.iter().max_by_key(|(subject, it)| it.own.memory_bytes + leaf_bytes(subject))
            } else if file_bytes_max < file_bytes {
                readers.iter().max_by_key(|(_, it)| it.own.file_bytes)
            } else {
                None
            };
            let largest = largest.map(|(subject, _)| *subject);
            let Some(largest) = largest.and_then(|it| readers.remove(&it)) else { return };
            drop(readers);
            self.cancel(largest);
        }
    }

    /// Lets readers pin as much in files as they leave to writes.
    pub(crate) fn limit_files(&self, store: &Store, disk: &DiskUsage) {
        // Even on a full disk, a backup survives the end of a few leases.
        let least_bytes = self.limit.get().map_or(0, |it| it.1).min(disk.capacity_bytes() / 64);
        let room_bytes = disk.capacity_bytes().saturating_sub(disk.needed_bytes());
        *lock(&self.file_bytes_max) = Some(room_bytes.max(least_bytes));
        self.enforce_limit(store);
    }

    /// Cancels all readers.
    pub fn cancel_all(&self) {
        let readers = std::mem::take(&mut *lock(&self.readers));
        readers.into_values().for_each(|readers| self.cancel(readers));
    }

    fn cancel(&self, readers: Readers) {
        self.cancelled_count.fetch_add(readers.cancel_by_id.len() as u64, Ordering::Relaxed);
        readers.cancel_by_id.into_values().for_each(|cancel| cancel());
    }

    fn add(self: &Arc<Pins>, subject: Subject, cancel: impl FnOnce() + Send + 'static) -> PinGuard {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        lock(&self.readers).entry(subject).or_default().cancel_by_id.insert(id, Box::new(cancel));
        PinGuard { pins: Arc::clone(self), subject, id }
    }
}

impl Size {
    /// A value that no snapshot has named is still in memory, and now stays there. It counts for the
    /// disk too, which keeps room for it.
    fn of(stored: &StoredRecord, store: &Store) -> Size {
        let length = stored.value_length() as u64;
        match store.files.as_ref().filter(|_| stored.is_reference()) {
            Some(files) => {
                let memory_bytes = files.values.unpacked_bytes(stored.bytes());
                Size { memory_bytes, file_bytes: length }
            }
            None => Size { memory_bytes: RECORD_BYTES + length, file_bytes: 0 },
        }
    }

    fn add(&mut self, other: Size) {
        self.memory_bytes += other.memory_bytes;
        self.file_bytes += other.file_bytes;
    }
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        let mut readers = lock(&self.pins.readers);
        let _cancel = readers.get_mut(&self.subject).map(|it| it.cancel_by_id.remove(&self.id));
        if readers.get(&self.subject).is_some_and(|it| it.cancel_by_id.is_empty()) {
            readers.remove(&self.subject);
        }
        if readers.is_empty() {
            self.pins.bytes.store(0, Ordering::Relaxed);
            self.pins.file_bytes.store(0, Ordering::Relaxed);
            self.pins.is_short.store(false, Ordering::Relaxed);
        }
        // `_cancel` may be the last owner of a view, which takes a while to free.
        drop(readers);
    }
}

impl<T> Pinned<T> {
    /// Calls `read`. `None` if the reader was cancelled.
    pub fn with<R>(&self, read: impl FnOnce(&mut T) -> R) -> Option<R> {
        let held = lock(&self.holder).clone()?;
        Some(read(&mut lock(&held)))
    }
}

impl Pinned<Store> {
    /// The view, for a short time. `None` if the reader was cancelled.
    pub fn get(&self) -> Option<Store> {
        self.with(|view| view.clone())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

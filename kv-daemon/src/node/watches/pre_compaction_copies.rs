//! Keeps open watches from missing changes because of a compaction.
//!
//! Watches read changes from the store's history, and a compaction drops changes from that history.
//! A node can apply a write and, in the same batch, a compaction that drops the write before any
//! watch has read it. So the node copies the history just before each compaction, and keeps the
//! copy for a short time. Open watches read the dropped changes from the copy.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use kv_service::store::Store;

/// How long a copy is kept. If a watch still needs the copy after that time, the watch is ended.
const RETENTION: Duration = Duration::from_secs(1);

/// The copies of the history, oldest first, each with the time of its compaction and the
/// `compacted_bytes` before it.
#[derive(Debug, Default)]
pub struct PreCompactionCopies(Mutex<VecDeque<(Instant, u64, Store)>>);

impl PreCompactionCopies {
    /// `compacted_bytes` is the size of all changes that earlier compactions have dropped. Older
    /// copies stay only if they keep at most `bytes_max` of these alive.
    pub fn keep(&self, history: Store, compacted_bytes: u64, bytes_max: u64) {
        let mut copies = self.lock();
        copies.retain(|(_, compacted_before, _)| compacted_bytes - compacted_before <= bytes_max);
        copies.push_back((Instant::now(), compacted_bytes, history));
    }

    /// Finds a copy of the history that contains `revision` and was made no earlier than `since`.
    pub fn find(&self, revision: u64, since: Instant) -> Option<Store> {
        let has_revision =
            |store: &Store| (store.oldest_revision()..=store.revision()).contains(&revision);
        self.lock()
            .iter()
            .rfind(|(copied_at, _, store)| since <= *copied_at && has_revision(store))
            .map(|(.., store)| store.clone())
    }

    pub fn drop_expired(&self) {
        let mut copies = self.lock();
        let expired_count =
            copies.partition_point(|(copied_at, ..)| RETENTION < copied_at.elapsed());
        let _expired: Vec<_> = copies.drain(..expired_count).collect();
        // Freeing the old copies takes a while, so release the lock before they are dropped.
        drop(copies);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, VecDeque<(Instant, u64, Store)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

//! Short-lived copies of the store's history from just before recent compactions. A node can apply
//! writes and compact them away in one batch, before any watch has seen them. Open watches then
//! read those writes from these copies.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use kv_service::store::Store;

/// How long a copy is kept. A watch that still needs the copy after that time ends.
const RETENTION: Duration = Duration::from_secs(1);

/// Each copy of the history with the time of the compaction, oldest first.
#[derive(Debug, Default)]
pub struct CompactedHistory(Mutex<VecDeque<(Instant, Store)>>);

impl CompactedHistory {
    pub fn keep(&self, history: Store) {
        self.lock().push_back((Instant::now(), history));
    }

    /// Finds a copy of the history that contains `revision` and was made no earlier than `since`.
    pub fn find(&self, revision: u64, since: Instant) -> Option<Store> {
        let has_revision =
            |store: &Store| (store.oldest_revision()..=store.revision()).contains(&revision);
        self.lock()
            .iter()
            .rfind(|(at, store)| since <= *at && has_revision(store))
            .map(|(_, store)| store.clone())
    }

    pub fn drop_old(&self) {
        let mut kept = self.lock();
        let count = kept.partition_point(|(at, _)| RETENTION < at.elapsed());
        let _old: Vec<_> = kept.drain(..count).collect();
        // Freeing the old copies takes a while, so release the lock before they are dropped.
        drop(kept);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, VecDeque<(Instant, Store)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

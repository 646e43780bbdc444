//! The history as it was before the last compactions. A node can apply some writes and their compaction
//! in one batch, before any watch has looked at them. Open watches read them here.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use kv_service::store::Store;

/// How long a history is kept. A watch that is further behind ends.
const KEPT_FOR: Duration = Duration::from_secs(1);

/// Each history with the time of its compaction, oldest first.
#[derive(Debug, Default)]
pub struct Forgotten(Mutex<VecDeque<(Instant, Store)>>);

impl Forgotten {
    pub fn keep(&self, history: Store) {
        self.lock().push_back((Instant::now(), history));
    }

    /// A history with this revision that was compacted after `since`.
    pub fn find(&self, revision: u64, since: Instant) -> Option<Store> {
        let has_it =
            |store: &Store| (store.oldest_revision()..=store.revision()).contains(&revision);
        self.lock()
            .iter()
            .rfind(|(at, store)| since <= *at && has_it(store))
            .map(|(_, store)| store.clone())
    }

    pub fn drop_old(&self) {
        let mut kept = self.lock();
        let count = kept.partition_point(|(at, _)| KEPT_FOR < at.elapsed());
        let _old: Vec<_> = kept.drain(..count).collect();
        // Freeing them takes a while, so it is not done under the lock.
        drop(kept);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, VecDeque<(Instant, Store)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

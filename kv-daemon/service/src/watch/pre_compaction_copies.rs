//! Keeps open watches from missing changes because of a compaction.
//!
//! Watches read changes from the store's history, and a compaction drops changes from that history.
//! A node can apply a write and, in the same batch, a compaction that drops the write before any
//! watch has read it. So the node copies the history just before each compaction, and keeps the
//! copy for a short time. Open watches read the dropped changes from the copy.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use raft_core::types::Time;

use crate::store::Store;

/// How long a copy is kept. If a watch still needs the copy after that time, the watch is ended.
const RETENTION: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct PreCompactionCopies(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The oldest first.
    copies: VecDeque<HistoryCopy>,
    next_number: u64,
}

#[derive(Debug)]
struct HistoryCopy {
    number: u64,
    /// Set by the first `drop_expired`, because `apply` knows no time.
    expires_at: Option<Time>,
    /// The `compacted_bytes` before its compaction.
    compacted_before: u64,
    history: Store,
}

impl PreCompactionCopies {
    /// `compacted_bytes` is the size of all changes that earlier compactions have dropped. Older
    /// copies stay only if they keep at most `bytes_max` of these alive.
    pub fn keep(&self, history: Store, compacted_bytes: u64, bytes_max: u64) {
        let State { copies, next_number } = &mut *self.lock();
        copies.retain(|it| compacted_bytes - it.compacted_before <= bytes_max);
        let (number, compacted_before) = (*next_number, compacted_bytes);
        copies.push_back(HistoryCopy { number, expires_at: None, compacted_before, history });
        *next_number += 1;
    }

    /// The number that the next copy gets.
    pub fn next_number(&self) -> u64 {
        self.lock().next_number
    }

    /// Finds a copy of the history that contains `revision`, among those from `first_number` on.
    pub fn find(&self, revision: u64, first_number: u64) -> Option<Store> {
        let has_revision =
            |store: &Store| (store.oldest_revision()..=store.revision()).contains(&revision);
        let copies = &self.lock().copies;
        let found =
            copies.iter().rfind(|it| first_number <= it.number && has_revision(&it.history));
        found.map(|it| it.history.clone())
    }

    pub fn drop_expired(&self, now: Time) {
        let mut state = self.lock();
        state.copies.iter_mut().for_each(|it| _ = it.expires_at.get_or_insert(now + RETENTION));
        let expired_count = state.copies.partition_point(|it| it.expires_at <= Some(now));
        let _expired: Vec<_> = state.copies.drain(..expired_count).collect();
        // Freeing the old copies takes a while, so release the lock before they are dropped.
        drop(state);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

//! Lets a stale read see the writes that this node has acknowledged.
//!
//! A follower passes on the leader's answer to a write before it has applied that write itself. So it
//! notes the revision, and a stale read of the key waits for it. The write is not delayed, and the
//! read only for a moment, and only while there is a leader from which the revision can come.
//!
//! The leader may have got its answer from another cluster, whose revisions this one never reaches. Then
//! the keys have left this cluster. So nothing is noted for keys that are known to be elsewhere, and
//! all notes are dropped when slots move.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_api::keys::ReadLevel;
use raft_core::types::Time;
use twox_hash::XxHash64;

use super::admission::POLL_INTERVAL;
use super::{Call, LocalView, Preparation, key_of_departed_lease};
use crate::destination::is_served_here;
use crate::request::{Answer, Request};
use crate::store::Store;
use crate::store::shared::SharedStore;

const WAIT_MAX: Duration = Duration::from_millis(500);

/// Keys with the same hash modulo this wait for each other's writes.
const BUCKET_COUNT: usize = 1024;

/// The highest revisions of the writes that the leader has answered through this node.
pub(crate) struct OwnWrites {
    of_any: AtomicU64,
    /// Of writes that may change several keys.
    of_many_keys: AtomicU64,
    by_key: [AtomicU64; BUCKET_COUNT],
    /// The oldest [`Store::slots_version`] under which one of them was noted.
    slots_version: AtomicU64,
}

impl Default for OwnWrites {
    fn default() -> OwnWrites {
        let [of_any, of_many_keys, slots_version] = Default::default();
        let by_key = std::array::from_fn(|_| AtomicU64::new(0));
        OwnWrites { of_any, of_many_keys, by_key, slots_version }
    }
}

impl OwnWrites {
    pub(crate) fn note(
        &self,
        request: &Request,
        answer: &Answer,
        view: &LocalView<'_>,
        store: &SharedStore,
    ) {
        let (revision, counter) = match (request, answer) {
            (Request::Put { key, .. }, Answer::Put { revision, .. })
            | (Request::Delete { key, .. }, Answer::Deleted { revision, .. }) => {
                (*revision, self.bucket(key))
            }
            (_, Answer::LeaseRevoked { revision, .. }) => (*revision, &self.of_many_keys),
            (_, Answer::Transaction(it)) if request.is_write() => (it.revision, &self.of_many_keys),
            _ => return,
        };
        let slots_version = self.forget_after_move(view, store);
        if slots_version == 0 || !has_left(request, store) {
            counter.fetch_max(revision, Ordering::SeqCst);
            self.of_any.fetch_max(revision, Ordering::SeqCst);
            // Another thread may have seen a move meanwhile.
            self.slots_version.fetch_min(slots_version, Ordering::SeqCst);
        }
    }

    /// Whether a call that is about to read the store has to wait.
    pub(crate) fn delay(
        &self,
        call: &mut Call,
        now: Time,
        view: &LocalView<'_>,
        store: &SharedStore,
    ) -> bool {
        if !matches!(call.request.read_level(), ReadLevel::Stale { .. }) {
            return false;
        }
        // Later writes do not count, or the wait might never end.
        if let Some(Preparation::AwaitingWrite(needed, until)) = call.preparation.as_deref() {
            return now < *until && store.revision() < *needed;
        }
        self.forget_after_move(view, store);
        let load = |counter: &AtomicU64| counter.load(Ordering::SeqCst);
        let needed = match &call.request {
            Request::Get { key, revision: None, .. } => {
                load(self.bucket(key)).max(load(&self.of_many_keys))
            }
            _ => load(&self.of_any),
        };
        let until = now + WAIT_MAX.min(call.deadline.since(now) / 2);
        let must_wait = needed != 0 && store.revision() < needed && now + POLL_INTERVAL <= until;
        call.preparation = must_wait.then(|| Box::new(Preparation::AwaitingWrite(needed, until)));
        must_wait
    }

    /// Returns the present [`Store::slots_version`].
    fn forget_after_move(&self, view: &LocalView<'_>, store: &SharedStore) -> u64 {
        let version = view.ownership.map_or(0, |_| store.with_store(Store::slots_version));
        if self.slots_version.load(Ordering::SeqCst) < version {
            self.slots_version.store(version, Ordering::SeqCst);
            let counters = self.by_key.iter().chain([&self.of_any, &self.of_many_keys]);
            counters.for_each(|it| it.store(0, Ordering::SeqCst));
        }
        version
    }

    fn bucket(&self, key: &[u8]) -> &AtomicU64 {
        &self.by_key[XxHash64::oneshot(0, key) as usize % BUCKET_COUNT]
    }
}

fn has_left(request: &Request, store: &SharedStore) -> bool {
    match request {
        Request::Lease { action, key: None, .. } => key_of_departed_lease(action, store).is_some(),
        _ => store.ownership().is_some_and(|it| !is_served_here(&it, request)),
    }
}

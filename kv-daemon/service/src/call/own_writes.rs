//! Lets a stale read see the writes that this node has acknowledged.
//!
//! A follower passes on the leader's answer to a write before it has applied that write itself. So it
//! notes the revision, and a stale read of the key waits for it. The write is not delayed, and the
//! read only for a moment, and only while there is a leader from which the revision can come.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft_core::types::Time;
use twox_hash::XxHash64;

use super::Call;
use super::admission::POLL_INTERVAL;
use crate::request::{Answer, ReadLevel, Request};

const WAIT_MAX: Duration = Duration::from_millis(500);

/// Keys with the same hash modulo this wait for each other's writes.
const BUCKET_COUNT: usize = 1024;

/// The highest revisions of the writes that the leader has answered through this node.
pub(crate) struct OwnWrites {
    of_any: AtomicU64,
    /// Of writes that may change several keys.
    of_many_keys: AtomicU64,
    by_key: [AtomicU64; BUCKET_COUNT],
}

impl Default for OwnWrites {
    fn default() -> OwnWrites {
        let [of_any, of_many_keys] = Default::default();
        OwnWrites { of_any, of_many_keys, by_key: std::array::from_fn(|_| AtomicU64::new(0)) }
    }
}

impl OwnWrites {
    pub(crate) fn note(&self, request: &Request, answer: &Answer) {
        let (revision, counter) = match (request, answer) {
            (Request::Put { key, .. }, Answer::Put { revision, .. })
            | (Request::Delete { key, .. }, Answer::Deleted { revision, .. }) => {
                (*revision, self.bucket(key))
            }
            (_, Answer::LeaseRevoked { revision, .. }) => (*revision, &self.of_many_keys),
            (_, Answer::Transaction(it)) if request.is_write() => (it.revision, &self.of_many_keys),
            _ => return,
        };
        counter.fetch_max(revision, Ordering::SeqCst);
        self.of_any.fetch_max(revision, Ordering::SeqCst);
    }

    /// Whether a call that is about to read a store at `revision()` has to wait.
    pub(crate) fn delay(&self, call: &mut Call, now: Time, revision: impl Fn() -> u64) -> bool {
        if !matches!(call.request.read_level(), ReadLevel::Stale { .. }) {
            return false;
        }
        // Later writes do not count, or the wait might never end.
        if let Some((needed, until)) = call.awaited_write.as_deref() {
            return now < *until && revision() < *needed;
        }
        let load = |counter: &AtomicU64| counter.load(Ordering::SeqCst);
        let needed = match &call.request {
            Request::Get { key, revision: None, .. } => {
                load(self.bucket(key)).max(load(&self.of_many_keys))
            }
            _ => load(&self.of_any),
        };
        let until = now + WAIT_MAX.min(call.deadline.since(now) / 2);
        let must_wait = needed != 0 && revision() < needed && now + POLL_INTERVAL <= until;
        call.awaited_write = must_wait.then(|| Box::new((needed, until)));
        must_wait
    }

    fn bucket(&self, key: &[u8]) -> &AtomicU64 {
        &self.by_key[XxHash64::oneshot(0, key) as usize % BUCKET_COUNT]
    }
}

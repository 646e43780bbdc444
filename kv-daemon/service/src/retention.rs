//! How much history the store keeps. Recent changes are kept up to a limit of their size. Older
//! ones are kept only while the history is in proportion to the data.
//!
//! Changes carry no time. So every node notes regularly which revision its store has reached, and
//! a new leader knows the age of the history as well as the old one did. A node that starts takes
//! all changes for new: it may keep them for too long, but never for too short.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use raft_core::types::Time;

use crate::store::command::encode_compact;
use crate::store::shared::SharedStore;
use crate::upkeep::CHANGES_PER_COMPACTION_MAX;

/// For how long changes count as recent, by default. Kubernetes expects to resume watches of this
/// age.
pub const HISTORY_AGE: Duration = Duration::from_secs(300);

/// A history of this size is in proportion to any data.
pub const SMALL_HISTORY_BYTES: u64 = 64 << 20;

/// How often the revision is noted while a change is recent.
const SAMPLES_PER_AGE: u32 = 32;

/// The limits of the history, and what one node knows about its age.
#[derive(Clone, Debug)]
pub struct Retention {
    bytes_max: u64,
    age: Duration,
    small_bytes: u64,
    /// The revisions that the store had at recent times, oldest first.
    samples: VecDeque<(Time, u64)>,
    /// The changes up to this revision are older than `age`.
    aged_revision: u64,
}

impl Retention {
    /// Keeps at most `bytes_max`. Changes that are older than `age` are dropped while the history
    /// is larger than both `small_bytes` and the data.
    pub fn new(bytes_max: u64, age: Duration, small_bytes: u64) -> Retention {
        Retention { bytes_max, age, small_bytes, samples: VecDeque::new(), aged_revision: 0 }
    }

    /// Notes that the store had reached `revision` by `now`. Call this regularly, on every node.
    pub fn observe(&mut self, revision: u64, now: Time) {
        if self.samples.back().is_none_or(|(at, _)| self.age / SAMPLES_PER_AGE <= now.since(*at)) {
            self.samples.push_back((now, revision));
        }
        while let Some(&(at, revision)) = self.samples.front()
            && self.age <= now.since(at)
        {
            self.aged_revision = revision;
            self.samples.pop_front();
        }
    }

    /// The command with which the leader should shorten the history now.
    pub fn due_command(&self, store: &SharedStore) -> Option<Bytes> {
        let (oldest, data_bytes) = store.with_store(|it| (it.oldest_revision(), it.bytes()));
        let due_for = |bytes| store.due_compaction_revision(bytes, CHANGES_PER_COMPACTION_MAX);
        let by_age = (oldest < self.aged_revision)
            .then(|| due_for(self.small_bytes.max(data_bytes)).min(Some(self.aged_revision)));
        due_for(self.bytes_max).max(by_age.flatten()).map(encode_compact)
    }
}

//! How much of the log uploads may occupy at a time.

use std::time::Duration;

use crate::store::shared::SharedStore;

/// How many entries with chunks may be uncommitted. All uploads share them, and take turns.
pub const ENTRIES_IN_FLIGHT: usize = 2;

/// The most chunks in one entry.
pub const CHUNKS_PER_ENTRY_MAX: usize = 8;

/// Where the fastest commit takes this long, one more chunk ahead of a small write hardly matters.
const ROUND_TRIP_PER_CHUNK: Duration = Duration::from_millis(10);

/// The entries grow by a chunk after this many commits without a small write.
const QUIET_COMMITS_PER_CHUNK: usize = 2;

/// What a leader has seen of its recent uploads.
#[derive(Debug, Default)]
pub struct Pace {
    small_write_count: u64,
    quiet_commits: usize,
    /// How long the last commits took for each of their chunks, the newest first.
    commit_times: [Duration; 32],
}

impl Pace {
    /// How many chunks the next entry may have.
    pub fn chunks_per_entry(&mut self, store: &SharedStore) -> usize {
        let count = store.small_write_count();
        if std::mem::replace(&mut self.small_write_count, count) != count {
            self.quiet_commits = 0;
        }
        let round_trip = self.commit_times.into_iter().min().unwrap_or_default();
        let for_distance = (round_trip.as_nanos() / ROUND_TRIP_PER_CHUNK.as_nanos()) as usize;
        (1 + for_distance + self.quiet_commits / QUIET_COMMITS_PER_CHUNK).min(CHUNKS_PER_ENTRY_MAX)
    }

    /// Notes how long an entry with this many chunks took from its proposal to its outcome. Counting
    /// the time per chunk keeps a slow link from widening the entries without end.
    pub fn record_commit(&mut self, chunk_count: usize, time: Duration) {
        self.commit_times.rotate_right(1);
        self.commit_times[0] = time / chunk_count.max(1) as u32;
        self.quiet_commits += 1;
    }
}

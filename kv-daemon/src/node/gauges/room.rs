//! Watches the memory of the process, and says when it or the disk has no room.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::config::memory;
use crate::node::ticks::next_tick;
use crate::node::{KvNode, RunningRaft};

/// How often the memory of the process is measured, and freed memory is returned.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often while nothing is written or loaded, and half of the memory is free.
const QUIET_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// After this long without a write, freed memory is not worth keeping for the next one.
const IDLE_TIME: Duration = Duration::from_secs(5);

impl KvNode {
    /// Returns freed memory to the system, and notices when memory runs out all the same, for
    /// example through fragmentation.
    pub async fn watch_memory(self: Arc<KvNode>) {
        let mut applied_since = (None, Instant::now());
        let mut released_at = Instant::now();
        while !self.is_stopping() {
            let applied = self.raft().map(|raft| raft.handle.status().core.applied);
            if applied != applied_since.0 {
                applied_since = (applied, Instant::now());
            }
            let is_idle = IDLE_TIME <= applied_since.1.elapsed();
            // A start frees the buffers of the log, and then needs as much again for the store.
            let is_restoring = (self.raft())
                .map_or(self.cluster().is_some(), |raft| raft.handle.status().is_restoring);
            let is_loading = is_restoring && !memory::can_load_freely(&self.shares);
            // Reads go on without writes, and would fault on each page that was just returned.
            let releases_all = is_loading || is_idle && IDLE_TIME <= released_at.elapsed();
            if releases_all {
                released_at = Instant::now();
            }
            let is_out_of_memory =
                !memory::release_unused(&self.shares, is_idle || is_loading, releases_all);
            self.is_out_of_memory.store(is_out_of_memory, Ordering::Relaxed);
            let pins = self.raft().map(|raft| raft.store.pins());
            if let Some(pins) = pins.filter(|pins| is_out_of_memory && pins.bytes() != 0) {
                pins.cancel_all();
            }
            let is_quiet = QUIET_CHECK_INTERVAL < applied_since.1.elapsed()
                && !is_restoring
                && !memory::is_tight();
            next_tick(if is_quiet { QUIET_CHECK_INTERVAL } else { MEMORY_CHECK_INTERVAL }).await;
        }
    }

    pub fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory.load(Ordering::Relaxed)
    }

    /// Whether a quota, the memory or the disk of a member has no room for writes.
    pub fn is_full(&self) -> bool {
        self.raft().is_some_and(|RunningRaft { store, handle, .. }| {
            self.quota.meter.is_full(store)
                || self.is_out_of_memory.load(Ordering::Relaxed)
                || !handle.status().disk_has_room
                || handle.space_gauge().reports(handle.now()).iter().any(|it| it.is_full())
        })
    }
}

impl RunningRaft {
    /// Why the node refuses writes, and what to do about it.
    pub fn write_refusal(&self) -> (String, &'static str) {
        let (cause, advice) = match self.handle.shortage() {
            Some(shortage) => (shortage.to_string(), shortage.advice()),
            None => ("the disk is full".to_owned(), "delete keys, or free some space"),
        };
        (format!("{cause}: refusing writes, still serving reads"), advice)
    }
}

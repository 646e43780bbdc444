//! Gives [`RevisionTimes`] this node's clocks, and what it knows of its leader.

use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_service::revision_times::{LeaderContact, RevisionTimes};

use super::access::rights::unix_time;
use super::gauges::apply_lag::known_commit_index;
use super::ticks::next_tick;
use super::{KvNode, RunningRaft};

const INTERVAL: Duration = Duration::from_millis(200);

/// A node that starts looks more often until it is up to date, so that its first writes have a time.
const START_INTERVAL: Duration = Duration::from_millis(5);
const START_TIME_MAX: Duration = Duration::from_secs(3);

pub(super) async fn run(node: Arc<KvNode>) {
    let started_at = Instant::now();
    while let Some(raft) = node.raft().filter(|_| !node.is_stopping()) {
        let is_current = raft.revision_times().is_current(raft.handle.now());
        let is_starting = !is_current && started_at.elapsed() < START_TIME_MAX;
        next_tick(if is_starting { START_INTERVAL } else { INTERVAL }).await;
    }
}

impl RunningRaft {
    /// Brings the times up to the present revision, and returns them.
    pub fn revision_times(&self) -> MutexGuard<'_, RevisionTimes> {
        let mut times = self.revision_times.lock().unwrap_or_else(PoisonError::into_inner);
        // In this order, the store has what the status calls applied, and nothing from after `now`.
        let (status, revision, now) =
            (self.handle.status(), self.store.revision(), self.handle.now());
        let (core, is_leader) = (&status.core, status.is_leader());
        let is_alone = is_leader && core.membership.members().len() == 1;
        let at = if is_alone { Some(now) } else { core.last_contact };
        let contact = at.zip(known_commit_index(core)).map(|(at, committed)| LeaderContact {
            at,
            committed,
            is_leader,
        });
        times.observe((now, unix_time()), (core.applied, revision), contact);
        times
    }
}

//! Samples the counters that are judged by recent time, and turns on Raft's search for slow nodes once
//! the cluster serves.

use std::sync::Arc;
use std::time::Duration;

use crate::node::KvNode;
use crate::node::ticks::next_tick;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub async fn run(node: Arc<KvNode>) {
    let mut is_probing = false;
    while !node.is_stopping() {
        next_tick(SAMPLE_INTERVAL).await;
        let Some(raft) = node.raft() else { continue };
        if !is_probing && node.require_floor().is_ok() {
            raft.handle.avoid_slow_leaders();
            is_probing = true;
        }
        let (now, metrics) = (node.started_at.elapsed(), raft.handle.metrics());
        let mut known = node.surroundings();
        known.syncs.record(now, metrics.syncs, metrics.sync_micros);
        known.leader_changes.record(now, metrics.leader_changes);
    }
}

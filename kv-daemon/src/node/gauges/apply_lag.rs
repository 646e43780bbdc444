//! Whether this node applies committed entries in time.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use raft_core::consensus::event::Status;
use raft_core::node::NodeStatus;
use raft_core::types::Index;

use crate::node::KvNode;
use crate::node::ticks::next_tick;

/// How often the commit index is recorded, to check whether this node applies commits within
/// [`APPLY_DELAY_MAX`].
const COMMIT_SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// How many samples of the commit index are kept. Six samples span [`APPLY_DELAY_MAX`], and three
/// more are a margin for a timer that fires late.
const COMMIT_SAMPLES_MAX: usize = 9;
/// A node that has not applied a commit after this time is reported as not ready.
const APPLY_DELAY_MAX: Duration = Duration::from_secs(1);

impl KvNode {
    /// Whether this node keeps up with applying the log. The node samples the commit index
    /// regularly, and must have applied the index that it sampled [`APPLY_DELAY_MAX`] ago. Just
    /// after a start no sample is that old, so the first commit index that the node learned is
    /// used.
    pub fn is_applying_in_time(&self, status: &NodeStatus) -> bool {
        let Some(raft) = self.raft() else { return false };
        let samples = raft.commit_samples.lock().unwrap_or_else(PoisonError::into_inner);
        let old_sample = samples.iter().rev().find(|(at, _)| APPLY_DELAY_MAX <= at.elapsed());
        let sampled_commit_index = old_sample.or(samples.front()).map(|(_, committed)| *committed);
        let is_in_time = match sampled_commit_index.or_else(|| known_commit_index(&status.core)) {
            Some(committed) => committed <= status.core.applied,
            // Without a leader, this node cannot learn the commit index, so this check passes.
            // `/readyz` has a separate check for a missing leader, which an operator can skip.
            None => status.leader().is_none(),
        };
        is_in_time && !status.is_restoring
    }
}

/// Records the commit index regularly, so that [`KvNode::is_applying_in_time`] can check whether
/// the committed entries were applied in time.
pub(in crate::node) async fn sample_commit_index(node: Arc<KvNode>) {
    let mut tick = tokio::time::interval(COMMIT_SAMPLE_INTERVAL);
    tick.reset_at(next_tick(COMMIT_SAMPLE_INTERVAL).deadline() - COMMIT_SAMPLE_INTERVAL);
    while !node.is_stopping() {
        tick.tick().await;
        let Some(raft) = node.raft() else { return };
        let status = raft.handle.status();
        raft.last_leader_contact(&status);
        let mut samples = raft.commit_samples.lock().unwrap_or_else(PoisonError::into_inner);
        let committed = match (samples.back(), known_commit_index(&status.core)) {
            // An election makes this node forget how far the last leader had committed, so do not
            // go below the previous sample.
            (Some((_, previous_sample)), _) => status.core.leader_commit.max(*previous_sample),
            (None, Some(first)) => first,
            (None, None) => continue,
        };
        samples.push_back((Instant::now(), committed));
        while COMMIT_SAMPLES_MAX < samples.len() {
            samples.pop_front();
        }
    }
}

/// The commit index of the cluster, or `None` if it is unknown. This node knows the index when it
/// has a leader and has itself committed an entry of the current term (Raft thesis, section 6.4).
pub(in crate::node) fn known_commit_index(status: &Status) -> Option<Index> {
    let is_known = status.leader.is_some() && status.committed_term == status.term;
    is_known.then_some(status.leader_commit)
}

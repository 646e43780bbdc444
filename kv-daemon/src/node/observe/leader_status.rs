//! Only the leader knows each member's replication progress. A follower therefore fetches the
//! leader's `/cluster/status`, so that `GET /events` shows the same progress on every node. The
//! answer is cached and shared by all `/events` streams of this node.

use std::time::{Duration, Instant};

use kv_api::json::status::{ClusterReport, ClusterStatus};
use tokio::sync::Mutex;

use crate::node::admin::settings::fetch_status;
use crate::node::{KvNode, RunningRaft};

/// How long an answer is cached. This limits the rate of requests to the leader.
const CACHE_DURATION: Duration = Duration::from_millis(200);

/// When the leader's status was last fetched, and that status, which is empty if the request failed.
#[derive(Default)]
pub struct LeaderStatusCache(Mutex<Option<(Instant, ClusterReport)>>);

impl LeaderStatusCache {
    /// Overwrites the fields about members in this node's `report` with the leader's values.
    /// Changes nothing if this node leads, knows no leader, or gets no answer.
    pub async fn merge_into(&self, report: &mut ClusterReport, node: &KvNode, raft: &RunningRaft) {
        let own_status = raft.handle.status();
        let leader = own_status.leader().filter(|_| !own_status.is_leader());
        let Some(leader) = leader.and_then(|id| own_status.core.membership.member(id)) else {
            return;
        };
        let mut cached = self.0.lock().await;
        let (_, of_leader) = match &mut *cached {
            Some(fresh) if fresh.0.elapsed() < CACHE_DURATION => fresh,
            stale => {
                // The node asks for itself, since all streams share the answer. It has a leader, so it learns of new rights.
                let leader_status = fetch_status(node, &leader.address).await.unwrap_or_default();
                stale.insert((Instant::now(), leader_status))
            }
        };
        let (status, leader_status) = (&mut report.status, &of_leader.status);
        // Use the answer only if both nodes agree on the leader, and the leader itself sent it.
        let ClusterStatus { cluster, term, leader, id, .. } = leader_status;
        let nodes_agree =
            (cluster, term, leader) == (&status.cluster, &status.term, &status.leader);
        if nodes_agree && leader.as_ref() == Some(id) {
            status.members = leader_status.members.clone();
            status.quorum = leader_status.quorum;
            status.failure_tolerance = leader_status.failure_tolerance;
            status.changing = leader_status.changing;
            report.leader_priorities = of_leader.leader_priorities.clone();
        }
    }
}

//! Raises the level of a cluster that has just formed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_core::bootstrap::BootstrapDecision;
use raft_core::level::UpgradeStep;
use raft_core::state_machine::StateMachine;

use crate::node::KvNode;
use crate::node::admin::upgrade::{RETRY_INTERVAL, finish_on_leader, survey};

/// How long a new cluster waits for its first election, and then tries to rise by itself.
const RISE_TIMEOUT_MIN: Duration = Duration::from_secs(30);
const SILENT_MEMBER_INTERVAL: Duration = Duration::from_millis(500);

/// How this process took part in forming its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Founder {
    /// It decided to form the cluster, so the cluster is new.
    First,
    /// Others had formed the cluster with it, perhaps long ago.
    Late,
}

impl Founder {
    pub fn of(decision: &BootstrapDecision) -> Option<Founder> {
        match decision {
            BootstrapDecision::Form(_) => Some(Founder::First),
            BootstrapDecision::AlreadyFormed(_) => Some(Founder::Late),
            BootstrapDecision::Join(_) | BootstrapDecision::Wait(_) => None,
        }
    }
}

/// Raises the level of a cluster that has just formed, unless a member is too old. This node is not
/// ready until then, except if a member does not answer.
pub async fn raise_new_cluster(node: Arc<KvNode>, founder: Founder) {
    let Some(raft) = node.raft() else { return };
    let rise_timeout = RISE_TIMEOUT_MIN.max(node.deadlines().change);
    node.wait_for_leader_change(raft, None, rise_timeout).await;
    let is_first = founder == Founder::First;
    // A node that came late to the forming only waits for the others to raise the level.
    let patience = if is_first { rise_timeout } else { node.deadlines().change };
    let deadline = Instant::now() + patience;
    while Instant::now() < deadline && !node.is_stopping() {
        let pause = match survey(&node, raft, 0, deadline).await.next_step {
            // The leader's upkeep is about to start value files.
            UpgradeStep::Done if raft.store.view().can_start_files() => RETRY_INTERVAL,
            UpgradeStep::Done => break,
            UpgradeStep::TooOld(why) => {
                log::warn!("the new cluster stays at its level until kv upgrade finish: {why}");
                break;
            }
            UpgradeStep::Silent(_) => {
                node.set_raising_level(false);
                SILENT_MEMBER_INTERVAL
            }
            UpgradeStep::Prepare(_) | UpgradeStep::Raise(_) => {
                let level_before = raft.store.cluster_level();
                if is_first {
                    finish_on_leader(&node, raft, deadline).await;
                }
                if level_before < raft.store.cluster_level() {
                    Duration::ZERO
                } else {
                    RETRY_INTERVAL
                }
            }
        };
        tokio::time::sleep(pause).await;
    }
    node.set_raising_level(false);
}

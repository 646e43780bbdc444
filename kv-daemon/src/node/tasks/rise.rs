//! Brings a cluster to the floor, and a new one to the highest level. The rules are in
//! [`kv_service::admin::rise`]; this file asks the members and reads the clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::admin::AdminError;
use kv_service::admin::rise::{RiseStep, explain_wait, is_old_data, may_stand};
use raft_core::internal::bootstrap::BootstrapDecision;
use raft_core::level::UpgradeStep;
use raft_core::state_machine::StateMachine;

use crate::node::admin::upgrade::{RETRY_INTERVAL, finish_on_leader, raise, survey};
use crate::node::{KvNode, RunningRaft};

/// How long a new cluster tries to rise beyond the floor by itself.
const RISE_TIMEOUT_MIN: Duration = Duration::from_secs(30);
const SILENT_MEMBER_INTERVAL: Duration = Duration::from_millis(200);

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

pub async fn run(node: Arc<KvNode>, founder: Option<Founder>) {
    let Some(raft) = node.raft() else { return };
    reach_floor(&node, raft).await;
    raft.handle.stand_aside(false);
    node.set_wait_for_members(None);
    if let Some(founder) = founder {
        raise_new_cluster(&node, raft, founder).await;
    }
}

/// Begins `work` once the store is at the floor.
pub async fn after_floor(node: Arc<KvNode>, work: impl Future<Output = ()>) {
    while node.require_floor().is_err() {
        if node.is_stopping() {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    work.await;
}

async fn reach_floor(node: &KvNode, raft: &RunningRaft) {
    let mut is_cluster_below = is_old_data(raft.handle.level_mark().report());
    let deadline = || Instant::now() + node.deadlines().change;
    while node.require_floor().is_err() && !raft.handle.status().is_stop_requested {
        let leader = raft.handle.status().leader();
        is_cluster_below =
            is_cluster_below || leader.is_some() && raft.read_barrier(deadline()).await.is_ok();
        if node.require_floor().is_ok() {
            return;
        }
        let survey = survey(node, raft, 0, deadline()).await;
        let answers = survey.answers();
        is_cluster_below |= answers.values().flatten().any(|it| is_old_data(it.report));
        raft.handle.stand_aside(is_cluster_below && !may_stand(&survey.membership, &answers));
        let wait = match survey.next_step {
            _ if !is_cluster_below => None,
            RiseStep::Level(UpgradeStep::Silent(_) | UpgradeStep::TooOld(_)) => {
                explain_wait(&survey.membership, &answers)
            }
            _ => raise_as_leader(node, raft, deadline()).await,
        };
        let is_idle = wait.is_some() || leader.is_none();
        node.set_wait_for_members(wait);
        if node.require_floor().is_err() {
            let pause = if is_idle { SILENT_MEMBER_INTERVAL } else { RETRY_INTERVAL };
            match node.is_removed(&raft.handle.status()) {
                true => tokio::time::sleep(SILENT_MEMBER_INTERVAL).await,
                false => node.wait_for_leader_change(raft, leader, pause).await,
            }
        }
    }
}

/// Returns why this node, as the leader, has failed.
async fn raise_as_leader(node: &KvNode, raft: &RunningRaft, deadline: Instant) -> Option<String> {
    let is_leader = || raft.handle.status().is_leader();
    if !is_leader() {
        return None;
    }
    let why = match raise(node, raft, deadline).await.and_then(|it| it.unless_blocked()).err()? {
        AdminError::Refused(_, why) => why,
        AdminError::Failed(failure) => format!("{:?}", failure.reason),
        AdminError::AtLeader(_) => return None,
    };
    is_leader().then(|| format!("the data is below level {LEVEL_FLOOR}, and cannot migrate: {why}"))
}

/// Raises a cluster that has just formed, unless a member is too old. This node is not ready until then,
/// except if a member does not answer.
async fn raise_new_cluster(node: &KvNode, raft: &RunningRaft, founder: Founder) {
    let (is_first, change) = (founder == Founder::First, node.deadlines().change);
    // A node that came late to the forming only waits for the others to raise the level.
    let deadline = Instant::now() + if is_first { RISE_TIMEOUT_MIN.max(change) } else { change };
    while Instant::now() < deadline && !node.is_stopping() {
        let RiseStep::Level(step) = survey(node, raft, 0, deadline).await.next_step else { break };
        let pause = match step {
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
                    finish_on_leader(node, raft, deadline).await;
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

//! Brings a cluster to the floor, and a new one to the highest level. The rules are in
//! [`kv_service::admin::rise`]; this file asks the members and reads the clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_service::admin::rise::{RiseStep, explain_wait, may_stand};
use kv_service::store::level::LEVEL_FLOOR;
use raft_core::bootstrap::BootstrapDecision;
use raft_core::internal::stand_aside;
use raft_core::level::UpgradeStep;
use raft_core::state_machine::StateMachine;

use crate::node::admin::upgrade::{RETRY_INTERVAL, finish_on_leader, survey};
use crate::node::{KvNode, RECHECK_INTERVAL, RunningRaft};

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
    stand_aside(&raft.handle, false);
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
    // Otherwise the store may be below the floor only because it has not applied its log yet.
    let mut is_cluster_below = raft.handle.level_mark().report().prepared() < LEVEL_FLOOR;
    while node.require_floor().is_err() && !node.is_stopping() {
        let deadline = || Instant::now() + node.deadlines().change;
        let leader = raft.handle.status().leader();
        is_cluster_below =
            is_cluster_below || leader.is_some() && raft.read_barrier(deadline()).await.is_ok();
        let mut pause = RECHECK_INTERVAL;
        if is_cluster_below && node.require_floor().is_err() {
            let survey = survey(node, raft, 0, deadline()).await;
            let answers = survey.answers();
            stand_aside(&raft.handle, !may_stand(&survey.membership, &answers));
            let wait = explain_wait(&survey.membership, &answers);
            let is_blocked = matches!(
                survey.next_step,
                RiseStep::Level(UpgradeStep::Silent(_) | UpgradeStep::TooOld(_))
            );
            if raft.handle.status().is_leader() && !is_blocked {
                finish_on_leader(node, raft, deadline()).await;
            } else if wait.is_some() {
                pause = SILENT_MEMBER_INTERVAL;
            }
            let has_older = answers.values().flatten().any(|it| it.is_older_release);
            node.set_wait_for_members(wait.filter(|_| is_blocked || has_older));
        }
        if node.require_floor().is_err() {
            node.wait_for_leader_change(raft, leader, pause).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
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

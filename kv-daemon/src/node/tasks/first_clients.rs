//! Lets clients in once a restarted node can serve them, or has a lasting reason to tell them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_api::failure::Unready;
use kv_client::internal::connect::Cause;
use kv_service::call::readiness::Purpose;
use raft_core::cluster::Restraint;

use crate::lifecycle::Stage;
use crate::node::{KvNode, RECHECK_INTERVAL, RunningRaft, START_WAIT_MAX};

pub async fn run(node: Arc<KvNode>, election_timeout: Duration) {
    // A majority has a leader by then.
    let leader_timeout = START_WAIT_MAX.min(election_timeout.saturating_mul(10));
    let mut loaded_at = Instant::now();
    while node.cluster().is_some() && !node.lifecycle.has_reached(Stage::Serving) {
        if node.wait_for_members().is_some() {
            break;
        }
        match node.raft().filter(|it| !it.status().is_restoring) {
            None => loaded_at = Instant::now(),
            Some(raft) => {
                let has_leader = raft.status().leader().is_some();
                let deadline = loaded_at + if has_leader { START_WAIT_MAX } else { leader_timeout };
                let may_serve = has_leader && !node.rights.is_unsure.load(Ordering::Relaxed);
                if may_serve && raft.read_barrier(deadline).await.is_ok() {
                    break;
                }
                if deadline <= Instant::now() || !has_leader && lacks_majority(raft) {
                    log::info!("letting clients in, although this node has not caught up");
                    break;
                }
            }
        }
        tokio::time::sleep(RECHECK_INTERVAL / 5).await;
    }
    // Peers that run have answered by then.
    let deadline = Instant::now() + node.deadlines().call;
    while let Some(Restraint::Unheard(_) | Restraint::StillServing(_)) =
        node.raft().and_then(|raft| node.review_rivals(raft))
        && Instant::now() < deadline
    {
        tokio::time::sleep(RECHECK_INTERVAL / 5).await;
    }
    let deadline = Instant::now() + START_WAIT_MAX;
    while matches!(node.check_readiness(Purpose::Keys), Err(Unready::NewestMap(_)))
        && Instant::now() < deadline
    {
        tokio::time::sleep(RECHECK_INTERVAL / 5).await;
    }
    node.lifecycle.advance(Stage::Serving);
}

/// A peer that is silent may only be slow.
fn lacks_majority(raft: &RunningRaft) -> bool {
    let (status, peers) = (raft.status(), raft.peers.stats());
    let voters = status.core.membership.voters();
    let down = peers.iter().filter(|it| matches!(it.failure, Some((Cause::ConnectionRefused, _))));
    voters.len() <= 2 * down.filter(|it| voters.contains(&it.id)).count()
}

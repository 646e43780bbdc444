//! Follows the events of the Raft node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kv_service::sharding::serving::Event;
use raft_core::consensus::event::{RoleName, Status};
use raft_core::membership::Membership;
use raft_core::node::NodeEvent;
use raft_core::types::{LogPosition, NodeId, Term};

use super::{KvNode, name_of};
use crate::telemetry::log_lines::node_names;

/// Logs the events of the Raft node, and notifies requests that wait for a leader.
pub(super) async fn handle_raft_events(
    node: Arc<KvNode>,
    mut events: raft_core::node::EventReceiver<NodeEvent>,
) {
    let Some(raft) = node.raft() else { return };
    let handle = &raft.handle;
    let record_role = |term: Term, role, leader: Option<NodeId>| {
        node.role_history.record(term.0, role, leader.map(|id| name_of(&handle.status(), id)));
    };
    let mut last_restored = LogPosition::ORIGIN;
    let mut log_restored = |at| {
        if std::mem::replace(&mut last_restored, at) != at {
            log::info!("restored the snapshot at {at}");
        }
    };
    // The node may have elected itself, or restored its snapshot, before we subscribed to its events.
    let status = handle.status();
    let Status { term, role, leader, snapshot, .. } = status.core;
    record_role(term, role, leader);
    if !status.is_restoring {
        log_restored(snapshot);
    }
    let mut last_won_term = None;
    while let Some(event) = events.next().await {
        match event {
            NodeEvent::LeadershipChanged { term, role, leader, ready } => {
                node.leadership_changes.send_replace(());
                if role == RoleName::Leader && last_won_term != Some(term) {
                    last_won_term = Some(term);
                    node.elections_won.fetch_add(1, Ordering::Relaxed);
                }
                record_role(term, role, leader);
                log_leadership(term.0, role, leader, ready);
            }
            NodeEvent::MembershipChanged(membership) => {
                node_names::register(membership.members().map(|(id, member)| (id, &*member.name)));
                node.sharding.serving.tell(members_event(&node, &membership));
                log::info!("members: {membership}");
            }
            NodeEvent::Restoring(at) => log::info!("restoring the snapshot at {at}"),
            NodeEvent::Restored(at) => log_restored(at),
            NodeEvent::SnapshotTaken(at) => log::info!("took a snapshot at {at}"),
            NodeEvent::SnapshotFailed(_) => {}
            NodeEvent::DiskHasRoom(true) => {
                log::info!("the disk has room again: accepting writes")
            }
            NodeEvent::DiskHasRoom(false) => {
                let (refusal, advice) = raft.write_refusal();
                log::error!("{refusal}; {advice}");
            }
            NodeEvent::SlowSync(took) => log::warn!("slow disk: syncing the log took {took:?}"),
            NodeEvent::Failed(_) | NodeEvent::Stopped => break,
        }
    }
    // The Raft node has stopped. Wake the requests that wait for a leader, so that they fail at
    // once.
    node.leadership_changes.send_replace(());
}

/// Logs the result of an election. The Raft library logs the details.
fn log_leadership(term: u64, role: RoleName, leader: Option<NodeId>, is_ready: bool) {
    match (role, leader) {
        (RoleName::Leader, _) if is_ready => log::info!("this node is the leader in term {term}"),
        (RoleName::Follower, Some(leader)) => {
            log::info!("{leader} is the leader in term {term}");
        }
        (RoleName::Follower, None) => log::info!("no known leader in term {term}"),
        (RoleName::Leader | RoleName::PreCandidate | RoleName::Candidate, _) => {}
    }
}

pub fn members_event(node: &KvNode, membership: &Membership) -> Event {
    Event::Members(membership.members().map(|(_, it)| node.tls.url(&it.address)).collect())
}

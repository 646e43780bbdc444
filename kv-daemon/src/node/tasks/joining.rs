//! A node that joins a single-node cluster does not become a voter until a third node joins,
//! because a cluster of two voters stops if either fails. This task writes one log line that says
//! why the node is waiting, and what to do.

use std::sync::Arc;
use std::time::Duration;

use crate::node::KvNode;
use crate::node::admin::members::status::member_status;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until this node is a voter, or until it has logged why it is not.
pub async fn log_why_not_voter(node: Arc<KvNode>) {
    while !node.is_stopping() {
        let Some(raft) = node.raft() else { return };
        if raft.handle.status().core.membership.is_voter(node.me.node_id) {
            return;
        }
        let me = member_status(&node, raft, node.me.node_id);
        if let Some(why) = me.and_then(|me| me.waiting_reason) {
            return log::info!("{why}");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

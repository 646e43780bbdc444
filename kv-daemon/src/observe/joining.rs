//! A node that joins a single-node cluster gets no vote until a third node joins. The waiting node
//! logs this reason once, with advice on what to do.

use std::sync::Arc;
use std::time::Duration;

use crate::node::KvNode;
use crate::observe::members::members;
use crate::observe::status::hex;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until this node has a vote, or until it has logged why it has none.
pub async fn run(node: Arc<KvNode>) {
    while !node.is_stopping() {
        let Some(serving) = node.serving() else { return };
        if serving.handle.status().core.membership.is_voter(node.me.node_id) {
            return;
        }
        let members = members(&node, serving);
        let me = members.into_iter().find(|member| member.node_id == hex(node.me.node_id));
        if let Some(why) = me.and_then(|me| me.waiting) {
            return log::info!("{why}");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

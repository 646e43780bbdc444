//! Adds the nodes for which a place is reserved as soon as they answer.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use kv_service::admin::roster::Roster;

use crate::node::KvNode;
use crate::node::admin::members::reservations::carry_out;

/// One round on the leader, if there is anything to do.
pub fn next_round(node: &Arc<KvNode>) -> Option<impl Future<Output = ()> + use<>> {
    let raft = node.raft()?;
    let steps =
        raft.store.reservations().due_steps(&raft.handle.status().core.committed_membership);
    let (node, deadline) = (Arc::clone(node), Instant::now() + Roster::ROUND_TIMEOUT);
    (!steps.is_empty()).then_some(async move {
        let results = join_all(steps.into_iter().map(|it| carry_out(&node, it, deadline))).await;
        log::debug!("reservations: {results:?}");
        tokio::time::sleep(Roster::ROUND_PAUSE).await;
    })
}

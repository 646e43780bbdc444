//! Whether a request that has this node's address from a shard map has reached the cluster that it means.
//! [`Sender`] has the rules.

use std::sync::Once;
use std::time::Instant;

use kv_api::failure::{Failure, Reason};
use kv_api::store_id::Sender;
use kv_service::call::LEADER_WAIT_MAX;
use kv_service::request::Request;
use kv_service::sharding::gate::{Receiver, SenderRules, Verdict};
use kv_service::sharding::serving::State;

use crate::node::KvNode;

impl KvNode {
    /// Refuses a request that is meant for another store. The error names both.
    pub fn check_store(&self, sender: Sender<'_>, is_for_keys: bool) -> Result<(), String> {
        static WARNING: Once = Once::new();
        let store = self.raft().map(|raft| &raft.store);
        if sender.map_name.is_none() && sender.store_id.is_none() {
            return Ok(());
        }
        if let Some(Err(why)) = store.map(|it| sender.check(it)) {
            WARNING.call_once(|| log::warn!("{why}"));
            return Err(why);
        }
        if is_for_keys { sender.check_client(store) } else { Ok(()) }
    }

    /// A copy or an unrelated cluster may run at the address that the sender knows. Its map may have the id of the
    /// cluster that it means.
    pub async fn judge(
        &self,
        (sender, meant_id): (Sender<'_>, Option<u64>),
        request: &Request,
        deadline: Instant,
    ) -> Verdict {
        // A survey tells a cluster that is starting or electing from one that is down.
        let not_ready = |reason| match matches!(request, Request::Shard(_)) && !request.is_write() {
            true => Verdict::Refuse(Failure::from(reason)),
            false => Verdict::Misdirected,
        };
        // The sender then goes on to the other nodes, which also have to learn that they are asked.
        if self.raft().is_none() && self.verdict().state == State::NotTheMember {
            return not_ready(Reason::Forming);
        }
        let raft = match self.wait_for_raft(deadline).await {
            Ok(raft) => raft,
            Err(reason) => return not_ready(reason),
        };
        if Sender::needs_barrier(request, &raft.store) {
            let time_left = deadline.saturating_duration_since(Instant::now());
            self.wait_for_leader_change(raft, None, time_left.min(LEADER_WAIT_MAX)).await;
            if raft.handle.read_barrier(Some(deadline)).await.is_err() {
                return not_ready(Reason::NoLeader);
            }
        }
        let (name, speaks) = (self.cluster_name(), self.require_original().is_ok());
        let is_mistaken = meant_id.is_some_and(|it| it != raft.cluster.0);
        sender.judge(request, &raft.store, Receiver { name: name.as_ref(), speaks, is_mistaken })
    }
}

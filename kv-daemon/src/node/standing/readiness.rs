//! Collects what [`Readiness`] needs to say whether this node may answer.

use std::sync::atomic::Ordering;

use kv_api::failure::{Reason, Unready};
use kv_api::json::upgrade::LEVEL_FLOOR;
use kv_service::call::readiness::{Purpose, Readiness};
use kv_service::sharding::serving::Verdict;
use raft_core::node::NodeStatus;

use crate::node::{KvNode, RunningRaft};

impl KvNode {
    pub fn check_readiness(&self, purpose: Purpose) -> Result<(), Unready> {
        self.readiness().check(self.raft().map(|raft| &raft.store), purpose)
    }

    /// Like [`raft`](KvNode::raft). The error says why the Raft node has not started
    /// yet, or why its data must not be used.
    pub fn require_serving(&self) -> Result<&RunningRaft, Reason> {
        self.readiness().verdict(None, Purpose::Cluster)?;
        self.require_raft()
    }

    /// See [`Readiness::check_floor`].
    pub fn require_floor(&self) -> Result<(), Reason> {
        let readiness = Readiness { floor: LEVEL_FLOOR, ..Readiness::default() };
        Ok(readiness.check_floor(self.require_raft()?.cluster_level())?)
    }

    /// Which members keep old data from migrating, and what to do.
    pub fn wait_for_members(&self) -> Option<String> {
        self.require_floor().err().and_then(|_| self.surroundings().wait_for_members.clone())
    }

    pub fn set_wait_for_members(&self, why: Option<String>) {
        let known = std::mem::replace(&mut self.surroundings().wait_for_members, why.clone());
        why.filter(|it| known.as_ref() != Some(it)).inspect(|why| log::warn!("{why}"));
    }

    pub fn verdict(&self) -> Verdict {
        self.sharding.serving.verdict()
    }

    pub(in crate::node) fn readiness(&self) -> Readiness {
        match self.require_raft() {
            Ok(raft) => self.readiness_at(&raft.handle.status()),
            Err(reason) => self.readiness_with(Some(reason)),
        }
    }

    pub(in crate::node) fn readiness_at(&self, status: &NodeStatus) -> Readiness {
        let has_empty_log = status.core.membership.is_empty();
        Readiness { has_empty_log, ..self.readiness_with(self.refusal_reason(status)) }
    }

    fn readiness_with(&self, lacks_store: Option<Reason>) -> Readiness {
        Readiness {
            lacks_store: lacks_store.map(Box::new),
            has_empty_log: false,
            serving: self.verdict(),
            floor: LEVEL_FLOOR,
            has_certificates: self.has_certificates(),
            token_gate: self.token_gate(),
            may_lack_rights: self.rights.is_unsure.load(Ordering::Relaxed),
            has_token_file: self.tokens.is_some(),
        }
    }
}

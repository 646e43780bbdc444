//! How a node that is cut off from its leader serves through another member, its *relay*.
//!
//! While the call waits for a leader, it sends a *probe* to one member after another: a cheap
//! linearizable read. The request itself goes only to a member that has just answered. So a node
//! that reaches no majority sends no write, and still reports `not_applied` after the usual wait. To
//! the relay, both are ordinary forwarded requests, which every release serves.

use std::time::Duration;

use kv_api::failure::Reason;
use kv_api::key_range::KeyRange;
use kv_api::keys::{ListQuery, ListShape, ReadLevel};
use kv_api::transaction::{Command, Operation, routing_key};
use raft_core::membership::Membership;
use raft_core::types::{NodeId, Time};

use super::{
    Call, ForwardResult, HOPS_MAX, Intent, LEADER_WAIT_MAX, LocalView, Phase, Stage, Step,
};
use crate::request::{LeaseAction, Request};
use crate::store::command::CommandRules;

/// How long a node has not heard from a leader when it begins to probe. Most elections end sooner.
const CUT_OFF_AFTER: Duration = Duration::from_secs(1);
/// How long a member may take to answer a probe, for which it has to ask the leader.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause after a probe was refused.
const PROBE_PAUSE: Duration = Duration::from_millis(50);

/// Whether a node has had no leader for so long that its calls look for a relay.
pub fn is_cut_off(now: Time, view: &LocalView<'_>) -> bool {
    view.leader.is_none() && cut_off_at(view) <= now
}

/// Whether [`LocalView::last_leader_contact`] has to mean that the store was up to date then. The
/// reports for other clusters need only contact.
pub fn needs_current_store(request: &Request) -> bool {
    !matches!(request, Request::Shard(_))
        && matches!(request.read_level(), ReadLevel::Stale { max_stale: Some(_) })
}

fn cut_off_at(view: &LocalView<'_>) -> Time {
    view.last_leader_contact.unwrap_or_default() + CUT_OFF_AFTER
}

impl Call {
    /// Allows the call to use a relay. The answer to a linearizable read then no longer shows that
    /// this node's own store is up to date.
    pub fn with_relay(self, may_use_relay: bool) -> Call {
        Call { may_use_relay, ..self }
    }

    /// The probe to forward during the current [`Step::WaitToRetry`], and its receiver. It is sent
    /// with [`HOPS_MAX`], so that it goes no further. A result that arrives before the wait is over
    /// ends the wait, as [`Input::Forwarded`](super::Input::Forwarded).
    ///
    /// `last_failed` is the last member whose probe has failed or timed out, in any call of this
    /// node. The one after it is chosen, so the calls stay with a relay that works.
    pub fn probe(
        &mut self,
        me: NodeId,
        membership: &Membership,
        last_failed: NodeId,
    ) -> Option<(NodeId, Request)> {
        if self.stage != Stage::Probing {
            return None;
        }
        let others = membership.members().map(|(id, _)| id).filter(|id| *id != me);
        self.relay = others.min_by_key(|id| (*id <= last_failed, *id))?;
        Some((self.relay, probe_for(&self.request)))
    }

    pub(super) fn can_use_relay(&self) -> bool {
        // The steps of sharding are meant for the store of the node that takes them.
        let is_for_sharding = matches!(self.request, Request::SetMap { .. } | Request::Shard(_));
        // One hop leads to the relay, and one more to the leader.
        self.may_use_relay && !is_for_sharding && self.hops <= HOPS_MAX - 2
    }

    pub(super) fn wait_for_leader_or_relay(&mut self, now: Time, view: &LocalView<'_>) -> Intent {
        if !is_cut_off(now, view) {
            return self.wait(now, cut_off_at(view).since(now), Reason::NoLeader);
        }
        if view.ownership.is_some_and(|it| it.has_other_clusters())
            && may_span_clusters(&self.request)
        {
            return self.wait(now, LEADER_WAIT_MAX, Reason::NoLeader);
        }
        let intent = self.wait(now, PROBE_TIMEOUT, Reason::NoLeader);
        if self.stage == Stage::Waiting {
            self.stage = Stage::Probing;
        }
        intent
    }

    pub(super) fn on_probe_result(
        &mut self,
        now: Time,
        view: &LocalView<'_>,
        result: &ForwardResult,
    ) -> Intent {
        if view.leader.is_some() || view.phase == Phase::Stopping || self.deadline <= now {
            return self.on_wait_over(now, view);
        }
        if !matches!(result, ForwardResult::Answered(Ok(_))) {
            return self.wait(now, PROBE_PAUSE, Reason::NoLeader);
        }
        let to = self.relay;
        self.forward(None, |hops| Step::Forward { to, hops })
    }
}

fn probe_for(request: &Request) -> Request {
    let range = KeyRange::with_prefix(b"\0\0");
    let query = ListQuery { range, limit: 1, shape: ListShape::Keys, ..ListQuery::default() };
    if !may_span_clusters(request) {
        return Request::List { query, revision: None, level: ReadLevel::Linearizable };
    }
    // Clusters may have been added since this node was cut off, and it would pass a part of the range
    // off as the whole. A transaction with two ranges is refused if there are several clusters.
    Command { then: vec![Operation::List(Box::new(query)); 2], ..Command::default() }.into_request()
}

/// Whether only the current shard map can tell if the answer covers all keys of the request.
fn may_span_clusters(request: &Request) -> bool {
    match request {
        Request::List { .. } => true,
        Request::Lease { action: LeaseAction::List { .. }, key, .. } => key.is_none(),
        Request::Transaction { command, .. } => {
            command.key_ranges().iter().any(|range| routing_key(range).is_none())
        }
        _ => false,
    }
}

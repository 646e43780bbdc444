//! The rules of a call that depend on its node and its store, above all whether a write may be
//! proposed now. They refuse or delay, and never change what a command does.

use std::mem;
use std::time::Duration;

use carp::ShardMap;
use raft_core::types::Time;

use super::kind::purpose_of;
use super::readiness::{Purpose, Readiness};
use super::{
    Call, Input, LEADER_WAIT_MAX, LocalView, Phase, RETRY_PAUSE, Stage, Step, moved_leases,
};
use crate::fault::Fault;
use crate::quota::{Meter, Shortage, needs_more_memory};
use crate::request::{Answer, LeaseAction, Outcome, Reason, Request};
use crate::rights::RightsCommand;
use crate::store::files::Layout;
use crate::store::shared::SharedStore;
use crate::upload::Proposal;

/// How often a call looks at a state that lasts for a few commits.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How often a write looks for room that other writes have taken. Each look encodes its command.
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What a node knows beyond its [`LocalView`].
pub struct Admission<'a> {
    /// The node's store.
    pub store: &'a SharedStore,
    /// Its quota, to which an admitted write is added.
    pub quota: &'a Meter,
    /// The memory for the answers that are saved for retries.
    pub answer_bytes_max: u64,
    /// Whether the process has no memory to spare.
    pub is_out_of_memory: bool,
    /// Whether the directory has held data of release ac9c422.
    pub comes_from_ac9c422: bool,
    /// Whether the node may answer at all.
    pub readiness: Readiness,
}

impl Admission<'_> {
    /// Like [`Call::step`], with these rules.
    pub fn step(&self, call: &mut Call, now: Time, view: &LocalView<'_>, input: Input) -> Step {
        call.reservation = None;
        // Nothing is under way, and a removed node will never learn of a leader.
        if matches!(call.stage, Stage::New | Stage::Waiting | Stage::Probing)
            && let Err(unready) = self.readiness.verdict(None, Purpose::Cluster)
        {
            return call.fail(unready.into(), Outcome::NotApplied);
        }
        if matches!(input, Input::Begin)
            && let Err(refusal) = self.check_new_call(call)
        {
            return call.fail(refusal.into(), Outcome::NotApplied);
        }
        // Each attempt during the pause of a backup would only lengthen the log.
        if matches!(input, Input::Waited)
            && call.has_waited_for_move()
            && call.request.is_write()
            && view.phase != Phase::Stopping
            && self.store.paused_at().is_some()
        {
            if !mem::replace(&mut call.has_met_pause, true) {
                call.wait_deadline = call.deadline.min(now + LEADER_WAIT_MAX);
            }
            if now < call.wait_deadline {
                return call.poll(now + POLL_INTERVAL);
            }
        }
        let is_from_this_cluster = call.stage == Stage::Forwarding && call.target_cluster.is_none();
        let step = moved_leases::step(call, (now, view, input), self.store);
        if matches!(step, Step::Propose(_) | Step::Read)
            && let Err(unready) = self.readiness.check(Some(self.store), purpose_of(&call.request))
        {
            return call.wait(now, RETRY_PAUSE, unready.into());
        }
        let step = self.check_rights(call, now, step);
        let own_writes = self.store.own_writes();
        match &step {
            Step::Propose(_) => {}
            Step::Answer(Ok(answer)) if is_from_this_cluster => {
                own_writes.note(&call.request, answer, view, self.store);
                return step;
            }
            Step::Read
                if view.leader.is_some() && own_writes.delay(call, now, view, self.store) =>
            {
                call.wait_reason = Reason::Deadline;
                return call.poll(now + POLL_INTERVAL);
            }
            _ => return step,
        }
        // A new cluster moves its lease ids when it rises.
        if self.readiness.is_raising_level
            && let Request::Lease { action: LeaseAction::Grant { .. }, .. } = call.request
        {
            call.wait_reason = Reason::Deadline;
            return call.poll(now + POLL_INTERVAL);
        }
        if self.store.claims().delays(call, now) {
            call.wait_reason = Reason::Busy;
            return call.poll(now + POLL_INTERVAL);
        }
        if let Some(reason) = self.refusal(&call.request) {
            return call.fail(reason, Outcome::NotApplied);
        }
        match self.quota.reserve(&call.request, self.store) {
            Ok(reservation) => {
                call.reservation = reservation;
                step
            }
            Err(Shortage::Full) => call.fail(Reason::Quota, Outcome::NotApplied),
            Err(Shortage::Taken) => {
                call.wait_reason = Reason::Busy;
                call.poll(call.deadline.min(now + ROOM_POLL_INTERVAL))
            }
        }
    }

    fn refusal(&self, request: &Request) -> Option<Reason> {
        let store = self.store;
        let is_retry = || request.idempotency_key().is_some_and(|key| store.has_answer(key));
        if request.idempotency_key().is_some()
            && self.answer_bytes_max < store.answer_bytes()
            && !is_retry()
        {
            return Some(Reason::TooManyIdempotencyKeys);
        }
        // Even a value that replaces a larger one needs memory first.
        let allocates = || match request {
            Request::Put { .. } => !is_retry(),
            _ => needs_more_memory(request, store),
        };
        if self.is_out_of_memory && allocates() {
            return Some(Reason::Quota);
        }
        let Request::SetMap { map_json, .. } = request else { return None };
        let why = self.map_refusal(map_json)?;
        Some(Reason::MapRefused { why })
    }

    /// Why a cluster that comes from ac9c422 must not take this map; `None` if it may. Visits all keys.
    pub fn map_refusal(&self, map_json: &[u8]) -> Option<String> {
        let map = self.comes_from_ac9c422.then(|| ShardMap::from_json(map_json).ok())??;
        let key_count = self.store.view().legacy_keys_lost_under(&map);
        (0 < key_count).then(|| {
            format!(
                "this cluster ignores the shard map of epoch {}, as release ac9c422 did: the map gives \
                 {key_count} of its keys to other clusters, which do not have them",
                map.epoch()
            )
        })
    }
}

impl Call {
    fn poll(&mut self, until: Time) -> Step {
        self.stage = Stage::Waiting;
        Step::WaitToRetry { until }
    }
}

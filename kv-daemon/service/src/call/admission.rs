//! The checks of a call that depend on its node and its store. `checked_step` lists them in order.
//! They refuse or delay, and never change what a command does.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use carp::ShardMap;
use kv_api::failure::{Failure, Outcome, Reason, Unready};
use raft_core::proposals;
use raft_core::types::Time;

use super::kind::purpose_of;
use super::readiness::{Purpose, Readiness};
use super::{
    Call, Input, Intent, LEADER_WAIT_MAX, LocalView, Phase, RETRY_PAUSE, Stage, Step, moved_leases,
};
use crate::quota::holds::HeldRoom;
use crate::quota::{Meter, Reservation, Shortage, needs_more_memory};
use crate::request::{LeaseAction, Request};
use crate::rights::Principal;
use crate::sharding::verdict::State;
use crate::store::Store;
use crate::store::command::CommandRules;
use crate::store::map_order::MapOrder;
use crate::store::order_check::check_order;
use crate::store::shared::SharedStore;

/// How often a call looks at a state that lasts for a few commits.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// How often a write looks for room that other writes have taken.
const ROOM_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What a node knows beyond its [`LocalView`].
pub struct Admission<'a> {
    /// The node's store.
    pub store: &'a SharedStore,
    /// The id of its Raft cluster.
    pub cluster_id: u64,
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

/// Why a call does not go on.
pub(super) enum Halt {
    /// It tries again soon, for as long as it would wait for a leader.
    Wait(Reason),
    /// It tries again at that time, until its deadline.
    Poll(Time, Reason),
    /// It tries again once its node has all acknowledged writes.
    CatchUp,
    Refuse(Reason),
}

pub(super) type Checked<T = ()> = Result<T, Halt>;

impl Admission<'_> {
    /// Like [`Call::step`], with these checks.
    pub fn step(&self, call: &mut Call, now: Time, view: &LocalView<'_>, input: Input) -> Step {
        call.reservation = None;
        if matches!(&input, Input::Proposed(it) if !matches!(it, proposals::Outcome::Unknown(_))) {
            call.prefix_room.set_may_be_in_log(false);
        }
        call.prefix_room = HeldRoom::default();
        self.checked_step(call, now, view, input).unwrap_or_else(|halt| {
            let intent = match halt {
                Halt::Wait(reason) => call.wait(now, RETRY_PAUSE, reason),
                Halt::Poll(until, reason) => call.wait_until(until, reason),
                Halt::CatchUp => call.pass_barrier(),
                Halt::Refuse(reason) => call.fail(reason, Outcome::NotApplied),
            };
            call.step_for(intent)
        })
    }

    fn checked_step(
        &self,
        call: &mut Call,
        now: Time,
        view: &LocalView<'_>,
        input: Input,
    ) -> Checked<Step> {
        self.check_standing(call)?;
        match input {
            Input::Begin => self.check_token_of_file(call)?,
            Input::Waited => self.check_pause(call, now, view)?,
            _ => {}
        }
        let is_from_this_cluster = call.stage == Stage::Forwarding && call.target_cluster.is_none();
        match moved_leases::advance(call, (now, view, input), self.store) {
            Intent::Forward(step) => {
                self.check_floor(view)?;
                self.check_member(call, now)?;
                self.check_administration(call)?;
                if let Step::ForwardToCluster { .. } = step {
                    self.check_speaking()?;
                }
                Ok(step)
            }
            Intent::Read => {
                self.check_readiness(call, now)?;
                self.check_own_writes(call, now, view)?;
                // Its rights are checked on the state that it reads.
                Ok(Step::Read)
            }
            Intent::Propose => {
                self.check_loaded(now, view)?;
                self.check_readiness(call, now)?;
                self.check_administration(call)?;
                let needs_guard = self.check_rights(call)?;
                self.check_lockout(call)?;
                self.check_claims(call, now)?;
                self.check_memory(call)?;
                self.check_map(&call.request)?;
                // First, because a refusal by the store's quota raises etcd's alarm.
                let prefix_room = self.hold_prefix_room(call, now)?;
                call.reservation = self.reserve_quota(call, now)?;
                call.prefix_room = prefix_room;
                call.prefix_room.set_may_be_in_log(true);
                let command = call.encode_command();
                Ok(Step::Propose(if let Some(token) = self.owning_token(call) {
                    token.guard(&[&command])
                } else if needs_guard {
                    call.user.guarding(&call.request).guard(&[&command])
                } else {
                    command
                }))
            }
            Intent::Other(step) => {
                if let Step::Answer(Err(Failure { reason: Reason::Moved(_), .. })) = step {
                    self.check_speaking()?;
                }
                if let (Step::Answer(Ok(answer)), true) = (&step, is_from_this_cluster) {
                    self.store.own_writes().note(&call.request, answer, view, self.store);
                }
                Ok(step)
            }
        }
    }

    /// A removed node will never learn of a leader. What is under way still gets its outcome.
    fn check_standing(&self, call: &Call) -> Checked {
        if !matches!(call.stage, Stage::New | Stage::Waiting | Stage::Probing) {
            return Ok(());
        }
        self.readiness.verdict(None, Purpose::Cluster).map_err(|it| Halt::Refuse(it.into()))
    }

    /// Each attempt during the pause of a backup would only lengthen the log.
    fn check_pause(&self, call: &mut Call, now: Time, view: &LocalView<'_>) -> Checked {
        let is_paused = call.has_waited_for_move()
            && call.request.is_write()
            && view.phase != Phase::Stopping
            && self.store.paused_at().is_some();
        if is_paused && !mem::replace(&mut call.has_met_pause, true) {
            call.wait_deadline = call.deadline.min(now + LEADER_WAIT_MAX);
        }
        poll_if(is_paused && now < call.wait_deadline, now, &call.wait_reason)
    }

    /// A single voter leads before it has loaded its snapshot. Its empty store shows no reason for doubt.
    /// Nor does a map that a later one in the log has replaced.
    fn check_loaded(&self, now: Time, view: &LocalView<'_>) -> Checked {
        let serving = &self.readiness.serving;
        let may_doubt = matches!(serving.state, State::Restarted | State::NotTheMember);
        poll_if(
            may_doubt && view.phase == Phase::Restoring || serving.asked_at.is_some(),
            now,
            &Reason::Restoring,
        )
    }

    /// The leader may run the last release, which serves below the floor. A store that is still being filled, or that
    /// no leader reaches, says nothing about the level of its cluster.
    fn check_floor(&self, view: &LocalView<'_>) -> Checked {
        if self.readiness.has_empty_log || view.phase == Phase::Restoring || view.leader.is_none() {
            return Ok(());
        }
        let verdict = self.readiness.check_floor(self.store.with_store(Store::level));
        verdict.map_err(|it| Halt::Wait(it.into()))
    }

    /// Only a member sends a request, or its client, to another cluster.
    fn check_speaking(&self) -> Checked {
        self.readiness.serving.check_speaking_with(self.store).map_err(Halt::Refuse)
    }

    /// What only the directory of this node records, the leader may not know.
    fn check_member(&self, call: &Call, now: Time) -> Checked {
        match self.readiness.serving.state {
            State::NotTheMember => self.check_readiness(call, now),
            _ => Ok(()),
        }
    }

    fn check_readiness(&self, Call { user, request, .. }: &Call, now: Time) -> Checked {
        let verdict = self.store.with_store(|store| {
            self.readiness.verdict(Some(store), purpose_of(request))?;
            if store.rights().is_behind(user) { Err(Unready::RightsOfStore) } else { Ok(()) }
        });
        verdict.map_err(|unready| match unready {
            // This wait ends by itself, but silent clusters can make it longer than that for a leader.
            Unready::NewestMap(_) => Halt::Poll(now + RETRY_PAUSE, unready.into()),
            _ => Halt::Wait(unready.into()),
        })
    }

    fn check_own_writes(&self, call: &mut Call, now: Time, view: &LocalView<'_>) -> Checked {
        let lacks_write =
            view.leader.is_some() && self.store.own_writes().delay(call, now, view, self.store);
        poll_if(lacks_write, now, &Reason::Deadline)
    }

    fn check_claims(&self, call: &mut Call, now: Time) -> Checked {
        poll_if(self.store.claims().delays(call, now), now, &Reason::Busy)
    }

    fn check_memory(&self, Call { user, request, .. }: &Call) -> Checked {
        let store = self.store;
        let is_retry = || request.idempotency_key().is_some_and(|key| store.has_answer(key));
        let can_save = |it: &Store| {
            it.saved_answers.have_room_for(it.owner_for(user).as_ref(), self.answer_bytes_max)
        };
        if request.idempotency_key().is_some() && !store.with_store(can_save) && !is_retry() {
            return Err(Halt::Refuse(Reason::TooManyIdempotencyKeys));
        }
        if self.lacks_room_for_lease(user, request) && !is_retry() {
            return Err(Halt::Refuse(Reason::Quota));
        }
        // Even a value that replaces a larger one needs memory first.
        let allocates = || match request {
            Request::Put { .. } => !is_retry(),
            _ => needs_more_memory(request, store),
        };
        if self.is_out_of_memory && allocates() {
            return Err(Halt::Refuse(Reason::Quota));
        }
        Ok(())
    }

    fn lacks_room_for_lease(&self, user: &Principal, request: &Request) -> bool {
        let are_full = || self.store.with_store(|it| it.leases.are_full());
        let needs_reserve = match request {
            Request::Lease { action: LeaseAction::Grant { .. }, .. } => are_full(),
            Request::Transaction { .. } | Request::Upload { .. } => {
                are_full() && request.transaction().is_some_and(|it| it.has_expiries())
            }
            _ => false,
        };
        let view = needs_reserve.then(|| self.store.view());
        view.is_some_and(|it| !it.leases.have_room_for(it.owner_for(user)))
    }

    fn check_map(&self, request: &Request) -> Checked {
        let Request::SetMap { cluster, map_json } = request else { return Ok(()) };
        let store = self.store.view();
        // The log says what is wrong with an order that cannot be read.
        let order = MapOrder::decode(map_json, store.level()).ok();
        let refusal =
            order.and_then(|it| check_order(&store, (cluster, self.cluster_id), &it).err());
        refusal
            .or_else(|| self.map_refusal(map_json))
            .map_or(Ok(()), |why| Err(Halt::Refuse(Reason::MapRefused { why })))
    }

    fn reserve_quota(&self, call: &Call, now: Time) -> Checked<Option<Arc<Reservation>>> {
        let reserved = self.quota.reserve(&call.request, &call.user, self.store);
        reserved.map_err(|it| call.lack_room(it, now))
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
    pub(super) fn lack_room(&self, shortage: Shortage, now: Time) -> Halt {
        match shortage {
            Shortage::Full => Halt::Refuse(Reason::Quota),
            Shortage::Taken => {
                Halt::Poll(self.deadline.min(now + ROOM_POLL_INTERVAL), Reason::Busy)
            }
        }
    }
}

fn poll_if(must_wait: bool, now: Time, reason: &Reason) -> Checked {
    if must_wait { Err(Halt::Poll(now + POLL_INTERVAL, reason.clone())) } else { Ok(()) }
}

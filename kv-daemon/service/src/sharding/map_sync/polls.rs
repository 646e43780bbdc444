//! When a round begins, and whom it asks.
//!
//! The coordinator asks all others in each round. While they all agree with it, it *vouches* for them, and each
//! of them asks only the coordinator. Any other asks all, as does one that moves slots, waits or doubts.
//!
//! A vouch counts from the start of the coordinator's round, and the others ask again when it runs out. So within
//! [`POLL_INTERVAL`] of its last answer, each cluster answers the coordinator again, or all others ask it.

use std::time::Duration;

use carp::{Epoch, Member, Ownership, ShardMap};
use raft_core::types::Time;

use super::{Comparison, MapSync, Stage, lacks_id, survey};
use crate::rights::spread::other_coordinator;
use crate::sharding::serving::State;
use crate::sharding::steps::{COORDINATOR_TIMEOUT, Finding, REPORT_TIMEOUT, Step};
use crate::store::Store;
use crate::store::place::Seat;

/// How often the other clusters are asked. With a longer interval, a cluster that has missed a map takes
/// longer to get it, and one that has lost its data accepts writes for longer.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Leaves [`COORDINATOR_TIMEOUT`] of the interval, and 50 ms for the ticks of the driver.
const VOUCH_TIME: Duration = Duration::from_millis(800);
/// How often the coordinator asks all. Unless a round ends before the last vouch does, the others ask all too.
const COORDINATOR_INTERVAL: Duration = Duration::from_millis(600);
/// While slots move, the coordinator asks their destinations this often, and the others ask the
/// coordinator. With a longer interval, more requests are forwarded, and moves begin later.
const MOVING_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For this long, a cluster that lacks the id of its store or its own, asks all others at the short interval.
const HURRY_TIME: Duration = Duration::from_secs(3);

impl MapSync {
    /// Whether to begin a round, with `Input::Done`.
    pub fn is_due(&self, now: Time, ownership: Option<&Ownership>) -> bool {
        let Some(ownership) = ownership else {
            return self.file.is_some() && has_passed(self.polled_all_at, POLL_INTERVAL, now);
        };
        has_passed(self.polled_at, MOVING_POLL_INTERVAL, now)
            && (self.must_poll_all(now) || is_moving(ownership))
            || self.relies_on_coordinator() && self.vouched_until <= Some(now)
    }

    /// Whether this cluster asks only the coordinator, which vouches for the others.
    pub fn relies_on_coordinator(&self) -> bool {
        self.vouched_until.is_some() && !self.is_coordinator
    }

    /// Until when this node vouches for all clusters.
    pub fn vouches_until(&self) -> Option<Time> {
        self.vouched_until.filter(|_| self.is_coordinator)
    }

    fn must_poll_all(&self, now: Time) -> bool {
        let interval = if self.is_coordinator { COORDINATOR_INTERVAL } else { POLL_INTERVAL };
        has_passed(self.polled_all_at, interval, now) && !self.relies_on_coordinator()
            || self.lacks_id_since.is_some_and(|since| now < since + HURRY_TIME)
    }

    /// Whether this member neither moves slots, nor waits, nor doubts.
    pub(super) fn is_settled(&self, store: &Store) -> bool {
        store.ownership().is_some_and(|it| it.is_member() && !is_moving(it))
            && self.verdict.state == State::Member
            && !lacks_id(store)
            && store.may_move_slots()
            && !self.may_differ()
    }

    /// A new leader compares in its first round, before it makes a map.
    fn may_differ(&self) -> bool {
        self.comparisons.is_empty()
            || self.comparisons.values().any(|(_, it)| *it != Comparison::Same)
    }

    /// When the vouch ends that this round has found. The coordinator needs the agreement of all, and the
    /// others that of a coordinator that vouches.
    pub(super) fn find_vouch(&self, store: &Store, found: &[(&Member, &Finding)]) -> Option<Time> {
        let map = store.ownership().filter(|_| self.complaints.is_empty())?.shard_map();
        let agrees = |it: &Finding| it.with_map().is_some_and(|it| it.epoch == map.epoch());
        let time = if self.is_coordinator {
            found.iter().all(|(_, it)| agrees(it)).then_some(VOUCH_TIME)
        } else {
            let (_, it) = found.iter().find(|(asked, _)| asked.id == map.coordinator().id)?;
            agrees(it).then_some(it.vouches_for.min(VOUCH_TIME))
        };
        Some(self.polled_at? + time?)
    }

    pub(super) fn begin_round(&mut self, now: Time, store: &Store) -> Option<Step> {
        let is_coordinator = store.ownership().is_some_and(|it| other_coordinator(it).is_none());
        if is_coordinator != self.is_coordinator || !self.is_settled(store) {
            self.vouched_until = None;
        }
        self.is_coordinator = is_coordinator;
        let polls_all = self.must_poll_all(now) || store.ownership().is_none();
        self.polled_at = Some(now);
        self.polled_all_at = if polls_all { Some(now) } else { self.polled_all_at };
        self.complaints.clear();
        let Some(ownership) = store.ownership() else {
            let file = self.file.as_ref()?;
            let map = ShardMap::create_from_json(&file.text).ok()?;
            let others =
                Vec::from_iter(map.members().iter().filter(|it| it.id != file.cluster).cloned());
            self.stage = Stage::Joining(Box::new(map), others.clone());
            return Some(survey(others, Epoch(0)));
        };
        let waits = lacks_id(store) || store.place.seat == Seat::Unconfirmed;
        self.lacks_id_since = waits.then(|| self.lacks_id_since.unwrap_or(now));
        let (map, moves) = (ownership.shard_map(), ownership.shard_map().moves());
        let is_due = |other: &&Member| match is_coordinator {
            _ if polls_all => true,
            true => moves.iter().any(|it| it.to == other.id),
            false => other.id == map.coordinator().id,
        };
        let members = Vec::from_iter(ownership.other_clusters().filter(is_due).cloned());
        let wants_equal_maps =
            self.has_seen_id && lacks_id(store) || polls_all && self.may_differ();
        self.stage = Stage::Polling(members.clone());
        let known_epoch = Epoch(map.epoch().0 - u64::from(wants_equal_maps));
        let timeout =
            if self.relies_on_coordinator() { COORDINATOR_TIMEOUT } else { REPORT_TIMEOUT };
        Some(Step::Survey { members, known_epoch, timeout })
    }
}

fn has_passed(since: Option<Time>, interval: Duration, now: Time) -> bool {
    since.is_none_or(|it| it + interval <= now)
}

fn is_moving(ownership: &Ownership) -> bool {
    0 < ownership.shard_map().slots_to_move() || !ownership.unpublished_own_slots().is_empty()
}

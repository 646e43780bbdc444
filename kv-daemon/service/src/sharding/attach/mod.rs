//! `kv carp attach` and `forget`: begins a new term, in which other Raft clusters may be the members. No IO.
//!
//! 1. It finds the newest map, also among the clusters that have been calling the newcomers. Each member of that map has
//!    to answer and stay, or be silent and named (`roll`).
//! 2. Each participant logs a promise. From then on its slots do not change, and it takes no map of an earlier term.
//! 3. Each one reports its slots again, and `carp` decides who gets which.
//! 4. The map goes to those that stay, and then to the newcomers. So a newcomer serves only once nobody can still change
//!    the map without it.
//!
//! An interrupted command is run again. A later term overrules whatever is left of it.

mod roll;
mod steps;

use std::ops::ControlFlow;
use std::time::Duration;

use carp::{Epoch, ShardMap};
use kv_api::failure::{Failure, Outcome, Reason};
use kv_api::store_id::StoreId;
use raft_core::internal::Deadlines;
use raft_core::types::Time;

use self::roll::{Answers, Cluster, Roll, Seated, Silence, witnesses};
use super::membership::version_of;
use super::steps::Absence;
use crate::admin::map_change::map_refused_failure;
use crate::call::LEADER_WAIT_MAX;
use crate::rights::Principal;
use crate::store::level::MEMBER_ID_LEVEL;
use crate::store::map_order::{MapOrder, Promise, Role};

pub use self::steps::{Address, Attached, Heard, Input, Step, Wish};

/// Far more than the maps that a coordinator makes while it reaches nobody.
pub const SKIPPED_EPOCHS: u64 = 1_000_000;

/// The pause before clusters are asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The node that runs the command.
#[derive(Clone, Debug)]
pub struct Operator {
    /// For whom it acts. The clusters check that user again.
    pub user: Principal,
    /// How long it waits for other nodes.
    pub deadlines: Deadlines,
    /// When the command has begun, by the clock of the node and as Unix time.
    pub started_at: (Time, Duration),
    /// When it gives up.
    pub deadline: Time,
    /// They become the id of a new store.
    pub random_bits: u64,
}

/// One command.
#[derive(Debug)]
pub struct Attach {
    wish: Wish,
    operator: Operator,
    stage: Stage,
    answers: Answers,
    /// The version of the newest map that any attempt has found.
    newest_seen: Option<(Epoch, Epoch)>,
}

/// What the step that is under way belongs to.
#[derive(Debug)]
enum Stage {
    Searching(Vec<Address>),
    Raising,
    /// Those that stay come first, because they check the operator by the present rights.
    Promising(Box<Term>, Group),
    Reporting(Box<Term>),
    Installing(Box<Term>, Box<Attached>, Group),
    /// A node that has answered has the map, and serves the operator's next request.
    Waking(Box<Attached>),
}

#[derive(Debug)]
struct Term {
    roll: Roll,
    epoch: Epoch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Group {
    Staying,
    Newcomers,
}

type Next = Result<ControlFlow<Attached, (Stage, Step)>, Failure>;

impl Attach {
    /// Begin with an empty [`Input::Done`].
    pub fn new(wish: Wish, operator: Operator) -> Attach {
        let stage = Stage::Searching(Vec::new());
        Attach { wish, operator, stage, answers: Answers::new(), newest_seen: None }
    }

    /// Takes the result of the last step, and returns the next step or the result of the command. Is slow with many
    /// members.
    pub fn step(
        &mut self,
        now: Time,
        input: Input,
    ) -> ControlFlow<Result<Attached, Failure>, Step> {
        let (heard, results) = match input {
            Input::Heard(heard) => (Vec::from_iter(heard.into_iter().map(Cluster::of)), Vec::new()),
            Input::Done(results) => (Vec::new(), results),
        };
        let failure = results.into_iter().find_map(Result::err);
        let next = match (std::mem::replace(&mut self.stage, Stage::Raising), failure) {
            (Stage::Searching(asked), _) => {
                self.answers.extend(asked.into_iter().zip(heard));
                self.search(now)
            }
            (Stage::Raising, None) => self.begin_again(now, Reason::Deadline),
            (Stage::Raising, Some(failure)) => Err(failure),
            (Stage::Promising(..), Some(Failure { reason, .. })) => self.begin_again(now, reason),
            (Stage::Promising(term, Group::Staying), None) => {
                Ok(self.promise(term, Group::Newcomers))
            }
            (Stage::Promising(term, Group::Newcomers), None) => {
                let addresses = term.roll.members.iter().map(|it| it.address.clone()).collect();
                let step = Step::Ask(addresses, self.deadlines(now).work);
                Ok(ControlFlow::Continue((Stage::Reporting(term), step)))
            }
            (Stage::Reporting(term), _) => self.decide(now, term, heard),
            (Stage::Installing(..), Some(Failure { reason, .. })) => {
                Err(Failure { reason, outcome: Some(Outcome::Unknown) })
            }
            (Stage::Installing(term, attached, Group::Staying), None) => {
                Ok(self.install(term, attached, Group::Newcomers))
            }
            (Stage::Installing(term, attached, Group::Newcomers), None) => {
                let newcomers = term.roll.members.iter().filter(|it| !it.stays);
                let addresses = newcomers.map(|it| it.address.clone()).collect();
                let step = Step::Ask(addresses, self.deadlines(now).brief);
                Ok(ControlFlow::Continue((Stage::Waking(attached), step)))
            }
            (Stage::Waking(attached), _) => Ok(ControlFlow::Break(*attached)),
        };
        match next {
            Ok(ControlFlow::Continue((stage, step))) => {
                self.stage = stage;
                ControlFlow::Continue(step)
            }
            Ok(ControlFlow::Break(attached)) => ControlFlow::Break(Ok(attached)),
            Err(failure) => ControlFlow::Break(Err(failure)),
        }
    }

    /// Runs from its beginning after each answer.
    fn search(&mut self, now: Time) -> Next {
        let named =
            Vec::from_iter(self.wish.clusters.iter().map(Address::from).chain([Address::Own]));
        let mut unasked = named.clone();
        for (address, cluster) in
            witnesses(&self.wish, &self.answers).into_iter().filter(|_| !self.wish.makes_new_store)
        {
            self.newest_seen = self.newest_seen.max(cluster.map().map(version_of));
            let callers =
                cluster.holdings.callers.iter().flatten().filter(|_| named.contains(address));
            unasked.extend(callers.map(|(name, urls)| Address::At(name.clone(), urls.clone())));
            unasked
                .extend(cluster.map().into_iter().flat_map(ShardMap::members).map(Address::from));
        }
        unasked.sort();
        unasked.dedup();
        unasked.retain(|it| !self.answers.contains_key(it));
        if !unasked.is_empty() {
            let step = Step::Ask(unasked.clone(), self.deadlines(now).brief);
            return Ok(ControlFlow::Continue((Stage::Searching(unasked), step)));
        }

        // Half of the time is left for the change itself.
        let started_at = self.operator.started_at.0;
        let has_time = now < started_at + self.operator.deadline.since(started_at) / 2;
        let is_slow =
            |it: &Result<Cluster, Silence>| matches!(it, Err(Silence::Absent(Absence::Slow(_))));
        let is_early = |(address, answer): (&Address, &Result<Cluster, Silence>)| match answer {
            Ok(it) => {
                named.contains(address)
                    && it.holdings.callers.is_none()
                    && !self.wish.makes_new_store
            }
            // A cluster that elects a leader has one by then, and would be given up for nothing.
            Err(_) => is_slow(answer) && now < started_at + LEADER_WAIT_MAX,
        };
        let early =
            Vec::from_iter(self.answers.iter().filter(|it| is_early(*it)).map(|it| it.0.clone()));
        if !early.is_empty() {
            self.answers.retain(|address, _| !early.contains(address));
            let why =
                "a cluster is slow, or has only just started; try again with a longer timeout";
            return self.pause(now, Reason::MapRefused { why: why.to_owned() });
        }

        let silent = named.iter().find_map(|it| Some((it, self.answers[it].as_ref().err()?)));
        let roll = match silent {
            Some((Address::At(name, _), it)) => {
                Err(format!("cluster {name} cannot be attached: {}", it.why()))
            }
            Some((Address::Own, it)) => Err(format!("this cluster cannot answer: {}", it.why())),
            None => Roll::of(&self.wish, &self.answers),
        };
        match roll {
            Err(why) if has_time && self.answers.values().any(is_slow) => {
                self.begin_again(now, Reason::MapRefused { why })
            }
            roll => self.begin_term(now, roll.map_err(map_refused_failure)?),
        }
    }

    fn begin_term(&mut self, now: Time, roll: Roll) -> Next {
        // The members of that map would be dropped without being named.
        if Some(version_of(&roll.newest)) < self.newest_seen {
            let why = "a cluster with a newer shard map has just stopped answering; start it, and try again";
            return Err(map_refused_failure(why.to_owned()));
        }
        // The clock only decides which side stops, when two have no member in common.
        let by_clock = u64::try_from(self.unix_time(now).as_micros()).unwrap_or(u64::MAX);
        let epoch = Epoch(roll.highest_epoch().0.saturating_add(SKIPPED_EPOCHS).max(by_clock));
        // A promise would stop all moves, so a loss is refused before any is made.
        roll.map_of(&self.wish, (epoch, 0)).map_err(map_refused_failure)?;
        let is_below = |it: &&Seated| it.cluster.holdings.level < MEMBER_ID_LEVEL;
        let below =
            Vec::from_iter(roll.members.iter().filter(is_below).map(|it| it.address.clone()));
        Ok(match below.is_empty() {
            true => self.promise(Box::new(Term { roll, epoch }), Group::Staying),
            false => ControlFlow::Continue((
                Stage::Raising,
                Step::Raise(below, self.operator.user.clone()),
            )),
        })
    }

    fn promise(&self, term: Box<Term>, group: Group) -> ControlFlow<Attached, (Stage, Step)> {
        let orders = term.orders(group, |it| {
            let cluster_id = it.cluster.holdings.cluster_id;
            MapOrder::Promise(Promise { term: term.epoch, cluster_id, stays: it.stays })
        });
        // The rights of a backup may not know the operator.
        let is_checked = group == Group::Newcomers && term.roll.members.iter().any(|it| it.stays);
        let user = if is_checked { Principal::Trusted } else { self.operator.user.clone() };
        ControlFlow::Continue((Stage::Promising(term, group), Step::Order(orders, user)))
    }

    fn decide(
        &mut self,
        now: Time,
        mut term: Box<Term>,
        reports: Vec<Result<Cluster, Silence>>,
    ) -> Next {
        let Term { roll: Roll { newest, members, .. }, epoch } = &mut *term;
        for (seated, report) in members.iter_mut().zip(reports) {
            let is_bound = |it: &Cluster| {
                (it.holdings.cluster_id, it.holdings.promised)
                    == (seated.cluster.holdings.cluster_id, *epoch)
            };
            let Some(cluster) = report.ok().filter(is_bound) else {
                return self
                    .begin_again(now, Reason::Unreachable { cluster: seated.member.id.clone() });
            };
            match cluster.map().filter(|it| version_of(newest) < version_of(it)) {
                Some(newer) if !has_same_members(newer, newest) => {
                    self.newest_seen = self.newest_seen.max(Some(version_of(newer)));
                    return self.begin_again(now, Reason::Deadline);
                }
                Some(newer) => *newest = newer.clone(),
                None => {}
            }
            seated.cluster = cluster;
        }
        // Clients refuse a map in which the epoch of a slot falls, and may have one that no participant has seen.
        let slot_epoch_min = u32::try_from(self.unix_time(now).as_secs()).unwrap_or(0);
        let new = term
            .roll
            .map_of(&self.wish, (term.epoch, slot_epoch_min))
            .map_err(map_refused_failure)?;
        let attached = Attached { map: new.map, lost_slots: new.lost_slots.len() };
        Ok(self.install(term, attached.into(), Group::Staying))
    }

    fn install(
        &self,
        term: Box<Term>,
        attached: Box<Attached>,
        group: Group,
    ) -> ControlFlow<Attached, (Stage, Step)> {
        let staying = term.roll.members.iter().filter(|it| it.stays);
        let store_id = staying.filter_map(|it| it.cluster.holdings.store_id).next().map(StoreId);
        let store_id =
            store_id.or(term.roll.store_id).unwrap_or(StoreId::new(self.operator.random_bits));
        let role = if group == Group::Staying { Role::Unchanged } else { Role::Newcomer };
        let orders = term
            .orders(group, |_| MapOrder::Take(attached.map.clone().into(), Some(store_id), role));
        let step = Step::Order(orders, Principal::Trusted);
        ControlFlow::Continue((Stage::Installing(term, attached, group), step))
    }

    /// `reason` is the result if no time is left, or if it cannot pass.
    fn begin_again(&mut self, now: Time, reason: Reason) -> Next {
        self.answers.clear();
        match reason {
            Reason::Invalid { .. } | Reason::Denied(_) => {
                Err(Failure { reason, outcome: Some(Outcome::NotApplied) })
            }
            _ => self.pause(now, reason),
        }
    }

    fn pause(&self, now: Time, reason: Reason) -> Next {
        // With less time, a member that is only slow would pass for silent.
        match now + RETRY_PAUSE + self.deadlines(self.operator.started_at.0).brief
            < self.operator.deadline
        {
            true => {
                Ok(ControlFlow::Continue((Stage::Searching(Vec::new()), Step::Wait(RETRY_PAUSE))))
            }
            false => Err(Failure { reason, outcome: Some(Outcome::NotApplied) }),
        }
    }

    fn deadlines(&self, now: Time) -> Deadlines {
        self.operator.deadlines.within(self.operator.deadline.since(now))
    }

    fn unix_time(&self, now: Time) -> Duration {
        let (started_at, unix_time) = self.operator.started_at;
        unix_time + now.since(started_at)
    }
}

impl Term {
    fn orders(
        &self,
        group: Group,
        order_for: impl Fn(&Seated) -> MapOrder,
    ) -> Vec<(Address, carp::ClusterName, bytes::Bytes)> {
        let members = self.roll.members.iter().filter(|it| it.stays == (group == Group::Staying));
        members
            .map(|it| (it.address.clone(), it.member.id.clone(), order_for(it).encode()))
            .collect()
    }
}

fn has_same_members(first: &ShardMap, second: &ShardMap) -> bool {
    let of = |map: &ShardMap| {
        Vec::from_iter(
            map.members().iter().map(|it| (it.id.clone(), it.urls.clone(), map.cluster_id(&it.id))),
        )
    };
    of(first) == of(second)
}

//! Makes an operator's change of the shard map, without IO. Any node can do that: it finds the newest
//! map, changes it, checks the clusters that join or leave, and sends the result to the coordinator. That
//! cluster's log accepts one map for each epoch, so if another change has come first, the node starts over.
//!
//! `MapChanger::advance` has these steps in order. It runs from its beginning after each input, and
//! returns early at the first answer that the present attempt does not have yet.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use carp::{Change, ClusterName, Epoch, Member, MemberState, ShardMap};
use raft_core::internal::Deadlines;
use raft_core::types::Time;

use super::map_change::{
    MapChange, check_scheme, judge_removal, map_refused_failure, record_reported_moves,
    refuse_rival,
};
use crate::call::LEADER_WAIT_MAX;
use crate::request::{Failure, Outcome, Reason};
use crate::rights::{Principal, Refusal};
use crate::sharding::Report;
use crate::sharding::fork::{Fork, adopted_map};
use crate::sharding::gate::{check_access, check_new_map, check_quotas, check_rights};
use crate::sharding::own_urls::{Target, after_change};
use crate::sharding::place::{has_new_place, is_forgotten, is_occupied, other_place};
use crate::sharding::restored::count_dropped_keys;
use crate::sharding::steps::{
    Absence, ClientAccess, Finding, Input, Location, REPORT_TIMEOUT, Step,
};
use crate::sharding::verdict::COPY_ADVICE;
use crate::store::Store;
use crate::store::level::WATCH_GAP_LEVEL;
use crate::store::lineage::{Claim, skipped};
use crate::store::store_id::{StoreId, map_json};

/// The pause before a cluster is asked for a report again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The longest wait for slow clusters, however much time the request has.
const SLOW_WAIT_MAX: Duration = Duration::from_secs(15);

/// What an operator wants: a [`MapChange`], or one of the changes that it cannot express.
#[derive(Clone, Debug)]
pub enum Intent {
    /// One of those changes.
    Change(MapChange),
    /// Move the slot of this key or tag to that cluster, and leave it there.
    Pin(Bytes, ClusterName),
    /// Remove these members, which are lost for good, together with their keys.
    Forget(Vec<ClusterName>),
    /// Give up this cluster's map for one that contradicts it.
    Adopt {
        /// The member that has the other map.
        from: ClusterName,
        /// Whether slots may get another owner without their keys.
        accepts_data_loss: bool,
    },
}

/// The node that makes a change.
#[derive(Clone, Debug)]
pub struct Requester {
    /// The name of its cluster.
    pub cluster: ClusterName,
    /// For whom it acts. The cluster that orders the change checks that user again.
    pub user: Principal,
    /// Whether that is only a copy of the member with this name.
    pub is_copy: bool,
    /// Whom it serves.
    pub access: ClientAccess,
    /// Whether it encrypts its data.
    pub encrypts: bool,
    /// Whether its clients use TLS.
    pub clients_use_tls: bool,
    /// How long it waits for other nodes.
    pub deadlines: Deadlines,
}

/// A change that is in force at the coordinator.
#[derive(Debug)]
pub struct Changed {
    /// The new map.
    pub map: ShardMap,
    /// Whether it differs from the old one.
    pub is_new: bool,
    /// For an attachment or an adoption: how many keys this cluster drops, because others own their slots.
    pub dropped_keys: u64,
}

/// One change of the map.
#[derive(Debug)]
pub struct MapChanger {
    intent: Intent,
    requester: Requester,
    started_at: Time,
    deadline: Time,
    /// The newest map that is known.
    current: Arc<ShardMap>,
    /// Whether `current` is the first map of this cluster, and not in its log yet.
    is_first: bool,
    /// The id that goes with that first map.
    first_id: Option<StoreId>,
    /// Whether the rights of the store are on.
    has_rights: bool,
    /// The new clusters that have a map of this store.
    admitted: BTreeSet<ClusterName>,
    /// How the last attempt has failed, and until when to look for a newer map that explains it.
    failure: Option<(Failure, Time)>,
    attempt: Attempt,
}

/// The answers that one attempt has got.
#[derive(Debug, Default)]
struct Attempt {
    findings: BTreeMap<ClusterName, Finding>,
    /// Until when slow clusters are asked again, once there is one.
    slow_wait_ends_at: Option<Time>,
    locations: BTreeMap<Vec<String>, Location>,
    sent: BTreeMap<(ClusterName, Epoch), Result<(), Failure>>,
    next: Option<Arc<ShardMap>>,
    /// What `next` does to its coordinator.
    claim: Option<Claim>,
    /// Whether all members have taken the skip that follows.
    has_spread_skip: bool,
    dropped_keys: u64,
    /// The members of the step that is under way, and the epoch of the map that it sends.
    awaited: (Vec<Member>, Epoch),
}

/// Why [`MapChanger::advance`] cannot go on.
enum Stop {
    Needs(Step),
    /// Ends the change, unless there is a newer map by now.
    Failed(Failure),
    /// A cluster has refused a map, perhaps for a newer one that the nodes which report do not have yet.
    Refused(Failure),
    GaveUp(Failure),
}

type Progress<T = ()> = Result<T, Stop>;

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

impl From<String> for Stop {
    fn from(why: String) -> Stop {
        Stop::Failed(map_refused_failure(why))
    }
}

impl MapChanger {
    /// `map` is that of `store`. If that has none, `map` gives it all slots, and `random_bits` become the
    /// id of the store.
    pub fn new(
        intent: Intent,
        requester: Requester,
        (store, map): (&Store, ShardMap),
        (now, deadline): (Time, Time),
        random_bits: u64,
    ) -> MapChanger {
        let is_first = store.ownership().is_none();
        MapChanger {
            intent,
            requester,
            started_at: now,
            deadline,
            current: Arc::new(map),
            is_first,
            first_id: is_first.then(|| StoreId::new(random_bits)),
            has_rights: store.rights().is_enabled(),
            admitted: BTreeSet::new(),
            failure: None,
            attempt: Attempt::default(),
        }
    }

    /// Takes the result of the last step, and returns the next step or the result of the change. Assigning
    /// slots to many members is slow.
    pub fn step(
        &mut self,
        now: Time,
        store: &Store,
        input: Input,
    ) -> ControlFlow<Result<Changed, Failure>, Step> {
        self.attempt.record(input);
        let (failure, patience) = match self.advance(now, store) {
            Ok(changed) => return ControlFlow::Break(Ok(changed)),
            Err(Stop::Needs(step)) => return ControlFlow::Continue(step),
            Err(Stop::GaveUp(failure)) => return ControlFlow::Break(Err(failure)),
            Err(Stop::Failed(failure)) => (failure, Duration::ZERO),
            Err(Stop::Refused(failure)) => (failure, self.deadlines(now).work),
        };
        if self.is_first || failure.outcome == Some(Outcome::Unknown) || self.deadline <= now {
            return ControlFlow::Break(Err(failure));
        }
        (self.failure, self.attempt) = (Some((failure, now + patience)), Attempt::default());
        ControlFlow::Continue(Step::Wait(Duration::ZERO))
    }

    fn advance(&mut self, now: Time, store: &Store) -> Progress<Changed> {
        if self.attempt.next.is_none() {
            if !self.is_first {
                self.find_newest_map(now, store)?;
            }
            self.check_forks()?;
            self.check_place(store)?;
            self.check_coordinator(store)?;
            self.attempt.claim = self.claim(store);
            let next = self.changed_map(store)?;
            if let Intent::Adopt { .. } | Intent::Change(MapChange::Attach) = self.intent {
                self.attempt.dropped_keys = count_dropped_keys(store, &next);
            }
            self.attempt.next = Some(Arc::new(next));
        }
        let (current, next) =
            (Arc::clone(&self.current), self.attempt.next.clone().expect("it is set"));
        if let Intent::Adopt { from, .. } = self.intent.clone() {
            return self.spread_adopted(now, store, &from, &next);
        }
        let (joining, leaving) = (only_in(&next, &current), only_in(&current, &next));
        if self.requester.is_copy {
            self.check_replacement(now, &next)?;
        }
        joining.iter().try_for_each(|member| self.check_new_member(now, member))?;
        if !joining.is_empty() || !leaving.is_empty() {
            self.check_levels(store)?;
        }
        // A cluster that has never answered may still run a program that drops pins.
        if !store.carries_users() && current.pinned_slots().len() < next.pinned_slots().len() {
            let why = "slots can be pinned only once all clusters have answered each other; see kv carp check";
            return Err(why.to_owned().into());
        }
        // A change that is refused leaves a cluster without a map as it is.
        if self.is_first {
            self.order(now, store, current.coordinator(), &current)??;
            self.is_first = false;
        }
        // The coordinator checks the operator before a new member takes the map.
        let has_rights =
            self.attempt.findings.get(&current.coordinator().id).is_some_and(|it| it.has_rights);
        if has_rights && !joining.is_empty() {
            self.order(now, store, current.coordinator(), &current)?.map_err(refused)?;
        }
        joining.iter().try_for_each(|member| self.admit(now, store, member, &next))?;
        leaving.iter().try_for_each(|member| self.check_removal(now, store, member))?;
        // The log of a lost coordinator's successor decides in its place.
        let coordinator = if self.lost().is_empty() { &current } else { &next }.coordinator();
        self.order(now, store, coordinator, &next)?.map_err(refused)?;
        // A member that has lost its data would serve its slots without their keys.
        let has_lost_map = |it: &Member| {
            matches!(self.attempt.findings.get(&it.id), Some(Finding { report: Ok(None), .. }))
                && current.member(&it.id).is_some()
        };
        let others = next.members().iter().chain(&leaving).filter(|it| !has_lost_map(it));
        // A cluster that is slower to take the map fetches it later.
        let (others, timeout) = (Vec::from_iter(others.cloned()), self.deadlines(now).brief);
        self.send(store, others, (&next, Principal::Trusted), timeout)?;
        let last = self.skip_epochs(now, store, &next)?;
        Ok(self.changed(last.as_ref().unwrap_or(&next)))
    }

    fn claim(&self, store: &Store) -> Option<Claim> {
        let (coordinator, own) = (&self.current.coordinator().id, store.ownership()?);
        let is_elsewhere = self.requester.is_copy
            || has_new_place(own, &self.current)
            || other_place(store, &self.current, self.attempt.findings.values()).is_some();
        match self.intent {
            Intent::Change(MapChange::Attach) if coordinator == own.cluster() && is_elsewhere => {
                Some(Claim::Replaces)
            }
            _ => self.lost().contains(coordinator).then_some(Claim::Inherits),
        }
    }

    /// Lets a successor skip at once if all members have taken `next`, so that the operator learns the final epoch.
    /// Otherwise its leader does that later.
    fn skip_epochs(
        &mut self,
        now: Time,
        store: &Store,
        next: &ShardMap,
    ) -> Progress<Option<ShardMap>> {
        let own = self.requester.cluster.clone();
        let has_taken = |attempt: &Attempt, member: &Member, map: &ShardMap| {
            attempt.findings.get(&member.id).is_some_and(|it| it.report.is_ok() || member.id == own)
                && matches!(attempt.sent.get(&(member.id.clone(), map.epoch())), Some(Ok(())))
        };
        if self.attempt.claim.is_none()
            || !next.members().iter().all(|it| has_taken(&self.attempt, it, next))
        {
            return Ok(None);
        }
        let (map, timeout) = (skipped(next), self.deadlines(now).brief);
        for members in [&next.members()[..1], next.members()] {
            self.send(store, members.to_vec(), (&map, Principal::Trusted), timeout)?;
            if !self.attempt.has_spread_skip && !has_taken(&self.attempt, next.coordinator(), &map)
            {
                return Ok(None);
            }
        }
        if next.members().iter().all(|it| has_taken(&self.attempt, it, &map))
            && !std::mem::replace(&mut self.attempt.has_spread_skip, true)
        {
            self.attempt.sent.remove(&(next.coordinator().id.clone(), map.epoch()));
            self.send(
                store,
                vec![next.coordinator().clone()],
                (&map, Principal::Trusted),
                timeout,
            )?;
        }
        Ok(Some(map))
    }

    /// A restored coordinator may lack maps that a silent member has, and that member may lack the skip of a successor.
    /// Until all have answered, such a coordinator orders only the changes that bring members back, or give them up.
    fn check_coordinator(&self, store: &Store) -> Result<(), String> {
        use MapChange::{Attach, FollowNodes, Forget, Replace};
        let coordinator = &self.current.coordinator().id;
        let waits = match self.intent {
            Intent::Forget(_) | Intent::Adopt { .. } | Intent::Change(Forget(_) | Attach) => false,
            _ if store.due_claim() == Some(Claim::Confirms) => true,
            // Until the skip, these may give other restored members their URLs.
            Intent::Change(FollowNodes | Replace(_)) => false,
            _ => self.attempt.findings.get(coordinator).is_some_and(|it| it.has_unchecked_slots),
        };
        match self.current.members().iter().find(|it| waits && !self.has_map(it)) {
            Some(Member { id, .. }) => Err(format!(
                "the coordinator {coordinator} has taken the place of another, and waits for cluster {id}, which \
                 gives no report. Start or restore that cluster first"
            )),
            None => Ok(()),
        }
    }

    fn changed(&self, next: &ShardMap) -> Changed {
        let dropped_keys = self.attempt.dropped_keys;
        Changed { is_new: *next != *self.current, map: next.clone(), dropped_keys }
    }

    /// A change of either map would choose it. A copy has to be attached before it can adopt one.
    fn check_forks(&self) -> Result<(), String> {
        if self.requester.is_copy || matches!(self.intent, Intent::Adopt { .. }) {
            return Ok(());
        }
        let mut forks =
            self.reports().filter_map(|it| Fork::of(&self.requester.cluster, &self.current, it));
        forks.find(|it| it.has_other_owners).map_or(Ok(()), |it| Err(it.message))
    }

    /// A cluster that may have been replaced would store the newer map, and then take it for its own. Or
    /// its own map would oust the replacement.
    fn check_place(&mut self, store: &Store) -> Progress {
        if self.attempt.findings.values().any(|it| is_forgotten(store, it)) {
            let why = "the store has forgotten this cluster; get its keys out with kv debug keys";
            return Err(why.to_owned().into());
        }
        if let Some(own) = other_place(store, &self.current, self.attempt.findings.values()) {
            let targets = self.locate(&own)?.targets;
            if is_occupied(&targets) {
                refuse_rival(&own, &targets)?;
            }
        }
        let sets_urls = matches!(
            self.intent,
            Intent::Change(MapChange::Attach | MapChange::Replace(_) | MapChange::FollowNodes)
        );
        match store.ownership().filter(|it| it.is_member() && !sets_urls) {
            Some(own) if has_new_place(own, &self.current) => Err(format!(
                "the newest map has {} at other URLs; ask another cluster",
                own.cluster()
            )
            .into()),
            _ => Ok(()),
        }
    }

    /// The chosen map has its members already. Its coordinator orders the change if it can, and this cluster must take it.
    fn spread_adopted(
        &mut self,
        now: Time,
        store: &Store,
        from: &ClusterName,
        next: &ShardMap,
    ) -> Progress<Changed> {
        let first = Some(next.coordinator()).filter(|it| self.has_map(it)).or(next.member(from));
        let own = Member::new(self.requester.cluster.clone(), Vec::new());
        for member in first.into_iter().chain([&own]) {
            self.order(now, store, member, next)?.map_err(Stop::GaveUp)?;
        }
        let others = Vec::from_iter(next.members().iter().filter(|it| self.has_map(it)).cloned());
        let timeout = self.deadlines(now).brief;
        self.send(store, others, (next, Principal::Trusted), timeout)?;
        Ok(self.changed(next))
    }

    fn find_newest_map(&mut self, now: Time, store: &Store) -> Progress {
        let known = Arc::clone(&self.current);
        self.survey(now, known.members(), Epoch(0))?;
        let findings = self.attempt.findings.values();
        let mut reports =
            Vec::from_iter(findings.filter_map(|it| Some((it.with_map()?, it.store_id))));
        reports.sort_by_key(|(report, _)| Reverse(report.epoch));
        let newer = reports.iter().find_map(|(report, source)| {
            let (map, mut newest) = (report.shard_map()?, ShardMap::clone(&known));
            (check_new_map(store, &map, *source).is_ok() && newest.replace(map) == Ok(true))
                .then_some(newest)
        });
        if let Some(newer) = newer {
            (self.current, self.failure) = (Arc::new(newer), None);
            return self.find_newest_map(now, store);
        }
        match self.failure.clone() {
            Some((failure, until)) if until.min(self.deadline) <= now + RETRY_PAUSE => {
                return Err(Stop::GaveUp(failure));
            }
            Some(_) => return Err(self.ask_again(|_, _| true)),
            None => {}
        }
        if !self.lost().is_empty() {
            self.patient_survey(now, known.members())?;
        }
        // The others tell which slots have left a lost cluster. One that does not answer may be electing a
        // leader, or may be lost too.
        let lost = self.lost().to_vec();
        let wait = self.requester.deadlines.work.min(self.deadline.since(self.started_at) / 2);
        if !lost.is_empty() && now < self.started_at + wait {
            let is_missed =
                |id: &ClusterName, it: &Finding| !lost.contains(id) && it.report.is_err();
            if self.attempt.findings.iter().any(|(id, it)| is_missed(id, it)) {
                return Err(self.ask_again(is_missed));
            }
        }
        Ok(())
    }

    fn changed_map(&mut self, store: &Store) -> Progress<ShardMap> {
        let mut map = ShardMap::clone(&self.current);
        let change = match self.intent.clone() {
            Intent::Forget(_) | Intent::Change(MapChange::Forget(_)) => return self.without_lost(),
            Intent::Adopt { from, accepts_data_loss } => {
                let reports =
                    Vec::from_iter(self.attempt.findings.values().filter_map(Finding::with_map));
                return Ok(adopted_map(&map, &from, &reports, accepts_data_loss)?);
            }
            Intent::Change(change) => change,
            Intent::Pin(_, to)
                if map.member(&to).is_some_and(|it| it.state == MemberState::Draining) =>
            {
                return Err(format!("cluster {to} is draining; give it a weight first").into());
            }
            Intent::Pin(key, to) => {
                map.pin(&key, &to).map_err(|it| it.to_string())?;
                return Ok(map);
            }
        };
        if let MapChange::FollowNodes | MapChange::Attach = change {
            let own = self.own_member(&map)?;
            let is_attach = matches!(change, MapChange::Attach);
            let local = store.ownership().and_then(|it| it.shard_map().member(&own.id));
            if !is_attach && local.is_none_or(|it| it.urls != own.urls) {
                return Err("this cluster's URLs have just changed".to_owned().into());
            }
            let location = self.locate(&own)?;
            if !location.leads_here() {
                refuse_rival(&own, &location.targets)?;
            }
            let targets = location.targets.iter().map(|it| match is_attach && !it.leads_here() {
                true => Target::FormerNode,
                false => *it,
            });
            let listed = Vec::from_iter(own.urls.iter().cloned().zip(targets));
            let urls = after_change(&listed, location.unlisted_nodes);
            map.set_urls(&own.id, urls).map_err(|it| it.to_string())?;
            // Only a later map gives a place back, even if this one has the right URLs.
            if is_attach && other_place(store, &map, self.attempt.findings.values()).is_some() {
                carp::internal::count_as_one_change(&mut map, self.current.epoch());
            }
        }
        Ok(change.apply(map)?)
    }

    /// Only the coordinator is sure to have the newest map. Without it, a silent cluster may have a newer one,
    /// and would share out the lost slots in another way.
    fn without_lost(&self) -> Progress<ShardMap> {
        let (mut map, lost) = (ShardMap::clone(&self.current), self.lost());
        let coordinator = self.current.coordinator();
        let others =
            Vec::from_iter(self.current.members().iter().filter(|it| !lost.contains(&it.id)));
        let silent =
            Vec::from_iter(others.iter().filter(|it| !self.has_map(it)).map(|it| it.id.as_str()));
        let is_restored =
            self.attempt.findings.get(&coordinator.id).is_some_and(|it| it.has_unchecked_slots);
        if (is_restored || !self.has_map(coordinator)) && !silent.is_empty() {
            let all =
                Vec::from_iter(lost.iter().map(ClusterName::as_str).chain(silent.iter().copied()));
            return Err(format!(
                "the coordinator {} is away or restored, so all clusters have to report their maps, and these do not: \
                 {}. Start them. If they are lost too, name them all, which gives up their keys for good: kv carp \
                 forget {} --accept-data-loss",
                coordinator.id, silent.join(", "), all.join(" ")
            ).into());
        }
        let first_lost = lost
            .iter()
            .min_by_key(|it| **it != coordinator.id)
            .ok_or_else(|| "no cluster is named".to_owned())?;
        record_reported_moves(
            &mut map,
            first_lost,
            self.reports().filter(|it| !lost.contains(&it.cluster)),
        )?;
        // Without a coordinator, the operator cannot end a drain to make room for the lost slots.
        if !self.has_map(coordinator)
            && others.iter().all(|it| it.state == MemberState::Draining)
            && let Some(heir) = others.first()
        {
            map = MapChange::Members(Change::Weight(heir.id.clone(), heir.weight)).apply(map)?;
        }
        for id in BTreeSet::from_iter(lost) {
            map = MapChange::Forget(id.clone()).apply(map)?;
        }
        carp::internal::count_as_one_change(&mut map, self.current.epoch());
        Ok(map)
    }

    /// The only change that a copy may make is to take the place of an original that is gone.
    fn check_replacement(&mut self, now: Time, next: &ShardMap) -> Progress {
        let own = self.own_member(&self.current)?;
        refuse_rival(&own, &self.locate(&own)?.targets)?;
        self.await_access(now, Some(self.requester.access))?;
        let others = self.attempt.findings.iter().map(|(id, it)| (id, it.access));
        check_access(
            others
                .filter(|(_, access)| *access == Some(ClientAccess::Tokens))
                .chain([(&self.requester.cluster, Some(self.requester.access))]),
        )?;
        match self.locate(&self.own_member(next)?)?.leads_here() {
            true => Ok(()),
            false => Err(COPY_ADVICE.to_owned().into()),
        }
    }

    /// Before a cluster without tokens comes in, slow members get the time to say that they have some.
    fn await_access(&mut self, now: Time, incoming: Option<ClientAccess>) -> Progress {
        match incoming {
            Some(ClientAccess::Open) => self.patient_survey(now, &self.other_members()),
            _ => Ok(()),
        }
    }

    fn other_members(&self) -> Vec<Member> {
        let others = self.current.members().iter().filter(|it| it.id != self.requester.cluster);
        others.cloned().collect()
    }

    fn check_new_member(&mut self, now: Time, member: &Member) -> Progress {
        let refuse = |why: String| Stop::Failed(refuse_new_member(member, &why));
        check_scheme(member, self.requester.clients_use_tls).map_err(refuse)?;
        self.patient_survey(now, std::slice::from_ref(member))?;
        let finding = self.attempt.findings[&member.id].clone();
        let rights_check = check_rights(self.has_rights, &member.id, &finding);
        let hint =
            "if it is running, note that all clusters need --peer-cert if any uses tokens or TLS";
        let report = finding.report.map_err(|absence| match absence {
            Absence::Stranger(why) => {
                refuse(format!("{why}; start it with empty data directories"))
            }
            absence => refuse(format!("{}; {hint}", absence.why())),
        })?;
        if report.is_some_and(|it| 0 < it.slots_serving) {
            let why = "it owns slots of another shard map; start it with empty data directories and \
                       without --carp";
            return Err(refuse(why.to_owned()));
        }
        rights_check.map_err(refuse)?;
        check_quotas(&self.current, &member.id, finding.has_own_quotas).map_err(refuse)?;
        if self.requester.encrypts && finding.encrypts == Some(false) {
            let others = self.other_members();
            self.patient_survey(now, &others)?;
            if others.iter().all(|it| self.attempt.findings[&it.id].encrypts != Some(false)) {
                let why = "this store encrypts its data, and that cluster has no key; start its nodes with \
                           --encryption-key-file and empty data directories";
                return Err(refuse(why.to_owned()));
            }
        }
        self.await_access(now, finding.access)?;
        let members = self.attempt.findings.iter().map(|(id, it)| (id, it.access));
        let members = members.chain([(&self.requester.cluster, Some(self.requester.access))]);
        let with_tokens = members.filter(|(_, access)| *access == Some(ClientAccess::Tokens));
        check_access(with_tokens.chain([(&member.id, finding.access)])).map_err(refuse)
    }

    /// Below that level, a cluster does not record who has left. A watch could then miss changes, or get old ones again.
    fn check_levels(&self, store: &Store) -> Result<(), String> {
        let answered = self.attempt.findings.iter().filter(|(_, it)| it.report.is_ok());
        let mut levels = [(&self.requester.cluster, store.level().into())]
            .into_iter()
            .chain(answered.map(|(id, it)| (id, it.level)));
        match levels.find(|(_, level)| *level < u64::from(WATCH_GAP_LEVEL)) {
            Some((id, level)) => Err(format!(
                "clusters join and leave only at level {WATCH_GAP_LEVEL}, but {id} is at level {level}: run kv \
                 upgrade finish. If a cluster is lost, send POST /cluster/upgrade/finish to each of the others"
            )),
            None => Ok(()),
        }
    }

    /// Gives a cluster that is about to be added the current map, in which it owns nothing. It must be empty
    /// to accept that map, and then stores no keys until it gets slots.
    fn admit(&mut self, now: Time, store: &Store, member: &Member, next: &ShardMap) -> Progress {
        let finding = &self.attempt.findings[&member.id];
        // It was started with the new map, or follows ours since it was last a member.
        let has_map = finding.with_map().is_some_and(|report| {
            let is_ours = finding.store_id.is_some() && finding.store_id == store.store_id;
            is_ours && self.current.epoch() <= report.epoch
                || report.shard_map().as_ref() == Some(next)
        });
        if !has_map && !self.admitted.contains(&member.id) {
            let current = Arc::clone(&self.current);
            self.send_to(now, store, member, (&current, Principal::Trusted))?.map_err(
                |failure| match failure.reason {
                    Reason::MapRefused { why }
                        if self.attempt.findings[&member.id].with_map().is_none() =>
                    {
                        Stop::GaveUp(refuse_new_member(member, &why))
                    }
                    Reason::MapRefused { why } => Stop::Refused(refuse_new_member(member, &why)),
                    reason => Stop::Failed(Failure { reason, outcome: Some(Outcome::NotApplied) }),
                },
            )?;
            self.admitted.insert(member.id.clone());
        }
        Ok(())
    }

    /// A member that is removed has to confirm that it has no slots and imports none, because the map
    /// records a move only afterwards. One that is forgotten has to be unreachable, or without a map.
    fn check_removal(&mut self, now: Time, store: &Store, member: &Member) -> Progress {
        let current = Arc::clone(&self.current);
        let is_lost = self.lost().contains(&member.id);
        self.patient_survey(now, std::slice::from_ref(member))?;
        let report = self.attempt.findings[&member.id].report.clone();
        if is_lost
            && matches!(report, Err(Absence::Slow(_)))
            && now < self.started_at + LEADER_WAIT_MAX
        {
            let why =
                format!("cluster {} may only be slow; try again with a longer timeout", member.id);
            return Err(Stop::GaveUp(map_refused_failure(why)));
        }
        // With an older map, it might still begin an import.
        let is_behind = matches!(&report, Ok(Some(it)) if it.epoch < current.epoch());
        if is_behind && !is_lost && now < self.deadline {
            let map = (&*current, Principal::Trusted);
            self.send(store, vec![member.clone()], map, self.deadline.since(now))?;
            return Err(self.ask_again(|id, _| *id == member.id));
        }
        Ok(judge_removal(&member.id, report.map_err(|it| it.why()), current.epoch(), is_lost)?)
    }

    fn deadlines(&self, now: Time) -> Deadlines {
        self.requester.deadlines.within(self.deadline.since(now))
    }

    fn lost(&self) -> &[ClusterName] {
        match &self.intent {
            Intent::Forget(ids) => ids,
            Intent::Change(MapChange::Forget(id)) => std::slice::from_ref(id),
            _ => &[],
        }
    }

    fn has_map(&self, member: &Member) -> bool {
        self.attempt.findings.get(&member.id).and_then(Finding::with_map).is_some()
    }

    /// Leaves out the reports with a newer map, which was refused.
    fn reports(&self) -> impl Iterator<Item = &Report> {
        let reports = self.attempt.findings.values().filter_map(Finding::with_map);
        reports.filter(|it| it.epoch <= self.current.epoch())
    }

    fn own_member(&self, map: &ShardMap) -> Result<Member, String> {
        let own = map.member(&self.requester.cluster).cloned();
        own.ok_or_else(|| "this cluster is not in the shard map".to_owned())
    }

    /// Returns once there is a finding for each of `members`.
    fn survey(&mut self, now: Time, members: &[Member], known_epoch: Epoch) -> Progress {
        let is_unknown = |it: &&Member| !self.attempt.findings.contains_key(&it.id);
        let members = Vec::from_iter(members.iter().filter(is_unknown).cloned());
        if members.is_empty() {
            return Ok(());
        }
        let node_count = members.iter().map(|it| it.urls.len()).fold(1, usize::max);
        let deadlines = self.requester.deadlines;
        let timeout = match self.attempt.slow_wait_ends_at.filter(|it| now < *it) {
            Some(end) => deadlines.work.min(end.since(now) / node_count as u32),
            None => deadlines.within_for_each(self.deadline.since(now), node_count).brief,
        };
        self.attempt.awaited.0.clone_from(&members);
        Err(Stop::Needs(Step::Survey { members, known_epoch, timeout }))
    }

    /// Asks again while one of `members` is slow. Half of the time is left for the change itself.
    fn patient_survey(&mut self, now: Time, members: &[Member]) -> Progress {
        self.survey(now, members, self.current.epoch())?;
        let is_slow =
            |it: &Member| matches!(self.attempt.findings[&it.id].report, Err(Absence::Slow(_)));
        if !members.iter().any(is_slow) {
            return Ok(());
        }
        let wait = SLOW_WAIT_MAX.min(self.deadline.since(now) / 2);
        let end = *self.attempt.slow_wait_ends_at.get_or_insert(now + wait);
        if end < now + REPORT_TIMEOUT / 2 {
            return Ok(());
        }
        Err(self.ask_again(|id, it| it.report.is_err() && members.iter().any(|it| it.id == *id)))
    }

    fn ask_again(&mut self, is_wanted: impl Fn(&ClusterName, &Finding) -> bool) -> Stop {
        self.attempt.findings.retain(|id, it| !is_wanted(id, it));
        Stop::Needs(Step::Wait(RETRY_PAUSE))
    }

    fn locate(&mut self, own: &Member) -> Progress<Location> {
        self.attempt.awaited.0 = vec![own.clone()];
        self.attempt.locations.get(&own.urls).cloned().ok_or(Stop::Needs(Step::Locate(own.clone())))
    }

    /// Returns once each of `members` has been sent the map.
    fn send(
        &mut self,
        store: &Store,
        mut members: Vec<Member>,
        (map, user): (&ShardMap, Principal),
        timeout: Duration,
    ) -> Progress {
        members.retain(|it| !self.attempt.sent.contains_key(&(it.id.clone(), map.epoch())));
        if members.is_empty() {
            return Ok(());
        }
        self.attempt.awaited = (members.clone(), map.epoch());
        let claim = match self.attempt.next.as_ref().map(|next| map.epoch().cmp(&next.epoch())) {
            Some(Ordering::Equal) => self.attempt.claim,
            Some(Ordering::Greater) if self.attempt.has_spread_skip => Some(Claim::Confirms),
            Some(Ordering::Greater) => Some(Claim::Skips),
            _ => None,
        };
        let map_json = map_json(map, store.id_to_send_with(map).or(self.first_id), claim);
        Err(Stop::Needs(Step::Send { members, map_json, user, timeout }))
    }

    /// Sends the map to the cluster whose log decides about it, in the name of the operator.
    fn order(
        &mut self,
        now: Time,
        store: &Store,
        member: &Member,
        map: &ShardMap,
    ) -> Progress<Result<(), Failure>> {
        // A cluster that has heard nothing of rights yet would send the map as its own.
        let has_rights = self.attempt.findings.get(&member.id).is_some_and(|it| it.has_rights);
        if has_rights && !store.carries_users() {
            let (reason, outcome) = (Refusal::Awaited.into(), Some(Outcome::NotApplied));
            return Err(Stop::GaveUp(Failure { reason, outcome }));
        }
        self.send_to(now, store, member, (map, self.requester.user.clone()))
    }

    fn send_to(
        &mut self,
        now: Time,
        store: &Store,
        member: &Member,
        (map, user): (&ShardMap, Principal),
    ) -> Progress<Result<(), Failure>> {
        let timeout = self.deadline.since(now);
        let key = (member.id.clone(), map.epoch());
        if timeout.is_zero() && !self.attempt.sent.contains_key(&key) {
            return Err(Stop::GaveUp(Failure {
                reason: Reason::Deadline,
                outcome: Some(Outcome::NotApplied),
            }));
        }
        self.send(store, vec![member.clone()], (map, user), timeout)?;
        Ok(self.attempt.sent[&key].clone())
    }
}

impl Attempt {
    fn record(&mut self, input: Input) {
        let (members, epoch) = std::mem::take(&mut self.awaited);
        let mut members = members.into_iter();
        match input {
            Input::Done => {}
            Input::Surveyed(findings) => {
                self.findings.extend(members.map(|it| it.id).zip(findings))
            }
            Input::Sent(results) => self.sent.extend(members.map(|it| (it.id, epoch)).zip(results)),
            Input::Located(location) => {
                self.locations.extend(members.next().map(|it| (it.urls, location)))
            }
        }
    }
}

/// The members of `map` that `other` lacks.
fn only_in(map: &ShardMap, other: &ShardMap) -> Vec<Member> {
    map.members().iter().filter(|it| other.member(&it.id).is_none()).cloned().collect()
}

fn refused(failure: Failure) -> Stop {
    match failure.reason {
        Reason::MapRefused { .. } => Stop::Refused(failure),
        _ => Stop::Failed(failure),
    }
}

fn refuse_new_member(member: &Member, why: &str) -> Failure {
    map_refused_failure(format!("cluster {} cannot be added: {why}", member.id))
}

//! Makes an operator's change of the shard map, without IO. Any node can do that: it finds the newest
//! map, changes it, checks the clusters that join or leave, and sends the result to the coordinator. That
//! cluster's log accepts one map for each epoch, so if another change has come first, the node starts over.
//!
//! `MapChanger::advance` has these steps in order. It runs from its beginning after each input, and
//! returns early at the first answer that the present attempt does not have yet.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use carp::{ClusterName, Epoch, Member, ShardMap};
use kv_api::failure::{Denial, Failure, Outcome, Reason, Unready};
use kv_api::store_id::StoreId;
use raft_core::internal::Deadlines;
use raft_core::types::Time;

use super::map_change::{MapChange, check_scheme, judge_removal, map_refused_failure};
use crate::rights::Principal;
use crate::sharding::Report;
use crate::sharding::fork::{Fork, count_dropped_keys};
use crate::sharding::gate::{check_access, check_new_map, check_quotas, check_rights};
use crate::sharding::membership::has_other_urls;
use crate::sharding::steps::{Absence, ClientAccess, Finding, Input, REPORT_TIMEOUT, Step};
use crate::store::Store;
use crate::store::level::MEMBER_ID_LEVEL;
use crate::store::map_order::{MapOrder, Role};
use crate::store::order_check::{HAS_HISTORY, excludes};

/// The pause before a cluster is asked for a report again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The longest wait for slow clusters, however much time the request has.
const SLOW_WAIT_MAX: Duration = Duration::from_secs(15);

/// The node that makes a change.
#[derive(Clone, Debug)]
pub struct Requester {
    /// The name of its cluster.
    pub cluster: ClusterName,
    /// For whom it acts. The cluster that orders the change checks that user again.
    pub user: Principal,
    /// The id of its Raft cluster.
    pub cluster_id: u64,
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
    /// For an adoption: how many keys this cluster drops, because others own their slots.
    pub dropped_keys: u64,
}

/// One change of the map.
#[derive(Debug)]
pub struct MapChanger {
    change: MapChange,
    requester: Requester,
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
    sent: BTreeMap<(ClusterName, Epoch), Result<(), Failure>>,
    next: Option<Arc<ShardMap>>,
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
        change: MapChange,
        requester: Requester,
        (store, mut map): (&Store, ShardMap),
        deadline: Time,
        random_bits: u64,
    ) -> MapChanger {
        let is_first = store.ownership().is_none();
        if is_first {
            map.set_cluster_id(&requester.cluster, requester.cluster_id);
        }
        MapChanger {
            change,
            requester,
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
            let next = self.changed_map()?;
            if let MapChange::Adopt { .. } = self.change {
                self.attempt.dropped_keys = count_dropped_keys(store, &next);
            }
            self.attempt.next = Some(Arc::new(next));
        }
        let (current, next) =
            (Arc::clone(&self.current), self.attempt.next.clone().expect("it is set"));
        if let MapChange::Adopt { from, .. } = self.change.clone() {
            return self.spread_adopted(now, store, &from, &next);
        }
        let (joining, leaving) = (only_in(&next, &current), only_in(&current, &next));
        joining.iter().try_for_each(|member| self.check_new_member(now, member))?;
        if !joining.is_empty() {
            self.require_all_members(now, "a cluster is added")?;
        }
        if !joining.is_empty() || !leaving.is_empty() {
            self.check_levels(store)?;
        }
        self.check_urls(&next)?;
        let mut next = ShardMap::clone(&next);
        for Member { id, .. } in &joining {
            let cluster_id = self.attempt.findings[id].cluster_id;
            cluster_id.inspect(|it| next.set_cluster_id(id, *it));
        }
        // A cluster that has never answered may still run a program that drops pins.
        if !store.carries_users() && current.pinned_slots().len() < next.pinned_slots().len() {
            self.require_all_members(now, "a slot is pinned")?;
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
        self.order(now, store, current.coordinator(), &next)?.map_err(refused)?;
        // A cluster that is slower to take the map fetches it later. A new one gets it last, so that it gains no
        // slots while a member does not know that it exists.
        let timeout = self.deadlines(now).brief;
        let others =
            Vec::from_iter(current.members().iter().filter(|it| !self.has_lost_map(it)).cloned());
        self.send(store, others.clone(), (&next, Principal::Trusted, Role::Unchanged), timeout)?;
        if others.iter().all(|it| self.attempt.sent[&(it.id.clone(), next.epoch())].is_ok()) {
            self.send(store, joining, (&next, Principal::Trusted, Role::Newcomer), timeout)?;
        }
        Ok(self.changed(&next))
    }

    /// A member that has lost its data would serve its slots without their keys.
    fn has_lost_map(&self, member: &Member) -> bool {
        matches!(self.attempt.findings.get(&member.id), Some(Finding { report: Ok(None), .. }))
    }

    fn changed(&self, next: &ShardMap) -> Changed {
        let dropped_keys = self.attempt.dropped_keys;
        Changed { is_new: *next != *self.current, map: next.clone(), dropped_keys }
    }

    /// A change of either map would choose it.
    fn check_forks(&self) -> Result<(), String> {
        if matches!(self.change, MapChange::Adopt { .. }) {
            return Ok(());
        }
        let mut forks =
            self.reports().filter_map(|it| Fork::of(&self.requester.cluster, &self.current, it));
        forks.find(|it| it.has_other_owners).map_or(Ok(()), |it| Err(it.message))
    }

    /// This cluster may not have noticed yet that it was replaced.
    fn check_place(&self, store: &Store) -> Result<(), String> {
        let (map, cluster_id) = (&self.current, self.requester.cluster_id);
        match store.ownership() {
            Some(own) if excludes(map, own, cluster_id) || has_other_urls(map, own, &[]) => {
                Err(Unready::NotTheMember(own.cluster().clone()).to_string())
            }
            _ => Ok(()),
        }
    }

    /// A member without an id would take itself for replaced.
    fn check_urls(&self, next: &ShardMap) -> Result<(), String> {
        let loses_all_urls = |old: &&Member| {
            let is_kept = |new: &Member| new.urls.iter().any(|it| old.urls.contains(it));
            next.cluster_id(&old.id).is_none()
                && next.member(&old.id).is_some_and(|it| !it.urls.is_empty() && !is_kept(it))
        };
        match self.current.members().iter().find(loses_all_urls) {
            Some(Member { id, .. }) if !matches!(self.change, MapChange::FollowNodes { .. }) => {
                Err(format!(
                    "the map knows {id} only by its URLs, so one of those has to stay; to replace them all, run kv carp \
                 attach {id}=URL"
                ))
            }
            _ => Ok(()),
        }
    }

    /// A member that does not learn of a new cluster could later attach or forget others without it.
    fn require_all_members(&mut self, now: Time, change: &str) -> Progress {
        let others = self.other_members();
        self.patient_survey(now, &others)?;
        match others.iter().find(|it| !self.has_map(it)) {
            Some(Member { id, .. }) => Err(format!(
                "{change} only while all members answer, and {id} does not. Start it, attach its \
                 replacement, or give up its keys with kv carp forget"
            )
            .into()),
            None => Ok(()),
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
        self.send(store, others, (next, Principal::Trusted, Role::Unchanged), timeout)?;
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
                Err(Stop::GaveUp(failure))
            }
            Some(_) => Err(self.ask_again(|_, _| true)),
            None => Ok(()),
        }
    }

    fn changed_map(&self) -> Result<ShardMap, String> {
        let reports = Vec::from_iter(self.attempt.findings.values().filter_map(Finding::with_map));
        self.change.clone().apply(ShardMap::clone(&self.current), &self.requester.cluster, &reports)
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
                refuse(format!("{why}; check the URL, which has to lead to a new, empty cluster"))
            }
            absence => refuse(format!("{}; {hint}", absence.why())),
        })?;
        if report.is_some_and(|it| 0 < it.slots_serving) {
            let why = "it owns slots of another shard map; start it with empty data directories and \
                       without --carp";
            return Err(refuse(why.to_owned()));
        }
        if finding.has_history {
            return Err(refuse(HAS_HISTORY.to_owned()));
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
        // Slow members get the time to say that they have tokens.
        self.patient_survey(now, &self.other_members())?;
        let members = self.attempt.findings.iter().map(|(id, it)| (id, it.access));
        let members = members.chain([(&self.requester.cluster, Some(self.requester.access))]);
        let with_tokens = members.filter(|(_, access)| *access == Some(ClientAccess::Tokens));
        check_access(with_tokens.chain([(&member.id, finding.access)])).map_err(refuse)
    }

    /// Below that level, a cluster records neither the id of a new member, nor who has left.
    fn check_levels(&self, store: &Store) -> Result<(), String> {
        let answered = self.attempt.findings.iter().filter(|(_, it)| it.report.is_ok());
        let mut levels = [(&self.requester.cluster, store.level().into())]
            .into_iter()
            .chain(answered.map(|(id, it)| (id, it.level)));
        match levels.find(|(_, level)| *level < u64::from(MEMBER_ID_LEVEL)) {
            Some((id, level)) => Err(format!(
                "clusters join and leave only at level {MEMBER_ID_LEVEL}, but {id} is at level {level}: run kv \
                 upgrade finish"
            )),
            None => Ok(()),
        }
    }

    /// Gives a cluster that is about to be added the current map, in which it owns nothing. It must be empty
    /// to accept that map, and then stores no keys until it gets slots.
    fn admit(&mut self, now: Time, store: &Store, member: &Member, next: &ShardMap) -> Progress {
        let finding = &self.attempt.findings[&member.id];
        // It was started with the new map, or follows ours since an earlier attempt.
        let has_map = finding.with_map().is_some_and(|report| {
            let is_ours = finding.store_id.is_some() && finding.store_id == store.store_id;
            is_ours && self.current.epoch() <= report.epoch
                || report.shard_map() == Some(next.clone().without_ids())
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
    /// records a move only afterwards.
    fn check_removal(&mut self, now: Time, store: &Store, member: &Member) -> Progress {
        let current = Arc::clone(&self.current);
        self.patient_survey(now, std::slice::from_ref(member))?;
        let report = self.attempt.findings[&member.id].report.clone();
        // With an older map, it might still begin an import.
        let is_behind = matches!(&report, Ok(Some(it)) if it.epoch < current.epoch());
        if is_behind && now < self.deadline {
            let map = (&*current, Principal::Trusted, Role::Unchanged);
            self.send(store, vec![member.clone()], map, self.deadline.since(now))?;
            return Err(self.ask_again(|id, _| *id == member.id));
        }
        Ok(judge_removal(&member.id, report.map_err(|it| it.why()), current.epoch())?)
    }

    fn deadlines(&self, now: Time) -> Deadlines {
        self.requester.deadlines.within(self.deadline.since(now))
    }

    fn has_map(&self, member: &Member) -> bool {
        self.attempt.findings.get(&member.id).and_then(Finding::with_map).is_some()
    }

    /// Leaves out the reports with a newer map, which was refused.
    fn reports(&self) -> impl Iterator<Item = &Report> {
        let reports = self.attempt.findings.values().filter_map(Finding::with_map);
        reports.filter(|it| it.epoch <= self.current.epoch())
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

    /// Returns once each of `members` has been sent the map.
    fn send(
        &mut self,
        store: &Store,
        mut members: Vec<Member>,
        (map, user, role): (&ShardMap, Principal, Role),
        timeout: Duration,
    ) -> Progress {
        members.retain(|it| !self.attempt.sent.contains_key(&(it.id.clone(), map.epoch())));
        if members.is_empty() {
            return Ok(());
        }
        self.attempt.awaited = (members.clone(), map.epoch());
        let store_id = store.id_to_send_with(map).or(self.first_id);
        let map_json = MapOrder::Take(map.clone().into(), store_id, role).encode();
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
            let (reason, outcome) = (Denial::Awaited.into(), Some(Outcome::NotApplied));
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
        self.send(store, vec![member.clone()], (map, user, Role::Unchanged), timeout)?;
        Ok(self.attempt.sent[&key].clone())
    }
}

impl Attempt {
    fn record(&mut self, input: Input) {
        let (members, epoch) = std::mem::take(&mut self.awaited);
        let members = members.into_iter();
        match input {
            Input::Done => {}
            Input::Surveyed(findings) => {
                self.findings.extend(members.map(|it| it.id).zip(findings))
            }
            Input::Sent(results) => self.sent.extend(members.map(|it| (it.id, epoch)).zip(results)),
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

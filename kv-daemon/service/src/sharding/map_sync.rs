//! Keeps the shard map of a cluster up to date, without IO. The leader runs rounds. In each, it asks
//! other clusters for their reports, and then does the first of these that is due:
//!
//! 1. It takes the id of the store from a cluster with the same map. The coordinator makes the id, once
//!    all members have its map and level, and none has an id.
//! 2. It adopts a newer map, unless that ousts this cluster (`membership`).
//! 3. The coordinator has the missing ids of members filled in, once all are at level 11 with the same map.
//! 4. The coordinator makes a map: from its file, or with the slots that have moved.
//! 5. It sends its map to the members that have an older one, because all URLs in that may be outdated.
//!
//! `polls` decides whom a round asks.
//!
//! A cluster without a map takes the file of `--carp`, unless the others show that it must not.

mod polls;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, Epoch, MapRefused, Member, Ownership, ShardMap, ShardMapError};
use kv_api::failure::{Failure, Reason};
use kv_api::store_id::StoreId;
use raft_core::types::Time;

use super::Report;
use super::fork::Fork;
use super::gate::{check_access, check_new_map, check_quotas, check_rights, lost_data, owns_slots};
use super::membership::ousting_map;
use super::serving::Verdict;
use super::steps::{ANNOUNCE_TIMEOUT, Absence, ClientAccess, Finding, Input, REPORT_TIMEOUT, Step};
use crate::rights::Principal;
use crate::store::Store;
use crate::store::level::MEMBER_ID_LEVEL;
use crate::store::map_order::{MapOrder, Role};
use crate::store::order_check::{HAS_HISTORY, unfinished_attach};

/// How long the coordinator records no moves after an operator's change has lost the race for an epoch.
const YIELD_TIME: Duration = Duration::from_secs(2);
/// Clusters that start together need a moment, so only what lasts this long is a problem.
const PROBLEM_DELAY: Duration = Duration::from_secs(2);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The map that a node was started with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapFile {
    /// The name of this cluster.
    pub cluster: ClusterName,
    /// For messages.
    pub path: String,
    /// The JSON, which may list only members.
    pub text: Bytes,
}

/// Something for the log of the node.
#[derive(Debug, PartialEq, Eq)]
pub enum Notice {
    /// A map is in force now.
    Adopted(String),
    /// A map is not taken.
    Refused(String),
}

/// The state of a leader. Create it when the node has applied all that earlier leaders have committed.
#[derive(Debug)]
pub struct MapSync {
    /// Until it has had its effect.
    file: Option<MapFile>,
    cluster_id: u64,
    access: ClientAccess,
    verdict: Verdict,
    new_id: StoreId,
    stage: Stage,
    polled_at: Option<Time>,
    polled_all_at: Option<Time>,
    /// When the coordinator's vouch ends, if the last round has found one, and nothing to do.
    vouched_until: Option<Time>,
    is_coordinator: bool,
    lacks_id_since: Option<Time>,
    /// Whether another cluster has an id, so that its map has to be compared with ours.
    has_seen_id: bool,
    /// How the map of each cluster that has reported our epoch relates to ours, with that epoch.
    comparisons: BTreeMap<ClusterName, (Epoch, Comparison)>,
    ousting_map: Option<ShardMap>,
    /// The epoch for which an operator's change has lost the race, and when that was seen.
    contested: Option<(Epoch, Time)>,
    /// The revision at which the file was refused because of our keys, which are slow to count.
    refused_file: Option<(u64, String)>,
    /// What is wrong in this round.
    complaints: Vec<String>,
    /// The complaints of the last round that asked everybody, and since when there have been any.
    problems: Option<(Vec<String>, Time)>,
    last_refusal: Option<String>,
    notices: Vec<Notice>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Joining(Box<ShardMap>, Vec<Member>),
    Polling(Vec<Member>),
    Proposing(Box<Proposal>),
    FillingIds,
    Announcing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    /// Its map is asked for in each round.
    Open,
    /// The same, and this cluster makes no map meanwhile.
    OtherOwners,
    Same,
}

#[derive(Debug)]
struct Proposal {
    cluster: ClusterName,
    map: ShardMap,
    id: Option<StoreId>,
    role: Role,
    /// Where the map comes from; `None` if it is the one in force.
    source: Option<String>,
}

impl MapSync {
    /// `random_bits` become the id of the store, if this leader has to make one.
    pub fn new(
        file: Option<MapFile>,
        cluster_id: u64,
        access: ClientAccess,
        random_bits: u64,
    ) -> MapSync {
        MapSync {
            file,
            cluster_id,
            access,
            verdict: Verdict::default(),
            new_id: StoreId::new(random_bits),
            stage: Stage::Idle,
            polled_at: None,
            polled_all_at: None,
            vouched_until: None,
            is_coordinator: false,
            lacks_id_since: None,
            has_seen_id: false,
            comparisons: BTreeMap::new(),
            ousting_map: None,
            contested: None,
            refused_file: None,
            complaints: Vec::new(),
            problems: None,
            last_refusal: None,
            notices: Vec::new(),
        }
    }

    /// Reports that this cluster has refused a map while it had the one of this epoch.
    pub fn on_map_refused(&mut self, now: Time, epoch: Epoch) {
        if self.contested.is_none_or(|(known, _)| known < epoch) {
            self.contested = Some((epoch, now));
        }
    }

    /// Reports what this node has concluded about its cluster.
    pub fn set_verdict(&mut self, verdict: Verdict) {
        self.verdict = verdict;
    }

    /// Takes the result of the last step, and returns the next one; `None` at the end of the round. May
    /// visit all keys.
    pub fn step(&mut self, now: Time, store: &Store, input: Input) -> Option<Step> {
        let step = match (mem::take(&mut self.stage), input) {
            (Stage::Joining(map, members), Input::Surveyed(findings)) => {
                self.join(store, *map, &Vec::from_iter(members.iter().zip(&findings)))
            }
            (Stage::Polling(members), Input::Surveyed(findings)) => {
                let found = Vec::from_iter(members.iter().zip(&findings));
                let step = self.after_poll(now, store, &found);
                // Only a round that has asked all can end a doubt.
                let is_calm = (self.relies_on_coordinator()
                    || self.polled_at == self.polled_all_at)
                    && step.is_none()
                    && self.is_settled(store);
                self.vouched_until =
                    self.find_vouch(store, &found).filter(|until| is_calm && now < *until);
                step
            }
            (Stage::Proposing(proposal), Input::Sent(mut results)) => {
                self.on_proposed(store, *proposal, results.pop()?);
                None
            }
            (Stage::FillingIds, Input::Sent(mut results)) => {
                if let Err(Failure { reason: Reason::MapRefused { why }, .. }) = results.pop()? {
                    self.complaints.push(format!("the members cannot get their ids: {why}"));
                }
                None
            }
            (Stage::Announcing, _) => None,
            _ => self.begin_round(now, store),
        };
        if step.is_none() && self.polled_at == self.polled_all_at {
            let since = self.problems.take().map_or(now, |(_, since)| since);
            let complaints = mem::take(&mut self.complaints);
            self.problems = (!complaints.is_empty()).then_some((complaints, since));
        }
        step
    }

    /// What is wrong with the store, and what to do about it.
    pub fn problems(&self, now: Time) -> &[String] {
        let lasting = self.problems.as_ref().filter(|(_, since)| *since + PROBLEM_DELAY <= now);
        lasting.map_or(&[], |(problems, _)| problems)
    }

    /// A newer map that the last round has found, and that seems not to mean this cluster.
    pub fn take_ousting_map(&mut self) -> Option<ShardMap> {
        self.ousting_map.take()
    }

    /// What has happened since the last call.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        mem::take(&mut self.notices)
    }

    /// The coordinator takes a file that is newer than its map.
    fn update_from_file(
        &mut self,
        store: &Store,
        ownership: &Ownership,
        file: MapFile,
    ) -> Option<Step> {
        let source = format!("--carp {}", file.path);
        let map = match ownership.shard_map().update_from_json(&file.text) {
            _ if *ownership.cluster() != file.cluster => Err(MapRefused::WrongClusterName {
                ours: ownership.cluster().clone(),
                theirs: file.cluster,
            }),
            _ if ownership.shard_map().coordinator().id != file.cluster => return None,
            // Every move changes the map, so the file is soon outdated.
            Err(ShardMapError::OlderEpoch { .. }) => return None,
            map => map.map_err(MapRefused::Invalid),
        };
        let cluster = ownership.cluster().clone();
        match map.and_then(|map| Ok(store.check_map(&cluster, map.clone())?.map(|_| map))) {
            Ok(map) => {
                let (role, source) = (Role::Unchanged, Some(source));
                Some(self.propose(Proposal { cluster, map: map?, id: None, role, source }))
            }
            Err(why) => {
                self.note_refusal(&source, &why.to_string());
                None
            }
        }
    }

    /// Chooses the first map of this cluster.
    fn join(
        &mut self,
        store: &Store,
        map: ShardMap,
        found: &[(&Member, &Finding)],
    ) -> Option<Step> {
        let MapFile { cluster, path, .. } =
            self.file.clone().filter(|_| store.ownership().is_none())?;
        let with_map = |it: &(_, &Finding)| Some((it.1.with_map()?.shard_map()?, it.1.store_id));
        let in_use = found.iter().filter_map(with_map).filter(|(it, _)| it.name() == map.name());
        let in_use = in_use.max_by_key(|(it, id)| (id.is_some(), it.epoch()));
        let file = format!("--carp {path}");
        // A cluster with tokens is no way around anything.
        if let Err(why) = self.check_access(&cluster, found)
            && self.access == ClientAccess::Open
        {
            return self.complain_of(&file, why);
        }
        let has_rights = store.rights().is_enabled();
        let mut others = found.iter().filter(|_| has_rights);
        if let Err(why) = others.try_for_each(|(member, it)| check_rights(true, &member.id, it)) {
            return self.complain_of(&file, why);
        }
        let (map, id, source) = match in_use {
            // A store gets its id only after every member has had the map.
            Some((in_use, Some(_)))
                if owns_slots(&in_use, &cluster)
                    || in_use.cluster_id(&cluster).is_some_and(|it| it != self.cluster_id) =>
            {
                return self.complain_of(&file, lost_data(&cluster));
            }
            Some((_, Some(_))) if store.has_history() => {
                return self.complain_of(&file, HAS_HISTORY.to_owned());
            }
            // A later epoch may be a plan that gives this cluster slots whose keys are still elsewhere.
            Some((in_use, id)) if id.is_some() || Epoch(1) < map.epoch() => {
                if in_use.member(&cluster).is_none() {
                    let why =
                        format!("the map in use does not list {cluster}; add it with kv carp add");
                    return self.complain_of(&file, why);
                }
                (in_use, id, "the other clusters".to_owned())
            }
            _ => (map, None, file),
        };
        if let Err(why) = check_quotas(&map, &cluster, store.has_own_quotas()) {
            return self.complain_of(&source, why + ", after starting it without --carp");
        }
        let known_refusal = self.refused_file.take().filter(|(at, _)| *at == store.revision());
        let refusal = known_refusal.or_else(|| {
            Some((store.revision(), store.check_map(&cluster, map.clone()).err()?.to_string()))
        });
        if let Some((revision, why)) = refusal {
            self.refused_file = Some((revision, why.clone()));
            return self.complain_of(&source, why);
        }
        // This cluster may have lost its data, which only the others know.
        if id.is_none()
            && let Some((Member { id, .. }, _)) = found.iter().find(|(_, it)| it.report.is_err())
        {
            self.complaints.push(format!(
                "--carp {path} is not used until cluster {id} answers, which may know that this cluster has lost its data. \
                 Start {id}. If the store is new, or {id} is lost for good, run kv carp apply {path} --accept-data-loss here. In any other \
                 case, that hides lost keys, and gives two owners to the slots that have moved since the file"
            ));
            return None;
        }
        // No ids would come while a member is below that level.
        let gets_id = found.iter().all(|(_, it)| it.report.is_err() || has_ids_level(it));
        let role = if gets_id { Role::Candidate } else { Role::Unchanged };
        Some(self.propose(Proposal { cluster, map, id, role, source: Some(source) }))
    }

    fn after_poll(
        &mut self,
        now: Time,
        store: &Store,
        found: &[(&Member, &Finding)],
    ) -> Option<Step> {
        let ownership = store.ownership()?;
        let (cluster, map) = (ownership.cluster(), ownership.shard_map());
        if ownership.is_member() {
            self.complaints.extend(self.check_access(cluster, found).err());
            self.complaints.extend(found.iter().filter_map(|(member, it)| match &it.report {
                Ok(None) => map.member(&member.id).map(|it| lost_data(&it.id)),
                Err(Absence::Stranger(why)) => Some(format!(
                    "cluster {0} is not at its address: {why}. Start it there. If it has moved, or was restored, run kv \
                     carp attach {0}=URL",
                    member.id
                )),
                _ => None,
            }));
        }
        self.complaints.extend(store.awaits_term().then(|| unfinished_attach(cluster)));
        let has_other_owners = self.compare_maps(ownership, found);
        self.ousting_map = ousting_map(store, self.cluster_id, found.iter().map(|(_, it)| *it));
        if self.ousting_map.is_some() {
            return None;
        }
        if let Some(id) = self.find_id(store, ownership, found) {
            let (cluster, map, role) = (cluster.clone(), map.clone(), Role::Unchanged);
            return Some(self.propose(Proposal { cluster, map, id: Some(id), role, source: None }));
        }
        if self.can_fill_ids(store, ownership, found) {
            self.stage = Stage::FillingIds;
            return Some(Step::FillIds);
        }
        let may_make_map = !has_other_owners && !store.awaits_term();
        if may_make_map
            && !is_behind_any(ownership, found)
            && let Some(file) = self.file.clone()
        {
            match self.update_from_file(store, ownership, file) {
                Some(step) => return Some(step),
                None => self.file = None,
            }
        }
        if let Some(map) = self.next_map(now, store, ownership, found, may_make_map) {
            let is_joining = !ownership.is_member() && map.member(cluster).is_some();
            if is_joining && !self.is_added_by(ownership, &map, found) {
                return None;
            }
            let role = if is_joining { Role::Newcomer } else { Role::Unchanged };
            let (cluster, source) = (cluster.clone(), Some("the other clusters".to_owned()));
            return Some(self.propose(Proposal { cluster, map, id: None, role, source }));
        }
        let is_behind =
            |(_, it): &&(_, &Finding)| it.with_map().is_some_and(|it| it.epoch < map.epoch());
        let behind = found.iter().filter(is_behind).filter_map(|(it, _)| map.member(&it.id));
        let members = Vec::from_iter(behind.cloned());
        if members.is_empty() || self.polled_at != self.polled_all_at {
            return None;
        }
        self.stage = Stage::Announcing;
        let map_json = MapOrder::follow(map, store.id_to_send_with(map)).encode();
        Some(Step::Send { members, map_json, user: Principal::Trusted, timeout: ANNOUNCE_TIMEOUT })
    }

    fn can_fill_ids(&self, store: &Store, own: &Ownership, found: &[(&Member, &Finding)]) -> bool {
        let map = own.shard_map();
        let is_ready = |other: &Member| {
            let has_our_map =
                self.comparisons.get(&other.id) == Some(&(map.epoch(), Comparison::Same));
            has_our_map
                && found.iter().any(|(asked, it)| {
                    asked.id == other.id
                        && has_ids_level(it)
                        && it.with_map().is_some_and(|it| it.epoch == map.epoch())
                })
        };
        map.coordinator().id == *own.cluster()
            && map.members().iter().any(|it| map.cluster_id(&it.id).is_none())
            && MEMBER_ID_LEVEL <= store.level()
            && !lacks_id(store)
            && own.other_clusters().all(is_ready)
    }

    /// Ends a `kv carp add` that was interrupted. A map that has only the name may mean another cluster.
    fn is_added_by(&self, own: &Ownership, map: &ShardMap, found: &[(&Member, &Finding)]) -> bool {
        let lists_us = |map: &ShardMap| map.cluster_id(own.cluster()) == Some(self.cluster_id);
        let knows_us = |other: &Member| {
            let reports = found.iter().filter(|(asked, _)| asked.id == other.id);
            reports.filter_map(|(_, it)| it.with_map()?.shard_map()).any(|it| lists_us(&it))
        };
        lists_us(map)
            && own.other_clusters().filter(|it| map.member(&it.id).is_some()).all(knows_us)
    }

    /// Complains of each [`Fork`]. Returns whether one that differs in an owner is known.
    fn compare_maps(&mut self, ownership: &Ownership, found: &[(&Member, &Finding)]) -> bool {
        let (map, epoch) = (ownership.shard_map(), ownership.shard_map().epoch());
        self.comparisons.retain(|_, (at, _)| *at == epoch);
        for report in
            found.iter().filter_map(|(_, it)| it.with_map()).filter(|it| epoch <= it.epoch)
        {
            let entry = self.comparisons.entry(report.cluster.clone());
            let (_, comparison) = entry.or_insert((epoch, Comparison::Open));
            if let Some(fork) = Fork::of(ownership.cluster(), map, report) {
                *comparison =
                    if fork.has_other_owners { Comparison::OtherOwners } else { Comparison::Open };
                self.complaints.push(fork.message);
            } else if report.map.is_some() {
                *comparison = Comparison::Same;
            }
        }
        self.comparisons.values().any(|(_, it)| *it == Comparison::OtherOwners)
    }

    /// The id is proposed with the present map, so it has no effect once the members have changed.
    fn find_id(
        &mut self,
        store: &Store,
        ownership: &Ownership,
        found: &[(&Member, &Finding)],
    ) -> Option<StoreId> {
        let map = lacks_id(store).then(|| ownership.shard_map())?;
        self.has_seen_id = found.iter().any(|(_, it)| it.store_id.is_some());
        if self.has_seen_id {
            let has_our_map =
                |it: &Finding| it.with_map().and_then(Report::shard_map).as_ref() == Some(map);
            return found.iter().find_map(|(_, it)| it.store_id.filter(|_| has_our_map(it)));
        }
        let has_our_epoch = |member: &Member| {
            let mut reports = found.iter().filter_map(|(_, it)| it.with_map());
            reports.any(|it| it.cluster == member.id && it.epoch == map.epoch())
        };
        let is_first = map.coordinator().id == *ownership.cluster()
            && ownership.other_clusters().all(has_our_epoch);
        is_first.then_some(self.new_id)
    }

    /// The newest acceptable map that another cluster has, or else the coordinator's next one.
    fn next_map(
        &mut self,
        now: Time,
        store: &Store,
        ownership: &Ownership,
        found: &[(&Member, &Finding)],
        may_make_map: bool,
    ) -> Option<ShardMap> {
        let epoch = ownership.shard_map().epoch();
        let may_record = may_make_map
            && self.contested.is_none_or(|(it, at)| it != epoch || at + YIELD_TIME <= now);
        let term = ownership.shard_map().term();
        let has_gains = |it: &Report| term <= it.epoch && !it.gained_slots.is_empty();
        let has_news = |it: &&Report| epoch < it.epoch || may_record && has_gains(it);
        let mut news = Vec::from_iter(
            found.iter().filter_map(|(_, it)| Some((it.with_map().filter(has_news)?, it.store_id))),
        );
        news.sort_by_key(|(report, _)| Reverse(report.epoch));
        for (report, source) in news {
            let map = Report::next_map(ownership, std::slice::from_ref(report));
            let Some(map) = map.filter(|it| store.place.promised <= it.term()) else { continue };
            let checked =
                store.check_map(ownership.cluster(), map.clone()).map_err(|it| it.to_string());
            match checked.and_then(|_| check_new_map(store, &map, source)) {
                Ok(()) => return Some(map),
                Err(why) => _ = self.complain_of(&format!("cluster {}", report.cluster), why),
            }
        }
        Report::next_map(ownership, &[]).filter(|_| may_record)
    }

    fn check_access(&self, own: &ClusterName, found: &[(&Member, &Finding)]) -> Result<(), String> {
        let others = found.iter().map(|(member, it)| (&member.id, it.access));
        check_access([(own, Some(self.access))].into_iter().chain(others))
    }

    fn propose(&mut self, proposal: Proposal) -> Step {
        let members = vec![Member::new(proposal.cluster.clone(), Vec::new())];
        let map_json =
            MapOrder::Take(proposal.map.clone().into(), proposal.id, proposal.role).encode();
        self.stage = Stage::Proposing(Box::new(proposal));
        Step::Send { members, map_json, user: Principal::Trusted, timeout: PROPOSAL_TIMEOUT }
    }

    fn on_proposed(&mut self, store: &Store, proposal: Proposal, result: Result<(), Failure>) {
        let Proposal { map, source: Some(source), .. } = proposal else { return };
        let (epoch, slots_left) = (map.epoch(), map.slots_to_move());
        match result.map_err(|failure| failure.reason) {
            Ok(()) => {
                self.last_refusal = None;
                // After the file, the next round asks everybody, and looks for the id.
                if self.file.is_some() {
                    (self.polled_all_at, self.problems) = (None, None);
                }
                self.notices.push(Notice::Adopted(format!(
                    "now using the shard map of epoch {epoch}, from {source}; {slots_left} slots have to move"
                )));
            }
            // Another map has come first.
            Err(_) if store.ownership().is_some_and(|it| epoch <= it.shard_map().epoch()) => {}
            Err(Reason::MapRefused { why }) => _ = self.complain_of(&source, why),
            Err(reason) => {
                self.complaints.push(format!(
                    "this cluster cannot store the shard map from {source}: {reason:?}"
                ));
            }
        }
    }

    /// Ends the round without the map from `source`.
    fn complain_of(&mut self, source: &str, why: String) -> Option<Step> {
        self.note_refusal(source, &why);
        self.complaints.push(format!("the shard map from {source} is refused: {why}"));
        None
    }

    fn note_refusal(&mut self, source: &str, why: &str) {
        // Epochs and counts of keys change from round to round.
        let kind = format!("{source}: {}", why.replace(|it: char| it.is_ascii_digit(), ""));
        if self.last_refusal.replace(kind.clone()) != Some(kind) {
            let text = format!("the shard map from {source} is refused, the old one stays: {why}");
            self.notices.push(Notice::Refused(text));
        }
    }
}

fn is_behind_any(ownership: &Ownership, found: &[(&Member, &Finding)]) -> bool {
    found
        .iter()
        .filter_map(|(_, it)| it.with_map())
        .any(|it| ownership.shard_map().epoch() < it.epoch)
}

fn has_ids_level(found: &Finding) -> bool {
    u64::from(MEMBER_ID_LEVEL) <= found.level
}

fn lacks_id(store: &Store) -> bool {
    store.store_id.is_none()
}

fn survey(members: Vec<Member>, known_epoch: Epoch) -> Step {
    Step::Survey { members, known_epoch, timeout: REPORT_TIMEOUT }
}

//! What the maps of the other clusters say about the place of this one. Another cluster takes that when this one seems
//! lost, and its backup is restored and attached. Writes that it took on its return would never reach the store.
//!
//! Until a successor has skipped epochs (`store::lineage`), a higher epoch proves nothing: a coordinator may have made
//! maps that nobody saw before it was replaced. The rules here make up for that as far as they can.
//! A cluster spreads no map while another one answers where the others have it. And a replacement serves only once all
//! have it at its own URLs, so that the old cluster cannot displace it in the same way.

use carp::{ClusterName, Member, Ownership, ShardMap};

use super::Report;
use super::fork::Fork;
use super::own_urls::Target;
use super::steps::Finding;
use crate::admin::map_change::newest_map_of;
use crate::store::Store;
use crate::store::lineage::{SKIPPED_EPOCHS, is_skip_between};

/// Finds the newest map that the other members of a map report, or those of a map that they report.
#[derive(Debug)]
pub struct MapSearch {
    /// The newest one so far.
    pub map: ShardMap,
    pub(super) findings: Vec<Finding>,
    asked: Vec<Member>,
}

impl MapSearch {
    /// Begins at `map`.
    pub fn new(map: ShardMap) -> MapSearch {
        MapSearch { map, findings: Vec::new(), asked: Vec::new() }
    }

    /// Whom the cluster `own` has to ask for a report with the map; `None` at the end.
    pub fn next_to_ask(&mut self, own: &ClusterName) -> Option<Vec<Member>> {
        let is_unasked = |it: &&Member| it.id != *own && !self.asked.contains(*it);
        let members = Vec::from_iter(self.map.members().iter().filter(is_unasked).cloned());
        self.asked.extend(members.iter().cloned());
        (!members.is_empty()).then_some(members)
    }

    /// Takes their answers.
    pub fn record(&mut self, store: &Store, found: Vec<Finding>) {
        let reports = || found.iter().filter_map(Finding::with_map);
        let newest = newest_map_of(self.map.clone(), reports());
        // A replaced coordinator may have made a last map that no other cluster has seen. Without an id, the
        // contradicting map may be that of another store.
        let own = store.store_id.and(store.ownership());
        let mut rivals =
            reports().filter(|it| newest.epoch() <= it.epoch).filter_map(Report::shard_map);
        let displacing = rivals.find(|it| own.is_some_and(|own| has_new_place(own, it)));
        self.map = displacing.unwrap_or(newest);
        self.findings.extend(found);
    }
}

/// Whether a cluster may send its map to the members that have an older one.
pub(super) enum Clearance {
    Granted,
    Withheld,
    Forgotten,
    /// Unless another cluster answers at this entry; see [`is_occupied`].
    IfVacant(Member),
}

/// `findings` have the maps of those members. The first one has the newest map of all others.
pub(super) fn clearance(store: &Store, own: &Ownership, findings: &[Finding]) -> Clearance {
    let (cluster, map) = (own.cluster(), own.shard_map());
    if findings.iter().any(|it| is_forgotten(store, it)) {
        return Clearance::Forgotten;
    }
    // This map may come from a coordinator that was replaced. Only that one finds out, so it has to send it.
    let is_disputed =
        other_place_of(map.coordinator(), store, findings).is_some_and(|it| it.id != *cluster);
    match findings.first().and_then(Finding::with_map).filter(|_| !is_disputed) {
        Some(_) => {
            other_place(store, map, findings).map_or(Clearance::Granted, Clearance::IfVacant)
        }
        None => Clearance::Withheld,
    }
}

/// A replaced coordinator may have made a last map that no other cluster has seen.
pub(super) fn is_displacing_fork(store: &Store, own: &Ownership, found: &Finding) -> bool {
    let is_of_our_store = store.store_id.is_some() && found.store_id == store.store_id;
    found.with_map().filter(|_| is_of_our_store).is_some_and(|report| {
        report.shard_map().is_some_and(|it| has_new_place(own, &it))
            && Fork::of(own.cluster(), own.shard_map(), report).is_some()
    })
}

/// Whether `newer` lists this cluster anew, or only at URLs that its own map does not have.
pub fn has_new_place(own: &Ownership, newer: &ShardMap) -> bool {
    let Some(new) = newer.member(own.cluster()) else { return false };
    own.shard_map()
        .member(own.cluster())
        .is_none_or(|old| !new.urls.is_empty() && new.urls.iter().all(|it| !old.urls.contains(it)))
}

/// This cluster's entry in the newest map of the other clusters, if that has other URLs than `ours`. They have either
/// missed a change of its URLs, or got a replacement; see [`is_occupied`].
pub fn other_place<'a>(
    store: &Store,
    ours: &ShardMap,
    findings: impl IntoIterator<Item = &'a Finding>,
) -> Option<Member> {
    other_place_of(ours.member(store.ownership()?.cluster())?, store, findings)
}

/// The same for any member of our map.
fn other_place_of<'a>(
    member: &Member,
    store: &Store,
    findings: impl IntoIterator<Item = &'a Finding>,
) -> Option<Member> {
    // Without an id, the map may be that of another store.
    let id = store.store_id?;
    let reports =
        findings.into_iter().filter(|it| it.store_id == Some(id)).filter_map(Finding::with_map);
    let newest = reports.filter(|it| it.cluster != member.id).max_by_key(|it| it.epoch)?;
    newest.shard_map()?.member(&member.id).filter(|it| it.urls != member.urls).cloned()
}

/// Whether the store has forgotten this cluster, in a map that it cannot take because of maps that the store never saw.
pub fn is_forgotten(store: &Store, found: &Finding) -> bool {
    let is_of_our_store = store.store_id.is_some() && found.store_id == store.store_id;
    let theirs = found.with_map().filter(|_| is_of_our_store).and_then(|it| it.shard_map());
    store.ownership().zip(theirs).is_some_and(|(own, theirs)| is_forgotten_in(own, &theirs))
}

pub(super) fn is_forgotten_in(own: &Ownership, theirs: &ShardMap) -> bool {
    let (ours, has_skip) =
        (own.shard_map(), is_skip_between(own.shard_map().epoch(), theirs.epoch()));
    // A map from before it was added does not list it either, but knows no later owner of its slots.
    let is_lost = |slot| {
        let (owner, since) = own.owner(slot);
        owner.id == *own.cluster() && (has_skip || Some(since) < theirs.slot_epoch(slot))
    };
    // A successor that has never heard of this cluster must not make it drop its keys.
    let is_newer_by_skip = has_skip && theirs.epoch().0 - ours.epoch().0 <= SKIPPED_EPOCHS;
    theirs.member(own.cluster()).is_none()
        && ours.slot_bits().all_slots().any(is_lost)
        && (is_newer_by_skip || ours.clone().replace(theirs.clone()).is_err())
}

/// Whether URLs lead to another cluster, and not to this one.
pub fn is_occupied(targets: &[Target]) -> bool {
    !targets.iter().any(|it| it.leads_here())
        && targets.iter().any(|it| matches!(it, Target::Rival | Target::Stranger))
}

/// Where the search for the newest map begins. The one that was `found` last time counts even if the others have
/// fallen silent since: this cluster does not store a map that leads nowhere.
pub fn later_map(own: &Ownership, found: Option<&ShardMap>) -> ShardMap {
    found.filter(|it| own.shard_map().epoch() <= it.epoch()).unwrap_or(own.shard_map()).clone()
}

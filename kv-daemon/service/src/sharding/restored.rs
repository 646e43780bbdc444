//! Whether a restored or recovered cluster still owns the slots that it holds. They may have moved on since its data
//! was saved, and only the other clusters know. The coordinator's word is not enough, because a destination serves a
//! slot before the map says so.
//!
//! A coordinator also waits until all members have the epochs that it skips (`store::lineage`).
//!
//! No log records the outcome. Each new node asks for itself, unless another node of its cluster already serves.

use carp::{Member, Ownership, ShardMap, Slot, SlotState};

use super::gate::lost_data;
use super::map_sync::MapFile;
use super::place::has_new_place;
use super::steps::{Absence, Finding};
use crate::store::Store;
use crate::store::lineage::{Claim, is_skip_between};

/// Whose reports [`check_slots`] needs; nobody's if this cluster cannot hold the slots of another.
pub(crate) fn members_to_ask(store: &Store, file: Option<&MapFile>) -> Vec<Member> {
    let others =
        store.doubtful_ownership().into_iter().flat_map(Ownership::other_clusters).cloned();
    others.chain(file.into_iter().flat_map(|it| it.unknown_members(store))).collect()
}

/// Passes once every other member of the newest map has reported, and none has a slot that this cluster would serve.
/// The error says what to wait for.
pub(crate) fn check_slots(
    store: &Store,
    file: Option<&MapFile>,
    asked: &[Member],
    findings: &[Finding],
) -> Result<(), String> {
    let Some(own) = store.doubtful_ownership() else { return Ok(()) };
    let finding_of =
        |member: &Member| Some(asked.iter().zip(findings).find(|it| it.0.id == member.id)?.1);
    let reported_maps = Vec::from_iter(findings.iter().filter_map(|it| it.with_map()?.shard_map()));
    let maps = reported_maps.iter().chain([own.shard_map()]);
    let newest = maps.max_by_key(|it| it.epoch()).unwrap_or(own.shard_map());
    let others = || newest.members().iter().filter(|it| it.id != *own.cluster());
    // Otherwise the members of the newest map know which clusters have joined.
    if let Some(file) = file.filter(|_| others().next().is_none()) {
        let mut silent = file.unknown_members(store);
        silent.retain(|it| finding_of(it).is_none_or(|it| it.report.is_err()));
        if !silent.is_empty() {
            return Err(format!(
                "--carp {} lists clusters that may have taken over slots since the backup: {}. Start them. If they \
                 are lost for good, start this cluster without that flag",
                file.path,
                Vec::from_iter(silent.iter().map(|it| it.id.as_str())).join(", ")
            ));
        }
    }
    for member @ Member { id, .. } in others() {
        let report = match finding_of(member).map(|it| &it.report) {
            Some(Ok(Some(report))) => report,
            Some(Ok(None)) => return Err(lost_data(id)),
            Some(Err(Absence::Down(_))) => return Err(silent_cluster(id.as_str())),
            Some(Err(absence)) => {
                let why = absence.why();
                return Err(format!(
                    "cluster {id} may have taken over slots of this one, and gives no report: {why}. If it is lost \
                     for good, see docs/carp.md"
                ));
            }
            None => {
                return Err(format!(
                    "cluster {id} is new to this one, which has not taken that map yet"
                ));
            }
        };
        if report.shard_map().is_some_and(|it| has_new_place(own, &it)) {
            return Err(format!(
                "cluster {id} has this one at other URLs. If that lasts, stop the cluster that answers there"
            ));
        }
        // The former cluster may have released the slots of a complete import.
        let is_gaining =
            report.import.as_ref().is_some_and(|it| it.is_ready() && it.id.from == *own.cluster());
        if is_gaining
            || report.gained_slots.iter().any(|(slot, epoch)| is_outdated(own, *slot, Some(*epoch)))
        {
            return Err(format!(
                "cluster {id} has taken over slots of this one, and the map does not say so yet"
            ));
        }
    }
    let outdates = |map: &ShardMap| {
        map.slot_bits().all_slots().any(|it| is_outdated(own, it, map.slot_epoch(it)))
    };
    // An import from before the backup may bring slots that have moved on. The next map takes them away.
    if own.import().is_some_and(|it| it.is_ready()) || outdates(own.shard_map()) {
        return Err("a move from before the backup is not settled. If that lasts, make a new map with kv carp pause \
                    and kv carp resume".to_owned());
    }
    if reported_maps.iter().any(outdates) {
        return Err("slots have left this cluster, which has not taken that map yet. If that lasts, restore it again \
                    while all other clusters run".to_owned());
    }
    let lacks_skip =
        |it: &Finding| it.with_map().is_some_and(|it| is_skip_between(it.epoch, newest.epoch()));
    match store.due_claim_in(newest) == Some(Claim::Skips)
        || others().filter_map(finding_of).any(lacks_skip)
    {
        true => {
            Err("the other clusters do not all have the map of this one yet; see kv carp check"
                .to_owned())
        }
        false => Ok(()),
    }
}

/// What a restored cluster says about a member whose ports are closed. `kv doctor` knows this text, also from 0.7.0.
pub fn silent_cluster(name: &str) -> String {
    format!(
        "cluster {name} may have taken over slots of this one, and does not answer. Start it. If it is lost, \
         restore it too, or give up its keys for good with kv carp forget {name} --accept-data-loss"
    )
}

/// How many slots a map gives to a restored cluster whose data is from before they came. The slots of a forgotten
/// member do not count, because an operator has accepted that loss.
pub fn count_empty_slots(store: &Store, map_json: &[u8]) -> usize {
    let Some(own) = store.ownership().filter(|_| store.is_restored()) else {
        return 0;
    };
    let Ok(map) = ShardMap::from_json(map_json) else { return 0 };
    let Ok(Some(new)) = store.check_map(own.cluster(), map.clone()) else { return 0 };
    let is_empty = |&slot: &Slot| {
        let (former, since) = own.owner(slot);
        let rise = map.slot_epoch(slot).unwrap_or(0).saturating_sub(since);
        // A move raises the epoch of a slot by 1, and `ShardMap::forget_member` by more.
        let has_moved = rise == 1 || 1 < rise && map.member(&former.id).is_some();
        has_moved
            && former.id != *own.cluster()
            && new.owner(slot).0.id == *own.cluster()
            && own.slot_state(slot) != SlotState::Ready
    };
    map.slot_bits().all_slots().filter(is_empty).count()
}

/// How many of the keys that this cluster serves it drops when it takes `map`. Visits all keys.
pub(crate) fn count_dropped_keys(store: &Store, map: &ShardMap) -> u64 {
    let next = store.ownership().and_then(|it| store.check_map(it.cluster(), map.clone()).ok()?);
    let Some(next) = next else { return 0 };
    let loads = map.slot_bits().all_slots().zip(store.slot_loads());
    loads.filter(|(slot, _)| !next.slot_state(*slot).serves_reads()).map(|(_, it)| it.keys).sum()
}

/// Whether this cluster would serve a slot that has had a later owner.
fn is_outdated(own: &Ownership, slot: Slot, reported_epoch: Option<u32>) -> bool {
    own.shard_map().slot_bits().contains(slot)
        && own.slot_state(slot).serves_reads()
        && Some(own.owner(slot).1) < reported_epoch
}

//! Two shard maps of one store, of which neither follows from the other. Different files of `--carp` lead to that.
//! The next map of either would win, and drop keys, so an operator has to choose.

use carp::internal::count_as_one_change;
use carp::{ClusterName, ShardMap, ShardMapError};

use super::Report;
use crate::store::Store;

pub(crate) struct Fork {
    /// Whether the maps differ in an owner.
    pub has_other_owners: bool,
    /// What differs, and the command that ends it.
    pub message: String,
}

impl Fork {
    /// Compares `ours`, the map of the cluster `own`, with the map in a report, unless that is older.
    pub fn of(own: &ClusterName, ours: &ShardMap, report: &Report) -> Option<Fork> {
        let (other, theirs) = (&report.cluster, report.shard_map()?);
        let difference = match ours.clone().replace(theirs.clone()).err()? {
            ShardMapError::ConflictingEpoch(epoch) => format!("with the same epoch, {epoch}"),
            ShardMapError::InconsistentSlotEpoch(_) => "with contradicting moves".to_owned(),
            ShardMapError::DifferentMap { .. } => {
                let message = format!(
                    "the shard maps of {own} and {other} differ in their name, seed or number of slots. Stop one of \
                     them, get its keys with kv debug keys, start it with empty directories, and give it the map \
                     of the other with kv carp apply"
                );
                return Some(Fork { has_other_owners: false, message });
            }
            _ => return None,
        };
        let disputed = ours.diff(&theirs);
        let flag = if disputed.is_empty() { "" } else { " --accept-data-loss" };
        let command = |from, at| {
            let url = ours.member(at).and_then(|it| it.urls.first()).map_or("URL", String::as_str);
            let is_plain =
                url.chars().all(|it| it.is_ascii_alphanumeric() || ":/.-_[]".contains(it));
            format!("kv carp adopt {from}{flag} -s {}", if is_plain { url } else { "URL" })
        };
        let is_later = |a: &ShardMap, b: &ShardMap| {
            disputed.iter().all(|it| b.slot_epoch(it.slot) < a.slot_epoch(it.slot))
        };
        let advice = match (is_later(ours, &theirs), is_later(&theirs, ours)) {
            (true, false) => format!("{own} knows the later moves, so run {}", command(own, other)),
            (false, true) => {
                format!("{other} knows the later moves, so run {}", command(other, own))
            }
            _ => format!("choose one, and run {}, or {}", command(other, own), command(own, other)),
        };
        let owners = match disputed.len() {
            0 => "the same owners".to_owned(),
            count => {
                format!("other owners for {count} slots, whose keys each losing owner will drop")
            }
        };
        let message = format!(
            "{own} and {other} have different shard maps {difference}, and with {owners}: {advice}"
        );
        Some(Fork { has_other_owners: !disputed.is_empty(), message })
    }
}

/// The map of `from`, with epochs that let it replace `ours`. `reports` are those of all members that have answered.
pub(crate) fn adopted_map(
    ours: &ShardMap,
    from: &ClusterName,
    reports: &[&Report],
    accepts_data_loss: bool,
) -> Result<ShardMap, String> {
    let chosen = reports.iter().find(|it| it.cluster == *from).and_then(|it| it.shard_map());
    let chosen =
        chosen.ok_or_else(|| format!("no cluster {from} reports a map; see kv carp check"))?;
    if chosen == *ours
        && let Some(fork) = reports.iter().find_map(|it| Fork::of(from, ours, it))
    {
        return Err(format!("this cluster has that map already, but {}", fork.message));
    }
    // A cluster that only lags must not take moves back.
    if chosen.clone().replace(ours.clone()).is_ok() {
        return Ok(ours.clone());
    }
    let mut map = chosen.clone();
    for report in reports.iter().filter(|it| it.shard_map().as_ref() == Some(&chosen)) {
        map.record_gained_slots(&report.cluster, &report.gained_slots);
    }
    if map.overrule(ours) && !accepts_data_loss {
        return Err(format!(
            "the map of {from} gives slots to other owners, and their present ones would drop the keys. Save \
             each cluster with GET /backup?cluster=NAME, and add --accept-data-loss"
        ));
    }
    count_as_one_change(&mut map, ours.epoch().max(chosen.epoch()));
    ours.clone().replace(map.clone()).map_err(|it| it.to_string())?;
    Ok(map)
}

/// How many of the keys that this cluster serves it drops when it takes `map`. Visits all keys.
pub(crate) fn count_dropped_keys(store: &Store, map: &ShardMap) -> u64 {
    let next = store.ownership().and_then(|it| store.check_map(it.cluster(), map.clone()).ok()?);
    let Some(next) = next else { return 0 };
    let loads = map.slot_bits().all_slots().zip(store.slot_loads());
    loads.filter(|(slot, _)| !next.slot_state(*slot).serves_reads()).map(|(_, it)| it.keys).sum()
}

//! What a node asks again while it changes the shard map, and when it starts over.

use carp::{Member, ShardMap};

use super::map_change::map_refused_failure;
use crate::request::{Failure, Outcome};
use crate::sharding::Report;

/// Whether to apply a change again, to `newest`, after it has failed on `current`.
pub fn may_start_over(failure: &Failure, current: &ShardMap, newest: &ShardMap) -> bool {
    failure.outcome != Some(Outcome::Unknown) && newest != current
}

/// Whether a cluster that `next` adds needs the map before it. One that was started with `next` does not.
pub fn needs_current_map(
    member: &Member,
    report: Option<&Report>,
    next: &ShardMap,
) -> Result<bool, Failure> {
    if report.is_some_and(|it| 0 < it.slots_serving) {
        let why = "it owns slots of another shard map; start it with empty data directories and \
                   without --carp";
        return Err(refuse_new_member(member, why));
    }
    Ok(report.and_then(Report::shard_map).as_ref() != Some(next))
}

/// The failure for a cluster that cannot be added.
pub fn refuse_new_member(member: &Member, why: &str) -> Failure {
    map_refused_failure(format!("cluster {} cannot be added: {why}", member.id))
}

/// Whether to ask for a report again: it may come from a follower, which applies the map a moment after
/// its leader.
pub fn is_report_behind(report: &Result<Option<Report>, String>, current: &ShardMap) -> bool {
    matches!(report, Ok(Some(report)) if report.epoch < current.epoch())
}

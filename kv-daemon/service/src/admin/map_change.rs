//! Which changes of the shard map an operator can ask for, and when they are refused. In this file,
//! a *member* is a whole cluster in that map, not a node.

use bytes::Bytes;
use carp::{Change, ClusterName, Epoch, Member, MemberState, Pace, ShardMap, ShardMapError};
use kv_api::failure::{Failure, Outcome, Reason};

use super::{AdminError, Refusal, to_sentence};
use crate::sharding::Report;
use crate::sharding::fork::adopted_map;

/// What an operator wants to change.
#[derive(Clone, Debug)]
pub enum MapChange {
    /// Add, drain or remove a member, or set its weight.
    Members(Change),
    /// Cancel the planned slot moves.
    CancelMoves,
    /// Pause slot moves (`true`) or resume them (`false`).
    SetPaused(bool),
    /// Set the speed limit of slot moves, in bytes per second; 0 for none.
    LimitCopyRate(u64),
    /// Replace the map with this JSON, which lists the members and the planned owner of each slot.
    Replace(Bytes),
    /// Move the slot of this key or tag to that cluster, and leave it there.
    Pin(Bytes, ClusterName),
    /// Give this cluster the URLs of its present nodes.
    FollowNodes {
        /// Those that the map has to have now.
        listed: Vec<String>,
        /// The new ones.
        urls: Vec<String>,
    },
    /// Give up this cluster's map for one that contradicts it.
    Adopt {
        /// The member that has the other map.
        from: ClusterName,
        /// Whether slots may get another owner without their keys.
        accepts_data_loss: bool,
    },
}

impl MapChange {
    /// The map after the change that the cluster `own` makes. `reports` are those of the members that have
    /// answered. The error says why the change cannot be made.
    pub fn apply(
        self,
        mut map: ShardMap,
        own: &ClusterName,
        reports: &[&Report],
    ) -> Result<ShardMap, String> {
        match self {
            MapChange::Members(change) => {
                map.plan(change)
                    .and_then(|plan| map.start_plan(&plan))
                    .map_err(|it| it.to_string())?;
            }
            MapChange::CancelMoves => map.cancel_moves(),
            MapChange::SetPaused(paused) => map.set_pace(Pace { paused, ..map.pace() }),
            MapChange::LimitCopyRate(limit_bytes_per_s) => {
                map.set_pace(Pace { limit_bytes_per_s, ..map.pace() })
            }
            MapChange::Adopt { from, accepts_data_loss } => {
                return adopted_map(&map, &from, reports, accepts_data_loss);
            }
            MapChange::Pin(_, to)
                if map.member(&to).is_some_and(|it| it.state == MemberState::Draining) =>
            {
                return Err(format!("cluster {to} is draining; give it a weight first"));
            }
            MapChange::Pin(key, to) => map.pin(&key, &to).map_err(|it| it.to_string())?,
            MapChange::FollowNodes { listed, .. }
                if map.member(own).is_none_or(|it| it.urls != listed) =>
            {
                return Err("this cluster's URLs have just changed".to_owned());
            }
            MapChange::FollowNodes { urls, .. } => {
                map.set_urls(own, urls).map_err(|it| it.to_string())?
            }
            MapChange::Replace(text) => {
                let newer = map.update_from_json(&text).map_err(|it| it.to_string())?;
                // Refuse to skip epochs. The coordinator accepts any higher epoch, so a map that
                // skips one could overwrite a change that somebody else has made in the meantime.
                let (current_epoch, new_epoch) = (map.epoch().0, newer.epoch().0);
                if current_epoch.saturating_add(1) < new_epoch {
                    return Err(format!(
                        "the shard map has epoch {current_epoch}, so the next one needs epoch {}, not {new_epoch}",
                        current_epoch + 1
                    ));
                }
                map.replace(newer).map_err(|it| it.to_string())?;
            }
        }
        Ok(map)
    }
}

/// The newest of `known_map` and the maps in these reports.
pub fn newest_map_of<'a>(
    mut known_map: ShardMap,
    reports: impl Iterator<Item = &'a Report>,
) -> ShardMap {
    if let Some(map) = reports.max_by_key(|report| report.epoch).and_then(Report::shard_map) {
        // An error means that the map is older or unrelated. Then `known_map` stays as it is.
        let _ = known_map.replace(map);
    }
    known_map
}

/// Refuses `http://` URLs if clients use TLS. Clients use a URL unchanged, so they could not reach
/// the cluster. Nodes would not notice the mistake, because they use TLS whatever the URL says.
pub fn check_scheme(member: &Member, clients_use_tls: bool) -> Result<(), String> {
    match member.urls.iter().find(|url| clients_use_tls && !url.starts_with("https://")) {
        Some(url) => {
            Err(format!("clients use TLS, so its URL has to begin with https://, unlike {url}"))
        }
        None => Ok(()),
    }
}

/// Decides by its report whether a member may be removed.
pub fn judge_removal(
    id: &ClusterName,
    report: Result<Option<Report>, String>,
    current_epoch: Epoch,
) -> Result<(), Failure> {
    let why = match report {
        Ok(Some(Report { epoch, slots_serving: 0, import: None, .. }))
            if epoch == current_epoch =>
        {
            return Ok(());
        }
        Ok(Some(_)) => format!("slots are still moving to or from {id}; see kv carp moves"),
        Ok(None) => format!("cluster {id} has lost its data; see kv carp forget"),
        Err(why) => format!(
            "cluster {id} has to confirm that it has no slots, but {why}; if it is lost for good, \
             see kv carp forget"
        ),
    };
    Err(map_refused_failure(why))
}

/// Tells a map that conflicts with the current one from a map that is not valid.
pub fn explain_map_error(error: ShardMapError) -> AdminError {
    let is_conflict = matches!(
        error,
        ShardMapError::OlderEpoch { .. }
            | ShardMapError::ConflictingEpoch(_)
            | ShardMapError::InconsistentSlotEpoch(_)
            | ShardMapError::OwnerMissing(_)
            | ShardMapError::DifferentMap { .. }
    );
    let text = to_sentence(&error.to_string());
    if is_conflict { map_refused_failure(text).into() } else { Refusal::Invalid.because(text) }
}

/// The error for a refused change of the map.
pub fn map_refused_failure(why: String) -> Failure {
    Failure { reason: Reason::MapRefused { why }, outcome: Some(Outcome::NotApplied) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a cluster with an `http://` URL could be added, and clients then failed to reach
    /// any of its keys.
    #[test]
    fn a_url_without_tls_is_refused_if_clients_use_tls() {
        let member = |urls: &[&str]| {
            Member::new(
                ClusterName::new("b").unwrap(),
                urls.iter().map(|it| it.to_string()).collect(),
            )
        };
        let mixed = member(&["https://db1:8001", "http://db2:8001"]);
        assert!(check_scheme(&mixed, true).unwrap_err().ends_with("http://db2:8001"));
        assert_eq!(check_scheme(&mixed, false), Ok(()));
        assert_eq!(check_scheme(&member(&["https://db1:8001"]), true), Ok(()));
    }
}

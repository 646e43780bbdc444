//! Changes the shard map at the request of an operator.
//!
//! Any node can change the map. The node fetches the newest map, applies the change, and sends the
//! result to the coordinator (the cluster that orders all map changes). The coordinator's log
//! accepts only one map for each epoch (version number), so if another change came first, the node
//! starts over. The slots (groups of keys) then move in the background ([`super::import`]).

use std::time::{Duration, Instant};

use bytes::Bytes;
use carp::{Change, Epoch, Member, MemberId, Pace, ShardMap};
use futures_util::future::join_all;

use super::clusters;
use crate::node::{KvNode, Serving};
use kv_service::call::LEADER_WAIT_MAX;
use kv_service::request::{Failure, Outcome, Reason, Request};
use kv_service::sharding::Report;

/// The name that a cluster without `--cluster-name` gets when a second cluster is added.
const DEFAULT_CLUSTER_NAME: &str = "cluster-1";

/// How long to wait for each of the other clusters to install a new map. A slower cluster gets the
/// map later, when it polls the others for their status reports.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause before a cluster is asked for a status report again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// What an operator wants to change.
#[derive(Clone, Debug)]
pub enum MapChange {
    Members(Change),
    /// Remove a member that is lost for good, together with its keys.
    Forget(MemberId),
    /// Cancel the planned slot moves.
    Cancel,
    /// Pause slot moves (`true`) or resume them (`false`).
    Pause(bool),
    /// The speed limit in bytes per second; 0 for none.
    Limit(u64),
    /// Take the members, and the target cluster of each slot, from this JSON.
    Replace(Bytes),
}

/// A change that was made.
pub struct ChangedMap {
    pub map: ShardMap,
    /// False if the change left the map as it was.
    pub is_new: bool,
}

impl MapChange {
    /// The map after the change. The error says why the change cannot be made.
    fn apply(self, mut map: ShardMap) -> Result<ShardMap, String> {
        match self {
            MapChange::Members(change) => {
                map.plan(change)
                    .and_then(|plan| map.start_plan(&plan))
                    .map_err(|it| it.to_string())?;
            }
            MapChange::Forget(id) => map.forget(&id).map_err(|it| it.to_string())?,
            MapChange::Cancel => map.cancel_moves(),
            MapChange::Pause(paused) => map.set_pace(Pace { paused, ..map.pace() }),
            MapChange::Limit(limit_bytes_per_s) => {
                map.set_pace(Pace { limit_bytes_per_s, ..map.pace() })
            }
            MapChange::Replace(text) => {
                let newer = map.update_from_json(&text).map_err(|it| it.to_string())?;
                // The coordinator would accept any higher epoch, even if that undid another change.
                let (ours, theirs) = (map.epoch().0, newer.epoch().0);
                if ours.saturating_add(1) < theirs {
                    return Err(format!(
                        "the shard map has epoch {ours}, so the next one needs epoch {}, not {theirs}",
                        ours + 1
                    ));
                }
                map.replace(newer).map_err(|it| it.to_string())?;
            }
        }
        Ok(map)
    }
}

/// The initial shard map, in which this cluster owns every slot. A cluster that has no map gets
/// this one just before a second cluster is added.
pub fn first_map(node: &KvNode, serving: &Serving) -> Result<ShardMap, Failure> {
    let name = node.cluster_name().or_else(|| MemberId::new(DEFAULT_CLUSTER_NAME));
    let status = serving.handle.status();
    let urls = status.core.membership.members().map(|(_, member)| node.tls.url(&member.address));
    let urls = urls.take(carp::shard_map::URLS_MAX).collect();
    let me = Member::new(name.expect("the default name is valid"), urls);
    ShardMap::new("kv", me).map_err(|error| refused(error.to_string()))
}

/// Makes a change, and tells all clusters. Returns once the coordinator has the new map.
pub async fn change_map(
    node: &KvNode,
    serving: &Serving,
    change: MapChange,
    deadline: Instant,
) -> Result<ChangedMap, Failure> {
    let mut current = match serving.store.ownership() {
        Some(ownership) => {
            // Refuse if this cluster is a copy of the real member, for example one restored from a
            // backup. The copy could otherwise create a conflicting map for the next epoch.
            if let Some(me) = ownership.shard_map().member(ownership.cluster())
                && clusters::raft_cluster_at(node, me).await.is_some_and(|it| it != serving.cluster)
            {
                clusters::check_own_urls(node, me).await.map_err(refused)?;
            }
            newest_map(node, ownership.shard_map().clone()).await
        }
        None => {
            let first = first_map(node, serving)?;
            // Check the change before installing the first map, so that a refused change has no
            // effect.
            let next = change.clone().apply(first.clone()).map_err(refused)?;
            for member in &next.members()[1..] {
                report_of_new_member(node, member, first.epoch()).await?;
            }
            let request = Request::SetMap {
                cluster: first.coordinator().id.clone(),
                text: first.to_json().into(),
            };
            node.serve_request(request, deadline, Default::default()).await?;
            first
        }
    };
    loop {
        let failure = match try_change(node, &current, &change, deadline).await {
            Ok(map) => return Ok(ChangedMap { is_new: map != current, map }),
            Err(failure) => failure,
        };
        let newest = newest_map(node, current.clone()).await;
        let may_retry = failure.outcome != Some(Outcome::Unknown) && Instant::now() < deadline;
        if newest == current || !may_retry {
            return Err(failure);
        }
        current = newest;
    }
}

/// The newest map that any member of `known` reports.
async fn newest_map(node: &KvNode, known: ShardMap) -> ShardMap {
    let reports = clusters::reports(node, known.members(), known.epoch()).await;
    newest_of(known, reports.iter().flatten())
}

/// The newest of `known` and the maps in these reports.
pub fn newest_of<'a>(mut known: ShardMap, reports: impl Iterator<Item = &'a Report>) -> ShardMap {
    if let Some(map) = reports.max_by_key(|report| report.epoch).and_then(Report::shard_map) {
        // An error means that the map is older or unrelated. Then `known` stays as it is.
        let _ = known.replace(map);
    }
    known
}

/// Applies `change` to `current`, and sends the result to the coordinator and then to all other
/// clusters.
async fn try_change(
    node: &KvNode,
    current: &ShardMap,
    change: &MapChange,
    deadline: Instant,
) -> Result<ShardMap, Failure> {
    let (planned, mut base) = (change.clone(), current.clone());
    if let MapChange::Forget(lost) = change {
        record_completed_moves(node, &mut base, lost).await?;
    }
    // Assigning slots to many members is slow, so that work runs on a thread for blocking tasks.
    let next = tokio::task::spawn_blocking(move || planned.apply(base)).await;
    let next = next.map_err(|error| refused(error.to_string()))?.map_err(refused)?;
    let is_forgotten =
        |member: &Member| matches!(change, MapChange::Forget(id) if *id == member.id);
    for member in next.members().iter().filter(|it| current.member(&it.id).is_none()) {
        admit(node, member, current, &next, deadline).await?;
    }
    for member in current.members().iter().filter(|it| next.member(&it.id).is_none()) {
        check_removal(node, member, current, is_forgotten(member), deadline).await?;
    }
    let coordinator =
        if is_forgotten(current.coordinator()) { &next } else { current }.coordinator();
    set_map(node, coordinator, &next, deadline).await?;
    let leaving = current.members().iter().filter(|it| next.member(&it.id).is_none());
    let others = next.members().iter().chain(leaving).filter(|it| it.id != coordinator.id);
    let deadline = Instant::now() + ANNOUNCE_TIMEOUT;
    join_all(Vec::from_iter(others.map(|member| set_map(node, member, &next, deadline)))).await;
    Ok(next)
}

/// Gives a cluster that is about to be added the current map, in which it owns nothing. The new
/// cluster accepts the map only if it stores no keys, and then refuses to store any until it gets
/// slots.
async fn admit(
    node: &KvNode,
    member: &Member,
    current: &ShardMap,
    next: &ShardMap,
    deadline: Instant,
) -> Result<(), Failure> {
    let refuse = |why: String| refused(format!("cluster {} cannot be added: {why}", member.id));
    match report_of_new_member(node, member, current.epoch()).await? {
        Some(report) if 0 < report.slots_serving => Err(refuse(
            "it owns slots of another shard map; start it with empty data directories and without \
             --carp"
                .to_owned(),
        )),
        // The cluster was started with the map `next`, so it does not need the current map.
        Some(report) if report.shard_map().as_ref() == Some(next) => Ok(()),
        _ => {
            set_map(node, member, current, deadline).await.map_err(|failure| match failure.reason {
                Reason::MapRefused { why } => refuse(why),
                reason => Failure { reason, outcome: Some(Outcome::NotApplied) },
            })
        }
    }
}

/// Checks the URLs of a cluster that is about to be added, and fetches its status report.
async fn report_of_new_member(
    node: &KvNode,
    member: &Member,
    known: Epoch,
) -> Result<Option<Report>, Failure> {
    let refuse = |why: String| refused(format!("cluster {} cannot be added: {why}", member.id));
    check_scheme(member, node.tls.is_used_by_clients).map_err(refuse)?;
    let hint =
        "if it is running, note that all clusters need --peer-cert if any uses tokens or TLS";
    clusters::report(node, member, known).await.map_err(|why| refuse(format!("{why}; {hint}")))
}

/// Refuses URLs without TLS if clients use TLS. Nodes could still reach such a cluster, because
/// they use TLS whatever the URL says. But clients use the URLs in the map unchanged.
fn check_scheme(member: &Member, clients_use_tls: bool) -> Result<(), String> {
    match member.urls.iter().find(|url| clients_use_tls && !url.starts_with("https://")) {
        Some(url) => {
            Err(format!("clients use TLS, so its URL has to begin with https://, unlike {url}"))
        }
        None => Ok(()),
    }
}

/// Records all completed moves in `map` before the cluster `lost` is forgotten. Slots that have
/// already left `lost` must stay with the clusters that now hold their keys. Other clusters might
/// be lost too, so this function waits for their reports only long enough for an election.
async fn record_completed_moves(
    node: &KvNode,
    map: &mut ShardMap,
    lost: &MemberId,
) -> Result<(), Failure> {
    let give_up_at = Instant::now() + LEADER_WAIT_MAX;
    let others: Vec<Member> = map.members().iter().filter(|it| it.id != *lost).cloned().collect();
    let mut reports = clusters::reports(node, &others, map.epoch()).await;
    while reports.iter().any(Result::is_err) && Instant::now() < give_up_at {
        tokio::time::sleep(RETRY_PAUSE).await;
        reports = clusters::reports(node, &others, map.epoch()).await;
    }
    let epoch = map.epoch();
    for report in reports.iter().flatten() {
        // A coordinator that is not lost records completed moves itself. Recording them here would
        // skip epochs, which could undo a change that the coordinator has accepted in the meantime.
        let has_published = map.publish(&report.cluster, &report.gained);
        if epoch < report.epoch || (has_published && map.coordinator().id != *lost) {
            return Err(refused("slots have just moved; try again".to_owned()));
        }
    }
    Ok(())
}

/// Checks that a member has no slots, and that none are on their way to it. The map alone does not
/// show that, because it records moves only after they have happened. If the member is to be
/// forgotten (removed with its keys), checks instead that it does not answer or has no map.
async fn check_removal(
    node: &KvNode,
    member: &Member,
    current: &ShardMap,
    is_forgotten: bool,
    deadline: Instant,
) -> Result<(), Failure> {
    let id = &member.id;
    if !is_forgotten {
        // Send the member the current map, so that it stops taking slots from other clusters. If
        // the member has a newer map or does not answer, the report shows that.
        let _ = set_map(node, member, current, deadline).await;
    }
    let mut report = clusters::report(node, member, current.epoch()).await;
    // A follower applies the map a moment after its leader.
    while report.as_ref().is_ok_and(|it| it.as_ref().is_some_and(|it| it.epoch < current.epoch()))
        && !is_forgotten
        && Instant::now() < deadline
    {
        tokio::time::sleep(RETRY_PAUSE).await;
        report = clusters::report(node, member, current.epoch()).await;
    }
    let why = match (report, is_forgotten) {
        (Ok(None) | Err(_), true) => return Ok(()),
        (Ok(Some(_)), true) => {
            format!("cluster {id} still answers; drain and remove it instead, which keeps its keys")
        }
        (Ok(Some(Report { epoch, slots_serving: 0, import: None, .. })), false)
            if epoch == current.epoch() =>
        {
            return Ok(());
        }
        (Ok(Some(_)), false) => {
            format!("slots are still moving to or from {id}; see kv carp moves")
        }
        (Ok(None), false) => format!("cluster {id} has lost its data; see kv carp forget"),
        (Err(why), false) => format!(
            "cluster {id} has to confirm that it has no slots, but {why}; if it is lost for good, \
             see kv carp forget"
        ),
    };
    Err(refused(why))
}

async fn set_map(
    node: &KvNode,
    member: &Member,
    map: &ShardMap,
    deadline: Instant,
) -> Result<(), Failure> {
    let request = Request::SetMap { cluster: member.id.clone(), text: map.to_json().into() };
    clusters::ask(node, member, request, deadline).await.map(drop)
}

/// The failure of a change of the map that was refused for this reason.
pub fn refused(why: String) -> Failure {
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
            Member::new(MemberId::new("b").unwrap(), urls.iter().map(|it| it.to_string()).collect())
        };
        let mixed = member(&["https://db1:8001", "http://db2:8001"]);
        assert!(check_scheme(&mixed, true).unwrap_err().ends_with("http://db2:8001"));
        assert_eq!(check_scheme(&mixed, false), Ok(()));
        assert_eq!(check_scheme(&member(&["https://db1:8001"]), true), Ok(()));
    }
}

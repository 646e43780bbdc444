//! Changes the shard map at the request of an operator. The map says which cluster owns which keys.
//! In this file, a *member* is a whole cluster in that map, not a node.
//!
//! Any node can change the map. The node fetches the newest map, applies the change, and sends the
//! result to the coordinator (the cluster that orders all map changes). The coordinator's log
//! accepts only one map for each epoch (version number), so if another change came first, the node
//! starts over. The slots (groups of keys) then move in the background ([`crate::tasks::import`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use carp::{ClusterName, Epoch, Member, ShardMap};
use futures_util::future::join_all;

use crate::admin::own_urls::{find_targets, wanted_urls};
use crate::node::clusters;
use crate::node::{KvNode, RunningRaft};
use crate::sharding::identity::COPY_ADVICE;
use crate::spawn;
use kv_client::json::map_changes::MapChanged;
use kv_service::admin::map_change::{
    MapChange, check_scheme, judge_levels, judge_removal, map_refused_failure, newest_map_of,
    record_reported_moves, refuse_rival,
};
use kv_service::call::LEADER_WAIT_MAX;
use kv_service::internal::{
    is_report_behind, may_start_over, needs_current_map, refuse_new_member,
};
use kv_service::request::{Failure, Outcome, Reason, Request};
use kv_service::sharding::Report;
use kv_service::sharding::own_urls::{Standing, Target};

/// The name that a cluster without `--cluster-name` gets when a second cluster is added.
const DEFAULT_CLUSTER_NAME: &str = "cluster-1";

/// How long to wait for each of the other clusters to install a new map. A slower cluster gets the
/// map later, when it polls the others for their status reports.
pub const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause before a cluster is asked for a status report again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The initial shard map, in which this cluster owns every slot. A cluster that has no map gets
/// this one just before a second cluster is added.
pub fn first_map(node: &KvNode, raft: &RunningRaft) -> Result<ShardMap, Failure> {
    let name = node.cluster_name().or_else(|| ClusterName::new(DEFAULT_CLUSTER_NAME));
    let status = raft.handle.status();
    let urls = status.core.membership.members().map(|(_, member)| node.tls.url(&member.address));
    let urls = urls.take(carp::shard_map::URLS_MAX).collect();
    let own_member = Member::new(name.expect("the default name is valid"), urls);
    ShardMap::new("kv", own_member).map_err(|error| map_refused_failure(error.to_string()))
}

/// Makes a change, and tells all clusters. Returns once the coordinator has the new map.
pub async fn change_map(
    node: &KvNode,
    raft: &RunningRaft,
    change: MapChange,
    deadline: Instant,
) -> Result<MapChanged, Failure> {
    if !matches!(change, MapChange::Replace(_) | MapChange::Attach) {
        node.require_original().map_err(Failure::from_reason)?;
    }
    let mut current = match raft.store.ownership() {
        Some(ownership) => fetch_newest_map(node, ownership.shard_map().clone()).await,
        None => {
            let first = first_map(node, raft)?;
            // Check the change before installing the first map, so that a refused change has no
            // effect.
            let next = change.clone().apply(first.clone()).map_err(map_refused_failure)?;
            for member in &next.members()[1..] {
                check_new_member(node, member, first.epoch()).await?;
            }
            let request = Request::SetMap {
                cluster: first.coordinator().id.clone(),
                map_json: first.to_json().into(),
            };
            node.serve_request(request, deadline, Default::default()).await?;
            first
        }
    };
    loop {
        let failure = match try_change_map(node, raft, &current, &change, deadline).await {
            Ok(map) => {
                let (epoch, slots_left) = (map.epoch().0, Some(map.slots_to_move()));
                return Ok(MapChanged { changed: map != current, epoch, slots_left });
            }
            Err(failure) => failure,
        };
        let newest = fetch_newest_map(node, current.clone()).await;
        if !may_start_over(&failure, &current, &newest) || deadline <= Instant::now() {
            return Err(failure);
        }
        current = newest;
    }
}

/// The newest map that any member of `known_map` reports.
pub async fn fetch_newest_map(node: &KvNode, known_map: ShardMap) -> ShardMap {
    let reports = clusters::fetch_reports(node, known_map.members(), known_map.epoch()).await;
    newest_map_of(known_map, reports.iter().flatten())
}

/// Applies `change` to `current`, and sends the result to the coordinator and then to all other
/// clusters.
async fn try_change_map(
    node: &KvNode,
    raft: &RunningRaft,
    current: &ShardMap,
    change: &MapChange,
    deadline: Instant,
) -> Result<ShardMap, Failure> {
    let (owned_change, mut base_map) = (change.clone(), current.clone());
    if let MapChange::Forget(lost_id) = change {
        record_completed_moves(node, &mut base_map, lost_id).await?;
    }
    if let MapChange::FollowNodes | MapChange::Attach = change {
        let own = own_member(node, current)?;
        let local = raft.store.ownership();
        let local = local.as_ref().and_then(|it| it.shard_map().member(&own.id));
        if matches!(change, MapChange::FollowNodes) && local.is_none_or(|it| it.urls != own.urls) {
            return Err(map_refused_failure("this cluster's URLs have just changed".to_owned()));
        }
        let mut targets = find_targets(node, raft, own).await;
        if !targets.iter().any(|it| it.leads_here()) {
            refuse_rival(own, &targets)?;
        }
        if let MapChange::Attach = change {
            targets
                .iter_mut()
                .filter(|it| !it.leads_here())
                .for_each(|it| *it = Target::FormerNode);
        }
        let result = base_map.set_urls(&own.id, wanted_urls(node, raft, own, targets));
        result.map_err(|error| map_refused_failure(error.to_string()))?;
    }
    // Assigning slots to many members is slow, so that work runs on a thread for blocking tasks.
    let next = spawn::blocking(move || owned_change.apply(base_map)).await;
    let next = next
        .map_err(|error| map_refused_failure(error.to_string()))?
        .map_err(map_refused_failure)?;
    // The only change that a copy may make is to take the place of an original that is gone.
    let is_copy = matches!(change, MapChange::Replace(_) | MapChange::Attach)
        && node.require_original().is_err();
    if is_copy {
        let own = own_member(node, current)?;
        refuse_rival(own, &find_targets(node, raft, own).await)?;
        let targets = find_targets(node, raft, own_member(node, &next)?).await;
        if !targets.into_iter().any(Target::leads_here) {
            return Err(map_refused_failure(COPY_ADVICE.to_owned()));
        }
    }
    let is_forgotten =
        |member: &Member| matches!(change, MapChange::Forget(id) if *id == member.id);
    if !matches!(change, MapChange::Forget(_)) {
        check_levels(node, current, &next).await?;
    }
    for member in next.members().iter().filter(|it| current.member(&it.id).is_none()) {
        admit_member(node, member, current, &next, deadline).await?;
    }
    for member in current.members().iter().filter(|it| next.member(&it.id).is_none()) {
        check_removal(node, member, current, is_forgotten(member), deadline).await?;
    }
    let coordinator =
        if is_forgotten(current.coordinator()) { &next } else { current }.coordinator();
    send_map(node, coordinator, &next, deadline).await?;
    let leaving = current.members().iter().filter(|it| next.member(&it.id).is_none());
    let others = next.members().iter().chain(leaving).filter(|it| it.id != coordinator.id);
    let announce_deadline = Instant::now() + ANNOUNCE_TIMEOUT;
    join_all(Vec::from_iter(others.map(|member| send_map(node, member, &next, announce_deadline))))
        .await;
    if is_copy {
        node.sharding.identity.set_standing(Standing::Original);
    }
    Ok(next)
}

/// Refuses new moves between a cluster that keeps values in files and one that cannot.
async fn check_levels(node: &KvNode, current: &ShardMap, next: &ShardMap) -> Result<(), Failure> {
    let pairs =
        |map: &ShardMap| BTreeSet::from_iter(map.moves().into_iter().map(|it| [it.from, it.to]));
    let new_pairs = &pairs(next) - &pairs(current);
    let names = BTreeSet::from_iter(new_pairs.iter().flatten());
    let fetch =
        |name| async move { Some((name, clusters::fetch_level(node, next.member(name)?).await?)) };
    let levels = join_all(Vec::from_iter(names.into_iter().map(fetch))).await;
    let levels = BTreeMap::from_iter(levels.into_iter().flatten());
    new_pairs.iter().try_for_each(|pair| judge_levels(pair, &levels)).map_err(map_refused_failure)
}

fn own_member<'a>(node: &KvNode, map: &'a ShardMap) -> Result<&'a Member, Failure> {
    let member = node.cluster_name().and_then(|name| map.member(&name));
    member.ok_or_else(|| map_refused_failure("this cluster is not in the shard map".to_owned()))
}

/// Gives a cluster that is about to be added the current map, in which it owns nothing. The new
/// cluster must be empty to accept the map, and then refuses to store keys until it gets slots.
async fn admit_member(
    node: &KvNode,
    member: &Member,
    current: &ShardMap,
    next: &ShardMap,
    deadline: Instant,
) -> Result<(), Failure> {
    let report = check_new_member(node, member, current.epoch()).await?;
    if !needs_current_map(member, report.as_ref(), next)? {
        return Ok(());
    }
    send_map(node, member, current, deadline).await.map_err(|failure| match failure.reason {
        Reason::MapRefused { why } => refuse_new_member(member, &why),
        reason => Failure { reason, outcome: Some(Outcome::NotApplied) },
    })
}

/// Checks the URLs of a cluster that is about to be added, and fetches its status report.
async fn check_new_member(
    node: &KvNode,
    member: &Member,
    known_epoch: Epoch,
) -> Result<Option<Report>, Failure> {
    let refuse = |why: String| refuse_new_member(member, &why);
    check_scheme(member, node.tls.is_used_by_clients).map_err(refuse)?;
    let hint =
        "if it is running, note that all clusters need --peer-cert if any uses tokens or TLS";
    clusters::fetch_report(node, member, known_epoch)
        .await
        .map_err(|why| refuse(format!("{why}; {hint}")))
}

/// Records all completed moves in `map` before the cluster `lost_id` is forgotten (removed with its
/// keys). Slots that have already left `lost_id` must stay with their new owners, which hold the
/// keys.
///
/// The status reports of the other clusters list the completed moves. A cluster that does not
/// answer may be electing a leader, or may be lost too. So this function asks again, but only for
/// as long as an election may take.
async fn record_completed_moves(
    node: &KvNode,
    map: &mut ShardMap,
    lost_id: &ClusterName,
) -> Result<(), Failure> {
    let give_up_at = Instant::now() + LEADER_WAIT_MAX;
    let others: Vec<Member> =
        map.members().iter().filter(|it| it.id != *lost_id).cloned().collect();
    let mut reports = clusters::fetch_reports(node, &others, map.epoch()).await;
    while reports.iter().any(Result::is_err) && Instant::now() < give_up_at {
        tokio::time::sleep(RETRY_PAUSE).await;
        reports = clusters::fetch_reports(node, &others, map.epoch()).await;
    }
    record_reported_moves(map, lost_id, reports.iter().flatten())
}

/// Checks that `member` may be removed from the map.
///
/// - For a normal removal, the member must confirm that it has no slots and is importing none. The
///   map cannot show this, because the map records a move only after the move has happened.
/// - If `is_forgotten` is set, the member is removed together with its keys. The member must then
///   really be lost: unreachable, or without a map.
async fn check_removal(
    node: &KvNode,
    member: &Member,
    current: &ShardMap,
    is_forgotten: bool,
    deadline: Instant,
) -> Result<(), Failure> {
    if !is_forgotten {
        // Send the member the current map, so that it stops taking slots from other clusters. An
        // error can be ignored: the report below shows if the member has a newer map or is down.
        let _ = send_map(node, member, current, deadline).await;
    }
    let mut report = clusters::fetch_report(node, member, current.epoch()).await;
    while !is_forgotten && is_report_behind(&report, current) && Instant::now() < deadline {
        tokio::time::sleep(RETRY_PAUSE).await;
        report = clusters::fetch_report(node, member, current.epoch()).await;
    }
    judge_removal(&member.id, report, current.epoch(), is_forgotten)
}

pub async fn send_map(
    node: &KvNode,
    member: &Member,
    map: &ShardMap,
    deadline: Instant,
) -> Result<(), Failure> {
    let request = Request::SetMap { cluster: member.id.clone(), map_json: map.to_json().into() };
    clusters::send_request(node, member, request, deadline).await.map(drop)
}

//! The calls that set, change, plan and compare the shard map. `map_change` carries out a change.

use std::cmp::Ordering;
use std::time::Instant;

use bytes::Bytes;
use carp::{Change, ClusterName, Epoch, Member, Ownership, ShardMap, ShardMapError};
use futures_util::future::join_all;
use kv_api::failure::{Failure, Reason};
use kv_api::json::map_changes::{MapChanged, MapTaken, Plan};
use kv_api::json::map_reports::{CheckedCluster, MapCheck};
use kv_api::json::shard_map::{
    ClusterProgress, ClusterReport, ImportInProgress, MovesProgress, PlannedChange, PlannedMove,
    warnings_about,
};
use kv_service::admin::map_change::{
    MapChange, explain_map_error, map_refused_failure, newest_map_of,
};
use kv_service::admin::{AdminError, Refusal, to_sentence};
use kv_service::request::{Answer, Request};
use kv_service::sharding::Report;
use kv_service::sharding::gate::{
    check_access, check_answers, check_quotas, check_rights, lost_data, owns_slots,
};
use kv_service::sharding::steps::{Finding, REPORT_TIMEOUT};
use twox_hash::XxHash64;

use super::map_change::{change_map, first_map};
use super::{Admin, compute};
use crate::node::access::client::Client;
use crate::node::requests::clusters::{self, survey};
use crate::node::{KvNode, RequestOrigin};
use crate::sharding::acceptance::check_with_other_clusters;

/// Returns once the change is in the map, without waiting for the slots to move.
pub async fn change(admin: Admin<'_>, intent: MapChange) -> Result<MapChanged, AdminError> {
    Ok(take(admin, intent).await?.map)
}

/// The same, for a change that may take slots from this cluster without a move.
pub async fn take(admin: Admin<'_>, intent: MapChange) -> Result<MapTaken, AdminError> {
    change_map(admin, intent).await.map_err(explain)
}

/// Adopts the map in `file` as the first one, or changes the current map to it.
pub async fn set(
    admin: Admin<'_>,
    file: &[u8],
    accepts_data_loss: bool,
) -> Result<MapChanged, AdminError> {
    admin.confirm().await?;
    let has_map = admin.raft.store.ownership().is_some();
    let (cluster, json, map) = read_map(admin, file).await?;
    if has_map {
        return change(admin, MapChange::Replace(json)).await;
    }
    admin.node.check_may_have_peers().map_err(AdminError::Failed)?;
    let remote = &admin.node.sharding.remote_clusters;
    let timeout = |other: &Member| admin.deadlines_for_each(other).change;
    check_with_other_clusters(remote, &cluster, &map, timeout)
        .await
        .map_err(map_refused_failure)?;
    // A cluster that does not answer passes the checks, so a slow one gets up to half of the time left.
    let wait = admin.deadline.saturating_duration_since(Instant::now()) / 2;
    let surveys = map.members().iter().map(|it| {
        let timeout =
            (wait / it.urls.len().max(1) as u32).clamp(REPORT_TIMEOUT, admin.node.deadlines().work);
        survey(admin.node, it, Epoch(u64::MAX), timeout)
    });
    let findings = join_all(Vec::from_iter(surveys)).await;
    let mut clusters = map.members().iter().map(|it| &it.id).zip(&findings);
    // A store gets its id only after every member has had the map.
    let is_in_use = |it: &Finding| it.store_id.is_some() && matches!(it.report, Ok(Some(_)));
    if findings.iter().any(is_in_use) && owns_slots(&map, &cluster) {
        return Err(explain(map_refused_failure(lost_data(&cluster))));
    }
    let is_in_doubt = admin.node.sharding.initial_map.is_some() && !admin.raft.store.has_history();
    if is_in_doubt && !accepts_data_loss {
        check_answers(&cluster, clusters.clone())
            .map_err(|why| explain(map_refused_failure(why)))?;
    }
    check_access(clusters.clone().map(|(name, it)| (name, it.access)))
        .and_then(|()| {
            clusters.try_for_each(|(name, it)| {
                check_rights(findings[0].has_rights, name, it)?;
                check_quotas(&map, name, it.has_own_quotas)
            })
        })
        .map_err(|why| explain(map_refused_failure(why)))?;
    let slots_left = Some(map.slots_to_move());
    let request = Request::SetMap { cluster, map_json: map.to_json().into() };
    let origin = RequestOrigin::of(admin.arrival.client.clone());
    match admin.node.serve_request(request, admin.deadline, origin).await {
        Ok(Answer::MapSet { epoch, changed }) => Ok(MapChanged { epoch, changed, slots_left }),
        Ok(_) => Err(AdminError::bug()),
        Err(failure) => Err(explain(failure)),
    }
}

/// Checks whether this cluster would accept the map in `file`. Also returns the cluster's name.
pub async fn dry_run(
    admin: Admin<'_>,
    file: &[u8],
) -> Result<(ClusterName, MapChanged), AdminError> {
    // The dry run counts the keys in slots that this cluster would lose. For an exact count, wait
    // until this node has applied every committed write.
    let barrier = admin.raft.handle.read_barrier(Some(admin.deadline)).await;
    barrier.map_err(|_| AdminError::not_applied(Reason::NoLeader))?;
    let (cluster, _, map) = read_map(admin, file).await?;
    let (store, name, epoch) = (admin.store()?, cluster.clone(), map.epoch().0);
    let ownership = compute(move || store.check_map(&name, map)).await?;
    let ownership = ownership.map_err(|why| explain(map_refused_failure(why.to_string())))?;
    Ok((cluster, MapChanged { epoch, changed: ownership.is_some(), slots_left: None }))
}

/// Returns the name of this cluster, `file` as plain JSON, and the map that it describes.
async fn read_map(
    admin: Admin<'_>,
    file: &[u8],
) -> Result<(ClusterName, Bytes, ShardMap), AdminError> {
    let file = file.to_vec();
    let json = compute(move || kv_api::text::json::decode(&file))
        .await?
        .map(Bytes::from)
        .map_err(|why| explain_map_error(ShardMapError::InvalidJson(why)))?;
    let no_name = "This cluster has no name yet: start its nodes with --cluster-name.";
    let cluster = admin.node.cluster_name().ok_or_else(|| map_refused_failure(no_name.into()))?;
    let ownership = admin.raft.store.ownership();
    let read = move || {
        let map = match &ownership {
            Some(ownership) => ownership.shard_map().update_from_json(&json),
            None => ShardMap::create_from_json(&json),
        };
        let map = map.map_err(explain_map_error)?;
        for warning in warnings_about(&json, &map) {
            log::warn!("PUT /carp: {warning}");
        }
        if ownership.is_none() && map.member(&cluster).is_none() {
            let why = format!("This cluster, {cluster}, is not a member of the shard map.");
            return Err(map_refused_failure(why).into());
        }
        Ok((cluster, json, map))
    };
    compute(read).await?
}

/// Which slots a change would move.
pub async fn plan(admin: Admin<'_>, change: Change) -> Result<Plan, AdminError> {
    let old_map = match admin.raft.store.ownership() {
        Some(ownership) => ownership.shard_map().clone(),
        None => first_map(admin.node, admin.raft)?,
    };
    let plan = compute(move || {
        let (plan, mut map) = (old_map.plan(change)?, old_map.clone());
        map.start_plan(&plan).map(|()| {
            let change = PlannedChange::between(Some(&old_map), &map);
            Plan { change, moved_fraction: plan.moved_fraction(), map }
        })
    });
    plan.await?.map_err(|why| Refusal::ImpossiblePlan.because(to_sentence(&why.to_string())))
}

/// Asks a node of every other cluster for its map, and compares it with ours.
pub async fn compare(
    node: &KvNode,
    client: &Client,
    ownership: &Ownership,
    deadline: Instant,
) -> MapCheck {
    let ours = ownership.shard_map();
    let compare_one = |id: &ClusterName, map: Result<&ShardMap, &String>| {
        let state = map.map_or("unknown", |map| match map.epoch().cmp(&ours.epoch()) {
            Ordering::Less => "older",
            Ordering::Greater => "newer",
            Ordering::Equal if map == ours => "same",
            Ordering::Equal => "conflict",
        });
        CheckedCluster {
            id: id.to_string(),
            agrees: state == "same",
            state: state.to_owned(),
            epoch: map.ok().map(|map| map.epoch().0),
            digest: map.ok().map(map_digest),
            error: map.err().cloned(),
        }
    };
    let mut clusters = vec![compare_one(ownership.cluster(), Ok(ours))];
    let reports = clusters::fetch_reports(
        node,
        client.principal(),
        ownership.other_clusters(),
        Epoch(0),
        deadline,
    )
    .await;
    for (other, report) in ownership.other_clusters().zip(reports) {
        let map = report.and_then(|it| it.shard_map().ok_or("it sent no valid shard map".into()));
        clusters.push(compare_one(&other.id, map.as_ref()));
    }
    MapCheck { agree: clusters.iter().all(|it| it.agrees), epoch: ours.epoch().0, clusters }
}

/// The slots that still have to move, and what each cluster is doing.
pub async fn progress(
    node: &KvNode,
    client: &Client,
    local_map: &ShardMap,
    deadline: Instant,
) -> MovesProgress {
    let reports = clusters::fetch_reports(
        node,
        client.principal(),
        local_map.members(),
        local_map.epoch(),
        deadline,
    )
    .await;
    let newest_map = newest_map_of(local_map.clone(), reports.iter().flatten());
    let moves = newest_map.moves();
    let progress_of_cluster = |(member, report): (&Member, &Result<Report, String>)| match report {
        Ok(report) => {
            let expects_slots = moves.iter().any(|it| it.to == member.id);
            ClusterProgress::Answered(cluster_report(report, expects_slots))
        }
        Err(why) => ClusterProgress::Failed { id: member.id.clone(), error: why.clone() },
    };
    MovesProgress {
        epoch: newest_map.epoch().0,
        paused: newest_map.pace().paused,
        limit_bytes_per_s: newest_map.pace().limit_bytes_per_s,
        slots_planned: newest_map.slots_planned(),
        slots_left: newest_map.slots_to_move(),
        moves: moves.iter().map(PlannedMove::from).collect(),
        clusters: local_map.members().iter().zip(&reports).map(progress_of_cluster).collect(),
    }
}

/// Converts a cluster's report to its JSON form. The last import failure is included only if
/// `expects_slots`, that is, if slots still have to move to that cluster.
fn cluster_report(report: &Report, expects_slots: bool) -> ClusterReport {
    let import = report.import.as_ref().map(|import| ImportInProgress {
        from: import.id.from.clone(),
        slots: import.slots.len(),
        state: if import.is_ready() { "ready" } else { "copying" }.to_owned(),
    });
    let last_failure = report.imported.last_failure.as_ref().filter(|_| expects_slots);
    ClusterReport {
        id: report.cluster.clone(),
        epoch: report.epoch.0,
        slots_serving: report.slots_serving as usize,
        keys: report.keys,
        imported_keys: report.imported.keys,
        imported_bytes: report.imported.bytes,
        import,
        problem: last_failure.map(|(id, problem)| format!("{id} has failed: {problem}")),
    }
}

/// A hash of the map, as 16 hex digits.
pub fn map_digest(map: &ShardMap) -> String {
    format!("{:016x}", XxHash64::oneshot(0, map.to_json().as_bytes()))
}

pub(super) fn explain(mut failure: Failure) -> AdminError {
    if let Reason::MapRefused { why } = &mut failure.reason {
        *why = to_sentence(why);
    }
    failure.into()
}

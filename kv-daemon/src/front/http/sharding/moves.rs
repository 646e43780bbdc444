//! Handlers that add, drain and remove clusters, and that show and control the resulting moves of
//! slots (groups of keys) between clusters. A request is answered as soon as its change is in the
//! shard map, without waiting for the moves. `GET /carp/moves` shows their progress.

use carp::{Change, ClusterName, Member, MemberState};
use serde::Deserialize;
use serde_json::json;
use warp::http::StatusCode;

use super::change::{CHANGE_BYTES_MAX, NewMember};
use super::require_shard_map;
use crate::admin::map_change::{ChangedMap, MapChange, change_map, newest_map_of};
use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{HttpError, RequestContext, parse_json};
use crate::node::clusters;
use kv_client::json::shard_map::{
    ClusterProgress, ClusterReport, ImportInProgress, MovesProgress, PlannedMove,
};
use kv_service::admin::to_sentence;
use kv_service::request::Reason;
use kv_service::sharding::Report;

/// `POST /carp/members`: adds an empty cluster to the shard map. If this node's cluster has no
/// shard map yet, one is created.
pub async fn add_cluster(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let body = context.read_body(CHANGE_BYTES_MAX).await?.bytes;
    let member: NewMember = parse_json(&body, r#"{"id":"b","urls":["http://127.0.0.1:8002"]}"#)?;
    change_map_and_respond(context, MapChange::Members(member.into_change())).await
}

/// `PATCH /carp/members/{id}`: sets the weight of a cluster, or drains it (moves all its slots to
/// other clusters).
pub async fn update_cluster(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Update {
        weight: Option<u32>,
        state: Option<MemberState>,
    }
    context.refuse_unknown_params_and_conditions()?;
    let example = r#"{"weight":2} or {"state":"draining"}"#;
    let update = parse_json(&context.read_body(CHANGE_BYTES_MAX).await?.bytes, example)?;
    let Member { id, weight: old_weight, .. } = member_of_path(&context)?;
    let change = match update {
        Update { weight: None, state: Some(MemberState::Draining) } => Change::Drain(id),
        Update { weight: None, state: Some(MemberState::Active) } => Change::Weight(id, old_weight),
        Update { weight: Some(weight), state: None | Some(MemberState::Active) } => {
            Change::Weight(id, weight)
        }
        Update { .. } => return Err(Problem::invalid(format!("The body has to be {example}."))),
    };
    change_map_and_respond(context, MapChange::Members(change)).await
}

/// `DELETE /carp/members/{id}`: removes a drained cluster. With `?accept_data_loss`, removes a
/// cluster that is lost for good. The other clusters then take over its slots, but the keys in
/// those slots are lost.
pub async fn remove_cluster(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let accepts_data_loss = context.params.take_flag("accept_data_loss")?;
    context.refuse_unknown_params_and_conditions()?;
    let Member { id, .. } = member_of_path(&context)?;
    let change = if accepts_data_loss {
        MapChange::Forget(id)
    } else {
        MapChange::Members(Change::Remove(id))
    };
    change_map_and_respond(context, change).await
}

/// `POST /carp/moves/pause`, `resume` and `cancel`.
pub async fn control_moves(
    mut context: RequestContext<'_>,
    change: MapChange,
) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    require_shard_map(&context)?;
    change_map_and_respond(context, change).await
}

/// `POST /carp/attach`: puts the nodes of this cluster into the shard map, under its name.
pub async fn attach(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    super::require_ownership(&context)?;
    change_map_and_respond(context, MapChange::Attach).await
}

/// `PUT /carp/limit`: sets how many bytes per second each cluster may send when slots move.
pub async fn set_rate_limit(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Limit {
        bytes_per_s: u64,
    }
    let body = context.read_body(CHANGE_BYTES_MAX).await?.bytes;
    let Limit { bytes_per_s } = parse_json(&body, r#"{"bytes_per_s":1000000}, or 0 for no limit"#)?;
    control_moves(context, MapChange::LimitCopyRate(bytes_per_s)).await
}

/// `GET /carp/moves`: the slots that still have to move, and what each cluster is doing.
pub async fn show_progress(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let ownership = require_shard_map(&context)?;
    let local_map = ownership.shard_map();
    let reports =
        clusters::fetch_reports(context.node, local_map.members(), local_map.epoch()).await;
    let newest_map = newest_map_of(local_map.clone(), reports.iter().flatten());
    let moves = newest_map.moves();
    let progress_of_cluster = |(member, report): (&Member, &Result<Report, String>)| match report {
        Ok(report) => {
            let expects_slots = moves.iter().any(|it| it.to == member.id);
            ClusterProgress::Answered(cluster_report(report, expects_slots))
        }
        Err(why) => ClusterProgress::Failed { id: member.id.clone(), error: why.clone() },
    };
    let progress = MovesProgress {
        epoch: newest_map.epoch().0,
        paused: newest_map.pace().paused,
        limit_bytes_per_s: newest_map.pace().limit_bytes_per_s,
        slots_planned: newest_map.slots_planned(),
        slots_left: newest_map.slots_to_move(),
        moves: moves.iter().map(PlannedMove::from).collect(),
        clusters: local_map.members().iter().zip(&reports).map(progress_of_cluster).collect(),
    };
    Ok(reply::json(StatusCode::OK, &json!(progress), context.pretty))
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

/// Changes the shard map, and answers with the result.
pub async fn change_map_and_respond(
    context: RequestContext<'_>,
    change: MapChange,
) -> Result<Response, HttpError> {
    let pending_change =
        change_map(context.node, context.local_admin()?.raft, change, context.deadline);
    let ChangedMap { map, is_new: has_changed } = pending_change.await.map_err(|mut failure| {
        if let Reason::MapRefused { why } = &mut failure.reason {
            *why = to_sentence(why);
        }
        failure
    })?;
    let body =
        json!({ "epoch": map.epoch(), "changed": has_changed, "slots_left": map.slots_to_move() });
    Ok(reply::json(StatusCode::OK, &body, context.pretty))
}

/// The cluster (member of the shard map) whose id is in the request path.
fn member_of_path(context: &RequestContext<'_>) -> Result<Member, HttpError> {
    let ownership = require_shard_map(context)?;
    let name = kv_service::params::decode_key(context.path_param).ok();
    let id = name.and_then(|name| ClusterName::new(String::from_utf8_lossy(&name)));
    id.and_then(|id| ownership.shard_map().member(&id).cloned()).ok_or_else(|| {
        let members = ownership.shard_map().members().iter().map(|member| member.id.as_str());
        let detail = format!("The clusters are {}.", Vec::from_iter(members).join(", "));
        Problem::new(StatusCode::NOT_FOUND, "no-cluster", "there is no such cluster", detail)
    })
}

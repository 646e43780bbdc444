//! Handlers that add, drain and remove clusters, and that show and control the resulting slot
//! moves. A request is answered as soon as its change is in the shard map; `GET /carp/moves` shows
//! the progress of the moves.

use carp::{Change, Member, MemberId, MemberState};
use serde::Deserialize;
use serde_json::json;
use warp::http::StatusCode;

use super::change::{CHANGE_BYTES_MAX, NewMember};
use super::require_shard_map;
use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{Refused, RequestContext, parse_json};
use crate::sharding::change::{ChangedMap, MapChange, change_map, newest_of};
use crate::sharding::clusters;
use kv_client::json::shard_map::{
    ClusterProgress, ClusterReport, MovesProgress, OpenImport, PlannedMove,
};
use kv_service::request::Reason;
use kv_service::sharding::Report;

/// `POST /carp/members`: adds an empty cluster. If this cluster has no shard map, it gets one.
pub async fn add(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let text = context.body(CHANGE_BYTES_MAX).await?.bytes;
    let member: NewMember = parse_json(&text, r#"{"id":"b","urls":["http://127.0.0.1:8002"]}"#)?;
    make_change(context, MapChange::Members(member.into_change())).await
}

/// `PATCH /carp/members/{id}`: sets the weight of a cluster, or drains it (moves all its slots to
/// other clusters).
pub async fn update(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Update {
        weight: Option<u32>,
        state: Option<MemberState>,
    }
    context.refuse_more_params_or_conditions()?;
    let example = r#"{"weight":2} or {"state":"draining"}"#;
    let update = parse_json(&context.body(CHANGE_BYTES_MAX).await?.bytes, example)?;
    let Member { id, weight: old_weight, .. } = member_of_path(&context)?;
    let change = match update {
        Update { weight: None, state: Some(MemberState::Draining) } => Change::Drain(id),
        Update { weight: None, state: Some(MemberState::Active) } => Change::Weight(id, old_weight),
        Update { weight: Some(weight), state: None | Some(MemberState::Active) } => {
            Change::Weight(id, weight)
        }
        Update { .. } => return Err(Problem::invalid(format!("The body has to be {example}."))),
    };
    make_change(context, MapChange::Members(change)).await
}

/// `DELETE /carp/members/{id}`: removes a drained cluster. With `?accept_data_loss`, removes a
/// cluster that is lost for good. The other clusters take over its slots, but the keys in those
/// slots are lost.
pub async fn remove(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let accepts_loss = context.params.take_flag("accept_data_loss")?;
    context.refuse_more_params_or_conditions()?;
    let Member { id, .. } = member_of_path(&context)?;
    let change =
        if accepts_loss { MapChange::Forget(id) } else { MapChange::Members(Change::Remove(id)) };
    make_change(context, change).await
}

/// `POST /carp/moves/pause`, `resume` and `cancel`.
pub async fn control(
    mut context: RequestContext<'_>,
    change: MapChange,
) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    require_shard_map(&context)?;
    make_change(context, change).await
}

/// `PUT /carp/limit`: sets how many bytes each cluster may send per second.
pub async fn limit(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Limit {
        bytes_per_s: u64,
    }
    let text = context.body(CHANGE_BYTES_MAX).await?.bytes;
    let Limit { bytes_per_s } = parse_json(&text, r#"{"bytes_per_s":1000000}, or 0 for no limit"#)?;
    control(context, MapChange::Limit(bytes_per_s)).await
}

/// `GET /carp/moves`: the slots that still have to move, and what each cluster is doing.
pub async fn show(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let ownership = require_shard_map(&context)?;
    let ours = ownership.shard_map();
    let reports = clusters::reports(context.node, ours.members(), ours.epoch()).await;
    let map = newest_of(ours.clone(), reports.iter().flatten());
    let moves = map.moves();
    let cluster = |(member, report): (&Member, &Result<Report, String>)| match report {
        Ok(report) => {
            let expects_slots = moves.iter().any(|it| it.to == member.id);
            ClusterProgress::Answered(cluster_report(report, expects_slots))
        }
        Err(why) => ClusterProgress::Failed { id: member.id.clone(), error: why.clone() },
    };
    let progress = MovesProgress {
        epoch: map.epoch().0,
        paused: map.pace().paused,
        limit_bytes_per_s: map.pace().limit_bytes_per_s,
        slots_planned: map.slots_planned(),
        slots_left: map.slots_left(),
        moves: moves.iter().map(PlannedMove::from).collect(),
        clusters: ours.members().iter().zip(&reports).map(cluster).collect(),
    };
    Ok(reply::json(StatusCode::OK, &json!(progress), context.pretty))
}

/// Converts a cluster's report to its JSON form. The last import failure is included only if
/// `expects_slots`, that is, if slots still have to move to that cluster.
fn cluster_report(report: &Report, expects_slots: bool) -> ClusterReport {
    let import = report.import.as_ref().map(|import| OpenImport {
        from: import.id.from.clone(),
        slots: import.slots.len(),
        state: if import.is_ready() { "ready" } else { "copying" }.to_owned(),
    });
    let problem = report.imported.problem.as_ref().filter(|_| expects_slots);
    ClusterReport {
        id: report.cluster.clone(),
        epoch: report.epoch.0,
        slots_serving: report.slots_serving as usize,
        keys: report.keys,
        imported_keys: report.imported.keys,
        imported_bytes: report.imported.bytes,
        import,
        problem: problem.map(|(id, problem)| format!("{id} has failed: {problem}")),
    }
}

/// Changes the shard map, and answers with the result.
pub async fn make_change(
    context: RequestContext<'_>,
    change: MapChange,
) -> Result<Response, Refused> {
    let changed = change_map(context.node, context.serving_for_change()?, change, context.deadline);
    let ChangedMap { map, is_new } = changed.await.map_err(|mut failure| {
        if let Reason::MapRefused { why } = &mut failure.reason {
            *why = reply::sentence(why);
        }
        failure
    })?;
    let body = json!({ "epoch": map.epoch(), "changed": is_new, "slots_left": map.slots_left() });
    Ok(reply::json(StatusCode::OK, &body, context.pretty))
}

/// The shard map member whose id is in the request path.
fn member_of_path(context: &RequestContext<'_>) -> Result<Member, Refused> {
    let ownership = require_shard_map(context)?;
    let name = kv_service::params::key(context.path_param).ok();
    let id = name.and_then(|name| MemberId::new(String::from_utf8_lossy(&name)));
    id.and_then(|id| ownership.shard_map().member(&id).cloned()).ok_or_else(|| {
        let members = ownership.shard_map().members().iter().map(|member| member.id.as_str());
        let detail = format!("The clusters are {}.", Vec::from_iter(members).join(", "));
        Problem::new(StatusCode::NOT_FOUND, "no-cluster", "there is no such cluster", detail)
    })
}

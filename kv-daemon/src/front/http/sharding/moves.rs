//! Handlers that add, drain and remove clusters, and that show and control the resulting moves of
//! slots (groups of keys) between clusters. A request is answered as soon as its change is in the
//! shard map, without waiting for the moves. `GET /carp/moves` shows their progress.

use carp::json::JSON_BYTES_MAX;
use carp::{Change, ClusterName, Member, MemberState};
use kv_api::json::map_changes::{
    AddClusterRequest, AdoptMapRequest, AttachRequest, LimitRequest, MoveTagRequest,
    UpdateClusterRequest,
};
use kv_service::admin::map_change::MapChange;
use kv_service::sharding::attach::Wish;
use warp::http::StatusCode;

use super::change::CHANGE_BYTES_MAX;
use super::require_shard_map;
use crate::front::http::reply::{Problem, Response};
use crate::front::http::request::{HttpError, RequestContext, parse_json};
use crate::node::admin::{attach, shard_map};

/// `POST /carp/members`: adds an empty cluster to the shard map. If this node's cluster has no
/// shard map yet, one is created.
pub async fn add_cluster(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let body = context.read_body(CHANGE_BYTES_MAX).await?.bytes;
    let member: AddClusterRequest =
        parse_json(&body, r#"{"id":"b","urls":["http://127.0.0.1:8002"]}"#)?;
    change_map_and_respond(context, MapChange::Members(member.into())).await
}

/// `PATCH /carp/members/{id}`: sets the weight of a cluster, or drains it (moves all its slots to
/// other clusters).
pub async fn update_cluster(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let example = r#"{"weight":2} or {"state":"draining"}"#;
    let update: UpdateClusterRequest =
        parse_json(&context.read_body(CHANGE_BYTES_MAX).await?.bytes, example)?;
    let Member { id, weight: old_weight, .. } = member_of_path(&context)?;
    let change = match (update.weight, update.state) {
        (None, Some(MemberState::Draining)) => Change::Drain(id),
        (None, Some(MemberState::Active)) => Change::Weight(id, old_weight),
        (Some(weight), None | Some(MemberState::Active)) => Change::Weight(id, weight),
        _ => return Err(Problem::invalid(format!("The body has to be {example}."))),
    };
    change_map_and_respond(context, MapChange::Members(change)).await
}

/// `DELETE /carp/members/{id}`: removes a drained cluster. With `?accept_data_loss`, removes
/// clusters that are lost for good, separated by commas. The others then take over their slots, but the keys in
/// those slots are lost.
pub async fn remove_cluster(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let accepts_data_loss = context.params.take_flag("accept_data_loss")?;
    context.refuse_unknown_params_and_conditions()?;
    if !accepts_data_loss {
        let Member { id, .. } = member_of_path(&context)?;
        return change_map_and_respond(context, MapChange::Members(Change::Remove(id))).await;
    }
    let names = kv_api::params::decode_key(context.path_param).unwrap_or_default();
    let lost = names.split(|it| *it == b',').map(|name| Ok(member_named(&context, name)?.id));
    let forgotten = lost.collect::<Result<_, HttpError>>()?;
    let wish = Wish { forgotten, accepts_data_loss, ..Wish::default() };
    let attached = attach::attach(context.local_admin()?, wish).await?;
    Ok(context.json(&attached.map))
}

/// `POST /carp/moves`: moves the slot of one tag to a cluster, where later plans leave it.
pub async fn move_tag(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let body = context.read_body(CHANGE_BYTES_MAX).await?.bytes;
    let MoveTagRequest { tag, to } = parse_json(&body, r#"{"tag":"user:7","to":"b"}"#)?;
    if tag.is_empty() {
        return Err(Problem::invalid("The tag must not be empty.".to_owned()));
    }
    require_shard_map(&context)?;
    let changed = shard_map::change(context.local_admin()?, MapChange::Pin(tag.into(), to)).await?;
    Ok(context.json(&changed))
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

/// `POST /carp/attach`: makes the clusters in the body the members with their names. Without a body, that is this one.
pub async fn attach(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let body = context.read_body(JSON_BYTES_MAX as u64).await?.bytes;
    let AttachRequest { clusters, forget, accept_data_loss, new_store } = match body.is_empty() {
        true => AttachRequest::default(),
        false => {
            let example = r#"{"clusters":{"b":["http://127.0.0.1:8002"]}}"#;
            context.api.shared.parse(body, |json| parse_json(&json, example)).await?
        }
    };
    let wish = Wish {
        clusters: clusters.into_iter().map(|(name, urls)| Member::new(name, urls)).collect(),
        forgotten: forget,
        accepts_data_loss: accept_data_loss,
        makes_new_store: new_store,
    };
    let attached = attach::attach(context.local_admin()?, wish).await?;
    Ok(context.json(&attached))
}

/// `POST /carp/adopt`: gives up this cluster's map for that of another member.
pub async fn adopt(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let body = context.read_body(CHANGE_BYTES_MAX).await?.bytes;
    let AdoptMapRequest { from, accept_data_loss } = parse_json(&body, r#"{"from":"b"}"#)?;
    let from = member_named(&context, from.as_str().as_bytes())?.id;
    let intent = MapChange::Adopt { from, accepts_data_loss: accept_data_loss };
    let taken = shard_map::take(context.local_admin()?, intent).await?;
    Ok(context.json(&taken))
}

/// `PUT /carp/limit`: sets how many bytes per second each cluster may send when slots move.
pub async fn set_rate_limit(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let body = context.read_body(CHANGE_BYTES_MAX).await?.bytes;
    let LimitRequest { bytes_per_s } =
        parse_json(&body, r#"{"bytes_per_s":1000000}, or 0 for no limit"#)?;
    control_moves(context, MapChange::LimitCopyRate(bytes_per_s)).await
}

/// `GET /carp/moves`: the slots that still have to move, and what each cluster is doing.
pub async fn show_progress(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let ownership = require_shard_map(&context)?;
    let progress =
        shard_map::progress(context.node, &context.client, ownership.shard_map(), context.deadline)
            .await;
    Ok(context.json(&progress))
}

/// Changes the shard map, and answers with the result.
async fn change_map_and_respond(
    context: RequestContext<'_>,
    change: MapChange,
) -> Result<Response, HttpError> {
    let changed = shard_map::change(context.local_admin()?, change).await?;
    Ok(context.json(&changed))
}

/// The cluster (member of the shard map) whose id is in the request path.
fn member_of_path(context: &RequestContext<'_>) -> Result<Member, HttpError> {
    member_named(context, &kv_api::params::decode_key(context.path_param).unwrap_or_default())
}

fn member_named(context: &RequestContext<'_>, name: &[u8]) -> Result<Member, HttpError> {
    let ownership = require_shard_map(context)?;
    let id = ClusterName::new(String::from_utf8_lossy(name));
    id.and_then(|id| ownership.shard_map().member(&id).cloned()).ok_or_else(|| {
        let members = ownership.shard_map().members().iter().map(|member| member.id.as_str());
        let detail = format!("The clusters are {}.", Vec::from_iter(members).join(", "));
        Problem::new(StatusCode::NOT_FOUND, "no-cluster", "there is no such cluster", detail)
    })
}

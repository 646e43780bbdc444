//! Handlers that replace the shard map, plan a change of it, and compare the maps of all clusters.
//! The shard map assigns each slot (group of keys) to a cluster.

use carp::json::JSON_BYTES_MAX;
use kv_api::headers::CLUSTER;
use kv_api::json::map_changes::PlanRequest;
use warp::http::HeaderValue;

use super::require_shard_map;
use crate::front::http::reply::Response;
use crate::front::http::request::{HttpError, RequestContext, parse_json};
use crate::node::admin::{blocking_leases, shard_map};

/// The size limit for a request body that describes one change to the shard map.
pub const CHANGE_BYTES_MAX: u64 = 64 << 10;

/// `PUT /carp`: the request body is a shard map.
///
/// - If this cluster has no map yet, it adopts the given map, unless another cluster would refuse
///   that map.
/// - If this cluster has a map, the given map says which clusters should be members and which
///   cluster should own each slot. The slots then move to their new owners.
///
/// `?dry_run` only checks whether this cluster would accept the map.
pub async fn put(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let is_dry_run = context.params.take_flag("dry_run")?;
    let accepts_data_loss = context.params.take_flag("accept_data_loss")?;
    context.refuse_unknown_params_and_conditions()?;
    let text = context.read_body(JSON_BYTES_MAX as u64).await?.bytes;
    if !is_dry_run {
        let changed = shard_map::set(context.local_admin()?, &text, accepts_data_loss).await?;
        return Ok(context.json(&changed));
    }
    let (cluster, changed) = shard_map::dry_run(context.local_admin()?, &text).await?;
    let mut response = context.json(&changed);
    let name = HeaderValue::from_str(cluster.as_str()).expect("names are visible ASCII");
    response.headers_mut().insert(&CLUSTER, name);
    Ok(response)
}

/// `POST /carp/plan`: shows which slots a change of the map would move, without making the change.
pub async fn plan(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let text = context.read_body(CHANGE_BYTES_MAX).await?.bytes;
    let example = r#"{"add":{"id":"c","urls":["http://127.0.0.1:8003"]}} or {"drain":"c"}"#;
    let change: PlanRequest = parse_json(&text, example)?;
    let plan = shard_map::plan(context.local_admin()?, change.into()).await?;
    Ok(context.json(&plan))
}

/// `POST /carp/leases`: the request body is a shard map, such as that of a plan.
pub async fn check_leases(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let text = context.read_body(JSON_BYTES_MAX as u64).await?.bytes;
    let found = blocking_leases::find(context.local_admin()?, text).await?;
    Ok(context.json(&found))
}

/// `POST /carp/check`: asks a node of every cluster for its map and compares it with ours. The
/// HTTP status is 200 even if maps differ.
pub async fn check(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let ownership = require_shard_map(&context)?;
    let check =
        shard_map::compare(context.node, &context.client, &ownership, context.deadline).await;
    Ok(context.json(&check))
}

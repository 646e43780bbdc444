//! Handlers that replace the shard map, plan a change of it, and compare the maps of all clusters.
//! The shard map assigns each slot (group of keys) to a cluster.

use carp::json::JSON_BYTES_MAX;
use carp::shard_map::Member;
use carp::{Change, ClusterName, Epoch, ShardMap, ShardMapError};
use serde::Deserialize;
use serde_json::json;
use warp::http::{HeaderValue, StatusCode};

use crate::admin::map_change::{MapChange, first_map, map_refused_failure};
use crate::compat;
use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{HttpError, RequestContext, internal_error, parse_json};
use crate::front::http::sharding::moves::change_map_and_respond;
use crate::front::http::sharding::require_shard_map;
use crate::front::http::sharding::show::map_digest;
use crate::node::RequestOrigin;
use crate::node::clusters;
use crate::sharding::acceptance;
use kv_client::headers::CLUSTER;
use kv_client::json::shard_map::{PlannedChange, warnings_about};
use kv_service::admin::to_sentence;
use kv_service::request::{Answer, Failure, Outcome, Reason, Request};
use kv_service::store::Store;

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
    context.refuse_unknown_params_and_conditions()?;
    let text = context.read_body(JSON_BYTES_MAX as u64).await?.bytes;
    let text = kv_service::text::json::read(&text[..])
        .map(bytes::Bytes::from)
        .map_err(|why| map_error_to_http(ShardMapError::InvalidJson(why.to_string())))?;
    let raft = context.local_admin()?.raft;
    if is_dry_run {
        // The dry run counts the keys in slots that this cluster would lose. For an exact count,
        // wait until this node has applied every committed write.
        let barrier = raft.handle.read_barrier(Some(context.deadline)).await;
        let no_leader_failure =
            |_| Failure { reason: Reason::NoLeader, outcome: Some(Outcome::NotApplied) };
        barrier.map_err(no_leader_failure)?;
    }
    let current_ownership = raft.store.ownership();
    let cluster = context.node.cluster_name().ok_or_else(|| {
        refusal_error(
            "This cluster has no name yet: start its nodes with --cluster-name.".to_owned(),
        )
    })?;
    // Assigning slots to many members is slow, so do it in `spawn_blocking`.
    let (ownership, json) = (current_ownership.clone(), text.clone());
    let map = tokio::task::spawn_blocking(move || {
        let map = match ownership {
            Some(ownership) => ownership.shard_map().update_from_json(&json),
            None => ShardMap::create_from_json(&json),
        }?;
        for warning in warnings_about(&json, &map) {
            log::warn!("PUT /carp: {warning}");
        }
        Ok(map)
    });
    let map = map.await.map_err(|_| internal_error())?.map_err(map_error_to_http)?;
    if current_ownership.is_none() && map.member(&cluster).is_none() {
        let why = format!("This cluster, {cluster}, is not a member of the shard map.");
        return Err(refusal_error(why));
    }
    if is_dry_run {
        return dry_run(
            raft.whole_view().map_err(Failure::from_reason)?,
            cluster,
            map,
            context.pretty,
        )
        .await;
    }
    if current_ownership.is_some() {
        return change_map_and_respond(context, MapChange::Replace(text)).await;
    }
    acceptance::check_with_other_clusters(&context.node.sharding.remote_clusters, &cluster, &map)
        .await
        .map_err(refusal_error)?;
    let slots_to_move = map.slots_to_move();
    let request = Request::SetMap { cluster, map_json: map.to_json().into() };
    match context.node.serve_request(request, context.deadline, RequestOrigin::default()).await {
        Ok(Answer::MapSet { epoch, changed }) => {
            let body = json!({ "epoch": epoch, "changed": changed, "slots_left": slots_to_move });
            Ok(reply::json(StatusCode::OK, &body, context.pretty))
        }
        Ok(_) => Err(internal_error()),
        Err(Failure { reason: Reason::MapRefused { why }, .. }) => {
            Err(refusal_error(to_sentence(&why)))
        }
        Err(failure) => Err(failure.into()),
    }
}

/// Checks whether this node's cluster, `cluster`, would accept `map`. Responds like `PUT /carp`,
/// but changes nothing.
async fn dry_run(
    store: Store,
    cluster: ClusterName,
    map: ShardMap,
    pretty: bool,
) -> Result<Response, HttpError> {
    let (name, epoch) = (cluster.clone(), map.epoch());
    // `check_map` visits all keys if the cluster would lose slots, so run it in `spawn_blocking`.
    let join_result = tokio::task::spawn_blocking(move || store.check_map(&name, map)).await;
    let check_result = join_result.map_err(|_| internal_error())?;
    let new_ownership =
        check_result.map_err(|refusal| refusal_error(to_sentence(&refusal.to_string())))?;
    let body = json!({ "epoch": epoch, "changed": new_ownership.is_some() });
    let mut response = reply::json(StatusCode::OK, &body, pretty);
    let name = HeaderValue::from_str(cluster.as_str()).expect("names are visible ASCII");
    response.headers_mut().insert(&CLUSTER, name);
    Ok(response)
}

/// `POST /carp/plan`: shows which slots a change of the map would move, without making the change.
pub async fn plan(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let text = context.read_body(CHANGE_BYTES_MAX).await?.bytes;
    let example = r#"{"add":{"id":"c","urls":["http://127.0.0.1:8003"]}} or {"drain":"c"}"#;
    let change: ChangeJson = parse_json(&text, example)?;
    let old_map = match context.require_serving()?.store.ownership() {
        Some(ownership) => ownership.shard_map().clone(),
        None => first_map(context.node, context.require_serving()?)?,
    };
    let planning_task = tokio::task::spawn_blocking(move || {
        let (plan, mut new_map) = (old_map.plan(change.into_change())?, old_map.clone());
        new_map.start_plan(&plan).map(|()| (old_map, plan, new_map))
    });
    let (old_map, plan, new_map) =
        planning_task.await.map_err(|_| internal_error())?.map_err(|error| {
            let title = "this change cannot be made";
            Problem::new(StatusCode::CONFLICT, "plan", title, to_sentence(&error.to_string()))
        })?;
    let map = new_map.to_json_for_all_releases();
    let mut body = PlannedChange::between(Some(&old_map), &new_map).to_json_for_all_releases();
    (body["moved_fraction"], body["map"]) = (json!(plan.moved_fraction()), map);
    Ok(reply::json(StatusCode::OK, &body, context.pretty))
}

/// `POST /carp/check`: asks a node of every cluster for its map and compares it with ours. The
/// HTTP status is 200 even if maps differ. The response gives each cluster a `state`:
///
/// - `same`: the maps are equal.
/// - `older` or `newer`: the cluster's map has a lower or a higher epoch (version number).
/// - `conflict`: the maps differ although they have the same epoch.
/// - `unknown`: the cluster's map could not be fetched; `error` says why.
pub async fn check(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let ownership = require_shard_map(&context)?;
    let our_map = ownership.shard_map();
    let mut clusters = vec![json!({
        "id": ownership.cluster(), "epoch": our_map.epoch(), "agrees": true, "digest": map_digest(our_map),
        "state": "same",
    })];
    let reports = clusters::fetch_reports(context.node, ownership.other_clusters(), Epoch(0)).await;
    for (other, report) in ownership.other_clusters().zip(reports) {
        let invalid_map_error = || "it sent no valid shard map".to_owned();
        clusters.push(
            match report.and_then(|report| report.shard_map().ok_or_else(invalid_map_error)) {
                Ok(map) => {
                    let state = match map.epoch().cmp(&our_map.epoch()) {
                        std::cmp::Ordering::Less => "older",
                        std::cmp::Ordering::Greater => "newer",
                        std::cmp::Ordering::Equal if map == *our_map => "same",
                        std::cmp::Ordering::Equal => "conflict",
                    };
                    json!({
                        "id": other.id, "epoch": map.epoch(),
                        "agrees": state == "same", "digest": map_digest(&map), "state": state,
                    })
                }
                Err(error) => {
                    json!({ "id": other.id, "agrees": false, "state": "unknown", "error": error })
                }
            },
        );
    }
    let all_agree = clusters.iter().all(|cluster| cluster["agrees"] == true);
    let body = json!({ "agree": all_agree, "epoch": our_map.epoch(), "clusters": clusters });
    Ok(reply::json(StatusCode::OK, &compat::check(body), context.pretty))
}

/// A change to the shard map, as JSON in the body of `POST /carp/plan`.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum ChangeJson {
    Add(NewMember),
    Drain(ClusterName),
    Remove(ClusterName),
    Weight { id: ClusterName, weight: u32 },
}

impl ChangeJson {
    fn into_change(self) -> Change {
        match self {
            ChangeJson::Add(member) => member.into_change(),
            ChangeJson::Drain(id) => Change::Drain(id),
            ChangeJson::Remove(id) => Change::Remove(id),
            ChangeJson::Weight { id, weight } => Change::Weight(id, weight),
        }
    }
}

/// A cluster to add, as JSON.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewMember {
    id: ClusterName,
    #[serde(default = "default_weight")]
    weight: u32,
    #[serde(default)]
    urls: Vec<String>,
}

impl NewMember {
    pub fn into_change(self) -> Change {
        Change::Add(Member { weight: self.weight, ..Member::new(self.id, self.urls) })
    }
}

fn default_weight() -> u32 {
    1
}

/// 409 if the map conflicts with the current one, 400 if it is not a valid map.
fn map_error_to_http(error: ShardMapError) -> HttpError {
    let is_conflict = matches!(
        error,
        ShardMapError::OlderEpoch { .. }
            | ShardMapError::ConflictingEpoch(_)
            | ShardMapError::InconsistentSlotEpoch(_)
            | ShardMapError::OwnerMissing(_)
            | ShardMapError::DifferentMap { .. }
    );
    let text = to_sentence(&error.to_string());
    if is_conflict { refusal_error(text) } else { Problem::invalid(text) }
}

fn refusal_error(why: String) -> HttpError {
    map_refused_failure(why).into()
}

//! Handlers that replace the shard map, plan a change of it, and compare the maps of all clusters.

use carp::json::JSON_BYTES_MAX;
use carp::shard_map::Member;
use carp::{Change, Epoch, MemberId, ShardMap, ShardMapError};
use serde::Deserialize;
use serde_json::{Value, json};
use warp::http::{HeaderValue, StatusCode};

use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{Refused, RequestContext, internal, parse_json};
use crate::front::http::sharding::moves::make_change;
use crate::front::http::sharding::require_shard_map;
use crate::front::http::sharding::show::digest;
use crate::node::RequestOrigin;
use crate::sharding::change::{MapChange, first_map, refused};
use crate::sharding::{acceptance, clusters};
use kv_client::headers::CLUSTER;
use kv_client::json::shard_map::PlannedChange;
use kv_service::request::{Answer, Failure, Outcome, Reason, Request};
use kv_service::store::Store;

/// The size limit for a request body that describes one change to the shard map.
pub const CHANGE_BYTES_MAX: u64 = 64 << 10;

/// `PUT /carp`: gives this cluster its first shard map, unless another cluster would refuse that
/// map. If there is a map already, the body replaces the map's members (clusters) and says which
/// cluster should own each slot. The slots then move to those clusters. `?dry_run` only checks
/// whether this cluster would accept the map.
pub async fn put(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    let is_dry_run = context.params.take_flag("dry_run")?;
    context.refuse_more_params_or_conditions()?;
    let text = context.body(JSON_BYTES_MAX as u64).await?.bytes;
    let serving = context.serving_for_change()?;
    if is_dry_run {
        // The dry run counts the keys in slots that this cluster would lose, so it must see every
        // committed write.
        let barrier = serving.handle.read_barrier(Some(context.deadline)).await;
        let unconfirmed =
            |_| Failure { reason: Reason::NoLeader, outcome: Some(Outcome::NotApplied) };
        barrier.map_err(unconfirmed)?;
    }
    let current = serving.store.ownership();
    let cluster = context.node.cluster_name().ok_or_else(|| {
        map_refused("This cluster has no name yet: start its nodes with --cluster-name.".to_owned())
    })?;
    // Assigning slots to many members is slow, so it is not done on this thread.
    let (ownership, json) = (current.clone(), text.clone());
    let map = tokio::task::spawn_blocking(move || match ownership {
        Some(ownership) => ownership.shard_map().update_from_json(&json),
        None => ShardMap::create_from_json(&json),
    });
    let map = map.await.map_err(|_| internal())?.map_err(map_problem)?;
    if current.is_none() && map.member(&cluster).is_none() {
        let why = format!("This cluster, {cluster}, is not a member of the shard map.");
        return Err(map_refused(why));
    }
    if is_dry_run {
        return dry_run(serving.store.view(), cluster, map, context.pretty).await;
    }
    if current.is_some() {
        return make_change(context, MapChange::Replace(text)).await;
    }
    acceptance::check(&context.node.sharding.remote, &cluster, &map).await.map_err(map_refused)?;
    let slots_left = map.slots_left();
    let request = Request::SetMap { cluster, text: map.to_json().into() };
    match context.node.serve_request(request, context.deadline, RequestOrigin::default()).await {
        Ok(Answer::MapSet { epoch, changed }) => {
            let body = json!({ "epoch": epoch, "changed": changed, "slots_left": slots_left });
            Ok(reply::json(StatusCode::OK, &body, context.pretty))
        }
        Ok(_) => Err(internal()),
        Err(Failure { reason: Reason::MapRefused { why }, .. }) => {
            Err(map_refused(reply::sentence(&why)))
        }
        Err(failure) => Err(failure.into()),
    }
}

/// Checks whether this node's cluster, `cluster`, would accept `map`. Responds like `PUT /carp`,
/// but changes nothing.
async fn dry_run(
    view: Store,
    cluster: MemberId,
    map: ShardMap,
    pretty: bool,
) -> Result<Response, Refused> {
    let (name, epoch) = (cluster.clone(), map.epoch());
    // This visits all keys if the cluster would lose slots, so it runs on a thread for blocking
    // work.
    let checked = tokio::task::spawn_blocking(move || view.check_map(&name, map)).await;
    let accepted = checked.map_err(|_| internal())?;
    let accepted =
        accepted.map_err(|refused| map_refused(reply::sentence(&refused.to_string())))?;
    let body = json!({ "epoch": epoch, "changed": accepted.is_some() });
    let mut response = reply::json(StatusCode::OK, &body, pretty);
    let name = HeaderValue::from_str(cluster.as_str()).expect("names are visible ASCII");
    response.headers_mut().insert(&CLUSTER, name);
    Ok(response)
}

/// `POST /carp/plan`: what a change would move. Changes nothing.
pub async fn plan(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let text = context.body(CHANGE_BYTES_MAX).await?.bytes;
    let example = r#"{"add":{"id":"c","urls":["http://127.0.0.1:8003"]}} or {"drain":"c"}"#;
    let change: ChangeJson = parse_json(&text, example)?;
    let before = match context.serving()?.store.ownership() {
        Some(ownership) => ownership.shard_map().clone(),
        None => first_map(context.node, context.serving()?)?,
    };
    let planned = tokio::task::spawn_blocking(move || {
        let (plan, mut after) = (before.plan(change.into_change())?, before.clone());
        after.start_plan(&plan).map(|()| (before, plan, after))
    });
    let (before, plan, after) = planned.await.map_err(|_| internal())?.map_err(|error| {
        let title = "this change cannot be made";
        Problem::new(StatusCode::CONFLICT, "plan", title, reply::sentence(&error.to_string()))
    })?;
    let map: Value = serde_json::from_str(&after.to_json()).map_err(|_| internal())?;
    let mut body = json!(PlannedChange::between(Some(&before), &after));
    (body["moved_fraction"], body["map"]) = (json!(plan.moved_fraction()), map);
    Ok(reply::json(StatusCode::OK, &body, context.pretty))
}

/// `POST /carp/check`: asks a node of every cluster for its map and compares it with ours. Each
/// cluster's `state` is `same`, `older`, `newer`, `conflict` (a different map with the same epoch,
/// or version number), or `unknown` with an `error`. The status is 200 even if the maps differ.
pub async fn check(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let ownership = require_shard_map(&context)?;
    let ours = ownership.shard_map();
    let mut clusters = vec![json!({
        "id": ownership.cluster(), "epoch": ours.epoch(), "agrees": true, "digest": digest(ours),
        "state": "same",
    })];
    let reports = clusters::reports(context.node, ownership.others(), Epoch(0)).await;
    for (other, report) in ownership.others().zip(reports) {
        let invalid = || "it sent no valid shard map".to_owned();
        clusters.push(match report.and_then(|report| report.shard_map().ok_or_else(invalid)) {
            Ok(map) => {
                let state = match map.epoch().cmp(&ours.epoch()) {
                    std::cmp::Ordering::Less => "older",
                    std::cmp::Ordering::Greater => "newer",
                    std::cmp::Ordering::Equal if map == *ours => "same",
                    std::cmp::Ordering::Equal => "conflict",
                };
                json!({
                    "id": other.id, "epoch": map.epoch(),
                    "agrees": state == "same", "digest": digest(&map), "state": state,
                })
            }
            Err(error) => {
                json!({ "id": other.id, "agrees": false, "state": "unknown", "error": error })
            }
        });
    }
    let agree = clusters.iter().all(|cluster| cluster["agrees"] == true);
    let body = json!({ "agree": agree, "epoch": ours.epoch(), "clusters": clusters });
    Ok(reply::json(StatusCode::OK, &body, context.pretty))
}

/// A change to the shard map, as JSON in the body of `POST /carp/plan`.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
enum ChangeJson {
    Add(NewMember),
    Drain(MemberId),
    Remove(MemberId),
    Weight { id: MemberId, weight: u32 },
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
    id: MemberId,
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
fn map_problem(error: ShardMapError) -> Refused {
    let is_conflict = matches!(
        error,
        ShardMapError::OlderEpoch { .. }
            | ShardMapError::ConflictingEpoch(_)
            | ShardMapError::InconsistentSlotEpoch(_)
            | ShardMapError::OwnerMissing(_)
            | ShardMapError::DifferentMap { .. }
    );
    let text = reply::sentence(&error.to_string());
    if is_conflict { map_refused(text) } else { Problem::invalid(text) }
}

fn map_refused(why: String) -> Refused {
    refused(why).into()
}

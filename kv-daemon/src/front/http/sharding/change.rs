//! Handlers that replace the shard map, plan a change of it, and compare the maps of all clusters.
//! `PUT /carp` answers once the new map is in force in this cluster.

use std::time::Duration;

use carp::json::JSON_BYTES_MAX;
use carp::plan::compare_members;
use carp::shard_map::Member;
use carp::{Change, MemberId, ShardMap, ShardMapError};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use warp::http::{HeaderValue, StatusCode};

use crate::front::http::reply::{self, Problem, Response};
use crate::front::http::request::{Refused, RequestContext, internal, parse_json};
use crate::front::http::sharding::require_ownership;
use crate::front::http::sharding::show::digest;
use crate::node::RequestOrigin;
use crate::sharding::acceptance;
use crate::sharding::remote::ClusterReport;
use kv_client::headers::CLUSTER;
use kv_service::request::{Answer, Failure, Outcome, Reason, Request};
use kv_service::store::Store;

const CHANGE_BYTES_MAX: u64 = 64 << 10;
/// How long another cluster may take to return its map.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

/// `PUT /carp`: replaces the shard map. Returns 200 once the new map is in force in this cluster;
/// the other clusters fetch it later. Fails if another cluster would refuse the map. `?dry_run`
/// only checks whether this cluster would accept the map.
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
    let ownership = current.clone();
    let map = tokio::task::spawn_blocking(move || match ownership {
        Some(ownership) => ownership.shard_map().update_from_json(&text),
        None => ShardMap::create_from_json(&text),
    });
    let map = map.await.map_err(|_| internal())?.map_err(map_problem)?;
    if is_dry_run {
        return dry_run(serving.store.view(), cluster, map, context.pretty).await;
    }
    let current = current.as_ref().map(|ownership| ownership.shard_map());
    let accepted = acceptance::check(&context.node.sharding.remote, &cluster, current, &map).await;
    accepted.map_err(map_refused)?;
    let request = Request::SetMap { cluster, text: map.to_json().into() };
    match context.node.ask(request, context.deadline, RequestOrigin::default()).await {
        Ok(Answer::MapSet { epoch, changed }) => {
            let body = json!({ "epoch": epoch, "changed": changed });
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
    let change: ChangeText = parse_json(&text, example)?;
    let ownership = require_ownership(&context)?;
    let planned = tokio::task::spawn_blocking(move || {
        let plan = ownership.shard_map().plan(change.into_change())?;
        let mut after = ownership.shard_map().clone();
        after.apply_plan(&plan).map(|()| (ownership, plan, after))
    });
    let (ownership, plan, after) = planned.await.map_err(|_| internal())?.map_err(|error| {
        let title = "this change cannot be made";
        Problem::new(StatusCode::CONFLICT, "plan", title, reply::sentence(&error.to_string()))
    })?;
    let before = ownership.shard_map();
    let moves: Vec<Value> = plan
        .moves()
        .iter()
        .map(|one| json!({ "from": one.from, "to": one.to, "slots": one.slots.len() }))
        .collect();
    let map: Value = serde_json::from_str(&after.to_json()).map_err(|_| internal())?;
    let body = json!({
        "epoch": before.epoch(), "epoch_after": after.epoch(), "slots": before.slots().count(),
        "moved": plan.moved(), "moved_fraction": plan.moved_fraction(),
        "members": compare_members(Some(before), &after), "moves": moves, "map": map,
    });
    Ok(reply::json(StatusCode::OK, &body, context.pretty))
}

/// `POST /carp/check`: asks a node of every cluster for its map and compares it with ours. Each
/// cluster's `state` is `same`, `older`, `newer`, `conflict` (a different map with the same epoch),
/// or `unknown` with an `error`. 200 even if maps differ.
pub async fn check(mut context: RequestContext<'_>) -> Result<Response, Refused> {
    context.refuse_more_params_or_conditions()?;
    let ownership = require_ownership(&context)?;
    let ours = ownership.shard_map();
    let mut clusters = vec![json!({
        "id": ownership.cluster(), "epoch": ours.epoch(),
        "released": ownership.progress().released_up_to, "agrees": true, "digest": digest(ours),
        "state": "same",
    })];
    let others = ownership.others();
    let remote = &context.node.sharding.remote;
    let asks = others.iter().map(|other| remote.fetch_report(other, None, CLUSTER_TIMEOUT));
    for (other, report) in others.iter().zip(join_all(asks).await) {
        let fetched = report.and_then(|ClusterReport { progress, map }| {
            Ok((map.ok_or("it sent no shard map")?, progress.released_up_to))
        });
        clusters.push(match fetched {
            Ok((map, released)) => {
                let state = match map.epoch().cmp(&ours.epoch()) {
                    std::cmp::Ordering::Less => "older",
                    std::cmp::Ordering::Greater => "newer",
                    std::cmp::Ordering::Equal if map == *ours => "same",
                    std::cmp::Ordering::Equal => "conflict",
                };
                json!({
                    "id": other.id, "epoch": map.epoch(), "released": released,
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
enum ChangeText {
    Add {
        id: MemberId,
        #[serde(default = "default_weight")]
        weight: u32,
        #[serde(default)]
        urls: Vec<String>,
    },
    Drain(MemberId),
    Remove(MemberId),
    Weight {
        id: MemberId,
        weight: u32,
    },
}

impl ChangeText {
    fn into_change(self) -> Change {
        match self {
            ChangeText::Add { id, weight, urls } => {
                Change::Add(Member { weight, ..Member::new(id, urls) })
            }
            ChangeText::Drain(id) => Change::Drain(id),
            ChangeText::Remove(id) => Change::Remove(id),
            ChangeText::Weight { id, weight } => Change::Weight(id, weight),
        }
    }
}

fn default_weight() -> u32 {
    1
}

/// 409 if the map conflicts with the current one, 400 if it is not a valid map.
fn map_problem(error: ShardMapError) -> Refused {
    let conflicts = matches!(
        error,
        ShardMapError::OlderEpoch { .. }
            | ShardMapError::ConflictingEpoch(_)
            | ShardMapError::InconsistentSlotEpoch(_)
            | ShardMapError::DifferentMap { .. }
    );
    let text = reply::sentence(&error.to_string());
    if conflicts { map_refused(text) } else { Problem::invalid(text) }
}

fn map_refused(why: String) -> Refused {
    Failure { reason: Reason::MapRefused { why }, outcome: Some(Outcome::NotApplied) }.into()
}

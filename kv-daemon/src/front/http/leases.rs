//! `/leases`: grants, renews, shows and revokes leases. A lease is an expiry timer that several
//! keys share. A client keeps the keys alive by renewing the lease.

use std::time::Instant;

use bytes::Bytes;
use kv_api::failure::Failure;
use kv_api::headers::{LEASE_ELSEWHERE, REVISION};
use kv_api::json::keys::DeletedKeys;
use kv_api::json::lease::{GrantRequest, GrantedLease, LeaseJson, LeasePage};
use kv_api::key_range::KeyRange;
use kv_api::keys::{LIST_ITEMS_MAX, ReadLevel};
use kv_api::params::parse_lease_id;
use kv_service::request::{Answer, LeaseAction, Request};
use kv_service::rights::Role;
use kv_service::store::owners::owner_of_lease;
use warp::http::{HeaderValue, StatusCode};

use super::keys::parse_ttl;
use super::reply::{self, Problem, Response};
use super::request::{HttpError, RequestContext, bad_param, internal_error, parse_json};
use crate::node::KvNode;
use crate::node::access::client::Client;
use crate::node::requests::leases::LeaseError;

/// The size limit for the body of `POST /leases`.
const BODY_BYTES_MAX: u64 = 64 << 10;

/// `POST /leases`
pub async fn grant(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let body = context.read_body(BODY_BYTES_MAX).await?;
    let body: GrantRequest = parse_json(&body.bytes, r#"{"ttl":"30s"}"#)?;
    let action = LeaseAction::Grant { id: body.id, ttl_ms: parse_ttl(&body.ttl)? };
    let pretty = context.pretty;
    let Answer::LeaseGranted { id, ttl_ms } = run_action(context, action).await? else {
        return Err(internal_error());
    };
    Ok(reply::json(StatusCode::CREATED, &GrantedLease { id, ttl_ms }, pretty))
}

/// `GET /leases`
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let after = context.params.take_number("after")?.unwrap_or(0);
    let pretty = context.pretty;
    let ids = match context.params.take_text("user")? {
        Some(user) => list_of_user(context, user, after).await?,
        None => match run_action(context, LeaseAction::List { after }).await? {
            Answer::Leases(ids) => ids,
            _ => return Err(internal_error()),
        },
    };
    // The client passes `next` as `?after=` to get the next page.
    let next = ids.last().copied().filter(|_| ids.len() == LIST_ITEMS_MAX as usize);
    Ok(reply::json(StatusCode::OK, &LeasePage { leases: ids, next }, pretty))
}

async fn list_of_user(
    mut context: RequestContext<'_>,
    user: String,
    after: u64,
) -> Result<Vec<u64>, HttpError> {
    if context.params.take("key").is_some() {
        return Err(bad_param(
            "with `user`, select a cluster by `cluster`, not by `key`".to_owned(),
        ));
    }
    context.refuse_unknown_params_and_conditions()?;
    let leases = context.node.leases_of(&context.client, user, context.deadline).await?;
    let ownership = context.node.ownership_if_sharded();
    context.require_whole(ownership.as_ref(), &KeyRange::default(), "kv lease list --user")?;
    let ids = context.api.shared.run_in_background(async move {
        Vec::from_iter(leases.ids_after(after).take(LIST_ITEMS_MAX as usize))
    });
    Ok(ids.await)
}

/// `GET /leases/{id}`
pub async fn show(context: RequestContext<'_>) -> Result<Response, HttpError> {
    let id = parse_id(context.path_param)?;
    respond_with_lease_info(context, LeaseAction::Show { id }).await
}

/// `POST /leases/{id}/keepalive`
pub async fn renew(context: RequestContext<'_>) -> Result<Response, HttpError> {
    let id = context.path_param.strip_suffix("/keepalive");
    let id = id.ok_or_else(|| Problem::no_route(&format!("/leases/{}", context.path_param)))?;
    let id = parse_id(id)?;
    respond_with_lease_info(context, LeaseAction::Renew { id, with_keys: true }).await
}

/// `DELETE /leases/{id}`
pub async fn revoke(context: RequestContext<'_>) -> Result<Response, HttpError> {
    let (id, pretty) = (parse_id(context.path_param)?, context.pretty);
    let answer = run_action(context, LeaseAction::Revoke { id }).await?;
    let Answer::LeaseRevoked { deleted, revision } = answer else { return Err(internal_error()) };
    let body = DeletedKeys { deleted, revision, ..DeletedKeys::default() };
    let mut response = reply::json(StatusCode::OK, &body, pretty);
    response.headers_mut().insert(&REVISION, HeaderValue::from(revision));
    Ok(response)
}

async fn respond_with_lease_info(
    context: RequestContext<'_>,
    action: LeaseAction,
) -> Result<Response, HttpError> {
    let (node, client, deadline, pretty) =
        (context.node, context.client.clone(), context.deadline, context.pretty);
    // With `key`, the lease may be that of another cluster.
    let names_user = context.is_read
        && context.params.is_empty()
        && client.principal().name().is_some()
        && node.check_role(&client, Role::Admin).is_ok();
    let Answer::Lease(info) = run_action(context, action).await? else {
        return Err(internal_error());
    };
    let (id, mut lease) = (info.id, LeaseJson::from(info));
    if names_user {
        let store = node.whole_store(&client, ReadLevel::Linearizable, deadline).await;
        lease.user = store.ok().and_then(|it| owner_of_lease(&it, id));
    }
    Ok(reply::json(StatusCode::OK, &lease, pretty))
}

async fn run_action(
    mut context: RequestContext<'_>,
    action: LeaseAction,
) -> Result<Answer, HttpError> {
    // If the keys are sharded over several clusters, the request goes to the cluster that owns the
    // key in `?key=`.
    let key = context.params.take("key").map(|key| Bytes::from(key.into_owned()));
    context.refuse_unknown_params_and_conditions()?;
    let (origin, idempotency_key) = (context.origin()?, context.idempotency_key()?);
    let request = Request::Lease { action, key, idempotency_key };
    if context.is_about_cluster() {
        return Ok(context.node.serve_request(request, context.deadline, origin).await?);
    }
    let answer = context.node.serve_lease(request, context.deadline, origin).await;
    answer.map_err(|error| {
        problem_of(error, "To use it, name one of its keys in `?key=`, or in --key for kv.")
    })
}

/// The answer to a write that may attach a key to a lease.
pub async fn explain(
    node: &KvNode,
    client: &Client,
    result: Result<Answer, Failure>,
    deadline: Instant,
) -> Result<Answer, HttpError> {
    let Err(failure) = result else { return Ok(result?) };
    let advice = "It cannot hold this key. Grant a lease for the key with POST /leases?key=KEY, or with \
        kv lease grant TTL --key KEY, and give all keys of one lease the same {tag}.";
    Err(problem_of(Box::pin(node.explain_missing_lease(client, failure, deadline)).await, advice))
}

fn problem_of(error: LeaseError, advice: &str) -> HttpError {
    match error {
        LeaseError::Failed(failure) => failure.into(),
        LeaseError::Elsewhere { id, cluster } => Problem::new(
            StatusCode::CONFLICT,
            LEASE_ELSEWHERE,
            "the lease belongs to another cluster",
            format!("Lease {id} lives in cluster {}. {advice}", cluster.id),
        ),
    }
}

fn parse_id(text: &str) -> Result<u64, HttpError> {
    let id = parse_lease_id(text).ok().filter(|id| *id != 0);
    id.ok_or_else(|| bad_param(format!("`{text}` is not a lease id; give a positive number")))
}

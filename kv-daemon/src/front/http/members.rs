//! Handlers that show and change the members of this cluster, and transfer leadership:
//! `/cluster/nodes`, `POST /cluster/leader`.

use kv_api::json::members::{TransferLeaderRequest, UpdateMemberRequest};
use kv_service::admin::members::require;
use warp::http::StatusCode;

use super::reply::{self, Problem, Response};
use super::request::{HttpError, RequestContext, parse_json};
use crate::node::admin::join;
use crate::node::admin::members::status::{member_status, member_statuses};
use crate::node::admin::members::{self, Changed};

const BODY_BYTES_MAX: u64 = 16 << 10;

/// `GET /cluster/nodes`: the members, as in `/cluster/status`.
pub async fn list(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    Ok(context.json(&member_statuses(context.node, context.require_serving()?)))
}

/// `GET /cluster/nodes/{id}`: one member, by its name or its node id.
pub async fn show(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let raft = context.require_serving()?;
    let id = require(&raft.status().core.membership, context.path_param)?;
    let member = member_status(context.node, raft, id);
    Ok(respond(Changed { member, is_complete: true }, context.pretty))
}

/// `POST /cluster/nodes`: adds the node at an address. Answers 200 if the node already has its
/// requested role (voter or read replica), and 202 if it does not yet. With `?wait`, the answer is
/// delayed until the node has that role.
pub async fn add(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let should_wait = context.params.take_flag("wait")?;
    context.refuse_unknown_params_and_conditions()?;
    let example = r#"{"address":"localhost:8004"}, and optionally "id" and "voter":false"#;
    let request = parse_json(&context.read_body(BODY_BYTES_MAX).await?.bytes, example)?;
    let changed = members::add(context.admin()?, request, should_wait).await?;
    Ok(respond(changed, context.pretty))
}

/// `PATCH /cluster/nodes/{id}`: changes the address of a member, or makes a read replica a voter.
pub async fn update(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let should_wait = context.params.take_flag("wait")?;
    context.refuse_unknown_params_and_conditions()?;
    let example = r#"{"address":"localhost:8004"} or {"voter":true}"#;
    let request = parse_json(&context.read_body(BODY_BYTES_MAX).await?.bytes, example)?;
    let changed = members::update(context.admin()?, context.path_param, request, should_wait);
    Ok(respond(changed.await?, context.pretty))
}

/// `POST /cluster/nodes/{id}/promote`: the same as `PATCH` with `{"voter":true}`.
pub async fn promote(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let path_param = context.path_param;
    let name_or_id = path_param.strip_suffix("/promote");
    let name_or_id =
        name_or_id.ok_or_else(|| Problem::no_route(&format!("/cluster/nodes/{path_param}")))?;
    let should_wait = context.params.take_flag("wait")?;
    context.refuse_unknown_params_and_conditions()?;
    let request = UpdateMemberRequest { address: None, voter: Some(true) };
    let changed = members::update(context.admin()?, name_or_id, request, should_wait).await?;
    Ok(respond(changed, context.pretty))
}

/// `DELETE /cluster/nodes/{id}`: removes a member. Answers 204 once it is removed, or 202 if the
/// removal is still in progress when the request times out. If there is no such member, answers
/// 204; if the request has the parameter `?existing`, answers 404 instead.
pub async fn remove(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    let must_exist = context.params.take_flag("existing")?;
    context.refuse_unknown_params_and_conditions()?;
    let changed = members::remove(context.admin()?, context.path_param, must_exist).await?;
    Ok(respond(changed, context.pretty))
}

/// `POST /cluster/leader`: transfers leadership to the node named in the body (`{"id": "node2"}`).
/// Without a body, the most up-to-date follower is chosen. Answers once the chosen node is the
/// leader. The answer has that node's name, and says whether the leader has changed.
pub async fn transfer(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let request = match context.read_body(BODY_BYTES_MAX).await?.bytes {
        empty if empty.is_empty() => TransferLeaderRequest::default(),
        bytes => parse_json(&bytes, r#"{"id":"node2"}"#)?,
    };
    let leader = members::transfer_leadership(context.admin()?, request).await?;
    Ok(context.json(&leader))
}

/// `POST /cluster/join`: answers 202, and then this node starts again as a new member.
pub async fn join(mut context: RequestContext<'_>) -> Result<Response, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let example = r#"{"addresses":["localhost:8001"]}"#;
    let request = parse_json(&context.read_body(BODY_BYTES_MAX).await?.bytes, example)?;
    let joining = join::begin(context.node, &context.client, request, context.deadline).await?;
    Ok(reply::json(StatusCode::ACCEPTED, &joining, context.pretty))
}

fn respond(changed: Changed, pretty: bool) -> Response {
    match (changed.member, changed.is_complete) {
        (Some(member), true) => reply::json(StatusCode::OK, &member, pretty),
        (Some(member), false) => reply::json(StatusCode::ACCEPTED, &member, pretty),
        (None, true) => reply::empty(StatusCode::NO_CONTENT),
        (None, false) => reply::empty(StatusCode::ACCEPTED),
    }
}

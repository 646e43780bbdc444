//! Lists and changes the members of the cluster. Each change is sent as an HTTP request to the
//! leader's `/cluster` endpoints, so the rules of the HTTP API apply.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::bootstrap::hex_id;
use serde_json::{Value, json};
use warp::http::header::AUTHORIZATION;
use warp::http::{Method, StatusCode};

use super::context::{Context, TIMEOUT};
use crate::cluster::discovery::{self, SendError};
use crate::node::FORWARD_GRACE;
use kv_client::ServerUrl;
use kv_client::json::members::{AddRequest, TransferRequest, UpdateRequest};
use kv_proto::status::{Code, Status};
use kv_proto::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, MoveLeaderResponse,
};
use kv_service::request::ReadLevel;

pub async fn list(
    context: Arc<Context>,
    request: MemberListRequest,
) -> Result<MemberListResponse, Status> {
    context.serving()?;
    if request.linearizable {
        context.view(ReadLevel::Linearizable).await?;
    }
    Ok(MemberListResponse { header: context.header(), members: members(&context) })
}

pub async fn add(
    context: Arc<Context>,
    request: MemberAddRequest,
) -> Result<MemberAddResponse, Status> {
    let body = AddRequest {
        address: address_from_urls(&request.peer_ur_ls)?,
        id: None,
        voter: !request.is_learner,
    };
    let added =
        send_to_leader(&context, Method::POST, "/cluster/nodes?", Some(json!(body))).await?;
    let (id, members) = (added["node_id"].as_str().and_then(hex_id::parse), members(&context));
    let member = members.iter().find(|it| Some(it.id) == id).ok_or(Status::TIMED_OUT)?;
    Ok(MemberAddResponse { header: context.header(), member: Some(member.clone()), members })
}

pub async fn remove(
    context: Arc<Context>,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse, Status> {
    let target = format!("/cluster/nodes/{:016x}?existing&", request.id);
    send_to_leader(&context, Method::DELETE, &target, None).await?;
    Ok(MemberRemoveResponse { header: context.header(), members: members(&context) })
}

pub async fn update(
    context: Arc<Context>,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse, Status> {
    let target = format!("/cluster/nodes/{:016x}?", request.id);
    let body =
        UpdateRequest { address: Some(address_from_urls(&request.peer_ur_ls)?), voter: None };
    send_to_leader(&context, Method::PATCH, &target, Some(json!(body))).await?;
    Ok(MemberUpdateResponse { header: context.header(), members: members(&context) })
}

pub async fn promote(
    context: Arc<Context>,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, Status> {
    let target = format!("/cluster/nodes/{:016x}?wait&", request.id);
    let body = UpdateRequest { address: None, voter: Some(true) };
    send_to_leader(&context, Method::PATCH, &target, Some(json!(body))).await?;
    Ok(MemberPromoteResponse { header: context.header(), members: members(&context) })
}

pub async fn move_leader(
    context: Arc<Context>,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    let body = TransferRequest { id: Some(format!("{:016x}", request.target_id)) };
    send_to_leader(&context, Method::POST, "/cluster/leader?", Some(json!(body))).await?;
    Ok(MoveLeaderResponse { header: context.header() })
}

fn members(context: &Context) -> Vec<Member> {
    let node = &context.shared.node;
    let Some(status) = node.serving().map(|it| it.handle.status()) else { return Vec::new() };
    let membership = &status.core.membership;
    let members = membership.members().map(|(id, member)| Member {
        id: id.0,
        name: member.name.clone(),
        peer_ur_ls: vec![node.tls.url(&member.address)],
        client_ur_ls: vec![node.tls.url(&member.address)],
        is_learner: !membership.is_voter(id),
    });
    members.collect()
}

/// Converts a member's URLs to `host:port`. There must be exactly one URL, because a node has only
/// one address.
fn address_from_urls(urls: &[String]) -> Result<String, Status> {
    let [url] = urls else { return Err(Status::INVALID_URLS) };
    Ok(url.parse::<ServerUrl>().map_err(|_| Status::INVALID_URLS)?.authority().to_owned())
}

/// Sends a request to the leader, and returns its answer. `target` must end in `?` or `&`, because
/// this function appends the query parameter `timeout`.
async fn send_to_leader(
    context: &Context,
    method: Method,
    target: &str,
    body: Option<Value>,
) -> Result<Value, Status> {
    // Limit concurrent changes, because each change opens a connection.
    let _permit = context.allowance.slow_calls.acquire().await;
    let status = context.serving()?.handle.status();
    let leader = status.leader().and_then(|id| status.core.membership.member(id));
    let (address, tls) =
        (&leader.ok_or(Status::NO_LEADER)?.address, context.shared.node.tls.nodes.as_deref());
    let target = format!("{target}timeout={}s", TIMEOUT.as_secs());
    let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
    let headers = context.authorization.iter().map(|it| (AUTHORIZATION, it.clone())).collect();
    let is_removal = method == Method::DELETE;
    let answer = discovery::send_request(
        address,
        tls,
        method,
        &target,
        body,
        headers,
        TIMEOUT + FORWARD_GRACE,
    );
    let answer = answer.await.map_err(|error| match error {
        SendError::NothingSent(_) => Status::NO_LEADER,
        SendError::NoAnswer(_) => Status::TIMED_OUT,
    })?;
    let json: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    let detail = json["detail"]
        .as_str()
        .unwrap_or("the leader gave no reason; check that this node has --peer-cert")
        .to_owned();
    match answer.status {
        // The removal is still in progress. Reporting success could make the operator stop the
        // member too early.
        StatusCode::ACCEPTED if is_removal => Err(Status::TIMED_OUT),
        code if code.is_success() => {
            // Wait until this node has applied the change. Ignore an error: the read fails if this
            // node is the removed member.
            let _ = context.view(ReadLevel::Linearizable).await;
            Ok(json)
        }
        StatusCode::NOT_FOUND => Err(Status::MEMBER_NOT_FOUND),
        code if code.is_server_error() => Err(Status::new(Code::Unavailable, detail)),
        _ => Err(Status::new(Code::FailedPrecondition, detail)),
    }
}

//! The etcd calls that list and change the members of the cluster. Each change is sent as an HTTP
//! request to the leader's `/cluster` endpoints, so the rules of the HTTP API apply.
//!
//! `peer_ur_ls` and `client_ur_ls` are the generated Rust names of etcd's `peerURLs` and
//! `clientURLs`.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::bootstrap::hex_id;
use serde_json::{Value, json};
use warp::http::header::AUTHORIZATION;
use warp::http::{Method, StatusCode};

use super::context::{Context, REQUEST_TIMEOUT};
use crate::cluster::discovery::{self, SendError};
use crate::node::FORWARD_GRACE;
use kv_client::ServerUrl;
use kv_client::json::members::{AddMemberRequest, TransferLeaderRequest, UpdateMemberRequest};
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
    context.require_serving()?;
    if request.linearizable {
        context.view(ReadLevel::Linearizable).await?;
    }
    Ok(MemberListResponse { header: context.response_header(), members: current_members(&context) })
}

pub async fn add(
    context: Arc<Context>,
    request: MemberAddRequest,
) -> Result<MemberAddResponse, Status> {
    let body = AddMemberRequest {
        address: address_from_urls(&request.peer_ur_ls)?,
        id: None,
        voter: !request.is_learner,
    };
    let answer =
        send_to_leader(&context, Method::POST, "/cluster/nodes?", Some(json!(body))).await?;
    let (id, members) =
        (answer["node_id"].as_str().and_then(hex_id::parse), current_members(&context));
    let member = members.iter().find(|it| Some(it.id) == id).ok_or(Status::TIMED_OUT)?;
    Ok(MemberAddResponse {
        header: context.response_header(),
        member: Some(member.clone()),
        members,
    })
}

pub async fn remove(
    context: Arc<Context>,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse, Status> {
    // The parameter `existing` makes the leader answer 404, not success, for an unknown member.
    let target = format!("/cluster/nodes/{:016x}?existing&", request.id);
    send_to_leader(&context, Method::DELETE, &target, None).await?;
    Ok(MemberRemoveResponse {
        header: context.response_header(),
        members: current_members(&context),
    })
}

pub async fn update(
    context: Arc<Context>,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse, Status> {
    let target = format!("/cluster/nodes/{:016x}?", request.id);
    let body =
        UpdateMemberRequest { address: Some(address_from_urls(&request.peer_ur_ls)?), voter: None };
    send_to_leader(&context, Method::PATCH, &target, Some(json!(body))).await?;
    Ok(MemberUpdateResponse {
        header: context.response_header(),
        members: current_members(&context),
    })
}

pub async fn promote(
    context: Arc<Context>,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, Status> {
    let target = format!("/cluster/nodes/{:016x}?wait&", request.id);
    let body = UpdateMemberRequest { address: None, voter: Some(true) };
    send_to_leader(&context, Method::PATCH, &target, Some(json!(body))).await?;
    Ok(MemberPromoteResponse {
        header: context.response_header(),
        members: current_members(&context),
    })
}

pub async fn move_leader(
    context: Arc<Context>,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    let body = TransferLeaderRequest { id: Some(format!("{:016x}", request.target_id)) };
    send_to_leader(&context, Method::POST, "/cluster/leader?", Some(json!(body))).await?;
    Ok(MoveLeaderResponse { header: context.response_header() })
}

fn current_members(context: &Context) -> Vec<Member> {
    let node = &context.shared.node;
    let Some(status) = node.raft().map(|it| it.handle.status()) else { return Vec::new() };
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

/// Sends a request to the leader, and returns its answer. `target` is the path and the query. It
/// must end in `?` or `&`, because this function appends the query parameter `timeout`.
async fn send_to_leader(
    context: &Context,
    method: Method,
    target: &str,
    body: Option<Value>,
) -> Result<Value, Status> {
    // Limit the number of concurrent changes, because each one opens a connection to the leader.
    let _permit = context.allowance.slow_call_permits.acquire().await;
    let status = context.require_serving()?.handle.status();
    let leader = status.leader().and_then(|id| status.core.membership.member(id));
    let (address, tls) = (
        &leader.ok_or(Status::NO_LEADER)?.address,
        context.shared.node.tls.between_nodes.as_deref(),
    );
    let target = format!("{target}timeout={}s", REQUEST_TIMEOUT.as_secs());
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
        REQUEST_TIMEOUT + FORWARD_GRACE,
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
        // 202 Accepted means that the removal is still in progress. Reporting success could make
        // the operator stop the member while the cluster still needs it.
        StatusCode::ACCEPTED if is_removal => Err(Status::TIMED_OUT),
        code if code.is_success() => {
            // The caller reads the members from this node next, so wait until this node has applied
            // the change. A linearizable read does that. Ignore its error: the read fails if this
            // node is the removed member.
            let _ = context.view(ReadLevel::Linearizable).await;
            Ok(json)
        }
        StatusCode::NOT_FOUND => Err(Status::MEMBER_NOT_FOUND),
        code if code.is_server_error() => Err(Status::new(Code::Unavailable, detail)),
        _ => Err(Status::new(Code::FailedPrecondition, detail)),
    }
}

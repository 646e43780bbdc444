//! The etcd calls that list and change the members of the cluster.
//!
//! `peer_ur_ls` and `client_ur_ls` are the generated Rust names of etcd's `peerURLs` and
//! `clientURLs`.

use std::sync::Arc;
use std::time::Instant;

use raft_core::bootstrap::hex_id;
use raft_core::types::NodeId;

use super::context::{Context, REQUEST_TIMEOUT};
use super::errors::status_from_admin;
use crate::admin::{Admin, members};
use kv_client::ServerUrl;
use kv_client::json::members::{AddMemberRequest, TransferLeaderRequest, UpdateMemberRequest};
use kv_proto::status::Status;
use kv_proto::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, MoveLeaderResponse,
};
use kv_service::admin::AdminError;
use kv_service::admin::members::node_id_hex;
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
    let added = change(&context, |admin| members::add(admin, body, false)).await?;
    let id = added.member.and_then(|member| hex_id::parse(&member.node_id));
    let members = current_members(&context);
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
    let id = node_id_hex(NodeId(request.id));
    // Reporting success too early could make the operator stop a member that is still needed.
    if !change(&context, |admin| members::remove(admin, &id, true)).await?.is_complete {
        return Err(Status::TIMED_OUT);
    }
    Ok(MemberRemoveResponse {
        header: context.response_header(),
        members: current_members(&context),
    })
}

pub async fn update(
    context: Arc<Context>,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse, Status> {
    let id = node_id_hex(NodeId(request.id));
    let body =
        UpdateMemberRequest { address: Some(address_from_urls(&request.peer_ur_ls)?), voter: None };
    change(&context, |admin| members::update(admin, &id, body, false)).await?;
    Ok(MemberUpdateResponse {
        header: context.response_header(),
        members: current_members(&context),
    })
}

pub async fn promote(
    context: Arc<Context>,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, Status> {
    let id = node_id_hex(NodeId(request.id));
    let body = UpdateMemberRequest { address: None, voter: Some(true) };
    change(&context, |admin| members::update(admin, &id, body, true)).await?;
    Ok(MemberPromoteResponse {
        header: context.response_header(),
        members: current_members(&context),
    })
}

pub async fn move_leader(
    context: Arc<Context>,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    let body = TransferLeaderRequest { id: Some(node_id_hex(NodeId(request.target_id))) };
    change(&context, |admin| members::transfer_leadership(admin, body)).await?;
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

/// Makes a change, and waits until this node has applied it.
async fn change<'a, T, F: Future<Output = Result<T, AdminError>>>(
    context: &'a Context,
    call: impl FnOnce(Admin<'a>) -> F,
) -> Result<T, Status> {
    // Limit the number of concurrent changes, because each one may open a connection to a node.
    let _permit = context.allowance.slow_call_permits.acquire().await;
    let admin = Admin::new(&context.shared.node, Instant::now() + REQUEST_TIMEOUT);
    let admin =
        Admin { token: context.authorization.as_ref(), ..admin.map_err(status_from_admin)? };
    let result = call(admin).await.map_err(status_from_admin)?;
    // The read fails if this node is the removed member.
    let _ = context.view(ReadLevel::Linearizable).await;
    Ok(result)
}

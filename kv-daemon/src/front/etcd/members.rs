//! The etcd calls that list and change the members of the cluster.
//!
//! `peer_ur_ls` and `client_ur_ls` are the generated Rust names of etcd's `peerURLs` and
//! `clientURLs`.

use std::sync::Arc;
use std::time::Instant;

use kv_api::json::members::{AddMemberRequest, TransferLeaderRequest, UpdateMemberRequest};
use kv_api::keys::ReadLevel;
use kv_client::ServerUrl;
use kv_proto::encoding::Message;
use kv_proto::status::{Code, Status};
use kv_proto::{
    HeaderResponse, Member, MemberAddRequest, MemberAddResponse, MemberListRequest,
    MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
    MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest,
    MoveLeaderResponse,
};
use kv_service::admin::members::node_id_hex;
use kv_service::admin::{AdminError, Refusal};
use raft_core::internal::bootstrap::hex_id;
use raft_core::types::NodeId;

use super::context::{Context, REQUEST_TIMEOUT};
use super::errors::status_from_admin;
use super::relay::ask_leader;
use crate::node::admin::Admin;
use crate::node::admin::members::{self, reservations};

pub async fn list(
    context: Arc<Context>,
    request: MemberListRequest,
) -> Result<MemberListResponse, Status> {
    context.require_serving()?;
    if request.linearizable {
        context.barrier(ReadLevel::Linearizable).await?;
    }
    Ok(MemberListResponse { header: context.response_header(), members: current_members(&context) })
}

pub async fn add(
    context: Arc<Context>,
    request: MemberAddRequest,
) -> Result<MemberAddResponse, Status> {
    let (address, is_learner) = (address_from_urls(&request.peer_ur_ls)?, request.is_learner);
    context.require_serving()?;
    if let Some(response) = change_at_leader(&context, &request).await? {
        return Ok(MemberAddResponse { header: context.response_header(), ..response });
    }
    let id = change(&context, async |admin| {
        let body = AddMemberRequest { address: address.clone(), id: None, voter: !is_learner };
        match members::add(admin, body, false).await {
            Err(AdminError::Refused(Refusal::NoAnswer, _)) => {
                reservations::reserve(admin, address, is_learner).await.map(Some)
            }
            added => Ok(added?.member.and_then(|member| hex_id::parse(&member.node_id))),
        }
    });
    let id = id.await?;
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
    if let Some(id) = started_member(&context, request.id).await? {
        // Reporting success too early could make the operator stop a member that is still needed.
        if !change(&context, |admin| members::remove(admin, &id, true)).await?.is_complete {
            return Err(Status::TIMED_OUT);
        }
    } else if change_at_leader::<HeaderResponse>(&context, &request).await?.is_none() {
        change(&context, |admin| reservations::cancel(admin, request.id)).await?;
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
    let address = address_from_urls(&request.peer_ur_ls)?;
    if let Some(id) = started_member(&context, request.id).await? {
        let body = UpdateMemberRequest { address: Some(address), voter: None };
        change(&context, |admin| members::update(admin, &id, body, false)).await?;
    } else if change_at_leader::<HeaderResponse>(&context, &request).await?.is_none() {
        change(&context, |admin| reservations::change_address(admin, request.id, address)).await?;
    }
    Ok(MemberUpdateResponse {
        header: context.response_header(),
        members: current_members(&context),
    })
}

pub async fn promote(
    context: Arc<Context>,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, Status> {
    let id = started_member(&context, request.id).await?.ok_or(Status::new(
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    ))?;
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
    let id = started_member(&context, request.target_id).await?;
    let bad_target = || Status::new(Code::FailedPrecondition, "etcdserver: bad leader transferee");
    let body = TransferLeaderRequest { id: Some(id.ok_or_else(bad_target)?) };
    let moved = change(&context, |admin| members::transfer_leadership(admin, body)).await;
    moved.map_err(|it| if it == Status::MEMBER_NOT_FOUND { bad_target() } else { it })?;
    Ok(MoveLeaderResponse { header: context.response_header() })
}

/// The node id that `id` stands for, in hexadecimal; `None` for a reservation that is pending.
async fn started_member(context: &Context, id: u64) -> Result<Option<String>, Status> {
    let raft = context.require_serving()?;
    if !raft.status().core.membership.contains(NodeId(id)) {
        context.barrier(ReadLevel::Linearizable).await?;
    }
    Ok(reservations::roster(raft).node_of(id).map(node_id_hex))
}

fn current_members(context: &Context) -> Vec<Member> {
    let node = &context.shared.node;
    let Some(raft) = node.raft() else { return Vec::new() };
    let (reservations, status) = (raft.reservations(), raft.status());
    let membership = &status.core.membership;
    let members = membership.members().map(|(id, member)| Member {
        id: id.0,
        name: member.name.clone(),
        peer_ur_ls: vec![node.tls.url(&member.address)],
        client_ur_ls: vec![node.tls.url(&member.address)],
        is_learner: !membership.is_voter(id),
    });
    let unstarted = reservations.pending(membership).map(|(id, reservation)| Member {
        id,
        peer_ur_ls: vec![node.tls.url(&reservation.address)],
        is_learner: reservation.is_learner,
        ..Member::default()
    });
    members.chain(unstarted).collect()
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
    let admin = context.admin()?;
    let result = call(admin).await.map_err(status_from_admin)?;
    // The read fails if this node is the removed member.
    let _ = context.barrier(ReadLevel::Linearizable).await;
    Ok(result)
}

/// Lets the leader make a change, and waits until this node has applied it. `None` if this node leads.
async fn change_at_leader<R: Message>(
    context: &Context,
    request: &impl Message,
) -> Result<Option<R>, Status> {
    let response = ask_leader(context, request, Instant::now() + REQUEST_TIMEOUT).await?;
    if response.is_some() {
        let _ = context.barrier(ReadLevel::Linearizable).await;
    }
    Ok(response)
}

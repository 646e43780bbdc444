//! Carries out a change of the members on the leader. [`Change`] chooses each step.

use kv_client::json::members::{AddMemberRequest, UpdateMemberRequest};
use kv_service::admin::AdminError;
use kv_service::admin::members::{self, explain_error, explain_failure, parse_address};
use kv_service::internal::Roster;
use kv_service::request::Reason;
use raft_core::cluster::{Change, ChangeError, ChangeInput, ChangeRequest, ChangeStep, RaftView};
use raft_core::consensus::event::MembershipChange::{Add, Promote, Remove, Update};
use raft_core::proposals::Outcome;
use raft_core::types::NodeId;

use super::reservations::roster;
use crate::admin::{Admin, upgrade};
use crate::cluster::discovery::fetch_hello;
use crate::node::name_of;
use crate::telemetry::log_lines::node_names;

pub async fn add(admin: Admin<'_>, request: AddMemberRequest) -> Result<NodeId, AdminError> {
    let AddMemberRequest { address, id: expected, voter: wants_to_vote } = request;
    let request = ChangeRequest::Add { address, expected, wants_to_vote };
    commit(admin, request).await?.ok_or_else(AdminError::bug)
}

pub async fn update(
    admin: Admin<'_>,
    name_or_id: &str,
    request: UpdateMemberRequest,
) -> Result<NodeId, AdminError> {
    let membership = &admin.raft.handle.status().core.membership;
    let id = members::require(membership, name_or_id)?;
    if request.voter == Some(false) && membership.is_voter(id) {
        return Err(explain_error(membership, ChangeError::Demotion));
    }
    if let Some(address) = request.address {
        commit(admin, ChangeRequest::Move(id, address)).await?;
    }
    if request.voter == Some(true) {
        commit(admin, ChangeRequest::Promote(id)).await?;
    }
    Ok(id)
}

/// Begins a removal. Returns `None` if there is no such member.
pub async fn remove(
    admin: Admin<'_>,
    name_or_id: &str,
    must_exist: bool,
) -> Result<Option<NodeId>, AdminError> {
    let before = admin.raft.handle.status();
    let request = ChangeRequest::Remove(members::find(&before.core.membership, name_or_id)?);
    if let Some(id) = commit(admin, request).await? {
        log::info!("removing {} on request", name_of(&before, id));
        return Ok(Some(id));
    }
    // The membership is up to date now, and may have gained the name.
    let membership = &admin.raft.handle.status().core.membership;
    match members::find(membership, name_or_id)? {
        Some(_) => Err(AdminError::not_applied(Reason::NoLeader)),
        None if must_exist => Err(members::no_member_error(membership, name_or_id)),
        None => Ok(None),
    }
}

/// Returns the member that has changed.
pub async fn commit(
    admin: Admin<'_>,
    mut request: ChangeRequest,
) -> Result<Option<NodeId>, AdminError> {
    let Admin { node, raft, deadline, .. } = admin;
    if Roster::may_be_stale(&raft.handle.status().core) {
        let barrier = raft.handle.read_barrier(Some(deadline)).await;
        barrier.map_err(|_| AdminError::not_applied(Reason::NoLeader))?;
    }
    while let Some(claim) = roster(raft).prepare_change(&mut request) {
        let outcome = raft.handle.propose(claim.encode(), Some(deadline)).await;
        if !matches!(outcome, Outcome::Applied { .. }) {
            return Err(AdminError::of_proposal(&outcome));
        }
    }
    let (handle, level) = (&raft.handle, raft.handle.level_mark().report().prepared());
    let mut change =
        Change::new(request, raft.cluster, level, handle.now(), handle.time_of(deadline));
    let mut input = ChangeInput::Begin;
    loop {
        let status = &handle.status().core;
        let step = change.step(RaftView { status, now: handle.now() }, input);
        input = match step.map_err(|error| explain_error(&status.membership, error))? {
            ChangeStep::Call(address) => {
                parse_address("address", &address)?;
                ChangeInput::Hello(fetch_hello(&address, node.tls.between_nodes.as_deref()).await)
            }
            ChangeStep::PrepareLevel(address, id, level) => {
                let levels = upgrade::ask_node(node, &address, id, level).await;
                ChangeInput::Levels(levels.map(|it| it.report()))
            }
            ChangeStep::ReadBarrier => {
                ChangeInput::ReadBarrier(handle.read_barrier(Some(deadline)).await.is_ok())
            }
            ChangeStep::Wait(pause) => {
                tokio::time::sleep(pause).await;
                ChangeInput::Begin
            }
            ChangeStep::AlreadyRemoved => return Ok(None),
            ChangeStep::Propose(change, report) => {
                let (Add { id, .. } | Update { id, .. } | Promote(id) | Remove(id)) = change;
                if let Add { member, .. } = &change {
                    node_names::register([(id, &*member.name)]);
                }
                let result = handle.admit(change, report, Some(deadline)).await;
                return result
                    .map(|_| Some(id))
                    .map_err(|it| explain_failure(&status.membership, it));
            }
        };
    }
}

//! Carries out a change of the members on the leader. [`Change`] chooses each step.

use kv_api::failure::Reason;
use kv_api::json::members::{AddMemberRequest, UpdateMemberRequest};
use kv_service::admin::AdminError;
use kv_service::admin::members::{self, explain_error, explain_failure, parse_address};
use kv_service::admin::roster::Roster;
use kv_service::store::reservations::Reservation;
use raft_core::cluster::{Change, ChangeError, ChangeInput, ChangeRequest, ChangeStep, RaftView};
use raft_core::consensus::event::MembershipChange::{self, Add, Promote, Remove, Update};
use raft_core::level::LevelReport;
use raft_core::proposals::Outcome;
use raft_core::types::NodeId;

use super::roster_lock::LockedRoster;
use crate::node::admin::{Admin, key_check, upgrade};
use crate::node::name_of;
use crate::telemetry::log_lines::node_names;
use crate::transport::discovery::fetch_hello;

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
    let is_to_vote = membership.is_voter(id) || members::will_become_voter(membership, id);
    if request.voter == Some(false) && is_to_vote {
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

/// Adds the node at the address of a reservation, if one answers while the reservation still stands.
pub async fn invite(admin: Admin<'_>, id: u64, invited: &Reservation) -> Result<(), AdminError> {
    let request = Roster::invitation(invited);
    let (change, report) = check(admin, request.clone()).await?.ok_or_else(AdminError::bug)?;
    let mut roster = LockedRoster::acquire(admin).await?;
    let claim = roster.read().accept(id, invited, subject_of(&change))?;
    propose(admin, &mut roster, &request, change, report).await?;
    Roster::explain(&roster.propose(claim).await)
}

/// Returns the member that has changed.
async fn commit(admin: Admin<'_>, request: ChangeRequest) -> Result<Option<NodeId>, AdminError> {
    let Some((change, report)) = check(admin, request.clone()).await? else { return Ok(None) };
    let mut roster = LockedRoster::acquire(admin).await?;
    propose(admin, &mut roster, &request, change, report).await.map(Some)
}

/// Takes the steps that may wait for other nodes. `None` if there is no member to remove.
async fn check(
    admin: Admin<'_>,
    request: ChangeRequest,
) -> Result<Option<(MembershipChange, LevelReport)>, AdminError> {
    let Admin { node, raft, deadline, .. } = admin;
    let (handle, level) = (&raft.handle, raft.handle.level_mark().report().prepared());
    let is_addition = matches!(request, ChangeRequest::Add { .. });
    let mut change =
        Change::new(request, raft.cluster, level, handle.now(), handle.time_of(deadline))
            .with_election_timeout(node.election_timeout);
    let mut input = ChangeInput::Begin;
    loop {
        let (status, deadlines) = (&handle.status().core, node.deadlines_until(deadline));
        let step = change.step(RaftView { status, now: handle.now() }, input);
        input = match step.map_err(|error| explain_error(&status.membership, error))? {
            ChangeStep::Call(address) => {
                parse_address("address", &address)?;
                let tls = node.tls.between_nodes.as_deref();
                let hello = fetch_hello(&address, tls, deadlines).await;
                if is_addition && let Ok(hello) = &hello {
                    let (members, new) = (&status.membership, (&hello.identity, &*address));
                    let checked = key_check::check_new_member(node, members, new).await;
                    checked.map_err(|why| explain_error(members, ChangeError::NotAdmitted(why)))?;
                }
                ChangeInput::Hello(hello)
            }
            ChangeStep::PrepareLevel(address, id, level) => {
                let levels = upgrade::ask_node(node, &address, id, level, deadlines).await;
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
            ChangeStep::Propose(change, report) => return Ok(Some((change, report))),
        };
    }
}

async fn propose(
    Admin { raft, deadline, .. }: Admin<'_>,
    roster: &mut LockedRoster<'_>,
    request: &ChangeRequest,
    mut change: MembershipChange,
    report: LevelReport,
) -> Result<NodeId, AdminError> {
    while let Some(claim) = roster.read().prepare_change(request, &mut change) {
        let outcome = roster.propose(claim).await;
        if !matches!(outcome, Outcome::Applied { .. }) {
            return Err(AdminError::of_proposal(&outcome));
        }
    }
    let (id, status) = (subject_of(&change), raft.handle.status());
    if let Add { member, .. } = &change {
        node_names::register([(id, &*member.name)]);
    }
    let result = raft.handle.admit(change, report, Some(deadline)).await;
    result.map(|_| id).map_err(|it| explain_failure(&status.core.membership, it))
}

fn subject_of(change: &MembershipChange) -> NodeId {
    let (Add { id, .. } | Update { id, .. } | Promote(id) | Remove(id)) = change;
    *id
}

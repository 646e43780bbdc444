//! Places for members that do not run yet, on the leader. `kv_service::store::reservations` has the
//! rules.

use std::time::Instant;

use kv_client::json::members::AddMemberRequest;
use kv_service::admin::members::parse_address;
use kv_service::admin::{AdminError, Refusal};
use kv_service::store::command::Reply;
use kv_service::store::reservations::ReservationCommand::{self, Cancel, Claim, Move, Reserve};
use kv_service::store::reservations::{Reservation, ReservationStep, member_at};
use raft_core::membership::MEMBERS_MAX;
use raft_core::node::random_bits;
use raft_core::proposals::Outcome;

use super::leader;
use crate::admin::Admin;
use crate::node::KvNode;

/// Returns the id of the new reservation.
pub async fn reserve(
    admin: Admin<'_>,
    address: String,
    is_learner: bool,
) -> Result<u64, AdminError> {
    check_unused(admin, &address)?;
    let id = random_bits();
    propose(admin, Reserve(id, address, is_learner)).await.map(|()| id)
}

pub async fn change_address(admin: Admin<'_>, id: u64, address: String) -> Result<(), AdminError> {
    if admin.raft.store.reservations().get(id).is_some_and(|it| it.address == address) {
        return Ok(());
    }
    check_unused(admin, &address)?;
    propose(admin, Move(id, address)).await
}

pub async fn cancel(admin: Admin<'_>, id: u64) -> Result<(), AdminError> {
    propose(admin, Cancel(id, None)).await
}

pub async fn carry_out(
    node: &KvNode,
    step: ReservationStep,
    deadline: Instant,
) -> Result<(), AdminError> {
    let admin = Admin::new(node, deadline)?;
    match step {
        ReservationStep::Propose(command) => propose(admin, command).await,
        ReservationStep::Invite(id, Reservation { address, is_learner, .. }) => {
            let request = AddMemberRequest { address, id: None, voter: !is_learner };
            propose(admin, Claim(id, leader::add(admin, request).await?.0)).await
        }
    }
}

fn check_unused(admin: Admin<'_>, address: &str) -> Result<(), AdminError> {
    parse_address("address", address)?;
    let membership = &admin.raft.handle.status().core.membership;
    if member_at(membership, address).is_some()
        || admin.raft.store.reservations().is_pending(address)
    {
        return Err(Refusal::InUse.because(format!("{address} is taken.")));
    }
    Ok(())
}

async fn propose(admin: Admin<'_>, command: ReservationCommand) -> Result<(), AdminError> {
    match admin.raft.handle.propose(command.encode(), Some(admin.deadline)).await {
        Outcome::Applied { reply: Reply::Transaction(it), .. } if it.succeeded => Ok(()),
        Outcome::Applied { .. } => Err(Refusal::NotAdmitted.because(format!(
            "The members have changed meanwhile, or there are {MEMBERS_MAX} already: list them."
        ))),
        outcome => Err(AdminError::of_proposal(&outcome)),
    }
}

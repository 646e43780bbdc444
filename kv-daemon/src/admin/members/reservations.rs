//! Places for members that do not run yet, on the leader. [`Roster`] has the rules.

use std::time::Instant;

use kv_service::admin::AdminError;
use kv_service::internal::Roster;
use kv_service::store::reservations::{ReservationCommand, ReservationStep};
use raft_core::node::random_bits;

use super::leader;
use crate::admin::Admin;
use crate::node::{KvNode, RunningRaft};

pub fn roster(raft: &RunningRaft) -> Roster {
    Roster::new(raft.store.reservations(), raft.handle.status().core.membership.clone())
}

/// Returns the id of the new reservation.
pub async fn reserve(
    admin: Admin<'_>,
    address: String,
    is_learner: bool,
) -> Result<u64, AdminError> {
    let id = random_bits();
    propose(admin, Some(roster(admin.raft).reserve(id, address, is_learner)?)).await.map(|()| id)
}

pub async fn change_address(admin: Admin<'_>, id: u64, address: String) -> Result<(), AdminError> {
    propose(admin, roster(admin.raft).change_address(id, address)?).await
}

pub async fn cancel(admin: Admin<'_>, id: u64) -> Result<(), AdminError> {
    propose(admin, Some(ReservationCommand::Cancel(id, None))).await
}

pub async fn carry_out(
    node: &KvNode,
    step: ReservationStep,
    deadline: Instant,
) -> Result<(), AdminError> {
    let admin = Admin::new(node, deadline)?;
    let command = match step {
        ReservationStep::Propose(command) => Some(command),
        ReservationStep::Invite(id, invited) => {
            let added = leader::commit(admin, Roster::invitation(&invited)).await?;
            added.and_then(|node| roster(admin.raft).claim(id, &invited, node))
        }
    };
    propose(admin, command).await
}

async fn propose(admin: Admin<'_>, command: Option<ReservationCommand>) -> Result<(), AdminError> {
    let Some(command) = command else { return Ok(()) };
    Roster::explain(&admin.raft.handle.propose(command.encode(), Some(admin.deadline)).await)
}

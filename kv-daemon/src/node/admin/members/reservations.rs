//! Places for members that do not run yet, on the leader. [`Roster`] has the rules.

use std::time::Instant;

use kv_service::admin::AdminError;
use kv_service::admin::roster::Roster;
use kv_service::store::reservations::{ReservationCommand, ReservationStep};
use raft_core::node::random_bits;

use super::leader;
use super::roster_lock::LockedRoster;
use crate::node::access::client::Client;
use crate::node::admin::{Admin, Arrival};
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
    admin.node.check_may_have_peers().map_err(AdminError::Failed)?;
    let id = random_bits();
    propose(admin, |roster| roster.reserve(id, address, is_learner).map(Some)).await.map(|()| id)
}

pub async fn change_address(admin: Admin<'_>, id: u64, address: String) -> Result<(), AdminError> {
    propose(admin, |roster| roster.change_address(id, address)).await
}

pub async fn cancel(admin: Admin<'_>, id: u64) -> Result<(), AdminError> {
    propose(admin, |roster| roster.cancel(id).map(Some)).await
}

pub(in crate::node) async fn carry_out(
    node: &KvNode,
    step: ReservationStep,
    deadline: Instant,
) -> Result<(), AdminError> {
    let client = Client::trusted();
    let admin = Admin::new(Arrival::local(node, &client, deadline))?;
    match step {
        ReservationStep::Propose(command) => propose(admin, |_| Ok(Some(command))).await,
        ReservationStep::Invite(id, invited) => leader::invite(admin, id, &invited).await,
    }
}

async fn propose(
    admin: Admin<'_>,
    decide: impl FnOnce(Roster) -> Result<Option<ReservationCommand>, AdminError>,
) -> Result<(), AdminError> {
    admin.node.require_floor().map_err(AdminError::not_applied)?;
    let mut roster = LockedRoster::acquire(admin).await?;
    let Some(command) = decide(roster.read())? else { return Ok(()) };
    Roster::explain(&roster.propose(command).await)
}

//! Changes the members of this cluster, and transfers the leadership. Any node takes these calls: a
//! follower forwards them, and the leader makes the change and waits for its effect.

mod leader;
pub mod reservations;
mod roster_lock;
pub mod status;

use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::{Method, StatusCode};
use kv_api::failure::Reason;
use kv_api::json::members::{
    AddMemberRequest, TransferLeaderRequest, TransferredLeader, UpdateMemberRequest,
};
use kv_api::json::status::MemberStatus;
use kv_service::admin::{AdminError, members};
use raft_core::cluster::{Contact, Input};
use raft_core::types::NodeId;
use tokio::time::{sleep, timeout_at};

use self::status::member_status;
use super::Admin;
use super::forward::{decode, encode};
use crate::node::name_of;
use crate::transport::discovery::NodeAnswer;

/// How often a call that waits checks whether the change is complete.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The result of a change that the cluster has accepted.
pub struct Changed {
    /// `None` after a removal.
    pub member: Option<MemberStatus>,
    /// Whether the member has its requested role (voter or read replica) by now, or is gone.
    pub is_complete: bool,
}

impl Changed {
    fn from_leader(answer: &NodeAnswer) -> Result<Changed, AdminError> {
        let member = if answer.body.is_empty() { None } else { Some(decode(answer)?) };
        Ok(Changed { member, is_complete: answer.status != StatusCode::ACCEPTED })
    }
}

/// Adds the node at an address.
pub async fn add(
    admin: Admin<'_>,
    request: AddMemberRequest,
    should_wait: bool,
) -> Result<Changed, AdminError> {
    admin.node.check_may_have_peers().map_err(AdminError::Failed)?;
    let target = if should_wait { "/cluster/nodes?wait" } else { "/cluster/nodes" };
    if let Some(answer) = admin.forward(Method::POST, target, encode(&request)).await? {
        return Changed::from_leader(&answer);
    }
    let id = leader::add(admin, request).await?;
    Ok(wait_for_role(admin, id, should_wait).await)
}

/// Changes the address of a member, or makes a read replica a voter.
pub async fn update(
    admin: Admin<'_>,
    name_or_id: &str,
    request: UpdateMemberRequest,
    should_wait: bool,
) -> Result<Changed, AdminError> {
    let target = format!("/cluster/nodes/{name_or_id}{}", if should_wait { "?wait" } else { "" });
    report_address(admin, name_or_id, request.address.clone());
    if let Some(answer) = admin.forward(Method::PATCH, &target, encode(&request)).await? {
        return Changed::from_leader(&answer);
    }
    let id = leader::update(admin, name_or_id, request).await?;
    Ok(wait_for_role(admin, id, should_wait).await)
}

/// A member that has moved announces its address in this way. If there is no leader to record it, that
/// member may be the one whose vote is missing, so the driver has to look for it there.
fn report_address(admin: Admin<'_>, name_or_id: &str, address: Option<String>) {
    let status = admin.raft.handle.status();
    if status.leader().is_none() {
        let id = members::require(&status.core.membership, name_or_id).ok();
        let contact = Contact { cluster: admin.raft.cluster, address, id, expects_member: false };
        admin.node.step_driver(Input::Contact(contact));
    }
}

/// Removes a member, and waits until it is gone or the deadline has come.
pub async fn remove(
    admin: Admin<'_>,
    name_or_id: &str,
    must_exist: bool,
) -> Result<Changed, AdminError> {
    let target =
        format!("/cluster/nodes/{name_or_id}{}", if must_exist { "?existing" } else { "" });
    if let Some(answer) = admin.forward(Method::DELETE, &target, Bytes::new()).await? {
        return Changed::from_leader(&answer);
    }
    let leaving = leader::remove(admin, name_or_id, must_exist).await?;
    let is_member = |id| admin.raft.handle.status().core.committed_membership.contains(id);
    while leaving.is_some_and(is_member) && Instant::now() < admin.deadline {
        sleep(CHANGE_POLL_INTERVAL).await;
    }
    Ok(Changed { member: None, is_complete: !leaving.is_some_and(is_member) })
}

/// Returns once the chosen node leads.
pub async fn transfer_leadership(
    admin: Admin<'_>,
    request: TransferLeaderRequest,
) -> Result<TransferredLeader, AdminError> {
    if let Some(answer) = admin.forward(Method::POST, "/cluster/leader", encode(&request)).await? {
        return decode(&answer);
    }
    let (status, me) = (admin.raft.handle.status(), admin.node.me.node_id);
    let target = request.id.map(|it| members::require(&status.core.membership, &it)).transpose()?;
    if target == Some(me) {
        // It changes no leader, but makes this one hold the lead against higher priorities.
        drop(admin.raft.handle.transfer_leadership(target));
        return Ok(TransferredLeader { id: name_of(&status, me), changed: false });
    }
    let transfer = timeout_at(admin.deadline.into(), admin.raft.handle.transfer_leadership(target));
    let id = name_of(&status, transfer.await.map_err(|_| Reason::Deadline)??);
    log::info!("transferred leadership to {id} on request");
    Ok(TransferredLeader { id, changed: true })
}

/// If `should_wait`, waits until the member has its requested role or the deadline has come. Stops
/// early if the member can get the role only after another node is added.
async fn wait_for_role(admin: Admin<'_>, id: NodeId, should_wait: bool) -> Changed {
    loop {
        let status = admin.raft.handle.status();
        let has_role = members::has_requested_role(&status.core.committed_membership, id);
        let member = member_status(admin.node, admin.raft, id);
        let is_complete = has_role || member.is_none();
        let needs_another_node = member.as_ref().is_some_and(|it| it.waiting_reason.is_some());
        if has_role || needs_another_node || !should_wait || admin.deadline <= Instant::now() {
            return Changed { member, is_complete };
        }
        sleep(CHANGE_POLL_INTERVAL).await;
    }
}

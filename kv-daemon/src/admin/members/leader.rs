//! What the leader does to change the members: it asks the node for its hello, checks that the
//! change is allowed, and proposes it. `raft_core` has the rules.

use std::time::{Duration, Instant};

use kv_client::json::members::{AddMemberRequest, UpdateMemberRequest};
use kv_client::tls::ClientTls;
use kv_service::admin::members::{
    self, explain_failure, no_member_error, no_quorum_error, node_id_hex,
};
use kv_service::admin::{AdminError, Refusal, to_sentence};
use kv_service::request::Reason;
use raft_core::bootstrap::{Hello, PeerSpec, admit, check_removal};
use raft_core::consensus::event::MembershipChange;
use raft_core::membership::{LearnerGoal, Member};
use raft_core::types::NodeId;

use crate::admin::{Admin, upgrade};
use crate::cluster::discovery;
use crate::node::{RunningRaft, name_of};
use crate::telemetry::log_lines::node_names;

/// How long the leader waits for answers from the remaining voters before it removes a voter.
const VOTER_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub async fn add(admin: Admin<'_>, request: AddMemberRequest) -> Result<NodeId, AdminError> {
    let Admin { node, raft, deadline, .. } = admin;
    let address = &request.address;
    let hello = fetch_hello(address, node.tls.between_nodes.as_deref()).await?;
    let (name, id) = (&hello.identity.name, hello.identity.node_id);
    if let Some(wanted) = request.id.filter(|wanted| *wanted != *name && *wanted != node_id_hex(id))
    {
        let detail =
            format!("The node at {address} is {name} ({}), not {wanted}.", node_id_hex(id));
        return Err(Refusal::AnotherNode.because(detail));
    }
    let node_status = raft.handle.status();
    let now = raft.handle.now();
    let silent_for = |id| node_status.core.silent_for(id, now);
    let membership = &node_status.core.membership;
    let admission = admit(&hello, raft.cluster, membership, request.voter, silent_for);
    let (member, goal) =
        admission.map_err(|why| Refusal::NotAdmitted.because(to_sentence(&why)))?;
    if !request.voter && membership.is_voter(id) {
        return Err(demotion_error());
    }
    let report = upgrade::prepare_joining_node(node, raft, (&hello.identity, address)).await;
    let report = report.map_err(|why| Refusal::NotAdmitted.because(to_sentence(&why)))?;
    if let LearnerGoal::Replacement(replaced_id) = goal {
        log::warn!(
            "{} takes the place of {}, which has not answered for {} s",
            hello.identity,
            name_of(&node_status, replaced_id),
            silent_for(replaced_id).as_secs()
        );
    }
    node_names::register([(id, &*member.name)]);
    let change = MembershipChange::Add { id, member, goal };
    let result = raft.handle.admit(change, report, Some(deadline)).await;
    result.map_err(|it| explain_failure(&raft.handle.status().core.membership, it))?;
    Ok(id)
}

pub async fn update(
    admin: Admin<'_>,
    name_or_id: &str,
    request: UpdateMemberRequest,
) -> Result<NodeId, AdminError> {
    let Admin { node, raft, deadline, .. } = admin;
    let node_status = raft.handle.status();
    let id = members::require(&node_status.core.membership, name_or_id)?;
    if request.voter == Some(false) && node_status.core.membership.is_voter(id) {
        return Err(demotion_error());
    }
    if let Some(address) = request.address {
        let identity = fetch_hello(&address, node.tls.between_nodes.as_deref()).await?.identity;
        if identity.node_id != id {
            let detail = format!("The node at {address} is {identity}, not this member.");
            return Err(Refusal::AnotherNode.because(detail));
        }
        let member = Member { name: identity.name, address: identity.address };
        commit_change(raft, MembershipChange::Update { id, member }, deadline).await?;
    }
    if request.voter == Some(true) {
        commit_change(raft, MembershipChange::Promote(id), deadline).await?;
    }
    Ok(id)
}

/// Begins a removal. Returns `None` if there is no such member.
pub async fn remove(
    admin: Admin<'_>,
    name_or_id: &str,
    must_exist: bool,
) -> Result<Option<NodeId>, AdminError> {
    let Admin { raft, deadline, .. } = admin;
    let status_before = raft.handle.status();
    let Some(id) = members::find(&status_before.core.membership, name_or_id)? else {
        // This node may have been deposed without knowing it, and the new leader may have added the
        // member. So pass a read barrier, which brings this node up to date, and look again. If the
        // member appears, or the barrier fails, tell the client that nothing was applied.
        let barrier = raft.handle.read_barrier(Some(deadline)).await;
        let status_after = raft.handle.status();
        return match (barrier, members::find(&status_after.core.membership, name_or_id)?) {
            (Err(_), _) | (_, Some(_)) => Err(AdminError::not_applied(Reason::NoLeader)),
            (Ok(_), None) if must_exist => {
                Err(no_member_error(&status_after.core.membership, name_or_id))
            }
            (Ok(_), None) => Ok(None),
        };
    };
    check_majority_without(raft, id, deadline).await?;
    commit_change(raft, MembershipChange::Remove(id), deadline).await?;
    log::info!("removing {} on request", name_of(&status_before, id));
    Ok(Some(id))
}

/// Asks the node at `address` (`host:port`) for its hello: its identity and its state.
async fn fetch_hello(address: &str, tls: Option<&ClientTls>) -> Result<Hello, AdminError> {
    if let Err(why) = address.parse::<PeerSpec>() {
        return Err(Refusal::Invalid.because(format!("`address`: {why}.")));
    }
    discovery::fetch_hello(address, tls).await.map_err(|why| {
        Refusal::NoAnswer.because(format!("No node answers at {address} ({why}). Start it first."))
    })
}

/// Checks that the cluster keeps a majority without the node `leaving_id`: waits until enough of
/// the remaining voters have answered the leader since this request arrived.
async fn check_majority_without(
    raft: &RunningRaft,
    leaving_id: NodeId,
    deadline: Instant,
) -> Result<(), AdminError> {
    let (asked_at, give_up_at) =
        (raft.handle.now(), deadline.min(Instant::now() + VOTER_ANSWER_TIMEOUT));
    loop {
        let status = raft.handle.status();
        let has_answered = |id| status.has_answered_since(id, asked_at);
        let Err(shortfall) = check_removal(&status.core.membership, leaving_id, has_answered)
        else {
            return Ok(());
        };
        if give_up_at <= Instant::now() {
            return Err(no_quorum_error(shortfall.voters, shortfall.needed, shortfall.answered));
        }
        tokio::time::sleep(VOTER_POLL_INTERVAL).await;
    }
}

/// Proposes a membership change, and waits until it is committed. Only the leader can do this.
async fn commit_change(
    raft: &RunningRaft,
    change: MembershipChange,
    deadline: Instant,
) -> Result<(), AdminError> {
    let result = raft.handle.change_membership(change, Some(deadline)).await;
    result.map(drop).map_err(|it| explain_failure(&raft.handle.status().core.membership, it))
}

fn demotion_error() -> AdminError {
    let detail = "A voter cannot become a read replica. Remove the node, and add it again as one.";
    Refusal::Demotion.because(detail)
}

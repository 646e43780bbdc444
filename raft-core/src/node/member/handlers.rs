//! What a member answers to the requests of other nodes. The rules for adding and removing a node
//! are in the modules `bootstrap` and `consensus`.

use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::protocol::{Answer, Caller, Request};
use super::{
    MEMBER_CHANGE_ANSWER_TIMEOUT, MEMBER_CHANGE_TIMEOUT, MemberNode, STATUS_POLL_INTERVAL,
};
use crate::bootstrap::{Identity, MissingMajority, PeerSpec, admit, check_removal};
use crate::consensus::event::{MembershipChange, MembershipRefusal};
use crate::level::LevelReport;
use crate::membership::LearnerGoal;
use crate::node::{Handle, UpgradeError, lock, upgrade};
use crate::replica::MembershipFailure;
use crate::state_machine::StateMachine;
use crate::transport::{Endpoint, MemberTransport};
use crate::types::NodeId;

/// Before a voter is removed, how long to wait for answers from the remaining voters.
const VOTER_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn answer_request<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    request: Request,
    commands: Vec<Bytes>,
) -> Answer {
    match request {
        Request::Hello(caller) => {
            caller.into_iter().for_each(|caller| record_caller(member, caller));
            Answer::Hello(member.hello().into())
        }
        Request::Admit { node, wants_to_vote, is_forwarded } => {
            add_member(member, node, wants_to_vote, is_forwarded)
        }
        Request::Remove { leader, id } => remove_member(member, leader, id),
        Request::PrepareLevel { node, .. } if node != member.me.node_id => {
            Answer::TryLater(format!("the node at this address is {}", member.me))
        }
        Request::PrepareLevel { level, .. } => match member.level_mark.prepare(level) {
            Ok(it) => Answer::Levels { level_max: it.level_max(), prepared: it.prepared() },
            Err(why) => Answer::TryLater(why.to_string()),
        },
        Request::FinishUpgrade { leader } => finish_upgrade(member, leader),
        Request::AppendCommands { leader, .. } => {
            match node_if_id_matches(member, leader).map(|it| it.append_commands(commands)) {
                Some(Ok(positions)) => Answer::Appended(positions),
                // The commands might have been appended despite the error. It is still safe to
                // answer `Refused`, because the node that forwarded the commands treats this answer
                // as "outcome unknown".
                Some(Err(why)) => Answer::Refused(why.to_string()),
                None => not_leader_answer(member),
            }
        }
    }
}

/// Records the caller's address, unless the caller belongs to another cluster.
///
/// Also detects a lost disk. `caller.expects_member` means that the caller's cluster has a member
/// at this node's address. If this node nevertheless belongs to no cluster, it has either lost its
/// disk or not finished forming or joining that cluster. `bootstrap` is then told, so that this
/// node does not form a second cluster.
fn record_caller<S: StateMachine, T: MemberTransport>(member: &MemberNode<S, T>, caller: Caller) {
    match (member.cluster.get(), &member.bootstrap) {
        (Some(cluster), _) if *cluster != caller.cluster => {
            if caller.expects_member {
                member.warn_about_foreign_caller(&caller);
            }
            return;
        }
        (None, Some(bootstrap)) if caller.expects_member => {
            let peer = PeerSpec { name: None, address: caller.identity.address.clone() };
            lock(bootstrap).record_member_contact(member.clock.now(), peer);
        }
        _ => {}
    }
    member.record_address(caller.identity.node_id, caller.identity.address);
}

/// Adds `new_node` to the cluster if this node is the leader. Otherwise forwards the request to the
/// leader, unless the request was already forwarded.
fn add_member<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    new_node: Identity,
    wants_to_vote: bool,
    is_forwarded: bool,
) -> Answer {
    let (Some(node), Some(cluster)) = (member.node.get(), member.cluster.get()) else {
        return not_leader_answer(member);
    };
    match node.status().leader() {
        Some(leader) if leader == node.id() => {}
        Some(leader) if !is_forwarded => {
            let request = Request::Admit { node: new_node, wants_to_vote, is_forwarded: true };
            let answer = member.ask_member(leader, &request, &[], MEMBER_CHANGE_ANSWER_TIMEOUT / 2);
            return answer.unwrap_or_else(|why| {
                Answer::TryLater(format!("forwarding to the leader failed: {why}"))
            });
        }
        _ => {
            return Answer::TryLater(
                "the cluster has no leader: start a majority of its members".into(),
            );
        }
    }
    let (id, address) = (new_node.node_id, &new_node.address);
    let hello = match member.request_hello(address, false) {
        Ok(hello) if hello.identity.node_id == id => hello,
        Ok(hello) => {
            return Answer::Refused(format!("the node at {address} is {}", hello.identity));
        }
        Err(why) => return Answer::TryLater(format!("the leader cannot reach {address}: {why}")),
    };
    let (status, now) = (node.status(), node.now());
    // This node might have lost its leadership during the hello request. `admit` needs to know how
    // long each member has been silent, and only the leader knows that.
    if !status.is_leader() {
        return not_leader_answer(member);
    }
    let silent_for = |id| status.core.silent_for(id, now);
    match admit(&hello, *cluster, &status.core.membership, wants_to_vote, silent_for) {
        Ok((new_member, goal)) => {
            let report = match prepare_joining_node(member, &new_node) {
                Ok(report) => report,
                Err(why) => return Answer::TryLater(why),
            };
            if let LearnerGoal::Replacement(replaced_id) = goal {
                log::warn!("{new_node} replaces {replaced_id}, which no longer answers");
            }
            change_membership(node, MembershipChange::Add { id, member: new_member, goal }, report)
        }
        Err(why) => Answer::TryLater(why),
    }
}

/// Makes a node that wants to join prepare the level that this node has prepared.
fn prepare_joining_node<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    node: &Identity,
) -> Result<LevelReport, String> {
    let level = member.level_mark.report().prepared();
    if level == 0 {
        return Ok(LevelReport::default());
    }
    let report = member.request_level(&node.address, node.node_id, level)?;
    report.check_can_join(&node.to_string(), level).map(|()| report)
}

/// Raises the level of the cluster. Does nothing unless this node has the id `leader`.
pub(super) fn finish_upgrade<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    leader: NodeId,
) -> Answer {
    let Some(node) = node_if_id_matches(member, leader) else { return not_leader_answer(member) };
    let ask = |id, level| {
        let address = member.address_of(id).ok_or("its address is not known yet")?;
        member.request_level(&address, id, level)
    };
    match upgrade::finish_on_leader(node, ask) {
        Ok(level) => Answer::Upgraded(level),
        Err(UpgradeError::Refused(why)) => Answer::Refused(why),
        Err(UpgradeError::Unknown(why)) => Answer::TryLater(why),
    }
}

/// Removes the member `id` and waits until the change is complete. `leader` is the node that the
/// request was meant for. Does nothing unless this node has that id and is the leader.
pub(super) fn remove_member<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    leader: NodeId,
    id: NodeId,
) -> Answer {
    let Some(node) = node_if_id_matches(member, leader) else { return not_leader_answer(member) };
    let (started_at, asked_at) = (Instant::now(), node.now());
    // A read barrier confirms that this node still leads, and so knows the newest membership.
    // Otherwise a newer leader might have added `id`, and we would report `id` as already removed.
    if node.read_barrier(Some(started_at + MEMBER_CHANGE_TIMEOUT)).wait().is_err() {
        return not_leader_answer(member);
    }
    // Wait until a majority of the voters that would remain has answered. Without such a majority,
    // the cluster could commit nothing after the removal.
    loop {
        let status = node.status();
        if !status.is_leader() {
            return not_leader_answer(member);
        }
        let has_answered = |id| status.has_answered_since(id, asked_at);
        match check_removal(&status.core.membership, id, has_answered) {
            Ok(())
                if !status.core.committed_membership.contains(id)
                    && !status.core.membership.contains(id) =>
            {
                return Answer::Done;
            }
            Ok(()) => break,
            Err(MissingMajority { voters, needed, answered })
                if VOTER_ANSWER_TIMEOUT <= started_at.elapsed() =>
            {
                return Answer::Refused(
                    MembershipRefusal::NoQuorum { voters, needed, reachable: answered }.to_string(),
                );
            }
            Err(_) => thread::sleep(STATUS_POLL_INTERVAL),
        }
    }
    match change_membership(node, MembershipChange::Remove(id), LevelReport::default()) {
        // So far only the joint membership (old and new voters) is committed. The leader still has
        // to commit the membership without `id`.
        Answer::Done if node.status().core.committed_membership.contains(id) => {
            Answer::TryLater("the removal is still in progress".to_owned())
        }
        answer => answer,
    }
}

fn change_membership<S: StateMachine>(
    node: &Handle<S>,
    change: MembershipChange,
    report: LevelReport,
) -> Answer {
    use MembershipRefusal::{InUse, LastVoter, NoQuorum, TooMany};
    match node.admit(change, report, Some(Instant::now() + MEMBER_CHANGE_TIMEOUT)).wait() {
        Ok(_) => Answer::Done,
        Err(MembershipFailure::Refused(
            why @ (InUse { .. } | TooMany { .. } | LastVoter | NoQuorum { .. }),
        )) => Answer::Refused(why.to_string()),
        Err(why) => Answer::TryLater(why.to_string()),
    }
}

/// Returns this node's handle if the node is running and its id is `leader`. The sender of a
/// request sets `leader` to the node that it believes to be the leader.
fn node_if_id_matches<S: StateMachine, T>(
    member: &MemberNode<S, T>,
    leader: NodeId,
) -> Option<&Handle<S>> {
    member.node.get().filter(|node| node.id() == leader)
}

fn not_leader_answer<S: StateMachine, T>(member: &MemberNode<S, T>) -> Answer {
    Answer::TryLater(format!("{} is not the leader", member.me))
}

//! What a member answers to the requests of other nodes. Whether a node is added or removed is
//! decided in `bootstrap` and `consensus`.

use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::protocol::{Answer, Caller, Request};
use super::{CHANGE_ANSWER_TIMEOUT, CHANGE_TIMEOUT, CHECK_INTERVAL, MemberNode};
use crate::bootstrap::{Identity, MissingMajority, PeerSpec, admit, check_removal};
use crate::consensus::event::{MembershipChange, MembershipRefusal};
use crate::membership::LearnerGoal;
use crate::node::{Handle, lock};
use crate::replica::MembershipFailure;
use crate::state_machine::StateMachine;
use crate::transport::MemberTransport;
use crate::types::NodeId;

/// Before a voter is removed, how long to wait for answers from the remaining voters.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn answer<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    request: Request,
    commands: Vec<Bytes>,
) -> Answer {
    match request {
        Request::Hello(caller) => {
            caller.into_iter().for_each(|caller| record_caller(member, caller));
            Answer::Hello(member.hello().into())
        }
        Request::Admit { node, votes, is_forwarded } => add(member, node, votes, is_forwarded),
        Request::Remove { leader, id } => remove(member, leader, id),
        Request::AppendCommands { leader, .. } => {
            match node_if_id(member, leader).map(|it| it.append_commands(commands)) {
                Some(Ok(positions)) => Answer::Appended(positions),
                // The commands might have been appended. The sender treats `Refused` as an unknown
                // outcome.
                Some(Err(why)) => Answer::Refused(why.to_string()),
                None => not_leader(member),
            }
        }
    }
}

/// Records the caller's address. Also detects a lost disk: this node belongs to no cluster, but the
/// caller's cluster has a member at this address.
fn record_caller<S: StateMachine, T: MemberTransport>(member: &MemberNode<S, T>, caller: Caller) {
    match (member.cluster.get(), &member.bootstrap) {
        (Some(cluster), _) if *cluster != caller.cluster => {
            if caller.expects_member {
                member.report_foreign_caller(&caller);
            }
            return;
        }
        (None, Some(bootstrap)) if caller.expects_member => {
            let peer = PeerSpec { name: None, address: caller.identity.address.clone() };
            lock(bootstrap).record_caller(member.clock.now(), peer);
        }
        _ => {}
    }
    member.record_address(caller.identity.node_id, caller.identity.address);
}

/// Adds the node `new` if this node is the leader. Otherwise forwards the request to the leader,
/// unless it was already forwarded.
fn add<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    new: Identity,
    votes: bool,
    is_forwarded: bool,
) -> Answer {
    let (Some(node), Some(cluster)) = (member.node.get(), member.cluster.get()) else {
        return not_leader(member);
    };
    match node.status().leader() {
        Some(leader) if leader == node.id() => {}
        Some(leader) if !is_forwarded => {
            let request = Request::Admit { node: new, votes, is_forwarded: true };
            let answer = member.ask_member(leader, &request, &[], CHANGE_ANSWER_TIMEOUT / 2);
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
    let (id, address) = (new.node_id, &new.address);
    let hello = match member.request_hello(address, false) {
        Ok(hello) if hello.identity.node_id == id => hello,
        Ok(hello) => {
            return Answer::Refused(format!("the node at {address} is {}", hello.identity));
        }
        Err(why) => return Answer::TryLater(format!("the leader cannot reach {address}: {why}")),
    };
    let (status, now) = (node.status(), node.now());
    // Only the leader knows how long a member has been silent.
    if !status.is_leader() {
        return not_leader(member);
    }
    let silent_for = |id| status.core.silent_for(id, now);
    match admit(&hello, *cluster, &status.core.membership, votes, silent_for) {
        Ok((member, goal)) => {
            if let LearnerGoal::Replacement(old) = goal {
                log::warn!("{new} replaces {old}, which no longer answers");
            }
            change(node, MembershipChange::Add { id, member, goal })
        }
        Err(why) => Answer::TryLater(why),
    }
}

/// Removes a member if this node is `leader`, and waits until the change is complete.
pub(super) fn remove<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    leader: NodeId,
    id: NodeId,
) -> Answer {
    let Some(node) = node_if_id(member, leader) else { return not_leader(member) };
    let (began, asked_at) = (Instant::now(), node.now());
    // Confirm that our membership is current: a newer leader might have added `id`.
    if node.read_barrier(Some(began + CHANGE_TIMEOUT)).wait().is_err() {
        return not_leader(member);
    }
    loop {
        let status = node.status();
        if !status.is_leader() {
            return not_leader(member);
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
            Err(MissingMajority { voters, needed, reached })
                if VOTERS_TIMEOUT <= began.elapsed() =>
            {
                return Answer::Refused(
                    MembershipRefusal::NoQuorum { voters, needed, reached }.to_string(),
                );
            }
            Err(_) => thread::sleep(CHECK_INTERVAL),
        }
    }
    match change(node, MembershipChange::Remove(id)) {
        // So far only the joint membership (old and new voters) is committed. The leader still has
        // to commit the membership without `id`.
        Answer::Done if node.status().core.committed_membership.contains(id) => {
            Answer::TryLater("the removal is still in progress".to_owned())
        }
        answer => answer,
    }
}

fn change<S: StateMachine>(node: &Handle<S>, change: MembershipChange) -> Answer {
    use MembershipRefusal::{InUse, LastVoter, NoQuorum, TooMany};
    match node.change_membership(change, Some(Instant::now() + CHANGE_TIMEOUT)).wait() {
        Ok(_) => Answer::Done,
        Err(MembershipFailure::Refused(
            why @ (InUse { .. } | TooMany { .. } | LastVoter | NoQuorum { .. }),
        )) => Answer::Refused(why.to_string()),
        Err(why) => Answer::TryLater(why.to_string()),
    }
}

/// Returns this node's handle if it is running and its id is `leader`. The sender sets `leader` to
/// the node that it believes is the leader.
fn node_if_id<S: StateMachine, T>(member: &MemberNode<S, T>, leader: NodeId) -> Option<&Handle<S>> {
    member.node.get().filter(|node| node.id() == leader)
}

fn not_leader<S: StateMachine, T>(member: &MemberNode<S, T>) -> Answer {
    Answer::TryLater(format!("{} is not the leader", member.me))
}

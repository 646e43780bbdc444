//! What a member answers to the requests of other nodes. The rules for adding and removing a node
//! are in the module `cluster`.

use std::thread;
use std::time::Instant;

use bytes::Bytes;

use super::MemberNode;
use super::protocol::{Answer, Request};
use crate::bootstrap::Identity;
use crate::cluster::{Change, ChangeError, ChangeInput, ChangeRequest, ChangeStep, RaftView};
use crate::consensus::event::MembershipRefusal;
use crate::integrity::Findings;
use crate::node::{Handle, UpgradeError, lock, upgrade};
use crate::replica::MembershipFailure;
use crate::state_machine::StateMachine;
use crate::storage::types_file;
use crate::transport::{Endpoint, MemberTransport};
use crate::typed::StoredTypes;
use crate::types::{LogPosition, NodeId, Time};

pub(super) fn answer_request<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    request: Request,
    commands: Vec<Bytes>,
) -> Bytes {
    let answer = match request {
        Request::Repair(query) => return member.answer_repair(&query),
        Request::Hello(caller) => {
            caller.into_iter().for_each(|caller| member.on_caller(caller));
            let status = member.node.get().map(Handle::status);
            Answer::Hello(lock(&member.driver).hello(status.as_ref().map(|it| &it.core)).into())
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
        Request::StoredTypes => match types_file::load(&*member.disk, &Findings::default()) {
            Ok(types) if types == StoredTypes::default() => {
                Answer::StoredTypes(member.types.clone().unwrap_or(types))
            }
            Ok(types) => {
                let snapshot = member.node.get().map(|node| node.status().core.snapshot);
                Answer::StoredTypes(types.in_use(snapshot != Some(LogPosition::ORIGIN)))
            }
            Err(why) => Answer::TryLater(why.to_string()),
        },
        Request::FinishUpgrade { leader } => finish_upgrade(member, leader),
        Request::AppendCommands { leader, .. } => {
            let commands = commands.into_iter().map(|command| (command, None)).collect();
            match node_if_id_matches(member, leader).map(|it| it.append_commands(commands)) {
                Some(Ok(positions)) => Answer::Appended(positions),
                // The commands might have been appended despite the error. It is still safe to
                // answer `Refused`, because the node that forwarded the commands treats this answer
                // as "outcome unknown".
                Some(Err(why)) => Answer::Refused(why.to_string()),
                None => not_leader_answer(member),
            }
        }
    };
    answer.encode()
}

/// Adds `new_node` to the cluster if this node is the leader. Otherwise forwards the request to the
/// leader, unless the request was already forwarded.
fn add_member<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    new_node: Identity,
    wants_to_vote: bool,
    is_forwarded: bool,
) -> Answer {
    let Some(node) = member.node.get() else {
        return not_leader_answer(member);
    };
    let status = node.status();
    match status.leader() {
        Some(leader) if leader == node.id() => {}
        Some(leader) if !is_forwarded => {
            let request = Request::Admit { node: new_node, wants_to_vote, is_forwarded: true };
            let timeout = member.member_change_answer_timeout() / 2;
            let answer = member.ask_member(leader, &request, &[], timeout);
            return answer.unwrap_or_else(|why| {
                Answer::TryLater(format!("forwarding to the leader failed: {why}"))
            });
        }
        _ => return Answer::TryLater(lock(&member.driver).why_no_leader(&status.core.membership)),
    }
    let (address, expected) = (new_node.address, Some(format!("{:016x}", new_node.node_id.0)));
    change_members(member, node, ChangeRequest::Add { address, expected, wants_to_vote })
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
    match upgrade::finish_on_leader(node, member.upgrade_timeout(), ask) {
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
    match change_members(member, node, ChangeRequest::Remove(Some(id))) {
        // So far only the joint membership (old and new voters) is committed. The leader still has
        // to commit the membership without `id`.
        Answer::Done if node.status().core.committed_membership.contains(id) => {
            Answer::TryLater("the removal is still in progress".to_owned())
        }
        answer => answer,
    }
}

fn change_members<S: StateMachine, T: MemberTransport>(
    member: &MemberNode<S, T>,
    node: &Handle<S>,
    request: ChangeRequest,
) -> Answer {
    use MembershipRefusal::{InUse, LastVoter, NoQuorum, TooMany};
    let cluster = member.cluster().expect("a running node has a cluster");
    let level = member.level_mark.report().prepared();
    let mut change = Change::new(request, cluster, level, node.now(), Time::NEVER)
        .with_election_timeout(member.election_timeout);
    let mut input = ChangeInput::Begin;
    let result = loop {
        let deadline =
            Some(Instant::now() + member.deadlines().within(member.request_timeout).work);
        input = match change.step(RaftView { status: &node.status().core, now: node.now() }, input)
        {
            Ok(ChangeStep::Call(address)) => {
                ChangeInput::Hello(member.request_hello(&address, false))
            }
            Ok(ChangeStep::PrepareLevel(address, id, level)) => {
                ChangeInput::Levels(member.request_level(&address, id, level))
            }
            Ok(ChangeStep::ReadBarrier) => {
                ChangeInput::ReadBarrier(node.read_barrier(deadline).wait().is_ok())
            }
            Ok(ChangeStep::Wait(pause)) => {
                thread::sleep(pause);
                ChangeInput::Begin
            }
            Ok(ChangeStep::Propose(change, report)) => {
                break node.admit(change, report, deadline).wait();
            }
            Ok(ChangeStep::AlreadyRemoved) => return Answer::Done,
            Err(ChangeError::Refused(why)) => break Err(MembershipFailure::Refused(why)),
            Err(why) => return Answer::TryLater(why.to_string()),
        };
    };
    match result {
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

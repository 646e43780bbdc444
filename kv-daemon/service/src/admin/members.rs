//! Finds the member that an operator means, and explains why the members cannot be changed.

use kv_api::failure::{Outcome, Reason};
use raft_core::cluster::ChangeError;
use raft_core::consensus::event::MembershipRefusal;
use raft_core::internal::bootstrap::PeerSpec;
use raft_core::membership::{LearnerGoal, Membership};
use raft_core::replica::MembershipFailure;
use raft_core::types::NodeId;

use super::{AdminError, Refusal, to_sentence};

/// What to check if a program seems too old for a level.
pub const FLAG_ADVICE: &str = "do not use --max-level";

/// Reads the `host:port` in a field of a request.
pub fn parse_address(field: &str, address: &str) -> Result<PeerSpec, AdminError> {
    address.parse().map_err(|why| Refusal::Invalid.because(format!("`{field}`: {why}.")))
}

/// The error for a change that the leader has not proposed.
pub fn explain_error(membership: &Membership, error: ChangeError) -> AdminError {
    let (refusal, why) = match error {
        ChangeError::Refused(why) => {
            return explain_failure(membership, MembershipFailure::Refused(why));
        }
        ChangeError::NoAnswer(why) => (Refusal::NoAnswer, why),
        ChangeError::AnotherNode(why) => (Refusal::AnotherNode, why),
        ChangeError::NotAdmitted(why) => (Refusal::NotAdmitted, why),
        ChangeError::TooOld(why) => (Refusal::NotAdmitted, format!("{why}, and {FLAG_ADVICE}")),
        ChangeError::Demotion => (Refusal::Demotion, error.to_string()),
    };
    refusal.because(to_sentence(&why))
}

/// The member with this name or node id. Refuses an ambiguous name: a member that lost its disk can
/// have the same name as the node that replaces it.
pub fn find(membership: &Membership, name_or_id: &str) -> Result<Option<NodeId>, AdminError> {
    let parsed_id = u64::from_str_radix(name_or_id, 16).ok().map(NodeId);
    let matching =
        membership.members().filter(|(id, it)| it.name == name_or_id || Some(*id) == parsed_id);
    let ids = Vec::from_iter(matching.map(|(id, _)| id));
    if ids.len() <= 1 {
        return Ok(ids.first().copied());
    }
    let ids = Vec::from_iter(ids.into_iter().map(node_id_hex)).join(", ");
    let detail = format!("Several members are called {name_or_id}. Use a node id: {ids}.");
    Err(Refusal::AmbiguousName.because(detail))
}

/// Like [`find`], for a member that has to exist.
pub fn require(membership: &Membership, name_or_id: &str) -> Result<NodeId, AdminError> {
    find(membership, name_or_id)?.ok_or_else(|| no_member_error(membership, name_or_id))
}

/// The error for an unknown name or node id.
pub fn no_member_error(membership: &Membership, name_or_id: &str) -> AdminError {
    let mut names = Vec::from_iter(membership.members().map(|(_, member)| member.name.as_str()));
    names.sort_unstable();
    let names = names.join(", ");
    Refusal::NoMember.because(format!("`{name_or_id}` is not among the members: {names}."))
}

/// The error for a change that too few voters could confirm.
fn no_quorum_error(voters: usize, needed: usize, answered: usize) -> AdminError {
    Refusal::NoQuorum.because(format!(
        "The change needs a majority of both the old and the new voters. Only {answered} of \
         {voters} voters can be reached, but {needed} are needed. Start more of them, or if they \
         are lost for good, see kv recover."
    ))
}

/// The error for a change that Raft has not committed.
pub fn explain_failure(membership: &Membership, failure: MembershipFailure) -> AdminError {
    let refusal = match failure {
        MembershipFailure::NotApplied => return AdminError::leader_lost(Outcome::NotApplied),
        MembershipFailure::Unknown(_) => return AdminError::leader_lost(Outcome::Unknown),
        MembershipFailure::Refused(refusal) => refusal,
    };
    match refusal {
        MembershipRefusal::NotLeader { .. } => AdminError::not_applied(Reason::NoLeader),
        MembershipRefusal::Stopped => AdminError::not_applied(Reason::ShuttingDown),
        MembershipRefusal::NotReady => Refusal::ChangeInProgress
            .because("The leader was elected a moment ago, or is transferring leadership."),
        MembershipRefusal::InProgress { position } => Refusal::ChangeInProgress.because(format!(
            "Another membership change has been in progress since entry {position}; GET \
             /cluster/status shows it."
        )),
        MembershipRefusal::NoSuchMember { id } => no_member_error(membership, &node_id_hex(id)),
        MembershipRefusal::InUse { by } => {
            let name = membership.member(by).map_or_else(|| by.to_string(), |it| it.name.clone());
            Refusal::InUse.because(format!("{name} has the same name or address."))
        }
        MembershipRefusal::TooMany { members_max } => {
            Refusal::TooManyMembers.because(format!("A cluster has at most {members_max} members."))
        }
        MembershipRefusal::LastVoter => Refusal::LastVoter.because(
            "It is the only voter, and has all the data. To move the data to another node, start \
             that node with --join, wait until it has caught up, and then remove this one.",
        ),
        MembershipRefusal::NoQuorum { voters, needed, reachable } => {
            no_quorum_error(voters, needed, reachable)
        }
    }
}

/// Whether a member is what it was added as: a voter, or a read replica.
pub fn has_requested_role(committed: &Membership, id: NodeId) -> bool {
    committed.contains(id) && !committed.is_joint() && !will_become_voter(committed, id)
}

/// Whether a member is a learner that becomes a voter when it has caught up.
pub fn will_become_voter(membership: &Membership, id: NodeId) -> bool {
    membership.learners().get(&id).is_some_and(|goal| *goal != LearnerGoal::Reader)
}

/// Formats a node id as 16 hexadecimal digits, the form that all JSON bodies use.
pub fn node_id_hex(id: NodeId) -> String {
    format!("{:016x}", id.0)
}

/// Whether a member is on its way to a vote. That lasts until the joint membership which adds it has ended.
pub fn awaits_vote(committed: &Membership, id: NodeId) -> bool {
    let is_incoming =
        committed.is_joint() && committed.is_voter(id) && !committed.outgoing().contains(&id);
    is_incoming || will_become_voter(committed, id)
}

#[cfg(test)]
mod tests {
    use raft_core::membership::{LearnerGoal, Member, Membership};
    use raft_core::types::NodeId;

    use super::awaits_vote;

    #[test]
    fn only_a_new_voter_awaits_the_end_of_a_joint_membership() {
        let ids @ [old, new, reader, learner] = [1, 2, 3, 4].map(NodeId);
        let member =
            |id: NodeId| Member { name: format!("n{}", id.0), address: format!("a:{}", id.0) };
        for outgoing in [Some(old), None] {
            let membership = Membership::new(
                ids.map(|id| (id, member(id))).into(),
                [old, new].into(),
                outgoing.into_iter().collect(),
                [(reader, LearnerGoal::Reader), (learner, LearnerGoal::Voter)].into(),
            )
            .unwrap();
            assert_eq!(
                ids.map(|id| awaits_vote(&membership, id)),
                [false, outgoing.is_some(), false, true]
            );
        }
    }
}

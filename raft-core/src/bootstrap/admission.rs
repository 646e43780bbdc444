//! Whether a leader adds a node to its cluster, and as what. The leader asks the node itself who it
//! is, at the address that was named, so nobody can be added who is not there. Also whether it
//! removes one.

use std::time::Duration;

use super::address::canonical;
use super::{Hello, NodeState, PROTOCOL};
use crate::membership::{LearnerGoal, Member, Membership};
use crate::types::{ClusterId, NodeId};

/// A node takes the place of a member with the same address if that has been silent for this time.
/// Only one of them can run there.
const SILENT_AT_SAME_ADDRESS: Duration = Duration::from_secs(1);
/// A node takes the place of a member with the same name, but another address, only after this
/// time. Somebody may have given one name to two nodes by mistake, and the first one may only be
/// paused.
const SILENT_ELSEWHERE: Duration = Duration::from_secs(30);

/// Decides about the node that answered with `hello`: it is to become a voter if `votes` is set,
/// otherwise a reader. But a node with the name or address of a silent member takes the place of
/// that member, whose disk was lost. `silent_for` says how long ago a member last answered. The
/// error is a sentence for the operator.
pub fn admit(
    hello: &Hello,
    cluster: ClusterId,
    membership: &Membership,
    votes: bool,
    silent_for: impl Fn(NodeId) -> Duration,
) -> Result<(Member, LearnerGoal), String> {
    let identity = &hello.identity;
    if hello.protocol != PROTOCOL {
        return Err(format!(
            "node {identity} runs version {}, which speaks protocol {} and not {PROTOCOL}: run the same \
             version on all nodes",
            hello.version, hello.protocol
        ));
    }
    if let NodeState::Formed { cluster: other } = hello.state
        && other != cluster
    {
        return Err(format!(
            "node {identity} belongs to another cluster, {other}: to add it here, start it with an empty \
             data directory, and let it join"
        ));
    }
    let member = Member { name: identity.name.clone(), address: identity.address.clone() };
    let is_same = |(id, other): &(NodeId, &Member)| {
        *id != identity.node_id
            && (other.name == member.name
                || canonical(&other.address) == canonical(&member.address))
    };
    let goal = if votes { LearnerGoal::Voter } else { LearnerGoal::Reader };
    // There may be two: a member that has lost its disk, and the node that is already replacing it.
    let same = membership.members().filter(is_same);
    let Some((old, other)) = same.min_by_key(|(id, _)| silent_for(*id)) else {
        return Ok((member, goal));
    };
    let is_at_same_address = canonical(&other.address) == canonical(&member.address);
    let silent_min = if is_at_same_address { SILENT_AT_SAME_ADDRESS } else { SILENT_ELSEWHERE };
    let silent = silent_for(old);
    if silent < silent_min {
        return Err(format!(
            "the member {} ({}) answered {} s ago: a new node needs another name and address, or takes \
             its place when it has not answered for {} s",
            other.name,
            other.address,
            silent.as_secs(),
            silent_min.as_secs()
        ));
    }
    // It may itself be a replacement that has lost its disk before it became a voter.
    let lost = match membership.learners().get(&old) {
        Some(LearnerGoal::Replacement(voter)) => *voter,
        Some(LearnerGoal::Reader | LearnerGoal::Voter) | None => old,
    };
    Ok((member, LearnerGoal::Replacement(lost)))
}

/// Too few of the voters that would remain after a removal have answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingMajority {
    /// How many voters would remain.
    pub voters: usize,
    /// How many of them are needed to decide.
    pub needed: usize,
    /// How many of them have answered.
    pub reached: usize,
}

/// Checks that a majority of the remaining voters has answered the leader since it was asked to
/// remove `leaving`. For Raft, a voter that died a moment ago still counts as reachable, so without
/// this check the cluster could lose its majority.
pub fn check_removal(
    membership: &Membership,
    leaving: NodeId,
    has_answered: impl Fn(NodeId) -> bool,
) -> Result<(), MissingMajority> {
    let staying: Vec<&NodeId> = membership.voters().iter().filter(|id| **id != leaving).collect();
    let majority = staying.len() / 2 + 1;
    let (staying, needed) = match staying.is_empty() {
        // Learners take over from the last voter.
        true => (membership.learners().keys().collect(), 1),
        false => (staying, majority),
    };
    let reached = staying.iter().filter(|id| has_answered(***id)).count();
    match needed <= reached || staying.is_empty() || !membership.is_voter(leaving) {
        true => Ok(()),
        false => Err(MissingMajority { voters: staying.len(), needed, reached }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bootstrap::{Identity, formation_of};

    fn identity(id: u64, name: &str, address: &str) -> Identity {
        Identity { node_id: NodeId(id), name: name.to_owned(), address: address.to_owned() }
    }

    fn fresh(name: &str, address: &str) -> Hello {
        Hello {
            identity: identity(9, name, address),
            state: NodeState::Fresh { digest: None },
            set: Vec::new(),
            peers: Vec::new(),
            protocol: PROTOCOL,
            version: String::new(),
        }
    }

    /// What a cluster of n1 (a:1) and n2 (b:1) says to a fresh node. Both have been silent for this
    /// time.
    fn admit_fresh(name: &str, address: &str, silent: u64) -> Result<LearnerGoal, String> {
        let formation = formation_of(&[identity(1, "n1", "a:1"), identity(2, "n2", "b:1")]);
        let silent_for = |_| Duration::from_secs(silent);
        admit(&fresh(name, address), formation.cluster, &formation.membership, true, silent_for)
            .map(|it| it.1)
    }

    #[test]
    fn a_new_node_takes_the_place_of_a_silent_member() {
        let replaces_n2 = Ok(LearnerGoal::Replacement(NodeId(2)));
        assert_eq!(admit_fresh("n3", "c:1", 0), Ok(LearnerGoal::Voter));
        assert_eq!(admit_fresh("n2", "b:1", 1), replaces_n2);
        assert_eq!(admit_fresh("other", "b:1", 1), replaces_n2);
        assert_eq!(admit_fresh("n2", "c:1", 30), replaces_n2);
        assert!(admit_fresh("n2", "b:1", 0).unwrap_err().contains("n2 (b:1) answered 0 s ago"));
    }

    /// n2 has lost its disk, and another node with its name is already catching up in its place.
    #[test]
    fn a_replacement_that_answers_is_not_replaced_itself() {
        let formation = formation_of(&[identity(1, "n1", "a:1"), identity(2, "n2", "b:1")]);
        let replacement = Member { name: "n2".to_owned(), address: "c:1".to_owned() };
        let goal = LearnerGoal::Replacement(NodeId(2));
        let membership = formation.membership.with_learner(NodeId(3), replacement, goal);
        let silent_for = |id| Duration::from_secs(if id == NodeId(2) { 100 } else { 0 });
        let refusal = admit(&fresh("n2", "d:1"), formation.cluster, &membership, true, silent_for);
        assert!(refusal.unwrap_err().contains("n2 (c:1) answered 0 s ago"));
    }

    #[test]
    fn a_second_node_with_the_name_of_a_paused_member_does_not_take_its_place() {
        let refusal = admit_fresh("n2", "c:1", 29).unwrap_err();
        assert!(refusal.contains("when it has not answered for 30 s"), "{refusal}");
    }
}

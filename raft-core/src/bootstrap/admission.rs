//! The leader's checks before it adds or removes a member. Before adding a node, the leader asks
//! that node for its identity (a `Hello`) at the given address, so only a running, reachable node
//! can be added.

use std::time::Duration;

use super::address::canonical;
use super::{Hello, NodeState, PROTOCOL};
use crate::membership::{LearnerGoal, Member, Membership};
use crate::types::{ClusterId, NodeId};

/// How long a member must have been silent before a new node at the same address may replace it.
/// The wait is short, because two nodes cannot listen at one address.
const SILENCE_MIN_SAME_ADDRESS: Duration = Duration::from_secs(1);
/// How long a member must have been silent before a new node with the same name, but a different
/// address, may replace it. The wait is long, because two nodes may have been given the same name
/// by mistake, and the existing member may only be paused.
const SILENCE_MIN_OTHER_ADDRESS: Duration = Duration::from_secs(30);

/// Decides whether the node that sent `hello` may join, and in which role: as a voter if `votes` is
/// set, otherwise as a reader (a member that never votes). If the node has the name or address of a
/// silent member, that member is assumed to have lost its disk, and the node replaces it.
///
/// `silent_for` returns the time since a given member last answered the leader. The error is a
/// message for the operator.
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
    let conflicts = |(id, other): &(NodeId, &Member)| {
        *id != identity.node_id
            && (other.name == member.name
                || canonical(&other.address) == canonical(&member.address))
    };
    let goal = if votes { LearnerGoal::Voter } else { LearnerGoal::Reader };
    // Two members may match: one that has lost its disk, and the node that is already replacing it.
    // Check the one that answered most recently, so that the new node is refused while that
    // replacement still answers.
    let conflicting = membership.members().filter(conflicts);
    let Some((old, other)) = conflicting.min_by_key(|(id, _)| silent_for(*id)) else {
        return Ok((member, goal));
    };
    let is_at_same_address = canonical(&other.address) == canonical(&member.address);
    let silence_min =
        if is_at_same_address { SILENCE_MIN_SAME_ADDRESS } else { SILENCE_MIN_OTHER_ADDRESS };
    let silence = silent_for(old);
    if silence < silence_min {
        return Err(format!(
            "the member {} ({}) answered {} s ago: give the new node a different name and address, \
             or wait: it replaces that member when it has not answered for {} s",
            other.name,
            other.address,
            silence.as_secs(),
            silence_min.as_secs()
        ));
    }
    // `old` may be a replacement that lost its own disk before it became a voter. In that case the
    // new node replaces the original voter.
    let replaced_id = match membership.learners().get(&old) {
        Some(LearnerGoal::Replacement(voter)) => *voter,
        Some(LearnerGoal::Reader | LearnerGoal::Voter) | None => old,
    };
    Ok((member, LearnerGoal::Replacement(replaced_id)))
}

/// Too few of the voters that would remain after a removal have answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingMajority {
    /// How many voters would remain.
    pub voters: usize,
    /// How many of the remaining voters must answer.
    pub needed: usize,
    /// How many of the remaining voters have answered.
    pub reached: usize,
}

/// Checks that a majority of the remaining voters has answered the leader since the request to
/// remove `leaving` arrived. This is needed because the consensus core still counts a voter that
/// died a moment ago as reachable, and could accept a removal that leaves no working majority.
pub fn check_removal(
    membership: &Membership,
    leaving: NodeId,
    has_answered: impl Fn(NodeId) -> bool,
) -> Result<(), MissingMajority> {
    let staying: Vec<&NodeId> = membership.voters().iter().filter(|id| **id != leaving).collect();
    let majority = staying.len() / 2 + 1;
    let (staying, needed) = match staying.is_empty() {
        // The last voter is leaving. A learner must take over, so at least one has to answer.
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
            known_nodes: Vec::new(),
            peers: Vec::new(),
            protocol: PROTOCOL,
            version: String::new(),
        }
    }

    /// Asks a cluster of n1 (a:1) and n2 (b:1) to admit a new node. Both members have been silent
    /// for `silence` seconds.
    fn admit_fresh(name: &str, address: &str, silence: u64) -> Result<LearnerGoal, String> {
        let formation = formation_of(&[identity(1, "n1", "a:1"), identity(2, "n2", "b:1")]);
        let silent_for = |_| Duration::from_secs(silence);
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

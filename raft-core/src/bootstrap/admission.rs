//! The leader's checks before it adds or removes a member. Before adding a node, the leader asks
//! that node for its identity (a `Hello`) at the given address, so only a running, reachable node
//! can be added.

use std::time::Duration;

use super::address::canonical_address;
use super::{Hello, NodeState, PROTOCOL_VERSION};
use crate::membership::{LearnerGoal, Member, Membership};
use crate::types::{ClusterId, NodeId};

/// How long a member must have been silent before a new node at the same address may replace it.
/// The wait is short: two nodes cannot listen at one address, so the old member must be gone.
const SILENCE_MIN_SAME_ADDRESS: Duration = Duration::from_secs(1);
/// How long a member must have been silent before a new node with the same name, but a different
/// address, may replace it. The wait is long, because two nodes may have been given the same name
/// by mistake, and the existing member may only be paused.
const SILENCE_MIN_OTHER_ADDRESS: Duration = Duration::from_secs(30);

/// Decides whether the node that sent `hello` may join, and in which role: as a voter if
/// `joins_as_voter` is set, otherwise as a reader (a member that never votes).
///
/// The node may have the name or address of a silent member (one that no longer answers the
/// leader). The leader then assumes that the member has lost its disk, and the node replaces it.
///
/// `silent_for` returns the time since a given member last answered the leader. The error is a
/// message for the operator.
pub fn admit(
    hello: &Hello,
    cluster: ClusterId,
    membership: &Membership,
    joins_as_voter: bool,
    silent_for: impl Fn(NodeId) -> Duration,
) -> Result<(Member, LearnerGoal), String> {
    let identity = &hello.identity;
    if hello.protocol != PROTOCOL_VERSION {
        return Err(format!(
            "node {identity} runs version {}, which speaks protocol {} and not {PROTOCOL_VERSION}: run the same \
             version on all nodes",
            hello.version, hello.protocol
        ));
    }
    if let NodeState::Formed { cluster: other_cluster } = hello.state
        && other_cluster != cluster
    {
        return Err(format!(
            "node {identity} belongs to another cluster, {other_cluster}: to add it here, start it with an empty \
             data directory, and let it join"
        ));
    }
    let member = Member { name: identity.name.clone(), address: identity.address.clone() };
    let has_same_name_or_address = |(id, other): &(NodeId, &Member)| {
        *id != identity.node_id
            && (other.name == member.name
                || canonical_address(&other.address) == canonical_address(&member.address))
    };
    let goal = if joins_as_voter { LearnerGoal::Voter } else { LearnerGoal::Reader };
    // Two members may match: one that has lost its disk, and the node that is already replacing it.
    // Pick the one that answered most recently. The check below then refuses the joining node as
    // long as either of the two members still answers.
    let conflicting = membership.members().filter(has_same_name_or_address);
    let Some((old_id, old_member)) = conflicting.min_by_key(|(id, _)| silent_for(*id)) else {
        return Ok((member, goal));
    };
    let is_at_same_address =
        canonical_address(&old_member.address) == canonical_address(&member.address);
    let silence_min =
        if is_at_same_address { SILENCE_MIN_SAME_ADDRESS } else { SILENCE_MIN_OTHER_ADDRESS };
    let silence = silent_for(old_id);
    if silence < silence_min {
        return Err(format!(
            "the member {} ({}) answered {} s ago: give the new node a different name and address, \
             or wait: it replaces that member when it has not answered for {} s",
            old_member.name,
            old_member.address,
            silence.as_secs(),
            silence_min.as_secs()
        ));
    }
    // `old_id` may be a replacement that lost its own disk before it became a voter. In that case
    // the new node replaces the original voter.
    let replaced_id = match membership.learners().get(&old_id) {
        Some(LearnerGoal::Replacement(voter)) => *voter,
        Some(LearnerGoal::Reader | LearnerGoal::Voter) | None => old_id,
    };
    Ok((member, LearnerGoal::Replacement(replaced_id)))
}

/// The error for a removal that is refused because too few remaining voters have answered the
/// leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingMajority {
    /// How many voters would remain.
    pub voters: usize,
    /// How many of the remaining voters must answer.
    pub needed: usize,
    /// How many of the remaining voters have answered.
    pub answered: usize,
}

/// Prevents a removal that leaves no working majority. A majority of the remaining voters must have
/// answered the leader since the request to remove `leaving` arrived. The consensus core's own
/// check is not enough, because the core still counts a voter that died a moment ago as reachable.
pub fn check_removal(
    membership: &Membership,
    leaving: NodeId,
    has_answered: impl Fn(NodeId) -> bool,
) -> Result<(), MissingMajority> {
    let remaining_voters: Vec<&NodeId> =
        membership.voters().iter().filter(|id| **id != leaving).collect();
    let majority = remaining_voters.len() / 2 + 1;
    let (remaining, needed) = match remaining_voters.is_empty() {
        // The last voter is leaving. A learner must take over, so at least one has to answer.
        true => (membership.learners().keys().collect(), 1),
        false => (remaining_voters, majority),
    };
    let answered = remaining.iter().filter(|id| has_answered(***id)).count();
    match needed <= answered || remaining.is_empty() || !membership.is_voter(leaving) {
        true => Ok(()),
        false => Err(MissingMajority { voters: remaining.len(), needed, answered }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bootstrap::{Identity, cluster_formed_by};

    fn identity(id: u64, name: &str, address: &str) -> Identity {
        Identity { node_id: NodeId(id), name: name.to_owned(), address: address.to_owned() }
    }

    fn fresh_hello(name: &str, address: &str) -> Hello {
        Hello {
            identity: identity(9, name, address),
            state: NodeState::Fresh { proposed_cluster: None },
            known_nodes: Vec::new(),
            peers: Vec::new(),
            protocol: PROTOCOL_VERSION,
            version: String::new(),
        }
    }

    /// Asks a cluster of n1 (a:1) and n2 (b:1) to admit a new node. Both members have been silent
    /// for `silence_s` seconds.
    fn admit_fresh(name: &str, address: &str, silence_s: u64) -> Result<LearnerGoal, String> {
        let formation = cluster_formed_by(&[identity(1, "n1", "a:1"), identity(2, "n2", "b:1")]);
        let silent_for = |_| Duration::from_secs(silence_s);
        admit(
            &fresh_hello(name, address),
            formation.cluster,
            &formation.membership,
            true,
            silent_for,
        )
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
        let formation = cluster_formed_by(&[identity(1, "n1", "a:1"), identity(2, "n2", "b:1")]);
        let replacement = Member { name: "n2".to_owned(), address: "c:1".to_owned() };
        let goal = LearnerGoal::Replacement(NodeId(2));
        let membership = formation.membership.with_learner(NodeId(3), replacement, goal);
        let silent_for = |id| Duration::from_secs(if id == NodeId(2) { 100 } else { 0 });
        let refusal =
            admit(&fresh_hello("n2", "d:1"), formation.cluster, &membership, true, silent_for);
        assert!(refusal.unwrap_err().contains("n2 (c:1) answered 0 s ago"));
    }

    #[test]
    fn a_second_node_with_the_name_of_a_paused_member_does_not_take_its_place() {
        let refusal = admit_fresh("n2", "c:1", 29).unwrap_err();
        assert!(refusal.contains("when it has not answered for 30 s"), "{refusal}");
    }
}

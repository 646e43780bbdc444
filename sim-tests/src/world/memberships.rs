//! Tracks the memberships that might be in force in a cluster. The simulator uses them to decide
//! which nodes the cluster can lose: a quorum has to remain in each of these memberships.

use std::collections::BTreeMap;

use raft_core::membership::{LearnerGoal, Membership};
use raft_core::types::{LogPosition, NodeId};

/// The newest committed membership, and all later memberships that some node has appended and that
/// may still be committed.
#[derive(Default)]
pub(super) struct Memberships {
    by_position: BTreeMap<LogPosition, Membership>,
    /// No other membership up to this position can be committed any more.
    decided_up_to: LogPosition,
}

impl Memberships {
    /// Records that the newest membership in some node's log is `membership`, at `position`.
    /// That node knows the log to be committed up to `committed`.
    pub(super) fn record(
        &mut self,
        position: LogPosition,
        membership: &Membership,
        committed: LogPosition,
    ) {
        // A node that nobody contacts keeps a lost membership, and reports it after each restart.
        if membership.is_empty() || committed < position && position <= self.decided_up_to {
            return;
        }
        // Nodes can report the same membership at different positions, because a node that knows a
        // membership only from a snapshot reports the snapshot's position. For example, the oldest
        // stored membership is at index 20, and another node now reports it at index 10. Treat that
        // report as one for index 20. The report then adds no membership, but its `committed` can
        // still show that a later membership will never be committed.
        let stored_position =
            self.by_position.keys().next().map_or(position, |oldest| position.max(*oldest));
        self.by_position.entry(stored_position).or_insert_with(|| membership.clone());
        if position <= committed {
            // Forget the memberships that are superseded or can no longer be committed.
            self.by_position.retain(|other, _| *other == stored_position || committed < *other);
            self.decided_up_to = self.decided_up_to.max(committed);
        }
    }

    /// Whether no node has a membership yet.
    pub(super) fn is_empty(&self) -> bool {
        self.by_position.is_empty()
    }

    /// The cluster's membership, if exactly one is possible; `None` if there are several, or none.
    pub(super) fn only_possible_membership(&self) -> Option<&Membership> {
        let mut all = self.by_position.values();
        all.next().filter(|_| all.next().is_none())
    }

    /// Whether the voters are changing, or a learner is waiting to become a voter.
    pub(super) fn are_changing(&self) -> bool {
        self.only_possible_membership().is_none_or(|membership| {
            let mut goals = membership.learners().values();
            membership.is_joint() || goals.any(|goal| *goal != LearnerGoal::Reader)
        })
    }

    /// Whether the node is a member in any of the possible memberships.
    pub(super) fn has_member(&self, node: NodeId) -> bool {
        self.by_position.values().any(|membership| membership.contains(node))
    }

    /// Whether the node is a learner that is meant to replace a voter.
    pub(super) fn is_replacement(&self, node: NodeId) -> bool {
        let goals = self.by_position.values().filter_map(|it| it.learners().get(&node));
        goals.into_iter().any(|goal| matches!(goal, LearnerGoal::Replacement(_)))
    }

    /// The nodes that are voters in any of the possible memberships.
    pub(super) fn voters(&self) -> Vec<NodeId> {
        let all = self.by_position.values();
        let mut voters: Vec<NodeId> =
            all.flat_map(|it| it.voters().iter().chain(it.outgoing())).copied().collect();
        voters.sort();
        voters.dedup();
        voters
    }

    /// Whether the nodes for which `is_available` is true form a quorum in every possible
    /// membership.
    pub(super) fn have_quorum(&self, is_available: impl Fn(NodeId) -> bool) -> bool {
        self.by_position.values().all(|membership| {
            [membership.voters(), membership.outgoing()].into_iter().all(|voters| {
                let available_count = voters.iter().filter(|id| is_available(**id)).count();
                voters.is_empty() || voters.len() / 2 < available_count
            })
        })
    }

    /// Whether the cluster keeps a quorum if the nodes for which `is_lost` is true never come back,
    /// and the node `removed` leaves the membership. The check assumes the worst case: a lost
    /// learner that waits for promotion still becomes a voter, and so makes the quorum larger.
    pub(super) fn can_survive(
        &self,
        is_lost: impl Fn(NodeId) -> bool,
        removed: Option<NodeId>,
    ) -> bool {
        let count_lost_learners = |membership: &Membership| {
            let learners = membership.learners().iter();
            learners.filter(|(id, goal)| **goal != LearnerGoal::Reader && is_lost(**id)).count()
        };
        self.have_quorum(|id| !is_lost(id))
            && self.by_position.values().all(|membership| {
                let voters: Vec<NodeId> =
                    membership.voters().iter().copied().filter(|id| Some(*id) != removed).collect();
                let surviving_voters = voters.iter().filter(|id| !is_lost(**id)).count();
                (voters.len() + count_lost_learners(membership)) / 2 < surviving_voters
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_core::membership::Member;
    use raft_core::types::{Index, Term};

    fn voters(ids: &[u64]) -> Membership {
        let member =
            |id: &u64| (NodeId(*id), Member { name: id.to_string(), address: id.to_string() });
        Membership::of_voters(ids.iter().map(member))
    }

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    #[test]
    fn an_uncommitted_membership_counts_until_it_cannot_commit() {
        let mut memberships = Memberships::default();
        memberships.record(at(1, 1), &voters(&[1, 2, 3]), at(5, 1));
        assert!(memberships.can_survive(|id| id == NodeId(3), None));
        assert!(!memberships.can_survive(|id| id != NodeId(3), None));
        // An isolated leader has appended a membership at (7, 2), which is not committed.
        memberships.record(at(7, 2), &voters(&[1, 2]), at(5, 1));
        assert_eq!(memberships.only_possible_membership(), None);
        assert!(!memberships.can_survive(|id| id == NodeId(2), None));
        // Once (6, 3) is committed, the membership at (7, 2) can no longer be committed.
        memberships.record(at(6, 3), &voters(&[1, 3, 4]), at(6, 3));
        memberships.record(at(7, 2), &voters(&[1, 2]), at(5, 1));
        assert!(memberships.can_survive(|id| id == NodeId(3), None));
        assert_eq!(memberships.only_possible_membership(), Some(&voters(&[1, 3, 4])));
        // The membership at (9, 4) is appended, and later truncated from all logs.
        memberships.record(at(9, 4), &voters(&[1, 3]), at(8, 3));
        memberships.record(at(6, 3), &voters(&[1, 3, 4]), at(9, 5));
        assert_eq!(memberships.only_possible_membership(), Some(&voters(&[1, 3, 4])));
        // A removed node still has it in its log when it restarts.
        memberships.record(at(9, 4), &voters(&[1, 3]), at(8, 3));
        assert_eq!(memberships.only_possible_membership(), Some(&voters(&[1, 3, 4])));
    }

    #[test]
    fn a_node_with_an_older_snapshot_also_shows_that_a_membership_was_truncated() {
        let mut memberships = Memberships::default();
        // One node knows the membership from its snapshot at (20, 2), and appends another.
        memberships.record(at(20, 2), &voters(&[1, 2, 3]), at(20, 2));
        memberships.record(at(25, 2), &voters(&[1, 2]), at(24, 2));
        // Another node knows the first membership from its snapshot at (10, 1).
        memberships.record(at(10, 1), &voters(&[1, 2, 3]), at(24, 2));
        assert_eq!(memberships.only_possible_membership(), None);
        memberships.record(at(10, 1), &voters(&[1, 2, 3]), at(25, 3));
        assert_eq!(memberships.only_possible_membership(), Some(&voters(&[1, 2, 3])));
    }
}

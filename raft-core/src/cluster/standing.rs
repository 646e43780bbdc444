//! What a node is to its cluster.

use std::fmt;

use crate::consensus::event::Status;
use crate::membership::LearnerGoal;
use crate::types::ClusterId;

/// What a node is to its cluster. `Display` says it in words, with what an operator can do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Standing {
    /// The node has no cluster yet. The text says what it waits for.
    Searching(String),
    /// The node reads its log.
    Starting,
    /// The node was added, and gets the data.
    CatchingUp,
    /// The node has the data, but a single voter promotes new nodes only in pairs.
    WaitingForThirdNode,
    /// The node is a member that never votes.
    ReadReplica,
    /// The node votes.
    Voter,
    /// The node is no longer a member.
    Removed,
    /// The node formed a cluster alone, but this other cluster expects a member at its address. It
    /// has probably lost its disk, and does not serve.
    Fenced(ClusterId),
    /// The node's files are damaged, and it asks its peers for copies. The text says what is missing.
    Repairing(String),
    /// The node was stopped, or has failed.
    Ended,
}

impl Standing {
    /// The standing of a running node, as far as its log tells.
    pub(crate) fn of(status: &Status) -> Standing {
        let members = &status.committed_membership;
        let future_voters = members.learners().values().filter(|it| **it != LearnerGoal::Reader);
        let is_second_node = members.voters().len() == 1 && future_voters.count() == 1;
        let has_caught_up = status.leader.is_some() && status.leader_commit <= status.applied;
        match members.learners().get(&status.id) {
            _ if status.is_removed => Standing::Removed,
            // A new voter counts once the change is complete.
            _ if members.outgoing().contains(&status.id) => Standing::Voter,
            _ if members.is_voter(status.id) && !members.is_joint() => Standing::Voter,
            Some(LearnerGoal::Reader) => Standing::ReadReplica,
            Some(_) if is_second_node && has_caught_up => Standing::WaitingForThirdNode,
            _ => Standing::CatchingUp,
        }
    }
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Standing::Searching(why) => write!(f, "this node has no cluster yet: {why}"),
            Standing::Repairing(why) => f.write_str(why),
            Standing::Starting => f.write_str("this node is reading its log"),
            Standing::CatchingUp => f.write_str("this node is catching up with its cluster"),
            Standing::WaitingForThirdNode => f.write_str(
                "this node has caught up and waits for one more node, because a cluster of two \
                 voters stops when either fails",
            ),
            Standing::ReadReplica => f.write_str("this node is a read replica, and never votes"),
            Standing::Ended => f.write_str("this node has stopped or failed"),
            Standing::Voter => f.write_str("this node votes"),
            Standing::Removed => f.write_str(
                "this node was removed from its cluster: to add it again, let it join with an \
                 empty data directory",
            ),
            Standing::Fenced(cluster) => write!(
                f,
                "cluster {cluster} expects a member at this address, but this node has formed a \
                 cluster of its own, so it does not serve. If it has lost its disk: stop it, move \
                 its data directory away, and let it join another member. To serve this node's \
                 data instead: stop the other cluster or remove that member from it, delete the \
                 file ALONE if the data directory has one, and restart this node"
            ),
        }
    }
}

impl std::error::Error for Standing {}

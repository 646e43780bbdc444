//! The status of a running node.

use super::events::NodeFailure;
use crate::consensus::event::{RoleName, Status};
use crate::replica::Replica;
use crate::state_machine::StateMachine;
use crate::types::{NodeId, Time};

/// The state of a node after a pass (one run of the loop that processes the node's events). The
/// node publishes the status before it answers the requests that the pass has completed. So once a
/// client has its answer, the status already shows the effect of its request.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The status of the consensus core: role, term, leader, positions in the log, membership,
    /// peers.
    pub core: Status,
    /// Whether the state machine is being restored from a snapshot. During that time, there is no
    /// state to read.
    pub is_restoring: bool,
    /// Whether the disk has room. If not, proposals are refused, and reads still work.
    pub disk_has_room: bool,
    /// The number of proposals that have no outcome yet.
    pub proposals_pending: usize,
    /// Why the node has failed, if it has.
    pub failure: Option<NodeFailure>,
    /// Whether the node was told to stop.
    pub is_stop_requested: bool,
}

impl NodeStatus {
    /// The status of `replica`, assuming that the node has neither failed nor been stopped.
    pub(super) fn of<S: StateMachine>(replica: &Replica<S>) -> NodeStatus {
        NodeStatus {
            core: replica.raft().status(),
            is_restoring: replica.is_restoring(),
            disk_has_room: replica.disk_has_room(),
            proposals_pending: replica.pending_counts().0,
            failure: None,
            is_stop_requested: false,
        }
    }

    /// Whether this node is the leader, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.core.role == RoleName::Leader
    }

    /// The leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.core.leader
    }

    /// Whether member `id` has answered this leader since `time`. Always true for this node's own
    /// id.
    pub fn has_answered_since(&self, id: NodeId, time: Time) -> bool {
        let peer = self.core.peers.iter().find(|peer| peer.id == id);
        id == self.core.id
            || peer
                .and_then(|peer| peer.last_contact)
                .is_some_and(|last_contact| time <= last_contact)
    }
}

//! Calls: the requests that simulated nodes are working on.

use raft_core::types::{Index, NodeId, Time};

use crate::app::{App, LogIndex, OpId};
use crate::plan::{Cluster, Machine};

/// The id of a call. It is unique across all simulated machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallId(pub(super) u64);

/// The recipient of a call's answer.
#[derive(Clone, Copy, Debug)]
pub(super) enum Caller {
    /// A client, for this operation.
    Client(u8, OpId),
    /// The node that forwarded the request. The id names the call that waits on that node.
    Node(Machine, CallId),
    /// The simulated operator who sends this cluster its first shard map (the table of which
    /// cluster owns which keys).
    Operator(Cluster),
    /// An operator's task, such as changing the shard map. The id identifies the step of the task
    /// that waits for the answer.
    Task(CallId),
}

/// A request that a node is working on.
pub(super) struct ActiveCall<A: App> {
    pub(super) machine: Machine,
    pub(super) call: A::Call,
    pub(super) caller: Caller,
    /// The request's deadline, measured by the local clock of `machine`.
    pub(super) deadline: Time,
    pub(super) stage: CallStage,
    /// For a write, the index of its entry. For a read, the last applied index of the state that
    /// was read.
    pub(super) log_index: LogIndex,
    /// The index that the node had applied when the request arrived.
    pub(super) applied_at_arrival: Index,
    /// The probe that is under way, and its receiver. It has an id of its own, so that a late answer
    /// is not taken for the answer to the request.
    pub(super) probe: Option<(CallId, NodeId)>,
    /// The floor of the program that works on the call.
    pub(super) floor: Option<u32>,
}

/// What an active call is waiting for. Times are on the simulator's global clock, not on a
/// machine's local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallStage {
    /// Waiting for the local replica.
    WaitingForReplica,
    /// Waiting until this time for the node to which the request was forwarded.
    Forwarded(Time),
    /// Waiting until this time for a new leader to be elected.
    WaitingForLeader(Time),
}

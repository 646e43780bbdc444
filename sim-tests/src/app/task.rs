//! Tasks: work that a leader or an operator does without a client request, such as moving keys
//! between clusters. Like a [`Call`](super::Call), which handles a client request, a task does no
//! IO: it returns a step, and the simulator executes that step and passes the result back to the
//! task.

use std::time::Duration;

use bytes::Bytes;
use raft_core::consensus::event::ProposalRefusal;
use raft_core::types::Time;

use super::App;
use crate::plan::Cluster;

/// A background task. A leader's task is dropped when the node steps down or its term changes.
pub trait Task<A: App> {
    /// Takes the result of the previous step and returns the next step.
    fn step(&mut self, now: Time, input: TaskInput<A>) -> TaskStep<A>;
}

/// What a task does next.
#[derive(Debug)]
pub enum TaskStep<A: App> {
    /// Propose this command on this node, and wait until it is applied. Only for a leader.
    Propose(Bytes),
    /// Send a request to any node of the given cluster. If a leader runs the task, the network may
    /// deliver the request a second time, even much later.
    SendRequest(Cluster, A::Request),
    /// Wait for this long.
    Wait(Duration),
    /// The task is over.
    End,
}

/// The result of a [`TaskStep`].
pub enum TaskInput<A: App> {
    /// The command was applied, or the wait is over. Also the input of the first step.
    Done,
    /// The node has refused the command.
    Refused(ProposalRefusal),
    /// The cluster has answered the request. The answer may report a failure.
    Answered(A::Answer),
    /// The step has failed, or its result is unknown.
    Failed,
}

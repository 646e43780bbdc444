//! The interface between a [`Call`](super::Call), which handles one request without doing IO, and
//! its driver (the server or the simulator). The driver passes in the node's state, and the call
//! returns a [`Step`]. The driver executes that step and reports its result as the next [`Input`].

use bytes::Bytes;
use carp::{ClusterName, Ownership};
use kv_api::failure::Failure;
use raft_core::consensus::event::ReadRefusal;
use raft_core::proposals;
use raft_core::types::{Index, NodeId, Term, Time};

use crate::request::Answer;
use crate::store::command::Reply;

/// The limits that each node sets for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The largest value that the node accepts, in bytes. Default: 64 MiB. A value is never allowed
    /// to exceed [`VALUE_BYTES_MAX`](kv_api::keys::VALUE_BYTES_MAX), even if this is set higher.
    pub value_bytes_max: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { value_bytes_max: 64 << 20 }
    }
}

/// What a call needs to know about its node at each step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalView<'a> {
    /// This node.
    pub me: NodeId,
    /// The leader, as far as this node knows. This can be the node itself.
    pub leader: Option<NodeId>,
    /// The current term, if this node is the leader and has committed an entry in that term.
    pub leader_term: Option<Term>,
    /// The time at which this node last heard from the leader. On the leader itself, the time at
    /// which it last heard from a quorum. For a client's stale read, only those messages count whose
    /// commit index the node has applied.
    pub last_leader_contact: Option<Time>,
    /// The requests that the node can serve now.
    pub phase: Phase,
    /// The slots (groups of keys) that this cluster owns, as far as this node has applied the log.
    /// `None` if the cluster has no shard map, and therefore owns all keys.
    pub ownership: Option<&'a Ownership>,
}

/// Which requests a node can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The node is still restoring its store. It serves all requests except stale reads, because a
    /// stale read uses that store directly, without asking the leader.
    Restoring,
    /// The node has started, and has applied neither all of its log nor all that a leader has committed. It does not
    /// store how far its log is committed, so without a leader it stays in this phase.
    CatchingUp,
    /// All requests.
    Serving,
    /// No new requests: the node is shutting down.
    Stopping,
}

/// What the driver has to do next for a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Propose this command on this node, with the call's deadline. Result: [`Input::Proposed`] or
    /// [`Input::QuotaReached`].
    Propose(Bytes),
    /// Wait until this node's store has every write acknowledged so far (`read_barrier`). Result:
    /// [`Input::ReadBarrier`].
    ReadBarrier,
    /// Read the store with [`Call::read`](super::Call::read). If that method returns an answer, the
    /// call has ended. Otherwise the result is [`Input::WrongCluster`].
    Read,
    /// Send [`Call::request`](super::Call::request) to the leader, with the call's deadline and
    /// `hops`. If the leader changes meanwhile, wait only a short time longer for the answer.
    /// Result: [`Input::Forwarded`].
    Forward {
        /// The leader, or a member that reaches it.
        to: NodeId,
        /// How many times the request has been forwarded, including this time. The receiver needs
        /// it to enforce the limit on forwarding.
        hops: u8,
    },
    /// Send [`Call::request`](super::Call::request) to a node of another cluster, with the call's
    /// deadline and `hops`. Any of the URLs will do; try the next URL only if nothing was sent to
    /// the previous URL. Result: [`Input::Forwarded`].
    ForwardToCluster {
        /// The cluster that owns the key.
        cluster: ClusterName,
        /// The URLs of its nodes; may be empty.
        urls: Vec<String>,
        /// How many times the request has been forwarded, including this time. The receiver needs
        /// it to enforce the limit on forwarding.
        hops: u8,
    },
    /// Wait before the next attempt, for example for a leader or for a key to finish moving. Stop
    /// waiting at the time `until`, or as soon as the leader differs from the one that the call
    /// last saw in its [`LocalView`]. Result in both cases: [`Input::Waited`].
    WaitToRetry {
        /// The time at which to stop waiting.
        until: Time,
    },
    /// Return this answer. The call has ended.
    Answer(Result<Answer, Failure>),
}

/// The result of a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// No step came before: the call begins.
    Begin,
    /// Result of [`Step::Propose`]: the outcome of the proposal.
    Proposed(proposals::Outcome<Reply>),
    /// Result of [`Step::Propose`]: the command was not proposed, because the store has reached its
    /// quota, and the write [needs more memory](crate::quota::needs_more_memory).
    QuotaReached,
    /// Result of [`Step::ReadBarrier`]: the log index that the store has reached, or why the
    /// barrier was refused.
    ReadBarrier(Result<Index, ReadRefusal>),
    /// Result of [`Step::Read`]: the key belongs to another cluster.
    WrongCluster,
    /// Result of [`Step::Forward`] and [`Step::ForwardToCluster`].
    Forwarded(ForwardResult),
    /// Result of [`Step::WaitToRetry`].
    Waited,
    /// The call's deadline passed before the step had a result. A result that arrives later is
    /// ignored.
    DeadlinePassed,
}

/// The result of sending a request to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardResult {
    /// The other node answered.
    Answered(Result<Answer, Failure>),
    /// No byte of the request was sent.
    NothingSent,
    /// Some or all of the request was sent, but there is no answer: the connection failed, or the
    /// leader has changed. A write may have been applied.
    Unanswered,
}

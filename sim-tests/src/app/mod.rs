//! The application on top of Raft in a simulation: a state machine, the requests of its clients,
//! and how a node handles a request.
//!
//! To simulate your own state machine, implement [`simple::SimpleApp`]; it takes only a few lines.

pub(crate) mod comparison;
pub(crate) mod database;
pub(crate) mod floor;
pub(crate) mod limits;
pub mod observed;
pub mod simple;
pub mod task;
pub(crate) mod uploads;

use std::fmt;

use bytes::Bytes;
use raft_core::consensus::event::ReadRefusal;
use raft_core::membership::Membership;
use raft_core::proposals::Outcome;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, NodeId, Term, Time};
use raft_core::values::ValueId;
use twox_hash::XxHash64;

use self::task::Task;
use crate::plan::{ClientOp, Cluster, MapChange, MoveRole, MoveStep, Plan, ValueSettings};

/// Identifies a client operation. The operations of all clients are numbered 0, 1, 2 ... in the
/// order in which they began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u32);

impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "op{}", self.0)
    }
}

/// An index in the log of one of the clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct LogIndex {
    /// The cluster.
    pub cluster: Cluster,
    /// The index.
    pub index: Index,
}

/// An index in the log of the first cluster.
impl From<Index> for LogIndex {
    fn from(index: Index) -> LogIndex {
        LogIndex { cluster: Cluster(0), index }
    }
}

impl fmt::Display for LogIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogIndex { cluster, index } = self;
        match cluster {
            Cluster(0) => write!(f, "{index}"),
            cluster => write!(f, "{index} of {cluster}"),
        }
    }
}

/// An application: a state machine and its clients.
pub trait App: Sized + fmt::Debug + 'static {
    /// The replicated state. Equal states must give snapshots with equal bytes.
    type State: StateMachine;
    /// A request of a client.
    type Request: Clone + fmt::Debug;
    /// An answer to a client, including failures.
    type Answer: Clone + fmt::Debug;
    /// How one node handles one request.
    type Call: Call<Self>;

    /// The highest level (`raft_core::level`) that the newest program supports.
    const LEVEL_MAX: u32 = 0;

    /// Whether nodes run as the library runs them: a call's commands go through `submit` on any node,
    /// its reads wait for a leader, and the state has a thread of its own.
    #[doc(hidden)]
    const IS_EMBEDDED: bool = false;

    /// Whether, in half of the runs, some of those commands go through a `Leadership`.
    #[doc(hidden)]
    const BINDS_TO_TERMS: bool = false;

    /// Whether a request may be in the log several times, and must change the state only once.
    #[doc(hidden)]
    const REPEATS_COMMANDS: bool = false;

    /// An empty state.
    fn empty_state() -> Self::State;
    /// Another state, which an embedded node is given wherever that must change nothing.
    #[doc(hidden)]
    fn wrong_first_state() -> Self::State {
        Self::empty_state()
    }
    /// Like [`make_request`](App::make_request), with the state of the node that will get the request.
    #[doc(hidden)]
    fn make_request_at(
        _at: (Option<&Self::State>, Time),
        op: &ClientOp,
        id: OpId,
        last_answer: Option<&Self::Answer>,
    ) -> Self::Request {
        Self::make_request(op, id, last_answer)
    }
    /// Whether the library's sessions apply this command once.
    #[doc(hidden)]
    fn has_id(_command: &Bytes) -> bool {
        false
    }
    /// Whether this is how the sessions refuse an id.
    #[doc(hidden)]
    fn is_too_old(_reply: &<Self::State as StateMachine>::Reply) -> bool {
        false
    }
    /// A digest of what a repeat must leave as it is.
    #[doc(hidden)]
    fn digest_of_data(state: &Self::State) -> u64 {
        whole_state_digest(state)
    }
    /// The empty state of a program that supports the levels up to `level_max`.
    fn empty_state_up_to_level(_level_max: u32) -> Self::State {
        Self::empty_state()
    }
    /// The request for an operation of the plan. `id` is unique, so values that contain it are
    /// unique too. `last_answer` is the last answer that this client got about the operation's key.
    fn make_request(op: &ClientOp, id: OpId, last_answer: Option<&Self::Answer>) -> Self::Request;
    /// Whether the request can change the state.
    fn is_write(request: &Self::Request) -> bool;
    /// A digest (hash) of the state machine's reply to a command. Equal replies have equal digests.
    fn digest_reply(reply: &<Self::State as StateMachine>::Reply) -> u64;
    /// A cheaper alternative to [`whole_state_digest`], for the frequent comparisons of states. The
    /// digest may leave out large parts of the state that rarely change, such as a history.
    fn partial_digest(state: &Self::State) -> u64 {
        whole_state_digest(state)
    }
    /// Checks an invariant of the state, for example that no money is lost.
    ///
    /// # Errors
    ///
    /// Returns a description of the broken rule.
    fn validate(_state: &Self::State) -> Result<(), String> {
        Ok(())
    }
    /// The maintenance commands that the leader should propose now, such as ending expired leases.
    /// The leader is in `term`, and has applied its log up to `applied`. Called regularly.
    fn due_maintenance_commands(
        _state: &Self::State,
        _plan: &Plan,
        _now: Time,
        _term: Term,
        _applied: Index,
    ) -> Vec<Bytes> {
        Vec::new()
    }
    /// Keeps `state` within a quota and small disks. An application without a limiter gets neither.
    #[doc(hidden)]
    fn limiter(
        _state: &Self::State,
        _plan: &Plan,
        _quota_bytes: u64,
    ) -> Option<Box<dyn limits::Limiter<Self>>> {
        None
    }
    /// Splits the large commands for `state`, in a run with values in files.
    #[doc(hidden)]
    fn uploader(
        _state: &Self::State,
        _plan: &Plan,
        _settings: ValueSettings,
    ) -> Option<Box<dyn uploads::Uploader<Self>>> {
        None
    }
    /// Requests after which only a hidden holder, such as a saved answer, refers to this value.
    #[doc(hidden)]
    fn requests_to_hide(_state: &Self::State, _id: ValueId) -> Vec<Self::Request> {
        Vec::new()
    }
    /// A request that stores exactly these bytes, under a key that no client uses.
    #[doc(hidden)]
    fn request_to_store(_key: u64, _value: Bytes) -> Option<Self::Request> {
        None
    }
    /// The rules for data below the floor, if the newest program has one.
    #[doc(hidden)]
    fn floor() -> Option<&'static dyn floor::Floor<Self>> {
        None
    }
    /// Compares replicas, if the application does.
    #[doc(hidden)]
    fn comparer() -> Option<Box<dyn comparison::Comparer<Self>>> {
        None
    }
    /// What the answer says about the outcome of the request.
    fn classify(answer: &Self::Answer) -> AnswerKind;
    /// Whether it is safe to send this request again if its outcome is unknown.
    fn is_safe_to_retry(_request: &Self::Request) -> bool {
        false
    }
    /// Whether the answer says that a condition of the request did not hold.
    fn is_failed_condition(_answer: &Self::Answer) -> bool {
        false
    }
    /// Whether the answer is partial, like one page of a list. Then the client sends the same
    /// operation again, and `make_request` makes the next request from this answer.
    fn has_more_pages(_answer: &Self::Answer) -> bool {
        false
    }
    /// The URLs of the cluster that this answer redirects the client to. Empty if the answer is not
    /// a redirect.
    fn redirect_urls(_answer: &Self::Answer) -> &[String] {
        &[]
    }
    /// The request that tells a cluster which keys it owns, for plans with several clusters.
    /// Clients begin after all clusters have answered. `None` if the application does not divide
    /// its keys among clusters.
    fn first_shard_map_request(_plan: &Plan, _cluster: Cluster) -> Option<Self::Request> {
        None
    }
    /// Picks one key that the cluster with this state serves, and returns the key's number in the
    /// plan. Returns `None` if the cluster serves no key.
    fn any_served_key(_state: &Self::State) -> Option<u16> {
        Some(0)
    }
    /// The background tasks of a new leader in a plan with several clusters. `state` is the
    /// leader's state machine.
    fn leader_tasks(_state: &Self::State, _plan: &Plan) -> Vec<Box<dyn Task<Self>>> {
        Vec::new()
    }
    /// The task of an operator who changes which cluster owns which keys. `None` if the application
    /// does not move keys between clusters.
    fn operator_task(_plan: &Plan, _change: MapChange) -> Option<Box<dyn Task<Self>>> {
        None
    }
    /// A command that an operator sends to a leader in this round of upkeep. All clusters count the
    /// same rounds.
    fn operator_command(_state: &Self::State, _plan: &Plan, _round: u64) -> Option<Bytes> {
        None
    }
    /// Looks in `state` for a move of keys between clusters that is at `step`. Returns the cluster
    /// that has `role` in that move, or `None` if there is no such move.
    fn cluster_in_move(_state: &Self::State, _step: MoveStep, _role: MoveRole) -> Option<Cluster> {
        None
    }
    /// Checks that no keys are left to move. `states` has the state of each cluster.
    ///
    /// # Errors
    ///
    /// Returns a description of what is left.
    fn check_moves_ended(_states: &[&Self::State]) -> Result<(), String> {
        Ok(())
    }
    /// Encodes and decodes a request, as happens when a node forwards it.
    fn reencode_request(request: Self::Request) -> Self::Request {
        request
    }
    /// Encodes and decodes an answer, as happens when it comes from another node.
    fn reencode_answer(answer: Self::Answer) -> Self::Answer {
        answer
    }
}

/// What an answer says about its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnswerKind {
    /// The request was carried out.
    Answered,
    /// The request was not carried out and will not be. This includes every read that failed.
    NotApplied,
    /// It is unknown whether the request was or will be carried out.
    Unknown,
}

/// The node's status, as seen by a `Call` (the handling of one request).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// This node.
    pub me: NodeId,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// The current term, if this node is the leader and has committed an entry of that term.
    pub leader_term: Option<Term>,
    /// The time at which this node last heard from the leader.
    pub last_contact: Option<Time>,
    /// Whether this node's state is being restored from a snapshot.
    pub is_restoring: bool,
}

/// How one node handles one request. A call does no IO itself. Its `step` method returns an action,
/// the simulator carries out the action, and the next `step` gets the result as its input.
///
/// `kv_service::call` has types with the same meaning for its own requests. The types here are
/// generic, because any state machine can be simulated.
pub trait Call<A: App> {
    /// Creates the call that handles this request. `hops` counts how often other nodes have
    /// forwarded the request. If `follows_redirects` is set and another cluster owns the key, the
    /// node answers with that cluster's address instead of forwarding the request.
    fn new(request: A::Request, deadline: Time, hops: u8, follows_redirects: bool) -> Self;
    /// Tells the call a number that no other call or upload of the run has, before its first step.
    #[doc(hidden)]
    fn set_id(&mut self, _id: u64) {}
    /// Tells the call the lowest level at which its node serves, unless that is 0.
    #[doc(hidden)]
    fn set_floor(&mut self, _level: u32) {}
    /// Lets the call meet faults of its own making. Called after `set_id`, while faults strike.
    #[doc(hidden)]
    fn allow_faults(&mut self) {}
    /// The request.
    fn request(&self) -> &A::Request;
    /// Takes the next step. `state` is the state machine of this node.
    fn step(
        &mut self,
        now: Time,
        view: &NodeView,
        state: &A::State,
        input: CallInput<A>,
    ) -> CallStep<A>;
    /// A request to forward during [`CallStep::WaitToRetry`], to find a member that reaches the
    /// leader: its receiver, the request, and its hops. Its result ends the wait.
    #[doc(hidden)]
    fn probe(
        &mut self,
        _me: NodeId,
        _membership: &Membership,
        _last_failed: NodeId,
    ) -> Option<(NodeId, A::Request, u8)> {
        None
    }
    /// Whether the request has had to wait because its key was moving to another cluster.
    fn has_waited_for_move(&self) -> bool {
        false
    }
    /// The answer to a read, from the state of this node; `None` if another cluster owns the key.
    fn read(&self, now: Time, state: &A::State) -> Option<A::Answer>;
}

/// The result of the previous step of a call.
pub enum CallInput<A: App> {
    /// The call begins.
    Begin,
    /// The result of [`CallStep::Propose`].
    Proposed(Outcome<<A::State as StateMachine>::Reply>),
    /// The result of [`CallStep::ReadBarrier`].
    ReadBarrier(Result<Index, ReadRefusal>),
    /// The result of [`CallStep::Read`] if another cluster owns the key.
    WrongCluster,
    /// The other node's answer after [`CallStep::Forward`] or [`CallStep::ForwardToCluster`].
    Forwarded(A::Answer),
    /// The request could not be forwarded: nothing was sent.
    NothingSent,
    /// The connection broke after the request had been forwarded.
    ConnectionBroken,
    /// The wait of [`CallStep::WaitToRetry`] is over.
    Waited,
    /// The deadline passed while a step was under way.
    DeadlinePassed,
}

/// The next action for a call.
pub enum CallStep<A: App> {
    /// Propose this command on this node.
    Propose(Bytes),
    /// Wait until the state of this node is fresh enough for a linearizable read.
    ReadBarrier,
    /// Read the state of this node; then the call is over.
    Read,
    /// Forward the request to the leader.
    Forward {
        /// The leader.
        to: NodeId,
        /// How often the request has been forwarded, this time included.
        hops: u8,
    },
    /// Forward the request to another cluster.
    ForwardToCluster {
        /// The URLs of its nodes, any of which can be used.
        urls: Vec<String>,
        /// How often the request has been forwarded, this time included.
        hops: u8,
    },
    /// Wait, and then try again. A call waits if it needs a leader, or if its key is moving to
    /// another cluster. The wait ends early if there is a new leader.
    WaitToRetry {
        /// The latest time at which the wait ends.
        until: Time,
    },
    /// The call is over.
    End(A::Answer),
}

/// A digest of a whole state, taken from the bytes of its snapshot, up to any error.
pub fn whole_state_digest(state: &impl StateMachine) -> u64 {
    use std::hash::Hasher;
    let mut digest = XxHash64::default();
    let mut source = state.snapshot();
    while let Ok(Some(piece)) = source.try_next_piece() {
        digest.write(&piece);
    }
    digest.finish()
}

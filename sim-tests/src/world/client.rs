//! Simulated clients. A client has one open (unfinished) request at a time, on a connection to one
//! machine. If that machine refuses the connection, the client tries the next machine.

use std::collections::{BTreeMap, VecDeque};

use raft_core::types::Time;

use crate::app::{App, LogIndex, OpId};
use crate::plan::{ClientOp, Machine};

pub(super) struct Client<A: App> {
    /// Operations that are due according to the plan, but must wait for the open operation to end.
    pub(super) queue: VecDeque<ClientOp>,
    pub(super) open_op: Option<OpenOp<A>>,
    /// The machine that the client sends requests to.
    pub(super) target: Machine,
    /// The last answer about each key, by the key's number in the plan.
    pub(super) last_answers: BTreeMap<u16, A::Answer>,
}

/// The operation that a client waits for.
pub(super) struct OpenOp<A: App> {
    pub(super) id: OpId,
    pub(super) planned_op: ClientOp,
    pub(super) request: A::Request,
    /// How many machines have refused the connection.
    pub(super) connections_refused: u8,
    /// How many times the client was redirected to another cluster.
    pub(super) redirects: u8,
    /// How many times the request was retried after an attempt with an unknown outcome.
    pub(super) retries: u8,
    /// When the client gives up waiting for its latest attempt.
    pub(super) attempt_deadline: Time,
}

/// The response to a client, or to a node that forwarded a request.
#[derive(Clone, Debug)]
pub(super) enum Response<A: App> {
    /// The answer, and a log index: for a write, the index of its entry; for a read, the last
    /// applied index of the state that was read.
    Answer(A::Answer, LogIndex),
    /// The connection broke after the request had been sent.
    ConnectionBroken,
    /// No process listens on the target machine, so the request was not sent.
    ConnectionRefused,
}

impl<A: App> Client<A> {
    pub(super) fn new(target: Machine) -> Client<A> {
        Client { queue: VecDeque::new(), open_op: None, target, last_answers: BTreeMap::new() }
    }

    /// Whether no operation is open or queued.
    pub(super) fn is_idle(&self) -> bool {
        self.open_op.is_none() && self.queue.is_empty()
    }
}

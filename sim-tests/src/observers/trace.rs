//! The events that observers receive during a run: one [`TraceEvent`] for everything that happens.
//!
//! Events hold references and no text, so that runs without a transcript stay fast.

use bytes::Bytes;
use raft_core::consensus::event::Note;
use raft_core::message::Message;
use raft_core::storage::error::StorageError;
use raft_core::types::{ClusterId, Index, LogPosition, NodeId, Time};
use raft_core::write::{Recovered, SnapshotMeta, Write};

use crate::app::observed::StateDigest;
use crate::app::task::TaskStep;
use crate::app::{App, LogIndex, OpId};
use crate::plan::{ClientOp, Fault, Machine, MachineSet};

/// Identifies one copy of a message on the network. A duplicated message has two copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CopyId(pub u64);

/// One thing that happened.
#[derive(Debug)]
pub enum TraceEvent<'a, A: App> {
    /// Something happened on a machine.
    On(Machine, MachineEvent<'a>),

    // Network.
    /// A copy of a message is on its way.
    InFlight { copy: CopyId, from: Machine, to: Machine, arrives: Time, message: &'a Message },
    /// A message is lost. `copy` is `None` if the message never got onto the link.
    Lost { copy: Option<CopyId>, from: Machine, to: Machine, why: Loss },

    // Clients.
    /// A client sends a request to a machine.
    OpBegun { op: OpId, planned: &'a ClientOp, to: Machine, request: &'a A::Request },
    /// A client got an answer, or gave up.
    OpEnded { op: OpId, client: u8, end: &'a OpEnd<A> },

    // Several clusters.
    /// A request has to wait because its key is moving to another cluster. `since` is the index
    /// that the node had applied when the request arrived.
    Held { machine: Machine, request: &'a A::Request, since: Index },
    /// A background task takes a step. The leader on `machine` runs the task, or an operator if
    /// `machine` is `None`.
    TaskStep { machine: Option<Machine>, step: &'a TaskStep<A> },

    // Faults. `number` is an index into `Plan::faults`.
    /// A fault is injected. `on` is the machine that it affects, if it has a single target and the
    /// target exists now.
    Fault { number: usize, fault: &'a Fault, on: Option<Machine> },
    /// A fault with a duration is reverted.
    FaultOver { number: usize },
    /// The faults are over, and this quorum of a cluster has to serve again.
    LivenessPhase { quorum: MachineSet },
    /// The run has ended.
    End,
}

/// Something that happened on one machine.
///
/// The order within one step of a replica is: the received messages (`Delivered`, `Received`), then
/// `Stepped`, then the work that the replica requests (`WriteIssued`, `Applied`, `Sent` ...).
#[derive(Debug)]
pub enum MachineEvent<'a> {
    // Processes.
    /// A process has started and read its disk, which stores the node id `node`. `recovered` is
    /// `None` if the disk belongs to no cluster yet.
    Started { node: NodeId, recovered: Option<&'a Recovered> },
    /// The node has formed or joined a cluster, and its disk has recorded that durably. `Started`
    /// follows.
    ClusterFormed(ClusterId),
    /// The process crashed. Data that was not synced may be lost.
    Crashed,
    /// The process exited by itself.
    Exited(&'a Exit),
    /// The process does nothing until `Resumed`.
    Paused,
    /// A paused process continues.
    Resumed,

    // One step of a replica.
    /// A copy of a message has arrived, was decoded, and is handed to the replica.
    Delivered { copy: CopyId, from: Machine, message: &'a Message },
    /// The replica has processed the message that was delivered to it.
    Received,
    /// The replica has processed everything that had arrived. The work that it requests follows.
    Stepped,
    /// A write was handed to the log thread. Each entry of a log appears in a `WriteIssued` or
    /// `Started` event.
    WriteIssued(&'a Write),
    /// The disk has synced these writes. The replica does not know it yet.
    Persisted(&'a [Write]),
    /// The state machine applied a command.
    Applied {
        at: LogPosition,
        command: &'a Bytes,
        /// Digest of the state machine's replies to this command and to all earlier commands since
        /// the last `Restored`.
        replies_digest: u64,
        /// The digests of the state after the command. Computed only at some indexes.
        state_digest: Option<StateDigest>,
    },
    /// The state machine was restored from a snapshot.
    Restored { meta: &'a SnapshotMeta, state_digest: StateDigest },
    /// The replica sent a message. A [`TraceEvent::InFlight`] follows for each copy.
    Sent(&'a Message),
    /// The consensus core describes a decision as text. In a traced run it describes every
    /// decision, otherwise only changes of role.
    Note(&'a Note),

    // Snapshots that a node takes of its own state. Each is identified by the position of its last
    // entry.
    /// The node begins to write a snapshot.
    SnapshotBegun(LogPosition),
    /// The snapshot is durable. A write that records the snapshot in the log follows.
    /// `whole_digest` is the digest of the bytes that the state machine produced for the snapshot.
    SnapshotWritten { meta: &'a SnapshotMeta, whole_digest: u64 },
    /// The snapshot could not be written.
    SnapshotFailed(LogPosition),
}

/// How a client's operation ended.
#[derive(Clone, Debug)]
pub enum OpEnd<A: App> {
    Answered {
        answer: A::Answer,
        /// For a write: the log index at which it took effect. For a read: the applied index of the
        /// state that was read. Real clients do not learn this index.
        at: LogIndex,
    },
    /// The operation was not carried out and never will be. Every failed read also ends this way.
    NotApplied,
    /// The outcome is unknown: a write may still take effect at any time.
    Unknown,
}

impl<A: App> TraceEvent<'_, A> {
    /// The machine that the event concerns, if it is a single one.
    pub fn machine(&self) -> Option<Machine> {
        match self {
            TraceEvent::On(machine, _) => Some(*machine),
            TraceEvent::Fault { on, .. } => *on,
            _ => None,
        }
    }
}

/// Why a process exited by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exit {
    /// An operator stopped the process.
    Stopped,
    /// The disk failed.
    Storage(String),
    /// The data on the disk is damaged. The process leaves the data unchanged.
    Damage(String),
    /// Another process has locked the data directory.
    Locked,
    /// The state could not be restored from a snapshot.
    Restore(String),
    /// The data belongs to another node or cluster.
    Foreign(String),
    /// A later version of the program has written the data.
    NewerFormat(String),
}

impl<A: App> TraceEvent<'_, A> {
    /// Whether this is one of the very frequent events about messages, steps and log writes. Unless
    /// a run is traced, only the checker of Raft's invariants and the coverage observer
    /// (`MarkDetector`) see them.
    #[inline(always)]
    pub fn is_replication_detail(&self) -> bool {
        use MachineEvent::{Delivered, Persisted, Received, Sent, Stepped, WriteIssued};
        match self {
            TraceEvent::InFlight { .. } => true,
            TraceEvent::On(_, event) => matches!(
                event,
                Delivered { .. } | Received | Stepped | Sent(_) | WriteIssued(_) | Persisted(_)
            ),
            _ => false,
        }
    }
}

impl Exit {
    /// The reason to exit after this error.
    pub fn because(error: &StorageError) -> Exit {
        let text = error.to_string();
        match error {
            error if error.is_damage() => Exit::Damage(text),
            StorageError::NewerFormat { .. } => Exit::NewerFormat(text),
            StorageError::Locked { .. } => Exit::Locked,
            StorageError::WrongName { .. }
            | StorageError::ForeignNode { .. }
            | StorageError::ForeignCluster { .. } => Exit::Foreign(text),
            _ => Exit::Storage(text),
        }
    }
}

/// Why a message was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The link dropped the message at random.
    Link,
    /// The link is cut.
    Cut,
    /// No node runs on the receiving machine.
    Down,
    /// The connection broke before the whole frame had arrived.
    Reset,
    /// The queue of the link or the inbox of the receiver is full.
    Full,
    /// The codec refused the frame.
    Malformed,
    /// The message was meant for another node, or comes from another cluster.
    Foreign,
}

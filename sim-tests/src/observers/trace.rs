//! The events that observers receive during a run: one [`TraceEvent`] for everything that happens.
//!
//! Events hold references instead of formatted text. This keeps runs fast: only a *traced* run
//! formats its events, to write a readable record of them (the transcript).

use bytes::Bytes;
use raft_core::consensus::event::Note;
use raft_core::message::Message;
use raft_core::storage::error::StorageError;
use raft_core::types::{ClusterId, Index, LogPosition, NodeId, Time};
use raft_core::write::{RecoveredState, SnapshotMeta, Write};

use crate::app::observed::StateDigest;
use crate::app::task::TaskStep;
use crate::app::{App, LogIndex, OpId};
use crate::plan::{ClientOp, Fault, Machine, MachineSet};

/// Identifies one copy of a message on the network. A duplicated message has two copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryId(pub u64);

/// One thing that happened.
#[derive(Debug)]
pub enum TraceEvent<'a, A: App> {
    /// Something happened on a machine.
    OnMachine(Machine, MachineEvent<'a>),

    // Network.
    /// A copy of a message is on its way.
    InFlight {
        copy: DeliveryId,
        from: Machine,
        to: Machine,
        arrives_at: Time,
        message: &'a Message,
    },
    /// A message is lost. `copy` is `None` if the message never got onto the link.
    Lost { copy: Option<DeliveryId>, from: Machine, to: Machine, why: LossReason },

    // Clients.
    /// A client sends a request to a machine. `planned` is the operation in the run's plan.
    OpBegun { op: OpId, planned: &'a ClientOp, to: Machine, request: &'a A::Request },
    /// A client got an answer, or gave up.
    OpEnded { op: OpId, client: u8, end: &'a OpEnd<A> },

    // Several clusters.
    /// A request has to wait because its key is moving to another cluster. `applied_at_arrival` is
    /// the last index that the node had applied when the request arrived.
    RequestHeld { machine: Machine, request: &'a A::Request, applied_at_arrival: Index },
    /// A background task takes a step. The leader on `machine` runs the task. If `machine` is
    /// `None`, a simulated operator runs it.
    TaskStep { machine: Option<Machine>, step: &'a TaskStep<A> },

    // Faults. `fault_index` is an index into `Plan::faults`.
    /// A fault is injected. `target` is the affected machine. It is `None` unless the fault is
    /// aimed at a single machine that exists now.
    Fault { fault_index: usize, fault: &'a Fault, target: Option<Machine> },
    /// A fault with a duration is reverted.
    FaultOver { fault_index: usize, fault: &'a Fault },
    /// The faults are over. The machines in `quorum` now have to serve their cluster's requests.
    LivenessPhase { quorum: MachineSet },
    /// The run has ended.
    End,
}

/// Something that happened on one machine.
///
/// The order within one step of a replica is: the received messages (`Delivered` and
/// `MessageProcessed`), then `StepEnded`, then the work that the replica requests (`WriteIssued`,
/// `Applied`, `Sent` ...).
#[derive(Debug)]
pub enum MachineEvent<'a> {
    // Processes.
    /// A process has started and read its disk. `node` is the node id on the disk. `recovered` is
    /// `None` if the disk belongs to no cluster yet.
    Started { node: NodeId, recovered: Option<&'a RecoveredState> },
    /// The node has formed or joined a cluster, and has stored that fact durably. A `Started` event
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
    Delivered { copy: DeliveryId, from: Machine, message: &'a Message },
    /// The replica has processed one message: the one in the preceding `Delivered` event.
    MessageProcessed,
    /// The step is over: the replica has processed all inputs that had arrived. The next events
    /// show the work that the replica requests.
    StepEnded,
    /// A write was handed to the thread that writes the log. Observers see every log entry, either
    /// here or in a `Started` event.
    WriteIssued(&'a Write),
    /// The disk has synced these writes. The replica has not been told yet.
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
    /// `whole_state_digest` is the digest of all bytes that the state machine produced for the
    /// snapshot.
    SnapshotWritten { meta: &'a SnapshotMeta, whole_state_digest: u64 },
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
            TraceEvent::OnMachine(machine, _) => Some(*machine),
            TraceEvent::Fault { target, .. } => *target,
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
    /// a run is traced, only two observers receive these events: the checker of Raft's invariants,
    /// and the observer that measures coverage (`MarkDetector`).
    #[inline(always)]
    pub fn is_replication_detail(&self) -> bool {
        use MachineEvent::{Delivered, MessageProcessed, Persisted, Sent, StepEnded, WriteIssued};
        match self {
            TraceEvent::InFlight { .. } => true,
            TraceEvent::OnMachine(_, event) => matches!(
                event,
                Delivered { .. }
                    | MessageProcessed
                    | StepEnded
                    | Sent(_)
                    | WriteIssued(_)
                    | Persisted(_)
            ),
            _ => false,
        }
    }

    /// Whether this is about a side message, which is no part of Raft.
    #[inline(always)]
    pub fn is_about_side_message(&self) -> bool {
        match self {
            TraceEvent::InFlight { message, .. }
            | TraceEvent::OnMachine(
                _,
                MachineEvent::Sent(message) | MachineEvent::Delivered { message, .. },
            ) => message.body.side().is_some(),
            _ => false,
        }
    }
}

impl Exit {
    /// The reason to exit after this error.
    pub fn from_storage_error(error: &StorageError) -> Exit {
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
pub enum LossReason {
    /// The link dropped the message at random.
    RandomDrop,
    /// The link is cut.
    LinkCut,
    /// No node runs on the receiving machine.
    NodeDown,
    /// The connection broke before the whole frame had arrived.
    ConnectionReset,
    /// The queue of the link or the inbox of the receiver is full.
    QueueFull,
    /// The codec refused the frame.
    Malformed,
    /// The message was meant for another node, or comes from another cluster.
    Foreign,
}

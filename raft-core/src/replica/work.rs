//! The inputs and outputs of a replica: what can happen to it ([`Input`]), and what it asks for
//! ([`Work`]). They extend the events and effects of the consensus core (`consensus/event.rs`) with
//! client deadlines, operator requests, and snapshots of our own state. The replica applies entries
//! itself.

use bytes::Bytes;

use crate::consensus::event::{
    ChunkRequest, MembershipChange, MembershipRefusal, Note, ReadRefusal, TransferFailure,
};
use crate::membership::Membership;
use crate::message::Message;
use crate::proposals::{Outcome, UnknownCause};
use crate::state_machine::SnapshotSource;
use crate::types::{AdminRequestId, Index, LogPosition, NodeId, ProposalId, ReadId, Time, WriteId};
use crate::write::{SnapshotMeta, Write};

/// Something that happened to a replica.
#[derive(Clone, Debug)]
pub enum Input {
    /// Time has passed. Must be sent at the replica's deadline; sending it earlier is harmless.
    Wake,
    /// A message arrived. No message that the codec accepts makes the replica panic.
    Receive(Message),
    /// A client proposes a command. The outcome is in [`Work::answers`].
    Propose {
        /// Chosen by the proposer.
        id: ProposalId,
        /// Passed to the state machine unchanged.
        command: Bytes,
        /// When the proposer stops waiting; may be [`Time::NEVER`].
        deadline: Time,
    },
    /// A client wants to read. The answer is in [`Work::reads`].
    Read {
        /// Chosen by the reader.
        id: ReadId,
        /// When the reader stops waiting; may be [`Time::NEVER`].
        deadline: Time,
    },
    /// This write and all before it are synced.
    Persisted(WriteId),
    /// A received snapshot did not match its metadata. This input must come before the `Persisted`
    /// of the write that asked to install the snapshot.
    InstallFailed(LogPosition),
    /// See [`Event::NoSpaceForSnapshot`](crate::consensus::Event::NoSpaceForSnapshot).
    NoSpaceForSnapshot(LogPosition),
    /// Whether the disk has room for new proposals: `false` when it is full, `true` when it has
    /// room again.
    DiskHasRoom(bool),
    /// The disk failed, or a thread of the node panicked, so it is unknown what is durable. Ends
    /// the replica; see [`Replica::has_ended`](super::Replica::has_ended).
    Failed,
    /// The answer to a [`ChunkRequest`].
    Chunk {
        /// The request this answers.
        request: ChunkRequest,
        /// Exactly the bytes asked for; `None` if the snapshot cannot be read (any more).
        data: Option<Bytes>,
    },
    /// The answer to a [`PieceRequest`]: one block of data from a snapshot on disk.
    Piece {
        /// The snapshot that was requested.
        snapshot: LogPosition,
        /// The number that was requested.
        number: u64,
        /// The piece; `Ok(None)` after the last one; `Err` with the reason if the piece cannot be
        /// read.
        piece: Result<Option<Bytes>, String>,
    },
    /// The snapshot that [`Work::snapshot`] asked for is durable under its final file name.
    SnapshotWritten(SnapshotMeta),
    /// The snapshot that [`Work::snapshot`] asked for could not be written. The string is the
    /// reason.
    SnapshotFailed(String),
    /// An operator requests a snapshot. The answer is in [`Work::snapshots_taken`].
    SnapshotNow {
        /// Chosen by the sender.
        id: AdminRequestId,
    },
    /// Transfer leadership to the node `to`, or to the most up-to-date follower if `to` is `None`.
    /// The answer is in [`Work::transfers`].
    Transfer {
        /// Chosen by the sender.
        id: AdminRequestId,
        /// The node that should become the leader.
        to: Option<NodeId>,
    },
    /// Change the membership. The answer is in [`Work::membership_changes`].
    ChangeMembership {
        /// Chosen by the sender.
        id: AdminRequestId,
        /// What changes.
        change: MembershipChange,
        /// When the sender stops waiting; may be [`Time::NEVER`].
        deadline: Time,
    },
    /// The process of this peer has ended. This is only a hint, which lets a dead leader be
    /// replaced sooner.
    PeerDown(NodeId),
    /// The node stops: everybody who waits is answered now. Ends the replica.
    Stop,
}

/// The work that results from the steps since the last `Replica::take_work`. As with the effects of
/// the core, all of it may be carried out immediately, and in any order, except that writes keep
/// the order of their ids.
pub struct Work<R> {
    /// A write to make durable; answer with [`Input::Persisted`].
    pub write: Option<Write>,
    /// Messages that may be sent now.
    pub send: Vec<Message>,
    /// Chunks of a snapshot to read for a follower; answer each with [`Input::Chunk`].
    pub chunks: Vec<ChunkRequest>,
    /// A piece of a snapshot to read for our own state machine; answer with [`Input::Piece`]. At
    /// most one is requested at a time.
    pub restore: Option<PieceRequest>,
    /// The outcomes of proposals. Each proposal appears exactly once.
    pub answers: Vec<(ProposalId, Outcome<R>)>,
    /// The results of reads. `Ok` holds the applied index, and means that the read may be answered
    /// from the current state. `Err` says why the read was refused. Each read appears exactly once.
    pub reads: Vec<(ReadId, Result<Index, ReadRefusal>)>,
    /// A snapshot to write; answer with [`Input::SnapshotWritten`] or [`Input::SnapshotFailed`]. At
    /// most one is requested at a time.
    pub snapshot: Option<SnapshotJob>,
    /// The results of operators' requests for a snapshot.
    pub snapshots_taken: Vec<(AdminRequestId, Result<SnapshotMeta, SnapshotFailure>)>,
    /// The results of operators' requests for a leadership transfer.
    pub transfers: Vec<(AdminRequestId, Result<NodeId, TransferFailure>)>,
    /// The results of changes of the membership: the position of the committed entry.
    pub membership_changes: Vec<(AdminRequestId, Result<LogPosition, MembershipFailure>)>,
    /// Messages for the program's diagnostic log (not for the Raft log).
    pub notes: Vec<Note>,
    /// Why the state machine could not be restored from a snapshot on disk. The node has no state
    /// to serve and must stop. Reported once.
    pub restore_error: Option<String>,
}

/// A request to read a piece of a snapshot, to restore the state machine. A piece is one block of
/// data, exactly as the state machine produced it when the snapshot was taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceRequest {
    /// Which snapshot.
    pub meta: SnapshotMeta,
    /// The number of the piece; 0 is the first one, and makes the reader open the file from the
    /// start.
    pub number: u64,
}

/// A snapshot that has to be written.
pub struct SnapshotJob {
    /// The last entry it covers.
    pub position: LogPosition,
    /// The membership in force at that entry.
    pub membership: Membership,
    /// The state at that entry.
    pub source: Box<dyn SnapshotSource>,
}

/// Why a change of the membership was not made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipFailure {
    /// The change was refused before it reached the log.
    Refused(MembershipRefusal),
    /// Another leader has committed a different entry in place of the change.
    NotApplied,
    /// The change may or may not be made, now or later.
    Unknown(UnknownCause),
}

/// Why no snapshot was taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotFailure {
    /// Everything applied is in a snapshot already.
    NothingNew,
    /// Another snapshot is being written.
    InProgress,
    /// The state machine is being restored from a snapshot.
    Restoring,
    /// The snapshot could not be written. The string is the reason.
    Failed(String),
    /// The node is stopping, or its disk has failed.
    Stopped,
}

impl<R> Work<R> {
    /// Removes all work. The lists keep their memory.
    pub(super) fn clear(&mut self) {
        let Work {
            write,
            send,
            chunks,
            restore,
            answers,
            reads,
            snapshot,
            snapshots_taken,
            transfers,
            membership_changes,
            notes,
            restore_error,
        } = self;
        (*write, *restore, *snapshot, *restore_error) = (None, None, None, None);
        send.clear();
        chunks.clear();
        answers.clear();
        reads.clear();
        snapshots_taken.clear();
        transfers.clear();
        membership_changes.clear();
        notes.clear();
    }
}

impl<R> Default for Work<R> {
    fn default() -> Work<R> {
        Work {
            write: None,
            send: Vec::new(),
            chunks: Vec::new(),
            restore: None,
            answers: Vec::new(),
            reads: Vec::new(),
            snapshot: None,
            snapshots_taken: Vec::new(),
            transfers: Vec::new(),
            membership_changes: Vec::new(),
            notes: Vec::new(),
            restore_error: None,
        }
    }
}

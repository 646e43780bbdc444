//! The inputs and outputs of a replica: what can happen to it ([`Input`]), and what it asks for
//! ([`Work`]). They extend the events and effects of the consensus core (`consensus/event.rs`) with
//! client deadlines, operator requests, and snapshots of this node's state machine. There is no
//! work item for applying committed entries, because the replica applies them itself.

use bytes::Bytes;

use crate::consensus::event::{
    ChunkRequest, MembershipChange, MembershipRefusal, Note, ReadRefusal, StallReport,
    TransferFailure,
};
use crate::integrity::Acknowledged;
use crate::membership::Membership;
use crate::message::Message;
use crate::proposals::{Outcome, UnknownOutcomeCause};
use crate::state_machine::SnapshotSource;
use crate::types::{AdminRequestId, Index, LogPosition, NodeId, ProposalId, ReadId, Time, WriteId};
use crate::value_job::ValueJob;
use crate::write::{SnapshotMeta, Write};

/// Something that happened to a replica.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Input {
    /// Time has passed. Send this input at the time that `Replica::deadline` returns; sending it
    /// earlier is harmless.
    Wake,
    /// A message arrived. No message that the codec can decode makes the replica panic.
    Receive(Message),
    /// A client proposes a command. The outcome is in [`Work::proposal_outcomes`].
    Propose {
        /// Chosen by the proposer.
        id: ProposalId,
        /// Passed to the state machine unchanged.
        command: Bytes,
        /// The time at which the proposer stops waiting; may be [`Time::NEVER`].
        deadline: Time,
    },
    /// A client wants to read. The answer is in [`Work::read_results`].
    Read {
        /// Chosen by the reader.
        id: ReadId,
        /// The time at which the reader stops waiting; may be [`Time::NEVER`].
        deadline: Time,
    },
    /// The write with this id ([`Work::write`]) and all earlier writes are synced to disk.
    Persisted(WriteId),
    /// A received snapshot did not match its metadata. Send this input before the `Persisted` of
    /// the write that was to install the snapshot. Otherwise the replica assumes it was installed.
    InstallFailed(LogPosition),
    /// The disk has no room for a received snapshot. See
    /// [`Event::NoSpaceForSnapshot`](crate::consensus::Event::NoSpaceForSnapshot).
    NoSpaceForSnapshot(LogPosition),
    /// Whether the disk has room for new proposals: `false` when it is full, `true` when it has
    /// room again.
    DiskHasRoom(bool),
    /// The disk failed, or a thread of the node panicked, so it is unknown what is durable. Ends
    /// the replica; see [`Replica::has_ended`](super::Replica::has_ended).
    Failed,
    /// The answer to a [`ChunkRequest`]: bytes of a snapshot, to be sent to a follower.
    ChunkToSend {
        /// The request this answers.
        request: ChunkRequest,
        /// Exactly the bytes asked for; `None` if the snapshot cannot be read (any more).
        data: Option<Bytes>,
    },
    /// The answer to a [`PieceRequest`]: one block of data from a snapshot on disk, to restore this
    /// node's state machine.
    RestorePiece {
        /// The snapshot that was requested.
        snapshot: LogPosition,
        /// The number of the piece that was requested.
        number: u64,
        /// The piece; `Ok(None)` after the last one; `Err` with the reason if the piece cannot be
        /// read.
        piece: Result<Option<Bytes>, String>,
    },
    /// The snapshot that [`Work::snapshot_job`] asked for is durable under its final file name.
    SnapshotWritten(SnapshotMeta),
    /// The snapshot that [`Work::snapshot_job`] asked for could not be written. The string is the
    /// reason.
    SnapshotFailed(String),
    /// An operator requests a snapshot. The answer is in [`Work::snapshot_results`].
    SnapshotNow {
        /// Chosen by the sender.
        id: AdminRequestId,
    },
    /// Transfer leadership to the node `to`, or to the most up-to-date follower if `to` is `None`.
    /// The answer is in [`Work::transfer_results`].
    Transfer {
        /// Chosen by the sender.
        id: AdminRequestId,
        /// The node that should become the leader.
        to: Option<NodeId>,
    },
    /// Change the membership. The answer is in [`Work::membership_results`].
    ChangeMembership {
        /// Chosen by the sender.
        id: AdminRequestId,
        /// What changes.
        change: MembershipChange,
        /// The time at which the sender stops waiting; may be [`Time::NEVER`].
        deadline: Time,
    },
    /// The process of this peer has ended. This is only a hint, which lets a dead leader be
    /// replaced sooner.
    PeerDown(NodeId),
    /// What the transport knows about its connection for appends to this peer. This is only a hint,
    /// which lets a leader whose appends do not arrive step down sooner.
    Stall(NodeId, StallReport),
    /// The node stops. The replica answers all open requests now, and then ends.
    Stop,
}

/// The work that results from the steps since the last `Replica::take_work`. The caller may carry
/// out all of it immediately and in any order. The only exception is that writes must happen in the
/// order of their ids.
#[non_exhaustive]
pub struct Work<R> {
    /// A write to make durable; answer with [`Input::Persisted`].
    pub write: Option<Write>,
    /// Messages that may be sent now.
    pub send: Vec<Message>,
    /// Chunks of a snapshot to read for a follower; answer each with [`Input::ChunkToSend`].
    pub follower_chunk_requests: Vec<ChunkRequest>,
    /// A piece of a snapshot to read for our own state machine; answer with
    /// [`Input::RestorePiece`]. At most one is requested at a time.
    pub restore_piece_request: Option<PieceRequest>,
    /// The outcomes of proposals. Each proposal appears exactly once.
    pub proposal_outcomes: Vec<(ProposalId, Outcome<R>)>,
    /// The results of reads. `Ok` holds the applied index, and means that the read may be answered
    /// from the current state. `Err` says why the read was refused. Each read appears exactly once.
    pub read_results: Vec<(ReadId, Result<Index, ReadRefusal>)>,
    /// A snapshot to write; answer with [`Input::SnapshotWritten`] or [`Input::SnapshotFailed`]. At
    /// most one is requested at a time.
    pub snapshot_job: Option<SnapshotJob>,
    /// The results of operators' requests for a snapshot.
    pub snapshot_results: Vec<(AdminRequestId, Result<SnapshotMeta, SnapshotFailure>)>,
    /// The results of operators' requests for a leadership transfer.
    pub transfer_results: Vec<(AdminRequestId, Result<NodeId, TransferFailure>)>,
    /// The results of membership changes. `Ok` holds the position of the committed entry.
    pub membership_results: Vec<(AdminRequestId, Result<LogPosition, MembershipFailure>)>,
    /// Messages for the program's diagnostic log (not for the Raft log).
    pub decision_notes: Vec<Note>,
    /// Why the state machine could not be restored from a snapshot on disk. The node has no state
    /// to serve and must stop. Reported once.
    pub restore_error: Option<String>,
    /// Work on the files of values. These jobs report by themselves.
    #[doc(hidden)]
    pub value_jobs: Vec<ValueJob>,
    /// A table to store.
    #[doc(hidden)]
    pub acknowledged: Option<Acknowledged>,
    /// The answer to [`Replica::confirm_snapshot`](super::Replica::confirm_snapshot).
    #[doc(hidden)]
    pub may_publish_snapshot: bool,
}

/// A request to read a piece of a snapshot, to restore the state machine. A piece is one block of
/// data, exactly as the state machine produced it when the snapshot was taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceRequest {
    /// The snapshot to read from.
    pub meta: SnapshotMeta,
    /// The number of the piece, counted from 0. A request for piece 0 opens the snapshot file anew.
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
    Unknown(UnknownOutcomeCause),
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
            follower_chunk_requests,
            restore_piece_request,
            proposal_outcomes,
            read_results,
            snapshot_job,
            snapshot_results,
            transfer_results,
            membership_results,
            decision_notes,
            restore_error,
            value_jobs,
            acknowledged,
            may_publish_snapshot,
        } = self;
        (*write, *restore_piece_request, *snapshot_job, *restore_error) = (None, None, None, None);
        (*acknowledged, *may_publish_snapshot) = (None, false);
        value_jobs.clear();
        send.clear();
        follower_chunk_requests.clear();
        proposal_outcomes.clear();
        read_results.clear();
        snapshot_results.clear();
        transfer_results.clear();
        membership_results.clear();
        decision_notes.clear();
    }
}

impl<R> Default for Work<R> {
    fn default() -> Work<R> {
        Work {
            write: None,
            send: Vec::new(),
            follower_chunk_requests: Vec::new(),
            restore_piece_request: None,
            proposal_outcomes: Vec::new(),
            read_results: Vec::new(),
            snapshot_job: None,
            snapshot_results: Vec::new(),
            transfer_results: Vec::new(),
            membership_results: Vec::new(),
            decision_notes: Vec::new(),
            restore_error: None,
            value_jobs: Vec::new(),
            acknowledged: None,
            may_publish_snapshot: false,
        }
    }
}

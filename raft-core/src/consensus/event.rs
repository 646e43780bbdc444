//! The inputs ([`Event`]) and outputs ([`Effects`]) of the consensus core.
//!
//! The *core* ([`Raft`](super::Raft)) is the Raft algorithm without any I/O. The *node* is the
//! runtime around it, which passes in the events and carries out the effects.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::membership::{LearnerGoal, Member, Membership};
use crate::message::Message;
use crate::types::{
    AdminRequestId, Entry, Index, LogPosition, NodeId, ProposalId, ReadId, Term, Time, WriteId,
};
use crate::write::{SnapshotMeta, Write};

/// An input to the core.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub enum Event {
    /// Time has passed. Must be sent when [`deadline`](super::Raft::deadline) is reached; sending
    /// it earlier is harmless.
    Wake,
    /// A message arrived. No message that the codec can decode makes the core panic.
    Receive(Message),
    /// A client proposes a command. The answer is in [`Effects::proposals`].
    Propose {
        /// Chosen by the proposer.
        id: ProposalId,
        /// Passed to the state machine unchanged.
        command: Bytes,
    },
    /// A client wants to read. The answer is in [`Effects::reads`].
    Read {
        /// Chosen by the reader.
        id: ReadId,
    },
    /// The write with this id ([`Effects::write`]) and all earlier writes are synced to disk.
    Persisted(WriteId),
    /// A received snapshot did not match its metadata, and was not installed. This event must come
    /// before the `Persisted` of the write that asked for the installation.
    InstallFailed(LogPosition),
    /// The disk has no room for a snapshot that is being received, and the partial snapshot was
    /// deleted. This event must come before the `Persisted` of the write that carried the most
    /// recent chunk.
    NoSpaceForSnapshot(LogPosition),
    /// The state machine now holds the snapshot that [`Effects::restore`] named.
    Restored(LogPosition),
    /// A snapshot of this node's state machine is durable, but the log does not refer to it yet.
    SnapshotWritten(SnapshotMeta),
    /// The answer to a [`ChunkRequest`].
    ChunkToSend {
        /// The request this answers.
        request: ChunkRequest,
        /// Exactly the bytes asked for; `None` if the snapshot is gone or cannot be read.
        data: Option<Bytes>,
    },
    /// The process of this peer has ended: the connection to it broke, *and* new connections were
    /// refused at each of its addresses. This is only a hint: it shortens timeouts, and safety does
    /// not depend on it.
    PeerDown(NodeId),
    /// What the transport knows about its connection for appends to this peer. This is only a hint too.
    Stall(NodeId, StallReport),
    /// Transfer leadership to the node `to`, or to the most up-to-date follower if `to` is `None`.
    /// The result is in [`Effects::transfers`].
    Transfer {
        /// The node that is to lead.
        to: Option<NodeId>,
    },
    /// Change the membership. The answer is in [`Effects::membership_changes`].
    ChangeMembership {
        /// Chosen by the sender.
        id: AdminRequestId,
        /// What changes.
        change: MembershipChange,
    },
}

/// What a transport can tell about the connection that carries its appends to a peer. With these
/// reports, a leader whose links drop large packets steps down within seconds, whatever is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StallReport {
    /// The peer's machine has room for more bytes, but acknowledges none. Repeat this a few times a
    /// second, because a stall counts only from its first report to its latest.
    Stalled,
    /// A large packet has arrived since the stall began, or the peer has no room for one.
    Resumed,
    /// The stalled connection was closed, so its appends are lost. The stall may go on in the next one.
    Closed,
}

/// The actions that the core has requested since the last `take_effects`.
///
/// The node may carry out all actions at once, without waiting for the disk. If an action depends
/// on a write, the core withholds the action until [`Event::Persisted`] names that write. Order
/// matters in only two cases: the node must carry out writes in the order of their ids, and apply
/// entries in log order.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Effects {
    /// Changes to write and sync to disk. When that is done, answer with
    /// `Event::Persisted(write.id)`.
    pub write: Option<Write>,
    /// Messages to send now.
    pub send: Vec<Message>,
    /// A durable snapshot to load into the state machine. When that is done, answer with
    /// `Event::Restored`. Until then `apply` stays empty.
    pub restore: Option<SnapshotMeta>,
    /// Committed entries to apply, in log order, each once. Entries that the snapshot in `restore`
    /// covers are left out.
    pub apply: Vec<Entry>,
    /// Chunks of a snapshot to read for a follower; answer each with `Event::ChunkToSend`.
    pub follower_chunk_requests: Vec<ChunkRequest>,
    /// For each proposal: its position in the log (not committed yet), or why it was refused.
    pub proposals: Vec<(ProposalId, Result<LogPosition, ProposalRefusal>)>,
    /// For each read: the index that must be applied before it is answered, or why it was refused.
    pub reads: Vec<(ReadId, Result<Index, ReadRefusal>)>,
    /// The results of leadership transfers.
    pub transfers: Vec<Result<NodeId, TransferFailure>>,
    /// For each membership change: its position in the log (not committed yet), or why it was
    /// refused.
    pub membership_changes: Vec<(AdminRequestId, Result<LogPosition, MembershipRefusal>)>,
    /// Diagnostic messages: role changes, and every decision if tracing is on (see
    /// [`set_tracing`](super::Raft::set_tracing)).
    pub decision_notes: Vec<Note>,
}

/// A chunk of a snapshot that a follower needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkRequest {
    /// The follower.
    pub to: NodeId,
    /// The snapshot.
    pub meta: SnapshotMeta,
    /// The offset of the chunk in the snapshot's body.
    pub offset: u64,
    /// The length of the chunk in bytes. The chunk never extends beyond the end of the body.
    pub length: u64,
}

/// Why a proposal was refused. The command is not in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalRefusal {
    /// This node does not lead.
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// Leadership is being transferred; try again in a moment.
    Transferring {
        /// The node that is to lead.
        to: NodeId,
    },
    /// The command exceeds the size limit for an entry.
    TooLarge {
        /// The size of the command.
        bytes: u64,
        /// The largest size allowed.
        bytes_max: u64,
    },
    /// Too many requests are in progress; try again in a moment.
    Busy,
    /// The disk is full; reads still work. Reported by the node, not by the core.
    NoSpace,
    /// The deadline passed before the command reached the log. Reported by the node.
    Deadline,
    /// The node is stopping, or its disk has failed. Reported by the node.
    Stopped,
}

/// Why a read was refused. A read changes nothing, so it is always safe to try again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadRefusal {
    /// No leader confirmed the read, neither this node nor another one.
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// Too many reads are waiting; try again in a moment.
    Busy,
    /// The deadline of the read passed. Reported by the node.
    Deadline,
    /// The node is stopping, or its disk has failed. Reported by the node.
    Stopped,
}

/// Why a leadership transfer failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferFailure {
    /// This node does not lead.
    NotLeader,
    /// The requested node is not a voter, or there is no other voter.
    NoSuchVoter,
    /// The target did not catch up or take over within an election timeout. Usually this node still
    /// leads.
    TimedOut,
    /// Another transfer is under way.
    InProgress,
    /// The node is stopping, or its disk has failed. Reported by the node.
    Stopped,
}

/// A change of the membership. Repeating a change is harmless.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds a node as a learner. If its `goal` is to vote or to replace a voter, it is promoted
    /// automatically once it has caught up. In a cluster with a single voter, promotion waits until
    /// two learners have caught up.
    Add {
        /// The node.
        id: NodeId,
        /// Its name and address.
        member: Member,
        /// The node's role once it has caught up.
        goal: LearnerGoal,
    },
    /// Promotes a reader (a permanent learner that serves reads) to a voter.
    Promote(NodeId),
    /// Changes the name or address of a member.
    Update {
        /// The node.
        id: NodeId,
        /// Its new name and address.
        member: Member,
    },
    /// Removes a member. The leader can be removed too.
    Remove(NodeId),
}

/// Why a change of the membership was refused. The membership is as before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipRefusal {
    /// This node does not lead.
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// The leader was just elected, or is transferring leadership; try again in a moment.
    NotReady,
    /// Another change is under way.
    InProgress {
        /// The log position of that change's membership entry.
        position: LogPosition,
    },
    /// There is no such member.
    NoSuchMember {
        /// The node.
        id: NodeId,
    },
    /// Another member has the same name or address. Also returned if the new node would replace a
    /// voter that is still reachable.
    InUse {
        /// That member or voter.
        by: NodeId,
    },
    /// The cluster already has the maximum number of members.
    TooMany {
        /// The largest number allowed.
        members_max: usize,
    },
    /// The last voter cannot be removed unless a learner is ready to take its place.
    LastVoter,
    /// Too few of the remaining voters are reachable to form a quorum.
    NoQuorum {
        /// How many voters would be left.
        voters: usize,
        /// How many of them are needed for a quorum.
        needed: usize,
        /// How many of them are reachable now.
        reachable: usize,
    },
    /// The node is stopping, or its disk has failed. Reported by the node.
    Stopped,
}

/// A message for the diagnostic log (not the Raft log).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// True for messages meant for operators, such as role changes; false for trace messages.
    pub is_important: bool,
    /// For example `n2@3 vote? from n1 last 5@2, ours 5@2 -> granted`, where `n2@3` is node 2 in
    /// term 3, and `5@2` is the entry with index 5 and term 2.
    pub text: String,
}

/// The role of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks whether it could win an election (pre-vote).
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads.
    Leader,
}

/// The state of the core, for display and metrics.
#[derive(Clone, Debug)]
pub struct Status {
    /// This node.
    pub id: NodeId,
    /// Its role.
    pub role: RoleName,
    /// Its term.
    pub term: Term,
    /// The leader of that term, as far as known.
    pub leader: Option<NodeId>,
    /// The time at which this node last heard from the leader or, if it leads, from a quorum.
    pub last_contact: Option<Time>,
    /// The newest snapshot's position.
    pub snapshot: LogPosition,
    /// The last entry of the log.
    pub last_entry: LogPosition,
    /// The log is synced up to this index.
    pub durable: Index,
    /// This node's commit index: the last entry in its own log that it knows to be committed.
    pub committed: Index,
    /// The term of the entry at `committed`.
    pub committed_term: Term,
    /// The leader's commit index, as far as this node knows. It is higher than `committed` if this
    /// node still lacks committed entries. An election resets it to `committed`.
    pub leader_commit: Index,
    /// The last index that the core has handed out to be applied.
    pub applied: Index,
    /// Whether this node leads and has committed an entry of its own term. Only then are reads
    /// answered.
    pub is_ready_leader: bool,
    /// The active membership: the newest one in the log, committed or not.
    pub membership: Membership,
    /// The newest committed membership.
    pub committed_membership: Membership,
    /// Whether this node knows that it is no longer a member.
    pub is_removed: bool,
    /// On a leader: what it knows about every other member.
    pub peers: Vec<PeerStatus>,
    /// Messages dropped because they were invalid, not for this node, or of an older term.
    pub dropped_messages: u64,
}

/// What a leader knows about a follower.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The follower.
    pub id: NodeId,
    /// The follower's log is durable and equal to ours up to here.
    pub matched: Index,
    /// The follower has applied the log up to here; 0 while it restores its state from a snapshot.
    pub applied: Index,
    /// The next entry to send.
    pub next: Index,
    /// Bytes of entries that were sent and not acknowledged.
    pub inflight_bytes: u64,
    /// How the leader replicates to the follower: `probe`, `replicate` or `snapshot`.
    pub replication_state: &'static str,
    /// The time of the follower's last answer. An answer counts only if it took less than an
    /// election timeout. Until the first answer, this is the time at which this leader began to
    /// send to the follower.
    pub last_contact: Option<Time>,
}

impl Status {
    /// The time since the member `id` last answered this leader. If the member has never answered,
    /// the time counts from when this leader began to send to it.
    ///
    /// Returns zero if `id` is this node. Otherwise returns `Duration::MAX` if this node does not
    /// lead or there is no such member.
    pub fn silent_for(&self, id: NodeId, now: Time) -> Duration {
        if id == self.id {
            return Duration::ZERO;
        }
        let peer = self.peers.iter().find(|peer| peer.id == id);
        let last_contact = peer.and_then(|peer| peer.last_contact);
        last_contact.map_or(Duration::MAX, |last_contact| now.since(last_contact))
    }
}

impl RoleName {
    /// `follower`, `pre-candidate`, `candidate`, `leader`.
    pub fn as_str(self) -> &'static str {
        match self {
            RoleName::Follower => "follower",
            RoleName::PreCandidate => "pre-candidate",
            RoleName::Candidate => "candidate",
            RoleName::Leader => "leader",
        }
    }
}

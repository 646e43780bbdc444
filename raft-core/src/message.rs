//! The messages that nodes exchange. "Thesis 3.4" means section 3.4 of Ongaro's thesis on Raft.
//!
//! Every request has an `id`. The answer repeats the id, so that the requester can match the two.
//! One answer may cover several appends: it repeats the id of the newest of them. Messages can be
//! lost, duplicated, delayed and reordered; the consensus core tolerates all of that.

use bytes::Bytes;

use crate::types::{Entry, Index, LogPosition, NodeId, Term};
use crate::write::SnapshotMeta;

/// One message between two nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The sender's term when it sent the message.
    pub term: Term,
    /// Pairs an answer with its request. The id increases with each request of a sender, and the
    /// answer repeats the id.
    pub id: u64,
    /// The contents of the message.
    pub body: Body,
}

/// The contents of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Body {
    /// Would you vote for me in the next term (thesis 9.6)? Changes nothing at the receiver.
    PreVote {
        /// The candidate's last entry.
        last: LogPosition,
    },
    /// The answer to [`Body::PreVote`]. A node also sends this reply when it ignores a
    /// [`Body::RequestVote`] because the cluster still has a leader. A granted pre-vote does not
    /// promise a real vote.
    PreVoteReply {
        /// Whether the sender of the answer would vote for the candidate.
        granted: bool,
        /// The candidate's term at the time of the request. It lets the candidate ignore answers to
        /// older requests.
        request_term: Term,
        /// `Some` tells the candidate: "As of this log position, you are not a member." The
        /// position is that of the answering node's last committed entry. The candidate ignores
        /// the report as outdated if its own membership is newer than this position.
        removal_position: Option<LogPosition>,
    },
    /// Vote for me in my term (thesis 3.4).
    RequestVote {
        /// The candidate's last entry.
        last: LogPosition,
        /// Whether the current leader asked for this election, to transfer its leadership (thesis
        /// 3.10). If so, a node may grant its vote even if it has just heard from that leader.
        is_transfer: bool,
    },
    /// The answer to [`Body::RequestVote`]. A granted vote is sent only after it is synced to disk.
    VoteReply {
        /// Whether the vote was given.
        granted: bool,
    },
    /// Entries that follow `prev` (thesis 3.5).
    Append {
        /// The entry before the first of `entries`.
        prev: LogPosition,
        /// Consecutive entries. May be empty if the leader only probes where the logs match.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// The answer to one or more [`Body::Append`].
    AppendReply {
        /// Whether the follower's log now matches.
        result: AppendResult,
    },
    /// Tells a follower that the leader is alive (thesis 3.4). Answers from a quorum tell the
    /// leader that it still leads (thesis 6.4). Heartbeats travel separately from appends, and can
    /// overtake them.
    Heartbeat {
        /// The number of this heartbeat round within the term; the answer repeats it.
        round: u64,
        /// The leader's commit index, capped at the last index that the receiver has acknowledged.
        /// Without the cap, the receiver could commit an entry that differs from the leader's.
        commit_up_to: Index,
        /// The leader's actual commit index. Used only to show how far the receiver is behind.
        leader_commit: Index,
    },
    /// The answer to [`Body::Heartbeat`]. Sent at once, without waiting for a disk.
    HeartbeatReply {
        /// The round of the heartbeat.
        round: u64,
        /// The follower's log is durable and equal to the leader's up to this index. An
        /// `AppendReply` reports the same index, but that reply may have been lost.
        matched: Index,
        /// The follower's log is equal to the leader's up to this index, at least in memory. This
        /// lets the leader distinguish a lost append from a slow disk.
        received: Index,
        /// The last index that the follower has applied; 0 while the follower restores its state
        /// from a snapshot.
        applied: Index,
    },
    /// A chunk of a snapshot, for a follower whose next entry is no longer in the leader's log
    /// (thesis 5.3).
    InstallSnapshot {
        /// Which snapshot.
        meta: SnapshotMeta,
        /// Where in the body of the snapshot the data belongs.
        offset: u64,
        /// The bytes; the last chunk ends at `meta.body_bytes`.
        data: Bytes,
    },
    /// The answer to [`Body::InstallSnapshot`].
    SnapshotReply {
        /// The position of the snapshot.
        position: LogPosition,
        /// The offset to send next, so that an interrupted transfer can resume. `None` if the
        /// follower needs no more chunks, because it has everything up to `position` on its disk.
        next_offset: Option<u64>,
    },
    /// Start an election now: leadership is being transferred to you (thesis 3.10). Has no answer
    /// of its own.
    TimeoutNow {
        /// The leader's last entry. The receiver obeys only if its own log ends with this entry.
        last: LogPosition,
    },
    /// Which index must I have applied before I answer a read (thesis 6.4)? Sent by followers.
    ReadIndex,
    /// The answer to [`Body::ReadIndex`].
    ReadIndexReply {
        /// The read index; `None` if the sender of the answer is not the leader, or refuses the
        /// read.
        index: Option<Index>,
    },
    /// Takes no part in Raft, and may pass between any two nodes: [values](crate::values), what a
    /// member has acknowledged, priorities for the lead, and probes of the round trip.
    Side(Side),
}

/// The encoded contents of [`Body::Side`]. A transport only carries them: the receiving node
/// decodes them, and drops what is malformed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Side(pub Bytes);

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// The follower's log is durable and equal to the leader's up to this index.
    Matched(Index),
    /// The follower's log does not contain `prev`.
    Conflict {
        /// The index of the `prev` in the refused append. It lets the leader recognize a refusal
        /// that belongs to an older append.
        prev_index: Index,
        /// Where the leader should try next: the follower's last entry with `index <= prev.index`
        /// and `term <= prev.term`. This hint lets the leader skip a whole term after one refusal.
        hint: LogPosition,
    },
}

impl Body {
    /// The contents of a side message, if this is one.
    pub fn side(&self) -> Option<&Side> {
        if let Body::Side(side) = self { Some(side) } else { None }
    }

    /// Whether this is an answer, which repeats the id of its request.
    pub fn is_reply(&self) -> bool {
        match self {
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::SnapshotReply { .. }
            | Body::ReadIndexReply { .. } => true,
            Body::Side(side) => side.is_echo(),
            Body::PreVote { .. }
            | Body::RequestVote { .. }
            | Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::InstallSnapshot { .. }
            | Body::TimeoutNow { .. }
            | Body::ReadIndex => false,
        }
    }

    /// Whether only a leader sends this kind of message. Such a message tells the receiver that the
    /// sender is the leader of the message's term.
    pub fn is_from_leader(&self) -> bool {
        matches!(
            self,
            Body::Append { .. }
                | Body::Heartbeat { .. }
                | Body::InstallSnapshot { .. }
                | Body::TimeoutNow { .. }
        )
    }

    /// The name of this kind of message, for logs and endpoints.
    pub fn kind(&self) -> &'static str {
        match self {
            Body::PreVote { .. } => "pre-vote",
            Body::PreVoteReply { .. } => "pre-vote-reply",
            Body::RequestVote { .. } => "request-vote",
            Body::VoteReply { .. } => "vote-reply",
            Body::Append { .. } => "append-entries",
            Body::AppendReply { .. } => "append-reply",
            Body::Heartbeat { .. } => "heartbeat",
            Body::HeartbeatReply { .. } => "heartbeat-reply",
            Body::InstallSnapshot { .. } => "install-snapshot",
            Body::SnapshotReply { .. } => "snapshot-reply",
            Body::TimeoutNow { .. } => "timeout-now",
            Body::ReadIndex => "read-index",
            Body::ReadIndexReply { .. } => "read-index-reply",
            Body::Side(_) => "values",
        }
    }
}

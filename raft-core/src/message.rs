//! The messages that nodes exchange. Each variant names its section of Ongaro's thesis.
//!
//! Every request has an `id`. The answer repeats the id, so that the requester can match the two.
//! One answer may cover several appends: it repeats the id of the newest of them. Messages can be
//! lost, duplicated, delayed and reordered; the core tolerates all of that.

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
pub enum Body {
    /// Would you vote for me in the next term (thesis 9.6)? Changes nothing at the receiver.
    PreVote {
        /// The candidate's last entry.
        last: LogPosition,
    },
    /// The answer to [`Body::PreVote`], and to a [`Body::RequestVote`] that is ignored because
    /// there is a leader. Granting a pre-vote does not commit the sender to a real vote.
    PreVoteReply {
        /// Whether the sender of the answer would vote for the candidate.
        granted: bool,
        /// The candidate's term at the time of the request. It lets the candidate ignore answers to
        /// older requests.
        request_term: Term,
        /// `Some` if the candidate is not a member. Holds the last position that the answering node
        /// knows to be committed.
        removed: Option<LogPosition>,
    },
    /// Vote for me in my term (thesis 3.4).
    RequestVote {
        /// The candidate's last entry.
        last: LogPosition,
        /// The current leader asked for this election (thesis 3.10), so recent contact with that
        /// leader is no reason to refuse the vote.
        transfer: bool,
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
    /// Shows that the leader is alive (thesis 3.4) and, once a quorum answers, that it still leads
    /// (thesis 6.4). Heartbeats travel separately from appends, and can overtake them.
    Heartbeat {
        /// The number of this heartbeat round within the term; the answer repeats it.
        round: u64,
        /// The commit index, but at most what the receiver has acknowledged, so that the receiver
        /// never commits an entry that differs from the leader's.
        commit: Index,
        /// The leader's actual commit index. Used only to show how far the receiver is behind.
        leader_commit: Index,
    },
    /// The answer to [`Body::Heartbeat`]. Sent at once, without waiting for a disk.
    HeartbeatReply {
        /// The round of the heartbeat.
        round: u64,
        /// Up to here the follower's log is durable and equal to the leader's. This makes up for a
        /// lost acknowledgement of an append.
        matched: Index,
        /// Up to here the follower's log is equal to the leader's, at least in memory. This lets
        /// the leader distinguish a lost append from a slow disk.
        received: Index,
        /// Up to here the follower has applied the log; 0 while it restores its state from a
        /// snapshot.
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
        /// The offset to send next, so that an interrupted transfer can resume. `None`: everything
        /// up to `position` is durable at the follower.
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
        /// The read index; `None` if the sender of the answer does not lead, or refuses the read.
        index: Option<Index>,
    },
}

/// The result of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// The follower's log is durable and equal to the leader's up to this index.
    Matched(Index),
    /// The follower's log does not contain `prev`.
    Conflict {
        /// The index of the refused `prev`, so that a late refusal can be recognized.
        prev: Index,
        /// Where to try next: the follower's last entry with an index of at most `prev.index` and a
        /// term of at most `prev.term` of the refused append. This lets the leader skip a whole
        /// term after one refusal.
        hint: LogPosition,
    },
}

impl Body {
    /// Whether this is an answer, which repeats the id of its request.
    pub fn is_reply(&self) -> bool {
        match self {
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::SnapshotReply { .. }
            | Body::ReadIndexReply { .. } => true,
            Body::PreVote { .. }
            | Body::RequestVote { .. }
            | Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::InstallSnapshot { .. }
            | Body::TimeoutNow { .. }
            | Body::ReadIndex => false,
        }
    }

    /// Whether only a leader sends this message: its receiver learns who leads the sender's term.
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
        }
    }
}

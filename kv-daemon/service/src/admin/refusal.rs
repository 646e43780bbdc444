//! Why an administrative call has failed. Each API translates this to its own status codes.

use std::time::Duration;

use bytes::Bytes;
use kv_api::failure::{Failure, Outcome, Reason};
use raft_core::consensus::event::{ProposalRefusal, TransferFailure};
use raft_core::proposals;

/// The error of an administrative call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminError {
    /// A failure that any request can meet.
    Failed(Failure),
    /// A rule of the call stands in the way. The text tells the operator what to do.
    Refused(Refusal, String),
    /// The leader, to which the call was forwarded, has answered with an error.
    AtLeader(LeaderProblem),
}

/// The kinds of [`AdminError::Refused`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`describe` has the meaning of each")]
pub enum Refusal {
    Invalid,
    LeaderLost(Outcome),
    NoMember,
    AmbiguousName,
    AnotherNode,
    NoAnswer,
    NotAdmitted,
    CannotJoin,
    Demotion,
    InUse,
    TooManyMembers,
    LastVoter,
    NoQuorum,
    ChangeInProgress,
    NoVoter,
    TransferTimedOut,
    TransferInProgress,
    MemberTooOld,
    MemberSilent,
    SnapshotInProgress,
    SnapshotFailed,
    NoDigest,
    ImpossiblePlan,
    Bug,
}

/// What an API needs to know of a [`Refusal`] to choose a status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// The request itself is wrong.
    Invalid,
    /// The request names a member that does not exist.
    NotFound,
    /// The state of the cluster does not allow it.
    Conflict,
    /// Like `Conflict`, but only until other work has ended.
    InProgress,
    /// The leader was lost.
    Unavailable(Outcome),
    /// Another node took too long.
    TimedOut,
    /// This node is at fault.
    Internal,
}

impl Refusal {
    /// The error, with advice for the operator.
    pub fn because(self, detail: impl Into<String>) -> AdminError {
        AdminError::Refused(self, detail.into())
    }

    /// The class, the error code that clients rely on, and a title.
    pub fn describe(self) -> (Class, &'static str, &'static str) {
        use Class::{Conflict, InProgress, Internal, Invalid, NotFound, TimedOut, Unavailable};
        const SAME_MEMBERS: &str = "the members were not changed";
        const SAME_LEVEL: &str = "the level was not raised";
        match self {
            Self::Invalid => (Invalid, "invalid", "the request is not valid"),
            Self::LeaderLost(outcome @ Outcome::NotApplied) => {
                (Unavailable(outcome), "leader-lost", "the leader was lost before the change")
            }
            Self::LeaderLost(outcome @ Outcome::Unknown) => {
                (Unavailable(outcome), "leader-lost", "the leader did not confirm the change")
            }
            Self::NoMember => (NotFound, "no-node", "there is no such member"),
            Self::AmbiguousName => (Conflict, "ambiguous", SAME_MEMBERS),
            Self::AnotherNode => (Conflict, "another-node", SAME_MEMBERS),
            Self::NoAnswer => (Conflict, "no-answer", SAME_MEMBERS),
            Self::NotAdmitted => (Conflict, "not-admitted", SAME_MEMBERS),
            Self::CannotJoin => (Conflict, "cannot-join", "this node stays in its cluster"),
            Self::Demotion => (Conflict, "voter", SAME_MEMBERS),
            Self::InUse => (Conflict, "in-use", SAME_MEMBERS),
            Self::TooManyMembers => (Conflict, "too-many-members", SAME_MEMBERS),
            Self::LastVoter => (Conflict, "last-voter", SAME_MEMBERS),
            Self::NoQuorum => (Conflict, "no-quorum", SAME_MEMBERS),
            Self::ChangeInProgress => (InProgress, "change-in-progress", SAME_MEMBERS),
            Self::NoVoter => (Conflict, "no-voter", "there is no such voter"),
            Self::TransferTimedOut => {
                (TimedOut, "transfer", "the other node did not take over in time")
            }
            Self::TransferInProgress => {
                (InProgress, "transfer-in-progress", "a leadership transfer is already in progress")
            }
            Self::MemberTooOld => (Conflict, "member-too-old", SAME_LEVEL),
            Self::MemberSilent => (Conflict, "no-answer", SAME_LEVEL),
            Self::SnapshotInProgress => {
                (InProgress, "snapshot-in-progress", "a snapshot is being written")
            }
            Self::SnapshotFailed => (Internal, "snapshot", "the snapshot could not be written"),
            Self::NoDigest => (Conflict, "no-digest", "there is no digest for this index"),
            Self::ImpossiblePlan => (Conflict, "plan", "this change cannot be made"),
            Self::Bug => (Internal, "internal", "internal error"),
        }
    }
}

impl AdminError {
    /// An error that also tells the client that nothing was changed.
    pub fn not_applied(reason: Reason) -> AdminError {
        Failure { reason, outcome: Some(Outcome::NotApplied) }.into()
    }

    /// [`Reason::LeaderLost`] does not fit here: its message advises the client to read the key.
    pub fn leader_lost(outcome: Outcome) -> AdminError {
        Refusal::LeaderLost(outcome).because(match outcome {
            Outcome::NotApplied => "Nothing was changed.",
            Outcome::Unknown => {
                "GET /cluster/status shows the members and the level. It is safe to retry."
            }
        })
    }

    /// The error for a proposal that was not applied, or not as expected.
    pub fn of_proposal<R>(outcome: &proposals::Outcome<R>) -> AdminError {
        use proposals::Outcome::{Applied, NotApplied, Refused, Unknown};
        match outcome {
            Refused(ProposalRefusal::NoSpace) => Self::not_applied(Reason::NoSpace),
            Refused(ProposalRefusal::Deadline) => Self::not_applied(Reason::Deadline),
            Refused(_) | NotApplied => Self::leader_lost(Outcome::NotApplied),
            Unknown(_) | Applied { .. } => Self::leader_lost(Outcome::Unknown),
        }
    }

    /// The error for what should never happen.
    pub fn bug() -> AdminError {
        Refusal::Bug.because("This is a bug; report it.")
    }
}

impl From<Failure> for AdminError {
    fn from(failure: Failure) -> AdminError {
        AdminError::Failed(failure)
    }
}

impl From<Reason> for AdminError {
    fn from(reason: Reason) -> AdminError {
        Failure::from(reason).into()
    }
}

impl From<TransferFailure> for AdminError {
    fn from(failure: TransferFailure) -> AdminError {
        match failure {
            TransferFailure::NotLeader => Reason::NoLeader.into(),
            TransferFailure::Stopped => Reason::ShuttingDown.into(),
            TransferFailure::NoSuchVoter => Refusal::NoVoter.because(
                "Only another voter can become the leader; GET /cluster/status lists them.",
            ),
            TransferFailure::TimedOut => Refusal::TransferTimedOut.because(
                "This node is still the leader. GET /cluster/status shows which nodes are behind.",
            ),
            TransferFailure::InProgress => {
                Refusal::TransferInProgress.because("Try again when it has finished.")
            }
        }
    }
}

/// An error as the leader has sent it. Its program may know other errors than this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderProblem {
    /// The HTTP status.
    pub status: u16,
    /// What to do next.
    pub detail: String,
    /// How long to wait before trying again.
    pub retry_after: Option<Duration>,
    /// The whole `problem+json`; `None` if the answer is something else.
    pub json: Option<Bytes>,
}

/// Turns `text` into a sentence: capitalizes the first letter and adds a missing full stop.
pub fn to_sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().map(char::to_uppercase);
    let full_stop = if text.ends_with('.') { "" } else { "." };
    first.into_iter().flatten().chain(letters).chain(full_stop.chars()).collect()
}

//! The errors of the client. What matters most to a caller is whether a write was applied, was not
//! applied, or may have been applied.

use std::fmt;

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// No server could serve the request: none could be reached, or none knows a leader. Nothing
    /// was changed.
    Unavailable(String),
    /// The server cannot carry out the request now, for example because it is busy or its disk is
    /// full. All retries within the timeout failed, but a later attempt may succeed. Nothing was
    /// changed. The kind `value-damaged` says that no good copy of a value was found, and is not
    /// retried.
    NotApplied(Problem),
    /// The outcome of a write is unknown: it might have been applied, or might be applied later.
    /// Read the key before writing again.
    OutcomeUnknown(String),
    /// A read was not answered in time.
    Timeout(String),
    /// The condition of a write did not hold. Nothing was changed.
    ConditionFailed {
        /// The current revision of the key; `None` if it does not exist.
        current_revision: Option<u64>,
    },
    /// The key or value is larger than the server allows. Nothing was changed.
    TooLarge(Problem),
    /// Access was denied, either by a proxy or because the token is missing, invalid or lacks the
    /// permission. Nothing was changed.
    Denied(Problem),
    /// The server rejected the request as invalid, so a retry cannot help. Nothing was changed.
    ///
    /// The kind `another-cluster` says that the cluster was restored, recovered or wiped. Forget
    /// its leases and revisions; requests without them can be sent again.
    InvalidRequest(Problem),
    /// The server has compacted its history, and dropped changes that the watch has not seen yet.
    /// Read the keys again, and begin a new watch at the revision after that read.
    Compacted,
    /// The answer is malformed, or does not come from a kv server. A write may have been applied.
    InvalidAnswer(String),
    /// A [`crate::Lock`], a [`crate::Lease`] or a place in the queue of a lock is gone, for this reason. Stop
    /// the work that needs it, and ask for a new one.
    Lost(String),
    /// A value is not the JSON of the type that was asked for, or has no form in JSON. Nothing was changed.
    Json(String),
}

/// An error as the server reports it, in the format `application/problem+json` (RFC 9457).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problem {
    /// The HTTP status.
    pub status: u16,
    /// The part of the JSON field `type` after `urn:kv:`; empty if the answer is not from a kv
    /// server.
    pub kind: String,
    /// What went wrong.
    pub title: String,
    /// What to do next.
    pub detail: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.title.is_empty() {
            return write!(f, "status {}", self.status);
        }
        write!(f, "{}", self.title)?;
        if !self.detail.is_empty() {
            write!(f, ". {}", self.detail)?;
        }
        Ok(())
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Unavailable(why) => write!(f, "no server is available: {why}"),
            Error::NotApplied(problem) => write!(f, "not applied: {problem}"),
            Error::OutcomeUnknown(why) => {
                write!(
                    f,
                    "the write may have been applied ({why}); read the key before writing again"
                )
            }
            Error::Timeout(why) => write!(f, "no answer in time: {why}"),
            Error::ConditionFailed { current_revision: Some(revision) } => {
                write!(f, "the condition failed: the key is at revision {revision}")
            }
            Error::ConditionFailed { current_revision: None } => {
                write!(f, "the condition failed: the key does not exist")
            }
            Error::TooLarge(problem) | Error::Denied(problem) | Error::InvalidRequest(problem) => {
                problem.fmt(f)
            }
            Error::Lost(why) | Error::Json(why) => f.write_str(why),
            Error::Compacted => {
                write!(f, "the history was compacted; read the keys again and begin a new watch")
            }
            Error::InvalidAnswer(why) => {
                write!(f, "the answer is not from a kv server, check the URL: {why}")
            }
        }
    }
}

impl std::error::Error for Error {}

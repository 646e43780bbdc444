//! Submits the commands of a state with [sessions](crate::session): each gets this machine's time, and
//! some an id.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;

use super::errors::SubmitError;
use super::handle::Handle;
use super::submission::{Submission, new_submission};
use crate::consensus::event::ProposalRefusal;
use crate::replica::submit::Retry;
use crate::session::{CommandId, clock_ms};
use crate::state_machine::Malformed;
use crate::typed::{Stamp, Typed, TypedState};

/// How far an id may be ahead of this node's clock. Once such an id is forgotten, all earlier ones are
/// refused.
const AHEAD_MS_MAX: u64 = 60_000;

/// Why [`Handle::submit_once`] has no reply. No variant says that the command was not applied, because
/// an earlier call with its id may have applied it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnceError {
    /// The deadline has passed, or the node is stopping or full. Submit the command again with the same id, at
    /// any member.
    Unknown(String),
    /// The cluster does not remember ids this old, and so has refused this attempt. Only the state can
    /// tell whether an earlier one was applied.
    TooOld,
    /// This attempt was not applied, and a repeat would fail too. The text says what to change.
    Invalid(Malformed),
}

impl<T: TypedState> Handle<Typed<T>> {
    /// Like [`submit`](Handle::submit), but all commands with this `id` are applied only once, and get
    /// the reply of the first. That holds on every member, and across restarts. So the node repeats the
    /// command by itself after an unknown outcome, until
    /// [`NodeOptions::request_timeout`](super::NodeOptions::request_timeout) has passed.
    ///
    /// The state needs [`SESSIONS`](TypedState::SESSIONS). The cluster remembers the newest ids, until they
    /// take 32 MiB with their replies. It refuses older ones, and any unknown id after ten minutes.
    pub fn submit_once(
        &self,
        id: &CommandId,
        command: T::Command,
    ) -> Submission<T::Reply, OnceError> {
        let deadline = Instant::now().checked_add(self.shared.request_timeout);
        self.submit_once_with_deadline(deadline, id, command)
    }

    /// Like [`submit_once`](Handle::submit_once), but gives up at `deadline`. With `None`, there is no
    /// time limit.
    pub fn submit_once_with_deadline(
        &self,
        deadline: Option<Instant>,
        id: &CommandId,
        command: T::Command,
    ) -> Submission<T::Reply, OnceError> {
        // The state refuses a command from here for one of two reasons.
        let (level, needed) =
            (Arc::clone(&self.shared.level), T::SESSIONS.map_or(0, |it| it.level));
        let (reporter, submission) = new_submission(move |reply: Result<T::Reply, _>| {
            reply.map_err(|_| match level.load(Ordering::Relaxed) < needed {
                true => OnceError::Invalid(Malformed(below_level(needed))),
                false => OnceError::TooOld,
            })
        });
        match self.stamp_with_id(id, &command) {
            Ok(command) => {
                let deadline = self.shared.clock.deadline(deadline);
                self.enqueue(command, Retry::Always, deadline, reporter);
            }
            Err(error) => reporter.finish(Err(error)),
        }
        submission
    }

    fn stamp_with_id(&self, id: &CommandId, command: &T::Command) -> Result<Bytes, SubmitError> {
        let invalid = |why: String| Err(SubmitError::Invalid(Malformed(why)));
        let Some(level) = T::SESSIONS.map(|it| it.level) else {
            return invalid("the state has no `SESSIONS`".to_owned());
        };
        if self.level_mark().report().prepared() < level {
            return invalid(below_level(level));
        }
        let stamp = Stamp { level, time_ms: clock_ms(), id: Some(id.clone()) };
        if stamp.time_ms + AHEAD_MS_MAX < id.issued_ms {
            return invalid("its id was issued in the future: correct the clocks".to_owned());
        }
        Ok(stamp.encode(&Typed::<T>::encode_plain(command).map_err(SubmitError::Invalid)?))
    }

    /// Encodes a command without an id, with the time if the cluster has sessions.
    pub(super) fn stamp(&self, command: &T::Command) -> Result<Bytes, Malformed> {
        let command = Typed::<T>::encode_plain(command)?;
        let Some(level) = T::SESSIONS.map(|it| it.level) else { return Ok(command) };
        let stamp = Stamp { level, time_ms: clock_ms(), id: None };
        if level <= self.shared.level.load(Ordering::Relaxed) {
            return Ok(stamp.encode(&command));
        }
        // A node that replays its log cannot tell whether the level has risen. So the time goes ahead
        // in an entry of its own, which every program can read.
        if level <= self.level_mark().report().prepared() {
            drop(self.submit_bytes(stamp.encode(&[])));
        }
        Ok(command)
    }
}

fn below_level(level: u32) -> String {
    format!("sessions begin at level {level}: call `finish_upgrade`")
}

impl From<SubmitError> for OnceError {
    fn from(error: SubmitError) -> OnceError {
        match error {
            SubmitError::NotApplied(refusal @ ProposalRefusal::TooLarge { .. }) => {
                OnceError::Invalid(Malformed(refusal.to_string()))
            }
            SubmitError::NotApplied(refusal) => OnceError::Unknown(refusal.to_string()),
            SubmitError::Invalid(why) => OnceError::Invalid(why),
            SubmitError::Unknown(why) => OnceError::Unknown(why),
        }
    }
}

impl fmt::Display for OnceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OnceError::Unknown(why) => write!(
                f,
                "the command may or may not be applied: {why}. Submit it again with the same id"
            ),
            OnceError::TooOld => f.write_str(
                "the id is too old to tell whether its command was applied before: read the state \
                 before you submit the command with a new id, whose time is in milliseconds",
            ),
            OnceError::Invalid(why) => write!(f, "the command was refused: {why}"),
        }
    }
}

impl Error for OnceError {}

//! The caller's side of a submitted command: how it is submitted, its progress, and its result.
//! `submit.rs` takes the command to the leader.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;

use super::errors::SubmitError;
use super::handle::Handle;
use super::lock;
use super::ticket::{Ticket, ticket};
use crate::config::ENTRY_BYTES_LIMIT;
use crate::consensus::event::ProposalRefusal;
use crate::proposals::UnknownCause;
use crate::state_machine::StateMachine;
use crate::typed::{Typed, TypedState};
use crate::types::LogPosition;

/// A submitted command. [`wait`](Submission::wait) for its reply, or `.await` it in any async
/// runtime. Dropping a `Submission` does not cancel the command.
#[must_use = "a submission is the only way to learn whether its command was applied"]
pub struct Submission<R> {
    stage: Arc<SharedStage>,
    result: Ticket<Result<R, SubmitError>>,
}

/// The progress of a submitted command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The command waits at this node for a leader, and is in no log.
    Queued,
    /// The command is on its way to the leader.
    Sent,
    /// The command is in the leader's log at this position, but might not be committed yet. If
    /// another leader replaces the entry, the command is queued again.
    Appended(LogPosition),
    /// The command is committed at this position, and this node has applied it.
    Applied(LogPosition),
    /// The submission has ended with a [`SubmitError`].
    Failed,
}

struct SharedStage {
    current: Mutex<Stage>,
    changed: Condvar,
}

/// The node's side of a [`Submission`].
pub(super) struct Submitter<R> {
    stage: Arc<SharedStage>,
    answer: Box<dyn FnOnce(Result<R, SubmitError>) + Send>,
}

impl<T: TypedState> Handle<Typed<T>> {
    /// Submits a command to the cluster, without blocking. Works on every member.
    ///
    /// The node takes the command to the leader, waiting for an election if necessary. It tries
    /// again whenever it knows that the command was not applied, so the command is applied *at most
    /// once*. The reply means that the command is synced on a majority, and applied on this node.
    /// After about [`NodeOptions::request_timeout`](super::NodeOptions::request_timeout) the node
    /// gives up; the [`SubmitError`] says whether the command might still be applied.
    ///
    /// Submit many commands before you wait, or from many threads: they share messages and syncs.
    /// Commands that are in flight at the same time can be applied in any order.
    pub fn submit(&self, command: T::Command) -> Submission<T::Reply> {
        let (submitter, submission) =
            submission(|reply: Result<T::Reply, _>| reply.map_err(SubmitError::Invalid));
        match Typed::<T>::encode(&command) {
            Ok(command) => self.enqueue(command, submitter),
            Err(why) => submitter.end(Err(SubmitError::Invalid(why))),
        }
        submission
    }
}

impl<S: StateMachine> Handle<S> {
    /// Like [`submit`](Handle::submit), but for a [`StateMachine`] that decodes its commands
    /// itself.
    pub fn submit_bytes(&self, command: impl Into<Bytes>) -> Submission<S::Reply> {
        let (submitter, submission) = submission(Ok);
        self.enqueue(command.into(), submitter);
        submission
    }

    fn enqueue(&self, command: Bytes, submitter: Submitter<S::Reply>) {
        // No leader could accept such a command, and no transport could carry it there.
        let (bytes, bytes_max) = (command.len() as u64, ENTRY_BYTES_LIMIT);
        if bytes_max < bytes {
            let refusal = ProposalRefusal::TooLarge { bytes, bytes_max };
            return submitter.end(Err(SubmitError::NotApplied(refusal)));
        }
        let deadline = self.now() + self.shared.request_timeout;
        self.shared.submissions.add(command, deadline, submitter);
    }
}

/// Creates the node's side and the caller's side of a submission. `convert` turns the reply of the
/// state machine into the result.
pub(super) fn submission<R: 'static, T: Send + 'static>(
    convert: fn(R) -> Result<T, SubmitError>,
) -> (Submitter<R>, Submission<T>) {
    let (responder, result) =
        ticket(|| Err(SubmitError::Unknown(UnknownCause::Failed.to_string())));
    let stage =
        Arc::new(SharedStage { current: Mutex::new(Stage::Queued), changed: Condvar::new() });
    let answer = Box::new(move |reply: Result<R, _>| responder.answer(reply.and_then(convert)));
    (Submitter { stage: Arc::clone(&stage), answer }, Submission { stage, result })
}

impl<R> Submitter<R> {
    pub(super) fn set_stage(&self, stage: Stage) {
        *lock(&self.stage.current) = stage;
        self.stage.changed.notify_all();
    }

    pub(super) fn end(self, result: Result<(LogPosition, R), SubmitError>) {
        self.set_stage(result.as_ref().map_or(Stage::Failed, |(at, _)| Stage::Applied(*at)));
        (self.answer)(result.map(|(_, reply)| reply));
    }
}

impl<R> Submission<R> {
    /// Blocks until the command is applied or the submission fails, and returns the reply of the
    /// state machine.
    ///
    /// # Panics
    /// When the result was taken before, by [`wait_timeout`](Submission::wait_timeout) or `await`.
    pub fn wait(self) -> Result<R, SubmitError> {
        self.result.wait()
    }

    /// Like [`wait`](Submission::wait), but for at most this time. Returns `None` if there is no
    /// result yet; you can then wait again.
    pub fn wait_timeout(&mut self, at_most: Duration) -> Option<Result<R, SubmitError>> {
        self.result.wait_timeout(at_most)
    }

    /// The current stage of the command.
    pub fn stage(&self) -> Stage {
        *lock(&self.stage.current)
    }

    /// Blocks until the command has a position in the leader's log, and returns that position. The
    /// command might not be on any disk yet; see [`Stage::Appended`]. Returns `None` if the
    /// submission has failed.
    pub fn wait_until_appended(&self) -> Option<LogPosition> {
        let SharedStage { current, changed } = &*self.stage;
        let stage_guard =
            changed.wait_while(lock(current), |it| matches!(it, Stage::Queued | Stage::Sent));
        match *stage_guard.unwrap_or_else(PoisonError::into_inner) {
            Stage::Appended(at) | Stage::Applied(at) => Some(at),
            Stage::Queued | Stage::Sent | Stage::Failed => None,
        }
    }
}

impl<R> Future for Submission<R> {
    type Output = Result<R, SubmitError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.result).poll(context)
    }
}

impl<R> fmt::Debug for Submission<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Submission({:?})", self.stage())
    }
}

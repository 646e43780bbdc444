//! The caller's side of a submitted command: how it is submitted, its progress, and its result.
//! `replica/submit.rs` takes the command to the leader.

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
use crate::proposals::UnknownOutcomeCause;
use crate::replica::submit::Retry;
use crate::state_machine::StateMachine;
use crate::typed::{Typed, TypedState};
use crate::types::{LogPosition, Time};

/// A submitted command. [`wait`](Submission::wait) for its reply, or `.await` it in any async
/// runtime. Dropping a `Submission` does not cancel the command.
#[must_use = "a submission is the only way to learn whether its command was applied"]
pub struct Submission<R, E = SubmitError> {
    stage: Arc<SharedStage>,
    result: Ticket<Result<R, E>>,
}

/// The progress of a submitted command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubmissionStage {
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
    current: Mutex<SubmissionStage>,
    changed: Condvar,
}

/// The node keeps this for each submitted command, to report the command's progress and result to
/// the caller's [`Submission`].
pub(super) struct SubmissionReporter<R> {
    stage: Arc<SharedStage>,
    send_result: Box<dyn FnOnce(Result<R, SubmitError>) + Send>,
}

impl<T: TypedState> Handle<Typed<T>> {
    /// Submits a command to the cluster, without blocking. You can call this on any member.
    ///
    /// The node takes the command to the leader, waiting for an election if necessary. It retries
    /// only when it knows that the command was not applied, so the command is applied *at most
    /// once*. The reply means that the command is synced on a majority, and applied on this node.
    /// After about [`NodeOptions::request_timeout`](super::NodeOptions::request_timeout) the node
    /// gives up; the [`SubmitError`] says whether the command might still be applied. To repeat a command
    /// safely, use [`submit_once`](Handle::submit_once).
    ///
    /// For high throughput, submit many commands before you wait, or submit from many threads.
    /// The commands then share network messages and disk syncs.
    ///
    /// Commands that are in flight at the same time can be applied in any order.
    pub fn submit(&self, command: T::Command) -> Submission<T::Reply> {
        self.submit_with(Retry::IfNotApplied, command)
    }

    pub(super) fn submit_with(&self, retry: Retry, command: T::Command) -> Submission<T::Reply> {
        let (reporter, submission) =
            new_submission(|reply: Result<T::Reply, _>| reply.map_err(SubmitError::Invalid));
        match self.stamp(&command) {
            Ok(command) => self.enqueue(command, retry, self.default_deadline(), reporter),
            Err(reason) => reporter.finish(Err(SubmitError::Invalid(reason))),
        }
        submission
    }
}

impl<S: StateMachine> Handle<S> {
    /// Like [`submit`](Handle::submit), but for a [`StateMachine`] that decodes its commands
    /// itself.
    pub fn submit_bytes(&self, command: impl Into<Bytes>) -> Submission<S::Reply> {
        self.submit_bytes_with(Retry::IfNotApplied, command.into())
    }

    pub(super) fn submit_bytes_with(&self, retry: Retry, command: Bytes) -> Submission<S::Reply> {
        let (reporter, submission) = new_submission(Ok);
        self.enqueue(command, retry, self.default_deadline(), reporter);
        submission
    }

    fn default_deadline(&self) -> Time {
        self.now() + self.shared.request_timeout
    }

    pub(super) fn enqueue(
        &self,
        command: Bytes,
        retry: Retry,
        deadline: Time,
        reporter: SubmissionReporter<S::Reply>,
    ) {
        // Refuse an oversized command here: no transport could carry it, and no leader accepts it.
        let (bytes, bytes_max) = (command.len() as u64, ENTRY_BYTES_LIMIT);
        if bytes_max < bytes {
            let refusal = ProposalRefusal::TooLarge { bytes, bytes_max };
            return reporter.finish(Err(SubmitError::NotApplied(refusal)));
        }
        self.shared.submissions.add(command, retry, deadline, reporter);
    }
}

/// Creates a connected pair: the node reports through the `SubmissionReporter`, and the caller
/// waits on the `Submission`. `convert` turns the reply of the state machine into the caller's
/// result.
pub(super) fn new_submission<
    R: 'static,
    T: Send + 'static,
    E: From<SubmitError> + Send + 'static,
>(
    convert: impl FnOnce(R) -> Result<T, E> + Send + 'static,
) -> (SubmissionReporter<R>, Submission<T, E>) {
    let (responder, result) =
        ticket(|| Err(SubmitError::Unknown(UnknownOutcomeCause::Failed.to_string()).into()));
    let stage = Arc::new(SharedStage {
        current: Mutex::new(SubmissionStage::Queued),
        changed: Condvar::new(),
    });
    let send_result = Box::new(move |reply: Result<R, SubmitError>| {
        responder.answer(reply.map_err(E::from).and_then(convert));
    });
    (SubmissionReporter { stage: Arc::clone(&stage), send_result }, Submission { stage, result })
}

impl<R> SubmissionReporter<R> {
    pub(super) fn set_stage(&self, stage: SubmissionStage) {
        *lock(&self.stage.current) = stage;
        self.stage.changed.notify_all();
    }

    pub(super) fn finish(self, result: Result<(LogPosition, R), SubmitError>) {
        self.set_stage(
            result.as_ref().map_or(SubmissionStage::Failed, |(position, _)| {
                SubmissionStage::Applied(*position)
            }),
        );
        (self.send_result)(result.map(|(_, reply)| reply));
    }
}

impl<R, E> Submission<R, E> {
    /// Blocks until the command is applied or the submission fails, and returns the reply of the
    /// state machine.
    ///
    /// # Panics
    /// If the result was already taken by [`wait_timeout`](Submission::wait_timeout) or `await`.
    pub fn wait(self) -> Result<R, E> {
        self.result.wait()
    }

    /// Like [`wait`](Submission::wait), but blocks no longer than `timeout`. Returns `None` if
    /// there is no result yet; you can then wait again.
    pub fn wait_timeout(&mut self, timeout: Duration) -> Option<Result<R, E>> {
        self.result.wait_timeout(timeout)
    }

    /// The current stage of the command.
    pub fn stage(&self) -> SubmissionStage {
        *lock(&self.stage.current)
    }

    /// Blocks until the command has a position in the leader's log, and returns that position. The
    /// command might not be on any disk yet; see [`SubmissionStage::Appended`]. Returns `None` if
    /// the submission has failed.
    pub fn wait_until_appended(&self) -> Option<LogPosition> {
        let SharedStage { current, changed } = &*self.stage;
        let stage_guard = changed.wait_while(lock(current), |it| {
            matches!(it, SubmissionStage::Queued | SubmissionStage::Sent)
        });
        match *stage_guard.unwrap_or_else(PoisonError::into_inner) {
            SubmissionStage::Appended(at) | SubmissionStage::Applied(at) => Some(at),
            SubmissionStage::Queued | SubmissionStage::Sent | SubmissionStage::Failed => None,
        }
    }
}

impl<R, E> Future for Submission<R, E> {
    type Output = Result<R, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.result).poll(context)
    }
}

impl<R, E> fmt::Debug for Submission<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Submission({:?})", self.stage())
    }
}

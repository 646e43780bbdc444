//! Keeps the replies of the state machine until the end of a pass. A replica would give a reply only
//! to a proposal of its own node, but a command that was submitted at a follower is answered there
//! too, with the reply of the follower's state machine.

use std::cell::RefCell;

use bytes::Bytes;

use crate::proposals::{Outcome, UnknownCause};
use crate::state_machine::{Malformed, Restore, SnapshotSource, StateMachine};
use crate::types::LogPosition;

/// The state machine as the replica of a node sees it.
pub(crate) struct KeepReplies<S: StateMachine> {
    inner: S,
    replies: RefCell<Vec<(LogPosition, Option<S::Reply>)>>,
}

/// The replies of one pass, in the order of the log; `None` once one was taken.
pub(crate) struct Replies<R>(Vec<(LogPosition, Option<R>)>);

impl<S: StateMachine> KeepReplies<S> {
    pub(crate) fn new(inner: S) -> KeepReplies<S> {
        KeepReplies { inner, replies: RefCell::default() }
    }

    pub(crate) fn inner(&self) -> &S {
        &self.inner
    }

    /// The replies since the last call.
    pub(crate) fn take_replies(&self) -> Replies<S::Reply> {
        Replies(self.replies.take())
    }
}

impl<S: StateMachine> StateMachine for KeepReplies<S> {
    type Reply = ();

    fn apply(&mut self, at: LogPosition, command: &Bytes) {
        let reply = self.inner.apply(at, command);
        if self.inner.failure().is_none() {
            self.replies.get_mut().push((at, Some(reply)));
        }
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        self.inner.snapshot()
    }

    fn restore(&mut self, step: Restore) -> Result<(), Malformed> {
        self.inner.restore(step)
    }

    fn failure(&self) -> Option<&Malformed> {
        self.inner.failure()
    }
}

impl<R> Replies<R> {
    /// The outcome of a proposal, with its reply.
    pub(crate) fn complete(&mut self, outcome: Outcome<()>) -> Outcome<R> {
        match outcome {
            Outcome::Applied { at, reply: () } => {
                let found = self.0.binary_search_by_key(&at, |(at, _)| *at).ok();
                match found.and_then(|found| self.0[found].1.take()) {
                    Some(reply) => Outcome::Applied { at, reply },
                    None => Outcome::Unknown(UnknownCause::Failed),
                }
            }
            Outcome::Refused(refusal) => Outcome::Refused(refusal),
            Outcome::NotApplied => Outcome::NotApplied,
            Outcome::Unknown(cause) => Outcome::Unknown(cause),
        }
    }

    /// The replies that no proposal has taken.
    pub(crate) fn rest(self) -> impl Iterator<Item = (LogPosition, R)> {
        self.0.into_iter().filter_map(|(at, reply)| Some((at, reply?)))
    }
}

//! Keeps the replies of the state machine until the end of a pass (one round of processing the
//! node's waiting events). On its own, `Replica` returns replies only for commands that were
//! proposed on this node. That is not enough for a command submitted at a follower: the leader
//! proposes the command, but the follower must answer with the reply of its own state machine.

use std::cell::RefCell;

use bytes::Bytes;

use crate::proposals::{Outcome, UnknownOutcomeCause};
use crate::state_machine::{Malformed, RestoreStep, SnapshotSource, SpacePriority, StateMachine};
use crate::types::LogPosition;

/// Wraps the user's state machine: stores each reply, and returns `()` to the replica.
pub(crate) struct ReplyRecorder<S: StateMachine> {
    inner: S,
    replies: RefCell<Vec<(LogPosition, Option<S::Reply>)>>,
}

/// The replies of one pass, in the order of the log; a reply becomes `None` once it is taken.
pub(crate) struct Replies<R>(Vec<(LogPosition, Option<R>)>);

impl<S: StateMachine> ReplyRecorder<S> {
    pub(crate) fn new(inner: S) -> ReplyRecorder<S> {
        ReplyRecorder { inner, replies: RefCell::default() }
    }

    pub(crate) fn inner(&self) -> &S {
        &self.inner
    }

    /// Takes the replies that were stored since the last call.
    pub(crate) fn take_replies(&self) -> Replies<S::Reply> {
        Replies(self.replies.take())
    }
}

impl<S: StateMachine> StateMachine for ReplyRecorder<S> {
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

    fn is_short_of_memory(&self) -> bool {
        self.inner.is_short_of_memory()
    }

    fn shares_acknowledgements(&self) -> bool {
        self.inner.shares_acknowledgements()
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        self.inner.snapshot_bytes()
    }

    fn space_priority(&self, command: &Bytes) -> SpacePriority {
        self.inner.space_priority(command)
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        self.inner.restore(step)
    }

    fn failure(&self) -> Option<&Malformed> {
        self.inner.failure()
    }
}

impl<R> Replies<R> {
    /// Adds the stored reply to the outcome of a proposal. If the state machine failed and so no
    /// reply was stored, the outcome becomes `Unknown`.
    pub(crate) fn attach_reply(&mut self, outcome: Outcome<()>) -> Outcome<R> {
        match outcome {
            Outcome::Applied { at, reply: () } => {
                let reply_index = self.0.binary_search_by_key(&at, |(at, _)| *at).ok();
                match reply_index.and_then(|reply_index| self.0[reply_index].1.take()) {
                    Some(reply) => Outcome::Applied { at, reply },
                    None => Outcome::Unknown(UnknownOutcomeCause::Failed),
                }
            }
            Outcome::Refused(refusal) => Outcome::Refused(refusal),
            Outcome::NotApplied => Outcome::NotApplied,
            Outcome::Unknown(cause) => Outcome::Unknown(cause),
        }
    }

    /// The replies that no proposal has taken.
    pub(crate) fn into_unclaimed(self) -> impl Iterator<Item = (LogPosition, R)> {
        self.0.into_iter().filter_map(|(at, reply)| Some((at, reply?)))
    }
}

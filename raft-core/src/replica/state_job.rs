//! The calls into the state machine, as jobs that another thread can run. A job decides nothing, and
//! uses nothing but the state.

use bytes::Bytes;

use super::SnapshotJob;
use crate::membership::Membership;
use crate::state_machine::{
    Malformed, RestoreStep, SpacePriority, StateMachine, snapshot_or_error,
};
use crate::types::{Entry, LogPosition, Payload};

/// One or more calls into the state machine. A replica has at most one job under way.
pub struct StateJob {
    pub(super) task: Task,
    /// Whether no restore is under way once the task is done.
    pub(super) is_state_whole: bool,
}

pub(super) enum Task {
    Apply(Vec<Entry>),
    Restore(LogPosition, RestoreStep),
    Snapshot(LogPosition, Membership),
    /// Asks for `failure` after the last piece of a snapshot.
    ConfirmSnapshot,
    Classify(Vec<Bytes>),
    /// Lets the caller run the queries of clients.
    Queries,
    /// Only renews the [`Facts`], and asks for `failure`.
    Poll,
}

/// The result of a [`StateJob`].
pub struct StateReport<R> {
    pub(super) done: Done<R>,
    pub(super) facts: Option<Facts>,
    pub(super) failure: Option<Malformed>,
}

pub(super) enum Done<R> {
    /// The first entries of the task, with the replies to those that are commands.
    Applied(Vec<(LogPosition, Option<R>)>),
    /// The step is given without its bytes.
    Restored(LogPosition, RestoreStep, Result<(), Malformed>),
    Snapshot(SnapshotJob),
    SnapshotConfirmed,
    Classified(Vec<(Bytes, SpacePriority)>),
    Nothing,
}

/// What a replica needs to know about a state that it cannot ask.
#[derive(Clone, Copy, Default)]
pub(super) struct Facts {
    pub snapshot_bytes: Option<u64>,
    pub level: u32,
    pub is_short_of_memory: bool,
}

impl Facts {
    pub fn of(state: &impl StateMachine) -> Facts {
        Facts {
            snapshot_bytes: state.snapshot_bytes(),
            level: state.cluster_level(),
            is_short_of_memory: state.is_short_of_memory(),
        }
    }
}

impl StateJob {
    /// Whether the caller is to run the waiting queries before [`run`](StateJob::run).
    pub fn admits_queries(&self) -> bool {
        matches!(self.task, Task::Queries)
    }

    /// Makes the calls. `should_pause` is asked after each entry; a later job applies the rest.
    pub fn run<S: StateMachine>(
        self,
        state: &mut S,
        should_pause: impl FnMut() -> bool,
    ) -> StateReport<S::Reply> {
        let done = match state.failure() {
            None => self.task.run(state, should_pause),
            Some(_) => Done::Nothing,
        };
        let failure = state.failure().cloned();
        let has_failed = failure.is_some() || matches!(done, Done::Restored(.., Err(_)));
        let facts = (self.is_state_whole && !has_failed).then(|| Facts::of(state));
        StateReport { done, facts, failure }
    }
}

impl Task {
    pub(super) fn run<S: StateMachine>(
        self,
        state: &mut S,
        mut should_pause: impl FnMut() -> bool,
    ) -> Done<S::Reply> {
        match self {
            Task::Apply(entries) => {
                let mut applied = Vec::new();
                for entry in entries {
                    let Ok(reply) = apply_entry(state, &entry) else { break };
                    applied.push((entry.position, reply));
                    if should_pause() {
                        break;
                    }
                }
                Done::Applied(applied)
            }
            Task::Restore(position, step) => {
                let kind = match &step {
                    RestoreStep::Piece(_) => RestoreStep::Piece(Bytes::new()),
                    other => other.clone(),
                };
                let result = state.restore(step);
                if kind == RestoreStep::End && result.is_ok() && state.failure().is_none() {
                    state.set_applied_position(position);
                }
                Done::Restored(position, kind, result)
            }
            Task::Snapshot(position, membership) => {
                state.set_applied_position(position);
                let source = snapshot_or_error(state);
                Done::Snapshot(SnapshotJob { position, membership, source })
            }
            Task::ConfirmSnapshot => Done::SnapshotConfirmed,
            Task::Classify(commands) => {
                let classify = |command: Bytes| (command.clone(), state.space_priority(&command));
                Done::Classified(commands.into_iter().map(classify).collect())
            }
            Task::Queries | Task::Poll => Done::Nothing,
        }
    }
}

/// The reply, if the entry is a command. After an error the entry does not count as applied.
#[inline]
pub(super) fn apply_entry<S: StateMachine>(
    state: &mut S,
    entry: &Entry,
) -> Result<Option<S::Reply>, Malformed> {
    let Payload::Command(command) = &entry.payload else { return Ok(None) };
    let reply = state.apply(entry.position, command);
    state.failure().map_or(Ok(Some(reply)), |why| Err(why.clone()))
}

//! The `submit` thread, which sends the batches of `replica/submit.rs`, and the lock by which
//! callers and passes share that state.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Condvar, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::errors::SubmitError;
use super::handle::Handle;
use super::submission::{SubmissionReporter, SubmissionStage};
use super::{lock, wait_timeout};
use crate::consensus::event::ProposalRefusal;
use crate::replica::submit::{Batch, BatchResult, Retry, SubmissionId, Submissions, Update};
use crate::state_machine::StateMachine;
use crate::transport::RequestError;
use crate::types::{LogPosition, NodeId, Time};

/// The answer to a batch: the position of each command, or why the leader refused it.
pub(crate) type BatchAnswer = Result<Vec<Result<LogPosition, ProposalRefusal>>, RequestError>;

/// Sends a batch to another node, and waits for the answer.
type ForwardBatchFn = Box<dyn Fn(NodeId, Vec<Bytes>) -> BatchAnswer + Send + Sync>;

pub(crate) struct SharedSubmissions<R> {
    state: Mutex<State<R>>,
    /// Wakes the `submit` thread.
    wakeup: Condvar,
    /// Sends a batch to the leader. Unset if the node's transport cannot carry requests.
    pub(super) forward_batch: OnceLock<ForwardBatchFn>,
}

struct State<R> {
    submissions: Submissions<R>,
    reporters: BTreeMap<SubmissionId, SubmissionReporter<R>>,
    last_id: u64,
    /// Until when the thread sleeps; `Time(0)` while it is awake.
    asleep_until: Time,
}

/// The `submit` thread: runs until the node has ended.
pub(super) fn run<S: StateMachine>(node: &Handle<S>) {
    let shared = &node.shared.submissions;
    while shared.wait_for_work(node.now()) {
        let (now, leader) = (node.now(), node.status().leader());
        if let Some(batch) = shared.update(|it| it.next_batch(now, leader)) {
            let finish = |result| shared.update(|it| it.finish_batch(node.now(), result));
            match catch_unwind(AssertUnwindSafe(|| send(node, batch))) {
                Ok(result) => finish(result),
                Err(panic) => {
                    finish(BatchResult::Unanswered("the transport has panicked".to_owned()));
                    resume_unwind(panic);
                }
            }
        }
    }
}

fn send<S: StateMachine>(node: &Handle<S>, Batch { leader, commands }: Batch) -> BatchResult {
    let commands = commands.into_iter().map(|(_, command, term)| (command, term));
    let answer = match node.shared.submissions.forward_batch.get() {
        _ if leader == node.id() => node.append_commands(commands.collect()),
        Some(forward) => forward(leader, commands.map(|(command, _)| command).collect()),
        None => return BatchResult::Unsendable,
    };
    match answer {
        Ok(positions) => BatchResult::Answered(positions),
        Err(RequestError::NotSent(_)) => BatchResult::NotSent,
        Err(RequestError::NoAnswer(why)) => BatchResult::Unanswered(why),
    }
}

impl<R> SharedSubmissions<R> {
    pub(super) fn new(submissions: Submissions<R>) -> SharedSubmissions<R> {
        let state =
            State { submissions, reporters: BTreeMap::new(), last_id: 0, asleep_until: Time(0) };
        let (state, wakeup) = (Mutex::new(state), Condvar::new());
        SharedSubmissions { state, wakeup, forward_batch: OnceLock::new() }
    }

    pub(super) fn add(
        &self,
        command: Bytes,
        retry: Retry,
        deadline: Time,
        reporter: SubmissionReporter<R>,
    ) {
        self.update_state(|state| {
            state.last_id += 1;
            state.reporters.insert(SubmissionId(state.last_id), reporter);
            state.submissions.add(SubmissionId(state.last_id), command, retry, deadline);
        });
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Submissions<R>) -> T) -> T {
        self.update_state(|state| change(&mut state.submissions))
    }

    /// Runs `change` under the lock. Results are delivered after the lock is released, because that
    /// runs the callers' wakers.
    fn update_state<T>(&self, change: impl FnOnce(&mut State<R>) -> T) -> T {
        let mut state = lock(&self.state);
        let value = change(&mut state);
        let updates = state.submissions.take_updates().into_iter();
        let results = Vec::from_iter(updates.filter_map(|(id, update)| state.report(id, update)));
        let must_wake =
            state.submissions.deadline() < state.asleep_until || state.submissions.has_ended();
        if must_wake {
            state.asleep_until = Time(0);
        }
        drop(state);
        if must_wake {
            self.wakeup.notify_one();
        }
        results.into_iter().for_each(|(reporter, result)| reporter.finish(result));
        value
    }

    /// Sleeps until something may be due. Returns `false` if the node has ended.
    fn wait_for_work(&self, now: Time) -> bool {
        let mut state = lock(&self.state);
        let deadline = state.submissions.deadline();
        if now < deadline && !state.submissions.has_ended() {
            let timeout = if deadline == Time::NEVER { Duration::MAX } else { deadline.since(now) };
            state.asleep_until = deadline;
            state = wait_timeout(&self.wakeup, state, timeout);
            state.asleep_until = Time(0);
        }
        !state.submissions.has_ended()
    }
}

type SubmitResult<R> = Result<(LogPosition, R), SubmitError>;

impl<R> State<R> {
    /// Publishes a stage, or returns a result together with its receiver.
    fn report(
        &mut self,
        id: SubmissionId,
        update: Update<R>,
    ) -> Option<(SubmissionReporter<R>, SubmitResult<R>)> {
        let mut finish = |result| Some((self.reporters.remove(&id)?, result));
        let stage = match update {
            Update::Queued => SubmissionStage::Queued,
            Update::Sent => SubmissionStage::Sent,
            Update::Appended(at) => SubmissionStage::Appended(at),
            Update::Applied(at, reply) => return finish(Ok((at, reply))),
            Update::NotApplied(refusal) => return finish(Err(SubmitError::NotApplied(refusal))),
            Update::Unknown(why) => return finish(Err(SubmitError::Unknown(why))),
        };
        self.reporters[&id].set_stage(stage);
        None
    }
}

//! Takes submitted commands to the leader, and finds out what became of them.
//!
//! ```text
//! queued --- one batch at a time ---> sent --- the leader names a position ---> appended
//!   ^                                  |                                          |
//!   '--- refused, or never sent -------'---- another entry was committed there ---'
//! ```
//!
//! The leader answers a batch with positions, never with replies. This node applies every entry
//! itself, so its own log tells it the outcome, and its own state machine produces the reply, even
//! if the leader dies. A command is sent again only if it is certain that it was not applied.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Condvar, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::errors::SubmitError;
use super::handle::Handle;
use super::replies::Replies;
use super::submission::{Stage, Submitter};
use super::{lock, wait_timeout};
use crate::consensus::event::ProposalRefusal;
use crate::proposals::UnknownCause;
use crate::state_machine::StateMachine;
use crate::transport::RequestError;
use crate::types::{Index, LogPosition, NodeId, Time};

/// The limits of a batch. A command above the byte limit is sent in a batch of its own.
pub(super) const BATCH_COMMANDS_MAX: usize = 4096;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The pause before a batch is tried again, and between two checks of the deadlines.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How many state machine replies are kept in `State::recent_replies` while a batch is in flight.
const RECENT_REPLIES_MAX: usize = 1 << 16;

/// The answer to a batch: the position of each command, or why the leader refused it.
pub(crate) type BatchAnswer = Result<Vec<Result<LogPosition, ProposalRefusal>>, RequestError>;

/// Sends a batch to another node, and waits for the answer.
type ForwardFn = Box<dyn Fn(NodeId, Vec<Bytes>) -> BatchAnswer + Send + Sync>;

/// The submitted commands of a node that have no result yet.
pub(crate) struct Submissions<R> {
    count_max: usize,
    bytes_max: u64,
    state: Mutex<State<R>>,
    /// Wakes the `submit` thread.
    changed: Condvar,
    /// Sends a batch to the leader. Unset if the node's transport cannot carry requests.
    pub(super) forward: OnceLock<ForwardFn>,
}

struct State<R> {
    queued: VecDeque<Pending<R>>,
    appended: BTreeMap<LogPosition, Pending<R>>,
    /// The state machine's replies since the current batch was sent; `None` if no batch is in
    /// flight. They are kept because this node might apply an entry before the leader's answer
    /// identifies it as one of our commands.
    recent_replies: Option<BTreeMap<LogPosition, R>>,
    /// The last entry that this node has applied.
    applied: LogPosition,
    /// Replies up to this index might have been missed: a snapshot covered their entries, or they
    /// were evicted from `recent_replies`.
    missed_through: Index,
    /// The number and the size of the commands in all stages.
    count: usize,
    bytes: u64,
    /// Why the node has ended; `None` while it runs.
    ended: Option<UnknownCause>,
    /// Results to deliver after the lock is released, because delivering them runs the callers'
    /// wakers.
    results: Vec<(Submitter<R>, SubmitResult<R>)>,
}

type SubmitResult<R> = Result<(LogPosition, R), SubmitError>;

struct Pending<R> {
    command: Bytes,
    deadline: Time,
    /// The error to report if the command is still queued at its deadline.
    refusal: ProposalRefusal,
    submitter: Submitter<R>,
}

/// The `submit` thread: runs until the node has ended.
pub(super) fn run<S: StateMachine>(node: &Handle<S>) {
    let submissions = &node.shared.submissions;
    let mut next_expiry_check = Time(0);
    while submissions.wait_for_work() {
        if next_expiry_check <= node.now() {
            submissions.change(|state| state.expire(node.now()));
            next_expiry_check = node.now() + RETRY_INTERVAL;
        }
        if !send_batch(node) {
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}

/// Sends what is queued to the leader. Returns `false` if something has to be tried again.
fn send_batch<S: StateMachine>(node: &Handle<S>) -> bool {
    let submissions = &node.shared.submissions;
    let Some(leader) = node.status().leader() else { return false };
    let batch = submissions.change(State::take_batch);
    if batch.is_empty() {
        return true;
    }
    let commands: Vec<Bytes> = batch.iter().map(|it| it.command.clone()).collect();
    let answer = match submissions.forward.get() {
        _ if leader == node.id() => node.append_commands(commands),
        Some(forward) => forward(leader, commands),
        None => {
            let refused =
                SubmitError::NotApplied(ProposalRefusal::NotLeader { leader: Some(leader) });
            submissions.change(|state| state.fail_batch(batch, &refused));
            return true;
        }
    };
    submissions.change(|state| state.handle_answer(batch, answer))
}

impl<R> Submissions<R> {
    pub(super) fn new(count_max: usize, bytes_max: u64) -> Submissions<R> {
        let state = State {
            queued: VecDeque::new(),
            appended: BTreeMap::new(),
            recent_replies: None,
            applied: LogPosition::ORIGIN,
            missed_through: Index::ZERO,
            count: 0,
            bytes: 0,
            ended: None,
            results: Vec::new(),
        };
        let (state, changed) = (Mutex::new(state), Condvar::new());
        Submissions { count_max, bytes_max, state, changed, forward: OnceLock::new() }
    }

    pub(super) fn add(&self, command: Bytes, deadline: Time, submitter: Submitter<R>) {
        let was_idle = self.change(|state| {
            state.count += 1;
            state.bytes += command.len() as u64;
            let pending =
                Pending { command, deadline, refusal: ProposalRefusal::Deadline, submitter };
            // The counts include the new command. The limits do not apply if no other command is
            // waiting.
            let is_full = self.count_max < state.count || self.bytes_max < state.bytes;
            if state.ended.is_some() {
                state.refuse(pending, ProposalRefusal::Stopped);
            } else if is_full && 1 < state.count {
                state.refuse(pending, ProposalRefusal::Busy);
            } else {
                state.queued.push_back(pending);
            }
            state.queued.len() == 1
        });
        if was_idle {
            self.changed.notify_one();
        }
    }

    /// Handles the replies of one pass (one round of processing the node's events). `applied` is
    /// the last applied entry, if the state is usable. `missed_through` is the last index of a
    /// snapshot that replaces the state, if there is such a snapshot.
    pub(super) fn record_applied(
        &self,
        replies: Replies<R>,
        applied: Option<LogPosition>,
        missed_through: Option<Index>,
    ) {
        self.change(|state| {
            replies.into_unclaimed().for_each(|(at, reply)| state.record_reply(at, reply));
            state.applied = applied.unwrap_or(state.applied);
            state.missed_through = state.missed_through.max(missed_through.unwrap_or_default());
            state.resolve_appended();
        });
    }

    /// Called when the node has ended. Gives every remaining command its result.
    pub(super) fn end(&self, cause: UnknownCause) {
        self.change(|state| {
            state.ended = Some(cause);
            state.resolve_appended();
        });
        self.changed.notify_one();
    }

    /// Waits until a command is queued, or deadlines have to be checked. Returns `false` if the
    /// node has ended.
    fn wait_for_work(&self) -> bool {
        let mut state = lock(&self.state);
        if state.queued.is_empty() && state.ended.is_none() {
            let at_most = if state.appended.is_empty() { Duration::MAX } else { RETRY_INTERVAL };
            state = wait_timeout(&self.changed, state, at_most);
        }
        state.ended.is_none()
    }

    /// Runs `change` under the lock, then releases the lock and delivers the new results.
    fn change<T>(&self, change: impl FnOnce(&mut State<R>) -> T) -> T {
        let mut state = lock(&self.state);
        let value = change(&mut state);
        let results = std::mem::take(&mut state.results);
        drop(state);
        results.into_iter().for_each(|(submitter, result)| submitter.end(result));
        value
    }
}

impl<R> State<R> {
    fn take_batch(&mut self) -> Vec<Pending<R>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.queued.front() {
            bytes += next.command.len();
            if !batch.is_empty() && (BATCH_COMMANDS_MAX <= batch.len() || BATCH_BYTES_MAX < bytes) {
                break;
            }
            next.submitter.set_stage(Stage::Sent);
            batch.extend(self.queued.pop_front());
        }
        self.recent_replies = (!batch.is_empty()).then(BTreeMap::new);
        batch
    }

    /// Handles the answer to a batch. Returns `false` if something has to be tried again.
    fn handle_answer(&mut self, batch: Vec<Pending<R>>, answer: BatchAnswer) -> bool {
        let positions = match answer {
            Ok(positions) => positions,
            Err(RequestError::NotSent(_)) => {
                vec![Err(ProposalRefusal::NotLeader { leader: None }); batch.len()]
            }
            Err(RequestError::NoAnswer(why)) => {
                let unknown = SubmitError::Unknown(format!("the leader did not answer ({why})"));
                self.fail_batch(batch, &unknown);
                return false;
            }
        };
        assert_eq!(positions.len(), batch.len(), "each command of a batch needs an answer");
        let mut recent_replies = self.recent_replies.take().unwrap_or_default();
        let mut needs_no_retry = true;
        // Iterate backwards, so that refused commands return to the front of the queue in their
        // order.
        for (mut pending, position) in batch.into_iter().zip(positions).rev() {
            match position {
                Ok(at) => match recent_replies.remove(&at) {
                    Some(reply) => self.finish(pending, Ok((at, reply))),
                    None => {
                        pending.submitter.set_stage(Stage::Appended(at));
                        if let Some(other) = self.appended.insert(at, pending) {
                            self.fail_as_unknown(
                                other,
                                "the leader gave its position to two commands",
                            );
                        }
                    }
                },
                Err(refusal @ (ProposalRefusal::TooLarge { .. } | ProposalRefusal::NoSpace)) => {
                    self.refuse(pending, refusal);
                }
                Err(refusal) => {
                    let is_busy = refusal == ProposalRefusal::Busy;
                    pending.refusal = if is_busy { refusal } else { ProposalRefusal::Deadline };
                    self.queue_again(pending);
                    needs_no_retry = false;
                }
            }
        }
        self.resolve_appended();
        needs_no_retry
    }

    fn fail_batch(&mut self, batch: Vec<Pending<R>>, error: &SubmitError) {
        self.recent_replies = None;
        batch.into_iter().for_each(|pending| self.finish(pending, Err(error.clone())));
    }

    fn record_reply(&mut self, at: LogPosition, reply: R) {
        if let Some(pending) = self.appended.remove(&at) {
            return self.finish(pending, Ok((at, reply)));
        }
        let Some(recent_replies) = &mut self.recent_replies else { return };
        recent_replies.insert(at, reply);
        if RECENT_REPLIES_MAX < recent_replies.len()
            && let Some((oldest, _)) = recent_replies.pop_first()
        {
            self.missed_through = self.missed_through.max(oldest.index);
        }
    }

    /// Retries or fails the appended commands that can no longer get a reply. This includes every
    /// command whose term is lower than that of the last applied entry. Terms never decrease along
    /// a log, so such a command cannot be committed any more. If the node has ended, also fails all
    /// remaining commands.
    fn resolve_appended(&mut self) {
        while let Some(first) = self.appended.first_entry().filter(|it| *it.key() <= self.applied) {
            let (at, pending) = first.remove_entry();
            if at.index <= self.missed_through || at.term == self.applied.term {
                self.fail_as_unknown(pending, "this node fell behind and never saw the entry");
            } else {
                self.queue_again(pending);
            }
        }
        let Some(cause) = self.ended else { return };
        for pending in std::mem::take(&mut self.queued) {
            self.refuse(pending, ProposalRefusal::Stopped);
        }
        for pending in std::mem::take(&mut self.appended).into_values() {
            self.fail_as_unknown(pending, &cause.to_string());
        }
    }

    /// Fails the queued and appended commands whose deadline has passed.
    fn expire(&mut self, now: Time) {
        if self.queued.iter().any(|it| it.deadline <= now) {
            for pending in std::mem::take(&mut self.queued) {
                match (pending.deadline <= now, pending.refusal) {
                    (true, refusal) => self.refuse(pending, refusal),
                    (false, _) => self.queued.push_back(pending),
                }
            }
        }
        let overdue = self.appended.iter().filter(|(_, pending)| pending.deadline <= now);
        for at in overdue.map(|(at, _)| *at).collect::<Vec<_>>() {
            let pending = self.appended.remove(&at).expect("the position was just found");
            self.fail_as_unknown(pending, &UnknownCause::Deadline.to_string());
        }
    }

    fn queue_again(&mut self, pending: Pending<R>) {
        pending.submitter.set_stage(Stage::Queued);
        self.queued.push_front(pending);
    }

    fn refuse(&mut self, pending: Pending<R>, refusal: ProposalRefusal) {
        self.finish(pending, Err(SubmitError::NotApplied(refusal)));
    }

    fn fail_as_unknown(&mut self, pending: Pending<R>, why: &str) {
        self.finish(pending, Err(SubmitError::Unknown(why.to_owned())));
    }

    fn finish(&mut self, pending: Pending<R>, result: SubmitResult<R>) {
        self.count -= 1;
        self.bytes -= pending.command.len() as u64;
        self.results.push((pending.submitter, result));
    }
}

#[cfg(test)]
mod tests {
    use super::super::submission::{Submission, submission};
    use super::*;
    use crate::types::Term;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    fn submit(submissions: &Submissions<u8>) -> Submission<u8> {
        let (submitter, submission) = submission(Ok);
        submissions.add(Bytes::from_static(b"command"), Time(100), submitter);
        submission
    }

    /// A command that is on its way to the leader, and its batch.
    fn sent_command() -> (Submissions<u8>, Submission<u8>, Vec<Pending<u8>>) {
        let submissions = Submissions::new(2, 100);
        let submission = submit(&submissions);
        let batch = submissions.change(State::take_batch);
        assert_eq!(submission.stage(), Stage::Sent);
        (submissions, submission, batch)
    }

    /// A command that the leader has appended as `5@2`.
    fn appended_command() -> (Submissions<u8>, Submission<u8>) {
        let (submissions, submission, batch) = sent_command();
        submissions.change(|state| state.handle_answer(batch, Ok(vec![Ok(at(5, 2))])));
        assert_eq!(submission.wait_until_appended(), Some(at(5, 2)));
        (submissions, submission)
    }

    fn apply(submissions: &Submissions<u8>, at: LogPosition, reply: u8) {
        submissions.change(|state| {
            state.record_reply(at, reply);
            state.applied = at;
            state.resolve_appended();
        });
    }

    fn result(mut submission: Submission<u8>) -> Result<u8, SubmitError> {
        submission.wait_timeout(Duration::ZERO).expect("the submission has a result")
    }

    fn is_unknown(submission: Submission<u8>) -> bool {
        matches!(result(submission), Err(SubmitError::Unknown(_)))
    }

    #[test]
    fn an_entry_may_be_applied_before_the_leader_has_answered() {
        let (submissions, submission, batch) = sent_command();
        (4..=6).for_each(|index| apply(&submissions, at(index, 2), index as u8));
        submissions.change(|state| state.handle_answer(batch, Ok(vec![Ok(at(5, 2))])));
        assert_eq!(submission.stage(), Stage::Applied(at(5, 2)));
        assert_eq!(result(submission), Ok(5));
    }

    #[test]
    fn a_replaced_command_is_queued_again() {
        for replacement in [at(5, 3), at(4, 3)] {
            let (submissions, submission) = appended_command();
            apply(&submissions, at(3, 2), 0);
            assert_eq!(submission.stage(), Stage::Appended(at(5, 2)));
            apply(&submissions, replacement, 0);
            assert_eq!(submission.stage(), Stage::Queued);
        }
    }

    #[test]
    fn a_command_that_a_snapshot_covers_is_not_sent_again() {
        let (submissions, submission) = appended_command();
        submissions.change(|state| state.missed_through = Index(8));
        apply(&submissions, at(9, 3), 0);
        assert!(is_unknown(submission));
    }

    #[test]
    fn a_command_whose_reply_was_not_kept_is_not_sent_again() {
        let (submissions, submission, batch) = sent_command();
        apply(&submissions, at(5, 2), 0);
        (0..RECENT_REPLIES_MAX as u64).for_each(|later| apply(&submissions, at(6 + later, 3), 0));
        submissions.change(|state| state.handle_answer(batch, Ok(vec![Ok(at(5, 2))])));
        assert!(is_unknown(submission));
    }

    #[test]
    fn a_batch_is_retried_only_if_it_never_reached_the_leader() {
        let (submissions, submission, batch) = sent_command();
        submissions.change(|state| {
            state.handle_answer(batch, Err(RequestError::NotSent("refused".into())))
        });
        assert_eq!(submission.stage(), Stage::Queued);
        let batch = submissions.change(State::take_batch);
        submissions.change(|state| {
            state.handle_answer(batch, Err(RequestError::NoAnswer("reset".into())))
        });
        assert!(is_unknown(submission));
    }

    #[test]
    fn on_timeout_or_stop_only_queued_commands_count_as_not_applied() {
        for refusal in [ProposalRefusal::Deadline, ProposalRefusal::Stopped] {
            let (submissions, in_log) = appended_command();
            let queued = submit(&submissions);
            assert_eq!(
                result(submit(&submissions)),
                Err(SubmitError::NotApplied(ProposalRefusal::Busy))
            );
            match refusal {
                ProposalRefusal::Deadline => submissions.change(|state| state.expire(Time(100))),
                _ => submissions.end(UnknownCause::Stopped),
            }
            assert!(is_unknown(in_log));
            assert_eq!(result(queued), Err(SubmitError::NotApplied(refusal)));
            assert_eq!(submissions.change(|state| (state.count, state.bytes)), (0, 0));
        }
    }
}

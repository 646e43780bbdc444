//! A client may *submit* a command at any node. This module sends such commands to the leader, and
//! finds out whether they were applied.
//!
//! ```text
//! queued --- one batch at a time ---> sent --- the leader names a position ---> appended
//!   ^                                  |                                          |
//!   '--- refused, or never sent -------'---- another entry was committed there ---'
//! ```
//!
//! The leader answers a batch only with the log position of each command. It does not send the
//! state machine's replies. This node applies every entry itself, so it learns the outcome from its
//! own log and gets the reply from its own state machine, even if the leader dies. A command is
//! sent again only if the earlier attempt was certainly not applied.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Condvar, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::errors::SubmitError;
use super::handle::Handle;
use super::submission::{SubmissionReporter, SubmissionStage};
use super::{lock, wait_timeout};
use crate::consensus::event::ProposalRefusal;
use crate::proposals::UnknownOutcomeCause;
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
type ForwardBatchFn = Box<dyn Fn(NodeId, Vec<Bytes>) -> BatchAnswer + Send + Sync>;

/// The commands that were submitted on this node and have no result yet. `R` is the reply type of
/// the state machine.
pub(crate) struct Submissions<R> {
    count_max: usize,
    bytes_max: u64,
    state: Mutex<State<R>>,
    /// Wakes the `submit` thread.
    wakeup: Condvar,
    /// Sends a batch to the leader. Unset if the node's transport cannot carry requests.
    pub(super) forward_batch: OnceLock<ForwardBatchFn>,
}

struct State<R> {
    queued: VecDeque<PendingCommand<R>>,
    appended: BTreeMap<LogPosition, PendingCommand<R>>,
    /// The state machine's replies since the current batch was sent; `None` if no batch is in
    /// flight. This node might apply one of the batch's commands before the leader has told us the
    /// command's position. When the position arrives, we look up the command's reply here.
    recent_replies: Option<BTreeMap<LogPosition, R>>,
    /// The last entry that this node has applied.
    last_applied: LogPosition,
    /// This node might have missed replies up to this index. Either it restored a snapshot instead
    /// of applying their entries, or it evicted the replies from `recent_replies`.
    replies_missed_through: Index,
    /// The number and the total size of all commands that are queued, sent or appended.
    count: usize,
    bytes: u64,
    /// Why the node has ended; `None` while it runs.
    end_cause: Option<UnknownOutcomeCause>,
    /// Results to deliver after the lock is released, because delivering them runs the callers'
    /// wakers.
    undelivered_results: Vec<(SubmissionReporter<R>, SubmitResult<R>)>,
}

type SubmitResult<R> = Result<(LogPosition, R), SubmitError>;

struct PendingCommand<R> {
    command: Bytes,
    deadline: Time,
    /// The error to report if the command is still queued at its deadline.
    refusal_at_deadline: ProposalRefusal,
    reporter: SubmissionReporter<R>,
}

/// The `submit` thread: runs until the node has ended.
pub(super) fn run<S: StateMachine>(node: &Handle<S>) {
    let submissions = &node.shared.submissions;
    let mut next_deadline_check = Time(0);
    while submissions.wait_for_work() {
        if next_deadline_check <= node.now() {
            submissions.update(|state| state.fail_overdue(node.now()));
            next_deadline_check = node.now() + RETRY_INTERVAL;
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
    let batch = submissions.update(State::take_batch);
    if batch.is_empty() {
        return true;
    }
    let commands: Vec<Bytes> = batch.iter().map(|it| it.command.clone()).collect();
    let answer = match submissions.forward_batch.get() {
        _ if leader == node.id() => node.append_commands(commands),
        Some(forward) => forward(leader, commands),
        None => {
            let refused =
                SubmitError::NotApplied(ProposalRefusal::NotLeader { leader: Some(leader) });
            submissions.update(|state| state.fail_batch(batch, &refused));
            return true;
        }
    };
    submissions.update(|state| state.handle_answer(batch, answer))
}

impl<R> Submissions<R> {
    pub(super) fn new(count_max: usize, bytes_max: u64) -> Submissions<R> {
        let state = State {
            queued: VecDeque::new(),
            appended: BTreeMap::new(),
            recent_replies: None,
            last_applied: LogPosition::ORIGIN,
            replies_missed_through: Index::ZERO,
            count: 0,
            bytes: 0,
            end_cause: None,
            undelivered_results: Vec::new(),
        };
        let (state, wakeup) = (Mutex::new(state), Condvar::new());
        Submissions { count_max, bytes_max, state, wakeup, forward_batch: OnceLock::new() }
    }

    pub(super) fn add(&self, command: Bytes, deadline: Time, reporter: SubmissionReporter<R>) {
        let should_wake = self.update(|state| {
            state.count += 1;
            state.bytes += command.len() as u64;
            let pending = PendingCommand {
                command,
                deadline,
                refusal_at_deadline: ProposalRefusal::Deadline,
                reporter,
            };
            // The counts already include the new command. If no other command is waiting, the new
            // one is accepted even if it exceeds the limits.
            let is_full = self.count_max < state.count || self.bytes_max < state.bytes;
            if state.end_cause.is_some() {
                state.refuse(pending, ProposalRefusal::Stopped);
            } else if is_full && 1 < state.count {
                state.refuse(pending, ProposalRefusal::Busy);
            } else {
                state.queued.push_back(pending);
            }
            state.queued.len() == 1
        });
        if should_wake {
            self.wakeup.notify_one();
        }
    }

    /// Gives submitted commands their results after the node has processed a round of events.
    ///
    /// - `replies` are the state machine's replies from that round.
    /// - `applied` is the last applied entry; `None` if the state machine is restoring.
    /// - `missed_through` is set while a snapshot is being restored, and is the snapshot's last
    ///   index. This node skips the entries that the snapshot covers, so they produce no replies.
    pub(super) fn record_applied(
        &self,
        replies: Vec<(LogPosition, R)>,
        applied: Option<LogPosition>,
        missed_through: Option<Index>,
    ) {
        self.update(|state| {
            replies.into_iter().for_each(|(at, reply)| state.record_reply(at, reply));
            state.last_applied = applied.unwrap_or(state.last_applied);
            state.replies_missed_through =
                state.replies_missed_through.max(missed_through.unwrap_or_default());
            state.resolve_appended();
        });
    }

    /// Called when the node has ended. Gives every remaining command its result.
    pub(super) fn end(&self, cause: UnknownOutcomeCause) {
        self.update(|state| {
            state.end_cause = Some(cause);
            state.resolve_appended();
        });
        self.wakeup.notify_one();
    }

    /// Waits until a command is queued, or deadlines have to be checked. Returns `false` if the
    /// node has ended.
    fn wait_for_work(&self) -> bool {
        let mut state = lock(&self.state);
        if state.queued.is_empty() && state.end_cause.is_none() {
            let timeout = if state.appended.is_empty() { Duration::MAX } else { RETRY_INTERVAL };
            state = wait_timeout(&self.wakeup, state, timeout);
        }
        state.end_cause.is_none()
    }

    /// Runs `change` under the lock, then releases the lock and delivers the new results.
    fn update<T>(&self, change: impl FnOnce(&mut State<R>) -> T) -> T {
        let mut state = lock(&self.state);
        let value = change(&mut state);
        let results = std::mem::take(&mut state.undelivered_results);
        drop(state);
        results.into_iter().for_each(|(reporter, result)| reporter.finish(result));
        value
    }
}

impl<R> State<R> {
    fn take_batch(&mut self) -> Vec<PendingCommand<R>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.queued.front() {
            bytes += next.command.len();
            if !batch.is_empty() && (BATCH_COMMANDS_MAX <= batch.len() || BATCH_BYTES_MAX < bytes) {
                break;
            }
            next.reporter.set_stage(SubmissionStage::Sent);
            batch.extend(self.queued.pop_front());
        }
        self.recent_replies = (!batch.is_empty()).then(BTreeMap::new);
        batch
    }

    /// Handles the answer to a batch. Returns `false` if something has to be tried again.
    fn handle_answer(&mut self, batch: Vec<PendingCommand<R>>, answer: BatchAnswer) -> bool {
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
        let mut is_batch_done = true;
        // Iterate backwards, so that refused commands keep their original order when they are
        // pushed to the front of the queue.
        for (mut pending, position) in batch.into_iter().zip(positions).rev() {
            match position {
                Ok(at) => match recent_replies.remove(&at) {
                    Some(reply) => self.finish(pending, Ok((at, reply))),
                    None => {
                        pending.reporter.set_stage(SubmissionStage::Appended(at));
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
                    pending.refusal_at_deadline =
                        if is_busy { refusal } else { ProposalRefusal::Deadline };
                    self.queue_again(pending);
                    is_batch_done = false;
                }
            }
        }
        self.resolve_appended();
        is_batch_done
    }

    fn fail_batch(&mut self, batch: Vec<PendingCommand<R>>, error: &SubmitError) {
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
            self.replies_missed_through = self.replies_missed_through.max(oldest.index);
        }
    }

    /// Retries or fails the appended commands that can no longer get a reply, because their
    /// position is at or before `last_applied`. Positions compare by term first. For example, once
    /// index 4 of term 3 is applied, a command at index 5 of term 2 can never be applied, because
    /// terms never decrease along a log.
    ///
    /// If such a command may have been applied without this node seeing the reply, the command
    /// fails with an unknown outcome. Otherwise another entry has taken the command's place in the
    /// log, so the command is queued again.
    ///
    /// If the node has ended, also fails all remaining commands.
    fn resolve_appended(&mut self) {
        while let Some(first) =
            self.appended.first_entry().filter(|it| *it.key() <= self.last_applied)
        {
            let (at, pending) = first.remove_entry();
            if at.index <= self.replies_missed_through || at.term == self.last_applied.term {
                self.fail_as_unknown(pending, "this node fell behind and never saw the entry");
            } else {
                self.queue_again(pending);
            }
        }
        let Some(cause) = self.end_cause else { return };
        for pending in std::mem::take(&mut self.queued) {
            self.refuse(pending, ProposalRefusal::Stopped);
        }
        for pending in std::mem::take(&mut self.appended).into_values() {
            self.fail_as_unknown(pending, &cause.to_string());
        }
    }

    /// Fails the queued and appended commands whose deadline has passed.
    fn fail_overdue(&mut self, now: Time) {
        if self.queued.iter().any(|it| it.deadline <= now) {
            for pending in std::mem::take(&mut self.queued) {
                match (pending.deadline <= now, pending.refusal_at_deadline) {
                    (true, refusal) => self.refuse(pending, refusal),
                    (false, _) => self.queued.push_back(pending),
                }
            }
        }
        let overdue = self.appended.iter().filter(|(_, pending)| pending.deadline <= now);
        for at in overdue.map(|(at, _)| *at).collect::<Vec<_>>() {
            let pending = self.appended.remove(&at).expect("the position was just found");
            self.fail_as_unknown(pending, &UnknownOutcomeCause::Deadline.to_string());
        }
    }

    fn queue_again(&mut self, pending: PendingCommand<R>) {
        pending.reporter.set_stage(SubmissionStage::Queued);
        self.queued.push_front(pending);
    }

    fn refuse(&mut self, pending: PendingCommand<R>, refusal: ProposalRefusal) {
        self.finish(pending, Err(SubmitError::NotApplied(refusal)));
    }

    fn fail_as_unknown(&mut self, pending: PendingCommand<R>, why: &str) {
        self.finish(pending, Err(SubmitError::Unknown(why.to_owned())));
    }

    fn finish(&mut self, pending: PendingCommand<R>, result: SubmitResult<R>) {
        self.count -= 1;
        self.bytes -= pending.command.len() as u64;
        self.undelivered_results.push((pending.reporter, result));
    }
}

#[cfg(test)]
mod tests {
    use super::super::submission::{Submission, new_submission};
    use super::*;
    use crate::types::Term;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    fn submit(submissions: &Submissions<u8>) -> Submission<u8> {
        let (reporter, submission) = new_submission(Ok);
        submissions.add(Bytes::from_static(b"command"), Time(100), reporter);
        submission
    }

    /// A command that is on its way to the leader, and its batch.
    fn sent_command() -> (Submissions<u8>, Submission<u8>, Vec<PendingCommand<u8>>) {
        let submissions = Submissions::new(2, 100);
        let submission = submit(&submissions);
        let batch = submissions.update(State::take_batch);
        assert_eq!(submission.stage(), SubmissionStage::Sent);
        (submissions, submission, batch)
    }

    /// A command that the leader has appended at index 5 in term 2.
    fn appended_command() -> (Submissions<u8>, Submission<u8>) {
        let (submissions, submission, batch) = sent_command();
        submissions.update(|state| state.handle_answer(batch, Ok(vec![Ok(at(5, 2))])));
        assert_eq!(submission.wait_until_appended(), Some(at(5, 2)));
        (submissions, submission)
    }

    fn apply(submissions: &Submissions<u8>, at: LogPosition, reply: u8) {
        submissions.update(|state| {
            state.record_reply(at, reply);
            state.last_applied = at;
            state.resolve_appended();
        });
    }

    fn result_of(mut submission: Submission<u8>) -> Result<u8, SubmitError> {
        submission.wait_timeout(Duration::ZERO).expect("the submission has a result")
    }

    fn is_unknown(submission: Submission<u8>) -> bool {
        matches!(result_of(submission), Err(SubmitError::Unknown(_)))
    }

    #[test]
    fn an_entry_may_be_applied_before_the_leader_has_answered() {
        let (submissions, submission, batch) = sent_command();
        (4..=6).for_each(|index| apply(&submissions, at(index, 2), index as u8));
        submissions.update(|state| state.handle_answer(batch, Ok(vec![Ok(at(5, 2))])));
        assert_eq!(submission.stage(), SubmissionStage::Applied(at(5, 2)));
        assert_eq!(result_of(submission), Ok(5));
    }

    #[test]
    fn a_replaced_command_is_queued_again() {
        for replacement in [at(5, 3), at(4, 3)] {
            let (submissions, submission) = appended_command();
            apply(&submissions, at(3, 2), 0);
            assert_eq!(submission.stage(), SubmissionStage::Appended(at(5, 2)));
            apply(&submissions, replacement, 0);
            assert_eq!(submission.stage(), SubmissionStage::Queued);
        }
    }

    #[test]
    fn a_command_that_a_snapshot_covers_is_not_sent_again() {
        let (submissions, submission) = appended_command();
        submissions.update(|state| state.replies_missed_through = Index(8));
        apply(&submissions, at(9, 3), 0);
        assert!(is_unknown(submission));
    }

    #[test]
    fn a_command_whose_reply_was_not_kept_is_not_sent_again() {
        let (submissions, submission, batch) = sent_command();
        apply(&submissions, at(5, 2), 0);
        (0..RECENT_REPLIES_MAX as u64).for_each(|later| apply(&submissions, at(6 + later, 3), 0));
        submissions.update(|state| state.handle_answer(batch, Ok(vec![Ok(at(5, 2))])));
        assert!(is_unknown(submission));
    }

    #[test]
    fn a_batch_is_retried_only_if_it_never_reached_the_leader() {
        let (submissions, submission, batch) = sent_command();
        submissions.update(|state| {
            state.handle_answer(batch, Err(RequestError::NotSent("refused".into())))
        });
        assert_eq!(submission.stage(), SubmissionStage::Queued);
        let batch = submissions.update(State::take_batch);
        submissions.update(|state| {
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
                result_of(submit(&submissions)),
                Err(SubmitError::NotApplied(ProposalRefusal::Busy))
            );
            match refusal {
                ProposalRefusal::Deadline => {
                    submissions.update(|state| state.fail_overdue(Time(100)))
                }
                _ => submissions.end(UnknownOutcomeCause::Stopped),
            }
            assert!(is_unknown(in_log));
            assert_eq!(result_of(queued), Err(SubmitError::NotApplied(refusal)));
            assert_eq!(submissions.update(|state| (state.count, state.bytes)), (0, 0));
        }
    }
}

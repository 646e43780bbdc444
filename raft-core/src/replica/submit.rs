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
//! sent again only if the earlier attempt was certainly not applied, unless it has an id.
//!
//! A command may be bound to a term that this node leads. It is queued only while that term lasts,
//! so it is sent only to this node, whose replica checks the term again when it appends.
//!
//! The caller sends the batches, and passes in the time.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use bytes::Bytes;

use super::Replica;
use crate::consensus::event::ProposalRefusal;
use crate::proposals::{Outcome, UnknownOutcomeCause};
use crate::state_machine::StateMachine;
use crate::types::{Index, LogPosition, NodeId, Term, Time};

/// The limits of a batch. A command above the byte limit is sent in a batch of its own.
pub(crate) const BATCH_COMMANDS_MAX: usize = 4096;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The pause before a batch is tried again, and between two checks of the deadlines.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How many replies of the state machine are kept while a batch is in flight.
const RECENT_REPLIES_MAX: usize = 1 << 16;
/// The refusal of a command whose term has ended. No other command ends with it.
pub(crate) const TERM_ENDED: ProposalRefusal = ProposalRefusal::NotLeader { leader: None };

/// Names a submitted command. The caller chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubmissionId(pub u64);

/// When a command is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// If it was certainly not applied.
    IfNotApplied,
    /// The same, but only in this term.
    InTerm(Term),
    /// Also after an unknown outcome, because the state applies it only once.
    Always,
}

/// What has become of a command. Each command ends with one of the last three.
#[derive(Debug, PartialEq, Eq)]
pub enum Update<R> {
    /// It waits to be sent again.
    Queued,
    /// It is on its way to the leader.
    Sent,
    /// It is in the leader's log.
    Appended(LogPosition),
    /// This node has applied it, with this reply.
    Applied(LogPosition, R),
    /// It was not applied, and never will be.
    NotApplied(ProposalRefusal),
    /// It may be applied, now or later. The text says why this node cannot know.
    Unknown(String),
}

/// Commands for the leader's `append_command`. Answer with [`Submissions::finish_batch`].
pub struct Batch {
    /// The receiver, which may be this node.
    pub leader: NodeId,
    /// The commands, in the order in which they are to be appended. Only in a batch for this node
    /// can they be bound to a term.
    pub commands: Vec<(SubmissionId, Bytes, Option<Term>)>,
}

/// How a [`Batch`] has fared.
#[derive(Debug)]
pub enum BatchResult {
    /// The position of each command, or why it was refused.
    Answered(Vec<Result<LogPosition, ProposalRefusal>>),
    /// It has not reached the leader, and never will.
    NotSent,
    /// This node has no way to send batches.
    Unsendable,
    /// It might have reached the leader. The text says what went wrong.
    Unanswered(String),
}

/// The commands that were submitted on this node and have no result yet. `R` is the reply type of
/// the state machine.
pub struct Submissions<R> {
    count_max: usize,
    bytes_max: u64,
    /// The number and the total size of all commands that are queued, sent or appended.
    count: usize,
    bytes: u64,
    queued: VecDeque<Pending>,
    sent: Option<SentBatch<R>>,
    appended: BTreeMap<LogPosition, Pending>,
    /// No batch is sent before this time.
    retry_at: Time,
    check_deadlines_at: Time,
    /// The last entry that this node has applied.
    last_applied: LogPosition,
    /// This node might have missed replies up to this index. Either it restored a snapshot instead
    /// of applying their entries, or it evicted the replies from `recent_replies`.
    replies_missed_through: Index,
    /// This node and its [`led_term`](Replica::led_term), if it has one.
    lead: Option<(NodeId, Term)>,
    /// Why the node has ended; `None` while it runs.
    end_cause: Option<UnknownOutcomeCause>,
    updates: Vec<(SubmissionId, Update<R>)>,
}

struct Pending {
    id: SubmissionId,
    command: Bytes,
    retry: Retry,
    /// Whether an earlier attempt may be applied.
    is_in_doubt: bool,
    deadline: Time,
    /// The error to report if the command is still queued at its deadline.
    refusal_at_deadline: ProposalRefusal,
}

struct SentBatch<R> {
    leader: NodeId,
    commands: Vec<Pending>,
    /// The state machine's replies since the batch was sent. This node might apply one of the
    /// commands before the leader has told us its position.
    recent_replies: BTreeMap<LogPosition, R>,
}

impl Pending {
    /// The only term in which it may be appended.
    fn term(&self) -> Option<Term> {
        if let Retry::InTerm(term) = self.retry { Some(term) } else { None }
    }
}

impl<R> Submissions<R> {
    /// Beyond these limits, commands are refused as busy.
    pub fn new(count_max: usize, bytes_max: u64) -> Submissions<R> {
        Submissions {
            count_max,
            bytes_max,
            count: 0,
            bytes: 0,
            queued: VecDeque::new(),
            sent: None,
            appended: BTreeMap::new(),
            retry_at: Time(0),
            check_deadlines_at: Time(0),
            last_applied: LogPosition::ORIGIN,
            replies_missed_through: Index::ZERO,
            lead: None,
            end_cause: None,
            updates: Vec::new(),
        }
    }

    /// Queues a command, or refuses it.
    pub fn add(&mut self, id: SubmissionId, command: Bytes, retry: Retry, deadline: Time) {
        self.count += 1;
        self.bytes += command.len() as u64;
        let refusal_at_deadline = ProposalRefusal::Deadline;
        let pending =
            Pending { id, command, retry, is_in_doubt: false, deadline, refusal_at_deadline };
        // The counts already include the new command. If no other command is waiting, the new one is
        // accepted even if it exceeds the limits.
        let is_full = self.count_max < self.count || self.bytes_max < self.bytes;
        if self.end_cause.is_some() {
            self.refuse(pending, ProposalRefusal::Stopped);
        } else if self.has_outlived_term(&pending) {
            self.refuse(pending, TERM_ENDED);
        } else if is_full && 1 < self.count {
            self.refuse(pending, ProposalRefusal::Busy);
        } else {
            self.queued.push_back(pending);
        }
    }

    /// When to call [`next_batch`](Self::next_batch). Never while a batch is in flight.
    pub fn deadline(&self) -> Time {
        if self.sent.is_some() || self.count == 0 {
            Time::NEVER
        } else if self.queued.is_empty() {
            self.check_deadlines_at
        } else {
            self.check_deadlines_at.min(self.retry_at)
        }
    }

    /// Fails what is overdue, and returns a batch if one is to be sent now.
    pub fn next_batch(&mut self, now: Time, leader: Option<NodeId>) -> Option<Batch> {
        if self.check_deadlines_at <= now {
            self.check_deadlines_at = now + RETRY_INTERVAL;
            self.fail_overdue(now);
        }
        if self.sent.is_some() || self.queued.is_empty() || now < self.retry_at {
            return None;
        }
        // The caller's `leader` may be out of date, and another node would not check the terms.
        let Some(leader) = self.lead.map(|(own_id, _)| own_id).or(leader) else {
            self.retry_at = now + RETRY_INTERVAL;
            return None;
        };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.queued.front() {
            bytes += next.command.len();
            if !batch.is_empty() && (BATCH_COMMANDS_MAX <= batch.len() || BATCH_BYTES_MAX < bytes) {
                break;
            }
            self.updates.push((next.id, Update::Sent));
            batch.extend(self.queued.pop_front());
        }
        let commands = batch.iter().map(|it| (it.id, it.command.clone(), it.term())).collect();
        self.sent = Some(SentBatch { leader, commands: batch, recent_replies: BTreeMap::new() });
        Some(Batch { leader, commands })
    }

    /// Takes the result of the batch in flight.
    pub fn finish_batch(&mut self, now: Time, result: BatchResult) {
        let SentBatch { leader, commands, mut recent_replies } =
            self.sent.take().expect("a batch is in flight");
        let positions = match result {
            BatchResult::Answered(positions) => positions,
            BatchResult::NotSent => {
                vec![Err(ProposalRefusal::NotLeader { leader: None }); commands.len()]
            }
            BatchResult::Unsendable => {
                let refusal = ProposalRefusal::NotLeader { leader: Some(leader) };
                return commands.into_iter().for_each(|pending| self.refuse(pending, refusal));
            }
            BatchResult::Unanswered(why) => {
                self.retry_at = now + RETRY_INTERVAL;
                let why = format!("the leader did not answer ({why})");
                return commands.into_iter().rev().for_each(|it| self.doubt(it, &why));
            }
        };
        assert_eq!(positions.len(), commands.len(), "each command of a batch needs an answer");
        // Iterate backwards, so that refused commands keep their original order when they are
        // pushed to the front of the queue.
        for (mut pending, position) in commands.into_iter().zip(positions).rev() {
            match position {
                Ok(at) => match recent_replies.remove(&at) {
                    Some(reply) => self.finish(pending, Update::Applied(at, reply)),
                    None => self.record_appended(at, pending),
                },
                Err(refusal @ (ProposalRefusal::TooLarge { .. } | ProposalRefusal::NoSpace)) => {
                    self.refuse(pending, refusal);
                }
                Err(refusal) => {
                    let is_busy = refusal == ProposalRefusal::Busy;
                    pending.refusal_at_deadline =
                        if is_busy { refusal } else { ProposalRefusal::Deadline };
                    self.queue_again(pending);
                    self.retry_at = now + RETRY_INTERVAL;
                }
            }
        }
        self.resolve_appended();
    }

    /// Call this after each pass, with the outcomes that belong to `append_command`. Like any other
    /// node, a leader learns from its own log what has become of the commands submitted at it.
    pub fn record_pass<S: StateMachine<Reply = R>>(
        &mut self,
        replica: &mut Replica<S>,
        outcomes: impl IntoIterator<Item = Outcome<R>>,
    ) {
        self.set_lead(replica.led_term().map(|term| (replica.raft().id(), term)));
        for (at, reply) in replica.requests.take_unclaimed_replies() {
            self.record_reply(at, reply);
        }
        for outcome in outcomes {
            if let Outcome::Applied { at, reply } = outcome {
                self.record_reply(at, reply);
            }
        }
        let (log, applied) = (replica.raft().log(), replica.applied());
        if replica.is_restoring() {
            // The entries that the snapshot covers give no replies.
            self.replies_missed_through = self.replies_missed_through.max(log.applied());
        } else if let Some(term) = log.term_at(applied) {
            self.last_applied = LogPosition::new(applied, term);
        }
        self.resolve_appended();
    }

    /// Called when the node has ended. Gives every remaining command its result; those of a batch in
    /// flight get theirs with `finish_batch`.
    pub fn end(&mut self, cause: UnknownOutcomeCause) {
        self.end_cause = Some(cause);
        self.resolve_appended();
    }

    /// Whether [`end`](Self::end) was called.
    pub fn has_ended(&self) -> bool {
        self.end_cause.is_some()
    }

    /// What has happened to commands since the last call, in order.
    pub fn take_updates(&mut self) -> Vec<(SubmissionId, Update<R>)> {
        mem::take(&mut self.updates)
    }

    fn set_lead(&mut self, lead: Option<(NodeId, Term)>) {
        if mem::replace(&mut self.lead, lead) == lead {
            return;
        }
        for pending in mem::take(&mut self.queued) {
            match self.has_outlived_term(&pending) {
                true => self.refuse(pending, TERM_ENDED),
                false => self.queued.push_back(pending),
            }
        }
    }

    fn has_outlived_term(&self, pending: &Pending) -> bool {
        pending.term().is_some() && pending.term() != self.lead.map(|(_, term)| term)
    }

    fn record_appended(&mut self, at: LogPosition, pending: Pending) {
        self.updates.push((pending.id, Update::Appended(at)));
        if let Some(other) = self.appended.insert(at, pending) {
            self.fail_as_unknown(other, "the leader gave its position to two commands");
        }
    }

    fn record_reply(&mut self, at: LogPosition, reply: R) {
        if let Some(pending) = self.appended.remove(&at) {
            return self.finish(pending, Update::Applied(at, reply));
        }
        let Some(SentBatch { recent_replies, .. }) = &mut self.sent else { return };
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
                self.doubt(pending, "this node fell behind and never saw the entry");
            } else {
                self.queue_again(pending);
            }
        }
        let Some(cause) = self.end_cause else { return };
        for pending in mem::take(&mut self.queued) {
            self.refuse(pending, ProposalRefusal::Stopped);
        }
        for pending in mem::take(&mut self.appended).into_values() {
            self.fail_as_unknown(pending, &cause.to_string());
        }
    }

    /// Fails the queued and appended commands whose deadline has passed.
    fn fail_overdue(&mut self, now: Time) {
        if self.queued.iter().any(|it| it.deadline <= now) {
            for pending in mem::take(&mut self.queued) {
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

    fn queue_again(&mut self, pending: Pending) {
        if self.has_outlived_term(&pending) {
            return self.refuse(pending, TERM_ENDED);
        }
        self.updates.push((pending.id, Update::Queued));
        self.queued.push_front(pending);
    }

    fn refuse(&mut self, pending: Pending, refusal: ProposalRefusal) {
        match pending.is_in_doubt {
            true => self.fail_as_unknown(pending, &refusal.to_string()),
            false => self.finish(pending, Update::NotApplied(refusal)),
        }
    }

    /// An attempt has ended with an unknown outcome.
    fn doubt(&mut self, pending: Pending, why: &str) {
        match pending.retry == Retry::Always && !self.has_ended() {
            true => self.queue_again(Pending { is_in_doubt: true, ..pending }),
            false => self.fail_as_unknown(pending, why),
        }
    }

    fn fail_as_unknown(&mut self, pending: Pending, why: &str) {
        self.finish(pending, Update::Unknown(why.to_owned()));
    }

    fn finish(&mut self, pending: Pending, result: Update<R>) {
        self.count -= 1;
        self.bytes -= pending.command.len() as u64;
        self.updates.push((pending.id, result));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: Option<NodeId> = Some(NodeId(1));

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    fn add(submissions: &mut Submissions<u8>, id: u64) {
        submissions.add(
            SubmissionId(id),
            Bytes::from_static(b"command"),
            Retry::IfNotApplied,
            Time(1 << 40),
        );
    }

    fn last_update(submissions: &mut Submissions<u8>) -> Option<Update<u8>> {
        submissions.take_updates().pop().map(|(_, update)| update)
    }

    #[test]
    fn a_command_with_an_id_is_repeated_and_then_never_refused() {
        let mut submissions = Submissions::new(10, 1000);
        submissions.add(SubmissionId(1), Bytes::new(), Retry::Always, Time(1 << 40));
        submissions.next_batch(Time(0), LEADER).unwrap();
        submissions.finish_batch(Time(0), BatchResult::Unanswered("timeout".to_owned()));
        assert_eq!(last_update(&mut submissions), Some(Update::Queued));
        submissions.next_batch(Time(1 << 39), LEADER).unwrap();
        submissions.finish_batch(Time(1 << 39), BatchResult::NotSent);
        assert!(submissions.next_batch(Time(1 << 40), LEADER).is_none());
        assert!(matches!(last_update(&mut submissions), Some(Update::Unknown(_))));
    }

    fn sent_command() -> Submissions<u8> {
        let mut submissions = Submissions::new(2, 100);
        add(&mut submissions, 1);
        assert!(submissions.next_batch(Time(0), LEADER).is_some());
        assert_eq!(last_update(&mut submissions), Some(Update::Sent));
        submissions
    }

    fn append_at_5_of_term_2(submissions: &mut Submissions<u8>) -> Option<Update<u8>> {
        submissions.finish_batch(Time(0), BatchResult::Answered(vec![Ok(at(5, 2))]));
        last_update(submissions)
    }

    fn appended_command() -> Submissions<u8> {
        let mut submissions = sent_command();
        assert_eq!(append_at_5_of_term_2(&mut submissions), Some(Update::Appended(at(5, 2))));
        submissions
    }

    fn apply(submissions: &mut Submissions<u8>, at: LogPosition, reply: u8) -> Option<Update<u8>> {
        submissions.record_reply(at, reply);
        submissions.last_applied = at;
        submissions.resolve_appended();
        last_update(submissions)
    }

    #[test]
    fn an_entry_may_be_applied_before_the_leader_has_answered() {
        let mut submissions = sent_command();
        (4..=6).for_each(|index| drop(apply(&mut submissions, at(index, 2), index as u8)));
        assert_eq!(append_at_5_of_term_2(&mut submissions), Some(Update::Applied(at(5, 2), 5)));
    }

    #[test]
    fn a_replaced_command_is_queued_again() {
        for replacement in [at(5, 3), at(4, 3)] {
            let mut submissions = appended_command();
            assert_eq!(apply(&mut submissions, at(3, 2), 0), None);
            assert_eq!(apply(&mut submissions, replacement, 0), Some(Update::Queued));
        }
    }

    #[test]
    fn a_command_that_a_snapshot_covers_is_not_sent_again() {
        let mut submissions = appended_command();
        submissions.replies_missed_through = Index(8);
        assert!(matches!(apply(&mut submissions, at(9, 3), 0), Some(Update::Unknown(_))));
    }

    #[test]
    fn a_command_whose_reply_was_not_kept_is_not_sent_again() {
        let mut submissions = sent_command();
        apply(&mut submissions, at(5, 2), 0);
        for later in 0..RECENT_REPLIES_MAX as u64 {
            apply(&mut submissions, at(6 + later, 3), 0);
        }
        assert!(matches!(append_at_5_of_term_2(&mut submissions), Some(Update::Unknown(_))));
    }

    #[test]
    fn a_batch_is_retried_only_if_it_never_reached_the_leader() {
        let mut submissions = sent_command();
        submissions.finish_batch(Time(0), BatchResult::NotSent);
        assert_eq!(last_update(&mut submissions), Some(Update::Queued));
        assert!(submissions.next_batch(Time(1), LEADER).is_none(), "it pauses first");
        let now = submissions.deadline();
        assert!(submissions.next_batch(now, LEADER).is_some());
        submissions.finish_batch(now, BatchResult::Unanswered("reset".into()));
        assert!(matches!(last_update(&mut submissions), Some(Update::Unknown(_))));
    }

    const OWN_LEAD: Option<(NodeId, Term)> = Some((NodeId(2), Term(2)));

    fn add_in_term_2(submissions: &mut Submissions<u8>) -> Option<Update<u8>> {
        submissions.add(SubmissionId(1), Bytes::new(), Retry::InTerm(Term(2)), Time(1 << 40));
        last_update(submissions)
    }

    fn sent_command_of_term_2() -> Submissions<u8> {
        let mut submissions = Submissions::new(2, 100);
        submissions.set_lead(OWN_LEAD);
        assert_eq!(add_in_term_2(&mut submissions), None);
        let batch = submissions.next_batch(Time(0), LEADER).unwrap();
        assert_eq!((batch.leader, batch.commands[0].2), (NodeId(2), Some(Term(2))));
        submissions
    }

    #[test]
    fn a_command_is_not_queued_beyond_its_term() {
        let refused = Some(Update::NotApplied(TERM_ENDED));
        for next_lead in [None, Some((NodeId(2), Term(4)))] {
            let mut submissions = sent_command_of_term_2();
            let busy = || BatchResult::Answered(vec![Err(ProposalRefusal::Busy)]);
            submissions.finish_batch(Time(0), busy());
            assert_eq!(last_update(&mut submissions), Some(Update::Queued));
            add(&mut submissions, 2);
            submissions.set_lead(next_lead);
            assert_eq!(last_update(&mut submissions), refused);
            assert_eq!(add_in_term_2(&mut submissions), refused);
            assert_eq!(submissions.count, 1, "a command without a term stays");

            let mut submissions = sent_command_of_term_2();
            submissions.set_lead(next_lead);
            submissions.finish_batch(Time(0), busy());
            assert_eq!(last_update(&mut submissions), refused);
        }
    }

    #[test]
    fn the_log_decides_about_a_command_that_was_appended_in_its_term() {
        for (entry, result) in
            [(at(5, 2), Update::Applied(at(5, 2), 0)), (at(5, 3), Update::NotApplied(TERM_ENDED))]
        {
            let mut submissions = sent_command_of_term_2();
            append_at_5_of_term_2(&mut submissions);
            submissions.set_lead(None);
            assert_eq!(last_update(&mut submissions), None);
            assert_eq!(apply(&mut submissions, entry, 0), Some(result));
        }
    }

    #[test]
    fn on_timeout_or_stop_only_queued_commands_count_as_not_applied() {
        for refusal in [ProposalRefusal::Deadline, ProposalRefusal::Stopped] {
            let mut submissions = appended_command();
            (2..=3).for_each(|id| add(&mut submissions, id));
            let busy = Update::NotApplied(ProposalRefusal::Busy);
            assert_eq!(submissions.take_updates(), [(SubmissionId(3), busy)]);
            match refusal {
                ProposalRefusal::Deadline => drop(submissions.next_batch(Time(1 << 40), LEADER)),
                _ => submissions.end(UnknownOutcomeCause::Stopped),
            }
            let updates = submissions.take_updates();
            assert_eq!(updates[0], (SubmissionId(2), Update::NotApplied(refusal)));
            assert!(matches!(updates[1..], [(SubmissionId(1), Update::Unknown(_))]));
            assert_eq!((submissions.bytes, submissions.deadline()), (0, Time::NEVER));
        }
    }
}

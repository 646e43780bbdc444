//! The requests that wait for their answer. Each gets exactly one: when its entry is applied or can
//! no longer be, at its deadline, or when the replica ends.

use std::time::Duration;

use super::Work;
use super::context::Context;
use super::membership_changes::MembershipChanges;
use crate::consensus::event::{Effects, Event, ReadRefusal, TransferFailure};
use crate::proposals::{Outcome, UnknownOutcomeCause, WaitingProposals, WaitingReads};
use crate::types::{AdminRequestId, Index, LogPosition, ProposalId, ReadId, Time};

/// How often a read that waits for a leader is tried again.
const READ_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// What a read needs before it may see the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadKind {
    /// The leader's confirmation. Without a leader, the read is refused.
    Barrier,
    /// The same, but the read waits for a leader.
    Linearizable,
    /// Only that the state is not being restored.
    Stale,
}

pub(super) struct Requests<R> {
    /// The maximum number of waiting proposals. The same limit applies separately to reads.
    waiting_max: usize,
    appended_proposals: WaitingProposals,
    /// The replies that no proposal has waited for; `None` if they are dropped.
    unclaimed_replies: Option<Vec<(LogPosition, R)>>,
    reads: WaitingReads,
    /// The reads that wait for a leader, and when the core is asked for them again.
    refused_reads: Vec<ReadId>,
    retry_at: Time,
    /// An operator's request for a leadership transfer. The core handles one at a time.
    transfer: Option<AdminRequestId>,
    pub membership_changes: MembershipChanges,
}

impl<R> Requests<R> {
    pub fn new(waiting_max: usize) -> Requests<R> {
        Requests {
            waiting_max,
            appended_proposals: WaitingProposals::default(),
            unclaimed_replies: None,
            reads: WaitingReads::default(),
            refused_reads: Vec::new(),
            retry_at: Time::NEVER,
            transfer: None,
            membership_changes: MembershipChanges::default(),
        }
    }

    pub fn waiting_max(&self) -> usize {
        self.waiting_max
    }

    /// The number of unanswered proposals, and the number of unanswered reads.
    pub fn counts(&self) -> (usize, usize) {
        (self.appended_proposals.len(), self.reads.len())
    }

    pub fn has_too_many_proposals(&self) -> bool {
        self.waiting_max <= self.counts().0
    }

    pub fn deadline(&self) -> Time {
        let clients = self.appended_proposals.next_deadline().min(self.reads.next_deadline());
        clients.min(self.retry_at).min(self.membership_changes.next_deadline())
    }

    pub fn add_proposal(&mut self, id: ProposalId, at: LogPosition, deadline: Time) {
        self.appended_proposals.insert(id, at, deadline);
    }

    pub fn read(
        &mut self,
        cx: &mut Context,
        id: ReadId,
        kind: ReadKind,
        deadline: Time,
    ) -> Result<(), ReadRefusal> {
        if deadline <= cx.now {
            return Err(ReadRefusal::Deadline);
        }
        if self.waiting_max <= self.reads.len() {
            return Err(ReadRefusal::Busy);
        }
        self.reads.insert(id, deadline, kind == ReadKind::Linearizable);
        match kind {
            ReadKind::Barrier | ReadKind::Linearizable => cx.raft.step(cx.now, Event::Read { id }),
            ReadKind::Stale => self.reads.confirm(id, Index::ZERO),
        }
        Ok(())
    }

    pub fn retry_reads(&mut self, cx: &mut Context) {
        if cx.now < self.retry_at {
            return;
        }
        self.retry_at = Time::NEVER;
        for id in self.refused_reads.drain(..).filter(|id| self.reads.waits_for_leader(*id)) {
            cx.raft.step(cx.now, Event::Read { id });
        }
    }

    /// Returns `false` if another transfer is in progress.
    pub fn add_transfer(&mut self, id: AdminRequestId) -> bool {
        let is_first = self.transfer.is_none();
        self.transfer.get_or_insert(id);
        is_first
    }

    /// Takes the core's answers to reads and transfers.
    pub fn take_core_answers(&mut self, now: Time, effects: &mut Effects, work: &mut Work<R>) {
        for result in effects.transfers.drain(..) {
            work.transfer_results.extend(self.transfer.take().map(|id| (id, result)));
        }
        for (id, result) in effects.reads.drain(..) {
            match result {
                Ok(index) => self.reads.confirm(id, index),
                Err(ReadRefusal::NotLeader { .. }) if self.reads.waits_for_leader(id) => {
                    self.refused_reads.push(id);
                    self.retry_at = self.retry_at.min(now + READ_RETRY_INTERVAL);
                }
                Err(refusal) if self.reads.refuse(id) => work.read_results.push((id, Err(refusal))),
                // The read was already answered when its deadline passed.
                Err(_) => {}
            }
        }
    }

    pub fn record_applied(&mut self, at: LogPosition, mut reply: Option<R>, work: &mut Work<R>) {
        while let Some((id, is_own_entry)) = self.appended_proposals.take_decided(at) {
            let outcome = if is_own_entry {
                let reply = reply.take().expect("only one proposal waits for a command's reply");
                Outcome::Applied { at, reply }
            } else {
                Outcome::NotApplied
            };
            work.proposal_outcomes.push((id, outcome));
        }
        if let (Some(replies), Some(reply)) = (&mut self.unclaimed_replies, reply) {
            replies.push((at, reply));
        }
        self.membership_changes.record_applied(at);
    }

    /// Takes the replies to commands that were not proposed here. They are kept from the first call
    /// on.
    pub fn take_unclaimed_replies(&mut self) -> Vec<(LogPosition, R)> {
        self.unclaimed_replies.replace(Vec::new()).unwrap_or_default()
    }

    /// A snapshot replaces the state. The replica will not apply the entries that it covers, so it
    /// cannot tell whether a proposal that waits at one of their indexes was committed.
    pub fn record_snapshot(&mut self, position: LogPosition, work: &mut Work<R>) {
        while let Some(id) = self.appended_proposals.take_covered(position.index) {
            let outcome = Outcome::Unknown(UnknownOutcomeCause::CoveredBySnapshot);
            work.proposal_outcomes.push((id, outcome));
        }
        self.membership_changes.record_snapshot(position);
        // Some proposals beyond the snapshot have failed for certain, because terms never decrease
        // along the log. For example, after a snapshot that ends at index 10 in term 3, a proposal
        // at index 12 in term 2 can never be committed.
        while let Some((id, _)) = self.appended_proposals.take_decided(position) {
            work.proposal_outcomes.push((id, Outcome::NotApplied));
        }
    }

    pub fn answer_reads(&mut self, applied: Index, work: &mut Work<R>) {
        while let Some((id, index)) = self.reads.take_ready(applied) {
            assert!(index <= applied, "a read of {index} is answered at {applied}");
            work.read_results.push((id, Ok(applied)));
        }
    }

    pub fn expire(&mut self, now: Time, work: &mut Work<R>) {
        // Expired proposals are in the log, so their outcome is unknown: the next leader might
        // still commit them.
        while let Some(id) = self.appended_proposals.take_expired(now) {
            work.proposal_outcomes.push((id, Outcome::Unknown(UnknownOutcomeCause::Deadline)));
        }
        while let Some(id) = self.reads.take_expired(now) {
            work.read_results.push((id, Err(ReadRefusal::Deadline)));
        }
        self.membership_changes.expire(now);
    }

    /// Answers all requests, because the replica ends.
    pub fn end(&mut self, cause: UnknownOutcomeCause, work: &mut Work<R>) {
        let proposals = std::iter::from_fn(|| self.appended_proposals.take_any());
        work.proposal_outcomes.extend(proposals.map(|id| (id, Outcome::Unknown(cause))));
        let reads = std::iter::from_fn(|| self.reads.take_any());
        work.read_results.extend(reads.map(|id| (id, Err(ReadRefusal::Stopped))));
        if let Some(id) = self.transfer.take() {
            work.transfer_results.push((id, Err(TransferFailure::Stopped)));
        }
        self.membership_changes.fail_all(cause);
        self.membership_changes.drain_answers_into(&mut work.membership_results);
    }
}

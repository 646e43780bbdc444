//! The outcomes of proposals and reads, and the requests that have no outcome yet.
//!
//! An outcome never claims more than this node knows:
//!
//! - A command counts as not applied only if it did not reach the log, or if an entry of a later
//!   term was committed at the command's index or below.
//! - If the command's entry is truncated or this node loses leadership, the proposal keeps waiting,
//!   because the next leader might have the entry and commit it.
//! - If a snapshot covers the entry, a sync fails or the node stops, the outcome is unknown.
//!
//! This file only keeps records, and uses no thread and no clock. The `replica` module reports
//! which entries were applied.

use std::collections::{BTreeMap, BTreeSet};

use crate::consensus::event::ProposalRefusal;
use crate::types::{Index, LogPosition, ProposalId, ReadId, Time};

/// How a proposal ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome<R> {
    /// The command was committed and applied.
    Applied {
        /// The position of the command in the log.
        at: LogPosition,
        /// The state machine's reply.
        reply: R,
    },
    /// The command was refused before it reached the log. It was not applied, and never will be.
    Refused(ProposalRefusal),
    /// The command was in the log, but an entry of a later term was committed at the same or a
    /// lower index. The command was not applied, and never will be.
    NotApplied,
    /// The command may or may not be applied, now or later; this node cannot know.
    Unknown(UnknownOutcomeCause),
}

impl<R> Outcome<R> {
    pub(crate) fn without_reply(self) -> Outcome<()> {
        match self {
            Outcome::Applied { at, .. } => Outcome::Applied { at, reply: () },
            Outcome::Refused(refusal) => Outcome::Refused(refusal),
            Outcome::NotApplied => Outcome::NotApplied,
            Outcome::Unknown(cause) => Outcome::Unknown(cause),
        }
    }
}

/// Why the outcome of a proposal is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownOutcomeCause {
    /// The deadline passed while the proposal was in the log but not yet committed.
    Deadline,
    /// A snapshot from the leader covers the proposal's index, so this node never saw which entry
    /// was committed at that index.
    CoveredBySnapshot,
    /// The node stopped.
    Stopped,
    /// The disk of the node failed, or one of its threads panicked.
    Failed,
}

/// The proposals that are in the log and have no outcome yet, by their position.
///
/// Once an entry is applied, no waiting proposal of an earlier term can be committed any more,
/// because terms never decrease along a log. For example, if index 6 is applied with term 3, a
/// proposal at index 7 with term 2 can never follow it.
#[derive(Debug, Default)]
pub(crate) struct WaitingProposals {
    /// The id and the deadline of each proposal. Positions sort by term first, then by index.
    by_position: BTreeMap<LogPosition, (ProposalId, Time)>,
    by_deadline: BTreeSet<(Time, LogPosition)>,
}

impl WaitingProposals {
    /// The number of waiting proposals.
    pub(crate) fn len(&self) -> usize {
        self.by_position.len()
    }

    /// Adds a proposal with the position `at`. `deadline` may be [`Time::NEVER`].
    pub(crate) fn insert(&mut self, id: ProposalId, at: LogPosition, deadline: Time) {
        let replaced = self.by_position.insert(at, (id, deadline));
        assert!(replaced.is_none(), "two proposals have the position {at}");
        if deadline < Time::NEVER {
            self.by_deadline.insert((deadline, at));
        }
    }

    /// Removes one proposal whose outcome is decided now that the entry `applied` was applied.
    /// Returns its id with `true` if `applied` is the proposal's own entry, or with `false` if the
    /// proposal can never be committed. Call repeatedly until the result is `None`.
    pub(crate) fn take_decided(&mut self, applied: LogPosition) -> Option<(ProposalId, bool)> {
        let (&at, _) = self.by_position.first_key_value()?;
        if applied < at {
            return None;
        }
        assert!(at.term < applied.term || at == applied, "{applied} is applied, {at} was skipped");
        Some((self.take(at), at == applied))
    }

    /// Removes the next proposal that is covered by a snapshot whose last index is
    /// `snapshot_index`.
    pub(crate) fn take_covered(&mut self, snapshot_index: Index) -> Option<ProposalId> {
        let at = *self.by_position.keys().find(|at| at.index <= snapshot_index)?;
        Some(self.take(at))
    }

    /// Removes the next proposal whose deadline has passed.
    pub(crate) fn take_expired(&mut self, now: Time) -> Option<ProposalId> {
        let &(deadline, at) = self.by_deadline.first()?;
        (deadline <= now).then(|| self.take(at))
    }

    /// Removes an arbitrary proposal; `None` when none is left.
    pub(crate) fn take_any(&mut self) -> Option<ProposalId> {
        let (&at, _) = self.by_position.first_key_value()?;
        Some(self.take(at))
    }

    /// The earliest deadline.
    pub(crate) fn next_deadline(&self) -> Time {
        self.by_deadline.first().map_or(Time::NEVER, |first| first.0)
    }

    fn take(&mut self, at: LogPosition) -> ProposalId {
        let (id, deadline) =
            self.by_position.remove(&at).expect("no proposal waits at this position");
        self.by_deadline.remove(&(deadline, at));
        id
    }
}

/// The reads that are not answered yet. Each read first waits for the consensus core to confirm it
/// with a read index (the leader's commit index), then for that index to be applied.
#[derive(Debug, Default)]
pub(crate) struct WaitingReads {
    reads: BTreeMap<ReadId, WaitingRead>,
    by_index: BTreeSet<(Index, ReadId)>,
    by_deadline: BTreeSet<(Time, ReadId)>,
}

#[derive(Debug)]
struct WaitingRead {
    deadline: Time,
    read_index: Option<Index>,
    waits_for_leader: bool,
}

impl WaitingReads {
    /// The number of waiting reads.
    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    /// Adds a read that the core has not confirmed yet.
    pub(crate) fn insert(&mut self, id: ReadId, deadline: Time, waits_for_leader: bool) {
        let read = WaitingRead { deadline, read_index: None, waits_for_leader };
        let replaced = self.reads.insert(id, read);
        assert!(replaced.is_none(), "the read id {} is used twice", id.0);
        if deadline < Time::NEVER {
            self.by_deadline.insert((deadline, id));
        }
    }

    /// Records that the core has confirmed a read. The read can be answered once `index` is
    /// applied. Reads that have already ended are ignored.
    pub(crate) fn confirm(&mut self, id: ReadId, index: Index) {
        if let Some(read) = self.reads.get_mut(&id) {
            read.read_index = Some(index);
            self.by_index.insert((index, id));
        }
    }

    /// Whether this read has not ended, and goes on while there is no leader.
    pub(crate) fn waits_for_leader(&self, id: ReadId) -> bool {
        self.reads.get(&id).is_some_and(|read| read.waits_for_leader)
    }

    /// Removes a read that the core refused. Returns whether it was still waiting.
    pub(crate) fn refuse(&mut self, id: ReadId) -> bool {
        self.take(id)
    }

    /// Removes the next confirmed read whose read index is at most `applied`.
    pub(crate) fn take_ready(&mut self, applied: Index) -> Option<(ReadId, Index)> {
        let &(index, id) = self.by_index.first()?;
        (index <= applied).then(|| {
            self.take(id);
            (id, index)
        })
    }

    /// Removes the next read whose deadline has passed.
    pub(crate) fn take_expired(&mut self, now: Time) -> Option<ReadId> {
        let &(deadline, id) = self.by_deadline.first()?;
        (deadline <= now).then(|| {
            self.take(id);
            id
        })
    }

    /// Removes an arbitrary read; `None` when none is left.
    pub(crate) fn take_any(&mut self) -> Option<ReadId> {
        let (&id, _) = self.reads.first_key_value()?;
        self.take(id);
        Some(id)
    }

    /// The earliest deadline.
    pub(crate) fn next_deadline(&self) -> Time {
        self.by_deadline.first().map_or(Time::NEVER, |first| first.0)
    }

    /// Removes a read. Returns whether it was still waiting.
    fn take(&mut self, id: ReadId) -> bool {
        let Some(read) = self.reads.remove(&id) else { return false };
        self.by_deadline.remove(&(read.deadline, id));
        if let Some(index) = read.read_index {
            self.by_index.remove(&(index, id));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Term;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    #[test]
    fn an_entry_decides_its_own_proposal_and_the_one_it_replaced() {
        let mut waiting = WaitingProposals::default();
        waiting.insert(ProposalId(1), at(5, 2), Time::NEVER);
        waiting.insert(ProposalId(2), at(5, 4), Time(9));
        waiting.insert(ProposalId(3), at(6, 4), Time::NEVER);
        assert_eq!(waiting.take_decided(at(4, 2)), None);
        assert_eq!(waiting.take_decided(at(5, 4)), Some((ProposalId(1), false)));
        assert_eq!(waiting.take_decided(at(5, 4)), Some((ProposalId(2), true)));
        assert_eq!(waiting.take_decided(at(5, 4)), None);
        assert_eq!((waiting.len(), waiting.next_deadline()), (1, Time::NEVER));
    }

    #[test]
    fn an_entry_of_a_later_term_decides_all_proposals_of_earlier_terms() {
        let mut waiting = WaitingProposals::default();
        waiting.insert(ProposalId(1), at(7, 2), Time::NEVER);
        waiting.insert(ProposalId(2), at(8, 2), Time::NEVER);
        assert_eq!(waiting.take_decided(at(6, 1)), None);
        assert_eq!(waiting.take_decided(at(6, 3)), Some((ProposalId(1), false)));
        assert_eq!(waiting.take_decided(at(6, 3)), Some((ProposalId(2), false)));
        assert_eq!(waiting.take_decided(at(6, 3)), None);
    }

    #[test]
    fn only_proposals_past_their_deadline_expire() {
        let mut waiting = WaitingProposals::default();
        waiting.insert(ProposalId(1), at(5, 2), Time(20));
        waiting.insert(ProposalId(2), at(6, 2), Time(10));
        assert_eq!(waiting.next_deadline(), Time(10));
        assert_eq!(waiting.take_expired(Time(9)), None);
        assert_eq!(waiting.take_expired(Time(10)), Some(ProposalId(2)));
        assert_eq!(waiting.take_expired(Time(10)), None);
        assert_eq!(waiting.take_decided(at(5, 2)), Some((ProposalId(1), true)));
    }

    #[test]
    fn a_read_is_ready_when_confirmed_and_applied() {
        let mut waiting = WaitingReads::default();
        waiting.insert(ReadId(1), Time(10), false);
        waiting.insert(ReadId(2), Time::NEVER, false);
        assert_eq!(waiting.take_ready(Index(9)), None, "nothing is confirmed yet");
        waiting.confirm(ReadId(2), Index(7));
        waiting.confirm(ReadId(1), Index(8));
        assert_eq!(waiting.take_ready(Index(6)), None);
        assert_eq!(waiting.take_ready(Index(7)), Some((ReadId(2), Index(7))));
        assert_eq!(waiting.take_ready(Index(7)), None);
        assert_eq!(waiting.take_expired(Time(10)), Some(ReadId(1)));
        assert_eq!(waiting.take_ready(Index(9)), None, "an expired read has ended");
        waiting.confirm(ReadId(1), Index(9));
        assert_eq!((waiting.len(), waiting.by_index.len()), (0, 0));
    }
}

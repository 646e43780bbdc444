//! The requests for a membership change that are still waiting. A request is answered when its
//! entry is committed and applied, when that entry cannot be committed any more, or when the
//! request's deadline has passed.
//!
//! *The core* is the consensus algorithm (`Raft`), which appends the entry or refuses the change.

use super::work::MembershipFailure;
use crate::consensus::event::MembershipRefusal;
use crate::proposals::UnknownOutcomeCause;
use crate::types::{AdminRequestId, Index, LogPosition, Time};

type Answer = Result<LogPosition, MembershipFailure>;

/// The waiting requests for a membership change, and the answers that the replica has not
/// collected yet.
#[derive(Debug, Default)]
pub(super) struct MembershipChanges {
    waiting: Vec<WaitingChange>,
    answers: Vec<(AdminRequestId, Answer)>,
}

#[derive(Clone, Copy, Debug)]
struct WaitingChange {
    id: AdminRequestId,
    /// The position of the membership entry; `None` until the core has answered. Several requests
    /// for the same change can wait for the same entry.
    position: Option<LogPosition>,
    deadline: Time,
}

impl MembershipChanges {
    /// Adds a request that was just passed to the core.
    pub(super) fn insert(&mut self, id: AdminRequestId, deadline: Time) {
        self.waiting.push(WaitingChange { id, position: None, deadline });
    }

    /// Records the core's answer: the position of the membership entry, or a refusal. If the entry
    /// is already applied (at or below `applied_index`), the request is answered at once.
    pub(super) fn record_core_answer(
        &mut self,
        id: AdminRequestId,
        result: Result<LogPosition, MembershipRefusal>,
        applied_index: Index,
    ) {
        match result {
            Err(refusal) => {
                self.answer_where(|it| {
                    (it.id == id).then_some(Err(MembershipFailure::Refused(refusal)))
                });
            }
            Ok(position) if position.index <= applied_index => {
                self.answer_where(|it| (it.id == id).then_some(Ok(position)))
            }
            Ok(position) => {
                let waiting = self.waiting.iter_mut().filter(|it| it.id == id);
                waiting.for_each(|it| it.position = Some(position));
            }
        }
    }

    /// Call after applying the entry at `applied`. Answers the requests whose outcome is now
    /// decided.
    pub(super) fn record_applied(&mut self, applied: LogPosition) {
        self.answer_where(|it| match it.position? {
            position if position == applied => Some(Ok(position)),
            // The request's entry will never be committed. It is not among the entries applied so
            // far. It cannot come after `applied` either, because its term is lower, and terms
            // never decrease along a log.
            position if position.term < applied.term => Some(Err(MembershipFailure::NotApplied)),
            _ => None,
        });
    }

    /// Call when a snapshot from the leader replaces the log up to `snapshot_position`.
    ///
    /// - If the snapshot covers the index of a request's entry, the outcome is unknown, because a
    ///   snapshot does not show which entry was at that index.
    /// - If the entry has a higher index but an older term than the snapshot, the request fails.
    ///   Terms never decrease along a log, so the entry can never follow the snapshot.
    pub(super) fn record_snapshot(&mut self, snapshot_position: LogPosition) {
        let unknown = MembershipFailure::Unknown(UnknownOutcomeCause::CoveredBySnapshot);
        self.answer_where(|it| match it.position? {
            position if position.index <= snapshot_position.index => Some(Err(unknown)),
            position if position.term < snapshot_position.term => {
                Some(Err(MembershipFailure::NotApplied))
            }
            _ => None,
        });
    }

    /// Answers the requests whose deadline has passed. Their outcome is unknown.
    pub(super) fn expire(&mut self, now: Time) {
        let unknown = MembershipFailure::Unknown(UnknownOutcomeCause::Deadline);
        self.answer_where(|it| (it.deadline <= now).then_some(Err(unknown)));
    }

    /// Answers all requests with an unknown outcome, because the replica ends.
    pub(super) fn fail_all(&mut self, cause: UnknownOutcomeCause) {
        self.answer_where(|_| Some(Err(MembershipFailure::Unknown(cause))));
    }

    /// The earliest deadline of a waiting request; `Time::NEVER` if none waits.
    pub(super) fn next_deadline(&self) -> Time {
        self.waiting.iter().map(|it| it.deadline).min().unwrap_or(Time::NEVER)
    }

    /// Appends to `out` the answers that were produced since the last call.
    pub(super) fn drain_answers_into(&mut self, out: &mut Vec<(AdminRequestId, Answer)>) {
        if !self.answers.is_empty() {
            out.append(&mut self.answers);
        }
    }

    /// Answers and removes each waiting request for which `answer_for` returns `Some`.
    fn answer_where(&mut self, answer_for: impl Fn(&WaitingChange) -> Option<Answer>) {
        let answers = &mut self.answers;
        self.waiting.retain(|it| match answer_for(it) {
            Some(result) => {
                answers.push((it.id, result));
                false
            }
            None => true,
        });
    }
}

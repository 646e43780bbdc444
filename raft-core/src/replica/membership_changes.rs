//! The requests for a membership change that are still waiting. A request is answered when its
//! entry is committed and applied, when that entry cannot be committed any more, or when the
//! request's deadline has passed.

use super::work::MembershipFailure;
use crate::consensus::event::MembershipRefusal;
use crate::proposals::UnknownCause;
use crate::types::{AdminRequestId, Index, LogPosition, Time};

type Answer = Result<LogPosition, MembershipFailure>;

/// The waiting requests for a membership change, and the answers that were not taken yet.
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
    at: Option<LogPosition>,
    deadline: Time,
}

impl MembershipChanges {
    /// Adds a request that was just passed to the core.
    pub(super) fn insert(&mut self, id: AdminRequestId, deadline: Time) {
        self.waiting.push(WaitingChange { id, at: None, deadline });
    }

    /// Records the core's answer: the position of the membership entry, or a refusal. `applied` is
    /// the core's applied index. If the entry is at or below it, the request is answered at once.
    pub(super) fn record_core_answer(
        &mut self,
        id: AdminRequestId,
        result: Result<LogPosition, MembershipRefusal>,
        applied: Index,
    ) {
        match result {
            Err(refusal) => {
                self.answer_where(|it| {
                    (it.id == id).then_some(Err(MembershipFailure::Refused(refusal)))
                });
            }
            Ok(at) if at.index <= applied => {
                self.answer_where(|it| (it.id == id).then_some(Ok(at)))
            }
            Ok(at) => {
                let waiting = self.waiting.iter_mut().filter(|it| it.id == id);
                waiting.for_each(|it| it.at = Some(at));
            }
        }
    }

    /// Call after applying the entry at `applied`. Answers the requests whose outcome is now
    /// decided.
    pub(super) fn record_applied(&mut self, applied: LogPosition) {
        self.answer_where(|it| match it.at? {
            at if at == applied => Some(Ok(at)),
            // Terms never decrease along a log, so the entry cannot be committed any more.
            at if at.term < applied.term => Some(Err(MembershipFailure::NotApplied)),
            _ => None,
        });
    }

    /// Call when a snapshot from the leader replaces the log up to `last`. Answers the requests
    /// that this affects.
    pub(super) fn record_snapshot(&mut self, last: LogPosition) {
        let unknown = MembershipFailure::Unknown(UnknownCause::CoveredBySnapshot);
        self.answer_where(|it| match it.at? {
            at if at.index <= last.index => Some(Err(unknown)),
            at if at.term < last.term => Some(Err(MembershipFailure::NotApplied)),
            _ => None,
        });
    }

    /// Answers the requests whose deadline has passed. Their outcome is unknown.
    pub(super) fn expire(&mut self, now: Time) {
        let unknown = MembershipFailure::Unknown(UnknownCause::Deadline);
        self.answer_where(|it| (it.deadline <= now).then_some(Err(unknown)));
    }

    /// Answers all requests with an unknown outcome, because the replica ends.
    pub(super) fn end(&mut self, cause: UnknownCause) {
        self.answer_where(|_| Some(Err(MembershipFailure::Unknown(cause))));
    }

    /// The earliest deadline.
    pub(super) fn deadline(&self) -> Time {
        self.waiting.iter().map(|it| it.deadline).min().unwrap_or(Time::NEVER)
    }

    /// Moves the answers since the last call to the end of `to`.
    pub(super) fn move_answers(&mut self, to: &mut Vec<(AdminRequestId, Answer)>) {
        if !self.answers.is_empty() {
            to.append(&mut self.answers);
        }
    }

    /// Answers and removes each waiting request for which `answer` returns `Some`.
    fn answer_where(&mut self, answer: impl Fn(&WaitingChange) -> Option<Answer>) {
        let answers = &mut self.answers;
        self.waiting.retain(|it| match answer(it) {
            Some(result) => {
                answers.push((it.id, result));
                false
            }
            None => true,
        });
    }
}

//! Decides when a connection has *stalled*: a request on it is overdue, and no whole answer has come
//! for some time since. There is no IO here, and no clock.
//!
//! Only whole answers count. TCP also acknowledges the bytes that a proxy swallows, and bytes also
//! arrive for a frame whose length is damaged, so that it never ends.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::types::Time;

/// How long a request may be overdue. It is well below the default timeout of a request, so that a
/// client which tries again at once loses two requests to a stalled connection, and not three.
pub(super) const GRACE: Duration = Duration::from_secs(3);

/// The unanswered requests of one connection.
#[derive(Debug, Default)]
pub(super) struct AnswerTimer {
    /// When the answer to each request is due, by the id of the request.
    due_times: BTreeMap<u64, Time>,
    last_answer_at: Time,
}

impl AnswerTimer {
    /// Records a request whose answer should come by `due_at`.
    pub(super) fn on_sent(&mut self, id: u64, due_at: Time) {
        self.due_times.insert(id, due_at);
    }

    /// Records that a request is still getting on, so that it is not overdue yet.
    pub(super) fn on_progress(&mut self, id: u64, now: Time) {
        self.due_times.entry(id).and_modify(|due_at| *due_at = now.max(*due_at));
    }

    /// Records a whole answer. It also clears the connection of all other overdue requests.
    pub(super) fn on_answer(&mut self, id: u64, now: Time) {
        self.due_times.remove(&id);
        self.last_answer_at = now;
    }

    pub(super) fn is_stalled(&self, now: Time) -> bool {
        self.due_times.values().any(|due| self.last_answer_at <= *due && *due + GRACE <= now)
    }

    /// Whether an answer may still come that is of use.
    pub(super) fn awaits_answer(&self, now: Time) -> bool {
        self.due_times.values().any(|due| now < *due + GRACE)
    }

    pub(super) fn unanswered(&self) -> impl Iterator<Item = u64> {
        self.due_times.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::default() + Duration::from_secs(seconds)
    }

    /// The first second at which the connection counts as stalled.
    fn stalls_at(timer: &AnswerTimer) -> Option<u64> {
        (0..1000).find(|second| timer.is_stalled(at(*second)))
    }

    #[test]
    fn the_first_overdue_request_decides_and_later_ones_do_not_put_that_off() {
        let mut timer = AnswerTimer::default();
        assert_eq!(stalls_at(&timer), None);
        timer.on_sent(1, at(600));
        assert_eq!(stalls_at(&timer), Some(603), "a leader may take all of a request's time");
        (2..20).for_each(|id| timer.on_sent(id, at(3 + id)));
        assert_eq!(stalls_at(&timer), Some(8));
    }

    #[test]
    fn an_answer_clears_only_the_requests_that_were_overdue_before_it() {
        let mut timer = AnswerTimer::default();
        [(1, 5), (2, 6), (3, 20)].into_iter().for_each(|(id, due)| timer.on_sent(id, at(due)));
        timer.on_answer(2, at(7));
        assert_eq!(stalls_at(&timer), Some(23));
        timer.on_answer(3, at(8));
        assert_eq!(stalls_at(&timer), None);
        assert_eq!(Vec::from_iter(timer.unanswered()), [1]);
    }

    #[test]
    fn a_request_is_not_overdue_while_it_gets_on() {
        let mut timer = AnswerTimer::default();
        timer.on_sent(1, at(5));
        timer.on_progress(1, at(1));
        assert_eq!(stalls_at(&timer), Some(8));
        timer.on_progress(1, at(100));
        timer.on_progress(2, at(0));
        assert_eq!(stalls_at(&timer), Some(103));
    }

    #[test]
    fn a_stalled_connection_is_awaited_until_its_last_request_is_overdue() {
        let mut timer = AnswerTimer::default();
        timer.on_sent(1, at(600));
        timer.on_sent(2, at(5));
        assert!(timer.is_stalled(at(602)) && timer.awaits_answer(at(602)));
        assert!(!timer.awaits_answer(at(603)));
        timer.on_answer(1, at(20));
        assert!(!timer.awaits_answer(at(20)));
    }
}

//! Applies the rule of `answer_timer.rs` to the log stream, whose requests have no deadlines. There
//! is no IO here, and no clock.
//!
//! Only the oldest unanswered append is timed, because the others wait behind it. It is due when it
//! would have crossed the narrowest link that is supported. A follower answers it only after a sync,
//! so it is not overdue while the answers to heartbeats show it on its way to the disk.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::message::{Body, Message};
use raft_core::types::{Entry, Index, Term, Time};

use super::answer_timer::{AnswerTimer, GRACE};

/// The least time for an append. In this time TCP repeats a packet four times.
const ANSWER_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// 10 kB/s, the speed with which a leader also decides whether its entries arrive.
const NANOS_PER_BYTE_MAX: u64 = 100_000;
/// Further appends are not recorded. The answer to a later append covers them too.
const UNANSWERED_MAX: usize = 4096;

/// The unanswered appends of one log stream.
#[derive(Debug, Default)]
pub(super) struct AppendTimer {
    /// What each append gets on top of [`GRACE`].
    extra_time: Duration,
    /// A follower does not answer the appends of a former term.
    term: Term,
    /// Oldest first.
    unanswered: VecDeque<SentAppend>,
    timer: AnswerTimer,
    /// The stream is judged as of this time. Without answers to heartbeats, either the peer is gone,
    /// which the control stream notices, or this node does not lead any more.
    last_heartbeat_reply_at: Time,
}

#[derive(Debug)]
struct SentAppend {
    id: u64,
    last: Index,
    bytes: u64,
}

impl AppendTimer {
    /// Even the smallest append gets `answer_timeout`, and no less than [`ANSWER_TIMEOUT_MIN`].
    pub(super) fn new(answer_timeout: Duration) -> AppendTimer {
        let extra_time = answer_timeout.max(ANSWER_TIMEOUT_MIN).saturating_sub(GRACE);
        AppendTimer { extra_time, ..AppendTimer::default() }
    }

    /// Forgets all appends, as for a new stream.
    pub(super) fn reset(&mut self) {
        *self = AppendTimer { extra_time: self.extra_time, ..AppendTimer::default() };
    }

    pub(super) fn on_sent(&mut self, now: Time, message: &Message) {
        let Body::Append { prev, entries, .. } = &message.body else { return };
        if message.term != self.term {
            self.reset();
            self.term = message.term;
        }
        if self.unanswered.len() < UNANSWERED_MAX {
            let last = entries.last().map_or(prev.index, Entry::index);
            let bytes = entries.iter().map(Entry::size).sum();
            self.unanswered.push_back(SentAppend { id: message.id, last, bytes });
        }
        if self.unanswered.len() == 1 {
            self.time_oldest(now);
        }
    }

    /// Call this with the answers from both streams.
    pub(super) fn on_answers(&mut self, now: Time, answers: &[Message]) {
        for answer in answers {
            let Some(oldest) = self.unanswered.front() else { return };
            match answer.body {
                Body::HeartbeatReply { matched, received, .. } => {
                    self.last_heartbeat_reply_at = now;
                    if matched < oldest.last && oldest.last <= received {
                        self.timer.on_progress(oldest.id, now);
                    }
                }
                Body::AppendReply { .. } => {
                    self.timer.on_answer(oldest.id, now);
                    // One answer covers all earlier appends. One that declines an append names none, and may
                    // overtake the answer to an earlier one. So each counts for at least one.
                    let count = self.unanswered.partition_point(|append| append.id <= answer.id);
                    self.unanswered.drain(..count.max(1));
                    self.time_oldest(now);
                }
                _ => {}
            }
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.timer.is_stalled(self.last_heartbeat_reply_at)
    }

    fn time_oldest(&mut self, now: Time) {
        if let Some(oldest) = self.unanswered.front() {
            let transfer_time = Duration::from_nanos(oldest.bytes * NANOS_PER_BYTE_MAX);
            self.timer.on_sent(oldest.id, now + transfer_time + self.extra_time);
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::message::AppendResult;
    use raft_core::types::{LogPosition, NodeId, Payload};

    use super::*;

    fn at(seconds: u64) -> Time {
        Time::default() + Duration::from_secs(seconds)
    }

    fn message(id: u64, body: Body) -> Message {
        Message { from: NodeId(1), to: NodeId(2), term: Term(3), id, body }
    }

    /// The id is also the index of the entry.
    fn append(id: u64, bytes: usize) -> Message {
        let [prev, position] = [id - 1, id].map(|index| LogPosition::new(Index(index), Term(3)));
        let entries = vec![Entry { position, payload: Payload::Command(vec![7; bytes].into()) }];
        message(id, Body::Append { prev, entries, commit: Index(0) })
    }

    fn reply(id: u64) -> [Message; 1] {
        [message(id, Body::AppendReply { result: AppendResult::Matched(Index(id)) })]
    }

    /// Answers a heartbeat each second from `start` on, until the stream counts as stalled.
    fn stalls_at(timer: &mut AppendTimer, start: u64, matched: u64, received: u64) -> Option<u64> {
        let [matched, received, applied] = [matched, received, 0].map(Index);
        let reply = [message(9, Body::HeartbeatReply { round: 1, matched, received, applied })];
        (start..start + 1000).find(|second| {
            timer.on_answers(at(*second), &reply);
            timer.is_stalled()
        })
    }

    fn timer_after(sizes: &[usize]) -> AppendTimer {
        let mut timer = AppendTimer::new(Duration::from_secs(2));
        (1..).zip(sizes).for_each(|(id, bytes)| timer.on_sent(at(0), &append(id, *bytes)));
        timer
    }

    #[test]
    fn a_stream_stalls_if_it_loses_either_appends_or_their_answers() {
        assert_eq!(stalls_at(&mut timer_after(&[10, 1_000_000]), 0, 0, 0), Some(6));
        assert_eq!(stalls_at(&mut timer_after(&[10, 1_000_000]), 0, 2, 2), Some(6));
    }

    #[test]
    fn a_disk_that_hangs_is_no_stall() {
        let mut timer = timer_after(&[10]);
        assert_eq!(stalls_at(&mut timer, 0, 0, 1), None);
        assert_eq!(
            stalls_at(&mut timer, 1000, 1, 1),
            Some(1002),
            "the answer is due after the sync"
        );
    }

    #[test]
    fn each_append_has_the_time_to_cross_a_narrow_link_after_the_one_before() {
        for id in [1, 0] {
            let mut timer = timer_after(&[10, 1_000_000, 10]);
            timer.on_answers(at(3), &reply(id));
            assert_eq!(stalls_at(&mut timer, 3, 1, 1), Some(109));
        }
    }

    #[test]
    fn an_answer_covers_the_earlier_appends() {
        let mut timer = timer_after(&[10, 10, 10]);
        timer.on_answers(at(1), &reply(3));
        assert_eq!(stalls_at(&mut timer, 1, 3, 3), None);
    }

    #[test]
    fn a_declined_append_may_be_answered_before_an_earlier_one() {
        let mut timer = timer_after(&[10, 10]);
        [0, 1].into_iter().for_each(|id| timer.on_answers(at(1), &reply(id)));
        assert_eq!(stalls_at(&mut timer, 1, 1, 1), None);
    }

    #[test]
    fn the_appends_of_a_former_term_are_not_awaited() {
        let mut timer = timer_after(&[10]);
        assert!(!timer.is_stalled());
        timer.on_sent(at(500), &Message { term: Term(5), ..append(2, 10) });
        assert_eq!(stalls_at(&mut timer, 500, 0, 0), Some(506));
    }

    #[test]
    fn a_long_election_timeout_gives_more_time() {
        let mut timer = AppendTimer::new(Duration::from_secs(50));
        timer.on_sent(at(0), &append(1, 10));
        assert_eq!(stalls_at(&mut timer, 0, 0, 0), Some(51));
    }
}

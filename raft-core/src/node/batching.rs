//! Adaptive batching: how long requests of clients are held back, so that many of them share one
//! pass (one run of the step loop), one write and one message to each follower.
//!
//! There are two reasons to hold requests back:
//!
//! - **A batch is in flight** to a majority. New requests would have to wait in the core anyway.
//! - **A batch was just answered.** Clients that wait for each answer (a closed loop) are about to
//!   send their next requests. If the queued requests formed a batch at once, these clients would
//!   miss it. The two groups of clients would then take turns forever, in smaller batches. So the
//!   next batch waits until as many new requests have arrived as were answered. Clients that send
//!   without waiting for answers (an open loop) gain nothing from this wait. So if the expected
//!   requests do not arrive, the wait is skipped more and more often.
//!
//! Both waits are measured in *rounds*: a round begins when a batch is admitted (taken by a pass),
//! and ends when it is answered. This file uses no clock and no lock: each pass provides the time,
//! and acts on the result.

use std::time::Duration;

use crate::types::Time;

/// While a batch is in flight, new requests wait for at most twice the usual round time, clamped to
/// this range. Larger bounds would delay requests needlessly when the majority is slow or distant.
/// Smaller bounds would shrink the batches whenever a round takes longer than the bound.
const IN_FLIGHT_WAIT_MIN: Duration = Duration::from_millis(1);
const IN_FLIGHT_WAIT_MAX: Duration = Duration::from_millis(10);

/// How long to wait at most for the clients that were just answered to send their next requests. If
/// the usual round time is longer than this, the round time is the limit instead. With a larger
/// value, queued requests wait longer for clients that have gone away. With a smaller value, a
/// quarter of the clients miss the batch when the processor is busy sending answers.
const CLIENT_WAIT_MAX: Duration = Duration::from_millis(2);

/// A wait fails if too few of the answered clients send another request. After this many failed
/// waits in a row, only one round in 2^6 = 64 is followed by a wait.
const FAILED_WAITS_MAX: u32 = 6;

/// What the next batch waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchWait {
    /// As soon as there are this many requests, they are admitted.
    pub(crate) enough: usize,
    /// At this time the queued requests are admitted, however few there are.
    pub(crate) until: Time,
}

/// Decides when requests of one kind are admitted.
#[derive(Debug, Default)]
pub(crate) struct BatchWindow {
    /// When the newest batch was admitted.
    admitted_at: Time,
    /// The usual round time: a moving average of how long rounds take.
    round: Duration,
    expected: Option<ExpectedClients>,
    /// How many waits in a row have failed, and how many of the next rounds are not followed by a
    /// wait.
    failed_waits: u32,
    rounds_to_skip: u32,
}

/// Clients that were answered, and are expected to send their next request.
#[derive(Clone, Copy, Debug)]
struct ExpectedClients {
    answered: usize,
    /// How many requests of other clients were held back when the answers were sent.
    held_back: usize,
    until: Time,
}

impl BatchWindow {
    /// What the next batch must wait for, or `None` if requests are admitted at once.
    /// `is_in_flight` says whether a batch is being replicated to a majority.
    pub(crate) fn wait(&self, now: Time, is_in_flight: bool) -> Option<BatchWait> {
        if is_in_flight {
            let limit = (self.round * 2).clamp(IN_FLIGHT_WAIT_MIN, IN_FLIGHT_WAIT_MAX);
            let until = self.admitted_at + limit;
            return (now < until).then_some(BatchWait { enough: usize::MAX, until });
        }
        let ExpectedClients { answered, held_back, until } = self.expected?;
        let enough = held_back + answered;
        (now < until && 1 < enough).then_some(BatchWait { enough, until })
    }

    /// Records that `count` requests were admitted. The preceding wait counts as a success if at
    /// least three quarters of the answered clients have sent another request. A threshold of one
    /// half would be too low: clients in an open loop reach one half too, because they send the
    /// same number of requests in every round.
    pub(crate) fn record_admitted(&mut self, now: Time, count: usize) {
        if count == 0 {
            return;
        }
        if let Some(ExpectedClients { answered, held_back, .. }) = self.expected.take() {
            let returned = count.saturating_sub(held_back);
            if answered * 3 <= returned * 4 {
                self.failed_waits = 0;
            } else {
                self.failed_waits = (self.failed_waits + 1).min(FAILED_WAITS_MAX);
                self.rounds_to_skip = (1 << self.failed_waits) - 1;
            }
        }
        self.admitted_at = now;
    }

    /// Records that `count` requests were answered while `held_back` others were waiting.
    pub(crate) fn record_answered(&mut self, now: Time, count: usize, held_back: usize) {
        let round = now.since(self.admitted_at);
        self.round = (self.round * 3 + round) / 4;
        if let Some(expected) = &mut self.expected {
            expected.answered += count;
            return;
        }
        if 0 < self.rounds_to_skip {
            self.rounds_to_skip -= 1;
            return;
        }
        // Wait up to two rounds: one round is too short when the processor is busy sending the
        // answers.
        let until = now + (round * 2).min(CLIENT_WAIT_MAX.max(self.round));
        self.expected = Some(ExpectedClients { answered: count, held_back, until });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> Time {
        Time(0) + Duration::from_micros(micros)
    }

    #[test]
    fn requests_wait_for_the_batch_on_its_way_but_not_for_ever() {
        let mut window = BatchWindow::default();
        window.record_admitted(at(5000), 1);
        let wait = Some(BatchWait { enough: usize::MAX, until: at(6000) });
        assert_eq!(window.wait(at(5100), true), wait);
        assert_eq!(window.wait(at(6000), true), None);
    }

    #[test]
    fn the_wait_for_a_batch_in_flight_lasts_at_most_two_rounds() {
        let mut window = BatchWindow::default();
        let until_after = |window: &mut BatchWindow, round: u64| {
            for number in 1..=50 {
                let begin = 1_000_000 * number;
                window.record_admitted(at(begin), 1);
                window.record_answered(at(begin + round), 1, 0);
            }
            window.record_admitted(at(60_000_000), 1);
            window.wait(at(60_000_000), true).map(|wait| wait.until.since(at(60_000_000)))
        };
        let until = until_after(&mut window, 3000).expect("a batch is under way");
        assert!(Duration::from_micros(5900) < until && until <= Duration::from_micros(6000));
        assert_eq!(until_after(&mut window, 90_000), Some(IN_FLIGHT_WAIT_MAX));
    }

    #[test]
    fn the_wait_for_answered_clients_lasts_at_most_two_rounds() {
        let mut window = BatchWindow::default();
        window.record_admitted(at(5000), 30);
        window.record_answered(at(5400), 30, 4);
        assert_eq!(window.wait(at(5400), false), Some(BatchWait { enough: 34, until: at(6200) }));
        assert_eq!(window.wait(at(6200), false), None);
        window.record_admitted(at(5700), 34);
        window.record_answered(at(9000), 34, 0);
        let until = window.wait(at(9000), false).map(|wait| wait.until);
        assert_eq!(until, Some(at(11_000)), "one slow round makes nobody wait longer");
    }

    #[test]
    fn the_next_request_of_a_single_client_is_admitted_at_once() {
        let mut window = BatchWindow::default();
        window.record_admitted(at(5000), 1);
        window.record_answered(at(5400), 1, 0);
        assert_eq!(window.wait(at(5400), false), None);
    }

    /// Runs 1000 rounds of 400 us. After each round, `returning` of the 20 answered clients send
    /// another request. Returns how many rounds are followed by a wait.
    fn waits(returning: usize) -> usize {
        let mut window = BatchWindow::default();
        let waits = (1..=1000).filter(|round| {
            window.record_admitted(at(1000 * round), 20 + returning);
            window.record_answered(at(1000 * round + 400), 20, 20);
            window.wait(at(1000 * round + 400), false).is_some()
        });
        waits.count()
    }

    #[test]
    fn waits_become_rare_if_clients_do_not_return() {
        assert_eq!(waits(20), 1000);
        assert_eq!(waits(15), 1000);
        assert_eq!(waits(10), 20, "as in an open loop");
    }
}

//! Adaptive batching: how long requests of clients are held back, so that many of them share one
//! pass, one write and one message to each follower. A *pass* is one iteration of the step loop,
//! the node's main loop.
//!
//! There are two reasons to hold requests back:
//!
//! - **A batch is in flight**: it is being replicated to a majority. The requests that arrive
//!   meanwhile form the next batch.
//! - **A batch was just answered.** Clients that wait for each answer (a closed loop) are about to
//!   send their next requests, so the next batch waits for them. For example, 30 clients were just
//!   answered while 4 requests were queued. The next batch then waits until it has 34 requests.
//!   Without this wait, batches of 4 and of 30 would alternate forever. Clients that send without
//!   waiting for answers (an open loop) gain nothing from this wait. So if the expected requests do
//!   not arrive, the wait is skipped more and more often.
//!
//! Holding back only saves processor time, so the waits are also limited in proportion to the load.
//! A node with few requests admits each at once, and its rounds overlap.
//!
//! Both waits are measured in *rounds*: a round begins when a batch is admitted (taken by a pass),
//! and ends when the batch is answered. This file uses no clock and no lock: the step loop passes
//! in the time, and does the actual waiting.

use std::time::Duration;

use crate::types::Time;

/// While a batch is in flight, new requests wait for at most twice the average round time, clamped
/// to this range. A longer wait would delay requests needlessly when the majority is slow or
/// distant. A shorter wait would often end before the round does, which makes the batches smaller.
const IN_FLIGHT_WAIT_MIN: Duration = Duration::from_millis(1);
const IN_FLIGHT_WAIT_MAX: Duration = Duration::from_millis(10);

/// Limits the wait for the next requests of clients that were just answered. Under load, the
/// limit is the average round time if that is longer.
///
/// With a larger value, queued requests wait longer for clients that have gone away. With a smaller
/// value, a quarter of the clients would miss the batch when the processor is busy sending answers.
const CLIENT_WAIT_MAX: Duration = Duration::from_millis(2);

/// A wait fails if too few of the answered clients send another request. After this many failed
/// waits in a row, only one round in 2^6 = 64 is followed by a wait.
const FAILED_WAITS_MAX: u32 = 6;

/// The *load* is the number of requests in about this much time.
const LOAD_WINDOW: Duration = Duration::from_millis(100);

/// The wait that each request of the load allows: 1 ms at 1,000 requests a second. So at no load do more
/// than 1,000 rounds a second begin beside another. With a larger value, requests wait although the
/// processor idles. With a smaller one, a slow processor gets smaller batches.
const WAIT_PER_REQUEST: Duration = Duration::from_micros(10);

/// This many bytes of commands take as much processor time as one more request.
const BYTES_PER_REQUEST: usize = 2048;

/// What the next batch waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchWait {
    /// As soon as there are this many requests, they are admitted.
    pub(crate) target_count: usize,
    /// At this time the queued requests are admitted, however few there are.
    pub(crate) deadline: Time,
}

/// Decides when requests of one kind (proposals or reads) are admitted.
#[derive(Debug, Default)]
pub(crate) struct BatchWindow {
    /// The time at which the newest batch was admitted.
    admitted_at: Time,
    /// A moving average of how long rounds take.
    average_round_time: Duration,
    /// The longest wait that the load allows.
    load_limit: Duration,
    expected_clients: Option<ExpectedClients>,
    /// How many waits for answered clients have failed in a row.
    failed_waits: u32,
    /// How many of the next rounds are not followed by a wait for the answered clients.
    rounds_to_skip: u32,
}

/// Clients that were answered, and are expected to send their next request.
#[derive(Clone, Copy, Debug)]
struct ExpectedClients {
    answered_count: usize,
    /// How many requests of other clients were held back when the answers were sent.
    held_back_count: usize,
    deadline: Time,
}

impl BatchWindow {
    /// What the next batch must wait for, or `None` if requests are admitted at once.
    /// `is_in_flight` says whether a batch is being replicated to a majority.
    pub(crate) fn current_wait(&self, now: Time, is_in_flight: bool) -> Option<BatchWait> {
        if is_in_flight {
            let limit = (self.average_round_time * 2).clamp(IN_FLIGHT_WAIT_MIN, IN_FLIGHT_WAIT_MAX);
            let deadline = self.admitted_at + limit.min(self.load_limit);
            return (now < deadline).then_some(BatchWait { target_count: usize::MAX, deadline });
        }
        let ExpectedClients { answered_count, held_back_count, deadline } = self.expected_clients?;
        let target_count = held_back_count + answered_count;
        (now < deadline && 1 < target_count).then_some(BatchWait { target_count, deadline })
    }

    /// Records that `count` requests were admitted, and judges whether the wait for the answered
    /// clients paid off. The wait succeeded if at least 3 new requests arrived for every 4 answers.
    /// The threshold must be above one half, because the steady stream of requests from an open
    /// loop can reach one half without reacting to the answers.
    pub(crate) fn record_admitted(&mut self, now: Time, count: usize) {
        if count == 0 {
            return;
        }
        if let Some(ExpectedClients { answered_count, held_back_count, .. }) =
            self.expected_clients.take()
        {
            let returned_count = count.saturating_sub(held_back_count);
            if answered_count * 3 <= returned_count * 4 {
                self.failed_waits = 0;
            } else {
                self.failed_waits = (self.failed_waits + 1).min(FAILED_WAITS_MAX);
                self.rounds_to_skip = (1 << self.failed_waits) - 1;
            }
        }
        let kept_share = LOAD_WINDOW.div_duration_f64(LOAD_WINDOW + now.since(self.admitted_at));
        self.load_limit = self.load_limit.mul_f64(kept_share) + WAIT_PER_REQUEST * count as u32;
        self.admitted_at = now;
    }

    /// Adds the size of an admitted command to the load.
    pub(crate) fn record_size(&mut self, bytes: usize) {
        if BYTES_PER_REQUEST <= bytes {
            self.load_limit += WAIT_PER_REQUEST * (bytes / BYTES_PER_REQUEST) as u32;
        }
    }

    /// Records that `count` requests were answered while `held_back_count` others were waiting.
    pub(crate) fn record_answered(&mut self, now: Time, count: usize, held_back_count: usize) {
        let round_time = now.since(self.admitted_at);
        self.average_round_time = (self.average_round_time * 3 + round_time) / 4;
        if let Some(expected) = &mut self.expected_clients {
            expected.answered_count += count;
            return;
        }
        if 0 < self.rounds_to_skip {
            self.rounds_to_skip -= 1;
            return;
        }
        // Wait up to two rounds: one round is too short when the processor is busy sending the
        // answers.
        let limit = CLIENT_WAIT_MAX.max(self.average_round_time.min(self.load_limit));
        let deadline = now + (round_time * 2).min(limit);
        self.expected_clients =
            Some(ExpectedClients { answered_count: count, held_back_count, deadline });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> Time {
        Time(0) + Duration::from_micros(micros)
    }

    #[test]
    fn the_wait_for_a_batch_in_flight_has_a_deadline() {
        let mut window = BatchWindow::default();
        window.record_admitted(at(5000), 1000);
        let wait = Some(BatchWait { target_count: usize::MAX, deadline: at(6000) });
        assert_eq!(window.current_wait(at(5100), true), wait);
        assert_eq!(window.current_wait(at(6000), true), None);
    }

    #[test]
    fn the_wait_for_a_batch_in_flight_lasts_at_most_two_rounds() {
        let mut window = BatchWindow::default();
        let wait_after_rounds = |window: &mut BatchWindow, round_micros: u64| {
            for number in 1..=50 {
                let begin = 1_000_000 * number;
                window.record_admitted(at(begin), 1);
                window.record_answered(at(begin + round_micros), 1, 0);
            }
            window.record_admitted(at(60_000_000), 10_000);
            window
                .current_wait(at(60_000_000), true)
                .map(|wait| wait.deadline.since(at(60_000_000)))
        };
        let wait = wait_after_rounds(&mut window, 3000).expect("a batch is under way");
        assert!(Duration::from_micros(5900) < wait && wait <= Duration::from_micros(6000));
        assert_eq!(wait_after_rounds(&mut window, 90_000), Some(IN_FLIGHT_WAIT_MAX));
    }

    /// How many rounds begin in the second of two seconds, while one is always in flight.
    fn count_rounds(requests_per_second: u64, bytes: usize) -> usize {
        let average_round_time = Duration::from_millis(20);
        let mut window = BatchWindow { average_round_time, ..BatchWindow::default() };
        let (mut held_count, mut round_count) = (0, 0);
        for number in 0..2 * requests_per_second {
            let now = at(number * 1_000_000 / requests_per_second);
            held_count += 1;
            if window.current_wait(now, true).is_none() {
                window.record_admitted(now, held_count);
                window.record_size(bytes * std::mem::take(&mut held_count));
                round_count += usize::from(requests_per_second <= number);
            }
        }
        round_count
    }

    #[test]
    fn rounds_overlap_until_the_load_is_high() {
        assert_eq!([100, 900].map(|rate| count_rounds(rate, 0)), [100, 900]);
        assert!((1..30).all(|thousands| count_rounds(1000 * thousands, 0) <= 1000));
        assert_eq!([count_rounds(50_000, 0), count_rounds(1000, 128 << 10)], [100, 100]);
    }

    #[test]
    fn the_wait_for_answered_clients_lasts_at_most_two_rounds() {
        let mut window = BatchWindow::default();
        window.record_admitted(at(5000), 30);
        window.record_answered(at(5400), 30, 4);
        assert_eq!(
            window.current_wait(at(5400), false),
            Some(BatchWait { target_count: 34, deadline: at(6200) })
        );
        assert_eq!(window.current_wait(at(6200), false), None);
        window.record_admitted(at(5700), 34);
        window.record_answered(at(9000), 34, 0);
        let deadline = window.current_wait(at(9000), false).map(|wait| wait.deadline);
        assert_eq!(deadline, Some(at(11_000)), "one slow round makes nobody wait longer");
    }

    #[test]
    fn the_next_request_of_a_single_client_is_admitted_at_once() {
        let mut window = BatchWindow::default();
        window.record_admitted(at(5000), 1);
        window.record_answered(at(5400), 1, 0);
        assert_eq!(window.current_wait(at(5400), false), None);
    }

    /// Runs 1000 rounds of 400 us. After each round, `returning_clients` of the 20 answered clients
    /// send another request. Returns how many rounds are followed by a wait.
    fn count_waits(returning_clients: usize) -> usize {
        let mut window = BatchWindow::default();
        let rounds_with_wait = (1..=1000).filter(|round| {
            window.record_admitted(at(1000 * round), 20 + returning_clients);
            window.record_answered(at(1000 * round + 400), 20, 20);
            window.current_wait(at(1000 * round + 400), false).is_some()
        });
        rounds_with_wait.count()
    }

    #[test]
    fn waits_become_rare_if_clients_do_not_return() {
        assert_eq!(count_waits(20), 1000);
        assert_eq!(count_waits(15), 1000);
        assert_eq!(count_waits(10), 20, "as in an open loop");
    }
}

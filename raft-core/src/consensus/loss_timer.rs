//! Decides when a message to a follower counts as lost, so that it is sent again.
//!
//! A fixed timeout would not work: a megabyte takes a millisecond on a fast network and a second on
//! a slow one, and resending too early makes the slow network even slower. So the timer measures
//! the speed of the connection, as TCP does for its retransmission timer (RFC 6298). Messages queue
//! behind each other, so the timeout depends on all bytes in flight.

use std::collections::VecDeque;
use std::time::Duration;

use crate::types::Time;

/// Tracks the messages in flight to one follower, and how long their answers may take.
#[derive(Debug, Default)]
pub struct LossTimer {
    /// Messages that were not answered yet, oldest first.
    unanswered: VecDeque<SentMessage>,
    /// The total size of the unanswered messages.
    bytes_in_flight: u64,
    /// The estimated time that the connection needs for one byte; `None` until it is measured.
    nanos_per_byte: Option<u64>,
}

#[derive(Debug)]
struct SentMessage {
    id: u64,
    sent_at: Time,
    bytes: u64,
    /// The bytes in flight when this message was sent, including its own.
    bytes_in_flight: u64,
}

/// Until the speed is measured, the first MiB may travel at 1 MB/s, and the rest at 20 MB/s. The answer
/// to that MiB brings the measurement, and a lost message is not waited for much longer.
const FIRST_BYTES: u64 = 1 << 20;
const FIRST_NANOS_PER_BYTE: u64 = 1000;
const INITIAL_NANOS_PER_BYTE: u64 = 50;

/// The slowest speed that is accepted: 10 KB/s. A slower measurement counts as 10 KB/s, because
/// its likely cause is that the follower's disk hangs, not that the connection is so slow.
pub(super) const NANOS_PER_BYTE_MAX: u64 = 100_000;

/// The speed is measured only with at least this many bytes in flight. With fewer, the response
/// time depends on the latency, not on the bandwidth.
const SPEED_SAMPLE_BYTES_MIN: u64 = 256 << 10;

/// How many unanswered messages are remembered. If there are more, the oldest are forgotten.
const UNANSWERED_MAX: usize = 1024;

impl LossTimer {
    pub(crate) fn record_sent(&mut self, id: u64, bytes: u64, now: Time) {
        if self.unanswered.len() == UNANSWERED_MAX
            && let Some(oldest) = self.unanswered.pop_front()
        {
            self.bytes_in_flight -= oldest.bytes;
        }
        self.bytes_in_flight += bytes;
        let bytes_in_flight = self.bytes_in_flight;
        self.unanswered.push_back(SentMessage { id, sent_at: now, bytes, bytes_in_flight });
    }

    /// Records the answer to message `id`. That message and all earlier ones no longer count as in
    /// flight. Returns the time at which message `id` was sent, or `None` if it is not tracked.
    pub(crate) fn record_answer(&mut self, id: u64, now: Time) -> Option<Time> {
        let answered_index =
            self.unanswered.binary_search_by_key(&id, |message| message.id).ok()?;
        self.bytes_in_flight -=
            self.unanswered.range(..=answered_index).map(|message| message.bytes).sum::<u64>();
        let message = self.unanswered.drain(..=answered_index).next_back()?;
        if SPEED_SAMPLE_BYTES_MIN <= message.bytes_in_flight {
            let elapsed_nanos =
                u64::try_from(now.since(message.sent_at).as_nanos()).unwrap_or(u64::MAX);
            let measured_nanos_per_byte =
                (elapsed_nanos / message.bytes_in_flight).clamp(1, NANOS_PER_BYTE_MAX);
            // Adopt a slower speed at once, but a faster speed only gradually.
            let earlier = self.nanos_per_byte.unwrap_or(INITIAL_NANOS_PER_BYTE);
            self.nanos_per_byte =
                Some(measured_nanos_per_byte.max((earlier * 3 + measured_nanos_per_byte) / 4));
        }
        Some(message.sent_at)
    }

    pub(crate) fn bytes_in_flight(&self) -> u64 {
        self.bytes_in_flight
    }

    /// Forgets all messages in flight, because the connection was lost.
    pub(crate) fn reset(&mut self) {
        self.unanswered.clear();
        self.bytes_in_flight = 0;
    }

    /// Whether everything sent should have arrived by `now`; also `true` if nothing is in flight.
    /// `timeout_min` is the time allowed for a small message.
    pub(crate) fn is_overdue(&self, timeout_min: Duration, now: Time) -> bool {
        let Some(newest) = self.unanswered.back() else { return true };
        newest.sent_at + self.timeout(timeout_min) <= now
    }

    /// The time allowed for the newest message, which was queued behind all bytes in flight at the time.
    pub(crate) fn timeout(&self, timeout_min: Duration) -> Duration {
        let bytes = self.unanswered.back().map_or(0, |newest| newest.bytes_in_flight);
        let nanos = match self.nanos_per_byte {
            Some(nanos_per_byte) => bytes.saturating_mul(nanos_per_byte),
            None => bytes.min(FIRST_BYTES) * FIRST_NANOS_PER_BYTE + bytes * INITIAL_NANOS_PER_BYTE,
        };
        // Allow twice that time, since other traffic shares the connection.
        timeout_min + Duration::from_nanos(nanos.saturating_mul(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const TIMEOUT_MIN: Duration = Duration::from_millis(150);

    fn at_millis(millis: u64) -> Time {
        Time(0) + Duration::from_millis(millis)
    }

    #[test]
    fn a_slow_connection_gets_more_time_once_it_is_measured() {
        let mut timer = LossTimer::default();
        timer.record_sent(1, MIB, at_millis(0));
        assert!(!timer.is_overdue(TIMEOUT_MIN, at_millis(2000)), "1 MB/s are assumed");
        assert!(timer.is_overdue(TIMEOUT_MIN, at_millis(3000)));
        // The message is sent again, and both copies arrive: the connection carries 0.1 MiB/s.
        timer.record_sent(2, MIB, at_millis(3000));
        assert_eq!(timer.record_answer(1, at_millis(10_000)), Some(at_millis(0)));
        timer.record_sent(3, MIB, at_millis(10_000));
        assert!(
            !timer.is_overdue(TIMEOUT_MIN, at_millis(40_000)),
            "an earlier copy is still in flight"
        );
        assert_eq!(
            timer.record_answer(3, at_millis(30_000)),
            Some(at_millis(10_000)),
            "the answer to message 3 also ends the wait for message 2"
        );
        assert_eq!(
            timer.record_answer(2, at_millis(30_000)),
            None,
            "message 2 is no longer tracked"
        );
        assert!(timer.is_overdue(TIMEOUT_MIN, at_millis(30_000)), "nothing is in flight");
    }

    #[test]
    fn the_timeout_shrinks_gradually_when_a_connection_becomes_fast_again() {
        let mut timer = LossTimer::default();
        timer.record_sent(1, MIB, at_millis(0));
        timer.record_answer(1, at_millis(2000));
        let mut timeouts = Vec::new();
        for id in 2..20 {
            timer.record_sent(id, MIB, at_millis(3000));
            timeouts.push(timer.timeout(TIMEOUT_MIN));
            timer.record_answer(id, at_millis(3001));
        }
        assert!(timeouts.is_sorted_by(|earlier, later| later < earlier), "{timeouts:?}");
        assert!(timeouts[17] < TIMEOUT_MIN * 2, "{timeouts:?}");
    }
}

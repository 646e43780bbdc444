//! Keeps the snapshot writer from slowing down clients: after each step of its work, the writer
//! rests (sleeps) in proportion to the time that the step took. So the writer uses a fixed share of
//! the disk and of one core, on slow and on fast machines.
//!
//! Resting costs memory: the log entries that a snapshot covers cannot be discarded until the
//! snapshot is written. So the rests get shorter as the log grows, and stop once the log has grown
//! by [`GROWTH_MAX_BYTES`].
//!
//! [`rest_duration`] computes the length of a rest, and [`Throttle`] sleeps that long.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::metrics::Counter;

/// Rests are three times as long as the work, so the writer uses a quarter of the disk and of a
/// core, and a snapshot of 300 MB takes about two seconds. A smaller value slows clients down more.
/// A larger value makes the snapshot take longer, so the log grows more in the meantime.
const REST_TO_WORK_RATIO: u32 = 3;

/// The longest rest, so that a snapshot is finished in time even on a busy machine or disk. For a
/// snapshot of 300 MB, written and read back in pieces of 256 KiB, all rests together take at most
/// 12 s.
const REST_MAX: Duration = Duration::from_millis(5);

/// Once the log has grown by this many bytes, the writer no longer rests.
const GROWTH_MAX_BYTES: u64 = 128 << 20;

/// How long to rest after work that took `work_time`, if the log has grown by `grown_bytes` since
/// the snapshot was started.
fn rest_duration(work_time: Duration, grown_bytes: u64) -> Duration {
    let kib_left = GROWTH_MAX_BYTES.saturating_sub(grown_bytes) >> 10;
    let rest = work_time.saturating_mul(REST_TO_WORK_RATIO).min(REST_MAX);
    rest * (kib_left as u32) / ((GROWTH_MAX_BYTES >> 10) as u32)
}

/// Paces the writing of one snapshot.
pub(crate) struct Throttle<'a> {
    stopping: &'a AtomicBool,
    log_bytes_written: &'a Counter,
    log_bytes_at_start: u64,
    work_started_at: Instant,
}

impl<'a> Throttle<'a> {
    pub(crate) fn begin(stopping: &'a AtomicBool, log_bytes_written: &'a Counter) -> Throttle<'a> {
        let log_bytes_at_start = log_bytes_written.get();
        Throttle {
            stopping,
            log_bytes_written,
            log_bytes_at_start,
            work_started_at: Instant::now(),
        }
    }

    /// Rests in proportion to the time worked since the last rest. Returns `false` if the node is
    /// stopping.
    pub(crate) fn rest_unless_stopping(&mut self) -> bool {
        let grown_bytes = self.log_bytes_written.get() - self.log_bytes_at_start;
        thread::sleep(rest_duration(self.work_started_at.elapsed(), grown_bytes));
        self.work_started_at = Instant::now();
        !self.stopping.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    #[test]
    fn a_rest_is_three_times_the_work() {
        assert_eq!(rest_duration(MILLI, 0), 3 * MILLI);
        assert_eq!(rest_duration(Duration::ZERO, 0), Duration::ZERO);
    }

    #[test]
    fn a_rest_never_exceeds_the_maximum() {
        assert_eq!(rest_duration(7 * MILLI, 0), REST_MAX);
        assert_eq!(rest_duration(Duration::MAX, 0), REST_MAX);
    }

    #[test]
    fn rests_become_shorter_as_the_log_grows() {
        assert_eq!(rest_duration(4 * MILLI, GROWTH_MAX_BYTES / 4), REST_MAX * 3 / 4);
        assert_eq!(rest_duration(Duration::MAX, GROWTH_MAX_BYTES / 2), REST_MAX / 2);
        assert_eq!(rest_duration(MILLI, GROWTH_MAX_BYTES), Duration::ZERO);
        assert_eq!(rest_duration(Duration::MAX, u64::MAX), Duration::ZERO);
    }

    #[test]
    fn the_throttle_ignores_earlier_log_growth_and_reports_a_stop() {
        let (stopping, written) = (AtomicBool::new(false), Counter::default());
        written.add(u64::MAX / 2);
        let mut throttle = Throttle::begin(&stopping, &written);
        assert!(throttle.rest_unless_stopping());
        stopping.store(true, Ordering::Relaxed);
        assert!(!throttle.rest_unless_stopping());
    }
}

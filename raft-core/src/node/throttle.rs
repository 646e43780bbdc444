//! Keeps the snapshot writer from slowing down clients: after each step of its work, the writer
//! rests (sleeps) in proportion to the time that the step took. So the writer uses a fixed share of
//! the disk and of one core, on slow and on fast machines.
//!
//! Resting costs memory: the log entries that a snapshot covers cannot be discarded until the
//! snapshot is written. So the rests get shorter as the log grows. Once the log has grown by
//! [`LOG_GROWTH_BYTES_MAX`], or while writes are slowed down for lack of memory, the writer no
//! longer rests.
//!
//! [`rest_duration`] computes the length of a rest, and [`Throttle`] sleeps that long.
//! [`zeroing_rest`] is the same for the thread that prepares the log's files.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::metrics::Counter;
use crate::space::FileSizes;

/// Rests are three times as long as the work, so the writer uses a quarter of the disk and of a
/// core, and a snapshot of 300 MB takes about two seconds. A smaller ratio slows clients down more.
/// A larger ratio makes the snapshot take longer, so the log grows more in the meantime.
const REST_TO_WORK_RATIO: u32 = 3;

/// The longest rest. On a busy machine or disk each step is slow, and rests without a limit would
/// make the snapshot take very long. For a snapshot of 300 MB, written and read back in pieces of
/// 256 KiB, all rests together take at most 12 s.
const REST_MAX: Duration = Duration::from_millis(5);

/// Once the log has grown by this many bytes, the writer no longer rests.
const LOG_GROWTH_BYTES_MAX: u64 = 128 << 20;

/// With less room on the disk, nothing rests.
const HEADROOM_BYTES_MIN: u64 = 4 * LOG_GROWTH_BYTES_MAX;

/// How long to rest after work that took `work_time`. `log_growth_bytes` is how much the log has
/// grown since the snapshot was started. The rest shrinks linearly with that growth: at half of
/// [`LOG_GROWTH_BYTES_MAX`], the rest is half as long.
fn rest_duration(work_time: Duration, log_growth_bytes: u64) -> Duration {
    let growth_left_kib = LOG_GROWTH_BYTES_MAX.saturating_sub(log_growth_bytes) >> 10;
    let rest = work_time.saturating_mul(REST_TO_WORK_RATIO).min(REST_MAX);
    rest * (growth_left_kib as u32) / ((LOG_GROWTH_BYTES_MAX >> 10) as u32)
}

/// Paces the writing of one snapshot.
pub(crate) struct Throttle<'a> {
    is_stopping: &'a AtomicBool,
    slows_writes: &'a AtomicBool,
    log_bytes_written: &'a Counter,
    log_bytes_at_start: u64,
    work_started_at: Instant,
    may_rest: bool,
}

impl<'a> Throttle<'a> {
    pub(crate) fn begin(
        is_stopping: &'a AtomicBool,
        slows_writes: &'a AtomicBool,
        log_bytes_written: &'a Counter,
    ) -> Throttle<'a> {
        let log_bytes_at_start = log_bytes_written.get();
        Throttle {
            is_stopping,
            slows_writes,
            log_bytes_written,
            log_bytes_at_start,
            work_started_at: Instant::now(),
            may_rest: true,
        }
    }

    /// Ends the rests if the log could fill the disk during them.
    pub(crate) fn set_disk_headroom(&mut self, bytes: u64) {
        self.may_rest = HEADROOM_BYTES_MIN <= bytes;
    }

    /// Rests in proportion to the time worked since the last rest. Returns `false` if the node is
    /// stopping.
    pub(crate) fn rest_unless_stopping(&mut self) -> bool {
        let log_growth_bytes = self.log_bytes_written.get() - self.log_bytes_at_start;
        if self.may_rest && !self.slows_writes.load(Ordering::Relaxed) {
            thread::sleep(rest_duration(self.work_started_at.elapsed(), log_growth_bytes));
        }
        self.work_started_at = Instant::now();
        !self.is_stopping.load(Ordering::Relaxed)
    }
}

/// How long to rest while a file is filled with zeroes, of which `bytes_left` are still to come. There is
/// no rest if the log, growing a quarter as fast, would run out of room meanwhile. If it would not even
/// at half the speed, the rest is long, so that no request waits behind two steps.
pub(crate) fn zeroing_rest(
    work_time: Duration,
    bytes_left: u64,
    files: &FileSizes,
    headroom_bytes: u64,
) -> Duration {
    const MARGIN_BYTES: u64 = 2 << 20;
    const LONG_REST: Duration = Duration::from_millis(10);
    let is_ahead = bytes_left / 4 + MARGIN_BYTES <= files.current_room_bytes + files.next_bytes;
    match is_ahead && HEADROOM_BYTES_MIN <= headroom_bytes {
        true if bytes_left / 2 <= files.current_room_bytes => LONG_REST,
        true => rest_duration(work_time, 0),
        false => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    #[test]
    fn a_rest_is_three_times_the_work() {
        assert_eq!(rest_duration(MILLISECOND, 0), 3 * MILLISECOND);
        assert_eq!(rest_duration(Duration::ZERO, 0), Duration::ZERO);
    }

    #[test]
    fn zeroing_rests_only_while_it_is_ahead_of_the_log_and_the_disk_has_room() {
        let rest = |current_room_bytes, headroom_bytes| {
            let files = FileSizes { current_room_bytes, ..FileSizes::default() };
            zeroing_rest(MILLISECOND, 64 << 20, &files, headroom_bytes)
        };
        assert_eq!(rest(32 << 20, u64::MAX), 10 * MILLISECOND);
        assert_eq!(rest(24 << 20, u64::MAX), 3 * MILLISECOND);
        assert_eq!([rest(16 << 20, u64::MAX), rest(32 << 20, 100 << 20)], [Duration::ZERO; 2]);
    }

    #[test]
    fn a_rest_never_exceeds_the_maximum() {
        assert_eq!(rest_duration(7 * MILLISECOND, 0), REST_MAX);
        assert_eq!(rest_duration(Duration::MAX, 0), REST_MAX);
    }

    #[test]
    fn rests_become_shorter_as_the_log_grows() {
        assert_eq!(rest_duration(4 * MILLISECOND, LOG_GROWTH_BYTES_MAX / 4), REST_MAX * 3 / 4);
        assert_eq!(rest_duration(Duration::MAX, LOG_GROWTH_BYTES_MAX / 2), REST_MAX / 2);
        assert_eq!(rest_duration(MILLISECOND, LOG_GROWTH_BYTES_MAX), Duration::ZERO);
        assert_eq!(rest_duration(Duration::MAX, u64::MAX), Duration::ZERO);
    }

    #[test]
    fn the_throttle_ignores_earlier_log_growth_and_reports_a_stop() {
        let (stopping, log_bytes_written) = (AtomicBool::new(false), Counter::default());
        log_bytes_written.add(u64::MAX / 2);
        let slows_writes = AtomicBool::new(false);
        let mut throttle = Throttle::begin(&stopping, &slows_writes, &log_bytes_written);
        assert!(throttle.rest_unless_stopping());
        stopping.store(true, Ordering::Relaxed);
        assert!(!throttle.rest_unless_stopping());
    }
}

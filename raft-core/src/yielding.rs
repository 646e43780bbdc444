//! Lets other threads run during long work on a snapshot: storing, verifying and restoring it.
//!
//! Such work keeps a CPU core busy for seconds. Another thread that needs the core has to wait for
//! the end of the current time slice, which lasts some milliseconds. A request passes through
//! several threads, so on a machine with few cores the request would wait several times. To avoid
//! that, long work calls [`yield_if_due`] after each short step.
//!
//! Yielding costs almost nothing if no other thread is ready. Yielding affects only timing, so even
//! code that has to be deterministic may call [`yield_if_due`].

use std::cell::Cell;
use std::thread;
use std::time::{Duration, Instant};

/// The shortest time between two yields. A larger value makes other threads wait longer. A smaller
/// value adds system calls.
const YIELD_INTERVAL_MIN: Duration = Duration::from_micros(50);

/// A thread that has yielded might have to wait for a whole time slice of another program. Before
/// it yields again, the thread therefore works for a third of the time that it waited. For
/// example, it works for 1 ms after waiting for 3 ms. So it gets a quarter of a core even on a
/// machine that is always busy.
const WAIT_TO_WORK_RATIO: u32 = 3;

/// Gives the CPU core to another thread that is ready to run, unless the calling thread has yielded
/// recently. Call this after each step of long work, about every 100 us.
pub fn yield_if_due() {
    thread_local! {
        static NEXT_YIELD_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    let before = Instant::now();
    if NEXT_YIELD_AT.get().is_none_or(|due| due <= before) {
        thread::yield_now();
        let after = Instant::now();
        NEXT_YIELD_AT.set(Some(after + work_time_after_yield(after - before)));
    }
}

/// How long to work without yielding, after a yield that took this long.
fn work_time_after_yield(waited: Duration) -> Duration {
    (waited / WAIT_TO_WORK_RATIO).max(YIELD_INTERVAL_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_had_to_wait_keeps_a_quarter_of_the_time() {
        assert_eq!(work_time_after_yield(Duration::from_millis(3)), Duration::from_millis(1));
        assert_eq!(work_time_after_yield(Duration::ZERO), YIELD_INTERVAL_MIN);
    }
}

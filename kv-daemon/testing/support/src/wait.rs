//! Waits until something has happened, by asking again and again.

use std::time::{Duration, Instant};

/// How long a test waits for anything before it fails. This is far longer than anything should
/// take, because the machine may be busy. No test checks how fast something is.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Calls `ask` until it returns a value. Returns `None` after [`TIMEOUT`].
pub fn poll<T>(ask: impl FnMut() -> Option<T>) -> Option<T> {
    poll_for(TIMEOUT, ask)
}

fn poll_for<T>(timeout: Duration, mut ask: impl FnMut() -> Option<T>) -> Option<T> {
    // The time begins after the first call, in which a test may queue for its share of the machine.
    let mut answer = ask();
    let started_at = Instant::now();
    while answer.is_none() && started_at.elapsed() < timeout {
        // Each question costs processor time, which the other tests need.
        let pause = started_at.elapsed() / 4;
        std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(100)));
        answer = ask();
    }
    answer
}

/// Calls `ask` until it returns a value. The test fails after [`TIMEOUT`].
pub fn wait_for<T>(description: &str, ask: impl FnMut() -> Option<T>) -> T {
    poll(ask).unwrap_or_else(|| panic!("timed out after {TIMEOUT:?} waiting until {description}"))
}

/// Calls `condition` until it returns true. The test fails after [`TIMEOUT`].
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().then_some(()));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a test that had queued for longer than the timeout got no second attempt.
    #[test]
    fn a_slow_first_attempt_does_not_use_up_the_time() {
        let (timeout, mut count) = (Duration::from_secs(2), 0);
        let ask = || {
            count += 1;
            std::thread::sleep(if count == 1 { timeout } else { Duration::ZERO });
            (count == 2).then_some(())
        };
        assert_eq!(poll_for(timeout, ask), Some(()));
    }
}

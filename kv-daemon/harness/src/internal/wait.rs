//! Waits until something has happened, by asking again and again.

use std::time::{Duration, Instant};

/// How long a test waits for anything before it fails. This is far longer than anything should
/// take, because the machine may be busy. No test checks how fast something is.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Calls `ask` until it returns a value. Returns `None` after [`TIMEOUT`].
pub fn poll<T>(mut ask: impl FnMut() -> Option<T>) -> Option<T> {
    let started_at = Instant::now();
    while started_at.elapsed() < TIMEOUT {
        let answer = ask();
        if answer.is_some() {
            return answer;
        }
        // Each question costs processor time, which the other tests need.
        let pause = started_at.elapsed() / 4;
        std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(100)));
    }
    None
}

/// Calls `ask` until it returns a value. The test fails after [`TIMEOUT`].
pub fn wait_for<T>(description: &str, ask: impl FnMut() -> Option<T>) -> T {
    poll(ask).unwrap_or_else(|| panic!("timed out after {TIMEOUT:?} waiting until {description}"))
}

/// Calls `condition` until it returns true. The test fails after [`TIMEOUT`].
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().then_some(()));
}

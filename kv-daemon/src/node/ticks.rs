//! Lets the periodic tasks of a node wake together, so that an idle node sleeps longer.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tokio::time::{Sleep, sleep_until};

/// Sleeps until the next multiple of `interval` on a clock that all tasks share. What an idle node
/// does should have a multiple of 100 ms.
pub fn next_tick(interval: Duration) -> Sleep {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let elapsed = ORIGIN.elapsed();
    let since_tick = Duration::from_nanos((elapsed.as_nanos() % interval.as_nanos()) as u64);
    sleep_until((*ORIGIN + elapsed - since_tick + interval).into())
}

/// The runtime makes a system call for each timer that is due before all those that it knew at the last
/// tick. So this task always has a timer for the tick after the next.
pub async fn announce_ticks() {
    const INTERVAL: Duration = Duration::from_millis(200);
    loop {
        let next = next_tick(INTERVAL);
        let after_next = sleep_until(next.deadline() + INTERVAL);
        tokio::select! {
            biased;
            () = after_next => {}
            () = next => {}
        }
    }
}

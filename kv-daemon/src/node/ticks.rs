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

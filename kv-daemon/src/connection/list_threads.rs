//! The threads that read and encode lists: one per core, and any of them takes the next piece of work.
//!
//! They get only work whose memory is reserved, or is at most that of a page. Other slow work, such
//! as parsing a large request or collecting a range without a limit, takes memory before any budget
//! counts it. That stays on the one background thread, which does one such thing at a time.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kv_service::store::LIST_BYTES_MAX;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::spawn;

/// Short lists share one yield, which would otherwise take a fifth of their time.
const TURN_MIN: Duration = Duration::from_micros(100);
/// A yield also takes long if the whole process is paused in it.
const TURN_MAX: Duration = Duration::from_millis(100);

thread_local! {
    static TURN_ENDS_AT: Cell<Instant> = Cell::new(Instant::now());
}

/// Dropping this stops the threads and all their tasks.
#[derive(Debug)]
pub struct ListThreads {
    handle: Handle,
    /// `None` only during the drop.
    runtime: Option<Runtime>,
}

impl ListThreads {
    /// `response_bytes` is the node's memory for responses.
    pub fn start(cores: usize, response_bytes: u64) -> io::Result<ListThreads> {
        let mut builder = Builder::new_multi_thread();
        builder
            .worker_threads(thread_count(cores, response_bytes))
            .thread_name("list")
            .enable_all();
        // A build that fails drops its runtime, for which tokio would panic in a task.
        let runtime = thread::scope(|scope| {
            let building = thread::Builder::new().spawn_scoped(scope, || builder.build())?;
            building.join().unwrap_or_else(|panic| resume_unwind(panic))
        })?;
        Ok(ListThreads { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }
}

impl Drop for ListThreads {
    fn drop(&mut self) {
        // A plain drop would wait for the threads, which tokio forbids in a task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs `work` on the threads of [`ListThreads::handle`]. They can keep all cores busy, so between
/// steps they let other threads run: a small request would otherwise wait for a whole time slice.
pub fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> impl Future<Output = T> {
    let mut work = work.boxed();
    let giving_way = poll_fn(move |context| {
        yield_if_turn_has_ended();
        work.poll_unpin(context)
    });
    spawn::run_on(runtime, giving_way)
}

fn yield_if_turn_has_ended() {
    let yielded_at = Instant::now();
    if TURN_ENDS_AT.get() <= yielded_at {
        thread::yield_now();
        let now = Instant::now();
        TURN_ENDS_AT.set(now + turn_after(now - yielded_at));
    }
}

/// A busy process takes a whole time slice at each yield. So the thread keeps twice what it has given.
fn turn_after(yield_time: Duration) -> Duration {
    (2 * yield_time).clamp(TURN_MIN, TURN_MAX)
}

/// Each thread may hold a page that no budget counts yet, so a small node on a large machine gets
/// fewer threads than cores.
fn thread_count(cores: usize, response_bytes: u64) -> usize {
    let pages = usize::try_from(response_bytes / LIST_BYTES_MAX as u64).unwrap_or(usize::MAX);
    cores.min(pages.max(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_is_twice_the_yield_before_it_within_bounds() {
        let turns = [10, 3000, 60_000_000].map(|micros| turn_after(Duration::from_micros(micros)));
        assert_eq!(turns, [100, 6000, 100_000].map(Duration::from_micros));
    }

    #[test]
    fn the_threads_follow_the_cores_as_far_as_the_memory_allows() {
        assert_eq!([1, 2, 16].map(|cores| thread_count(cores, 512 << 20)), [1, 2, 16]);
        assert_eq!([0, 32 << 20, u64::MAX].map(|bytes| thread_count(96, bytes)), [2, 4, 96]);
        assert_eq!(thread_count(1, 0), 1);
    }
}

//! Starts tasks. Tokio compiles its whole task machinery several times for each type of future or
//! closure that it is given, so these functions give it only boxes.

use std::any::Any;
use std::panic::resume_unwind;
use std::sync::LazyLock;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{JoinError, JoinHandle, JoinSet};

type AnyOutput = Box<dyn Any + Send>;
type BlockingWork = Box<dyn FnOnce() -> AnyOutput + Send>;

/// The runtimes share one pool. With one for each, the idle threads would grow with the cores.
static BLOCKING_POOL: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = Builder::new_current_thread().thread_name("blocking").build();
    runtime.expect("a runtime without drivers needs nothing from the system")
});

/// Like [`tokio::spawn`].
pub fn task<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    task_on(&Handle::current(), future)
}

/// Like [`Handle::spawn`].
pub fn task_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    runtime.spawn(future.boxed())
}

/// Like [`tokio::task::spawn_blocking`]: the work begins at once, and cannot be cancelled.
pub fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> {
    let caller = Handle::current();
    let work = move || {
        let _context = caller.enter();
        Box::new(work()) as AnyOutput
    };
    BLOCKING_POOL.spawn_blocking(Box::new(work) as BlockingWork).map_ok(downcast)
}

/// Starts the first thread for [`blocking`], while it is known that there is room for it. If the system
/// refuses a thread, tokio panics only in an empty pool, and a node uses this one too often for it to empty.
pub fn prepare_blocking() {
    BLOCKING_POOL.spawn_blocking(Box::new(|| Box::new(()) as AnyOutput) as BlockingWork);
}

/// Runs a future as a task of `runtime`. Dropping the returned future cancels it.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> T {
    // An async block holds a future that it awaits twice, so it gets only the pointer.
    let future = future.boxed();
    downcast(run_boxed_on(runtime, Box::pin(async { Box::new(future.await) as AnyOutput })).await)
}

async fn run_boxed_on(runtime: &Handle, future: BoxFuture<'static, AnyOutput>) -> AnyOutput {
    let mut tasks = JoinSet::new();
    tasks.spawn_on(future, runtime);
    match tasks.join_next().await {
        Some(Ok(output)) => output,
        // If `future` panicked, panic here too, as if `future` had run in the caller's task.
        Some(Err(error)) if error.is_panic() => resume_unwind(error.into_panic()),
        // `runtime` has stopped. The node is shutting down, so the caller will be cancelled soon.
        _ => std::future::pending().await,
    }
}

fn downcast<T: 'static>(output: AnyOutput) -> T {
    *output.downcast().expect("a task returns the type that it was started with")
}

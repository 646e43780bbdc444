//! Wakes many tasks of one thread with a single system call.
//!
//! When a batch of log entries is committed, the Raft thread completes their requests at once.
//! The tasks that wait for these requests run on other threads, so waking them normally costs one
//! system call per task. To avoid this, each thread that serves connections has a `WakeQueue`. When
//! a future wrapped by [`with_batched_wake`] is woken, its task is only added to that queue. Adding
//! the first task also wakes the thread, which then wakes all queued tasks itself.
//!
//! Batching raises the throughput of PUT requests from 64 clients by 3 % (the median of 26 pairs of
//! runs, one with batching and one without).

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

thread_local! {
    /// The queue of this thread, if it serves connections.
    static WAKE_QUEUE: RefCell<Option<Arc<WakeQueue>>> = const { RefCell::new(None) };
}

#[derive(Debug, Default)]
struct WakeQueue {
    state: Mutex<QueueState>,
}

#[derive(Debug, Default)]
struct QueueState {
    tasks: Vec<Waker>,
    /// Wakes the task that empties the queue; `None` while that task is running.
    runner_waker: Option<Waker>,
}

/// Puts `task_waker` into the queue instead of waking its task at once.
struct QueueWaker {
    queue: Arc<WakeQueue>,
    task_waker: Waker,
}

/// The future that [`with_batched_wake`] returns.
#[derive(Debug)]
pub struct BatchedWake<F> {
    inner: F,
    /// The waker of the task that polls this future, and the `QueueWaker` that wraps that waker.
    wakers: Option<(Waker, Waker)>,
}

/// Creates the queue of this thread and then wakes the queued tasks. Never returns.
pub async fn run_wake_queue() {
    let queue = Arc::new(WakeQueue::default());
    WAKE_QUEUE.set(Some(Arc::clone(&queue)));
    let mut tasks = Vec::new();
    poll_fn(|context| -> Poll<()> {
        loop {
            let mut state = queue.lock();
            if state.tasks.is_empty() {
                state.runner_waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            std::mem::swap(&mut state.tasks, &mut tasks);
            drop(state);
            tasks.drain(..).for_each(Waker::wake);
        }
    })
    .await;
}

/// Wraps a future so that its task is woken through the queue of the thread that polls it. On a
/// thread without a queue, the task is woken directly.
pub fn with_batched_wake<F: Future + Unpin>(inner: F) -> BatchedWake<F> {
    BatchedWake { inner, wakers: None }
}

impl<F: Future + Unpin> Future for BatchedWake<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        if this.wakers.as_ref().is_none_or(|(task_waker, _)| !task_waker.will_wake(context.waker()))
        {
            let task_waker = context.waker().clone();
            this.wakers = WAKE_QUEUE.with_borrow(|queue| {
                let queue_waker = QueueWaker {
                    queue: Arc::clone(queue.as_ref()?),
                    task_waker: task_waker.clone(),
                };
                Some((task_waker, Waker::from(Arc::new(queue_waker))))
            });
        }
        match &this.wakers {
            Some((_, queue_waker)) => {
                Pin::new(&mut this.inner).poll(&mut Context::from_waker(queue_waker))
            }
            None => Pin::new(&mut this.inner).poll(context),
        }
    }
}

impl Wake for QueueWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut state = self.queue.lock();
        state.tasks.push(self.task_waker.clone());
        let runner_waker = state.runner_waker.take();
        drop(state);
        if let Some(runner_waker) = runner_waker {
            runner_waker.wake();
        }
    }
}

impl WakeQueue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;

    use tokio::runtime::Builder;
    use tokio::sync::oneshot;
    use tokio::task::JoinSet;

    use super::*;

    #[test]
    fn all_tasks_are_woken_from_another_thread() {
        let runtime = Builder::new_current_thread().build().unwrap();
        runtime.spawn(run_wake_queue());
        let results = runtime.block_on(async {
            tokio::task::yield_now().await;
            let mut tasks = JoinSet::new();
            let mut senders = Vec::new();
            for _ in 0..100 {
                let (sender, receiver) = oneshot::channel();
                senders.push(sender);
                tasks.spawn(with_batched_wake(receiver));
            }
            tokio::task::yield_now().await;
            thread::spawn(move || senders.into_iter().for_each(|it| it.send(7).unwrap()));
            tasks.join_all().await
        });
        assert_eq!(results, vec![Ok(7); 100]);
    }

    #[test]
    fn a_batch_wakes_the_thread_once() {
        #[derive(Default)]
        struct WakeCounter(AtomicUsize);
        impl Wake for WakeCounter {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::SeqCst);
            }
        }
        let (runner_wakes, task_wakes) =
            (Arc::new(WakeCounter::default()), Arc::new(WakeCounter::default()));
        let queue = Arc::new(WakeQueue::default());
        queue.lock().runner_waker = Some(Waker::from(Arc::clone(&runner_wakes)));
        let task_waker = Waker::from(Arc::clone(&task_wakes));
        let waker = Waker::from(Arc::new(QueueWaker { queue: Arc::clone(&queue), task_waker }));
        (0..3).for_each(|_| waker.wake_by_ref());
        assert_eq!(runner_wakes.0.load(Ordering::SeqCst), 1);
        assert_eq!((queue.lock().tasks.len(), task_wakes.0.load(Ordering::SeqCst)), (3, 0));
    }
}

//! Wakes many tasks of one thread with a single system call.
//!
//! When a batch of log entries is committed, the Raft thread completes all its requests at once.
//! The tasks that wait for these requests run on other threads, so waking them normally costs one
//! system call per task. To avoid this, each thread that serves connections has a `WakeQueue`. A
//! future wrapped by [`batched`] puts its task into that queue when it is woken. Only the first
//! task of a batch wakes the thread, which then wakes all queued tasks itself.
//!
//! This raises the throughput of PUT requests from 64 clients by 3 % (the median of 26 pairs of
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
    queue_runner: Option<Waker>,
}

/// Puts `task` into the queue instead of waking it at once.
struct QueueWaker {
    queue: Arc<WakeQueue>,
    task: Waker,
}

/// The future that [`batched`] returns.
#[derive(Debug)]
pub struct Batched<F> {
    inner: F,
    /// `(the polling task's own waker, a waker that queues that task instead of waking it)`.
    waker: Option<(Waker, Waker)>,
}

/// Creates the queue of this thread and then wakes the queued tasks. Never returns.
pub async fn run() {
    let queue = Arc::new(WakeQueue::default());
    WAKE_QUEUE.set(Some(Arc::clone(&queue)));
    let mut tasks = Vec::new();
    poll_fn(|context| -> Poll<()> {
        loop {
            let mut state = queue.lock();
            if state.tasks.is_empty() {
                state.queue_runner = Some(context.waker().clone());
                return Poll::Pending;
            }
            std::mem::swap(&mut state.tasks, &mut tasks);
            drop(state);
            tasks.drain(..).for_each(Waker::wake);
        }
    })
    .await;
}

/// Wraps a future so that its task is woken through the queue of the thread. On a thread without a
/// queue it is woken as usual.
pub fn batched<F: Future + Unpin>(inner: F) -> Batched<F> {
    Batched { inner, waker: None }
}

impl<F: Future + Unpin> Future for Batched<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        if this.waker.as_ref().is_none_or(|(task, _)| !task.will_wake(context.waker())) {
            let task = context.waker().clone();
            this.waker = WAKE_QUEUE.with_borrow(|queue| {
                let waker = QueueWaker { queue: Arc::clone(queue.as_ref()?), task: task.clone() };
                Some((task, Waker::from(Arc::new(waker))))
            });
        }
        match &this.waker {
            Some((_, waker)) => Pin::new(&mut this.inner).poll(&mut Context::from_waker(waker)),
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
        state.tasks.push(self.task.clone());
        let queue_runner = state.queue_runner.take();
        drop(state);
        if let Some(queue_runner) = queue_runner {
            queue_runner.wake();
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
        runtime.spawn(run());
        let ended = runtime.block_on(async {
            tokio::task::yield_now().await;
            let mut tasks = JoinSet::new();
            let mut senders = Vec::new();
            for _ in 0..100 {
                let (sender, receiver) = oneshot::channel();
                senders.push(sender);
                tasks.spawn(batched(receiver));
            }
            tokio::task::yield_now().await;
            thread::spawn(move || senders.into_iter().for_each(|it| it.send(7).unwrap()));
            tasks.join_all().await
        });
        assert_eq!(ended, vec![Ok(7); 100]);
    }

    #[test]
    fn a_batch_wakes_the_thread_once() {
        #[derive(Default)]
        struct Count(AtomicUsize);
        impl Wake for Count {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Ordering::SeqCst);
            }
        }
        let (runner_woken, woken) = (Arc::new(Count::default()), Arc::new(Count::default()));
        let queue = Arc::new(WakeQueue::default());
        queue.lock().queue_runner = Some(Waker::from(Arc::clone(&runner_woken)));
        let task = Waker::from(Arc::clone(&woken));
        let waker = Waker::from(Arc::new(QueueWaker { queue: Arc::clone(&queue), task }));
        (0..3).for_each(|_| waker.wake_by_ref());
        assert_eq!(runner_woken.0.load(Ordering::SeqCst), 1);
        assert_eq!((queue.lock().tasks.len(), woken.0.load(Ordering::SeqCst)), (3, 0));
    }
}

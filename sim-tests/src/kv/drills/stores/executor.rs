//! Runs futures in simulated time, one step after the other.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use raft_core::types::Time;

/// The error says what is wrong.
pub(super) type Checked<T = ()> = Result<T, String>;
type Task = Pin<Box<dyn Future<Output = Checked>>>;

/// A task waits for one [`Executor::sleep`] at a time, and for nothing else.
#[derive(Default)]
pub(super) struct Executor {
    now: Cell<Time>,
    wake_at: Cell<Time>,
    spawned: RefCell<Vec<Task>>,
}

impl Executor {
    pub fn now(&self) -> Time {
        self.now.get()
    }

    pub fn spawn(&self, task: impl Future<Output = Checked> + 'static) {
        self.spawned.borrow_mut().push(Box::pin(task));
    }

    pub async fn sleep(&self, time: Duration) {
        let mut wake_at = Some(self.now() + time);
        poll_fn(|_| match wake_at.take() {
            Some(at) => {
                self.wake_at.set(at);
                Poll::Pending
            }
            None => Poll::Ready(()),
        })
        .await;
    }

    /// Runs futures side by side, as a part of the calling task. The results have their order.
    pub async fn join_all<F: Future>(&self, futures: impl Iterator<Item = F>) -> Vec<F::Output> {
        let mut running = Vec::from_iter(futures.map(|it| (self.now(), Box::pin(it), None)));
        while let Some((wake_at, future, result)) =
            running.iter_mut().filter(|it| it.2.is_none()).min_by_key(|it| it.0)
        {
            self.sleep(wake_at.since(self.now())).await;
            match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Pending => *wake_at = self.wake_at.get(),
                Poll::Ready(output) => *result = Some(output),
            }
        }
        running.into_iter().filter_map(|it| it.2).collect()
    }

    /// Runs until `main` has ended, or any task has failed.
    pub fn run(&self, main: impl Future<Output = Checked> + 'static) -> Checked {
        let mut tasks: Vec<Option<Task>> = vec![Some(Box::pin(main))];
        let mut queue = BinaryHeap::from([Reverse((self.now(), 0))]);
        loop {
            let Reverse((now, next)) = queue.pop().expect("main has not ended");
            self.now.set(now);
            let task = tasks[next].as_mut().expect("a task in the queue has not ended");
            let polled = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            for task in self.spawned.take() {
                queue.push(Reverse((now, tasks.len())));
                tasks.push(Some(task));
            }
            match polled {
                Poll::Pending => queue.push(Reverse((self.wake_at.get(), next))),
                Poll::Ready(Ok(())) if next != 0 => tasks[next] = None,
                Poll::Ready(result) => return result,
            }
        }
    }
}

/// Gives up `work` at its next step once `must_end` holds.
pub(super) async fn unless<T>(
    must_end: impl Fn() -> bool,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    poll_fn(|context| match must_end() {
        true => Poll::Ready(None),
        false => work.as_mut().poll(context).map(Some),
    })
    .await
}

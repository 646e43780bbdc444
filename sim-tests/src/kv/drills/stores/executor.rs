//! Runs futures in simulated time, one step after the other.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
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
        let mut tasks: Vec<(Time, Task)> = vec![(self.now(), Box::pin(main))];
        loop {
            let next = (0..tasks.len()).min_by_key(|it| tasks[*it].0).expect("main has not ended");
            self.now.set(tasks[next].0);
            let polled = tasks[next].1.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            tasks.extend(self.spawned.take().into_iter().map(|it| (self.now(), it)));
            match polled {
                Poll::Pending => tasks[next].0 = self.wake_at.get(),
                Poll::Ready(Ok(())) if next != 0 => drop(tasks.remove(next)),
                Poll::Ready(result) => return result,
            }
        }
    }
}

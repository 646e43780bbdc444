//! Decides when the next request of the benchmark starts.
//!
//! In a closed loop a client starts its next request as soon as the previous one is answered. This
//! shows the highest throughput that a number of clients can reach. In an open loop requests are
//! due at a fixed rate, however fast the answers come, and latency counts from the time at which a
//! request was due, even if every client was still busy then. A closed loop hides pauses of a
//! server, because a pause delays only one request of each client.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// The longest sleep before checking again whether the run was stopped.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// A grace period after the run ends, in which clients may still start overdue requests. At high
/// rates many requests become due at the last moment, and even idle clients need time to start
/// them.
const LATE_START_MAX: Duration = Duration::from_millis(100);

/// Tells the clients when to start a request, until the run ends.
pub struct Schedule {
    begin: Instant,
    run_duration: Duration,
    stop_requested: AtomicBool,
    mode: Mode,
}

enum Mode {
    ClosedLoop,
    OpenLoop(OpenLoop),
    /// One request for each key number below `count`, as fast as possible.
    OncePerKey {
        next: AtomicU64,
        count: u64,
    },
}

struct OpenLoop {
    per_second: f64,
    /// One permit for each request that is due and not started.
    permits: Semaphore,
    /// The number of requests that have become due so far.
    due: AtomicU64,
    /// The number of requests that were started so far.
    started: AtomicU64,
}

/// Permission to start a request.
pub struct Start {
    /// The time from which the request's latency is measured.
    pub begin: Instant,
    /// The number of the key to use; set only by `Schedule::once_per_key`.
    pub key: Option<u64>,
}

impl Schedule {
    /// A closed loop of this length, starting now.
    pub fn closed(run_duration: Duration) -> Schedule {
        Schedule::new(run_duration, Mode::ClosedLoop)
    }

    /// An open loop of this length, starting now, with a rate above 0. [`Schedule::drive`] must
    /// run at the same time.
    pub fn open(per_second: f64, run_duration: Duration) -> Schedule {
        let permits = Semaphore::new(0);
        let (due, started) = (AtomicU64::new(0), AtomicU64::new(0));
        Schedule::new(run_duration, Mode::OpenLoop(OpenLoop { per_second, permits, due, started }))
    }

    /// One request for each key number below `count`, however long that takes.
    pub fn once_per_key(count: u64) -> Schedule {
        Schedule::new(Duration::MAX, Mode::OncePerKey { next: AtomicU64::new(0), count })
    }

    fn new(run_duration: Duration, mode: Mode) -> Schedule {
        Schedule {
            begin: Instant::now(),
            run_duration,
            stop_requested: AtomicBool::new(false),
            mode,
        }
    }

    /// Waits until the next request can start; `None` when the run has ended.
    pub async fn next(&self) -> Option<Start> {
        match &self.mode {
            Mode::ClosedLoop => {
                let now = Instant::now();
                let is_over = self.is_stopped() || self.run_duration <= now - self.begin;
                (!is_over).then_some(Start { begin: now, key: None })
            }
            Mode::OpenLoop(open) => {
                open.permits.acquire().await.ok()?.forget();
                let number = open.started.fetch_add(1, Ordering::Relaxed);
                Some(Start { begin: self.begin + open.due_time(number), key: None })
            }
            Mode::OncePerKey { next, count } => {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let is_over = self.is_stopped() || *count <= number;
                (!is_over).then(|| Start { begin: Instant::now(), key: Some(number) })
            }
        }
    }

    pub fn stop(&self) {
        self.stop_requested.store(true, Ordering::Relaxed);
    }

    /// Lets the requests of an open loop start when they are due, until the run ends. Returns
    /// immediately in other modes. Needs its own thread: an async timer can be a millisecond late,
    /// a sleeping thread only about 60 us.
    pub fn drive(&self) {
        let Mode::OpenLoop(open) = &self.mode else { return };
        loop {
            let elapsed = self.begin.elapsed();
            // At the end all requests that were due are counted, even if this thread was late.
            let due = match self.run_duration <= elapsed {
                true => (self.run_duration.as_secs_f64() * open.per_second).ceil() as u64,
                false => (elapsed.as_secs_f64() * open.per_second) as u64 + 1,
            };
            let due_before = open.due.swap(due, Ordering::Relaxed);
            open.permits.add_permits(due.saturating_sub(due_before) as usize);
            if self.is_stopped() || self.run_duration <= elapsed {
                while !self.is_stopped()
                    && open.started.load(Ordering::Relaxed) < due
                    && self.begin.elapsed() < elapsed + LATE_START_MAX
                {
                    thread::sleep(Duration::from_millis(1));
                }
                // Tells waiting clients that the run has ended.
                return open.permits.close();
            }
            let next = open.due_time(due).min(self.run_duration);
            thread::sleep(next.saturating_sub(self.begin.elapsed()).min(SLEEP_MAX));
        }
    }

    /// The number of requests that were due but not started before the end, because no client was
    /// free.
    pub fn not_started(&self) -> u64 {
        let Mode::OpenLoop(open) = &self.mode else { return 0 };
        open.due.load(Ordering::Relaxed) - open.started.load(Ordering::Relaxed)
    }

    fn is_stopped(&self) -> bool {
        self.stop_requested.load(Ordering::Relaxed)
    }
}

impl OpenLoop {
    fn due_time(&self, number: u64) -> Duration {
        Duration::from_secs_f64(number as f64 / self.per_second)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_current_thread().build().unwrap()
    }

    #[test]
    fn once_per_key_yields_each_key_number_once() {
        let schedule = Schedule::once_per_key(3);
        let numbers = runtime().block_on(async {
            let mut numbers = Vec::new();
            while let Some(start) = schedule.next().await {
                numbers.push(start.key);
            }
            numbers
        });
        assert_eq!(numbers, [Some(0), Some(1), Some(2)]);
    }

    #[test]
    fn an_open_loop_counts_from_the_due_time_and_reports_requests_not_started() {
        let schedule = Schedule::open(100.0, Duration::from_millis(95));
        // No client takes a request while `drive` runs. Ten requests are due, at 0, 10 ... 90 ms.
        schedule.drive();
        assert_eq!(schedule.not_started(), 10);
        assert!(runtime().block_on(schedule.next()).is_none(), "the run has ended");

        let schedule = Schedule::open(100.0, Duration::from_secs(3600));
        let Mode::OpenLoop(open) = &schedule.mode else { unreachable!("not an open loop") };
        open.permits.add_permits(3);
        let begins = runtime().block_on(async {
            [schedule.next().await, schedule.next().await, schedule.next().await]
                .map(|start| start.map(|start| start.begin - schedule.begin))
        });
        assert_eq!(begins, [0, 10, 20].map(|millis| Some(Duration::from_millis(millis))));
    }

    /// Regression: the schedule used to end as soon as the last requests were due, so they were
    /// reported as not started even though clients were free.
    #[test]
    fn free_clients_start_the_last_requests() {
        let schedule = Schedule::open(1000.0, Duration::from_millis(10));
        thread::scope(|scope| {
            scope.spawn(|| {
                // Start `drive` so late that all ten requests are released at the end of the run.
                thread::sleep(Duration::from_millis(10));
                schedule.drive();
            });
            runtime().block_on(async { while schedule.next().await.is_some() {} });
        });
        assert_eq!(schedule.not_started(), 0);
    }

    #[test]
    fn a_stopped_schedule_starts_nothing() {
        let schedule = Schedule::closed(Duration::from_secs(3600));
        assert!(runtime().block_on(schedule.next()).is_some());
        schedule.stop();
        assert!(runtime().block_on(schedule.next()).is_none());
    }
}

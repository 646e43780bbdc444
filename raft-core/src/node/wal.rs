//! Writes the write-ahead log (WAL) of a running node, with a queue and one [`WalWriter`].
//!
//! The thread that locks the writer takes *all* waiting writes into one batch with one sync. While
//! that sync runs, the next batch collects in the queue, so no timer is needed to fill batches.
//!
//! The thread that writes the log has to wait for the disk. That thread is either the WAL thread or
//! another thread that can afford to wait (see `step_loop.rs`). For example, on a follower the
//! thread that receives the leader's entries can wait, because it has nothing else to do until
//! those entries are written.
//!
//! All decisions are made by the [`LogWriter`]. This file only adds the queue and the clock.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::Sender;
use std::sync::{Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use super::clock::Clock;
use super::events::{NodeEvent, NodeFailure};
use super::handle::NodeShared;
use super::throttle::zeroing_rest;
use super::{lock, worker};
use crate::log_writer::{LogWriter, WriteResult};
use crate::replica::Input;
use crate::state_machine::StateMachine;
use crate::storage::error::StorageError;
use crate::storage::{FileRemover, NewSegment, RemovalJob, ReserveJob, SegmentJob, WriteReport};
use crate::types::{Index, Time};
use crate::write::Write;

/// The queue of pending log writes. The consensus core keeps this queue from growing without
/// limit: a leader limits both its own uncommitted bytes and the bytes in flight to each follower.
pub(crate) struct WalQueue {
    state: Mutex<QueueState>,
    wakeup: Condvar,
}

struct QueueState {
    writes: Vec<Write>,
    /// The result of creating the next segment (log file), once the `files` thread has finished.
    new_segment: Option<Result<NewSegment, StorageError>>,
    is_closed: bool,
    /// Set by a clean stop: how far the log is committed and durable.
    committed: Option<Index>,
    /// The time at which the log writer must run next, even if no write arrives.
    deadline: Time,
    /// The time at which the WAL thread wakes up by itself; `None` if it is awake, or being woken.
    sleeps_until: Option<Time>,
}

/// A background job for the `files` thread: create the next log file, remove old files, or resize
/// the reserve.
pub(crate) enum FileJob {
    Create(SegmentJob),
    Remove(RemovalJob),
    Reserve(ReserveJob),
}

/// Writes the log; used by one thread at a time.
pub(crate) struct WalWriter {
    log_writer: LogWriter,
    file_jobs: Sender<FileJob>,
    /// A sync that takes longer than this is reported as slow.
    slow_sync_threshold: Duration,
    /// How long the last sync took.
    last_sync_duration: Duration,
}

/// If syncs take longer than this, the thread that receives entries leaves the writing to the WAL
/// thread. Entries that arrive during a sync then join the next batch, instead of waiting in the
/// socket until the leader considers them lost.
const QUICK_SYNC_MAX: Duration = Duration::from_millis(5);

/// Runs a job of the `files` thread.
pub(crate) fn run_file_job<S: StateMachine>(
    shared: &NodeShared<S>,
    remover: &mut FileRemover,
    job: FileJob,
) {
    let mut work_started_at = Instant::now();
    let rest = |bytes_left| {
        let is_closed = lock(&shared.wal_queue.state).is_closed;
        if let Some(usage) = shared.space_gauge.usage().filter(|_| !is_closed) {
            let work_time = work_started_at.elapsed();
            thread::sleep(zeroing_rest(
                work_time,
                bytes_left,
                &usage.files,
                usage.headroom_bytes(),
            ));
        }
        work_started_at = Instant::now();
    };
    match job {
        FileJob::Create(job) => {
            let new_segment = job.run_with_rests(rest);
            let failure = new_segment.as_ref().err().map(|it| it.message_without_advice());
            shared.findings.note_attempt("prepare the next file of the log", failure);
            shared.wal_queue.update_and_wake(|state| state.new_segment = Some(new_segment));
        }
        FileJob::Reserve(job) => job.run_with_rests(rest),
        FileJob::Remove(job) => {
            let failure = remover.run(job).err().map(|it| it.message_without_advice());
            shared.findings.note_attempt("remove old files", failure);
        }
    }
}

impl WalQueue {
    /// An empty queue. The WAL thread starts by checking whether there is something to do.
    pub(crate) fn new() -> WalQueue {
        let state = QueueState {
            writes: Vec::new(),
            new_segment: None,
            is_closed: false,
            committed: None,
            deadline: Time(0),
            sleeps_until: None,
        };
        WalQueue { state: Mutex::new(state), wakeup: Condvar::new() }
    }

    /// Queues a write, whose id must follow the id of the previous write. Wakes no thread. The
    /// caller is running the replica; afterwards, it must write the log itself or call `wake`.
    pub(crate) fn push(&self, write: Write) {
        lock(&self.state).writes.push(write);
    }

    /// Wakes the WAL thread to write the queued writes.
    pub(crate) fn wake(&self) {
        self.update_and_wake(|_| {});
    }

    /// Makes the last batch leave the mark of a clean stop.
    pub(crate) fn mark_stop(&self, committed: Index) {
        lock(&self.state).committed = Some(committed);
    }

    pub(crate) fn close(&self) {
        self.update_and_wake(|state| state.is_closed = true);
    }

    fn update_and_wake(&self, change: impl FnOnce(&mut QueueState)) {
        let mut state = lock(&self.state);
        change(&mut state);
        let is_asleep = state.sleeps_until.take().is_some();
        // Unlock before notifying, because the woken thread needs the lock at once.
        drop(state);
        if is_asleep {
            self.wakeup.notify_one();
        }
    }

    /// Sets when the log writer must run next, even if no write arrives.
    fn set_deadline(&self, deadline: Time) {
        let mut state = lock(&self.state);
        state.deadline = deadline;
        let would_wake_too_late = state.sleeps_until.is_some_and(|until| deadline < until);
        drop(state);
        if would_wake_too_late {
            self.wake();
        }
    }

    /// The WAL thread sleeps here until there is something to do.
    fn wait(&self, clock: Clock) {
        let mut state = lock(&self.state);
        while state.writes.is_empty() && state.new_segment.is_none() && !state.is_closed {
            let now = clock.now();
            if state.deadline <= now {
                return;
            }
            let timeout = state.deadline.since(now);
            state.sleeps_until = Some(state.deadline);
            state = super::wait_timeout(&self.wakeup, state, timeout);
            state.sleeps_until = None;
        }
    }
}

/// The WAL thread: runs until the queue is closed and empty, or the disk fails.
pub(crate) fn run<S: StateMachine>(shared: &NodeShared<S>) {
    loop {
        shared.wal_queue.wait(shared.clock);
        let mut writer = lock(&shared.wal_writer);
        let inputs = shared.write_log(&mut writer);
        let is_writer_gone = writer.is_none();
        // Put the results into the replica's inbox before unlocking the writer. Otherwise another
        // thread could report a later batch first.
        //
        // Only one thread at a time may run the replica. If the inbox returns a permit, it is this
        // thread's turn, and `step` lets the replica process the inbox.
        let step_permit =
            if inputs.is_empty() { None } else { shared.inbox.add_io_results(inputs) };
        drop(writer);
        if let Some(step_permit) = step_permit {
            shared.step(step_permit);
        }
        if is_writer_gone {
            return;
        }
    }
}

impl<S: StateMachine> NodeShared<S> {
    /// Writes and syncs all queued writes, and returns the results for the replica. Sets `writer`
    /// to `None` after a failure, or after the final batch of a closed queue.
    pub(crate) fn write_log(&self, writer: &mut Option<WalWriter>) -> Vec<Input> {
        let Some(wal_writer) = writer else { return Vec::new() };
        let failure = match catch_unwind(AssertUnwindSafe(|| wal_writer.write_batch(self))) {
            Ok(Ok((inputs, is_last_batch))) => {
                if is_last_batch {
                    *writer = None;
                }
                return inputs;
            }
            Ok(Err(error)) => {
                log::error!("the log cannot be written any more, the node stops: {error}");
                NodeFailure::Storage(error)
            }
            // Report the panic as a failure of the WAL thread, instead of propagating it: the
            // caller might be another thread, such as one of the transport.
            Err(_) => NodeFailure::Panicked { thread: worker::WAL_THREAD },
        };
        *writer = None;
        self.fail(failure);
        Vec::new()
    }
}

impl WalWriter {
    pub(crate) fn new(
        log_writer: LogWriter,
        file_jobs: Sender<FileJob>,
        slow_sync_threshold: Duration,
    ) -> WalWriter {
        WalWriter { log_writer, file_jobs, slow_sync_threshold, last_sync_duration: Duration::ZERO }
    }

    pub(crate) fn syncs_quickly(&self) -> bool {
        self.last_sync_duration <= QUICK_SYNC_MAX
    }

    /// Writes one batch. Returns the results for the replica, and whether this was the final batch
    /// because the queue is closed.
    fn write_batch<S: StateMachine>(
        &mut self,
        shared: &NodeShared<S>,
    ) -> Result<(Vec<Input>, bool), StorageError> {
        let mut queue = lock(&shared.wal_queue.state);
        let (writes, new_segment) = (std::mem::take(&mut queue.writes), queue.new_segment.take());
        let (is_last_batch, committed) = (queue.is_closed, queue.committed);
        drop(queue);
        let clock = shared.clock;
        if let Some(new_segment) = new_segment {
            self.log_writer.adopt_segment(clock.now(), new_segment);
        }
        let now = clock.now();
        *lock(&shared.wal_busy_since) = Some(now);
        let result = self.log_writer.run_due_writes(now, writes, is_last_batch);
        *lock(&shared.wal_busy_since) = None;
        let WriteResult { written, inputs } = result?;
        if is_last_batch && let Some(committed) = committed {
            self.log_writer.storage().mark_stop(committed);
        }
        if let Some((report, writes)) = written {
            self.last_sync_duration = report.sync_duration;
            self.record_batch_metrics(shared, &report, writes.len() as u64);
        }
        // Sending fails only when the `files` thread has panicked, and then the node is ending
        // anyway.
        if let Some(job) = self.log_writer.segment_job(clock.now()) {
            let _ = self.file_jobs.send(FileJob::Create(job));
        }
        if let Some(job) = self.log_writer.take_removal_job() {
            let _ = self.file_jobs.send(FileJob::Remove(job));
        }
        if let Some(job) = self.log_writer.reserve_job() {
            let _ = self.file_jobs.send(FileJob::Reserve(job));
        }
        let stats = self.log_writer.storage().stats();
        shared.counters.wal_segments.set(stats.segments as u64);
        shared.counters.wal_bytes.set(stats.wal_bytes);
        shared.wal_queue.set_deadline(self.log_writer.deadline());
        Ok((inputs, is_last_batch))
    }

    fn record_batch_metrics<S: StateMachine>(
        &self,
        shared: &NodeShared<S>,
        report: &WriteReport,
        write_count: u64,
    ) {
        let counters = &shared.counters;
        counters.count_sync(report.sync_duration, write_count, report.bytes);
        if self.slow_sync_threshold < report.sync_duration {
            counters.slow_syncs.add(1);
            shared.listeners.notify(&NodeEvent::SlowSync(report.sync_duration));
        }
    }
}

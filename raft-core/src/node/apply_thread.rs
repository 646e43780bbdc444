//! The thread that owns the state machine. It runs the replica's jobs and the queries of clients, so
//! that no pass waits for the user's code.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::events::NodeFailure;
use super::handle::NodeShared;
use super::inbox::{ReadFn, StateEvent};
use super::{lock, worker};
use crate::consensus::event::ReadRefusal;
use crate::replica::{STALL_TIMEOUT, StateJob};
use crate::state_machine::{STACK_BYTES, StateMachine, catch_panic};
use crate::types::Time;

/// After this long a job begins no further command or query, so that the replies go out.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// The queries whose reads are confirmed, with their deadlines.
type Queries<S> = Arc<Mutex<VecDeque<(Time, ReadFn<S>)>>>;

/// What the passes have of the thread. Dropping it ends the thread, and refuses the waiting queries.
pub(super) struct ApplyQueue<S> {
    jobs: Sender<StateJob>,
    queries: Queries<S>,
    /// No query expires before this time.
    pub(super) deadline: Time,
}

pub(super) struct ApplyThread {
    thread: JoinHandle<()>,
    /// Disconnected after the last job.
    is_working: Receiver<()>,
}

pub(super) fn start<S: StateMachine>(
    shared: &Arc<NodeShared<S>>,
    mut state: S,
) -> io::Result<ApplyQueue<S>> {
    let ((jobs, job_receiver), (working, is_working)) = (channel(), channel());
    let queue = ApplyQueue { jobs, queries: Queries::default(), deadline: Time::NEVER };
    let (node, queries) = (Arc::clone(shared), Arc::clone(&queue.queries));
    let builder = thread::Builder::new().name("apply".to_owned()).stack_size(STACK_BYTES);
    let thread = builder.spawn(move || {
        let run_jobs = || job_receiver.iter().for_each(|job| run(&node, &mut state, &queries, job));
        if let Err(why) = catch_panic(run_jobs) {
            log::error!("the node stops: {why}");
            // Programs know a panic of the state machine by this name.
            node.fail(NodeFailure::Panicked { thread: worker::RAFT_THREAD });
        }
        drop(working);
    })?;
    *lock(&shared.apply_thread) = Some(ApplyThread { thread, is_working });
    Ok(queue)
}

fn run<S: StateMachine>(node: &NodeShared<S>, state: &mut S, queries: &Queries<S>, job: StateJob) {
    let pause_at = Instant::now() + TIME_SLICE;
    let should_pause = || pause_at <= Instant::now();
    while job.admits_queries() {
        let Some((_, query)) = lock(queries).pop_front() else { break };
        run_query(state, query);
        if should_pause() {
            break;
        }
    }
    let report = job.run(state, should_pause);
    if let Some(permit) = node.inbox.add_state_event(StateEvent::Report(report)) {
        node.step(permit);
    }
}

/// A panic in a client's query must not end the node. That client just gets no answer.
pub(super) fn run_query<S: StateMachine>(state: &S, query: ReadFn<S>) {
    let state = state.failure().map_or(Ok(state), |_| Err(ReadRefusal::Stopped));
    let _ = catch_unwind(AssertUnwindSafe(|| query(state)));
}

impl<S: StateMachine> ApplyQueue<S> {
    /// Returns the query if `count_max` are waiting.
    pub(super) fn add_query(
        &mut self,
        query: ReadFn<S>,
        deadline: Time,
        count_max: usize,
    ) -> Result<(), ReadFn<S>> {
        let mut queries = lock(&self.queries);
        if count_max <= queries.len() {
            return Err(query);
        }
        self.deadline = self.deadline.min(deadline);
        queries.push_back((deadline, query));
        Ok(())
    }

    /// Removes the queries whose deadline has passed.
    pub(super) fn take_expired(&mut self, now: Time) -> Vec<ReadFn<S>> {
        if now < self.deadline {
            return Vec::new();
        }
        let mut queries = lock(&self.queries);
        let (expired, waiting): (VecDeque<_>, _) =
            queries.drain(..).partition(|(deadline, _)| *deadline <= now);
        *queries = waiting;
        self.deadline = queries.iter().map(|(deadline, _)| *deadline).min().unwrap_or(Time::NEVER);
        expired.into_iter().map(|(_, query)| query).collect()
    }

    pub(super) fn has_queries(&self) -> bool {
        !lock(&self.queries).is_empty()
    }

    pub(super) fn run(&self, job: StateJob) {
        // This fails only after a panic, which ends the node.
        let _ = self.jobs.send(job);
    }
}

impl<S> Drop for ApplyQueue<S> {
    fn drop(&mut self) {
        let queries = std::mem::take(&mut *lock(&self.queries));
        drop(queries);
    }
}

impl<S: StateMachine> NodeShared<S> {
    /// Waits until the state machine is dropped, once the [`ApplyQueue`] is. If a call does not
    /// return, the node has failed, and the thread is left behind.
    pub(super) fn join_apply_thread(&self) {
        let Some(ApplyThread { thread, is_working }) = lock(&self.apply_thread).take() else {
            return;
        };
        if is_working.recv_timeout(STALL_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            let why = format!("a call has not returned for {STALL_TIMEOUT:?}, and still runs");
            log::error!("the state machine is left behind: {why}");
            lock(&self.failure).get_or_insert(NodeFailure::StateMachine(why));
        } else {
            // Only the state machine's `drop` can have panicked.
            let _ = thread.join();
        }
    }
}

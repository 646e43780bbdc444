//! Starts the threads of a node. If a thread panics, the whole node fails, so that no other thread
//! waits forever for results from the dead thread.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, JoinHandle};

use super::events::NodeFailure;
use super::handle::NodeShared;
use crate::state_machine::StateMachine;

/// The names of the raft thread and the WAL (write-ahead log) thread. Other threads sometimes do
/// the work of these two; a panic in that work is still reported under these names.
pub(crate) const RAFT_THREAD: &str = "raft";
pub(crate) const WAL_THREAD: &str = "wal";

/// Starts a thread of a node. If the thread panics, the node fails.
pub(crate) fn spawn<S: StateMachine>(
    shared: &Arc<NodeShared<S>>,
    name: &'static str,
    body: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle<()>> {
    let guard = PanicGuard { shared: Arc::clone(shared), thread: name };
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        // The guard is dropped last, so it reports a panic only after everything that `body` owned
        // has been dropped.
        let _guard = guard;
        body();
    })
}

/// Starts a thread that runs the jobs it is sent, in order, until the sender is dropped. The job
/// queue is unbounded, so the caller must limit how many jobs are in progress.
pub(crate) fn spawn_job_worker<S: StateMachine, J: Send + 'static>(
    shared: &Arc<NodeShared<S>>,
    name: &'static str,
    mut run_job: impl FnMut(J) + Send + 'static,
) -> io::Result<(Sender<J>, JoinHandle<()>)> {
    let (sender, receiver) = channel();
    let thread = spawn(shared, name, move || receiver.into_iter().for_each(&mut run_job))?;
    Ok((sender, thread))
}

/// Makes the node fail if the thread that owns this guard panics.
struct PanicGuard<S: StateMachine> {
    shared: Arc<NodeShared<S>>,
    thread: &'static str,
}

impl<S: StateMachine> Drop for PanicGuard<S> {
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        let failure = NodeFailure::Panicked { thread: self.thread };
        // `fail` only queues an event, and relies on the raft thread to handle it and end the node.
        // If the raft thread itself has panicked, `abandon` ends the node directly.
        if self.thread == RAFT_THREAD {
            self.shared.abandon(failure);
        } else {
            self.shared.fail(failure);
        }
    }
}

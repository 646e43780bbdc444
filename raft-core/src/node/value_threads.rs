//! The two threads for [values](crate::values). One changes files. The other serves peers and takes
//! their answers, so that a repair never waits for a merge.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;

use super::handle::NodeShared;
use super::worker;
use crate::replica::Input;
use crate::state_machine::StateMachine;
use crate::storage::snapshot::SnapshotStore;
use crate::value_job::ValueJob;

/// The queues of the threads, which end when this is dropped.
pub(crate) struct ValueThreads {
    reader: Sender<ValueJob>,
    writer: Sender<ValueJob>,
}

impl ValueThreads {
    /// Starts the threads if the state machine has a value store, and adds them to `threads`.
    pub(crate) fn start<S: StateMachine>(
        shared: &Arc<NodeShared<S>>,
        snapshots: &SnapshotStore,
        stopping: &Arc<AtomicBool>,
        threads: &mut Vec<JoinHandle<()>>,
    ) -> io::Result<Option<ValueThreads>> {
        let Some(packs) = snapshots.packs() else { return Ok(None) };
        let node = Arc::downgrade(shared);
        packs.store().set_waker(move || {
            if let Some(node) = node.upgrade() {
                node.report_results([Input::Wake]);
            }
        });
        let mut spawn = |name| {
            let (snapshots, stopping) = (snapshots.clone(), Arc::clone(stopping));
            let (jobs, thread) =
                worker::spawn_job_worker(shared, name, move |mut job: ValueJob| {
                    while !stopping.load(Ordering::Relaxed) && job.step(&snapshots) {}
                })?;
            threads.push(thread);
            io::Result::Ok(jobs)
        };
        Ok(Some(ValueThreads { reader: spawn("value-reader")?, writer: spawn("value-writer")? }))
    }

    pub(crate) fn run(&self, job: ValueJob) {
        // Sending fails only after a panic of the thread, which ends the node.
        let _ = if job.is_upkeep() { &self.writer } else { &self.reader }.send(job);
    }
}

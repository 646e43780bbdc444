//! The thread that runs the [`Scrubber`], and writes the files of [`trust`] between its steps.

use std::io;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::handle::NodeShared;
use super::{lock, worker};
use crate::integrity::Acknowledged;
use crate::state_machine::StateMachine;
use crate::storage::error::StorageError;
use crate::storage::snapshot::SnapshotStore;
use crate::storage::{Scrubber, trust};
use crate::types::Time;

/// The thread ends when this is dropped, after its last writes.
pub(crate) struct ScrubThread {
    snapshots: SnapshotStore,
    unwritten: Arc<Mutex<Unwritten>>,
    wake: SyncSender<()>,
}

#[derive(Default)]
struct Unwritten {
    table: Option<Acknowledged>,
    distrust: Option<String>,
}

impl ScrubThread {
    pub(crate) fn start<S: StateMachine>(
        shared: &Arc<NodeShared<S>>,
        snapshots: &SnapshotStore,
        interval: Duration,
        threads: &mut Vec<JoinHandle<()>>,
    ) -> io::Result<ScrubThread> {
        let (wake, wakes) = sync_channel(1);
        let thread = ScrubThread { snapshots: snapshots.clone(), unwritten: Arc::default(), wake };
        let (snapshots, unwritten, clock) =
            (snapshots.clone(), Arc::clone(&thread.unwritten), shared.clock);
        let mut scrubber = Scrubber::new(snapshots.clone(), shared.level_mark.clone(), interval);
        let mut step_at = if interval.is_zero() { Time::NEVER } else { clock.now() + interval };
        threads.push(worker::spawn(shared, "scrubber", move || {
            while wakes.recv_timeout(step_at.since(clock.now()))
                != Err(RecvTimeoutError::Disconnected)
            {
                let Unwritten { table, distrust } = std::mem::take(&mut *lock(&unwritten));
                distrust.inspect(|why| trust::distrust(snapshots.disk(), why));
                table.inspect(|table| trust::store_acknowledged(snapshots.disk(), table));
                if step_at <= clock.now() {
                    let pause = scrubber.step();
                    step_at = clock.now() + pause;
                }
            }
        })?);
        Ok(thread)
    }

    pub(crate) fn store(&self, table: Acknowledged) {
        lock(&self.unwritten).table = Some(table);
        let _ = self.wake.try_send(());
    }

    /// Marks the directory, and returns the error with which the node fails.
    pub(crate) fn distrust(&self, why: &str) -> StorageError {
        lock(&self.unwritten).distrust = Some(why.to_owned());
        let _ = self.wake.try_send(());
        trust::error(self.snapshots.disk(), why)
    }
}

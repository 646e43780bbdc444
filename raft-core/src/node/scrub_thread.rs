//! The thread that runs the [`Scrubber`]. Between its steps, it looks for deleted files, and writes
//! those of [`trust`].

use std::io;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::events::NodeFailure;
use super::handle::NodeShared;
use super::{lock, worker};
use crate::integrity::Acknowledged;
use crate::state_machine::StateMachine;
use crate::storage::error::StorageError;
use crate::storage::presence::check_presence;
use crate::storage::snapshot::SnapshotStore;
use crate::storage::{Scrubber, trust};
use crate::types::Time;

const PRESENCE_INTERVAL: Duration = Duration::from_secs(1);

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

impl<S: StateMachine> NodeShared<S> {
    pub(crate) fn check_presence(&self) {
        let is_only_copy = lock(&self.status).core.membership.voters().len() == 1;
        if let Some(snapshots) = self.snapshots.get()
            && let Err(error) = check_presence(snapshots, &self.level_mark, is_only_copy)
        {
            self.fail(NodeFailure::Storage(error));
        }
    }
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
        let (node, mut check_at) = (Arc::clone(shared), clock.now());
        let _ = shared.snapshots.set(snapshots.clone());
        threads.push(worker::spawn(shared, "scrubber", move || {
            let mut stored = trust::load_acknowledged(snapshots.disk()).ok().flatten();
            while wakes.recv_timeout(step_at.min(check_at).since(clock.now()))
                != Err(RecvTimeoutError::Disconnected)
            {
                let Unwritten { table, distrust } = std::mem::take(&mut *lock(&unwritten));
                distrust.inspect(|why| trust::distrust(snapshots.disk(), why));
                let mut is_due = table.is_some();
                stored = table.or(stored);
                if check_at <= clock.now() {
                    node.check_presence();
                    check_at = clock.now() + PRESENCE_INTERVAL;
                    is_due |= trust::lacks_acknowledged(snapshots.disk());
                }
                if let Some(table) = stored.as_ref().filter(|_| is_due) {
                    trust::store_acknowledged(snapshots.disk(), table);
                }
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

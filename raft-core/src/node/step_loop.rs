//! The step loop. One iteration is called a *pass*. A pass takes the waiting events, feeds them to
//! the replica (the node's Raft logic), and hands the resulting work to other threads. The
//! *stepper* is the object that owns the replica and does all this.
//!
//! Only the thread that holds the `StepPermit` may run a pass. The thread that delivers an event
//! runs the pass itself if the permit is free. Otherwise the node's own *raft thread* runs a pass
//! afterwards.
//!
//! Waking a thread takes longer than most passes. So a thread that has read a message from its
//! socket, or has synced the log, does not wake another thread to handle that event, but runs the
//! pass itself. The raft thread wakes at deadlines, and handles events that arrived while another
//! thread ran a pass. A pass never blocks, so its thread can soon return to its own work.
//!
//! Two kinds of threads only queue their events, and let the raft thread run the pass:
//!
//! - Snapshot threads ([`Inbox::hand_off`]), so that no other thread ever has to wait for a
//!   snapshot thread to release the permit.
//! - Application threads that call the library, because they might hold a lock that a pass needs.
//!
//! With [`NodeOptions::step_on_caller`], the application promises that its threads hold no such
//! locks. A caller that gets the permit then runs the pass itself. But if other requests are
//! waiting, it leaves the pass to the raft thread, so that it can submit more in the meantime.
//!
//! [`Inbox::hand_off`]: super::inbox::Inbox::hand_off
//! [`NodeOptions::step_on_caller`]: super::NodeOptions::step_on_caller

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::events::NodeFailure;
use super::handle::NodeShared;
use super::inbox::{BatchThreshold, PassResult, StepPermit};
use super::wal::WalWriter;
use super::{lock, worker};
use crate::state_machine::StateMachine;
use crate::types::Time;

/// The raft thread: runs passes until the node has stopped or failed. The first pass uses `permit`.
pub(crate) fn run<S: StateMachine>(shared: &NodeShared<S>, mut permit: StepPermit) {
    while !shared.step(permit).is_last_pass {
        permit = shared.inbox.wait_for_permit();
    }
    // No other thread gets a permit any more. If a pass has panicked, the stepper was dropped
    // already, so there is nothing left to shut down.
    let stepper = lock(&shared.stepper).take();
    if let Some(stepper) = stepper {
        stepper.shut_down();
    }
}

impl<S: StateMachine> NodeShared<S> {
    /// Runs a pass. If the pass produced writes, wakes the WAL (write-ahead log) thread for them.
    pub(crate) fn step(&self, permit: StepPermit) -> PassResult {
        let result = self.run_pass(permit);
        if result.has_writes {
            self.wal_queue.wake();
        }
        result
    }

    /// Runs a pass, writes and syncs the log, and reports the sync to the replica in another pass.
    /// Repeats until there is nothing to write or another thread has the permit.
    ///
    /// If the last sync was slow, this method leaves the writing to the WAL thread and returns. The
    /// calling thread can then receive more messages instead of waiting for a slow disk.
    pub(crate) fn step_and_sync(&self, permit: StepPermit) {
        let mut next_permit = Some(permit);
        while let Some(permit) = next_permit {
            if !self.run_pass(permit).has_writes {
                return;
            }
            // If another thread holds the writer, that thread's batch might not include the writes
            // of this pass. So wake the WAL thread to write them next.
            let writer = self.wal_writer.try_lock().ok();
            let Some(mut writer) =
                writer.filter(|it| it.as_ref().is_none_or(WalWriter::syncs_quickly))
            else {
                return self.wal_queue.wake();
            };
            let write_results = self.write_log(&mut writer);
            // Queue the results while still holding the writer, so that the replica learns of
            // synced writes in order.
            next_permit = self.inbox.add_io_results(write_results);
        }
    }

    fn run_pass(&self, permit: StepPermit) -> PassResult {
        // This never blocks: only the thread with the permit locks the stepper.
        let mut stepper = lock(&self.stepper);
        let result_or_panic =
            stepper.as_mut().map(|it| catch_unwind(AssertUnwindSafe(|| it.run_pass())));
        let result = match result_or_panic {
            Some(Ok(result)) => result,
            // The node has failed. Dropping the stepper ends the node's other threads. The panic is
            // not propagated, because the calling thread might have nothing to do with the failure.
            Some(Err(_)) => {
                drop(stepper.take());
                self.abandon(NodeFailure::Panicked { thread: worker::RAFT_THREAD });
                LAST_PASS_RESULT
            }
            None => LAST_PASS_RESULT,
        };
        drop(stepper);
        self.inbox.release(permit, result);
        result
    }
}

/// The result of a pass on a failed or stopped node. Afterwards only the raft thread gets the
/// permit, and that thread then exits.
const LAST_PASS_RESULT: PassResult = PassResult {
    has_writes: false,
    batch_threshold: BatchThreshold::NONE,
    next_pass_at: Time(0),
    is_stopping: true,
    is_last_pass: true,
};

//! The step loop. One run of it is called a *pass*: it takes the waiting events, steps the replica,
//! and hands out the resulting work. Only the thread that holds the `StepPermit` may run a pass.
//! The thread that delivers an event runs the pass itself if the permit is free. Otherwise the
//! node's own *raft thread* runs a pass afterwards.
//!
//! Waking a thread takes longer than most passes. So a thread that has read a message from its
//! socket, or has synced the log, does not wake another thread to handle that event, but runs the
//! pass itself. The raft thread wakes at deadlines, and handles what arrived during the pass of
//! another thread. A pass never waits, so the thread that runs it soon continues with its own work.
//!
//! Snapshot threads leave their passes to the raft thread ([`Inbox::hand_off`]), so that no other
//! thread ever has to wait for a snapshot thread. Callers of the library also leave their passes to
//! the raft thread, because they might hold locks that a pass takes. With
//! [`NodeOptions::step_on_caller`] the program promises that its callers hold no such locks: then a
//! caller whose request is the only one waiting runs the pass itself. If several requests are
//! waiting, the pass is still left to the raft thread, so that the caller can submit more requests
//! in the meantime.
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

/// The raft thread: runs passes, starting with the one for `permit`, until the node has stopped or
/// failed.
pub(crate) fn run<S: StateMachine>(shared: &NodeShared<S>, mut permit: StepPermit) {
    while !shared.step(permit).is_last {
        permit = shared.inbox.wait_for_permit();
    }
    // No other thread gets a permit any more. If a pass has panicked, the stepper was dropped
    // already, so there is nothing left to end.
    let stepper = lock(&shared.stepper).take();
    if let Some(stepper) = stepper {
        stepper.end();
    }
}

impl<S: StateMachine> NodeShared<S> {
    /// Runs a pass, and leaves its writes to the WAL thread.
    pub(crate) fn step(&self, permit: StepPermit) -> PassResult {
        let result = self.pass(permit);
        if result.has_writes {
            self.wal.wake();
        }
        result
    }

    /// Runs a pass, writes and syncs the log, and reports the sync to the replica in another pass.
    /// Repeats until there is nothing to write or another thread has the permit. The calling thread
    /// waits for the disk only if the last sync was fast; otherwise the WAL thread writes, and the
    /// calling thread can receive more messages in the meantime.
    pub(crate) fn step_and_sync(&self, permit: StepPermit) {
        let mut next = Some(permit);
        while let Some(permit) = next {
            if !self.pass(permit).has_writes {
                return;
            }
            // If another thread holds the writer, its batch might not include our writes, so wake
            // the WAL thread to write them next.
            let writer = self.wal_writer.try_lock().ok();
            let Some(mut writer) =
                writer.filter(|it| it.as_ref().is_none_or(WalWriter::syncs_quickly))
            else {
                return self.wal.wake();
            };
            let inputs = self.write_log(&mut writer);
            // Queue the results while still holding the writer, so that the replica learns of
            // synced writes in order.
            next = self.inbox.add_results(inputs);
        }
    }

    fn pass(&self, permit: StepPermit) -> PassResult {
        // This never blocks: only the thread with the permit locks the stepper.
        let mut stepper = lock(&self.stepper);
        let result_or_panic =
            stepper.as_mut().map(|it| catch_unwind(AssertUnwindSafe(|| it.pass())));
        let result = match result_or_panic {
            Some(Ok(result)) => result,
            // The node has failed. Dropping the stepper ends the node's other threads. The panic is
            // not propagated, because the calling thread might have nothing to do with the failure.
            Some(Err(_)) => {
                drop(stepper.take());
                self.abandon(NodeFailure::Panicked { thread: worker::RAFT });
                LAST_PASS
            }
            None => LAST_PASS,
        };
        drop(stepper);
        self.inbox.release(permit, result);
        result
    }
}

/// The result of a pass on a failed or stopped node. Afterwards only the raft thread gets the
/// permit, and that thread then exits.
const LAST_PASS: PassResult = PassResult {
    has_writes: false,
    threshold: BatchThreshold::NONE,
    due: Time(0),
    is_stopping: true,
    is_last: true,
};

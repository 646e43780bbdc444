//! Applies committed entries, and takes the results of the other calls into the state machine.

use std::mem;

use super::Replica;
use super::state_job::{Done, Task, apply_entry};
use crate::proposals::UnknownOutcomeCause;
use crate::state_machine::{Malformed, StateMachine};
use crate::types::LogPosition;

impl<S: StateMachine> Replica<S> {
    /// Applies the committed entries, and begins to restore a snapshot if the core asks for that.
    /// Also hands the core's answers about membership changes to `self.requests`, which holds back
    /// the answer to an accepted change until the change's log entry is applied.
    pub(super) fn apply_and_restore(&mut self) {
        // An answer whose entry is applied already must go out now, because no later call of
        // `apply` would release it. Entries that a snapshot covers count as applied. So use the
        // core's applied index: our own does not include them until the restore has ended.
        let core_applied = self.cx.raft.log().applied();
        let effects = self.cx.raft.effects_mut();
        for (id, result) in effects.membership_changes.drain(..) {
            self.requests.membership_changes.record_core_answer(id, result, core_applied);
        }
        if let Some(meta) = effects.restore.take() {
            self.begin_restore(meta);
        } else if self.calls.is_apply_due(&self.cx) {
            self.apply_now();
        }
    }

    /// Does what a job for [`Task::Apply`] does, but allocates nothing.
    fn apply_now(&mut self) {
        let mut entries = mem::take(&mut self.cx.raft.effects_mut().apply);
        self.calls.copy_applicable(&self.cx, &mut entries);
        for entry in entries.drain(..) {
            match apply_entry(self.calls.state_mut().as_mut().expect("the state is here"), &entry) {
                Ok(reply) => self.record_applied(entry.position, reply),
                Err(why) => return self.end_if_failed(Some(why)),
            }
        }
        self.cx.raft.effects_mut().apply = entries;
    }

    fn record_applied(&mut self, position: LogPosition, reply: Option<S::Reply>) {
        assert!(
            position.index == self.cx.applied.next(),
            "cannot apply {position} directly after {}",
            self.cx.applied
        );
        self.cx.applied = position.index;
        self.cx.raft.mark_applied(position.index);
        self.requests.record_applied(position, reply, &mut self.work);
    }

    /// Runs the task now, or queues it.
    pub(super) fn call_state(&mut self, task: Task) {
        if let Some(done) = self.calls.call(task) {
            self.finish_task(done);
            self.check_state();
        }
    }

    pub(super) fn finish_task(&mut self, done: Done<S::Reply>) {
        match done {
            Done::Applied(entries) => {
                entries.into_iter().for_each(|(at, reply)| self.record_applied(at, reply));
            }
            Done::Restored(position, step, result) => self.record_restored(position, &step, result),
            Done::Snapshot(job) => self.work.snapshot_job = Some(job),
            Done::SnapshotConfirmed => self.snapshots.is_confirmed = true,
            Done::Classified(priorities) => {
                if let Some(append) = self.calls.record_priorities(self.cx.now, &priorities) {
                    self.receive(append);
                }
            }
            Done::Nothing => {}
        }
    }

    /// Called in each pass.
    pub(super) fn check_state(&mut self) {
        if !self.calls.are_deferred() {
            return self.end_if_failed(self.state().failure().cloned());
        }
        let has_backlog = self.has_backlog(self.cx.raft.log().committed());
        self.calls.check_stall(&mut self.cx, has_backlog);
    }

    pub(super) fn end_if_failed(&mut self, failure: Option<Malformed>) {
        if failure.is_some() && !self.has_ended() {
            self.calls.failure = failure;
            self.end(UnknownOutcomeCause::Failed);
        }
    }
}

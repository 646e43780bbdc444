//! How a replica calls its state machine. By default it makes each call at once, which suits a state
//! that never blocks. With *deferred* calls it makes none, and hands out one [`StateJob`] at a time.
//! Consensus then goes on however long a call takes, under these rules:
//!
//! - An entry counts as applied when its job is finished.
//! - A leader whose job takes [`STALL_TIMEOUT`] hands over to a voter that has applied more.
//! - A node takes no new commands while too many wait to be applied, or for a snapshot that fails.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::time::Duration;

use bytes::Bytes;
use twox_hash::XxHash64;

use super::Replica;
use super::state_job::{Done, Facts, StateJob, StateReport, Task, apply_entry};
use crate::message::Message;
use crate::proposals::UnknownOutcomeCause;
use crate::state_machine::{Malformed, RestoreStep, SpacePriority, StateMachine};
use crate::types::{Entry, Index, Time};

/// A call that takes this long might never return.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between two attempts of a stalled leader to hand over.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(1);

/// An idle state is asked this often whether it has failed, in a pass that runs anyway.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the priority of a command is kept, so that its next attempt finds it.
const PRIORITY_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct DeferredCalls {
    facts: Facts,
    /// They come before everything else: at most a snapshot, its confirmation, and two steps of a
    /// restore.
    tasks: VecDeque<Task>,
    /// When the job under way was handed out.
    busy_since: Option<Time>,
    idle_since: Time,
    /// Queries, priorities and entries take turns.
    last_turn: usize,
    hand_over_at: Option<Time>,
    /// When the source of a snapshot was asked for a piece that it has not returned yet.
    source_busy_since: Option<Time>,
    /// A backlog is reported again after this time.
    backlog_note_at: Time,
    /// By the hash of the command; `None` while the state has not answered.
    priorities: BTreeMap<u64, Option<SpacePriority>>,
    priorities_expire_at: Time,
    unclassified: Vec<Bytes>,
    unclassified_bytes: u64,
    /// An append that waits for the priorities of its commands.
    held_append: Option<Message>,
}

impl<S: StateMachine> Replica<S> {
    /// Makes a new replica hand out its calls as jobs.
    pub(crate) fn defer_state_calls(&mut self) {
        let facts = Facts::of(self.state());
        self.deferred = Some(Box::new(DeferredCalls { facts, ..DeferredCalls::default() }));
    }

    /// The state, for whoever runs the jobs.
    pub(crate) fn deferred_state(&mut self) -> &mut Option<S> {
        assert!(self.deferred.is_some(), "the replica calls its state itself");
        &mut self.state
    }

    /// The next job, unless one is under way. Call it after each `take_work`.
    pub(crate) fn take_state_job(&mut self, has_queries: bool) -> Option<StateJob> {
        if self.has_ended() || self.deferred.as_ref()?.busy_since.is_some() {
            return None;
        }
        let task = self.next_task(has_queries)?;
        self.deferred.as_mut()?.busy_since = Some(self.now);
        let is_state_whole =
            !self.is_restoring() || matches!(task, Task::Restore(_, RestoreStep::End));
        Some(StateJob { task, is_state_whole })
    }

    fn next_task(&mut self, has_queries: bool) -> Option<Task> {
        let (applied, applicable) = (self.applied, self.applicable());
        let may_query = has_queries && !self.is_restoring();
        let calls = self.deferred.as_mut()?;
        if let Some(task) = calls.tasks.pop_front() {
            return Some(task);
        }
        for _ in 0..3 {
            calls.last_turn = (calls.last_turn + 1) % 3;
            match calls.last_turn {
                0 if may_query => return Some(Task::Queries),
                1 if !calls.unclassified.is_empty() => {
                    calls.unclassified_bytes = 0;
                    return Some(Task::Classify(mem::take(&mut calls.unclassified)));
                }
                2 if applied < applicable => {
                    let mut entries = Vec::new();
                    self.copy_applicable(&mut entries);
                    return Some(Task::Apply(entries));
                }
                _ => {}
            }
        }
        (calls.idle_since + POLL_INTERVAL <= self.now).then_some(Task::Poll)
    }

    /// Takes the result of the job under way, like an input.
    pub(crate) fn finish_state_job(&mut self, now: Time, report: StateReport<S::Reply>) {
        self.now = self.now.max(now);
        let calls = self.deferred.as_mut().expect("only a deferred call has a report");
        assert!(calls.busy_since.take().is_some(), "no job is under way");
        (calls.idle_since, calls.hand_over_at) = (self.now, None);
        calls.facts = report.facts.unwrap_or(calls.facts);
        if calls.priorities_expire_at <= self.now {
            calls.priorities.retain(|_, priority| priority.is_none());
        }
        if !self.has_ended() {
            self.finish_task(report.done);
        }
        self.end_if_failed(report.failure);
    }

    /// Runs the task now, or queues it.
    pub(super) fn call_state(&mut self, task: Task) {
        if let Some(calls) = &mut self.deferred {
            return calls.tasks.push_back(task);
        }
        let done = task.run(self.state.as_mut().expect("the state is here"), || false);
        self.finish_task(done);
        self.check_state();
    }

    fn finish_task(&mut self, done: Done<S::Reply>) {
        match done {
            Done::Applied(entries) => {
                entries.into_iter().for_each(|(at, reply)| self.record_applied(at, reply));
            }
            Done::Restored(position, step, result) => self.record_restored(position, &step, result),
            Done::Snapshot(job) => self.work.snapshot_job = Some(job),
            Done::SnapshotConfirmed => self.is_snapshot_confirmed = true,
            Done::Classified(priorities) => {
                let calls = self.deferred.as_mut().expect("only a deferred call classifies");
                if calls.priorities_expire_at <= self.now {
                    calls.priorities_expire_at = self.now + PRIORITY_LIFETIME;
                }
                calls.priorities.extend(priorities.iter().map(|(it, why)| (hash(it), Some(*why))));
                calls.held_append.take().into_iter().for_each(|message| self.receive(message));
            }
            Done::Nothing => {}
        }
    }

    // Entries.

    /// The last entry that the state may apply now.
    pub(super) fn applicable(&self) -> Index {
        let log = self.raft.log();
        if self.raft.is_restoring() {
            self.applied
        } else if self.is_state_kept {
            // Otherwise a crash could leave the state ahead of the log.
            log.committed().min(log.durable())
        } else {
            log.committed()
        }
    }

    fn copy_applicable(&self, entries: &mut Vec<Entry>) {
        let (log, bytes_max) = (self.raft.log(), self.raft.config().apply_bytes_max);
        log.copy_entries(self.applied.next(), self.applicable(), bytes_max, entries);
    }

    /// Whether the replica has entries to apply by itself.
    pub(super) fn is_apply_due(&self) -> bool {
        self.deferred.is_none() && self.applied < self.applicable()
    }

    /// Does what a job for [`Task::Apply`] does, but allocates nothing.
    pub(super) fn apply_now(&mut self) {
        let mut entries = mem::take(&mut self.raft.effects_mut().apply);
        self.copy_applicable(&mut entries);
        for entry in entries.drain(..) {
            match apply_entry(self.state.as_mut().expect("the state is here"), &entry) {
                Ok(reply) => self.record_applied(entry.position, reply),
                Err(why) => return self.end_if_failed(Some(why)),
            }
        }
        self.raft.effects_mut().apply = entries;
    }

    /// Whether the log holds as much as it may of what the state has not applied, or of what no
    /// snapshot can cover. A full disk is a bound of its own, and may need commands to get free.
    pub(super) fn has_backlog(&self, last: Index) -> bool {
        if self.deferred.is_none() {
            return false;
        }
        let (log, config) = (self.raft.log(), self.raft.config());
        let exceeds = |first, bytes: u64| {
            bytes.saturating_add(config.uncommitted_bytes_max) < self.bytes_between(first, last)
        };
        let interval_bytes = config.snapshot_bytes.max(log.snapshot().body_bytes);
        log.applied() < log.committed() && exceeds(log.applied(), 0)
            || self.has_failed_snapshot()
                && exceeds(log.snapshot().position.index, interval_bytes)
                && self.disk_usage().is_none_or(|it| it.admits_proposal(SpacePriority::Ordinary, 0))
    }

    /// Whether the last snapshot has failed or hangs, so that the log is bounded until one succeeds.
    pub(super) fn has_failed_snapshot(&self) -> bool {
        self.deferred.as_ref().is_some_and(|calls| {
            self.failed_after_snapshot == Some(self.raft.newest_snapshot())
                || calls.source_busy_since.is_some_and(|since| since + STALL_TIMEOUT <= self.now)
        })
    }

    pub(crate) fn set_source_busy_since(&mut self, since: Option<Time>) {
        self.deferred.iter_mut().for_each(|calls| calls.source_busy_since = since);
    }

    // Failures and stalls.

    /// Called in each pass.
    pub(super) fn check_state(&mut self) {
        let id = self.raft.id();
        let has_backlog = self.has_backlog(self.raft.log().committed());
        let Some(calls) = &mut self.deferred else {
            return self.end_if_failed(self.state().failure().cloned());
        };
        if has_backlog && calls.backlog_note_at <= self.now {
            calls.backlog_note_at = self.now + STALL_TIMEOUT;
            log::warn!("{id} takes no commands: too many wait to be applied, or for a snapshot");
        }
        let Some(busy_since) = calls.busy_since else { return };
        if self.now < calls.hand_over_at.unwrap_or(busy_since + STALL_TIMEOUT) {
            return;
        }
        if calls.hand_over_at.replace(self.now + HAND_OVER_INTERVAL).is_none() {
            log::warn!("the state machine of {id} has not returned for {STALL_TIMEOUT:?}");
        }
        self.raft.advance_to(self.now);
        self.raft.hand_over_to_better_state();
    }

    pub(super) fn end_if_failed(&mut self, failure: Option<Malformed>) {
        if failure.is_some() && !self.has_ended() {
            self.state_failure = failure;
            self.end(UnknownOutcomeCause::Failed);
        }
    }

    /// Why the state machine has ended the replica: its [`failure`](StateMachine::failure), or an
    /// [`applied_position`](StateMachine::applied_position) that does not fit the log.
    pub fn state_failure(&self) -> Option<&Malformed> {
        self.state_failure.as_ref()
    }

    pub(crate) fn has_state_job(&self) -> bool {
        self.deferred.as_ref().is_some_and(|it| it.busy_since.is_some())
    }

    /// Call this after the last piece of a snapshot, and publish the file only once it is
    /// [confirmed](Replica::take_snapshot_confirmation). A source that has ended early might say so
    /// only through [`StateMachine::failure`].
    pub(crate) fn confirm_snapshot(&mut self) {
        if !self.has_ended() {
            self.call_state(Task::ConfirmSnapshot);
        }
    }

    pub(crate) fn take_snapshot_confirmation(&mut self) -> bool {
        mem::take(&mut self.is_snapshot_confirmed) && !self.has_ended()
    }

    // What the state says about itself.

    pub(super) fn snapshot_bytes(&self) -> Option<u64> {
        self.fact(|it| it.snapshot_bytes, S::snapshot_bytes)
    }

    pub(super) fn shares_acknowledgements(&self) -> bool {
        self.fact(|it| it.shares_acknowledgements, S::shares_acknowledgements)
    }

    pub(super) fn is_short_of_memory(&self) -> bool {
        self.fact(|it| it.is_short_of_memory, S::is_short_of_memory)
    }

    fn fact<T>(&self, known: impl Fn(&Facts) -> T, ask: impl Fn(&S) -> T) -> T {
        self.deferred.as_ref().map_or_else(|| ask(self.state()), |it| known(&it.facts))
    }

    /// `None` until the state has answered [`ask_priority`](Replica::ask_priority).
    pub(super) fn priority_of(&self, command: &Bytes) -> Option<SpacePriority> {
        match &self.deferred {
            None => Some(self.state().space_priority(command)),
            Some(calls) => *calls.priorities.get(&hash(command))?,
        }
    }

    /// Does nothing if too many commands wait for their priority.
    pub(super) fn ask_priority(&mut self, command: &Bytes) {
        let Some(calls) = &mut self.deferred else { return };
        if calls.unclassified_bytes <= self.raft.config().append_bytes_max
            && !calls.priorities.contains_key(&hash(command))
        {
            calls.priorities.insert(hash(command), None);
            calls.unclassified_bytes += command.len() as u64;
            calls.unclassified.push(command.clone());
        }
    }

    /// The append is received again after the next priorities have arrived.
    pub(super) fn hold_append(&mut self, message: &Message) {
        if let Some(calls) = &mut self.deferred {
            calls.held_append.get_or_insert_with(|| message.clone());
        }
    }
}

fn hash(command: &Bytes) -> u64 {
    XxHash64::oneshot(0, command)
}

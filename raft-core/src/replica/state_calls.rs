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

use super::context::Context;
use super::state_job::{Done, Facts, StateJob, Task};
use crate::message::Message;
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

pub(super) struct StateCalls<S> {
    /// `None` if another thread has it.
    state: Option<S>,
    deferred: Option<Box<DeferredCalls>>,
    /// Whether the state keeps itself on disk.
    is_state_kept: bool,
    /// Why the state has ended the replica.
    pub failure: Option<Malformed>,
}

#[derive(Default)]
struct DeferredCalls {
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

impl<S: StateMachine> StateCalls<S> {
    pub fn new(state: S) -> StateCalls<S> {
        let is_state_kept = state.applied_position().is_some();
        StateCalls { state: Some(state), deferred: None, is_state_kept, failure: None }
    }

    /// Makes a new replica hand out its calls as jobs.
    pub fn defer(&mut self) {
        let facts = Facts::of(self.state());
        self.deferred = Some(Box::new(DeferredCalls { facts, ..DeferredCalls::default() }));
    }

    pub fn are_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    pub fn state(&self) -> &S {
        self.state.as_ref().expect("the state is on another thread")
    }

    /// The place of the state, from which another thread may take it.
    pub fn state_mut(&mut self) -> &mut Option<S> {
        &mut self.state
    }

    /// Runs the task now, or queues it.
    pub fn call(&mut self, task: Task) -> Option<Done<S::Reply>> {
        if let Some(calls) = &mut self.deferred {
            calls.tasks.push_back(task);
            return None;
        }
        Some(task.run(self.state.as_mut().expect("the state is here"), || false))
    }

    // Jobs.

    pub fn has_job(&self) -> bool {
        self.deferred.as_ref().is_some_and(|it| it.busy_since.is_some())
    }

    /// The next job, unless one is under way.
    pub fn take_job(
        &mut self,
        cx: &Context,
        is_restoring: bool,
        has_queries: bool,
    ) -> Option<StateJob> {
        if self.deferred.as_ref()?.busy_since.is_some() {
            return None;
        }
        let task = self.next_task(cx, has_queries && !is_restoring)?;
        self.deferred.as_mut()?.busy_since = Some(cx.now);
        let is_state_whole = !is_restoring || matches!(task, Task::Restore(_, RestoreStep::End));
        Some(StateJob { task, is_state_whole })
    }

    fn next_task(&mut self, cx: &Context, may_query: bool) -> Option<Task> {
        let applicable = self.applicable(cx);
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
                2 if cx.applied < applicable => {
                    let mut entries = Vec::new();
                    self.copy_applicable(cx, &mut entries);
                    return Some(Task::Apply(entries));
                }
                _ => {}
            }
        }
        (calls.idle_since + POLL_INTERVAL <= cx.now).then_some(Task::Poll)
    }

    pub fn finish_job(&mut self, now: Time, facts: Option<Facts>) {
        let calls = self.deferred.as_mut().expect("only a deferred call has a report");
        assert!(calls.busy_since.take().is_some(), "no job is under way");
        (calls.idle_since, calls.hand_over_at) = (now, None);
        calls.facts = facts.unwrap_or(calls.facts);
        if calls.priorities_expire_at <= now {
            calls.priorities.retain(|_, priority| priority.is_none());
        }
    }

    // Entries.

    /// The last entry that the state may apply now.
    fn applicable(&self, cx: &Context) -> Index {
        let log = cx.raft.log();
        if cx.raft.is_restoring() {
            cx.applied
        } else if self.is_state_kept {
            // Otherwise a crash could leave the state ahead of the log.
            log.committed().min(log.durable())
        } else {
            log.committed()
        }
    }

    pub fn copy_applicable(&self, cx: &Context, entries: &mut Vec<Entry>) {
        let (log, bytes_max) = (cx.raft.log(), cx.raft.config().apply_bytes_max);
        log.copy_entries(cx.applied.next(), self.applicable(cx), bytes_max, entries);
    }

    /// Whether the replica has entries to apply by itself.
    pub fn is_apply_due(&self, cx: &Context) -> bool {
        self.deferred.is_none() && cx.applied < self.applicable(cx)
    }

    // Stalls.

    pub fn set_source_busy_since(&mut self, since: Option<Time>) {
        self.deferred.iter_mut().for_each(|calls| calls.source_busy_since = since);
    }

    pub fn is_source_stalled(&self, now: Time) -> bool {
        let since = self.deferred.as_ref().and_then(|calls| calls.source_busy_since);
        since.is_some_and(|since| since + STALL_TIMEOUT <= now)
    }

    /// Called in each pass.
    pub fn check_stall(&mut self, cx: &mut Context, has_backlog: bool) {
        let Some(calls) = &mut self.deferred else { return };
        let (id, now) = (cx.raft.id(), cx.now);
        if has_backlog && calls.backlog_note_at <= now {
            calls.backlog_note_at = now + STALL_TIMEOUT;
            log::warn!("{id} takes no commands: too many wait to be applied, or for a snapshot");
        }
        let Some(busy_since) = calls.busy_since else { return };
        if now < calls.hand_over_at.unwrap_or(busy_since + STALL_TIMEOUT) {
            return;
        }
        if calls.hand_over_at.replace(now + HAND_OVER_INTERVAL).is_none() {
            log::warn!("the state machine of {id} has not returned for {STALL_TIMEOUT:?}");
        }
        cx.raft.advance_to(now);
        cx.raft.hand_over_to_better_state();
    }

    // What the state says about itself.

    pub fn snapshot_bytes(&self) -> Option<u64> {
        self.fact(|it| it.snapshot_bytes, S::snapshot_bytes)
    }

    /// The level after the last job; 0 if calls are not deferred.
    pub fn reported_level(&self) -> u32 {
        self.deferred.as_ref().map_or(0, |it| it.facts.level)
    }

    pub fn is_short_of_memory(&self) -> bool {
        self.fact(|it| it.is_short_of_memory, S::is_short_of_memory)
    }

    fn fact<T>(&self, known: impl Fn(&Facts) -> T, ask: impl Fn(&S) -> T) -> T {
        self.deferred.as_ref().map_or_else(|| ask(self.state()), |it| known(&it.facts))
    }

    /// `None` until the state has answered [`ask_priority`](Self::ask_priority).
    pub fn priority_of(&self, command: &Bytes) -> Option<SpacePriority> {
        match &self.deferred {
            None => Some(self.state().space_priority(command)),
            Some(calls) => *calls.priorities.get(&hash(command))?,
        }
    }

    /// Does nothing if too many commands wait for their priority.
    pub fn ask_priority(&mut self, cx: &Context, command: &Bytes) {
        let Some(calls) = &mut self.deferred else { return };
        if calls.unclassified_bytes <= cx.raft.config().append_bytes_max
            && !calls.priorities.contains_key(&hash(command))
        {
            calls.priorities.insert(hash(command), None);
            calls.unclassified_bytes += command.len() as u64;
            calls.unclassified.push(command.clone());
        }
    }

    /// The append is received again after the next priorities have arrived.
    pub fn hold_append(&mut self, message: &Message) {
        if let Some(calls) = &mut self.deferred {
            calls.held_append.get_or_insert_with(|| message.clone());
        }
    }

    /// Returns the append that has waited for them.
    pub fn record_priorities(
        &mut self,
        now: Time,
        priorities: &[(Bytes, SpacePriority)],
    ) -> Option<Message> {
        let calls = self.deferred.as_mut().expect("only a deferred call classifies");
        if calls.priorities_expire_at <= now {
            calls.priorities_expire_at = now + PRIORITY_LIFETIME;
        }
        calls.priorities.extend(priorities.iter().map(|(it, why)| (hash(it), Some(*why))));
        calls.held_append.take()
    }
}

fn hash(command: &Bytes) -> u64 {
    XxHash64::oneshot(0, command)
}

//! The replica's part of [`crate::values`]. It decides, and [`ValueJob`]s touch the disk.
//!
//! ```text
//! fetch      asks peers for the wanted values, be it for a repair or for a snapshot
//! transfer   holds back a received snapshot until its values are durable, and pins one that is sent
//! collect    says when packs are merged and removed, and when that takes a snapshot
//! ```

mod collect;
mod fetch;
mod transfer;

use std::mem;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use self::collect::Collector;
use self::fetch::Fetcher;
use self::transfer::Transfers;
use super::Replica;
use crate::consensus::Raft;
use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::side_message::SideMessage;
use crate::state_machine::StateMachine;
use crate::types::{LogPosition, Time};
use crate::value_job::{Report, Task, ValueJob};
use crate::values::{ValueMessage, ValuePin, ValueStore, lock};

/// How often the store is looked at: references are dropped on any thread, without notice.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most requests that wait for the disk, and the most answers. Further ones are dropped.
const WAITING_MESSAGES_MAX: usize = 32;

pub(super) struct Values {
    store: ValueStore,
    poll_at: Time,
    jobs: Vec<ValueJob>,
    reports: Arc<Mutex<Vec<Report>>>,
    send: Vec<Message>,
    serving_count: usize,
    accepting_count: usize,
    fetcher: Fetcher,
    transfers: Transfers,
    collector: Collector,
}

impl<S: StateMachine> Replica<S> {
    /// Makes the replica look after its value files. `found` comes from `SnapshotStore::open_values`.
    #[doc(hidden)]
    pub fn keep_values(&mut self, found: ValuePin) {
        let store = found.store().clone();
        let is_empty = store.table().is_empty();
        self.values = Some(Box::new(Values {
            poll_at: if is_empty { Time::NEVER } else { self.now },
            store,
            jobs: Vec::new(),
            reports: Arc::default(),
            send: Vec::new(),
            serving_count: 0,
            accepting_count: 0,
            fetcher: Fetcher::default(),
            transfers: Transfers::new(found),
            collector: Collector::default(),
        }));
    }

    /// The jobs that belong to the last [`take_work`](Replica::take_work).
    #[doc(hidden)]
    pub fn take_value_jobs(&mut self) -> Vec<ValueJob> {
        let values = self.values.as_mut().filter(|_| self.end_cause.is_none());
        values.map(|it| mem::take(&mut it.jobs)).unwrap_or_default()
    }

    pub(super) fn lacks_values(&self) -> bool {
        self.values.as_ref().is_some_and(|it| !it.store.table().wanted.is_empty())
    }

    pub(super) fn receive(&mut self, mut message: Message) {
        if let Some(data) = message.body.value_message() {
            let is_for_us = message.to == self.raft.id() && message.from != message.to;
            return match (SideMessage::decode(data).ok().filter(|_| is_for_us), &mut self.values) {
                (Some(SideMessage::Notice(notice)), _) => self.receive_notice(&message, notice),
                (Some(SideMessage::Priority(signal)), _) => self.receive_signal(&message, signal),
                (Some(SideMessage::Values(contents)), Some(values)) => {
                    values.receive(self.now, message, contents);
                }
                _ => self.raft.drop_message(&message, "it is malformed, or not for us"),
            };
        }
        if !self.passes_rollback_guard(&message) || !self.fit_message(&mut message) {
            return;
        }
        if self.answers_outdated_offer(&message) {
            return self.note_contact(&message);
        }
        if let Body::InstallSnapshot { meta, .. } = &message.body
            && self.raft.accepts_term(message.term)
            && !self.holds(meta.position)
            && let Some(values) = &mut self.values
            && values.holds_back(self.now, &message)
        {
            return self.note_contact(&message);
        }
        self.receive_in_turn(message);
    }

    /// Takes the results of jobs, and starts what is due.
    pub(super) fn tend_values(&mut self) {
        let (now, usage) = (self.now, self.are_values_due().then(|| self.disk_usage().copied()));
        let Some(usage) = usage else { return };
        // Until the state is restored, its values seem to have no references.
        let snapshot = self.raft.log().snapshot();
        let is_settled = snapshot.position.index <= self.applied
            && snapshot.position == self.raft.newest_snapshot()
            && !self.is_writing_snapshot;
        let state_bytes = is_settled.then(|| self.snapshot_bytes().unwrap_or(snapshot.body_bytes));
        let Some(values) = &mut self.values else { return };
        let (raft, usage) = (&self.raft, usage.as_ref());
        values.take_reports(now, raft);
        if is_settled {
            values.report_missing();
        }
        let ready_chunk = values.tend_transfers(now, raft, usage);
        values.fetch(now, raft, usage);
        if values.store.table().is_empty() {
            values.poll_at = Time::NEVER;
            values.collector.rest();
        } else {
            values.poll_at = now + POLL_INTERVAL;
            values.collect(now, raft, usage, state_bytes);
        }
        if let Some(chunk) = ready_chunk {
            self.receive(chunk);
        }
    }

    fn are_values_due(&self) -> bool {
        self.values.as_ref().is_some_and(|it| it.store.take_news() || it.poll_at <= self.now)
    }

    /// The position of a snapshot, if one is needed to pack values or to let dead ones go.
    pub(super) fn snapshot_for_values(&self) -> Option<(LogPosition, Membership)> {
        let outdated = self.values.as_ref()?.collector.outdated_snapshot?;
        if outdated == self.raft.newest_snapshot() { self.raft.snapshot_point() } else { None }
    }

    /// The position of a snapshot, if a log of values would need one before its current segment is
    /// closed. It would have to copy the values of that segment, while closed ones become packs.
    pub(super) fn snapshot_at_end_of_segment(&self) -> Option<(LogPosition, Membership)> {
        let values = self.values.as_ref().filter(|it| it.store.may_link())?;
        let (files, newest) = (&self.disk_usage()?.files, self.raft.newest_snapshot().index);
        if files.closed_through <= newest || self.applied < files.closed_through {
            return None;
        }
        let closed_bytes = self.bytes_between(newest, files.closed_through);
        let is_due = self.snapshot_interval_bytes() < closed_bytes + files.current_bytes
            && files.current_bytes.max(closed_bytes) < 2 * values.demand().0;
        if is_due { self.raft.snapshot_point() } else { None }
    }
}

impl Values {
    pub(super) fn deadline(&self, now: Time) -> Time {
        if self.store.has_news() { now } else { self.poll_at }
    }

    pub(super) fn drain_messages_into(&mut self, send: &mut Vec<Message>) {
        send.append(&mut self.send);
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.store.table().counts.live_bytes
    }

    /// The room that the next snapshot needs for packs, and the room that upkeep needs now.
    pub(super) fn demand(&self) -> (u64, u64) {
        if self.poll_at == Time::NEVER {
            return (0, 0);
        }
        let table = self.store.table();
        (table.counts.unpacked_bytes - table.duplicate_bytes, self.collector.demanded_bytes)
    }

    fn receive(&mut self, now: Time, message: Message, contents: ValueMessage) {
        match contents {
            ValueMessage::Request(ids) if self.serving_count < WAITING_MESSAGES_MAX => {
                self.note_request(&message, &ids);
                self.start(Task::Serve(message, ids));
            }
            ValueMessage::Answer(values) if self.accepting_count < WAITING_MESSAGES_MAX => {
                self.fetcher.note_answer(now, message.id);
                self.start(Task::Accept(values));
            }
            _ => {}
        }
    }

    fn start(&mut self, task: Task) {
        match task {
            Task::Serve(..) => self.serving_count += 1,
            Task::Accept(_) | Task::Reread { .. } => self.accepting_count += 1,
            Task::Upkeep(_) => self.collector.is_busy = true,
        }
        self.jobs.push(ValueJob { task, reports: Arc::clone(&self.reports) });
    }

    fn report_missing(&self) {
        let count = mem::take(&mut self.store.table().missing_count);
        if count != 0 {
            self.store
                .report(format!("{count} values are in no pack; they are fetched from a peer"));
        }
    }

    fn take_reports(&mut self, now: Time, raft: &Raft) {
        for report in mem::take(&mut *lock(&self.reports)) {
            match report {
                Report::Served { answer, has_values } => {
                    self.serving_count -= 1;
                    if has_values {
                        self.transfers.note_served(now, answer.to);
                    }
                    self.send.push(Message { term: raft.term(), ..answer });
                }
                Report::Accepted => self.accepting_count -= 1,
                Report::Upkeep { has_failed } => self.collector.note_end(now, has_failed),
            }
        }
        if self.accepting_count == 0 {
            self.fetcher.note_jobs_done();
        }
    }
}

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
use super::context::Context;
use crate::consensus::Raft;
use crate::message::Message;
use crate::space::DiskUsage;
use crate::types::Time;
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

impl Values {
    /// `found` comes from `SnapshotStore::open_values`.
    pub(super) fn new(now: Time, found: ValuePin) -> Values {
        let store = found.store().clone();
        let is_empty = store.table().is_empty();
        Values {
            poll_at: if is_empty { Time::NEVER } else { now },
            store,
            jobs: Vec::new(),
            reports: Arc::default(),
            send: Vec::new(),
            serving_count: 0,
            accepting_count: 0,
            fetcher: Fetcher::default(),
            transfers: Transfers::new(found),
            collector: Collector::default(),
        }
    }

    pub(super) fn take_jobs(&mut self) -> Vec<ValueJob> {
        mem::take(&mut self.jobs)
    }

    pub(super) fn lacks_any(&self) -> bool {
        !self.store.table().wanted.is_empty()
    }

    pub(super) fn is_due(&self, now: Time) -> bool {
        self.store.take_news() || self.poll_at <= now
    }

    /// Takes the results of jobs, and starts what is due. `state_bytes` is the size that a snapshot
    /// would have, or `None` while one is being written or restored. Returns a chunk that was held
    /// back, once its values are durable.
    pub(super) fn poll(
        &mut self,
        cx: &Context,
        usage: Option<&DiskUsage>,
        state_bytes: Option<u64>,
    ) -> Option<Message> {
        let (now, raft) = (cx.now, &cx.raft);
        self.take_reports(now, raft);
        // Until the state is restored, its values seem to have no references.
        if state_bytes.is_some() {
            self.report_missing();
        }
        let ready_chunk = self.tend_transfers(now, raft, usage);
        self.fetch(now, raft, usage);
        if self.store.table().is_empty() {
            self.poll_at = Time::NEVER;
            self.collector.rest();
        } else {
            self.poll_at = now + POLL_INTERVAL;
            self.collect(now, raft, usage, state_bytes);
        }
        ready_chunk
    }

    /// Whether a snapshot is needed to pack values, or to let dead ones go.
    pub(super) fn needs_snapshot(&self, cx: &Context) -> bool {
        self.collector.outdated_snapshot == Some(cx.raft.newest_snapshot())
    }

    /// Whether a log of values would need a snapshot before its current segment is closed. That one
    /// would have to copy the values of the segment, while closed ones become packs.
    pub(super) fn needs_early_snapshot(
        &self,
        cx: &Context,
        usage: &DiskUsage,
        interval_bytes: u64,
    ) -> bool {
        let (files, newest) = (&usage.files, cx.raft.newest_snapshot().index);
        if files.closed_through <= newest
            || cx.applied < files.closed_through
            || !self.store.may_link()
        {
            return false;
        }
        let closed_bytes = cx.bytes_between(newest, files.closed_through);
        interval_bytes < closed_bytes + files.current_bytes
            && files.current_bytes.max(closed_bytes) < 2 * self.demand().0
    }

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

    pub(super) fn receive(&mut self, now: Time, message: Message, contents: ValueMessage) {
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

//! Decides what an open watch sends next, and when it ends. The watches of both APIs, the long poll
//! and the simulator run this state machine. It never waits: a [`WatchStep`] says what to wait for.

use std::sync::Arc;
use std::time::Duration;

use kv_api::failure::Reason;
use kv_api::json::rights::Modes;
use kv_api::keys::{Event, EventId};
use raft_core::types::Time;

use super::batching::Batching;
use super::{Interruption, Watch};
use crate::call::view::Viewer;
use crate::store::shared::SharedStore;

/// The node that serves a watch. The defaults are those of a node that only has a store.
pub trait WatchSource: Send + Sync {
    /// Reads the next events, like [`Watch::read`].
    fn read(&self, watch: &mut Watch, store: &SharedStore) -> Result<Vec<Event>, Interruption> {
        watch.read(store)
    }

    /// Asks for another step, in which `read` skips nothing.
    fn wake(&self) {}

    /// Whether this node has ended the watch. The client then has to continue on another node.
    fn has_ended(&self) -> bool {
        false
    }
}

/// What a client and its API ask of a watch.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchOptions {
    /// How events are grouped.
    pub batching: Batching,
    /// Whether puts are left out.
    pub skips_puts: bool,
    /// Whether deletions are left out.
    pub skips_deletes: bool,
    /// Whether each event includes the previous record of its key.
    pub wants_previous_record: bool,
    /// After this long without a message, the client is told how far the watch has got.
    pub progress_interval: Option<Duration>,
    /// Whether it is also told as soon as the watch has passed a move of slots. A merger may wait for that.
    pub reports_moves: bool,
    /// How long a batch may wait for memory.
    pub memory_timeout: Duration,
}

/// What the driver of a watch does next.
#[derive(Debug, PartialEq, Eq)]
pub enum WatchStep {
    /// Send this batch, which is not empty, and call [`Subscription::on_sent`].
    Send(Vec<Event>),
    /// Report the position to the client, and call [`Subscription::on_sent`].
    Progress,
    /// Call [`Subscription::read_revision`]. That is slow: a revision can have 100,000 events.
    ReadRevision,
    /// Call [`Subscription::skip_other_keys`]. That can be slow.
    Skip,
    /// Let other work run. The watch has not reached the end of the history yet.
    Yield,
    /// Wait until a watched key might have changed.
    WaitForChange,
    /// Pause, because memory is short.
    WaitForMemory,
}

/// Why a watch ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEnd {
    /// Its user may not read the keys, or its node cannot tell.
    Refused(Box<Reason>),
    /// The store lacks the next changes.
    Interrupted(Interruption),
    /// This node cannot go on. The client resumes, perhaps on another node.
    Unavailable,
    /// One revision is too large for a response without fragments.
    RevisionTooLarge,
    /// A batch has waited for memory for too long.
    NoMemory,
}

/// A watch that a client has open.
#[derive(Clone)]
pub struct Subscription {
    viewer: Viewer,
    source: Arc<dyn WatchSource>,
    watch: Watch,
    options: WatchOptions,
    last_sent_at: Time,
    has_begun: bool,
    /// The revision of the last move that was reported.
    reported_move: u64,
    /// What `read_revision` has read for the next step.
    large_revision: Option<Vec<Event>>,
    /// Set while memory is short: the bytes that the next events need, and the wait's start time.
    memory_wait: Option<(usize, Time)>,
}

impl Subscription {
    /// Begins at the position of `watch`.
    pub fn new(
        viewer: Viewer,
        source: Arc<dyn WatchSource>,
        watch: Watch,
        options: WatchOptions,
        now: Time,
    ) -> Self {
        Self {
            viewer,
            source,
            watch,
            options,
            last_sent_at: now,
            has_begun: false,
            reported_move: 0,
            large_revision: None,
            memory_wait: None,
        }
    }

    /// The range of keys, and the position in the store's history.
    pub fn watch(&self) -> &Watch {
        &self.watch
    }

    /// Reads on, and says what to do. A batch of revisions has none after `last_revision`. `reserve`
    /// tries to resize the one reservation of memory that the caller holds for the batch.
    ///
    /// # Errors
    /// The watch has ended.
    pub fn step(
        &mut self,
        now: Time,
        store: &SharedStore,
        last_revision: u64,
        mut reserve: impl FnMut(usize) -> bool,
    ) -> Result<WatchStep, WatchEnd> {
        // Another cluster can come and go while a client reads slowly. Only a merger is told of that.
        if !self.has_begun || !self.options.reports_moves {
            store.with_store(|it| self.watch.check_start(it)).map_err(WatchEnd::Interrupted)?;
            self.has_begun = true;
        }
        let batching = self.options.batching;
        let mut events = if let Some(events) = self.large_revision.take() {
            events
        } else if let Some((_, since)) = self.memory_wait.filter(|(bytes, _)| !reserve(*bytes)) {
            self.source.wake();
            let may_wait = now.since(since) <= self.options.memory_timeout;
            return if may_wait { Ok(WatchStep::WaitForMemory) } else { Err(WatchEnd::NoMemory) };
        } else {
            let events = self.read(store)?;
            // One read returns a limited number of events, so it can stop before the end of its
            // first revision. Drop the events, so that they take no memory until the rest is read.
            if let Some(first) = events.first().filter(|_| batching != Batching::Events)
                && first.id.revision == self.watch.next_id.revision
            {
                self.rewind(first.id);
                return Ok(WatchStep::ReadRevision);
            }
            self.filter(events)
        };

        let last_complete_revision =
            last_revision.min(self.watch.next_id.revision.saturating_sub(1));
        let count = batching.batch_length(&events, last_complete_revision);
        if let Some(first_left_out) = events.get(count) {
            self.rewind(first_left_out.id);
            events.truncate(count);
            events.shrink_to_fit();
        } else if let Some((first, last)) = events.first().zip(events.last()) {
            self.find_next_of(last.id.revision, store).inspect_err(|_| self.rewind(first.id))?;
        }
        let Some(first) = events.first() else { return self.idle_step(now, store, last_revision) };

        // Reserve all the memory at once. If several watches each held a part and waited for the
        // rest, they could deadlock.
        let bytes = batching.memory_for(&events).ok_or(WatchEnd::RevisionTooLarge)?;
        self.memory_wait = (!reserve(bytes)).then_some((bytes, now));
        if self.memory_wait.is_some() {
            // Drop the events while waiting for memory, and read them again later.
            self.rewind(first.id);
            return Ok(WatchStep::Yield);
        }
        Ok(WatchStep::Send(events))
    }

    /// If a read has stopped within this revision, advances to its next event, or beyond its end.
    fn find_next_of(&mut self, revision: u64, store: &SharedStore) -> Result<(), WatchEnd> {
        while self.watch.next_id.revision == revision {
            let events = match self.read(store) {
                // The next step finds the move again.
                Err(WatchEnd::Interrupted(Interruption::Moved)) => break,
                events => self.filter(events?),
            };
            if let Some(next) = events.first() {
                self.rewind(next.id);
                break;
            }
        }
        Ok(())
    }

    /// Whether this watch has another event of the revision of `id`. `unsent` is what follows `id` in the last batch.
    pub fn more_follows(&self, id: EventId, unsent: &[Event]) -> bool {
        unsent.first().map_or(self.watch.next_id, |it| it.id).revision == id.revision
    }

    fn idle_step(
        &mut self,
        now: Time,
        store: &SharedStore,
        last_revision: u64,
    ) -> Result<WatchStep, WatchEnd> {
        // Report progress even if changes to other keys keep waking this watch.
        if self.is_progress_due(now) || self.has_passed_move(store) {
            Ok(WatchStep::Progress)
        } else if self.is_behind(store, last_revision) {
            Ok(if self.watch.is_far_behind(store) { WatchStep::Skip } else { WatchStep::Yield })
        } else if self.source.has_ended() {
            Err(WatchEnd::Unavailable)
        } else {
            Ok(WatchStep::WaitForChange)
        }
    }

    /// True once for each move that has to be reported.
    fn has_passed_move(&mut self, store: &SharedStore) -> bool {
        let moved_at = if self.options.reports_moves { store.last_move_revision() } else { 0 };
        let is_due = self.reported_move < moved_at && moved_at <= self.watch.next_id.revision;
        if is_due {
            self.reported_move = moved_at;
        }
        is_due
    }

    /// Reads to the end of the current revision, for the next step.
    ///
    /// # Errors
    /// The watch has ended.
    pub fn read_revision(&mut self, store: &SharedStore) -> Result<(), WatchEnd> {
        let (revision, mut events) = (self.watch.next_id.revision, Vec::new());
        while self.watch.next_id.revision == revision {
            let more = self.read(store)?;
            events.append(&mut self.filter(more));
        }
        self.large_revision = Some(events);
        Ok(())
    }

    /// Passes over the changes of other keys, without visiting them.
    pub fn skip_other_keys(&mut self, store: &SharedStore) {
        self.watch.skip_other_keys(store);
    }

    /// Moves the watch back, so that its next read starts at the event `id` again.
    pub fn rewind(&mut self, id: EventId) {
        self.watch.next_id = id;
        self.source.wake();
    }

    /// Notes that the client has got a message, which delays the next progress report.
    pub fn on_sent(&mut self, now: Time) {
        self.last_sent_at = now;
    }

    /// Whether the client has had no message for its `progress_interval`.
    pub fn is_progress_due(&self, now: Time) -> bool {
        self.options.progress_interval.is_some_and(|it| self.last_sent_at + it <= now)
    }

    /// Whether the store might have more events up to `last_revision`.
    pub fn is_behind(&self, store: &SharedStore, last_revision: u64) -> bool {
        self.watch.next_id.revision <= last_revision.min(store.revision())
    }

    fn read(&mut self, store: &SharedStore) -> Result<Vec<Event>, WatchEnd> {
        // The snapshot that is being restored may have the changes, so let the client resume.
        let end =
            |it| if store.is_vacated() { WatchEnd::Unavailable } else { WatchEnd::Interrupted(it) };
        let events = self.source.read(&mut self.watch, store).map_err(end);
        // Only rights that are at least as new as the events can vouch for them.
        self.viewer
            .check(store, self.watch.range(), Modes::READ)
            .map_err(|it| WatchEnd::Refused(it.into()))?;
        events
    }

    fn filter(&self, mut events: Vec<Event>) -> Vec<Event> {
        let WatchOptions { skips_puts, skips_deletes, wants_previous_record, .. } = self.options;
        events.retain(|it| if it.record.is_some() { !skips_puts } else { !skips_deletes });
        if !wants_previous_record {
            events.iter_mut().for_each(|event| event.previous = None);
        }
        events
    }
}

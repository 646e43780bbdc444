//! What a leader knows about one follower, and how the leader replicates its log to that follower.
//!
//! ```text
//! Probe      one append in flight, to find where the logs match
//!   -> Replicate   when the logs match
//!   -> Snapshot    when the next entry to send is no longer in the leader's log
//! Replicate  many appends in flight, up to inflight_bytes_max
//!   -> Probe       when an append was lost or refused
//!   -> Snapshot    when the next entry to send is no longer in the leader's log
//! Snapshot   one chunk of the snapshot in flight
//!   -> Probe       when the follower has all entries that the snapshot covers
//! ```
//!
//! The rules: `matched < next`; `matched` never decreases within a term; at most one append is in
//! flight in Probe, and none in Snapshot.

use std::collections::VecDeque;
use std::time::Duration;

use super::delivery::Undelivered;
use super::loss_timer::LossTimer;
use super::membership_change::CatchUp;
use crate::types::{Index, Time};
use crate::write::SnapshotMeta;

/// A follower (or learner), as its leader sees it.
#[derive(Debug)]
pub struct Progress {
    /// The follower's log is durable and equal to the leader's up to this index.
    pub matched: Index,
    /// The follower has applied the log up to here, as of its last answer to a heartbeat; 0 while
    /// the follower restores its state from a snapshot.
    pub applied: Index,
    /// The next entry to send.
    pub next: Index,
    /// How the leader replicates to the follower.
    pub state: ProgressState,
    /// The time of the follower's last answer, not counting answers that took an election timeout
    /// or longer. The initial value is the time at which the leader began to send to the follower.
    pub last_contact: Time,
    /// Whether the follower has answered this leader. Reset when the transport reports that the
    /// follower's process has ended.
    pub(crate) has_answered: bool,
    /// Whether the follower is slow or loses messages, while another voter could lead instead.
    pub(crate) is_slow: bool,
    /// The newest heartbeat round that the follower answered. The leader numbers its rounds, and
    /// sends one heartbeat to each follower per round.
    pub answered_round: u64,
    /// The newest commit index that was sent to the follower.
    pub sent_commit: Index,
    /// Tracks whether a learner has caught up with the leader's log.
    pub(crate) catch_up: CatchUp,
    /// Tells when appends and snapshot chunks count as lost.
    pub(crate) loss_timer: LossTimer,
    /// Set while the follower may not be getting our appends.
    pub(crate) undelivered: Option<Undelivered>,
    /// The appends in flight: the last index and the size in bytes of each.
    inflight: VecDeque<(Index, u64)>,
    inflight_bytes: u64,
}

/// See the diagram at the top of this file.
#[derive(Debug, PartialEq, Eq)]
pub enum ProgressState {
    /// Looking for the highest position at which the logs are equal.
    Probe,
    /// Streaming entries.
    Replicate,
    /// Sending a snapshot.
    Snapshot(SnapshotTransfer),
}

/// A snapshot that is being sent to a follower.
#[derive(Debug, PartialEq, Eq)]
pub struct SnapshotTransfer {
    /// The snapshot.
    pub meta: SnapshotMeta,
    /// Where the current chunk begins.
    pub offset: u64,
    /// What has happened to the current chunk.
    pub stage: ChunkStage,
    /// How many times the current chunk was sent.
    pub(crate) send_count: u32,
    /// The id of the first message that carried the current chunk. Answers to messages with a lower
    /// id are outdated, so they do not decide which chunk is sent next.
    pub(crate) first_send_id: u64,
}

/// The stages of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChunkStage {
    /// The chunk has to be read from our disk.
    Needed,
    /// The chunk is being read from our disk.
    Reading,
    /// The chunk was sent, and not answered yet.
    Sent {
        /// The time at which the chunk was sent.
        at: Time,
    },
}

impl Progress {
    /// The progress of a follower about which nothing is known yet. Probing begins at `next`, the
    /// end of the leader's log.
    pub(crate) fn new(next: Index, now: Time) -> Progress {
        Progress {
            matched: Index::ZERO,
            applied: Index::ZERO,
            next,
            state: ProgressState::Probe,
            // A new leader gives each follower one election timeout to answer.
            last_contact: now,
            has_answered: false,
            is_slow: false,
            answered_round: 0,
            sent_commit: Index::ZERO,
            catch_up: CatchUp::new(next.prev(), now),
            loss_timer: LossTimer::default(),
            undelivered: None,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
        }
    }

    /// Bytes of entries in flight.
    pub fn inflight_bytes(&self) -> u64 {
        self.inflight_bytes
    }

    /// Whether an append is in flight.
    pub(crate) fn has_inflight(&self) -> bool {
        !self.inflight.is_empty()
    }

    /// The last entry of a lost append that is to be repeated. The repeat keeps its deadline, so it must not grow.
    pub(crate) fn repeat_end(&self) -> Option<Index> {
        self.undelivered.map(|it| it.last).filter(|last| self.next <= *last)
    }

    /// Records that the append `id` was sent, with entries up to `last`.
    pub(crate) fn record_sent(&mut self, id: u64, last: Index, bytes: u64, now: Time) {
        self.loss_timer.record_sent(id, bytes, now);
        self.inflight.push_back((last, bytes));
        self.inflight_bytes += bytes;
        self.await_delivery(now);
        if self.state == ProgressState::Replicate {
            self.next = last.next();
        }
    }

    /// Waits for the newest append in flight to arrive, unless the leader waits for an older one.
    pub(crate) fn await_delivery(&mut self, now: Time) {
        if let (None, Some((last, _))) = (self.undelivered, self.inflight.back()) {
            let bytes = self.loss_timer.bytes_in_flight();
            self.undelivered = Some(Undelivered::new(*last, bytes, now));
        }
    }

    /// Records that the follower answered a heartbeat. Returns whether the follower had been silent
    /// for `timeout` before; if so, the messages sent during that silence count as lost.
    pub(crate) fn record_heartbeat_reply(&mut self, now: Time, timeout: Duration) -> bool {
        let was_silent = !self.answered_within(now, timeout);
        self.has_answered = true;
        self.last_contact = now;
        was_silent
    }

    /// Records that the follower answered the append or snapshot chunk `id`. An answer that took
    /// `timeout` or longer does not count as contact.
    pub(crate) fn record_answer(&mut self, id: u64, now: Time, timeout: Duration) {
        if let Some(sent_at) = self.loss_timer.record_answer(id, now)
            && now < sent_at + timeout
        {
            self.last_contact = now;
            self.has_answered = true;
        }
    }

    /// Whether the follower's last answer is less than `duration` old. The moment at which the
    /// leader began to send to the follower counts as an answer.
    pub(crate) fn answered_within(&self, now: Time, duration: Duration) -> bool {
        now < self.last_contact + duration
    }

    /// Records that the follower holds everything up to `index` durably. Returns whether that was
    /// not known before.
    pub(crate) fn acknowledge(&mut self, index: Index) -> bool {
        let is_new = self.matched < index;
        self.matched = self.matched.max(index);
        self.next = self.next.max(self.matched.next());
        while let Some((last, bytes)) = self.inflight.front()
            && *last <= self.matched
        {
            self.inflight_bytes -= bytes;
            self.inflight.pop_front();
        }
        match &self.state {
            // The transfer is over once the follower holds all entries that the snapshot covers,
            // whether it got them from this snapshot or in another way.
            ProgressState::Snapshot(transfer) if self.matched < transfer.meta.position.index => {}
            ProgressState::Snapshot(_) => self.become_probe(self.matched.next()),
            ProgressState::Probe | ProgressState::Replicate => {}
        }
        is_new
    }

    /// Starts to stream entries, now that the logs are known to match up to `next - 1`. If an
    /// append from the Probe state is still in flight, its entries are not sent again.
    pub(crate) fn become_replicate(&mut self) {
        if self.state == ProgressState::Probe {
            self.state = ProgressState::Replicate;
            let last_inflight = self.inflight.back().map_or(Index::ZERO, |(last, _)| *last);
            self.next = self.next.max(last_inflight.next());
        }
    }

    /// Starts to search for the last position at which the logs match. The first probe (an append
    /// that tests for a match) tests the index `next - 1`.
    pub(crate) fn become_probe(&mut self, next: Index) {
        self.next = next.max(self.matched.next());
        self.state = ProgressState::Probe;
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    /// Starts to send a snapshot, because the log no longer contains what the follower needs.
    pub(crate) fn become_snapshot(&mut self, meta: SnapshotMeta) {
        self.undelivered = None;
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.state = ProgressState::Snapshot(SnapshotTransfer {
            meta,
            offset: 0,
            stage: ChunkStage::Needed,
            send_count: 0,
            first_send_id: 0,
        });
    }

    /// The name of the state, for display.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            ProgressState::Probe => "probe",
            ProgressState::Replicate => "replicate",
            ProgressState::Snapshot(_) => "snapshot",
        }
    }

    /// Asserts the rules at the top of this file.
    pub fn assert_invariants(&self) {
        assert!(self.matched < self.next, "matched {} >= next {}", self.matched, self.next);
        let inflight_max = match self.state {
            ProgressState::Probe => 1,
            ProgressState::Replicate => usize::MAX,
            ProgressState::Snapshot(_) => 0,
        };
        let inflight = self.inflight.len();
        assert!(inflight <= inflight_max, "{inflight} in flight in {}", self.state_name());
        let sum: u64 = self.inflight.iter().map(|(_, bytes)| bytes).sum();
        assert!(self.inflight_bytes == sum, "in flight {}, expected {sum}", self.inflight_bytes);
    }
}

//! Keeps the log in memory within a limit. Only a snapshot shortens the log, so writes must not
//! outrun the snapshots:
//!
//! - A snapshot begins when the entries after the last one take half of the limit.
//! - While it is written, the log may grow by the other half, ever more slowly. That also bounds
//!   the old state that the snapshot's view keeps alive.
//! - On a leader, proposals wait for their turn. A follower ignores appends, which the leader
//!   repeats like lost ones.
//! - Entries that are kept only for slow followers get what is left of the limit.
//! - While snapshots fail, waiting makes no room. Near its limit the log is then *full*, and works
//!   like a full disk: only commands that free space are admitted, from a reserve.
//! - A small state does not get a large log, and an idle node gives the memory of its log back.
//!
//! No node waits for room that only further entries could make: a follower counts only committed
//! entries, which its next snapshot covers, and a leader's other entries commit without new ones.
//! An entry of any size is admitted if there is any room, so one entry may exceed the limit.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::{PieceRequest, Replica};
use crate::consensus::event::{Event, ProposalRefusal, RoleName};
use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::proposals::Outcome;
use crate::state_machine::{SpacePriority, StateMachine};
use crate::types::{Index, LogPosition, Payload, ProposalId, Time};

/// The memory of an entry beyond `Entry::size`: its allocation, and spare capacity in the log.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// How far writes may be ahead of their rate. It covers the time until a leader repeats an append.
const BURST: Duration = Duration::from_millis(300);

/// The bytes per second by which the log may grow while a snapshot that is larger than its limit is
/// sent. The follower then needs the entries written meanwhile, or it has to start over. The rate is
/// fixed, so that a slow follower cannot bring writes to a halt.
const RATE_DURING_TRANSFER: u64 = 4 << 20;

/// How often waiting proposals are looked at if nothing else happens.
const RECHECK_INTERVAL: Duration = Duration::from_millis(5);

/// A log of this size is in proportion to any state.
const SMALL_LOG_BYTES: u64 = 256 << 20;

/// After this long without an entry, a snapshot disturbs nobody.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// The reserve of a full log is half of its limit, and at least this.
const RESERVE_BYTES_MIN: u64 = 1 << 20;

#[derive(Default)]
pub(super) struct LogLimit {
    allowed_bytes: Option<u64>,
    /// As much of `allowed_bytes` as is in proportion to the state.
    bytes_max: Option<u64>,
    /// The applied index, and since when.
    applied_since: (Index, Time),
    /// The last entry of the newest snapshot that this replica has begun.
    pub snapshot_index: Index,
    /// The last entry at the time when the log became full. Later ones take from the reserve.
    full_at: Option<Index>,
    /// The request with which a restore begins, until there is memory for the new state.
    pub first_piece: Option<PieceRequest>,
    /// The time that the entries admitted so far take at their rate.
    busy_until: Time,
    /// Proposals that wait for room, oldest first, with their deadlines.
    waiting: VecDeque<(ProposalId, Bytes, Time)>,
    waiting_bytes: u64,
    recheck_at: Time,
}

impl LogLimit {
    pub fn deadline(&self) -> Time {
        if self.waiting.is_empty() { Time::NEVER } else { self.recheck_at }
    }

    fn reserve_bytes(&self) -> u64 {
        (self.allowed_bytes.unwrap_or(0) / 2).max(RESERVE_BYTES_MIN)
    }
}

impl<S: StateMachine> Replica<S> {
    /// Limits the memory of the log. Proposals may then wait before they are appended.
    #[doc(hidden)]
    pub fn limit_log(&mut self, bytes_max: u64) {
        self.log_limit.allowed_bytes = Some(bytes_max);
        self.log_limit.bytes_max = Some(bytes_max);
    }

    /// About how much memory the log takes.
    #[doc(hidden)]
    pub fn log_bytes(&self) -> u64 {
        let log = self.raft.log();
        self.bytes_between(log.start().index, log.last().index)
    }

    /// Whether the log is not allowed to grow at full speed.
    pub(crate) fn slows_writes(&self) -> bool {
        self.growth_rate().is_some()
    }

    /// Proposes a command now if the log has room, and otherwise lets it wait.
    pub(super) fn propose_in_turn(&mut self, id: ProposalId, command: Bytes, deadline: Time) {
        if self.is_turn_of_proposal(&command) && self.log_limit.waiting.is_empty() {
            return self.propose_at_rate(id, command, deadline);
        }
        let limit = &mut self.log_limit;
        // The first is left out, so that one huge command does not make all others fail.
        let first_bytes = limit.waiting.front().map_or(0, |(_, command, _)| command.len() as u64);
        let bytes_max = limit.bytes_max.unwrap_or(self.raft.config().uncommitted_bytes_max);
        if bytes_max / 2 < limit.waiting_bytes - first_bytes
            || self.waiting_max <= limit.waiting.len()
        {
            return self.work.proposal_outcomes.push((id, Outcome::Refused(ProposalRefusal::Busy)));
        }
        limit.waiting_bytes += command.len() as u64;
        limit.waiting.push_back((id, command, deadline));
    }

    /// Passes a message to the core, unless it brings commands for which the log has no room.
    pub(super) fn receive_in_turn(&mut self, message: Message) {
        let last = self.raft.log().last().index;
        let Body::Append { entries, .. } = &message.body else {
            return self.raft.step(self.now, Event::Receive(message));
        };
        let rate = self.growth_rate();
        let mut new_entries = entries.iter().filter(|entry| last < entry.index());
        if !self.has_room_at(rate)
            && (message.term, Some(message.from)) == (self.raft.term(), self.raft.leader())
            && new_entries.any(|entry| matches!(entry.payload, Payload::Command(_)))
        {
            return self.note_contact(&message);
        }
        // Entries of earlier terms come before the leader's no-op, without which nobody can read.
        if self.has_backlog(self.raft.log().committed())
            && (message.term, Some(message.from)) == (self.raft.term(), self.raft.leader())
            && entries.iter().find(|entry| !self.holds(entry.position)).is_some_and(|entry| {
                entry.term() == message.term && matches!(entry.payload, Payload::Command(_))
            })
        {
            return self.note_contact(&message);
        }
        self.raft.step(self.now, Event::Receive(message));
        self.count_growth(last, rate);
    }

    /// A message that is dropped or held back still shows that the leader is alive.
    pub(super) fn note_contact(&mut self, message: &Message) {
        if message.term == self.raft.term()
            && message.to == self.raft.id()
            && message.from != message.to
        {
            self.raft.advance_to(self.now);
            let _ = self.raft.accept_leader(message.from, message.id);
        }
    }

    /// Appends the waiting proposals whose turn has come, and drops old entries that no longer fit.
    pub(super) fn enforce_log_limit(&mut self) {
        let Some(allowed_bytes) = self.log_limit.allowed_bytes else {
            return self.propose_waiting();
        };
        let interval_bytes = self.raft.config().snapshot_bytes.max(self.state_bytes());
        let bytes_max = interval_bytes.saturating_mul(2).max(SMALL_LOG_BYTES).min(allowed_bytes);
        self.log_limit.bytes_max = Some(bytes_max);
        if self.log_limit.applied_since.0 != self.applied {
            self.log_limit.applied_since = (self.applied, self.now);
        }
        self.propose_waiting();
        while bytes_max < self.log_bytes() {
            let log = self.raft.log();
            match log.size_between(log.start().index, log.snapshot().position.index) {
                0 => break,
                retained => {
                    self.raft.discard_before_snapshot(retained.saturating_sub(bytes_max / 8 + 1))
                }
            }
        }
    }

    fn propose_waiting(&mut self) {
        if self.log_limit.deadline() <= self.now {
            // Refused a little early, so that the caller still learns that nothing was applied.
            self.log_limit.recheck_at = self.now + RECHECK_INTERVAL;
            self.refuse_waiting(self.now + 2 * RECHECK_INTERVAL, ProposalRefusal::Busy);
        }
        while let Some((id, command, deadline)) = self.log_limit.waiting.front().cloned()
            && self.is_turn_of_proposal(&command)
        {
            self.log_limit.waiting.pop_front();
            self.log_limit.waiting_bytes -= command.len() as u64;
            self.propose_at_rate(id, command, deadline);
        }
    }

    /// Refuses the waiting proposals whose deadline is `time` or earlier.
    pub(super) fn refuse_waiting(&mut self, time: Time, refusal: ProposalRefusal) {
        let LogLimit { waiting, waiting_bytes, .. } = &mut self.log_limit;
        waiting.retain(|(id, command, deadline)| {
            if *deadline <= time {
                *waiting_bytes -= command.len() as u64;
                self.work.proposal_outcomes.push((*id, Outcome::Refused(refusal)));
            }
            time < *deadline
        });
    }

    /// After about how much of the log a snapshot is due.
    pub(super) fn snapshot_interval_bytes(&self) -> u64 {
        let interval_bytes = self.raft.config().snapshot_bytes.max(self.state_bytes());
        interval_bytes.min(self.log_limit.bytes_max.map_or(u64::MAX, |it| it / 2))
    }

    /// The position of a snapshot, if the limit calls for one.
    pub(super) fn snapshot_for_room(&self) -> Option<(LogPosition, Membership)> {
        let bytes_max = self.log_limit.bytes_max?;
        let covered = self.bytes_between(self.raft.newest_snapshot().index, self.applied);
        if bytes_max / 2 <= covered { self.raft.snapshot_point() } else { None }
    }

    /// The position of a snapshot, if the node is idle and its log is worth freeing.
    pub(super) fn snapshot_when_idle(&self) -> Option<(LogPosition, Membership)> {
        let LogLimit { bytes_max, applied_since: (applied, since), .. } = self.log_limit;
        if applied != self.applied || self.now < since + IDLE_TIME {
            return None;
        }
        let covered = self.bytes_between(self.raft.newest_snapshot().index, applied);
        let is_due = bytes_max? / 16 <= covered
            && !self.raft.is_sending_snapshot()
            && !self.is_receiving_snapshot();
        if is_due { self.raft.snapshot_point() } else { None }
    }

    /// Called after a snapshot had its chance to begin.
    pub(super) fn note_missing_snapshot(&mut self) {
        let Some(bytes_max) = self.log_limit.bytes_max else { return };
        let newest = Some(self.raft.newest_snapshot());
        if !self.is_writing_snapshot
            && !self.is_snapshot_waiting_for_room()
            && self.snapshot_for_room().is_some()
        {
            self.failed_after_snapshot = newest;
        }
        let log = self.raft.log();
        let is_full = self.failed_after_snapshot == newest
            && bytes_max - bytes_max / 8
                <= self.bytes_between(log.snapshot().position.index, self.last_counted());
        self.log_limit.full_at =
            is_full.then(|| self.log_limit.full_at.unwrap_or(log.last().index));
    }

    /// Whether the log is not full, or its reserve has `bytes` more for commands of this priority.
    pub(super) fn log_admits(&self, priority: SpacePriority, bytes: u64) -> bool {
        let Some(full_at) = self.log_limit.full_at else { return true };
        let eighths = match priority {
            SpacePriority::Ordinary => return false,
            SpacePriority::FreesLittle => 4,
            SpacePriority::FreesSpace => 7,
            SpacePriority::Essential => 8,
        };
        self.bytes_between(full_at, self.raft.log().last().index) + bytes
            <= self.log_limit.reserve_bytes() / 8 * eighths
    }

    /// A snapshot that is being written keeps the old state alive, so a restore waits for it.
    pub(super) fn request_first_piece(&mut self) {
        let must_wait = self.is_writing_snapshot && self.log_limit.bytes_max.is_some();
        if let Some(request) = self.log_limit.first_piece.take_if(|_| !must_wait) {
            self.work.restore_piece_request = Some(request);
        }
    }

    /// A node that does not lead refuses a proposal at once.
    fn is_turn_of_proposal(&mut self, command: &Bytes) -> bool {
        self.raft.role_name() != RoleName::Leader
            || self.has_room_at(self.growth_rate())
                && (self.deferred.is_none() || self.has_room_for(command).is_some())
    }

    fn propose_at_rate(&mut self, id: ProposalId, command: Bytes, deadline: Time) {
        let (last, rate) = (self.raft.log().last().index, self.growth_rate());
        self.propose(id, command, deadline);
        self.count_growth(last, rate);
    }

    fn has_room_at(&self, rate: Option<u64>) -> bool {
        rate.is_none_or(|rate| rate != 0 && self.log_limit.busy_until <= self.now + BURST)
    }

    /// Accounts for the entries after `old_last`, which were admitted at `rate`.
    fn count_growth(&mut self, old_last: Index, rate: Option<u64>) {
        let Some(rate) = rate else { return };
        let bytes = self.bytes_between(old_last, self.raft.log().last().index);
        let time = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate.max(1));
        self.log_limit.busy_until = self.log_limit.busy_until.max(self.now) + time.min(BURST);
    }

    /// By how many bytes per second the log may grow now; `None` for any number.
    fn growth_rate(&self) -> Option<u64> {
        let bytes_max = self.log_limit.bytes_max?;
        let (log, end) = (self.raft.log(), self.last_counted());
        let snapshot_index = log.snapshot().position.index;
        let mut room = bytes_max.saturating_sub(self.bytes_between(snapshot_index, end));
        if self.is_writing_snapshot {
            let growth = self.bytes_between(self.log_limit.snapshot_index.max(snapshot_index), end);
            room = room.min((bytes_max / 2).saturating_sub(growth));
        }
        let rate_of_state = self.is_short_of_memory().then_some(bytes_max / 16 + 1);
        let (value_bytes, is_fetched) =
            self.values.as_ref().map_or((0, false), |it| it.outgoing(self.now));
        let is_transfer_long = bytes_max < log.snapshot().body_bytes + value_bytes
            && (is_fetched || self.raft.is_transfer_advancing());
        // The reserve of a follower has to last until the leader learns that the log is full.
        let rate_of_reserve = self.log_limit.full_at.map(|_| self.log_limit.reserve_bytes() / 8);
        let rates = [
            rate_of_reserve.or_else(|| rate_for_room(room, bytes_max / 4)),
            rate_of_state,
            is_transfer_long.then_some(RATE_DURING_TRANSFER),
        ];
        rates.into_iter().flatten().min()
    }

    /// The last entry that counts towards the limit.
    fn last_counted(&self) -> Index {
        let log = self.raft.log();
        if self.raft.role_name() == RoleName::Leader { log.last().index } else { log.committed() }
    }

    /// The memory of the entries with `low < index <= high`.
    pub(super) fn bytes_between(&self, low: Index, high: Index) -> u64 {
        match high.0.saturating_sub(low.0) {
            0 => 0,
            count => self.raft.log().size_between(low, high) + count * ENTRY_OVERHEAD_BYTES,
        }
    }
}

/// The bytes per second at which the last `reserve` bytes of room are given out. The rate falls with
/// the square of the room, so `1 / (1 + t)` of the reserve is left after `t` seconds: however long a
/// snapshot takes, some writes get through.
fn rate_for_room(room: u64, reserve: u64) -> Option<u64> {
    (room < reserve).then(|| (u128::from(room).pow(2) / u128::from(reserve)) as u64)
}

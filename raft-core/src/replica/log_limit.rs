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

use std::time::Duration;

use super::context::Context;
use crate::state_machine::SpacePriority;
use crate::types::{Index, Time};

/// How far writes may be ahead of their rate. It covers the time until a leader repeats an append.
const BURST: Duration = Duration::from_millis(300);

/// The bytes per second by which the log may grow while a snapshot that is larger than its limit is
/// sent. The follower then needs the entries written meanwhile, or it has to start over. The rate is
/// fixed, so that a slow follower cannot bring writes to a halt.
const RATE_DURING_TRANSFER: u64 = 4 << 20;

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
    /// The last entry at the time when the log became full. Later ones take from the reserve.
    full_at: Option<Index>,
    /// The time that the entries admitted so far take at their rate.
    busy_until: Time,
}

/// What else takes memory, or needs the log to stay.
pub(super) struct Load {
    /// The last entry of the snapshot that is being written.
    pub snapshot_index: Option<Index>,
    pub is_short_of_memory: bool,
    /// The size of the values of a snapshot that is being sent, and whether a follower fetches them.
    pub outgoing_values: (u64, bool),
}

impl LogLimit {
    pub fn new(bytes_max: Option<u64>) -> LogLimit {
        LogLimit { allowed_bytes: bytes_max, bytes_max, ..LogLimit::default() }
    }

    /// `None` if the log has no limit.
    pub fn bytes_max(&self) -> Option<u64> {
        self.bytes_max
    }

    /// Keeps the limit in proportion to a state of this size.
    pub fn adjust(&mut self, cx: &Context, state_bytes: u64) {
        let Some(allowed_bytes) = self.allowed_bytes else { return };
        let interval_bytes = cx.raft.config().snapshot_bytes.max(state_bytes);
        self.bytes_max =
            Some(interval_bytes.saturating_mul(2).max(SMALL_LOG_BYTES).min(allowed_bytes));
        if self.applied_since.0 != cx.applied {
            self.applied_since = (cx.applied, cx.now);
        }
    }

    /// Drops old entries that no longer fit.
    pub fn trim(&self, cx: &mut Context) {
        let Some(bytes_max) = self.bytes_max else { return };
        while bytes_max < cx.log_bytes() {
            let log = cx.raft.log();
            match log.size_between(log.start().index, log.snapshot().position.index) {
                0 => break,
                retained => {
                    cx.raft.discard_before_snapshot(retained.saturating_sub(bytes_max / 8 + 1))
                }
            }
        }
    }

    /// After about how much of the log a snapshot is due.
    pub fn snapshot_interval_bytes(&self, cx: &Context, state_bytes: u64) -> u64 {
        let interval_bytes = cx.raft.config().snapshot_bytes.max(state_bytes);
        interval_bytes.min(self.bytes_max.map_or(u64::MAX, |it| it / 2))
    }

    pub fn needs_snapshot(&self, cx: &Context) -> bool {
        self.bytes_max.is_some_and(|bytes_max| bytes_max / 2 <= uncovered_bytes(cx))
    }

    /// Whether the node is idle, and its log is worth freeing.
    pub fn is_idle_with_large_log(&self, cx: &Context) -> bool {
        let (applied, since) = self.applied_since;
        applied == cx.applied
            && since + IDLE_TIME <= cx.now
            && self.bytes_max.is_some_and(|bytes_max| bytes_max / 16 <= uncovered_bytes(cx))
    }

    /// Decides whether the log is full.
    pub fn note_snapshots(&mut self, cx: &Context, are_failing: bool) {
        let (Some(bytes_max), log) = (self.bytes_max, cx.raft.log()) else { return };
        let is_full = are_failing
            && bytes_max - bytes_max / 8
                <= cx.bytes_between(log.snapshot().position.index, last_counted(cx));
        self.full_at = is_full.then(|| self.full_at.unwrap_or(log.last().index));
    }

    /// Whether the log is not full, or its reserve has `bytes` more for commands of this priority.
    pub fn admits(&self, cx: &Context, priority: SpacePriority, bytes: u64) -> bool {
        let Some(full_at) = self.full_at else { return true };
        let eighths = match priority {
            SpacePriority::Ordinary => return false,
            SpacePriority::FreesLittle => 4,
            SpacePriority::FreesSpace => 7,
            SpacePriority::Essential => 8,
        };
        cx.bytes_between(full_at, cx.raft.log().last().index) + bytes
            <= self.reserve_bytes() / 8 * eighths
    }

    /// By how many bytes per second the log may grow now; `None` for any number.
    pub fn growth_rate(&self, cx: &Context, load: impl FnOnce() -> Load) -> Option<u64> {
        let (bytes_max, load) = (self.bytes_max?, load());
        let (log, end) = (cx.raft.log(), last_counted(cx));
        let snapshot_index = log.snapshot().position.index;
        let mut room = bytes_max.saturating_sub(cx.bytes_between(snapshot_index, end));
        if let Some(index) = load.snapshot_index {
            let growth = cx.bytes_between(index.max(snapshot_index), end);
            room = room.min((bytes_max / 2).saturating_sub(growth));
        }
        let rate_of_state = load.is_short_of_memory.then_some(bytes_max / 16 + 1);
        let (value_bytes, is_fetched) = load.outgoing_values;
        let is_transfer_long = bytes_max < log.snapshot().body_bytes + value_bytes
            && (is_fetched || cx.raft.is_transfer_advancing());
        // The reserve of a follower has to last until the leader learns that the log is full.
        let rate_of_reserve = self.full_at.map(|_| self.reserve_bytes() / 8);
        let rates = [
            rate_of_reserve.or_else(|| rate_for_room(room, bytes_max / 4)),
            rate_of_state,
            is_transfer_long.then_some(RATE_DURING_TRANSFER),
        ];
        rates.into_iter().flatten().min()
    }

    pub fn has_room_at(&self, now: Time, rate: Option<u64>) -> bool {
        rate.is_none_or(|rate| rate != 0 && self.busy_until <= now + BURST)
    }

    /// Accounts for the entries after `old_last`, which were admitted at `rate`.
    pub fn count_growth(&mut self, cx: &Context, old_last: Index, rate: Option<u64>) {
        let Some(rate) = rate else { return };
        let bytes = cx.bytes_between(old_last, cx.raft.log().last().index);
        let time = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate.max(1));
        self.busy_until = self.busy_until.max(cx.now) + time.min(BURST);
    }

    fn reserve_bytes(&self) -> u64 {
        (self.allowed_bytes.unwrap_or(0) / 2).max(RESERVE_BYTES_MIN)
    }
}

/// The memory of the entries that a snapshot would cover now, and the last one does not.
fn uncovered_bytes(cx: &Context) -> u64 {
    cx.bytes_between(cx.raft.newest_snapshot().index, cx.applied)
}

/// The last entry that counts towards the limit.
fn last_counted(cx: &Context) -> Index {
    if cx.is_leader() { cx.raft.log().last().index } else { cx.raft.log().committed() }
}

/// The bytes per second at which the last `reserve` bytes of room are given out. The rate falls with
/// the square of the room, so `1 / (1 + t)` of the reserve is left after `t` seconds: however long a
/// snapshot takes, some writes get through.
fn rate_for_room(room: u64, reserve: u64) -> Option<u64> {
    (room < reserve).then(|| (u128::from(room).pow(2) / u128::from(reserve)) as u64)
}

//! Keeps the packs within twice the size of the values that have references.
//!
//! Packs that are less than half live are merged, and empty ones removed. But a deleted value stays
//! live while a snapshot names it. If such values keep the packs too large, the node takes a new
//! snapshot, and then gives up the fallback. On a disk that is short of room, all this begins sooner.

use std::time::Duration;

use super::Values;
use crate::consensus::Raft;
use crate::space::DiskUsage;
use crate::types::{LogPosition, Time};
use crate::value_job::{Task, Upkeep};
use crate::values::table::{Pack, Table};

/// How long dead values may wait for a snapshot that comes anyway.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(2);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A disk that has not reported its size after this long has no way to.
const MEASUREMENT_WAIT: Duration = Duration::from_secs(2);

/// From this many on, small packs are merged even if they are all live.
const SMALL_PACKS_MAX: usize = 16;

/// The most packs that one job merges or removes.
const PACKS_PER_JOB: usize = 64;

#[derive(Default)]
pub(super) struct Collector {
    pub is_busy: bool,
    /// The newest snapshot, if another should follow it.
    pub outdated_snapshot: Option<LogPosition>,
    /// The size of the pack that is being written, or waits for room.
    pub demanded_bytes: u64,
    retry_at: Time,
    /// Since when the collector works without knowing the size of the disk.
    unmeasured_since: Option<Time>,
    /// How many jobs in a row have failed.
    failure_count: usize,
    /// The snapshot for which the fallback was last to be dropped, and when to try that again.
    fallback_retry: (LogPosition, Time),
    /// The newest snapshot, and since when it or the fallback names too many dead values.
    wasteful_since: Option<(LogPosition, Time)>,
}

impl Collector {
    pub fn note_end(&mut self, now: Time, has_failed: bool) {
        self.is_busy = false;
        self.failure_count = if has_failed { self.failure_count + 1 } else { 0 };
        if has_failed {
            self.retry_at = now + RETRY_DELAY;
        }
    }

    pub fn rest(&mut self) {
        *self = Collector { is_busy: self.is_busy, ..Collector::default() };
    }
}

impl Values {
    /// Starts the next upkeep. `state_bytes` is the size that a snapshot would have, or `None` while
    /// one is being written or restored.
    pub(super) fn collect(
        &mut self,
        now: Time,
        raft: &Raft,
        usage: Option<&DiskUsage>,
        state_bytes: Option<u64>,
    ) {
        let is_expecting_values = self.is_expecting_values();
        let (collector, mut table) = (&mut self.collector, self.store.table());
        // So a merge fits into the margin of a full disk.
        table.pack_bytes_allowed = usage.map(DiskUsage::unit_bytes);
        let dead_bytes = table.counts.file_bytes.saturating_sub(table.counts.live_bytes);
        let is_short = usage.is_some_and(|usage| usage.headroom_bytes() < dead_bytes);

        let newest = raft.log().snapshot().position;
        let mut drops_fallback = false;
        if let Some(state_bytes) = state_bytes {
            let wasteful = wasteful_snapshots(&table, state_bytes, is_short);
            let unchanged = collector.wasteful_since.filter(|(position, _)| *position == newest);
            let since = unchanged.map_or(now, |(_, since)| since);
            collector.wasteful_since = (!wasteful.is_empty()).then_some((newest, since));
            let is_due = is_short || since + SNAPSHOT_WAIT <= now;
            let unpacked_bytes = table.counts.unpacked_bytes - table.due_bytes;
            let is_outdated = is_due && wasteful.contains(&newest)
                || raft.config().snapshot_bytes.max(state_bytes) < unpacked_bytes;
            collector.outdated_snapshot = is_outdated.then_some(newest);
            let (tried_for, retry_at) = collector.fallback_retry;
            drops_fallback = is_due
                && (tried_for != newest || retry_at <= now)
                && (is_short || !is_outdated)
                && wasteful.iter().any(|it| it.index < newest.index);
        }
        if collector.is_busy || now < collector.retry_at {
            return;
        }

        let pack_bytes = table.pack_bytes();
        let empty = changeable_packs(&table).filter(|(_, pack)| pack.live_bytes == 0);
        let empty = Vec::from_iter(empty.map(|(number, _)| number).take(PACKS_PER_JOB));
        let has_garbage = !empty.is_empty()
            || table.pins.released != 0
            || !table.pins.removable_snapshots().is_empty();
        let is_pack_due =
            pack_bytes <= table.due_bytes || 0 < table.due_bytes && !is_expecting_values;
        // Until a small disk is measured, all its packs seem small, and their merge would fill it.
        let may_merge = usage.is_some()
            || *collector.unmeasured_since.get_or_insert(now) + MEASUREMENT_WAIT <= now;
        let searches_kept = table.has_kept_segments && table.due.is_empty();
        let mut candidates = [
            has_garbage.then_some((Upkeep::Collect(empty), 0)),
            is_pack_due.then_some((Upkeep::PackDue, table.due_bytes.min(pack_bytes))),
            searches_kept.then_some((Upkeep::SearchKept, 0)),
            drops_fallback.then_some((Upkeep::DropFallback(newest), 0)),
            next_merge(&table, is_short).filter(|_| may_merge),
        ];
        // A job that keeps failing must not hold up the others.
        candidates.rotate_left(collector.failure_count % 5);
        drop(table);
        collector.demanded_bytes = 0;
        let fitting = candidates.into_iter().flatten().find(|(_, bytes)| {
            collector.demanded_bytes = collector.demanded_bytes.max(*bytes);
            usage.is_none_or(|usage| *bytes <= usage.free_bytes)
        });
        if let Some((upkeep, _)) = fitting {
            if let Upkeep::DropFallback(_) = upkeep {
                // It reads the whole snapshot, and fails if that is damaged.
                collector.fallback_retry = (newest, now + 30 * RETRY_DELAY);
            }
            self.start(Task::Upkeep(upkeep));
        }
    }
}

/// The snapshots that keep too much alive that has no reference any more. A single such value is too
/// much if it is lost, because the search for it would go on.
fn wasteful_snapshots(table: &Table, state_bytes: u64, is_short: bool) -> Vec<LogPosition> {
    let (counts, slack_bytes) = (&table.counts, table.pack_bytes() / 8);
    let bytes_max = if is_short {
        slack_bytes
    } else if 2 * counts.live_bytes + slack_bytes < counts.file_bytes {
        slack_bytes.max(counts.live_bytes / 16).max(state_bytes / 4)
    } else {
        u64::MAX
    };
    let wasteful = table.pins.snapshots.iter().filter(|(_, snapshot)| {
        let slot = &table.pins.slots[snapshot.slot];
        !snapshot.is_obsolete && (bytes_max < slot.unheld_bytes || slot.unheld_wanted != 0)
    });
    wasteful.map(|(position, _)| *position).collect()
}

/// The packs that may be merged or removed. One that might have the last copy of a value stays.
fn changeable_packs(table: &Table) -> impl Iterator<Item = (u32, &Pack)> {
    let is_all_found = table.wanted.is_empty() && table.due.is_empty();
    table.packs.iter().map(|(number, pack)| (*number, pack)).filter(move |(_, pack)| {
        !pack.is_being_written && pack.damaged_bytes == 0 && (is_all_found || !pack.was_scanned)
    })
}

/// The merge that fills one new pack from the emptiest ones, and its size.
fn next_merge(table: &Table, is_short: bool) -> Option<(Upkeep, u64)> {
    let pack_bytes = table.pack_bytes();
    let is_small = |pack: &Pack| pack.live_bytes < pack_bytes / SMALL_PACKS_MAX as u64;
    let small_count = changeable_packs(table).filter(|(_, pack)| is_small(pack)).count();
    let live_percent = |pack: &Pack| 100 * pack.live_bytes / pack.value_bytes.max(1);
    let mut packs = Vec::from_iter(changeable_packs(table).filter(|(_, pack)| {
        pack.needs_rewrite
            || live_percent(pack) < if is_short { 90 } else { 50 }
            || SMALL_PACKS_MAX <= small_count && is_small(pack)
    }));
    packs.sort_by_key(|(_, pack)| live_percent(pack));
    let (mut numbers, mut bytes) = (Vec::new(), 0);
    for (number, pack) in packs.into_iter().take(PACKS_PER_JOB) {
        if numbers.is_empty() || bytes + pack.live_bytes <= pack_bytes {
            numbers.push(number);
            bytes += pack.live_bytes;
        }
    }
    (0 < bytes).then_some((Upkeep::Merge(numbers), bytes))
}

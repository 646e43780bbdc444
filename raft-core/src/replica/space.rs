//! The replica's part of [`crate::space`]: which proposals and entries the disks and logs have room for,
//! and when a snapshot is taken or sent to make room.
//!
//! Writes are carried out in order, so an entry that does not fit would hold up the votes and the
//! marks of snapshots behind it. Therefore a follower drops such entries before the core sees them,
//! as if the network had lost them.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;

use super::context::Context;
use super::log_limit::LogLimit;
use super::state_calls::StateCalls;
use super::values::Values;
use crate::consensus::quorum::highest_reached;
use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::space::{Demand, DiskReport, DiskUsage, PAGE_BYTES, SpaceGauge, lowest_priority};
use crate::state_machine::{SpacePriority, StateMachine};
use crate::types::{Entry, Index, LogPosition, NodeId, Payload, Term, Time};
use crate::write::SnapshotMeta;

/// How long a snapshot waits for files to be removed before it is tried anyway.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(3);

/// How long room is kept for a snapshot of which no further chunk arrives.
const TRANSFER_PAUSE_MAX: Duration = Duration::from_secs(15);

/// A leader waits longer after each append that gets no answer. So one of this many refused appends
/// is answered, without its entries.
const REFUSALS_PER_ANSWER: u64 = 8;

/// If nothing is committed for this long, further deletes would only use up the last room.
const COMMIT_WAIT_MAX: Duration = Duration::from_secs(1);

/// Larger sizes count as this one, so that sums of them do not overflow.
const COUNTED_BYTES_MAX: u64 = 1 << 56;

#[derive(Default)]
pub(super) struct SpaceWatch {
    /// What the log writer has last said; all that is known without a gauge.
    is_disk_full: bool,
    gauge: Option<SpaceGauge>,
    /// The last reading of the gauge.
    usage: Option<DiskUsage>,
    members: Vec<(NodeId, DiskReport)>,
    demand: Demand,
    /// The part of `demand.state_bytes` that goes into packs.
    unpacked_bytes: u64,
    /// The applied index to which `demand.state_bytes` belongs.
    estimated_at: Option<Index>,
    /// Since when a snapshot of our own state waits for room.
    waiting_since: Option<Time>,
    incoming: Option<IncomingSnapshot>,
    /// The term in which a first chunk was dropped to make room, until its leader sends data again. On
    /// a slow link that takes longer than [`TRANSFER_PAUSE_MAX`], and the room has to last.
    awaits_repeat_in: Option<Term>,
    /// The last entry that was refused.
    refused: Option<LogPosition>,
    refusal_count: u64,
    /// The commit index, and since when entries wait above it.
    uncommitted_since: Option<(Index, Time)>,
}

#[derive(Clone, Copy)]
struct IncomingSnapshot {
    index: Index,
    first_chunk_at: Time,
    last_chunk_at: Time,
}

impl SpaceWatch {
    /// Makes the replica keep within its disk. `gauge` comes from its log writer.
    pub fn watch(&mut self, cx: &Context, gauge: SpaceGauge) {
        let interval_bytes = cx.raft.config().snapshot_bytes.min(COUNTED_BYTES_MAX);
        self.demand.snapshot_interval_bytes = interval_bytes;
        self.demand.state_bytes = cx.raft.log().snapshot().body_bytes;
        self.gauge = Some(gauge);
    }

    pub fn usage(&self) -> Option<&DiskUsage> {
        self.usage.as_ref()
    }

    pub fn disk_has_room(&self) -> bool {
        !self.is_disk_full
    }

    pub fn set_disk_has_room(&mut self, has_room: bool) {
        self.is_disk_full = !has_room;
    }

    /// The size of the last snapshot, or of the next if that is known to be larger.
    pub fn state_bytes(&self, cx: &Context) -> u64 {
        (self.demand.state_bytes - self.unpacked_bytes).max(cx.raft.log().snapshot().body_bytes)
    }

    /// Tells the log writer what this replica needs, and learns what the disk has.
    pub fn read_gauge(
        &mut self,
        cx: &Context,
        calls: &StateCalls<impl StateMachine>,
        log_limit: &LogLimit,
        values: Option<&Values>,
        is_writing_snapshot: bool,
    ) {
        let snapshot = cx.raft.log().snapshot();
        let is_outdated = self.usage.is_some() && self.estimated_at != Some(cx.applied);
        let is_restored = snapshot.position.index <= cx.applied;
        let estimate = (is_outdated && is_restored).then(|| calls.snapshot_bytes()).flatten();
        self.demand.log_priority_min =
            (!log_limit.admits(cx, SpacePriority::Ordinary, 0)).then(|| {
                // What is left of a share counts as used up once a command of a page does not fit.
                lowest_priority(|priority| log_limit.admits(cx, priority, PAGE_BYTES))
            });
        let Some(gauge) = &self.gauge else { return };
        self.demand.state_bytes -= self.unpacked_bytes;
        if is_outdated {
            self.estimated_at = estimate.map(|_| cx.applied);
            self.demand.state_bytes =
                estimate.unwrap_or(snapshot.body_bytes).min(COUNTED_BYTES_MAX);
        }
        (self.unpacked_bytes, self.demand.pack_bytes) = values.map_or((0, 0), |it| it.demand());
        self.demand.state_bytes += self.unpacked_bytes;
        let awaits_repeat =
            self.awaits_repeat_in == Some(cx.raft.term()) && cx.raft.leader().is_some();
        let is_over = |it: &mut IncomingSnapshot| {
            it.index <= cx.raft.log().committed()
                || !awaits_repeat && it.last_chunk_at + TRANSFER_PAUSE_MAX <= cx.now
        };
        if self.incoming.take_if(is_over).is_some() {
            self.demand.incoming_snapshot_bytes = 0;
        }
        self.demand.incoming_index = self.incoming.map(|it| it.index);
        if !is_writing_snapshot && self.waiting_since.is_none() {
            self.demand.own_snapshot_bytes = 0;
        }
        self.demand.is_refusing_leader &= cx.raft.term_if_ready_leader().is_none();
        let log = cx.raft.log();
        self.demand.unapplied_bytes = log.size_between(log.applied(), log.durable());
        let (committed, last) = (log.committed(), log.last().index);
        let unchanged = self.uncommitted_since.filter(|(index, _)| *index == committed);
        self.uncommitted_since =
            (committed < last).then(|| unchanged.unwrap_or((committed, cx.now)));
        let mut readings = gauge.lock();
        readings.demand = Some(self.demand);
        self.usage = readings.usage.map(|usage| DiskUsage { demand: self.demand, ..usage });
        self.members.clear();
        self.members.extend(readings.member_reports(cx.now));
    }

    // Entries.

    /// Whether this node and a quorum have room for a proposal; `None` until its priority is known.
    pub fn has_room_for(
        &self,
        cx: &Context,
        calls: &mut StateCalls<impl StateMachine>,
        log_limit: &LogLimit,
        command: &Bytes,
    ) -> Option<bool> {
        let usage = self.usage.as_ref();
        if usage.is_none() && self.is_disk_full {
            return Some(false);
        }
        let bytes = unwritten_bytes(cx) + command.len() as u64;
        let priority_min = self.priority_min_of_quorum(cx);
        let admits = |priority| {
            priority_min <= priority
                && log_limit.admits(cx, priority, command.len() as u64)
                && usage.is_none_or(|it| it.admits_proposal(priority, bytes))
        };
        let is_committing =
            self.uncommitted_since.is_none_or(|(_, since)| cx.now < since + COMMIT_WAIT_MAX);
        let has_room = admits(SpacePriority::Ordinary);
        if has_room || !is_committing {
            return Some(has_room);
        }
        let has_room = calls.priority_of(command).map(admits);
        calls.ask_priority(cx, command);
        has_room
    }

    /// The lowest priority that a quorum has room for. An entry that cannot be committed would hold
    /// up the deletes behind it.
    fn priority_min_of_quorum(&self, cx: &Context) -> SpacePriority {
        let members = &self.members;
        let Some(strictest) = members.iter().map(|(_, report)| report.priority_min).max() else {
            return SpacePriority::Ordinary;
        };
        let priority_min_of = |id| match members.iter().find(|(member, _)| *member == id) {
            _ if cx.raft.is_silent_follower(id) => Reverse(strictest),
            Some((_, report)) => Reverse(report.priority_min),
            None => Reverse(SpacePriority::Ordinary),
        };
        highest_reached(cx.raft.log().membership(), priority_min_of).map_or(strictest, |it| it.0)
    }

    /// Cuts a message down to what disk and log have room for. Returns whether anything is left of it.
    pub fn fit_message(
        &mut self,
        cx: &Context,
        calls: &mut StateCalls<impl StateMachine>,
        log_limit: &LogLimit,
        message: &mut Message,
    ) -> bool {
        let is_unlimited = self.usage.is_none() && log_limit.admits(cx, SpacePriority::Ordinary, 0);
        if is_unlimited || message.term < cx.raft.term() {
            return true;
        }
        if matches!(message.body, Body::Append { .. } | Body::InstallSnapshot { .. }) {
            self.awaits_repeat_in = None;
        }
        let fits = match &mut message.body {
            Body::Append { prev, entries, commit } if cx.holds(*prev) => {
                self.fit_entries(cx, calls, log_limit, entries, *commit).unwrap_or_else(|| {
                    calls.hold_append(message);
                    false
                })
            }
            Body::InstallSnapshot { meta, offset, .. } if !cx.holds(meta.position) => {
                self.has_room_for_chunk(cx, meta, *offset)
            }
            _ => true,
        };
        // The core must learn of a new leader.
        fits || !cx.is_from_known_leader(message)
    }

    /// `None` until the priorities of the entries are known.
    fn fit_entries(
        &mut self,
        cx: &Context,
        calls: &mut StateCalls<impl StateMachine>,
        log_limit: &LogLimit,
        entries: &mut Vec<Entry>,
        leader_commit: Index,
    ) -> Option<bool> {
        let usage = self.usage.as_ref();
        let held_count = entries.iter().take_while(|entry| cx.holds(entry.position)).count();
        let Some(first) = entries.get(held_count) else { return Some(true) };
        // The leader sends the entry again and has not committed it: it cannot do without us.
        let is_needed = self.refused == Some(first.position)
            && leader_commit < first.index()
            && cx.raft.log().membership().is_voter(cx.raft.id());
        let priority_min =
            if is_needed { SpacePriority::FreesSpace } else { SpacePriority::Ordinary };
        let (unwritten_bytes, mut bytes, mut kept_count) = (unwritten_bytes(cx), 0, held_count);
        for entry in &entries[held_count..] {
            bytes += entry.size();
            let fits_disk = usage.is_none_or(|it| it.admits_append(unwritten_bytes + bytes));
            // Without the leader's no-op and the entries before it, nobody could read.
            let fits_log = log_limit.admits(cx, SpacePriority::Ordinary, bytes)
                || !matches!(entry.payload, Payload::Command(_))
                || is_needed && entry.term() < cx.raft.term();
            if !(fits_disk && fits_log) {
                let priority = match &entry.payload {
                    Payload::Command(command) => calls.priority_of(command),
                    _ => Some(SpacePriority::Essential),
                };
                let Some(priority) = priority else {
                    for entry in &entries[kept_count..] {
                        if let Payload::Command(command) = &entry.payload {
                            calls.ask_priority(cx, command);
                        }
                    }
                    return None;
                };
                let priority = priority.max(priority_min);
                let admits = |it: &DiskUsage| it.admits_proposal(priority, unwritten_bytes + bytes);
                if !(fits_disk || usage.is_none_or(admits))
                    || !(fits_log || log_limit.admits(cx, priority, bytes))
                {
                    break;
                }
            }
            kept_count += 1;
        }
        self.refused = entries.get(kept_count).map(|entry| entry.position);
        self.demand.is_refusing_leader = self.refused.is_some();
        entries.truncate(kept_count);
        self.refusal_count = if held_count < kept_count { 0 } else { self.refusal_count + 1 };
        Some(self.refusal_count.is_multiple_of(REFUSALS_PER_ANSWER))
    }

    fn has_room_for_chunk(&mut self, cx: &Context, meta: &SnapshotMeta, offset: u64) -> bool {
        let now = cx.now;
        let Some(usage) = self.usage else { return true };
        let room_bytes = usage.snapshot_room_bytes().saturating_sub(self.demand.own_snapshot_bytes);
        self.demand.is_refusing_leader = room_bytes < meta.body_bytes;
        if self.demand.is_refusing_leader {
            return false;
        }
        let first_chunk_at = self.incoming.map_or(now, |it| it.first_chunk_at);
        self.incoming = Some(IncomingSnapshot {
            index: meta.position.index,
            first_chunk_at,
            last_chunk_at: now,
        });
        self.demand.incoming_snapshot_bytes = meta.body_bytes;
        let has_room = offset != 0
            || DiskUsage { demand: self.demand, ..usage }.is_demand_free()
            || first_chunk_at + ROOM_WAIT_MAX <= now;
        self.awaits_repeat_in = (!has_room).then(|| cx.raft.term());
        has_room
    }

    // Snapshots.

    /// Position and membership for a snapshot that frees space here, or that a follower has room for
    /// while it has none for the log.
    pub fn due_snapshot(
        &self,
        cx: &mut Context,
        values: Option<&Values>,
    ) -> Option<(LogPosition, Membership)> {
        let usage = self.usage.as_ref()?;
        let mut is_wanted_by_follower = false;
        for (id, report) in self.members.iter().filter(|(_, it)| it.needs_snapshot) {
            let live_bytes = values.map_or(0, |it| it.live_bytes());
            let bytes_max =
                report.snapshot_bytes_beside(live_bytes.saturating_sub(self.unpacked_bytes));
            is_wanted_by_follower |=
                !cx.raft.skip_log_for(*id, bytes_max) && usage.demand.state_bytes <= bytes_max;
        }
        let (log, files) = (cx.raft.log(), &usage.files);
        let is_reading_current = files.snapshot_index == cx.raft.newest_snapshot().index
            && files.snapshot_index == log.snapshot().position.index;
        let covers_closed_segments = files.closed_through.min(log.last().index) <= cx.applied;
        let is_due = is_wanted_by_follower || covers_closed_segments && usage.is_snapshot_due();
        if is_due && is_reading_current { cx.raft.snapshot_point() } else { None }
    }

    pub fn is_receiving_snapshot(&self) -> bool {
        self.incoming.is_some()
    }

    /// Whether a snapshot begins as soon as the log writer has removed some files.
    pub fn is_snapshot_waiting_for_room(&self) -> bool {
        self.waiting_since.is_some()
    }

    /// Whether a snapshot that `is_due` can start now. If it fits only without the fallback or the
    /// reserve, it waits until the log writer has removed them.
    pub fn claim_room_for_snapshot(
        &mut self,
        cx: &Context,
        is_due: bool,
        is_requested: bool,
    ) -> bool {
        let now = cx.now;
        let Some(usage) = &self.usage else { return is_due };
        if !is_due {
            // Under load, a snapshot is possible only in the passes in which the disk has caught up.
            // If none is due even then, the claim would hold up deletes for nothing.
            let log = cx.raft.log();
            let has_caught_up = || log.last().index <= cx.applied.min(log.durable());
            self.waiting_since.take_if(|it| *it + 2 * ROOM_WAIT_MAX <= now || has_caught_up());
            return false;
        }
        let Demand { state_bytes, incoming_snapshot_bytes, .. } = self.demand;
        let waiting_since = self.waiting_since.take().unwrap_or(now);
        if usage.snapshot_room_bytes() < state_bytes + incoming_snapshot_bytes {
            // An operator gets the error of the disk.
            return is_requested;
        }
        self.demand.own_snapshot_bytes = state_bytes.max(1);
        let can_start = DiskUsage { demand: self.demand, ..*usage }.is_demand_free()
            || waiting_since + ROOM_WAIT_MAX <= now;
        self.waiting_since = (!can_start).then_some(waiting_since);
        can_start
    }
}

fn unwritten_bytes(cx: &Context) -> u64 {
    let log = cx.raft.log();
    log.size_between(log.durable(), log.last().index)
}

//! The replica's part of [`crate::space`]: which proposals and entries the disks and logs have room for,
//! and when a snapshot is taken or sent to make room.
//!
//! Writes are carried out in order, so an entry that does not fit would hold up the votes and the
//! marks of snapshots behind it. Therefore a follower drops such entries before the core sees them,
//! as if the network had lost them.

use std::cmp::Reverse;
use std::time::Duration;

use bytes::Bytes;

use super::Replica;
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

impl<S: StateMachine> Replica<S> {
    /// Makes the replica keep within its disk. `gauge` comes from its log writer.
    #[doc(hidden)]
    pub fn watch_space(&mut self, gauge: SpaceGauge) {
        let interval_bytes = self.raft.config().snapshot_bytes.min(COUNTED_BYTES_MAX);
        self.space.demand.snapshot_interval_bytes = interval_bytes;
        self.space.demand.state_bytes = self.raft.log().snapshot().body_bytes;
        self.space.gauge = Some(gauge);
        self.read_gauge();
    }

    /// The last reading of the gauge.
    #[doc(hidden)]
    pub fn disk_usage(&self) -> Option<&DiskUsage> {
        self.space.usage.as_ref()
    }

    /// The size of the last snapshot, or of the next if that is known to be larger.
    pub(super) fn state_bytes(&self) -> u64 {
        (self.space.demand.state_bytes - self.space.unpacked_bytes)
            .max(self.raft.log().snapshot().body_bytes)
    }

    /// Tells the log writer what this replica needs, and learns what the disk has.
    pub(super) fn read_gauge(&mut self) {
        let snapshot = self.raft.log().snapshot();
        let is_outdated =
            self.space.usage.is_some() && self.space.estimated_at != Some(self.applied);
        let is_restored = snapshot.position.index <= self.applied;
        let estimate = (is_outdated && is_restored).then(|| self.snapshot_bytes()).flatten();
        self.space.demand.log_priority_min =
            (!self.log_admits(SpacePriority::Ordinary, 0)).then(|| {
                // What is left of a share counts as used up once a command of a page does not fit.
                lowest_priority(|priority| self.log_admits(priority, PAGE_BYTES))
            });
        let space = &mut self.space;
        let Some(gauge) = &space.gauge else { return };
        space.demand.state_bytes -= space.unpacked_bytes;
        if is_outdated {
            space.estimated_at = estimate.map(|_| self.applied);
            space.demand.state_bytes =
                estimate.unwrap_or(snapshot.body_bytes).min(COUNTED_BYTES_MAX);
        }
        (space.unpacked_bytes, space.demand.pack_bytes) =
            self.values.as_ref().map_or((0, 0), |it| it.demand());
        space.demand.state_bytes += space.unpacked_bytes;
        let awaits_repeat =
            space.awaits_repeat_in == Some(self.raft.term()) && self.raft.leader().is_some();
        let is_over = |it: &mut IncomingSnapshot| {
            it.index <= self.raft.log().committed()
                || !awaits_repeat && it.last_chunk_at + TRANSFER_PAUSE_MAX <= self.now
        };
        if space.incoming.take_if(is_over).is_some() {
            space.demand.incoming_snapshot_bytes = 0;
        }
        space.demand.incoming_index = space.incoming.map(|it| it.index);
        if !self.is_writing_snapshot && space.waiting_since.is_none() {
            space.demand.own_snapshot_bytes = 0;
        }
        space.demand.is_refusing_leader &= self.raft.term_if_ready_leader().is_none();
        let log = self.raft.log();
        space.demand.unapplied_bytes = log.size_between(log.applied(), log.durable());
        let (committed, last) = (log.committed(), log.last().index);
        let unchanged = space.uncommitted_since.filter(|(index, _)| *index == committed);
        space.uncommitted_since =
            (committed < last).then(|| unchanged.unwrap_or((committed, self.now)));
        let mut readings = gauge.lock();
        readings.demand = Some(space.demand);
        space.usage = readings.usage.map(|usage| DiskUsage { demand: space.demand, ..usage });
        space.members.clear();
        space.members.extend(readings.member_reports(self.now));
    }

    // Entries.

    /// Whether this node and a quorum have room for a proposal; `None` until its priority is known.
    pub(super) fn has_room_for(&mut self, command: &Bytes) -> Option<bool> {
        let usage = self.space.usage.as_ref();
        if usage.is_none() && !self.disk_has_room {
            return Some(false);
        }
        let bytes = self.unwritten_bytes() + command.len() as u64;
        let priority_min = self.priority_min_of_quorum();
        let admits = |priority| {
            priority_min <= priority
                && self.log_admits(priority, command.len() as u64)
                && usage.is_none_or(|it| it.admits_proposal(priority, bytes))
        };
        let is_committing = self
            .space
            .uncommitted_since
            .is_none_or(|(_, since)| self.now < since + COMMIT_WAIT_MAX);
        let has_room = admits(SpacePriority::Ordinary);
        if has_room || !is_committing {
            return Some(has_room);
        }
        let has_room = self.priority_of(command).map(admits);
        self.ask_priority(command);
        has_room
    }

    /// The lowest priority that a quorum has room for. An entry that cannot be committed would hold
    /// up the deletes behind it.
    fn priority_min_of_quorum(&self) -> SpacePriority {
        let members = &self.space.members;
        let Some(strictest) = members.iter().map(|(_, report)| report.priority_min).max() else {
            return SpacePriority::Ordinary;
        };
        let priority_min_of = |id| match members.iter().find(|(member, _)| *member == id) {
            _ if self.raft.is_silent_follower(id) => Reverse(strictest),
            Some((_, report)) => Reverse(report.priority_min),
            None => Reverse(SpacePriority::Ordinary),
        };
        highest_reached(self.raft.log().membership(), priority_min_of).map_or(strictest, |it| it.0)
    }

    /// Cuts a message down to what disk and log have room for. Returns whether anything is left of it.
    pub(super) fn fit_message(&mut self, message: &mut Message) -> bool {
        let is_unlimited =
            self.space.usage.is_none() && self.log_admits(SpacePriority::Ordinary, 0);
        if is_unlimited || message.term < self.raft.term() {
            return true;
        }
        if matches!(message.body, Body::Append { .. } | Body::InstallSnapshot { .. }) {
            self.space.awaits_repeat_in = None;
        }
        let fits = match &mut message.body {
            Body::Append { prev, entries, commit } if self.holds(*prev) => {
                self.fit_entries(entries, *commit).unwrap_or_else(|| {
                    self.hold_append(message);
                    false
                })
            }
            Body::InstallSnapshot { meta, offset, .. } if !self.holds(meta.position) => {
                self.has_room_for_chunk(meta, *offset)
            }
            _ => true,
        };
        // The core must learn of a new leader, and that the known one is alive.
        if fits || (message.term, Some(message.from)) != (self.raft.term(), self.raft.leader()) {
            return true;
        }
        self.raft.advance_to(self.now);
        let _ = self.raft.accept_leader(message.from, message.id);
        false
    }

    /// `None` until the priorities of the entries are known.
    fn fit_entries(&mut self, entries: &mut Vec<Entry>, leader_commit: Index) -> Option<bool> {
        let usage = self.space.usage.as_ref();
        let held_count = entries.iter().take_while(|entry| self.holds(entry.position)).count();
        let Some(first) = entries.get(held_count) else { return Some(true) };
        // The leader sends the entry again and has not committed it: it cannot do without us.
        let is_needed = self.space.refused == Some(first.position)
            && leader_commit < first.index()
            && self.raft.log().membership().is_voter(self.raft.id());
        let priority_min =
            if is_needed { SpacePriority::FreesSpace } else { SpacePriority::Ordinary };
        let (unwritten_bytes, mut bytes, mut kept_count) = (self.unwritten_bytes(), 0, held_count);
        for entry in &entries[held_count..] {
            bytes += entry.size();
            let fits_disk = usage.is_none_or(|it| it.admits_append(unwritten_bytes + bytes));
            // Without the leader's no-op and the entries before it, nobody could read.
            let fits_log = self.log_admits(SpacePriority::Ordinary, bytes)
                || !matches!(entry.payload, Payload::Command(_))
                || is_needed && entry.term() < self.raft.term();
            if !(fits_disk && fits_log) {
                let priority = match &entry.payload {
                    Payload::Command(command) => self.priority_of(command),
                    _ => Some(SpacePriority::Essential),
                };
                let Some(priority) = priority else {
                    for entry in &entries[kept_count..] {
                        if let Payload::Command(command) = &entry.payload {
                            self.ask_priority(command);
                        }
                    }
                    return None;
                };
                let priority = priority.max(priority_min);
                let admits = |it: &DiskUsage| it.admits_proposal(priority, unwritten_bytes + bytes);
                if !(fits_disk || usage.is_none_or(admits))
                    || !(fits_log || self.log_admits(priority, bytes))
                {
                    break;
                }
            }
            kept_count += 1;
        }
        let space = &mut self.space;
        space.refused = entries.get(kept_count).map(|entry| entry.position);
        space.demand.is_refusing_leader = space.refused.is_some();
        entries.truncate(kept_count);
        space.refusal_count = if held_count < kept_count { 0 } else { space.refusal_count + 1 };
        Some(space.refusal_count.is_multiple_of(REFUSALS_PER_ANSWER))
    }

    fn has_room_for_chunk(&mut self, meta: &SnapshotMeta, offset: u64) -> bool {
        let (space, now) = (&mut self.space, self.now);
        let Some(usage) = space.usage else { return true };
        let room_bytes =
            usage.snapshot_room_bytes().saturating_sub(space.demand.own_snapshot_bytes);
        space.demand.is_refusing_leader = room_bytes < meta.body_bytes;
        if space.demand.is_refusing_leader {
            return false;
        }
        let first_chunk_at = space.incoming.map_or(now, |it| it.first_chunk_at);
        space.incoming = Some(IncomingSnapshot {
            index: meta.position.index,
            first_chunk_at,
            last_chunk_at: now,
        });
        space.demand.incoming_snapshot_bytes = meta.body_bytes;
        let has_room = offset != 0
            || DiskUsage { demand: space.demand, ..usage }.is_demand_free()
            || first_chunk_at + ROOM_WAIT_MAX <= now;
        space.awaits_repeat_in = (!has_room).then(|| self.raft.term());
        has_room
    }

    pub(super) fn holds(&self, position: LogPosition) -> bool {
        position.index <= self.raft.log().committed() || self.raft.log().contains(position)
    }

    fn unwritten_bytes(&self) -> u64 {
        let log = self.raft.log();
        log.size_between(log.durable(), log.last().index)
    }

    // Snapshots.

    /// Position and membership for a snapshot that frees space here, or that a follower has room for
    /// while it has none for the log.
    pub(super) fn snapshot_due_for_space(&mut self) -> Option<(LogPosition, Membership)> {
        let usage = self.space.usage.as_ref()?;
        let mut is_wanted_by_follower = false;
        for (id, report) in self.space.members.iter().filter(|(_, it)| it.needs_snapshot) {
            let live_bytes = self.values.as_ref().map_or(0, |it| it.live_bytes());
            let bytes_max =
                report.snapshot_bytes_beside(live_bytes.saturating_sub(self.space.unpacked_bytes));
            is_wanted_by_follower |=
                !self.raft.skip_log_for(*id, bytes_max) && usage.demand.state_bytes <= bytes_max;
        }
        let (log, files) = (self.raft.log(), &usage.files);
        let is_reading_current = files.snapshot_index == self.raft.newest_snapshot().index
            && files.snapshot_index == log.snapshot().position.index;
        let covers_closed_segments = files.closed_through.min(log.last().index) <= self.applied;
        let is_due = is_wanted_by_follower || covers_closed_segments && usage.is_snapshot_due();
        if is_due && is_reading_current { self.raft.snapshot_point() } else { None }
    }

    pub(super) fn is_receiving_snapshot(&self) -> bool {
        self.space.incoming.is_some()
    }

    /// Whether a snapshot begins as soon as the log writer has removed some files.
    pub(super) fn is_snapshot_waiting_for_room(&self) -> bool {
        self.space.waiting_since.is_some()
    }

    /// Whether a snapshot that `is_due` can start now. If it fits only without the fallback or the
    /// reserve, it waits until the log writer has removed them.
    pub(super) fn claim_room_for_snapshot(&mut self, is_due: bool) -> bool {
        let (space, now) = (&mut self.space, self.now);
        let Some(usage) = &space.usage else { return is_due };
        if !is_due {
            // Under load, a snapshot is possible only in the passes in which the disk has caught up.
            // If none is due even then, the claim would hold up deletes for nothing.
            let log = self.raft.log();
            let has_caught_up = || log.last().index <= self.applied.min(log.durable());
            space.waiting_since.take_if(|it| *it + 2 * ROOM_WAIT_MAX <= now || has_caught_up());
            return false;
        }
        let Demand { state_bytes, incoming_snapshot_bytes, .. } = space.demand;
        let waiting_since = space.waiting_since.take().unwrap_or(now);
        if usage.snapshot_room_bytes() < state_bytes + incoming_snapshot_bytes {
            // An operator gets the error of the disk.
            return self.snapshot_request.is_some();
        }
        space.demand.own_snapshot_bytes = state_bytes.max(1);
        let can_start = DiskUsage { demand: space.demand, ..*usage }.is_demand_free()
            || waiting_since + ROOM_WAIT_MAX <= now;
        space.waiting_since = (!can_start).then_some(waiting_since);
        can_start
    }
}

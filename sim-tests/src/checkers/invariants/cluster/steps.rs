//! The rules that are checked after a step of a replica, and for the write that the step produces.

use std::time::Duration;

use raft_core::consensus::event::RoleName;
use raft_core::consensus::{Raft, invariants};
use raft_core::node::InboxLimits;
use raft_core::types::{Index, NodeId, Time};
use raft_core::write::{SnapshotWrite, Write};

use super::{ClusterRules, DiskRecord};
use crate::app::App;
use crate::checkers::invariants::durability;
use crate::checkers::invariants::ledger::LogPositions;
use crate::checkers::invariants::process;
use crate::checkers::invariants::raft_state::{self, RaftState};
use crate::checkers::invariants::snapshots;
use crate::observers::View;
use crate::plan::{Machine, Plan};
use crate::rules::{CheckResult, Rule, ensure};

/// How many chunks of one snapshot are allowed to be unsynced on a disk. The leader sends a chunk
/// when the previous chunk is synced, but a delayed duplicate of an earlier chunk may arrive too.
const UNSYNCED_CHUNKS_MAX: u64 = 2;

/// The maximum number of files in a data directory.
const FILES_MAX: usize = 2_048;

/// A snapshot that is due has to begin within this time. The limit allows for the ten seconds that
/// the core waits after a failed snapshot.
const SNAPSHOT_DELAY_MAX: Duration = Duration::from_secs(15);

impl<A: App> ClusterRules<A> {
    /// I23: once a former leader has applied an entry of a later term, it must have answered all
    /// its proposals, because the remaining ones can never be committed.
    pub(super) fn check_proposals(
        &self,
        machine: Machine,
        raft: &Raft,
        applied: Index,
        proposals: usize,
    ) -> CheckResult {
        let Some(process) = &self.processes[machine] else { return Ok(()) };
        let has_stuck_proposals = 0 < proposals
            && raft.role_name() != RoleName::Leader
            && raft.log().term_at(applied).is_some_and(|term| process.last_term_led < term);
        ensure(!has_stuck_proposals, Rule::I23, || {
            format!(
                "{machine} still has {proposals} unanswered proposals of term {} after applying \
                 entry {applied}",
                process.last_term_led
            )
        })
    }

    /// Checks the rules about terms, logs and commits after a step of the replica.
    pub(super) fn after_step(
        &mut self,
        time: Time,
        machine: Machine,
        raft: &Raft,
        view: &dyn View<A>,
    ) -> CheckResult {
        let node = self.nodes[machine];
        let Some(process) = &mut self.processes[machine] else { return Ok(()) };
        let disk = self.disks.get_mut(&node).expect("a process has started on this disk");
        disk.note_installed_snapshot(raft);
        // After its process was paused, a leader might compact its log before it reads the replies
        // that queued up. So a reply counts as contact with a follower only if it had arrived by
        // the time of the previous step.
        let last_reply_at = process.heartbeat_reply_at_last_step;
        process.heartbeat_reply_at_last_step = process.last_heartbeat_reply_at;
        let now = RaftState::of(raft);
        if now == process.raft {
            return Ok(());
        }
        let before = std::mem::replace(&mut process.raft, now);
        raft_state::check(&now)?;
        self.highest_term = self.highest_term.max(now.hard_state.term);
        raft_state::check_change(node, &before, &now)?;
        // The core's own rules. They panic with a description; the panic is reported as I20.
        invariants::check(raft);
        invariants::check_change(&process.core_state, raft);
        process.core_state.update(raft);

        let log = raft.log();
        if now.role == RoleName::Leader {
            if process.last_term_led < now.hard_state.term {
                // A leader does not continue the snapshots that it sent in an earlier term.
                process.transfers.clear();
            }
            process.last_term_led = now.hard_state.term;
            // Check that compaction keeps the entries that followers need, with two exceptions. A
            // node may have removed such entries before it was elected. And a leader that hears
            // from nobody does not know what its followers need.
            let has_contact =
                || time < last_reply_at + view.plan().settings.election_timeout_min / 4;
            if before.role == RoleName::Leader && before.start < now.start && has_contact() {
                let settings = view.plan().settings_of(machine);
                snapshots::check_needed_entries_kept(
                    machine,
                    raft,
                    before.start,
                    &process.transfers,
                    &settings,
                )?;
            }
            self.ledger.check_leader(node, &before, &now, |index| log.term_at(index))?;
            if before.role != RoleName::Leader || before.hard_state.term != now.hard_state.term {
                durability::check_leader(node, &now, &disk.durable)?;
            }
        }
        durability::check_durable_index(node, &now, &disk.durable)?;
        if before.committed < now.committed {
            let ClusterRules { ledger, disks, damaged_disks, .. } = self;
            // A damaged disk counts as holding every entry, because an injected fault caused the
            // loss.
            let holds = |member: NodeId, at| {
                view.machine_of(member).is_none_or(|machine| damaged_disks.contains(machine))
                    || disks.get(&member).is_some_and(|disk| disk.durable.log.holds_or_covers(at))
            };
            let (from, term_at) = (before.committed, |index| log.term_at(index));
            // A leader that has committed a membership may append the next one in the same step.
            let is_new_membership = before.last.index < log.membership_position().index;
            let previous =
                Some(log.previous_membership()).filter(|it| is_new_membership && !it.is_empty());
            let memberships = [log.membership(), previous.unwrap_or(log.membership())];
            ledger.commit(node, from, &now, &memberships, term_at, holds)?;
        }
        Ok(())
    }

    /// I19: queues, data in flight and files are bounded. Checked every `STEPS_PER_BOUNDS_CHECK`
    /// steps.
    pub(super) fn check_bounds(
        &mut self,
        now: Time,
        machine: Machine,
        raft: &Raft,
        view: &dyn View<A>,
    ) -> CheckResult {
        let check = |quantity, value, limit| process::check_bound(machine, quantity, value, limit);
        let settings = &view.plan().settings_of(machine);
        // Allow a full inbox of messages, plus the same number of requests and of writes.
        let inputs_max = 3 * InboxLimits::default().messages_max;
        check("waiting inputs", view.waiting_inputs(machine) as u64, inputs_max as u64)?;
        let (files, bytes) = view.disk(machine).used();
        check("files", files as u64, FILES_MAX as u64)?;
        let DiskRecord { retained, issued_log, .. } =
            &*self.disks.entry(self.nodes[machine]).or_default();
        // If snapshots were damaged, the node keeps the log from an older snapshot, or all of it.
        if !self.damaged_disks.contains(machine) {
            check("bytes in files", bytes, retained.disk_bytes_max(settings))?;
            if let Some(storage) = view.storage(machine) {
                let limit = retained.segment_bytes_max(settings);
                check("bytes in log segments", storage.wal_bytes, limit)?;
            }
        }
        let log = raft.log();
        // The entries that were just appended are not handed to the disk yet.
        let end = log.last().index.min(issued_log.last().index);
        let bytes_in_memory = log.size_between(log.start().index.min(end), end);
        check("bytes of log in memory", bytes_in_memory, retained.log_bytes_max(settings))?;
        if let Some(process) = &mut self.processes[machine] {
            // A node that was removed from the cluster need not take snapshots.
            let is_due = !process.is_writing_snapshot
                && raft.snapshot_due().is_some()
                && !raft.status().removed;
            process.snapshot_due_since =
                if is_due { process.snapshot_due_since.or(Some(now)) } else { None };
            let is_late =
                process.snapshot_due_since.is_some_and(|since| since + SNAPSHOT_DELAY_MAX < now);
            ensure(!is_late, Rule::I19, || format!("{machine} has not begun an overdue snapshot"))?;
        }
        if raft.role_name() == RoleName::Leader {
            // One append may exceed `inflight_bytes_max`, and one entry may exceed
            // `append_bytes_max`. That entry may come from an earlier leader with a different
            // `entry_bytes_max`.
            let Plan { settings: common, other_limits, .. } = view.plan();
            let other = other_limits.as_ref().map_or(0, |limits| limits.entry_bytes_max);
            let window = settings.inflight_bytes_max + settings.append_bytes_max;
            let limit = window + 2 * (common.entry_bytes_max.max(other) + 1024);
            for peer in raft.status().peers {
                check("bytes in flight to a follower", peer.inflight_bytes, limit)?;
            }
        }
        Ok(())
    }

    /// Checks a write that was handed to the disk: a leader only appends (I2), logs match (I3), and
    /// snapshots contain only committed entries (I4).
    pub(super) fn on_write_issued(
        &mut self,
        machine: Machine,
        write: &Write,
        raft: &Raft,
    ) -> CheckResult {
        let node = self.nodes[machine];
        let disk = self.disks.entry(node).or_default();
        if let Some(from) = write.truncate_from {
            let is_leader = raft.role_name() == RoleName::Leader;
            ensure(!is_leader, Rule::I2, || {
                format!("leader {node} truncates its log from {from}")
            })?;
            disk.issued_log.truncate(from);
        }
        disk.retained.add_write(write);
        disk.unsynced_chunks.extend(snapshots::chunk_positions(write));
        if let Some(newest) = disk.unsynced_chunks.last() {
            let chunks = disk.unsynced_chunks.iter().filter(|it| *it == newest).count() as u64;
            let limit = UNSYNCED_CHUNKS_MAX;
            process::check_bound(machine, "unsynced snapshot chunks", chunks, limit)?;
        }
        for entry in &write.entries {
            self.ledger.append(node, &disk.issued_log, entry)?;
            disk.issued_log.push(entry.position);
        }
        for operation in &write.snapshots {
            if let SnapshotWrite::Install(meta) | SnapshotWrite::RecordInLog(meta) = operation {
                self.ledger.check_committed(meta.position)?;
            }
            if let SnapshotWrite::Install(meta) = operation {
                disk.retained.add_snapshot_file(meta.body_bytes);
            }
        }
        Ok(())
    }
}

impl DiskRecord {
    /// Updates this record once the replica has installed a snapshot from the leader, which may
    /// have replaced its log.
    fn note_installed_snapshot(&mut self, raft: &Raft) {
        let log = raft.log();
        if let Some(at) = self.durable.installing
            && log.snapshot().position == at
        {
            self.durable.installing = None;
            self.retained.add_snapshot(at.index);
            if log.start() == at && !self.issued_log.holds(at) {
                self.issued_log = LogPositions::new(at);
                self.durable.log = LogPositions::new(at);
            }
        }
    }
}

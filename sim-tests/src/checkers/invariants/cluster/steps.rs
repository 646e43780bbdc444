//! The rules that are checked after a step of a replica, and for the write that the step produces.
//! Names such as I23 are invariants from `docs/simulation.md`.

use std::time::Duration;

use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::internal::invariants;
use raft_core::node::InboxLimits;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, NodeId, Time};
use raft_core::write::{SnapshotWrite, Write};

use super::{ClusterRules, DiskRecord};
use crate::app::App;
use crate::checkers::invariants::durability;
use crate::checkers::invariants::log_history::LogPositions;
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
/// the replica waits after a failed snapshot.
const SNAPSHOT_DELAY_MAX: Duration = Duration::from_secs(15);

/// What an entry takes in memory beyond its size.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

impl<A: App> ClusterRules<A> {
    /// I23: once a former leader has applied an entry of a later term, it must have answered all
    /// its proposals. Any proposal that has not been applied by then can never be committed.
    pub(super) fn check_no_stuck_proposals(
        &self,
        machine: Machine,
        raft: &Raft,
        applied_index: Index,
        open_proposal_count: usize,
    ) -> CheckResult {
        let Some(process) = &self.processes[machine] else { return Ok(()) };
        let has_stuck_proposals = 0 < open_proposal_count
            && raft.role_name() != RoleName::Leader
            && raft.log().term_at(applied_index).is_some_and(|term| process.last_term_led < term);
        ensure(!has_stuck_proposals, Rule::I23, || {
            format!(
                "{machine} still has {open_proposal_count} unanswered proposals of term {} after applying \
                 entry {applied_index}",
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
        let node = self.node_ids[machine];
        let Some(process) = &mut self.processes[machine] else { return Ok(()) };
        let disk = self.disks.get_mut(&node).expect("a process has started on this disk");
        disk.record_installed_snapshot(raft);
        // The compaction check below needs the time at which the leader last heard from a follower.
        // Use the time that was recorded at the previous step, because the leader may not have read
        // newer replies yet. For example, a leader whose process was paused can compact its log
        // first, and only then read the replies that have queued up.
        let last_reply_at = process.heartbeat_reply_at_last_step;
        process.heartbeat_reply_at_last_step = process.last_heartbeat_reply_at;
        let state = RaftState::of(raft);
        if state == process.last_step_state {
            return Ok(());
        }
        let previous_state = std::mem::replace(&mut process.last_step_state, state);
        raft_state::check_index_order(&state)?;
        self.highest_term = self.highest_term.max(state.hard_state.term);
        raft_state::check_nothing_went_back(node, &previous_state, &state)?;
        // Run the Raft core's own checks. They panic on a violation, which is reported as I20.
        invariants::assert_invariants(raft);
        invariants::assert_valid_step(&process.assertion_baseline, raft);
        process.assertion_baseline.update(raft);

        let log = raft.log();
        if previous_state.last.index < log.membership_position().index {
            process.membership_changed_at = time;
        }
        let limited = view.plan().log_bytes_max().zip(view.replica(machine));
        let was_log_too_large = limited.is_some_and(|(bytes_max, replica)| {
            let old_last = previous_state.last.index.clamp(log.start().index, log.last().index);
            let added_bytes = log.size_between(old_last, log.last().index)
                + ENTRY_OVERHEAD_BYTES * (log.last().index.0 - old_last.0);
            bytes_max < std::mem::replace(&mut process.log_bytes, replica.log_bytes()) + added_bytes
        });
        if state.role == RoleName::Leader {
            if process.last_term_led < state.hard_state.term {
                // A leader does not resume the snapshot transfers that it began in an earlier term.
                process.snapshot_transfers.clear();
            }
            process.last_term_led = state.hard_state.term;
            // A leader that compacts its log must keep the entries that its followers need. The
            // check is skipped in three cases:
            // - The log has exceeded its memory limit, which comes before the needs of followers.
            // - The node was elected in this step, so it may have compacted before it was leader.
            // - No follower has replied recently, so the leader does not know what they need.
            let has_follower_contact =
                || time < last_reply_at + view.plan().settings.election_timeout_min / 4;
            if previous_state.role == RoleName::Leader
                && previous_state.log_start < state.log_start
                && has_follower_contact()
                && !was_log_too_large
            {
                let settings = view.plan().settings_of(machine);
                snapshots::check_needed_entries_kept(
                    machine,
                    raft,
                    previous_state.log_start,
                    &process.snapshot_transfers,
                    &settings,
                    |peer| view.machine_of(peer).is_some_and(|it| view.disk(it).was_full()),
                )?;
            }
            self.log_history
                .check_leader(node, &previous_state, &state, |index| log.term_at(index))?;
            if previous_state.role != RoleName::Leader
                || previous_state.hard_state.term != state.hard_state.term
            {
                durability::check_leader(node, &state, &disk.durable)?;
            }
        }
        durability::check_durable_index(node, &state, &disk.durable)?;
        if previous_state.committed < state.committed {
            let ClusterRules { log_history, disks, damaged_disks, .. } = self;
            // A damaged disk counts as holding every entry. If it lacks one, the cause is an
            // injected fault and not a bug.
            let has_durable_entry = |member: NodeId, at| {
                view.machine_of(member).is_none_or(|machine| damaged_disks.contains(machine))
                    || disks.get(&member).is_some_and(|disk| disk.durable.log.holds_or_covers(at))
            };
            let (previous_commit_index, term_at) =
                (previous_state.committed, |index| log.term_at(index));
            // A leader that has committed a membership may append the next one in the same step. In
            // that case, the quorum for the commit may have come from the previous membership.
            let is_new_membership = previous_state.last.index < log.membership_position().index;
            let previous_membership =
                Some(log.previous_membership()).filter(|it| is_new_membership && !it.is_empty());
            let memberships = [log.membership(), previous_membership.unwrap_or(log.membership())];
            log_history.record_commit(
                node,
                previous_commit_index,
                &state,
                &memberships,
                term_at,
                has_durable_entry,
            )?;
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
        let check_bound =
            |quantity, value, limit| process::check_bound(machine, quantity, value, limit);
        let settings = &view.plan().settings_of(machine);
        // Allow a full inbox of messages, plus as many requests and as many writes.
        let inputs_max = 3 * InboxLimits::default().messages_max;
        check_bound("waiting inputs", view.waiting_input_count(machine) as u64, inputs_max as u64)?;
        let (files, bytes) = view.disk(machine).file_count_and_bytes();
        let usage = view.replica(machine).and_then(|it| it.disk_usage());
        // Packs are checked after the faults. Encryption adds a header, and some bytes to each page.
        let values = view.replica(machine).and_then(|it| it.state().value_store());
        let values = values.map(|it| it.stats()).unwrap_or_default();
        let bytes = bytes.saturating_sub(values.file_bytes * 9 / 8 + values.packs * (8 << 10));
        check_bound("files", files as u64, FILES_MAX as u64 + values.packs)?;
        let DiskRecord { retained_data, issued_log, .. } =
            &*self.disks.entry(self.node_ids[machine]).or_default();
        // The size limits do not apply to a damaged disk. If its newest snapshot is unreadable, the
        // node keeps all entries since an older snapshot, or even its whole log.
        if !self.damaged_disks.contains(machine) {
            // The reserve holds room for a snapshot or a segment, and at least 1 MiB.
            let reserve_bytes_max = usage.map_or(0, |it| it.needed_bytes() + (1 << 20));
            check_bound(
                "bytes in files",
                bytes,
                retained_data.disk_bytes_max(settings) + reserve_bytes_max,
            )?;
            if let Some(storage) = view.storage_stats(machine) {
                let limit = retained_data.segment_bytes_max(settings);
                check_bound("bytes in log segments", storage.wal_bytes, limit)?;
            }
        }
        let log = raft.log();
        // The limit is computed from the writes that were handed to the disk. So leave out the
        // entries that were just appended and are not in a write yet.
        let last_issued_index = log.last().index.min(issued_log.last().index);
        let bytes_in_memory =
            log.size_between(log.start().index.min(last_issued_index), last_issued_index);
        check_bound(
            "bytes of log in memory",
            bytes_in_memory,
            retained_data.memory_log_bytes_max(settings),
        )?;
        if let Some(process) = &mut self.processes[machine] {
            // A node that was removed from the cluster need not take snapshots, and a full one may
            // have no room.
            let is_snapshot_due = !process.is_writing_snapshot
                && !view.has_slow_state(machine)
                && usage.is_none_or(|it| !it.report().is_full())
                && raft.snapshot_due().is_some()
                && !raft.status().is_removed;
            process.snapshot_due_since =
                if is_snapshot_due { process.snapshot_due_since.or(Some(now)) } else { None };
            let is_snapshot_overdue =
                process.snapshot_due_since.is_some_and(|since| since + SNAPSHOT_DELAY_MAX < now);
            ensure(!is_snapshot_overdue, Rule::I19, || {
                format!("{machine} has not begun an overdue snapshot")
            })?;
        }
        if raft.role_name() == RoleName::Leader {
            // A leader may exceed `inflight_bytes_max` by one append, and an append may exceed
            // `append_bytes_max` by one entry. So the bound depends on the largest possible entry.
            // An earlier leader may have created the entry under a different `entry_bytes_max`,
            // because machines `m2`, `m4` and so on use `alternate_limits`. So take the larger one.
            let Plan { settings: common_settings, alternate_limits, .. } = view.plan();
            let alternate_entry_bytes_max =
                alternate_limits.as_ref().map_or(0, |limits| limits.entry_bytes_max);
            let window_bytes = settings.inflight_bytes_max + settings.append_bytes_max;
            let limit = window_bytes
                + 2 * (common_settings.entry_bytes_max.max(alternate_entry_bytes_max) + 1024);
            for peer in raft.status().peers {
                check_bound("bytes in flight to a follower", peer.inflight_bytes, limit)?;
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
        let node = self.node_ids[machine];
        let disk = self.disks.entry(node).or_default();
        if let Some(from) = write.truncate_from {
            let is_leader = raft.role_name() == RoleName::Leader;
            ensure(!is_leader, Rule::I2, || {
                format!("leader {node} truncates its log from {from}")
            })?;
            disk.issued_log.truncate(from);
        }
        disk.retained_data.add_write(write);
        disk.unsynced_chunks.extend(snapshots::chunk_positions(write));
        if let Some(newest_snapshot) = disk.unsynced_chunks.last() {
            let chunk_count =
                disk.unsynced_chunks.iter().filter(|it| *it == newest_snapshot).count() as u64;
            let limit = UNSYNCED_CHUNKS_MAX;
            process::check_bound(machine, "unsynced snapshot chunks", chunk_count, limit)?;
        }
        for entry in &write.entries {
            self.log_history.record_append(node, &disk.issued_log, entry)?;
            disk.issued_log.push(entry.position);
        }
        for operation in &write.snapshots {
            if let SnapshotWrite::Install(meta) | SnapshotWrite::RecordInLog(meta) = operation {
                self.log_history.check_committed(meta.position)?;
            }
            if let SnapshotWrite::Install(meta) = operation {
                disk.retained_data.record_snapshot_size(meta.body_bytes);
            }
        }
        Ok(())
    }
}

impl DiskRecord {
    /// Updates this record once the replica has installed a snapshot from the leader. That snapshot
    /// may have replaced the replica's log.
    fn record_installed_snapshot(&mut self, raft: &Raft) {
        let log = raft.log();
        if let Some(at) = self.durable.installing_snapshot
            && log.snapshot().position == at
        {
            self.durable.installing_snapshot = None;
            self.retained_data.add_durable_snapshot(at.index);
            if log.start() == at && !self.issued_log.holds(at) {
                self.issued_log = LogPositions::new(at);
                self.durable.log = LogPositions::new(at);
            }
        }
    }
}

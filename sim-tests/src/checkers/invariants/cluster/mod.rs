//! Checks the rules of one cluster. This module records the state of its machines, and decides
//! which rules to check after each event. `messages.rs` and `steps.rs` handle the most frequent
//! events. Most rules are implemented in the other modules of `invariants`. `rules.rs` defines the
//! rule numbers (I1, I2 ...). The *plan* lists the settings, requests and faults of a simulation
//! run.

mod messages;
mod steps;

use std::collections::BTreeMap;

use raft_core::consensus::Raft;
use raft_core::internal::invariants;
use raft_core::message::Body;
use raft_core::types::{ClusterId, Index, LogPosition, NodeId, Term, Time};
use raft_core::write::{RecoveredState, SnapshotWrite, Write};

use self::messages::{Campaign, IgnoredMessage};
use super::durability::DurableState;
use super::freshness::{Freshness, ReadConfirmations};
use super::log_history::{LogHistory, LogPositions};
use super::process::{self, InjectedFaults, RetainedData};
use super::raft_state::{self, RaftState};
use super::snapshots::{self, TransferStats};
use super::state_checker::StateChecker;
use crate::app::observed::StateDigest;
use crate::app::{App, OpId};
use crate::observers::View;
use crate::observers::trace::{Exit, MachineEvent};
use crate::plan::{
    CrashLoss, Fault, MACHINES_MAX, Machine, MachineSet, PerMachine, TriggeredFault,
};
use crate::rules::{CheckResult, Rule, ensure};

/// Checking rule I19 (queues, logs and files have a bounded size) is slow, so it is done only once
/// in this many steps of a cluster.
const STEPS_PER_BOUNDS_CHECK: u64 = 64;

/// How far the term of a message may exceed the highest term in the cluster. A replica has to
/// ignore a message beyond this limit, because no cluster ever goes through so many elections.
pub const TERM_JUMP_MAX: u64 = 1 << 32;

/// The rules for one cluster, and the state that they need.
pub struct ClusterRules<A: App> {
    pub(super) freshness: Freshness,
    log_history: LogHistory,
    state_checker: StateChecker<A>,
    disks: BTreeMap<NodeId, DiskRecord>,
    /// The id of the node that last started on each machine.
    node_ids: PerMachine<NodeId>,
    processes: PerMachine<Option<ProcessRecord>>,
    /// Machines whose disks the plan has damaged.
    pub(super) damaged_disks: MachineSet,
    /// Machines whose disks have failed or been full because of the plan.
    failing_disks: MachineSet,
    /// Until then, forged chunks of snapshots make a receiver ask for the real ones again.
    forgeries_end_at: Time,
    /// The highest term that any node has reached.
    pub(super) highest_term: Term,
    /// The id of the cluster; `None` until the nodes have formed it.
    cluster_id: Option<ClusterId>,
    /// Whether the plan has destroyed the data of the whole cluster, and the nodes have formed a
    /// new cluster. Nothing is checked after that.
    was_destroyed: bool,
    /// How many steps the replicas of the cluster have taken.
    step_count: u64,
}

/// The recorded state of a disk. Records are keyed by the node id stored on the disk, because a
/// disk can be moved to another machine.
#[derive(Debug, Default)]
struct DiskRecord {
    /// The log after all writes that were handed to the disk, synced or not.
    issued_log: LogPositions,
    /// The data that the disk has synced.
    durable: DurableState,
    /// The snapshots and the part of the log that the disk has to keep. The limits on the size of
    /// its files are computed from them.
    retained_data: RetainedData,
    /// The snapshot chunks that were handed to the disk but are not synced. Each chunk is
    /// represented by the position of its snapshot.
    unsynced_chunks: Vec<LogPosition>,
    /// For each process that has used the disk: the ids of its first and its last Raft request. The
    /// first id is `u64::MAX` until the process has sent a request.
    request_id_ranges: Vec<(u64, u64)>,
}

/// The recorded state of a running process.
#[derive(Debug)]
struct ProcessRecord {
    /// The replica's state after the previous step. The simulator's rules compare the state after
    /// the next step with this copy.
    last_step_state: RaftState,
    /// A similar copy for the Raft core's own assertions (`invariants::assert_valid_step`).
    assertion_baseline: invariants::CoreState,
    /// The message that the replica is processing, if the replica has to ignore it.
    ignored_message: Option<IgnoredMessage>,
    /// The vote or pre-vote requests that this process sent in its last election attempt.
    campaign: Campaign,
    /// For each follower: statistics about the last snapshot that this process sent to it.
    snapshot_transfers: BTreeMap<NodeId, TransferStats>,
    /// The last term in which this process was the leader.
    last_term_led: Term,
    /// The time at which this process last received a reply to a heartbeat. Duplicate and outdated
    /// replies do not count.
    last_heartbeat_reply_at: Time,
    /// The value of `last_heartbeat_reply_at` at the previous `StepEnded` event.
    heartbeat_reply_at_last_step: Time,
    /// For each node: the term and round of the newest heartbeat that it has answered.
    answered_rounds: BTreeMap<NodeId, (Term, u64)>,
    read_confirmations: ReadConfirmations,
    /// When this process last appended a membership.
    membership_changed_at: Time,
    /// The term and id of the newest message received from a leader.
    newest_leader_message: (Term, u64),
    /// The same for a newer one that is being processed, with the last contact before it.
    newer_leader_message: Option<((Term, u64), Option<Time>)>,
    /// A copy of `Raft::last_contact`, the time at which the replica last heard from its leader.
    /// The checker takes the copy before the replica processes a late (out-of-order) message from
    /// the leader, and compares it with the value afterwards. `None` at all other times.
    last_contact_before_late_message: Option<Option<Time>>,
    /// The time at which a snapshot became due. Cleared when the process begins to write it.
    snapshot_due_since: Option<Time>,
    is_writing_snapshot: bool,
    /// The memory of the log after the previous step, if it is limited.
    log_bytes: u64,
}

/// Whether a node has begun or ended writing its own snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotWriting {
    Begun,
    /// The snapshot was written, or writing it failed.
    Ended,
}

impl<A: App> Default for ClusterRules<A> {
    fn default() -> ClusterRules<A> {
        ClusterRules {
            freshness: Freshness::default(),
            log_history: LogHistory::default(),
            state_checker: StateChecker::default(),
            disks: BTreeMap::new(),
            node_ids: (0..MACHINES_MAX).map(|_| NodeId(0)).collect(),
            processes: PerMachine::default(),
            damaged_disks: MachineSet::default(),
            failing_disks: MachineSet::default(),
            forgeries_end_at: Time(0),
            highest_term: Term(0),
            cluster_id: None,
            was_destroyed: false,
            step_count: 0,
        }
    }
}

impl<A: App> ClusterRules<A> {
    #[inline(always)]
    pub(super) fn observe(
        &mut self,
        now: Time,
        machine: Machine,
        event: &MachineEvent<'_>,
        view: &dyn View<A>,
    ) -> CheckResult {
        if self.was_destroyed {
            return Ok(());
        }
        let replica = view.replica(machine);
        match (event, replica) {
            (MachineEvent::Started { node, recovered }, _) => {
                if std::mem::replace(&mut self.node_ids[machine], *node) != *node {
                    // A different node id means a different disk, so earlier damage does not apply.
                    self.damaged_disks.remove(machine);
                }
                match (recovered, replica) {
                    (Some(recovered), Some(replica)) => {
                        self.on_started(machine, *node, recovered, replica.raft())?;
                        if let Some(database) = replica.state().database() {
                            self.state_checker.on_resumed(machine, database);
                        }
                        Ok(())
                    }
                    _ => Ok(()),
                }
            }
            (MachineEvent::ClusterFormed(cluster), _) => self.on_cluster_formed(*cluster, view),
            (MachineEvent::Crashed, _) => {
                self.on_process_ended(machine);
                Ok(())
            }
            (MachineEvent::Exited(exit), _) => {
                let has_wrong_file = view.disk(machine).wrong_file().is_some();
                let result = match exit {
                    // An older program refuses a directory that is prepared for a higher level.
                    Exit::NewerFormat(_) if view.has_older_program(machine) => Ok(()),
                    // Its path leads to files that are not its own.
                    Exit::Storage(_) | Exit::Foreign(_)
                        if view.disk(machine).mounts().has_cover() =>
                    {
                        Ok(())
                    }
                    _ => self.check_exit(machine, exit, has_wrong_file),
                };
                // `Locked` means that a second process found the data directory locked and exited.
                // The first process, which holds the lock, keeps running.
                if !matches!(exit, Exit::Locked) {
                    self.on_process_ended(machine);
                }
                result
            }
            (MachineEvent::Paused | MachineEvent::Resumed, _) => {
                if let Some(process) = &mut self.processes[machine] {
                    process.snapshot_due_since = None;
                }
                Ok(())
            }
            (MachineEvent::Delivered { message, .. }, Some(replica)) => {
                if let Some(process) = &mut self.processes[machine]
                    && let Body::HeartbeatReply { round, .. } = message.body
                {
                    // Only a reply to a newer heartbeat counts. A delayed or duplicate reply does
                    // not show that the follower is still reachable.
                    let newest = process.answered_rounds.entry(message.from).or_default();
                    if *newest < (message.term, round) {
                        *newest = (message.term, round);
                        process.last_heartbeat_reply_at = now;
                    }
                }
                self.before_message(machine, message, replica.raft(), replica.pending_counts())
            }
            (MachineEvent::MessageProcessed, Some(replica)) => {
                self.after_message(machine, replica.raft(), replica.pending_counts())
            }
            (MachineEvent::StepEnded, Some(replica)) => {
                self.check_no_stuck_proposals(
                    machine,
                    replica.raft(),
                    replica.applied(),
                    replica.pending_counts().0,
                )?;
                self.after_step(now, machine, replica.raft(), view)?;
                self.step_count += 1;
                if !self.step_count.is_multiple_of(STEPS_PER_BOUNDS_CHECK) {
                    return Ok(());
                }
                self.check_bounds(now, machine, replica.raft(), view)
            }
            (MachineEvent::WriteIssued(write), Some(replica)) => {
                self.on_write_issued(machine, write, replica.raft())
            }
            (MachineEvent::Persisted(writes), _) => {
                let disk = self.disks.entry(self.node_ids[machine]).or_default();
                writes.iter().for_each(|write| disk.record_persisted(write));
                Ok(())
            }
            (MachineEvent::Sent(message), _) => {
                self.check_sent_request(now, machine, message, view)?;
                self.check_acknowledgement(machine, message, view)
            }
            (MachineEvent::Applied { at, command, replies_digest, state_digest }, _) => {
                self.log_history.check_committed(*at)?;
                if let Some(kept) = replica.filter(|it| it.state().database().is_some()) {
                    ensure(at.index <= kept.raft().log().durable(), Rule::I9, || {
                        format!(
                            "the database of {machine} gets {at} before its log has synced that"
                        )
                    })?;
                }
                self.state_checker.on_applied(machine, *at, command, *replies_digest, *state_digest)
            }
            (MachineEvent::SnapshotBegun(position), Some(replica)) => {
                self.record_snapshot_writing(machine, SnapshotWriting::Begun);
                let digest = StateDigest::at_index::<A>(position.index, replica.state().inner());
                self.state_checker.check_digest(position.index, digest)
            }
            (MachineEvent::SnapshotWritten { meta, whole_state_digest }, _) => {
                self.record_snapshot_writing(machine, SnapshotWriting::Ended);
                let disk = self.disks.entry(self.node_ids[machine]).or_default();
                disk.retained_data.record_snapshot_size(meta.body_bytes);
                self.state_checker.on_snapshot_written(machine, meta.position, *whole_state_digest)
            }
            (MachineEvent::SnapshotFailed(_), _) => {
                self.record_snapshot_writing(machine, SnapshotWriting::Ended);
                Ok(())
            }
            (MachineEvent::Restored { meta, state_digest }, _) => {
                self.log_history.check_committed(meta.position)?;
                self.state_checker.on_restored(machine, meta.position, *state_digest)
            }
            _ => Ok(()),
        }
    }

    fn on_process_ended(&mut self, machine: Machine) {
        self.processes[machine] = None;
        let node = self.node_ids[machine];
        for process in self.processes.iter_mut().flatten() {
            if let Some(transfer) = process.snapshot_transfers.get_mut(&node) {
                transfer.on_receiver_exit();
            }
        }
    }

    /// Checks I12 (no stale reads) for an operation that was answered from the state at `index`.
    pub(super) fn check_answer(&mut self, op: OpId, index: Index) -> CheckResult {
        if self.was_destroyed {
            return Ok(());
        }
        self.freshness.check_answer(op, index, self.log_history.commit_index())
    }

    pub(super) fn record_forger(&mut self, now: Time, fault: &Fault) {
        if let Fault::ByzantinePeer { lasts, .. } = fault {
            self.forgeries_end_at = self.forgeries_end_at.max(now + *lasts);
        }
    }

    /// Records that a fault has damaged a disk or made it fail. If the process on that machine
    /// later exits with a storage error, `check_exit` can then accept the exit as expected.
    pub(super) fn record_disk_fault(&mut self, fault: &Fault, hit_machine: Option<Machine>) {
        match (fault, hit_machine) {
            (Fault::RotEverywhere {}, Some(machine)) => self.damaged_disks.insert(machine),
            (Fault::Swap { one, other, .. }, _) => {
                self.damaged_disks.insert(*one);
                self.damaged_disks.insert(*other);
            }
            (
                Fault::Wipe { .. }
                | Fault::Crash { loss: CrashLoss::Garbage, .. }
                | Fault::Rot { .. }
                | Fault::Triggered {
                    effect:
                        TriggeredFault::Rot(_) | TriggeredFault::Crash { loss: CrashLoss::Garbage, .. },
                    ..
                },
                Some(machine),
            ) => self.damaged_disks.insert(machine),
            (
                Fault::DiskError { .. } | Fault::FullDisk { .. } | Fault::FillDisk { .. },
                Some(machine),
            ) => {
                self.failing_disks.insert(machine);
            }
            _ => {}
        }
    }

    /// I7 and I14: checks that a starting process has recovered everything that was durable.
    fn on_started(
        &mut self,
        machine: Machine,
        node: NodeId,
        recovered: &RecoveredState,
        raft: &Raft,
    ) -> CheckResult {
        let disk = self.disks.entry(node).or_default();
        disk.durable.check_recovered(node, recovered, &disk.issued_log)?;
        recovered.snapshot.iter().try_for_each(|it| self.log_history.record_founding(node, it))?;
        let mut positions = LogPositions::new(recovered.log_start);
        for entry in &recovered.entries {
            self.log_history.record_append(node, &positions, entry)?;
            positions.push(entry.position);
        }
        if self.damaged_disks.contains(machine) {
            // A repair may have fetched entries in place of a snapshot.
            disk.retained_data.add_entries(&recovered.entries);
        }
        disk.issued_log = positions.clone();
        disk.unsynced_chunks.clear();
        disk.request_id_ranges.push((u64::MAX, 0));
        disk.durable = DurableState::from_recovered(recovered, positions);
        self.state_checker.on_started(machine);
        self.highest_term = self.highest_term.max(raft.term());
        raft_state::check_index_order(&RaftState::of(raft))?;
        self.processes[machine] = Some(ProcessRecord {
            last_step_state: RaftState::of(raft),
            assertion_baseline: invariants::CoreState::of(raft),
            ignored_message: None,
            campaign: Campaign::default(),
            snapshot_transfers: BTreeMap::new(),
            last_term_led: Term(0),
            last_heartbeat_reply_at: Time(0),
            heartbeat_reply_at_last_step: Time(0),
            answered_rounds: BTreeMap::new(),
            read_confirmations: ReadConfirmations::default(),
            membership_changed_at: Time(0),
            newest_leader_message: (Term(0), 0),
            newer_leader_message: None,
            last_contact_before_late_message: None,
            snapshot_due_since: None,
            is_writing_snapshot: false,
            log_bytes: 0,
        });
        Ok(())
    }

    /// I21: checks that all nodes form or join the same cluster.
    fn on_cluster_formed(&mut self, cluster: ClusterId, view: &dyn View<A>) -> CheckResult {
        let result = process::check_formation(self.cluster_id, cluster);
        self.cluster_id = self.cluster_id.or(Some(cluster));
        if result.is_err() && !view.plan().recoverable {
            self.was_destroyed = true;
            return Ok(());
        }
        result
    }

    fn check_exit(&self, machine: Machine, exit: &Exit, has_wrong_file: bool) -> CheckResult {
        let injected = InjectedFaults {
            is_disk_damaged: self.damaged_disks.contains(machine),
            disk_has_failed: self.failing_disks.contains(machine),
            has_wrong_file,
        };
        process::check_exit(machine, exit, injected)
    }

    fn record_snapshot_writing(&mut self, machine: Machine, writing: SnapshotWriting) {
        if let Some(process) = &mut self.processes[machine] {
            process.is_writing_snapshot = writing == SnapshotWriting::Begun;
            process.snapshot_due_since = None;
        }
    }
}

impl DiskRecord {
    fn record_persisted(&mut self, write: &Write) {
        self.durable.record_synced_write(write);
        self.unsynced_chunks.drain(..snapshots::chunk_positions(write).count());
        for operation in &write.snapshots {
            if let SnapshotWrite::RecordInLog(meta) = operation {
                self.retained_data.add_durable_snapshot(meta.position.index);
            }
        }
    }
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::kv::Kv;
    use crate::plan::Target;
    use crate::rules::broken_rule;

    #[test]
    fn i20_a_disk_fault_explains_only_later_exits_of_its_own_machine() {
        let (one, other) = (Machine(0), Machine(1));
        let exit = Exit::Storage("no space left on the disk".to_owned());
        let mut rules = ClusterRules::<Kv>::default();
        assert_eq!(broken_rule(rules.check_exit(one, &exit, false)), Rule::I20);
        let fault = Fault::FullDisk {
            target: Target::Leader,
            exempt_file_kind: None,
            lasts: Duration::from_secs(1),
        };
        rules.record_disk_fault(&fault, Some(one));
        assert!(rules.check_exit(one, &exit, false).is_ok());
        assert_eq!(broken_rule(rules.check_exit(other, &exit, false)), Rule::I20);
    }
}

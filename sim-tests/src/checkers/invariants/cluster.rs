//! Checks the rules of one cluster. This module records the state of its machines, and decides
//! which rules to check after each event. Most rules are implemented in the sibling modules.
//! `rules.rs` defines the rule numbers (I1, I2 ...). The *plan* lists the settings, requests and
//! faults of a simulation run.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::consensus::event::RoleName;
use raft_core::consensus::{Raft, invariants};
use raft_core::message::{AppendResult, Body, Message};
use raft_core::node::InboxLimits;
use raft_core::types::{ClusterId, Index, LogPosition, NodeId, Term, Time};
use raft_core::write::{Recovered, SnapshotWrite, Write};

use super::durability::{self, Durable};
use super::freshness::Freshness;
use super::ledger::{Ledger, LogPositions};
use super::process::{self, IgnoredBecause, InjectedFaults, ReplicaState, RetainedData};
use super::raft_state::{self, RaftState};
use super::snapshots::{self, Transfer};
use super::states::States;
use crate::app::observed::StateDigest;
use crate::app::{App, OpId};
use crate::observers::View;
use crate::observers::trace::{Exit, MachineEvent};
use crate::plan::{
    CrashLoss, Fault, MACHINES_MAX, Machine, MachineSet, PerMachine, Plan, TriggeredFault,
};
use crate::rules::{CheckResult, Rule, ensure};

/// The bounds of rule I19 are checked once in this many steps of a cluster, because that is slow.
const STEPS_PER_BOUNDS_CHECK: u64 = 64;

/// A replica has to ignore a message whose term exceeds the highest term in its cluster by more
/// than this, because no cluster ever goes through so many elections.
pub const TERM_JUMP_MAX: u64 = 1 << 32;

/// How many chunks of one snapshot are allowed to be unsynced on a disk. The leader sends a chunk
/// when the previous chunk is synced, but a delayed duplicate of an earlier chunk may arrive too.
const UNSYNCED_CHUNKS_MAX: u64 = 2;

/// The maximum number of files in a data directory.
const FILES_MAX: usize = 2_048;

/// A snapshot that is due has to begin within this time. The limit allows for the ten seconds that
/// the core waits after a failed snapshot.
const SNAPSHOT_DELAY_MAX: Duration = Duration::from_secs(15);

/// The rules for one cluster, and the state that they need.
pub struct ClusterRules<A: App> {
    pub(super) freshness: Freshness,
    ledger: Ledger,
    states: States<A>,
    disks: BTreeMap<NodeId, DiskRecord>,
    /// The id of the node that last started on each machine.
    nodes: PerMachine<NodeId>,
    processes: PerMachine<Option<ProcessRecord>>,
    /// Machines whose disks the plan has damaged.
    damaged_disks: MachineSet,
    /// Machines whose disks have failed or been full because of the plan.
    failing_disks: MachineSet,
    /// The highest term that any node has reached.
    highest_term: Term,
    /// The id of the cluster; `None` until the nodes have formed it.
    id: Option<ClusterId>,
    /// Whether the plan has destroyed the data of the whole cluster, and the nodes have formed a
    /// new cluster. Nothing is checked after that.
    was_destroyed: bool,
    /// How many steps the replicas of the cluster have taken.
    steps: u64,
}

/// The recorded state of a disk. Records are keyed by the node id stored on the disk, because a
/// disk can be moved to another machine.
#[derive(Debug, Default)]
struct DiskRecord {
    /// The log after all writes that were handed to the disk, synced or not.
    issued_log: LogPositions,
    /// The data that the disk has synced.
    durable: Durable,
    /// The data that the disk has to keep.
    retained: RetainedData,
    /// One element for each snapshot chunk that was handed to the disk but is not synced: the
    /// position of its snapshot.
    unsynced_chunks: Vec<LogPosition>,
    /// For each process that has run on the disk: the first and the last id of its requests. The
    /// first id is `u64::MAX` until the process has sent a request.
    request_ids: Vec<(u64, u64)>,
}

/// The recorded state of a running process.
#[derive(Debug)]
struct ProcessRecord {
    raft: RaftState,
    core_state: invariants::CoreState,
    /// The message that the replica is processing, if the replica has to ignore it.
    ignored_message: Option<IgnoredMessage>,
    /// The requests for votes or pre-votes in this process's last election attempt.
    campaign: Campaign,
    /// The last snapshot that this process has sent to each follower.
    transfers: BTreeMap<NodeId, Transfer>,
    /// The last term in which this process was the leader.
    last_term_led: Term,
    /// When this process last received a reply to a heartbeat.
    last_heartbeat_reply_at: Time,
    /// The value of `last_heartbeat_reply_at` at the previous `Stepped` event.
    heartbeat_reply_at_last_step: Time,
    /// For each node: the term and round of the newest heartbeat that it has answered.
    answered_rounds: BTreeMap<NodeId, (Term, u64)>,
    /// The term and id of the newest message received from a leader.
    newest_from_leader: (Term, u64),
    /// When the replica had last heard from its leader (`raft.contact()`) before the current
    /// message. The outer `Option` is `Some` only while the replica processes an out-of-order
    /// message from the leader.
    contact_before_late_message: Option<Option<Time>>,
    /// Since when a snapshot has been due without having begun.
    snapshot_due_since: Option<Time>,
    is_writing_snapshot: bool,
}

/// Whether a node has begun or ended writing its own snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SnapshotWriting {
    Begun,
    /// The snapshot was written, or writing it failed.
    Ended,
}

/// Requests for votes or pre-votes.
#[derive(Debug, Default)]
struct Campaign {
    /// The term of the requests, and whether they ask for real votes.
    kind: (Term, bool),
    /// The nodes that were asked.
    asked_nodes: Vec<NodeId>,
    /// The first and the last request id.
    ids: (u64, u64),
}

impl Campaign {
    fn record_request(&mut self, Message { to, term, id, body, .. }: &Message) {
        let is_vote = matches!(body, Body::RequestVote { .. });
        // All vote requests of a term belong to one campaign. Pre-vote requests belong to the same
        // campaign only if their ids are consecutive.
        let is_new_pre_vote = !is_vote && *id != self.ids.1 + 1;
        if self.kind != (*term, is_vote) || is_new_pre_vote {
            *self = Campaign { kind: (*term, is_vote), asked_nodes: Vec::new(), ids: (*id, *id) };
        }
        self.asked_nodes.push(*to);
        self.ids.1 = *id;
    }

    fn contains_request(&self, id: u64) -> bool {
        !self.asked_nodes.is_empty() && self.ids.0 <= id && id <= self.ids.1
    }
}

/// A message that must not change the replica (I17).
#[derive(Debug)]
struct IgnoredMessage {
    description: String,
    because: IgnoredBecause,
    /// The replica before it processed the message.
    before: ReplicaState,
}

impl<A: App> Default for ClusterRules<A> {
    fn default() -> ClusterRules<A> {
        ClusterRules {
            freshness: Freshness::default(),
            ledger: Ledger::default(),
            states: States::default(),
            disks: BTreeMap::new(),
            nodes: (0..MACHINES_MAX).map(|_| NodeId(0)).collect(),
            processes: PerMachine::default(),
            damaged_disks: MachineSet::default(),
            failing_disks: MachineSet::default(),
            highest_term: Term(0),
            id: None,
            was_destroyed: false,
            steps: 0,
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
                if std::mem::replace(&mut self.nodes[machine], *node) != *node {
                    // A different node id means a different disk, so earlier damage does not apply.
                    self.damaged_disks.remove(machine);
                }
                match (recovered, replica) {
                    (Some(recovered), Some(replica)) => {
                        self.on_started(machine, *node, recovered, replica.raft())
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
                let result = self.check_exit(machine, exit, has_wrong_file);
                // `Locked` ends a second process on the same directory; the first keeps running.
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
                    // A delayed or duplicate reply does not show that the follower is still
                    // reachable.
                    let newest = process.answered_rounds.entry(message.from).or_default();
                    if *newest < (message.term, round) {
                        *newest = (message.term, round);
                        process.last_heartbeat_reply_at = now;
                    }
                }
                self.before_message(machine, message, replica.raft(), replica.pending_counts())
            }
            (MachineEvent::Received, Some(replica)) => {
                self.after_message(machine, replica.raft(), replica.pending_counts())
            }
            (MachineEvent::Stepped, Some(replica)) => {
                self.check_proposals(
                    machine,
                    replica.raft(),
                    replica.applied(),
                    replica.pending_counts().0,
                )?;
                self.after_step(now, machine, replica.raft(), view)?;
                self.steps += 1;
                if !self.steps.is_multiple_of(STEPS_PER_BOUNDS_CHECK) {
                    return Ok(());
                }
                self.check_bounds(now, machine, replica.raft(), view)
            }
            (MachineEvent::WriteIssued(write), Some(replica)) => {
                self.on_write_issued(machine, write, replica.raft())
            }
            (MachineEvent::Persisted(writes), _) => {
                let disk = self.disks.entry(self.nodes[machine]).or_default();
                writes.iter().for_each(|write| disk.record_persisted(write));
                Ok(())
            }
            (MachineEvent::Sent(message), _) => {
                self.check_sent_request(now, machine, message, view)?;
                self.check_acknowledgement(machine, message, view)
            }
            (MachineEvent::Applied { at, command, replies_digest, state_digest }, _) => {
                self.ledger.check_committed(*at)?;
                self.states.on_applied(machine, *at, command, *replies_digest, *state_digest)
            }
            (MachineEvent::SnapshotBegun(position), Some(replica)) => {
                self.note_snapshot(machine, SnapshotWriting::Begun);
                let digest = StateDigest::at::<A>(position.index, replica.state().inner());
                self.states.check_digest(position.index, digest)
            }
            (MachineEvent::SnapshotWritten { meta, whole_digest }, _) => {
                self.note_snapshot(machine, SnapshotWriting::Ended);
                let disk = self.disks.entry(self.nodes[machine]).or_default();
                disk.retained.add_snapshot_file(meta.body_bytes);
                self.states.on_snapshot_written(machine, meta.position, *whole_digest)
            }
            (MachineEvent::SnapshotFailed(_), _) => {
                self.note_snapshot(machine, SnapshotWriting::Ended);
                Ok(())
            }
            (MachineEvent::Restored { meta, state_digest }, _) => {
                self.ledger.check_committed(meta.position)?;
                self.states.on_restored(machine, meta.position, *state_digest)
            }
            _ => Ok(()),
        }
    }

    fn on_process_ended(&mut self, machine: Machine) {
        self.processes[machine] = None;
        let node = self.nodes[machine];
        for process in self.processes.iter_mut().flatten() {
            if let Some(transfer) = process.transfers.get_mut(&node) {
                transfer.on_receiver_exit();
            }
        }
    }

    /// Checks I12 (no stale reads) for an operation that was answered from the state at `index`.
    pub(super) fn check_answer(&mut self, op: OpId, index: Index) -> CheckResult {
        if self.was_destroyed {
            return Ok(());
        }
        self.freshness.check_answer(op, index, self.ledger.committed())
    }

    /// Remembers which disks the plan damages, and which it makes fail. `on` is the machine that
    /// the fault hit.
    pub(super) fn note_disk_fault(&mut self, fault: &Fault, on: Option<Machine>) {
        match (fault, on) {
            (Fault::Swap { one, other, .. }, _) => {
                self.damaged_disks.insert(*one);
                self.damaged_disks.insert(*other);
            }
            (
                Fault::Wipe { .. }
                | Fault::Crash { loss: CrashLoss::Garbage, .. }
                | Fault::Triggered {
                    effect:
                        TriggeredFault::Rot(_) | TriggeredFault::Crash { loss: CrashLoss::Garbage, .. },
                    ..
                }
                | Fault::Rot { .. },
                Some(machine),
            ) => self.damaged_disks.insert(machine),
            (Fault::DiskError { .. } | Fault::FullDisk { .. }, Some(machine)) => {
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
        recovered: &Recovered,
        raft: &Raft,
    ) -> CheckResult {
        let disk = self.disks.entry(node).or_default();
        disk.durable.check_recovered(node, recovered, &disk.issued_log)?;
        let mut positions = LogPositions::new(recovered.log_start);
        for entry in &recovered.entries {
            self.ledger.append(node, &positions, entry)?;
            positions.push(entry.position);
        }
        disk.issued_log = positions.clone();
        disk.unsynced_chunks.clear();
        disk.request_ids.push((u64::MAX, 0));
        disk.durable = Durable::from_recovered(recovered, positions);
        self.states.on_started(machine);
        self.highest_term = self.highest_term.max(raft.term());
        self.processes[machine] = Some(ProcessRecord {
            raft: RaftState::of(raft),
            core_state: invariants::CoreState::of(raft),
            ignored_message: None,
            campaign: Campaign::default(),
            transfers: BTreeMap::new(),
            last_term_led: Term(0),
            last_heartbeat_reply_at: Time(0),
            heartbeat_reply_at_last_step: Time(0),
            answered_rounds: BTreeMap::new(),
            newest_from_leader: (Term(0), 0),
            contact_before_late_message: None,
            snapshot_due_since: None,
            is_writing_snapshot: false,
        });
        Ok(())
    }

    /// I21: all nodes form and join one cluster.
    fn on_cluster_formed(&mut self, cluster: ClusterId, view: &dyn View<A>) -> CheckResult {
        let result = process::check_formation(self.id, cluster);
        self.id = self.id.or(Some(cluster));
        if result.is_err() && !view.plan().recoverable {
            self.was_destroyed = true;
            return Ok(());
        }
        result
    }

    fn check_exit(&self, machine: Machine, exit: &Exit, has_wrong_file: bool) -> CheckResult {
        let injected = InjectedFaults {
            damaged: self.damaged_disks.contains(machine),
            disk_has_failed: self.failing_disks.contains(machine),
            wrong_file: has_wrong_file,
        };
        process::check_exit(machine, exit, injected)
    }

    fn note_snapshot(&mut self, machine: Machine, writing: SnapshotWriting) {
        if let Some(process) = &mut self.processes[machine] {
            process.is_writing_snapshot = writing == SnapshotWriting::Begun;
            process.snapshot_due_since = None;
        }
    }

    /// Called before the replica processes a message. Checks that some node of the cluster has
    /// reached the message's term (I17). If the message must be ignored, saves the state for
    /// `after_message`.
    fn before_message(
        &mut self,
        machine: Machine,
        message: &Message,
        raft: &Raft,
        pending: (usize, usize),
    ) -> CheckResult {
        let Message { from, term, id, body, .. } = message;
        let is_term_absurd = self.highest_term.0 + TERM_JUMP_MAX < term.0;
        if !is_term_absurd {
            process::check_known_term(machine, *term, self.highest_term)?;
        }
        let Some(process) = &mut self.processes[machine] else { return Ok(()) };
        if body.is_from_leader() && *term == raft.term() {
            if (*term, *id) < process.newest_from_leader {
                process.contact_before_late_message = Some(raft.contact());
            } else if raft.leader().is_none_or(|leader| leader == *from) {
                process.newest_from_leader = (*term, *id);
            }
        }
        // A pre-vote or its answer is processed even if its term is old.
        let is_pre_vote = matches!(body, Body::PreVote { .. } | Body::PreVoteReply { .. });
        // A reply that says the node was removed does not count as a vote, because such a reply is
        // valid even if it arrives late.
        let is_vote =
            matches!(body, Body::VoteReply { .. } | Body::PreVoteReply { removed: None, .. });
        let because = if is_term_absurd || *term < raft.term() && !is_pre_vote {
            IgnoredBecause::Term
        } else if is_vote && *term <= raft.term() && !process.campaign.contains_request(*id) {
            IgnoredBecause::LateVote
        } else {
            return Ok(());
        };
        let description = format!("{} from {from}@{term}", body.kind());
        let before = ReplicaState::of(raft, pending);
        process.ignored_message = Some(IgnoredMessage { description, because, before });
        Ok(())
    }

    /// Called after the replica has processed a message. If the message had to be ignored, checks
    /// that it has changed nothing (I17).
    fn after_message(
        &mut self,
        machine: Machine,
        raft: &Raft,
        pending: (usize, usize),
    ) -> CheckResult {
        let Some(process) = &mut self.processes[machine] else { return Ok(()) };
        if let Some(before) = process.contact_before_late_message.take() {
            // An out-of-order message may be minutes old, so it does not show that the leader is
            // alive.
            ensure(raft.contact() <= before, Rule::I17, || {
                format!("{machine} counts an out-of-order message as contact with its leader")
            })?;
        }
        let Some(message) = process.ignored_message.take() else { return Ok(()) };
        let after = ReplicaState::of(raft, pending);
        let IgnoredMessage { description, because, before } = message;
        process::check_ignored(machine, (&description, because), &before, &after)
    }

    /// I23: once a former leader has applied an entry of a later term, it must have answered all
    /// its proposals, because the remaining ones can never be committed.
    fn check_proposals(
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

    /// Called for each message that is sent. Records vote requests, and checks that snapshot chunks
    /// are not resent too often (I22).
    fn check_sent_request(
        &mut self,
        now: Time,
        machine: Machine,
        message: &Message,
        view: &dyn View<A>,
    ) -> CheckResult {
        let Some(process) = &mut self.processes[machine] else { return Ok(()) };
        match &message.body {
            Body::PreVote { .. } | Body::RequestVote { .. } => {
                process.campaign.record_request(message)
            }
            Body::InstallSnapshot { meta, offset, .. } => {
                let resend_pause = view.plan().settings.election_timeout_min * 4 / 5;
                let transfer = process.transfers.entry(message.to).or_default();
                transfer.record_chunk(now, resend_pause, meta, *offset);
                return transfer.check(machine);
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks the rules about terms, logs and commits after a step of the replica.
    fn after_step(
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
        // that queued up. So only replies that had arrived by the previous step count as contact
        // with a follower.
        let last_reply_at = process.heartbeat_reply_at_last_step;
        process.heartbeat_reply_at_last_step = process.last_heartbeat_reply_at;
        let before = process.raft;
        let now = RaftState::of(raft);
        process.raft = now;
        raft_state::check(&now)?;
        if now == before {
            return Ok(());
        }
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
    fn check_bounds(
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
    fn on_write_issued(&mut self, machine: Machine, write: &Write, raft: &Raft) -> CheckResult {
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

    /// I9: a message acknowledges only entries that are durable and that the leader holds too.
    fn check_acknowledgement(
        &mut self,
        machine: Machine,
        message: &Message,
        view: &dyn View<A>,
    ) -> CheckResult {
        let node = self.nodes[machine];
        let disk = self.disks.entry(node).or_default();
        if !message.body.is_reply() {
            disk.note_request(node, message.id)?;
        }
        durability::check_message(message, &disk.durable)?;
        let matched = match &message.body {
            Body::AppendReply { result: AppendResult::Matched(matched) } => *matched,
            Body::HeartbeatReply { matched, .. } => *matched,
            _ => return Ok(()),
        };
        let to = view.machine_of(message.to).and_then(|to| view.replica(to));
        let leader = to
            .map(|replica| replica.raft())
            .filter(|raft| raft.role_name() == RoleName::Leader && raft.term() == message.term);
        if let Some(leader) = leader
            && let Some(theirs) = leader.log().term_at(matched)
            && let Some(ours) = disk.durable.log.term_at(matched)
        {
            ensure(ours == theirs, Rule::I9, || {
                format!(
                    "{node} acknowledges {matched}@{ours}, and the leader has {matched}@{theirs}"
                )
            })?;
        }
        Ok(())
    }
}

impl DiskRecord {
    /// I17: a process never uses the request ids of an earlier process. Otherwise it could accept
    /// late replies that were meant for the earlier process.
    fn note_request(&mut self, node: NodeId, id: u64) -> CheckResult {
        let Some(((first, last), earlier)) = self.request_ids.split_last_mut() else {
            return Ok(());
        };
        *last = id;
        if *first != u64::MAX {
            return Ok(());
        }
        *first = id;
        let is_used = earlier.iter().any(|(first, last)| (*first..=*last).contains(&id));
        ensure(!is_used, Rule::I17, || {
            format!("{node} uses request id {id} again, which an earlier process had used")
        })
    }

    fn record_persisted(&mut self, write: &Write) {
        self.durable.persist(write);
        self.unsynced_chunks.drain(..snapshots::chunk_positions(write).count());
        for operation in &write.snapshots {
            if let SnapshotWrite::RecordInLog(meta) = operation {
                self.retained.add_snapshot(meta.position.index);
            }
        }
    }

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

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::plan::Target;

    #[test]
    fn i20_a_disk_fault_explains_only_later_exits_of_its_own_machine() {
        let (one, other) = (Machine(0), Machine(1));
        let exit = Exit::Storage("no space left on the disk".to_owned());
        let mut rules = ClusterRules::<Kv>::default();
        assert!(rules.check_exit(one, &exit, false).is_err());
        let fault = Fault::FullDisk {
            target: Target::Leader,
            room_for: None,
            lasts: Duration::from_secs(1),
        };
        rules.note_disk_fault(&fault, Some(one));
        assert!(rules.check_exit(one, &exit, false).is_ok());
        assert!(rules.check_exit(other, &exit, false).is_err());
    }
}

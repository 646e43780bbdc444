//! Detects marks in the events of a run. A mark is a coverage goal: a rare situation that at least
//! one run has to reach. A run that reaches the situation *hits* the mark.
//!
//! Some situations appear in no event, such as a crash in the middle of a storage call. The
//! simulator records those marks itself, at the place where it causes the situation.

use std::collections::BTreeMap;

use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::message::{AppendResult, Body, Message};
use raft_core::types::{Index, LogPosition, NodeId, Term, Time, WriteId};
use raft_core::write::{RecoveredState, SnapshotWrite, Write};

use super::marks::{CoverageMark, CoverageMarks};
use super::trace::{Exit, MachineEvent, OpEnd, TraceEvent};
use super::{Observer, View};
use crate::app::App;
use crate::plan::{CLUSTERS_MAX, Cluster, Machine, PerMachine};
use crate::rules::CheckResult;

#[derive(Default)]
pub struct MarkDetector {
    marks: CoverageMarks,
    machines: PerMachine<MachineState>,
    /// For each cluster and term: the first machine that became a candidate.
    first_candidates: BTreeMap<(Cluster, Term), Machine>,
    election_counts: ElectionCounts,
    /// For each client operation, indexed by its id: the election counts when the operation began,
    /// and whether the operation is a write.
    begun_ops: Vec<(ElectionCounts, bool)>,
    /// Maps (leader, follower) to the last acknowledgement that the follower has sent.
    last_acks: BTreeMap<(Machine, NodeId), (Term, Index)>,
}

/// How many elections each cluster has had.
type ElectionCounts = [u32; CLUSTERS_MAX as usize];

#[derive(Default)]
struct MachineState {
    node: Option<NodeId>,
    role: Option<RoleName>,
    term: Term,
    commit_index: Index,
    /// The last term in which this node was the leader.
    last_led_term: Option<Term>,
    /// The last index that was handed to the disk.
    issued_index: Index,
    /// The last index that the disk has synced.
    durable_index: Index,
    /// Whether the disk has synced entries and the replica has not been told yet.
    has_unreported_sync: bool,
    /// The write that holds this node's newest vote, until the disk has synced that write.
    unsynced_vote: Option<WriteId>,
    /// Whether the node is receiving a snapshot.
    is_receiving_snapshot: bool,
    /// The last snapshot chunk that this node received: the position of the snapshot, and the
    /// offset at which the chunk ended.
    last_chunk: (LogPosition, u64),
    /// Whether the sender of the last pre-vote request had an older log than this node.
    pre_candidate_has_older_log: bool,
}

impl<A: App> Observer<A> for MarkDetector {
    #[inline(always)]
    fn observe(&mut self, _: Time, event: &TraceEvent<'_, A>, view: &dyn View<A>) -> CheckResult {
        match event {
            TraceEvent::OnMachine(machine, event) => self.observe_machine(*machine, event, view),
            TraceEvent::OpBegun { request, .. } => {
                self.begun_ops.push((self.election_counts, A::is_write(request)));
            }
            TraceEvent::OpEnded { op, end: OpEnd::Answered { at, .. }, .. } => {
                let cluster = usize::from(at.cluster.0);
                if let Some((counts_at_begin, is_write)) =
                    self.begun_ops.get(op.0 as usize).copied()
                    && counts_at_begin[cluster] < self.election_counts[cluster]
                {
                    let (write, read) =
                        (CoverageMark::WriteOutlivedLeader, CoverageMark::ReadOutlivedLeader);
                    self.marks.hit(if is_write { write } else { read });
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn marks(&self) -> CoverageMarks {
        self.marks
    }
}

impl MarkDetector {
    #[inline(always)]
    fn observe_machine<A: App>(
        &mut self,
        machine: Machine,
        event: &MachineEvent<'_>,
        view: &dyn View<A>,
    ) {
        let raft = view.replica(machine).map(|replica| replica.raft());
        match (event, raft) {
            (MachineEvent::Delivered { message, .. }, Some(raft)) => {
                self.on_delivery(machine, message, raft);
            }
            (MachineEvent::StepEnded, Some(raft)) => self.on_step(machine, raft, view),
            (MachineEvent::Sent(message), Some(raft)) => self.on_send(machine, message, raft),
            (MachineEvent::WriteIssued(write), _) => self.on_write(machine, write, view),
            (MachineEvent::Persisted(writes), _) => self.on_sync(machine, writes),
            (MachineEvent::Started { node, recovered }, _) => {
                self.on_start(machine, *node, *recovered);
            }
            (MachineEvent::Crashed, _) => self.on_crash(machine),
            (MachineEvent::Exited(Exit::Storage(_)), _) => {
                let is_leader = self.machine_state(machine).role == Some(RoleName::Leader);
                let (leader, follower) =
                    (CoverageMark::LeaderDiskFailed, CoverageMark::FollowerDiskFailed);
                self.marks.hit(if is_leader { leader } else { follower });
            }
            (MachineEvent::Resumed, _) => {
                let leader_term_of = |machine| leader_term(view, machine);
                let was_replaced = leader_term_of(machine).is_some_and(|our_term| {
                    view.plan()
                        .peers(machine)
                        .any(|it| leader_term_of(it).is_some_and(|it| our_term < it))
                });
                self.hit_if(CoverageMark::PausedLeaderReplaced, was_replaced);
            }
            _ => {}
        }
    }

    fn machine_state(&mut self, machine: Machine) -> &mut MachineState {
        &mut self.machines[machine]
    }

    fn hit_if(&mut self, mark: CoverageMark, is_reached: bool) {
        if is_reached {
            self.marks.hit(mark);
        }
    }

    /// Called just before the replica on machine `to` processes this message.
    fn on_delivery(&mut self, to: Machine, message: &Message, raft: &Raft) {
        let Message { from, term, body, .. } = message;
        let (our_term, log) = (raft.term(), raft.log());
        let has_older_log = |last: &LogPosition| is_log_older(*last, log.last());
        match body {
            Body::PreVote { last } => {
                self.machine_state(to).pre_candidate_has_older_log = has_older_log(last)
            }
            Body::PreVoteReply { .. } => {}
            _ => self.hit_if(CoverageMark::OlderTermArrived, *term < our_term),
        }
        let has_other_leader = raft.leader().is_some_and(|leader| leader != *from);
        let is_second_leader = body.is_from_leader() && *term == our_term && has_other_leader;
        self.hit_if(CoverageMark::SecondLeaderClaimed, is_second_leader);
        match body {
            Body::RequestVote { last, .. } => {
                self.hit_if(CoverageMark::OlderLogAskedForVote, has_older_log(last));
                let has_voted_for_other =
                    *term == our_term && raft.vote().is_some_and(|vote| vote != *from);
                self.hit_if(CoverageMark::VoteAlreadyGiven, has_voted_for_other);
            }
            Body::Append { prev, entries, commit } => {
                let has_first_entry =
                    entries.first().is_some_and(|first| log.contains(first.position));
                self.hit_if(CoverageMark::AppendRepeated, has_first_entry);
                let append_end = Index(prev.index.0 + entries.len() as u64);
                self.hit_if(CoverageMark::CommitAheadOfAppend, append_end < *commit);
                let committed_term =
                    log.term_at(prev.index).filter(|_| prev.index <= log.committed());
                let contradicts_commit = committed_term.is_some_and(|known| known != prev.term);
                self.hit_if(
                    CoverageMark::CommittedEntryContradicted,
                    contradicts_commit && *term == our_term,
                );
            }
            Body::AppendReply { result: AppendResult::Matched(matched) }
            | Body::HeartbeatReply { matched, .. }
                if log.last().index < *matched =>
            {
                self.hit_if(CoverageMark::UnsentEntriesAcknowledged, *term == our_term);
            }
            Body::AppendReply { result: AppendResult::Matched(matched) } => {
                self.last_acks.insert((to, *from), (*term, *matched));
            }
            Body::HeartbeatReply { matched, .. } => {
                if let Some((ack_term, ack_index)) = self.last_acks.get_mut(&(to, *from))
                    && *ack_term == *term
                    && *ack_index < *matched
                {
                    *ack_index = *matched;
                    self.marks.hit(CoverageMark::AcknowledgedByHeartbeat);
                }
            }
            Body::InstallSnapshot { meta, offset, data } => {
                self.hit_if(
                    CoverageMark::ObsoleteSnapshotArrived,
                    meta.position.index <= log.committed(),
                );
                let chunk_end = offset + data.len() as u64;
                let (last_position, last_end) = std::mem::replace(
                    &mut self.machine_state(to).last_chunk,
                    (meta.position, chunk_end),
                );
                let is_repeated =
                    last_position == meta.position && 0 < *offset && *offset < last_end;
                self.hit_if(CoverageMark::ChunkRepeated, is_repeated);
            }
            Body::TimeoutNow { .. } => self.marks.hit(CoverageMark::ToldToCampaign),
            _ => {}
        }
    }

    fn on_step<A: App>(&mut self, machine: Machine, raft: &Raft, view: &dyn View<A>) {
        let (role, term, log) = (raft.role_name(), raft.term(), raft.log());
        let cluster = view.plan().cluster_of(machine);
        let machine_state = self.machine_state(machine);
        machine_state.has_unreported_sync = false;
        let (role_before, term_before) = (machine_state.role.replace(role), machine_state.term);
        let committed_before = std::mem::replace(&mut machine_state.commit_index, log.committed());
        machine_state.term = term;
        if role_before == Some(role) && term_before == term && committed_before == log.committed() {
            return;
        }
        let is_leader_now = role == RoleName::Leader;
        let is_new_role = role_before != Some(role) || term_before < term;
        let stepped_down = role_before == Some(RoleName::Leader) && is_new_role;
        self.hit_if(CoverageMark::LeaderLostItsQuorum, stepped_down && term_before == term);
        self.hit_if(CoverageMark::LeaderDeposed, stepped_down && term_before < term);
        if role == RoleName::Candidate && is_new_role {
            let first_candidate = *self.first_candidates.entry((cluster, term)).or_insert(machine);
            self.hit_if(CoverageMark::SplitVote, first_candidate != machine);
        }
        if is_leader_now && is_new_role {
            self.election_counts[usize::from(cluster.0)] += 1;
            let has_led_before = self
                .machine_state(machine)
                .last_led_term
                .replace(term)
                .is_some_and(|before| before < term);
            self.hit_if(CoverageMark::LeaderReelected, has_led_before);
            let mut peers = view.plan().peers(machine);
            let has_rival = peers.any(|peer| leader_term(view, peer).is_some());
            self.hit_if(CoverageMark::TwoLeadersAtOnce, has_rival);
        }
        if is_leader_now && committed_before < log.committed() {
            let is_older_term = log.term_at(committed_before.next()).is_some_and(|it| it < term);
            self.hit_if(CoverageMark::OlderTermCommitted, is_older_term);
            self.hit_if(CoverageMark::CommittedAheadOfLeaderDisk, log.durable() < log.committed());
        }
        self.hit_if(CoverageMark::AppliedAheadOfDisk, log.durable() < log.applied());
    }

    fn on_send(&mut self, machine: Machine, message: &Message, raft: &Raft) {
        match &message.body {
            Body::PreVoteReply { granted: false, .. } => {
                let pre_candidate_has_older_log =
                    self.machine_state(machine).pre_candidate_has_older_log;
                self.hit_if(CoverageMark::PreVoteRefusedByLog, pre_candidate_has_older_log);
                self.hit_if(
                    CoverageMark::PreVoteRefusedByLeader,
                    !pre_candidate_has_older_log && raft.leader().is_some(),
                );
            }
            // Skip replies with `prev_index` 0: they refuse an append because its term is outdated,
            // not because the logs differ.
            Body::AppendReply { result: AppendResult::Conflict { prev_index, .. } }
                if Index::ZERO < *prev_index =>
            {
                let is_too_short = raft.log().last().index < *prev_index;
                let (too_short, conflict) =
                    (CoverageMark::AppendRefusedLogTooShort, CoverageMark::AppendRefusedConflict);
                self.marks.hit(if is_too_short { too_short } else { conflict });
            }
            _ => {}
        }
    }

    fn on_write<A: App>(&mut self, machine: Machine, write: &Write, view: &dyn View<A>) {
        let me = view.node_id(machine);
        let is_learner = view
            .replica(machine)
            .is_some_and(|replica| replica.raft().log().membership().learners().contains_key(&me));
        let machine_state = self.machine_state(machine);
        if write.hard_state.is_some_and(|it| it.vote.is_some()) {
            machine_state.unsynced_vote = Some(write.id);
        }
        let (durable, was_leader) =
            (machine_state.durable_index, machine_state.last_led_term.is_some());
        if let Some(first_removed) = write.truncate_from {
            machine_state.issued_index = first_removed.prev();
        }
        machine_state.issued_index =
            write.entries.last().map_or(machine_state.issued_index, |entry| entry.index());
        for operation in &write.snapshots {
            match operation {
                SnapshotWrite::Chunk { offset, .. } => {
                    machine_state.is_receiving_snapshot |= 0 < *offset
                }
                SnapshotWrite::Install(meta) => {
                    machine_state.issued_index = machine_state.issued_index.max(meta.position.index)
                }
                SnapshotWrite::RecordInLog(_) => {}
            }
        }
        if let Some(first_removed) = write.truncate_from {
            self.hit_if(CoverageMark::SyncedEntriesTruncated, first_removed <= durable);
            self.hit_if(CoverageMark::FormerLeaderTruncated, was_leader);
            self.hit_if(CoverageMark::TruncatedAndAppended, !write.entries.is_empty());
        }
        let installs_snapshot =
            write.snapshots.iter().any(|it| matches!(it, SnapshotWrite::Install(_)));
        self.hit_if(CoverageMark::LearnerCaughtUp, is_learner && installs_snapshot);
    }

    fn on_sync(&mut self, machine: Machine, writes: &[Write]) {
        let machine_state = self.machine_state(machine);
        for write in writes {
            machine_state.has_unreported_sync |= !write.entries.is_empty();
            machine_state.unsynced_vote =
                machine_state.unsynced_vote.filter(|vote| write.id < *vote);
            if let Some(first_removed) = write.truncate_from {
                machine_state.durable_index = machine_state.durable_index.min(first_removed.prev());
            }
            machine_state.durable_index =
                write.entries.last().map_or(machine_state.durable_index, |entry| entry.index());
            for operation in &write.snapshots {
                if let SnapshotWrite::Install(meta) = operation {
                    machine_state.durable_index =
                        machine_state.durable_index.max(meta.position.index);
                    machine_state.is_receiving_snapshot = false;
                }
            }
        }
    }

    fn on_crash(&mut self, machine: Machine) {
        let machine_state = self.machine_state(machine);
        let is_leader = machine_state.role == Some(RoleName::Leader);
        let (has_unreported_sync, has_unsynced_vote, is_receiving_snapshot) = (
            machine_state.has_unreported_sync,
            machine_state.unsynced_vote.is_some(),
            machine_state.is_receiving_snapshot,
        );
        self.hit_if(CoverageMark::LeaderCrashedAfterSync, has_unreported_sync && is_leader);
        self.hit_if(CoverageMark::FollowerCrashedAfterSync, has_unreported_sync && !is_leader);
        self.hit_if(CoverageMark::CrashedBeforeVoteSync, has_unsynced_vote);
        self.hit_if(CoverageMark::CrashedWhileReceivingSnapshot, is_receiving_snapshot);
    }

    /// Resets the machine's state when a process starts, because a new process knows only what its
    /// disk holds.
    fn on_start(&mut self, machine: Machine, node: NodeId, recovered: Option<&RecoveredState>) {
        let machine_state = self.machine_state(machine);
        let (previous_node, issued, durable) =
            (machine_state.node, machine_state.issued_index, machine_state.durable_index);
        *machine_state = MachineState {
            node: Some(node),
            last_led_term: machine_state.last_led_term,
            ..MachineState::default()
        };
        let Some(recovered) = recovered else { return };
        let log_end = recovered.entries.last().map_or(recovered.log_start, |entry| entry.position);
        (machine_state.issued_index, machine_state.durable_index) = (log_end.index, log_end.index);
        machine_state.term = recovered.hard_state.term;
        if previous_node == Some(node) {
            self.hit_if(CoverageMark::UnsyncedEntriesLost, log_end.index < issued);
            self.hit_if(CoverageMark::UnsyncedEntriesKept, durable < log_end.index);
        }
    }
}

/// The term in which the node of this machine considers itself the leader, if it does.
fn leader_term<A: App>(view: &dyn View<A>, machine: Machine) -> Option<Term> {
    let raft = view.replica(machine)?.raft();
    (raft.role_name() == RoleName::Leader).then(|| raft.term())
}

/// Whether a log that ends with `one` is older than one that ends with `other` (Ongaro's Raft
/// thesis, section 3.6.1).
fn is_log_older(one: LogPosition, other: LogPosition) -> bool {
    (one.term, one.index) < (other.term, other.index)
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::run::run;

    /// Two leaders in different clusters must not count as `CoverageMark::TwoLeadersAtOnce`.
    #[test]
    fn leaders_of_different_clusters_are_not_two_leaders_at_once() {
        let plan = r#"{"clusters":2,"voters":1,"fault_phase":"5s"}"#.parse().expect("a plan");
        let summary = run::<Kv>(plan);
        assert_eq!(summary.failure, None);
        assert_eq!(summary.counts.elections, 2);
        assert!(!summary.marks.contains(CoverageMark::TwoLeadersAtOnce));
    }
}

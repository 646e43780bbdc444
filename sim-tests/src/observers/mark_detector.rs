//! Detects marks in the events of a run. A mark is a coverage goal: a rare situation that at least
//! one run has to reach.
//!
//! Some situations appear in no event, such as a crash in the middle of a storage call. The
//! simulated world notes those marks itself.

use std::collections::BTreeMap;

use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::message::{AppendResult, Body, Message};
use raft_core::types::{Index, LogPosition, NodeId, Term, Time, WriteId};
use raft_core::write::{Recovered, SnapshotWrite, Write};

use super::marks::{Mark, Marks};
use super::trace::{Exit, MachineEvent, OpEnd, TraceEvent};
use super::{Observer, View};
use crate::app::App;
use crate::plan::{CLUSTERS_MAX, Cluster, Machine, PerMachine};
use crate::rules::CheckResult;

#[derive(Default)]
pub struct MarkDetector {
    marks: Marks,
    machines: PerMachine<MachineState>,
    /// By cluster and term: the first machine that became a candidate.
    candidates: BTreeMap<(Cluster, Term), Machine>,
    elections: Elections,
    /// By operation id: the election counts when the operation began, and whether the operation is
    /// a write.
    begun: Vec<(Elections, bool)>,
    /// By the leader's machine and the follower's id: the term and the index of the last
    /// acknowledgement.
    acknowledged: BTreeMap<(Machine, NodeId), (Term, Index)>,
}

/// How many elections each cluster has had.
type Elections = [u32; CLUSTERS_MAX as usize];

#[derive(Default)]
struct MachineState {
    node: Option<NodeId>,
    role: Option<RoleName>,
    term: Term,
    committed: Index,
    /// The last term in which this node was the leader.
    last_led_term: Option<Term>,
    /// The last index that was handed to the disk.
    issued: Index,
    /// The last index that the disk has synced.
    durable: Index,
    /// Whether the disk has synced entries and the replica has not been told yet.
    has_unreported_sync: bool,
    /// The write that holds this node's newest vote, until the disk has synced that write.
    unsynced_vote: Option<WriteId>,
    /// Whether the node is receiving a snapshot.
    is_receiving: bool,
    /// The last snapshot chunk that this node received: the position of the snapshot, and the
    /// offset at which the chunk ended.
    last_chunk: (LogPosition, u64),
    /// Whether the sender of the last pre-vote request had an older log than this node.
    asker_has_older_log: bool,
}

impl<A: App> Observer<A> for MarkDetector {
    #[inline(always)]
    fn observe(&mut self, _: Time, event: &TraceEvent<'_, A>, view: &dyn View<A>) -> CheckResult {
        match event {
            TraceEvent::On(machine, event) => self.observe_machine(*machine, event, view),
            TraceEvent::OpBegun { request, .. } => {
                self.begun.push((self.elections, A::is_write(request)));
            }
            TraceEvent::OpEnded { op, end: OpEnd::Answered { at, .. }, .. } => {
                let cluster = usize::from(at.cluster.0);
                if let Some((elections, is_write)) = self.begun.get(op.0 as usize).copied()
                    && elections[cluster] < self.elections[cluster]
                {
                    let (write, read) = (Mark::WriteOutlivedLeader, Mark::ReadOutlivedLeader);
                    self.marks.hit(if is_write { write } else { read });
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn marks(&self) -> Marks {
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
            (MachineEvent::Stepped, Some(raft)) => self.on_step(machine, raft, view),
            (MachineEvent::Sent(message), Some(raft)) => self.on_send(machine, message, raft),
            (MachineEvent::WriteIssued(write), _) => self.on_write(machine, write, view),
            (MachineEvent::Persisted(writes), _) => self.on_sync(machine, writes),
            (MachineEvent::Started { node, recovered }, _) => {
                self.on_start(machine, *node, *recovered);
            }
            (MachineEvent::Crashed, _) => self.on_crash(machine),
            (MachineEvent::Exited(Exit::Storage(_)), _) => {
                let is_leader = self.machine_state(machine).role == Some(RoleName::Leader);
                let (leader, follower) = (Mark::LeaderDiskFailed, Mark::FollowerDiskFailed);
                self.marks.hit(if is_leader { leader } else { follower });
            }
            (MachineEvent::Resumed, _) => {
                let term = |machine| leader_term(view, machine);
                let was_replaced = term(machine).is_some_and(|ours| {
                    view.plan().peers(machine).any(|it| term(it).is_some_and(|it| ours < it))
                });
                self.hit_if(Mark::PausedLeaderReplaced, was_replaced);
            }
            _ => {}
        }
    }

    fn machine_state(&mut self, machine: Machine) -> &mut MachineState {
        &mut self.machines[machine]
    }

    fn hit_if(&mut self, mark: Mark, happened: bool) {
        if happened {
            self.marks.hit(mark);
        }
    }

    /// The replica is about to process this message.
    fn on_delivery(&mut self, to: Machine, message: &Message, raft: &Raft) {
        let Message { from, term, body, .. } = message;
        let (ours, log) = (raft.term(), raft.log());
        let has_older_log = |last: &LogPosition| is_older(*last, log.last());
        match body {
            Body::PreVote { last } => {
                self.machine_state(to).asker_has_older_log = has_older_log(last)
            }
            Body::PreVoteReply { .. } => {}
            _ => self.hit_if(Mark::OlderTermArrived, *term < ours),
        }
        let has_other_leader = raft.leader().is_some_and(|leader| leader != *from);
        let is_second_leader = body.is_from_leader() && *term == ours && has_other_leader;
        self.hit_if(Mark::SecondLeaderClaimed, is_second_leader);
        match body {
            Body::RequestVote { last, .. } => {
                self.hit_if(Mark::OlderLogAskedForVote, has_older_log(last));
                let has_voted = *term == ours && raft.vote().is_some_and(|vote| vote != *from);
                self.hit_if(Mark::VoteAlreadyGiven, has_voted);
            }
            Body::Append { prev, entries, commit } => {
                let has_first_entry =
                    entries.first().is_some_and(|first| log.holds(first.position));
                self.hit_if(Mark::AppendRepeated, has_first_entry);
                let append_end = Index(prev.index.0 + entries.len() as u64);
                self.hit_if(Mark::CommitAheadOfAppend, append_end < *commit);
                let known = log.term_at(prev.index).filter(|_| prev.index <= log.committed());
                let contradicts_commit = known.is_some_and(|known| known != prev.term);
                self.hit_if(Mark::CommittedEntryContradicted, contradicts_commit && *term == ours);
            }
            Body::AppendReply { result: AppendResult::Matched(matched) }
            | Body::HeartbeatReply { matched, .. }
                if log.last().index < *matched =>
            {
                self.hit_if(Mark::UnsentEntriesAcknowledged, *term == ours);
            }
            Body::AppendReply { result: AppendResult::Matched(matched) } => {
                self.acknowledged.insert((to, *from), (*term, *matched));
            }
            Body::HeartbeatReply { matched, .. } => {
                if let Some((in_term, acknowledged)) = self.acknowledged.get_mut(&(to, *from))
                    && *in_term == *term
                    && *acknowledged < *matched
                {
                    *acknowledged = *matched;
                    self.marks.hit(Mark::AcknowledgedByHeartbeat);
                }
            }
            Body::InstallSnapshot { meta, offset, data } => {
                self.hit_if(Mark::SnapshotTooLate, meta.position.index <= log.committed());
                let end = offset + data.len() as u64;
                let (last_position, last_end) =
                    std::mem::replace(&mut self.machine_state(to).last_chunk, (meta.position, end));
                let is_repeated =
                    last_position == meta.position && 0 < *offset && *offset < last_end;
                self.hit_if(Mark::ChunkRepeated, is_repeated);
            }
            Body::TimeoutNow { .. } => self.marks.hit(Mark::ToldToCampaign),
            _ => {}
        }
    }

    fn on_step<A: App>(&mut self, machine: Machine, raft: &Raft, view: &dyn View<A>) {
        let (role, term, log) = (raft.role_name(), raft.term(), raft.log());
        let cluster = view.plan().cluster_of(machine);
        let machine_state = self.machine_state(machine);
        machine_state.has_unreported_sync = false;
        let (role_before, term_before) = (machine_state.role.replace(role), machine_state.term);
        let committed_before = std::mem::replace(&mut machine_state.committed, log.committed());
        machine_state.term = term;
        if role_before == Some(role) && term_before == term && committed_before == log.committed() {
            return;
        }
        let is_leader_now = role == RoleName::Leader;
        let is_new_role = role_before != Some(role) || term_before < term;
        let stepped_down = role_before == Some(RoleName::Leader) && is_new_role;
        self.hit_if(Mark::LeaderLostItsQuorum, stepped_down && term_before == term);
        self.hit_if(Mark::LeaderDeposed, stepped_down && term_before < term);
        if role == RoleName::Candidate && is_new_role {
            let other = *self.candidates.entry((cluster, term)).or_insert(machine);
            self.hit_if(Mark::SplitVote, other != machine);
        }
        if is_leader_now && is_new_role {
            self.elections[usize::from(cluster.0)] += 1;
            let has_led_before = self
                .machine_state(machine)
                .last_led_term
                .replace(term)
                .is_some_and(|before| before < term);
            self.hit_if(Mark::LedAgain, has_led_before);
            let mut peers = view.plan().peers(machine);
            let has_rival = peers.any(|peer| leader_term(view, peer).is_some());
            self.hit_if(Mark::TwoLeadersAtOnce, has_rival);
        }
        if is_leader_now && committed_before < log.committed() {
            let is_older_term = log.term_at(committed_before.next()).is_some_and(|it| it < term);
            self.hit_if(Mark::OlderTermCommitted, is_older_term);
            self.hit_if(Mark::CommittedAheadOfLeaderDisk, log.durable() < log.committed());
        }
        self.hit_if(Mark::AppliedAheadOfDisk, log.durable() < log.applied());
    }

    fn on_send(&mut self, machine: Machine, message: &Message, raft: &Raft) {
        match &message.body {
            Body::PreVoteReply { granted: false, .. } => {
                let asker_has_older_log = self.machine_state(machine).asker_has_older_log;
                self.hit_if(Mark::PreVoteRefusedByLog, asker_has_older_log);
                self.hit_if(
                    Mark::PreVoteRefusedByLeader,
                    !asker_has_older_log && raft.leader().is_some(),
                );
            }
            // Skip replies with `prev` 0: they refuse an append because its term is outdated, not
            // because the logs differ.
            Body::AppendReply { result: AppendResult::Conflict { prev, .. } }
                if Index::ZERO < *prev =>
            {
                let is_too_short = raft.log().last().index < *prev;
                let (too_short, other) =
                    (Mark::AppendRefusedLogTooShort, Mark::AppendRefusedConflict);
                self.marks.hit(if is_too_short { too_short } else { other });
            }
            _ => {}
        }
    }

    fn on_write<A: App>(&mut self, machine: Machine, write: &Write, view: &dyn View<A>) {
        let me = view.node(machine);
        let is_learner = view
            .replica(machine)
            .is_some_and(|replica| replica.raft().log().membership().learners().contains_key(&me));
        let machine_state = self.machine_state(machine);
        if write.hard_state.is_some_and(|it| it.vote.is_some()) {
            machine_state.unsynced_vote = Some(write.id);
        }
        let (durable, was_leader) = (machine_state.durable, machine_state.last_led_term.is_some());
        if let Some(from) = write.truncate_from {
            machine_state.issued = from.prev();
        }
        machine_state.issued =
            write.entries.last().map_or(machine_state.issued, |entry| entry.index());
        for operation in &write.snapshots {
            match operation {
                SnapshotWrite::Chunk { offset, .. } => machine_state.is_receiving |= 0 < *offset,
                SnapshotWrite::Install(meta) => {
                    machine_state.issued = machine_state.issued.max(meta.position.index)
                }
                SnapshotWrite::RecordInLog(_) => {}
            }
        }
        if let Some(from) = write.truncate_from {
            self.hit_if(Mark::SyncedEntriesTruncated, from <= durable);
            self.hit_if(Mark::FormerLeaderTruncated, was_leader);
            self.hit_if(Mark::TruncatedAndAppended, !write.entries.is_empty());
        }
        let installs_snapshot =
            write.snapshots.iter().any(|it| matches!(it, SnapshotWrite::Install(_)));
        self.hit_if(Mark::LearnerCaughtUp, is_learner && installs_snapshot);
    }

    fn on_sync(&mut self, machine: Machine, writes: &[Write]) {
        let machine_state = self.machine_state(machine);
        for write in writes {
            machine_state.has_unreported_sync |= !write.entries.is_empty();
            machine_state.unsynced_vote =
                machine_state.unsynced_vote.filter(|vote| write.id < *vote);
            if let Some(from) = write.truncate_from {
                machine_state.durable = machine_state.durable.min(from.prev());
            }
            machine_state.durable =
                write.entries.last().map_or(machine_state.durable, |entry| entry.index());
            for operation in &write.snapshots {
                if let SnapshotWrite::Install(meta) = operation {
                    machine_state.durable = machine_state.durable.max(meta.position.index);
                    machine_state.is_receiving = false;
                }
            }
        }
    }

    fn on_crash(&mut self, machine: Machine) {
        let machine_state = self.machine_state(machine);
        let is_leader = machine_state.role == Some(RoleName::Leader);
        let (sync_unreported, vote, receiving) = (
            machine_state.has_unreported_sync,
            machine_state.unsynced_vote.is_some(),
            machine_state.is_receiving,
        );
        self.hit_if(Mark::LeaderCrashedAfterSync, sync_unreported && is_leader);
        self.hit_if(Mark::FollowerCrashedAfterSync, sync_unreported && !is_leader);
        self.hit_if(Mark::CrashedBeforeVoteSync, vote);
        self.hit_if(Mark::CrashedWhileReceiving, receiving);
    }

    /// A process has started: it knows only what its disk holds.
    fn on_start(&mut self, machine: Machine, node: NodeId, recovered: Option<&Recovered>) {
        let machine_state = self.machine_state(machine);
        let (before, issued, durable) =
            (machine_state.node, machine_state.issued, machine_state.durable);
        *machine_state = MachineState {
            node: Some(node),
            last_led_term: machine_state.last_led_term,
            ..MachineState::default()
        };
        let Some(recovered) = recovered else { return };
        let end = recovered.entries.last().map_or(recovered.log_start, |entry| entry.position);
        (machine_state.issued, machine_state.durable) = (end.index, end.index);
        machine_state.term = recovered.hard_state.term;
        if before == Some(node) {
            self.hit_if(Mark::UnsyncedLost, end.index < issued);
            self.hit_if(Mark::UnsyncedKept, durable < end.index);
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
fn is_older(one: LogPosition, other: LogPosition) -> bool {
    (one.term, one.index) < (other.term, other.index)
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::run::run;

    /// Two leaders in different clusters must not count as `Mark::TwoLeadersAtOnce`.
    #[test]
    fn leaders_of_different_clusters_are_not_two_leaders_at_once() {
        let plan = r#"{"clusters":2,"voters":1,"fault_phase":"5s"}"#.parse().expect("a plan");
        let summary = run::<Kv>(plan);
        assert_eq!(summary.failure, None);
        assert_eq!(summary.counts.elections, 2);
        assert!(!summary.marks.has(Mark::TwoLeadersAtOnce));
    }
}

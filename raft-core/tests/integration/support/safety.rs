//! The safety properties of the whole cluster: Election Safety, Log Matching, Leader Completeness
//! and State Machine Safety (thesis, figure 3.2). In addition, a node must not send an answer
//! before the sync that the answer depends on.
//!
//! The checks use only the inputs and outputs of replicas and the content of the disks, not the
//! internal state of the core. So a bug in the consensus core cannot also mislead the checks. A
//! `DiskModel` is an in-memory model of what a node's disk holds: its term and vote, its log and
//! its snapshot.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_core::consensus::event::{RoleName, Status};
use raft_core::membership::Membership;
use raft_core::message::{AppendResult, Body, Message};
use raft_core::proposals::Outcome;
use raft_core::types::{Entry, Index, LogPosition, NodeId, Payload, Term};
use raft_core::write::Write;

use super::storage::DiskModel;

/// The nodes on whose disks an entry is synced.
pub type Holders = BTreeSet<NodeId>;

/// Checks the safety properties, and records as much of the cluster's history as that requires.
#[derive(Default)]
pub struct SafetyChecker {
    leaders: BTreeMap<Term, NodeId>,
    /// For each (voter, term): the candidate that got the vote.
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// For each entry that was ever written: its predecessor's position, and its own payload. If
    /// all nodes agree on both, Log Matching follows by induction.
    known_entries: BTreeMap<LogPosition, (LogPosition, Payload)>,
    /// Committed entries from index 1 on, each with the term of the leader that committed it.
    committed: Vec<(LogPosition, Term)>,
    /// Commands that were refused or reported as not applied. They must never be applied.
    refused_commands: BTreeSet<Bytes>,
}

impl SafetyChecker {
    /// The highest index that any leader has committed.
    pub fn commit_index(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    fn committed_at(&self, index: Index) -> Option<LogPosition> {
        let offset = usize::try_from(index.0.checked_sub(1)?).ok()?;
        self.committed.get(offset).map(|(position, _)| *position)
    }

    /// Adds a node with this log at the start of a test.
    pub fn add_node(&mut self, node: NodeId, disk: &DiskModel) {
        let snapshot_position = disk.snapshot.as_ref().map(|meta| meta.position);
        let mut prev = snapshot_position.unwrap_or(LogPosition::ORIGIN);
        for entry in &disk.log {
            self.check_log_matching(node, prev, entry);
            prev = entry.position;
        }
    }

    /// Checks a write of a node. `live_model` is the state of its disk after all earlier writes.
    pub fn check_write(&mut self, node: NodeId, write: &Write, live_model: &DiskModel) {
        if let Some(from) = write.truncate_from {
            for (offset, (position, _)) in self.committed.iter().enumerate() {
                let index = Index(offset as u64 + 1);
                let loses_committed_entry = from <= index
                    && live_model.entry(index).is_some_and(|e| e.position == *position);
                assert!(
                    !loses_committed_entry,
                    "{node} truncates its log from {from}, but {position} is committed"
                );
            }
        }
        let Some(first) = write.entries.first() else { return };
        let mut prev = match first.index().prev() {
            Index::ZERO => LogPosition::ORIGIN,
            index => position_at(live_model, write, index),
        };
        for entry in &write.entries {
            self.check_log_matching(node, prev, entry);
            prev = entry.position;
        }
    }

    /// Log Matching: on all nodes, an entry with the same index and term has the same content and
    /// the same predecessor.
    fn check_log_matching(&mut self, node: NodeId, prev: LogPosition, entry: &Entry) {
        assert!(prev.term <= entry.term(), "{node}: the term goes back from {prev} to {entry}");
        let prev_and_payload = (prev, entry.payload.clone());
        let known =
            self.known_entries.entry(entry.position).or_insert_with(|| prev_and_payload.clone());
        assert!(
            *known == prev_and_payload,
            "Log Matching: on {node}, {entry} follows {prev} with payload {:?}; elsewhere it \
             follows {} with payload {:?}",
            entry.payload,
            known.0,
            known.1
        );
    }

    /// Checks the answer to a proposal. An applied command must be committed at that position, and
    /// a refused one must never be applied.
    pub fn check_answer(&mut self, node: NodeId, command: &Bytes, outcome: &Outcome<usize>) {
        match outcome {
            Outcome::Applied { at, .. } => {
                let payload_at = self.known_entries.get(at).map(|(_, payload)| payload);
                let has_same_payload = payload_at == Some(&Payload::Command(command.clone()));
                let is_committed = self.committed_at(at.index) == Some(*at);
                assert!(
                    has_same_payload && is_committed,
                    "{node} reports {command:?} as applied at {at}, but it is not committed there"
                );
            }
            Outcome::Refused(_) | Outcome::NotApplied => {
                self.refused_commands.insert(command.clone());
            }
            Outcome::Unknown(_) => {}
        }
    }

    /// Checks that a node is allowed to apply the entry at this index, and returns that entry.
    pub fn check_applied(&self, node: NodeId, index: Index) -> Entry {
        let committed_position = self.committed_at(index);
        let position = committed_position
            .unwrap_or_else(|| panic!("{node} applies {index}, which is not committed"));
        let (_, payload) = &self.known_entries[&position];
        if let Payload::Command(command) = payload {
            assert!(
                !self.refused_commands.contains(command),
                "{node} applies {position}, which was refused"
            );
        }
        Entry { position, payload: payload.clone() }
    }

    /// Checks that a message confirms only votes and entries that are synced. `synced_model` is the
    /// state on the disk of the sender, and `live_model` is that state after all pending writes.
    pub fn check_message(
        &mut self,
        message: &Message,
        synced_model: &DiskModel,
        live_model: &DiskModel,
    ) {
        let Message { from, to, term, .. } = *message;
        let assert_durable = |index: Index, what: &str| {
            let (on_disk, after_pending_writes) =
                (synced_model.entry(index), live_model.entry(index));
            // An entry is durable if a synced snapshot covers it, or if it is synced and no pending
            // write replaces it. A pending write that only compacts the entry away is fine.
            let is_durable = synced_model.is_covered_by_snapshot(index)
                || on_disk.is_some()
                    && (on_disk == after_pending_writes
                        || index <= live_model.index_before_first_entry());
            assert!(
                is_durable,
                "{from} sends {what} {index}, but has synced only up to {}",
                synced_model.last
            );
        };
        match &message.body {
            Body::VoteReply { granted: true } => {
                let vote = (synced_model.hard_state.term, synced_model.hard_state.vote);
                assert!(vote == (term, Some(to)), "{from}@{term} grants {to} an unsynced vote");
                let first_candidate = *self.votes.entry((from, term)).or_insert(to);
                assert!(
                    first_candidate == to,
                    "{from} votes for {first_candidate} and for {to} in term {term}"
                );
            }
            Body::AppendReply { result: AppendResult::Matched(index) } => {
                assert_durable(*index, "ack")
            }
            Body::HeartbeatReply { matched, .. } => assert_durable(*matched, "matched"),
            Body::SnapshotReply { position, next_offset: None } => {
                assert_durable(position.index, "snapshot")
            }
            body if body.is_from_leader() => {
                let vote = (synced_model.hard_state.term, synced_model.hard_state.vote);
                assert!(
                    vote == (term, Some(from)),
                    "{from}@{term} leads before its own vote is synced"
                );
                let leader = *self.leaders.entry(term).or_insert(from);
                assert!(leader == from, "{from} and {leader} both lead in term {term}");
            }
            _ => {}
        }
    }

    /// Checks that an acknowledged entry is the same in the log of the follower and of the leader.
    pub fn check_acknowledgement(
        &self,
        message: &Message,
        follower: &DiskModel,
        leader: &DiskModel,
    ) {
        let index = match message.body {
            Body::AppendReply { result: AppendResult::Matched(index) } => index,
            Body::HeartbeatReply { matched, .. } => matched,
            _ => return,
        };
        if let (Some(follower_entry), Some(leader_entry)) =
            (follower.entry(index), leader.entry(index))
        {
            assert!(
                follower_entry.position == leader_entry.position,
                "{} acknowledges {} to {}, which holds {}",
                message.from,
                follower_entry.position,
                message.to,
                leader_entry.position
            );
        }
    }

    /// Checks the leadership and the commit index of a node.
    ///
    /// A leader can commit entries and step down before this check runs. So new commits are checked
    /// against `status_at_commit`, the status that the node had when it committed. `live_model` is
    /// the node's disk after all pending writes. `holders_of` returns the nodes that have synced an
    /// entry.
    pub fn check_status(
        &mut self,
        status: &Status,
        status_at_commit: &Status,
        live_model: &DiskModel,
        holders_of: &dyn Fn(LogPosition) -> Holders,
    ) {
        let node = status.id;
        if status.role == RoleName::Leader {
            let first_leader = *self.leaders.entry(status.term).or_insert(node);
            assert!(
                first_leader == node,
                "{first_leader} and {node} both lead in term {}",
                status.term
            );
            self.check_leader_completeness(status, live_model);
        }
        while self.commit_index() < status.committed {
            let index = self.commit_index().next();
            let position =
                live_model.entry(index).map(|entry| entry.position).unwrap_or_else(|| {
                    panic!("{node} has {index} in a snapshot, but no leader has committed it")
                });
            self.check_commit(status_at_commit, live_model, position, &holders_of(position));
            self.committed.push((position, status_at_commit.term));
        }
        if let Some(committed_position) = self.committed_at(status.committed) {
            assert!(
                live_model.contains_entry(committed_position),
                "{node} has committed up to {}, but does not have {committed_position}",
                status.committed
            );
        }
    }

    /// Leader Completeness: a leader has all entries that were committed in earlier terms.
    fn check_leader_completeness(&self, status: &Status, live_model: &DiskModel) {
        let earlier_commit_count = self.committed.partition_point(|(_, term)| *term < status.term);
        let Some((position, _)) =
            earlier_commit_count.checked_sub(1).map(|last| self.committed[last])
        else {
            return;
        };
        assert!(
            live_model.contains_entry(position),
            "Leader Completeness: {}@{} leads without {position}",
            status.id,
            status.term
        );
    }

    /// Checks a new commit: only a leader may commit, and the entry must be synced on a majority of
    /// the voters. During a membership change it needs a majority of both sets of voters.
    fn check_commit(
        &self,
        status: &Status,
        live_model: &DiskModel,
        position: LogPosition,
        holders: &Holders,
    ) {
        let Status { id, term, membership, .. } = status;
        assert!(
            status.role == RoleName::Leader,
            "{id} is the first to commit {position}, but does not lead"
        );
        assert!(
            is_quorum(membership, holders)
                || is_quorum(&latest_committed_membership(live_model, status), holders),
            "{id}@{term} commits {position}, which is synced only on {holders:?} of {membership}"
        );
    }

    /// Marks entries as committed that were committed before the test started.
    pub fn assume_committed(&mut self, positions: &[LogPosition]) {
        for position in positions {
            if self.commit_index().next() == position.index {
                self.committed.push((*position, position.term));
            }
        }
    }
}

/// The latest committed membership of a leader. A leader can commit an entry and then append a new
/// membership before the checker runs. So the checker also accepts a commit with a quorum of the
/// membership that this function returns.
fn latest_committed_membership(live_model: &DiskModel, status: &Status) -> Membership {
    let from_snapshot = live_model.snapshot.as_ref().map(|meta| (Index::ZERO, &meta.membership));
    let in_log = live_model.log.iter().filter_map(|entry| match &entry.payload {
        Payload::Membership(membership) => Some((entry.index(), membership)),
        _ => None,
    });
    let memberships = from_snapshot.into_iter().chain(in_log);
    let committed = memberships.filter(|(index, _)| *index <= status.committed);
    committed.last().map(|(_, membership)| membership.clone()).unwrap_or_default()
}

/// Whether these nodes are a majority of the voters, and in a joint membership also of the outgoing
/// voters.
pub fn is_quorum(membership: &Membership, nodes: &BTreeSet<NodeId>) -> bool {
    let has_majority =
        |voters: &BTreeSet<NodeId>| voters.len() < 2 * voters.intersection(nodes).count();
    has_majority(membership.voters())
        && (!membership.is_joint() || has_majority(membership.outgoing()))
}

/// The position of the entry at `index`, once the snapshot operations of `write` have been applied
/// to `live_model`.
fn position_at(live_model: &DiskModel, write: &Write, index: Index) -> LogPosition {
    let mut model_after = live_model.clone();
    model_after.apply(&Write { truncate_from: None, entries: Vec::new(), ..write.clone() });
    match model_after.entry(index) {
        Some(entry) => entry.position,
        None if model_after.last.index == index => model_after.last,
        None => LogPosition::ORIGIN,
    }
}

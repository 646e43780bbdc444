//! The rules of a follower (thesis 3.4, 3.5): accept the entries of the current leader, and
//! acknowledge only entries that are durable on this node *and* known to match the leader's log.
//! "Thesis" is Ongaro's Raft dissertation; the numbered pitfalls are listed in `docs/raft.md`.

use std::collections::VecDeque;

use super::log::Log;
use super::raft::{CommonState, Raft, Role};
use super::reads::FollowerReads;
use crate::message::{AppendResult, Body};
use crate::types::{Entry, Index, LogPosition, NodeId, Time};

/// The state that only a follower has.
#[derive(Debug)]
pub(crate) struct Follower {
    /// The leader of this term, once this node has heard from it.
    pub(crate) leader: Option<NodeId>,
    /// The time at which this node starts an election, unless it hears from the leader first.
    pub(crate) election_deadline: Time,
    /// Our log is known to match the leader's up to this index, although the entries may not be
    /// synced yet. Later entries might differ from the leader's.
    ///
    /// The value starts at our commit index, because every leader has all committed entries. Each
    /// append that we accept *in this term* raises it to the last index of that append.
    pub(crate) matching_index: Index,
    /// Appends whose entries are not synced yet, oldest first: the message id of each, and the
    /// index of its last entry.
    unacknowledged_appends: VecDeque<(u64, Index)>,
    /// The leader's commit index. It is used only to report this node's status.
    pub(crate) leader_commit: Index,
    /// Reads that wait for a read index from the leader.
    pub(crate) reads: FollowerReads,
}

/// If more appends than this wait for a sync, the follower forgets the oldest. That does no harm,
/// because the acknowledgement of a later append also covers the earlier entries.
const UNACKNOWLEDGED_APPENDS_MAX: usize = 4096;

impl Follower {
    /// A follower of `leader` in the current term.
    pub(crate) fn new(common: &mut CommonState, leader: Option<NodeId>) -> Follower {
        Follower {
            leader,
            election_deadline: common.new_election_deadline(),
            matching_index: common.log.committed(),
            unacknowledged_appends: VecDeque::new(),
            leader_commit: Index::ZERO,
            reads: FollowerReads::default(),
        }
    }

    /// The next time at which the follower must act: start an election, or retry a read. A node
    /// that has no membership, or was removed, never starts an election.
    pub(crate) fn deadline(&self, common: &CommonState) -> Time {
        let never_campaigns = common.membership().is_empty() || common.is_removed();
        let campaign_deadline = if never_campaigns { Time::NEVER } else { self.election_deadline };
        campaign_deadline.min(self.reads.retry_deadline(&common.config))
    }

    /// The highest index that is safe to acknowledge: our log up to this index is durable, and
    /// known to be equal to this leader's. Until this node has also synced the current term to
    /// its disk, it may acknowledge nothing.
    fn durable_matching_index(&self, common: &CommonState) -> Index {
        if common.outbox.is_hard_state_durable() {
            self.matching_index.min(common.log.durable())
        } else {
            Index::ZERO
        }
    }

    /// Whether `position` contradicts what we know of the leader's log. For example, if our entry
    /// 5@2 (index 5, term 2) is known to match the leader's, a correct leader cannot send 5@3: a
    /// leader never changes its own entries (thesis 3.5).
    pub(crate) fn contradicts(&self, log: &Log, position: LogPosition) -> bool {
        position.index <= self.matching_index
            && log.term_at(position.index).is_some_and(|term| term != position.term)
    }
}

impl Raft {
    /// Handles entries from the leader of this term.
    pub(crate) fn handle_append(
        &mut self,
        from: NodeId,
        message_id: u64,
        prev: LogPosition,
        entries: Vec<Entry>,
        commit: Index,
    ) {
        let Raft { common, role: Role::Follower(follower) } = self else {
            unreachable!("accept_leader has made this node a follower");
        };
        if common.snapshots.is_installing() {
            // A snapshot is about to replace the log. The leader sends the entries again later.
            common.note_decision(|_| {
                format!("append from {from} while a snapshot is installed -> ignored")
            });
            return self.decline_append(commit);
        }
        if let Some(violation) = protocol_violation(common, follower, prev, &entries) {
            common.dropped_message_count += 1;
            return common
                .note_important_decision(|_| format!("append from {from} dropped: {violation}"));
        }
        // A read index may have overtaken these entries.
        let commit = commit.max(follower.reads.highest_index);
        follower.leader_commit = follower.leader_commit.max(commit);
        let committed = common.log.committed();
        if committed < prev.index && !common.log.contains(prev) {
            let hint = common.log.last_possible_match(prev).filter(|at| committed <= at.index);
            // The hint tells the leader where to try next. If we found no possible match, use our
            // last committed entry, which the leader's log must contain.
            let hint = hint.unwrap_or_else(|| common.log.committed_position());
            common.note_decision(|c| {
                format!(
                    "append from {from} after {prev}, last {} -> refuse, hint {hint}",
                    c.last_position()
                )
            });
            let result = AppendResult::Conflict { prev_index: prev.index, hint };
            return common.reply(from, message_id, Body::AppendReply { result });
        }
        let last_index = entries.last().map_or(prev.index, Entry::index);
        append_missing(common, entries);
        follower.matching_index = follower.matching_index.max(last_index);
        follower.unacknowledged_appends.push_back((message_id, last_index));
        if UNACKNOWLEDGED_APPENDS_MAX < follower.unacknowledged_appends.len() {
            follower.unacknowledged_appends.pop_front();
        }
        let new_commit = commit.min(follower.matching_index);
        common.log.commit(new_commit);
        common.note_decision(|c| {
            format!(
                "append from {from} after {prev} -> last {}, committed {new_commit}",
                c.last_position()
            )
        });
        self.acknowledge_appends();
    }

    /// Acknowledges all appends whose entries are durable by now, with a single message.
    pub(crate) fn acknowledge_appends(&mut self) {
        let Raft { common, role: Role::Follower(follower) } = self else { return };
        let Some(leader) = follower.leader else { return };
        let matched = follower.durable_matching_index(common);
        let mut newest_id = None;
        while let Some((id, last_index)) = follower.unacknowledged_appends.front()
            && *last_index <= matched
            && common.outbox.is_hard_state_durable()
        {
            newest_id = Some(*id);
            follower.unacknowledged_appends.pop_front();
        }
        if let Some(id) = newest_id {
            common.note_decision(|_| format!("durable {matched} -> acknowledge to {leader}"));
            let result = AppendResult::Matched(matched);
            common.reply(leader, id, Body::AppendReply { result });
        }
    }

    /// Tells the leader that an append has arrived, although we do not take it now. The answer
    /// acknowledges nothing and names no request, so the leader repeats the append no sooner for it.
    pub(crate) fn decline_append(&mut self, commit: Index) {
        let Raft { common, role: Role::Follower(follower) } = self else { return };
        let Some(leader) = follower.leader else { return };
        follower.leader_commit = follower.leader_commit.max(commit);
        common.reply(leader, 0, Body::AppendReply { result: AppendResult::Matched(Index::ZERO) });
    }

    /// Answers a heartbeat at once, even when the disk is slow. `commit` is how far this follower
    /// may commit; `leader_commit` is the leader's own commit index.
    pub(crate) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        message_id: u64,
        round: u64,
        commit: Index,
        leader_commit: Index,
    ) {
        let Raft { common, role: Role::Follower(follower) } = self else {
            unreachable!("accept_leader has made this node a follower");
        };
        follower.leader_commit = follower.leader_commit.max(leader_commit);
        // The leader caps `commit` at the index we acknowledged. But we may have restarted since,
        // and then no longer know which entries match the leader's. So also cap `commit` at
        // `matching_index` (pitfalls 26 and 35).
        let new_commit = commit.min(follower.matching_index);
        if common.log.commit(new_commit) {
            common.note_decision(|_| format!("heartbeat from {from} -> committed {new_commit}"));
        }
        // The reply reports two indexes: `matched` counts only synced entries, and `received` also
        // counts entries that are only in memory. So the leader can tell a slow disk from a lost
        // append.
        let matched = follower.durable_matching_index(common);
        let received = follower.matching_index;
        let applied =
            if common.snapshots.is_restoring() { Index::ZERO } else { common.log.applied() };
        common.reply(from, message_id, Body::HeartbeatReply { round, matched, received, applied });
    }
}

/// Appends the entries that the log does not contain yet. Only a real conflict truncates the log:
/// an old or duplicated append must not remove entries that a newer append added (pitfall 26).
fn append_missing(common: &mut CommonState, entries: Vec<Entry>) {
    for entry in entries {
        if entry.index() <= common.log.committed() {
            continue;
        }
        match common.log.term_at(entry.index()) {
            Some(term) if term == entry.term() => continue,
            Some(_) => {
                let conflict_index = entry.index();
                common.note_decision(|c| {
                    format!(
                        "truncates {conflict_index}..{}, in conflict with {entry}",
                        c.last_position().index
                    )
                });
                if common.log.truncate(conflict_index) {
                    common.outbox.truncate(conflict_index);
                }
                common.outbox.invalidate_from(conflict_index);
            }
            None => {}
        }
        common.log.append(entry);
    }
}

/// Describes how this append violates the protocol; `None` if a correct leader could have sent it.
fn protocol_violation(
    common: &CommonState,
    follower: &Follower,
    prev: LogPosition,
    entries: &[Entry],
) -> Option<&'static str> {
    let mut previous_position = prev;
    for entry in entries {
        if entry.index() != previous_position.index.next() || entry.term() < previous_position.term
        {
            return Some("its entries are not consecutive");
        }
        previous_position = entry.position;
    }
    if common.hard_state.term < previous_position.term {
        return Some("it holds entries of a term that has not begun");
    }
    let mut positions = std::iter::once(prev).chain(entries.iter().map(|entry| entry.position));
    positions
        .any(|at| follower.contradicts(&common.log, at))
        .then_some("it contradicts what is committed, or what this leader sent before")
}

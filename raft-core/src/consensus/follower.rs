//! The rules of a follower (thesis 3.4, 3.5): accept the entries of the current leader, and
//! acknowledge only entries that are durable on this node *and* known to match the leader's log.
//! "Thesis" is Ongaro's Raft dissertation; the numbered pitfalls are listed in `docs/raft.md`.

use std::collections::VecDeque;

use super::log::Log;
use super::raft::{Common, Raft, Role};
use super::reads::FollowerReads;
use crate::message::{AppendResult, Body};
use crate::types::{Entry, Index, LogPosition, NodeId, Time};

/// The state that only a follower has.
#[derive(Debug)]
pub(crate) struct Follower {
    /// The leader of this term, once this node has heard from it.
    pub(crate) leader: Option<NodeId>,
    /// When to start an election, unless this node hears from the leader before.
    pub(crate) election_deadline: Time,
    /// Our log is known to match the leader's up to this index. The index is either our commit
    /// index (every leader has all committed entries) or the end of an append that we accepted *in
    /// this term*. Later entries might differ from the leader's.
    pub(crate) matching_to: Index,
    /// Appends whose entries are not synced yet, oldest first: the message id of each, and the
    /// index of its last entry.
    unacknowledged: VecDeque<(u64, Index)>,
    /// How far the leader has committed; only for the status.
    pub(crate) leader_commit: Index,
    /// Reads that wait for a read index from the leader.
    pub(crate) reads: FollowerReads,
}

/// If more appends than this wait for a sync, the oldest are forgotten. The acknowledgement of a
/// later append covers them.
const UNACKNOWLEDGED_MAX: usize = 4096;

impl Follower {
    /// A follower of `leader` in the current term.
    pub(crate) fn new(common: &mut Common, leader: Option<NodeId>) -> Follower {
        Follower {
            leader,
            election_deadline: common.new_election_deadline(),
            matching_to: common.log.committed(),
            unacknowledged: VecDeque::new(),
            leader_commit: Index::ZERO,
            reads: FollowerReads::default(),
        }
    }

    /// When the follower must next be woken. A node that has no membership, or was removed, never
    /// starts an election.
    pub(crate) fn deadline(&self, common: &Common) -> Time {
        let never_campaigns = common.membership().is_empty() || common.is_removed();
        let campaign = if never_campaigns { Time::NEVER } else { self.election_deadline };
        campaign.min(self.reads.deadline(&common.config))
    }

    /// The highest index that is safe to acknowledge: our log up to this index is durable, and
    /// known to be equal to this leader's. Nothing may be acknowledged until the current term is
    /// durable too.
    fn matched(&self, common: &Common) -> Index {
        if common.out.hard_state_durable() {
            self.matching_to.min(common.log.durable())
        } else {
            Index::ZERO
        }
    }

    /// Whether the leader's log is known to have a different term at `at.index`. If so, a correct
    /// leader cannot have sent the position `at`, because a leader never changes its own entries
    /// (thesis 3.5).
    pub(crate) fn contradicts(&self, log: &Log, at: LogPosition) -> bool {
        at.index <= self.matching_to && log.term_at(at.index).is_some_and(|term| term != at.term)
    }
}

impl Raft {
    /// Handles entries from the leader of this term.
    pub(crate) fn handle_append(
        &mut self,
        from: NodeId,
        id: u64,
        prev: LogPosition,
        entries: Vec<Entry>,
        commit: Index,
    ) {
        let Raft { common, role: Role::Follower(follower) } = self else {
            unreachable!("accept_leader has made this node a follower");
        };
        if common.snapshots.installing() {
            // A snapshot is about to replace the log. The leader sends the entries again later.
            return common
                .note(|_| format!("append from {from} while a snapshot is installed -> ignored"));
        }
        if let Some(fault) = protocol_violation(common, follower, prev, &entries) {
            common.dropped += 1;
            return common.note_important(|_| format!("append from {from} dropped: {fault}"));
        }
        follower.leader_commit = follower.leader_commit.max(commit);
        let committed = common.log.committed();
        if committed < prev.index && !common.log.holds(prev) {
            let hint = common.log.possible_match(prev).filter(|at| committed <= at.index);
            // Fall back to our last committed entry, which the leader's log must contain.
            let hint = hint.unwrap_or_else(|| common.log.committed_position());
            common.note(|c| {
                format!("append from {from} after {prev}, last {} -> refuse, hint {hint}", c.last())
            });
            let result = AppendResult::Conflict { prev: prev.index, hint };
            return common.reply(from, id, Body::AppendReply { result });
        }
        let last_index = entries.last().map_or(prev.index, Entry::index);
        append_missing(common, entries);
        follower.matching_to = follower.matching_to.max(last_index);
        follower.unacknowledged.push_back((id, last_index));
        if UNACKNOWLEDGED_MAX < follower.unacknowledged.len() {
            follower.unacknowledged.pop_front();
        }
        let known = commit.min(follower.matching_to);
        common.log.commit(known);
        common.note(|c| {
            format!("append from {from} after {prev} -> last {}, committed {known}", c.last())
        });
        self.acknowledge();
    }

    /// Acknowledges all appends whose entries are durable by now, with a single message.
    pub(crate) fn acknowledge(&mut self) {
        let Raft { common, role: Role::Follower(follower) } = self else { return };
        let Some(leader) = follower.leader else { return };
        let matched = follower.matched(common);
        let mut newest_id = None;
        while let Some((id, last_index)) = follower.unacknowledged.front()
            && *last_index <= matched
            && common.out.hard_state_durable()
        {
            newest_id = Some(*id);
            follower.unacknowledged.pop_front();
        }
        if let Some(id) = newest_id {
            common.note(|_| format!("durable {matched} -> acknowledge to {leader}"));
            let result = AppendResult::Matched(matched);
            common.reply(leader, id, Body::AppendReply { result });
        }
    }

    /// Handles a heartbeat. It is answered at once, even when the disk is slow.
    pub(crate) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        id: u64,
        round: u64,
        commit: Index,
        leader_commit: Index,
    ) {
        let Raft { common, role: Role::Follower(follower) } = self else {
            unreachable!("accept_leader has made this node a follower");
        };
        follower.leader_commit = follower.leader_commit.max(leader_commit);
        // The leader caps `commit` at the index we acknowledged. But we may have restarted since,
        // so also cap it at `matching_to` (pitfalls 26 and 35).
        let known = commit.min(follower.matching_to);
        if common.log.commit(known) {
            common.note(|_| format!("heartbeat from {from} -> committed {known}"));
        }
        let matched = follower.matched(common);
        let received = follower.matching_to;
        let applied = if common.snapshots.restoring() { Index::ZERO } else { common.log.applied() };
        common.reply(from, id, Body::HeartbeatReply { round, matched, received, applied });
    }
}

/// Appends the entries that the log does not contain yet. Only a real conflict truncates the log:
/// an old or duplicated append must not remove entries that a newer append added (pitfall 26).
fn append_missing(common: &mut Common, entries: Vec<Entry>) {
    for entry in entries {
        if entry.index() <= common.log.committed() {
            continue;
        }
        match common.log.term_at(entry.index()) {
            Some(term) if term == entry.term() => continue,
            Some(_) => {
                let first = entry.index();
                common.note(|c| {
                    format!("truncates {first}..{}, in conflict with {entry}", c.last().index)
                });
                if common.log.truncate(first) {
                    common.out.truncate(first);
                }
                common.out.invalidate_from(first);
            }
            None => {}
        }
        common.log.append(entry);
    }
}

/// Returns the reason if no correct leader could have sent this append, and `None` otherwise.
fn protocol_violation(
    common: &Common,
    follower: &Follower,
    prev: LogPosition,
    entries: &[Entry],
) -> Option<&'static str> {
    let mut before = prev;
    for entry in entries {
        if entry.index() != before.index.next() || entry.term() < before.term {
            return Some("its entries are not consecutive");
        }
        before = entry.position;
    }
    if common.hard_state.term < before.term {
        return Some("it holds entries of a term that has not begun");
    }
    let mut positions = std::iter::once(prev).chain(entries.iter().map(|entry| entry.position));
    positions
        .any(|at| follower.contradicts(&common.log, at))
        .then_some("it contradicts what is committed, or what this leader sent before")
}

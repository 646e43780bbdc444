//! Records all entries that any node of a cluster ever appended, and which of them are committed.
//! Uses that history to check the invariants about leaders, logs and commits. `rules.rs` lists them
//! as I1 to I4, I6, I10 and I11.
//!
//! Log matching (I3) needs only one check for each appended entry: the entry must have the same
//! payload and the same predecessor as on the other nodes. By induction, all entries before it are
//! equal too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft_core::membership::Membership;
use raft_core::types::{Entry, Index, LogPosition, NodeId, Payload, Term};
use raft_core::write::SnapshotMeta;
use twox_hash::XxHash64;

use super::raft_state::RaftState;
use crate::rules::{CheckResult, Rule, ensure};

/// All entries of a cluster.
#[derive(Debug, Default)]
pub struct LogHistory {
    /// For each index, all entries that any log ever had at that index. Their terms differ.
    entries_by_index: Vec<Vec<KnownEntry>>,
    /// The term of each committed entry, from index 1 on.
    committed_entry_terms: Vec<Term>,
    /// For each committed entry: the current term of the node that first committed it.
    committer_terms: Vec<Term>,
    leaders: BTreeMap<Term, NodeId>,
    /// Memberships by the position of their entry.
    memberships: BTreeMap<(Index, Term), Membership>,
}

#[derive(Clone, Copy, Debug)]
struct KnownEntry {
    term: Term,
    prev_term: Term,
    payload_digest: u64,
}

/// The positions of all entries in a log, without their payloads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogPositions {
    start: LogPosition,
    terms: VecDeque<Term>,
}

impl LogHistory {
    /// The highest commit index of any node.
    pub fn commit_index(&self) -> Index {
        Index(self.committed_entry_terms.len() as u64)
    }

    /// Records that a node appends `entry` to its `log`. Checks log matching (I3) and membership
    /// changes (I10).
    pub fn record_append(
        &mut self,
        node: NodeId,
        log: &LogPositions,
        entry: &Entry,
    ) -> CheckResult {
        let (position, prev) = (entry.position, log.last());
        let is_successor = position.index == prev.index.next() && prev.term <= position.term;
        ensure(is_successor, Rule::I3, || format!("{node} appends {position} after {prev}"))?;
        let payload_digest = digest_payload(&entry.payload);
        let new_entry = KnownEntry { term: position.term, prev_term: prev.term, payload_digest };
        let offset = position.index.0 as usize;
        if self.entries_by_index.len() <= offset {
            self.entries_by_index.resize(offset + 1, Vec::new());
        }
        match self.entries_by_index[offset].iter().find(|known| known.term == position.term) {
            Some(known) => {
                ensure(known.prev_term == new_entry.prev_term, Rule::I3, || {
                    let prev_index = position.index.prev();
                    let known_prev_term = known.prev_term;
                    format!(
                        "{position} follows {prev} on {node}, but {prev_index}@{known_prev_term} on other nodes"
                    )
                })?;
                ensure(known.payload_digest == new_entry.payload_digest, Rule::I3, || {
                    format!("{position} has a different payload on {node} than on other nodes")
                })
            }
            None => {
                self.entries_by_index[offset].push(new_entry);
                match &entry.payload {
                    Payload::Membership(membership) => {
                        self.check_membership(position, log, membership)
                    }
                    _ => Ok(()),
                }
            }
        }
    }

    /// A first state takes the place of entry 1, which is committed from the beginning.
    pub fn record_founding(&mut self, node: NodeId, snapshot: &SnapshotMeta) -> CheckResult {
        let position = snapshot.position;
        if position.index != Index(1) {
            return Ok(());
        }
        if self.committed_entry_terms.is_empty() {
            self.committed_entry_terms.push(position.term);
            self.committer_terms.push(position.term);
        }
        let entry = Entry { position, payload: Payload::Membership(snapshot.membership.clone()) };
        self.record_append(node, &LogPositions::default(), &entry)
    }

    /// I10: one membership change at a time, and the quorums of consecutive memberships overlap.
    fn check_membership(
        &mut self,
        position: LogPosition,
        log: &LogPositions,
        membership: &Membership,
    ) -> CheckResult {
        self.memberships.insert((position.index, position.term), membership.clone());
        // If the log has no term for the index, a snapshot covers that index. A snapshot holds only
        // committed entries, so compare with the committed term.
        let is_in_this_log = |(index, term): &(Index, Term)| match log.term_at(*index) {
            Some(term_in_log) => term_in_log == *term,
            None => self.committed_entry_terms.get(index.0 as usize - 1) == Some(term),
        };
        let mut earlier_memberships = self.memberships.range(..(position.index, Term(0))).rev();
        let Some((&(last_change_index, _), old_membership)) =
            earlier_memberships.find(|(position, _)| is_in_this_log(position))
        else {
            return Ok(());
        };
        ensure(last_change_index <= self.commit_index(), Rule::I10, || {
            format!(
                "{position} changes the membership, but its last change at {last_change_index} is not committed"
            )
        })?;
        ensure(self.committed_entry_terms.contains(&position.term), Rule::I10, || {
            format!("{position} changes the membership before its leader has committed anything")
        })?;
        ensure(quorums_overlap(old_membership, membership), Rule::I10, || {
            format!("a quorum of {old_membership} and one of {membership} may have no common node")
        })
    }

    /// Checks a leader: it is the only leader of its term (I1), only appends (I2), and holds all
    /// committed entries (I4). `term_at` looks up terms in its log.
    pub fn check_leader(
        &mut self,
        node: NodeId,
        old_state: &RaftState,
        state: &RaftState,
        term_at: impl Fn(Index) -> Option<Term>,
    ) -> CheckResult {
        let term = state.hard_state.term;
        let first_leader = *self.leaders.entry(term).or_insert(node);
        ensure(first_leader == node, Rule::I1, || {
            format!("{first_leader} and {node} both lead term {term}")
        })?;
        if old_state.role == state.role && old_state.hard_state.term == term {
            let only_appended = old_state.last.index <= state.last.index
                && term_at(old_state.last.index)
                    .is_none_or(|term_in_log| term_in_log == old_state.last.term);
            return ensure(only_appended, Rule::I2, || {
                format!(
                    "leader {node} dropped {}: its log ends with {}",
                    old_state.last, state.last
                )
            });
        }
        // The node has just become leader. It must hold all entries that were committed in earlier
        // terms (thesis 3.6.3). It may lack entries that were committed in later terms. Example: a
        // candidate of term 5 syncs its own vote so slowly that it becomes leader only after the
        // leader of term 6 has committed entries.
        let last_required_offset =
            self.committer_terms.iter().rposition(|committed_in_term| *committed_in_term < term);
        let Some(offset) = last_required_offset else { return Ok(()) };
        let (required_index, entry_term) =
            (Index(offset as u64 + 1), self.committed_entry_terms[offset]);
        let has_required_entry =
            required_index <= state.log_start || term_at(required_index) == Some(entry_term);
        ensure(has_required_entry, Rule::I4, || {
            format!(
                "{node} leads term {term} without {required_index}@{entry_term}, which is committed"
            )
        })
    }

    /// Records that the commit index of `node` has risen, and checks three rules:
    ///
    /// - I4: all nodes commit the same entries.
    /// - I6: a quorum has stored the entries durably. `memberships` lists the memberships that the
    ///   node may have used for the commit, and a quorum of any one of them is enough.
    /// - I11: a leader commits by counting replicas only if the entry is of its own term.
    ///
    /// `term_at` looks up terms in the node's log.
    pub fn record_commit(
        &mut self,
        node: NodeId,
        old_commit_index: Index,
        state: &RaftState,
        memberships: &[&Membership],
        term_at: impl Fn(Index) -> Option<Term>,
        is_durable_on: impl Fn(NodeId, LogPosition) -> bool,
    ) -> CheckResult {
        let known_commit_index = self.commit_index();
        for index in old_commit_index.next().0..=state.committed.0.min(known_commit_index.0) {
            let committed_term = self.committed_entry_terms[index as usize - 1];
            let term_in_log = term_at(Index(index));
            ensure(
                term_in_log.is_none_or(|term_in_log| term_in_log == committed_term),
                Rule::I4,
                || {
                    let term_in_log = term_in_log.unwrap_or_default();
                    format!(
                        "{node} commits {index}@{term_in_log}, but {index}@{committed_term} is committed"
                    )
                },
            )?;
        }
        if state.committed <= known_commit_index {
            return Ok(());
        }
        for index in known_commit_index.next().0..=state.committed.0 {
            let term = term_at(Index(index));
            ensure(term.is_some(), Rule::I6, || {
                format!(
                    "{node} is the first to commit {index}, but its log does not hold that entry"
                )
            })?;
            self.committed_entry_terms.push(term.unwrap_or_default());
            self.committer_terms.push(state.hard_state.term);
        }
        let position = LogPosition::new(
            state.committed,
            self.committed_entry_terms[state.committed.0 as usize - 1],
        );
        let is_leader = state.role == raft_core::consensus::event::RoleName::Leader;
        ensure(!is_leader || position.term == state.hard_state.term, Rule::I11, || {
            format!("{node}@{} commits {position} by counting replicas", state.hard_state.term)
        })?;
        // Do not use raft-core's own quorum code here: it is under test and may be wrong.
        let has_quorum = |membership: &&Membership| {
            voter_sets(membership).all(|voters| {
                voters.len() / 2
                    < voters.iter().filter(|member| is_durable_on(**member, position)).count()
            })
        };
        ensure(memberships.iter().any(has_quorum), Rule::I6, || {
            let membership = memberships[0];
            let durable_on: Vec<NodeId> = membership
                .members()
                .map(|it| it.0)
                .filter(|it| is_durable_on(*it, position))
                .collect();
            format!(
                "{node} commits {position}, which is durable only on {durable_on:?} of {membership}"
            )
        })
    }

    /// I10: a node is told of its removal only once that is committed.
    pub fn check_removed(&self, node: NodeId, position: LogPosition) -> CheckResult {
        let earlier = self.memberships.range(..=(position.index, position.term)).rev();
        let mut committed = earlier.filter(|((index, term), _)| {
            self.committed_entry_terms.get(index.0 as usize - 1) == Some(term)
        });
        let is_removed = committed.next().is_none_or(|(_, it)| !it.contains(node));
        ensure(is_removed && self.check_committed(position).is_ok(), Rule::I10, || {
            format!("{node} is told that it is no member at {position}, which is not committed")
        })
    }

    /// Checks that the entry at this position is committed (I4). Called for entries that a node has
    /// applied or has in a snapshot.
    pub fn check_committed(&self, position: LogPosition) -> CheckResult {
        let committed_term = (position.index.0 as usize)
            .checked_sub(1)
            .map(|offset| self.committed_entry_terms.get(offset));
        let is_committed = committed_term.is_none_or(|known| known == Some(&position.term));
        ensure(is_committed, Rule::I4, || match committed_term.flatten() {
            Some(term) => {
                format!("{position} is applied, but {}@{term} is committed", position.index)
            }
            None => format!("{position} is applied, but only {} is committed", self.commit_index()),
        })
    }
}

impl LogPositions {
    /// An empty log after `start`.
    pub fn new(start: LogPosition) -> LogPositions {
        LogPositions { start, terms: VecDeque::new() }
    }

    pub fn last(&self) -> LogPosition {
        match self.terms.back() {
            Some(term) => {
                LogPosition::new(Index(self.start.index.0 + self.terms.len() as u64), *term)
            }
            None => self.start,
        }
    }

    /// The term of the entry at this index, if it is known.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        if index == self.start.index {
            return Some(self.start.term);
        }
        let offset = index.0.checked_sub(self.start.index.0 + 1)?;
        self.terms.get(offset as usize).copied()
    }

    pub fn holds(&self, position: LogPosition) -> bool {
        self.term_at(position.index) == Some(position.term)
    }

    /// Whether the log holds this entry, or a snapshot covers it.
    pub fn holds_or_covers(&self, position: LogPosition) -> bool {
        position.index <= self.start.index || self.holds(position)
    }

    /// The last entry that both logs hold.
    pub fn last_common(&self, other: &LogPositions) -> LogPosition {
        let mut index = self.last().index.min(other.last().index);
        while self.start.index < index && self.term_at(index) != other.term_at(index) {
            index = index.prev();
        }
        LogPosition::new(index, self.term_at(index).unwrap_or(self.start.term))
    }

    pub fn push(&mut self, position: LogPosition) {
        self.terms.push_back(position.term);
    }

    pub fn truncate(&mut self, from: Index) {
        let new_len = from.0.saturating_sub(self.start.index.0 + 1);
        self.terms.truncate(new_len as usize);
    }
}

/// Whether every quorum of `old` intersects every quorum of `new`.
///
/// During a joint change a membership has two sets of voters, and a quorum needs a majority of
/// each. So it is enough to find one old set `a` and one new set `b` whose majorities always
/// intersect. Two majorities must intersect if their sizes add up to more than the number of
/// distinct nodes. Example: {1, 2, 3} and {1, 2, 3, 4} need 2 + 3 votes, but have only 4 nodes.
fn quorums_overlap(old: &Membership, new: &Membership) -> bool {
    voter_sets(old).any(|a| {
        voter_sets(new).any(|b| a.union(b).count() < (a.len() / 2 + 1) + (b.len() / 2 + 1))
    })
}

/// The sets of voters in which a quorum needs a majority: two during a joint change, otherwise one.
fn voter_sets(membership: &Membership) -> impl Iterator<Item = &BTreeSet<NodeId>> {
    let sets = [membership.voters(), membership.outgoing()];
    sets.into_iter().filter(|set| !set.is_empty())
}

fn digest_payload(payload: &Payload) -> u64 {
    match payload {
        Payload::Noop => 1,
        Payload::Command(bytes) => XxHash64::oneshot(0, bytes),
        Payload::Membership(membership) => XxHash64::oneshot(0, membership.to_string().as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::broken_rule;
    use bytes::Bytes;
    use raft_core::consensus::event::RoleName;
    use raft_core::membership::Member;
    use raft_core::types::HardState;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition::new(Index(index), Term(term))
    }

    fn log_ending_at(index: u64, term: u64) -> LogPositions {
        LogPositions::new(at(index, term))
    }

    fn entry(index: u64, term: u64, command: &'static str) -> Entry {
        Entry {
            position: at(index, term),
            payload: Payload::Command(Bytes::from_static(command.as_bytes())),
        }
    }

    fn voters(ids: &[u64]) -> Membership {
        let member =
            |id: &u64| (NodeId(*id), Member { name: id.to_string(), address: id.to_string() });
        Membership::of_voters(ids.iter().map(member))
    }

    fn membership_entry(index: u64, term: u64, ids: &[u64]) -> Entry {
        Entry { position: at(index, term), payload: Payload::Membership(voters(ids)) }
    }

    fn raft_state(role: RoleName, term: u64, committed: u64, last: LogPosition) -> RaftState {
        RaftState {
            hard_state: HardState { term: Term(term), vote: None },
            role,
            log_start: Index(0),
            snapshot_index: Index(0),
            applied: Index(0),
            committed: Index(committed),
            durable: last.index,
            last,
        }
    }

    /// Looks up terms in a log whose entries have these terms.
    fn term_lookup(terms: &'static [u64]) -> impl Fn(Index) -> Option<Term> {
        move |index| match index.0 {
            0 => Some(Term(0)),
            index => terms.get(index as usize - 1).copied().map(Term),
        }
    }

    const DURABLE_ON_ALL: fn(NodeId, LogPosition) -> bool = |_, _| true;

    #[test]
    fn i1_one_leader_per_term() {
        let mut history = LogHistory::default();
        let (before, as_leader) = (
            raft_state(RoleName::Candidate, 2, 0, at(0, 0)),
            raft_state(RoleName::Leader, 2, 0, at(1, 2)),
        );
        assert!(history.check_leader(NodeId(1), &before, &as_leader, term_lookup(&[2])).is_ok());
        assert!(history.check_leader(NodeId(1), &as_leader, &as_leader, term_lookup(&[2])).is_ok());
        assert_eq!(
            broken_rule(history.check_leader(NodeId(2), &before, &as_leader, term_lookup(&[2]))),
            Rule::I1
        );
    }

    #[test]
    fn i2_a_leader_only_appends() {
        let mut history = LogHistory::default();
        let with_long_log = raft_state(RoleName::Leader, 2, 0, at(3, 2));
        let with_short_log = raft_state(RoleName::Leader, 2, 0, at(2, 2));
        assert!(
            history
                .check_leader(NodeId(1), &with_short_log, &with_long_log, term_lookup(&[1, 2, 2]))
                .is_ok()
        );
        assert_eq!(
            broken_rule(history.check_leader(
                NodeId(1),
                &with_long_log,
                &with_short_log,
                term_lookup(&[1, 2])
            )),
            Rule::I2
        );
    }

    #[test]
    fn i3_an_entry_is_the_same_on_all_nodes() {
        let mut history = LogHistory::default();
        assert!(history.record_append(NodeId(1), &log_ending_at(0, 0), &entry(1, 1, "a")).is_ok());
        assert!(history.record_append(NodeId(1), &log_ending_at(1, 1), &entry(2, 3, "b")).is_ok());
        assert!(history.record_append(NodeId(2), &log_ending_at(0, 0), &entry(1, 1, "a")).is_ok());
        // An entry with a different term is a different entry, so its payload may differ.
        assert!(history.record_append(NodeId(2), &log_ending_at(0, 0), &entry(1, 2, "c")).is_ok());
        assert_eq!(
            broken_rule(history.record_append(NodeId(2), &log_ending_at(0, 0), &entry(1, 1, "x"))),
            Rule::I3
        );
        assert_eq!(
            broken_rule(history.record_append(NodeId(2), &log_ending_at(1, 2), &entry(2, 3, "b"))),
            Rule::I3
        );
        assert_eq!(
            broken_rule(history.record_append(NodeId(2), &log_ending_at(1, 2), &entry(3, 3, "b"))),
            Rule::I3
        );
        assert_eq!(
            broken_rule(history.record_append(NodeId(2), &log_ending_at(1, 2), &entry(2, 1, "b"))),
            Rule::I3
        );
    }

    #[test]
    fn i4_leaders_hold_all_committed_entries() {
        let mut history = LogHistory::default();
        let as_leader = raft_state(RoleName::Leader, 1, 2, at(2, 1));
        let three_voters = voters(&[1, 2, 3]);
        assert!(
            history
                .record_commit(
                    NodeId(1),
                    Index(0),
                    &as_leader,
                    &[&three_voters],
                    term_lookup(&[1, 1]),
                    DURABLE_ON_ALL
                )
                .is_ok()
        );
        let before = raft_state(RoleName::Candidate, 2, 0, at(1, 1));
        let after = raft_state(RoleName::Leader, 2, 0, at(3, 2));
        assert!(history.check_leader(NodeId(2), &before, &after, term_lookup(&[1, 1, 2])).is_ok());
        let mut history_without_leaders = history;
        history_without_leaders.leaders.clear();
        assert_eq!(
            broken_rule(history_without_leaders.check_leader(
                NodeId(2),
                &before,
                &after,
                term_lookup(&[1, 2])
            )),
            Rule::I4
        );
        // A follower must not commit or apply a conflicting entry either.
        let as_follower = raft_state(RoleName::Follower, 2, 2, at(2, 2));
        assert_eq!(
            broken_rule(history_without_leaders.record_commit(
                NodeId(3),
                Index(0),
                &as_follower,
                &[&three_voters],
                term_lookup(&[1, 2]),
                DURABLE_ON_ALL
            )),
            Rule::I4
        );
        assert!(
            history_without_leaders.check_committed(at(2, 1)).is_ok()
                && history_without_leaders.check_committed(at(0, 0)).is_ok()
        );
        assert_eq!(broken_rule(history_without_leaders.check_committed(at(2, 2))), Rule::I4);
        assert_eq!(broken_rule(history_without_leaders.check_committed(at(3, 1))), Rule::I4);
    }

    #[test]
    fn i6_committed_entries_are_durable_on_a_quorum() {
        let as_leader = raft_state(RoleName::Leader, 1, 1, at(1, 1));
        for (ids, durable_count, is_quorum) in [
            (&[1, 2, 3][..], 2, true),
            (&[1, 2, 3], 1, false),
            (&[1, 2, 3, 4], 2, false),
            (&[1, 2, 3, 4], 3, true),
        ] {
            let is_durable_on = |node: NodeId, _| node.0 <= durable_count;
            let verdict = LogHistory::default().record_commit(
                NodeId(1),
                Index(0),
                &as_leader,
                &[&voters(ids)],
                term_lookup(&[1]),
                is_durable_on,
            );
            assert_eq!(verdict.is_ok(), is_quorum, "{durable_count} of {ids:?}");
            assert!(is_quorum || broken_rule(verdict) == Rule::I6);
        }
    }

    #[test]
    fn i10_one_change_at_a_time_and_quorums_overlap() {
        let history_with_three_voters = || {
            let mut history = LogHistory::default();
            history
                .record_append(NodeId(1), &log_ending_at(0, 0), &membership_entry(1, 1, &[1, 2, 3]))
                .expect("the first membership is valid");
            history
        };
        let mut with_uncommitted_change = history_with_three_voters();
        assert_eq!(
            broken_rule(with_uncommitted_change.record_append(
                NodeId(1),
                &log_ending_at(1, 1),
                &membership_entry(2, 1, &[1, 2, 3, 4])
            )),
            Rule::I10
        );
        let mut with_committed_change = history_with_three_voters();
        with_committed_change.committed_entry_terms.push(Term(1));
        assert!(
            with_committed_change
                .record_append(
                    NodeId(1),
                    &log_ending_at(1, 1),
                    &membership_entry(2, 1, &[1, 2, 3, 4])
                )
                .is_ok()
        );
        // The new voters have no node in common with the old ones.
        let mut disjoint_voters = history_with_three_voters();
        disjoint_voters.committed_entry_terms.push(Term(1));
        assert_eq!(
            broken_rule(disjoint_voters.record_append(
                NodeId(1),
                &log_ending_at(1, 1),
                &membership_entry(2, 1, &[4, 5, 6])
            )),
            Rule::I10
        );
        // The leader of term 2 has not committed an entry of its own term yet.
        let mut without_own_commit = history_with_three_voters();
        without_own_commit.committed_entry_terms.push(Term(1));
        assert_eq!(
            broken_rule(without_own_commit.record_append(
                NodeId(1),
                &log_ending_at(1, 1),
                &membership_entry(2, 2, &[1, 2])
            )),
            Rule::I10
        );
    }

    #[test]
    fn i11_a_leader_commits_by_counting_replicas_only_in_its_own_term() {
        let three_voters = voters(&[1, 2, 3]);
        let as_leader = raft_state(RoleName::Leader, 3, 1, at(2, 3));
        let verdict = LogHistory::default().record_commit(
            NodeId(1),
            Index(0),
            &as_leader,
            &[&three_voters],
            term_lookup(&[1, 3]),
            DURABLE_ON_ALL,
        );
        assert_eq!(broken_rule(verdict), Rule::I11);
        let with_own_entry_committed = RaftState { committed: Index(2), ..as_leader };
        let verdict = LogHistory::default().record_commit(
            NodeId(1),
            Index(0),
            &with_own_entry_committed,
            &[&three_voters],
            term_lookup(&[1, 3]),
            DURABLE_ON_ALL,
        );
        assert!(verdict.is_ok());
    }

    #[test]
    fn log_positions_track_appends_and_truncations() {
        let mut positions = LogPositions::new(at(3, 1));
        [1, 2, 2].into_iter().zip(4..).for_each(|(term, index)| positions.push(at(index, term)));
        assert_eq!(positions.last(), at(6, 2));
        assert!(
            positions.holds(at(4, 1))
                && positions.holds_or_covers(at(2, 9))
                && !positions.holds_or_covers(at(7, 2))
        );
        let mut other = LogPositions::new(at(3, 1));
        [1, 3, 3, 3].into_iter().zip(4..).for_each(|(term, index)| other.push(at(index, term)));
        assert_eq!(positions.last_common(&other), at(4, 1));
        assert_eq!(positions.last_common(&LogPositions::new(at(3, 1))), at(3, 1));
        positions.truncate(Index(5));
        assert_eq!(positions.last(), at(4, 1));
        positions.truncate(Index(1));
        assert_eq!(positions.last(), at(3, 1));
    }
}

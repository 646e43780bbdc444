//! The ledger records all entries that any node of a cluster ever appended, and which of them are
//! committed. The ledger checks the rules about leaders, logs and commits: I1 to I4, I6, I10 and
//! I11 in `rules.rs`.
//!
//! Log matching (I3) needs only one check for each appended entry: the entry must have the same
//! payload and the same predecessor as on the other nodes. By induction, all entries before it are
//! equal too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft_core::membership::Membership;
use raft_core::types::{Entry, Index, LogPosition, NodeId, Payload, Term};
use twox_hash::XxHash64;

use super::raft_state::RaftState;
use crate::rules::{CheckResult, Rule, ensure};

/// All entries of a cluster.
#[derive(Debug, Default)]
pub struct Ledger {
    /// For each index, all entries that any log ever had at that index. Their terms differ.
    entries: Vec<Vec<KnownEntry>>,
    /// The term of each committed entry, from index 1 on.
    committed: Vec<Term>,
    /// For each committed entry: the current term of the node that first committed it.
    committed_in_term: Vec<Term>,
    leaders: BTreeMap<Term, NodeId>,
    /// Memberships by the position of their entry.
    memberships: BTreeMap<(Index, Term), Membership>,
}

#[derive(Clone, Copy, Debug)]
struct KnownEntry {
    term: Term,
    term_before: Term,
    payload_digest: u64,
}

/// The positions of all entries in a log, without their payloads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogPositions {
    start: LogPosition,
    terms: VecDeque<Term>,
}

impl Ledger {
    /// The highest commit index of any node.
    pub fn committed(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    /// Records that a node appends `entry` to its `log`. Checks log matching (I3) and membership
    /// changes (I10).
    pub fn append(&mut self, node: NodeId, log: &LogPositions, entry: &Entry) -> CheckResult {
        let (at, after) = (entry.position, log.last());
        let is_successor = at.index == after.index.next() && after.term <= at.term;
        ensure(is_successor, Rule::I3, || format!("{node} appends {at} after {after}"))?;
        let payload_digest = digest(&entry.payload);
        let new = KnownEntry { term: at.term, term_before: after.term, payload_digest };
        let offset = at.index.0 as usize;
        if self.entries.len() <= offset {
            self.entries.resize(offset + 1, Vec::new());
        }
        match self.entries[offset].iter().find(|known| known.term == at.term) {
            Some(known) => {
                ensure(known.term_before == new.term_before, Rule::I3, || {
                    let before = at.index.prev();
                    let others = known.term_before;
                    format!("{at} follows {after} on {node}, but {before}@{others} on other nodes")
                })?;
                ensure(known.payload_digest == new.payload_digest, Rule::I3, || {
                    format!("{at} has a different payload on {node} than on other nodes")
                })
            }
            None => {
                self.entries[offset].push(new);
                match &entry.payload {
                    Payload::Membership(membership) => self.check_membership(at, log, membership),
                    _ => Ok(()),
                }
            }
        }
    }

    /// I10: one membership change at a time, and the quorums of consecutive memberships overlap.
    fn check_membership(
        &mut self,
        at: LogPosition,
        log: &LogPositions,
        membership: &Membership,
    ) -> CheckResult {
        self.memberships.insert((at.index, at.term), membership.clone());
        // Entries that a snapshot covers are committed.
        let is_in_this_log = |(index, term): &(Index, Term)| match log.term_at(*index) {
            Some(found) => found == *term,
            None => self.committed.get(index.0 as usize - 1) == Some(term),
        };
        let mut before = self.memberships.range(..(at.index, Term(0))).rev();
        let Some((&(changed_at, _), old)) = before.find(|(position, _)| is_in_this_log(position))
        else {
            return Ok(());
        };
        ensure(changed_at <= self.committed(), Rule::I10, || {
            format!(
                "{at} changes the membership, but its last change at {changed_at} is not committed"
            )
        })?;
        ensure(self.committed.contains(&at.term), Rule::I10, || {
            format!("{at} changes the membership before its leader has committed anything")
        })?;
        ensure(quorums_overlap(old, membership), Rule::I10, || {
            format!("a quorum of {old} and one of {membership} may have no common node")
        })
    }

    /// Checks a leader: it is the only leader of its term (I1), only appends (I2), and holds all
    /// committed entries (I4). `term_at` looks up terms in its log.
    pub fn check_leader(
        &mut self,
        node: NodeId,
        before: &RaftState,
        now: &RaftState,
        term_at: impl Fn(Index) -> Option<Term>,
    ) -> CheckResult {
        let term = now.hard_state.term;
        let first = *self.leaders.entry(term).or_insert(node);
        ensure(first == node, Rule::I1, || format!("{first} and {node} both lead term {term}"))?;
        if before.role == now.role && before.hard_state.term == term {
            let only_appended = before.last.index <= now.last.index
                && term_at(before.last.index).is_none_or(|found| found == before.last.term);
            return ensure(only_appended, Rule::I2, || {
                format!("leader {node} dropped {}: its log ends with {}", before.last, now.last)
            });
        }
        // A candidate whose own vote was synced late can become leader of an old term. It need not
        // hold entries that leaders of later terms have committed by then (thesis 3.6.3).
        let last_of_earlier_term =
            self.committed_in_term.iter().rposition(|committed_in_term| *committed_in_term < term);
        let Some(at) = last_of_earlier_term else { return Ok(()) };
        let (committed, entry_term) = (Index(at as u64 + 1), self.committed[at]);
        let holds = committed <= now.start || term_at(committed) == Some(entry_term);
        ensure(holds, Rule::I4, || {
            format!("{node} leads term {term} without {committed}@{entry_term}, which is committed")
        })
    }

    /// Records that the commit index of `node` rises from `from` to `now.committed`. Checks three
    /// rules. All nodes commit the same entries (I4). The entries are durable on a quorum in at
    /// least one of the `memberships` (I6). A leader commits by counting replicas only if the entry
    /// is of its own term (I11). `term_at` looks up terms in the node's log, and `holds` says
    /// whether an entry is durable on a member.
    pub fn commit(
        &mut self,
        node: NodeId,
        from: Index,
        now: &RaftState,
        memberships: &[&Membership],
        term_at: impl Fn(Index) -> Option<Term>,
        holds: impl Fn(NodeId, LogPosition) -> bool,
    ) -> CheckResult {
        let known = self.committed();
        for index in from.next().0..=now.committed.0.min(known.0) {
            let committed = self.committed[index as usize - 1];
            let found = term_at(Index(index));
            ensure(found.is_none_or(|found| found == committed), Rule::I4, || {
                let found = found.unwrap_or_default();
                format!("{node} commits {index}@{found}, but {index}@{committed} is committed")
            })?;
        }
        if now.committed <= known {
            return Ok(());
        }
        for index in known.next().0..=now.committed.0 {
            let term = term_at(Index(index));
            ensure(term.is_some(), Rule::I6, || {
                format!(
                    "{node} is the first to commit {index}, but its log does not hold that entry"
                )
            })?;
            self.committed.push(term.unwrap_or_default());
            self.committed_in_term.push(now.hard_state.term);
        }
        let at = LogPosition::new(now.committed, self.committed[now.committed.0 as usize - 1]);
        let is_leader = now.role == raft_core::consensus::event::RoleName::Leader;
        ensure(!is_leader || at.term == now.hard_state.term, Rule::I11, || {
            format!("{node}@{} commits {at} by counting replicas", now.hard_state.term)
        })?;
        // Count the quorum without the core's code, which is under test and may be wrong.
        let has_quorum = |membership: &&Membership| {
            voter_sets(membership).all(|voters| {
                voters.len() / 2 < voters.iter().filter(|member| holds(**member, at)).count()
            })
        };
        ensure(memberships.iter().any(has_quorum), Rule::I6, || {
            let membership = memberships[0];
            let found: Vec<NodeId> =
                membership.members().map(|it| it.0).filter(|it| holds(*it, at)).collect();
            format!("{node} commits {at}, which is durable only on {found:?} of {membership}")
        })
    }

    /// I4: the entry at this position, which is applied or in a snapshot, is the committed one.
    pub fn check_committed(&self, at: LogPosition) -> CheckResult {
        let known = (at.index.0 as usize).checked_sub(1).map(|offset| self.committed.get(offset));
        let is_committed = known.is_none_or(|known| known == Some(&at.term));
        ensure(is_committed, Rule::I4, || match known.flatten() {
            Some(term) => format!("{at} is applied, but {}@{term} is committed", at.index),
            None => format!("{at} is applied, but only {} is committed", self.committed()),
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
        let above = index.0.checked_sub(self.start.index.0 + 1)?;
        self.terms.get(above as usize).copied()
    }

    pub fn holds(&self, at: LogPosition) -> bool {
        self.term_at(at.index) == Some(at.term)
    }

    /// Whether the log holds this entry, or a snapshot covers it.
    pub fn holds_or_covers(&self, at: LogPosition) -> bool {
        at.index <= self.start.index || self.holds(at)
    }

    /// The last entry that both logs hold.
    pub fn last_common(&self, other: &LogPositions) -> LogPosition {
        let mut index = self.last().index.min(other.last().index);
        while self.start.index < index && self.term_at(index) != other.term_at(index) {
            index = index.prev();
        }
        LogPosition::new(index, self.term_at(index).unwrap_or(self.start.term))
    }

    pub fn push(&mut self, at: LogPosition) {
        self.terms.push_back(at.term);
    }

    pub fn truncate(&mut self, from: Index) {
        let retained = from.0.saturating_sub(self.start.index.0 + 1);
        self.terms.truncate(retained as usize);
    }
}

/// Whether every quorum of `old` intersects every quorum of `new`.
///
/// During a joint change a membership has two sets of voters, and a quorum needs a majority of
/// each. A majority of set `a` and a majority of set `b` must intersect if their sizes add up to
/// more than the size of the union of `a` and `b`. It is enough if this holds for one old set and
/// one new set.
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

fn digest(payload: &Payload) -> u64 {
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

    fn log_ending(index: u64, term: u64) -> LogPositions {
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

    fn change(index: u64, term: u64, ids: &[u64]) -> Entry {
        Entry { position: at(index, term), payload: Payload::Membership(voters(ids)) }
    }

    fn now(role: RoleName, term: u64, committed: u64, last: LogPosition) -> RaftState {
        RaftState {
            hard_state: HardState { term: Term(term), vote: None },
            role,
            start: Index(0),
            snapshot: Index(0),
            applied: Index(0),
            committed: Index(committed),
            durable: last.index,
            last,
        }
    }

    /// Looks up terms in a log whose entries have these terms.
    fn log(terms: &'static [u64]) -> impl Fn(Index) -> Option<Term> {
        move |index| match index.0 {
            0 => Some(Term(0)),
            index => terms.get(index as usize - 1).copied().map(Term),
        }
    }

    const DURABLE_ON_ALL: fn(NodeId, LogPosition) -> bool = |_, _| true;

    #[test]
    fn i1_one_leader_per_term() {
        let mut ledger = Ledger::default();
        let (before, as_leader) =
            (now(RoleName::Candidate, 2, 0, at(0, 0)), now(RoleName::Leader, 2, 0, at(1, 2)));
        assert!(ledger.check_leader(NodeId(1), &before, &as_leader, log(&[2])).is_ok());
        assert!(ledger.check_leader(NodeId(1), &as_leader, &as_leader, log(&[2])).is_ok());
        assert_eq!(
            broken_rule(ledger.check_leader(NodeId(2), &before, &as_leader, log(&[2]))),
            Rule::I1
        );
    }

    #[test]
    fn i2_a_leader_only_appends() {
        let mut ledger = Ledger::default();
        let long = now(RoleName::Leader, 2, 0, at(3, 2));
        let short = now(RoleName::Leader, 2, 0, at(2, 2));
        assert!(ledger.check_leader(NodeId(1), &short, &long, log(&[1, 2, 2])).is_ok());
        assert_eq!(
            broken_rule(ledger.check_leader(NodeId(1), &long, &short, log(&[1, 2]))),
            Rule::I2
        );
    }

    #[test]
    fn i3_an_entry_is_the_same_on_all_nodes() {
        let mut ledger = Ledger::default();
        assert!(ledger.append(NodeId(1), &log_ending(0, 0), &entry(1, 1, "a")).is_ok());
        assert!(ledger.append(NodeId(1), &log_ending(1, 1), &entry(2, 3, "b")).is_ok());
        assert!(ledger.append(NodeId(2), &log_ending(0, 0), &entry(1, 1, "a")).is_ok());
        // An entry with a different term is a different entry, so its payload may differ.
        assert!(ledger.append(NodeId(2), &log_ending(0, 0), &entry(1, 2, "c")).is_ok());
        assert_eq!(
            broken_rule(ledger.append(NodeId(2), &log_ending(0, 0), &entry(1, 1, "x"))),
            Rule::I3
        );
        assert_eq!(
            broken_rule(ledger.append(NodeId(2), &log_ending(1, 2), &entry(2, 3, "b"))),
            Rule::I3
        );
        assert_eq!(
            broken_rule(ledger.append(NodeId(2), &log_ending(1, 2), &entry(3, 3, "b"))),
            Rule::I3
        );
        assert_eq!(
            broken_rule(ledger.append(NodeId(2), &log_ending(1, 2), &entry(2, 1, "b"))),
            Rule::I3
        );
    }

    #[test]
    fn i4_leaders_hold_all_committed_entries() {
        let mut ledger = Ledger::default();
        let as_leader = now(RoleName::Leader, 1, 2, at(2, 1));
        let three = voters(&[1, 2, 3]);
        assert!(
            ledger
                .commit(NodeId(1), Index(0), &as_leader, &[&three], log(&[1, 1]), DURABLE_ON_ALL)
                .is_ok()
        );
        let before = now(RoleName::Candidate, 2, 0, at(1, 1));
        let after = now(RoleName::Leader, 2, 0, at(3, 2));
        assert!(ledger.check_leader(NodeId(2), &before, &after, log(&[1, 1, 2])).is_ok());
        let mut other = ledger;
        other.leaders.clear();
        assert_eq!(
            broken_rule(other.check_leader(NodeId(2), &before, &after, log(&[1, 2]))),
            Rule::I4
        );
        // A follower must not commit or apply a conflicting entry either.
        let as_follower = now(RoleName::Follower, 2, 2, at(2, 2));
        assert_eq!(
            broken_rule(other.commit(
                NodeId(3),
                Index(0),
                &as_follower,
                &[&three],
                log(&[1, 2]),
                DURABLE_ON_ALL
            )),
            Rule::I4
        );
        assert!(other.check_committed(at(2, 1)).is_ok() && other.check_committed(at(0, 0)).is_ok());
        assert_eq!(broken_rule(other.check_committed(at(2, 2))), Rule::I4);
        assert_eq!(broken_rule(other.check_committed(at(3, 1))), Rule::I4);
    }

    #[test]
    fn i6_committed_entries_are_durable_on_a_quorum() {
        let as_leader = now(RoleName::Leader, 1, 1, at(1, 1));
        for (ids, holders, is_quorum) in [
            (&[1, 2, 3][..], 2, true),
            (&[1, 2, 3], 1, false),
            (&[1, 2, 3, 4], 2, false),
            (&[1, 2, 3, 4], 3, true),
        ] {
            let holds = |node: NodeId, _| node.0 <= holders;
            let verdict = Ledger::default().commit(
                NodeId(1),
                Index(0),
                &as_leader,
                &[&voters(ids)],
                log(&[1]),
                holds,
            );
            assert_eq!(verdict.is_ok(), is_quorum, "{holders} of {ids:?}");
            assert!(is_quorum || broken_rule(verdict) == Rule::I6);
        }
    }

    #[test]
    fn i10_one_change_at_a_time_and_quorums_overlap() {
        let ledger_with_three_voters = || {
            let mut ledger = Ledger::default();
            ledger
                .append(NodeId(1), &log_ending(0, 0), &change(1, 1, &[1, 2, 3]))
                .expect("the first membership is valid");
            ledger
        };
        let mut early = ledger_with_three_voters();
        assert_eq!(
            broken_rule(early.append(NodeId(1), &log_ending(1, 1), &change(2, 1, &[1, 2, 3, 4]))),
            Rule::I10
        );
        let mut good = ledger_with_three_voters();
        good.committed.push(Term(1));
        assert!(good.append(NodeId(1), &log_ending(1, 1), &change(2, 1, &[1, 2, 3, 4])).is_ok());
        // The new voters have no node in common with the old ones.
        let mut disjoint_voters = ledger_with_three_voters();
        disjoint_voters.committed.push(Term(1));
        assert_eq!(
            broken_rule(disjoint_voters.append(
                NodeId(1),
                &log_ending(1, 1),
                &change(2, 1, &[4, 5, 6])
            )),
            Rule::I10
        );
        // The leader of term 2 has not committed an entry of its own term yet.
        let mut without_own_commit = ledger_with_three_voters();
        without_own_commit.committed.push(Term(1));
        assert_eq!(
            broken_rule(without_own_commit.append(
                NodeId(1),
                &log_ending(1, 1),
                &change(2, 2, &[1, 2])
            )),
            Rule::I10
        );
    }

    #[test]
    fn i11_a_leader_commits_by_counting_replicas_only_in_its_own_term() {
        let three = voters(&[1, 2, 3]);
        let as_leader = now(RoleName::Leader, 3, 1, at(2, 3));
        let verdict = Ledger::default().commit(
            NodeId(1),
            Index(0),
            &as_leader,
            &[&three],
            log(&[1, 3]),
            DURABLE_ON_ALL,
        );
        assert_eq!(broken_rule(verdict), Rule::I11);
        let both = RaftState { committed: Index(2), ..as_leader };
        let verdict = Ledger::default().commit(
            NodeId(1),
            Index(0),
            &both,
            &[&three],
            log(&[1, 3]),
            DURABLE_ON_ALL,
        );
        assert!(verdict.is_ok());
    }

    #[test]
    fn log_positions_follow_a_log() {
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

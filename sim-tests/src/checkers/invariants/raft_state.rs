//! Two of the rules in `rules.rs`. I7: the term, the vote and the log indexes of a replica never go
//! back. I8: the log indexes keep their order.

use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::types::{HardState, Index, LogPosition, NodeId};

use crate::rules::{CheckResult, Rule, ensure};

/// The role, term, vote and log indexes of a replica, copied after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftState {
    pub hard_state: HardState,
    pub role: RoleName,
    /// The index before the first entry in the log.
    pub start: Index,
    /// The last index that the newest snapshot covers.
    pub snapshot: Index,
    /// The last entry that was handed to the state machine.
    pub applied: Index,
    /// The last entry known to be committed.
    pub committed: Index,
    /// The last entry known to be synced.
    pub durable: Index,
    pub last: LogPosition,
}

impl RaftState {
    pub fn of(raft: &Raft) -> RaftState {
        let log = raft.log();
        RaftState {
            hard_state: HardState { term: raft.term(), vote: raft.vote() },
            role: raft.role_name(),
            start: log.start().index,
            snapshot: log.snapshot().position.index,
            applied: log.applied(),
            committed: log.committed(),
            durable: log.durable(),
            last: log.last(),
        }
    }
}

/// I8: start <= snapshot <= applied <= committed <= last, and snapshot <= durable <= last.
pub fn check(now: &RaftState) -> CheckResult {
    let RaftState { start, snapshot, applied, committed, durable, last, .. } = *now;
    let indexes = [start, snapshot, applied, committed, last.index];
    let is_ordered = indexes.is_sorted() && [snapshot, durable, last.index].is_sorted();
    ensure(is_ordered, Rule::I8, || format!("the log indexes are out of order: {now:?}"))
}

/// I7: neither the term, nor the vote within a term, nor a log index goes back.
pub fn check_change(node: NodeId, before: &RaftState, now: &RaftState) -> CheckResult {
    check_hard_state(node, before.hard_state, now.hard_state)?;
    let indexes = |it: &RaftState| [it.start, it.snapshot, it.applied, it.committed];
    let none_went_back =
        indexes(before).iter().zip(indexes(now)).all(|(before, now)| *before <= now);
    ensure(none_went_back, Rule::I7, || {
        format!("a log index of {node} went back from {before:?} to {now:?}")
    })
}

/// I7: the term never decreases, and a vote never changes within a term.
pub fn check_hard_state(node: NodeId, before: HardState, now: HardState) -> CheckResult {
    ensure(before.term <= now.term, Rule::I7, || {
        format!("the term of {node} went back from {} to {}", before.term, now.term)
    })?;
    let keeps_vote = before.term < now.term || before.vote.is_none() || before.vote == now.vote;
    ensure(keeps_vote, Rule::I7, || {
        format!("{node} voted twice in term {}: {:?}, {:?}", now.term, before.vote, now.vote)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_core::types::Term;

    fn valid_state() -> RaftState {
        RaftState {
            hard_state: HardState { term: Term(3), vote: Some(NodeId(1)) },
            role: RoleName::Follower,
            start: Index(2),
            snapshot: Index(4),
            applied: Index(6),
            committed: Index(8),
            durable: Index(5),
            last: LogPosition::new(Index(9), Term(3)),
        }
    }

    #[test]
    fn i8_log_indexes_keep_their_order() {
        // A node may apply an entry before its own disk has synced it, if a quorum of other nodes
        // has.
        assert!(check(&valid_state()).is_ok());
        let bad = [
            RaftState { start: Index(5), ..valid_state() },
            RaftState { snapshot: Index(7), durable: Index(7), ..valid_state() },
            RaftState { applied: Index(9), ..valid_state() },
            RaftState { committed: Index(10), ..valid_state() },
            RaftState { durable: Index(3), ..valid_state() },
            RaftState { durable: Index(10), ..valid_state() },
        ];
        for bad in bad {
            assert_eq!(check(&bad).expect_err("out of order").rule, Rule::I8, "{bad:?}");
        }
    }

    #[test]
    fn i7_term_vote_and_log_indexes_never_go_back() {
        let vote = |term, vote: Option<u64>| HardState { term: Term(term), vote: vote.map(NodeId) };
        let change = |now: RaftState| check_change(NodeId(1), &valid_state(), &now);
        assert!(change(RaftState { hard_state: vote(4, None), ..valid_state() }).is_ok());
        assert!(change(RaftState { committed: Index(9), ..valid_state() }).is_ok());
        let bad = [
            RaftState { hard_state: vote(2, Some(1)), ..valid_state() },
            RaftState { hard_state: vote(3, Some(2)), ..valid_state() },
            RaftState { hard_state: vote(3, None), ..valid_state() },
            RaftState { committed: Index(7), ..valid_state() },
            RaftState { applied: Index(5), ..valid_state() },
            RaftState { snapshot: Index(3), ..valid_state() },
        ];
        for bad in bad {
            assert_eq!(change(bad).expect_err("went back").rule, Rule::I7, "{bad:?}");
        }
    }
}

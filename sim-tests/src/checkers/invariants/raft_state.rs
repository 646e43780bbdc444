//! Checks two of the numbered invariants in `rules.rs`:
//!
//! - I7: the term, the vote and the log indexes of a replica never go back.
//! - I8: the log indexes keep their order; for example, `applied` never exceeds `committed`.

use raft_core::consensus::Raft;
use raft_core::consensus::event::RoleName;
use raft_core::types::{HardState, Index, LogPosition, NodeId};

use crate::rules::{CheckResult, Rule, ensure};

/// The role, term, vote and log indexes of a replica, copied after it has handled an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftState {
    pub hard_state: HardState,
    pub role: RoleName,
    /// The index before the first entry in the log.
    pub log_start: Index,
    /// The last index that the newest snapshot covers.
    pub snapshot_index: Index,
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
            log_start: log.start().index,
            snapshot_index: log.snapshot().position.index,
            applied: log.applied(),
            committed: log.committed(),
            durable: log.durable(),
            last: log.last(),
        }
    }
}

/// I8: start <= snapshot <= applied <= committed <= last, and snapshot <= durable <= last.
pub fn check_index_order(state: &RaftState) -> CheckResult {
    let RaftState { log_start, snapshot_index, applied, committed, durable, last, .. } = *state;
    let indexes = [log_start, snapshot_index, applied, committed, last.index];
    let is_ordered = indexes.is_sorted() && [snapshot_index, durable, last.index].is_sorted();
    ensure(is_ordered, Rule::I8, || format!("the log indexes are out of order: {state:?}"))
}

/// I7: the term and the log indexes never decrease, and a vote never changes within a term.
/// `durable` and `last` are exempt, because a follower may truncate its log.
pub fn check_nothing_went_back(node: NodeId, before: &RaftState, after: &RaftState) -> CheckResult {
    check_hard_state(node, before.hard_state, after.hard_state)?;
    let indexes = |it: &RaftState| [it.log_start, it.snapshot_index, it.applied, it.committed];
    let none_went_back =
        indexes(before).iter().zip(indexes(after)).all(|(before, now)| *before <= now);
    ensure(none_went_back, Rule::I7, || {
        format!("a log index of {node} went back from {before:?} to {after:?}")
    })
}

/// I7: the term never decreases, and a vote never changes within a term.
pub fn check_hard_state(node: NodeId, before: HardState, after: HardState) -> CheckResult {
    ensure(before.term <= after.term, Rule::I7, || {
        format!("the term of {node} went back from {} to {}", before.term, after.term)
    })?;
    let keeps_vote = before.term < after.term || before.vote.is_none() || before.vote == after.vote;
    ensure(keeps_vote, Rule::I7, || {
        format!("{node} voted twice in term {}: {:?}, {:?}", after.term, before.vote, after.vote)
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
            log_start: Index(2),
            snapshot_index: Index(4),
            applied: Index(6),
            committed: Index(8),
            durable: Index(5),
            last: LogPosition::new(Index(9), Term(3)),
        }
    }

    #[test]
    fn i8_log_indexes_keep_their_order() {
        // In the valid state, `applied` is above `durable`: a node may apply an entry before its
        // own disk has synced it, if a quorum of other nodes has synced it.
        assert!(check_index_order(&valid_state()).is_ok());
        let bad_states = [
            RaftState { log_start: Index(5), ..valid_state() },
            RaftState { snapshot_index: Index(7), durable: Index(7), ..valid_state() },
            RaftState { applied: Index(9), ..valid_state() },
            RaftState { committed: Index(10), ..valid_state() },
            RaftState { durable: Index(3), ..valid_state() },
            RaftState { durable: Index(10), ..valid_state() },
        ];
        for bad in bad_states {
            assert_eq!(
                check_index_order(&bad).expect_err("out of order").rule,
                Rule::I8,
                "{bad:?}"
            );
        }
    }

    #[test]
    fn i7_term_vote_and_log_indexes_never_go_back() {
        let hard_state =
            |term, vote: Option<u64>| HardState { term: Term(term), vote: vote.map(NodeId) };
        let check_change_to =
            |after: RaftState| check_nothing_went_back(NodeId(1), &valid_state(), &after);
        assert!(
            check_change_to(RaftState { hard_state: hard_state(4, None), ..valid_state() }).is_ok()
        );
        assert!(check_change_to(RaftState { committed: Index(9), ..valid_state() }).is_ok());
        let bad_states = [
            RaftState { hard_state: hard_state(2, Some(1)), ..valid_state() },
            RaftState { hard_state: hard_state(3, Some(2)), ..valid_state() },
            RaftState { hard_state: hard_state(3, None), ..valid_state() },
            RaftState { committed: Index(7), ..valid_state() },
            RaftState { applied: Index(5), ..valid_state() },
            RaftState { snapshot_index: Index(3), ..valid_state() },
        ];
        for bad in bad_states {
            assert_eq!(check_change_to(bad).expect_err("went back").rule, Rule::I7, "{bad:?}");
        }
    }
}

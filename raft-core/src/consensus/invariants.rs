//! The invariants of a single node's consensus core. [`assert_invariants`] tests one state, and
//! [`assert_valid_step`] compares the states before and after a step. The tests and the simulator
//! call both after every step. `tests/integration/support/safety.rs` and the simulator check the
//! invariants of a whole cluster.

use super::event::RoleName;
use super::raft::{Raft, Role};
use crate::types::{Index, LogPosition, NodeId, Term};

/// The part of a core's state that is compared before and after a step.
#[derive(Clone, Debug)]
pub struct CoreState {
    term: Term,
    vote: Option<NodeId>,
    role: RoleName,
    last_position: LogPosition,
    committed: Index,
    applied: Index,
    snapshot_index: Index,
    /// On a leader: the match index of each follower.
    match_indexes: Vec<(NodeId, Index)>,
}

impl CoreState {
    /// The current state of a core.
    pub fn of(raft: &Raft) -> CoreState {
        CoreState::of_reusing_buffer(raft, Vec::new())
    }

    /// Replaces this state by the current state of a core.
    pub fn update(&mut self, raft: &Raft) {
        *self = CoreState::of_reusing_buffer(raft, std::mem::take(&mut self.match_indexes));
    }

    fn of_reusing_buffer(raft: &Raft, mut match_indexes: Vec<(NodeId, Index)>) -> CoreState {
        let log = raft.log();
        match_indexes.clear();
        if let Role::Leader(leader) = &raft.role {
            match_indexes.extend(leader.progress.iter().map(|(id, it)| (*id, it.matched)));
        }
        CoreState {
            term: raft.term(),
            vote: raft.vote(),
            role: raft.role_name(),
            last_position: log.last(),
            committed: log.committed(),
            applied: log.applied(),
            snapshot_index: log.snapshot().position.index,
            match_indexes,
        }
    }
}

/// Panics if an invariant does not hold.
pub fn assert_invariants(raft: &Raft) {
    raft.common.log.assert_invariants();
    let Raft { common, role } = raft;
    let (log, me) = (&common.log, common.config.id);
    assert!(log.last().term <= raft.term(), "the log holds an entry of a later term");
    match role {
        Role::Follower(follower) => {
            assert!(
                log.committed() <= follower.matching_index,
                "the commit index is beyond the entries known to match the leader's log"
            );
            assert!(
                follower.matching_index <= log.last().index,
                "the entries known to match the leader's log end after our log"
            );
            assert!(follower.leader != Some(me), "a node follows itself");
        }
        Role::PreCandidate(_) => {}
        Role::Candidate(_) => {
            assert!(raft.vote() == Some(me), "a candidate must have voted for itself");
        }
        Role::Leader(leader) => {
            assert!(raft.vote() == Some(me), "a leader must have voted for itself");
            assert!(common.outbox.is_hard_state_durable(), "a leader's own vote must be durable");
            assert!(
                log.term_at(leader.noop_index).is_none_or(|term| term == raft.term()),
                "a leader's term must begin with its no-op"
            );
            for progress in leader.progress.values() {
                progress.assert_invariants();
                assert!(progress.matched <= log.last().index, "matched beyond the end of the log");
                assert!(
                    progress.answered_round <= leader.heartbeat_round,
                    "answered a round that was never sent"
                );
            }
        }
    }
}

/// Panics if the step since `before` broke an invariant.
pub fn assert_valid_step(before: &CoreState, raft: &Raft) {
    let log = raft.log();
    assert!(before.term <= raft.term(), "the term decreased");
    if before.term == raft.term() {
        assert!(before.vote.is_none() || before.vote == raft.vote(), "voted twice in a term");
        if let (RoleName::Leader, Role::Leader(leader)) = (before.role, &raft.role) {
            assert!(before.last_position <= log.last(), "a leader dropped entries of its log");
            for (id, matched) in &before.match_indexes {
                let progress = leader.progress.get(id);
                assert!(
                    progress.is_none_or(|progress| *matched <= progress.matched),
                    "the match index of {id} decreased"
                );
            }
        }
    }
    assert!(before.committed <= log.committed(), "the commit index decreased");
    assert!(before.applied <= log.applied(), "the applied index decreased");
    assert!(before.snapshot_index <= log.snapshot().position.index, "the snapshot index decreased");
}

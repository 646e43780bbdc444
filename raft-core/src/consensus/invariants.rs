//! The invariants of a single node's consensus core. [`check`] tests one state, and
//! [`check_change`] compares the states before and after a step. The tests and the simulator call
//! both after every step. `tests/integration/support/safety.rs` and the simulator check the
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
    last: LogPosition,
    committed: Index,
    applied: Index,
    snapshot: Index,
    /// On a leader: the match index of each follower.
    progress: Vec<(NodeId, Index)>,
}

impl CoreState {
    /// The current state of a core.
    pub fn of(raft: &Raft) -> CoreState {
        CoreState::with_buffer(raft, Vec::new())
    }

    /// Replaces this state by the current state of a core.
    pub fn update(&mut self, raft: &Raft) {
        *self = CoreState::with_buffer(raft, std::mem::take(&mut self.progress));
    }

    fn with_buffer(raft: &Raft, mut progress: Vec<(NodeId, Index)>) -> CoreState {
        let log = raft.log();
        progress.clear();
        if let Role::Leader(leader) = &raft.role {
            progress.extend(leader.progress.iter().map(|(id, it)| (*id, it.matched)));
        }
        CoreState {
            term: raft.term(),
            vote: raft.vote(),
            role: raft.role_name(),
            last: log.last(),
            committed: log.committed(),
            applied: log.applied(),
            snapshot: log.snapshot().position.index,
            progress,
        }
    }
}

/// Panics if an invariant does not hold.
pub fn check(raft: &Raft) {
    raft.common.log.check();
    let Raft { common, role } = raft;
    let (log, me) = (&common.log, common.config.id);
    assert!(log.last().term <= raft.term(), "the log holds an entry of a later term");
    match role {
        Role::Follower(follower) => {
            assert!(
                log.committed() <= follower.matching_to,
                "the commit index is beyond the entries known to match the leader's log"
            );
            assert!(
                follower.matching_to <= log.last().index,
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
            assert!(common.out.hard_state_durable(), "a leader's own vote must be durable");
            assert!(
                log.term_at(leader.noop_index).is_none_or(|term| term == raft.term()),
                "a leader's term must begin with its no-op"
            );
            for progress in leader.progress.values() {
                progress.check();
                assert!(progress.matched <= log.last().index, "matched beyond the end of the log");
                assert!(progress.round <= leader.round, "answered a round that was never sent");
            }
        }
    }
}

/// Panics if the step since `before` broke an invariant.
pub fn check_change(before: &CoreState, raft: &Raft) {
    let log = raft.log();
    assert!(before.term <= raft.term(), "the term decreased");
    if before.term == raft.term() {
        assert!(before.vote.is_none() || before.vote == raft.vote(), "voted twice in a term");
        if let (RoleName::Leader, Role::Leader(leader)) = (before.role, &raft.role) {
            assert!(before.last <= log.last(), "a leader dropped entries of its log");
            for (id, matched) in &before.progress {
                let now = leader.progress.get(id);
                assert!(
                    now.is_none_or(|now| *matched <= now.matched),
                    "the match index of {id} decreased"
                );
            }
        }
    }
    assert!(before.committed <= log.committed(), "the commit index decreased");
    assert!(before.applied <= log.applied(), "the applied index decreased");
    assert!(before.snapshot <= log.snapshot().position.index, "the snapshot index decreased");
}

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
    progress: Vec<(NodeId, Index)>,
}

impl CoreState {
    /// The current state of a core.
    pub fn of(raft: &Raft) -> CoreState {
        let log = raft.log();
        let progress = match &raft.role {
            Role::Leader(leader) => {
                leader.progress.iter().map(|(id, progress)| (*id, progress.matched)).collect()
            }
            _ => Vec::new(),
        };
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
            assert!(log.committed() <= follower.verified, "committed beyond what was verified");
            assert!(follower.verified <= log.last().index, "verified beyond the end of the log");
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
    let after = CoreState::of(raft);
    assert!(before.term <= after.term, "the term decreased");
    if before.term == after.term {
        assert!(before.vote.is_none() || before.vote == after.vote, "voted twice in a term");
        if before.role == RoleName::Leader && after.role == RoleName::Leader {
            assert!(before.last <= after.last, "a leader dropped entries of its log");
            for (id, matched) in &before.progress {
                let now = after.progress.iter().find(|(other, _)| other == id);
                assert!(
                    now.is_none_or(|(_, now)| matched <= now),
                    "the match index of {id} decreased"
                );
            }
        }
    }
    assert!(before.committed <= after.committed, "the commit index decreased");
    assert!(before.applied <= after.applied, "the applied index decreased");
    assert!(before.snapshot <= after.snapshot, "the snapshot index decreased");
}

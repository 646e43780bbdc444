//! Leadership transfer (Raft thesis 3.10). The leader refuses proposals, brings the target node up
//! to date, and tells it to start an election at once. If the target has not taken over within an
//! election timeout, the leader gives up the transfer. It then continues to lead, or steps down if
//! it is no longer a voter.

use super::event::TransferFailure;
use super::raft::{Raft, Role};
use crate::message::Body;
use crate::types::{Index, LogPosition, NodeId, Time};

/// A leadership transfer in progress, on the leader.
#[derive(Debug)]
pub(crate) struct Transfer {
    /// The node that is to lead.
    pub(crate) to: NodeId,
    /// The time at which the leader gives up the transfer (pitfall 57 in `docs/raft.md`).
    pub(crate) deadline: Time,
    /// Whether a caller requested the transfer and waits for the result. `false` if this node
    /// started the transfer by itself.
    pub(crate) has_caller: bool,
}

impl Raft {
    /// Handles a request to transfer leadership, from an operator or before a clean shutdown.
    pub(crate) fn transfer_on_request(&mut self, to: Option<NodeId>) {
        if let Err(failure) = self.start_transfer(to, true) {
            self.common.outbox.effects.transfers.push(Err(failure));
        }
    }

    /// Starts to transfer leadership to the voter `to`, or to the most up-to-date voter if `to` is
    /// `None`. For `has_caller`, see [`Transfer::has_caller`].
    pub(crate) fn start_transfer(
        &mut self,
        to: Option<NodeId>,
        has_caller: bool,
    ) -> Result<(), TransferFailure> {
        let Raft { common, role: Role::Leader(leader) } = self else {
            return Err(TransferFailure::NotLeader);
        };
        if leader.transfer.is_some() {
            return Err(TransferFailure::InProgress);
        }
        let membership = common.membership();
        // Of the voters that answer and are not slow, choose the most up-to-date one.
        // Voters that are restoring their state from a snapshot (`applied` is 0) rank last, because
        // they cannot serve clients yet.
        let best_voter = leader
            .progress
            .iter()
            .filter(|(id, _)| membership.voters().contains(id))
            .max_by_key(|(_, progress)| {
                let is_up =
                    progress.answered_within(common.now, common.config.election_timeout_min);
                let is_fast = is_up && !progress.is_slow;
                (
                    progress.applied != Index::ZERO,
                    is_fast,
                    is_up,
                    progress.matched,
                    progress.last_contact,
                )
            })
            .map(|(id, _)| *id);
        let to = to.or(best_voter).filter(|to| membership.voters().contains(to));
        let Some(to) = to.filter(|to| *to != common.config.id) else {
            return Err(TransferFailure::NoSuchVoter);
        };
        common.note_important_decision(|_| format!("transfers leadership to {to}"));
        let deadline = common.now + common.config.election_timeout_min;
        leader.transfer = Some(Transfer { to, deadline, has_caller });
        self.continue_transfer();
        Ok(())
    }

    /// Called while our state machine hangs. Hands over only to a voter whose own is ahead or has
    /// nothing to apply, so that a command that hangs everywhere causes no endless elections.
    pub(crate) fn hand_over_to_better_state(&mut self) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let applied_min = common.log.applied().next().min(common.log.committed());
        let voters = leader.progress.iter().filter(|(id, progress)| {
            common.membership().voters().contains(id)
                && progress.is_responsive(common)
                && applied_min <= progress.applied
        });
        if let Some((&to, _)) = voters.max_by_key(|(_, it)| (!it.is_slow, it.applied)) {
            // A transfer that is in progress does just as well.
            let _ = self.start_transfer(Some(to), false);
        }
    }

    /// A leader that has to leave prefers a successor that is not slow.
    pub(crate) fn mark_slow_followers(&mut self, is_slow: impl Fn(NodeId) -> bool) {
        if let Role::Leader(leader) = &mut self.role {
            leader.progress.iter_mut().for_each(|(id, progress)| progress.is_slow = is_slow(*id));
        }
    }

    /// If the target holds our whole log, tells it to start an election. The message might be lost,
    /// so the leader repeats it with every heartbeat.
    pub(crate) fn continue_transfer(&mut self) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let Some(Transfer { to, .. }) = leader.transfer else { return };
        let last = common.last_position();
        let is_caught_up =
            leader.progress.get(&to).is_some_and(|target| target.matched == last.index);
        if is_caught_up {
            common.note_decision(|_| format!("-> {to} campaign now, last {last}"));
            common.send_request(to, Body::TimeoutNow { last });
        }
    }

    /// Gives up a transfer that has taken too long.
    pub(crate) fn expire_transfer(&mut self) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let is_expired = |transfer: &mut Transfer| transfer.deadline <= common.now;
        let Some(transfer) = leader.transfer.take_if(is_expired) else { return };
        if transfer.has_caller {
            common.outbox.effects.transfers.push(Err(TransferFailure::TimedOut));
        }
        if !common.membership().is_voter(common.config.id) {
            let term = common.hard_state.term;
            return self.become_follower(term, None, "it is no longer a voter");
        }
        common.note_important_decision(|_| {
            format!("{} has not taken over -> continue to lead", transfer.to)
        });
    }

    /// Handles the leader's request to start an election at once, without a pre-vote.
    pub(crate) fn handle_timeout_now(&mut self, from: NodeId, last: LogPosition) {
        let Raft { common, role: Role::Follower(follower) } = self else { return };
        // `last` is the end of the leader's log. Our log must end with the same entry. If our log
        // has grown past `last`, the message was delayed and must not start an election (pitfall 55
        // in `docs/raft.md`).
        let has_whole_log = common.last_position() == last;
        let is_ready = common.may_campaign() && !common.snapshots.is_installing();
        if follower.leader == Some(from) && has_whole_log && is_ready {
            self.start_election(true);
        } else {
            common.note_decision(|c| {
                format!(
                    "campaign now from {from}, last {last}, ours {} -> ignored",
                    c.last_position()
                )
            });
        }
    }
}

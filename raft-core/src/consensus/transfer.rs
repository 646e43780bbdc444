//! Leadership transfer (thesis 3.10): refuse proposals, bring the target up to date, and tell it to
//! start an election at once. If the target has not taken over within an election timeout, this
//! node continues to lead, unless it is no longer a voter.

use super::event::TransferFailure;
use super::raft::{Raft, Role};
use crate::message::Body;
use crate::types::{Index, LogPosition, NodeId, Time};

/// A leadership transfer in progress, on the leader.
#[derive(Debug)]
pub(crate) struct Transfer {
    /// The node that is to lead.
    pub(crate) to: NodeId,
    /// When to give up and continue to lead (pitfall 57 in `docs/raft.md`).
    pub(crate) until: Time,
    /// Whether a caller requested the transfer and waits for the result. `false` if this node
    /// started the transfer by itself.
    pub(crate) requested: bool,
}

impl Raft {
    /// Handles a request to transfer leadership, from an operator or before a clean shutdown.
    pub(crate) fn transfer_on_request(&mut self, to: Option<NodeId>) {
        if let Err(failure) = self.transfer(to, true) {
            self.common.out.effects.transfers.push(Err(failure));
        }
    }

    /// Starts to transfer leadership to the voter `to`, or to the most up-to-date voter if `to` is
    /// `None`. For `requested`, see [`Transfer::requested`].
    pub(crate) fn transfer(
        &mut self,
        to: Option<NodeId>,
        requested: bool,
    ) -> Result<(), TransferFailure> {
        let Raft { common, role: Role::Leader(leader) } = self else {
            return Err(TransferFailure::NotLeader);
        };
        if leader.transfer.is_some() {
            return Err(TransferFailure::InProgress);
        }
        let membership = common.membership();
        // Choose the most up-to-date voter; if there are several, the one heard from most recently.
        // Voters that are restoring their state from a snapshot (`applied` is 0) rank last, because
        // they could not serve yet.
        let best = leader
            .progress
            .iter()
            .filter(|(id, _)| membership.voters().contains(id))
            .max_by_key(|(_, progress)| {
                (progress.applied != Index::ZERO, progress.matched, progress.contact)
            })
            .map(|(id, _)| *id);
        let to = to.or(best).filter(|to| membership.voters().contains(to));
        let Some(to) = to.filter(|to| *to != common.config.id) else {
            return Err(TransferFailure::NoSuchVoter);
        };
        common.note_important(|_| format!("transfers leadership to {to}"));
        let until = common.now + common.config.election_timeout_min;
        leader.transfer = Some(Transfer { to, until, requested });
        self.continue_transfer();
        Ok(())
    }

    /// Tells the target to start an election, once it holds our whole log. This is repeated with
    /// every heartbeat, because the message might be lost.
    pub(crate) fn continue_transfer(&mut self) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let Some(Transfer { to, .. }) = leader.transfer else { return };
        let last = common.last();
        let caught_up = leader.progress.get(&to).is_some_and(|target| target.matched == last.index);
        if caught_up {
            common.note(|_| format!("-> {to} campaign now, last {last}"));
            common.request(to, Body::TimeoutNow { last });
        }
    }

    /// Gives up a transfer that has taken too long.
    pub(crate) fn expire_transfer(&mut self) {
        let Raft { common, role: Role::Leader(leader) } = self else { return };
        let is_over = |transfer: &mut Transfer| transfer.until <= common.now;
        let Some(transfer) = leader.transfer.take_if(is_over) else { return };
        if transfer.requested {
            common.out.effects.transfers.push(Err(TransferFailure::TimedOut));
        }
        if !common.membership().is_voter(common.config.id) {
            let term = common.hard_state.term;
            return self.become_follower(term, None, "it is no longer a voter");
        }
        common
            .note_important(|_| format!("{} has not taken over -> continue to lead", transfer.to));
    }

    /// Handles the leader's request to start an election at once, without a pre-vote.
    pub(crate) fn handle_timeout_now(&mut self, from: NodeId, last: LogPosition) {
        let Raft { common, role: Role::Follower(follower) } = self else { return };
        // Ignore the message unless our log ends with exactly the entry `last`. A delayed message
        // names an older entry, and must not start an election (pitfall 55).
        let ends_at_last = common.last() == last;
        let is_ready = common.may_campaign() && !common.snapshots.installing();
        if follower.leader == Some(from) && ends_at_last && is_ready {
            self.start_election(true);
        } else {
            common.note(|c| {
                format!("campaign now from {from}, last {last}, ours {} -> ignored", c.last())
            });
        }
    }
}

//! Keeps a rise of the [level](crate::level) and the admission of a node apart. Both rest on answers
//! that other nodes gave a while ago, so each is checked again in the step that appends its entry:
//!
//! - The level rises only if every member of the newest membership has prepared it.
//! - A node is added only if it has prepared the level that this node has prepared.
//!
//! Whichever of the two entries comes second sees the first. That holds for a later leader too: it
//! is a member, so it has prepared the level.

use bytes::Bytes;

use super::admission::Proposal;
use super::{MembershipFailure, Replica};
use crate::consensus::event::{Event, MembershipChange, MembershipRefusal, ProposalRefusal};
use crate::level::{Confirmation, LevelReport};
use crate::proposals::Outcome;
use crate::state_machine::StateMachine;
use crate::types::{AdminRequestId, ProposalId, Time};

impl<S: StateMachine> Replica<S> {
    /// Tells the replica which level its disk is prepared for. A program with levels calls this at
    /// the start, and before it confirms a level to another node.
    pub fn set_prepared_level(&mut self, level: u32) {
        self.prepared_level = self.prepared_level.max(level);
    }

    /// Proposes the `command` that raises the level, like [`Input::Propose`](super::Input::Propose). If a member has joined
    /// that the confirmation does not cover, the proposal is refused as busy.
    pub fn raise_level(
        &mut self,
        now: Time,
        id: ProposalId,
        (confirmation, command): (&Confirmation, Bytes),
        deadline: Time,
    ) {
        if !confirmation.covers(self.cx.raft.log().membership()) {
            let refused = Outcome::Refused(ProposalRefusal::Busy);
            return self.work.proposal_outcomes.push((id, refused));
        }
        // A leader that is being removed is not among the members that were asked.
        self.set_prepared_level(confirmation.level());
        // The command must not wait for room in the log: a member could join meanwhile.
        self.cx.advance_to(now);
        let _ = self.propose_now(Proposal { id, command, deadline });
    }

    /// Like [`Input::ChangeMembership`](super::Input::ChangeMembership), with the `report` of the node that the change adds. If that
    /// node has not prepared this node's level, the change is refused as "not ready".
    pub fn admit(
        &mut self,
        now: Time,
        id: AdminRequestId,
        (change, report): (MembershipChange, LevelReport),
        deadline: Time,
    ) {
        self.cx.advance_to(now);
        let adds_node = matches!(
            change,
            MembershipChange::Add { id, .. } if !self.cx.raft.log().membership().contains(id)
        );
        let refusal = if self.has_ended() {
            MembershipRefusal::Stopped
        } else if adds_node && report.prepared() < self.prepared_level {
            MembershipRefusal::NotReady
        } else {
            self.requests.membership_changes.insert(id, deadline);
            return self.cx.raft.step(self.cx.now, Event::ChangeMembership { id, change });
        };
        self.work.membership_results.push((id, Err(MembershipFailure::Refused(refusal))));
    }
}

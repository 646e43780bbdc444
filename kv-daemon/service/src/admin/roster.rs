//! What a leader does about [reservations](crate::store::reservations): which it accepts, whom it
//! invites, and what they mean for a change of the members.
//!
//! Reservations are in the store, and members are in Raft's membership, so no entry can check both.
//! Instead the leader decides one change of either at a time, with a roster that has all earlier ones,
//! and after any node that it has called has answered.

use std::sync::Arc;
use std::time::Duration;

use raft_core::cluster::ChangeRequest;
use raft_core::consensus::event::{MembershipChange, Status};
use raft_core::membership::{LearnerGoal, MEMBERS_MAX, Membership};
use raft_core::proposals::Outcome;
use raft_core::types::NodeId;

use super::members::parse_address;
use super::{AdminError, Refusal};
use crate::store::command::Reply;
use crate::store::reservations::ReservationCommand::{self, Cancel, Claim, Move, Reserve};
use crate::store::reservations::{Reservation, Reservations, member_at};

/// The members and the reservations, as one node knows them.
pub struct Roster {
    reservations: Arc<Reservations>,
    membership: Membership,
}

impl Roster {
    /// The pause between a leader's rounds of [`Reservations::due_steps`]. It is shorter than a new
    /// node listens before it forms a cluster of its own.
    pub const ROUND_PAUSE: Duration = Duration::from_millis(250);
    /// How long the steps of a round may take.
    pub const ROUND_TIMEOUT: Duration = Duration::from_secs(5);

    /// `membership` is the newest in the log, and was read after `reservations`.
    pub fn new(reservations: Arc<Reservations>, membership: Membership) -> Roster {
        Roster { reservations, membership }
    }

    /// The node that the id of a member or of a reservation stands for; `None` if it has not joined.
    pub fn node_of(&self, id: u64) -> Option<NodeId> {
        self.reservations.get(id).map_or(Some(NodeId(id)), |it| it.member(&self.membership))
    }

    /// The command that reserves an address under a random `id`.
    pub fn reserve(
        &self,
        id: u64,
        address: String,
        is_learner: bool,
    ) -> Result<ReservationCommand, AdminError> {
        self.check_unused(&address).map(|()| Reserve(id, address, is_learner))
    }

    /// The command that moves a pending reservation; `None` if it has this address already.
    pub fn change_address(
        &self,
        id: u64,
        address: String,
    ) -> Result<Option<ReservationCommand>, AdminError> {
        if self.require_pending(id)?.address == address {
            return Ok(None);
        }
        self.check_unused(&address).map(|()| Some(Move(id, address)))
    }

    /// The command that cancels a pending reservation.
    pub fn cancel(&self, id: u64) -> Result<ReservationCommand, AdminError> {
        self.require_pending(id).map(|_| Cancel(id, None))
    }

    /// The change that invites the node of a pending reservation.
    pub fn invitation(reservation: &Reservation) -> ChangeRequest {
        let (address, wants_to_vote) = (reservation.address.clone(), !reservation.is_learner);
        ChangeRequest::Add { address, expected: None, wants_to_vote }
    }

    /// The claim for a node that has answered an invitation, and that may be listed under another
    /// address. Fails if the reservation has moved, is gone or was claimed since the node was invited:
    /// that node must not be added then.
    pub fn accept(
        &self,
        id: u64,
        invited: &Reservation,
        node: NodeId,
    ) -> Result<ReservationCommand, AdminError> {
        let is_unchanged = self.require_pending(id)? == invited;
        is_unchanged.then_some(Claim(id, node.0)).ok_or_else(changed_meanwhile)
    }

    /// Whether a leader has to pass a read barrier before it [prepares a change](Self::prepare_change):
    /// its store may lack a reservation that an earlier leader has acknowledged.
    pub fn may_be_stale(status: &Status) -> bool {
        !status.is_ready_leader || status.applied < status.committed
    }

    /// The last step before the change for a request is proposed. Holds back the vote of a node that is
    /// reserved as a learner. If it returns a claim, that has to be applied first: when a member leaves
    /// its address, an unclaimed reservation is pending again.
    pub fn prepare_change(
        &self,
        request: &ChangeRequest,
        change: &mut MembershipChange,
    ) -> Option<ReservationCommand> {
        match (request, change) {
            (ChangeRequest::Add { address, .. }, MembershipChange::Add { member, goal, .. }) => {
                let holds_back =
                    |address| self.reservations.holds_back_vote(&self.membership, address);
                if *goal == LearnerGoal::Voter
                    && (holds_back(address) || holds_back(&member.address))
                {
                    *goal = LearnerGoal::Reader;
                }
                None
            }
            (_, MembershipChange::Remove(node) | MembershipChange::Update { id: node, .. }) => {
                let address = &self.membership.member(*node)?.address;
                self.reservations.unclaimed_at(address).map(|id| Claim(id, node.0))
            }
            _ => None,
        }
    }

    /// What the outcome of a command means for the operator.
    pub fn explain(outcome: &Outcome<Reply>) -> Result<(), AdminError> {
        match outcome {
            Outcome::Applied { reply: Reply::Transaction(it), .. } if it.succeeded => Ok(()),
            Outcome::Applied { .. } => Err(Refusal::NotAdmitted.because(format!(
                "The members have changed meanwhile, or there are {MEMBERS_MAX} already: list them."
            ))),
            outcome => Err(AdminError::of_proposal(outcome)),
        }
    }

    fn require_pending(&self, id: u64) -> Result<&Reservation, AdminError> {
        let reservation = self.reservations.get(id);
        reservation.filter(|it| it.member(&self.membership).is_none()).ok_or_else(changed_meanwhile)
    }

    fn check_unused(&self, address: &str) -> Result<(), AdminError> {
        parse_address("address", address)?;
        if member_at(&self.membership, address).is_some() || self.reservations.is_pending(address) {
            return Err(Refusal::InUse.because(format!("{address} is taken.")));
        }
        Ok(())
    }
}

fn changed_meanwhile() -> AdminError {
    Refusal::NotAdmitted
        .because("The member has joined, moved or left meanwhile: list the members.")
}

//! What a leader does about [reservations](crate::store::reservations): which it accepts, whom it
//! invites, and what they mean for a change of the members.

use std::sync::Arc;
use std::time::Duration;

use raft_core::cluster::ChangeRequest;
use raft_core::consensus::event::Status;
use raft_core::membership::{MEMBERS_MAX, Membership};
use raft_core::proposals::Outcome;
use raft_core::types::NodeId;

use super::members::parse_address;
use super::{AdminError, Refusal};
use crate::store::command::Reply;
use crate::store::reservations::ReservationCommand::{self, Claim, Move, Reserve};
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

    /// The command that moves a reservation; `None` if it has this address already.
    pub fn change_address(
        &self,
        id: u64,
        address: String,
    ) -> Result<Option<ReservationCommand>, AdminError> {
        if self.has_address(id, &address) {
            return Ok(None);
        }
        self.check_unused(&address).map(|()| Some(Move(id, address)))
    }

    /// The change that invites the node of a pending reservation.
    pub fn invitation(reservation: &Reservation) -> ChangeRequest {
        let (address, wants_to_vote) = (reservation.address.clone(), !reservation.is_learner);
        ChangeRequest::Add { address, expected: None, wants_to_vote }
    }

    /// The claim for a node that has followed an invitation, and that may be listed under another
    /// address. `None` if the reservation has moved meanwhile: it is for another node then.
    pub fn claim(
        &self,
        id: u64,
        invited: &Reservation,
        node: NodeId,
    ) -> Option<ReservationCommand> {
        self.has_address(id, &invited.address).then_some(Claim(id, node.0))
    }

    /// Whether a leader has to pass a read barrier before it [prepares a change](Self::prepare_change):
    /// its store may lack a reservation that an earlier leader has acknowledged.
    pub fn may_be_stale(status: &Status) -> bool {
        !status.is_ready_leader || status.applied < status.committed
    }

    /// Holds back the vote of a node that is reserved as a learner. If it returns a claim, that has to be
    /// applied first: when a member leaves its address, an unclaimed reservation is pending again.
    pub fn prepare_change(&self, request: &mut ChangeRequest) -> Option<ReservationCommand> {
        match request {
            ChangeRequest::Add { address, wants_to_vote, .. } => {
                *wants_to_vote &= !self.reservations.holds_back_vote(&self.membership, address);
                None
            }
            ChangeRequest::Remove(Some(node)) | ChangeRequest::Move(node, _) => {
                let address = &self.membership.member(*node)?.address;
                self.reservations.unclaimed_at(address).map(|id| Claim(id, node.0))
            }
            ChangeRequest::Remove(None) | ChangeRequest::Promote(_) => None,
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

    fn has_address(&self, id: u64, address: &str) -> bool {
        self.reservations.get(id).is_some_and(|it| it.address == address)
    }

    fn check_unused(&self, address: &str) -> Result<(), AdminError> {
        parse_address("address", address)?;
        if member_at(&self.membership, address).is_some() || self.reservations.is_pending(address) {
            return Err(Refusal::InUse.because(format!("{address} is taken.")));
        }
        Ok(())
    }
}

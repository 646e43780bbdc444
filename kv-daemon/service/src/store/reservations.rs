//! Places for members that do not run yet, from level 4 on. A node's id comes with its disk, so
//! such a member cannot be in Raft's membership, and counts towards no quorum.
//!
//! A reservation is *pending* until a node at its address has joined. Then it is *claimed*: its id
//! stays another name for that member, and goes with it.
//!
//! A command is the byte 15, followed by a [`ReservationCommand`] in bincode.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raft_core::internal::bootstrap::address::canonical_address;
use raft_core::membership::{LearnerGoal, MEMBERS_MAX, Membership};
use raft_core::state_machine::Malformed;
use raft_core::types::NodeId;
use serde::{Deserialize, Serialize};

use super::shared::SharedStore;
use super::{Store, codec};

/// The level that these commands need.
pub const RESERVATIONS_LEVEL: u32 = 4;

pub(super) const RESERVATIONS_TAG: u8 = 15;

/// All reservations, by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservations(BTreeMap<u64, Reservation>);

/// The place of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// Where the node will listen, as `host:port`.
    pub address: String,
    /// Whether it joins as a read replica, whatever it asks for.
    pub is_learner: bool,
    member: Option<u64>,
}

/// Each has the id of its reservation first. The reply is an empty transaction, which has succeeded
/// if the command took effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReservationCommand {
    /// Reserve an address, for a read replica or not. No effect if that address is pending already,
    /// or there are too many reservations.
    Reserve(u64, String, bool),
    /// Give a pending reservation another address.
    Move(u64, String),
    /// The node with this id has joined.
    Claim(u64, u64),
    /// Drop the reservation, if it is still claimed by this node, or by none.
    Cancel(u64, Option<u64>),
}

/// What a leader has to do about a reservation.
#[derive(Debug, PartialEq, Eq)]
pub enum ReservationStep {
    /// Propose this command.
    Propose(ReservationCommand),
    /// Add the node at the address if one answers, and then claim the reservation for it.
    Invite(u64, Reservation),
}

impl ReservationCommand {
    /// Encodes the command for the log.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![RESERVATIONS_TAG];
        codec::encode(self, &mut out);
        out.into()
    }

    /// Decodes a command; `None` if it is of another kind.
    pub fn decode(bytes: &[u8]) -> Option<Result<ReservationCommand, Malformed>> {
        let command = codec::decode(bytes.strip_prefix(&[RESERVATIONS_TAG])?);
        Some(command.map_err(|why| Malformed::new(format!("a malformed reservation: {why}"))))
    }
}

/// The member that listens at an address.
pub fn member_at(membership: &Membership, address: &str) -> Option<NodeId> {
    membership.members().find(|(_, it)| is_same(&it.address, address)).map(|(id, _)| id)
}

fn is_same(address: &str, other: &str) -> bool {
    canonical_address(address) == canonical_address(other)
}

impl Reservation {
    /// The node that has joined, even if the claim is still to come.
    pub fn member(&self, membership: &Membership) -> Option<NodeId> {
        self.member.map(NodeId).or_else(|| member_at(membership, &self.address))
    }
}

impl Reservations {
    /// The reservation with this id.
    pub fn get(&self, id: u64) -> Option<&Reservation> {
        self.0.get(&id)
    }

    /// The reservations whose nodes have not joined.
    pub fn pending(&self, membership: &Membership) -> impl Iterator<Item = (u64, &Reservation)> {
        self.0.iter().map(|(id, it)| (*id, it)).filter(|(_, it)| it.member(membership).is_none())
    }

    /// Whether an unclaimed reservation has this address, in any spelling.
    pub fn is_pending(&self, address: &str) -> bool {
        self.unclaimed_at(address).is_some()
    }

    pub(crate) fn unclaimed_at(&self, address: &str) -> Option<u64> {
        let mut unclaimed = self.0.iter().filter(|(_, it)| it.member.is_none());
        unclaimed.find(|(_, it)| is_same(&it.address, address)).map(|(id, _)| *id)
    }

    /// Whether a node that asks to join from this address has to wait for a promotion.
    pub fn holds_back_vote(&self, membership: &Membership, address: &str) -> bool {
        let is_unpromoted = |id| membership.learners().get(&id) == Some(&LearnerGoal::Reader);
        let mut of_learners = self.0.values().filter(|it| it.is_learner);
        of_learners.any(|it| {
            is_same(&it.address, address) && it.member(membership).is_none_or(is_unpromoted)
        })
    }

    /// What the leader does next. `membership` is committed, and not older than the reservations.
    pub fn due_steps(&self, membership: &Membership) -> Vec<ReservationStep> {
        use ReservationCommand::{Cancel, Claim};
        use ReservationStep::{Invite, Propose};
        let step = |(id, it): (&u64, &Reservation)| match it.member(membership) {
            None => Some(Invite(*id, it.clone())),
            Some(node) if it.member.is_none() => Some(Propose(Claim(*id, node.0))),
            Some(node) => (!membership.contains(node)).then_some(Propose(Cancel(*id, it.member))),
        };
        self.0.iter().filter_map(step).collect()
    }

    fn apply(&mut self, command: ReservationCommand) -> Option<()> {
        use ReservationCommand::{Cancel, Claim, Move, Reserve};
        if let Reserve(_, address, _) | Move(_, address) = &command
            && self.0.values().any(|it| it.member.is_none() && it.address == *address)
        {
            return None;
        }
        match command {
            Reserve(id, ..) if self.0.contains_key(&id) || MEMBERS_MAX <= self.0.len() => {
                return None;
            }
            Reserve(id, address, is_learner) => {
                self.0.insert(id, Reservation { address, is_learner, member: None });
            }
            Move(id, address) => self.unclaimed(id)?.address = address,
            Claim(id, node) => self.unclaimed(id)?.member = Some(node),
            Cancel(id, member) if self.get(id)?.member == member => _ = self.0.remove(&id),
            Cancel(..) => return None,
        }
        Some(())
    }

    fn unclaimed(&mut self, id: u64) -> Option<&mut Reservation> {
        self.0.get_mut(&id).filter(|it| it.member.is_none())
    }
}

impl Store {
    /// Returns whether the command took effect.
    pub(super) fn apply_reservation(&mut self, command: ReservationCommand) -> bool {
        RESERVATIONS_LEVEL <= self.level
            && Arc::make_mut(&mut self.reservations).apply(command).is_some()
    }
}

impl SharedStore {
    /// The places for members.
    pub fn reservations(&self) -> Arc<Reservations> {
        self.with_store(|store| Arc::clone(&store.reservations))
    }
}

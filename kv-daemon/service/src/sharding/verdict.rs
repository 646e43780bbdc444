//! What [`Serving`](super::serving::Serving) has concluded. Requests, probes and the other tasks of a node read only this,
//! and the [`Seat`] in their store.

use carp::{ClusterName, Epoch};
use kv_api::failure::{Reason, Unready};

use crate::store::Store;
use crate::store::place::Seat;
use crate::store::shared::SharedStore;

/// See the table of [`Serving`](super::serving::Serving).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    /// The cluster has no shard map.
    Unsharded,
    /// The node has restarted, or has got a reason for doubt. It finds out whether its cluster was replaced.
    Restarted,
    /// The newest map that it has seen means this cluster.
    #[default]
    Member,
    /// It keeps its keys, and serves none until an operator attaches it.
    NotTheMember,
}

/// The default is a member without doubts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The state.
    pub state: State,
    /// The epoch of the map whose members a restarted node has asked, until it knows that its log has no later one.
    pub asked_at: Option<Epoch>,
    /// Whether the only node has started at another address, and may run on a copy of its directory.
    pub may_have_twin: bool,
    /// The name of this cluster in a shard map that it should have, but may lack.
    pub awaits_map_as: Option<ClusterName>,
}

impl Verdict {
    /// Whether the default stands for it.
    pub fn is_plain(&self) -> bool {
        matches!(self.state, State::Unsharded | State::Member)
            && self.asked_at.is_none()
            && self.awaits_map_as.is_none()
    }

    /// Whether this node or the log of its cluster knows that the cluster is not the member.
    pub(crate) fn check_member(&self, store: &Store) -> Result<(), Unready> {
        if self.state != State::NotTheMember && store.place.seat != Seat::Lost {
            return Ok(());
        }
        let name = store.ownership().map(|it| it.cluster()).or(self.awaits_map_as.as_ref());
        name.map_or(Ok(()), |it| Err(Unready::NotTheMember(it.clone())))
    }

    /// Whether a member may answer for its keys.
    pub(crate) fn check_keys(&self, store: &Store) -> Result<(), Unready> {
        let Some(own) = store.ownership() else { return Ok(()) };
        let has_later_map = self.asked_at.is_some_and(|it| it != own.shard_map().epoch());
        if self.state == State::Restarted || has_later_map {
            return Err(Unready::NewestMap(own.cluster().clone()));
        }
        match store.place.seat {
            Seat::Unconfirmed => Err(Unready::MemberIds(own.cluster().clone())),
            Seat::Taken | Seat::Lost => Ok(()),
        }
    }

    /// [`Verdict::check_speaking`], by the present state of `store`.
    pub fn check_speaking_with(&self, store: &SharedStore) -> Result<(), Reason> {
        store.with_store(|it| self.check_speaking(it))
    }

    /// Whether it may speak to the other clusters as the member, answer them, or send clients to them.
    pub fn check_speaking(&self, store: &Store) -> Result<(), Reason> {
        match store.ownership() {
            Some(_) if self.may_have_twin => Err(Reason::Restoring),
            Some(_) => Ok(self.check_member(store)?),
            None => Ok(()),
        }
    }
}

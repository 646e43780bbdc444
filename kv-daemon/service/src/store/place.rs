//! Whether this cluster is the member whose name it has, as its log says, and the orders that change that.
//!
//! - A cluster that has [promised](Promise) a term takes no map of an earlier one, and takes part in no move until it
//!   has the map of that term.
//! - A cluster that is *not the member* keeps its keys, serves none, and takes only the map that attaches it.
//!
//! Nothing here reads the id of the node's Raft cluster, because `kv recover` replays the log under another one.
//! Whoever proposes an order compares the ids, with `check_order`.

use carp::internal::ownership_of_newcomer;
use carp::{ClusterName, Epoch, MapRefused, Ownership, ShardMap, ShardMapError};
use kv_api::store_id::StoreId;

use super::Store;
use super::command::Reply;
use super::level::MEMBER_ID_LEVEL;
use super::map_order::{MapOrder, Promise, Role};

/// Below [`MEMBER_ID_LEVEL`] it has its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// The latest term that it has promised, or whose map it has.
    pub promised: Epoch,
    /// Whether it may serve.
    pub seat: Seat,
}

/// Whether a cluster may serve the slots that its map gives to its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Seat {
    /// It may. That also holds without a map, and if the map does not list it.
    #[default]
    Taken,
    /// It has come into a map by its name alone, and waits for a map with its id.
    Unconfirmed,
    /// It is not the member.
    Lost,
}

impl Seat {
    pub(super) const ALL: [Seat; 3] = [Seat::Taken, Seat::Unconfirmed, Seat::Lost];
}

/// Whether the map of a cluster has an id under its name.
pub(crate) fn has_own_id(own: &Ownership) -> bool {
    own.shard_map().cluster_id(own.cluster()).is_some()
}

impl Store {
    /// What its log says about its place in the store.
    pub fn place(&self) -> Place {
        self.place
    }

    /// Whether it waits for the map of a term that it has promised.
    pub(crate) fn awaits_term(&self) -> bool {
        self.ownership.as_ref().is_some_and(|it| it.shard_map().term() < self.place.promised)
    }

    /// Whether slots may move to or from this cluster.
    pub(crate) fn may_move_slots(&self) -> bool {
        self.place.seat == Seat::Taken && !self.awaits_term()
    }

    /// Whether a map of this epoch that has not listed this cluster still counts. It does not once the cluster is attached.
    pub(crate) fn is_ousted_at(&self, epoch: Epoch) -> bool {
        self.ownership.as_deref().is_some_and(|own| {
            own.shard_map().epoch() < epoch || own.is_member() && !has_own_id(own)
        })
    }

    /// Whether it has ever had a key or a slot.
    pub(crate) fn has_history(&self) -> bool {
        1 < self.revision
    }

    /// `claim_json` is the order as it was encoded.
    pub(super) fn apply_order(
        &mut self,
        cluster: &ClusterName,
        order: MapOrder,
        claim_json: &[u8],
    ) -> Result<Reply, MapRefused> {
        self.check_place(&order)?;
        let is_first = self.ownership.is_none();
        match order {
            MapOrder::Promise(Promise { term, stays, .. }) => {
                self.place.promised = term;
                if !stays && !is_first {
                    self.place.seat = Seat::Lost;
                }
                Ok(Reply::MapSet { epoch: term, changed: true })
            }
            MapOrder::Resign(epoch) => {
                let changed = self.is_ousted_at(epoch);
                if changed {
                    self.place.seat = Seat::Lost;
                }
                Ok(Reply::MapSet { epoch, changed })
            }
            MapOrder::Take(map, id, Role::Newcomer)
                if is_first || self.place.seat != Seat::Taken =>
            {
                Ok(self.attach_as(cluster, *map, id))
            }
            MapOrder::Take(map, id, role) => {
                let (was_listed, term) =
                    (self.ownership.as_ref().is_some_and(|it| it.is_member()), map.term());
                let reply = self.follow_map(cluster, (*map, id), claim_json)?;
                let own = self.ownership.as_deref().expect("it has just taken a map");
                let is_new = if is_first { role == Role::Candidate } else { !was_listed };
                if has_own_id(own) || !own.is_member() {
                    self.place.seat = Seat::Taken;
                } else if is_new && MEMBER_ID_LEVEL <= self.level {
                    self.place.seat = Seat::Unconfirmed;
                }
                self.place.promised = term;
                Ok(reply)
            }
        }
    }

    /// Refuses an order that breaks a promise, or is not for a cluster in this place.
    pub(crate) fn check_place(&self, order: &MapOrder) -> Result<(), MapRefused> {
        let Place { promised, seat } = self.place;
        let epoch = self.ownership.as_ref().map_or(Epoch(0), |it| it.shard_map().epoch());
        let (is_allowed, theirs) = match order {
            MapOrder::Resign(_) => return Ok(()),
            MapOrder::Promise(Promise { term, stays, .. }) => {
                (promised < *term && !(*stays && seat == Seat::Lost), *term)
            }
            // The epoch keeps a late copy of the order from attaching a cluster again.
            MapOrder::Take(map, _, role) if seat == Seat::Lost => {
                let is_promised = promised == map.term() && promised != Epoch(0);
                (*role == Role::Newcomer && is_promised && epoch < promised, map.epoch())
            }
            MapOrder::Take(map, ..) => (promised <= map.term(), map.epoch()),
        };
        let ours = promised.max(epoch);
        is_allowed
            .then_some(())
            .ok_or(MapRefused::Invalid(ShardMapError::OlderEpoch { ours, theirs }))
    }

    /// A newcomer gives up its own map, and the id of its store, whatever they were.
    fn attach_as(&mut self, cluster: &ClusterName, map: ShardMap, id: Option<StoreId>) -> Reply {
        let (epoch, is_first) = (map.epoch(), self.ownership.is_none());
        self.place = Place { promised: map.term(), seat: Seat::Taken };
        self.store_id = id.or(self.store_id);
        let next = ownership_of_newcomer(self.ownership.as_deref(), cluster, map);
        match is_first && self.has_history() {
            true => self.set_first_ownership(next),
            false => self.set_ownership_by_map(next),
        }
        if is_first {
            self.await_rights_of_store();
        }
        self.await_newer_rights();
        Reply::MapSet { epoch, changed: true }
    }
}

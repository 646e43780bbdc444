//! What a node checks before it proposes a [`MapOrder`]. Unlike `apply`, it may compare the id of its Raft cluster.

use carp::{ClusterName, Ownership, ShardMap};

use super::Store;
use super::map_order::{MapOrder, Role};
use super::place::Seat;

/// Refuses to propose an order that is meant for another Raft cluster than `cluster_id`, or that the log would refuse.
pub(crate) fn check_order(
    store: &Store,
    (name, cluster_id): (&ClusterName, u64),
    order: &MapOrder,
) -> Result<(), String> {
    let own = store.ownership();
    let is_for_other = match order {
        MapOrder::Resign(_) => false,
        MapOrder::Promise(it) => it.cluster_id != cluster_id,
        MapOrder::Take(map, ..) => {
            map.cluster_id(name).is_some_and(|it| it != cluster_id)
                || own.is_some_and(|it| excludes(map, it, cluster_id))
        }
    };
    if is_for_other {
        return Err(format!("the shard map does not have this Raft cluster as {name}"));
    }
    if store.check_place(order).is_err() {
        return Err(match store.place.seat {
            Seat::Lost => {
                format!("this cluster is not the member {name}; run kv carp attach again")
            }
            Seat::Taken | Seat::Unconfirmed => unfinished_attach(name),
        });
    }
    let MapOrder::Take(map, _, Role::Unchanged) = order else { return Ok(()) };
    if own.is_none_or(|it| it.is_member()) || map.member(name).is_none() {
        return Ok(());
    }
    match map.cluster_id(name) {
        // Otherwise it could gain slots while a member does not know that it exists.
        Some(_) => Err(format!("{name} takes a map that adds it only after all other members")),
        None if store.has_history() => Err(HAS_HISTORY.to_owned()),
        None => Ok(()),
    }
}

/// Why a cluster is not added. Watches would get its old changes as new ones.
pub(crate) const HAS_HISTORY: &str = "it has had keys before; start it with empty data directories";

pub(crate) fn unfinished_attach(name: &ClusterName) -> String {
    format!(
        "cluster {name} waits for the end of a kv carp attach or forget, and takes no other change of the map. If that \
         command was interrupted, run it again"
    )
}

/// Whether `map` gives the name of `own` to another id than `cluster_id`, or leaves it out although it holds slots.
pub(crate) fn excludes(map: &ShardMap, own: &Ownership, cluster_id: u64) -> bool {
    let holds_slots = 0 < own.slots_serving() || own.import().is_some_and(|it| it.is_ready());
    match map.member(own.cluster()) {
        Some(_) => map.cluster_id(own.cluster()).is_some_and(|it| it != cluster_id),
        None => holds_slots,
    }
}

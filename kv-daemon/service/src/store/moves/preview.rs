//! How much data a plan would move.

use std::collections::BTreeMap;

use carp::{ClusterName, ShardMap};

use crate::store::{SlotLoad, Store};

/// The keys and bytes that this cluster would send to each other one, as `map` plans it. Visits all keys.
pub fn planned_loads(store: &Store, map: &ShardMap) -> BTreeMap<ClusterName, SlotLoad> {
    let mut loads: BTreeMap<&ClusterName, SlotLoad> = BTreeMap::new();
    for (key, stored) in store.filter_served_keys(store.map.iter()) {
        let slot = map.slot(key.as_bytes());
        if let Some((owner, target)) = map.owner(slot).zip(map.target(slot))
            && owner.id != target.id
            && store.ownership().is_none_or(|it| *it.cluster() != target.id)
        {
            let load = loads.entry(&target.id).or_default();
            load.keys += 1;
            load.bytes += (key.as_bytes().len() + stored.value_length()) as u64;
        }
    }
    loads.into_iter().map(|(to, load)| (to.clone(), load)).collect()
}

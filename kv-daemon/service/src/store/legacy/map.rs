//! The shard maps of ac9c422, and how slots changed their owner in that release.
//!
//! A new map took effect at once. A cluster refused it if a slot with keys would leave. A slot that
//! the cluster gained was *arriving*: it was not served until an `Adopt` command said that the
//! former owner used the new map too.
//!
//! The JSON of a map had `table` for `slot_owners`, and `least` and `above` for `min` and
//! `above_min`. It also named a member as `meta`, which decided nothing in the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use carp::{ClusterName, MapRefused, Ownership, ShardMap, ShardMapError, Slot};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::legacy_map::fields_of;
use crate::store::Store;
use crate::store::command::Reply;
use crate::store::ownership::SetMap;

/// A shard map of ac9c422, as one cluster had it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OldMap {
    /// The slots that the cluster serves once all have arrived.
    pub(super) ownership: Arc<Ownership>,
    /// The map in the old format.
    json: String,
    pub(super) arriving: BTreeMap<Slot, Arc<Arrival>>,
}

/// What a slot is waiting for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Arrival {
    /// The epoch of the map that gave the slot to this cluster.
    since: u64,
    /// `None` if this cluster has missed a map, so that any other cluster may have had the slot.
    from: Option<FormerOwner>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct FormerOwner {
    id: ClusterName,
    urls: Vec<String>,
}

/// What another cluster had said about itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct Report {
    /// The epoch of its map.
    pub(super) epoch: u64,
    /// It had released all slots that the maps up to this epoch took from it.
    pub(super) settled: u64,
}

/// An [`OldMap`] in a snapshot.
#[derive(Serialize, Deserialize)]
struct OldMapJson {
    me: ClusterName,
    array: String,
    coming: Vec<ArrivalJson>,
}

/// One without slots only delayed the reports of this cluster, and is ignored.
#[derive(Serialize, Deserialize)]
struct ArrivalJson {
    #[serde(flatten)]
    arrival: Arrival,
    slots: Vec<Slot>,
}

impl OldMap {
    fn new(cluster: &ClusterName, json: &[u8]) -> Result<OldMap, MapRefused> {
        let map = parse_map(json).map_err(MapRefused::Invalid)?;
        if map.member(cluster).is_none() {
            return Err(MapRefused::Invalid(ShardMapError::OwnerMissing(cluster.clone())));
        }
        let ownership = Ownership::after_installing(None, cluster, map, |_| 0)?;
        Ok(OldMap {
            ownership: Arc::new(ownership.expect("a first map is always new")),
            json: String::from_utf8_lossy(json).into_owned(),
            arriving: BTreeMap::new(),
        })
    }

    pub(super) fn from_json(json: &[u8]) -> Result<OldMap, String> {
        let OldMapJson { me, array, coming } =
            serde_json::from_slice(json).map_err(|error| error.to_string())?;
        let mut old_map = OldMap::new(&me, array.as_bytes()).map_err(|why| why.to_string())?;
        for ArrivalJson { arrival, slots } in coming {
            let arrival = Arc::new(arrival);
            for slot in slots {
                if !owns(&old_map.ownership, slot)
                    || old_map.arriving.insert(slot, Arc::clone(&arrival)).is_some()
                {
                    return Err(format!("slot {slot} cannot be arriving"));
                }
            }
        }
        Ok(old_map)
    }

    pub(super) fn to_json(&self) -> Vec<u8> {
        let mut slots_by_arrival: BTreeMap<&Arrival, Vec<Slot>> = BTreeMap::new();
        for (slot, arrival) in &self.arriving {
            slots_by_arrival.entry(arrival).or_default().push(*slot);
        }
        let coming = slots_by_arrival.into_iter();
        let coming = coming.map(|(arrival, slots)| ArrivalJson { arrival: arrival.clone(), slots });
        let (me, array) = (self.ownership.cluster().clone(), self.json.clone());
        serde_json::to_vec(&OldMapJson { me, array, coming: coming.collect() })
            .expect("strings and numbers always serialize")
    }

    pub(super) fn is_arriving(&self, key: &[u8]) -> bool {
        self.arriving.contains_key(&self.ownership.shard_map().slot(key))
    }

    /// Starts to serve the slots that have been released. Returns whether there are any.
    pub(super) fn adopt(&mut self, reports: &BTreeMap<ClusterName, Report>) -> bool {
        let (ownership, count_before) = (&self.ownership, self.arriving.len());
        // A newer map than ours may have given the slots back to the cluster that reports.
        let report_of = |cluster: &ClusterName| {
            reports.get(cluster).filter(|it| it.epoch <= ownership.shard_map().epoch().0)
        };
        let is_released = |Arrival { since, from }: &Arrival| match from {
            Some(owner) => report_of(&owner.id).is_some_and(|it| *since <= it.settled),
            None => ownership
                .other_clusters()
                .all(|other| report_of(&other.id).is_some_and(|it| *since <= it.epoch)),
        };
        self.arriving.retain(|_, arrival| !is_released(arrival));
        self.arriving.len() < count_before
    }
}

impl Store {
    pub(super) fn set_old_map(&mut self, command: &SetMap) -> Result<Reply, MapRefused> {
        let mut next = OldMap::new(&command.cluster, &command.map_json)?;
        let map = next.ownership.shard_map();
        let (epoch, old_map) = (map.epoch(), self.old_map.as_deref());
        let current = old_map.map(|it| &*it.ownership).or(self.ownership.as_deref());
        // Today's rules for the name of the cluster and for the epochs are the same.
        if Ownership::after_installing(current, &command.cluster, map.clone(), |_| 0)?.is_none() {
            return Ok(Reply::MapSet { epoch, changed: false });
        }
        for slot in map.slot_bits().all_slots().filter(|slot| owns(&next.ownership, *slot)) {
            let slot_epoch_before = current.and_then(|it| it.shard_map().slot_epoch(slot));
            let new_owner_count =
                map.slot_epoch(slot).unwrap_or(0) - slot_epoch_before.unwrap_or(0);
            let waits_for = |from| Arc::new(Arrival { since: epoch.0, from });
            let arrival = match (current, old_map.and_then(|it| it.arriving.get(&slot))) {
                // The first owner of a slot takes it from nobody.
                (None, _) if new_owner_count == 1 => continue,
                (Some(current), None) if owns(current, slot) => continue,
                (Some(current), None) if new_owner_count == 1 => {
                    let (owner, _) = current.owner(slot);
                    waits_for(Some(FormerOwner { id: owner.id.clone(), urls: owner.urls.clone() }))
                }
                (_, Some(arrival)) if new_owner_count <= 1 => Arc::clone(arrival),
                _ => waits_for(None),
            };
            next.arriving.insert(slot, arrival);
        }
        let is_lost = |key: &[u8]| !next.ownership.serves(key) || next.is_arriving(key);
        match self.map.keys().filter(|key| is_lost(key.as_bytes())).count() as u64 {
            0 => self.old_map = Some(Arc::new(next)),
            key_count => return Err(MapRefused::HoldsForeignKeys { key_count }),
        }
        Ok(Reply::MapSet { epoch, changed: true })
    }
}

fn owns(ownership: &Ownership, slot: Slot) -> bool {
    ownership.shard_map().owner(slot).is_some_and(|owner| owner.id == *ownership.cluster())
}

fn parse_map(json: &[u8]) -> Result<ShardMap, ShardMapError> {
    let rename = |fields: &mut Map<String, Value>, old: &str, new: &str| {
        let value = fields.remove(old).unwrap_or_default();
        fields.insert(new.to_owned(), value);
    };
    let mut fields = fields_of(json).ok_or(ShardMapError::MissingField("table"))?;
    rename(&mut fields, "table", "slot_owners");
    if let Some(Value::Object(slot_epochs)) = fields.get_mut("slot_epochs") {
        rename(slot_epochs, "least", "min");
        rename(slot_epochs, "above", "above_min");
    }
    let meta = fields.remove("meta").and_then(|it| ClusterName::new(it.as_str()?));
    fields.retain(|name, _| !["slot_targets", "slots_planned", "pace"].contains(&name.as_str()));
    let map = ShardMap::from_json(Value::Object(fields).to_string().as_bytes())?;
    match meta.is_some_and(|meta| map.member(&meta).is_some()) {
        true => Ok(map),
        false => Err(ShardMapError::MissingField("meta")),
    }
}

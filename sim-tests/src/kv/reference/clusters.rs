//! The reference stores (simple models of the real store) of all clusters, and the data that passes
//! between them when slots move.
//!
//! The history says at which entry each step of a move took effect, and rule I18 checks that the
//! step was allowed. This module models what a step does to keys, leases and revisions. A real move
//! copies its data in pieces. Here the destination simply gets what the source had when it froze
//! the slots (stopped accepting writes to them).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use carp::moves::MoveId;
use carp::slots::slot_hash;
use carp::{ShardMap, Slot};
use kv_service::request::{Answer, Event, Record};
use kv_service::store::LogCommand;
use raft_core::types::Time;

use super::{Lease, Reference};
use crate::kv::Inconsistency;
use crate::kv::history::LoggedCommand;
use crate::kv::moves::MoveEvent;
use crate::kv::sharding::{member_id, routing_keys};
use crate::plan::Cluster;

/// The states of all clusters. Entries have to be applied in the order of the history.
#[derive(Default)]
pub(in crate::kv) struct References {
    clusters: BTreeMap<Cluster, Reference>,
    /// The saved answers to writes, by retry key (idempotency key). All clusters share them,
    /// because a write must be carried out only once, even if its keys move.
    answers: BTreeMap<Bytes, Answer>,
    moves: BTreeMap<MoveId, MovedData>,
}

/// The result of applying a log entry.
pub(in crate::kv) enum Effect {
    /// The command was carried out, with this answer. A put or delete is answered like a
    /// transaction.
    Now(Answer),
    /// An earlier entry has carried out the same write, and had this answer.
    Earlier(Answer),
    /// The store refused the command, or the command did not come from a client.
    None,
}

/// The slots of one cluster.
pub(super) struct Slots {
    map: Arc<ShardMap>,
    /// Whether the shard map contains other clusters.
    has_other_clusters: bool,
    served: BTreeSet<Slot>,
    frozen: BTreeSet<Slot>,
    /// The ids of the leases in an import that is ready but not yet activated. A new lease must not
    /// get one of these ids.
    pub arriving_leases: BTreeSet<u64>,
}

/// What a move carries from the source to the destination.
#[derive(Default)]
struct MovedData {
    slots: BTreeSet<Slot>,
    records: BTreeMap<Bytes, Record>,
    leases: Vec<Lease>,
    /// The revision of the source after the release.
    revision: u64,
    /// For each key that has a TTL of its own: the internal number (not the client-visible id) of
    /// its lease at the destination, and when the TTL last restarted. The TTL restarts whenever the
    /// destination receives the key.
    ttl_restarts: BTreeMap<Bytes, (u64, Time)>,
}

impl References {
    pub fn of(&mut self, cluster: Cluster) -> &mut Reference {
        self.clusters.entry(cluster).or_default()
    }

    /// For each cluster: all changes of its keys.
    pub fn into_events(self) -> BTreeMap<Cluster, Vec<Event>> {
        self.clusters.into_iter().map(|(cluster, store)| (cluster, store.events)).collect()
    }

    /// Applies an entry. Fails if the entry ends a lease too early, or would split a lease's keys
    /// between two clusters.
    pub fn apply(
        &mut self,
        entry: &LoggedCommand,
        command: &LogCommand,
    ) -> Result<Effect, Inconsistency> {
        if let LogCommand::WithRetryKey { retry_key, command, .. } = command {
            if let Some(answer) = self.answers.get(retry_key) {
                return Ok(Effect::Earlier(answer.clone()));
            }
            let effect = self.apply(entry, command)?;
            if let Effect::Now(answer) = &effect {
                self.answers.insert(retry_key.clone(), answer.clone());
            }
            return Ok(effect);
        }
        entry.moves.iter().try_for_each(|event| self.apply_move_event(entry, event))?;
        Ok(self.of(entry.at.cluster).apply(entry, command)?.map_or(Effect::None, Effect::Now))
    }

    fn apply_move_event(
        &mut self,
        entry: &LoggedCommand,
        event: &MoveEvent,
    ) -> Result<(), Inconsistency> {
        let (cluster, now) = (entry.at.cluster, entry.applied.time);
        let store = self.clusters.entry(cluster).or_default();
        match event {
            MoveEvent::MapSet(map) => store.set_map(cluster, map),
            MoveEvent::ImportBegun(..) => {}
            MoveEvent::ExportBegun(id, slots) => {
                self.moves.entry(id.clone()).or_default().slots = slots.iter().copied().collect();
            }
            MoveEvent::Staged(id, piece) => {
                let moved = self.moves.entry(id.clone()).or_default();
                for key in &piece.expiring {
                    store.last_lease_number += 1;
                    moved.ttl_restarts.insert(key.clone(), (store.last_lease_number, now));
                }
            }
            MoveEvent::Frozen(id) => store.freeze(self.moves.entry(id.clone()).or_default())?,
            MoveEvent::Cancelled(id, _) => {
                // Keep the leases in `MovedData`: the destination might not know of the
                // cancellation yet, and its `Ready` step needs their ids.
                let slots = std::mem::take(&mut self.moves.entry(id.clone()).or_default().slots);
                store.slots_mut().frozen.retain(|slot| !slots.contains(slot));
            }
            MoveEvent::Ready(id) => {
                let leases = self.moves.get(id).into_iter().flat_map(|moved| &moved.leases);
                store.slots_mut().arriving_leases =
                    leases.map(|lease| lease.id).filter(|id| *id != 0).collect();
            }
            MoveEvent::Released(id) => store.release(self.moves.entry(id.clone()).or_default()),
            MoveEvent::Activated(id) => {
                store.activate(self.moves.remove(id).unwrap_or_default(), now)?;
            }
            MoveEvent::Discarded(..) => store.slots_mut().arriving_leases.clear(),
        }
        Ok(())
    }
}

impl Reference {
    /// Whether the cluster answers reads of this key.
    pub(super) fn serves(&self, key: &[u8]) -> bool {
        self.slots.as_ref().is_none_or(|it| it.served.contains(&it.map.slot(key)))
    }

    /// Whether the cluster serves all keys of a command. If `is_write` is set, the keys must also
    /// not be frozen.
    pub(super) fn accepts(&self, command: &LogCommand, is_write: bool) -> bool {
        let Some(slots) = &self.slots else { return true };
        routing_keys(command).iter().all(|key| match key {
            Some(key) => self.serves(key) && !(is_write && self.is_frozen(key)),
            // `None` is a range that may span several slots. A command with such a range is
            // accepted only if the map has no other cluster.
            None => !slots.has_other_clusters,
        })
    }

    /// Whether the lease with this internal number must not change, because its slot is frozen.
    pub(super) fn is_lease_frozen(&self, number: u64) -> bool {
        self.leases.get(&number).is_some_and(|lease| self.is_frozen(&lease.routing_key))
    }

    /// The sum of the hashes of the served slots. The answer to a list request contains this sum.
    pub(super) fn slots_digest(&self) -> u64 {
        let served = self.slots.iter().flat_map(|slots| &slots.served);
        served.map(|slot| slot_hash(*slot)).fold(0, u64::wrapping_add)
    }

    fn is_frozen(&self, key: &[u8]) -> bool {
        self.slots.as_ref().is_some_and(|it| it.frozen.contains(&it.map.slot(key)))
    }

    fn slots_mut(&mut self) -> &mut Slots {
        self.slots.as_mut().expect("a cluster without a map takes part in no move")
    }

    /// Only the first map says which slots a cluster serves. After that, only moves change them.
    fn set_map(&mut self, cluster: Cluster, map: &Arc<ShardMap>) {
        let me = member_id(cluster);
        let is_ours = |slot: &Slot| map.owner(*slot).is_some_and(|owner| owner.id == me);
        let slots = self.slots.get_or_insert_with(|| Slots {
            map: Arc::clone(map),
            has_other_clusters: true,
            served: map.slots().all().filter(is_ours).collect(),
            frozen: BTreeSet::new(),
            arriving_leases: BTreeSet::new(),
        });
        slots.has_other_clusters = map.members().iter().any(|member| member.id != me);
    }

    fn freeze(&mut self, moved: &mut MovedData) -> Result<(), Inconsistency> {
        self.slots_mut().frozen.extend(&moved.slots);
        let map = Arc::clone(&self.slots_mut().map);
        let is_moving = |key: &Bytes| moved.slots.contains(&map.slot(key));
        let is_divided =
            |it: &&Lease| it.keys.iter().any(|key| is_moving(key) != is_moving(&it.routing_key));
        if let Some(Lease { id, keys, .. }) = self.leases.values().find(is_divided) {
            return Err(lease_error(format!("only a part of lease {id} with {keys:?} is frozen")));
        }
        moved.records = self.records.clone();
        moved.records.retain(|key, _| is_moving(key));
        moved.leases =
            self.leases.values().filter(|it| is_moving(&it.routing_key)).cloned().collect();
        moved.leases.sort_by_key(|lease| lease.id);
        Ok(())
    }

    /// Removes the moved keys and leases without watch events, and increments the revision.
    fn release(&mut self, moved: &mut MovedData) {
        let Slots { map, served, frozen, .. } = self.slots_mut();
        served.retain(|slot| !moved.slots.contains(slot));
        frozen.retain(|slot| !moved.slots.contains(slot));
        let map = Arc::clone(map);
        self.records.retain(|key, _| !moved.slots.contains(&map.slot(key)));
        self.leases.retain(|_, lease| !moved.slots.contains(&map.slot(&lease.routing_key)));
        self.revision += 1;
        moved.revision = self.revision;
    }

    /// Adds the moved keys, which keep their revisions. Each lease that a client created restarts
    /// its TTL now. A lease with id 0 implements the TTL of one key, which restarted on arrival.
    fn activate(&mut self, moved: MovedData, now: Time) -> Result<(), Inconsistency> {
        self.slots_mut().served.extend(moved.slots);
        self.slots_mut().arriving_leases.clear();
        self.revision = self.revision.max(moved.revision) + 1;
        self.records.extend(moved.records);
        for lease in moved.leases {
            let (id, routing_key) = (lease.id, &lease.routing_key);
            let (number, renewed_at) = match id {
                0 => *moved.ttl_restarts.get(routing_key).ok_or_else(|| {
                    lease_error(format!("key {routing_key:?} has arrived without its time to live"))
                })?,
                _ if self.lease_number(id).is_some() => {
                    return Err(lease_error(format!("the destination already has lease {id}")));
                }
                _ => {
                    self.last_lease_number += 1;
                    (self.last_lease_number, now)
                }
            };
            self.leases.insert(number, Lease { renewed_at, ..lease });
        }
        Ok(())
    }
}

fn lease_error(what: String) -> Inconsistency {
    Inconsistency { checker: "I15 (leases)", what, operations: Vec::new() }
}

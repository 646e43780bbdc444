//! The reference stores (simple models of the real store) of all clusters, and the data that passes
//! between them when slots (groups of keys) move.
//!
//! A move has these main steps. The source *freezes* the slots: it stops accepting writes to them.
//! The destination becomes *ready* once it has all data. The source then *releases* the slots, and
//! the destination *activates* them: it starts to serve them.
//!
//! The history (the record of a simulated run) says at which log entry each step took effect, and
//! rule I18 (see `rules.rs`) checks that the step was allowed. This module models what a step does
//! to keys, leases and revisions. A real move copies its data in pieces. Here the destination
//! simply gets what the source had when it froze the slots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use carp::moves::MoveId;
use carp::slots::slot_hash;
use carp::{ClusterName, ShardMap, Slot};
use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, Record};
use kv_api::transaction::routing_key;
use kv_service::request::Answer;
use kv_service::store::LogCommand;
use raft_core::types::Time;

use super::{Lease, ReferenceStore};
use crate::kv::Inconsistency;
use crate::kv::history::LoggedCommand;
use crate::kv::moves::MoveEvent;
use crate::kv::sharding::{routing_keys, to_cluster_name};
use crate::plan::Cluster;

/// The states of all clusters. Entries have to be applied in the order of the history.
#[derive(Default)]
pub(in crate::kv) struct ReferenceStores {
    clusters: BTreeMap<Cluster, ReferenceStore>,
    /// The saved answers to writes, by idempotency key. All clusters share them,
    /// because a write must be carried out only once, even if its keys move.
    saved_answers: BTreeMap<Bytes, Answer>,
    moves: BTreeMap<MoveId, MovedData>,
}

/// The result of applying a log entry.
pub(in crate::kv) enum Effect {
    /// The command was carried out, with this answer. The log holds a put or a delete as a
    /// transaction, so those commands also get a transaction's answer.
    CarriedOut(Answer),
    /// An earlier entry has carried out the same write, and had this answer.
    Duplicate(Answer),
    /// The store refused the command, or the command did not come from a client.
    None,
}

/// The slots of one cluster.
#[derive(Clone)]
pub(super) struct ClusterSlots {
    map: Arc<ShardMap>,
    /// Whether the shard map contains other clusters.
    has_other_clusters: bool,
    /// The clusters of the newest map.
    members: BTreeSet<ClusterName>,
    /// Those that have left it while this one was a member.
    former_members: BTreeSet<ClusterName>,
    /// The revision at which a cluster with a history has last joined.
    gap_revision: u64,
    served: BTreeSet<Slot>,
    frozen: BTreeSet<Slot>,
    /// The revision at which each slot last arrived or left.
    moved_at: BTreeMap<Slot, u64>,
    /// The ids of the leases that are moving to this cluster, while the move is ready but not yet
    /// activated. A new lease must not get one of these ids.
    pub incoming_lease_ids: BTreeSet<u64>,
}

/// What a move carries from the source to the destination.
#[derive(Default)]
struct MovedData {
    slots: BTreeSet<Slot>,
    records: BTreeMap<Bytes, Record>,
    leases: Vec<Lease>,
    /// The revision of the source after the release.
    source_revision: u64,
    /// The moving keys that have a time to live (TTL) of their own. The store implements such a TTL
    /// as a hidden lease, which the destination creates anew each time it receives the key. The
    /// value is the internal number of the newest such lease, and the time at which its TTL began.
    ttl_restarts: BTreeMap<Bytes, (u64, Time)>,
}

impl ReferenceStores {
    pub fn store_mut(&mut self, cluster: Cluster) -> &mut ReferenceStore {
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
        if let LogCommand::WithIdempotencyKey { idempotency_key, command, .. } = command {
            if let Some(answer) = self.saved_answers.get(idempotency_key) {
                return Ok(Effect::Duplicate(answer.clone()));
            }
            let effect = self.apply(entry, command)?;
            if let Effect::CarriedOut(answer) = &effect {
                self.saved_answers.insert(idempotency_key.clone(), answer.clone());
            }
            return Ok(effect);
        }
        entry.moves.iter().try_for_each(|event| self.apply_move_event(entry, event))?;
        Ok(self
            .store_mut(entry.log_index.cluster)
            .apply(entry, command)?
            .map_or(Effect::None, Effect::CarriedOut))
    }

    fn apply_move_event(
        &mut self,
        entry: &LoggedCommand,
        event: &MoveEvent,
    ) -> Result<(), Inconsistency> {
        let (cluster, now) = (entry.log_index.cluster, entry.first_applied_at.time);
        let store = self.clusters.entry(cluster).or_default();
        match event {
            MoveEvent::MapSet(map) => store.set_map(cluster, map),
            MoveEvent::ImportBegun(..) => {}
            MoveEvent::ExportBegun(id, slots) => {
                self.moves.entry(id.clone()).or_default().slots = slots.iter().copied().collect();
            }
            MoveEvent::PieceImported(id, piece) => {
                let moved = self.moves.entry(id.clone()).or_default();
                for key in &piece.expiring_keys {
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
                store.slots_mut().incoming_lease_ids =
                    leases.map(|lease| lease.id).filter(|id| *id != 0).collect();
            }
            MoveEvent::Released(id) => store.release(self.moves.entry(id.clone()).or_default()),
            MoveEvent::Activated(id) => {
                store.activate(self.moves.remove(id).unwrap_or_default(), now)?;
            }
            MoveEvent::Discarded(..) => store.slots_mut().incoming_lease_ids.clear(),
        }
        Ok(())
    }
}

impl ReferenceStore {
    /// Whether the cluster answers reads of this key.
    pub(super) fn serves(&self, key: &[u8]) -> bool {
        self.slots.as_ref().is_none_or(|slots| slots.served.contains(&slots.map.slot(key)))
    }

    /// Whether the cluster serves all keys of a command. If `is_write` is set, the keys must also
    /// not be frozen.
    pub(super) fn can_serve_command(&self, command: &LogCommand, is_write: bool) -> bool {
        let Some(slots) = &self.slots else { return true };
        routing_keys(command).iter().all(|key| match key {
            Some(key) => self.serves(key) && !(is_write && self.is_frozen(key)),
            // `None` is a range that may span several slots. A command with such a range is
            // accepted only if the map has no other cluster.
            None => !slots.has_other_clusters,
        })
    }

    /// Whether the lease with this internal number must not change, because its slot is frozen.
    pub(super) fn is_lease_frozen(&self, lease_number: u64) -> bool {
        self.leases
            .get(&lease_number)
            .and_then(Lease::anchor)
            .is_some_and(|key| self.is_frozen(key))
    }

    /// The sum of the hashes of the served slots. The answer to a list request contains this sum.
    pub(super) fn slots_digest(&self) -> u64 {
        let served = self.slots.iter().flat_map(|slots| &slots.served);
        served.map(|slot| slot_hash(*slot)).fold(0, u64::wrapping_add)
    }

    /// The revision of the last move that may have brought or taken keys of `range`.
    pub(super) fn last_move_revision(&self, range: &KeyRange) -> u64 {
        let Some(ClusterSlots { map, moved_at, gap_revision, .. }) = &self.slots else { return 0 };
        let revision = match routing_key(range) {
            Some(key) => moved_at.get(&map.slot(key)),
            None => moved_at.values().chain([gap_revision]).max(),
        };
        revision.copied().unwrap_or(0)
    }

    fn record_move(&mut self, slots: &BTreeSet<Slot>) {
        let revision = self.revision;
        self.slots_mut().moved_at.extend(slots.iter().map(|slot| (*slot, revision)));
    }

    fn is_frozen(&self, key: &[u8]) -> bool {
        self.slots.as_ref().is_some_and(|slots| slots.frozen.contains(&slots.map.slot(key)))
    }

    fn slots_mut(&mut self) -> &mut ClusterSlots {
        self.slots.as_mut().expect("a cluster without a map takes part in no move")
    }

    /// Installs a shard map. The first map determines which slots the cluster serves. Later maps do
    /// not change the served slots; only moves do. From level 11, the return of a cluster skips two
    /// revisions, which ends the watches of ranges.
    fn set_map(&mut self, cluster: Cluster, map: &Arc<ShardMap>) {
        let own_id = to_cluster_name(cluster);
        let is_ours = |slot: &Slot| map.owner(*slot).is_some_and(|owner| owner.id == own_id);
        let slots = self.slots.get_or_insert_with(|| ClusterSlots {
            map: Arc::clone(map),
            has_other_clusters: true,
            members: BTreeSet::new(),
            former_members: BTreeSet::new(),
            gap_revision: 0,
            served: map.slot_bits().all_slots().filter(is_ours).collect(),
            frozen: BTreeSet::new(),
            moved_at: BTreeMap::new(),
            incoming_lease_ids: BTreeSet::new(),
        });
        slots.has_other_clusters = map.members().iter().any(|member| member.id != own_id);
        let members = map.members().iter().map(|member| member.id.clone()).collect();
        let before = std::mem::replace(&mut slots.members, members);
        if self.level < 11 {
            return;
        }
        let ClusterSlots { members, former_members, served, gap_revision, .. } = slots;
        let was_member = before.contains(&own_id);
        let joins = !was_member && members.contains(&own_id) && served.is_empty();
        if joins && 1 < self.revision || !former_members.is_disjoint(members) {
            self.revision += 2;
            *gap_revision = self.revision;
        }
        former_members.extend(before.into_iter().filter(|it| was_member && *it != own_id));
        former_members.retain(|it| !members.contains(it));
    }

    fn freeze(&mut self, moved: &mut MovedData) -> Result<(), Inconsistency> {
        self.slots_mut().frozen.extend(&moved.slots);
        let map = Arc::clone(&self.slots_mut().map);
        let is_moving = |key: &Bytes| moved.slots.contains(&map.slot(key));
        let is_partly_moving = |lease: &&Lease| {
            lease.keys.iter().any(|key| is_moving(key) != lease.anchor().is_some_and(is_moving))
        };
        if let Some(Lease { id, keys, .. }) = self.leases.values().find(is_partly_moving) {
            return Err(lease_error(format!("only a part of lease {id} with {keys:?} is frozen")));
        }
        moved.records = self.records.clone();
        moved.records.retain(|key, _| is_moving(key));
        let with_routing_key = |lease: &Lease| {
            let routing_key = lease.anchor().filter(|key| is_moving(key))?.clone();
            Some(Lease { routing_key, ..lease.clone() })
        };
        moved.leases = self.leases.values().filter_map(with_routing_key).collect();
        moved.leases.sort_by_key(|lease| lease.id);
        Ok(())
    }

    /// Removes the moved keys and leases, and increments the revision. Creates no watch events.
    fn release(&mut self, moved: &mut MovedData) {
        let ClusterSlots { map, served, frozen, .. } = self.slots_mut();
        served.retain(|slot| !moved.slots.contains(slot));
        frozen.retain(|slot| !moved.slots.contains(slot));
        let map = Arc::clone(map);
        self.records.retain(|key, _| !moved.slots.contains(&map.slot(key)));
        self.leases.retain(|_, lease| {
            lease.anchor().is_none_or(|key| !moved.slots.contains(&map.slot(key)))
        });
        self.revision += 1;
        self.record_move(&moved.slots);
        moved.source_revision = self.revision;
    }

    /// Adds the moved keys and leases to the destination. The keys keep their revisions, but every
    /// TTL starts again. The TTL of a lease that a client created starts `now`. The TTL of a key's
    /// hidden lease (id 0) counts from the time at which the destination received the key.
    fn activate(&mut self, moved: MovedData, now: Time) -> Result<(), Inconsistency> {
        self.slots_mut().served.extend(&moved.slots);
        self.slots_mut().incoming_lease_ids.clear();
        self.revision = self.revision.max(moved.source_revision) + 1;
        self.record_move(&moved.slots);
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

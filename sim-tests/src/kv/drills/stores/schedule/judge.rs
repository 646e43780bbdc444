//! Knows which clusters are the store, and which writes it owes. No rule of the server reads this.
//!
//! Of the commands that have had an effect, the one that chose its term last defines the store. Its members, and the
//! clusters that they add, are *present*. An applied write is lost only if
//!
//! 1. a command named the cluster that held it,
//! 2. it went to a replaced cluster that had not reached the store for a round of polls, or
//! 3. a command found no present member at all, as when a whole set is restored.
//!
//! No two present members serve one slot, and no slot begins empty unless the operator has accepted that.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, Epoch, Ownership, ShardMap, Slot, SlotState};
use kv_service::sharding::attach::Wish;
use kv_service::store::map_order::MapOrder;
use kv_service::store::place::Seat;
use raft_core::types::Time;

use super::{SLOT_BITS, index_of};
use crate::kv::drills::stores::World;
use crate::kv::drills::stores::cluster::Cluster;
use crate::kv::drills::stores::executor::Checked;
use crate::observers::marks::CoverageMark;

/// The second between two polls, and the time of a poll. A restarted cluster gets none: it asks first.
pub(super) const ROUND: Duration = Duration::from_millis(1500);

/// One attempt of an `attach`.
#[derive(Clone)]
pub(super) struct Takeover {
    pub has_found_member: bool,
    accepts_data_loss: bool,
    forgotten: Vec<ClusterName>,
    newcomers: Vec<ClusterName>,
    term: Epoch,
    /// Counts the terms that were chosen before.
    order: u64,
}

struct SlotDebt {
    keys: Vec<Bytes>,
    /// The id of the cluster that serves it, or to which it is released.
    holder: u64,
    is_given_up: bool,
}

pub(super) struct Judge {
    world: Rc<World>,
    /// By id: the latest process, and its slots when it was last seen.
    clusters: BTreeMap<u64, (Rc<Cluster>, Option<Arc<Ownership>>)>,
    present: BTreeSet<u64>,
    /// The order and the term of the command that defines the store.
    reign: (u64, Epoch),
    term_count: u64,
    /// The attempts that have made a map.
    takeovers: Vec<(Takeover, ShardMap)>,
    slots: Vec<SlotDebt>,
    pending_writes: Vec<(Slot, Bytes)>,
    /// For a replaced cluster and a member that it reaches: from when on it must know.
    knows_from: BTreeMap<(u64, u64), Time>,
    trace: Vec<String>,
    fault: Option<String>,
}

impl Takeover {
    pub fn new(wish: &Wish) -> Takeover {
        Takeover {
            has_found_member: false,
            accepts_data_loss: wish.accepts_data_loss,
            forgotten: wish.forgotten.clone(),
            newcomers: Vec::new(),
            term: Epoch(0),
            order: 0,
        }
    }
}

impl Judge {
    pub fn new(first: &Rc<Cluster>) -> Judge {
        let debt = |_| SlotDebt { keys: Vec::new(), holder: first.id, is_given_up: false };
        Judge {
            world: Rc::clone(&first.world),
            clusters: [(first.id, (Rc::clone(first), None))].into(),
            present: [first.id].into(),
            reign: (0, Epoch(0)),
            term_count: 0,
            takeovers: Vec::new(),
            slots: SLOT_BITS.all_slots().map(debt).collect(),
            pending_writes: Vec::new(),
            knows_from: BTreeMap::new(),
            trace: Vec::new(),
            fault: None,
        }
    }

    /// The first broken rule, and what has led to it.
    pub fn verdict(&self) -> Checked {
        self.fault.clone().map_or(Ok(()), Err)
    }

    pub fn note(&mut self, event: String) {
        self.trace.push(format!("{:?} {event}", self.world.now().since(Time::default())));
    }

    pub fn clusters(&self) -> Vec<Rc<Cluster>> {
        self.clusters.values().map(|it| Rc::clone(&it.0)).collect()
    }

    pub fn present(&self) -> Vec<Rc<Cluster>> {
        self.present.iter().map(|it| Rc::clone(&self.clusters[it].0)).collect()
    }

    pub fn is_present(&self, id: u64) -> bool {
        self.present.contains(&id)
    }

    pub fn is_all_served(&self) -> bool {
        SLOT_BITS.all_slots().all(|slot| self.servers_of(slot).iter().any(|it| it.speaks()))
    }

    pub fn begin_write(&mut self, slot: Slot, key: Bytes) {
        self.pending_writes.push((slot, key));
    }

    pub fn end_write(&mut self, key: &Bytes) {
        self.pending_writes.retain(|it| it.1 != *key);
    }

    pub fn on_start(&mut self, cluster: &Rc<Cluster>) {
        self.note(format!("{} starts at {}", label(cluster), cluster.address.borrow()));
        self.clusters.insert(cluster.id, (Rc::clone(cluster), cluster.store.ownership()));
        self.on_network_change();
        let own = self.knows_from.iter_mut().filter(|((id, _), _)| *id == cluster.id);
        own.for_each(|(_, from)| *from = self.world.now());
    }

    pub fn on_network_change(&mut self) {
        let (old, from) = (std::mem::take(&mut self.knows_from), self.world.now() + ROUND);
        let has_term = |it: &Cluster| {
            it.is_member()
                && it.store.ownership().is_some_and(|it| it.shard_map().term() == self.reign.1)
        };
        for (id, (cluster, own)) in
            self.clusters.iter().filter(|(id, _)| !self.present.contains(id))
        {
            let reached =
                own.iter().flat_map(|it| it.other_clusters()).filter_map(|it| cluster.reach(it));
            for member in reached.filter(|it| self.present.contains(&it.id) && has_term(it)) {
                let pair = (*id, member.id);
                self.knows_from.insert(pair, old.get(&pair).copied().unwrap_or(from));
            }
        }
    }

    /// A command is about to send this order to the cluster `name`.
    pub fn on_order(&mut self, takeover: &mut Takeover, name: &ClusterName, order: MapOrder) {
        match order {
            MapOrder::Promise(promise) => {
                if takeover.term != promise.term {
                    self.term_count += 1;
                    (takeover.term, takeover.order) = (promise.term, self.term_count);
                    takeover.newcomers.clear();
                }
                takeover.newcomers.extend((!promise.stays).then(|| name.clone()));
                self.note(format!("command {} asks {name} for {promise:?}", takeover.order));
            }
            MapOrder::Take(map, ..)
                if self.takeovers.iter().all(|it| it.0.order != takeover.order) =>
            {
                self.takeovers.push((takeover.clone(), *map));
            }
            MapOrder::Take(..) | MapOrder::Resign(_) => {}
        }
    }

    pub fn on_apply(&mut self, cluster: &Cluster) {
        if let Err(why) = self.check_apply(cluster) {
            self.fault.get_or_insert_with(|| format!("{why}, after:\n{}", self.trace.join("\n")));
        }
    }

    fn check_apply(&mut self, cluster: &Cluster) -> Checked {
        let Some(((_, seen), own)) =
            self.clusters.get_mut(&cluster.id).zip(cluster.store.ownership())
        else {
            return Ok(());
        };
        let old = seen.replace(Arc::clone(&own));
        let is_taken = |(_, key): &mut (Slot, Bytes)| has_key(cluster, key);
        for (slot, key) in Vec::from_iter(self.pending_writes.extract_if(.., is_taken)) {
            self.on_write(cluster, slot, key)?;
        }
        if old.as_ref().is_none_or(|it| !Arc::ptr_eq(it, &own)) {
            self.on_slots(cluster, old.as_deref(), &own)?;
            SLOT_BITS.all_slots().try_for_each(|it| self.check_slot(it))?;
        }
        self.on_network_change();
        Ok(())
    }

    fn on_write(&mut self, cluster: &Cluster, slot: Slot, key: Bytes) -> Checked {
        if self.is_present(cluster.id) {
            self.slots[index_of(slot)].keys.push(key);
            return Ok(());
        }
        let must_know =
            |((id, _), from): (&(u64, u64), &Time)| *id == cluster.id && *from <= self.world.now();
        ensure!(
            !self.knows_from.iter().any(must_know),
            "{} is replaced and reaches the store, but takes a write",
            label(cluster)
        );
        Ok(())
    }

    fn on_slots(&mut self, cluster: &Cluster, old: Option<&Ownership>, own: &Ownership) -> Checked {
        let (map, old_term) = (own.shard_map(), old.map(|it| it.shard_map().term()));
        let term = map.term();
        if old_term != Some(term) && term != Epoch(0) && own.is_member() {
            self.note(format!("{} has the term {term}", label(cluster)));
            self.check_consent(cluster, old, own)?;
            self.take_over(cluster, term);
        }
        if !self.is_present(cluster.id) || term != self.reign.1 {
            return Ok(());
        }
        self.present.extend(ids_in(map));
        for slot in SLOT_BITS.all_slots().filter(|it| own.slot_state(*it) == SlotState::Released) {
            let debt = &mut self.slots[index_of(slot)];
            if debt.holder == cluster.id && old.is_some_and(|it| it.slot_state(slot).serves_reads())
            {
                debt.holder = map.cluster_id(&own.owner(slot).0.id).ok_or("a member has no id")?;
            }
        }
        Ok(())
    }

    /// A cluster that has missed the first map of a term gets its slots with a later one.
    fn check_consent(
        &self,
        cluster: &Cluster,
        old: Option<&Ownership>,
        own: &Ownership,
    ) -> Checked {
        let (old_term, term) = (old.map(|it| it.shard_map().term()), own.shard_map().term());
        for slot in SLOT_BITS.all_slots().filter(|it| own.slot_state(*it).serves_reads()) {
            let gives_slot = |(takeover, map): &(Takeover, ShardMap)| {
                takeover.accepts_data_loss
                    && old_term < Some(takeover.term)
                    && takeover.term <= term
                    && map.owner(slot).and_then(|it| map.cluster_id(&it.id)) == Some(cluster.id)
            };
            ensure!(
                old.is_some_and(|it| holds(it, slot)) || self.takeovers.iter().any(gives_slot),
                "slot {slot} begins empty at {}, and nobody has accepted that",
                label(cluster)
            );
        }
        Ok(())
    }

    fn take_over(&mut self, first: &Cluster, term: Epoch) {
        let is_new = |(it, map): &&(Takeover, ShardMap)| {
            it.term == term && self.reign.0 < it.order && ids_in(map).any(|it| it == first.id)
        };
        let Some((takeover, map)) = self.takeovers.iter().find(is_new).cloned() else { return };
        let Takeover { has_found_member, forgotten, newcomers, order, .. } = takeover;
        self.note(format!("command {order} takes over, forgets {forgotten:?}, has found a member: {has_found_member}"));
        (self.reign, self.present) = ((order, term), ids_in(&map).collect());
        for debt in &mut self.slots {
            let holder = &self.clusters[&debt.holder].0.name;
            debt.is_given_up |=
                !has_found_member || forgotten.contains(holder) || newcomers.contains(holder);
        }
        if !has_found_member {
            self.world.hit(CoverageMark::AttachFoundNoMember);
        }
        let is_ready = |id| {
            self.clusters[id].1.as_ref().is_some_and(|it| 0 < it.slot_count_in(SlotState::Ready))
        };
        if self.present.iter().any(is_ready) {
            self.world.hit(CoverageMark::AttachMetReadyImport);
        }
    }

    fn check_slot(&mut self, slot: Slot) -> Checked {
        let (servers, debt) = (self.servers_of(slot), &mut self.slots[index_of(slot)]);
        ensure!(
            servers.len() < 2,
            "slot {slot} is served by {} and {}",
            label(&servers[0]),
            label(&servers[1])
        );
        if let Some(server) = servers.first() {
            if std::mem::take(&mut debt.is_given_up) {
                debt.keys.retain(|it| has_key(server, it));
            }
            debt.holder = server.id;
            let lost = debt.keys.iter().find(|it| !has_key(server, it));
            ensure!(lost.is_none(), "{} serves slot {slot} without {lost:?}", label(server));
        }
        let (holder, own) = &self.clusters[&debt.holder];
        ensure!(
            debt.is_given_up
                || self.present.contains(&holder.id)
                    && own.as_ref().is_none_or(|it| holds(it, slot)),
            "{} has lost slot {slot}, or is out without being named",
            label(holder)
        );
        Ok(())
    }

    /// The present clusters whose logs let them serve it.
    fn servers_of(&self, slot: Slot) -> Vec<Rc<Cluster>> {
        let serves = |(cluster, own): &&(Rc<Cluster>, Option<Arc<Ownership>>)| {
            own.as_ref().is_some_and(|it| it.slot_state(slot).serves_reads())
                && cluster.store.view().place().seat == Seat::Taken
        };
        let present = self.present.iter().map(|it| &self.clusters[it]);
        present.filter(serves).map(|it| Rc::clone(&it.0)).collect()
    }
}

fn ids_in(map: &ShardMap) -> impl Iterator<Item = u64> {
    map.members().iter().filter_map(|it| map.cluster_id(&it.id))
}

fn holds(own: &Ownership, slot: Slot) -> bool {
    own.slot_state(slot).serves_reads() || own.slot_state(slot) == SlotState::Ready
}

fn has_key(cluster: &Cluster, key: &[u8]) -> bool {
    matches!(cluster.store.get(key), Ok((Some(_), _)))
}

fn label(cluster: &Cluster) -> String {
    format!("{}{}", cluster.name, cluster.id)
}

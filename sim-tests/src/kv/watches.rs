//! Checks rule I24: a watch returns every change of its keys once and in order, whichever nodes
//! serve it.
//!
//! A few watches are open during each run. They read the stores of all machines in turn, including
//! stores that lag behind or were restored from a snapshot. At the end, their events are compared
//! with those of a reference store (a simple model of the real one). If a node has already
//! compacted the changes that a watch needs next, the watch continues with the oldest remaining
//! change.
//!
//! A watch whose keys all lie in one slot (a group of keys that move together) follows the slot
//! from cluster to cluster, and has to return the changes made in each cluster. A watch of several
//! slots returns the changes in the first cluster.

use std::collections::BTreeMap;

use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId};
use kv_service::store::Compacted;
use kv_service::store::command::routing_key;
use kv_service::watch::{Interruption, Watch};

use super::Inconsistency;
use super::app::Kv;
use super::sharding::cluster_of;
use crate::observers::View;
use crate::plan::{Cluster, Machine, Plan};

/// After this many reads, a watch continues on the next machine, as if its client had reconnected.
const READS_PER_MACHINE: u32 = 50;

/// The watches of a run. They begin in the first cluster.
#[derive(Default)]
pub(super) struct Watches {
    watches: Vec<OpenWatch>,
}

/// A watch and what it has returned.
struct OpenWatch {
    watch: Watch,
    machine: Machine,
    reads: u32,
    /// Whether the watch has returned events and then moved to another cluster.
    has_moved: bool,
    /// The returned events. A new part begins whenever the watch has to skip compacted changes.
    parts: Vec<Part>,
}

/// A run of consecutive events that a watch has returned.
struct Part {
    from: EventId,
    events: Vec<Event>,
    /// Where the previous part ended: the position that a node reported as compacted.
    previous_end: EventId,
}

impl Watches {
    /// Lets the watches on this machine read the machine's store, which might have changed.
    pub fn on_store_changed(&mut self, machine: Machine, view: &dyn View<Kv>) {
        if self.watches.is_empty() && view.plan().cluster_of(machine) == Cluster(0) {
            let mut ranges =
                vec![KeyRange::default(), KeyRange::with_prefix(b"k1"), KeyRange::of_key(b"k0")];
            if 1 < view.plan().clusters {
                ranges.extend([KeyRange::of_key(b"k1"), KeyRange::with_prefix(b"{t}")]);
            }
            let begin = EventId::default();
            self.watches = ranges
                .into_iter()
                .map(|range| OpenWatch {
                    watch: Watch::from(range, begin),
                    machine,
                    reads: 0,
                    has_moved: false,
                    parts: vec![Part { from: begin, events: Vec::new(), previous_end: begin }],
                })
                .collect();
        }
        for open in self.watches.iter_mut().filter(|open| open.machine == machine) {
            open.read(view);
        }
    }

    /// Moves the watches on this machine to the next machine, because the process ended or is
    /// paused.
    pub fn on_machine_failed(&mut self, machine: Machine, plan: &Plan) {
        for open in self.watches.iter_mut().filter(|open| open.machine == machine) {
            open.reconnect(plan);
        }
    }

    /// Whether a watch has returned events, and then followed its keys to another cluster.
    pub fn has_followed_key(&self) -> bool {
        self.watches.iter().any(|open| open.has_moved)
    }

    /// Compares all events with the correct ones. `changes` has the correct events of each cluster.
    pub fn check(&self, changes: &BTreeMap<Cluster, Vec<Event>>) -> Result<(), Inconsistency> {
        for OpenWatch { watch, parts, .. } in &self.watches {
            let follows_slot = routing_key(watch.range()).is_some();
            let clusters = changes.iter().filter(|(it, _)| follows_slot || **it == Cluster(0));
            let mut expected: Vec<&Event> = clusters.flat_map(|(_, events)| events).collect();
            expected.retain(|event| watch.range().contains(&event.key));
            // A slot's revisions keep rising when it moves, so sorting by id gives the true order.
            expected.sort_by_key(|event| event.id);
            let ends = parts.iter().skip(1).map(|next| next.previous_end).chain([watch.next()]);
            for (Part { from, events, .. }, end) in parts.iter().zip(ends) {
                let later = &expected[expected.partition_point(|event| event.id < *from)..];
                let correct = &later[..later.partition_point(|event| event.id < end)];
                if events.iter().ne(correct.iter().copied()) {
                    let what = format!(
                        "a watch of {:?} from {from} to {end} returned {events:?}, \
                         expected {correct:?}",
                        watch.range()
                    );
                    let operations = Vec::new();
                    return Err(Inconsistency { checker: "I24 (watches)", what, operations });
                }
            }
        }
        Ok(())
    }
}

impl OpenWatch {
    fn read(&mut self, view: &dyn View<Kv>) {
        let Some(replica) = view.replica(self.machine) else { return };
        if replica.is_restoring() {
            return;
        }
        let store = replica.state().inner();
        loop {
            match self.watch.read(store) {
                Ok(events) => {
                    let part = self.parts.last_mut().expect("a watch has at least one part");
                    part.events.extend(events);
                }
                Err(Interruption::Moved) => {
                    let ownership = store.ownership().expect("only a shard map moves keys");
                    let key = routing_key(self.watch.range()).expect("the keys are in one slot");
                    let (owner, _) = ownership.owner(ownership.shard_map().slot(key));
                    let machines = view.plan().machines_of(cluster_of(&owner.id));
                    self.reads += 1;
                    self.has_moved |= self.parts.iter().any(|part| !part.events.is_empty());
                    let count = machines.clone().count();
                    let next = machines.clone().nth(self.reads as usize % count);
                    self.machine = next.expect("a cluster has machines");
                    return;
                }
                Err(Interruption::Compacted(Compacted { oldest })) => {
                    let (from, previous_end) =
                        (EventId { revision: oldest, number: 0 }, self.watch.next());
                    self.watch = Watch::from(self.watch.range().clone(), from);
                    self.parts.push(Part { from, events: Vec::new(), previous_end });
                }
            }
            if store.revision() < self.watch.next().revision {
                break;
            }
        }
        self.reads += 1;
        if self.reads.is_multiple_of(READS_PER_MACHINE) {
            self.reconnect(view.plan());
        }
    }

    fn reconnect(&mut self, plan: &Plan) {
        let machines = plan.machines_of(plan.cluster_of(self.machine));
        let next = machines.cycle().skip_while(|it| *it != self.machine).nth(1);
        self.machine = next.expect("the machine belongs to its cluster");
    }
}

#[cfg(test)]
mod tests {
    use raft_core::replica::Replica;
    use raft_core::storage::StorageStats;
    use raft_core::types::NodeId;

    use super::*;
    use crate::app::observed::ObservedState;
    use crate::disk::MachineDisk;

    /// An observer's view of a simulation in which no process runs.
    struct Stopped(Plan);

    impl View<Kv> for Stopped {
        fn plan(&self) -> &Plan {
            &self.0
        }

        fn node(&self, _: Machine) -> NodeId {
            NodeId(0)
        }

        fn replica(&self, _: Machine) -> Option<&Replica<ObservedState<Kv>>> {
            None
        }

        fn disk(&self, _: Machine) -> &MachineDisk {
            unreachable!("watches read no disk")
        }

        fn storage(&self, _: Machine) -> Option<StorageStats> {
            None
        }

        fn waiting_inputs(&self, _: Machine) -> usize {
            0
        }
    }

    /// Regression: if the second cluster restored a snapshot before the first had applied anything,
    /// the watches used to start on the second cluster, and then saw hardly any changes.
    #[test]
    fn watches_begin_in_the_first_cluster() {
        let view = Stopped(Plan { clusters: 2, voters: 1, ..Plan::default() });
        let mut watches = Watches::default();
        watches.on_store_changed(Machine(1), &view);
        assert!(watches.watches.is_empty());
        watches.on_store_changed(Machine(0), &view);
        assert!(watches.watches.iter().all(|open| open.machine == Machine(0)));
        assert_eq!(watches.watches.len(), 5);
    }
}

//! Checks rule I24: a watch returns every change of its keys once and in order, whichever nodes
//! serve it.
//!
//! A few watches are open during each run. They read the stores of all machines in turn, including
//! stores that lag behind or were restored from a snapshot. At the end, the returned events are
//! compared with those of a reference store (a simple model of the real one). If a node has already
//! compacted (discarded) the changes that a watch needs next, the watch continues with the oldest
//! remaining change.
//!
//! A watch whose keys all lie in one slot (a group of keys that move together) follows the slot
//! from cluster to cluster, and has to return the changes made in each cluster. A watch of several
//! slots stays in the first cluster, and returns only the changes made there.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_service::internal::{
    Batching, Subscription, WatchEnd, WatchOptions, WatchSource, WatchStep,
};
use kv_service::key_range::KeyRange;
use kv_service::reference::Records;
use kv_service::request::{Event, EventId};
use kv_service::store::Compacted;
use kv_service::store::command::routing_key;
use kv_service::watch::{Interruption, Watch};
use raft_core::types::Time;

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
    subscription: Subscription,
    batching: Batching,
    machine: Machine,
    read_count: u32,
    /// Whether the watch has returned events and then moved to another cluster.
    has_followed_key: bool,
    /// The returned events. A new `Part` begins whenever the watch skips compacted changes.
    parts: Vec<Part>,
}

/// A simulated machine neither wakes nor ends its watches.
struct StoreOnly;

impl WatchSource for StoreOnly {}

/// A sequence of events that a watch has returned without skipping any.
struct Part {
    start: EventId,
    events: Vec<Event>,
    /// Where the previous `Part` ended: the id of the first change that the watch had to skip
    /// because the change was compacted.
    previous_end: EventId,
}

impl Watches {
    /// Lets the watches on this machine read the machine's store, which might have changed. The
    /// first call for a machine of the first cluster opens the watches.
    pub fn on_store_changed(&mut self, machine: Machine, view: &dyn View<Kv>) {
        if self.watches.is_empty() && view.plan().cluster_of(machine) == Cluster(0) {
            let mut ranges =
                vec![KeyRange::default(), KeyRange::with_prefix(b"k1"), KeyRange::of_key(b"k0")];
            if 1 < view.plan().clusters {
                ranges.extend([KeyRange::of_key(b"k1"), KeyRange::with_prefix(b"{t}")]);
            }
            let start = EventId::default();
            self.watches = ranges
                .into_iter()
                .zip([Batching::Revisions, Batching::Events].into_iter().cycle())
                .map(|(range, batching)| OpenWatch {
                    subscription: subscribe(range, start, batching),
                    batching,
                    machine,
                    read_count: 0,
                    has_followed_key: false,
                    parts: vec![Part { start, events: Vec::new(), previous_end: start }],
                })
                .collect();
        }
        for open in self.watches.iter_mut().filter(|open| open.machine == machine) {
            open.read_events(view);
        }
    }

    /// Moves the watches on this machine to the next machine, because the process ended or is
    /// paused.
    pub fn on_machine_failed(&mut self, machine: Machine, plan: &Plan) {
        for open in self.watches.iter_mut().filter(|open| open.machine == machine) {
            open.move_to_next_machine(plan);
        }
    }

    /// Whether a watch has returned events, and then followed its keys to another cluster.
    pub fn has_followed_key(&self) -> bool {
        self.watches.iter().any(|open| open.has_followed_key)
    }

    /// Compares all events with the correct ones. `changes` has the correct events of each cluster.
    pub fn check(&self, changes: &BTreeMap<Cluster, Vec<Event>>) -> Result<(), Inconsistency> {
        for OpenWatch { subscription, parts, .. } in &self.watches {
            let watch = subscription.watch();
            let follows_slot = routing_key(watch.range()).is_some();
            let relevant_changes =
                changes.iter().filter(|(it, _)| follows_slot || **it == Cluster(0));
            let mut expected: Vec<&Event> =
                relevant_changes.flat_map(|(_, events)| events).collect();
            expected.retain(|event| watch.range().contains(&event.key));
            // Only leaders write these keys, to get a new revision.
            expected.retain(|event| !event.key.starts_with(b".kv-compact/"));
            // A slot's revisions keep rising when it moves, so sorting by id gives the true order.
            expected.sort_by_key(|event| event.id);
            let ends = parts.iter().skip(1).map(|next| next.previous_end).chain([watch.next_id()]);
            for (Part { start, events, .. }, end) in parts.iter().zip(ends) {
                let expected_from_start =
                    &expected[expected.partition_point(|event| event.id < *start)..];
                let expected_in_segment = &expected_from_start
                    [..expected_from_start.partition_point(|event| event.id < end)];
                if events.iter().ne(expected_in_segment.iter().copied()) {
                    let what = format!(
                        "a watch of {:?} from {start} to {end} returned {events:?}, \
                         expected {expected_in_segment:?}",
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
    fn read_events(&mut self, view: &dyn View<Kv>) {
        let Some(replica) = view.replica(self.machine) else { return };
        if replica.is_restoring() {
            return;
        }
        let store = replica.state().inner();
        loop {
            let step = self.subscription.step(Time(0), store, u64::MAX, |_| true);
            let watch = self.subscription.watch();
            match step {
                Ok(WatchStep::Send(mut events)) => {
                    if events.load(store.values()).is_err() {
                        self.subscription.rewind(events[0].id);
                        return self.move_to_next_machine(view.plan());
                    }
                    let segment = self.parts.last_mut().expect("a watch has at least one segment");
                    segment.events.extend(events);
                }
                Ok(WatchStep::ReadRevision) => {
                    self.subscription.read_revision(store).expect("the store has not changed");
                    continue;
                }
                Ok(_) => {}
                Err(WatchEnd::Interrupted(Interruption::Moved)) => {
                    let ownership = store.ownership().expect("only a shard map moves keys");
                    let key = routing_key(watch.range()).expect("the keys are in one slot");
                    let (owner, _) = ownership.owner(ownership.shard_map().slot(key));
                    let machines = view.plan().machines_of(cluster_of(&owner.id));
                    self.read_count += 1;
                    self.has_followed_key |=
                        self.parts.iter().any(|segment| !segment.events.is_empty());
                    let machine_count = machines.clone().count();
                    let next = machines.clone().nth(self.read_count as usize % machine_count);
                    self.machine = next.expect("a cluster has machines");
                    return;
                }
                Err(WatchEnd::Interrupted(Interruption::Compacted(Compacted {
                    oldest_revision,
                }))) => {
                    let (start, previous_end) =
                        (EventId { revision: oldest_revision, number: 0 }, watch.next_id());
                    self.subscription = subscribe(watch.range().clone(), start, self.batching);
                    self.parts.push(Part { start, events: Vec::new(), previous_end });
                }
                Err(WatchEnd::Unavailable) => return,
                Err(end) => panic!("a watch with enough memory has ended: {end:?}"),
            }
            if !self.subscription.is_behind(store, u64::MAX) {
                break;
            }
        }
        self.read_count += 1;
        if self.read_count.is_multiple_of(READS_PER_MACHINE) {
            self.move_to_next_machine(view.plan());
        }
    }

    fn move_to_next_machine(&mut self, plan: &Plan) {
        let machines = plan.machines_of(plan.cluster_of(self.machine));
        let next = machines.cycle().skip_while(|it| *it != self.machine).nth(1);
        self.machine = next.expect("the machine belongs to its cluster");
    }
}

fn subscribe(range: KeyRange, start: EventId, batching: Batching) -> Subscription {
    let options = WatchOptions { batching, wants_previous_record: true, ..WatchOptions::default() };
    Subscription::new(Arc::new(StoreOnly), Watch::starting_at(range, start), options, Time(0))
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
    struct ViewWithoutProcesses(Plan);

    impl View<Kv> for ViewWithoutProcesses {
        fn plan(&self) -> &Plan {
            &self.0
        }

        fn node_id(&self, _: Machine) -> NodeId {
            NodeId(0)
        }

        fn replica(&self, _: Machine) -> Option<&Replica<ObservedState<Kv>>> {
            None
        }

        fn disk(&self, _: Machine) -> &MachineDisk {
            unreachable!("watches read no disk")
        }

        fn storage_stats(&self, _: Machine) -> Option<StorageStats> {
            None
        }

        fn waiting_input_count(&self, _: Machine) -> usize {
            0
        }
    }

    /// Regression: if the second cluster restored a snapshot before the first had applied anything,
    /// the watches used to start on the second cluster, where they saw hardly any changes.
    #[test]
    fn watches_begin_in_the_first_cluster() {
        let view = ViewWithoutProcesses(Plan { clusters: 2, voters: 1, ..Plan::default() });
        let mut watches = Watches::default();
        watches.on_store_changed(Machine(1), &view);
        assert!(watches.watches.is_empty());
        watches.on_store_changed(Machine(0), &view);
        assert!(watches.watches.iter().all(|open| open.machine == Machine(0)));
        assert_eq!(watches.watches.len(), 5);
    }
}

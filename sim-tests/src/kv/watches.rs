//! Checks rule I24: a watch returns every change of its keys once and in order, whichever nodes
//! serve it.
//!
//! A few watches are open during each run. They read the stores of all machines in turn, including
//! stores that lag behind or were restored from a snapshot. At the end, their events are compared
//! with those of a reference store. If a node has already compacted the changes that a watch needs
//! next, the watch continues with the oldest remaining change.

use kv_service::key_range::KeyRange;
use kv_service::request::{Event, EventId};
use kv_service::store::Compacted;
use kv_service::watch::Watch;

use super::Inconsistency;
use super::app::Kv;
use crate::observers::View;
use crate::plan::{Cluster, Machine, Plan};

/// After this many reads, a watch continues on the next machine, as if its client had reconnected.
const READS_PER_MACHINE: u32 = 50;

/// The watches of a run. They follow the first cluster.
#[derive(Default)]
pub(super) struct Watches {
    watches: Vec<Followed>,
}

/// A watch and what it has returned.
struct Followed {
    watch: Watch,
    machine: Machine,
    reads: u32,
    /// The returned events. A new part begins whenever the watch has to skip compacted changes.
    parts: Vec<Part>,
}

/// Events without a gap.
struct Part {
    from: EventId,
    events: Vec<Event>,
    /// Where the previous part ended: the position that a node reported as compacted.
    last_end: EventId,
}

impl Watches {
    /// Lets the watches on this machine read its store, which may have changed.
    pub fn store_changed(&mut self, machine: Machine, view: &dyn View<Kv>) {
        if view.plan().cluster_of(machine) != Cluster(0) {
            return;
        }
        if self.watches.is_empty() {
            let ranges =
                [KeyRange::default(), KeyRange::with_prefix(b"k1"), KeyRange::of_key(b"k0")];
            let begin = EventId::default();
            self.watches = ranges
                .into_iter()
                .map(|range| Followed {
                    watch: Watch::from(range, begin),
                    machine,
                    reads: 0,
                    parts: vec![Part { from: begin, events: Vec::new(), last_end: begin }],
                })
                .collect();
        }
        for followed in self.watches.iter_mut().filter(|followed| followed.machine == machine) {
            followed.read(view);
        }
    }

    /// Moves the watches on this machine to the next machine, because the process ended or is
    /// paused.
    pub fn machine_failed(&mut self, machine: Machine, plan: &Plan) {
        for followed in self.watches.iter_mut().filter(|followed| followed.machine == machine) {
            followed.reconnect(plan);
        }
    }

    /// Compares all events with the correct ones.
    pub fn check(&self, expected: &[Event]) -> Result<(), Inconsistency> {
        for Followed { watch, parts, .. } in &self.watches {
            let ends = parts.iter().skip(1).map(|next| next.last_end).chain([watch.next()]);
            for (Part { from, events, .. }, end) in parts.iter().zip(ends) {
                let is_included = |event: &&Event| {
                    *from <= event.id && event.id < end && watch.range().contains(&event.key)
                };
                let correct: Vec<&Event> = expected.iter().filter(is_included).collect();
                if events.iter().ne(correct.iter().copied()) {
                    let what = format!(
                        "a watch of {:?} from {from} to {end} returned {events:?}, expected {correct:?}",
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

impl Followed {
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
                Err(Compacted { oldest }) => {
                    let (from, last_end) =
                        (EventId { revision: oldest, number: 0 }, self.watch.next());
                    self.watch = Watch::from(self.watch.range().clone(), from);
                    self.parts.push(Part { from, events: Vec::new(), last_end });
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
        let machines = plan.machines_of(Cluster(0)).count() as u8;
        self.machine = Machine((self.machine.0 + 1) % machines);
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

    /// A view of a world in which no process runs.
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
    fn watches_follow_only_the_first_cluster() {
        let view = Stopped(Plan { clusters: 2, voters: 1, ..Plan::default() });
        let mut watches = Watches::default();
        watches.store_changed(Machine(1), &view);
        assert!(watches.watches.is_empty());
        watches.store_changed(Machine(0), &view);
        assert!(watches.watches.iter().all(|followed| followed.machine == Machine(0)));
        assert_eq!(watches.watches.len(), 3);
    }
}

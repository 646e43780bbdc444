//! Checks rule I24: a watch returns every change of its keys once and in order, whichever nodes
//! serve it.
//!
//! A few watches are open during each run. They read the stores of all machines in turn, including
//! stores that lag behind or were restored from a snapshot. At the end, the returned events are
//! compared with those of a reference store (a simple model of the real one). If a node has already
//! compacted (discarded) the changes that a watch needs next, the watch continues with the oldest
//! remaining change.
//!
//! Watches are registered and woken as in the server. While faults strike, the dispatcher and the
//! watches are often late, so that they meet compactions, moves and restores.
//!
//! A watch whose keys all lie in one slot (a group of keys that move together) follows the slot
//! from cluster to cluster, and has to return the changes made in each cluster. A watch of several
//! slots stays in the first cluster, and returns only the changes made there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Wake;
use std::time::Duration;

use kv_api::key_range::KeyRange;
use kv_api::keys::{Event, EventId};
use kv_api::transaction::routing_key;
use kv_service::call::view::Viewer;
use kv_service::reference::Records;
use kv_service::rights::Principal;
use kv_service::store::Compacted;
use kv_service::store::shared::SharedStore;
use kv_service::watch::batching::Batching;
use kv_service::watch::registry::{
    WatchDispatcher, WatchRegistration, Watches as Registry, gets_changes,
};
use kv_service::watch::subscription::{Subscription, WatchEnd, WatchOptions, WatchStep};
use kv_service::watch::{Interruption, Watch};
use raft_core::types::Time;

use super::app::Kv;
use super::sharding::cluster_of;
use super::{Inconsistency, old_reads};
use crate::observers::View;
use crate::plan::{Cluster, Machine, Plan};
use crate::rng::Rng;

/// After this many reads, a watch continues on the next machine, as if its client had reconnected.
const READS_PER_MACHINE: u32 = 50;

const POLLS_PER_OLD_READ: u64 = 500;

/// The watches of a run. They begin in the first cluster.
#[derive(Default)]
pub(super) struct Watches {
    watches: Vec<OpenWatch>,
    servers: BTreeMap<Machine, Server>,
}

/// What a process has for its watches.
struct Server {
    registry: Arc<Registry>,
    dispatcher: WatchDispatcher,
    store_changed: Arc<Flag>,
    rng: Rng,
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Flag {
    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A watch and what it has returned.
struct OpenWatch {
    /// The position, from which the next subscription begins.
    watch: Watch,
    /// `None` until the watch is registered on `machine`.
    subscription: Option<(Subscription, Arc<Flag>)>,
    batching: Batching,
    machine: Machine,
    read_count: u32,
    /// Whether it begins to read only when the faults are over, far behind in the history.
    is_sleepy: bool,
    /// Whether the watch has returned events and then moved to another cluster.
    has_followed_key: bool,
    /// The returned events. A new `Part` begins whenever the watch skips compacted changes.
    parts: Vec<Part>,
}

/// A sequence of events that a watch has returned without skipping any.
struct Part {
    start: EventId,
    events: Vec<Event>,
    /// Where the previous `Part` ended: the id of the first change that the watch had to skip
    /// because the change was compacted.
    previous_end: EventId,
}

impl Watches {
    /// Lets the dispatcher and the watches on this machine run. The first call for a machine of the
    /// first cluster opens the watches.
    pub fn poll(&mut self, now: Time, machine: Machine, view: &dyn View<Kv>) {
        if self.watches.is_empty() && view.plan().cluster_of(machine) == Cluster(0) {
            let mut ranges =
                vec![KeyRange::default(), KeyRange::with_prefix(b"k1"), KeyRange::of_key(b"k0")];
            if 1 < view.plan().clusters {
                ranges.extend([KeyRange::of_key(b"k1"), KeyRange::with_prefix(b"{t}")]);
            }
            let (start, sleepy_range) = (EventId::default(), KeyRange::of_key(b"{t}r0"));
            ranges.push(sleepy_range.clone());
            self.watches = ranges
                .into_iter()
                .zip([Batching::Revisions, Batching::Events].into_iter().cycle())
                .map(|(range, batching)| OpenWatch {
                    is_sleepy: range == sleepy_range,
                    watch: Watch::starting_at(range, start),
                    subscription: None,
                    batching,
                    machine,
                    read_count: 0,
                    has_followed_key: false,
                    parts: vec![Part { start, events: Vec::new(), previous_end: start }],
                })
                .collect();
        }
        let Some(replica) = view.replica(machine) else { return };
        let (store, plan) = (replica.state().inner(), view.plan());
        let server = self.servers.entry(machine).or_insert_with(|| Server::new(store, plan, now));
        if server.rng.below(POLLS_PER_OLD_READ) == 0 {
            old_reads::check(&store.view(), &mut server.rng);
        }
        let may_be_late = now < Time(0) + plan.fault_phase;
        let mut is_late = || may_be_late && server.rng.below(3) == 0;
        if !is_late() {
            // The lag is on the node's own clock.
            let heard_at = replica.raft().last_contact().unwrap_or_default();
            let gets_changes = gets_changes(heard_at, replica.raft().leader(), replica.lag());
            match server.store_changed.take() {
                true => server.dispatcher.on_changes(now, store),
                false => server.dispatcher.on_idle(now, gets_changes),
            }
        }
        for open in self.watches.iter_mut().filter(|open| open.machine == machine) {
            if !(is_late() || may_be_late && open.is_sleepy) {
                open.read_events(&server.registry, store, plan);
            }
        }
        if !may_be_late {
            // No later call may come, and copies of the history would keep dead values on the disk.
            server.dispatcher.on_idle(now + Duration::from_secs(60), true);
        }
    }

    /// A new process has a new store.
    pub fn on_started(&mut self, machine: Machine) {
        self.servers.remove(&machine);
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
        for OpenWatch { watch, parts, .. } in &self.watches {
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

impl Server {
    fn new(store: &SharedStore, plan: &Plan, now: Time) -> Server {
        let (registry, store_changed) = (Arc::<Registry>::default(), Arc::<Flag>::default());
        // The copies of the history in the registry must not keep the store alive.
        let (listener, flag) = (Arc::downgrade(&registry), Arc::clone(&store_changed));
        store.set_listener(move |notice| {
            if listener.upgrade().is_some_and(|it| it.on_store_notice(notice, 0, 0)) {
                flag.wake_by_ref();
            }
        });
        let dispatcher = WatchDispatcher::new(Arc::clone(&registry), store);
        Server {
            registry,
            dispatcher,
            store_changed,
            rng: Rng::stream(plan.seed, "watches", now.0),
        }
    }
}

impl OpenWatch {
    /// Reads if the watch is new or was woken, and sometimes without a reason, as servers do.
    fn read_events(&mut self, registry: &Arc<Registry>, store: &SharedStore, plan: &Plan) {
        self.read_count += 1;
        let mut must_move = self.read_count.is_multiple_of(READS_PER_MACHINE);
        let mut is_due = self.read_count.is_multiple_of(4);
        while self.subscription.as_ref().is_none_or(|(_, woken)| woken.take()) || is_due {
            is_due = false;
            let (subscription, _) = self
                .subscription
                .get_or_insert_with(|| subscribe(registry, self.watch.clone(), self.batching));
            // A server skips only when a watch is far behind, but a skip is right at any time.
            if self.read_count.is_multiple_of(3) {
                subscription.skip_other_keys(store);
            }
            let mut step = subscription.step(Time(0), store, u64::MAX, |_| true);
            if step == Ok(WatchStep::Skip) {
                subscription.skip_other_keys(store);
            }
            if step == Ok(WatchStep::ReadRevision) {
                subscription.read_revision(store).expect("the store has not changed");
                step = subscription.step(Time(0), store, u64::MAX, |_| true);
            }
            self.watch = subscription.watch().clone();
            match step {
                Ok(WatchStep::Send(mut events)) => {
                    if events.load(store.values()).is_err() {
                        self.watch = Watch::starting_at(self.watch.range().clone(), events[0].id);
                        must_move = true;
                        break;
                    }
                    let segment = self.parts.last_mut().expect("a watch has at least one segment");
                    segment.events.extend(events);
                }
                Ok(_) => {}
                Err(WatchEnd::Interrupted(Interruption::Moved)) => {
                    return self.follow_key(store, plan);
                }
                Err(WatchEnd::Interrupted(Interruption::Compacted(Compacted {
                    oldest_revision,
                }))) => {
                    let (start, previous_end) =
                        (EventId { revision: oldest_revision, number: 0 }, self.watch.next_id());
                    self.watch = Watch::starting_at(self.watch.range().clone(), start);
                    self.subscription = None;
                    self.parts.push(Part { start, events: Vec::new(), previous_end });
                }
                Err(WatchEnd::Unavailable) => {
                    must_move = true;
                    break;
                }
                Err(end) => panic!("a watch with enough memory has ended: {end:?}"),
            }
        }
        if must_move {
            self.move_to_next_machine(plan);
        }
    }

    fn follow_key(&mut self, store: &SharedStore, plan: &Plan) {
        let ownership = store.ownership().expect("only a shard map moves keys");
        let key = routing_key(self.watch.range()).expect("the keys are in one slot");
        let (owner, _) = ownership.owner(ownership.shard_map().slot(key));
        let machines = plan.machines_of(cluster_of(&owner.id));
        self.has_followed_key |= self.parts.iter().any(|segment| !segment.events.is_empty());
        let next = machines.clone().nth(self.read_count as usize % machines.count());
        (self.machine, self.subscription) = (next.expect("a cluster has machines"), None);
    }

    fn move_to_next_machine(&mut self, plan: &Plan) {
        let machines = plan.machines_of(plan.cluster_of(self.machine));
        let next = machines.cycle().skip_while(|it| *it != self.machine).nth(1);
        (self.machine, self.subscription) =
            (next.expect("the machine belongs to its cluster"), None);
    }
}

fn subscribe(
    registry: &Arc<Registry>,
    watch: Watch,
    batching: Batching,
) -> (Subscription, Arc<Flag>) {
    let options = WatchOptions { batching, wants_previous_record: true, ..WatchOptions::default() };
    let (woken, range) = (Arc::<Flag>::default(), watch.range().clone());
    let source = WatchRegistration::new(Arc::clone(registry), range, Arc::clone(&woken).into());
    let viewer = Viewer { user: Principal::Trusted, ..Viewer::default() };
    (Subscription::new(viewer, Arc::new(source), watch, options, Time(0)), woken)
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
        watches.poll(Time(0), Machine(1), &view);
        assert!(watches.watches.is_empty());
        watches.poll(Time(0), Machine(0), &view);
        assert!(watches.watches.iter().all(|open| open.machine == Machine(0)));
        assert_eq!(watches.watches.len(), 6);
    }
}

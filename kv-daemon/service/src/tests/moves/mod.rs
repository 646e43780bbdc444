//! Tests of moving slots (groups of keys) between clusters. Three clusters, `a`, `b` and `c`, share
//! a shard map of 4 slots. Each has a real store and a real importer, which fetches slots from the
//! other clusters. At first `a` owns all slots. Time passes only when a test says so or an importer
//! waits. After every command, the tests check that the store can be restored from its snapshot.

mod model;
mod scenarios;

use std::time::Duration;

use carp::{Change, Member, ShardMap, SlotBits, SlotState};
use kv_api::keys::{EventId, Expiry, Record};
use kv_api::transaction::Operation;
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, Term, Time};

use super::ownership::{set_map_command, to_cluster_name};
use super::snapshot::{collect_pieces, position_at, restore};
use super::*;
use crate::sharding::importer::{BatchSizes, Importer, Input, Step};
use crate::sharding::{Report, ShardAnswer, ShardRequest};
use crate::store::command::CommandEncoding;
use crate::store::command::encode_compact;
use crate::store::moves::MoveCommand;
use crate::store::shared::SharedStore;
use crate::store::{LeaseCommand, Store};
use crate::watch::{Interruption, Watch};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// A cluster is identified by its index in `NAMES`.
const A: usize = 0;
const B: usize = 1;

/// These sizes are so small that a piece (one batch of copied data) holds only two or three keys.
const TINY_BATCH_SIZES: BatchSizes = BatchSizes { slots_per_move: 2, piece_bytes: 80 };

/// A cluster, represented by its leader alone.
struct Cluster {
    store: SharedStore,
    /// The index of the last log entry that was applied.
    applied_index: usize,
    importer: Importer,
    /// The result of the importer's last step.
    last_step_result: Input,
}

struct Clusters {
    all: [Cluster; 3],
    now: Time,
}

impl Clusters {
    fn new() -> Clusters {
        let members = vec![Member::new(to_cluster_name("a"), Vec::new())];
        let map = ShardMap::with_members("kv", SlotBits::new(2).unwrap(), 0, members).unwrap();
        let all = NAMES.map(|name| {
            let (mut store, importer) = (SharedStore::new(), Importer::new(TINY_BATCH_SIZES));
            store.apply(position_at(1), &set_map_command(name, &map));
            Cluster { store, applied_index: 1, importer, last_step_result: Input::Done }
        });
        Clusters { all, now: Time::default() }
    }

    /// A clone of a cluster's store.
    fn store_view(&self, cluster: usize) -> Store {
        self.all[cluster].store.view()
    }

    fn map(&self, cluster: usize) -> ShardMap {
        self.store_view(cluster).ownership().unwrap().shard_map().clone()
    }

    fn slot_state(&self, cluster: usize, key: &str) -> SlotState {
        self.store_view(cluster).ownership().unwrap().state_of_key(key.as_bytes())
    }

    /// The cluster that serves a key. Checks that no other cluster serves it too.
    fn owner(&self, key: &str) -> Option<usize> {
        let mut owners = (0..3).filter(|cluster| self.slot_state(*cluster, key).serves_reads());
        let owner = owners.next();
        assert_eq!(owners.next(), None, "{key} is also served by {owner:?}");
        owner
    }

    fn get_record(&self, cluster: usize, key: &str) -> Option<Record> {
        self.store_view(cluster).get(key.as_bytes()).expect("the cluster serves the key")
    }

    fn apply(&mut self, cluster: usize, command: &Bytes) -> Reply {
        let Cluster { store, applied_index, .. } = &mut self.all[cluster];
        *applied_index += 1;
        let reply = store.apply(position_at(*applied_index), command);
        let mut restored = SharedStore::new();
        restore(&mut restored, &collect_pieces(store.snapshot())).unwrap();
        assert_eq!(restored.view(), store.view());
        reply
    }

    /// Changes the map in `a`, which is the coordinator (the cluster that makes all map changes).
    fn change_map(&mut self, change: impl FnOnce(&mut ShardMap)) {
        let mut map = self.map(A);
        change(&mut map);
        assert!(matches!(self.apply(A, &set_map_command("a", &map)), Reply::MapSet { .. }));
    }

    /// Plans the slot moves that `change` requires, and enters them in the map. Does nothing if the
    /// change is not possible.
    fn start_plan(&mut self, change: Change) {
        self.change_map(|map| _ = map.plan(change).and_then(|plan| map.start_plan(&plan)));
    }

    /// Plans to move all slots from `a` to `b`.
    fn plan_move_from_a_to_b(&mut self) {
        self.start_plan(Change::Add(Member::new(to_cluster_name("b"), Vec::new())));
        self.start_plan(Change::Drain(to_cluster_name("a")));
        self.sync_map(B);
    }

    /// Makes a cluster fetch a report from each other cluster. A report describes that cluster's
    /// slots and map. If the cluster can derive a newer map from the reports, it installs that map.
    fn sync_map(&mut self, cluster: usize) {
        let ownership = self.all[cluster].store.ownership().unwrap();
        let request = ShardRequest::Report { known_epoch: ownership.shard_map().epoch() };
        let report_of = |other| match request.read(&self.store_view(other)) {
            Ok(ShardAnswer::Report(Some(report))) => *report,
            answer => panic!("{answer:?}"),
        };
        let reports = Vec::from_iter((0..3).filter(|other| *other != cluster).map(report_of));
        if let Some(map) = Report::next_map(&ownership, &reports) {
            assert!(matches!(
                self.apply(cluster, &set_map_command(NAMES[cluster], &map)),
                Reply::MapSet { .. }
            ));
        }
    }

    /// Asks the importer of a cluster for its next step. Unless the caller stores a result in
    /// `last_step_result`, the importer is told next time that this step failed.
    fn next_step(&mut self, cluster: usize) -> Step {
        let Cluster { store, importer, last_step_result, .. } = &mut self.all[cluster];
        importer.step(self.now, &store.view(), std::mem::replace(last_step_result, Input::Failed))
    }

    fn execute_step(&mut self, cluster: usize, step: Step) -> Input {
        match step {
            Step::Propose(command) => _ = self.apply(cluster, &command),
            Step::Wait(duration) => self.now = self.now + duration,
            Step::Ask(member, request) => {
                let source = NAMES.iter().position(|name| *name == member.id.as_str()).unwrap();
                let ShardRequest::Export(move_id, export_step) = request else {
                    return Input::Answered(request.read(&self.store_view(source)).unwrap());
                };
                let reply = self.apply(source, &MoveCommand::Export(move_id, export_step).encode());
                let Reply::ExportStep(state) = reply else { panic!("{reply:?}") };
                return Input::Answered(ShardAnswer::Export(state));
            }
        }
        Input::Done
    }

    fn run_importer_step(&mut self, cluster: usize) {
        let step = self.next_step(cluster);
        self.all[cluster].last_step_result = self.execute_step(cluster, step);
    }

    /// Runs the importer of `b` until the slot of `key` is in `state` in the given cluster.
    #[track_caller]
    fn import_until(&mut self, cluster: usize, key: &str, state: SlotState) {
        for _ in 0..1000 {
            if self.slot_state(cluster, key) == state {
                return;
            }
            self.run_importer_step(B);
        }
        panic!("{key} does not become {state:?}: {:?}", self.store_view(B).import_totals());
    }

    /// Advances the time by `elapsed`, then applies the maintenance commands that are due in the
    /// given cluster.
    fn run_upkeep(&mut self, cluster: usize, elapsed: Duration) {
        self.now = self.now + elapsed;
        let Cluster { store, applied_index, .. } = &self.all[cluster];
        for command in
            UPKEEP.due_commands(store, || self.now, Term(1), Index(*applied_index as u64))
        {
            self.apply(cluster, &command);
        }
    }

    /// Runs all clusters until all moves have ended and the old owners have dropped the moved keys.
    #[track_caller]
    fn finish_moves(&mut self) {
        for cluster in (0..3).cycle().take(600) {
            self.sync_map(cluster);
            (0..4).for_each(|_| self.run_importer_step(cluster));
            if self.store_view(cluster).has_keys_to_drop() {
                self.apply(cluster, &MoveCommand::DropKeys.encode());
            }
            let is_idle = |cluster| {
                let ownership = self.store_view(cluster).ownership().unwrap().clone();
                let idle_states = [SlotState::Serving, SlotState::Elsewhere];
                idle_states.map(|state| ownership.slot_count_in(state)).iter().sum::<usize>() == 4
            };
            if self.map(A).slots_to_move() == 0 && (0..3).all(is_idle) {
                return;
            }
        }
        panic!("the moves do not end: {:?}", self.store_view(B).import_totals());
    }
}

fn put_with_expiry(key: &str, value: &str, expiry: Expiry) -> Bytes {
    let put = Operation::Put { key: bytes(key), value: bytes(value) };
    let then = vec![put, Operation::Expire { key: bytes(key), expiry }];
    Command { then, ..Command::default() }.encode()
}

fn grant_command(id: u64, key: &str) -> Bytes {
    LeaseCommand::Grant { id, ttl_ms: 10_000, key: bytes(key) }.encode()
}

fn watch_from(prefix: &str, revision: u64) -> Watch {
    Watch::starting_at(KeyRange::with_prefix(prefix.as_bytes()), EventId { revision, number: 0 })
}

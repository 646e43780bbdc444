//! Tests of moving slots (groups of keys) between clusters. Three clusters, `a`, `b` and `c`, share
//! a shard map of 4 slots. Each has a real store and a real importer, which fetches slots from the
//! other clusters. At first `a` owns all slots. Time passes only when a test says so or an importer
//! waits. After every command, the store has to be restorable from its snapshot.

mod model;
mod scenarios;

use std::time::Duration;

use carp::{Change, Member, ShardMap, SlotBits, SlotState};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, Term, Time};

use super::ownership::{id, set_map};
use super::snapshot::{at, pieces, restore};
use super::*;
use crate::request::{EventId, Expiry, Record};
use crate::sharding::importer::{Importer, Input, Sizes, Step};
use crate::sharding::{Report, ShardAnswer, ShardRequest};
use crate::store::command::{Operation, encode_compact};
use crate::store::moves::MoveCommand;
use crate::store::shared::SharedStore;
use crate::store::{LeaseCommand, Store};
use crate::watch::{Interruption, Watch};

const NAMES: [&str; 3] = ["a", "b", "c"];
const A: usize = 0;
const B: usize = 1;

/// So small that a piece (one batch of copied data) holds only two or three keys.
const SIZES: Sizes = Sizes { slots_per_move: 2, piece_bytes: 80 };

/// A cluster, represented by its leader alone.
struct Cluster {
    store: SharedStore,
    /// The index of the last log entry that was applied.
    index: usize,
    importer: Importer,
    /// The result of the importer's last step.
    input: Input,
}

struct Clusters {
    all: [Cluster; 3],
    now: Time,
}

impl Clusters {
    fn new() -> Clusters {
        let members = vec![Member::new(id("a"), Vec::new())];
        let map = ShardMap::with_members("kv", SlotBits::new(2).unwrap(), 0, members).unwrap();
        let all = NAMES.map(|name| {
            let (mut store, importer) = (SharedStore::new(), Importer::new(SIZES));
            store.apply(at(1), &set_map(name, &map));
            Cluster { store, index: 1, importer, input: Input::Done }
        });
        Clusters { all, now: Time::default() }
    }

    /// A clone of a cluster's store. Here and below, `who` is the cluster's index in `NAMES`.
    fn view(&self, who: usize) -> Store {
        self.all[who].store.view()
    }

    fn map(&self, who: usize) -> ShardMap {
        self.view(who).ownership().unwrap().shard_map().clone()
    }

    fn state(&self, who: usize, key: &str) -> SlotState {
        self.view(who).ownership().unwrap().state_of_key(key.as_bytes())
    }

    /// The cluster that serves a key. Checks that no other cluster serves it too.
    fn owner(&self, key: &str) -> Option<usize> {
        let mut owners = (0..3).filter(|who| self.state(*who, key).is_served());
        let owner = owners.next();
        assert_eq!(owners.next(), None, "{key} is also served by {owner:?}");
        owner
    }

    fn record(&self, who: usize, key: &str) -> Option<Record> {
        self.view(who).get(key.as_bytes()).expect("the cluster serves the key")
    }

    fn apply(&mut self, who: usize, command: &Bytes) -> Reply {
        let Cluster { store, index, .. } = &mut self.all[who];
        *index += 1;
        let reply = store.apply(at(*index), command);
        let mut restored = SharedStore::new();
        restore(&mut restored, &pieces(store.snapshot())).unwrap();
        assert_eq!(restored.view(), store.view());
        reply
    }

    /// Changes the map at the coordinator, which is always `a`.
    fn change_map(&mut self, change: impl FnOnce(&mut ShardMap)) {
        let mut map = self.map(A);
        change(&mut map);
        assert!(matches!(self.apply(A, &set_map("a", &map)), Reply::MapSet { .. }));
    }

    /// Starts the plan for a change of the map. Does nothing if the change is not possible.
    fn plan(&mut self, change: Change) {
        self.change_map(|map| _ = map.plan(change).and_then(|plan| map.start_plan(&plan)));
    }

    /// Plans to move all slots from `a` to `b`.
    fn drain_a(&mut self) {
        self.plan(Change::Add(Member::new(id("b"), Vec::new())));
        self.plan(Change::Drain(id("a")));
        self.sync_map(B);
    }

    /// Cluster `who` fetches the sharding reports of the other clusters. If they lead to a newer
    /// shard map, it installs that map.
    fn sync_map(&mut self, who: usize) {
        let ownership = self.all[who].store.ownership().unwrap();
        let request = ShardRequest::Report { known: ownership.shard_map().epoch() };
        let report = |other| match request.read(&self.view(other)) {
            Ok(ShardAnswer::Report(Some(report))) => *report,
            answer => panic!("{answer:?}"),
        };
        let reports = Vec::from_iter((0..3).filter(|other| *other != who).map(report));
        if let Some(map) = Report::next_map(&ownership, &reports) {
            assert!(matches!(self.apply(who, &set_map(NAMES[who], &map)), Reply::MapSet { .. }));
        }
    }

    /// Asks the importer of a cluster for its next step. Unless the caller stores a result in
    /// `input`, the importer is told next time that this step failed.
    fn decide(&mut self, who: usize) -> Step {
        let Cluster { store, importer, input, .. } = &mut self.all[who];
        importer.step(self.now, &store.view(), std::mem::replace(input, Input::Failed))
    }

    fn carry_out(&mut self, who: usize, step: Step) -> Input {
        match step {
            Step::Propose(command) => _ = self.apply(who, &command),
            Step::Wait(time) => self.now = self.now + time,
            Step::Ask(member, request) => {
                let source = NAMES.iter().position(|name| *name == member.id.as_str()).unwrap();
                let ShardRequest::Export(id, step) = request else {
                    return Input::Answered(request.read(&self.view(source)).unwrap());
                };
                let reply = self.apply(source, &MoveCommand::Export(id, step).encode());
                let Reply::Export(state) = reply else { panic!("{reply:?}") };
                return Input::Answered(ShardAnswer::Export(state));
            }
        }
        Input::Done
    }

    fn step(&mut self, who: usize) {
        let step = self.decide(who);
        self.all[who].input = self.carry_out(who, step);
    }

    /// Runs the importer of `b` until the slot of `key` is in `state` in cluster `who`.
    #[track_caller]
    fn import_until(&mut self, who: usize, key: &str, state: SlotState) {
        for _ in 0..1000 {
            if self.state(who, key) == state {
                return;
            }
            self.step(B);
        }
        panic!("{key} does not become {state:?}: {:?}", self.view(B).import_totals());
    }

    /// Advances the time by `after`, then applies the maintenance commands that are due in cluster
    /// `who`.
    fn upkeep(&mut self, who: usize, after: Duration) {
        self.now = self.now + after;
        let Cluster { store, index, .. } = &self.all[who];
        for command in UPKEEP.due(store, || self.now, Term(1), Index(*index as u64)) {
            self.apply(who, &command);
        }
    }

    /// Runs all clusters until all moves have ended and the keys left behind are dropped.
    #[track_caller]
    fn finish(&mut self) {
        for who in (0..3).cycle().take(600) {
            self.sync_map(who);
            (0..4).for_each(|_| self.step(who));
            if self.view(who).has_keys_to_drop() {
                self.apply(who, &MoveCommand::Drop.encode());
            }
            let is_idle = |who| {
                let ownership = self.view(who).ownership().unwrap().clone();
                let idle_states = [SlotState::Serving, SlotState::Elsewhere];
                idle_states.map(|state| ownership.count(state)).iter().sum::<usize>() == 4
            };
            if self.map(A).slots_left() == 0 && (0..3).all(is_idle) {
                return;
            }
        }
        panic!("the moves do not end: {:?}", self.view(B).import_totals());
    }
}

fn put_with(key: &str, value: &str, expiry: Expiry) -> Bytes {
    let put = Operation::Put { key: bytes(key), value: bytes(value) };
    let then = vec![put, Operation::Expire { key: bytes(key), expiry }];
    Command { then, ..Command::default() }.encode()
}

fn grant(id: u64, key: &str) -> Bytes {
    LeaseCommand::Grant { id, ttl_ms: 10_000, key: bytes(key) }.encode()
}

fn watch_from(prefix: &str, revision: u64) -> Watch {
    Watch::from(KeyRange::with_prefix(prefix.as_bytes()), EventId { revision, number: 0 })
}

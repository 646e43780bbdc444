//! Runs random writes, truncations, snapshots, restarts and crashes, and compares the recovered log
//! with a model.

use crate::wal_support::{
    Model, at, entry, formed_disk, formed_model, leader_snapshot, membership, open, write,
};
use proptest::prelude::*;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::{FileRemover, Storage};
use raft_core::types::{HardState, Index, NodeId, Term};
use raft_core::write::{SnapshotWrite, Write};

#[derive(Clone, Debug)]
pub enum Action {
    /// Writes one batch of `writes` writes, each with `entries` entries of `length` bytes.
    Append { writes: u64, entries: u64, length: usize },
    /// Writes a higher term and entries of that term.
    NewTerm { entries: u64 },
    /// Replaces the last entries by the same number of entries of a higher term.
    ReplaceLastEntries { entries: u64 },
    /// Takes a snapshot that ends `below` entries before the end of the log.
    Snapshot { below: u64 },
    /// Installs a snapshot from the leader that ends `above` entries past the end of the log.
    Install { above: u64 },
    /// Writes an empty batch, as an idle node does.
    EmptyBatch,
    /// Creates the next segment before it is needed.
    NextSegment,
    /// Removes files that are not needed any more.
    Remove,
    /// Restarts the process between two writes.
    Restart,
    /// The machine loses power between two writes. `crash_seed` chooses which unsynced
    /// changes survive.
    Crash { crash_seed: u64 },
    /// The machine loses power during an append, after `operations` disk operations.
    CrashDuringAppend { operations: u64, crash_seed: u64 },
}

pub fn actions() -> impl Strategy<Value = Vec<Action>> {
    let length = prop_oneof![0..200_usize, 200..3000_usize, 3000..50_000_usize];
    let action = prop_oneof![
        5 => (1..4_u64, 1..4_u64, length)
            .prop_map(|(writes, entries, length)| Action::Append { writes, entries, length }),
        2 => (0..3_u64).prop_map(|entries| Action::NewTerm { entries }),
        2 => (1..5_u64).prop_map(|entries| Action::ReplaceLastEntries { entries }),
        2 => (0..4_u64).prop_map(|below| Action::Snapshot { below }),
        1 => (1..20_u64).prop_map(|above| Action::Install { above }),
        1 => Just(Action::EmptyBatch),
        1 => Just(Action::NextSegment),
        1 => Just(Action::Remove),
        1 => Just(Action::Restart),
        1 => any::<u64>().prop_map(|crash_seed| Action::Crash { crash_seed }),
        2 => (0..12_u64, any::<u64>())
            .prop_map(|(operations, crash_seed)| Action::CrashDuringAppend { operations, crash_seed }),
    ];
    prop::collection::vec(action, 1..40)
}

/// The storage under test, and the expected state.
struct World {
    disk: SimulatedDisk,
    storage: Option<Storage>,
    model: Model,
    /// The id of the latest write.
    last_write_id: u64,
}

impl World {
    fn new() -> World {
        let mut world =
            World { disk: formed_disk(), storage: None, model: formed_model(), last_write_id: 0 };
        world.start();
        world
    }

    fn start(&mut self) {
        self.storage = None;
        let (storage, recovered) =
            open(&self.disk).unwrap_or_else(|error| panic!("the log cannot be opened: {error}"));
        assert_eq!(self.model.compare(&recovered), Ok(()));
        self.storage = Some(storage);
        self.last_write_id = 0;
    }

    fn storage(&mut self) -> &mut Storage {
        self.storage.as_mut().expect("the storage is open")
    }

    fn write(&mut self, writes: &[Write]) {
        self.storage().write(writes).expect("the disk works");
        writes.iter().for_each(|write| self.model.apply(write));
    }

    /// A write of `entries` entries of this term after the index `last`.
    fn next_write(&mut self, term: u64, last: u64, entries: u64, length: usize) -> Write {
        self.last_write_id += 1;
        let entries = (last + 1..=last + entries).map(|index| entry(index, term, length));
        Write { entries: entries.collect(), ..write(self.last_write_id) }
    }

    fn vote_in_next_term(&self) -> HardState {
        HardState {
            term: self.model.hard_state.term.next(),
            vote: Some(NodeId(self.last_write_id)),
        }
    }

    fn act(&mut self, action: Action) {
        let (Term(term), last) = (self.model.hard_state.term, self.model.last.index.0);
        match action {
            Action::Append { writes, entries, length } => {
                let write =
                    |number| self.next_write(term, last + number * entries, entries, length);
                let writes: Vec<Write> = (0..writes).map(write).collect();
                self.write(&writes);
            }
            Action::NewTerm { entries } => {
                let hard_state = Some(self.vote_in_next_term());
                let next = self.next_write(term + 1, last, entries, 20);
                self.write(&[Write { hard_state, ..next }]);
            }
            Action::ReplaceLastEntries { entries } => {
                let snapshot_index =
                    self.model.snapshot.as_ref().map_or(1, |meta| meta.position.index.0);
                let first = (last + 1).saturating_sub(entries).max(snapshot_index + 1);
                // The entries to replace must be in the log.
                if self.model.log.first().is_none_or(|oldest| first <= oldest.index().0) {
                    return;
                }
                let (hard_state, truncate_from) =
                    (Some(self.vote_in_next_term()), Some(Index(first)));
                let next = self.next_write(term + 1, first - 1, entries, 20);
                self.write(&[Write { hard_state, truncate_from, ..next }]);
            }
            Action::Snapshot { below } => {
                let newest = self.model.snapshot.as_ref().map(|meta| meta.position.index);
                let log = &self.model.log;
                let Some(chosen) = log.len().checked_sub(1 + below as usize) else { return };
                let position = log[chosen].position;
                if newest.is_some_and(|newest| position.index <= newest) {
                    return;
                }
                let snapshots = self.storage().snapshots().clone();
                let mut writer = snapshots.writer(position, &membership()).expect("the disk works");
                writer.write_piece(position.to_string().as_bytes()).expect("the disk works");
                let mark = SnapshotWrite::RecordInLog(writer.finish().expect("the disk works"));
                self.last_write_id += 1;
                self.write(&[Write { snapshots: vec![mark], ..write(self.last_write_id) }]);
            }
            Action::Install { above } => {
                let (meta, data) = leader_snapshot(at(last + above, term));
                let chunk = SnapshotWrite::Chunk { meta: meta.clone(), offset: 0, data };
                let snapshots = vec![chunk, SnapshotWrite::Install(meta)];
                self.last_write_id += 1;
                let install = Write { snapshots, ..write(self.last_write_id) };
                let next = self.next_write(term, last + above, 1, 30);
                self.write(&[install, next]);
            }
            Action::EmptyBatch => self.storage().seal_last_batch().expect("the disk works"),
            Action::NextSegment => {
                if let Some(job) = self.storage().segment_job() {
                    self.storage().adopt(job.run().expect("the disk works"));
                }
            }
            Action::Remove => {
                if let Some(job) = self.storage().removal() {
                    FileRemover::default().run(job).expect("the disk works");
                }
            }
            Action::Restart => self.start(),
            Action::Crash { crash_seed } => {
                self.disk = crash(&self.disk, crash_seed);
                self.start();
            }
            Action::CrashDuringAppend { operations, crash_seed } => {
                let next = self.next_write(term, last, 2, 1500);
                self.disk.stop_after_ops(Some(operations));
                let acknowledged = self.storage().write(std::slice::from_ref(&next)).is_ok();
                self.disk = crash(&self.disk, crash_seed);
                let mut after = self.model.clone();
                after.apply(&next);
                let (_, recovered) = open(&self.disk).expect("a crash must not look like damage");
                if acknowledged || after.compare(&recovered).is_ok() {
                    self.model = after;
                }
                self.start();
            }
        }
    }
}

/// The disk after a power failure. A random generator with the seed `crash_seed` chooses which
/// unsynced changes survive.
fn crash(disk: &SimulatedDisk, crash_seed: u64) -> SimulatedDisk {
    let mut random = crash_seed;
    disk.crash_image(|_| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        random >> 63 == 1
    })
}

/// Runs the actions. Then checks recovery after a restart, and again after a power failure.
pub fn check(actions: Vec<Action>) {
    let mut world = World::new();
    for action in actions {
        world.act(action);
    }
    world.start();
    world.disk = world.disk.durable_image();
    world.start();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..Default::default() })]

    /// Every start recovers all acknowledged writes.
    #[test]
    fn recovery_returns_all_acknowledged_writes(actions in actions()) {
        check(actions);
    }
}

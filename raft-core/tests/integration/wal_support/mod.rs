//! Shared code of the tests of the write-ahead log. It runs a list of steps on the storage of a
//! node, and compares the disk with a model.

pub mod stored;

use bytes::Bytes;
use raft_core::membership::{Member, Membership};
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::Meta;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::{FileRemover, Storage};
use raft_core::types::{
    ClusterId, Entry, HardState, Index, LogPosition, NodeId, Payload, Term, WriteId,
};
use raft_core::write::{RecoveredState, SnapshotMeta, SnapshotWrite, Write};

pub use crate::support::storage::{DiskModel, options};

pub const CLUSTER: ClusterId = crate::support::storage::CLUSTER;
pub const NODE: NodeId = NodeId(7);

pub fn meta() -> Meta {
    crate::support::storage::meta(NODE)
}

pub fn at(index: u64, term: u64) -> LogPosition {
    LogPosition::new(Index(index), Term(term))
}

pub fn membership() -> Membership {
    let member = Member { name: "node7".into(), address: "localhost:8001".into() };
    Membership::of_voters([(NODE, member)])
}

/// An entry with a command of `length` bytes. The bytes differ between entries and are never zero.
pub fn entry(index: u64, term: u64, length: usize) -> Entry {
    let byte = |offset: usize| (index as usize * 31 + term as usize * 7 + offset) as u8 | 1;
    let command: Vec<u8> = (0..length).map(byte).collect();
    Entry { position: at(index, term), payload: Payload::Command(Bytes::from(command)) }
}

pub fn first_entry() -> Entry {
    Entry { position: at(1, 1), payload: Payload::Membership(membership()) }
}

/// The hard state of a node that has voted for itself in this term.
pub fn voted_in_term(term: u64) -> HardState {
    HardState { term: Term(term), vote: Some(NODE) }
}

/// An empty write with this id.
pub fn empty_write(id: u64) -> Write {
    Write {
        id: WriteId(id),
        snapshots: Vec::new(),
        hard_state: None,
        truncate_from: None,
        entries: Vec::new(),
    }
}

/// A write with this id that appends the entries `first..=last`. Each has this term, and a command
/// of `length` bytes.
pub fn append_write(id: u64, term: u64, first: u64, last: u64, length: usize) -> Write {
    Write {
        entries: (first..=last).map(|index| entry(index, term, length)).collect(),
        ..empty_write(id)
    }
}

/// Creates the log of a new node, with `first_entry()` and a vote in term 1.
pub fn create_log(disk: &SimulatedDisk) -> Result<(), StorageError> {
    let initial_state = (voted_in_term(1), vec![first_entry()]);
    Storage::create(stored::open_node_disk(disk)?, &meta(), &options(1), initial_state)
}

/// Opens the storage. Its random seed is derived from the disk's count of operations, so that each
/// restart gets a new seed.
pub fn open_storage(disk: &SimulatedDisk) -> Result<(Storage, RecoveredState), StorageError> {
    Storage::open(stored::open_node_disk(disk)?, &meta(), options(2 + disk.op_count()))
}

/// A disk with the log of a node that has just formed a cluster.
pub fn formed_disk() -> SimulatedDisk {
    let disk = SimulatedDisk::default();
    create_log(&disk).expect("a new disk");
    disk
}

/// All files with their contents, to compare two states of a disk.
pub fn all_files(disk: &SimulatedDisk) -> Vec<(String, Vec<u8>)> {
    let contents = |path: String| {
        let bytes = disk.contents(&path).expect("a listed file is there");
        (path, bytes)
    };
    disk.paths().into_iter().map(contents).collect()
}

/// A snapshot at `position`, as a leader sends it.
pub fn leader_snapshot(position: LogPosition) -> (SnapshotMeta, Bytes) {
    crate::support::storage::snapshot(
        position,
        &membership(),
        &[format!("state at {position}").into()],
    )
}

/// The expected state of [`formed_disk`].
pub fn formed_model() -> DiskModel {
    DiskModel::new(voted_in_term(1), vec![first_entry()])
}

/// An action of a node on its storage.
#[derive(Clone, Debug)]
pub enum Step {
    /// Writes all of these in one batch.
    Write(Vec<Write>),
    /// Takes a snapshot at this position. Then writes the log record that names the snapshot
    /// (`SnapshotWrite::RecordInLog`). The number is the id of that write.
    Snapshot(LogPosition, u64),
    /// Writes an empty batch, as an idle node does. A later recovery sees from the empty batch that
    /// the previous batch was synced.
    EmptyBatch,
    /// Creates the next segment (log file) before it is needed.
    NextSegment,
    /// Restarts the process without losing unsynced writes.
    Restart,
}

/// The result of running a list of steps: the disk, and the states that it may contain. A run ends
/// after its last step, or when the disk fails.
pub struct Run {
    pub disk: SimulatedDisk,
    /// The state after all acknowledged writes.
    pub acknowledged: DiskModel,
    /// If the disk failed during a write: the state including that write. Recovery may return this
    /// state or `acknowledged`.
    pub unacknowledged: Option<DiskModel>,
    pub error: Option<StorageError>,
}

impl Run {
    /// Runs the steps on a disk that [`formed_disk`] has created.
    pub fn execute(disk: &SimulatedDisk, steps: &[Step]) -> Run {
        let mut run = Run {
            disk: disk.clone(),
            acknowledged: formed_model(),
            unacknowledged: None,
            error: None,
        };
        if let Err(error) = run.run_steps(steps) {
            run.error = Some(error);
        }
        run
    }

    fn run_steps(&mut self, steps: &[Step]) -> Result<(), StorageError> {
        let (mut storage, recovered) = open_storage(&self.disk)?;
        self.acknowledged.compare(&recovered).expect("the disk must start as `formed_disk`");
        for step in steps {
            match step {
                Step::Write(writes) => self.write(&mut storage, writes)?,
                Step::Snapshot(position, id) => {
                    let mut writer = storage.snapshots().new_writer(*position, &membership())?;
                    writer.write_piece(format!("our state at {position}").as_bytes())?;
                    let snapshot_record = SnapshotWrite::RecordInLog(writer.finish()?);
                    let write = Write { snapshots: vec![snapshot_record], ..empty_write(*id) };
                    self.write(&mut storage, &[write])?;
                }
                Step::EmptyBatch => storage.append_empty_batch()?,
                Step::NextSegment => {
                    if let Some(job) = storage.segment_job() {
                        storage.adopt_segment(job.run()?);
                    }
                }
                Step::Restart => {
                    drop(storage);
                    let (opened, recovered) = open_storage(&self.disk)?;
                    self.acknowledged.compare(&recovered).expect("a restart must change nothing");
                    storage = opened;
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, storage: &mut Storage, writes: &[Write]) -> Result<(), StorageError> {
        let mut model_after = self.acknowledged.clone();
        writes.iter().for_each(|write| model_after.apply(write));
        self.unacknowledged = Some(model_after.clone());
        let report = storage.write(writes)?;
        self.acknowledged = model_after;
        self.unacknowledged = None;
        assert_eq!(report.last_id, writes.last().expect("a write").id);
        assert_eq!(report.mismatched_snapshots, []);
        // Removing old files must not change the result of a recovery.
        storage.take_removal_job().map_or(Ok(()), |job| FileRemover::default().run(job))
    }

    /// Checks the recovery from `crashed_disk`. Recovery must return all acknowledged writes, and
    /// may return the unacknowledged one. A second recovery must return the same, whether it
    /// follows a power failure or a restart. `case` names the test case in panic messages.
    pub fn check_recovery(&self, crashed_disk: &SimulatedDisk, case: &str) {
        let recovered = match open_storage(crashed_disk) {
            Ok((_, recovered)) => recovered,
            Err(error) => panic!("{case}: {error}"),
        };
        if let Err(difference) = self.acknowledged.compare(&recovered) {
            let unacknowledged_comparison =
                self.unacknowledged.as_ref().map(|model| model.compare(&recovered));
            assert_eq!(
                unacknowledged_comparison,
                Some(Ok(())),
                "{case}: neither expected state was recovered: {difference}"
            );
        }
        for (disk, interruption) in
            [(crashed_disk.durable_image(), "a power loss"), (crashed_disk.clone(), "a restart")]
        {
            let (_, second) = open_storage(&disk)
                .unwrap_or_else(|error| panic!("{case}, {interruption}: {error}"));
            let difference = compare_recoveries(&recovered, &second);
            assert_eq!(
                difference,
                Ok(()),
                "{case}: recovered twice, the second time after {interruption}"
            );
        }
    }
}

/// Checks that the second recovery returned the same as the first. `second` may lack entries before
/// the snapshot, because the first recovery may have removed them.
pub fn compare_recoveries(first: &RecoveredState, second: &RecoveredState) -> Result<(), String> {
    let model = DiskModel {
        snapshot: first.snapshot.clone(),
        last: first.entries.last().map_or(first.log_start, |entry| entry.position),
        ..DiskModel::new(first.hard_state, first.entries.clone())
    };
    if second.log_start.index < first.log_start.index {
        return Err(format!("removed entries are back, from {} on", second.log_start));
    }
    model.compare(second)
}

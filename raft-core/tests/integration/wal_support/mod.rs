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
use raft_core::write::{Recovered, SnapshotMeta, SnapshotWrite, Write};

pub use crate::support::storage::{Model, options};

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
    let byte = |at: usize| (index as usize * 31 + term as usize * 7 + at) as u8 | 1;
    let command: Vec<u8> = (0..length).map(byte).collect();
    Entry { position: at(index, term), payload: Payload::Command(Bytes::from(command)) }
}

pub fn first_entry() -> Entry {
    Entry { position: at(1, 1), payload: Payload::Membership(membership()) }
}

/// The hard state of a node that has voted for itself in this term.
pub fn term(term: u64) -> HardState {
    HardState { term: Term(term), vote: Some(NODE) }
}

/// An empty write with this id.
pub fn write(id: u64) -> Write {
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
pub fn entries(id: u64, term: u64, first: u64, last: u64, length: usize) -> Write {
    Write { entries: (first..=last).map(|index| entry(index, term, length)).collect(), ..write(id) }
}

/// Creates the log of a new node, with `first_entry()` and a vote in term 1.
pub fn create(disk: &SimulatedDisk) -> Result<(), StorageError> {
    let first = (term(1), vec![first_entry()]);
    Storage::create(stored::disk_of_node(disk)?, &meta(), &options(1), first)
}

/// Opens the storage. The seed includes the disk's count of operations, so restarts get new seeds.
pub fn open(disk: &SimulatedDisk) -> Result<(Storage, Recovered), StorageError> {
    Storage::open(stored::disk_of_node(disk)?, &meta(), options(2 + disk.ops()))
}

/// A disk with the log of a node that has just formed a cluster.
pub fn formed_disk() -> SimulatedDisk {
    let disk = SimulatedDisk::default();
    create(&disk).expect("a new disk");
    disk
}

/// All files with their contents, to compare two states of a disk.
pub fn image(disk: &SimulatedDisk) -> Vec<(String, Vec<u8>)> {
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
pub fn formed_model() -> Model {
    Model::new(term(1), vec![first_entry()])
}

/// An action of a node on its storage.
#[derive(Clone, Debug)]
pub enum Step {
    /// Writes all of these in one batch.
    Write(Vec<Write>),
    /// Takes a snapshot at this position. Then writes the log record that names the snapshot
    /// (`SnapshotWrite::RecordInLog`), with this write id.
    Snapshot(LogPosition, u64),
    /// Writes an empty batch, as an idle node does. The empty batch shows recovery that the
    /// previous batch was synced.
    EmptyBatch,
    /// Creates the next segment before it is needed.
    NextSegment,
    /// Restarts the process without losing unsynced writes.
    Restart,
}

/// The result of running a list of steps to its end or until the disk fails, and the expected state
/// of the disk.
pub struct Run {
    pub disk: SimulatedDisk,
    /// The state after all acknowledged writes.
    pub acknowledged: Model,
    /// If the disk failed during a write: the state including that write. Recovery may return this
    /// state or `acknowledged`.
    pub unacknowledged: Option<Model>,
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
        let (mut storage, recovered) = open(&self.disk)?;
        self.acknowledged.compare(&recovered).expect("the disk must start as `formed_disk`");
        for step in steps {
            match step {
                Step::Write(writes) => self.write(&mut storage, writes)?,
                Step::Snapshot(position, id) => {
                    let mut writer = storage.snapshots().writer(*position, &membership())?;
                    writer.write_piece(format!("our state at {position}").as_bytes())?;
                    let mark = SnapshotWrite::RecordInLog(writer.finish()?);
                    let write = Write { snapshots: vec![mark], ..write(*id) };
                    self.write(&mut storage, &[write])?;
                }
                Step::EmptyBatch => storage.seal_last_batch()?,
                Step::NextSegment => {
                    if let Some(job) = storage.segment_job() {
                        storage.adopt(job.run()?);
                    }
                }
                Step::Restart => {
                    drop(storage);
                    let (opened, recovered) = open(&self.disk)?;
                    self.acknowledged.compare(&recovered).expect("a restart must change nothing");
                    storage = opened;
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, storage: &mut Storage, writes: &[Write]) -> Result<(), StorageError> {
        let mut after = self.acknowledged.clone();
        writes.iter().for_each(|write| after.apply(write));
        self.unacknowledged = Some(after.clone());
        let written = storage.write(writes)?;
        self.acknowledged = after;
        self.unacknowledged = None;
        assert_eq!(written.last, writes.last().expect("a write").id);
        assert_eq!(written.install_failed, []);
        // Removing old files must not change the result of a recovery.
        storage.removal().map_or(Ok(()), |job| FileRemover::default().run(job))
    }

    /// Checks the recovery from `image`, the disk as a crash left it. Recovery must return all
    /// acknowledged writes, and may return the unacknowledged one. A second recovery must return
    /// the same, whether it follows a power failure or a restart.
    pub fn check(&self, image: &SimulatedDisk, case: &str) {
        let recovered = match open(image) {
            Ok((_, recovered)) => recovered,
            Err(error) => panic!("{case}: {error}"),
        };
        if let Err(missing) = self.acknowledged.compare(&recovered) {
            let other = self.unacknowledged.as_ref().map(|model| model.compare(&recovered));
            assert_eq!(
                other,
                Some(Ok(())),
                "{case}: neither expected state was recovered: {missing}"
            );
        }
        for (again, how) in [(image.durable_image(), "a power loss"), (image.clone(), "a restart")]
        {
            let (_, second) = open(&again).unwrap_or_else(|error| panic!("{case}, {how}: {error}"));
            let difference = compare_recoveries(&recovered, &second);
            assert_eq!(difference, Ok(()), "{case}: recovered twice, the second time after {how}");
        }
    }
}

/// Checks that the second recovery returned the same as the first. `second` may lack entries before
/// the snapshot, because the first recovery may have removed them.
pub fn compare_recoveries(first: &Recovered, second: &Recovered) -> Result<(), String> {
    let model = Model {
        snapshot: first.snapshot.clone(),
        last: first.entries.last().map_or(first.log_start, |entry| entry.position),
        ..Model::new(first.hard_state, first.entries.clone())
    };
    if second.log_start.index < first.log_start.index {
        return Err(format!("removed entries are back, from {} on", second.log_start));
    }
    model.compare(second)
}

//! One node of the simulated cluster: the real replica, and the real storage on a simulated disk.
//! The work that a real node does on other threads (syncs, and reading and writing snapshots) is
//! queued until the cluster runs it.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use raft_core::config::Config;
use raft_core::consensus::event::{ChunkRequest, Status};
use raft_core::internal::{SnapshotFileReader, invariants};
use raft_core::replica::{Input, PieceRequest, Replica, SnapshotJob};
use raft_core::storage::meta::DataDir;
use raft_core::storage::simulated_disk::{Crash, SimulatedDisk};
use raft_core::storage::{FileRemover, Scrubber, Storage};
use raft_core::types::{Time, WriteId};
use raft_core::write::{SnapshotMeta, SnapshotWrite, Write};

use super::app::App;
use super::storage::{DiskModel, meta, options};

/// The maximum number of pending proposals, and also of pending reads, in a node.
const PENDING_REQUESTS_MAX: usize = 1000;

pub struct Node {
    /// `None` if the process is not running.
    pub replica: Option<Replica<App>>,
    pub config: Config,
    disk: SimulatedDisk,
    storage: Option<Storage>,
    snapshot_file_reader: Option<SnapshotFileReader>,
    /// Writes of the replica that are not synced yet, in the order of their ids.
    pub unsynced_writes: VecDeque<Write>,
    /// The expected content of the disk if it crashes now.
    pub synced_model: DiskModel,
    /// The expected content of the disk after the writes in `unsynced_writes` are synced.
    pub model_after_sync: DiskModel,
    /// The kinds of work that the test postpones on this node.
    pub holds: BTreeSet<Hold>,
    /// Work for other threads that has not run yet.
    pub jobs: VecDeque<Job>,
    /// Why restoring a snapshot failed, if it did.
    pub restore_error: Option<String>,
    /// The number of snapshot chunks that this node has read for followers.
    pub chunks_read: usize,
    /// How often a snapshot from a leader replaced a non-empty state.
    pub snapshots_installed: u64,
    /// How often the process was started.
    pub start_count: u64,
    /// The node's status at its first commit while `Hold::Effects` was set. The cluster checks
    /// Raft's safety rules only when it collects the node's work (`take_work`), and the hold delays
    /// that. By then, a leader might have committed entries and stepped down. The saved status lets
    /// the check see the node as it was at the commit.
    pub status_at_commit: Option<Status>,
    /// Whether the next `take_work` may return the output of several steps.
    pub has_work_of_several_steps: bool,
    last_write_id: WriteId,
}

/// A kind of work that a test can hold back (postpone). Work that is not held runs immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// Syncing the node's log.
    Sync,
    /// Carrying out the effects of the replica's steps (writes, messages, answers). While this is
    /// held, the effects of several steps accumulate, as in a group commit.
    Effects,
    /// Reading snapshot chunks for followers.
    Chunks,
    /// Restoring a snapshot.
    Restore,
    /// Writing the node's own snapshot.
    Snapshot,
}

/// Restoring a snapshot, and writing the node's own snapshot.
pub const SNAPSHOT_WORK: [Hold; 2] = [Hold::Restore, Hold::Snapshot];

/// Work that a real node does on other threads.
pub enum Job {
    /// Reads a chunk of a snapshot for a follower.
    Chunk(ChunkRequest),
    /// Reads the next piece (one byte string for the state machine) of the snapshot that this node
    /// restores.
    Piece(PieceRequest),
    /// Writes a snapshot of this node's state.
    Snapshot(SnapshotJob),
}

impl Node {
    /// Creates a stopped node with `state` on its disk. If there is a snapshot, the log of `state`
    /// must begin after it.
    pub fn new(config: Config, state: DiskModel, snapshot: Option<(SnapshotMeta, Bytes)>) -> Node {
        let disk = SimulatedDisk::new(config.id.0);
        let meta = meta(config.id);
        let initial_state = match &snapshot {
            None => (state.hard_state, state.log.clone()),
            Some(_) => Default::default(),
        };
        Storage::create(disk.start_process(), &meta, &options(0), initial_state)
            .expect("a new disk");
        let mut synced_model = state;
        if let Some((snapshot, data)) = snapshot {
            let chunk = SnapshotWrite::Chunk { meta: snapshot.clone(), offset: 0, data };
            let write = Write {
                id: WriteId(1),
                snapshots: vec![chunk, SnapshotWrite::Install(snapshot)],
                hard_state: Some(synced_model.hard_state),
                truncate_from: None,
                entries: std::mem::take(&mut synced_model.log),
            };
            let opened = Storage::open(disk.start_process(), &meta, options(1));
            opened.expect("a new disk").0.write(std::slice::from_ref(&write)).expect("a new disk");
            synced_model = DiskModel::default();
            synced_model.apply(&write);
        }
        Node {
            replica: None,
            config,
            disk,
            storage: None,
            snapshot_file_reader: None,
            unsynced_writes: VecDeque::new(),
            model_after_sync: synced_model.clone(),
            synced_model,
            holds: BTreeSet::new(),
            jobs: VecDeque::new(),
            restore_error: None,
            chunks_read: 0,
            snapshots_installed: 0,
            start_count: 0,
            status_at_commit: None,
            has_work_of_several_steps: false,
            last_write_id: WriteId(0),
        }
    }

    /// Starts the process. Checks that the storage returns exactly what was synced. If
    /// `is_tracing` is set, the replica reports every decision, for the test's transcript.
    pub fn start(&mut self, now: Time, is_tracing: bool) {
        let Config { id, .. } = self.config;
        assert!(self.replica.is_none(), "{id} is already running");
        self.start_count += 1;
        self.config.seed = id.0 + 1000 * self.start_count;
        self.last_write_id = WriteId(0);
        let opened =
            Storage::open(self.disk.start_process(), &meta(id), options(1 + self.start_count));
        let (storage, recovered) = opened.expect("a crash must not look like damage");
        let comparison = self.synced_model.compare(&recovered);
        assert_eq!(comparison, Ok(()), "{id} has not recovered what it had synced");
        self.snapshot_file_reader = Some(SnapshotFileReader::new(storage.snapshots().clone()));
        self.storage = Some(storage);
        let config = self.config.clone();
        let mut replica =
            Replica::new(config, recovered, App::default(), PENDING_REQUESTS_MAX, now);
        replica.set_tracing(is_tracing);
        invariants::assert_invariants(replica.raft());
        self.replica = Some(replica);
    }

    /// Simulates a power failure. Only the oldest `surviving_write_count` unsynced writes survive.
    pub fn crash(&mut self, surviving_write_count: usize) {
        if self.storage.is_some() {
            self.unsynced_writes.truncate(surviving_write_count);
            self.sync(surviving_write_count);
        }
        (self.replica, self.storage) = (None, None);
        self.disk.crash(Crash::Power);
        self.unsynced_writes.clear();
        self.model_after_sync = self.synced_model.clone();
        self.jobs.clear();
        self.restore_error = None;
        self.status_at_commit = None;
        self.has_work_of_several_steps = false;
        self.holds.remove(&Hold::Effects);
    }

    /// Accepts a write of the replica, without syncing it.
    pub fn queue_write(&mut self, write: &Write) {
        assert_eq!(write.id, WriteId(self.last_write_id.0 + 1), "write ids must be 1, 2, 3 ...");
        self.last_write_id = write.id;
        self.model_after_sync.apply(write);
        self.unsynced_writes.push_back(write.clone());
    }

    /// Syncs the oldest `count` waiting writes as one batch. Returns the inputs for the replica.
    pub fn sync(&mut self, count: usize) -> Vec<Input> {
        let writes: Vec<Write> =
            self.unsynced_writes.drain(..count.min(self.unsynced_writes.len())).collect();
        if writes.is_empty() {
            return Vec::new();
        }
        let storage = self.storage.as_mut().expect("only a running process writes");
        let report = storage.write(&writes).expect("the disk works");
        let remove = |job| FileRemover::default().run(job);
        storage.take_removal_job().map_or(Ok(()), remove).expect("the disk works");
        let failed_installs = report.mismatched_snapshots;
        writes
            .iter()
            .for_each(|write| self.synced_model.apply_except_damaged(write, &failed_installs));
        if !failed_installs.is_empty() {
            self.model_after_sync = self.synced_model.clone();
            self.unsynced_writes.iter().for_each(|write| self.model_after_sync.apply(write));
        }
        let failure_inputs = failed_installs.into_iter().map(Input::InstallFailed);
        failure_inputs.chain([Input::Persisted(report.last_id)]).collect()
    }

    pub fn run_job(&mut self, job: Job) -> Input {
        match job {
            Job::Chunk(request) => {
                self.chunks_read += 1;
                self.snapshot_file_reader.as_ref().expect("the node is running").read_chunk(request)
            }
            Job::Piece(request) => self
                .snapshot_file_reader
                .as_mut()
                .expect("the node is running")
                .read_piece(&request),
            Job::Snapshot(mut job) => {
                let mut write = || {
                    let snapshots = self.storage.as_ref().expect("the node is running").snapshots();
                    let mut writer = snapshots.new_writer(job.position, &job.membership)?;
                    while let Some(piece) = job.source.next_piece() {
                        writer.write_piece(&piece)?;
                    }
                    writer.finish()
                };
                Input::SnapshotWritten(write().expect("the disk works"))
            }
        }
    }

    /// Deletes all snapshot files, as an operator might do by mistake.
    pub fn delete_snapshots(&mut self) {
        let snapshots = self.storage.as_ref().expect("the node is running").snapshots();
        for position in snapshots.list().expect("the disk works") {
            snapshots.remove(position).expect("the disk works");
        }
    }

    /// Flips a bit in the first segment of the log, and lets the replica learn of it.
    pub fn damage_log_and_scrub(&mut self) {
        let segment = self.disk.paths().into_iter().find(|it| it.ends_with(".log")).unwrap();
        self.disk.flip_bit(&segment, 3);
        let snapshots = self.storage.as_ref().unwrap().snapshots();
        // This node has no `DataDir`, so the scrubber gets an empty one.
        let dir = DataDir::open(SimulatedDisk::new(0).start_process(), None, 0).unwrap();
        let mut scrubber =
            Scrubber::new(snapshots.clone(), dir.level_mark().clone(), Scrubber::INTERVAL);
        assert!((0..1000).any(|_| scrubber.step() == Scrubber::INTERVAL));
        assert!(snapshots.findings().has_any());
        self.replica.as_mut().unwrap().watch_findings(snapshots.findings().clone());
    }

    /// Whether the node still has to write a snapshot of its own state.
    pub fn is_writing_snapshot(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job, Job::Snapshot(_)))
    }

    /// Holds these kinds of work back if `is_held` is true, and releases them otherwise.
    pub fn set_held(&mut self, kinds: &[Hold], is_held: bool) {
        for hold in kinds {
            if is_held {
                self.holds.insert(*hold)
            } else {
                self.holds.remove(hold)
            };
        }
    }
}

impl Job {
    /// The kind of hold that postpones this job.
    pub fn hold_kind(&self) -> Hold {
        match self {
            Job::Chunk(_) => Hold::Chunks,
            Job::Piece(_) => Hold::Restore,
            Job::Snapshot(_) => Hold::Snapshot,
        }
    }
}

//! One node of the simulated cluster: the real replica, and the real storage on a simulated disk.
//! The work that a real node does on other threads (syncs, and reading and writing snapshots) is
//! queued until the cluster runs it.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use raft_core::config::Config;
use raft_core::consensus::event::{ChunkRequest, Status};
use raft_core::consensus::invariants;
use raft_core::log_writer::PieceReader;
use raft_core::replica::{Input, PieceRequest, Replica, SnapshotJob};
use raft_core::storage::simulated_disk::{Crash, SimulatedDisk};
use raft_core::storage::{FileRemover, Storage};
use raft_core::types::{Time, WriteId};
use raft_core::write::{SnapshotMeta, SnapshotWrite, Write};

use super::app::App;
use super::storage::{Model, meta, options};

/// The maximum number of pending proposals, and also of pending reads, in a node.
const WAITING_MAX: usize = 1000;

pub struct Node {
    /// `None` if the process is not running.
    pub replica: Option<Replica<App>>,
    pub config: Config,
    disk: SimulatedDisk,
    storage: Option<Storage>,
    piece_reader: Option<PieceReader>,
    /// Writes of the replica that are not synced yet, in the order of their ids.
    pub waiting: VecDeque<Write>,
    /// The expected content of the disk if it crashes now.
    pub synced: Model,
    /// The expected content of the disk after the writes in `waiting` are synced.
    pub live: Model,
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
    pub starts: u64,
    /// The status that the node had at its first commit as leader since `Hold::Effects` was set.
    /// The safety check needs this status, because the node might step down before its work is
    /// taken.
    pub status_at_commit: Option<Status>,
    /// Whether the next `take_work` may return the output of several steps.
    pub has_work_of_several_steps: bool,
    last_write: WriteId,
}

/// A kind of work that a test can hold back (postpone). Otherwise the node does it immediately.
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

/// Restoring and writing the node's own snapshots.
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
    /// A stopped node with this state on its disk. The snapshot, if any, ends before the first
    /// entry.
    pub fn new(config: Config, state: Model, snapshot: Option<(SnapshotMeta, Bytes)>) -> Node {
        let disk = SimulatedDisk::new(config.id.0);
        let meta = meta(config.id);
        let log = match &snapshot {
            None => (state.hard_state, state.log.clone()),
            Some(_) => Default::default(),
        };
        Storage::create(disk.handle(), &meta, &options(0), log).expect("a new disk");
        let mut synced = state;
        if let Some((snapshot, data)) = snapshot {
            let chunk = SnapshotWrite::Chunk { meta: snapshot.clone(), offset: 0, data };
            let write = Write {
                id: WriteId(1),
                snapshots: vec![chunk, SnapshotWrite::Install(snapshot)],
                hard_state: Some(synced.hard_state),
                truncate_from: None,
                entries: std::mem::take(&mut synced.log),
            };
            let opened = Storage::open(disk.handle(), &meta, options(1));
            opened.expect("a new disk").0.write(std::slice::from_ref(&write)).expect("a new disk");
            synced = Model::default();
            synced.apply(&write);
        }
        Node {
            replica: None,
            config,
            disk,
            storage: None,
            piece_reader: None,
            waiting: VecDeque::new(),
            live: synced.clone(),
            synced,
            holds: BTreeSet::new(),
            jobs: VecDeque::new(),
            restore_error: None,
            chunks_read: 0,
            snapshots_installed: 0,
            starts: 0,
            status_at_commit: None,
            has_work_of_several_steps: false,
            last_write: WriteId(0),
        }
    }

    /// Starts the process. Checks that the storage returns exactly what was synced. If `trace` is
    /// set, the replica reports every decision, for the transcript.
    pub fn start(&mut self, now: Time, trace: bool) {
        let Config { id, .. } = self.config;
        assert!(self.replica.is_none(), "{id} is already running");
        self.starts += 1;
        self.config.seed = id.0 + 1000 * self.starts;
        self.last_write = WriteId(0);
        let opened = Storage::open(self.disk.handle(), &meta(id), options(1 + self.starts));
        let (storage, recovered) = opened.expect("a crash must not look like damage");
        let comparison = self.synced.compare(&recovered);
        assert_eq!(comparison, Ok(()), "{id} has not recovered what it had synced");
        self.piece_reader = Some(PieceReader::new(storage.snapshots().clone()));
        self.storage = Some(storage);
        let config = self.config.clone();
        let mut replica = Replica::new(config, recovered, App::default(), WAITING_MAX, now);
        replica.trace(trace);
        invariants::check(replica.raft());
        self.replica = Some(replica);
    }

    /// The machine loses power. The first `surviving_writes` of the waiting writes survive.
    pub fn crash(&mut self, surviving_writes: usize) {
        if self.storage.is_some() {
            self.waiting.truncate(surviving_writes);
            self.sync(surviving_writes);
        }
        (self.replica, self.storage) = (None, None);
        self.disk.crash(Crash::Power);
        self.waiting.clear();
        self.live = self.synced.clone();
        self.jobs.clear();
        self.restore_error = None;
        self.status_at_commit = None;
        self.has_work_of_several_steps = false;
        self.holds.remove(&Hold::Effects);
    }

    /// Accepts a write of the replica, without syncing it.
    pub fn write(&mut self, write: &Write) {
        assert_eq!(write.id, WriteId(self.last_write.0 + 1), "write ids must be 1, 2, 3 ...");
        self.last_write = write.id;
        self.live.apply(write);
        self.waiting.push_back(write.clone());
    }

    /// Syncs the oldest `count` waiting writes as one batch. Returns the inputs for the replica.
    pub fn sync(&mut self, count: usize) -> Vec<Input> {
        let writes: Vec<Write> = self.waiting.drain(..count.min(self.waiting.len())).collect();
        if writes.is_empty() {
            return Vec::new();
        }
        let storage = self.storage.as_mut().expect("only a running process writes");
        let written = storage.write(&writes).expect("the disk works");
        let remove = |job| FileRemover::default().run(job);
        storage.removal().map_or(Ok(()), remove).expect("the disk works");
        let damaged = written.install_failed;
        writes.iter().for_each(|write| self.synced.apply_except(write, &damaged));
        if !damaged.is_empty() {
            self.live = self.synced.clone();
            self.waiting.iter().for_each(|write| self.live.apply(write));
        }
        let damaged = damaged.into_iter().map(Input::InstallFailed);
        damaged.chain([Input::Persisted(written.last)]).collect()
    }

    pub fn run_job(&mut self, job: Job) -> Input {
        match job {
            Job::Chunk(request) => {
                self.chunks_read += 1;
                self.piece_reader.as_ref().expect("the node is running").read_chunk(request)
            }
            Job::Piece(request) => {
                self.piece_reader.as_mut().expect("the node is running").read_piece(&request)
            }
            Job::Snapshot(mut job) => {
                let mut write = || {
                    let snapshots = self.storage.as_ref().expect("the node is running").snapshots();
                    let mut writer = snapshots.writer(job.position, &job.membership)?;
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
    pub fn lose_snapshots(&mut self) {
        let snapshots = self.storage.as_ref().expect("the node is running").snapshots();
        for position in snapshots.list().expect("the disk works") {
            snapshots.remove(position).expect("the disk works");
        }
    }

    /// Whether the node still has to write a snapshot of its own state.
    pub fn is_writing_snapshot(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job, Job::Snapshot(_)))
    }

    /// Holds this work back, or releases it.
    pub fn set_held(&mut self, work: &[Hold], held: bool) {
        for hold in work {
            if held {
                self.holds.insert(*hold)
            } else {
                self.holds.remove(hold)
            };
        }
    }
}

impl Job {
    /// The kind of hold that postpones this job.
    pub fn hold(&self) -> Hold {
        match self {
            Job::Chunk(_) => Hold::Chunks,
            Job::Piece(_) => Hold::Restore,
            Job::Snapshot(_) => Hold::Snapshot,
        }
    }
}

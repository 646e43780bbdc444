//! A machine and the process that runs on it.
//!
//! The process does the same as the daemon: it opens its data directory, forms a cluster if it has
//! none, and runs a `Replica` over a `LogWriter` and a `PieceReader`. The daemon's threads (raft,
//! log, segments, removal, snapshot writer, snapshot reader) are not real threads here: a field of
//! `RunningNode` holds the work in progress of each. A storage call takes effect at the end of its
//! simulated duration. If the process crashes before that, only part of the call is carried out.
//!
//! This file has the types and small queries. `events/` has the code that changes them.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hasher;
use std::time::Duration;

use raft_core::bootstrap::{Bootstrap, BootstrapDecision};
use raft_core::codec::FrameDecoder;
use raft_core::consensus::event::{ChunkRequest, RoleName};
use raft_core::log_writer::{LogWriter, PieceReader};
use raft_core::membership::Membership;
use raft_core::message::Message;
use raft_core::node::{OpenError, store_decision};
use raft_core::replica::{Input, PieceRequest, Replica, Work};
use raft_core::state_machine::{SnapshotSource, StateMachine};
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use raft_core::storage::snapshot::{SnapshotStore, SnapshotWriter};
use raft_core::storage::{FileRemover, Removal, SegmentJob, StorageOptions, StorageStats};
use raft_core::types::{ClusterId, LogPosition, NodeId, ProposalId, ReadId, Term, Time};
use raft_core::write::{SnapshotMeta, Write};
use twox_hash::XxHash64;

use super::call::CallId;
use super::clock::Clock;
use super::node_config::node_name;
use crate::app::observed::ObservedState;
use crate::app::{App, NodeView};
use crate::disk::MachineDisk;
use crate::observers::trace::CopyId;
use crate::plan::{FileKind, Machine, PeerListError};
use crate::rng::Rng;

/// The work that a replica of this application asks for.
pub(super) type AppWork<A> = Work<<<A as App>::State as StateMachine>::Reply>;

/// A machine: a disk, a clock, and the process that runs there, if one does.
pub(super) struct Host<A: App> {
    /// The node id on the disk; 0 until a process has read or created it.
    pub(super) id: NodeId,
    pub(super) disk: MachineDisk,
    pub(super) clock: Clock,
    /// A counter that is incremented when a process starts and when it ends. Events of an earlier
    /// incarnation are ignored.
    pub(super) incarnation: u32,
    pub(super) process: Process<A>,
    pub(super) paused_until: Time,
    /// When the last of the current disk calls ends.
    pub(super) disk_busy_until: Time,
    pub(super) faults: FaultEffects,
    /// The last time at which a full-disk fault left no space for the log.
    pub(super) log_last_full_at: Option<Time>,
    /// Whether the disk was damaged. If so, the node is not required to recover.
    pub(super) damaged: bool,
    /// How the process is started.
    pub(super) flags: StartFlags,
    /// Whether the process is started with an alias (a second host name) as its address.
    pub(super) has_alias: bool,
    /// How many times the disk was replaced by an empty one.
    pub(super) wipe_count: u64,
    /// The random stream for durations and seeds of this machine.
    pub(super) rng: Rng,
}

/// How a process is started on an empty disk. A process whose disk belongs to a cluster ignores
/// this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartFlags {
    /// The process is not started: no operator has added this machine to a cluster yet.
    NotStarted,
    /// With `--peers`: the machines that form the cluster.
    Peers,
    /// With `--join`, plus `--learner` if `votes` is false.
    Join { votes: bool },
}

/// The combined effects of the faults that are currently active on a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FaultEffects {
    pub(super) is_disk_full: bool,
    /// Files of this kind can still be written while the disk is full.
    pub(super) room_for: Option<FileKind>,
    /// A storage call, or reading or writing a piece of a snapshot, takes this much longer.
    pub(super) disk_delay: Duration,
    /// Timers fire late, by up to this time.
    pub(super) timer_delay_max: Duration,
    pub(super) drops_answers: bool,
    /// A node of another cluster sends messages to this machine.
    pub(super) has_foreign_peer: bool,
    /// A peer in the same cluster sends this machine messages that violate the protocol.
    pub(super) has_byzantine_peer: bool,
    /// The mistake, if any, in the `--peers` list that the process is started with.
    pub(super) peer_list_error: Option<PeerListError>,
}

pub(super) enum Process<A: App> {
    /// No process runs.
    Down,
    /// A process that is reading its disk.
    Opening,
    /// A process that has no cluster yet and looks for the other nodes.
    Forming(Box<FormingProcess>),
    /// A node of a cluster.
    Running(Box<RunningNode<A>>),
}

/// A process that has no cluster yet.
pub(super) struct FormingProcess {
    pub(super) dir: DataDir,
    pub(super) bootstrap: Bootstrap,
    /// The decision to form, adopt or join a cluster, while it is being written to the disk.
    pub(super) decided: Option<BootstrapDecision>,
    /// The earliest scheduled wake-up of `bootstrap`.
    pub(super) wake_at: Time,
    pub(super) candidate_cluster: CandidateCluster,
    /// When the process last asked to be added to a cluster; 0 if never.
    pub(super) admission_requested_at: Time,
}

impl FormingProcess {
    /// Writes the decision to the disk, which then belongs to a cluster.
    pub(super) fn write_decision(
        &mut self,
        options: &StorageOptions,
    ) -> Result<ClusterId, StorageError> {
        let decision = self.decided.as_ref().expect("the bootstrap has made its decision");
        store_decision(&mut self.dir, decision, options).map_err(|error| match error {
            OpenError::Storage(error) => error,
            other => panic!("cannot store the bootstrap decision in a new directory: {other}"),
        })
    }
}

/// The cluster that a process would form with the nodes that it knows now.
#[derive(Clone, Copy, Default)]
pub(super) struct CandidateCluster {
    /// `None` until all nodes have answered.
    pub(super) id: Option<ClusterId>,
    /// When `id` last changed.
    pub(super) since: Time,
}

/// A node of a cluster.
pub(super) struct RunningNode<A: App> {
    pub(super) replica: Replica<ObservedState<A>>,
    pub(super) cluster: ClusterId,
    /// Holds the directory's lock for as long as the process lives.
    pub(super) _dir: DataDir,
    pub(super) log_writer: LogWriter,
    pub(super) decoder: FrameDecoder,
    pub(super) inbox: Inbox,
    pub(super) started: Time,
    /// When the raft thread can begin its next pass (one round of work).
    pub(super) busy_until: Time,
    /// Whether a pass is already scheduled for when the raft thread is no longer busy.
    pub(super) is_pass_scheduled: bool,
    /// The earliest scheduled wake-up of the replica.
    pub(super) wake_at: Time,
    pub(super) log: LogThread,
    pub(super) segment_job: Option<SegmentJob>,
    pub(super) removal_job: Option<Removal>,
    pub(super) remover: FileRemover,
    pub(super) snapshots: SnapshotStore,
    pub(super) snapshot_job: Option<SnapshotJob>,
    /// Reads parts of snapshot files for `read_jobs`.
    pub(super) pieces: PieceReader,
    pub(super) read_jobs: VecDeque<ReadJob>,
    /// The last id given to a proposal, a read or an admin request.
    pub(super) last_id: u64,
    pub(super) proposals: BTreeMap<ProposalId, CallId>,
    pub(super) reads: BTreeMap<ReadId, CallId>,
    /// Calls (requests in progress) that wait for a leader change, each with the leader that was
    /// known when it began to wait.
    pub(super) waiting_for_leader: Vec<(CallId, Option<NodeId>)>,
    /// The leader and the role after the last pass, kept to detect changes.
    pub(super) leader: Option<NodeId>,
    pub(super) role: RoleName,
    /// The values that `note_membership` last saw, so that it can skip unchanged ones: the position
    /// of the newest membership in the log, the term of the last committed entry, and whether that
    /// membership is committed.
    pub(super) last_seen_membership: ((LogPosition, Term), bool),
    /// Set while an operator is stopping the node: how long the node will stay down.
    pub(super) restart_after: Option<Duration>,
    /// Set during an orderly stop: the node takes no new requests, and exits by this time.
    pub(super) stop_deadline: Option<Time>,
}

/// The inputs that wait for the next pass (one round of work of the raft thread). A pass processes
/// the fields in this order.
#[derive(Default)]
pub(super) struct Inbox {
    /// Results of the node's own storage jobs.
    pub(super) completions: VecDeque<Input>,
    pub(super) messages: VecDeque<(CopyId, Machine, Message)>,
    /// Proposals, reads and requests of operators.
    pub(super) requests: VecDeque<Input>,
}

/// The thread that writes the log.
#[derive(Default)]
pub(super) struct LogThread {
    pub(super) queued: Vec<Write>,
    /// The writes of the storage call in progress; `None` if the thread is idle.
    pub(super) writing: Option<Vec<Write>>,
    /// Whether an attempt to create a segment has ended since the log thread last ran.
    pub(super) segment_job_ended: bool,
    /// The earliest scheduled wake-up.
    pub(super) wake_at: Option<Time>,
}

pub(super) struct SnapshotJob {
    pub(super) position: LogPosition,
    pub(super) membership: Membership,
    pub(super) source: Box<dyn SnapshotSource>,
    pub(super) writer: Option<SnapshotWriter>,
    /// Hashes the pieces (the byte strings that `source` produces), like
    /// [`whole_digest`](crate::app::whole_digest).
    pub(super) hasher: XxHash64,
    /// Whether all pieces of the state are written, so that only the file's footer is missing.
    pub(super) is_complete: bool,
}

/// A part of a snapshot to read: a `Chunk` to send to a follower, or a `Piece` to restore this
/// node's state machine from.
pub(super) enum ReadJob {
    Chunk(ChunkRequest),
    Piece(PieceRequest),
}

impl<A: App> Host<A> {
    pub(super) fn new(disk: MachineDisk, drift_ppm: i32, mut rng: Rng) -> Host<A> {
        let clock_start = Time(rng.below(1 << 40));
        Host {
            id: NodeId(0),
            disk,
            clock: Clock::new(clock_start, drift_ppm),
            incarnation: 0,
            process: Process::Down,
            paused_until: Time(0),
            disk_busy_until: Time(0),
            faults: FaultEffects::default(),
            log_last_full_at: None,
            damaged: false,
            flags: StartFlags::Peers,
            has_alias: false,
            wipe_count: 0,
            rng,
        }
    }

    /// Opens the data directory as a newly started process would. In a fresh directory, `random`
    /// becomes the node id.
    pub(super) fn open_dir(&self, machine: Machine, random: u64) -> Result<DataDir, StorageError> {
        DataDir::open(self.disk.handle()?, Some(&node_name(machine)), random)
    }

    pub(super) fn running(&self) -> Option<&RunningNode<A>> {
        match &self.process {
            Process::Running(running) => Some(running),
            _ => None,
        }
    }

    pub(super) fn running_mut(&mut self) -> Option<&mut RunningNode<A>> {
        match &mut self.process {
            Process::Running(running) => Some(running),
            _ => None,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        !matches!(self.process, Process::Down)
    }
}

impl FaultEffects {
    /// Whether there is no space for the log.
    pub(super) fn is_log_full(&self) -> bool {
        self.is_disk_full && self.room_for.is_none_or(|kind| kind == FileKind::Snapshot)
    }
}

impl FormingProcess {
    /// Updates `candidate_cluster` from the current state of `bootstrap`.
    pub(super) fn update_candidate_cluster(&mut self, now: Time) {
        let digest = self.bootstrap.digest();
        if digest != self.candidate_cluster.id {
            self.candidate_cluster = CandidateCluster { id: digest, since: now };
        }
    }
}

impl<A: App> RunningNode<A> {
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// The facts about this node that request handling needs, such as the current leader.
    pub(super) fn view(&self, me: NodeId) -> NodeView {
        let raft = self.replica.raft();
        NodeView {
            me,
            leader: raft.leader(),
            leader_term: raft.leader_term(),
            contact: raft.contact(),
            restoring: self.replica.is_restoring(),
        }
    }

    pub(super) fn storage(&self) -> StorageStats {
        self.log_writer.storage().stats()
    }

    /// Whether everything that the node accepted is synced and answered. A node with a full disk
    /// counts as drained, because its writes can never finish.
    pub(super) fn is_drained(&self, local: Time) -> bool {
        let log = &self.log;
        let idle =
            log.queued.is_empty() && log.writing.is_none() && self.inbox.completions.is_empty();
        idle && local < self.replica.deadline() || !self.replica.has_room()
    }

    pub(super) fn waiting_inputs(&self) -> usize {
        self.inbox.messages.len() + self.inbox.requests.len() + self.log.queued.len()
    }

    /// Writes that were handed to the log thread and are not synced.
    pub(super) fn unsynced(&self) -> impl Iterator<Item = &Write> {
        self.log.writing.iter().flatten().chain(&self.log.queued)
    }
}

impl SnapshotJob {
    pub(super) fn new(
        position: LogPosition,
        membership: Membership,
        source: Box<dyn SnapshotSource>,
    ) -> SnapshotJob {
        let hasher = XxHash64::default();
        SnapshotJob { position, membership, source, writer: None, hasher, is_complete: false }
    }

    /// Does one step: opens the file, writes a piece, or finishes the file and returns its
    /// metadata.
    pub(super) fn step(
        &mut self,
        snapshots: &SnapshotStore,
    ) -> Result<Option<SnapshotMeta>, StorageError> {
        let Some(writer) = &mut self.writer else {
            self.writer = Some(snapshots.writer(self.position, &self.membership)?);
            return Ok(None);
        };
        if self.is_complete {
            let writer = self.writer.take().expect("the writer was checked above");
            return writer.finish().map(Some);
        }
        match self.source.next_piece() {
            Some(piece) => {
                self.hasher.write(&piece);
                writer.write_piece(&piece)?;
            }
            None => self.is_complete = true,
        }
        Ok(None)
    }
}

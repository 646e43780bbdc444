//! A machine and the process that runs on it.
//!
//! The process does the same as the daemon: it opens its data directory, forms a cluster if it has
//! none, and runs a `Replica` (the Raft node), with a `LogWriter` to write its log and a
//! `SnapshotFileReader` to read its snapshots. The daemon's threads (raft, log, segments, removal,
//! snapshot writer, snapshot reader) are not real threads here. Instead, `RunningNode` has a field
//! for each thread's work in progress. A storage call takes effect at the end of its simulated
//! duration. If the process crashes earlier, only part of the call is done.
//!
//! This file has the types and small queries. `events/` has the code that changes the state.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::hash::Hasher;
use std::time::Duration;

use bytes::Bytes;
use raft_core::cluster::Driver;
use raft_core::codec::FrameDecoder;
use raft_core::consensus::event::{ChunkRequest, RoleName};
use raft_core::internal::bootstrap::BootstrapDecision;
use raft_core::internal::repair::{Repair, Step};
use raft_core::internal::{
    LogWriter, SnapshotFileReader, SnapshotStore, SnapshotWriter, StateJob, ValueJob,
    persist_decision_with_state,
};
use raft_core::membership::Membership;
use raft_core::message::Message;
use raft_core::node::{OpenError, persist_decision};
use raft_core::replica::{Input, PieceRequest, Replica, Work};
use raft_core::state_machine::{SnapshotSource, StateMachine, next_valid_piece};
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, Meta};
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::{
    FileRemover, Founding, LevelMark, RemovalJob, ReserveJob, Scrubber, SegmentJob, StorageOptions,
    StorageStats,
};
use raft_core::types::{ClusterId, LogPosition, NodeId, ProposalId, ReadId, Term, Time};
use raft_core::values::{ValueStats, ValueStore};
use raft_core::write::{SnapshotMeta, Write};
use twox_hash::XxHash64;

use super::call::CallId;
use super::clock::Clock;
use super::cluster_packet::PendingChange;
use super::embedded::Embedded;
use super::events::Filler;
use super::node_config::node_name;
use super::survey::{LevelQuestion, Rise, Survey, SurveyResult};
use super::task::LateProposal;
use crate::app::database::Database;
use crate::app::limits::Limiter;
use crate::app::observed::ObservedState;
use crate::app::uploads::{Upload, Uploader};
use crate::app::{App, NodeView};
use crate::checkers::invariants::quarantine::Quarantine;
use crate::disk::MachineDisk;
use crate::observers::trace::DeliveryId;
use crate::plan::{FileKind, Machine, PeerListError};
use crate::rng::Rng;

/// The work that a replica of this application asks for.
pub(super) type AppWork<A> = Work<<<A as App>::State as StateMachine>::Reply>;

/// A machine: a disk, a clock, and the process that runs there, if one does.
pub(super) struct Host<A: App> {
    /// The node id on the disk; 0 until a process has read or created it.
    pub(super) id: NodeId,
    pub(super) disk: MachineDisk,
    /// What the last process has left of its state, if that keeps itself on disk, and its node id.
    pub(super) database: Option<(NodeId, Database)>,
    pub(super) clock: Clock,
    /// A counter that is incremented when a process starts and when it ends. An event that was
    /// scheduled under an earlier value is ignored, because its process no longer exists.
    pub(super) incarnation: u32,
    pub(super) process: Process<A>,
    /// Exists while the process has its directory open.
    pub(super) driver: Option<Box<Driver>>,
    /// The earliest scheduled wake-up of `driver`.
    pub(super) driver_wake_at: Time,
    /// How many requests to join have had their answer or their timeout.
    pub(super) answered_admissions: u64,
    /// Whether a process on the empty disk knows that the previous one was damaged.
    pub(super) replaces_damaged_disk: bool,
    pub(super) paused_until: Time,
    /// The time at which the last of the disk calls in progress ends.
    pub(super) disk_busy_until: Time,
    pub(super) faults: FaultEffects,
    pub(super) filler: Option<Filler>,
    pub(super) has_failed_snapshot_when_full: bool,
    pub(super) leader_priority: Option<u32>,
    /// The last time at which a full-disk fault left no space for the log.
    pub(super) log_last_full_at: Option<Time>,
    /// Whether the disk was damaged. If so, the node is not required to recover.
    pub(super) is_disk_damaged: bool,
    /// Whether the damage is of a kind that the node has to repair.
    pub(super) must_repair: bool,
    pub(super) old_copy: Option<OldCopy>,
    /// Whether a drill runs this machine on wrong data, so that the invariants ignore it.
    pub(super) is_astray: bool,
    /// How the process is started.
    pub(super) start_flags: StartFlags,
    /// Whether the process is started with an alias (a second host name) as its address.
    pub(super) has_alias: bool,
    /// How many times the disk was replaced by an empty one.
    pub(super) wipe_count: u64,
    /// The highest level that the installed program supports.
    pub(super) level_max: u32,
    /// The requests whose level the process is writing to META.
    pub(super) levels_to_prepare: VecDeque<LevelQuestion>,
    /// The random number generator for this machine's durations and seeds.
    pub(super) rng: Rng,
}

/// The flags with which a process is started. They matter only on an empty disk: a process whose
/// disk already belongs to a cluster ignores them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartFlags {
    /// The process is not started: no operator has added this machine to a cluster yet.
    UnusedSpare,
    /// With `--peers`: the machines that form the cluster.
    Peers,
    /// With no address of another node, although the cluster exists.
    Alone,
    /// With `--join`, plus `--learner` if `is_voter` is false.
    Join { is_voter: bool },
}

/// The combined effects of the faults that are currently active on a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FaultEffects {
    pub(super) is_disk_full: bool,
    /// Files of this kind can still be written while the disk is full.
    pub(super) exempt_file_kind: Option<FileKind>,
    /// A storage call, or reading or writing a piece of a snapshot, takes this much longer.
    pub(super) disk_delay: Duration,
    /// A job of the state machine takes this much longer.
    pub(super) call_time: Duration,
    pub(super) has_bad_snapshots: bool,
    /// Timers fire late, by up to this time.
    pub(super) timer_delay_max: Duration,
    /// The answers that this machine sends to clients are lost.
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
    /// A process that waits for the members before it opens a log below its floor.
    Waiting(Box<WaitingProcess>),
    /// A node of a cluster.
    Running(Box<RunningNode<A>>),
    /// A process that has found its files damaged.
    Repairing(Box<RepairingProcess>),
}

pub(super) struct WaitingProcess {
    pub(super) dir: DataDir,
    /// The newest that its log knows.
    pub(super) members: Membership,
}

pub(super) struct RepairingProcess {
    pub(super) dir: DataDir,
    pub(super) repair: Repair,
    pub(super) damage: StorageError,
    /// The answer that is on its way.
    pub(super) answer: Option<Result<Bytes, String>>,
    pub(super) has_asked: bool,
}

impl RepairingProcess {
    pub(super) fn step(&mut self, now: Time) -> Result<Step, StorageError> {
        self.answer.take().map(|answer| self.repair.on_answer(answer)).transpose()?;
        self.repair.step(now)
    }
}

pub(super) struct OldCopy {
    pub(super) image: SimulatedDisk,
    pub(super) wipe_count: u64,
}

/// A process that has no cluster yet.
pub(super) struct FormingProcess {
    pub(super) dir: DataDir,
    /// Which cluster the process has decided to belong to. Set while the decision is being written
    /// to the disk.
    pub(super) decision: Option<(Founding, BootstrapDecision)>,
    pub(super) proposed_cluster: ProposedCluster,
    pub(super) stray: Option<Stray>,
}

/// A node that has formed a cluster beside the one that it belonged to.
#[derive(Clone, Copy)]
pub(super) enum Stray {
    Unnoticed,
    Contacted,
}

impl FormingProcess {
    /// Writes the decision to the disk, which then belongs to a cluster.
    pub(super) fn write_decision<A: App>(
        &mut self,
        has_first_state: bool,
        options: &StorageOptions,
    ) -> Result<ClusterId, OpenError> {
        let (founding, decision) =
            self.decision.as_ref().expect("the driver has made its decision");
        founding.store(&**self.dir.disk())?;
        if !has_first_state {
            return persist_decision(&mut self.dir, decision, options);
        }
        let state = if self.is_first_founder() { A::empty_state() } else { A::wrong_first_state() };
        persist_decision_with_state(&mut self.dir, decision, &state, options)
    }

    /// Whether it forms a cluster in which no name comes before its own.
    fn is_first_founder(&self) -> bool {
        let Some((_, BootstrapDecision::Form(formation))) = &self.decision else { return false };
        formation.membership.members().all(|(_, it)| self.dir.meta().name <= it.name)
    }
}

/// The cluster that a process would form with the nodes that it knows now.
#[derive(Clone, Copy, Default)]
pub(super) struct ProposedCluster {
    /// `None` until all nodes have answered.
    pub(super) id: Option<ClusterId>,
    /// The time at which `id` last changed.
    pub(super) since: Time,
}

/// A node of a cluster.
pub(super) struct RunningNode<A: App> {
    pub(super) replica: Replica<ObservedState<A>>,
    pub(super) cluster: ClusterId,
    /// Holds the directory's lock for as long as the process lives.
    pub(super) dir: DataDir,
    pub(super) log_writer: LogWriter,
    pub(super) decoder: FrameDecoder,
    pub(super) inbox: Inbox,
    /// Unused unless [`App::IS_EMBEDDED`].
    pub(super) embedded: Embedded<<A::State as StateMachine>::Reply>,
    pub(super) started_at: Time,
    /// The time from which the raft thread can begin its next pass (one round of work).
    pub(super) busy_until: Time,
    /// Whether a pass is already scheduled for when the raft thread is no longer busy.
    pub(super) is_pass_scheduled: bool,
    /// The earliest scheduled wake-up of the replica.
    pub(super) wake_at: Time,
    pub(super) log_thread: LogThread,
    pub(super) segment_job: Option<SegmentJob>,
    pub(super) removal_job: Option<RemovalJob>,
    pub(super) reserve_job: Option<ReserveJob>,
    /// Only in runs with small disks or a quota.
    pub(super) limiter: Option<Box<dyn Limiter<A>>>,
    pub(super) was_disk_full: bool,
    /// Only in runs with values in files.
    pub(super) uploader: Option<Box<dyn Uploader<A>>>,
    pub(super) uploads: BTreeMap<CallId, Box<dyn Upload<A>>>,
    /// The uploads that wait for a turn.
    pub(super) waiting_uploads: BTreeMap<CallId, Box<dyn Upload<A>>>,
    pub(super) value_reader: ValueThread,
    pub(super) value_writer: ValueThread,
    /// An old state, as a slow reader would hold it.
    pub(super) held_view: Option<Box<dyn SnapshotSource>>,
    /// Until enough peers have vouched for the disk.
    pub(super) quarantine: Option<Quarantine>,
    pub(super) scrubber: Option<Scrubber>,
    pub(super) file_remover: FileRemover,
    pub(super) snapshot_store: SnapshotStore,
    pub(super) snapshot_job: Option<SnapshotJob>,
    /// With the time at which it ends if it is slow.
    pub(super) state_job: Option<(StateJob, Time)>,
    /// Reads parts of snapshot files for `read_jobs`.
    pub(super) snapshot_file_reader: SnapshotFileReader,
    pub(super) read_jobs: VecDeque<ReadJob>,
    /// The last id given to a proposal, a read or an admin request.
    pub(super) last_request_id: u64,
    pub(super) proposals: BTreeMap<ProposalId, CallId>,
    pub(super) late_proposals: Vec<LateProposal>,
    /// What the tasks of this process have proposed, the newest first.
    pub(super) past_steps: Vec<Bytes>,
    pub(super) reads: BTreeMap<ReadId, CallId>,
    pub(super) changes_at_barrier: BTreeMap<ReadId, Box<PendingChange>>,
    pub(super) surveys: BTreeMap<CallId, Survey>,
    pub(super) rise: Rise,
    /// Calls (requests in progress) that wait for a leader change, each with the leader that was
    /// known when the call began to wait.
    pub(super) waiting_for_leader: Vec<(CallId, Option<NodeId>)>,
    /// The last member whose probe has failed.
    pub(super) last_failed_relay: NodeId,
    /// The leader and the role after the last pass, kept to detect changes.
    pub(super) leader: Option<NodeId>,
    pub(super) role: RoleName,
    /// What `World::record_membership` saw last, so that it can skip its work if nothing has
    /// changed: `((log position of the newest membership entry, term of the last committed entry),
    /// whether the membership entry is committed)`.
    pub(super) last_seen_membership: ((LogPosition, Term), bool),
    /// How long the node will stay down; `Some` only while an operator is stopping the node.
    pub(super) downtime_after_stop: Option<Duration>,
    /// Set during an orderly stop: the node takes no new requests, and exits by this time.
    pub(super) stop_deadline: Option<Time>,
}

/// The inputs that wait for the next pass (one round of work of the raft thread). A pass processes
/// the fields in this order.
#[derive(Default)]
pub(super) struct Inbox {
    /// A job of the state machine whose time is over.
    pub(super) state_job: Option<StateJob>,
    /// Results of the node's own storage jobs.
    pub(super) io_results: VecDeque<Input>,
    pub(super) messages: VecDeque<(DeliveryId, Machine, Message)>,
    /// Proposals, reads and requests of operators.
    pub(super) requests: VecDeque<Input>,
    pub(super) survey_results: VecDeque<SurveyResult>,
}

/// The thread that writes the log.
#[derive(Default)]
pub(super) struct LogThread {
    pub(super) queued_writes: Vec<Write>,
    /// The writes of the storage call in progress; `None` if the thread is idle.
    pub(super) writes_in_progress: Option<Vec<Write>>,
    /// The size of the entries that the log writer has got, but not yet written.
    pub(super) unwritten_bytes: u64,
    /// Whether an attempt to create a segment (a log file) has ended since the log thread last ran.
    pub(super) has_segment_job_ended: bool,
    /// The earliest scheduled wake-up.
    pub(super) wake_at: Option<Time>,
}

/// A thread that serves and accepts values, or one that changes packs.
#[derive(Default)]
pub(super) struct ValueThread {
    pub(super) jobs: VecDeque<ValueJob>,
    /// How many steps of the first job are done.
    pub(super) step_count: u32,
}

pub(super) struct SnapshotJob {
    pub(super) position: LogPosition,
    pub(super) membership: Membership,
    pub(super) source: Box<dyn SnapshotSource>,
    pub(super) writer: Option<SnapshotWriter>,
    /// How many steps of packing values are done; `None` if none is left.
    pub(super) packing_steps: Option<u32>,
    /// Hashes the pieces (the byte strings that `source` produces) in the same way as
    /// [`whole_state_digest`](crate::app::whole_state_digest) does.
    pub(super) hasher: XxHash64,
    /// Whether all pieces of the state are written, so that only the file's footer is missing.
    pub(super) has_written_all_pieces: bool,
    pub(super) is_spoiled: bool,
}

/// A part of a snapshot to read. A `Chunk` is sent to a follower. A `RestorePiece` is loaded into
/// this node's own state machine.
pub(super) enum ReadJob {
    Chunk(ChunkRequest),
    RestorePiece(PieceRequest),
}

impl<A: App> Host<A> {
    pub(super) fn new(disk: MachineDisk, drift_ppm: i32, level_max: u32, mut rng: Rng) -> Host<A> {
        let clock_start = Time(rng.below(1 << 40));
        Host {
            id: NodeId(0),
            disk,
            database: None,
            clock: Clock::new(clock_start, drift_ppm),
            incarnation: 0,
            process: Process::Down,
            driver: None,
            driver_wake_at: Time::NEVER,
            answered_admissions: 0,
            replaces_damaged_disk: false,
            paused_until: Time(0),
            disk_busy_until: Time(0),
            faults: FaultEffects::default(),
            filler: None,
            has_failed_snapshot_when_full: false,
            leader_priority: None,
            log_last_full_at: None,
            is_disk_damaged: false,
            must_repair: false,
            old_copy: None,
            is_astray: false,
            start_flags: StartFlags::Peers,
            has_alias: false,
            wipe_count: 0,
            level_max,
            levels_to_prepare: VecDeque::new(),
            rng,
        }
    }

    /// Opens the data directory as a newly started process would. `new_node_id` is used only if the
    /// directory is new.
    pub(super) fn open_dir(
        &self,
        machine: Machine,
        new_node_id: u64,
    ) -> Result<DataDir, StorageError> {
        let (disk, name) = (self.disk.new_process_handle()?, node_name(machine));
        DataDir::open_up_to_level(disk, Some(&name), new_node_id, self.level_max)
    }

    pub(super) fn has_older_program(&self) -> bool {
        self.level_max < A::LEVEL_MAX
    }

    /// Whether META has a level that the program does not support.
    pub(super) fn has_too_new_dir(&self) -> bool {
        let disk = self.disk.handle_for_copy(&self.disk.image_with_all_changes());
        let meta = disk.and_then(|disk| Meta::load_up_to_level(&*disk, u32::MAX));
        meta.ok().flatten().is_some_and(|it| self.level_max < it.prepared_level())
    }

    /// Whether a disk that has a size is full, or has no room for the leader's entries.
    pub(super) fn lacks_room(&self) -> bool {
        let report = self.running().and_then(|it| Some(it.replica.disk_usage()?.report()));
        self.filler.is_some() || report.is_some_and(|it| it.is_full() || it.needs_snapshot)
    }

    /// The prepared level of the data directory, if a process has it open.
    pub(super) fn level_mark(&self) -> Option<&LevelMark> {
        self.dir().map(DataDir::level_mark)
    }

    pub(super) fn dir(&self) -> Option<&DataDir> {
        match &self.process {
            Process::Down | Process::Opening => None,
            Process::Forming(process) => Some(&process.dir),
            Process::Waiting(process) => Some(&process.dir),
            Process::Repairing(process) => Some(&process.dir),
            Process::Running(running) => Some(&running.dir),
        }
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
        self.is_disk_full && self.exempt_file_kind.is_none_or(|kind| kind == FileKind::Snapshot)
    }
}

impl<A: App> RunningNode<A> {
    pub(super) fn next_request_id(&mut self) -> u64 {
        self.last_request_id += 1;
        self.last_request_id
    }

    /// The facts about this node that request handling needs, such as the current leader.
    pub(super) fn view(&self, me: NodeId) -> NodeView {
        let raft = self.replica.raft();
        NodeView {
            me,
            leader: raft.leader(),
            leader_term: raft.term_if_ready_leader(),
            last_contact: raft.last_contact(),
            is_restoring: self.replica.is_restoring(),
        }
    }

    pub(super) fn value_stats(&self) -> ValueStats {
        self.replica.state().value_store().map(ValueStore::stats).unwrap_or_default()
    }

    /// Whether the node lacks values, for a snapshot or after damage.
    pub(super) fn is_fetching(&self) -> bool {
        self.value_stats().wanted_bytes != 0
    }

    pub(super) fn storage_stats(&self) -> StorageStats {
        self.log_writer.storage().stats()
    }

    /// Whether a stopping node may exit: all its writes are synced, and the replica has no work
    /// due. A node with a full disk may exit too, because its writes cannot finish.
    pub(super) fn is_drained(&self, local_time: Time) -> bool {
        let log = &self.log_thread;
        let is_idle = log.queued_writes.is_empty()
            && log.writes_in_progress.is_none()
            && self.inbox.io_results.is_empty();
        is_idle && local_time < self.replica.deadline() || !self.replica.disk_has_room()
    }

    pub(super) fn waiting_input_count(&self) -> usize {
        self.inbox.messages.len() + self.inbox.requests.len() + self.log_thread.queued_writes.len()
    }

    /// Writes that were handed to the log thread and are not synced.
    pub(super) fn unsynced_writes(&self) -> impl Iterator<Item = &Write> {
        self.log_thread.writes_in_progress.iter().flatten().chain(&self.log_thread.queued_writes)
    }
}

impl SnapshotJob {
    pub(super) fn new(
        position: LogPosition,
        membership: Membership,
        source: Box<dyn SnapshotSource>,
    ) -> SnapshotJob {
        let hasher = XxHash64::default();
        SnapshotJob {
            position,
            membership,
            source,
            writer: None,
            packing_steps: None,
            hasher,
            has_written_all_pieces: false,
            is_spoiled: false,
        }
    }

    /// Does one step: opens the file, packs values, writes a piece, or finishes the file and returns
    /// its metadata.
    pub(super) fn step(
        &mut self,
        snapshots: &SnapshotStore,
    ) -> Result<Option<SnapshotMeta>, Box<dyn Error>> {
        let Some(writer) = &mut self.writer else {
            let writer = self.writer.insert(snapshots.new_writer(self.position, &self.membership)?);
            let ids = self.source.value_ids();
            self.packing_steps = (!ids.is_empty()).then_some(0);
            writer.name_values(ids)?;
            return Ok(None);
        };
        if let Some(count) = self.packing_steps {
            self.packing_steps = writer.pack_next_values()?.then_some(count + 1);
            return Ok(None);
        }
        if self.has_written_all_pieces {
            let writer = self.writer.take().expect("the writer was checked above");
            return Ok(Some(writer.finish()?));
        }
        match next_valid_piece(&mut *self.source)? {
            Some(piece) => {
                self.hasher.write(&piece);
                writer.write_piece(&piece)?;
            }
            None => self.has_written_all_pieces = true,
        }
        Ok(None)
    }
}

//! The write-ahead log and the snapshots of one node (layer 2b in `docs/architecture.md`).
//!
//! `Storage` is the entry point. It carries out the [`Write`]s of the Raft core: all waiting
//! writes go into one batch, with one sync. At startup it returns the state that it finds on disk
//! ([`RecoveredState`]). It makes no Raft decisions and runs no threads. It never retries a failed
//! sync, nor a write unless the disk was full: after a failure nobody knows what is durable, so all further writes are refused.
//!
//! A snapshot is used only if the log contains its *mark*: a record that names the snapshot.
//!
//! ```text
//! disk      access to files                  segment   log files, preallocated with zeroes
//! error     why storage fails                wal       writes batch after batch, one sync each
//! meta      the disk's identity and lock     recovery  reads and checks the log at startup
//! format    the bytes of the log             snapshot  snapshot files, written whole or not at all
//! records   the meaning of these bytes       removal   deletes files that are not needed again
//! space     sizes of files, and the reserve  packs     the files of values
//! scrub     finds damage in a running node   salvage   reads what is left of a damaged log
//! trust     tells an old copy of the disk    rebuild   replaces a damaged log
//! presence  notices deleted files            shortage  what a disk with free bytes lacks
//! stop_mark tells an incomplete copy         ownership refuses to change the files of others
//!
//! encrypted        a disk that encrypts the files of another disk (feature `encryption`)
//! simulated_disk   a disk in memory that can lose unsynced data, for tests
//! ```

pub mod disk;
#[cfg(feature = "encryption")]
pub mod encrypted;
pub mod error;
pub(crate) mod first_file;
pub(crate) mod format;
pub(crate) mod founding;
mod level_mark;
pub mod meta;
pub(crate) mod ownership;
pub(crate) mod packs;
pub(crate) mod presence;
mod rebuild;
mod records;
mod recovery;
mod removal;
pub(crate) mod salvage;
mod scrub;
mod segment;
mod shortage;
pub mod simulated_disk;
pub(crate) mod snapshot;
mod space;
pub(crate) mod stop_mark;
pub(crate) mod trust;
pub(crate) mod types_file;
mod wal;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::disk::Disk;
use self::error::StorageError;
use self::format::{BATCH_HEADER_BYTES, Mismatch, RECORD_HEADER_BYTES, Record, RecordKind};
#[doc(hidden)]
pub use self::founding::Founding;
pub use self::level_mark::LevelMark;
use self::meta::Meta;
pub(crate) use self::rebuild::{KEPT_SUFFIX, rebuild_log, release_kept_files, remove_leftovers};
use self::records::{LogRecord, LogState, SNAPSHOTS_KEPT, STATE_BYTES_MIN};
use self::recovery::{ExaminedLog, choose_snapshot, examine_log};
#[doc(hidden)]
pub use self::removal::{FileRemover, RemovalJob};
#[doc(hidden)]
pub use self::scrub::Scrubber;
#[doc(hidden)]
pub use self::segment::{NewSegment, SegmentJob, WAL_DIR};
use self::snapshot::{FileOwner, ReceiveError, SnapshotStore};
pub(crate) use self::space::Reserve;
#[doc(hidden)]
pub use self::space::ReserveJob;
use self::wal::{SegmentFactory, TailRepair, Wal};
use crate::integrity::FileId;
use crate::types::{Entry, HardState, Index, LogPosition, Payload, Term, WriteId};
use crate::write::{RecoveredState, SnapshotMeta, SnapshotWrite, Write};

/// The settings for log files.
#[derive(Clone, Debug)]
pub struct StorageOptions {
    /// The size of the first segment (log file) in bytes, a multiple of 4096 and at least 16 KiB.
    /// Default 4 MiB. With a smaller value the first segments fill up sooner. With a larger value a
    /// fresh directory takes more space.
    pub segment_bytes_first: u64,
    /// Each segment is twice as large as the one before, up to this size in bytes. A segment
    /// exceeds this size only if a single batch would not fit otherwise. Default 64 MiB. A smaller
    /// value means more files. With a larger value old entries are removed in larger steps, and
    /// startup takes longer.
    pub segment_bytes_max: u64,
    /// Random bits, different at each start. They seed the checksum salts, so that bytes from one
    /// log file are never valid in another.
    pub seed: u64,
}

/// The log and the snapshots of a node that belongs to a cluster, open for writing.
#[doc(hidden)]
pub struct Storage {
    wal: Wal,
    snapshots: SnapshotStore,
    state: LogState,
    /// The job to remove obsolete files; kept here until `take_removal_job` returns it.
    pending_removal: Option<RemovalJob>,
    /// The snapshot for which the fallback was last given up, and the size of that fallback.
    dropped_fallback: (LogPosition, u64),
    /// Whether an error has made the disk's state unknown, so that all further writes are refused.
    is_poisoned: bool,
}

/// The result of successful writes: they are durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct WriteReport {
    /// The id of the last of these writes.
    pub last_id: WriteId,
    /// Received snapshots that did not match their `SnapshotMeta`. Report them to the Raft core
    /// before reporting that `last_id` is synced. Otherwise the core assumes they were installed.
    pub mismatched_snapshots: Vec<LogPosition>,
    /// Received snapshots for which the disk has no room. Report these too before reporting that
    /// `last_id` is synced.
    pub snapshots_without_space: Vec<LogPosition>,
    /// How long the disk took to write and sync; zero when there was nothing to sync.
    pub sync_duration: Duration,
    /// Bytes written to the log.
    pub bytes: u64,
}

/// The size of the log on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageStats {
    /// Log files in use.
    pub segments: usize,
    /// The total size of these files in bytes, plus the preallocated next file if it exists.
    pub wal_bytes: u64,
}

impl StorageOptions {
    /// The default settings, with this seed.
    pub fn new(seed: u64) -> StorageOptions {
        StorageOptions { segment_bytes_first: 4 << 20, segment_bytes_max: 64 << 20, seed }
    }

    fn segment_factory(&self, disk: Arc<dyn Disk>, owner: FileOwner) -> SegmentFactory {
        let (first, max) = (self.segment_bytes_first, self.segment_bytes_max);
        assert!(16 << 10 <= first && first <= max, "segments need 16 KiB <= first <= max");
        assert_eq!((first % 4096, max % 4096), (0, 0), "segments are made of whole pages");
        SegmentFactory {
            disk,
            owner,
            first_segment_bytes: first,
            segment_bytes_max: max,
            segment_bytes_allowed: max,
            salt_rng_state: self.seed,
        }
    }
}

impl Storage {
    /// Creates the log of a node that is about to belong to a cluster, and syncs it. `initial`
    /// holds the node's first term and vote, and its first entries (none for a node that joins).
    /// The new log replaces everything that an earlier attempt has left.
    ///
    /// `meta` already contains the cluster id. Store `meta` only after this call, because a node
    /// that finds a stored cluster id at startup expects to find a log too.
    ///
    /// # Panics
    ///
    /// When `meta` has no cluster id, or the entries do not begin at 1, have a gap, or have terms
    /// that decrease.
    pub fn create(
        disk: Arc<dyn Disk>,
        meta: &Meta,
        options: &StorageOptions,
        initial: (HardState, Vec<Entry>),
    ) -> Result<(), StorageError> {
        let (hard_state, entries) = initial;
        let mut state = LogState::default();
        let mut records = vec![state.state_record().encode()];
        if hard_state != HardState::default() {
            apply_and_encode(&mut state, &mut records, LogRecord::HardState(hard_state));
        }
        for entry in entries {
            apply_and_encode(&mut state, &mut records, LogRecord::Entry(entry));
        }
        packs::remove_files(&*disk, |_| true)?;
        create_log(disk, meta, options, &records, &[])
    }

    /// Like [`Storage::create`], for a node whose whole state is in this snapshot. The snapshot's
    /// file is already in the directory. The log is empty, and its first entry will be the one
    /// after the snapshot.
    pub fn create_after_snapshot(
        disk: Arc<dyn Disk>,
        meta: &Meta,
        options: &StorageOptions,
        term: Term,
        snapshot: SnapshotMeta,
    ) -> Result<(), StorageError> {
        let mut state = LogState::default();
        let mut records = vec![state.state_record().encode()];
        let hard_state = HardState { term, vote: None };
        apply_and_encode(&mut state, &mut records, LogRecord::HardState(hard_state));
        let position = snapshot.position;
        let mark = LogRecord::SnapshotMark { meta: snapshot, discards_log: true };
        apply_and_encode(&mut state, &mut records, mark);
        create_log(disk, meta, options, &records, &[position])
    }

    /// Reads what [`Storage::open`] would return, without changing anything.
    ///
    /// # Panics
    ///
    /// When `meta` has no cluster id: such a node has no log.
    pub fn read(
        disk: Arc<dyn Disk>,
        meta: &Meta,
    ) -> Result<(SnapshotStore, RecoveredState), StorageError> {
        let snapshots = SnapshotStore::open_read_only(disk.clone(), file_owner(meta));
        let (_, recovered) = read_log_and_snapshot(&*disk, &snapshots, file_owner(meta))?;
        Ok((snapshots, recovered))
    }

    /// Opens the storage of a node that belongs to a cluster. Reads its state and makes sure that
    /// the state is durable, so that the node can rely on it. An error leaves the disk unchanged,
    /// unless the error comes from a failed write.
    ///
    /// # Panics
    ///
    /// When `meta` has no cluster id: such a node has no log.
    pub fn open(
        disk: Arc<dyn Disk>,
        meta: &Meta,
        options: StorageOptions,
    ) -> Result<(Storage, RecoveredState), StorageError> {
        trust::check(&*disk)?;
        match Storage::open_as_it_is(disk.clone(), meta, &options, TailRepair::Copy) {
            Err(StorageError::NoSpace { .. }) => {
                if disk.free_bytes().is_some()
                    && let Err(error) = space::make_room_for_start(&disk, file_owner(meta))
                {
                    log::warn!("old files cannot be removed: {}", error.message_without_advice());
                }
                Storage::open_as_it_is(disk, meta, &options, TailRepair::CopyOrInPlace)
            }
            result => result,
        }
    }

    fn open_as_it_is(
        disk: Arc<dyn Disk>,
        meta: &Meta,
        options: &StorageOptions,
        repair: TailRepair,
    ) -> Result<(Storage, RecoveredState), StorageError> {
        let owner = file_owner(meta);
        let factory = options.segment_factory(disk.clone(), owner);
        let snapshots = SnapshotStore::open_read_only(disk.clone(), owner);
        let (examined_log, recovered) = read_log_and_snapshot(&*disk, &snapshots, owner)?;

        let report = snapshots.findings().report();
        let snapshots = SnapshotStore::open(disk, owner)?;
        snapshots.findings().begin_with(report);
        let mut state = examined_log.state.clone();
        let wal = Wal::open(factory, examined_log, repair)?;
        let marked_positions: Vec<LogPosition> =
            state.marked_snapshots.iter().map(|mark| mark.position).collect();
        snapshots.remove_unmarked(&marked_positions)?;

        let snapshot = recovered.snapshot.as_ref();
        let recovered_position = snapshot.map_or(LogPosition::ORIGIN, |meta| meta.position);
        // The log may still have the mark of a snapshot that was damaged and then removed. Forget
        // such marks. `plan_removal` keeps the snapshots of the two newest marks, so a mark without
        // a usable file would make it delete a good snapshot.
        let snapshots_on_disk = snapshots.list()?;
        state.marked_snapshots.retain(|mark| {
            mark.position.index <= recovered_position.index
                && snapshots_on_disk.contains(&mark.position)
        });
        if wal.disk().free_bytes().is_some() {
            // A damaged snapshot would take the room that is counted for the one that replaces it.
            let mut damaged =
                snapshots_on_disk.iter().filter(|it| recovered_position.index < it.index);
            damaged.try_for_each(|position| snapshots.remove(*position))?;
        }
        let mut storage = Storage {
            wal,
            snapshots,
            state,
            pending_removal: None,
            dropped_fallback: Default::default(),
            is_poisoned: false,
        };
        storage.plan_removal();
        storage.list_files();
        scrub::report_hidden_damage(&storage.snapshots);
        Ok((storage, recovered))
    }

    /// Makes these writes durable, all in one batch with one sync. They must come in the order of
    /// their ids, each once.
    ///
    /// After [`StorageError::NoSpace`], nothing was written to the log, and the caller may pass the
    /// same writes again later, followed by new ones. After any other error, all further writes are
    /// refused.
    ///
    /// # Panics
    ///
    /// When a write contradicts those before it: a gap in the log, a term that decreases, a second
    /// vote in a term.
    pub fn write(&mut self, writes: &[Write]) -> Result<WriteReport, StorageError> {
        self.unless_poisoned(|storage| storage.write_all(writes))
    }

    /// Writes an empty batch, to make the next startup faster. Call this when no write has come for
    /// a while.
    ///
    /// At startup, the storage cannot tell whether the last batch was synced, so it normally
    /// rewrites the last segment to be sure. But a batch is written only after the previous batch
    /// was synced. So an empty batch at the end proves that all data is durable.
    pub fn append_empty_batch(&mut self) -> Result<(), StorageError> {
        self.unless_poisoned(|storage| {
            storage.wal.append_empty_batch(storage.state.positions.last())
        })
    }

    /// Records at a clean stop that the entries up to `committed` are committed and durable. A later
    /// start that finds fewer of them fails. A failure is only logged: it leaves what a crash would.
    pub fn mark_stop(&self, committed: Index) {
        if let Err(error) = stop_mark::store(&*self.wal.disk(), self.wal.node(), committed) {
            log::debug!("the end of the log is not recorded: {error}");
        }
    }

    /// The job to create the next segment, unless that segment or a job for it exists already. Run
    /// the job on another thread, then pass the result to [`Storage::adopt_segment`]. If a job
    /// fails or is dropped, a later call returns a new job.
    pub fn segment_job(&mut self) -> Option<SegmentJob> {
        if self.is_poisoned { None } else { self.wal.segment_job() }
    }

    /// Accepts the segment that a job has created, for use when the current segment is full.
    pub fn adopt_segment(&mut self, segment: NewSegment) {
        self.wal.adopt_segment(segment);
    }

    /// The job to remove files that are no longer needed, if there are any. Pass it to a
    /// [`FileRemover`] on another thread.
    pub fn take_removal_job(&mut self) -> Option<RemovalJob> {
        self.pending_removal.take()
    }

    /// Whether the log has room to grow: the next segment exists, or half of the current one is
    /// free. If not, the node should refuse new proposals, so that the remaining space is left for
    /// the writes that are already queued.
    pub fn has_room(&self) -> bool {
        self.wal.has_room()
    }

    /// The snapshot files.
    pub fn snapshots(&self) -> &SnapshotStore {
        &self.snapshots
    }

    /// The size of the log on disk, for display and metrics.
    pub fn stats(&self) -> StorageStats {
        self.wal.stats()
    }

    fn unless_poisoned<T>(
        &mut self,
        operation: impl FnOnce(&mut Storage) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        if self.is_poisoned {
            return Err(StorageError::Poisoned);
        }
        let result = operation(self);
        self.list_files();
        result.inspect_err(|error| {
            if !matches!(error, StorageError::NoSpace { .. }) {
                self.is_poisoned = true;
                log::error!("the log accepts no writes until the process restarts: {error}");
            }
        })
    }

    fn write_all(&mut self, writes: &[Write]) -> Result<WriteReport, StorageError> {
        if self.snapshots.findings().has(self.wal.current_file()) {
            self.wal.close_segment(&self.state)?;
        }
        // Make room first: if that fails, nothing has been written and the state is unchanged.
        self.wal.make_room(&self.state, batch_bytes_max(writes))?;
        let mut not_installed = Vec::new();
        let mut snapshots_without_space = Vec::new();
        for write in writes {
            self.write_snapshot_files(write, &mut not_installed, &mut snapshots_without_space)?;
        }

        let mut records =
            Vec::with_capacity(1 + writes.iter().map(|it| it.entries.len()).sum::<usize>());
        records.push(match self.wal.is_segment_empty() {
            true => self.state.state_record().encode(),
            false => self.state.batch_state_record().encode(),
        });
        let record_count_before = records.len();
        let has_marks = writes.iter().any(|write| !write.snapshots.is_empty());
        let old_marks = has_marks.then(|| self.state.marked_snapshots.clone());
        let old_log = (self.state.hard_state, self.state.positions.clone());
        for write in writes {
            self.add_records(write, &not_installed, &mut records);
        }
        let (bytes, sync_duration) = if record_count_before < records.len() {
            let (segment, offset) = self.wal.next_batch_place();
            let report = self.wal.append(&records).inspect_err(|_| {
                (self.state.hard_state, self.state.positions) = old_log;
                if let Some(marks) = old_marks {
                    self.state.marked_snapshots = marks;
                }
            })?;
            self.snapshots.packs().inspect(|packs| packs.note_batch(segment, offset, &records));
            report
        } else {
            (0, Duration::ZERO)
        };
        if records.iter().any(|record| record.kind == RecordKind::SnapshotMark) {
            self.plan_removal();
        }
        Ok(WriteReport {
            last_id: writes.last().map_or(WriteId::default(), |write| write.id),
            mismatched_snapshots: not_installed
                .into_iter()
                .map(|(_, position)| position)
                .filter(|position| !snapshots_without_space.contains(position))
                .collect(),
            snapshots_without_space,
            sync_duration,
            bytes,
        })
    }

    /// Stores the snapshot chunks of a write and completes the snapshot files that it installs.
    /// The files must be complete before their marks are written to the log.
    ///
    /// Adds snapshots that cannot be installed to `not_installed`. A snapshot that does not fit on
    /// the disk is added to `snapshots_without_space`, and the call still succeeds. An error would
    /// fail the whole batch, including small records such as votes, for which there is room.
    fn write_snapshot_files(
        &self,
        write: &Write,
        not_installed: &mut Vec<(WriteId, LogPosition)>,
        snapshots_without_space: &mut Vec<LogPosition>,
    ) -> Result<(), StorageError> {
        for operation in &write.snapshots {
            match operation {
                SnapshotWrite::Chunk { meta, offset, data } => {
                    match self.snapshots.receive_chunk(meta, *offset, data) {
                        Err(ReceiveError::Storage(StorageError::NoSpace { .. })) => {
                            snapshots_without_space.push(meta.position);
                        }
                        Err(ReceiveError::Storage(error)) => return Err(error),
                        // The missing bytes are noticed when the whole snapshot is verified.
                        Err(error) => {
                            log::warn!("a chunk of snapshot {} is lost: {error}", meta.position);
                        }
                        Ok(()) => {}
                    }
                }
                SnapshotWrite::Install(meta) => match self.snapshots.finish_receive(meta) {
                    Err(ReceiveError::Storage(StorageError::NoSpace { .. })) => {
                        not_installed.push((write.id, meta.position));
                        snapshots_without_space.push(meta.position);
                    }
                    Err(ReceiveError::Storage(error)) => return Err(error),
                    Err(error) => {
                        log::warn!("snapshot {} is not installed: {error}", meta.position);
                        not_installed.push((write.id, meta.position));
                    }
                    Ok(_) => {}
                },
                // The file of the node's own snapshot exists already.
                SnapshotWrite::RecordInLog(_) => {}
            }
        }
        Ok(())
    }

    /// Adds the records of a write, in the order that recovery needs.
    fn add_records(
        &mut self,
        write: &Write,
        not_installed: &[(WriteId, LogPosition)],
        records: &mut Vec<Record<Bytes>>,
    ) {
        let state = &mut self.state;
        for operation in &write.snapshots {
            let (meta, is_from_leader) = match operation {
                SnapshotWrite::Chunk { .. } => continue,
                SnapshotWrite::Install(meta) => (meta, true),
                SnapshotWrite::RecordInLog(meta) => (meta, false),
            };
            if not_installed.contains(&(write.id, meta.position))
                || is_marked_or_superseded(state, meta)
            {
                continue;
            }
            let discards_log = is_from_leader && state.positions.contradicts(meta.position);
            apply_and_encode(
                state,
                records,
                LogRecord::SnapshotMark { meta: meta.clone(), discards_log },
            );
        }
        if let Some(hard_state) = write.hard_state {
            apply_and_encode(state, records, LogRecord::HardState(hard_state));
        }
        // Installing a snapshot may have moved the start of the log forward. The snapshot replaces
        // all entries up to the new start, so skip truncations and entries at those indexes.
        let log_start = state.positions.start().index;
        if let Some(truncate_from) = write.truncate_from
            && log_start < truncate_from
            && truncate_from <= state.positions.last().index
        {
            let last_kept = state
                .positions
                .position_at(truncate_from.prev())
                .expect("the log knows its own positions");
            apply_and_encode(state, records, LogRecord::Truncate(last_kept));
        }
        for entry in write.entries.iter().filter(|entry| log_start < entry.index()) {
            apply_and_encode(state, records, LogRecord::Entry(entry.clone()));
        }
    }

    /// Adds the files that recovery no longer needs to `pending_removal`. Recovery needs the two
    /// newest snapshots, and the log after the older of the two.
    fn plan_removal(&mut self) {
        match self.snapshots.findings().has_any() {
            true => self.drop_fallback(),
            false => self.plan_removal_keeping(SNAPSHOTS_KEPT),
        }
    }

    fn plan_removal_keeping(&mut self, snapshot_count: usize) {
        let marks = &mut self.state.marked_snapshots;
        if marks.len() < snapshot_count {
            return;
        }
        marks.drain(..marks.len() - snapshot_count);
        let kept_snapshots: Vec<LogPosition> = marks.iter().map(|mark| mark.position).collect();
        let obsolete_segments = self.wal.forget_segments_through(kept_snapshots[0]);
        self.state.positions.forget_through(self.wal.log_start());
        let snapshots = self.snapshots.clone();
        let removal = RemovalJob {
            disk: self.wal.disk(),
            segment_paths: obsolete_segments,
            snapshots,
            kept_snapshots,
        };
        self.pending_removal = Some(match self.pending_removal.take() {
            Some(earlier) => earlier.merge(removal),
            None => removal,
        });
        self.list_files();
    }

    /// Tells the scrubber which files are needed.
    fn list_files(&self) {
        let marks = self.state.marked_snapshots.iter();
        let snapshots = marks.map(|it| (FileId::Snapshot(it.position), it.digest));
        self.snapshots.findings().set_files(self.wal.files().chain(snapshots), self.wal.end());
    }
}

/// Creates the log of a new node, which begins with these records. Removes the snapshots that are
/// not in `kept_snapshots`: an earlier attempt may have left another cluster's snapshot, which
/// would make `Storage::open` fail.
fn create_log(
    disk: Arc<dyn Disk>,
    meta: &Meta,
    options: &StorageOptions,
    records: &[Record<Bytes>],
    kept_snapshots: &[LogPosition],
) -> Result<(), StorageError> {
    SnapshotStore::open_read_only(disk.clone(), file_owner(meta))
        .remove_unmarked(kept_snapshots)?;
    Wal::create(&mut options.segment_factory(disk, file_owner(meta)), records)
}

/// Reads the whole log, and finds the snapshot to start from. Changes nothing. The entries are
/// moved into `RecoveredState`, so `ExaminedLog::entries` is empty.
fn read_log_and_snapshot(
    disk: &dyn Disk,
    snapshots: &SnapshotStore,
    owner: FileOwner,
) -> Result<(ExaminedLog, RecoveredState), StorageError> {
    let mut examined_log = examine_log(disk, owner)?;
    snapshots.check_owners_and_formats()?;
    let verify = |mark: &SnapshotMeta| snapshots.verify_marked(mark);
    let (folder, findings) = (disk.display_path(WAL_DIR), snapshots.findings());
    let recovered = RecoveredState {
        hard_state: examined_log.state.hard_state,
        snapshot: choose_snapshot(&folder, &examined_log.state, verify, findings)?,
        log_start: examined_log.state.positions.start(),
        entries: std::mem::take(&mut examined_log.entries),
    };
    Ok((examined_log, recovered))
}

/// Whether the log already has a mark for this snapshot or for a newer one.
fn is_marked_or_superseded(state: &LogState, meta: &SnapshotMeta) -> bool {
    state.marked_snapshots.last().is_some_and(|newest| meta.position.index <= newest.position.index)
}

fn apply_and_encode(state: &mut LogState, records: &mut Vec<Record<Bytes>>, record: LogRecord) {
    if let Err(Mismatch { expected, found, .. }) = state.apply(&record) {
        panic!("a write contradicts those before it: expected {expected}, found {found}");
    }
    records.push(record.encode());
}

/// An upper bound for the length of the batch that these writes produce, in bytes.
fn batch_bytes_max(writes: &[Write]) -> u64 {
    let mut length = (BATCH_HEADER_BYTES + RECORD_HEADER_BYTES + STATE_BYTES_MIN) as u64;
    let length_of = |record: LogRecord| record.encode().length();
    for write in writes {
        for operation in &write.snapshots {
            if let SnapshotWrite::Install(meta) | SnapshotWrite::RecordInLog(meta) = operation {
                let meta = meta.clone();
                length += length_of(LogRecord::SnapshotMark { meta, discards_log: true });
            }
        }
        length += write.hard_state.map(LogRecord::HardState).map_or(0, length_of);
        let truncation = write.truncate_from.map(|_| LogRecord::Truncate(LogPosition::ORIGIN));
        length += truncation.map_or(0, length_of);
        for entry in &write.entries {
            length += match &entry.payload {
                Payload::Command(command) => (RECORD_HEADER_BYTES + command.len()) as u64,
                _ => length_of(LogRecord::Entry(entry.clone())),
            };
        }
    }
    length
}

fn file_owner(meta: &Meta) -> FileOwner {
    let cluster = meta.cluster.expect("a node has a log only once it knows its cluster");
    FileOwner { cluster, node: meta.node_id }
}

//! The write-ahead log and the snapshots of one node (layer 2b in `docs/architecture.md`).
//!
//! [`Storage`] is the entry point. It carries out the core's [`Write`]s: all waiting writes go into
//! one batch, with one sync. At startup it returns the state that it finds on disk
//! ([`Recovered`]). It makes no Raft decisions, runs no threads, and never retries a failed write
//! or sync: after a failure it is unknown what is durable, so all further writes are refused.
//!
//! A snapshot is used only if the log contains its *mark*, a record that names it.
//!
//! ```text
//! disk      access to files                  segment   log files: created ahead, full of zeroes
//! error     why storage fails                wal       writes batch after batch, one sync each
//! meta      the disk's identity and lock     recovery  classifies every byte found at start
//! format    the bytes of the log             snapshot  snapshot files, written whole or not at all
//! records   the meaning of these bytes       removal   deletes files that are not needed again
//!
//! encrypted        a disk that encrypts the files on another one (feature `encryption`)
//! simulated_disk   a disk in memory that can lose unsynced data, for tests
//! ```

pub mod disk;
#[cfg(feature = "encryption")]
pub mod encrypted;
pub mod error;
pub mod format;
pub mod meta;
mod records;
mod recovery;
mod removal;
mod segment;
pub mod simulated_disk;
pub mod snapshot;
mod wal;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::disk::Disk;
use self::error::StorageError;
use self::format::{BATCH_HEADER_BYTES, Mismatch, RECORD_HEADER_BYTES, Record, RecordKind};
use self::meta::Meta;
use self::records::{LogRecord, LogState, SNAPSHOTS_KEPT};
use self::recovery::{ExaminedLog, choose_snapshot, examine};
pub use self::removal::{FileRemover, Removal};
pub use self::segment::{NewSegment, SegmentJob, WAL_DIR};
use self::snapshot::{FileOwner, ReceiveError, SnapshotStore};
use self::wal::{SegmentFactory, Wal};
use crate::types::{Entry, HardState, LogPosition, Payload, Term, WriteId};
use crate::write::{Recovered, SnapshotMeta, SnapshotWrite, Write};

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
pub struct Storage {
    wal: Wal,
    snapshots: SnapshotStore,
    state: LogState,
    /// The job to remove obsolete files; kept here until the method `removal` returns it.
    pending_removal: Option<Removal>,
    /// Whether an error has made the disk's state unknown, so that all further writes are refused.
    is_poisoned: bool,
}

/// The result of successful writes: they are durable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Written {
    /// The id of the last of these writes.
    pub last: WriteId,
    /// Received snapshots that did not match their `SnapshotMeta`. The core must learn this before
    /// it learns that `last` is synced.
    pub install_failed: Vec<LogPosition>,
    /// Received snapshots for which the disk has no room. The core must also learn this before it
    /// learns that `last` is synced.
    pub no_space: Vec<LogPosition>,
    /// How long the disk took to sync; zero when there was nothing to sync.
    pub sync_took: Duration,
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
            bytes_max: max,
            salt_rng_state: self.seed,
        }
    }
}

impl Storage {
    /// Creates the log of a node that is about to belong to a cluster, and syncs it. `initial` is
    /// its first term and vote, and its first entries (none for a node that joins). Replaces
    /// everything that an earlier attempt has left.
    ///
    /// `meta` already contains the cluster id. Store `meta` only after this call, because once it
    /// is stored each start expects a log.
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
        let mark = LogRecord::SnapshotMark { meta: snapshot, restarts_log: true };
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
    ) -> Result<(SnapshotStore, Recovered), StorageError> {
        let snapshots = SnapshotStore::open_read_only(disk.clone(), owner(meta));
        let (_, recovered) = read_log_and_snapshot(&*disk, &snapshots, owner(meta))?;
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
    ) -> Result<(Storage, Recovered), StorageError> {
        let owner = owner(meta);
        let factory = options.segment_factory(disk.clone(), owner);
        let snapshots = SnapshotStore::open_read_only(disk.clone(), owner);
        let (examined, recovered) = read_log_and_snapshot(&*disk, &snapshots, owner)?;

        let snapshots = SnapshotStore::open(disk, owner)?;
        let mut state = examined.state.clone();
        let wal = Wal::open(factory, examined)?;
        let marked: Vec<LogPosition> =
            state.marked_snapshots.iter().map(|mark| mark.position).collect();
        snapshots.remove_unmarked(&marked)?;

        let snapshot = recovered.snapshot.as_ref();
        let newest = snapshot.map_or(LogPosition::ORIGIN, |meta| meta.position);
        // The log may still contain the mark of a snapshot that was damaged and then removed. That
        // snapshot must not count as one of the two that are kept.
        let files = snapshots.list()?;
        state
            .marked_snapshots
            .retain(|mark| mark.position.index <= newest.index && files.contains(&mark.position));
        let mut storage =
            Storage { wal, snapshots, state, pending_removal: None, is_poisoned: false };
        storage.plan_removal();
        Ok((storage, recovered))
    }

    /// Makes these writes durable, all in one batch with one sync. They must come in the order of
    /// their ids, each once.
    ///
    /// After [`StorageError::NoSpace`], nothing was written to the log, and the same writes (and
    /// more) may be passed in again later. After any other error nothing is accepted any more.
    ///
    /// # Panics
    ///
    /// When a write contradicts those before it: a gap in the log, a term that decreases, a second
    /// vote in a term.
    pub fn write(&mut self, writes: &[Write]) -> Result<Written, StorageError> {
        self.unless_poisoned(|storage| storage.write_all(writes))
    }

    /// Call this when no write has come for a while. It writes an empty batch, which proves to
    /// recovery that the previous batch was synced (a batch is written only after that sync).
    /// Without this proof the next start has to rewrite the last segment.
    pub fn seal_last_batch(&mut self) -> Result<(), StorageError> {
        self.unless_poisoned(|storage| storage.wal.prove_last_batch(storage.state.positions.last()))
    }

    /// The job to create the next segment, unless that segment or a job for it exists already. Run
    /// the job on another thread, then pass the result to [`Storage::adopt`]. If a job fails or is
    /// dropped, a later call returns a new job.
    pub fn segment_job(&mut self) -> Option<SegmentJob> {
        if self.is_poisoned { None } else { self.wal.segment_job() }
    }

    /// Accepts the segment that a job has created, for use when the current segment is full.
    pub fn adopt(&mut self, segment: NewSegment) {
        self.wal.adopt(segment);
    }

    /// The job to remove files that are no longer needed, if there are any. Pass it to a
    /// [`FileRemover`] on another thread.
    pub fn removal(&mut self) -> Option<Removal> {
        self.pending_removal.take()
    }

    /// Whether the log has room to grow: the next segment exists, or half of the current one is
    /// free. If not, new proposals should be refused; writes that are already on their way still
    /// find room.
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
        operation(self).inspect_err(|error| {
            if !matches!(error, StorageError::NoSpace { .. }) {
                self.is_poisoned = true;
                log::error!("the log accepts no writes until the process restarts: {error}");
            }
        })
    }

    fn write_all(&mut self, writes: &[Write]) -> Result<Written, StorageError> {
        // Make room first: if that fails, nothing has been written and the state is unchanged.
        self.wal.make_room(&self.state, batch_length_max(writes))?;
        let mut not_installed = Vec::new();
        let mut no_space = Vec::new();
        for write in writes {
            self.write_snapshot_files(write, &mut not_installed, &mut no_space)?;
        }

        let mut records =
            Vec::with_capacity(1 + writes.iter().map(|it| it.entries.len()).sum::<usize>());
        if self.wal.is_segment_empty() {
            records.push(self.state.state_record().encode());
        }
        let record_count_before = records.len();
        for write in writes {
            self.add_records(write, &not_installed, &mut records);
        }
        let (bytes, sync_took) = if record_count_before < records.len() {
            self.wal.append(&records)?
        } else {
            (0, Duration::ZERO)
        };
        if records.iter().any(|record| record.kind == RecordKind::SnapshotMark) {
            self.plan_removal();
        }
        Ok(Written {
            last: writes.last().map_or(WriteId::default(), |write| write.id),
            install_failed: not_installed
                .into_iter()
                .map(|(_, position)| position)
                .filter(|position| !no_space.contains(position))
                .collect(),
            no_space,
            sync_took,
            bytes,
        })
    }

    /// Stores the snapshot chunks of a write and completes the snapshot files that it installs.
    /// This must happen before their marks are written. Adds snapshots that cannot be installed to
    /// `not_installed`. A snapshot that does not fit on the disk is added to `no_space` and is not
    /// an error: the records of the log, such as votes, are small and must not be held up by a
    /// large snapshot.
    fn write_snapshot_files(
        &self,
        write: &Write,
        not_installed: &mut Vec<(WriteId, LogPosition)>,
        no_space: &mut Vec<LogPosition>,
    ) -> Result<(), StorageError> {
        for operation in &write.snapshots {
            match operation {
                SnapshotWrite::Chunk { meta, offset, data } => {
                    match self.snapshots.receive_chunk(meta, *offset, data) {
                        Err(ReceiveError::Storage(StorageError::NoSpace { .. })) => {
                            no_space.push(meta.position);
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
                        no_space.push(meta.position);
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
            let restarts_log = is_from_leader && state.positions.contradicts(meta.position);
            apply_and_encode(
                state,
                records,
                LogRecord::SnapshotMark { meta: meta.clone(), restarts_log },
            );
        }
        if let Some(hard_state) = write.hard_state {
            apply_and_encode(state, records, LogRecord::HardState(hard_state));
        }
        // An installed snapshot covers everything at or below the start of the log, so truncations
        // and entries in that range are skipped.
        let start = state.positions.start().index;
        if let Some(first) = write.truncate_from
            && start < first
            && first <= state.positions.last().index
        {
            let last = state.positions.at(first.prev()).expect("the log knows its own positions");
            apply_and_encode(state, records, LogRecord::Truncate(last));
        }
        for entry in write.entries.iter().filter(|entry| start < entry.index()) {
            apply_and_encode(state, records, LogRecord::Entry(entry.clone()));
        }
    }

    /// Finds the files that recovery no longer needs. The two newest snapshots are kept, as is the
    /// log after the older of the two.
    fn plan_removal(&mut self) {
        let marked = &mut self.state.marked_snapshots;
        if marked.len() < SNAPSHOTS_KEPT {
            return;
        }
        marked.drain(..marked.len() - SNAPSHOTS_KEPT);
        let kept: Vec<LogPosition> = marked.iter().map(|mark| mark.position).collect();
        let segments = self.wal.forget_segments_through(kept[0]);
        self.state.positions.forget_through(self.wal.start());
        let snapshots = self.snapshots.clone();
        let removal = Removal { disk: self.wal.disk(), segments, snapshots, kept_snapshots: kept };
        self.pending_removal = Some(match self.pending_removal.take() {
            Some(earlier) => earlier.merge(removal),
            None => removal,
        });
    }
}

/// Creates the log of a new node, which begins with these records. Removes the snapshots that are
/// not in `kept`: an earlier attempt may have left another cluster's snapshot, which would make
/// `Storage::open` fail.
fn create_log(
    disk: Arc<dyn Disk>,
    meta: &Meta,
    options: &StorageOptions,
    records: &[Record<Bytes>],
    kept: &[LogPosition],
) -> Result<(), StorageError> {
    SnapshotStore::open_read_only(disk.clone(), owner(meta)).remove_unmarked(kept)?;
    Wal::create(&mut options.segment_factory(disk, owner(meta)), records)
}

/// Reads the whole log, and finds the snapshot to start from. Changes nothing. The entries are
/// moved into `Recovered`, so `ExaminedLog::entries` is empty.
fn read_log_and_snapshot(
    disk: &dyn Disk,
    snapshots: &SnapshotStore,
    owner: FileOwner,
) -> Result<(ExaminedLog, Recovered), StorageError> {
    let mut examined = examine(disk, owner)?;
    snapshots.refuse_foreign_files()?;
    let verify = |mark: &SnapshotMeta| snapshots.verify_marked(mark);
    let recovered = Recovered {
        hard_state: examined.state.hard_state,
        snapshot: choose_snapshot(&disk.describe(WAL_DIR), &examined.state, verify)?,
        log_start: examined.state.positions.start(),
        entries: std::mem::take(&mut examined.entries),
    };
    Ok((examined, recovered))
}

/// Whether the log already has a mark for this snapshot or for a newer one.
fn is_marked_or_superseded(state: &LogState, meta: &SnapshotMeta) -> bool {
    state.marked_snapshots.last().is_some_and(|newest| meta.position.index <= newest.position.index)
}

fn apply_and_encode(state: &mut LogState, records: &mut Vec<Record<Bytes>>, record: LogRecord) {
    if let Err(Mismatch { expected, found, .. }) = state.add(&record) {
        panic!("a write contradicts those before it: expected {expected}, found {found}");
    }
    records.push(record.encode());
}

/// An upper bound for the length of the batch that these writes produce, in bytes.
fn batch_length_max(writes: &[Write]) -> u64 {
    let mut length = BATCH_HEADER_BYTES as u64;
    let length_of = |record: LogRecord| record.encode().length();
    for write in writes {
        for operation in &write.snapshots {
            if let SnapshotWrite::Install(meta) | SnapshotWrite::RecordInLog(meta) = operation {
                let meta = meta.clone();
                length += length_of(LogRecord::SnapshotMark { meta, restarts_log: true });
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

fn owner(meta: &Meta) -> FileOwner {
    let cluster = meta.cluster.expect("a node has a log only once it knows its cluster");
    FileOwner { cluster, node: meta.node_id }
}

//! Snapshot files: written completely or not at all, and verified before they get their final name.
//!
//! The state machine returns a snapshot in *pieces*, which [`SnapshotWriter`] writes. A leader
//! sends the body of such a file in *chunks*: ranges of bytes that may begin and end inside a piece
//! ([`SnapshotStore::receive_chunk`]). In both cases the file is written under a temporary name,
//! synced, read back and verified, and renamed; then the folder is synced. So a file with a final
//! name was once intact, and only a fault of the disk can have damaged it since. The file is
//! checked for damage whenever it is used.
//!
//! Reading back finds wrong bytes while the log that the snapshot replaces still exists. It mostly
//! reads the page cache, so it misses faults of the disk; the previous snapshot is kept for those.
//!
//! A snapshot is not valid until the log contains its *mark*, a record that names the snapshot. The
//! caller writes these marks, and must not remove a snapshot that is still needed.

mod format;
mod read;
mod receive;
mod values;
mod write;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;

pub use self::format::{FileOwner, ManifestDecoder, PAGE_BYTES};
use self::format::{file_name, parse_file_name};
pub use self::read::SnapshotReader;
pub use self::receive::ReceiveError;
use self::receive::SnapshotReceiver;
pub use self::write::SnapshotWriter;
use super::disk::Disk;
use super::error::StorageError;
use super::packs::Packs;
use crate::integrity::{FileId, Findings};
use crate::types::{Index, LogPosition};
use crate::write::SnapshotMeta;

/// The folder of the snapshots.
pub const SNAPSHOT_DIR: &str = "snap";

/// The snapshot files of a data directory. Clones refer to the same files, and may be used from
/// several threads at once. At most one snapshot is written and one received at a time.
#[derive(Clone)]
pub struct SnapshotStore {
    shared: Arc<StoreInner>,
}

struct StoreInner {
    disk: Arc<dyn Disk>,
    owner: FileOwner,
    receiver: Mutex<Option<SnapshotReceiver>>,
    /// Verified files that are being sent to followers, the most recently used last.
    sending_files: Mutex<Vec<SendingFile>>,
    /// See [`SnapshotStore::verify_and_remember`].
    damaged: Mutex<Option<LogPosition>>,
    packs: OnceLock<Packs>,
    findings: Findings,
    /// Held during [`SnapshotStore::retire`].
    retiring: Mutex<()>,
}

struct SendingFile {
    reader: SnapshotReader,
    /// Whether a chunk at an offset above 0 was read.
    is_past_first_chunk: bool,
}

/// How many files stay open for sending, so that they are not verified again for each chunk.
///
/// Keeping a file open does not protect it from removal, because a large file is truncated in steps
/// before it is deleted (see `disk::BYTES_PER_SYNC`). If that happens during a transfer, the
/// transfer begins again with a newer snapshot.
const SENDING_FILES_MAX: usize = 2;

impl SnapshotStore {
    /// Opens the snapshots on this disk. Creates the folder, durably, if it does not exist.
    pub fn open(disk: Arc<dyn Disk>, owner: FileOwner) -> Result<SnapshotStore, StorageError> {
        let created = disk.create_dir(SNAPSHOT_DIR).and_then(|()| disk.sync_dir(""));
        created.map_err(disk.error_mapper("create", SNAPSHOT_DIR))?;
        Ok(SnapshotStore::open_read_only(disk, owner))
    }

    /// Opens the snapshots on this disk without changing anything. Their folder need not exist.
    pub(crate) fn open_read_only(disk: Arc<dyn Disk>, owner: FileOwner) -> SnapshotStore {
        let (receiver, sending_files) = (Mutex::new(None), Mutex::new(Vec::new()));
        let shared = StoreInner {
            disk,
            owner,
            receiver,
            sending_files,
            damaged: Mutex::default(),
            packs: OnceLock::new(),
            findings: Findings::default(),
            retiring: Mutex::default(),
        };
        SnapshotStore { shared: Arc::new(shared) }
    }

    /// Stores a chunk of the leader's snapshot `meta` at `offset` in the snapshot's body. Offset 0
    /// starts a new transfer and discards an unfinished one; a chunk may be repeated. The snapshot
    /// cannot be used before [`SnapshotStore::finish_receive`]. If the disk fails or is full,
    /// everything received is removed.
    pub fn receive_chunk(
        &self,
        meta: &SnapshotMeta,
        offset: u64,
        data: &[u8],
    ) -> Result<(), ReceiveError> {
        let mut receiver = self.lock_receiver();
        if offset == 0 {
            // Drop an unfinished transfer, which removes its file, before creating the new file.
            *receiver = None;
            *receiver = Some(SnapshotReceiver::begin(self, meta)?);
        }
        let result = match &mut *receiver {
            Some(receiving) if receiving.meta() == meta => receiving.add_chunk(offset, data),
            _ => return Err(ReceiveError::Gap { expected: 0, found: offset }),
        };
        // After any disk error, discard the file instead of retrying on it.
        if let Err(ReceiveError::Storage(_)) = result {
            *receiver = None;
        }
        result
    }

    /// Verifies the received snapshot `meta`, and makes it a durable snapshot file. If that fails,
    /// everything received is removed, and the leader has to send it again.
    pub fn finish_receive(&self, meta: &SnapshotMeta) -> Result<(), ReceiveError> {
        self.packs().inspect(|packs| packs.store().table().note_unlisted_copies());
        let mut receiver = self.lock_receiver();
        match receiver.take_if(|receiving| receiving.meta() == meta) {
            Some(receiver) => receiver.finish(),
            None => {
                let other_position = receiver.as_ref().map(|other| other.meta().position);
                Err(ReceiveError::not_received(meta, other_position))
            }
        }
    }

    /// Removes the part of a snapshot that has been received, unless the rest is `expected`.
    pub(crate) fn discard_received(&self, expected: Option<Index>) {
        self.lock_receiver().take_if(|it| Some(it.meta().position.index) != expected);
    }

    /// The positions of all snapshot files, in order. The files are not checked for damage.
    pub fn list(&self) -> Result<Vec<LogPosition>, StorageError> {
        let mut positions: Vec<LogPosition> =
            self.file_names()?.iter().filter_map(|name| parse_file_name(name)).collect();
        positions.sort();
        Ok(positions)
    }

    /// Reads the header of a snapshot, without checking its body.
    pub fn meta(&self, position: LogPosition) -> Result<SnapshotMeta, StorageError> {
        Ok(self.reader(position)?.meta().clone())
    }

    /// Checks the header of every snapshot, even of one that has no mark in the log. Fails if a
    /// snapshot belongs to another node or cluster (directories were mixed up) or has a newer
    /// format (this program is too old). Also fails on an IO error while reading a header, because
    /// the check is then impossible. A damaged header is ignored: recovery decides from the log
    /// whether that snapshot is needed.
    pub fn check_owners_and_formats(&self) -> Result<(), StorageError> {
        for position in self.list()? {
            if let Err(error) = self.meta(position)
                && matches!(
                    error,
                    StorageError::ForeignNode { .. }
                        | StorageError::ForeignCluster { .. }
                        | StorageError::NewerFormat { .. }
                        | StorageError::Io { .. }
                )
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Reads the header of the file with this name, if that is a snapshot.
    pub(super) fn check_owner(&self, name: &str) -> Result<(), StorageError> {
        parse_file_name(name).map_or(Ok(()), |position| self.meta(position).map(drop))
    }

    /// Reads and checks the whole file: every CRC, the number of pieces, the digest of the records,
    /// and the digest of the whole body.
    pub fn verify(&self, position: LogPosition) -> Result<SnapshotMeta, StorageError> {
        self.reader(position)?.verify()
    }

    /// Like [`SnapshotStore::verify`], but not from the cache. For a snapshot that is to be the only one.
    pub(crate) fn verify_on_device(&self, position: LogPosition) -> Result<(), StorageError> {
        let _ = self.disk().open(&path_of(position)).map(|file| file.forget_cached());
        self.verify(position).map(drop)
    }

    /// Like [`SnapshotStore::verify_on_device`], and notes a failure for [`SnapshotStore::was_found_damaged`].
    pub(super) fn verify_and_remember(&self, position: LogPosition) -> Result<(), StorageError> {
        let result = self.verify_on_device(position);
        *self.shared.damaged.lock().unwrap_or_else(PoisonError::into_inner) =
            result.is_err().then_some(position);
        result
    }

    pub(super) fn was_found_damaged(&self, position: LogPosition) -> bool {
        *self.shared.damaged.lock().unwrap_or_else(PoisonError::into_inner) == Some(position)
    }

    /// Checks the snapshot that `mark`, a record in the log, names. The file must exist, be
    /// undamaged, and match the mark.
    pub(super) fn verify_marked(&self, mark: &SnapshotMeta) -> Result<(), StorageError> {
        let describe = |path: &str| self.disk().display_path(path);
        if !self.list()?.contains(&mark.position) {
            let expected = format!("the marked snapshot {}", mark.position);
            return Err(StorageError::damage(describe(SNAPSHOT_DIR), 0, expected, "no such file"));
        }
        let file_meta = self.verify(mark.position)?;
        if file_meta != *mark {
            let expected = format!("a snapshot with digest {:016x}", mark.digest);
            let found = format!("digest {:016x}", file_meta.digest);
            return Err(StorageError::damage(
                describe(&path_of(mark.position)),
                0,
                expected,
                found,
            ));
        }
        Ok(())
    }

    /// Reads a chunk of a snapshot's body for a follower. Returns `None` if the snapshot does not
    /// exist (any more), cannot be read, or does not contain the requested bytes. The whole file is
    /// verified when a transfer begins, so that a damaged snapshot is never sent.
    pub fn read_chunk(&self, meta: &SnapshotMeta, offset: u64, length: u64) -> Option<Bytes> {
        let mut sending_files =
            self.shared.sending_files.lock().unwrap_or_else(PoisonError::into_inner);
        // A follower that finds damage in the snapshot asks for offset 0 again. So if offset 0 is
        // requested after a later chunk, the file is opened and verified again.
        let is_reusable = |file: &SendingFile| {
            file.reader.meta() == meta && (offset != 0 || !file.is_past_first_chunk)
        };
        let mut try_read = || -> Result<Option<Bytes>, StorageError> {
            let mut file = match sending_files.iter().position(is_reusable) {
                Some(index) => sending_files.remove(index),
                None => {
                    sending_files.retain(|file| file.reader.meta() != meta);
                    if self.verify(meta.position)? != *meta {
                        return Ok(None);
                    }
                    SendingFile { reader: self.reader(meta.position)?, is_past_first_chunk: false }
                }
            };
            let data = file.reader.read_body(offset, length)?;
            file.is_past_first_chunk |= offset != 0;
            let is_last_chunk = offset.saturating_add(length) == meta.body_bytes;
            if data.is_some() && !is_last_chunk {
                sending_files.push(file);
                let excess = sending_files.len().saturating_sub(SENDING_FILES_MAX);
                sending_files.drain(..excess);
            }
            Ok(data)
        };
        try_read().unwrap_or_else(|error| {
            let why = error.message_without_advice();
            log::warn!("snapshot {} cannot be sent: {why}", meta.position);
            if error.is_damage() {
                self.findings().add(FileId::Snapshot(meta.position), &why);
            }
            None
        })
    }

    /// Removes a snapshot.
    pub fn remove(&self, position: LogPosition) -> Result<(), StorageError> {
        self.remove_files(vec![file_name(position)])
    }

    /// Removes every snapshot that is not in `marked`, and all unfinished files. Only to be used
    /// before the node runs, when nothing is being written or received.
    pub fn remove_unmarked(&self, marked: &[LogPosition]) -> Result<(), StorageError> {
        let is_unmarked = |position: LogPosition| !marked.contains(&position);
        let mut names = self.file_names()?;
        names.retain(|name| is_own_file(name) && parse_file_name(name).is_none_or(is_unmarked));
        self.remove_files(names)
    }

    fn remove_files(&self, names: Vec<String>) -> Result<(), StorageError> {
        if names.is_empty() {
            return Ok(());
        }
        for name in names {
            let path = path_in_snapshot_dir(&name);
            self.disk().remove(&path).map_err(self.disk().error_mapper("remove", &path))?;
        }
        self.sync_dir()
    }

    fn file_names(&self) -> Result<Vec<String>, StorageError> {
        self.disk().list(SNAPSHOT_DIR).map_err(self.disk().error_mapper("list", SNAPSHOT_DIR))
    }

    fn sync_dir(&self) -> Result<(), StorageError> {
        self.disk().sync_dir(SNAPSHOT_DIR).map_err(self.disk().error_mapper("sync", SNAPSHOT_DIR))
    }

    /// The damage that is known in this directory.
    pub fn findings(&self) -> &Findings {
        &self.shared.findings
    }

    pub(crate) fn disk(&self) -> &dyn Disk {
        &*self.shared.disk
    }

    pub(crate) fn owner(&self) -> FileOwner {
        self.shared.owner
    }

    fn lock_receiver(&self) -> MutexGuard<'_, Option<SnapshotReceiver>> {
        // Poisoning can be ignored: a panic while receiving leaves an incomplete file, which
        // verification refuses.
        self.shared.receiver.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn path_of(position: LogPosition) -> String {
    path_in_snapshot_dir(&file_name(position))
}

fn path_in_snapshot_dir(name: &str) -> String {
    format!("{SNAPSHOT_DIR}/{name}")
}

/// Whether this is the name of a snapshot, finished or not.
pub(super) fn is_own_file(name: &str) -> bool {
    let stem = name.trim_end_matches(".tmp");
    parse_file_name(stem).is_some() || (stem != name && matches!(stem, "own" | "received"))
}

//! Writes a snapshot of our own state: takes the state machine's *pieces* (byte strings), and
//! creates a verified file. The work is divided into short calls, so that the caller can pause or
//! stop between them.

use std::hash::Hasher;

use twox_hash::XxHash64;

use super::format::{
    FOOTER_BYTES, Footer, RECORD_HEAD_BYTES, encode_footer, encode_header, encode_record,
};
use super::read::SnapshotReader;
use super::{SNAPSHOT_DIR, SnapshotStore, path_of};
use crate::membership::Membership;
use crate::storage::disk::{BYTES_PER_SYNC, DiskFile};
use crate::storage::error::StorageError;
use crate::types::LogPosition;
use crate::write::SnapshotMeta;

/// About how many bytes of records are collected before they are written.
const BUFFER_BYTES: usize = 256 << 10;

/// A snapshot that is being written. If it is dropped before [`SnapshotWriter::finish`], or after
/// an error, its file is removed.
pub struct SnapshotWriter {
    snapshots: SnapshotStore,
    meta: SnapshotMeta,
    tmp: TemporaryFile,
    header_length: u64,
    /// The newest bytes of the body, which are not written to the file yet.
    buffer: Vec<u8>,
    pieces: u64,
    digest: XxHash64,
}

impl SnapshotStore {
    /// Starts to write a snapshot of our own state at `position`, where `membership` was in force.
    pub fn writer(
        &self,
        position: LogPosition,
        membership: &Membership,
    ) -> Result<SnapshotWriter, StorageError> {
        assert!(membership.is_valid(), "a snapshot needs a valid membership: {membership}");
        let meta = SnapshotMeta { position, membership: membership.clone(), ..Default::default() };
        let tmp = TemporaryFile::create(self, format!("{SNAPSHOT_DIR}/own.tmp"))?;
        // The header is written last, when the length and the digest of the body are known. The
        // size of the header does not depend on them.
        let header_length = encode_header(self.owner(), &meta).len() as u64;
        Ok(SnapshotWriter {
            snapshots: self.clone(),
            meta,
            tmp,
            header_length,
            buffer: Vec::new(),
            pieces: 0,
            digest: XxHash64::with_seed(0),
        })
    }
}

impl SnapshotWriter {
    /// Appends the next piece.
    ///
    /// # Panics
    ///
    /// When the piece is empty or longer than `PIECE_BYTES_MAX`.
    pub fn write_piece(&mut self, piece: &[u8]) -> Result<(), StorageError> {
        let before = self.buffer.len();
        self.buffer.reserve(RECORD_HEAD_BYTES + piece.len() + FOOTER_BYTES);
        encode_record(piece, &mut self.buffer);
        self.digest.write(&self.buffer[before..]);
        self.meta.body_bytes += (self.buffer.len() - before) as u64;
        self.pieces += 1;
        if BUFFER_BYTES <= self.buffer.len() {
            self.flush()?;
        }
        Ok(())
    }

    /// Completes the snapshot in one call: runs [`SnapshotWriter::seal`], then
    /// [`SealedSnapshot::check_piece`] for every piece, then [`SealedSnapshot::publish`].
    pub fn finish(self) -> Result<SnapshotMeta, StorageError> {
        let mut sealed = self.seal()?;
        while sealed.check_piece()? {}
        sealed.publish()
    }

    /// Writes and syncs the rest of the file. The file still has to be read back, and has no final
    /// name yet.
    pub fn seal(mut self) -> Result<SealedSnapshot, StorageError> {
        let footer = Footer { pieces: self.pieces, digest: self.digest.finish() };
        let footer = encode_footer(footer);
        self.buffer.extend_from_slice(&footer);
        self.digest.write(&footer);
        self.meta.body_bytes += footer.len() as u64;
        self.meta.digest = self.digest.finish();
        self.flush()?;

        let header = encode_header(self.snapshots.owner(), &self.meta);
        assert_eq!(header.len() as u64, self.header_length, "the header's length must not change");
        self.tmp.write(0, &header)?;
        self.tmp.sync()?;
        let reader = SnapshotReader::open(&self.snapshots, self.tmp.path(), self.buffer)?;
        assert_eq!(
            *reader.meta(),
            self.meta,
            "the header that was read back differs from the one just written"
        );
        Ok(SealedSnapshot { tmp: self.tmp, reader, is_checked: false })
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        let written = self.meta.body_bytes - self.buffer.len() as u64;
        self.tmp.write(self.header_length + written, &self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

/// A snapshot that is written and synced, and has to be read back, because a disk may return
/// different bytes from those written. If it is dropped before [`SealedSnapshot::publish`], its
/// file is removed.
pub struct SealedSnapshot {
    tmp: TemporaryFile,
    reader: SnapshotReader,
    is_checked: bool,
}

impl SealedSnapshot {
    /// Reads the next piece back and checks it; returns `false` when no piece is left. A damaged
    /// piece is an error.
    pub fn check_piece(&mut self) -> Result<bool, StorageError> {
        self.is_checked = !self.reader.check_piece()?;
        Ok(!self.is_checked)
    }

    /// Gives the snapshot its final name, durably.
    ///
    /// # Panics
    ///
    /// When not everything was read back.
    pub fn publish(mut self) -> Result<SnapshotMeta, StorageError> {
        assert!(self.is_checked, "a snapshot must be verified before it is published");
        let meta = self.reader.meta().clone();
        self.tmp.publish(meta.position)?;
        Ok(meta)
    }
}

/// A temporary file, which is removed unless it is published.
pub(super) struct TemporaryFile {
    snapshots: SnapshotStore,
    path: String,
    file: Box<dyn DiskFile>,
    unsynced_bytes: u64,
    is_published: bool,
}

impl TemporaryFile {
    /// Creates the file, replacing any file that a crash has left at `path`.
    pub(super) fn create(
        snapshots: &SnapshotStore,
        path: String,
    ) -> Result<TemporaryFile, StorageError> {
        let disk = snapshots.disk();
        disk.remove_if_exists(&path).map_err(disk.failed("remove", &path))?;
        let file = disk.create(&path).map_err(disk.failed("create", &path))?;
        let snapshots = snapshots.clone();
        Ok(TemporaryFile { snapshots, path, file, unsynced_bytes: 0, is_published: false })
    }

    pub(super) fn path(&self) -> &str {
        &self.path
    }

    /// Writes `bytes`, and syncs after every `BYTES_PER_SYNC`, so that other files never wait long
    /// for the disk.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let written = self.file.write_at(offset, bytes);
        written.map_err(self.snapshots.disk().failed("write", &self.path))?;
        self.unsynced_bytes += bytes.len() as u64;
        if BYTES_PER_SYNC <= self.unsynced_bytes { self.sync() } else { Ok(()) }
    }

    pub(super) fn sync(&mut self) -> Result<(), StorageError> {
        self.unsynced_bytes = 0;
        self.file.sync().map_err(self.snapshots.disk().failed("sync", &self.path))
    }

    /// Renames the file to its final name, durably. It must already be synced and verified.
    pub(super) fn publish(&mut self, position: LogPosition) -> Result<(), StorageError> {
        let (disk, path) = (self.snapshots.disk(), path_of(position));
        disk.rename(&self.path, &path).map_err(disk.failed("rename", &path))?;
        self.is_published = true;
        self.snapshots.sync_dir()
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if self.is_published {
            return;
        }
        let disk = self.snapshots.disk();
        if let Err(error) = disk.remove(&self.path) {
            // The file is then removed at the next start.
            log::warn!("could not remove {}: {error}", disk.describe(&self.path));
        }
    }
}

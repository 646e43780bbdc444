//! Writes a snapshot of this node's own state. The state machine supplies *pieces* (byte strings).
//! They are written to a temporary file, which is read back, verified and renamed. The work is
//! divided into short calls, so that the caller can pause or stop between them.

use std::hash::Hasher;
use std::io::ErrorKind;

use twox_hash::XxHash64;

use super::format::{
    FOOTER_BYTES, Footer, RECORD_HEAD_BYTES, encode_footer, encode_header, encode_manifest,
    encode_record,
};
use super::read::SnapshotReader;
use super::{SNAPSHOT_DIR, SnapshotStore, path_of};
use crate::membership::Membership;
use crate::storage::disk::{BYTES_PER_SYNC, DiskFile};
use crate::storage::error::StorageError;
use crate::storage::packs::Packer;
use crate::types::LogPosition;
use crate::values::{ValueId, ValuePin};
use crate::write::SnapshotMeta;

/// About how many bytes of records (encoded pieces) are collected before they are written.
const BUFFER_BYTES: usize = 256 << 10;

/// A snapshot that is being written. Its file is removed if the writer is dropped before
/// [`SnapshotWriter::finish`] has succeeded.
pub struct SnapshotWriter {
    snapshots: SnapshotStore,
    meta: SnapshotMeta,
    temp_file: TemporaryFile,
    header_bytes: u64,
    /// The newest bytes of the body, which are not written to the file yet.
    buffer: Vec<u8>,
    piece_count: u64,
    hasher: XxHash64,
    /// The values that it names, until the packer has them.
    ids: Vec<ValueId>,
    packer: Option<Packer>,
}

impl SnapshotStore {
    /// Starts to write a snapshot of this node's state at `position`. `membership` is the
    /// membership that was in force at that position.
    pub fn new_writer(
        &self,
        position: LogPosition,
        membership: &Membership,
    ) -> Result<SnapshotWriter, StorageError> {
        assert!(membership.is_valid(), "a snapshot needs a valid membership: {membership}");
        let meta = SnapshotMeta { position, membership: membership.clone(), ..Default::default() };
        let temp_file = TemporaryFile::create(self, format!("{SNAPSHOT_DIR}/own.tmp"))?;
        // The header is written last, when the length and the digest of the body are known. The
        // size of the header does not depend on them, so its space can be reserved now.
        let header_bytes = encode_header(self.owner(), &meta).len() as u64;
        Ok(SnapshotWriter {
            snapshots: self.clone(),
            meta,
            temp_file,
            header_bytes,
            buffer: Vec::new(),
            piece_count: 0,
            hasher: XxHash64::with_seed(0),
            ids: Vec::new(),
            packer: None,
        })
    }
}

impl SnapshotWriter {
    /// Writes the manifest, and pins its values. Call it before the first piece.
    pub fn name_values(&mut self, mut ids: Vec<ValueId>) -> Result<(), StorageError> {
        assert_eq!(self.piece_count, 0, "the manifest comes first");
        ids.sort_unstable();
        ids.dedup();
        for ids in ids.chunks(BUFFER_BYTES / ValueId::BYTES) {
            let encoded = Vec::from_iter(ids.iter().flat_map(|id| *id.as_bytes()));
            self.write_record(&encoded, encode_manifest)?;
        }
        if let Some(packs) = self.snapshots.packs().filter(|_| !ids.is_empty()) {
            self.temp_file.pin.insert(ValuePin::new(packs.store())).add(ids.iter().copied());
            self.ids = ids;
        }
        Ok(())
    }

    /// Packs some of the named values that are only in memory; returns `false` when none is left.
    pub fn pack_next_values(&mut self) -> Result<bool, StorageError> {
        if let Some(packs) = self.snapshots.packs().filter(|_| !self.ids.is_empty()) {
            if let Some(segment) = packs.take_closed_segment(self.meta.position.index.0) {
                return packs.link(&segment).map(|()| true);
            }
            let ids = packs.note_copies(self.meta.position.index, std::mem::take(&mut self.ids));
            self.packer = Some(Packer::of_unpacked(packs, ids));
        }
        self.packer.as_mut().map_or(Ok(false), Packer::step)
    }

    /// Appends the next piece.
    ///
    /// # Panics
    ///
    /// Panics if the piece is empty or longer than `PIECE_BYTES_MAX`.
    pub fn write_piece(&mut self, piece: &[u8]) -> Result<(), StorageError> {
        self.write_record(piece, encode_record)
    }

    fn write_record(
        &mut self,
        piece: &[u8],
        encode: fn(&[u8], &mut Vec<u8>),
    ) -> Result<(), StorageError> {
        let record_start = self.buffer.len();
        self.buffer.reserve(RECORD_HEAD_BYTES + piece.len() + FOOTER_BYTES);
        encode(piece, &mut self.buffer);
        self.hasher.write(&self.buffer[record_start..]);
        self.meta.body_bytes += (self.buffer.len() - record_start) as u64;
        self.piece_count += 1;
        if BUFFER_BYTES <= self.buffer.len() {
            self.flush()?;
        }
        Ok(())
    }

    /// Completes the snapshot in one call: runs [`SnapshotWriter::seal`], then
    /// [`SealedSnapshot::check_next_piece`] for every piece, then [`SealedSnapshot::publish`].
    pub fn finish(self) -> Result<SnapshotMeta, StorageError> {
        let mut sealed = self.seal()?;
        while sealed.check_next_piece()? {}
        sealed.publish()
    }

    /// Writes and syncs the rest of the file. Afterwards the file still has to be verified and
    /// given its final name.
    pub fn seal(mut self) -> Result<SealedSnapshot, StorageError> {
        while self.pack_next_values()? {}
        let footer = Footer { piece_count: self.piece_count, digest: self.hasher.finish() };
        let footer = encode_footer(footer);
        self.buffer.extend_from_slice(&footer);
        self.hasher.write(&footer);
        self.meta.body_bytes += footer.len() as u64;
        self.meta.digest = self.hasher.finish();
        self.flush()?;

        let header = encode_header(self.snapshots.owner(), &self.meta);
        assert_eq!(header.len() as u64, self.header_bytes, "the header's length must not change");
        self.temp_file.write(0, &header)?;
        self.temp_file.sync()?;
        let reader = SnapshotReader::open(&self.snapshots, self.temp_file.path(), self.buffer)?;
        assert_eq!(
            *reader.meta(),
            self.meta,
            "the header that was read back differs from the one just written"
        );
        Ok(SealedSnapshot { temp_file: self.temp_file, reader, is_fully_checked: false })
    }

    fn flush(&mut self) -> Result<(), StorageError> {
        let flushed_bytes = self.meta.body_bytes - self.buffer.len() as u64;
        self.temp_file.write(self.header_bytes + flushed_bytes, &self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

/// A snapshot that is written and synced. It still has to be read back, because a disk may return
/// different bytes from those written. If this value is dropped before [`SealedSnapshot::publish`],
/// the file is removed.
pub struct SealedSnapshot {
    temp_file: TemporaryFile,
    reader: SnapshotReader,
    is_fully_checked: bool,
}

impl SealedSnapshot {
    /// Reads the next piece back and checks it; returns `false` when no piece is left. A damaged
    /// piece is an error.
    pub fn check_next_piece(&mut self) -> Result<bool, StorageError> {
        self.is_fully_checked = !self.reader.check_next_piece()?;
        Ok(!self.is_fully_checked)
    }

    /// Gives the snapshot its final name, durably.
    ///
    /// # Panics
    ///
    /// Panics if [`SealedSnapshot::check_next_piece`] has not returned `false` yet.
    pub fn publish(mut self) -> Result<SnapshotMeta, StorageError> {
        assert!(self.is_fully_checked, "a snapshot must be verified before it is published");
        let meta = self.reader.meta().clone();
        self.temp_file.publish(meta.position)?;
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
    /// The values that the snapshot names.
    pub(super) pin: Option<ValuePin>,
}

impl TemporaryFile {
    /// Creates the file, replacing any file that a crash has left at `path`.
    pub(super) fn create(
        snapshots: &SnapshotStore,
        path: String,
    ) -> Result<TemporaryFile, StorageError> {
        let disk = snapshots.disk();
        disk.remove_if_exists(&path).map_err(disk.error_mapper("remove", &path))?;
        let file = disk.create(&path).or_else(|error| match error.kind() {
            // Somebody has removed the folder.
            ErrorKind::NotFound => {
                disk.create_dir(SNAPSHOT_DIR).and_then(|()| disk.sync_dir(""))?;
                disk.create(&path)
            }
            _ => Err(error),
        });
        let file = file.map_err(disk.error_mapper("create", &path))?;
        let snapshots = snapshots.clone();
        Ok(TemporaryFile {
            snapshots,
            path,
            file,
            unsynced_bytes: 0,
            is_published: false,
            pin: None,
        })
    }

    pub(super) fn path(&self) -> &str {
        &self.path
    }

    /// Writes `bytes`, and syncs whenever `BYTES_PER_SYNC` bytes have accumulated. One large sync
    /// at the end would occupy the disk for a long time, and delay the syncs of other files.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let result = self.file.write_at(offset, bytes);
        result.map_err(self.snapshots.disk().error_mapper("write", &self.path))?;
        self.unsynced_bytes += bytes.len() as u64;
        if BYTES_PER_SYNC <= self.unsynced_bytes { self.sync() } else { Ok(()) }
    }

    pub(super) fn sync(&mut self) -> Result<(), StorageError> {
        self.unsynced_bytes = 0;
        self.file.sync().map_err(self.snapshots.disk().error_mapper("sync", &self.path))
    }

    /// Renames the file to its final name, durably. The file must already be synced and verified.
    pub(super) fn publish(&mut self, position: LogPosition) -> Result<(), StorageError> {
        let (disk, path) = (self.snapshots.disk(), path_of(position));
        disk.rename(&self.path, &path).map_err(disk.error_mapper("rename", &path))?;
        self.is_published = true;
        if let Some(pin) = &self.pin {
            pin.keep_for_snapshot(position);
        }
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
            log::warn!("could not remove {}: {error}", disk.display_path(&self.path));
        }
    }
}

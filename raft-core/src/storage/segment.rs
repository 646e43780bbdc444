//! Segments, the files of the write-ahead log: their names, how they are created, and how they are
//! read.
//!
//! A segment is filled with zeroes and synced under a temporary name before it is used. This lets
//! recovery recognize a sector that was never written. It also means that the file never grows, so
//! later syncs do not have to update its length. This module does not interpret the batches in a
//! segment.

use std::io;
use std::sync::Arc;

use super::disk::{Disk, DiskFile};
use super::error::StorageError;
use super::format::{FORMAT, HeaderError, PAGE, SegmentHeader};
use super::snapshot::FileOwner;

/// The folder of the segments.
pub const WAL_DIR: &str = "wal";

/// A job that creates a segment. The job can run on any thread, and might take a long time.
pub struct SegmentJob {
    pub(super) disk: Arc<dyn Disk>,
    /// A temporary name that no other file uses.
    pub(super) path: String,
    pub(super) header: SegmentHeader,
    /// While this guard is alive, the log hands out no other job. The guard moves from the job into
    /// the `NewSegment` that the job creates.
    pub(super) pending_guard: Arc<()>,
}

/// A segment that is ready for use. If a `SegmentJob` created the file in advance, the file still
/// has a temporary name.
pub struct NewSegment {
    pub(super) file: Box<dyn DiskFile>,
    pub(super) path: String,
    pub(super) header: SegmentHeader,
    _pending_guard: Arc<()>,
}

impl SegmentJob {
    /// Creates the file, full of zeroes, and syncs it. If that fails, the file is removed, and the
    /// log hands out another job.
    pub fn run(self) -> Result<NewSegment, StorageError> {
        let SegmentJob { disk, path, header, pending_guard } = self;
        let file = write_segment(&*disk, &path, &header, &[])?;
        Ok(NewSegment { file, path, header, _pending_guard: pending_guard })
    }
}

impl NewSegment {
    /// Wraps a segment file that already has its final name, not a temporary one.
    pub(super) fn with_final_name(file: Box<dyn DiskFile>, header: SegmentHeader) -> NewSegment {
        let path = segment_path(header.sequence);
        NewSegment { file, path, header, _pending_guard: Arc::default() }
    }

    pub(super) fn is_temporary(&self) -> bool {
        is_temporary(&self.path)
    }
}

/// Creates and syncs a segment file that contains the header, then `batches`, then zeroes. `path`
/// is a temporary name; any file with this name is replaced. If this fails, the file is removed.
pub(super) fn write_segment(
    disk: &dyn Disk,
    path: &str,
    header: &SegmentHeader,
    batches: &[u8],
) -> Result<Box<dyn DiskFile>, StorageError> {
    let used = (PAGE + batches.len()) as u64;
    assert!(used <= header.length, "the batches must fit into the segment");
    disk.remove_if_exists(path).map_err(disk.failed("create", path))?;
    let fill = || -> io::Result<Box<dyn DiskFile>> {
        let mut file = disk.create(path)?;
        file.write_at(0, &header.encode())?;
        file.write_at(PAGE as u64, batches)?;
        file.write_zeroes(used, header.length - used)?;
        file.sync()?;
        Ok(file)
    };
    fill().map_err(|error| {
        // If the file cannot be removed either, the next start removes it.
        let _ = disk.remove(path);
        disk.failed("create", path)(error)
    })
}

/// Reads a whole segment, and checks its header against its owner and its name.
pub(super) fn read_segment(
    disk: &dyn Disk,
    owner: FileOwner,
    sequence: u64,
) -> Result<(SegmentHeader, Vec<u8>), StorageError> {
    let path = segment_path(sequence);
    let name = disk.describe(&path);
    let file = disk.open(&path).map_err(disk.failed("open", &path))?;
    let length = file.len().map_err(disk.failed("read", &path))?;
    if length < PAGE as u64 {
        let found = format!("{length} bytes");
        return Err(StorageError::damage(name, 0, "a segment header of 4096 bytes", found));
    }
    let mut bytes = vec![0; PAGE];
    file.read_at(0, &mut bytes).map_err(disk.failed("read", &path))?;

    let header = SegmentHeader::decode(&bytes).map_err(|damage| match damage {
        HeaderError::Damaged(damage) => {
            StorageError::damage(name.clone(), damage.offset, damage.expected, damage.found)
        }
        HeaderError::Newer { found } => {
            StorageError::NewerFormat { file: name.clone(), found, known: FORMAT }
        }
    })?;
    owner.check(header.owner, &name)?;
    if header.sequence != sequence {
        let (expected, found) = (format!("segment {sequence}"), header.sequence.to_string());
        return Err(StorageError::damage(name, 32, expected, found));
    }
    if header.length != length || length % PAGE as u64 != 0 {
        let (expected, found) = (format!("{} bytes", header.length), format!("{length} bytes"));
        return Err(StorageError::damage(name, length.min(header.length), expected, found));
    }
    // Allocate only now, when it is certain that the file is a segment and has the right size.
    bytes.resize(length as usize, 0);
    file.read_at(PAGE as u64, &mut bytes[PAGE..]).map_err(disk.failed("read", &path))?;
    Ok((header, bytes))
}

/// For example `wal/0000000007.log`. The zero padding makes names sort by sequence number.
pub(super) fn segment_path(sequence: u64) -> String {
    format!("{WAL_DIR}/{sequence:010}.log")
}

/// The sequence number in a segment's name; `None` for any other name.
pub(super) fn sequence_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log")?;
    let sequence = digits.parse().ok()?;
    (format!("{sequence:010}") == digits).then_some(sequence)
}

/// Whether this is a temporary name. At start, such files are leftovers of a crash.
pub(super) fn is_temporary(name: &str) -> bool {
    name.ends_with(".tmp")
}

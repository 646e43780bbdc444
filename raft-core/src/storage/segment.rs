//! Segments, the files of the write-ahead log: their names, how they are created, and how they are
//! read.
//!
//! A segment gets its full length and is synced under a temporary name before it is used. Its unused
//! part reads as zeroes, by which recovery recognizes a sector that was never written. The file never
//! grows, so later syncs do not have to update its length. After its header, a segment holds batches
//! (groups of log records that were written together). This module does not interpret the batches.
//!
//! Another thread prepares the next segment, but only the log's writer gives it its final name. The
//! writer may meanwhile have created a larger segment for a large batch, which a late rename would
//! replace.

use std::io;
use std::sync::Arc;

use super::disk::{Disk, DiskFile};
use super::error::StorageError;
use super::format::{FORMAT_VERSION, HeaderError, PAGE, SegmentHeader};
use super::snapshot::FileOwner;

/// The folder of the segments.
pub const WAL_DIR: &str = "wal";

/// How a segment gets its unused part.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Fill {
    /// Written zeroes, so that a later sync has no metadata to update.
    Zeroes,
    /// Allocated space, which costs no write. A file system that cannot allocate gets zeroes.
    Allocated,
}

/// A job that creates a segment. The job can run on any thread, and might take a long time.
pub struct SegmentJob {
    pub(super) disk: Arc<dyn Disk>,
    /// A temporary name that no other file uses.
    pub(super) path: String,
    pub(super) header: SegmentHeader,
    pub(super) fill: Fill,
    /// Ensures that only one segment is prepared at a time: `Wal::segment_job` returns no other job
    /// until this guard is dropped. The job passes the guard on to the `NewSegment` that it
    /// creates.
    pub(super) job_guard: Arc<()>,
}

/// A segment that is ready for use. If a `SegmentJob` created the file in advance, the file still
/// has a temporary name.
pub struct NewSegment {
    pub(super) file: Box<dyn DiskFile>,
    pub(super) path: String,
    pub(super) header: SegmentHeader,
    pub(super) fill: Fill,
    _job_guard: Arc<()>,
}

impl SegmentJob {
    /// Creates the file at its full length, and syncs it. If that fails, the file is removed, and the
    /// next call of `Wal::segment_job` returns a new job.
    pub fn run(self) -> Result<NewSegment, StorageError> {
        self.run_with_rests(drop)
    }

    pub(crate) fn run_with_rests(self, rest: impl FnMut(u64)) -> Result<NewSegment, StorageError> {
        let SegmentJob { disk, path, header, fill, job_guard } = self;
        let file = write_segment(&*disk, &path, &header, &[], fill, rest)?;
        Ok(NewSegment { file, path, header, fill, _job_guard: job_guard })
    }
}

impl NewSegment {
    /// Wraps a segment file that already has its final name, not a temporary one.
    pub(super) fn with_final_name(file: Box<dyn DiskFile>, header: SegmentHeader) -> NewSegment {
        let path = segment_path(header.sequence);
        NewSegment { file, path, header, fill: Fill::Allocated, _job_guard: Arc::default() }
    }

    /// Whether somebody has deleted the file, cut it short, or put a copy in its place.
    pub(super) fn is_lost(&self, disk: &dyn Disk) -> bool {
        match disk.open(&self.path) {
            Ok(file) => {
                file.inode() != self.file.inode()
                    || file.len().is_ok_and(|it| it != self.header.length)
            }
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }

    pub(super) fn is_temporary(&self) -> bool {
        self.path.ends_with(".tmp")
    }
}

/// Creates and syncs a segment file that contains the header, then `batches`, then zeroes. `path`
/// is a temporary name; any file with that name is replaced. On failure, removes the new file.
pub(super) fn write_segment(
    disk: &dyn Disk,
    path: &str,
    header: &SegmentHeader,
    batches: &[u8],
    fill: Fill,
    rest: impl FnMut(u64),
) -> Result<Box<dyn DiskFile>, StorageError> {
    let used_bytes = (PAGE + batches.len()) as u64;
    assert!(used_bytes <= header.length, "the batches must fit into the segment");
    disk.remove_if_exists(path).map_err(disk.error_mapper("create", path))?;
    let created = match disk.create(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => disk
            .create_dir(WAL_DIR)
            .and_then(|()| disk.sync_dir(""))
            .and_then(|()| disk.create(path)),
        created => created,
    };
    // Unlike the temporary name, this one is the same in each attempt, so the failure is logged once.
    let final_path = segment_path(header.sequence);
    let mut file = created.map_err(disk.error_mapper("create", &final_path))?;
    let fill_file = move || -> io::Result<Box<dyn DiskFile>> {
        file.bypass_cache();
        file.write_at(0, &header.encode())?;
        file.write_at(PAGE as u64, batches)?;
        if fill == Fill::Zeroes || !file.try_allocate(header.length) {
            file.write_zeroes_in_steps(used_bytes, header.length - used_bytes, rest)?;
        }
        file.sync()?;
        read_back(&*file, batches)?;
        Ok(file)
    };
    fill_file().map_err(|error| {
        // If the file cannot be removed either, the next start removes it.
        let _ = disk.remove(path);
        disk.error_mapper("write", &final_path)(error)
    })
}

/// Checks the batches of a new segment, which is about to replace their other copy.
fn read_back(file: &dyn DiskFile, batches: &[u8]) -> io::Result<()> {
    const PART_BYTES: usize = 1 << 20;
    let mut bytes = vec![0; batches.len().min(PART_BYTES)];
    if !batches.is_empty() {
        file.forget_cached();
    }
    for (offset, part) in (PAGE as u64..).step_by(PART_BYTES).zip(batches.chunks(PART_BYTES)) {
        file.read_at(offset, &mut bytes[..part.len()])?;
        if bytes[..part.len()] != *part {
            return Err(io::Error::other("the disk returns other bytes than were written"));
        }
    }
    Ok(())
}

/// Reads a whole segment. Checks that its header names `owner` (the expected cluster and node) and
/// `sequence` (the number in the file's name). Reuses the memory of `bytes`.
pub(super) fn read_segment(
    disk: &dyn Disk,
    owner: FileOwner,
    sequence: u64,
    mut bytes: Vec<u8>,
) -> Result<(SegmentHeader, Vec<u8>), StorageError> {
    let (header, file) = open_segment(disk, owner, sequence)?;
    // Allocate only now, when it is certain that the file is a segment and has the right size.
    if !(header.length..=2 * header.length).contains(&(bytes.capacity() as u64)) {
        drop(bytes);
        bytes = Vec::with_capacity((header.length as usize).next_power_of_two());
    }
    bytes.resize(header.length as usize, 0);
    // The log is written past the cache, where outdated zeroes would look like its end.
    file.forget_cached();
    file.read_up_to_damage(&disk.display_path(&segment_path(sequence)), 0, &mut bytes)?;
    Ok((header, bytes))
}

/// Like [`read_segment`], but reads only the header.
pub(super) fn open_segment(
    disk: &dyn Disk,
    owner: FileOwner,
    sequence: u64,
) -> Result<(SegmentHeader, Box<dyn DiskFile>), StorageError> {
    let path = segment_path(sequence);
    let display_path = disk.display_path(&path);
    let file = disk.open(&path).map_err(disk.error_mapper("open", &path))?;
    let length = file.len().map_err(disk.error_mapper("read", &path))?;
    if length < PAGE as u64 {
        let found = format!("{length} bytes");
        return Err(StorageError::damage(display_path, 0, "a segment header of 4096 bytes", found));
    }
    let mut bytes = vec![0; PAGE];
    file.read_up_to_damage(&display_path, 0, &mut bytes)?;

    let header = SegmentHeader::decode(&bytes).map_err(|error| match error {
        HeaderError::Damaged(damage) => {
            StorageError::damage(display_path.clone(), damage.offset, damage.expected, damage.found)
        }
        HeaderError::NewerFormat { format_version: found } => StorageError::NewerFormat {
            file: display_path.clone(),
            found,
            supported_max: FORMAT_VERSION,
        },
    })?;
    owner.check(header.owner, &display_path)?;
    if header.sequence != sequence {
        let (expected, found) = (format!("segment {sequence}"), header.sequence.to_string());
        return Err(StorageError::damage(display_path, 32, expected, found));
    }
    if header.length != length || length % PAGE as u64 != 0 {
        let (expected, found) = (format!("{} bytes", header.length), format!("{length} bytes"));
        return Err(StorageError::damage(display_path, length.min(header.length), expected, found));
    }
    Ok((header, file))
}

/// The path of a segment, for example `wal/0000000007.log`. The zero padding makes names sort by
/// sequence number.
pub(super) fn segment_path(sequence: u64) -> String {
    format!("{WAL_DIR}/{sequence:010}.log")
}

/// The sequence number in a segment's name; `None` for any other name.
pub(super) fn sequence_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log")?;
    let sequence = digits.parse().ok()?;
    (format!("{sequence:010}") == digits).then_some(sequence)
}

/// Whether this is a temporary name. A temporary file that a node finds at its start is a leftover
/// of the previous process.
pub(super) fn is_temporary(name: &str) -> bool {
    // Other programs leave `.tmp` files too, which may be impossible to remove.
    let stem = name.trim_end_matches(".tmp");
    let is_ours = stem == "reserve"
        || stem.starts_with("ahead-")
        || sequence_of(stem).or(sequence_of(&format!("{stem}.log"))).is_some();
    stem != name && is_ours
}

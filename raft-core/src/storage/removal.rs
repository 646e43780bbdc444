//! Removes files that recovery no longer needs. A file system needs tens of milliseconds to remove
//! a large file, so the thread that writes the log does not do this. Files that are not yet removed
//! when the process ends are found again at the next start.

use std::sync::Arc;

use super::disk::Disk;
use super::error::StorageError;
use super::segment::WAL_DIR;
use super::snapshot::SnapshotStore;
use crate::types::LogPosition;

/// A job that removes files. A [`FileRemover`] runs it. Jobs must run in the order in which they
/// were handed out.
pub struct Removal {
    pub(super) disk: Arc<dyn Disk>,
    /// Paths of log files, oldest first.
    pub(super) segments: Vec<String>,
    pub(super) snapshots: SnapshotStore,
    /// The snapshots that are needed, oldest first; never empty. Newer snapshots are kept too: a
    /// file may be complete while the log record that names it is not written yet.
    pub(super) kept_snapshots: Vec<LogPosition>,
}

/// Carries out removals. A file that cannot be removed only takes up space, so the node goes on and
/// tries to remove it again together with the next job.
#[derive(Default)]
pub struct FileRemover {
    failed_job: Option<Removal>,
}

impl FileRemover {
    /// Removes the files, durably. May take a long time.
    pub fn run(&mut self, job: Removal) -> Result<(), StorageError> {
        let mut job = match self.failed_job.take() {
            Some(earlier) => earlier.merge(job),
            None => job,
        };
        let removed = job.remove();
        if removed.is_err() {
            self.failed_job = Some(job);
        }
        removed
    }
}

impl Removal {
    fn remove(&mut self) -> Result<(), StorageError> {
        while let Some(path) = self.segments.first() {
            // Remove one segment at a time and sync the folder after each, so that a crash leaves
            // no gap in the log.
            self.disk.remove_if_exists(path).map_err(self.disk.failed("remove", path))?;
            self.disk.sync_dir(WAL_DIR).map_err(self.disk.failed("sync", WAL_DIR))?;
            self.segments.remove(0);
        }
        let newest = self.kept_snapshots.last().expect("one snapshot is always kept");
        for position in self.snapshots.list()? {
            if position.index < newest.index && !self.kept_snapshots.contains(&position) {
                self.snapshots.remove(position)?;
            }
        }
        Ok(())
    }

    /// Merges this job and a `later` job into one.
    pub(super) fn merge(mut self, later: Removal) -> Removal {
        self.segments.extend(later.segments);
        Removal { segments: self.segments, ..later }
    }
}

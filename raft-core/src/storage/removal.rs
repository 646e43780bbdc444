//! Removes log files (segments) and snapshots that recovery no longer needs. Removing a large file
//! takes tens of milliseconds, which would delay writes, so the thread that writes the log leaves
//! the removal to another thread. Files that are not yet removed when the process ends are found
//! again at the next start.

use std::sync::Arc;

use super::disk::Disk;
use super::error::StorageError;
use super::segment::{WAL_DIR, sequence_of};
use super::snapshot::SnapshotStore;
use crate::types::LogPosition;

/// A job that removes files. A [`FileRemover`] runs it. Jobs must run in the order in which they
/// were handed out.
pub struct RemovalJob {
    pub(super) disk: Arc<dyn Disk>,
    /// Paths of log files, oldest first.
    pub(super) segment_paths: Vec<String>,
    pub(super) snapshots: SnapshotStore,
    /// The snapshots to keep, oldest first; never empty. A snapshot that is newer than all of these
    /// is kept too, because the log may be about to record it.
    pub(super) kept_snapshots: Vec<LogPosition>,
}

/// Carries out removals. A file that cannot be removed only takes up space, so the node keeps
/// running, and the remover retries the failed job together with the next job.
#[derive(Default)]
pub struct FileRemover {
    failed_job: Option<RemovalJob>,
}

impl FileRemover {
    /// Removes the files, durably. May take a long time.
    pub fn run(&mut self, job: RemovalJob) -> Result<(), StorageError> {
        let mut job = match self.failed_job.take() {
            Some(earlier) => earlier.merge(job),
            None => job,
        };
        let result = job.remove_files();
        if result.is_err() {
            self.failed_job = Some(job);
        }
        result
    }
}

impl RemovalJob {
    fn remove_files(&mut self) -> Result<(), StorageError> {
        // The fallback is given up only for a snapshot that is still intact.
        if let [only] = self.kept_snapshots[..]
            && (!self.segment_paths.is_empty()
                || self.snapshots.list()?.iter().any(|it| it.index < only.index))
        {
            self.snapshots.verify_and_remember(only)?;
        }
        let packs = self.snapshots.packs().filter(|_| !self.segment_paths.is_empty());
        packs.inspect(|packs| packs.check_copies(self.kept_snapshots[0].index));
        while let Some(path) = self.segment_paths.first() {
            if let Some((packs, sequence)) =
                packs.zip(path.rsplit('/').next().and_then(sequence_of))
            {
                packs.rescue_from_segment(sequence, path)?;
                packs.note_removal(sequence);
            }
            // Remove one segment at a time and sync the folder after each, so that a crash leaves
            // no gap in the log.
            self.disk.remove_if_exists(path).map_err(self.disk.error_mapper("remove", path))?;
            self.disk.sync_dir(WAL_DIR).map_err(self.disk.error_mapper("sync", WAL_DIR))?;
            self.segment_paths.remove(0);
        }
        let newest_kept = self.kept_snapshots.last().expect("one snapshot is always kept");
        let is_obsolete = |position: LogPosition| {
            position.index < newest_kept.index && !self.kept_snapshots.contains(&position)
        };
        self.snapshots.retire(is_obsolete)?;
        for position in self.snapshots.list()? {
            if is_obsolete(position) && !self.snapshots.names_values(position) {
                self.snapshots.remove(position)?;
            }
        }
        Ok(())
    }

    /// Merges this job and a `later` job into one.
    pub(super) fn merge(mut self, later: RemovalJob) -> RemovalJob {
        self.segment_paths.extend(later.segment_paths);
        RemovalJob { segment_paths: self.segment_paths, ..later }
    }
}

//! Finds the [`Shortage`] behind a refusal of the disk, and carries it in the error.

use std::io::ErrorKind;

use super::disk::Disk;
use crate::space::Shortage;

/// With fewer free bytes a disk is simply full. Some file systems then report no free inodes either.
const FREE_BYTES_MIN: u64 = 256 << 10;

impl Shortage {
    /// The cause of an error of the operation `op` in the folder `dir`.
    pub(super) fn of(disk: &dyn Disk, dir: &str, op: &str, error: ErrorKind) -> Option<Shortage> {
        match (error, op == "create") {
            (ErrorKind::QuotaExceeded, true) => Some(Shortage::FileQuota),
            (ErrorKind::QuotaExceeded, false) => Some(Shortage::ByteQuota),
            (ErrorKind::StorageFull, true) => Shortage::measure(disk, dir).or_else(|| {
                (has_free_bytes(disk, dir) == Some(true)).then_some(Shortage::UnreportedFiles)
            }),
            _ => None,
        }
    }

    /// What the file system of a folder reports before anything has failed.
    pub(super) fn measure(disk: &dyn Disk, dir: &str) -> Option<Shortage> {
        (disk.free_inodes(dir) == Some(0) && has_free_bytes(disk, dir) != Some(false))
            .then_some(Shortage::Inodes)
    }

    /// The `file` of [`StorageError::NoSpace`](super::error::StorageError::NoSpace), which has no other
    /// field for the cause.
    pub(super) fn annotate(self, file: &str) -> String {
        format!("{file} ({self})")
    }

    /// Undoes [`Shortage::annotate`].
    pub(super) fn split_off(file: &str) -> Option<(&str, Shortage)> {
        use Shortage::{ByteQuota, FileQuota, Inodes, UnreportedBytes, UnreportedFiles};
        [Inodes, FileQuota, ByteQuota, UnreportedFiles, UnreportedBytes]
            .into_iter()
            .find_map(|it| Some((file.strip_suffix(&it.annotate(""))?, it)))
    }
}

fn has_free_bytes(disk: &dyn Disk, dir: &str) -> Option<bool> {
    let bytes = disk.file_system(dir).map(|(_, bytes)| bytes).or_else(|| disk.free_bytes())?;
    Some(FREE_BYTES_MIN <= bytes)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};

    use super::Shortage::{ByteQuota, FileQuota, Inodes, UnreportedFiles};
    use super::*;
    use crate::storage::simulated_disk::SimulatedDisk;

    #[test]
    fn an_error_names_its_cause_unless_the_disk_is_full() {
        for (free_bytes, reports_inodes, op, kind, cause, text) in [
            (1 << 30, true, "create", StorageFull, Some(Inodes), "no free inodes"),
            (1 << 30, false, "create", StorageFull, Some(UnreportedFiles), "refuses new files"),
            (1 << 30, false, "create", QuotaExceeded, Some(FileQuota), "raise the quota"),
            (1 << 30, true, "write", QuotaExceeded, Some(ByteQuota), "raise the quota"),
            (0, true, "create", StorageFull, None, "the disk is full"),
            (0, true, "write", StorageFull, None, "the disk is full"),
        ] {
            let disk = SimulatedDisk::default();
            disk.resize(free_bytes);
            disk.take_inodes(true, reports_inodes);
            let error = (&disk as &dyn Disk).error_mapper(op, "wal/a")(kind.into());
            assert_eq!(error.shortage(), cause);
            let message = error.to_string();
            assert!(message.contains(text) && message.contains("wal/a "), "{message}");
        }
    }
}

//! The empty file FIRST, which says that a directory has had a snapshot of the cluster's first state, or
//! of a later one. Older programs ignore it.

use super::disk::Disk;

/// Its name.
pub const FILE: &str = "FIRST";

/// A damaged file counts too.
pub(crate) fn exists(disk: &dyn Disk) -> bool {
    !matches!(disk.read_small(FILE, 0), Ok(None))
}

/// A full disk must not keep a node from starting, so a failure is only logged.
pub(crate) fn create(disk: &dyn Disk) {
    if !exists(disk)
        && let Err(error) = disk.replace_atomically(FILE, b"")
    {
        log::warn!("{error}; the next start tries again");
    }
}

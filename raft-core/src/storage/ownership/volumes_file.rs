//! The file VOLUMES, which says for each folder in use whether it is a volume of its own. Without it,
//! a mount point whose volume is missing would look like a folder whose files were deleted.
//!
//! It has a line such as `3f2a9c0417be55d1 values volume` or `3f2a9c0417be55d1 wal folder` for each.
//! Lines that are damaged, or have the id of another node, say nothing. Older programs ignore the file.

use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::types::NodeId;

const FILE: &str = "VOLUMES";
const FILE_BYTES_MAX: usize = 1 << 10;

/// Empty if the file is missing or unreadable.
pub(super) fn load(disk: &dyn Disk) -> Result<String, StorageError> {
    match disk.read_small(FILE, FILE_BYTES_MAX) {
        Err(error) if error.is_damage() => Ok(String::new()),
        bytes => Ok(String::from_utf8_lossy(&bytes?.unwrap_or_default()).into_owned()),
    }
}

/// `None` if the folder is not recorded.
pub(super) fn was_volume(text: &str, node: NodeId, folder: &str) -> Option<bool> {
    [true, false].into_iter().find(|is_volume| text.contains(&line(node, folder, *is_volume)))
}

pub(super) fn encode(node: NodeId, kinds: &[(&str, bool)]) -> String {
    kinds.iter().map(|(folder, is_volume)| line(node, folder, *is_volume)).collect()
}

/// Writes the file if it has changed or is gone.
pub(super) fn store_if_due(
    disk: &dyn Disk,
    text: &str,
    is_changed: bool,
) -> Result<(), StorageError> {
    match is_changed || !text.is_empty() && disk.identity(FILE).is_none() {
        true => disk.replace_atomically(FILE, text.as_bytes()),
        false => Ok(()),
    }
}

fn line(node: NodeId, folder: &str, is_volume: bool) -> String {
    format!("{:016x} {folder} {}\n", node.0, if is_volume { "volume" } else { "folder" })
}

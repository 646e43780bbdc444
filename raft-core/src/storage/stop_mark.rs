//! The empty file `COMMITTED-<id>-<index>`, with which a clean stop records how far its log was committed.
//!
//! A segment keeps its size when it is written, so a tool that copies only changed files may skip it. The log
//! of that copy has a clean end. No tool skips a new name, and so the mark shows what the copy lacks.
//!
//! A log never loses a committed entry. A mark therefore stays true, also while an older program runs, which
//! ignores it. It is not synced, because the previous one is true as well.

use super::disk::Disk;
use super::error::StorageError;
use crate::types::{Index, NodeId};

/// How the names of the marks begin.
pub const PREFIX: &str = "COMMITTED-";

/// The highest index in a mark of this node. A copy that was made in several passes can have several.
pub(super) fn load(disk: &dyn Disk, node: NodeId) -> Result<Index, StorageError> {
    let stem = stem_of(node);
    let indexes = names(disk)?.into_iter().filter_map(|it| it.strip_prefix(&stem)?.parse().ok());
    Ok(Index(indexes.max().unwrap_or(0)))
}

/// Leaves one mark. The entries up to `committed` must be durable.
pub(super) fn store(disk: &dyn Disk, node: NodeId, committed: Index) -> Result<(), StorageError> {
    if committed <= load(disk, node)? {
        return Ok(());
    }
    let (new, mut old) = (name(node, committed), names(disk)?);
    // A rename needs no space.
    match old.pop() {
        Some(old) => disk.rename(&old, &new).map_err(disk.error_mapper("rename", &old))?,
        None => drop(disk.create(&new).map_err(disk.error_mapper("create", &new))?),
    }
    old.iter().try_for_each(|it| disk.remove(it).map_err(disk.error_mapper("remove", it)))
}

/// For a log that an operator has accepted as it is.
pub(super) fn remove(disk: &dyn Disk) -> Result<(), StorageError> {
    names(disk)?
        .iter()
        .try_for_each(|it| disk.remove(it).map_err(disk.error_mapper("remove", it)))?;
    disk.sync_dir("").map_err(disk.error_mapper("sync", ""))
}

pub(super) fn name(node: NodeId, committed: Index) -> String {
    format!("{}{}", stem_of(node), committed.0)
}

fn stem_of(node: NodeId) -> String {
    format!("{PREFIX}{:016x}-", node.0)
}

/// The marks of all nodes that have had this directory.
fn names(disk: &dyn Disk) -> Result<Vec<String>, StorageError> {
    let mut names = disk.list("").map_err(disk.error_mapper("list", ""))?;
    names.retain(|it| it.starts_with(PREFIX));
    Ok(names)
}

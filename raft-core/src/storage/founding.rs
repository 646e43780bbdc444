//! The file ALONE, which marks a node that has formed an empty cluster by itself. It is empty, or
//! holds the id of the cluster that has fenced the node, as 16 hexadecimal digits. Deleting it says
//! that the node's own cluster is the right one.

use super::disk::Disk;
use super::error::StorageError;
use crate::bootstrap::hex_id;
use crate::types::ClusterId;

pub(crate) const FILE: &str = "ALONE";

/// How a node came to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Founding {
    /// With other nodes, or from a backup.
    Deliberate,
    /// By itself, perhaps because it had lost its disk.
    Alone,
    /// By itself, and this other cluster has a member at the node's address.
    Fenced(ClusterId),
}

impl Founding {
    /// Reads the file. A damaged one still fences the node.
    pub fn load(disk: &dyn Disk) -> Result<Founding, StorageError> {
        let parse = |bytes| hex_id::parse(str::from_utf8(bytes).ok()?).map(ClusterId);
        Ok(match &disk.read_small(FILE, 16) {
            Ok(None) => Founding::Deliberate,
            Ok(Some(bytes)) if bytes.is_empty() => Founding::Alone,
            Ok(Some(bytes)) => Founding::Fenced(parse(bytes).unwrap_or(ClusterId(0))),
            Err(error) if error.is_damage() => Founding::Fenced(ClusterId(0)),
            Err(error) => return Err(error.clone()),
        })
    }

    /// Writes or removes the file. A removal becomes durable with the next write of META.
    pub fn store(self, disk: &dyn Disk) -> Result<(), StorageError> {
        match self {
            Founding::Deliberate => {
                disk.remove_if_exists(FILE).map_err(disk.error_mapper("remove", FILE))
            }
            Founding::Alone => disk.replace_atomically(FILE, b""),
            Founding::Fenced(by) => disk.replace_atomically(FILE, by.to_string().as_bytes()),
        }
    }
}

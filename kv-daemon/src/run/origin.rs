//! Refuses `--restore` at a node whose cluster began empty, which would serve without the keys of the backup. A
//! cluster that came from a restore may keep the flag.
//!
//! The log shows how a cluster began only until it is compacted, so a file keeps that fact. Nothing is concluded from
//! its absence.

use raft_core::internal::bootstrap::{cluster_formed_by, identities_of};
use raft_core::node::OpenedNode;
use raft_core::storage::Founding;
use raft_core::storage::disk::{Disk, FileDisk};
use raft_core::storage::error::StorageError;
use raft_core::types::{ClusterId, Index};

use super::exit::Exit;
use crate::config::Config;
use crate::flag_files::{has_file, store_files};

pub const BEGAN_EMPTY_FILE: &str = "BEGAN-EMPTY";

/// Whether the node can tell that its cluster began empty. Records that.
pub fn began_empty(
    opened: &OpenedNode,
    cluster: ClusterId,
    disk: &dyn Disk,
) -> Result<bool, StorageError> {
    if has_file(disk, BEGAN_EMPTY_FILE)? {
        return Ok(true);
    }
    // A restored cluster begins with a snapshot.
    let has_first_entry =
        opened.stored_state()?.0.entries.first().is_some_and(|it| it.index() == Index(1));
    // The id of a cluster that several nodes have restored also covers the backup.
    let members = identities_of(&opened.membership());
    let has_plain_id = 1 < members.len() && cluster_formed_by(&members).cluster == cluster;
    let began_empty =
        has_first_entry || has_plain_id || Founding::load(disk)? != Founding::Deliberate;
    // A node with a full disk still starts, and tries again the next time.
    let _ = store_files(disk, [(BEGAN_EMPTY_FILE, began_empty)]);
    Ok(began_empty)
}

/// For a directory that is about to get a cluster, and may have had another.
pub fn forget(disk: &dyn Disk) -> Result<(), StorageError> {
    store_files(disk, [(BEGAN_EMPTY_FILE, false)])
}

pub fn check(config: &Config, began_empty: bool) -> Result<(), Exit> {
    let Some(backup) = config.flags.restore.as_ref().filter(|_| began_empty) else { return Ok(()) };
    Err(Exit::usage(format!(
        "--restore {}: nothing was restored, because {} belongs to a cluster that was started without a backup. To \
         replace its data with the backup, stop all nodes, move their data directories away, and start them again. \
         To keep its data, start without --restore",
        backup.display(),
        config.data_dir.display()
    )))
}

/// For `--check`, which does not read the log.
pub fn check_files(config: &Config) -> Result<(), Exit> {
    let has_record = || has_file(&FileDisk::read_only(&config.data_dir), BEGAN_EMPTY_FILE);
    check(config, config.has_data_dir() && has_record().unwrap_or(false))
}

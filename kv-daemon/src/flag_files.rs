//! Empty files in the data directory, each of which records one fact by being there.

use std::io::ErrorKind;

use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;

pub fn has_file(disk: &dyn Disk, file: &str) -> Result<bool, StorageError> {
    let names = disk.list("").map_err(|it| StorageError::io(disk.display_path(""), "list", it))?;
    Ok(names.iter().any(|it| it == file))
}

/// Creates or removes empty files. Writes nothing if they are right.
pub fn store_files<const N: usize>(
    disk: &dyn Disk,
    mut files: [(&str, bool); N],
) -> Result<(), StorageError> {
    // The new file is durable before the old one goes.
    files.sort_by_key(|(_, is_wanted)| !is_wanted);
    for (file, is_wanted) in files {
        let exists = !disk.open(file).is_err_and(|it| it.kind() == ErrorKind::NotFound);
        let changed = match (exists, is_wanted) {
            (false, true) => disk.create(file).map(drop),
            (true, false) => disk.remove(file),
            _ => continue,
        };
        let synced = changed.and_then(|()| disk.sync_dir(""));
        synced.map_err(disk.error_mapper("create", file))?;
    }
    Ok(())
}

//! Keeps the [`TokenGate`] of this node. Unless it is open, an empty file in the data directory says
//! so, because the node is not new any more after a restart. Older programs ignore the file.

use std::io::ErrorKind;
use std::sync::atomic::Ordering;

use kv_service::internal::TokenGate;
use kv_service::internal::sharding::ClientAccess;
use raft_core::internal::creation_error;
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;

use super::KvNode;

pub const ASKING_FILE: &str = "TOKENS-UNKNOWN";
pub const CLOSED_FILE: &str = "TOKENS-REQUIRED";

/// The gate at a start. That of a node that `is_exempt` opens for good.
pub fn load(dir: &DataDir, is_exempt: bool) -> Result<TokenGate, StorageError> {
    let disk = &**dir.disk();
    let gate = match is_exempt {
        true => TokenGate::Open,
        false if has_file(disk, CLOSED_FILE)? => TokenGate::Closed,
        false if has_file(disk, ASKING_FILE)? || dir.meta().cluster.is_none() => TokenGate::Asking,
        false => TokenGate::Open,
    };
    store(disk, gate).map(|()| gate)
}

pub(super) fn has_file(disk: &dyn Disk, file: &str) -> Result<bool, StorageError> {
    let names = disk.list("").map_err(|it| StorageError::io(disk.display_path(""), "list", it))?;
    Ok(names.iter().any(|it| it == file))
}

pub fn store(disk: &dyn Disk, gate: TokenGate) -> Result<(), StorageError> {
    store_files(
        disk,
        [(ASKING_FILE, gate == TokenGate::Asking), (CLOSED_FILE, gate == TokenGate::Closed)],
    )
}

/// Creates or removes empty files. Writes nothing if they are right.
pub(super) fn store_files<const N: usize>(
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
        synced.map_err(|it| creation_error(disk, file, it))?;
    }
    Ok(())
}

impl KvNode {
    pub fn token_gate(&self) -> TokenGate {
        let gates = [TokenGate::Open, TokenGate::Asking, TokenGate::Closed];
        gates[usize::from(self.token_gate.load(Ordering::Relaxed))]
    }

    pub fn set_token_gate(&self, gate: TokenGate) {
        self.token_gate.store(gate as u8, Ordering::Relaxed);
    }

    /// Whom this node serves. One whose gate is closed is no way around tokens.
    pub fn client_access(&self) -> ClientAccess {
        if self.settings["tokens"] == true || self.token_gate() == TokenGate::Closed {
            ClientAccess::Tokens
        } else if self.settings["allow_no_tokens"] == true {
            ClientAccess::OpenByChoice
        } else {
            ClientAccess::Open
        }
    }
}

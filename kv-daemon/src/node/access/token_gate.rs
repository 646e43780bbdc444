//! Keeps the [`TokenGate`] of this node. Unless it is open, an empty file in the data directory says
//! so, because the node is not new any more after a restart.

use std::sync::atomic::Ordering;

use kv_service::admin::token_gate::TokenGate;
use kv_service::sharding::steps::ClientAccess;
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;

use crate::flag_files::{has_file, store_files};
use crate::node::KvNode;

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

pub fn store(disk: &dyn Disk, gate: TokenGate) -> Result<(), StorageError> {
    store_files(
        disk,
        [(ASKING_FILE, gate == TokenGate::Asking), (CLOSED_FILE, gate == TokenGate::Closed)],
    )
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

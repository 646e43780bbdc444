//! Exit codes: which error ends the process with which code. `docs/configuration.md` lists them
//! for operators.

use std::borrow::Borrow;
use std::io;

use kv_client::internal::denied;
use raft_core::internal::is_wrong_place;
use raft_core::node::{NodeFailure, OpenError};
use raft_core::storage::error::StorageError;

use crate::connection::thread_limit;

/// The exit code for damaged data.
const DAMAGE_EXIT_CODE: u8 = 13;

/// Why the process ends with an exit code other than 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// The process's exit code.
    pub code: u8,
    /// One sentence that says what is wrong and what to do.
    pub message: String,
}

impl Exit {
    /// An error that has no specific exit code, and so gets the code 1.
    pub fn other(message: impl Into<String>) -> Exit {
        Exit { code: 1, message: message.into() }
    }

    /// An error in the flags, or in a file that they name.
    pub fn usage(message: impl Into<String>) -> Exit {
        Exit { code: 2, message: message.into() }
    }

    /// A thread or its runtime could not be started.
    pub(crate) fn no_thread(error: impl Borrow<io::Error>) -> Exit {
        Exit::other(thread_limit::explain(error.borrow()))
    }

    /// Whether the data directory is damaged.
    pub(super) fn is_damage(&self) -> bool {
        self.code == DAMAGE_EXIT_CODE
    }
}

/// An [`Exit`], with what a replacement of the node needs to know about it.
pub struct ExitCause {
    pub exit: Exit,
    /// The damage that the storage has found, without advice.
    pub damage: Option<String>,
}

impl From<Exit> for ExitCause {
    fn from(exit: Exit) -> ExitCause {
        ExitCause { exit, damage: None }
    }
}

/// The exit code for a node that could not start.
pub(super) fn open_error_exit(error: &OpenError) -> ExitCause {
    match error {
        OpenError::Storage(error) => storage_error_exit(error),
        OpenError::Failed(failure) => node_failure_exit(failure),
        OpenError::Thread(error) => Exit::no_thread(error).into(),
        OpenError::Config(_) => Exit::usage(error.to_string()).into(),
        _ => Exit::other(error.to_string()).into(),
    }
}

/// The exit code for a storage error while the node starts.
pub(super) fn storage_error_exit(error: &StorageError) -> ExitCause {
    let code = match error {
        StorageError::Locked { .. } => 11,
        StorageError::WrongName { .. }
        | StorageError::ForeignNode { .. }
        | StorageError::ForeignCluster { .. }
        | StorageError::Encrypted { .. }
        | StorageError::WrongSecret { .. }
        | StorageError::NotEncrypted { .. }
        | StorageError::ShortSecret { .. } => 12,
        StorageError::Damage { .. } => DAMAGE_EXIT_CODE,
        StorageError::NewerFormat { .. } => 14,
        // A service manager tries again, so the node starts once its volume is there.
        StorageError::Io { .. } if is_wrong_place(error) => 15,
        StorageError::NoSpace { .. } | StorageError::Io { .. } | StorageError::Poisoned => 1,
    };
    let message = match error {
        StorageError::Io { source, .. } => denied::explain(error, source),
        _ => error.to_string(),
    };
    let exit = Exit { code, message };
    ExitCause { damage: exit.is_damage().then(|| error.message_without_advice()), exit }
}

/// The exit code for a node that failed while it was running.
pub(super) fn node_failure_exit(failure: &NodeFailure) -> ExitCause {
    let code = match failure {
        NodeFailure::Storage(error) if error.is_damage() => return storage_error_exit(error),
        NodeFailure::Storage(_) => 15,
        // The data has valid checksums, yet the state machine rejects it. So another version of the
        // program must have written the data. Use the same exit code as for `NewerFormat`.
        NodeFailure::Restore(_) | NodeFailure::StateMachine(_) => 14,
        NodeFailure::Panicked { .. } => 101,
    };
    Exit { code, message: failure.to_string() }.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_core::types::NodeId;

    /// Operators and scripts rely on these numbers.
    #[test]
    fn each_storage_error_has_its_exit_code() {
        let file = || "META".to_owned();
        let (a, b) = (NodeId(1), NodeId(2));
        let cases = [
            (StorageError::Locked { file: file(), holder: "process 7".into() }, 11),
            (StorageError::WrongName { file: file(), expected: "a".into(), found: "b".into() }, 12),
            (StorageError::ForeignNode { file: file(), expected: a, found: b }, 12),
            (StorageError::damage("wal/1", 7, "x", "y"), 13),
            (StorageError::Encrypted { file: file() }, 12),
            (StorageError::WrongSecret { file: file() }, 12),
            (StorageError::NewerFormat { file: file(), found: 2, supported_max: 1 }, 14),
            (StorageError::NoSpace { file: file() }, 1),
        ];
        for (error, code) in cases {
            assert_eq!(storage_error_exit(&error).exit.code, code, "{error}");
        }
        assert_eq!(node_failure_exit(&NodeFailure::Storage(StorageError::Poisoned)).exit.code, 15);
        assert_eq!(node_failure_exit(&NodeFailure::Restore("a newer key".into())).exit.code, 14);
        assert_eq!(node_failure_exit(&NodeFailure::Panicked { thread: "raft" }).exit.code, 101);
    }
}

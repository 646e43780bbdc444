//! Exit codes and error messages. Scripts rely on the codes; `docs/kv.md` lists them.

use std::fmt::Display;
use std::io;
use std::path::Path;

use kv_client::Error;

/// Any error that has no more specific exit code.
pub const FAILURE: u8 = 1;
/// The command line is invalid. clap uses the same code.
pub const USAGE: u8 = 2;
/// No server answered, or none knows a leader. Nothing was changed.
pub const NO_SERVER: u8 = 3;
/// The key does not exist.
pub const KEY_NOT_FOUND: u8 = 4;
/// The condition of a write did not hold. Nothing was changed.
pub const CONDITION_FAILED: u8 = 5;
/// There was no valid answer in time. A write might have been applied.
pub const OUTCOME_UNKNOWN: u8 = 6;
/// The server rejected the token, or a proxy denied access.
pub const DENIED: u8 = 7;
/// Servers answered, but a node or cluster is unhealthy, or an operation has not finished.
pub const UNHEALTHY: u8 = 8;
/// The user has pressed Ctrl-C. Shells report this code for a process that SIGINT has ended.
pub const INTERRUPTED: u8 = 130;

/// An error that ends the program.
#[derive(Debug)]
pub struct CliError {
    pub code: u8,
    /// The message for the user; empty if the command has already printed everything.
    pub message: String,
    /// Whether the cause is a full disk or an exhausted disk quota on this machine.
    pub is_disk_full: bool,
}

impl CliError {
    /// An error with a code and a message.
    pub fn new(code: u8, message: impl Into<String>) -> CliError {
        CliError { code, message: message.into(), is_disk_full: false }
    }

    /// An error with the generic exit code `FAILURE`.
    pub fn other(message: impl Into<String>) -> CliError {
        CliError::new(FAILURE, message)
    }

    /// An error about the file or directory at `path`.
    pub fn file(path: &Path, error: impl Display) -> CliError {
        CliError::other(format!("{}: {error}", path.display()))
    }

    /// Like [`CliError::file`], for a file that a flag names.
    pub fn flag(flag: &str, path: &Path, error: impl Display) -> CliError {
        CliError::other(format!("{flag} {}: {error}", path.display()))
    }

    /// Like [`CliError::file`], for a change of the file or directory, which needs room.
    pub fn write(path: &Path, error: io::Error) -> CliError {
        CliError { is_disk_full: is_disk_full(&error), ..CliError::file(path, error) }
    }

    /// Wraps an error from a library, with the exit code `FAILURE`.
    pub fn from_library(error: impl Display) -> CliError {
        CliError::other(error.to_string())
    }

    /// An error with the exit code `NO_SERVER`. Adds a hint on how to choose another node.
    pub fn no_server(message: impl Display) -> CliError {
        CliError::new(NO_SERVER, format!("{message} (choose another node with -s or -p)"))
    }

    pub fn usage(message: impl Into<String>) -> CliError {
        CliError::new(USAGE, message)
    }

    pub fn print(&self) {
        if !self.message.is_empty() {
            let message = crate::suggest::complete(&self.message);
            crate::terminal::print_message(&format!("kv: {message}"));
        }
    }
}

/// The result of a command that asked every cluster: success if all have answered, `UNHEALTHY` if
/// only some have, and `NO_SERVER` if none has.
pub fn require_all_answers<T, E>(answers: &[Result<T, E>]) -> Result<(), CliError> {
    let (cluster_count, unanswered_count) =
        (answers.len(), answers.iter().filter(|answer| answer.is_err()).count());
    match unanswered_count {
        0 => Ok(()),
        _ if unanswered_count == cluster_count => Err(CliError::no_server("no cluster answers")),
        _ => Err(CliError::new(
            UNHEALTHY,
            format!("{unanswered_count} of {cluster_count} clusters do not answer"),
        )),
    }
}

impl From<Error> for CliError {
    /// Maps each error of a request to an exit code.
    fn from(error: Error) -> CliError {
        let code = match &error {
            Error::Unavailable(_) => return CliError::no_server(error),
            Error::ConditionFailed { .. } => CONDITION_FAILED,
            Error::OutcomeUnknown(_) | Error::Timeout(_) | Error::InvalidAnswer(_) => {
                OUTCOME_UNKNOWN
            }
            Error::Denied(_) => DENIED,
            _ => FAILURE,
        };
        CliError::new(code, error.to_string())
    }
}

impl From<io::Error> for CliError {
    /// Reports a failure to write to stdout. For other IO errors, use [`CliError::file`] instead.
    fn from(error: io::Error) -> CliError {
        let message = format!("cannot write the output: {error}");
        CliError { is_disk_full: is_disk_full(&error), ..CliError::other(message) }
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_client::Problem;

    #[test]
    fn each_request_error_has_its_exit_code() {
        let problem = Problem::default;
        let rows = [
            (Error::Unavailable("x".into()), 3),
            (Error::NotApplied(problem()), 1),
            (Error::OutcomeUnknown("x".into()), 6),
            (Error::Timeout("x".into()), 6),
            (Error::ConditionFailed { current_revision: None }, 5),
            (Error::TooLarge(problem()), 1),
            (Error::Denied(problem()), 7),
            (Error::InvalidRequest(problem()), 1),
            (Error::InvalidAnswer("x".into()), 6),
        ];
        for (error, code) in rows {
            assert_eq!(CliError::from(error).code, code);
        }
    }
}

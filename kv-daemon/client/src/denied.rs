//! Says who was denied a permission. In a container or a service, a process has another user than the
//! person who made its files.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::path::Path;

use rustix::process::{getegid, geteuid};

/// Like [`File::open`], with an [explained](explain) error.
pub fn open_file(path: &Path) -> io::Result<File> {
    File::open(path).map_err(|error| io::Error::new(error.kind(), explain(&error, &error)))
}

/// The message, followed by the user and the group if its `cause` is a missing permission.
pub fn explain(message: impl Display, cause: &io::Error) -> String {
    let message = message.to_string();
    if cause.kind() != io::ErrorKind::PermissionDenied {
        return message;
    }
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    format!("{}. This process runs as user {user} and group {group}", message.trim_end_matches('.'))
}

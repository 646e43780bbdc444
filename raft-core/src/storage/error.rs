//! Why storage fails. Each error message says what is wrong, where, and what to do about it. All
//! errors except `NoSpace`, `Io` and `Poisoned` leave the disk unchanged.

use std::error::Error;
use std::fmt;
use std::io;
use std::sync::Arc;

use super::trust::DISTRUSTED_FILE;
use crate::space::Shortage;
use crate::types::{ClusterId, NodeId};

/// Why a data directory cannot be opened, read or written.
///
/// File names come from [`Disk::display_path`](super::disk::Disk::display_path), so that an
/// operator can locate the files.
#[derive(Clone, Debug)]
pub enum StorageError {
    /// The bytes in a file differ from what was written, in a way that a crash cannot have caused.
    Damage {
        /// The file.
        file: String,
        /// The byte offset of the damage in the file.
        offset: u64,
        /// What was expected there.
        expected: String,
        /// What was found there.
        found: String,
    },
    /// Another process holds the data directory.
    Locked {
        /// The lock file.
        file: String,
        /// The holder of the lock, for example `process 4711`.
        holder: String,
    },
    /// The data directory belongs to a node with another name.
    WrongName {
        /// The META file, which records the node's name.
        file: String,
        /// The name the node was started with.
        expected: String,
        /// The name in the directory.
        found: String,
    },
    /// This directory contains a file of another node.
    ForeignNode {
        /// The file.
        file: String,
        /// This node.
        expected: NodeId,
        /// The node that wrote the file.
        found: NodeId,
    },
    /// This directory contains a file of another cluster.
    ForeignCluster {
        /// The file.
        file: String,
        /// This node's cluster.
        expected: ClusterId,
        /// The cluster the file belongs to.
        found: ClusterId,
    },
    /// The data directory is encrypted, and was opened without its secret.
    Encrypted {
        /// The KEY file, which marks the directory as encrypted.
        file: String,
    },
    /// The data directory was opened with a different secret than the one that encrypted it.
    WrongSecret {
        /// The KEY file, against which the secret was checked.
        file: String,
    },
    /// The data directory was opened with a secret, but its files are not encrypted.
    NotEncrypted {
        /// The missing KEY file, which an encrypted directory would have.
        key_file: String,
        /// An unencrypted file that was found in the directory.
        plaintext_file: String,
    },
    /// The secret for a data directory is too short.
    ShortSecret {
        /// The length of the secret.
        bytes: usize,
        /// The shortest length that is accepted.
        bytes_min: usize,
    },
    /// The file was written by a later version of this program. Either its format version is too
    /// high, or the version is supported but the file uses an unknown feature.
    NewerFormat {
        /// The file.
        file: String,
        /// The format version of the file.
        found: u32,
        /// The newest format version that this program supports.
        supported_max: u32,
    },
    /// The disk is full. Nothing acknowledged is lost; the operation can be retried later.
    NoSpace {
        /// The file that could not grow. If the disk lacks something other than free space, such as
        /// inodes, the cause follows in parentheses.
        file: String,
    },
    /// The operating system reported an error.
    Io {
        /// The file or folder.
        file: String,
        /// The operation that failed: `open`, `write`, `sync` ...
        op: &'static str,
        /// The error.
        source: Arc<io::Error>,
    },
    /// An earlier write or sync failed, so it is unknown what is durable. Nothing is written or
    /// acknowledged until the process has restarted.
    Poisoned,
}

impl StorageError {
    /// Wraps the error that the operating system reported for the operation `op` on `file`. A full
    /// disk becomes [`StorageError::NoSpace`], and an unreadable sector is damage.
    pub fn io(file: impl Into<String>, op: &'static str, source: io::Error) -> StorageError {
        let file = file.into();
        match op {
            _ if is_no_space(&source) => StorageError::NoSpace { file },
            "read" if is_unreadable(&source) => StorageError::of_read(file, 0, source),
            _ => StorageError::Io { file, op, source: Arc::new(source) },
        }
    }

    /// The error of a read at `offset`.
    pub(super) fn of_read(file: impl Into<String>, offset: u64, source: io::Error) -> StorageError {
        match is_unreadable(&source) {
            true => StorageError::damage(file, offset, "a readable sector", source.to_string()),
            false => StorageError::io(file, "read", source),
        }
    }

    /// Damage in `file` at byte `offset`.
    pub fn damage(
        file: impl Into<String>,
        offset: u64,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> StorageError {
        StorageError::Damage {
            file: file.into(),
            offset,
            expected: expected.into(),
            found: found.into(),
        }
    }

    /// Makes the error of a full disk say how much space is needed, and for what.
    pub(super) fn needing(self, bytes: u64, purpose: &str) -> StorageError {
        let StorageError::NoSpace { file } = &self else { return self };
        // Bytes would not help against another shortage.
        if Shortage::split_off(file).is_some() {
            return self;
        }
        let kibibytes = bytes.div_ceil(4096) * 4 + 8;
        StorageError::NoSpace {
            file: format!("{file}, which needs {kibibytes} KiB for {purpose},"),
        }
    }

    /// Whether bytes on the disk differ from what was written.
    pub fn is_damage(&self) -> bool {
        matches!(self, StorageError::Damage { .. })
    }

    /// What the disk lacks, if it is not free space.
    pub(crate) fn shortage(&self) -> Option<Shortage> {
        let StorageError::NoSpace { file } = self else { return None };
        Shortage::split_off(file).map(|(_, shortage)| shortage)
    }

    /// The error text without the advice to the operator. Used for damage that does not stop the
    /// node.
    #[doc(hidden)]
    pub fn message_without_advice(&self) -> String {
        match self {
            StorageError::Damage { file, found, .. } if file.ends_with(DISTRUSTED_FILE) => {
                format!("{file} marks this node's data as unusable: {found}")
            }
            StorageError::Damage { file, offset, expected, found } => {
                format!("{file} is damaged at byte {offset}: expected {expected}, found {found}")
            }
            other => other.to_string(),
        }
    }
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StorageError::Damage { .. } => write!(
                f,
                "{}. Nothing was changed; keep this data directory. If other nodes have the data, \
                 a new node can take the place of this one. If this is the only node, restore a \
                 copy of the whole directory that was made while it was stopped, or start empty \
                 with another --data-dir",
                self.message_without_advice()
            ),
            StorageError::Locked { file, holder } => write!(
                f,
                "the data directory is in use: {file} is held by {holder}. Stop that process, or \
                 start with another --data-dir"
            ),
            StorageError::WrongName { file, expected: wanted, found } => write!(
                f,
                "{file} says that this data directory belongs to {found:?}, but the node was \
                 started as {wanted:?}. Start with --id {found}, or with another --data-dir"
            ),
            StorageError::ForeignNode { file, expected, found } => write!(
                f,
                "{file} was written by node {found}, but this data directory belongs to node \
                 {expected}. Files of two nodes must not be mixed: put each back where it was, or \
                 start with an empty --data-dir"
            ),
            StorageError::ForeignCluster { file, expected, found } => write!(
                f,
                "{file} belongs to cluster {found}, but this data directory to cluster \
                 {expected}. Files of two clusters must not be mixed: put each back where it was, \
                 or start with an empty --data-dir"
            ),
            StorageError::Encrypted { file } => write!(
                f,
                "{file} says that the data directory is encrypted: start with the secret with \
                 which it was created, or with another --data-dir"
            ),
            StorageError::WrongSecret { file } => write!(
                f,
                "{file} says that the data directory is encrypted with another secret: start with \
                 that one, or with another --data-dir. Nothing was changed"
            ),
            StorageError::NotEncrypted { key_file, plaintext_file } => write!(
                f,
                "there is {plaintext_file} but no {key_file}, so the data directory is not encrypted: start \
                 without a secret, or with another --data-dir. If {key_file} was lost, copy it from any \
                 directory with the same secret. Nothing was changed"
            ),
            StorageError::ShortSecret { bytes, bytes_min } => write!(
                f,
                "the secret has {bytes} bytes, but at least {bytes_min} random ones are needed, \
                 for example from `head -c {bytes_min} /dev/urandom`"
            ),
            StorageError::NewerFormat { file, found, supported_max } if found <= supported_max => {
                write!(
                    f,
                    "{file} uses a feature that this program does not know. Start the newer program \
                 that wrote it; nothing was changed"
                )
            }
            StorageError::NewerFormat { file, found, supported_max } => write!(
                f,
                "{file} has format {found}, and this program knows formats up to {supported_max}. Start \
                 the newer program that wrote it; nothing was changed"
            ),
            StorageError::NoSpace { file } => match Shortage::split_off(file) {
                Some((file, why)) => {
                    write!(f, "{file} could not be written, because {why}: {}", why.advice())
                }
                None => write!(f, "the disk is full: {file} could not grow. Free some disk space"),
            },
            StorageError::Io { file, op, source } => write!(f, "could not {op} {file}: {source}"),
            StorageError::Poisoned => f.write_str(
                "an earlier write or sync failed, so it is unknown what is durable; check the disk \
                 and restart the process",
            ),
        }
    }
}

impl Error for StorageError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            StorageError::Io { source, .. } => Some(source.as_ref()),
            _ => None,
        }
    }
}

/// Whether the disk or a quota has no room for a write.
pub(super) fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether a read has failed because of the sectors that it asked for.
pub(super) fn is_unreadable(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
}

//! Why a disk that has free bytes refuses a file.

use std::fmt;

/// What a disk lacks, if it is not free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// The file system reports that no inode is free.
    Inodes,
    /// A quota forbids new files.
    FileQuota,
    /// A quota forbids more bytes.
    ByteQuota,
    /// The file system refuses new files, and does not say why.
    UnreportedFiles,
    /// It refuses more bytes, and does not say why.
    UnreportedBytes,
}

impl Shortage {
    /// Whether no file can be created, however small.
    pub(crate) fn is_of_files(self) -> bool {
        matches!(self, Shortage::Inodes | Shortage::FileQuota | Shortage::UnreportedFiles)
    }

    /// What an operator can do about it.
    pub fn advice(self) -> &'static str {
        match self {
            Shortage::Inodes => "delete other programs' files there; df -i counts the inodes",
            Shortage::FileQuota | Shortage::ByteQuota => {
                "raise the quota, or delete other files that count towards it"
            }
            Shortage::UnreportedFiles | Shortage::UnreportedBytes => {
                "check its inodes, its quotas and the space for its metadata"
            }
        }
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Shortage::Inodes => "the file system has no free inodes",
            Shortage::FileQuota => "a quota of the file system allows no more files",
            Shortage::ByteQuota => "a quota of the file system is used up",
            Shortage::UnreportedFiles => "the file system has free space, but refuses new files",
            Shortage::UnreportedBytes => "the file system has free space, but refuses more data",
        })
    }
}

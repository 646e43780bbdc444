//! The directory tree of the simulated disk. Each change to the tree is recorded as a [`Change`],
//! so that a simulated crash can keep some changes and lose others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;

#[derive(Clone)]
pub(super) struct Tree {
    /// The inode number of the file at each path.
    pub(super) inode_by_path: BTreeMap<String, u64>,
    pub(super) dirs: BTreeSet<String>,
}

/// One change of a [`Tree`].
#[derive(Clone, Debug)]
pub(super) enum Change {
    Link { path: String, inode: u64 },
    Rename { from: String, to: String, inode: u64 },
    Unlink { path: String },
    MakeDir { path: String },
}

impl Tree {
    pub(super) fn inode(&self, path: &str) -> io::Result<u64> {
        self.inode_by_path.get(path).copied().ok_or_else(|| not_found_error(path))
    }

    /// Fails if the parent directory of this path does not exist.
    pub(super) fn check_parent_exists(&self, path: &str) -> io::Result<()> {
        let dir = parent_dir(path);
        if self.dirs.contains(dir) { Ok(()) } else { Err(not_found_error(dir)) }
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Link { path, inode } => {
                self.inode_by_path.insert(path.clone(), *inode);
            }
            Change::Rename { from, to, inode } => {
                // Remove `from` only if it names the renamed file. A crash can keep the rename but
                // lose the creation of that file, and then `from` may still name an older file.
                if self.inode_by_path.get(from) == Some(inode) {
                    self.inode_by_path.remove(from);
                }
                self.inode_by_path.insert(to.clone(), *inode);
            }
            Change::Unlink { path } => {
                self.inode_by_path.remove(path);
            }
            Change::MakeDir { path } => {
                self.dirs.insert(path.clone());
            }
        }
    }

    /// Removes the files whose directory does not exist.
    pub(super) fn drop_orphans(&mut self) {
        let Tree { inode_by_path, dirs } = self;
        inode_by_path.retain(|path, _| dirs.contains(parent_dir(path)));
    }
}

impl Default for Tree {
    fn default() -> Tree {
        Tree { inode_by_path: BTreeMap::new(), dirs: BTreeSet::from([String::new()]) }
    }
}

impl Change {
    /// The directory whose sync makes this change durable.
    pub(super) fn parent_dir(&self) -> &str {
        match self {
            Change::Link { path, .. }
            | Change::Unlink { path }
            | Change::MakeDir { path }
            | Change::Rename { to: path, .. } => parent_dir(path),
        }
    }

    pub(super) fn inode(&self) -> Option<u64> {
        match self {
            Change::Link { inode, .. } | Change::Rename { inode, .. } => Some(*inode),
            Change::Unlink { .. } | Change::MakeDir { .. } => None,
        }
    }
}

/// The parent directory of a path; `""` is the data directory.
pub(super) fn parent_dir(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

pub(super) fn not_found_error(path: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, ["\"", path, "\" does not exist"].concat())
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Link { path, .. } => write!(f, "create {path}"),
            Change::Rename { from, to, .. } => write!(f, "rename {from} {to}"),
            Change::Unlink { path } => write!(f, "remove {path}"),
            Change::MakeDir { path } => write!(f, "create-dir {path}"),
        }
    }
}

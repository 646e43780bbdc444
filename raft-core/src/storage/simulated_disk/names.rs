//! The names of the files and folders on the simulated disk. Changes to the names are separate
//! values, so that a crash can keep some and lose others.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;

#[derive(Clone)]
pub(super) struct Tree {
    /// The inode number of the file at each path.
    pub(super) names: BTreeMap<String, u64>,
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
        self.names.get(path).copied().ok_or_else(|| not_found_error(path))
    }

    /// Fails if the folder of this path does not exist.
    pub(super) fn check_folder_of(&self, path: &str) -> io::Result<()> {
        let dir = folder(path);
        if self.dirs.contains(dir) { Ok(()) } else { Err(not_found_error(dir)) }
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Link { path, inode } => {
                self.names.insert(path.clone(), *inode);
            }
            Change::Rename { from, to, inode } => {
                // A crash can lose the creation of this file but keep its renaming. Then `from` may
                // be the name of another file, which must stay.
                if self.names.get(from) == Some(inode) {
                    self.names.remove(from);
                }
                self.names.insert(to.clone(), *inode);
            }
            Change::Unlink { path } => {
                self.names.remove(path);
            }
            Change::MakeDir { path } => {
                self.dirs.insert(path.clone());
            }
        }
    }

    /// Removes the names whose folder does not exist.
    pub(super) fn drop_orphans(&mut self) {
        let Tree { names, dirs } = self;
        names.retain(|path, _| dirs.contains(folder(path)));
    }
}

impl Default for Tree {
    fn default() -> Tree {
        Tree { names: BTreeMap::new(), dirs: BTreeSet::from([String::new()]) }
    }
}

impl Change {
    /// The folder whose sync makes this change durable.
    pub(super) fn dir(&self) -> &str {
        match self {
            Change::Link { path, .. }
            | Change::Unlink { path }
            | Change::MakeDir { path }
            | Change::Rename { to: path, .. } => folder(path),
        }
    }

    pub(super) fn inode(&self) -> Option<u64> {
        match self {
            Change::Link { inode, .. } | Change::Rename { inode, .. } => Some(*inode),
            Change::Unlink { .. } | Change::MakeDir { .. } => None,
        }
    }
}

/// The folder of a path; `""` is the data directory.
pub(super) fn folder(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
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

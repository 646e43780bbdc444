//! Replaces a damaged data directory. The directory cannot be repaired, but the other members of
//! the cluster have the data. So a new node starts in a sibling directory, and asks to be admitted
//! to the cluster in place of the old node:
//!
//! ```text
//! node1                 the damaged directory, until the cluster has admitted the new node
//! node1.replacement     the new node, until then
//! node1.damaged-TIME    the damaged directory after that; TIME is in seconds since 1970
//! ```
//!
//! Once the damage is found, nothing in the damaged directory is changed. After a crash, the next
//! start resumes the replacement: if the new node already belongs to a cluster,
//! [`finish_replacement`] completes the renaming; otherwise the node asks the cluster again.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use raft_core::node::random_bits;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::meta::{self, DataDir, KEY, LOCK, META, Meta};

use super::exit::{Exit, storage_exit};
use super::parent_of;
use crate::data_files::DataFiles;

/// A damaged data directory, locked until this is dropped.
pub struct DamagedDir {
    path: PathBuf,
    files: DataFiles,
    /// The error to exit with if no cluster can replace the data.
    exit: Exit,
    _lock: Box<dyn Send + Sync>,
}

impl DamagedDir {
    /// Locks the damaged directory at `path`, and creates the directory of the new node. `exit`
    /// describes the damage. If `path` cannot be replaced, returns `exit` with the reason added.
    pub fn lock(path: &Path, files: DataFiles, exit: Exit) -> Result<DamagedDir, Exit> {
        let lock = meta::lock(&FileDisk::read_only(path)).map_err(|error| storage_exit(&error))?;
        let created =
            check_can_be_renamed(path).and_then(|()| FileDisk::open(replacement_of(path)));
        if let Err(reason) = created {
            let message = format!(
                "{}. {} cannot be replaced automatically ({reason}): if the cluster has \
                 the data, move the contents away, and start the node again",
                exit.message,
                path.display()
            );
            return Err(Exit { message, ..exit });
        }
        Ok(DamagedDir { path: path.to_owned(), files, exit, _lock: lock })
    }

    /// The directory of the new node.
    pub fn replacement(&self) -> PathBuf {
        replacement_of(&self.path)
    }

    /// The name of the damaged node, if that can still be read.
    pub fn node_name(&self) -> Option<String> {
        Some(read_meta(&self.path, &self.files)?.name)
    }

    /// Logs the damage, and that a new node will replace the damaged one.
    pub fn log_replacement(&self) {
        log::error!("{}", self.exit.message);
        log::warn!(
            "starting as a new node in {}, which asks the cluster to accept it in place of the \
             damaged one, and gets all data from it; {} is kept",
            self.replacement().display(),
            self.path.display()
        );
    }

    /// Called when no known cluster has the data. Removes the directory of the new node, which
    /// holds no data yet, and returns the error that describes the damage.
    pub fn give_up(&self) -> Exit {
        let new = self.replacement();
        // Errors are ignored: the next start reuses any leftover files.
        let _ = fs::remove_file(new.join(META));
        let _ = fs::remove_file(new.join(KEY));
        let _ = fs::remove_file(new.join(LOCK));
        let _ = fs::remove_dir(new);
        let message = format!(
            "{}. No cluster has contacted this node: if it belongs to one, start it with --join \
             and the address of another member",
            self.exit.message
        );
        Exit { message, ..self.exit }
    }

    /// Called when the cluster has admitted the new node. Moves the directory `new` to the path of
    /// the damaged directory.
    pub fn replace(self, new: DataDir) -> Result<DataDir, Exit> {
        let name = new.meta().name.clone();
        // Release the lock on `new`. The lock is taken again under the new path.
        drop(new);
        rename_both(&self.path)?;
        let disk = self.files.open(&self.path);
        let opened = disk.and_then(|disk| DataDir::open(disk, Some(&name), random_bits()));
        opened.map_err(|error| storage_exit(&error))
    }
}

/// If the node in the `.replacement` directory belongs to a cluster, it was admitted, but the
/// previous process ended before it had renamed the directories. This completes the renaming.
pub fn finish_replacement(path: &Path, files: &DataFiles) -> Result<(), Exit> {
    let new = files.read_only(&replacement_of(path)).map_err(|error| storage_exit(&error))?;
    let meta = Meta::load(&*new).map_err(|error| storage_exit(&error))?;
    let Some(cluster) = meta.and_then(|meta| meta.cluster) else { return Ok(()) };
    let old = read_meta(path, files);
    if old.and_then(|old| old.cluster).is_some_and(|old| old != cluster) {
        // `path` now belongs to another cluster, so somebody has replaced it by hand, for example
        // with the result of `kv recover`. Leave `path` as it is.
        return Ok(());
    }
    let _lock = meta::lock(&*new).map_err(|error| storage_exit(&error))?;
    rename_both(path)
}

/// Reads the node's identity from a directory that may be damaged; `None` if that fails.
fn read_meta(path: &Path, files: &DataFiles) -> Option<Meta> {
    Meta::load(&*files.read_only(path).ok()?).ok()?
}

/// Whether `path` names a damaged directory that was set aside after its replacement.
pub fn was_replaced(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().contains(".damaged-"))
}

/// Renames the damaged directory, unless that was done before a crash, and then moves the new
/// directory to `path`.
fn rename_both(path: &Path) -> Result<(), Exit> {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let kept = with_suffix(path, &format!(".damaged-{seconds}"));
    if path.exists() {
        rename(path, &kept)?;
        log::warn!(
            "the cluster has admitted this node in place of the damaged one, whose data is kept in {}: \
             delete it when you do not need it any more",
            kept.display()
        );
    }
    rename(&replacement_of(path), path)
}

/// Renames a directory durably.
fn rename(from: &Path, to: &Path) -> Result<(), Exit> {
    let renamed =
        fs::rename(from, to).and_then(|()| File::open(parent_of(to)).and_then(|it| it.sync_all()));
    renamed.map_err(|error| {
        let (from, to) = (from.display(), to.display());
        Exit::other(format!("cannot rename {from} to {to}: {error}; rename it, and start again"))
    })
}

/// Fails if `path` is a mount point, which cannot be renamed, or a symbolic link, whose target may
/// be on a different disk than the link's parent directory.
fn check_can_be_renamed(path: &Path) -> io::Result<()> {
    let (own, parent) = (fs::symlink_metadata(path)?, fs::metadata(parent_of(path))?);
    match path.file_name().is_some() && own.is_dir() && own.dev() == parent.dev() {
        true => Ok(()),
        false => Err(io::Error::other("it is a mount point or a link")),
    }
}

fn replacement_of(path: &Path) -> PathBuf {
    with_suffix(path, ".replacement")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}

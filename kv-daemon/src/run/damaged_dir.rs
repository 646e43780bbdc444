//! Replaces a damaged data directory. The directory cannot be repaired, but the other members of
//! the cluster have the data. So a new node starts in a sibling directory, and asks to be admitted
//! to the cluster in place of the old node:
//!
//! ```text
//! node1                 the damaged directory, until the cluster has admitted the new node
//! node1.replacement     the new node's directory; renamed to node1 after the admission
//! node1.damaged-TIME    the damaged directory after the admission; TIME is in seconds since 1970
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

use kv_service::store::level::LEVEL_MAX;
use raft_core::node::random_bits;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::meta::{self, DataDir, KEY_FILE, LOCK_FILE, META_FILE, Meta};

use super::data_dir::parent_of;
use super::exit::{Exit, storage_error_exit};
use crate::config::data_dir_opener::{DataDirOpener, load_meta};

/// A damaged data directory. The directory stays locked until this value is dropped.
pub struct DamagedDir {
    path: PathBuf,
    dir_opener: DataDirOpener,
    /// The error to exit with if no cluster can supply the data again.
    damage_error: Exit,
    _lock: Box<dyn Send + Sync>,
}

impl DamagedDir {
    /// Locks the damaged directory at `path`, and creates the directory of the new node.
    /// `damage_error` describes the damage. If `path` cannot be replaced, returns `damage_error`
    /// with the reason added.
    pub fn lock(
        path: &Path,
        dir_opener: DataDirOpener,
        damage_error: Exit,
    ) -> Result<DamagedDir, Exit> {
        let lock =
            meta::lock(&FileDisk::read_only(path)).map_err(|error| storage_error_exit(&error))?;
        let created =
            check_can_be_renamed(path).and_then(|()| FileDisk::open(replacement_path_of(path)));
        if let Err(reason) = created {
            let message = format!(
                "{}. {} cannot be replaced automatically ({reason}): if the cluster has \
                 the data, move the contents away, and start the node again",
                damage_error.message,
                path.display()
            );
            return Err(Exit { message, ..damage_error });
        }
        Ok(DamagedDir { path: path.to_owned(), dir_opener, damage_error, _lock: lock })
    }

    /// The directory of the new node.
    pub fn replacement_path(&self) -> PathBuf {
        replacement_path_of(&self.path)
    }

    /// The name of the node whose directory is damaged, if the name can still be read.
    pub fn node_name(&self) -> Option<String> {
        Some(read_meta(&self.path, &self.dir_opener)?.name)
    }

    /// Logs the damage, and that a new node will replace the damaged one.
    pub fn log_replacement(&self) {
        log::error!("{}", self.damage_error.message);
        log::warn!(
            "starting as a new node in {}, which asks the cluster to accept it in place of the \
             damaged one, and gets all data from it; {} is kept",
            self.replacement_path().display(),
            self.path.display()
        );
    }

    /// Called when no known cluster has the data. Removes the directory of the new node, which
    /// holds no data yet, and returns the error that describes the damage.
    pub fn give_up(&self) -> Exit {
        let new_path = self.replacement_path();
        // Errors are ignored: the next start reuses any leftover files.
        let _ = fs::remove_file(new_path.join(META_FILE));
        let _ = fs::remove_file(new_path.join(KEY_FILE));
        let _ = fs::remove_file(new_path.join(LOCK_FILE));
        let _ = fs::remove_dir(new_path);
        let message = format!(
            "{}. No cluster has contacted this node: if it belongs to one, start it with --join \
             and the address of another member",
            self.damage_error.message
        );
        Exit { message, ..self.damage_error }
    }

    /// Called when the cluster has admitted the new node. Sets the damaged directory aside, and
    /// moves the new node's directory, `new_dir`, into its place.
    pub fn replace(self, new_dir: DataDir) -> Result<DataDir, Exit> {
        let name = new_dir.meta().name.clone();
        // Release the lock on `new_dir`. The lock is taken again under the new path.
        drop(new_dir);
        swap_in_replacement(&self.path)?;
        let disk = self.dir_opener.open(&self.path);
        let opened = disk.and_then(|disk| {
            DataDir::open_up_to_level(disk, Some(&name), random_bits(), LEVEL_MAX)
        });
        opened.map_err(|error| storage_error_exit(&error))
    }
}

/// Completes a replacement that a crash interrupted between the admission and the renaming. After
/// such a crash, the node in the `.replacement` directory already belongs to a cluster. Does
/// nothing if there is no such node.
pub fn finish_replacement(path: &Path, dir_opener: &DataDirOpener) -> Result<(), Exit> {
    let new_disk = dir_opener
        .open_read_only(&replacement_path_of(path))
        .map_err(|error| storage_error_exit(&error))?;
    let meta = load_meta(&*new_disk).map_err(|error| storage_error_exit(&error))?;
    let Some(cluster) = meta.and_then(|meta| meta.cluster) else { return Ok(()) };
    let old_meta = read_meta(path, dir_opener);
    if old_meta.and_then(|old| old.cluster).is_some_and(|old| old != cluster) {
        // The directory at `path` belongs to a different cluster than the new node does. So an
        // operator has put it there, for example with `kv recover`. Leave it as it is.
        return Ok(());
    }
    let _lock = meta::lock(&*new_disk).map_err(|error| storage_error_exit(&error))?;
    swap_in_replacement(path)
}

/// Reads the node's identity from a directory that may be damaged; `None` if that fails.
fn read_meta(path: &Path, dir_opener: &DataDirOpener) -> Option<Meta> {
    load_meta(&*dir_opener.open_read_only(path).ok()?).ok()?
}

/// Whether `path` names a directory that was set aside.
pub fn is_set_aside(path: &Path) -> bool {
    path.file_name().is_some_and(|name| {
        [".damaged-", ".alone-"].iter().any(|it| name.to_string_lossy().contains(it))
    })
}

/// Sets the damaged directory aside, unless an earlier process already did so and then crashed.
/// Then moves the new directory to `path`.
fn swap_in_replacement(path: &Path) -> Result<(), Exit> {
    if path.exists() {
        let damaged_path = set_aside(path, "damaged")?;
        log::warn!(
            "the cluster has admitted this node in place of the damaged one, whose data is kept in {}: \
             delete it when you do not need it any more",
            damaged_path.display()
        );
    }
    rename_durably(&replacement_path_of(path), path)
}

/// Renames `path` to `path.LABEL-TIME`, and returns that name.
pub fn set_aside(path: &Path, label: &str) -> Result<PathBuf, Exit> {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let new_path = with_suffix(path, &format!(".{label}-{seconds}"));
    rename_durably(path, &new_path).map(|()| new_path)
}

/// Renames a directory durably.
fn rename_durably(from: &Path, to: &Path) -> Result<(), Exit> {
    let renamed =
        fs::rename(from, to).and_then(|()| File::open(parent_of(to)).and_then(|it| it.sync_all()));
    renamed.map_err(|error| {
        let (from, to) = (from.display(), to.display());
        Exit::other(format!("cannot rename {from} to {to}: {error}; rename it, and start again"))
    })
}

/// Fails if `path` is a mount point or a symbolic link. A mount point cannot be renamed. A link may
/// point to another disk, so a replacement created beside the link could be on the wrong disk.
pub fn check_can_be_renamed(path: &Path) -> io::Result<()> {
    let (metadata, parent_metadata) = (fs::symlink_metadata(path)?, fs::metadata(parent_of(path))?);
    path.file_name().ok_or(io::Error::other("its path ends in no name"))?;
    match metadata.is_dir() && metadata.dev() == parent_metadata.dev() {
        true => Ok(()),
        false => Err(io::Error::other("it is a mount point or a link")),
    }
}

fn replacement_path_of(path: &Path) -> PathBuf {
    with_suffix(path, ".replacement")
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(suffix);
    path.with_file_name(name)
}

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
//! A mount point cannot be renamed, and a link may lead to another disk. For those, the two other
//! directories are `node1/replacement` and `node1/damaged-TIME`, and the contents are moved. The same
//! holds if a folder such as `values` is one. Its old files then stay on their disk, in
//! `values/damaged-TIME`.
//!
//! Once the damage is found, nothing in the damaged directory is changed. After a crash, the next
//! start resumes the replacement: if the new node already belongs to a cluster,
//! [`finish_replacement`] completes the renaming; otherwise the node asks the cluster again.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use kv_service::store::level::LEVEL_MAX;
use raft_core::internal::{DATA_FILES, DATA_FOLDERS, STOP_MARK_PREFIX, is_volume};
use raft_core::node::random_bits;
use raft_core::storage::disk::{Disk, FileDisk};
use raft_core::storage::meta::{self, DataDir, LOCK_FILE, Meta};

use super::data_dir::parent_of;
use super::exit::{Exit, ExitCause, storage_error_exit};
use super::origin::BEGAN_EMPTY_FILE;
use crate::config::data_dir_opener::{DataDirOpener, load_meta};
use crate::node::access::rights::{ON_FILE, UNKNOWN_FILE};
use crate::node::access::token_gate::{ASKING_FILE, CLOSED_FILE};
use crate::node::standing::legacy::ORIGIN_FILE;
use crate::sharding::serving::UNCHECKED_FILE;

/// Inside a data directory that cannot be renamed: where the damaged files go, and the name of the
/// new node's directory once they are all there.
const SET_ASIDE: &str = "damaged.tmp";
const ADMITTED: &str = "replacement.admitted";
/// What the server adds to the files of the library.
const SERVER_FILES: [&str; 7] = [
    BEGAN_EMPTY_FILE,
    ORIGIN_FILE,
    ASKING_FILE,
    CLOSED_FILE,
    ON_FILE,
    UNKNOWN_FILE,
    UNCHECKED_FILE,
];

/// A damaged data directory. The directory stays locked until this value is dropped.
pub struct DamagedDir {
    path: PathBuf,
    dir_opener: DataDirOpener,
    damage: String,
    /// The error to exit with if no cluster can supply the data again.
    damage_error: Exit,
    /// The device and the inode of the file that is locked.
    lock_file: Option<(u64, u64)>,
    _lock: Box<dyn Send + Sync>,
}

impl DamagedDir {
    /// Locks the damaged directory at `path`, and creates the directory of the new node.
    /// If `path` cannot be replaced, returns `damage_error` with the reason added.
    pub fn lock(
        path: &Path,
        dir_opener: DataDirOpener,
        damage: String,
        damage_error: Exit,
    ) -> Result<DamagedDir, Exit> {
        let lock =
            meta::lock(&FileDisk::read_only(path)).map_err(|it| storage_error_exit(&it).exit)?;
        if let Err(reason) = FileDisk::open(replacement_path_of(path)) {
            let message = format!(
                "{}. {} cannot be replaced automatically ({reason}): if the cluster has \
                 the data, move the contents away, and start the node again",
                damage_error.message,
                path.display()
            );
            return Err(Exit { message, ..damage_error });
        }
        let lock_file = FileDisk::read_only(path).identity(LOCK_FILE);
        Ok(DamagedDir {
            path: path.to_owned(),
            dir_opener,
            damage,
            damage_error,
            lock_file,
            _lock: lock,
        })
    }

    /// The directory of the new node.
    pub fn replacement_path(&self) -> PathBuf {
        replacement_path_of(&self.path)
    }

    /// The name of the node whose directory is damaged, if the name can still be read.
    pub fn node_name(&self) -> Option<String> {
        Some(read_meta(&self.path, &self.dir_opener)?.name)
    }

    /// The damage, without the advice.
    pub fn damage(&self) -> &str {
        &self.damage
    }

    /// The damaged files, for peers that lack what is still readable in them.
    pub fn disk(&self) -> Option<Arc<dyn Disk>> {
        self.dir_opener.open_read_only(&self.path).ok()
    }

    /// Logs the damage, and that a new node will replace the damaged one.
    pub fn log_replacement(&self) {
        log::error!("{}", self.damage());
        log::warn!(
            "starting as a new node in {}, which asks the cluster to accept it in place of the \
             damaged one, and gets all data from it; {} is kept",
            self.replacement_path().display(),
            self.path.display()
        );
    }

    /// Removes the directory of the new node, which must not belong to a cluster yet.
    pub fn remove_replacement(&self) {
        let new_path = self.replacement_path();
        clear_new_dir(&new_path);
        let _ = fs::remove_file(new_path.join(LOCK_FILE));
        let _ = fs::remove_dir(new_path);
    }

    /// Called when no known cluster has the data. Removes the directory of the new node, and returns
    /// the error that describes the damage.
    pub fn give_up(&self) -> Exit {
        self.remove_replacement();
        let message = format!(
            "{}. No cluster has contacted this node: if it belongs to one, start it with --join \
             and the address of another member. Otherwise kv recover saves what is readable",
            self.damage_error.message
        );
        Exit { message, ..self.damage_error }
    }

    /// Called when the cluster has admitted the new node. Sets the damaged directory aside, and
    /// moves the new node's directory, `new_dir`, into its place.
    pub fn replace(self, new_dir: DataDir) -> Result<DataDir, ExitCause> {
        let lock_file = FileDisk::read_only(&self.path).identity(LOCK_FILE);
        if lock_file.is_some() && lock_file != self.lock_file {
            let (path, new_path) = (self.path.display(), self.replacement_path());
            let message = format!(
                "another process has taken {path}, so this node changes nothing there. Its own data \
                 is in {}: move that elsewhere, and name it with --data-dir",
                new_path.display()
            );
            return Err(Exit { code: 15, message }.into());
        }
        let name = new_dir.meta().name.clone();
        // Release the lock on `new_dir`. The lock is taken again under the new path.
        drop(new_dir);
        swap_in_replacement(&self.path)?;
        drop(self._lock);
        let disk = self.dir_opener.open(&self.path);
        let opened = disk.and_then(|disk| {
            DataDir::open_up_to_level(disk, Some(&name), random_bits(), LEVEL_MAX)
        });
        opened.map_err(|error| storage_error_exit(&error))
    }
}

/// Removes the files of a node that has never belonged to a cluster, except its lock.
pub fn clear_new_dir(path: &Path) {
    // Errors are ignored: the next start reuses any leftover files, or names them.
    for name in SERVER_FILES.iter().chain(DATA_FILES.iter().rev()) {
        let _ = fs::remove_file(path.join(name));
    }
}

/// Completes a replacement that a crash interrupted between the admission and the renaming. After
/// such a crash, the node in the `.replacement` directory already belongs to a cluster. Does
/// nothing if there is no such node.
pub fn finish_replacement(path: &Path, dir_opener: &DataDirOpener) -> Result<(), ExitCause> {
    let lock_old = || meta::lock(&FileDisk::read_only(path)).map_err(|it| storage_error_exit(&it));
    if path.join(ADMITTED).exists() {
        return lock_old().and_then(|_lock| Ok(move_admitted_up(path)?));
    }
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
    lock_old().and_then(|_lock| Ok(swap_in_replacement(path)?))
}

/// The directory that was last set aside because of damage, if it is still there.
pub fn open_kept_dir(path: &Path, dir_opener: &DataDirOpener) -> Option<Arc<dyn Disk>> {
    let stem = companion_of(path, "damaged-");
    let prefix = stem.file_name()?.as_encoded_bytes();
    let entries = fs::read_dir(parent_of(&stem)).ok()?.flatten();
    let kept = entries.filter(|it| it.file_name().as_encoded_bytes().starts_with(prefix));
    dir_opener.open_read_only(&kept.map(|it| it.path()).max()?).ok()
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
    let replacement = replacement_path_of(path);
    if replacement.starts_with(path) {
        move_contents(path, &path.join(SET_ASIDE))?;
        rename_durably(&replacement, &path.join(ADMITTED))?;
        return move_admitted_up(path);
    }
    if path.exists() {
        log_kept(&set_aside(path, "damaged")?);
    }
    rename_durably(&replacement, path)
}

/// The second half of a replacement inside the data directory.
fn move_admitted_up(path: &Path) -> Result<(), Exit> {
    if path.join(SET_ASIDE).exists() {
        let kept = dated_companion_of(path, "damaged");
        rename_durably(&path.join(SET_ASIDE), &kept)?;
        log_kept(&kept);
    }
    move_contents(&path.join(ADMITTED), path)?;
    // If this fails, the next start finds nothing to move.
    let _ = fs::remove_dir_all(path.join(ADMITTED));
    Ok(())
}

/// Moves the files of a node, except its lock. A volume may hold other things too.
fn move_contents(from: &Path, to: &Path) -> Result<(), Exit> {
    let failed = |error| Exit::other(format!("cannot move files to {}: {error}", to.display()));
    FileDisk::open(to).map_err(failed)?;
    let files = file_names(from).map_err(failed)?;
    let marks =
        files.iter().filter_map(|it| it.to_str()).filter(|it| it.starts_with(STOP_MARK_PREFIX));
    let names = DATA_FILES.into_iter().chain(SERVER_FILES).chain(marks).chain(DATA_FOLDERS);
    for name in names.filter(|name| from.join(name).exists()) {
        let (old, new) = (from.join(name), to.join(name));
        match DATA_FOLDERS.contains(&name) {
            true if is_volume(&old) => set_aside_on_volume(&old, &new).map_err(failed)?,
            true if is_volume(&new) => copy_files(&old, &new).map_err(failed)?,
            _ => rename_durably(&old, &new)?,
        }
    }
    File::open(from).and_then(|it| it.sync_all()).map_err(failed)
}

/// Moves the files of a folder into a subfolder, to which `link` then leads.
fn set_aside_on_volume(folder: &Path, link: &Path) -> io::Result<()> {
    if !link.exists() {
        let kept = folder.join(dated("damaged"));
        FileDisk::open(&kept)?;
        let from_link = kept.strip_prefix(parent_of(folder)).map_err(io::Error::other)?;
        std::os::unix::fs::symlink(Path::new("..").join(from_link), link)?;
        File::open(parent_of(link))?.sync_all()?;
        log::warn!("the old files of {} are kept in {}", folder.display(), kept.display());
    }
    for name in file_names(folder)? {
        fs::rename(folder.join(&name), link.join(&name))?;
    }
    File::open(link)?.sync_all().and_then(|()| File::open(folder)?.sync_all())
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for name in file_names(from)? {
        fs::copy(from.join(&name), to.join(&name))?;
        File::open(to.join(&name))?.sync_all()?;
    }
    File::open(to)?.sync_all().and_then(|()| fs::remove_dir_all(from))
}

fn file_names(folder: &Path) -> io::Result<Vec<OsString>> {
    let entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    Ok(entries.iter().filter(|it| it.path().is_file()).map(fs::DirEntry::file_name).collect())
}

fn log_kept(path: &Path) {
    log::warn!(
        "the cluster has admitted this node in place of the damaged one, whose data is kept in {}: \
         delete it when you do not need it any more",
        path.display()
    );
}

/// Renames `path` to `path.LABEL-TIME`, or else moves its files to `path/LABEL-TIME`. Returns that name.
pub fn set_aside(path: &Path, label: &str) -> Result<PathBuf, Exit> {
    let new_path = dated_companion_of(path, label);
    let set_aside = if new_path.starts_with(path) { move_contents } else { rename_durably };
    set_aside(path, &new_path).map(|()| new_path)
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

fn can_be_renamed(path: &Path) -> bool {
    path.file_name().is_some()
        && rustix::fs::access(parent_of(path), rustix::fs::Access::WRITE_OK).is_ok()
        && !is_volume(path)
        && !DATA_FOLDERS.iter().any(|name| is_volume(&path.join(name)))
}

fn replacement_path_of(path: &Path) -> PathBuf {
    companion_of(path, "replacement")
}

fn dated_companion_of(path: &Path, label: &str) -> PathBuf {
    companion_of(path, &dated(label))
}

fn dated(label: &str) -> String {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    format!("{label}-{seconds}")
}

/// A directory beside `path`, or else inside it.
fn companion_of(path: &Path, label: &str) -> PathBuf {
    if path.exists() && !can_be_renamed(path) {
        return path.join(label);
    }
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{label}"));
    path.with_file_name(name)
}

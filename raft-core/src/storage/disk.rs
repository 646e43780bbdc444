//! Access to files: a small trait, and [`FileDisk`], the only code that uses `std::fs`.
//!
//! Paths are relative to the data directory, with `/` between folder and file. File contents are
//! durable only after `sync` has returned, and file names only after `sync_dir`. Tests use a
//! simulated disk, which in a crash may lose anything that was not synced in this way.

mod open_file;
pub(crate) mod volume;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use self::open_file::OpenFile;
use super::error::{StorageError, is_no_space, is_unreadable};
use super::format::PAGE;
use crate::space::Shortage;
use crate::values::lock;

/// A large file is written, or truncated, in steps of this size, with a sync after each step.
///
/// The steps keep syncs of the log fast. Such a sync may have to wait for the unsynced bytes of
/// other files, and 2 MiB delay it by only about a millisecond at 2 GB/s. Smaller steps would need
/// more syncs, each of which may take milliseconds on a spinning disk.
pub(crate) const BYTES_PER_SYNC: u64 = 2 << 20;

/// New files and directories are for their owner only.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;

/// The buffer from which `write_zeroes` writes.
static ZEROES: [u8; 1 << 20] = [0; 1 << 20];

/// See [`DiskFile::set_label`].
type Label = [u8; 32];

/// The device and the inode of a file or folder.
pub(super) type FileIdentity = (u64, u64);

/// A data directory.
pub trait Disk: Send + Sync + 'static {
    /// Creates a new, empty file; fails if it exists.
    fn create(&self, path: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Opens a file for reading and writing; fails if it does not exist.
    fn open(&self, path: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file, replacing any file that has the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Deletes a file.
    fn remove(&self, path: &str) -> io::Result<()>;
    /// The names in a folder (`""` is the data directory itself), sorted; empty when the folder
    /// does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;
    /// Creates a folder if it does not exist.
    fn create_dir(&self, dir: &str) -> io::Result<()>;
    /// Makes the names in a folder durable (`""` is the data directory itself).
    fn sync_dir(&self, dir: &str) -> io::Result<()>;
    /// Locks the file `path` exclusively until the returned guard is dropped, and writes `note`
    /// (such as the process id) into the file. If another process has the lock, the call fails with
    /// `WouldBlock`, and the error's text is the note that the other process wrote.
    fn lock(&self, path: &str, note: &str) -> io::Result<Box<dyn Send + Sync>>;
    /// The location of a file, for messages.
    fn display_path(&self, path: &str) -> String;
    /// How many more bytes can be written. With `None` here or from [`Disk::used_bytes`], a node
    /// keeps no room in reserve, and notices a full disk only when a file cannot grow.
    fn free_bytes(&self) -> Option<u64> {
        None
    }
    /// Gives a file a second name, possibly in another folder. Removing one name must leave the file
    /// whole under the other. Without links, large values are written twice.
    fn link(&self, _from: &str, _to: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Whether this disk encrypts its files. [`Handle::back_up`](crate::node::Handle::back_up) then
    /// refuses to write the state in the clear. A disk that wraps another one passes the call on.
    fn encrypts(&self) -> bool {
        false
    }
    /// Writes a file again that the disk keeps for itself, if that is gone. Says what it has mended
    /// since the last call.
    #[doc(hidden)]
    fn mend(&self) -> Option<String> {
        None
    }
    /// Whether the directory still exists, but no longer at its path. Nothing more is written then.
    #[doc(hidden)]
    fn is_moved(&self) -> bool {
        false
    }
    /// Tells a file or folder from another that has taken its path; `None` if there is none.
    #[doc(hidden)]
    fn identity(&self, path: &str) -> Option<FileIdentity> {
        self.open(path).ok().map(|file| (0, file.inode().unwrap_or_default()))
    }
    /// Whether a folder is a mount point or a link; `None` if this disk never has any.
    #[doc(hidden)]
    fn is_volume(&self, _dir: &str) -> Option<bool> {
        None
    }
    /// An id of the file system that holds a folder, and its free bytes.
    #[doc(hidden)]
    fn file_system(&self, _dir: &str) -> Option<(u64, u64)> {
        None
    }
    /// How many more files the file system of a folder can hold, if it counts them.
    #[doc(hidden)]
    fn free_inodes(&self, _dir: &str) -> Option<u64> {
        None
    }
    /// The total size of the files in a folder, except those whose names end in `.damaged`.
    fn used_bytes(&self, _dir: &str) -> Option<u64> {
        None
    }
}

impl dyn Disk + '_ {
    /// Whether a file is known not to exist.
    pub(super) fn lacks(&self, path: &str) -> bool {
        self.open(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Deletes a file if it exists.
    pub(super) fn remove_if_exists(&self, path: &str) -> io::Result<()> {
        match self.remove(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Makes the next reads of a file come from the device, and fails if it has hidden damage.
    pub(super) fn prepare_scrub(&self, path: &str) -> Result<(), StorageError> {
        let _ = self.open(path).map(|file| file.forget_cached());
        self.check_hidden(path)
    }

    pub(super) fn check_hidden(&self, path: &str) -> Result<(), StorageError> {
        match self.open(path).is_ok_and(|file| file.has_hidden_damage()) {
            true => Err(StorageError::damage(self.display_path(path), 0, "a head page", "damage")),
            false => Ok(()),
        }
    }

    /// Replaces a small file of the data directory durably and atomically: a crash leaves either
    /// the old contents or the new contents.
    pub(super) fn replace_atomically(
        &self,
        path: &str,
        contents: &[u8],
    ) -> Result<(), StorageError> {
        let temporary = format!("{path}.tmp");
        // A crash may have left the temporary file behind.
        self.remove_if_exists(&temporary).map_err(self.error_mapper("create", path))?;
        let mut file = self.create(&temporary).map_err(self.error_mapper("create", path))?;
        file.write_at(0, contents).map_err(self.error_mapper("write", path))?;
        file.sync().map_err(self.error_mapper("sync", path))?;
        self.rename(&temporary, path).map_err(self.error_mapper("rename", path))?;
        self.sync_dir("").map_err(self.error_mapper("sync", path))
    }

    /// Reads a small file; `None` if it does not exist. Returns at most `bytes_max + 1` bytes, so
    /// that the caller can tell when the file is too long.
    pub(super) fn read_small(
        &self,
        path: &str,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let file = match self.open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(self.error_mapper("open", path))?,
        };
        let length = file.len().map_err(self.error_mapper("read", path))?.min(bytes_max as u64 + 1);
        let mut contents = vec![0; length as usize];
        file.read_up_to_damage(&self.display_path(path), 0, &mut contents)?;
        Ok(Some(contents))
    }

    /// Returns a function for `map_err` that turns an I/O error into a [`StorageError`], which also
    /// names the failed operation (such as `open` or `write`) and the file or folder.
    #[doc(hidden)]
    pub fn error_mapper(
        &self,
        op: &'static str,
        path: &str,
    ) -> impl FnOnce(io::Error) -> StorageError {
        move |error| {
            let (file, dir) =
                (self.display_path(path), path.rsplit_once('/').unwrap_or_default().0);
            match Shortage::of(self, dir, op, error.kind()) {
                Some(shortage) => StorageError::NoSpace { file: shortage.annotate(&file) },
                None => StorageError::io(file, op, error),
            }
        }
    }
}

/// An open file. Positions and lengths are in bytes.
pub trait DiskFile: Send {
    /// Fills `buf` from `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
    /// Writes all of `data` at `offset`, growing the file if need be.
    fn write_at(&mut self, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Writes `bytes` zeroes at `offset`, growing the file if need be. The zeroes are really
    /// written (no sparse file), so that a later sync does not have to allocate space. While it
    /// writes a long range, this method syncs the file at intervals. These syncs also make the
    /// caller's earlier writes to the file durable.
    fn write_zeroes(&mut self, offset: u64, bytes: u64) -> io::Result<()> {
        let end = offset.saturating_add(bytes);
        let (mut offset, mut unsynced_bytes) = (offset, 0);
        while offset < end {
            let part_bytes = (end - offset).min(ZEROES.len() as u64);
            self.write_at(offset, &ZEROES[..part_bytes as usize])?;
            offset += part_bytes;
            unsynced_bytes += part_bytes;
            if BYTES_PER_SYNC <= unsynced_bytes {
                self.sync()?;
                unsynced_bytes = 0;
            }
        }
        Ok(())
    }
    /// Makes contents and length durable.
    fn sync(&mut self) -> io::Result<()>;
    /// The length.
    fn len(&self) -> io::Result<u64>;
    /// Makes the next reads come from the device instead of a cache, if that is possible.
    fn forget_cached(&self) {}
    /// A hint that these bytes will be read next. It does not wait for them.
    #[doc(hidden)]
    fn prefetch(&self, _offset: u64, _bytes: u64) {}
    /// A hint that whole pages will be written, and not read soon. Returns whether they will go
    /// straight to the device. They still need a `sync`.
    fn bypass_cache(&mut self) -> bool {
        false
    }
    /// Whether they still do.
    #[doc(hidden)]
    fn bypasses_cache(&self) -> bool {
        false
    }
    /// Takes the space for the first `bytes` of the file without writing it, and grows the file if need
    /// be. After `false` the file may have grown halfway, and the caller writes zeroes instead.
    fn try_allocate(&mut self, _bytes: u64) -> bool {
        false
    }
    /// Stores a few bytes beside the contents, where damage to those does not reach. They may be lost.
    #[doc(hidden)]
    fn set_label(&self, _label: &Label) {}
    /// See [`DiskFile::set_label`].
    #[doc(hidden)]
    fn label(&self) -> Option<Label> {
        None
    }
    /// Whether the file is damaged in a part that its contents do not show.
    #[doc(hidden)]
    fn has_hidden_damage(&self) -> bool {
        false
    }
    /// Tells this file from a copy that has taken its name.
    #[doc(hidden)]
    fn inode(&self) -> Option<u64> {
        None
    }
    /// Whether the file holds nothing.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

impl dyn DiskFile + '_ {
    /// Like [`DiskFile::read_at`]. An unreadable page is damage at its offset, and `buf` then has the
    /// bytes before it.
    pub(super) fn read_up_to_damage(
        &self,
        display_path: &str,
        mut offset: u64,
        mut buf: &mut [u8],
    ) -> Result<(), StorageError> {
        let error_at = |offset| move |error| StorageError::of_read(display_path, offset, error);
        match self.read_at(offset, buf) {
            Err(error) if is_unreadable(&error) => {}
            result => return result.map_err(error_at(offset)),
        }
        while !buf.is_empty() {
            let (part, rest) = buf.split_at_mut(buf.len().min(PAGE - offset as usize % PAGE));
            self.read_at(offset, part).map_err(error_at(offset))?;
            (offset, buf) = (offset + part.len() as u64, rest);
        }
        Ok(())
    }

    /// Like [`DiskFile::write_zeroes`], in steps that delay a sync of the log only a little. Calls `rest`
    /// between them, with the number of bytes that are left.
    pub(super) fn write_zeroes_in_steps(
        &mut self,
        offset: u64,
        bytes: u64,
        mut rest: impl FnMut(u64),
    ) -> io::Result<()> {
        const STEP_BYTES: u64 = BYTES_PER_SYNC / 4;
        let is_cached = !self.bypass_cache();
        for written in (0..bytes).step_by(STEP_BYTES as usize) {
            if written != 0 {
                if is_cached && written.is_multiple_of(BYTES_PER_SYNC) {
                    self.sync()?;
                }
                rest(bytes - written);
            }
            self.write_zeroes(offset + written, STEP_BYTES.min(bytes - written))?;
        }
        Ok(())
    }
}

/// A data directory on a real file system. Only the owner may use the files and directories that
/// it creates; those that exist keep their permissions.
///
/// `sync` is `fdatasync` on Linux. That is sufficient: the call may skip the file's timestamps, but
/// it makes the contents and the length durable. On macOS the standard library uses `F_FULLFSYNC`,
/// because `fsync` does not wait until the drive has written its cache.
///
/// All files share one disk, and a sync of the log must not have to wait until a large file is
/// written. So large files are filled and removed in steps of 2 MiB, with a sync after each step.
#[derive(Clone, Debug)]
pub struct FileDisk {
    root: PathBuf,
    read_only: bool,
    /// The directory that `root` led to when it was opened or last made.
    opened: Arc<Mutex<Option<File>>>,
    /// The files that this disk has created and never linked, with their inodes.
    unlinked_files: Arc<Mutex<BTreeMap<String, u64>>>,
    locked_root: Arc<Mutex<Weak<LockedFile>>>,
}

impl FileDisk {
    /// Opens the directory `root`. If it does not exist it is created durably, with its parents.
    pub fn open(root: impl Into<PathBuf>) -> io::Result<FileDisk> {
        let root = root.into();
        create_dir_durably(&root)?;
        let opened = Arc::new(Mutex::new(File::open(&root).ok()));
        Ok(FileDisk { read_only: false, opened, ..FileDisk::read_only(root) })
    }

    /// Opens the directory `root` read-only: it can be read and locked, and every write
    /// fails. Also works if the file system is mounted read-only.
    pub fn read_only(root: impl Into<PathBuf>) -> FileDisk {
        let (opened, unlinked_files, locked_root) = Default::default();
        FileDisk { root: root.into(), read_only: true, opened, unlinked_files, locked_root }
    }

    /// Like [`FileDisk::open`], with an error that names the directory, and what the disk lacks.
    pub(crate) fn open_or_explain(root: &Path) -> Result<FileDisk, StorageError> {
        FileDisk::open(root).map_err(|error| {
            let dir = root.display().to_string();
            match Shortage::of(&FileDisk::read_only(root), "", "create", error.kind()) {
                Some(shortage) => StorageError::NoSpace { file: shortage.annotate(&dir) },
                None => StorageError::io(dir, "open", error),
            }
        })
    }

    fn full_path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    fn check_writable(&self) -> io::Result<()> {
        match self.read_only {
            true => Err(io::ErrorKind::ReadOnlyFilesystem.into()),
            false if self.is_moved() => {
                Err(io::Error::other("the directory was moved or unmounted"))
            }
            false => Ok(()),
        }
    }

    /// Locks the directory itself, which keeps other nodes out even if somebody deletes the lock file.
    /// `None` if the file system cannot do that.
    fn lock_root(&self, lock_path: &str) -> io::Result<Option<Arc<LockedFile>>> {
        let (root, mut locked) = (File::open(&self.root)?, lock(&self.locked_root));
        let inode_of = |file: &File| file.metadata().map(|it| (it.dev(), it.ino())).ok();
        if let Some(held) = locked.upgrade().filter(|it| inode_of(&it.0) == inode_of(&root)) {
            return Ok(Some(held));
        }
        match root.try_lock() {
            Ok(()) => {
                let held = Arc::new(LockedFile(root));
                *locked = Arc::downgrade(&held);
                Ok(Some(held))
            }
            Err(TryLockError::WouldBlock) => {
                Err(held_error(File::open(self.full_path(lock_path)).ok()))
            }
            Err(TryLockError::Error(_)) => Ok(None),
        }
    }

    /// Opens the lock file, and says whether it is writable. Returns `None` if this disk is read-only
    /// and the file does not exist.
    fn open_lock_file(&self, path: &str) -> io::Result<Option<(File, bool)>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(!self.read_only).truncate(false).mode(FILE_MODE);
        match options.open(self.full_path(path)) {
            Ok(file) => Ok(Some((file, true))),
            Err(error) if !self.read_only => Err(error),
            Err(_) => match File::open(self.full_path(path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                opened => opened.map(|file| Some((file, false))),
            },
        }
    }
}

/// Closing the file would not release its lock while another thread starts a process, which holds a
/// copy of every descriptor for a moment.
#[derive(Debug)]
struct LockedFile(File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl Disk for FileDisk {
    fn create(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
        self.check_writable()?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(FILE_MODE);
        let file = OpenFile::new(options.open(self.full_path(path))?);
        lock(&self.unlinked_files).extend(file.inode().map(|inode| (path.to_owned(), inode)));
        Ok(Box::new(file))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
        let file =
            OpenOptions::new().read(true).write(!self.read_only).open(self.full_path(path))?;
        Ok(Box::new(OpenFile::new(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        fs::rename(self.full_path(from), self.full_path(to))?;
        let mut files = lock(&self.unlinked_files);
        files.remove(to);
        let inode = files.remove(from);
        files.extend(inode.map(|inode| (to.to_owned(), inode)));
        Ok(())
    }

    fn link(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_writable()?;
        let inode = lock(&self.unlinked_files).remove(from);
        fs::hard_link(self.full_path(from), self.full_path(to)).inspect_err(|error| {
            // After another error, a file system of the network may have made the link all the same.
            if error.kind() == io::ErrorKind::CrossesDevices {
                lock(&self.unlinked_files).extend(inode.map(|inode| (from.to_owned(), inode)));
            }
        })
    }

    /// A large file is truncated step by step before it is removed: freeing hundreds of megabytes
    /// at once blocks a file system, and every sync on it, for tens of milliseconds. First the file
    /// is renamed to a temporary name, and the rename is synced. So after a crash, a partly
    /// truncated file is not mistaken for a complete file.
    ///
    /// That would destroy a file that has another name, and some file systems report one link for
    /// every file. So a file is truncated only if this disk has created it and never linked it.
    fn remove(&self, path: &str) -> io::Result<()> {
        self.check_writable()?;
        let full_path = self.full_path(path);
        let inode = lock(&self.unlinked_files).remove(path);
        let metadata = fs::symlink_metadata(&full_path)?;
        let mut bytes_left = metadata.len();
        if bytes_left <= BYTES_PER_SYNC || inode != Some(metadata.ino()) {
            return fs::remove_file(full_path);
        }
        let file = OpenOptions::new().write(true).open(&full_path)?;
        let temporary = self.full_path(&format!("{path}.tmp"));
        fs::rename(full_path, &temporary)?;
        self.sync_dir(path.rsplit_once('/').map_or("", |(dir, _)| dir))?;
        while BYTES_PER_SYNC < bytes_left && file.metadata()?.nlink() == 1 {
            bytes_left -= BYTES_PER_SYNC;
            file.set_len(bytes_left)?;
            file.sync_data()?;
        }
        fs::remove_file(temporary)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.full_path(dir)) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut names = Vec::new();
        for entry in entries {
            // A name that is not UTF-8 is not one of ours.
            names.extend(entry?.file_name().into_string().ok());
        }
        names.sort();
        Ok(names)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.check_writable()?;
        if dir.is_empty() {
            create_dir_durably(&self.root)?;
            *lock(&self.opened) = File::open(&self.root).ok();
            return Ok(());
        }
        match DirBuilder::new().mode(DIR_MODE).create(self.full_path(dir)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        File::open(self.full_path(dir))?.sync_all()
    }

    fn lock(&self, path: &str, note: &str) -> io::Result<Box<dyn Send + Sync>> {
        let is_for_root = !self.read_only && !path.contains('/');
        let locked_root = is_for_root.then(|| self.lock_root(path)).transpose()?;
        let Some((file, is_writable)) = self.open_lock_file(path)? else {
            // A node whose lock file was deleted still holds the directory.
            let root = File::open(&self.root).ok().filter(|_| !path.contains('/'));
            return match root.as_ref().map(File::try_lock_shared) {
                Some(Err(TryLockError::WouldBlock)) => Err(held_error(None)),
                _ => Ok(Box::new(root.map(LockedFile))),
            };
        };
        // NFS grants an exclusive lock only on a file that is open for writing. A shared one keeps a
        // node out just as well.
        match if is_writable { file.try_lock() } else { file.try_lock_shared() } {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(held_error(Some(file))),
            Err(TryLockError::Error(error)) => return Err(error),
        }
        // The note is only for people: the lock itself is held by the kernel, and ends with the
        // process.
        if !self.read_only {
            match file.write_all_at(note.as_bytes(), 0) {
                Err(error) if is_no_space(&error) => file.set_len(0)?,
                written => written.and_then(|()| file.set_len(note.len() as u64))?,
            }
        }
        // The directory is released first, since others wait for the file.
        Ok(Box::new((locked_root, LockedFile(file))))
    }

    fn display_path(&self, path: &str) -> String {
        self.full_path(path).display().to_string()
    }

    fn free_bytes(&self) -> Option<u64> {
        self.file_system(super::WAL_DIR).map(|(_, free_bytes)| free_bytes)
    }

    fn is_moved(&self) -> bool {
        // In this order, a directory that is deleted meanwhile does not count.
        let at_path = fs::metadata(&self.root).map(|it| (it.dev(), it.ino()));
        let opened = lock(&self.opened).as_ref().and_then(|it| it.metadata().ok());
        opened.is_some_and(|opened| {
            opened.nlink() != 0
                && match at_path {
                    Ok(id) => id != (opened.dev(), opened.ino()),
                    Err(error) => error.kind() == io::ErrorKind::NotFound,
                }
        })
    }

    fn identity(&self, path: &str) -> Option<FileIdentity> {
        fs::metadata(self.full_path(path)).ok().map(|it| (it.dev(), it.ino()))
    }

    fn is_volume(&self, dir: &str) -> Option<bool> {
        Some(volume::is_volume(&self.full_path(dir)))
    }

    fn file_system(&self, dir: &str) -> Option<(u64, u64)> {
        let stats =
            rustix::fs::statvfs(self.full_path(dir)).or_else(|_| rustix::fs::statvfs(&self.root));
        // A file system without a size, such as ramfs, reports no blocks at all.
        let stats = stats.ok().filter(|stats| stats.f_blocks != 0)?;
        // Some have no id.
        let id = if stats.f_fsid == 0 { stats.f_blocks } else { stats.f_fsid };
        Some((id, stats.f_bavail.saturating_mul(stats.f_frsize)))
    }

    fn free_inodes(&self, dir: &str) -> Option<u64> {
        let path = std::path::absolute(self.full_path(dir)).ok()?;
        let stats = path.ancestors().find_map(|it| rustix::fs::statvfs(it).ok())?;
        // A file system without a fixed number of inodes, such as Btrfs, reports none at all.
        (stats.f_files != 0).then_some(stats.f_favail)
    }

    fn used_bytes(&self, dir: &str) -> Option<u64> {
        let length_of = |entry: fs::DirEntry| {
            let is_kept = entry.file_name().to_string_lossy().ends_with(super::KEPT_SUFFIX);
            Some(if is_kept { 0 } else { entry.metadata().ok()?.len() })
        };
        fs::read_dir(self.full_path(dir)).ok()?.map(|entry| length_of(entry.ok()?)).sum()
    }
}

/// The maximum number of bytes to read from the note in a lock file.
const NOTE_BYTES_MAX: u64 = 256;

/// The error for a lock that is held. Its text is the note in the lock file.
fn held_error(lock_file: Option<File>) -> io::Error {
    let mut note = Vec::new();
    let _ = lock_file.map(|file| file.take(NOTE_BYTES_MAX).read_to_end(&mut note));
    io::Error::new(io::ErrorKind::WouldBlock, String::from_utf8_lossy(&note).trim().to_owned())
}

/// Creates a directory and its missing parents, so that their names survive a crash.
fn create_dir_durably(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    create_dir_durably(parent)?;
    match DirBuilder::new().mode(DIR_MODE).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    File::open(parent)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Files larger than `BYTES_PER_SYNC` can be filled and removed, and no temporary file is left.
    #[test]
    fn large_files_are_filled_and_removed_completely() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(dir.path()).unwrap();
        disk.create_dir("snap").unwrap();
        let bytes = 2 * BYTES_PER_SYNC + 5;
        let mut file = disk.create("snap/large").unwrap();
        file.write_at(0, &[7; 9]).unwrap();
        file.write_zeroes(3, bytes - 3).unwrap();
        assert_eq!(file.len().unwrap(), bytes);
        let mut buffer = [9; 5];
        file.read_at(0, &mut buffer).unwrap();
        assert_eq!(buffer, [7, 7, 7, 0, 0]);
        file.read_at(bytes - 5, &mut buffer).unwrap();
        assert_eq!(buffer, [0; 5]);

        disk.remove("snap/large").unwrap();
        assert!(disk.list("snap").unwrap().is_empty());
        let mut file = disk.create("large").unwrap();
        file.write_zeroes(0, bytes).unwrap();
        disk.remove("large").unwrap();
        assert_eq!(disk.list("").unwrap(), ["snap"]);
        assert_eq!(disk.remove("large").unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_linked_file_stays_whole_when_its_other_name_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(dir.path()).unwrap();
        disk.create("a").unwrap().write_at(2 * BYTES_PER_SYNC, &[7]).unwrap();
        disk.link("a", "b").and_then(|()| disk.remove("a")).unwrap();
        assert_eq!(disk.open("b").unwrap().len().unwrap(), 2 * BYTES_PER_SYNC + 1);
    }

    /// The count of links is 1 here, as it always is on sshfs. An open file stands for the other name.
    #[test]
    fn only_a_file_that_was_never_linked_is_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let [disk, earlier_process] = [(); 2].map(|()| FileDisk::open(dir.path()).unwrap());
        let create = |disk: &FileDisk, path| {
            let mut file = disk.create("new").unwrap();
            file.write_at(2 * BYTES_PER_SYNC, &[7])
                .and_then(|()| disk.rename("new", path))
                .unwrap();
            file
        };
        let files =
            [create(&disk, "plain"), create(&disk, "linked"), create(&earlier_process, "old")];
        disk.link("linked", "link").unwrap();
        for path in ["plain", "linked", "link", "old"] {
            disk.remove(path).unwrap();
        }
        let is_whole = files.map(|it| it.len().unwrap() == 2 * BYTES_PER_SYNC + 1);
        assert_eq!(is_whole, [false, true, true]);
    }

    #[test]
    fn a_held_lock_is_refused_with_the_note_of_its_holder() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(dir.path()).unwrap();
        let first = disk.lock("LOCK", "pid 123\n").unwrap();
        let error = disk.lock("LOCK", "pid 45\n").err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        assert_eq!(error.to_string(), "pid 123");
        drop(first);
        let _second = disk.lock("LOCK", "pid 45\n").unwrap();
        let error = disk.lock("LOCK", "").err().unwrap();
        assert_eq!(error.to_string(), "pid 45");
    }

    #[test]
    fn a_deleted_lock_file_lets_only_its_holder_lock_again() {
        let dir = tempfile::tempdir().unwrap();
        let [disk, other] = [(); 2].map(|()| FileDisk::open(dir.path()).unwrap());
        let first = disk.lock("LOCK", "pid 1").unwrap();
        disk.remove("LOCK").unwrap();
        assert_eq!(other.lock("LOCK", "pid 2").err().unwrap().kind(), io::ErrorKind::WouldBlock);
        assert!(disk.list("").unwrap().is_empty());
        drop((first, disk.lock("LOCK", "pid 1").unwrap()));
        other.lock("LOCK", "pid 2").unwrap();
    }

    #[test]
    fn a_read_only_directory_can_be_read_and_locked_but_not_changed() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FileDisk::open(dir.path()).unwrap();
        let reader = FileDisk::read_only(dir.path());
        let without_lock_file = reader.lock("LOCK", "pid 1").unwrap();
        assert_eq!(disk.lock("LOCK", "").err().unwrap().kind(), io::ErrorKind::WouldBlock);
        assert!(disk.list("").unwrap().is_empty());
        drop(without_lock_file);

        disk.create("a").unwrap().write_at(0, &[7]).unwrap();
        let holder = disk.lock("LOCK", "pid 2").unwrap();
        assert_eq!(reader.lock("LOCK", "pid 3").err().unwrap().to_string(), "pid 2");
        drop(holder);
        let _holder = reader.lock("LOCK", "pid 3").unwrap();
        assert_eq!(disk.lock("LOCK", "").err().unwrap().to_string(), "pid 2");

        let mut byte = [0];
        let mut file = reader.open("a").unwrap();
        file.read_at(0, &mut byte).unwrap();
        assert_eq!(byte, [7]);
        assert!(file.write_at(0, &[8]).is_err() && reader.create("b").is_err());
        assert!(reader.rename("a", "b").is_err() && reader.remove("a").is_err());
        assert!(reader.create_dir("c").is_err());
    }
}

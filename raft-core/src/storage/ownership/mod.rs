//! Keeps a node away from files that are not its own. Files are changed by their paths, and a path
//! can come to lead elsewhere: a volume is mounted or taken away, or the directory is deleted and
//! another node starts in its place.
//!
//! So an open [`DataDir`](super::meta::DataDir) makes every change through an [`OwnDisk`], which first
//! checks that the lock and the folder are still those of this node. Once that has failed, it refuses
//! all changes. What is merely missing is no reason to refuse, and is written again.

mod folder;
mod stamp;
mod volumes_file;

use std::io;
use std::sync::{Arc, Mutex};

use self::folder::Folder;
pub(super) use self::folder::check_before_first_use;
use self::stamp::Stamps;
use super::disk::{Disk, DiskFile, FileIdentity};
use super::error::StorageError;
use super::meta::{self, LOCK_FILE, Meta};
use super::packs::PACK_DIR;
use super::segment::WAL_DIR;
use super::snapshot::SNAPSHOT_DIR;
use crate::types::NodeId;
use crate::values::lock;

const FOLDERS: [&str; 3] = [WAL_DIR, SNAPSHOT_DIR, PACK_DIR];

/// The operation that an error names if a path does not lead to the node's own files.
const USE: &str = "use";

type Lock = Box<dyn Send + Sync>;

pub(super) struct OwnDisk {
    inner: Arc<dyn Disk>,
    node: NodeId,
    /// For the stamps.
    random_bits: u64,
    state: Mutex<State>,
}

struct State {
    /// Empty if the disk cannot have volumes.
    folders: Vec<Folder>,
    /// `None` once the directory is closed.
    lock: Option<Lock>,
    lock_file: Option<FileIdentity>,
    /// What the file of volumes says.
    stored_volumes: String,
    refusal: Option<StorageError>,
}

impl OwnDisk {
    /// Fails if a folder is not the node's own. Changes nothing.
    pub fn open(
        inner: Arc<dyn Disk>,
        lock: Lock,
        meta: &Meta,
        random_bits: u64,
    ) -> Result<OwnDisk, StorageError> {
        let (mut folders, mut stored_volumes) = (Vec::new(), String::new());
        if inner.is_volume(WAL_DIR).is_some() {
            stored_volumes = volumes_file::load(&*inner)?;
            for name in FOLDERS {
                let was_volume = volumes_file::was_volume(&stored_volumes, meta.node_id, name);
                folders.push(Folder::open(&inner, name, meta, was_volume)?);
            }
        }
        let lock_file = inner.identity(LOCK_FILE);
        let state = State { folders, lock: Some(lock), lock_file, stored_volumes, refusal: None };
        Ok(OwnDisk { inner, node: meta.node_id, random_bits, state: Mutex::new(state) })
    }

    /// Checks the whole directory. Unlike the check before a change, this also finds another node's
    /// files that were copied over ours.
    pub fn check(&self) -> Result<(), StorageError> {
        self.unless_refused(|state| {
            self.check_lock(state)?;
            self.check_meta()?;
            state.folders.iter_mut().try_for_each(|it| it.check(&self.inner, true))
        })
    }

    /// Whether an operator has accepted the folder of the log as it is, even if it is outdated.
    pub fn is_log_accepted(&self) -> bool {
        lock(&self.state).folders.iter().any(|it| it.name == WAL_DIR && it.is_accepted)
    }

    /// Takes the lock again if its file is gone, and returns whether it did.
    pub fn remake_lock(&self) -> bool {
        let state = &mut *lock(&self.state);
        state.refusal.is_none()
            && self.inner.identity(LOCK_FILE) != state.lock_file
            && self.inner.lacks(LOCK_FILE)
            && self.take_lock(state).is_ok()
    }

    /// Marks the volumes as this node's, and records which folders they are. A folder that has no
    /// mark yet is claimed only if `has_all_files`: otherwise its volume may just be late.
    ///
    /// One thread at a time may call this. It syncs without the state locked, so the log never waits.
    pub fn claim_folders(&self, has_all_files: bool) -> Result<(), StorageError> {
        let state = || lock(&self.state);
        let due = |(number, it): (usize, &mut Folder)| {
            Some((number, it.claim(&*self.inner, has_all_files)?))
        };
        let claims = Vec::from_iter(state().folders.iter_mut().enumerate().filter_map(due));
        // In this order, a crash leaves no mark that contradicts the record.
        if !claims.is_empty() {
            self.store_volumes()?;
        }
        for (number, claim) in &claims {
            let new_mark = claim.mark_volume(self)?;
            state().folders[*number].record(new_mark);
        }
        self.store_volumes()?;
        for (number, claim) in &claims {
            claim.remove_other_marks(self)?;
            state().folders[*number].is_claimed = true;
        }
        self.stamp_volumes()
    }

    /// Renews the stamps of the volumes for which that is due. One thread at a time may call this.
    pub fn stamp_volumes(&self) -> Result<(), StorageError> {
        for (number, folder) in FOLDERS.into_iter().enumerate() {
            if lock(&self.state)
                .folders
                .get(number)
                .is_some_and(|it| it.takes_stamp() && !it.is_stamped)
            {
                Stamps::read(self, folder, self.node)?.renew(self.random_bits)?;
                lock(&self.state).folders[number].is_stamped = true;
            }
        }
        Ok(())
    }

    /// Outdates the copies that were made while the node ran. Then releases the locks, that of the directory last.
    pub fn close(&self) {
        lock(&self.state).folders.iter_mut().for_each(|it| it.is_stamped = false);
        // A failure leaves the stamps as a crash would.
        let _ = self.stamp_volumes();
        let mut state = lock(&self.state);
        state.folders.iter_mut().for_each(Folder::unlock);
        state.lock = None;
    }

    fn store_volumes(&self) -> Result<(), StorageError> {
        let state = lock(&self.state);
        let kinds = Vec::from_iter(state.folders.iter().filter_map(Folder::recorded_kind));
        let volumes = volumes_file::encode(self.node, &kinds);
        let is_changed = volumes != state.stored_volumes;
        drop(state);
        volumes_file::store_if_due(self, &volumes, is_changed)?;
        lock(&self.state).stored_volumes = volumes;
        Ok(())
    }

    fn check_before_change(&self, path: &str) -> io::Result<()> {
        let name = path.split_once('/').map_or(path, |(name, _)| name);
        let checked = self.unless_refused(|state| {
            self.check_lock(state)?;
            let folder = state.folders.iter_mut().find(|it| it.name == name);
            folder.map_or(Ok(()), |it| it.check_before_change(&self.inner, path))
        });
        checked.map_err(|error| io::Error::other(error.to_string()))
    }

    fn unless_refused(
        &self,
        check: impl FnOnce(&mut State) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let state = &mut *lock(&self.state);
        if state.refusal.is_none() {
            state.refusal = check(state).err();
        }
        state.refusal.clone().map_or(Ok(()), Err)
    }

    /// A copy of our lock file that nobody holds becomes ours. One that another process has written
    /// does not, even if that process has ended: it may have acknowledged writes.
    fn check_lock(&self, state: &mut State) -> Result<(), StorageError> {
        let (disk, lock_file) = (&*self.inner, self.inner.identity(LOCK_FILE));
        if lock_file == state.lock_file {
            return Ok(());
        }
        if disk.is_moved() {
            let why = "it was moved or unmounted while the node was running. It has all data, so \
                       put it back, or name its new place with --data-dir";
            return Err(refusal(disk, "", why));
        }
        self.check_meta()?;
        let Ok(Some(note)) = disk.read_small(LOCK_FILE, 32) else { return Ok(()) };
        let is_written_by_other = !note.is_empty() && note != meta::lock_note().as_bytes();
        if is_written_by_other || matches!(self.take_lock(state), Err(StorageError::Locked { .. }))
        {
            return Err(taken_over(disk, "another process has locked it"));
        }
        Ok(())
    }

    /// A META that is missing or damaged is nobody's, and is written again.
    fn check_meta(&self) -> Result<(), StorageError> {
        match meta::stored_node(&*self.inner) {
            Some((node, name)) if node != self.node => {
                Err(taken_over(&*self.inner, &format!("it now belongs to {name} ({node})")))
            }
            _ => Ok(()),
        }
    }

    fn take_lock(&self, state: &mut State) -> Result<(), StorageError> {
        if let Some(held) = &mut state.lock {
            *held = meta::lock(&*self.inner)?;
            state.lock_file = self.inner.identity(LOCK_FILE);
        }
        Ok(())
    }
}

/// Checks the folders of a directory that is only read. The result holds `lock`, and those of the volumes.
pub(crate) fn check_for_reading(
    disk: &Arc<dyn Disk>,
    lock: Lock,
    meta: &Meta,
) -> Result<Lock, StorageError> {
    Ok(Box::new(OwnDisk::open(Arc::clone(disk), lock, meta, 0)?))
}

/// The error for a path that does not lead to the node's own files.
pub(super) fn refusal(disk: &dyn Disk, path: &str, why: &str) -> StorageError {
    StorageError::io(disk.display_path(path).trim_end_matches('/'), USE, io::Error::other(why))
}

/// Whether this error says that a path does not lead to the node's own files.
pub fn is_wrong_place(error: &StorageError) -> bool {
    matches!(error, StorageError::Io { op: USE, .. })
}

fn taken_over(disk: &dyn Disk, what: &str) -> StorageError {
    let why = format!(
        "{what}, so this node stops and changes nothing there. Give each node a directory of its own"
    );
    refusal(disk, "", &why)
}

impl Disk for OwnDisk {
    fn create(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
        self.check_before_change(path)?;
        self.inner.create(path)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_before_change(to)?;
        self.inner.rename(from, to)
    }

    fn link(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_before_change(from).and_then(|()| self.check_before_change(to))?;
        self.inner.link(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.check_before_change(path)?;
        self.inner.remove(path)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.check_before_change(dir)?;
        self.inner.create_dir(dir)
    }

    /// A file that went into another folder than its node thinks must not be called durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.inner.sync_dir(dir)?;
        self.check_before_change(dir)
    }

    fn lock(&self, path: &str, note: &str) -> io::Result<Lock> {
        self.check_before_change(path)?;
        self.inner.lock(path, note)
    }

    fn mend(&self) -> Option<String> {
        self.check_before_change("").ok().and_then(|()| self.inner.mend())
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
        self.inner.open(path)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn display_path(&self, path: &str) -> String {
        self.inner.display_path(path)
    }

    fn free_bytes(&self) -> Option<u64> {
        self.inner.free_bytes()
    }

    fn free_inodes(&self, dir: &str) -> Option<u64> {
        self.inner.free_inodes(dir)
    }

    fn encrypts(&self) -> bool {
        self.inner.encrypts()
    }

    fn is_moved(&self) -> bool {
        self.inner.is_moved()
    }

    fn identity(&self, path: &str) -> Option<FileIdentity> {
        self.inner.identity(path)
    }

    fn is_volume(&self, dir: &str) -> Option<bool> {
        self.inner.is_volume(dir)
    }

    fn file_system(&self, dir: &str) -> Option<(u64, u64)> {
        self.inner.file_system(dir)
    }

    fn used_bytes(&self, dir: &str) -> Option<u64> {
        self.inner.used_bytes(dir)
    }
}

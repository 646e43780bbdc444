//! Tells whether one of the folders of a data directory is the node's own.
//!
//! A plain folder is its directory's, unless it has the files of another node. A *volume* (a mount
//! point or a link) can be missing or be another one, so it has a *mark*: the empty file
//! `OWNER-<folder>-<name>-<id>`, which the running node keeps locked. The identity is in the file's name, so it
//! can be read without the node's secret, and cannot rot. An operator accepts a blank volume by
//! creating the file `OWNER` on it.
//!
//! Only volumes have a mark. So the bare mount point has none, even if it once held the node's files.

use std::sync::Arc;

use super::stamp::Stamps;
use super::{FOLDERS, Lock, refusal};
use crate::storage::disk::{Disk, FileIdentity};
use crate::storage::error::StorageError;
use crate::storage::meta::{self, META_FILE, Meta};
use crate::storage::packs::{self, PACK_DIR};
use crate::storage::segment::{WAL_DIR, open_segment, sequence_of};
use crate::storage::snapshot::{FileOwner, SnapshotStore};
use crate::types::{ClusterId, NodeId};

const MARK: &str = "OWNER";

/// Which file was locked, and the lock.
type LockedMark = (Option<FileIdentity>, Lock);

pub(super) struct Folder {
    pub name: &'static str,
    node: NodeId,
    mark_name: String,
    identity: Option<FileIdentity>,
    is_volume: bool,
    /// What the file of volumes says, or is about to say.
    was_volume: Option<bool>,
    /// Whether a mark shows that the folder is the right one, even if files are missing.
    is_marked: bool,
    /// Whether an operator had accepted the folder as it is when it was opened.
    pub is_accepted: bool,
    /// An empty plain folder is not recorded, so that a blank volume can take its place.
    is_used: bool,
    /// Whether the marks and the record are as they should be.
    pub is_claimed: bool,
    /// Whether this process has given the volume a new number.
    pub is_stamped: bool,
    locked_mark: Option<LockedMark>,
}

/// The changes that claim a folder.
pub(super) struct Claim {
    folder: &'static str,
    node: NodeId,
    mark_name: String,
    is_volume: bool,
    is_locked: bool,
}

impl Folder {
    /// Fails unless the folder is the node's own, or may become so.
    pub fn open(
        disk: &Arc<dyn Disk>,
        name: &'static str,
        meta: &Meta,
        was_volume: Option<bool>,
    ) -> Result<Folder, StorageError> {
        let (identity, is_volume) = (disk.identity(name), disk.is_volume(name) == Some(true));
        let names = disk.list(name).map_err(disk.error_mapper("list", name))?;
        let mark_name = format!("{MARK}-{name}-{}-{:016x}", printable(&meta.name), meta.node_id.0);
        let has_files = names.iter().any(|it| meta::is_data_file(it));
        let (has_mark, is_accepted) =
            (names.contains(&mark_name), names.iter().any(|it| it == MARK));
        let is_marked = has_mark || is_accepted;
        let mut folder = Folder {
            name,
            node: meta.node_id,
            mark_name,
            identity,
            is_volume,
            was_volume,
            is_marked,
            is_accepted,
            is_used: has_files || is_marked,
            is_claimed: false,
            is_stamped: false,
            locked_mark: None,
        };
        folder.check_marks(&**disk, &names)?;
        let objection = match was_volume {
            Some(true) if !has_mark => Some(format!(
                "it is not this node's volume, which has the file {}. Mount that here",
                folder.mark_name
            )),
            Some(false) if is_volume && has_mark => {
                Some("it is a former volume, whose files are outdated. Unmount it".to_owned())
            }
            Some(false) if is_volume && !has_files => Some(
                "it is a blank volume, where the node had a plain folder. Unmount it, or copy that folder's files onto it".to_owned(),
            ),
            _ if Stamps::read(&**disk, name, meta.node_id)?.disagree() => Some(
                "it is an outdated copy of this node's volume, or the rest of the directory is one. Mount the volume that \
                 the node has last written to, and start the directory that it has last run in".to_owned(),
            ),
            _ => None,
        };
        if let Some(why) = objection.filter(|_| !is_accepted) {
            let mark = disk.display_path(&folder.path_of(MARK));
            let advice = format!(
                "If no other files are left, and no other directory uses these, accept it as it is with: touch {mark}"
            );
            return Err(refusal(&**disk, name, &format!("{why}. Nothing was changed. {advice}")));
        }
        // Forming removes the files that it finds. In a member, recovery checks them.
        if meta.cluster.is_none() || !is_marked && is_volume {
            folder.check_files(disk)?;
        }
        for file in names.iter().filter(|it| is_mark_of_other(it, meta.node_id)) {
            lock_mark(&**disk, &folder.path_of(file))?;
        }
        let lock = has_mark.then(|| lock_mark(&**disk, &folder.path_of(&folder.mark_name)));
        folder.locked_mark = lock.transpose()?;
        Ok(folder)
    }

    pub fn check_before_change(
        &mut self,
        disk: &Arc<dyn Disk>,
        path: &str,
    ) -> Result<(), StorageError> {
        self.is_used |= path != self.name;
        self.check(disk, false)
    }

    /// Fails if the path has come to lead to another folder than the node's own or a copy of it.
    pub fn check(&mut self, disk: &Arc<dyn Disk>, is_thorough: bool) -> Result<(), StorageError> {
        let identity = disk.identity(self.name);
        if identity != self.identity {
            self.check_replaced(disk, identity.is_none())?;
            self.identity = identity;
        }
        if self.is_volume && (is_thorough || !self.has_locked_mark(&**disk)) {
            self.check_marks(&**disk, &disk.list(self.name).unwrap_or_default())?;
        }
        Ok(())
    }

    /// What has to be done to claim the folder, if it is due.
    pub fn claim(&mut self, disk: &dyn Disk, has_all_files: bool) -> Option<Claim> {
        let is_locked = self.is_volume && self.has_locked_mark(disk);
        self.locked_mark.take_if(|_| !is_locked);
        let is_due = match self.is_claimed {
            true => self.is_volume && !is_locked,
            false => self.is_marked || has_all_files && (self.is_volume || self.is_used),
        };
        if !is_due {
            return None;
        }
        // A marked volume in place of a plain folder counts as a former one, so that record goes first.
        self.was_volume.take_if(|was_volume| self.is_volume && !*was_volume);
        let Folder { name: folder, node, is_volume, .. } = *self;
        Some(Claim { folder, node, mark_name: self.mark_name.clone(), is_volume, is_locked })
    }

    pub fn record(&mut self, new_mark: Option<LockedMark>) {
        self.was_volume = Some(self.is_volume);
        self.is_marked |= self.is_volume;
        self.is_stamped &= new_mark.is_none();
        self.locked_mark = new_mark.or(self.locked_mark.take());
    }

    /// Whether it is a volume, and known to be the right one.
    pub fn takes_stamp(&self) -> bool {
        self.is_volume && self.is_marked
    }

    pub fn recorded_kind(&self) -> Option<(&'static str, bool)> {
        Some((self.name, self.was_volume?))
    }

    pub fn unlock(&mut self) {
        self.locked_mark = None;
    }

    fn check_replaced(&mut self, disk: &Arc<dyn Disk>, is_gone: bool) -> Result<(), StorageError> {
        let is_volume = disk.is_volume(self.name) == Some(true);
        if is_gone && !is_volume && disk.lacks(META_FILE) {
            // A link was deleted with the whole directory.
            (self.is_volume, self.is_claimed) = (false, false);
            return Ok(());
        }
        // A file system may give the same folder another number.
        let is_same_volume = is_volume
            && !disk.lacks(&self.path_of(&self.mark_name))
            && !Stamps::read(&**disk, self.name, self.node)?.disagree();
        let why = match (self.is_volume, is_volume) {
            (false, false) => return self.check_files(disk),
            (true, _) if is_same_volume => return Ok(()),
            (true, _) => {
                "its volume was unmounted or exchanged while the node was running. Mount it, and start the node again"
            }
            (false, true) => {
                "a volume was mounted there while the node was running. Mount volumes before the node starts"
            }
        };
        Err(refusal(&**disk, self.name, why))
    }

    /// Fails if another node has marked the folder. A node that has lost its directory comes back with
    /// its name and a new id, and may claim the volume of its former self if that has no files.
    fn check_marks(&self, disk: &dyn Disk, names: &[String]) -> Result<(), StorageError> {
        let own_name = owner_of(&self.mark_name).map(|(name, _)| name);
        let is_former_self = |name| Some(name) == own_name && self.was_volume != Some(true);
        names.iter().try_for_each(|file| match owner_of(file) {
            Some((name, found)) if found != self.node && !is_former_self(name) => {
                let file = disk.display_path(&self.path_of(file));
                Err(StorageError::ForeignNode { file, expected: self.node, found })
            }
            _ => Ok(()),
        })
    }

    /// Fails if a file has the intact header of another node, of whichever cluster.
    fn check_files(&self, disk: &Arc<dyn Disk>) -> Result<(), StorageError> {
        let first_refusal = |cluster| {
            let owner = FileOwner { cluster, node: self.node };
            let is_foreign = |error: &StorageError| {
                matches!(
                    error,
                    StorageError::ForeignCluster { .. } | StorageError::ForeignNode { .. }
                )
            };
            disk.list(self.name).unwrap_or_default().iter().find_map(|file| {
                match self.name {
                    WAL_DIR => open_segment(&**disk, owner, sequence_of(file)?).err(),
                    PACK_DIR => packs::check_owner(&**disk, owner, file).err(),
                    _ => SnapshotStore::open_read_only(Arc::clone(disk), owner)
                        .check_owner(file)
                        .err(),
                }
                .filter(is_foreign)
            })
        };
        // A file names its cluster when it refuses another.
        let refusal = match first_refusal(ClusterId(0)) {
            Some(StorageError::ForeignCluster { found, .. }) => first_refusal(found),
            other => other,
        };
        refusal.filter(|it| matches!(it, StorageError::ForeignNode { .. })).map_or(Ok(()), Err)
    }

    fn has_locked_mark(&self, disk: &dyn Disk) -> bool {
        let found = || disk.identity(&self.path_of(&self.mark_name));
        self.locked_mark.as_ref().is_some_and(|(locked, _)| locked.is_some() && *locked == found())
    }

    fn path_of(&self, file: &str) -> String {
        format!("{}/{file}", self.name)
    }
}

impl Claim {
    /// Makes ours the only mark of a volume, durably. Returns its lock, if that is new.
    pub fn mark_volume(&self, disk: &dyn Disk) -> Result<Option<LockedMark>, StorageError> {
        if !self.is_volume {
            return Ok(None);
        }
        let path = format!("{}/{}", self.folder, self.mark_name);
        if disk.lacks(&path) {
            disk.create(&path).map_err(disk.error_mapper("create", &path))?;
        }
        disk.sync_dir(self.folder).map_err(disk.error_mapper("sync", self.folder))?;
        self.remove_other_marks(disk)?;
        (!self.is_locked).then(|| lock_mark(disk, &path)).transpose()
    }

    /// Removes the operator's mark, that of a former self, and ours with its stamps if the folder is no volume.
    pub fn remove_other_marks(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        if !self.is_volume {
            Stamps::read(disk, self.folder, self.node)?.remove()?;
        }
        let mut names = disk.list(self.folder).map_err(disk.error_mapper("list", self.folder))?;
        names.retain(|it| {
            it == MARK
                || is_mark_of_other(it, self.node)
                || *it == self.mark_name && !self.is_volume
        });
        for path in names.iter().map(|name| format!("{}/{name}", self.folder)) {
            let removed = disk.remove(&path).and_then(|()| disk.sync_dir(self.folder));
            removed.map_err(disk.error_mapper("remove", &path))?;
        }
        Ok(())
    }
}

/// Fails if a directory without an intact META has the volume of a node that runs, or has another name. The files
/// on it would count as the remains of this node, and be set aside.
pub(in crate::storage) fn check_before_first_use(
    disk: &dyn Disk,
    wanted_name: Option<&str>,
) -> Result<(), StorageError> {
    for folder in FOLDERS.into_iter().filter(|it| disk.is_volume(it) == Some(true)) {
        for file in disk.list(folder).map_err(disk.error_mapper("list", folder))? {
            let (Some((found, _)), path) = (owner_of(&file), format!("{folder}/{file}")) else {
                continue;
            };
            if let Some(wanted) = wanted_name.filter(|it| printable(it) != found) {
                let (file, expected) = (disk.display_path(&path), wanted.to_owned());
                return Err(StorageError::WrongName { file, expected, found: found.to_owned() });
            }
            lock_mark(disk, &path)?;
        }
    }
    Ok(())
}

fn lock_mark(disk: &dyn Disk, path: &str) -> Result<LockedMark, StorageError> {
    let lock = disk.lock(path, "");
    Ok((disk.identity(path), lock.map_err(|it| meta::lock_error(disk.display_path(path), it))?))
}

/// The name and the id in a mark; `None` for any other file.
fn owner_of(file: &str) -> Option<(&str, NodeId)> {
    let (name, id) =
        file.strip_prefix(MARK)?.strip_prefix('-')?.split_once('-')?.1.rsplit_once('-')?;
    Some((name, NodeId(u64::from_str_radix(id, 16).ok().filter(|_| id.len() == 16)?)))
}

fn is_mark_of_other(file: &str, node: NodeId) -> bool {
    owner_of(file).is_some_and(|(_, owner)| owner != node)
}

/// A node's name as a part of a file's name.
fn printable(name: &str) -> String {
    let is_kept = |it: char| it.is_ascii_alphanumeric() || "-.".contains(it);
    name.chars().take(64).map(|it| if is_kept(it) { it } else { '_' }).collect()
}

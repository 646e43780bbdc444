//! The [level](crate::level) that an open data directory is prepared for. The level is stored as the
//! format in META, because every program refuses a format that it does not know.
//!
//! Another node can ask for a level at any time, even while this node is still joining its cluster.
//! So all writes of an open directory's META go through here, one at a time.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::disk::Disk;
use super::error::StorageError;
use super::meta::{LOCK_FILE, META_FILE, Meta, format_of_level};
use super::ownership::OwnDisk;
use super::salvage;
use super::snapshot::SNAPSHOT_DIR;
use crate::level::LevelReport;
use crate::types::NodeId;

/// Reads and raises the prepared level of a [`DataDir`](super::meta::DataDir). Clones share it.
#[derive(Clone)]
pub struct LevelMark(Arc<Shared>);

struct Shared {
    node_id: NodeId,
    /// META as it is on the disk; `None` once the directory is closed.
    stored: Mutex<Option<(Arc<OwnDisk>, Meta)>>,
    /// A copy of the level in `stored`, which can be read without waiting for the disk.
    prepared: AtomicU32,
    level_max: AtomicU32,
}

impl LevelMark {
    pub(super) fn new(disk: Arc<OwnDisk>, meta: Meta, level_max: u32) -> LevelMark {
        LevelMark(Arc::new(Shared {
            node_id: meta.node_id,
            prepared: AtomicU32::new(meta.prepared_level()),
            level_max: AtomicU32::new(level_max),
            stored: Mutex::new(Some((disk, meta))),
        }))
    }

    /// The node that owns the directory.
    pub fn node_id(&self) -> NodeId {
        self.0.node_id
    }

    /// The levels of this node. Never waits.
    pub fn report(&self) -> LevelReport {
        let prepared = self.0.prepared.load(Ordering::SeqCst);
        LevelReport::new(self.0.level_max.load(Ordering::SeqCst).max(prepared), prepared)
    }

    /// Makes this node prepare no level above `level_max`, like an older program.
    pub fn limit(&self, level_max: u32) {
        self.0.level_max.fetch_min(level_max, Ordering::SeqCst);
    }

    /// Records `level` durably, if this node supports it and has not prepared it yet. The report
    /// says whether the level is prepared. Waits for the disk only if there is something to record.
    pub fn prepare(&self, level: u32) -> Result<LevelReport, StorageError> {
        let report = self.report();
        if report.prepared() < level && level <= report.level_max() {
            self.update(|meta| meta.format = meta.format.max(format_of_level(level)))?;
        }
        Ok(self.report())
    }

    /// Changes META durably, and returns it.
    pub(super) fn update(&self, change: impl FnOnce(&mut Meta)) -> Result<Meta, StorageError> {
        let mut stored = self.lock();
        let Some((disk, meta)) = &mut *stored else {
            let closed = io::Error::other("the data directory is closed");
            return Err(StorageError::io(META_FILE, "write", closed));
        };
        let mut changed = meta.clone();
        change(&mut changed);
        changed.store(&**disk)?;
        self.0.prepared.store(changed.prepared_level(), Ordering::SeqCst);
        meta.clone_from(&changed);
        Ok(changed)
    }

    /// Writes META again if it is damaged, missing or outdated, and then returns the damage.
    pub(super) fn scrub(&self) -> Option<StorageError> {
        let stored = self.lock();
        let (own_disk, meta) = stored.as_ref()?;
        let disk: &dyn Disk = &**own_disk;
        let wrong = |found| {
            StorageError::damage(disk.display_path(META_FILE), 0, "this node's identity", found)
        };
        let found =
            disk.prepare_scrub(META_FILE).and_then(|()| Meta::load_up_to_level(disk, u32::MAX));
        let damage = match found {
            // An update that has failed may have stored its higher format.
            Ok(Some(found))
                if Meta { format: found.format.min(meta.format), ..found.clone() } == *meta =>
            {
                return None;
            }
            Ok(Some(_)) => wrong("another one"),
            // A directory that is being deleted is left alone.
            Ok(None) if salvage::segments(disk).ok()?.is_empty() => return None,
            Ok(None) => wrong("no such file"),
            Err(error) => Some(error).filter(StorageError::is_damage)?,
        };
        own_disk.check().and_then(|()| meta.store(disk)).ok().map(|()| damage)
    }

    /// Calls `action`, unless the directory is closed. It stays open meanwhile.
    pub(super) fn with_disk(
        &self,
        action: impl FnOnce(&OwnDisk) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.lock().as_ref().map_or(Ok(()), |(disk, _)| action(disk))
    }

    /// Makes the directory, LOCK, META and the folder of snapshots again if they are gone, and returns
    /// their names. Does nothing once the directory is closed.
    pub(super) fn remake_missing(&self) -> Result<Vec<&'static str>, StorageError> {
        let (stored, mut remade) = (self.lock(), Vec::new());
        let Some((own_disk, meta)) = stored.as_ref() else { return Ok(remade) };
        let disk: &dyn Disk = &**own_disk;
        let lacks_meta = disk.lacks(META_FILE);
        if lacks_meta {
            disk.create_dir("").map_err(disk.error_mapper("create", ""))?;
        }
        if own_disk.remake_lock() {
            remade.push(LOCK_FILE);
        }
        if lacks_meta {
            meta.store(disk)?;
            remade.push(META_FILE);
        }
        if disk.list("").is_ok_and(|names| !names.iter().any(|it| it == SNAPSHOT_DIR)) {
            let created = disk.create_dir(SNAPSHOT_DIR).and_then(|()| disk.sync_dir(""));
            created.map_err(disk.error_mapper("create", SNAPSHOT_DIR))?;
            remade.push(SNAPSHOT_DIR);
        }
        Ok(remade)
    }

    pub(super) fn close(&self) {
        self.lock().take().inspect(|(disk, _)| disk.close());
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Arc<OwnDisk>, Meta)>> {
        self.0.stored.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for LevelMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LevelMark({}, {:?})", self.node_id(), self.report())
    }
}

//! Shares a node's [`Serving`] between its task and its requests, and keeps its [`Record`] as empty files in the data
//! directory.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use carp::{ClusterName, Epoch};
use kv_service::sharding::serving::{Event, Record, Serving, Verdict};
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::DataDir;
use tokio::sync::Notify;

use crate::flag_files::{has_file, store_files};

/// Only release 0.7.0 creates it.
pub const UNCHECKED_FILE: &str = "SLOTS-UNCHECKED";
/// The name of the member follows.
const MEMBER_FILE: &str = "MAP-LOST-";
/// The epoch of the map follows.
const REPLACED_FILE: &str = "REPLACED-";

pub struct SharedServing {
    serving: Mutex<Serving>,
    /// Spares a member's requests the lock.
    is_plain: AtomicBool,
    pub events: Notify,
}

impl SharedServing {
    pub fn new(serving: Serving) -> SharedServing {
        SharedServing {
            serving: Mutex::new(serving),
            is_plain: AtomicBool::new(false),
            events: Notify::new(),
        }
    }

    pub fn verdict(&self) -> Verdict {
        match self.is_plain.load(Ordering::Acquire) {
            true => Verdict::default(),
            false => self.with(|it| it.verdict()),
        }
    }

    pub fn tell(&self, event: Event) {
        self.with(|it| it.on(event));
        self.events.notify_one();
    }

    pub fn with<T>(&self, work: impl FnOnce(&mut Serving) -> T) -> T {
        let mut serving = self.serving.lock().unwrap_or_else(PoisonError::into_inner);
        let result = work(&mut serving);
        self.is_plain.store(serving.verdict().is_plain(), Ordering::Release);
        result
    }

    /// `is_alone` says that the operator has taken the data out of its store.
    pub fn load(&self, dir: &DataDir, is_alone: bool) -> Result<(), StorageError> {
        let (disk, is_new) = (&**dir.disk(), dir.meta().cluster.is_none());
        let record = Record {
            has_unchecked_slots: has_file(disk, UNCHECKED_FILE)?,
            lost_map_as: suffixes(disk, MEMBER_FILE)?.iter().find_map(ClusterName::new),
            replaced_at: suffixes(disk, REPLACED_FILE)?
                .iter()
                .filter_map(|it| it.parse().ok())
                .max()
                .map(Epoch),
        };
        self.tell(Event::Started { record, is_new, is_alone });
        Ok(())
    }
}

/// Creates before it removes, so that a crash leaves no fewer doubts than either record has.
pub fn store(disk: &dyn Disk, record: &Record) -> Result<(), StorageError> {
    let mut files = vec![(UNCHECKED_FILE.to_owned(), record.has_unchecked_slots)];
    for (prefix, wanted) in [
        (MEMBER_FILE, record.lost_map_as.as_ref().map(ClusterName::to_string)),
        (REPLACED_FILE, record.replaced_at.map(|it| it.0.to_string())),
    ] {
        for suffix in wanted.iter().chain(&suffixes(disk, prefix)?) {
            files.push((format!("{prefix}{suffix}"), Some(suffix) == wanted.as_ref()));
        }
    }
    files.sort_by_key(|(_, is_wanted)| !is_wanted);
    files.iter().try_for_each(|(file, is_wanted)| store_files(disk, [(file, *is_wanted)]))
}

/// The rest of each file name that has this prefix.
fn suffixes(disk: &dyn Disk, prefix: &str) -> Result<Vec<String>, StorageError> {
    let files = disk.list("").map_err(|it| StorageError::io(disk.display_path(""), "list", it))?;
    Ok(files.iter().filter_map(|it| Some(it.strip_prefix(prefix)?.to_owned())).collect())
}

//! Replaces a damaged log by a new segment with the same term, vote and last entry.
//!
//! The new segment skips a sequence number. So after a crash the log still counts as damaged until
//! the last old segment is gone, and the next repair finds everything in the new one.
//!
//! The old files are kept under other names, which takes no further space. They are removed for their
//! room only when the snapshot and all its values were read, or when the node has searched them.

use std::cell::LazyCell;
use std::sync::Arc;

use super::disk::Disk;
use super::error::StorageError;
use super::format::PAGE;
use super::packs::Packs;
use super::records::{LogRecord, LogState};
use super::segment::{WAL_DIR, is_temporary, segment_path};
use super::snapshot::{self, SNAPSHOT_DIR, SnapshotStore};
use super::wal::BatchEncoder;
use super::{StorageOptions, apply_and_encode, packs, salvage};
use crate::types::LogPosition;
use crate::write::RecoveredState;

/// Ends the names of the files that the last repair has replaced. Only lost values are read from them.
pub(crate) const KEPT_SUFFIX: &str = ".damaged";

/// Old files are kept only if this many times their size is free.
const FREE_PER_KEPT_BYTE: u64 = 8;

const BATCH_BYTES: u64 = 256 << 10;

/// Makes room for a repair: removes the reserve and unfinished files.
pub(crate) fn remove_leftovers(disk: &dyn Disk) -> Result<(), StorageError> {
    for dir in [WAL_DIR, SNAPSHOT_DIR] {
        disk.create_dir(dir).map_err(disk.error_mapper("create", dir))?;
        for name in disk.list(dir).map_err(disk.error_mapper("list", dir))? {
            if is_temporary(&name) || snapshot::is_own_file(&name) && name.ends_with(".tmp") {
                let path = format!("{dir}/{name}");
                disk.remove_if_exists(&path).map_err(disk.error_mapper("remove", &path))?;
            }
        }
        disk.sync_dir(dir).map_err(disk.error_mapper("sync", dir))?;
    }
    packs::remove_files(disk, |name| name.ends_with(".tmp"))?;
    disk.sync_dir("").map_err(disk.error_mapper("sync", ""))
}

/// Makes `log` the contents of the directory. Its snapshot is there already.
pub(crate) fn rebuild_log(
    disk: &Arc<dyn Disk>,
    snapshots: &SnapshotStore,
    options: &StorageOptions,
    log: RecoveredState,
) -> Result<(), StorageError> {
    remove_leftovers(&**disk)?;
    // This reads all values, so it is done only if a file depends on it.
    let is_whole = LazyCell::new(|| match log.log_start {
        LogPosition::ORIGIN => Ok(true),
        position => snapshots.is_whole(position),
    });
    let kept_earlier = kept_files(&**disk)?;
    if !kept_earlier.is_empty() && (*is_whole).clone()? {
        remove_kept(&**disk, kept_earlier)?;
    }
    let old_segments = salvage::segments(&**disk)?;
    let mut factory = options.segment_factory(Arc::clone(disk), snapshots.owner());
    let mut header =
        factory.new_header(old_segments.last().map_or(1, |it| it.saturating_add(2)), 0);
    let mut encoder = BatchEncoder::new(&header);

    let mut state = LogState { hard_state: log.hard_state, ..LogState::default() };
    let (mut records, mut batch_bytes) = (vec![state.state_record().encode()], 0);
    if let Some(meta) = log.snapshot {
        apply_and_encode(
            &mut state,
            &mut records,
            LogRecord::SnapshotMark { meta, discards_log: true },
        );
    }
    for entry in log.entries {
        if BATCH_BYTES <= batch_bytes {
            encoder.add_next_batch(&records);
            (records, batch_bytes) = (vec![state.batch_state_record().encode()], 0);
        }
        batch_bytes += entry.size();
        apply_and_encode(&mut state, &mut records, LogRecord::Entry(entry));
    }
    encoder.add_next_batch(&records);
    encoder.add_next_batch(&[state.batch_state_record().encode()]);
    encoder.add_proof_batch();
    header.length = (encoder.batches.len() + 2 * PAGE) as u64;
    let created = factory.create_segment(&header, &encoder.batches);
    created.map_err(|error| error.needing(header.length, "the repaired log"))?;

    let old_bytes = [WAL_DIR, SNAPSHOT_DIR].into_iter().filter_map(|dir| disk.used_bytes(dir));
    let keeps_files = has_room_to_keep(&**disk, old_bytes.sum()) || !(*is_whole).clone()?;
    let old_snapshots = snapshots.list()?.into_iter().filter(|it| *it != log.log_start);
    let old_files = (old_snapshots.map(|it| (SNAPSHOT_DIR, snapshot::path_of(it))))
        .chain(old_segments.into_iter().map(|it| (WAL_DIR, segment_path(it))));
    for (dir, path) in old_files {
        let result = if keeps_files {
            disk.rename(&path, &format!("{path}{KEPT_SUFFIX}"))
        } else {
            disk.remove(&path)
        };
        result.and_then(|()| disk.sync_dir(dir)).map_err(disk.error_mapper("rename", &path))?;
    }
    Ok(())
}

/// Takes from the kept segments each value that has no other good copy, and then removes the kept
/// files if the disk is short of room.
pub(crate) fn release_kept_files(disk: &dyn Disk, packs: &Packs) -> Result<(), StorageError> {
    for (sequence, path) in salvage::kept_segments(disk)? {
        packs.rescue_from_segment(sequence, &path)?;
    }
    let kept = kept_files(disk)?;
    let bytes = kept.iter().filter_map(|path| disk.open(path).and_then(|it| it.len()).ok()).sum();
    if has_room_to_keep(disk, bytes) { Ok(()) } else { remove_kept(disk, kept) }
}

fn has_room_to_keep(disk: &dyn Disk, bytes: u64) -> bool {
    disk.free_bytes().is_none_or(|free| FREE_PER_KEPT_BYTE * bytes <= free)
}

fn kept_files(disk: &dyn Disk) -> Result<Vec<String>, StorageError> {
    let mut paths = Vec::new();
    for dir in [WAL_DIR, SNAPSHOT_DIR] {
        let names = disk.list(dir).map_err(disk.error_mapper("list", dir))?.into_iter();
        let kept = names.filter(|name| name.trim_end_matches(".tmp").ends_with(KEPT_SUFFIX));
        paths.extend(kept.map(|name| format!("{dir}/{name}")));
    }
    Ok(paths)
}

/// If a crash brings a file back, it is removed again.
fn remove_kept(disk: &dyn Disk, paths: Vec<String>) -> Result<(), StorageError> {
    paths
        .iter()
        .try_for_each(|it| disk.remove_if_exists(it).map_err(disk.error_mapper("remove", it)))
}

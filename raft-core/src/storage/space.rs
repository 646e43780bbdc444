//! Measures the files of a node, and gives up those that only hold room. [`crate::space`] decides
//! when.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};

use super::disk::Disk;
use super::error::StorageError;
use super::format::{RecordKind, SegmentChecksum, read_records};
use super::packs::PACK_DIR;
use super::recovery::examine_log;
use super::segment::{WAL_DIR, segment_path};
use super::snapshot::{FileOwner, SNAPSHOT_DIR, SnapshotStore};
use super::{FileRemover, RemovalJob, Storage, batch_bytes_max};
use crate::space::{FileSizes, PAGE_BYTES, Shortage};
use crate::values::table::Table;
use crate::write::Write;

/// Because of its temporary name, every release removes the reserve at its start, and so has room to
/// repair the log.
const RESERVE_PATH: &str = "wal/reserve.tmp";

/// The size of the reserve, shared with the job that changes it.
#[derive(Default)]
pub(crate) struct Reserve(Arc<AtomicU64>);

/// A job that enlarges or removes the reserve. It can run on any thread, and might take a long time.
pub struct ReserveJob {
    disk: Arc<dyn Disk>,
    reserve: Reserve,
    old_bytes: u64,
    bytes: u64,
}

impl Reserve {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    /// Notices if somebody has deleted the file.
    pub(crate) fn check(&self, storage: &Storage) {
        if Arc::strong_count(&self.0) == 1 && storage.wal.disk().lacks(RESERVE_PATH) {
            self.0.store(0, Ordering::SeqCst);
        }
    }

    /// The job that gives the reserve this size, unless it has the size or another job exists.
    pub(crate) fn job(&self, storage: &Storage, bytes: u64) -> Option<ReserveJob> {
        if 1 < Arc::strong_count(&self.0) || bytes == self.bytes() {
            return None;
        }
        // Growth counts at once, and a removal only when it is done.
        let old_bytes = self.0.fetch_max(bytes, Ordering::SeqCst);
        Some(ReserveJob {
            disk: storage.wal.disk(),
            reserve: Reserve(Arc::clone(&self.0)),
            old_bytes,
            bytes,
        })
    }
}

impl ReserveJob {
    /// Changes the file. After a failure, a later job tries again.
    pub fn run(self) {
        self.run_with_rests(drop);
    }

    pub(crate) fn run_with_rests(self, rest: impl FnMut(u64)) {
        if let Err(error) = self.try_run(rest) {
            log::debug!("the reserve cannot get {} bytes: {error}", self.bytes);
            // The file may have grown halfway. It has to count, so that it is given up when needed.
            let length = self.disk.open(RESERVE_PATH).and_then(|file| file.len());
            self.reserve
                .0
                .store(length.unwrap_or(self.old_bytes).max(PAGE_BYTES), Ordering::SeqCst);
        }
    }

    fn try_run(&self, rest: impl FnMut(u64)) -> std::io::Result<()> {
        if self.bytes == 0 {
            self.disk.remove_if_exists(RESERVE_PATH)?;
            self.reserve.0.store(0, Ordering::SeqCst);
            return Ok(());
        }
        let mut file = self.disk.open(RESERVE_PATH).or_else(|_| self.disk.create(RESERVE_PATH))?;
        // This fails if the folder is not the node's own.
        self.disk.create_dir(WAL_DIR)?;
        let offset = file.len()?.min(self.old_bytes);
        if !file.try_allocate(self.bytes) {
            file.write_zeroes_in_steps(offset, self.bytes - offset, rest)?;
        }
        file.sync()
    }
}

impl Storage {
    /// The free space of the disk, and the size of this node's files; `None` if it does not tell.
    /// `state_bytes` is the size that a snapshot would have now. With `is_idle`, the sizes may miss what
    /// other threads write meanwhile.
    pub(crate) fn measure(&self, state_bytes: u64, is_idle: bool) -> Option<(u64, u64)> {
        let disk = self.wal.disk();
        let sizes = || {
            let (log_bytes, table) = (disk.used_bytes(WAL_DIR)?, self.value_table());
            let (value_bytes, linked_bytes) = table.map_or((0, 0), |table| {
                (table.counts.file_bytes, table.linked_segments.values().map(|it| it.bytes).sum())
            });
            Some([
                log_bytes.saturating_sub(linked_bytes),
                disk.used_bytes(SNAPSHOT_DIR)?,
                value_bytes,
            ])
        };
        // Other threads write and remove files meanwhile. Their bytes must be in one of the numbers.
        let sizes_before = sizes()?;
        let systems = [WAL_DIR, SNAPSHOT_DIR, PACK_DIR]
            .map(|dir| disk.file_system(dir).or_else(|| Some((0, disk.free_bytes()?))));
        let systems = [systems[0]?, systems[1]?, systems[2]?];
        let sizes_after = if is_idle { sizes_before } else { sizes()? };
        let sizes = std::cmp::max_by_key(sizes_before, sizes_after, |it| it.iter().sum::<u64>());
        // `file_sizes` leaves out the headers of snapshots and of encrypted files.
        let header_bytes = PAGE_BYTES * (self.stats().segments as u64 + 8);
        let (files, used_bytes) = (self.file_sizes(), sizes.iter().sum::<u64>());
        let unpacked_bytes = self.value_table().map_or(0, |it| it.counts.unpacked_bytes);
        let needs = [
            files.closed_bytes + files.current_bytes,
            files.snapshot_bytes + state_bytes.saturating_sub(unpacked_bytes),
            files.value_bytes + unpacked_bytes,
        ];
        let capacity_bytes = joint_capacity(systems, sizes, needs);
        let free_bytes = capacity_bytes.saturating_sub(used_bytes);
        Some((free_bytes, used_bytes.min(capacity_bytes).saturating_sub(header_bytes)))
    }

    /// What the file system of a folder reports to lack, besides free space.
    pub(crate) fn measure_shortage(&self) -> Option<Shortage> {
        let disk = self.wal.disk();
        [WAL_DIR, SNAPSHOT_DIR, PACK_DIR].into_iter().find_map(|dir| Shortage::measure(&*disk, dir))
    }

    pub(crate) fn file_sizes(&self) -> FileSizes {
        let mut snapshots = self.state.marked_snapshots.iter().rev();
        let newest = snapshots.next();
        let table = self.value_table();
        let is_pack =
            |sequence| table.as_ref().is_some_and(|it| it.linked_segments.contains_key(&sequence));
        let log = self.wal.file_sizes(newest.map(|it| it.position), is_pack);
        let value_bytes = table.map_or(0, |it| it.counts.file_bytes);
        let (dropped_for, dropped_bytes) = self.dropped_fallback;
        let is_snapshot_damaged = newest.is_some_and(|it| {
            it.position == dropped_for && self.snapshots.was_found_damaged(dropped_for)
        });
        FileSizes {
            is_snapshot_damaged,
            value_bytes,
            closed_bytes: log.closed_bytes + if is_snapshot_damaged { dropped_bytes } else { 0 },
            snapshot_index: newest.map(|it| it.position.index).unwrap_or_default(),
            snapshot_bytes: newest.map_or(0, |it| it.body_bytes),
            fallback_bytes: log.fallback_bytes + snapshots.map(|it| it.body_bytes).sum::<u64>(),
            ..log
        }
    }

    /// Packs can be too many to list at each measurement.
    fn value_table(&self) -> Option<MutexGuard<'_, Table>> {
        self.snapshots.packs().map(|packs| packs.store().table())
    }

    /// About how much room these writes take in the log.
    pub(crate) fn bytes_of(writes: &[Write]) -> u64 {
        batch_bytes_max(writes)
    }

    /// Makes new segments no larger than this, unless a single batch needs more.
    pub(crate) fn limit_segments(&mut self, bytes_max: u64) {
        self.wal.limit_segments(bytes_max);
    }

    /// Removes the prepared segment, so that a smaller one is made.
    pub(crate) fn discard_next_segment(&mut self) {
        self.wal.discard_next_segment();
    }

    /// Continues the log in the prepared segment, if there is one.
    pub(crate) fn close_segment(&mut self) -> Result<(), StorageError> {
        self.unless_poisoned(|storage| storage.wal.close_segment(&storage.state))
    }

    /// Plans to remove all but the newest snapshot and the log since it.
    pub(crate) fn drop_fallback(&mut self) {
        let Some(newest) = self.state.marked_snapshots.last().map(|it| it.position) else { return };
        let earlier_bytes =
            if self.dropped_fallback.0 == newest { self.dropped_fallback.1 } else { 0 };
        self.dropped_fallback = (newest, earlier_bytes + self.file_sizes().fallback_bytes);
        self.plan_removal_keeping(1);
    }
}

/// The capacity of one disk that is as short of room as the shortest file system of the folders. Each
/// folder has the id and the free bytes of its file system, its size, and what it needs with the next
/// snapshot. A file system counts the folders on the others with exactly what they need.
fn joint_capacity(systems: [(u64, u64); 3], sizes: [u64; 3], needs: [u64; 3]) -> u64 {
    let capacity_of = |(id, free_bytes): (u64, u64)| {
        let part =
            |folder: usize| if systems[folder].0 == id { sizes[folder] } else { needs[folder] };
        (0..3).map(part).fold(free_bytes, u64::saturating_add)
    };
    systems.into_iter().map(capacity_of).fold(u64::MAX, u64::min)
}

/// Makes room for a start that has found the disk full: removes unfinished snapshots, and the
/// fallback. The last batch of the log might not be durable yet, so nothing here relies on it.
pub(super) fn make_room_for_start(
    disk: &Arc<dyn Disk>,
    owner: FileOwner,
) -> Result<(), StorageError> {
    let log = examine_log(&**disk, owner)?;
    let (tail, marks) = (&log.tail, &log.state.marked_snapshots);
    let snapshots = SnapshotStore::open_read_only(disk.clone(), owner);
    snapshots.remove_unmarked(&Vec::from_iter(marks.iter().map(|mark| mark.position)))?;

    let checksum = SegmentChecksum::new(tail.header.salt);
    let last_records = tail.batches.last().map_or(Vec::new(), |(offset, batch)| {
        read_records(&checksum, &tail.bytes, *offset, batch).expect("it was read a moment ago")
    });
    let is_in_last_batch = |index| {
        last_records.iter().any(|it| it.kind == RecordKind::SnapshotMark && it.index == index)
    };
    let durable_marks = marks.iter().filter(|mark| !is_in_last_batch(mark.position.index.0));
    let Some(kept) = durable_marks.max_by_key(|mark| mark.position.index) else { return Ok(()) };
    // The log may have the last copy of a value.
    if !snapshots.is_whole(kept.position)? {
        return Ok(());
    }
    // The oldest segment that stays must begin with a durable state record.
    let removable_count =
        log.segments.len().saturating_sub(if tail.batches.len() < 2 { 2 } else { 1 });
    let segments = log.segments[..removable_count].iter();
    let covered = segments.take_while(|it| it.highest_index <= kept.position.index);
    FileRemover::default().run(RemovalJob {
        disk: disk.clone(),
        segment_paths: covered.map(|it| segment_path(it.header.sequence)).collect(),
        snapshots,
        kept_snapshots: vec![kept.position],
    })
}

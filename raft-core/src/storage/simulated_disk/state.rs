//! The whole state of a simulated disk, and the helpers that change it. `handle.rs` implements the
//! file operations that a simulated process calls. `crash.rs` and `images.rs` implement crashes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::Hasher;
use std::io;
use std::sync::Arc;

use twox_hash::XxHash64;

use super::contents::File;
use super::rng::Rng;
use super::tree::{Change, Tree, parent_dir};
use super::{FileEncoding, FileKind, Op, OpKind};

pub(super) struct State {
    /// The files by inode number.
    pub(super) files: BTreeMap<u64, File>,
    /// The last inode number that was used.
    pub(super) last_inode: u64,
    /// The files and folders as a process sees them.
    pub(super) live: Tree,
    /// The files and folders as of the last sync of each folder.
    pub(super) durable: Tree,
    /// The changes that were applied to `live` but not yet to `durable`, oldest first.
    pub(super) unsynced_changes: Vec<Change>,
    /// The number of the newest process. Processes are numbered from 1.
    pub(super) newest_process: u64,
    /// All processes up to and including this number have ended.
    last_ended_process: u64,
    /// Maps the path of each locked file to the process that holds the lock, and to a note for
    /// other processes that try to take the lock.
    pub(super) locks: BTreeMap<String, (u64, String)>,
    /// How many more operations may change the disk; `None`: no limit.
    pub(super) ops_left: Option<u64>,
    /// Whether a call has failed because `ops_left` was 0.
    pub(super) has_hit_op_limit: bool,
    pub(super) planned_faults: Vec<PlannedFault>,
    /// How many bytes are free; `None`: no limit.
    pub(super) free_bytes: Option<u64>,
    /// How many bytes all files may take together; `None`: no limit.
    pub(super) capacity_bytes: Option<u64>,
    /// How many files the disk can hold, and whether it reports that; `None`: no limit.
    pub(super) inode_limit: Option<(u64, bool)>,
    /// Lets some files grow even on a full disk. The disk tells only two groups of files apart:
    ///
    /// - `Some(FileKind::Snapshot)`: snapshots ignore the `free_bytes` limit.
    /// - `Some(FileKind::Wal | FileKind::Meta)`: all files except snapshots ignore the limit.
    /// - `None`: the limit applies to all files.
    pub(super) exempt_kind: Option<FileKind>,
    /// Whether syncs are made to wait, as on a disk that has stalled.
    pub(super) is_holding_syncs: bool,
    /// The files whose syncs wait because of `is_holding_syncs`.
    pub(super) held_syncs: Vec<Arc<str>>,
    /// Whether `bypass_cache` and `try_allocate` work.
    pub(super) has_direct_io: bool,
    /// Whether an overwrite needs free space, as on Btrfs, and whether one has failed for that reason.
    pub(super) copies_on_write: bool,
    pub(super) has_refused_overwrite: bool,
    pub(super) file_encoding: FileEncoding,
    pub(super) rngs: RandomStreams,
    /// How many operations that change the disk were started.
    pub(super) op_count: u64,
    pub(super) recent_ops: VecDeque<Op>,
    /// A digest of the operations so far.
    ops_digest: u64,
}

/// The random streams of the disk. They are independent, so a draw from one stream does not affect
/// the others.
pub(super) struct RandomStreams {
    pub(super) crash: Rng,
    pub(super) fault: Rng,
    /// For bit rot: damage to data that is already stored.
    pub(super) rot: Rng,
}

/// How an operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The operation returns an IO error and has no effect.
    IoError,
    /// The operation writes a part of its data, and then returns an IO error.
    PartialWrite,
    /// The operation reports that the disk is full.
    NoSpace,
}

pub(super) struct PlannedFault {
    kind: OpKind,
    failure: Failure,
    /// Which of the coming operations of this kind fails: 1 is the next one, 2 the one after it.
    countdown: u64,
}

/// The maximum number of operations kept in `State::recent_ops`.
const RECENT_OPS_MAX: usize = 100;

impl State {
    pub(super) fn new(seed: u64) -> State {
        let stream = |number| Rng::stream(seed, "a disk's own", number);
        State {
            files: BTreeMap::new(),
            last_inode: 0,
            live: Tree::default(),
            durable: Tree::default(),
            unsynced_changes: Vec::new(),
            newest_process: 1,
            last_ended_process: 0,
            locks: BTreeMap::new(),
            ops_left: None,
            has_hit_op_limit: false,
            planned_faults: Vec::new(),
            free_bytes: None,
            capacity_bytes: None,
            inode_limit: None,
            exempt_kind: None,
            is_holding_syncs: false,
            has_direct_io: false,
            copies_on_write: false,
            has_refused_overwrite: false,
            held_syncs: Vec::new(),
            file_encoding: FileEncoding::default(),
            rngs: RandomStreams { crash: stream(0), fault: stream(1), rot: stream(2) },
            op_count: 0,
            recent_ops: VecDeque::new(),
            ops_digest: 0,
        }
    }

    /// Ends every process: closes its files and releases its locks.
    pub(super) fn kill_processes(&mut self) {
        self.last_ended_process = self.newest_process;
        self.newest_process += 1;
        self.locks.clear();
        (self.ops_left, self.has_hit_op_limit) = (None, false);
        for file in self.files.values_mut() {
            file.open_handle_count = 0;
        }
        self.free_unreachable();
    }

    pub(super) fn is_running(&self, process: u64) -> bool {
        self.last_ended_process < process
    }

    /// Fails if this process has ended, or no more operations are allowed.
    pub(super) fn check_running(&mut self, process: u64) -> io::Result<()> {
        if self.ops_left == Some(0) {
            self.has_hit_op_limit = true;
        }
        if self.has_hit_op_limit || !self.is_running(process) {
            Err(process_ended_error())
        } else {
            Ok(())
        }
    }

    /// Begins an operation that changes the disk: counts and logs it. Fails if its process has
    /// ended, or if a fault was planned for it.
    pub(super) fn begin_op(&mut self, process: u64, kind: OpKind, path: &str) -> io::Result<()> {
        self.record_op(process, kind, path.into(), 0, 0)?;
        self.check_planned_faults(kind)
    }

    /// Begins the creation of a name.
    pub(super) fn begin_creation(&mut self, process: u64, path: &str) -> io::Result<()> {
        self.begin_op(process, OpKind::Create, path)?;
        self.live.check_parent_exists(path)?;
        if self.live.inode_by_path.contains_key(path) || self.live.dirs.contains(path) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{path} exists")));
        }
        if self.inode_limit.is_some_and(|(limit, _)| limit <= self.used_inodes()) {
            return Err(disk_full_error());
        }
        self.check_free_space(path)
    }

    /// Each name counts, as on tmpfs.
    pub(super) fn used_inodes(&self) -> u64 {
        self.live.inode_by_path.len() as u64
    }

    /// Counts and logs an operation like [`State::begin_op`], but ignores planned faults.
    pub(super) fn record_op(
        &mut self,
        process: u64,
        kind: OpKind,
        path: Arc<str>,
        offset: u64,
        bytes: u64,
    ) -> io::Result<()> {
        self.check_running(process)?;
        if let Some(left) = &mut self.ops_left {
            *left -= 1;
        }
        self.op_count += 1;
        if self.recent_ops.len() == RECENT_OPS_MAX {
            self.recent_ops.pop_front();
        }
        let packed_fields = offset.rotate_left(24) ^ (bytes << 3) ^ kind as u64;
        self.ops_digest = XxHash64::oneshot(self.ops_digest ^ packed_fields, path.as_bytes());
        self.recent_ops.push_back(Op { number: self.op_count, kind, path, offset, bytes });
        Ok(())
    }

    pub(super) fn plan_fault(&mut self, kind: OpKind, failure: Failure, countdown: u64) {
        assert!(0 < countdown, "the next operation is number 1");
        self.planned_faults.push(PlannedFault { kind, failure, countdown });
    }

    /// Fails if a fault was planned for this operation.
    pub(super) fn check_planned_faults(&mut self, kind: OpKind) -> io::Result<()> {
        if self.count_down_faults(kind, Failure::NoSpace) {
            return Err(disk_full_error());
        }
        match self.count_down_faults(kind, Failure::IoError) {
            true => Err(io::Error::other(format!("input/output error: {kind:?} failed"))),
            false => Ok(()),
        }
    }

    /// Counts down the planned faults that match `kind` and `failure`. Returns whether one is due.
    pub(super) fn count_down_faults(&mut self, kind: OpKind, failure: Failure) -> bool {
        let mut is_due = false;
        self.planned_faults.retain_mut(|fault| {
            if (fault.kind, fault.failure) != (kind, failure) {
                return true;
            }
            fault.countdown -= 1;
            is_due |= fault.countdown == 0;
            0 < fault.countdown
        });
        is_due
    }

    /// Fails if the disk is too full to create a directory entry at `path`.
    pub(super) fn check_free_space(&self, path: &str) -> io::Result<()> {
        if self.free_bytes == Some(0) && !self.is_exempt_from_limit(path) {
            Err(disk_full_error())
        } else {
            Ok(())
        }
    }

    /// Whether this file may be created and grow even on a full disk.
    fn is_exempt_from_limit(&self, path: &str) -> bool {
        let is_snapshot = path.starts_with("snap/");
        self.exempt_kind.is_some_and(|kind| is_snapshot == (kind == FileKind::Snapshot))
    }

    /// Uses up `bytes` of free space for a file that grows. Returns how many of `bytes` did not
    /// fit.
    pub(super) fn use_free_bytes(&mut self, path: &str, bytes: u64) -> u64 {
        if bytes == 0 {
            return 0;
        }
        let fitting_bytes = bytes.min(self.room_for(path));
        if !self.is_exempt_from_limit(path)
            && let Some(free_bytes) = &mut self.free_bytes
        {
            *free_bytes -= fitting_bytes;
        }
        bytes - fitting_bytes
    }

    /// How many free bytes this file may take.
    pub(super) fn room_for(&self, path: &str) -> u64 {
        let free_bytes = self.free_bytes.filter(|_| !self.is_exempt_from_limit(path));
        [free_bytes, self.bytes_below_capacity()].into_iter().flatten().fold(u64::MAX, u64::min)
    }

    pub(super) fn bytes_below_capacity(&self) -> Option<u64> {
        Some(self.capacity_bytes?.saturating_sub(self.used_bytes(|_| true)))
    }

    /// The total length of the files whose paths are selected.
    pub(super) fn used_bytes(&self, is_selected: impl Fn(&str) -> bool) -> u64 {
        let selected = self.live.inode_by_path.iter().filter(|(path, _)| is_selected(path));
        let mut linked = BTreeSet::new();
        let files = selected.map(|(_, inode)| (inode, &self.files[inode]));
        files
            .filter(|(inode, it)| !it.was_linked || linked.insert(*inode))
            .map(|it| it.1.live.len)
            .sum()
    }

    pub(super) fn file(&mut self, inode: u64) -> &mut File {
        self.files.get_mut(&inode).expect("a file that is open or has a name is kept")
    }

    pub(super) fn live_file(&mut self, path: &str) -> &mut File {
        let inode =
            *self.live.inode_by_path.get(path).unwrap_or_else(|| panic!("there is no {path}"));
        self.file(inode)
    }

    /// Creates a durable file with these contents, replacing any file with this name.
    pub(super) fn put_durable_file(&mut self, path: &str, bytes: &[u8]) {
        let mut file = File::new(path);
        file.write(0, bytes);
        file.sync();
        let inode = self.insert_file(file);
        for tree in [&mut self.live, &mut self.durable] {
            tree.dirs.insert(parent_dir(path).to_owned());
            tree.inode_by_path.insert(path.to_owned(), inode);
        }
        self.free_unreachable();
    }

    pub(super) fn insert_file(&mut self, file: File) -> u64 {
        self.last_inode += 1;
        self.files.insert(self.last_inode, file);
        self.last_inode
    }

    pub(super) fn apply_change(&mut self, change: Change) {
        self.live.apply(&change);
        self.unsynced_changes.push(change);
    }

    pub(super) fn sync_dir(&mut self, dir: &str) {
        let durable = &mut self.durable;
        self.unsynced_changes.retain(|change| {
            if change.parent_dir() != dir {
                return true;
            }
            durable.apply(change);
            false
        });
        self.free_unreachable();
    }

    /// Frees the files that nothing can reach. A file is kept if a process has it open, if it has a
    /// name, or if a crash could give it a name again.
    pub(super) fn free_unreachable(&mut self) {
        let reachable = self.reachable_inodes();
        self.files.retain(|inode, file| {
            0 < file.open_handle_count || reachable.binary_search(inode).is_ok()
        });
    }

    /// The inodes of the files that have a name, or may have one after a crash. The list is sorted
    /// and has no duplicates.
    pub(super) fn reachable_inodes(&self) -> Vec<u64> {
        let named_inodes =
            self.live.inode_by_path.values().chain(self.durable.inode_by_path.values()).copied();
        let mut inodes = Vec::from_iter(
            named_inodes.chain(self.unsynced_changes.iter().filter_map(Change::inode)),
        );
        inodes.sort_unstable();
        inodes.dedup();
        inodes
    }

    pub(super) fn digest(&self) -> u64 {
        let mut digest = XxHash64::with_seed(self.ops_digest);
        for (label, tree) in [("live", &self.live), ("durable", &self.durable)] {
            digest.write(label.as_bytes());
            for dir in &tree.dirs {
                digest.write(dir.as_bytes());
            }
            for (path, inode) in &tree.inode_by_path {
                digest.write(path.as_bytes());
                digest.write_u64(*inode);
            }
        }
        for (inode, file) in &self.files {
            for number in [*inode, file.live.len, file.durable_len] {
                digest.write_u64(number);
            }
            for (sector, bytes) in file.live.nonzero_sectors() {
                digest.write_u64(sector);
                digest.write(bytes);
            }
            for (sector, earlier_bytes) in file.dirty.iter().chain(file.sync_failed.iter()) {
                digest.write_u64(sector);
                digest.write(earlier_bytes.as_ref().map_or(&[], |bytes| &bytes[..]));
            }
            for (sector, bytes) in &file.overwritten_sectors {
                digest.write_u64(*sector);
                digest.write(&bytes[..]);
            }
        }
        digest.finish()
    }
}

impl Default for State {
    fn default() -> State {
        State::new(0)
    }
}

pub(super) fn disk_full_error() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "no space left on the disk")
}

/// The error that every call returns after its process has ended. No other error has this kind.
fn process_ended_error() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the process has ended")
}

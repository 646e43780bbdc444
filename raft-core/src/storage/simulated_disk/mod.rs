//! A disk in memory, for tests and simulation. A test can crash the disk at any time, and the disk
//! might then lose anything that was not made durable by `sync` and `sync_dir`.
//!
//! For file contents and for directory entries (*names*), the disk keeps two states: the *live*
//! state, which a process sees, and the durable state. The disk can crash with random data loss
//! ([`SimulatedDisk::crash`]). It can also return *crash images*: copies of itself in the states
//! that could result from a crash at this moment ([`SimulatedDisk::crash_images`]).
//!
//! The disk can stop after any operation, fail operations, block syncs, become full, and change
//! stored bytes. The same seed and the same calls give the same bytes. The disk uses no clock,
//! and waits only in a sync that a test blocks.
//!
//! The submodules:
//!
//! ```text
//! contents   bytes, and which of them are durable       crash     a random crash
//! tree       names, and which of them are durable       images    the disks a crash may leave
//! handle     the operations of a process                bit_rot   damage to stored bytes
//! state      the whole state of the disk                rng       the source of randomness
//! ```

mod bit_rot;
mod contents;
mod crash;
mod handle;
mod images;
pub mod rng;
mod state;
mod tree;

use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

pub use self::bit_rot::{BitRot, DamagedFile, FileEncoding, FileKind};
pub use self::contents::SECTOR_BYTES;
pub use self::crash::{Crash, CrashEffects};
pub use self::images::Unsynced;
use self::state::{Failure, State};
use self::tree::Tree;
use super::disk::Disk;

/// The disk. Clones refer to the same disk. When it is used directly as a [`Disk`], its operations
/// belong to the newest simulated process. [`SimulatedDisk::start_process`] returns a `Disk` that
/// is bound to one specific process.
#[derive(Clone, Default)]
pub struct SimulatedDisk {
    shared: Arc<Shared>,
    /// The simulated process that uses this handle; `None` stands for the newest process.
    process: Option<u64>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when a sync starts to wait, and when syncs are released.
    held_syncs_changed: Condvar,
}

/// The kinds of operations on a disk. Each can be made to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// `read_at` and `list`. They change nothing, so they are neither counted nor logged.
    Read,
    /// `create` and `link`.
    Create,
    /// `write_at` and `write_zeroes`.
    Write,
    /// `sync`, which makes a file's contents durable.
    Sync,
    /// `rename`.
    Rename,
    /// `remove`.
    Remove,
    /// `create_dir`.
    CreateDir,
    /// `sync_dir`.
    SyncDir,
}

/// A logged operation that changes the disk. Prints as `17 write wal/1.log 4096+512`: the number,
/// the kind, the path and, for a write, the offset and length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// The sequence number of the operation, counted from 1.
    pub number: u64,
    /// Its kind.
    pub kind: OpKind,
    /// The file or folder; for a rename the old name.
    pub path: Arc<str>,
    /// For a write: where it begins, in bytes.
    pub offset: u64,
    /// For a write: its length in bytes.
    pub bytes: u64,
}

impl SimulatedDisk {
    /// An empty disk whose random decisions all come from this seed. [`SimulatedDisk::default`] has
    /// seed 0.
    pub fn new(seed: u64) -> SimulatedDisk {
        SimulatedDisk::from_state(State::new(seed))
    }

    /// Starts a simulated process and returns its handle to the disk. The handle works until the
    /// next [`SimulatedDisk::crash`], [`SimulatedDisk::kill_processes`] or
    /// [`SimulatedDisk::wipe`]. From then on every call fails, also on open files, and the locks of
    /// the process are free. Several processes may run at once.
    pub fn start_process(&self) -> Arc<dyn Disk> {
        let mut state = self.state();
        state.newest_process += 1;
        let process = Some(state.newest_process);
        Arc::new(SimulatedDisk { shared: self.shared.clone(), process })
    }

    // Crashes, and the states in which they leave the disk.

    /// Ends the processes on this disk, and loses a random part of what is not durable.
    pub fn crash(&self, crash: Crash) -> CrashEffects {
        crash::crash(&mut self.state(), crash)
    }

    /// Ends the processes on this disk. The machine and its cache are not affected, so nothing is
    /// lost.
    pub fn kill_processes(&self) {
        self.state().kill_processes();
    }

    /// Removes everything, durably, and ends the processes on this disk. Faults that are planned
    /// for later operations stay planned.
    pub fn wipe(&self) {
        let mut state = self.state();
        state.unsynced_changes.clear();
        (state.live, state.durable) = (Tree::default(), Tree::default());
        state.kill_processes();
    }

    /// Everything that a crash could lose now, in a fixed order.
    pub fn unsynced(&self) -> Vec<Unsynced> {
        self.state().unsynced()
    }

    /// A copy of this disk after a crash that keeps only the unsynced items for which `survives`
    /// returns `true`. `survives` is called in the order of [`SimulatedDisk::unsynced`]. This disk
    /// does not change. The copy has no faults, locks or processes, and counts its operations from
    /// 1.
    pub fn crash_image(&self, survives: impl FnMut(&Unsynced) -> bool) -> SimulatedDisk {
        SimulatedDisk::from_state(self.state().crash_image(survives))
    }

    /// A copy of this disk after a crash that loses everything that is not durable.
    pub fn durable_image(&self) -> SimulatedDisk {
        self.crash_image(|_| false)
    }

    /// A copy of this disk after a crash that happens to lose nothing: everything in it is durable.
    pub fn image_with_all_changes(&self) -> SimulatedDisk {
        self.crash_image(|_| true)
    }

    /// Returns crash images for the different ways in which a crash could end now. Each image comes
    /// with the items of [`SimulatedDisk::unsynced`] that survived in it.
    ///
    /// If at most 8 items are unsynced, there is an image for every subset of them. With more
    /// items, only these cases are covered: one item survives, one item is lost, or the first few
    /// items survive.
    pub fn crash_images(&self) -> Vec<(Vec<Unsynced>, SimulatedDisk)> {
        self.state()
            .crash_images()
            .into_iter()
            .map(|(kept, state)| (kept, SimulatedDisk::from_state(state)))
            .collect()
    }

    // Faults.

    /// Lets the running processes carry out this many more operations that change the disk. After
    /// that every call fails, even a read, as if the machine had stopped. Passing `None` or ending
    /// the processes removes this limit.
    pub fn stop_after_ops(&self, operations: Option<u64>) {
        let mut state = self.state();
        (state.ops_left, state.has_hit_op_limit) = (operations, false);
    }

    /// Whether a call has failed because of [`SimulatedDisk::stop_after_ops`].
    pub fn has_stopped(&self) -> bool {
        self.state().has_hit_op_limit
    }

    /// Makes the `nth` operation of this kind from now on (1 is the next) fail once, with an
    /// input/output error and without effect. A crash in the meantime does not cancel this.
    ///
    /// After a failed sync the unsynced bytes can still be read, but no later sync writes them.
    /// Linux behaves like that.
    pub fn fail_nth(&self, kind: OpKind, nth: u64) {
        self.state().plan_fault(kind, Failure::IoError, nth);
    }

    /// Like [`SimulatedDisk::fail_nth`], with the error of a full disk. With thin provisioning or
    /// quotas, a real disk might report that error only when a file is synced.
    pub fn fail_nth_as_disk_full(&self, kind: OpKind, nth: u64) {
        self.state().plan_fault(kind, Failure::NoSpace, nth);
    }

    /// Like [`SimulatedDisk::fail_nth`], for a write that fails halfway: it writes a random number
    /// of sectors from the start of its data, and then fails.
    pub fn tear_nth_write(&self, nth: u64) {
        self.state().plan_fault(OpKind::Write, Failure::PartialWrite, nth);
    }

    /// Sets how many bytes are free; `None`: no limit. If a write needs more, the part that fits is
    /// written, and the write fails with `StorageFull`. When 0 bytes are free, creating a file, a
    /// name or a folder fails too. Removing files frees nothing, as if other programs took the
    /// space immediately.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        self.state().free_bytes = bytes;
    }

    /// Gives the disk a size: what its files take now, plus `free_bytes`. Unlike with
    /// [`SimulatedDisk::set_free_bytes`], removing a file frees its space, and the disk reports how
    /// much is free.
    pub fn resize(&self, free_bytes: u64) {
        let mut state = self.state();
        state.capacity_bytes = Some(state.used_bytes(|_| true).saturating_add(free_bytes));
    }

    /// Lets another program take the free inodes of the disk, and if it `keeps_taking`, also those
    /// that are freed later. Unless that `is_reported`, the disk shows it only by refusing files.
    #[doc(hidden)]
    pub fn take_inodes(&self, keeps_taking: bool, is_reported: bool) {
        let mut state = self.state();
        state.inode_limit = Some((if keeps_taking { 0 } else { state.used_inodes() }, is_reported));
    }

    /// Ends the effect of [`SimulatedDisk::take_inodes`].
    #[doc(hidden)]
    pub fn return_inodes(&self) {
        self.state().inode_limit = None;
    }

    /// Lets some files be created and grow even when the disk is full (see
    /// [`SimulatedDisk::set_free_bytes`]). `kind` selects these files:
    /// - `FileKind::Snapshot` exempts the snapshots.
    /// - `FileKind::Wal` and `FileKind::Meta` both exempt every file that is not a snapshot.
    /// - `None` exempts no file.
    pub fn exempt_from_space_limit(&self, kind: Option<FileKind>) {
        self.state().exempt_kind = kind;
    }

    /// From now on every sync of a file waits until [`SimulatedDisk::release_syncs`].
    pub fn hold_syncs(&self) {
        self.state().is_holding_syncs = true;
    }

    /// Ends the effect of [`SimulatedDisk::hold_syncs`]: waiting syncs continue.
    pub fn release_syncs(&self) {
        let mut state = self.state();
        state.is_holding_syncs = false;
        state.held_syncs.clear();
        self.shared.held_syncs_changed.notify_all();
    }

    /// Waits until [`SimulatedDisk::hold_syncs`] has blocked the sync of a file whose path ends
    /// with `path_suffix`.
    pub fn wait_for_held_sync(&self, path_suffix: &str) {
        let mut state = self.state();
        while !state.held_syncs.iter().any(|path| path.ends_with(path_suffix)) {
            state =
                self.shared.held_syncs_changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Cancels all planned faults, and removes the limit on free bytes. Damaged files stay damaged.
    pub fn clear_faults(&self) {
        let mut state = self.state();
        state.planned_faults.clear();
        state.free_bytes = None;
        state.exempt_kind = None;
    }

    // Changes from outside the simulated processes. They do not count as operations.

    /// Damages a random file of this kind, to test that the node notices. At its next start, the
    /// node must report the damage or recover without the file. Returns `None` if there is no
    /// suitable file.
    ///
    /// This method changes only durable names and bytes, and skips files that are already damaged.
    /// It never erases the last batch of records in the write-ahead log, because recovery could not
    /// distinguish an erased batch from one that was never written.
    pub fn damage_random_file(&self, rot: BitRot, kind: FileKind) -> Option<DamagedFile> {
        bit_rot::rot(&mut self.state(), rot, kind)
    }

    /// Tells the disk how to decode its files if a process encrypts them. This is needed because
    /// [`SimulatedDisk::damage_random_file`] has to read the write-ahead log.
    pub fn set_file_encoding(&self, encoding: FileEncoding) {
        self.state().file_encoding = encoding;
    }

    /// Makes the disk bypass its cache and allocate space when it is asked to, as on Linux.
    #[doc(hidden)]
    pub fn enable_direct_io(&self) {
        self.state().has_direct_io = true;
    }

    /// Makes the disk need free space even to overwrite, as Btrfs does.
    #[doc(hidden)]
    pub fn enable_copy_on_write(&self) {
        self.state().copies_on_write = true;
    }

    /// Whether such a disk has ever lacked the space for an overwrite.
    #[doc(hidden)]
    pub fn has_refused_overwrite(&self) -> bool {
        self.state().has_refused_overwrite
    }

    /// Makes the reads of these pages of a simulated file fail with `EIO`, and of no others.
    #[doc(hidden)]
    pub fn set_unreadable_pages(&self, path: &str, pages: impl IntoIterator<Item = u64>) {
        self.state().live_file(path).unreadable_pages = pages.into_iter().collect();
    }

    /// Creates a durable file, replacing any file with this name.
    pub fn put_file(&self, path: &str, contents: &[u8]) {
        self.state().put_durable_file(path, contents);
    }

    /// Changes bytes that are durable.
    ///
    /// # Panics
    ///
    /// When the file does not exist or is too short, or when the bytes are not durable.
    pub fn overwrite(&self, path: &str, offset: u64, bytes: &[u8]) {
        self.state().live_file(path).overwrite_durable(offset, bytes);
    }

    /// Flips one bit, counted from the start of the file. Panics like [`SimulatedDisk::overwrite`].
    pub fn flip_bit(&self, path: &str, bit: u64) {
        let mut state = self.state();
        let mut byte = [0];
        let file = state.live_file(path);
        file.live.read(bit / 8, &mut byte);
        file.overwrite_durable(bit / 8, &[byte[0] ^ 1 << (bit % 8)]);
    }

    /// Truncates a file, durably.
    pub fn truncate(&self, path: &str, len: u64) {
        self.state().live_file(path).truncate(len);
    }

    // Inspection.

    /// How many operations that change the disk were started, including those that were made to
    /// fail.
    pub fn op_count(&self) -> u64 {
        self.state().op_count
    }

    /// The newest operations, oldest first (at most 100).
    pub fn recent_ops(&self) -> Vec<Op> {
        self.state().recent_ops.iter().cloned().collect()
    }

    /// The paths of all files, sorted.
    pub fn paths(&self) -> Vec<String> {
        self.state().live.inode_by_path.keys().cloned().collect()
    }

    /// The files of this kind that are durable, undamaged and shorter than `shorter_than` bytes,
    /// sorted by path.
    pub fn intact_files(&self, kind: FileKind, shorter_than: u64) -> Vec<String> {
        bit_rot::intact_files(&self.state(), kind, shorter_than)
    }

    /// The contents of a file as a process sees them; `None` when it does not exist.
    pub fn contents(&self, path: &str) -> Option<Vec<u8>> {
        let state = self.state();
        let live = &state.files[state.live.inode_by_path.get(path)?].live;
        let mut bytes = vec![0; usize::try_from(live.len).expect("the file fits in memory")];
        live.read(0, &mut bytes);
        Some(bytes)
    }

    /// The number of files that have a name, and their total size in bytes.
    pub fn file_count_and_bytes(&self) -> (usize, u64) {
        let state = self.state();
        (state.live.inode_by_path.len(), state.used_bytes(|_| true))
    }

    /// A digest of all operations so far and of all contents, durable or not. Equal runs give equal
    /// digests.
    pub fn digest(&self) -> u64 {
        self.state().digest()
    }

    fn from_state(state: State) -> SimulatedDisk {
        SimulatedDisk {
            shared: Arc::new(Shared { state: Mutex::new(state), ..Shared::default() }),
            process: None,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Ignore poisoning. If a test panics while it holds the lock, dropping its open files takes
        // the lock again. A second panic would abort the process and hide the first message.
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            OpKind::Read => "read",
            OpKind::Create => "create",
            OpKind::Write => "write",
            OpKind::Sync => "sync",
            OpKind::Rename => "rename",
            OpKind::Remove => "remove",
            OpKind::CreateDir => "create-dir",
            OpKind::SyncDir => "sync-dir",
        };
        write!(f, "{} {kind} {}", self.number, self.path)?;
        match self.kind {
            OpKind::Write => write!(f, " {}+{}", self.offset, self.bytes),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_without_name_or_handle_are_freed() {
        let disk = SimulatedDisk::default();
        disk.put_file("a", &[1; 512]);
        let open_file = disk.open("a").unwrap();
        disk.remove("a").unwrap();
        disk.sync_dir("").unwrap();
        open_file.read_at(0, &mut [0; 512]).unwrap();
        assert_eq!(disk.state().files.len(), 1);
        drop(open_file);
        assert!(disk.state().files.is_empty());
    }
}

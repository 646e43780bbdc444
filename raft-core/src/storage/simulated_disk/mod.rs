//! A disk in memory, for tests and simulation. A test can crash the disk at any time, and the disk
//! might then lose anything that was not made durable by `sync` and `sync_dir`.
//!
//! For file contents and for directory entries (*names*) it keeps two states: what a process sees,
//! and what is durable. It can crash with random data loss ([`SimulatedDisk::crash`]), or return
//! copies of itself in the states that could result from a crash at this moment
//! ([`SimulatedDisk::crash_images`]). It can stop after any operation, fail operations, block
//! syncs, become full, and change stored bytes. The same seed and the same calls give the same
//! bytes. It uses no clock, and waits only in a sync that a test blocks.
//!
//! ```text
//! contents   bytes, and which of them are durable       crash    a random crash
//! names      names, and which of them are durable       images   the disks a crash may leave
//! handle     the operations of a process                rot      stored bytes that change
//! state      the whole state of the disk                rng      the source of randomness
//! ```

mod contents;
mod crash;
mod handle;
mod images;
mod names;
pub mod rng;
mod rot;
mod state;

use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

pub use self::contents::SECTOR_BYTES;
pub use self::crash::{Crash, CrashEffects};
pub use self::images::Unsynced;
use self::names::Tree;
pub use self::rot::{DamagedFile, FileEncoding, FileKind, Rot};
use self::state::{Failure, State};
use super::disk::Disk;

/// The disk. Clones refer to the same disk. When it is used directly as a [`Disk`], its operations
/// belong to the newest simulated process. [`SimulatedDisk::handle`] returns a `Disk` that is bound
/// to one specific process.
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
    changed: Condvar,
}

/// The kinds of operations on a disk. Each can be made to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// `read_at` and `list`. They change nothing, so they are neither counted nor logged.
    Read,
    /// `create`, which creates a file.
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

/// An operation that changes the disk, as it is logged. Prints as `17 write wal/1.log 4096+512`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Op {
    /// Counts from 1.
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
        SimulatedDisk::with(State::new(seed))
    }

    /// Starts a simulated process and returns its handle to the disk. The handle works until the
    /// next [`SimulatedDisk::crash`], [`SimulatedDisk::end_processes`] or [`SimulatedDisk::wipe`].
    /// From then on every call fails, also on open files, and the locks of the process are free.
    /// Several processes may run at once.
    pub fn handle(&self) -> Arc<dyn Disk> {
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
    pub fn end_processes(&self) {
        self.state().end_processes();
    }

    /// Removes everything, durably, and ends the processes on this disk. Faults that are planned
    /// for later operations stay planned.
    pub fn wipe(&self) {
        let mut state = self.state();
        state.unsynced_changes.clear();
        (state.live, state.durable) = (Tree::default(), Tree::default());
        state.end_processes();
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
        SimulatedDisk::with(self.state().image(survives))
    }

    /// A copy of this disk after a crash that loses everything that is not durable.
    pub fn durable_image(&self) -> SimulatedDisk {
        self.crash_image(|_| false)
    }

    /// A copy of this disk after a crash that happens to lose nothing: everything in it is durable.
    pub fn image_with_all_changes(&self) -> SimulatedDisk {
        self.crash_image(|_| true)
    }

    /// The disks that a crash could leave now, each with the items of [`SimulatedDisk::unsynced`]
    /// that survived. With at most 8 items there is one disk for each subset of them. With more
    /// items, the disks are those in which exactly one item survives, exactly one item is lost, or
    /// a prefix of the items survives.
    pub fn crash_images(&self) -> Vec<(Vec<Unsynced>, SimulatedDisk)> {
        self.state()
            .images()
            .into_iter()
            .map(|(kept, state)| (kept, SimulatedDisk::with(state)))
            .collect()
    }

    // Faults.

    /// The running processes may carry out this many more operations that change the disk. After
    /// that every call fails, even to read, as if the machine had stopped. Passing `None` or ending
    /// the processes removes this limit.
    pub fn stop_after_ops(&self, operations: Option<u64>) {
        let mut state = self.state();
        (state.ops_left, state.has_stopped) = (operations, false);
    }

    /// Whether a call has failed because of [`SimulatedDisk::stop_after_ops`].
    pub fn has_stopped(&self) -> bool {
        self.state().has_stopped
    }

    /// Makes the `nth` operation of this kind from now on (1 is the next) fail once, with an
    /// input/output error and without effect. A crash in the meantime does not cancel this.
    ///
    /// After a failed sync the unsynced bytes can still be read, but no later sync writes them.
    /// Linux behaves like that.
    pub fn fail_nth(&self, kind: OpKind, nth: u64) {
        self.state().plan_fault(kind, Failure::Error, nth);
    }

    /// Like [`SimulatedDisk::fail_nth`], with the error of a full disk. With thin provisioning or
    /// quotas, a real disk might report that error only when a file is synced.
    pub fn fail_nth_as_disk_full(&self, kind: OpKind, nth: u64) {
        self.state().plan_fault(kind, Failure::NoSpace, nth);
    }

    /// Like [`SimulatedDisk::fail_nth`], for a write that fails halfway: a random number of its
    /// first sectors are written.
    pub fn tear_nth_write(&self, nth: u64) {
        self.state().plan_fault(OpKind::Write, Failure::Partial, nth);
    }

    /// Sets how many bytes are free; `None`: no limit. If a write needs more, the part that fits is
    /// written, and the write fails with `StorageFull`. With no byte left, no file, name or folder
    /// can be created either. Removing files frees nothing, as if other programs used the space at
    /// once.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        self.state().free_bytes = bytes;
    }

    /// Lets some files be created and grow even when the disk is full (see
    /// [`SimulatedDisk::set_free_bytes`]). `FileKind::Snapshot` exempts snapshots; any other kind
    /// exempts all files except snapshots.
    pub fn exempt_from_space_limit(&self, kind: Option<FileKind>) {
        self.state().exempt_kind = kind;
    }

    /// From now on every sync of a file waits until [`SimulatedDisk::release_syncs`].
    pub fn hold_syncs(&self) {
        self.state().hold_syncs = true;
    }

    /// Ends the effect of [`SimulatedDisk::hold_syncs`]: waiting syncs continue.
    pub fn release_syncs(&self) {
        let mut state = self.state();
        state.hold_syncs = false;
        state.held_syncs.clear();
        self.shared.changed.notify_all();
    }

    /// Waits until [`SimulatedDisk::hold_syncs`] has blocked the sync of a file whose path ends
    /// with `path_end`.
    pub fn wait_for_held_sync(&self, path_end: &str) {
        let mut state = self.state();
        while !state.held_syncs.iter().any(|path| path.ends_with(path_end)) {
            state = self.shared.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Cancels all planned faults, and removes the limit on free bytes. Damaged files stay damaged.
    pub fn heal(&self) {
        let mut state = self.state();
        state.planned_faults.clear();
        state.free_bytes = None;
        state.exempt_kind = None;
    }

    // Changes from outside the simulated processes. They do not count as operations.

    /// Damages a random file of this kind. At its next start the node must report the damage, or
    /// recover without the file. Returns `None` if there is no suitable file. Only durable names
    /// and bytes are changed, and never in a file that is damaged already. The last batch of the
    /// log is never erased, because recovery could not distinguish that from a batch that was never
    /// written.
    pub fn rot(&self, rot: Rot, kind: FileKind) -> Option<DamagedFile> {
        rot::rot(&mut self.state(), rot, kind)
    }

    /// Tells the disk how to decode its files if a process encrypts them. This is needed because
    /// [`SimulatedDisk::rot`] has to read the log.
    pub fn set_file_encoding(&self, encoding: FileEncoding) {
        self.state().file_encoding = encoding;
    }

    /// Creates a durable file, replacing any file with this name.
    pub fn put(&self, path: &str, contents: &[u8]) {
        self.state().put(path, contents);
    }

    /// Changes bytes that are durable.
    ///
    /// # Panics
    ///
    /// When the file does not exist or is too short, or when the bytes are not durable.
    pub fn overwrite(&self, path: &str, offset: u64, bytes: &[u8]) {
        self.state().live_file(path).overwrite(offset, bytes);
    }

    /// Flips one bit, counted from the start of the file. Panics like [`SimulatedDisk::overwrite`].
    pub fn flip_bit(&self, path: &str, bit: u64) {
        let mut state = self.state();
        let mut byte = [0];
        let file = state.live_file(path);
        file.live.read(bit / 8, &mut byte);
        file.overwrite(bit / 8, &[byte[0] ^ 1 << (bit % 8)]);
    }

    /// Truncates a file, durably.
    pub fn cut(&self, path: &str, len: u64) {
        self.state().live_file(path).cut(len);
    }

    // Inspection.

    /// How many operations that change the disk were started, including those that were made to
    /// fail.
    pub fn ops(&self) -> u64 {
        self.state().ops
    }

    /// The newest operations, oldest first (at most 100).
    pub fn log(&self) -> Vec<Op> {
        self.state().log.iter().cloned().collect()
    }

    /// The paths of all files, sorted.
    pub fn paths(&self) -> Vec<String> {
        self.state().live.names.keys().cloned().collect()
    }

    /// The files of this kind that are durable, undamaged and shorter than `shorter_than`. Sorted.
    pub fn intact_files(&self, kind: FileKind, shorter_than: u64) -> Vec<String> {
        rot::intact_files(&self.state(), kind, shorter_than)
    }

    /// The contents of a file as a process sees them; `None` when it does not exist.
    pub fn contents(&self, path: &str) -> Option<Vec<u8>> {
        let state = self.state();
        let live = &state.files[state.live.names.get(path)?].live;
        let mut bytes = vec![0; usize::try_from(live.len).expect("the file fits in memory")];
        live.read(0, &mut bytes);
        Some(bytes)
    }

    /// The number of files that have a name, and their total size in bytes.
    pub fn used(&self) -> (usize, u64) {
        let state = self.state();
        let names = &state.live.names;
        (names.len(), names.values().map(|inode| state.files[inode].live.len).sum())
    }

    /// A digest of all operations so far and of all contents, durable or not. Equal runs give equal
    /// digests.
    pub fn digest(&self) -> u64 {
        self.state().digest()
    }

    fn with(state: State) -> SimulatedDisk {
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
        disk.put("a", &[1; 512]);
        let open_file = disk.open("a").unwrap();
        disk.remove("a").unwrap();
        disk.sync_dir("").unwrap();
        open_file.read_at(0, &mut [0; 512]).unwrap();
        assert_eq!(disk.state().files.len(), 1);
        drop(open_file);
        assert!(disk.state().files.is_empty());
    }
}

//! For the other crates of this workspace. Nothing here is offered to programs, and any release may
//! change or remove it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

pub use crate::bootstrap::option_names::FLAGS_WITH_TLS;
pub use crate::deadlines::Deadlines;
use crate::integrity::Findings;
pub use crate::node::first_state::{keep_first_state, persist_decision_with_state};
pub use crate::node::prometheus::MetricsWriter;
pub use crate::node::recover::{form_from_backup, packs_for_backup};
pub use crate::node::sources::{Exclusion, Sources};
pub use crate::node::survivors::{Merge, Survivors};
use crate::node::{Handle, OpenedNode};
use crate::repair::Source;
pub use crate::repair::witness::Witness;
pub use crate::replica::lag::Lag;
pub use crate::replica::leadership::{SETTLE_TIME, SlowNode};
pub use crate::replica::requests::ReadKind;
pub use crate::replica::setup::Setup;
pub use crate::replica::state_calls::STALL_TIMEOUT;
pub use crate::replica::state_job::StateJob;
pub use crate::replica::submit::{Batch, BatchResult, Retry, SubmissionId, Submissions, Update};
use crate::space::DiskUsage;
pub use crate::space::shortage::Shortage;
use crate::state_machine::{Malformed, SnapshotSource, StateMachine};
pub use crate::storage::disk::volume::is_volume;
use crate::storage::disk::{Disk, FileDisk};
use crate::storage::error::StorageError;
pub use crate::storage::first_file::FILE as FIRST_STATE_FILE;
use crate::storage::meta::{KEY_FILE, META_FILE};
pub use crate::storage::ownership::is_wrong_place;
use crate::storage::packs::PACK_DIR;
pub use crate::storage::presence::check_presence;
use crate::storage::simulated_disk::SimulatedDisk;
use crate::storage::snapshot::SNAPSHOT_DIR;
use crate::storage::trust::{ACKED_FILE, DISTRUSTED_FILE};
use crate::storage::{WAL_DIR, founding, salvage, types_file};
pub use crate::typed::shape::StoredTypes;
use crate::values::{ValueId, ValueStore, lock};

/// The files that move with a node's data, its identity first. The lock and the list of volumes stay.
pub const DATA_FILES: [&str; 6] =
    [META_FILE, KEY_FILE, founding::FILE, types_file::FILE, ACKED_FILE, DISTRUSTED_FILE];

/// The folders of a data directory.
pub const DATA_FOLDERS: [&str; 3] = [WAL_DIR, SNAPSHOT_DIR, PACK_DIR];

/// Why the last lookup of `host:port` has failed, if it has.
pub fn lookup_failure(address: &str) -> Option<String> {
    crate::transport::names::last_failure(address)
}

/// Lets the passes of the node call its state machine, which must never block. That spares each
/// request a change of threads.
pub fn call_state_in_passes(node: &mut OpenedNode) {
    node.is_state_called_in_passes = true;
}

/// Spares a program whose state is empty at every start the snapshot of its first state.
pub fn begin_empty(node: &mut OpenedNode) {
    node.has_first_state = false;
}

/// Keeps a node from standing for election, from its start until [`stand_aside`] ends that.
pub fn begin_aside(node: &mut OpenedNode) {
    node.stands_aside = true;
}

/// See [`Replica::stand_aside`](crate::replica::Replica::stand_aside).
pub fn stand_aside<S: StateMachine>(node: &Handle<S>, stands_aside: bool) {
    node.shared.stands_aside.store(stands_aside, Ordering::Relaxed);
}

/// The damage of a node, and its background tasks that fail.
pub fn findings<S: StateMachine>(node: &Handle<S>) -> &Findings {
    &node.shared.findings
}

/// Tells a node that it is about to be stopped, so that it does not ask for the lead.
pub fn announce_stop<S: StateMachine>(node: &Handle<S>) {
    node.shared.is_stop_announced.store(true, Ordering::Relaxed);
}

/// The voters that are slow, as far as this node knows. A learner knows none.
pub fn slow_nodes<S: StateMachine>(node: &Handle<S>) -> Vec<SlowNode> {
    lock(&node.shared.slow_nodes).clone()
}

/// How far the node is behind.
pub fn lag<S: StateMachine>(node: &Handle<S>) -> Lag {
    *lock(&node.shared.lag)
}

/// For how long the log has been waiting for the disk.
pub fn disk_wait<S: StateMachine>(node: &Handle<S>) -> Duration {
    lock(&node.shared.wal_busy_since).map_or(Duration::ZERO, |since| node.now().since(since))
}

/// Looks for deleted files now, as the node does every second. Waits for the disk.
pub fn check_files<S: StateMachine>(node: &Handle<S>) {
    node.shared.check_presence();
}

/// Whether the log in memory admits only commands that free space, because snapshots fail.
pub fn is_log_full(usage: &DiskUsage) -> bool {
    usage.demand.log_priority_min.is_some()
}

/// What the disk of a node lacks, if it is not free space.
pub fn shortage<S: StateMachine>(node: &Handle<S>) -> Option<Shortage> {
    node.space_gauge().lock().shortage
}

/// The error for a file or folder that could not be created. It names what the disk lacks.
pub fn creation_error(disk: &dyn Disk, path: &str, error: std::io::Error) -> StorageError {
    disk.error_mapper("create", path)(error)
}

/// Opens a data directory, and creates it if need be.
pub fn open_file_disk(dir: &std::path::Path) -> Result<FileDisk, StorageError> {
    FileDisk::open_or_explain(dir)
}

/// The next piece, or whatever is wrong with the source.
pub fn next_valid_piece(source: &mut dyn SnapshotSource) -> Result<Option<Bytes>, Malformed> {
    crate::state_machine::next_valid_piece(source)
}

/// How many bytes of a reference's values are in memory, because they wait for a pack.
pub fn unpacked_bytes(store: &ValueStore, reference: &[u8]) -> u64 {
    let table = store.table();
    let unpacked = ValueId::list(reference).filter(|id| table.unpacked.contains_key(id));
    unpacked.map(|id| id.length() as u64).sum()
}

/// Tells a store which values a command may add, so that the log can replace a damaged one.
pub fn set_values_of_command(
    store: &ValueStore,
    values_of: impl Fn(&Bytes) -> Vec<Bytes> + Send + Sync + 'static,
) {
    store.sources().values_of_command = Some(Arc::new(values_of));
}

/// Lets segments of the log become packs. Call it once the level rules out that an older program opens
/// the directory.
pub fn allow_linked_segments(store: &ValueStore) {
    store.allow_links();
}

/// Whether [`allow_linked_segments`] was called.
pub fn may_link_segments(store: &ValueStore) -> bool {
    store.may_link()
}

/// Asks the disk for the first of these values, without waiting for it. Returns for how many.
pub fn prefetch_values(store: &ValueStore, ids: &[ValueId]) -> usize {
    store.prefetch(ids)
}

/// Whether a value is known to be damaged or missing. Reads no file.
pub fn is_value_wanted(store: &ValueStore, id: ValueId) -> bool {
    store.table().wanted.contains(&id)
}

/// Lets a store take the values that no peer has from the directory that its node replaces.
pub fn set_replaced_dir(store: &ValueStore, disk: Arc<dyn Disk>) {
    let packs = Source::new(Arc::clone(&disk));
    store.set_last_resort(move |id| packs.value(id));
    store.sources().search_other_log = Some(Arc::new(move |store| {
        salvage::owner_of(&disk).inspect(|owner| salvage::supply_values(&*disk, *owner, store));
    }));
}

/// Makes a simulated disk bypass its cache and allocate space when it is asked to, as on Linux.
pub fn enable_direct_io(disk: &SimulatedDisk) {
    disk.enable_direct_io();
}

/// Lets another program take the free inodes of a simulated disk, and if it `keeps_taking`, also those
/// that are freed later. Unless that `is_reported`, the disk shows it only by refusing files.
pub fn take_inodes(disk: &SimulatedDisk, keeps_taking: bool, is_reported: bool) {
    disk.take_inodes(keeps_taking, is_reported);
}

/// Ends the effect of [`take_inodes`].
pub fn return_inodes(disk: &SimulatedDisk) {
    disk.return_inodes();
}

/// Makes a simulated disk need free space even to overwrite, as Btrfs does.
pub fn enable_copy_on_write(disk: &SimulatedDisk) {
    disk.enable_copy_on_write();
}

/// Whether such a disk has ever lacked the space for an overwrite.
pub fn has_refused_overwrite(disk: &SimulatedDisk) -> bool {
    disk.has_refused_overwrite()
}

/// Makes the reads of these pages of a simulated file fail with `EIO`, and of no others.
pub fn set_unreadable_pages(
    disk: &SimulatedDisk,
    path: &str,
    pages: impl IntoIterator<Item = u64>,
) {
    disk.set_unreadable_pages(path, pages);
}

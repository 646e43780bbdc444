//! For the other crates of this workspace. Nothing here is offered to programs, and any release may
//! change or remove it.

use std::sync::Arc;

pub use crate::bootstrap::option_names::FLAGS_WITH_TLS;
pub use crate::deadlines::Deadlines;
use crate::integrity::Findings;
pub use crate::integrity::{Acknowledged, Notice};
pub use crate::log_writer::{LogWriter, SnapshotFileReader};
pub use crate::node::first_state::{keep_first_state, persist_decision_with_state};
pub use crate::node::prometheus::MetricsWriter;
pub use crate::node::recover::{form_from_backup, packs_for_backup};
pub use crate::node::sources::Sources;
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
pub use crate::space::shortage::Shortage;
pub use crate::space::{DiskReport, DiskUsage};
use crate::state_machine::StateMachine;
pub use crate::storage::disk::volume::is_volume;
use crate::storage::disk::{Disk, FileDisk};
use crate::storage::error::StorageError;
pub use crate::storage::first_file::FILE as FIRST_STATE_FILE;
use crate::storage::meta::{KEY_FILE, META_FILE};
pub use crate::storage::ownership::is_wrong_place;
use crate::storage::packs::PACK_DIR;
pub use crate::storage::presence::check_presence;
use crate::storage::snapshot::SNAPSHOT_DIR;
pub use crate::storage::snapshot::{
    FileOwner, ManifestDecoder, PAGE_BYTES, ReceiveError, SnapshotStore, SnapshotWriter,
};
pub use crate::storage::stop_mark::PREFIX as STOP_MARK_PREFIX;
use crate::storage::trust::{ACKED_FILE, DISTRUSTED_FILE};
use crate::storage::{WAL_DIR, founding, salvage, types_file};
pub use crate::transport::socket_monitor::SocketMonitor;
pub use crate::transport::stalls::{SocketState, StallDetector};
pub use crate::typed::shape::StoredTypes;
pub use crate::value_job::ValueJob;
use crate::values::ValueStore;

pub mod bootstrap {
    pub use crate::bootstrap::*;
}

pub mod repair {
    pub use crate::repair::*;
}

pub mod packs {
    pub use crate::storage::packs::*;
}

pub mod trust {
    pub use crate::storage::trust::*;
}

pub mod buffer {
    pub use crate::buffer::*;
}

pub mod invariants {
    pub use crate::consensus::invariants::*;
}

pub mod format {
    pub use crate::storage::format::*;
}

/// The files that move with a node's data, its identity first. The lock and the list of volumes stay.
pub const DATA_FILES: [&str; 6] =
    [META_FILE, KEY_FILE, founding::FILE, types_file::FILE, ACKED_FILE, DISTRUSTED_FILE];

/// The folders of a data directory.
pub const DATA_FOLDERS: [&str; 3] = [WAL_DIR, SNAPSHOT_DIR, PACK_DIR];

/// Lets the passes of the node call its state machine, which must never block. That spares each
/// request a change of threads.
pub fn call_state_in_passes(node: &mut OpenedNode) {
    node.is_state_called_in_passes = true;
}

/// Spares a program whose state is empty at every start the snapshot of its first state.
pub fn begin_empty(node: &mut OpenedNode) {
    node.has_first_state = false;
}

/// Keeps a node from standing for election, from its start until [`Handle::stand_aside`] ends that.
pub fn begin_aside(node: &mut OpenedNode) {
    node.stands_aside = true;
}

/// The damage of a node, and its background tasks that fail.
pub fn findings<S: StateMachine>(node: &Handle<S>) -> &Findings {
    &node.shared.findings
}

/// Looks for deleted files now, as the node does every second. Waits for the disk.
pub fn check_files<S: StateMachine>(node: &Handle<S>) {
    node.shared.check_presence();
}

/// Opens a data directory, and creates it if need be.
pub fn open_file_disk(dir: &std::path::Path) -> Result<FileDisk, StorageError> {
    FileDisk::open_or_explain(dir)
}

/// Lets a store take the values that no peer has from the directory that its node replaces.
pub fn set_replaced_dir(store: &ValueStore, disk: Arc<dyn Disk>) {
    let packs = Source::new(Arc::clone(&disk));
    store.set_last_resort(move |id| packs.value(id));
    store.sources().search_other_log = Some(Arc::new(move |store| {
        salvage::owner_of(&disk).inspect(|owner| salvage::supply_values(&*disk, *owner, store));
    }));
}

//! For the other crates of this workspace. Nothing here is offered to programs, and any release may
//! change or remove it.

use bytes::Bytes;
use raft_core::membership::Membership;
use raft_core::space::DiskUsage;
use raft_core::types::NodeId;

use crate::admin::members::will_become_voter;
pub use crate::admin::roster::Roster;
pub use crate::admin::token_gate::TokenGate;
pub use crate::backup::keys::{BackupKey, BackupKeys, read_backup_info};
use crate::backup::set::MANIFEST_START;
use crate::backup::{BackupEncoder, BackupInfo, FORMAT_VERSION, MAGIC};
pub use crate::call::admission::Admission;
pub use crate::call::kind::needs_upload;
pub use crate::call::read::failure_of_loading;
pub use crate::call::readiness::{Purpose, Readiness};
pub use crate::call::relay::needs_current_store;
pub use crate::call::view::{Changes, LeasesOfOwner, View, Viewer, barrier};
pub use crate::request::Unready;

use crate::key_range::KeyRange;
pub use crate::reference::ResultOf;
use crate::request::Failure;
pub use crate::sharding::scatter::{
    ListStep, Listing, PageRequest, Position, RangeDelete, deleted_count_and_revision,
    has_whole_range, judge_page, list_at_owner, page_of, page_of_owner, pause_before_restart,
    several_clusters, whole_or_refused,
};
pub use crate::shared_limit::SharedLimit;
use crate::store::Store;
pub use crate::store::command::is_permanent;
pub use crate::store::comparison::Comparison;
pub use crate::store::entry::Entry;
use crate::store::files::Layout;
pub use crate::store::files::copies::replace_copies;
pub use crate::store::moves::leases::leases_blocking;
pub use crate::store::moves::preview::planned_loads;
pub use crate::store::restored::DataOrigin;
use crate::store::shared::SharedStore;
pub use crate::upload::streamed::{can_stream, pause_before_resending};
pub use crate::upload::turns::{Turns, Upload, UploadStep};
pub use crate::watch::batching::Batching;
pub use crate::watch::registry::{WatchDispatcher, WatchRegistration, Watches, gets_changes};
pub use crate::watch::subscription::*;

/// Whether a member is on its way to a vote. That lasts until the joint membership which adds it has ended.
pub fn awaits_vote(committed: &Membership, id: NodeId) -> bool {
    let is_incoming =
        committed.is_joint() && committed.is_voter(id) && !committed.outgoing().contains(&id);
    is_incoming || will_become_voter(committed, id)
}

/// The next bytes of a backup. May wait for the disk, and can be called again after an error.
pub fn next_backup_piece(encoder: &mut BackupEncoder) -> Result<Option<Bytes>, Failure> {
    crate::backup::next_piece_or_failure(encoder)
}

/// Whether a file begins like a backup, or like the manifest of a set.
pub fn is_backup(head: &[u8]) -> bool {
    head.starts_with(MAGIC) || head.starts_with(MANIFEST_START.as_bytes())
}

/// The level of the store in a verified backup.
pub fn level_of_backup(info: &BackupInfo) -> u32 {
    info.format - FORMAT_VERSION
}

/// Below this level, a key can begin or cease to expire without an event.
pub const EXPIRY_EVENT_LEVEL: u32 = crate::store::level::EXPIRY_EVENT_LEVEL;

/// Whether a cluster has ever had a key or a slot.
pub fn has_history(store: &SharedStore) -> bool {
    store.with_store(Store::has_history)
}

/// The first key whose value is known to be damaged. Visits all keys, and reads no file.
pub fn first_damaged_key(store: &Store) -> Option<Bytes> {
    store.first_damaged_key()
}

/// Parses the id of a lease: decimal, or hexadecimal as etcdctl prints it, with 16 digits. Sixteen
/// decimal digits are hexadecimal only if the first one is 0.
pub fn parse_lease_id(text: &str) -> Result<u64, String> {
    let is_hex = text.contains(|it: char| it.is_ascii_alphabetic())
        || (text.len() == 16 && text.starts_with('0'));
    let digits = text.strip_prefix("0x").unwrap_or(text);
    let id = u64::from_str_radix(digits, if is_hex { 16 } else { 10 }).ok();
    // A short word such as `add` is more likely a mistake than an id.
    id.filter(|_| !text.starts_with('+') && (!is_hex || 12 <= text.len() || digits != text))
        .ok_or_else(|| format!("`{text}` is not a lease id, such as 7 or 694d5765fc71500b"))
}

/// For a simulation whose cluster has, or will have, another layout than the standard one.
pub fn expect_layout(store: &SharedStore, layout: Layout) {
    layout.explain_log_to(store.values());
}

/// The life of the shard map, and who belongs to a store.
pub mod sharding {
    pub use crate::admin::map_changer::*;
    pub use crate::sharding::gate::*;
    pub use crate::sharding::lease_ids::*;
    pub use crate::sharding::map_sync::*;
    pub use crate::sharding::steps::*;
    pub use crate::store::map_order::*;
    pub use crate::store::place::{Place, Seat};
    pub use crate::store::store_id::StoreId;
}

/// `kv carp attach`.
pub mod attach {
    pub use crate::sharding::attach::*;
}

/// One watch of several clusters.
pub mod merger {
    pub use crate::watch::merger::*;
    pub use crate::watch::notice::*;
    pub use crate::watch::position::*;
}

/// How many changes get past a quota.
pub mod room {
    pub use crate::call::room::*;
}

/// Whether a cluster may serve.
pub mod serving {
    pub use crate::sharding::serving::*;
}

/// Users, roles and tokens.
pub mod rights {
    pub use crate::call::entrance::*;
    pub use crate::call::rights::*;
    pub use crate::rights::*;
    pub use crate::store::prefix_usage::{PrefixQuota, prefix_quotas};
    pub use crate::store::rights::{
        awaits_rights, has_own_quotas, import_rights, renew_rights, with_rights,
    };
    pub use crate::text::tokens::*;
}

/// What recent revisions have changed, and how to take one back.
pub mod history {
    pub use crate::revision_times::{LeaderContact, RevisionTimes};
    pub use crate::store::revisions::{Summary, summarize};
    pub use crate::store::undo::{
        DepartedKey, Obstacle, Reversal, UndoPlan, UndoScope, UntouchedKeys, batch_request,
    };
}

/// The number of keys in a range, and the size of these keys and their values. The first call visits all
/// keys of the store.
pub fn size_of_range(store: &Store, range: &KeyRange) -> (u64, u64) {
    crate::store::folders::size_of_range(store, range)
}

/// What takes the room of a store, and who.
pub mod owners {
    pub use crate::quota::holds::release_abandoned_room;
    pub use crate::quota::report::*;
    pub use crate::store::owners::{lease_counts, owner_name, owner_of_lease};
}

/// The queue of a lock or an election.
pub mod lock {
    pub use crate::lock::*;
}

/// Cancels the readers that keep too much of this disk from being freed. Call it regularly.
pub fn limit_pinned_files(store: &SharedStore, disk: &DiskUsage) {
    store.pins().limit_files(&store.view(), disk);
}

/// About how much of the files only readers keep alive.
pub fn pinned_file_bytes(store: &SharedStore) -> u64 {
    store.pins().file_bytes()
}

/// About how much memory the history takes, without its values in files.
pub fn history_memory_bytes(store: &SharedStore) -> u64 {
    store.with_store(Store::history_memory_bytes)
}

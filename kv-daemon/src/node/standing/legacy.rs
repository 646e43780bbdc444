//! What a node does before it starts on a directory of release ac9c422. The formats are in
//! `kv_service::store::legacy`.

use bytes::Bytes;
use kv_service::store::legacy::{MapState, is_command, is_snapshot};
use kv_service::store::shared::SharedStore;
use raft_core::node::OpenedNode;
use raft_core::state_machine::StateMachine;
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::types::{Entry, Index, LogPosition, Payload};

/// An empty file that marks a directory which has held data of ac9c422. After two snapshots,
/// nothing else shows that.
pub const ORIGIN_FILE: &str = "FROM-ac9c422";

/// Finds out what became of a shard map of ac9c422, before the node votes or appends anything.
pub fn map_state(opened: &OpenedNode) -> Result<MapState, StorageError> {
    let (log, mut reader) = opened.stored_state()?;
    let snapshot_index = log.snapshot.as_ref().map_or(Index::ZERO, |it| it.position.index);
    let entries = log.entries.iter().filter(|entry| snapshot_index < entry.index());
    let commands: Vec<&Bytes> = entries
        .filter_map(|entry| match &entry.payload {
            Payload::Command(command) => Some(command),
            Payload::Noop | Payload::Membership(_) => None,
        })
        .collect();
    let mut read_result = Ok(());
    let pieces = std::iter::from_fn(|| {
        reader.as_mut()?.next_piece().map_err(|error| read_result = Err(error)).ok()?
    });
    // If the store refuses the data here, it does so again when the node starts, and says why.
    let state = MapState::of(pieces, &commands).unwrap_or(MapState::Settled);
    if state == MapState::Dropped {
        log::warn!(
            "this cluster had a shard map in release ac9c422, but release 21019b6f lost that map \
             and then accepted writes for all slots. These writes are kept, and the cluster has no \
             map. The other clusters of that map may have other values for the same keys: compare \
             them with kv export"
        );
    }
    read_result.map(|()| state)
}

/// Whether the directory holds data of ac9c422, or once did. Records that for later starts.
pub fn record_origin(opened: &OpenedNode, disk: &dyn Disk) -> Result<bool, StorageError> {
    if disk.open(ORIGIN_FILE).is_ok() {
        return Ok(true);
    }
    let (log, reader) = opened.stored_state()?;
    let first_piece = reader.map(|mut reader| reader.next_piece()).transpose()?.flatten();
    let is_old = |entry: &Entry| matches!(&entry.payload, Payload::Command(it) if is_command(it));
    if !first_piece.is_some_and(|piece| is_snapshot(&piece)) && !log.entries.iter().any(is_old) {
        return Ok(false);
    }
    let created = disk.create(ORIGIN_FILE).and_then(|_| disk.sync_dir(""));
    created.map_err(disk.error_mapper("create", ORIGIN_FILE))?;
    Ok(true)
}

/// Why a directory cannot be used in which `slot_count` slots were arriving.
pub fn slots_arriving_message(slot_count: usize) -> String {
    format!(
        "an older program (release ac9c422) was stopped while {slot_count} slots were arriving at \
         this cluster, and only that program can finish the change. The data is intact. Stop all \
         clusters, start ac9c422 again on the copies made before the upgrade, wait until kv carp \
         stats shows no slots coming, and upgrade then. Never start it on a directory with which the \
         new program has served, and save the writes since the upgrade with kv export first. If the \
         former owner keeps the slots because they hold keys, apply a map that gives them back. If \
         the other nodes of this cluster already serve with the new version, this node was merely \
         behind: move its data directory away and start it again"
    )
}

/// Does for the store of a stopped node what a start would do. The error is a message for the user.
pub fn settle_map(store: &mut SharedStore, last_entry: LogPosition) -> Result<(), String> {
    let view = store.view();
    if let slot_count @ 1.. = view.legacy_slots_arriving() {
        return Err(format!(
            "release ac9c422 was stopped while {slot_count} slots were arriving at this cluster, \
             so another cluster may still serve them. Nothing was changed. kv debug keys prints \
             the keys of this directory"
        ));
    }
    if let Some(command) = view.legacy_map_command() {
        store.apply(last_entry, &command);
    }
    Ok(())
}

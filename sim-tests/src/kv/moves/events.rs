//! Finds out which steps of slot moves a log entry caused, by comparing a store before and after
//! the entry. A *move* transfers slots (groups of keys) from a source cluster to a destination
//! cluster. `ownership_tracker.rs` checks whether the steps were allowed.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use carp::moves::{CancelReason, ExportState, MoveId};
use carp::{Ownership, ShardMap, Slot};
use kv_service::store::moves::{Cursor, ImportError, MoveCommand};
use kv_service::store::{LogCommand, Store};
use serde::Deserialize;

/// A step of a move, or a new shard map, that has taken effect in one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveEvent {
    MapSet(Arc<ShardMap>),
    // At the source.
    ExportBegun(MoveId, Vec<Slot>),
    /// The source has stopped accepting writes to the slots.
    Frozen(MoveId),
    /// The source has given up the slots for good.
    Released(MoveId),
    Cancelled(MoveId, CancelReason),
    // At the destination.
    ImportBegun(MoveId, Vec<Slot>),
    /// The destination has stored a piece of the data, but does not serve it yet.
    PieceImported(MoveId, ImportedPiece),
    /// The destination has all data, and waits for the source to release the slots.
    Ready(MoveId),
    /// The destination has begun to serve the slots.
    Activated(MoveId),
    /// The destination has abandoned the import, for the given reason. The reason is `None` if a
    /// new shard map ended the import.
    Discarded(MoveId, Option<ImportError>),
}

/// What the checkers need to know about a *piece*: one batch of the data that a move copies. The
/// checkers do not need the values of its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportedPiece {
    /// Where this piece begins in the data of the move.
    pub start: Cursor,
    /// Where the next piece begins.
    pub next_piece_start: Cursor,
    pub byte_count: usize,
    pub key_count: usize,
    /// The keys that have their own time to live instead of a lease, in the order of the piece.
    pub expiring_keys: Vec<Bytes>,
}

/// The first fields of an encoded piece. They must match the encoding in
/// `kv_service::store::moves`. The fields that begin with `_` are decoded only to skip them.
#[derive(Deserialize)]
struct PieceHead {
    from: Cursor,
    next: Cursor,
    _revision: u64,
    records: Vec<(Bytes, Option<PieceRecord>)>,
}

#[derive(Deserialize)]
struct PieceRecord {
    _value: Bytes,
    _revisions_version_and_lease: [u64; 4],
    ttl_ms: Option<u64>,
}

impl ImportedPiece {
    fn decode(piece: &[u8]) -> ImportedPiece {
        let decoded = bincode::serde::decode_from_slice(piece, bincode::config::standard());
        let (PieceHead { from: start, next: next_piece_start, records, .. }, _) =
            decoded.expect("a store has accepted the piece");
        let key_count = records.len();
        let expiring_keys = records.into_iter().filter_map(|(key, it)| it?.ttl_ms.map(|_| key));
        ImportedPiece {
            start,
            next_piece_start,
            byte_count: piece.len(),
            key_count,
            expiring_keys: expiring_keys.collect(),
        }
    }
}

/// The events that `command` caused. `before` and `after` are the store before and after it.
pub(super) fn events_caused_by(
    before: &Store,
    command: &LogCommand,
    after: &Store,
) -> Vec<MoveEvent> {
    let Some(new_ownership) = after.ownership() else { return Vec::new() };
    let mut events = Vec::new();
    if before
        .ownership()
        .is_none_or(|old| old.shard_map().epoch() != new_ownership.shard_map().epoch())
    {
        // A cluster that joins a plan adds its own id to its copy of the map.
        events.push(MoveEvent::MapSet(Arc::new(new_ownership.shard_map().clone().without_ids())));
    }
    let Some(old_ownership) = before.ownership() else { return events };
    let command = if let LogCommand::Move(command) = command { Some(&**command) } else { None };
    events.extend(export_events(old_ownership, command, new_ownership));

    let (old_totals, new_totals) = (before.import_totals(), after.import_totals());
    if let Some(MoveCommand::ImportPiece(id, piece)) = command
        && old_totals.bytes != new_totals.bytes
    {
        events.push(MoveEvent::PieceImported(id.clone(), ImportedPiece::decode(piece)));
    }
    match (old_ownership.import(), new_ownership.import()) {
        (None, Some(import)) => {
            events.push(MoveEvent::ImportBegun(import.id.clone(), import.slots.clone()));
        }
        (Some(old_import), Some(new_import)) if new_import.is_ready() && !old_import.is_ready() => {
            events.push(MoveEvent::Ready(new_import.id.clone()));
        }
        (Some(import), None) if old_totals.completed != new_totals.completed => {
            events.push(MoveEvent::Activated(import.id.clone()));
        }
        (Some(import), None) => {
            let import_error = new_totals.last_failure.as_ref().filter(|(id, _)| *id == import.id);
            events.push(MoveEvent::Discarded(import.id.clone(), import_error.map(|(_, it)| *it)));
        }
        _ => {}
    }
    events
}

fn export_events(
    old: &Ownership,
    command: Option<&MoveCommand>,
    new: &Ownership,
) -> Vec<MoveEvent> {
    let mut changed_moves: BTreeSet<MoveId> = old.open_exports().map(|(id, _)| id).collect();
    if let Some(MoveCommand::Export(id, _) | MoveCommand::CancelExport(id)) = command {
        changed_moves.insert(id.clone());
    }
    changed_moves.retain(|id| old.export_state(id) != new.export_state(id));
    let event_of_move = |id: MoveId| match new.export_state(&id) {
        Some(ExportState::Exporting) => {
            let slots = new.exported_slots(&id).into_iter().map(|(slot, _)| slot).collect();
            MoveEvent::ExportBegun(id, slots)
        }
        Some(ExportState::Frozen) => MoveEvent::Frozen(id),
        Some(ExportState::Released { .. }) => MoveEvent::Released(id),
        Some(ExportState::Cancelled(reason)) => MoveEvent::Cancelled(id, reason),
        // The source has forgotten the move, because the destination has left the shard map.
        None => MoveEvent::Cancelled(id, CancelReason::NotPlanned),
    };
    changed_moves.into_iter().map(event_of_move).collect()
}

//! Finds out which steps of slot moves a log entry caused, by comparing a store before and after
//! the entry. A *move* transfers slots (groups of keys) from a source cluster to a destination
//! cluster. `ledger.rs` checks whether the steps were allowed.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use carp::moves::{CancelReason, ExportState, MoveId};
use carp::{Ownership, ShardMap, Slot};
use kv_service::store::moves::{Cursor, ImportProblem, MoveCommand};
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
    Staged(MoveId, StagedPiece),
    /// The destination has all data, and waits for the release.
    Ready(MoveId),
    /// The destination has begun to serve the slots.
    Activated(MoveId),
    /// The `ImportProblem` is `None` if a new shard map ended the import.
    Discarded(MoveId, Option<ImportProblem>),
}

/// What the checkers need to know about a *piece*: one batch of the data that a move copies. The
/// checkers do not need the values of its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StagedPiece {
    pub from: Cursor,
    pub next: Cursor,
    pub bytes: usize,
    pub key_count: usize,
    /// The keys that have a time to live of their own, in the order of the piece.
    pub expiring: Vec<Bytes>,
}

/// The beginning of a piece, as `kv_service::store::moves` encodes it.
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

impl StagedPiece {
    fn decode(piece: &[u8]) -> StagedPiece {
        let decoded = bincode::serde::decode_from_slice(piece, bincode::config::standard());
        let (PieceHead { from, next, records, .. }, _) =
            decoded.expect("a store has accepted the piece");
        let key_count = records.len();
        let expiring = records.into_iter().filter_map(|(key, it)| it?.ttl_ms.map(|_| key));
        StagedPiece { from, next, bytes: piece.len(), key_count, expiring: expiring.collect() }
    }
}

/// The events that `command` caused. `before` and `after` are the store before and after it.
pub(super) fn events(before: &Store, command: &LogCommand, after: &Store) -> Vec<MoveEvent> {
    let Some(new) = after.ownership() else { return Vec::new() };
    let mut events = Vec::new();
    if before.ownership().is_none_or(|old| old.shard_map().epoch() != new.shard_map().epoch()) {
        events.push(MoveEvent::MapSet(Arc::new(new.shard_map().clone())));
    }
    let Some(old) = before.ownership() else { return events };
    let command = if let LogCommand::Move(command) = command { Some(&**command) } else { None };
    events.extend(export_events(old, command, new));

    let (old_totals, new_totals) = (before.import_totals(), after.import_totals());
    if let Some(MoveCommand::Stage(id, piece)) = command
        && old_totals.bytes != new_totals.bytes
    {
        events.push(MoveEvent::Staged(id.clone(), StagedPiece::decode(piece)));
    }
    match (old.import(), new.import()) {
        (None, Some(import)) => {
            events.push(MoveEvent::ImportBegun(import.id.clone(), import.slots.clone()));
        }
        (Some(old), Some(new)) if new.is_ready() && !old.is_ready() => {
            events.push(MoveEvent::Ready(new.id.clone()));
        }
        (Some(import), None) if old_totals.completed != new_totals.completed => {
            events.push(MoveEvent::Activated(import.id.clone()));
        }
        (Some(import), None) => {
            let problem = new_totals.problem.as_ref().filter(|(id, _)| *id == import.id);
            events.push(MoveEvent::Discarded(import.id.clone(), problem.map(|(_, it)| *it)));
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
    let mut ids: BTreeSet<MoveId> = old.open_exports().map(|(id, _)| id).collect();
    if let Some(MoveCommand::Export(id, _) | MoveCommand::Cancel(id)) = command {
        ids.insert(id.clone());
    }
    ids.retain(|id| old.export_state(id) != new.export_state(id));
    let event = |id: MoveId| match new.export_state(&id) {
        Some(ExportState::Exporting) => {
            let slots = new.exported_slots(&id).into_iter().map(|(slot, _)| slot).collect();
            MoveEvent::ExportBegun(id, slots)
        }
        Some(ExportState::Frozen) => MoveEvent::Frozen(id),
        Some(ExportState::Released { .. }) => MoveEvent::Released(id),
        Some(ExportState::Cancelled(reason)) => MoveEvent::Cancelled(id, reason),
        // The destination is no longer a member.
        None => MoveEvent::Cancelled(id, CancelReason::NotPlanned),
    };
    ids.into_iter().map(event).collect()
}

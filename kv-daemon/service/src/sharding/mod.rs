//! How the leader of a cluster cooperates with the other clusters in its shard map. This module
//! does no IO.
//!
//! - The leader periodically asks the other clusters for a [`Report`], and adopts the newest map
//!   ([`Report::next_map`]). One of the clusters is the coordinator, whose leader also records
//!   completed moves in a new map.
//! - The leader's [`importer::Importer`] fetches the slots (groups of keys) that must move to
//!   this cluster according to the map.
//!
//! A cluster learns the state of another cluster only from that cluster itself. The source and the
//! destination of a move talk directly, so the move completes even if the coordinator is down.

pub mod importer;
#[doc(hidden)]
pub mod own_urls;

use std::time::Duration;

use bytes::Bytes;
use carp::moves::{ExportState, Import, MoveId};
use carp::{ClusterName, Epoch, Ownership, ShardMap, Slot};
use serde::{Deserialize, Serialize};

use crate::request::{ReadLevel, Reason, Request};
use crate::store::Store;
use crate::store::moves::{Cursor, ExportStep, ImportTotals};

/// A node that has not heard from its leader for this long refuses to report. The cluster that
/// wants the report then asks another node, which may have newer information.
const REPORT_AGE_MAX: Duration = Duration::from_secs(2);

/// The size limit for a piece (one part of a move's data) that a destination asks for. A piece
/// exceeds it only if a single value is larger.
const PIECE_BYTES_MAX: u32 = 4 << 20;

/// A request of one cluster to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardRequest {
    /// Asks for a [`Report`]. Any node that has a leader answers from its own store.
    Report {
        /// The epoch (version) of the caller's map. The report includes a map only if it is newer.
        known_epoch: Epoch,
    },
    /// Asks the source of a move to take a step of its export (the source's side of the move). The
    /// answer is [`ShardAnswer::Export`].
    Export(MoveId, ExportStep),
    /// Asks the source of a move for a piece of the data. If the move is not in progress, the
    /// answer is [`ShardAnswer::Export`].
    Piece {
        /// The move.
        id: MoveId,
        /// Where the piece begins.
        from: Cursor,
        /// About how large the piece may be.
        bytes_max: u32,
    },
    /// Asks the source how a move has ended. Even a node without a leader answers, because the
    /// outcome of an ended move never changes. The answer is [`ShardAnswer::Export`].
    Outcome(MoveId),
}

/// The answer to a [`ShardRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardAnswer {
    /// `None` if the cluster has no shard map.
    Report(Option<Box<Report>>),
    /// The state of the move at its source; `None` if the source does not know the move.
    Export(Option<ExportState>),
    /// A piece for [`MoveCommand::ImportPiece`](crate::store::moves::MoveCommand::ImportPiece).
    Piece(Bytes),
}

/// What a cluster says about its slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The name of the cluster.
    pub cluster: ClusterName,
    /// The epoch of its shard map.
    pub epoch: Epoch,
    /// Its shard map as JSON, if the caller does not have it yet.
    pub map: Option<Bytes>,
    /// Slots that have moved to this cluster although its map still shows the old owner, each with
    /// its slot epoch (the version of its ownership); see [`Ownership::unpublished_own_slots`].
    pub gained_slots: Vec<(Slot, u32)>,
    /// The number of slots that it serves.
    pub slots_serving: u64,
    /// The number of its keys, including those that are moving.
    pub keys: u64,
    /// The move to this cluster that is in progress, if any.
    pub import: Option<Import>,
    /// What it has imported so far.
    pub imported: ImportTotals,
}

impl From<ShardRequest> for Request {
    fn from(request: ShardRequest) -> Request {
        Request::Shard(Box::new(request))
    }
}

impl ShardRequest {
    pub(crate) fn read_level(&self) -> ReadLevel {
        match self {
            ShardRequest::Report { .. } => ReadLevel::Stale { max_stale: Some(REPORT_AGE_MAX) },
            ShardRequest::Outcome(_) => ReadLevel::Stale { max_stale: None },
            ShardRequest::Export(..) | ShardRequest::Piece { .. } => ReadLevel::Linearizable,
        }
    }

    /// Answers a request that only reads. Reading a piece can be slow: it may visit all keys.
    ///
    /// # Errors
    /// Fails if the request is a write.
    pub fn read(&self, store: &Store) -> Result<ShardAnswer, Reason> {
        Ok(match self {
            ShardRequest::Report { known_epoch } => {
                ShardAnswer::Report(Report::of(store, *known_epoch))
            }
            ShardRequest::Piece { id, from, bytes_max } => {
                let piece = store.read_piece(id, from, PIECE_BYTES_MAX.min(*bytes_max) as usize);
                piece
                    .map_or_else(|| ShardAnswer::Export(store.export_state(id)), ShardAnswer::Piece)
            }
            ShardRequest::Outcome(id) => ShardAnswer::Export(store.export_state(id)),
            ShardRequest::Export(..) => return Err(Reason::invalid("this request is a write")),
        })
    }
}

impl Report {
    fn of(store: &Store, known_epoch: Epoch) -> Option<Box<Report>> {
        let ownership = store.ownership()?;
        let map = ownership.shard_map();
        Some(Box::new(Report {
            cluster: ownership.cluster().clone(),
            epoch: map.epoch(),
            map: (known_epoch < map.epoch()).then(|| map.to_json().into()),
            gained_slots: ownership.unpublished_own_slots(),
            slots_serving: ownership.slots_serving() as u64,
            keys: store.key_count(),
            import: ownership.import().cloned(),
            imported: store.import_totals().clone(),
        }))
    }

    /// The map in the report, if it has a valid one.
    pub fn shard_map(&self) -> Option<ShardMap> {
        ShardMap::from_json(self.map.as_ref()?).ok()
    }

    /// The map that this cluster should propose to its Raft log, given the reports of the other
    /// clusters:
    ///
    /// - If a reported map is newer than this cluster's map: the newest reported map.
    /// - Otherwise, on the coordinator: its own map, updated with slots that have moved.
    /// - `None` if there is nothing to update.
    pub fn next_map(ownership: &Ownership, reports: &[Report]) -> Option<ShardMap> {
        let our_map = ownership.shard_map();
        let with_newer_map =
            reports.iter().filter(|it| it.map.is_some() && our_map.epoch() < it.epoch);
        if let Some(newest) = with_newer_map.max_by_key(|report| report.epoch) {
            return newest.shard_map();
        }
        if our_map.coordinator().id != *ownership.cluster() {
            return None;
        }
        // The new map must not overwrite a concurrent change of the map. So record the slots of
        // only one cluster, which raises the epoch by exactly one. For example, this map and an
        // operator's change are both derived from epoch 7. Both get epoch 8, and the store refuses
        // whichever is applied second.
        let own_gains = (ownership.cluster(), &ownership.unpublished_own_slots());
        let gains_by_cluster =
            reports.iter().map(|report| (&report.cluster, &report.gained_slots)).chain([own_gains]);
        gains_by_cluster.filter(|(_, slots)| !slots.is_empty()).find_map(|(cluster, slots)| {
            let mut next = our_map.clone();
            next.record_gained_slots(cluster, slots).then_some(next)
        })
    }
}

//! How the leader of a cluster cooperates with the other clusters in its shard map. This module
//! does no IO.
//!
//! - The leader periodically asks the other clusters for a [`Report`], and adopts the newest map
//!   (`map_sync`). One of the clusters is the coordinator, whose leader also records
//!   completed moves in a new map.
//! - `membership` says which Raft cluster a map means, and `attach` changes that.
//! - `serving` decides on each node whether its cluster may serve as the member whose name it has.
//! - `gate` decides which requests and maps are taken from another cluster.
//! - The leader's [`importer::Importer`] fetches the slots (groups of keys) that must move to
//!   this cluster according to the map.
//!
//! A cluster learns the state of another cluster only from that cluster itself. The source and the
//! destination of a move talk directly, so the move completes even if the coordinator is down.

pub mod attach;
pub(crate) mod fork;
pub mod gate;
pub mod importer;
pub mod lease_ids;
pub mod map_sync;
pub(crate) mod membership;
pub(crate) mod own_urls;
pub mod scatter;
pub mod serving;
pub mod steps;
pub(crate) mod verdict;

use carp::{Epoch, Ownership, ShardMap};
use kv_api::failure::Reason;

use crate::store::Store;

pub use crate::shard_messages::{Holdings, Report, ShardAnswer, ShardRequest};

/// The size limit for a piece (one part of a move's data) that a destination asks for. A piece
/// exceeds it only if a single value is larger.
const PIECE_BYTES_MAX: u32 = 4 << 20;

impl ShardRequest {
    /// Answers a request that only reads. Reading a piece can be slow: it may visit all keys.
    ///
    /// # Errors
    /// Fails if the request is a write, or if a value of the piece is damaged.
    pub fn read(&self, store: &Store) -> Result<ShardAnswer, Reason> {
        Ok(match self {
            ShardRequest::Report { known_epoch } => {
                ShardAnswer::Report(Report::of(store, *known_epoch))
            }
            ShardRequest::Piece { id, from, bytes_max } => {
                let piece = store.read_piece(id, from, PIECE_BYTES_MAX.min(*bytes_max) as usize)?;
                piece
                    .map_or_else(|| ShardAnswer::Export(store.export_state(id)), ShardAnswer::Piece)
            }
            ShardRequest::Outcome(id) => ShardAnswer::Export(store.export_state(id)),
            ShardRequest::Holdings => return Err(Reason::invalid("only a node can answer this")),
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

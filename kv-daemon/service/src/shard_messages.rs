//! What the clusters of a shard map ask and tell each other. These are plain data: `sharding` and
//! `store::moves` act on them, and export them.

use std::fmt;
use std::num::NonZeroU64;

use bytes::Bytes;
use carp::moves::{CancelReason, ExportState, Import, MoveId};
use carp::{ClusterName, Epoch, Slot};
use serde::{Deserialize, Serialize};

use crate::key::Key;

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
    /// Asks any cluster, member or not, for its [`Holdings`].
    Holdings,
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
    /// The answer to [`ShardRequest::Holdings`].
    Holdings(Box<Holdings>),
}

/// Who a cluster is, and whose keys it has, after all that it has acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holdings {
    /// The id of its Raft cluster.
    pub cluster_id: u64,
    /// That of its map, or else of `--cluster-name`.
    pub name: Option<ClusterName>,
    /// The level of its store.
    pub level: u32,
    /// The id of the store that its data is from.
    pub store_id: Option<NonZeroU64>,
    /// The latest term that it has promised.
    pub promised: Epoch,
    /// Whether it takes itself for the member.
    pub is_member: bool,
    /// What it holds.
    pub contents: Contents,
    /// The names and URLs of the clusters that have just asked it for a report; `None` if it has not run for long
    /// enough to know.
    pub callers: Option<Vec<(ClusterName, Vec<String>)>>,
}

/// The data of a cluster, as far as it concerns the slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// A `carp::Ownership` as JSON.
    Sharded(Bytes),
    /// It has never had a key.
    Empty,
    /// A backup without a shard map.
    Backup,
    /// A backup whose shard map was dropped, and which may have only some of the slots.
    BackupAlone,
    /// Keys that it has taken as a store of its own.
    OwnKeys,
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
    /// its slot epoch (the version of its ownership); see `Ownership::unpublished_own_slots`.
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

/// A step that the destination asks the source to take.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExportStep {
    /// Note which keys of these slots change from now on.
    Begin {
        /// The slots that the destination wants.
        slots: Vec<Slot>,
        /// The epoch of the destination's shard map. The source's map must have the same epoch.
        epoch: Epoch,
    },
    /// Stop the writes to the slots.
    Freeze,
    /// Give the slots to the destination, which has applied the last piece.
    Release,
}

/// A position in the data of a move, at which a piece begins. The default is the beginning.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor(pub(crate) Position);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Position {
    #[default]
    Beginning,
    /// In the first pass over all keys, after this key.
    AfterKey(Key),
    /// All keys have been sent once. Only changed keys and the answers to recent writes follow.
    Changes {
        /// The source numbers the changes to the moving keys (see `ChangedKeys`). This is the
        /// number of the last change that was sent.
        last_change: u64,
        /// How far the source has scanned the answers that it keeps for retries.
        answer_position: Option<AnswerPosition>,
        /// The digest that the slots had when the move began.
        initial_digest: u64,
    },
}

impl Cursor {
    /// Whether all keys have been sent once, so that only changes follow.
    pub fn is_past_initial_copy(&self) -> bool {
        matches!(self.0, Position::Changes { .. })
    }
}

/// Totals over all imports of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportTotals {
    /// The number of moves that were completed.
    pub completed: u64,
    /// The number of moves that failed.
    pub failed: u64,
    /// The number of keys in all pieces. A key that was sent twice counts twice.
    pub keys: u64,
    /// The size of all pieces.
    pub bytes: u64,
    /// If the most recently ended move failed: its id and the reason.
    pub last_failure: Option<(MoveId, ImportError)>,
}

/// Why an import was given up. The slots stay with the source, and the move is tried again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportError {
    /// The source has cancelled the move.
    Cancelled(CancelReason),
    /// The destination has reached one of its limits: the storage quota, the memory for leases, or
    /// the room for the answers that it keeps for retried writes.
    NoRoom,
    /// A value is larger than the destination allows.
    TooLarge,
    /// A lease with this id would move, but the destination already has a lease with the same id.
    LeaseExists(u64),
    /// A piece is invalid, or the digest shows that the keys differ from those of the source.
    Corrupt,
}

impl fmt::Display for ImportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ImportError::Cancelled(reason) => write!(f, "the source cancelled it: {reason}"),
            ImportError::NoRoom => {
                write!(
                    f,
                    "the destination has no room; raise its --quota or --disk-quota, enlarge its \
                     disks, or lower its weight"
                )
            }
            ImportError::TooLarge => {
                write!(f, "a value is too large for the destination; raise its --max-value-size")
            }
            ImportError::LeaseExists(id) => {
                write!(f, "both clusters have a lease with id {id}; revoke one, or let it expire")
            }
            ImportError::Corrupt => write!(f, "the copy differs from the data of the source"),
        }
    }
}

/// Sorts answers from oldest to newest: the log index, then the idempotency key.
pub(crate) type AnswerPosition = (u64, Key);

//! The types that consensus and storage share: the writes that have to be made durable, and the
//! state that a node finds on its disk when it starts. The types are defined here so that neither
//! `consensus` nor `storage` has to depend on the other.

use bytes::Bytes;

use crate::membership::Membership;
use crate::state_machine::Malformed;
use crate::types::{Entry, HardState, Index, LogPosition, Payload, WriteId};

/// A request to the disk. Writes are carried out in the order of their ids. The event
/// `Persisted(id)` reports that the write with that id and all earlier writes are synced.
///
/// The parts of a write are carried out in the order of the fields: snapshots, hard state,
/// truncation, new entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The id of this write: one more than the id of the previous write.
    pub id: WriteId,
    /// Operations on snapshot files, in this order.
    pub snapshots: Vec<SnapshotWrite>,
    /// The new term and vote, if they changed.
    pub hard_state: Option<HardState>,
    /// Remove every entry from this index on (they conflict with the leader's log).
    pub truncate_from: Option<Index>,
    /// Entries to append, contiguous.
    pub entries: Vec<Entry>,
}

/// An operation on snapshot files. A snapshot is used only if the log contains its *mark*: a record
/// that names the snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotWrite {
    /// A chunk of a snapshot from the leader. Chunks come in order; offset 0 starts a new transfer
    /// and discards an unfinished one.
    Chunk {
        /// The snapshot that the chunk belongs to.
        meta: SnapshotMeta,
        /// Where in the body of the snapshot these bytes belong.
        offset: u64,
        /// The bytes.
        data: Bytes,
    },
    /// All bytes have been received: verify them, sync the file and give it its final name, then
    /// write its mark to the log. If the bytes do not match `meta`, nothing is installed, and the
    /// consensus core gets `Event::InstallFailed` before the write is reported as persisted.
    Install(SnapshotMeta),
    /// Write the mark of a snapshot that this node has taken itself. The file is already durable.
    ///
    /// Afterwards, storage may remove old entries, but only up to the *previous* snapshot. If the
    /// new snapshot is ever damaged, the node recovers from the previous snapshot and the entries
    /// after it.
    RecordInLog(SnapshotMeta),
}

/// Describes a snapshot, without its contents.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub position: LogPosition,
    /// The membership in force at that entry.
    pub membership: Membership,
    /// The length of the body, which is the part of the file that is sent to followers. Chunk
    /// offsets are relative to the body.
    pub body_bytes: u64,
    /// A 64-bit digest of the body (XXH64, seed 0).
    pub digest: u64,
}

/// What a node finds on its disk when it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredState {
    /// Term and vote.
    pub hard_state: HardState,
    /// The newest readable snapshot that has a mark in the log.
    pub snapshot: Option<SnapshotMeta>,
    /// The position just before the first of `entries`. This is the last entry that was removed
    /// from the log because a snapshot covers it, or index 0 and term 0 if none was removed. It is
    /// never after the position of `snapshot`.
    pub log_start: LogPosition,
    /// The entries after `log_start`. They have no gaps, and all are durable.
    pub entries: Vec<Entry>,
}

impl RecoveredState {
    /// Whether a state that has applied the log up to `applied` can go on from there, instead of
    /// being restored from the snapshot.
    pub(crate) fn continues(&self, applied: LogPosition) -> Result<bool, Malformed> {
        let snapshot = self.snapshot.as_ref().map_or(LogPosition::ORIGIN, |it| it.position);
        if applied.index < snapshot.index && applied.term <= snapshot.term {
            return Ok(false);
        }
        if applied == snapshot || self.entries.iter().any(|entry| entry.position == applied) {
            return Ok(true);
        }
        Err(Malformed(format!(
            "the state has applied entry {applied}, which is not in this log (it ends at {}). Use \
             the data directory that belongs to this state. If that is lost, start with an empty \
             state too",
            self.last_position()
        )))
    }

    /// The position of the last entry, whether that is in the log or only in the snapshot.
    pub fn last_position(&self) -> LogPosition {
        self.entries.last().map_or(self.log_start, |entry| entry.position)
    }

    /// Every membership that the log and the snapshot contain, the newest first. The first one is
    /// in force. The iterator is empty if the node has no data yet.
    pub fn memberships(&self) -> impl Iterator<Item = &Membership> {
        let in_log = self.entries.iter().rev().filter_map(|entry| match &entry.payload {
            Payload::Membership(membership) => Some(membership),
            Payload::Noop | Payload::Command(_) => None,
        });
        in_log.chain(self.snapshot.iter().map(|meta| &meta.membership))
    }
}

//! Functions to run the real storage of a node on a simulated disk, and a model of the expected
//! content of that disk.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::internal::{FileOwner, SnapshotStore};
use raft_core::membership::Membership;
use raft_core::storage::StorageOptions;
use raft_core::storage::meta::Meta;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::types::{ClusterId, Entry, HardState, Index, LogPosition, NodeId};
use raft_core::write::{RecoveredState, SnapshotMeta, SnapshotWrite, Write};

pub const CLUSTER: ClusterId = ClusterId(0xc1);

/// The contents of the file `META` (the node's identity) for a node that belongs to [`CLUSTER`].
pub fn meta(node: NodeId) -> Meta {
    Meta { cluster: Some(CLUSTER), ..Meta::create(&format!("node{}", node.0), node.0) }
}

/// Storage options with log files (segments) of only 32 KiB, so that a few writes fill one.
pub fn options(seed: u64) -> StorageOptions {
    StorageOptions { segment_bytes_first: 32 << 10, segment_bytes_max: 32 << 10, seed }
}

/// Creates a snapshot of a state machine that serializes to `pieces`. Returns the snapshot's
/// metadata and its body, as a leader sends them.
pub fn snapshot(
    position: LogPosition,
    membership: &Membership,
    pieces: &[Bytes],
) -> (SnapshotMeta, Bytes) {
    let owner = FileOwner { cluster: CLUSTER, node: NodeId(9) };
    let snapshots =
        SnapshotStore::open(Arc::new(SimulatedDisk::default()), owner).expect("a new disk");
    let mut writer = snapshots.new_writer(position, membership).expect("a new disk");
    pieces.iter().for_each(|piece| writer.write_piece(piece).expect("a new disk"));
    let meta = writer.finish().expect("a new disk");
    let body = snapshots.read_chunk(&meta, 0, meta.body_bytes).expect("just written");
    (meta, body)
}

/// The expected content of a disk after some writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiskModel {
    pub hard_state: HardState,
    pub snapshot: Option<SnapshotMeta>,
    /// All entries from index 1 on. If a snapshot has replaced the log, only the entries after that
    /// snapshot.
    pub log: Vec<Entry>,
    /// The position of the last entry of the log, or of the snapshot if the log is empty.
    pub last: LogPosition,
}

impl DiskModel {
    pub fn new(hard_state: HardState, log: Vec<Entry>) -> DiskModel {
        let last = log.last().map_or(LogPosition::ORIGIN, |entry| entry.position);
        DiskModel { hard_state, snapshot: None, log, last }
    }

    pub fn apply(&mut self, write: &Write) {
        self.apply_except_damaged(write, &[]);
    }

    /// Applies a write, but skips the snapshots whose positions are listed in `damaged`.
    ///
    /// Only two snapshot operations change the model: `Install` (a snapshot from the leader) and
    /// `RecordInLog` (a snapshot that the node wrote itself).
    pub fn apply_except_damaged(&mut self, write: &Write, damaged: &[LogPosition]) {
        for operation in &write.snapshots {
            let (SnapshotWrite::Install(meta) | SnapshotWrite::RecordInLog(meta)) = operation
            else {
                continue;
            };
            if damaged.contains(&meta.position) || meta.position.index <= self.snapshot_index() {
                continue;
            }
            if self.entry(meta.position.index).is_none_or(|entry| entry.position != meta.position) {
                self.log.clear();
                self.last = meta.position;
            }
            self.snapshot = Some(meta.clone());
        }
        self.hard_state = write.hard_state.unwrap_or(self.hard_state);
        let start = self.index_before_first_entry();
        if let Some(first_removed) = write.truncate_from.filter(|first| start < *first) {
            self.log.retain(|entry| entry.index() < first_removed);
        }
        self.log.extend(write.entries.iter().filter(|entry| start < entry.index()).cloned());
        let snapshot_end = self.snapshot.as_ref().map_or(LogPosition::ORIGIN, |meta| meta.position);
        self.last = self.log.last().map_or(snapshot_end, |entry| entry.position);
    }

    /// The index before the first entry.
    pub fn index_before_first_entry(&self) -> Index {
        self.log.first().map_or(self.last.index, |entry| entry.index().prev())
    }

    /// The index of the last entry in the newest snapshot; 0 if there is no snapshot.
    fn snapshot_index(&self) -> Index {
        self.snapshot.as_ref().map_or(Index::ZERO, |meta| meta.position.index)
    }

    pub fn entry(&self, index: Index) -> Option<&Entry> {
        let offset = index.0.checked_sub(self.log.first()?.index().0)?;
        self.log.get(usize::try_from(offset).ok()?)
    }

    /// Whether this index is covered by a snapshot.
    pub fn is_covered_by_snapshot(&self, index: Index) -> bool {
        index <= self.index_before_first_entry() || index <= self.snapshot_index()
    }

    /// Whether the disk has this entry, or a snapshot that covers it.
    pub fn contains_entry(&self, position: LogPosition) -> bool {
        self.is_covered_by_snapshot(position.index)
            || self.entry(position.index).is_some_and(|entry| entry.position == position)
    }

    /// Compares the recovered state with this model. The error describes the first difference.
    pub fn compare(&self, recovered: &RecoveredState) -> Result<(), String> {
        if recovered.hard_state != self.hard_state {
            return Err(format!("found {:?}, not {:?}", recovered.hard_state, self.hard_state));
        }
        if recovered.snapshot != self.snapshot {
            let position = |meta: &Option<SnapshotMeta>| meta.as_ref().map(|meta| meta.position);
            let (found, expected) = (position(&recovered.snapshot), position(&self.snapshot));
            return Err(format!("found snapshot {found:?}, not {expected:?}"));
        }
        let (start, snapshot_index) = (recovered.log_start.index, self.snapshot_index());
        if snapshot_index < start {
            return Err(format!(
                "entries are missing between snapshot {snapshot_index} and {start}"
            ));
        }
        for (entry, index) in recovered.entries.iter().zip(start.0 + 1..) {
            if entry.index().0 != index {
                return Err(format!("found {entry} at index {index}"));
            }
        }
        let expected: Vec<&Entry> = self.log.iter().filter(|entry| start < entry.index()).collect();
        let found: Vec<&Entry> = recovered.entries.iter().collect();
        if expected != found {
            let describe = |entries: &[&Entry]| match entries {
                [] => "nothing".to_owned(),
                [first, .., last] => format!("{first}..{last}"),
                [only] => only.to_string(),
            };
            let (found, expected) = (describe(&found), describe(&expected));
            return Err(format!("found {found}, not {expected}, after {start}"));
        }
        let last = recovered.entries.last().map_or(recovered.log_start, |entry| entry.position);
        if last != self.last {
            return Err(format!("the log ends at {last}, not at {}", self.last));
        }
        Ok(())
    }
}

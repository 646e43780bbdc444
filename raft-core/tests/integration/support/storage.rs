//! Functions to run the real storage of a node on a simulated disk, and a model of the expected
//! content of that disk.

use std::sync::Arc;

use bytes::Bytes;
use raft_core::membership::Membership;
use raft_core::storage::StorageOptions;
use raft_core::storage::meta::Meta;
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::storage::snapshot::{FileOwner, SnapshotStore};
use raft_core::types::{ClusterId, Entry, HardState, Index, LogPosition, NodeId};
use raft_core::write::{Recovered, SnapshotMeta, SnapshotWrite, Write};

pub const CLUSTER: ClusterId = ClusterId(0xc1);

/// The contents of the file `META` (the node's identity) for a node that belongs to [`CLUSTER`].
pub fn meta(node: NodeId) -> Meta {
    Meta { cluster: Some(CLUSTER), ..Meta::create(&format!("node{}", node.0), node.0) }
}

/// Segments of 32 KiB, so that a few batches fill one.
pub fn options(seed: u64) -> StorageOptions {
    StorageOptions { segment_bytes_first: 32 << 10, segment_bytes_max: 32 << 10, seed }
}

/// Creates a snapshot whose state consists of `pieces`. Returns its metadata and its body, as a
/// leader sends them.
pub fn snapshot(
    position: LogPosition,
    membership: &Membership,
    pieces: &[Bytes],
) -> (SnapshotMeta, Bytes) {
    let owner = FileOwner { cluster: CLUSTER, node: NodeId(9) };
    let snapshots =
        SnapshotStore::open(Arc::new(SimulatedDisk::default()), owner).expect("a new disk");
    let mut writer = snapshots.writer(position, membership).expect("a new disk");
    pieces.iter().for_each(|piece| writer.write_piece(piece).expect("a new disk"));
    let meta = writer.finish().expect("a new disk");
    let body = snapshots.read_chunk(&meta, 0, meta.body_bytes).expect("just written");
    (meta, body)
}

/// The expected content of a disk after some writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Model {
    pub hard_state: HardState,
    pub snapshot: Option<SnapshotMeta>,
    /// The log from entry 1 on, or only the entries after a snapshot that replaced the log.
    pub log: Vec<Entry>,
    /// The last entry of the log, or of the snapshot if the log is empty.
    pub last: LogPosition,
}

impl Model {
    pub fn new(hard_state: HardState, log: Vec<Entry>) -> Model {
        let last = log.last().map_or(LogPosition::ORIGIN, |entry| entry.position);
        Model { hard_state, snapshot: None, log, last }
    }

    pub fn apply(&mut self, write: &Write) {
        self.apply_except(write, &[]);
    }

    /// Applies a write, but skips the snapshots whose positions are listed in `damaged`.
    pub fn apply_except(&mut self, write: &Write, damaged: &[LogPosition]) {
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
        let start = self.start();
        if let Some(first) = write.truncate_from.filter(|first| start < *first) {
            self.log.retain(|entry| entry.index() < first);
        }
        self.log.extend(write.entries.iter().filter(|entry| start < entry.index()).cloned());
        let snapshot_end = self.snapshot.as_ref().map_or(LogPosition::ORIGIN, |meta| meta.position);
        self.last = self.log.last().map_or(snapshot_end, |entry| entry.position);
    }

    /// The index before the first entry.
    pub fn start(&self) -> Index {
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
    pub fn covers(&self, index: Index) -> bool {
        index <= self.start() || index <= self.snapshot_index()
    }

    /// Whether the disk has this entry, or a snapshot that covers it.
    pub fn holds(&self, position: LogPosition) -> bool {
        self.covers(position.index)
            || self.entry(position.index).is_some_and(|entry| entry.position == position)
    }

    /// Compares the recovered state with this model. The error describes the first difference.
    pub fn compare(&self, recovered: &Recovered) -> Result<(), String> {
        if recovered.hard_state != self.hard_state {
            return Err(format!("found {:?}, not {:?}", recovered.hard_state, self.hard_state));
        }
        if recovered.snapshot != self.snapshot {
            let position = |meta: &Option<SnapshotMeta>| meta.as_ref().map(|meta| meta.position);
            let (found, expected) = (position(&recovered.snapshot), position(&self.snapshot));
            return Err(format!("found snapshot {found:?}, not {expected:?}"));
        }
        let (start, snapshot) = (recovered.log_start.index, self.snapshot_index());
        if snapshot < start {
            return Err(format!("entries are missing between snapshot {snapshot} and {start}"));
        }
        for (entry, index) in recovered.entries.iter().zip(start.0 + 1..) {
            if entry.index().0 != index {
                return Err(format!("found {entry} at index {index}"));
            }
        }
        let expected: Vec<&Entry> = self.log.iter().filter(|entry| start < entry.index()).collect();
        let found: Vec<&Entry> = recovered.entries.iter().collect();
        if expected != found {
            let print = |entries: &[&Entry]| match entries {
                [] => "nothing".to_owned(),
                [first, .., last] => format!("{first}..{last}"),
                [only] => only.to_string(),
            };
            let (found, expected) = (print(&found), print(&expected));
            return Err(format!("found {found}, not {expected}, after {start}"));
        }
        let last = recovered.entries.last().map_or(recovered.log_start, |entry| entry.position);
        if last != self.last {
            return Err(format!("the log ends at {last}, not at {}", self.last));
        }
        Ok(())
    }
}

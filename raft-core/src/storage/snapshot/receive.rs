//! Receives the leader's snapshot. A snapshot file has a header and a body, and the leader sends
//! only the body, in chunks. This node writes its own header, adds the chunks, and verifies the
//! file.

use std::error::Error;
use std::fmt;

use super::format::encode_header;
use super::read::SnapshotReader;
use super::write::TemporaryFile;
use super::{SNAPSHOT_DIR, SnapshotStore};
use crate::state_machine::Malformed;
use crate::storage::error::StorageError;
use crate::types::LogPosition;
use crate::write::SnapshotMeta;
use crate::yielding::yield_if_due;

/// How many bytes of a chunk are written before this thread may yield to other threads. Writing
/// that many takes about 50 microseconds.
const BYTES_PER_YIELD: usize = 64 << 10;

/// Why a received snapshot was not accepted.
#[derive(Clone, Debug)]
pub enum ReceiveError {
    /// Bytes before this chunk are missing.
    Gap {
        /// The highest offset that would have been accepted.
        expected: u64,
        /// The offset of the chunk.
        found: u64,
    },
    /// The bytes do not match the snapshot's `SnapshotMeta`.
    Invalid(Malformed),
    /// Our own disk failed.
    Storage(StorageError),
}

/// A snapshot that is being received; see [`SnapshotStore::receive_chunk`].
pub(super) struct SnapshotReceiver {
    snapshots: SnapshotStore,
    meta: SnapshotMeta,
    temp_file: TemporaryFile,
    header_bytes: u64,
    /// Everything before this offset of the body is in the file.
    received_bytes: u64,
}

impl SnapshotReceiver {
    /// Creates the file and writes its header. If the header were written last, a full disk could
    /// make that write fail after the whole body has arrived.
    pub(super) fn begin(
        snapshots: &SnapshotStore,
        meta: &SnapshotMeta,
    ) -> Result<SnapshotReceiver, StorageError> {
        assert!(meta.membership.is_valid(), "the codec accepts only valid memberships");
        let header = encode_header(snapshots.owner(), meta);
        let mut temp_file =
            TemporaryFile::create(snapshots, format!("{SNAPSHOT_DIR}/received.tmp"))?;
        temp_file.write(0, &header)?;
        Ok(SnapshotReceiver {
            snapshots: snapshots.clone(),
            meta: meta.clone(),
            temp_file,
            header_bytes: header.len() as u64,
            received_bytes: 0,
        })
    }

    pub(super) fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    pub(super) fn add_chunk(&mut self, offset: u64, data: &[u8]) -> Result<(), ReceiveError> {
        if self.received_bytes < offset {
            return Err(ReceiveError::Gap { expected: self.received_bytes, found: offset });
        }
        let end = offset.saturating_add(data.len() as u64);
        if self.meta.body_bytes < end {
            let text =
                format!("a chunk ends at {end}, but the body has {} bytes", self.meta.body_bytes);
            return Err(ReceiveError::Invalid(Malformed::new(text)));
        }
        for (part_index, part) in data.chunks(BYTES_PER_YIELD).enumerate() {
            if 0 < part_index {
                yield_if_due();
            }
            self.temp_file
                .write(self.header_bytes + offset + (part_index * BYTES_PER_YIELD) as u64, part)?;
        }
        self.received_bytes = self.received_bytes.max(end);
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<(), ReceiveError> {
        if self.received_bytes < self.meta.body_bytes {
            let text =
                format!("only {} of {} bytes arrived", self.received_bytes, self.meta.body_bytes);
            return Err(ReceiveError::Invalid(Malformed::new(text)));
        }
        self.temp_file.sync()?;
        let reader = SnapshotReader::open(&self.snapshots, self.temp_file.path(), Vec::new());
        let verified = reader.and_then(|mut reader| {
            let pin = self.snapshots.pin_manifest(&mut reader)?;
            reader.verify().map(|_| pin)
        });
        match verified {
            Ok(Some(pin)) if !pin.is_durable() => {
                return Err(ReceiveError::Invalid(Malformed::new(
                    "some of its values are missing",
                )));
            }
            Ok(pin) => self.temp_file.pin = pin,
            // The damage may be on our disk, on the sender's, or in the network: the snapshot has
            // to be sent again in any case.
            Err(StorageError::Damage { offset, expected, found, .. }) => {
                let text = format!("byte {offset} of the file: expected {expected}, found {found}");
                return Err(ReceiveError::Invalid(Malformed::new(text)));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(self.temp_file.publish(self.meta.position)?)
    }
}

impl ReceiveError {
    /// The error for a snapshot (`meta`) of which no chunk has arrived. If this node is receiving a
    /// different snapshot, `other_snapshot` is the position of that snapshot.
    pub(super) fn not_received(
        meta: &SnapshotMeta,
        other_snapshot: Option<LogPosition>,
    ) -> ReceiveError {
        let instead =
            other_snapshot.map_or(String::new(), |position| format!(", only of {position}"));
        let text = format!("no bytes of snapshot {} were received{instead}", meta.position);
        ReceiveError::Invalid(Malformed::new(text))
    }
}

impl From<StorageError> for ReceiveError {
    fn from(error: StorageError) -> ReceiveError {
        ReceiveError::Storage(error)
    }
}

impl fmt::Display for ReceiveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReceiveError::Gap { expected, found } => {
                write!(f, "a chunk at offset {found}, but the next expected offset is {expected}")
            }
            ReceiveError::Invalid(why) => {
                write!(f, "the snapshot does not match its metadata: {why}")
            }
            ReceiveError::Storage(error) => error.fmt(f),
        }
    }
}

impl Error for ReceiveError {}

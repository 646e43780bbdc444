//! Receives the leader's snapshot: takes chunks of its body, and creates a verified file with this
//! node's own header.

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

/// How many bytes of a chunk are written before this thread yields to others. That is about 50 us
/// of work.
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
    Refused(Malformed),
    /// Our own disk failed.
    Storage(StorageError),
}

/// A snapshot that is being received; see [`SnapshotStore::receive_chunk`].
pub(super) struct SnapshotReceiver {
    snapshots: SnapshotStore,
    meta: SnapshotMeta,
    tmp: TemporaryFile,
    header_length: u64,
    /// Everything before this offset of the body is in the file.
    received_bytes: u64,
}

impl SnapshotReceiver {
    /// Creates the file and writes its header now, so that a full disk cannot prevent writing the
    /// header after the whole body has arrived.
    pub(super) fn begin(
        snapshots: &SnapshotStore,
        meta: &SnapshotMeta,
    ) -> Result<SnapshotReceiver, StorageError> {
        assert!(meta.membership.is_valid(), "the codec accepts only valid memberships");
        let header = encode_header(snapshots.owner(), meta);
        let mut tmp = TemporaryFile::create(snapshots, format!("{SNAPSHOT_DIR}/received.tmp"))?;
        tmp.write(0, &header)?;
        Ok(SnapshotReceiver {
            snapshots: snapshots.clone(),
            meta: meta.clone(),
            tmp,
            header_length: header.len() as u64,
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
            return Err(ReceiveError::Refused(Malformed::new(text)));
        }
        for (number, step) in data.chunks(BYTES_PER_YIELD).enumerate() {
            if 0 < number {
                yield_if_due();
            }
            self.tmp
                .write(self.header_length + offset + (number * BYTES_PER_YIELD) as u64, step)?;
        }
        self.received_bytes = self.received_bytes.max(end);
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<(), ReceiveError> {
        if self.received_bytes < self.meta.body_bytes {
            let text =
                format!("only {} of {} bytes arrived", self.received_bytes, self.meta.body_bytes);
            return Err(ReceiveError::Refused(Malformed::new(text)));
        }
        self.tmp.sync()?;
        match SnapshotReader::open(&self.snapshots, self.tmp.path(), Vec::new())?.verify() {
            Ok(_) => {}
            // The damage may be on our disk, on the sender's, or in the network: the snapshot has
            // to be sent again in any case.
            Err(StorageError::Damage { offset, expected, found, .. }) => {
                let text = format!("byte {offset} of the file: expected {expected}, found {found}");
                return Err(ReceiveError::Refused(Malformed::new(text)));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(self.tmp.publish(self.meta.position)?)
    }
}

impl ReceiveError {
    /// Builds the error for a snapshot `meta` of which no bytes were received. `other` is the
    /// snapshot that is being received instead.
    pub(super) fn not_received(meta: &SnapshotMeta, other: Option<LogPosition>) -> ReceiveError {
        let instead = other.map_or(String::new(), |position| format!(", only of {position}"));
        let text = format!("no bytes of snapshot {} were received{instead}", meta.position);
        ReceiveError::Refused(Malformed::new(text))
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
            ReceiveError::Refused(why) => {
                write!(f, "the snapshot does not match its metadata: {why}")
            }
            ReceiveError::Storage(error) => error.fmt(f),
        }
    }
}

impl Error for ReceiveError {}

//! Reads the keys of a backup one by one, without building a store. Of the values, it holds one block.

use std::io::Read;
use std::sync::Arc;

use bytes::Bytes;
use carp::Ownership;
use kv_api::keys::Record;

use super::{BackupError, BackupInfo, BlockReader};
use crate::reference::Reference;
use crate::store::leases::Leases;
use crate::store::level::LEVEL_MAX;
use crate::store::snapshot::{Preamble, RECORD_HEAD_BYTES, SnapshotDecoder, read_record_head};

/// The keys with a prefix that the cluster of a backup served, in order. Each block is checked when it
/// is read, but only `verify` shows that the file is whole.
pub struct BackupKeys<R> {
    /// What the backup contains.
    pub info: BackupInfo,
    /// The slots of its cluster.
    pub ownership: Option<Arc<Ownership>>,
    leases: Leases,
    snapshot: SnapshotBytes<R>,
    prefix: Bytes,
    unread_records: u64,
    unread_value_bytes: usize,
}

/// A key whose value comes next.
pub struct BackupKey {
    /// Its name.
    pub key: Bytes,
    /// Without the value.
    pub record: Record,
    /// The length of the value.
    pub value_bytes: usize,
    /// Whether it had a lease or a time to live.
    pub expires: bool,
}

/// Reads only the first block of a backup.
pub fn read_backup_info(file: impl Read) -> Result<BackupInfo, BackupError> {
    Ok(BlockReader { file, offset: 0 }.read_info()?.info)
}

impl<R: Read> BackupKeys<R> {
    /// Reads all that comes before the keys.
    pub fn open(file: R, prefix: Bytes) -> Result<Self, BackupError> {
        let mut blocks = BlockReader { file, offset: 0 };
        let info = blocks.read_info()?.info;
        let mut snapshot =
            SnapshotBytes { blocks, block: Bytes::new(), position: 0, joined: Vec::new() };
        let mut decoder = SnapshotDecoder::up_to_level(LEVEL_MAX);
        while let Some(length) = decoder.wanted_preamble_bytes() {
            let result = decoder.read_piece(snapshot.read_up_to(length)?);
            result.map_err(|why| snapshot.blocks.error_at_offset(&why.to_string()))?;
        }
        let Preamble { ownership, leases, record_count: unread_records } = decoder.into_preamble();
        Ok(BackupKeys {
            info,
            ownership,
            leases,
            snapshot,
            prefix,
            unread_records,
            unread_value_bytes: 0,
        })
    }

    /// Skips what is left of the last value. Reads no further than to the first key after the prefix.
    pub fn next_key(&mut self) -> Result<Option<BackupKey>, BackupError> {
        while self.unread_records != 0 {
            while self.next_chunk()?.is_some() {}
            let (stored, value_bytes, key_bytes) =
                read_record_head(self.snapshot.read_exactly(RECORD_HEAD_BYTES)?);
            if stored.is_reference() {
                return Err(self.snapshot.blocks.error_at_offset("a key lacks its value"));
            }
            self.unread_records -= 1;
            self.unread_value_bytes = value_bytes;
            let key = self.snapshot.read_exactly(key_bytes)?;
            if key < &self.prefix[..] {
                continue;
            }
            if !key.starts_with(&self.prefix) {
                self.unread_records = 0;
            } else if self.ownership.as_ref().is_none_or(|it| it.serves(key)) {
                return Ok(Some(BackupKey {
                    key: Bytes::copy_from_slice(key),
                    expires: stored.lease != 0 || self.leases.has_key(key),
                    record: stored,
                    value_bytes,
                }));
            }
        }
        Ok(None)
    }

    /// The next bytes of the last key's value; `None` at its end.
    pub fn next_chunk(&mut self) -> Result<Option<&[u8]>, BackupError> {
        if self.unread_value_bytes == 0 {
            return Ok(None);
        }
        let chunk = self.snapshot.read_up_to(self.unread_value_bytes)?;
        self.unread_value_bytes -= chunk.len();
        Ok(Some(chunk))
    }
}

/// The contents of the blocks, as one stream.
struct SnapshotBytes<R> {
    blocks: BlockReader<R>,
    block: Bytes,
    /// How much of `block` has been read.
    position: usize,
    /// The last field that spanned blocks.
    joined: Vec<u8>,
}

impl<R: Read> SnapshotBytes<R> {
    fn read_up_to(&mut self, length: usize) -> Result<&[u8], BackupError> {
        if self.position == self.block.len() {
            (self.block, self.position) = (self.blocks.read_block()?.1, 0);
            if self.block.is_empty() {
                return Err(self.blocks.error_at_offset("the snapshot ends before its last key"));
            }
        }
        let start = self.position;
        self.position += length.min(self.block.len() - start);
        Ok(&self.block[start..self.position])
    }

    fn read_exactly(&mut self, length: usize) -> Result<&[u8], BackupError> {
        if length <= self.block.len() - self.position {
            return self.read_up_to(length);
        }
        let mut joined = Vec::new();
        while joined.len() < length {
            let missing = length - joined.len();
            joined.extend_from_slice(self.read_up_to(missing)?);
        }
        self.joined = joined;
        Ok(&self.joined)
    }
}

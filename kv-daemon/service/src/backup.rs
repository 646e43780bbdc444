//! A backup: the snapshot of a store as a file, with checksums. It has all values, and no references.
//!
//! The file consists of:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | `KVBACKUP` |
//! | | a block with the [`BackupInfo`] as JSON; in a set, also with the number `set` |
//! | | the snapshot of the store, in blocks |
//! | | an empty block, which marks the end of the snapshot |
//! | | a block with the XXH64 of the snapshot (8 bytes), padded with zeros until the file length is 32 modulo 512, as `etcdctl` requires |
//!
//! Each block consists of:
//!
//! | bytes | field |
//! |---|---|
//! | 4 | length of the content, at most 4 MiB |
//! | 4 | CRC-32 over the block's file offset (as 8 bytes), its length and its content |
//! | n | content |
//!
//! Numbers are little-endian. Each CRC covers the block's offset, so a reader detects a missing or
//! misplaced block as well as a damaged one. The last two blocks show that the file is complete.

pub mod keys;
pub mod set;

use std::fmt;
use std::hash::Hasher;
use std::io::{ErrorKind, Read};
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use carp::Ownership;
use kv_api::failure::{Failure, Reason};
use raft_core::state_machine::{RestoreStep, StateMachine};
use raft_core::types::{Index, LogPosition, Term};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use crate::store::Store;
use crate::store::files::Layout;
use crate::store::level::LEVEL_MAX;
use crate::store::shared::SharedStore;
use crate::store::snapshot::{SnapshotDecoder, SnapshotEncoder};

pub(crate) const MAGIC: &[u8; 8] = b"KVBACKUP";
const BLOCK_BYTES_MAX: usize = 4 << 20;

/// The version of the backup format at level 0. Each level adds 1, so that no program verifies a
/// backup that it cannot restore.
pub(crate) const FORMAT_VERSION: u32 = 3;

/// What a backup contains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The version of the file format.
    pub format: u32,
    /// The id of the cluster.
    pub cluster: String,
    /// The time at which the backup was made, in seconds since 1970.
    pub created: u64,
    /// The revision of the store.
    pub revision: u64,
    /// The number of keys.
    pub keys: u64,
    /// The total size of all keys and values, in bytes.
    pub bytes: u64,
    /// Index and term of the last log entry that the backup includes, or of a later entry. The log
    /// of a restored cluster begins after this entry.
    pub last: (u64, u64),
}

#[derive(Serialize, Deserialize)]
struct FirstBlock {
    #[serde(flatten)]
    info: BackupInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    set: Option<u64>,
}

/// A backup whose checksums are all correct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedBackup {
    /// What the backup contains.
    pub info: BackupInfo,
    /// The XXH64 of the snapshot. It equals the [`Store::digest`] of the restored store.
    pub digest: u64,
}

/// Why a file is not a valid backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupError {
    /// The byte offset in the file at which the problem was found.
    pub offset: u64,
    /// What is wrong.
    pub reason: String,
}

impl BackupInfo {
    /// Describes a backup of `store`. `last_entry` is the position of the last log entry that the
    /// store has applied, or of a later entry.
    pub fn new(
        store: &Store,
        cluster: String,
        created_unix_secs: u64,
        last_entry: LogPosition,
    ) -> BackupInfo {
        BackupInfo {
            format: FORMAT_VERSION + store.level(),
            cluster,
            created: created_unix_secs,
            revision: store.revision(),
            keys: store.key_count(),
            bytes: store.bytes(),
            last: (last_entry.index.0, last_entry.term.0),
        }
    }

    /// The entry after which the log of a restored cluster begins.
    pub fn last_entry(&self) -> LogPosition {
        LogPosition::new(Index(self.last.0), Term(self.last.1))
    }
}

/// Produces the bytes of a backup file, one piece at a time.
pub struct BackupEncoder {
    snapshot: SnapshotEncoder,
    snapshot_hasher: XxHash64,
    offset: u64,
    next_part: NextPart,
}

/// The part of the file that the encoder writes next.
enum NextPart {
    Info(Box<FirstBlock>),
    Snapshot,
    Digest,
    Done,
}

impl BackupEncoder {
    /// Begins a backup of `store`. The backup leaves out the store's history of changes.
    pub fn new(store: &Store, info: BackupInfo) -> BackupEncoder {
        BackupEncoder {
            snapshot: SnapshotEncoder::for_backup(store),
            snapshot_hasher: XxHash64::with_seed(0),
            offset: 0,
            next_part: NextPart::Info(Box::new(FirstBlock { info, set: None })),
        }
    }

    /// Marks the file as a part of the set with this number.
    #[must_use]
    pub fn in_set(mut self, set: Option<u64>) -> BackupEncoder {
        if let NextPart::Info(block) = &mut self.next_part {
            block.set = set;
        }
        self
    }

    /// Returns the next bytes of the file, or `None` at the end. A call takes about a millisecond.
    /// The first piece of the snapshot can take longer, because that piece encodes all leases and
    /// all answers that the store keeps for retried writes.
    pub fn next_piece(&mut self) -> Option<Bytes> {
        self.read_next_piece().ok()?
    }

    /// Like `next_piece`, which ends early at a damaged value. Reads values from their files, and can
    /// be called again after an error.
    pub fn read_next_piece(&mut self) -> Result<Option<Bytes>, Reason> {
        let mut out = Vec::new();
        match &self.next_part {
            NextPart::Info(info) => {
                let json = serde_json::to_vec(info).expect("numbers and strings can be encoded");
                out.put_slice(MAGIC);
                put_block(&mut out, self.offset, &json);
                self.next_part = NextPart::Snapshot;
            }
            NextPart::Snapshot => {
                let piece = self.snapshot.read_next_piece()?.unwrap_or_default();
                self.snapshot_hasher.write(&piece);
                if piece.is_empty() {
                    self.next_part = NextPart::Digest;
                }
                put_block(&mut out, self.offset, &piece);
            }
            NextPart::Digest => {
                let mut content = self.snapshot_hasher.finish().to_le_bytes().to_vec();
                // `etcdctl snapshot save` only keeps a file whose length is 32 modulo 512.
                let unpadded_file_bytes = self.offset + 8 + content.len() as u64;
                content.resize(
                    content.len() + (32u64.wrapping_sub(unpadded_file_bytes) % 512) as usize,
                    0,
                );
                put_block(&mut out, self.offset, &content);
                self.next_part = NextPart::Done;
            }
            NextPart::Done => return Ok(None),
        }
        self.offset += out.len() as u64;
        Ok(Some(out.into()))
    }
}

/// Like [`BackupEncoder::read_next_piece`], with the key of a damaged value.
/// The next bytes of a backup. May wait for the disk, and can be called again after an error.
pub fn next_backup_piece(encoder: &mut BackupEncoder) -> Result<Option<Bytes>, Failure> {
    encoder.read_next_piece().map_err(|_| Failure::damaged(encoder.snapshot.last_key()))
}

/// Appends a block to `out`, which begins at byte `out_offset` of the file.
pub(crate) fn put_block(out: &mut Vec<u8>, out_offset: u64, content: &[u8]) {
    let offset = out_offset + out.len() as u64;
    let length = (content.len() as u32).to_le_bytes();
    out.put_slice(&length);
    out.put_u32_le(block_checksum(offset, length, content));
    out.put_slice(content);
}

fn block_checksum(offset: u64, length: [u8; 4], content: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&offset.to_le_bytes());
    crc.update(&length);
    crc.update(content);
    crc.finalize()
}

/// Checks all checksums of a backup, without keeping it in memory.
///
/// # Errors
/// The file is damaged or not a backup. The error says where.
pub fn verify(file: impl Read) -> Result<VerifiedBackup, BackupError> {
    Ok(read_backup(file, |_| Ok(()))?.0)
}

/// Reads the store from a backup.
///
/// # Errors
/// The same errors as in [`verify`], or the snapshot cannot be decoded.
pub fn restore(file: impl Read) -> Result<(BackupInfo, SharedStore), BackupError> {
    let mut store = SharedStore::new();
    restore_into(&mut store, file, None, || Ok(())).map(|(verified, _)| (verified.info, store))
}

/// Like [`restore`], and also returns the number of the file's set. With a `layout`, the values go to
/// the store's `ValueStore` if the backup's level allows it, and `after_piece` can write them to files.
pub fn restore_into(
    store: &mut SharedStore,
    file: impl Read,
    layout: Option<Layout>,
    mut after_piece: impl FnMut() -> Result<(), String>,
) -> Result<(VerifiedBackup, Option<u64>), BackupError> {
    store.begin_restore(layout);
    read_backup(file, |step| {
        store.restore(step).map_err(|malformed| malformed.to_string())?;
        after_piece()
    })
}

/// Reads only as much of a backup as it takes to know which slots its cluster served.
pub fn read_ownership(file: impl Read) -> Result<Option<Arc<Ownership>>, BackupError> {
    let mut reader = BlockReader { file, offset: 0 };
    reader.read_info()?;
    let mut decoder = SnapshotDecoder::up_to_level(LEVEL_MAX);
    loop {
        let (offset, piece) = reader.read_block()?;
        decoder
            .read_piece(&piece)
            .map_err(|why| BackupError { offset, reason: why.to_string() })?;
        if let Some(head) = decoder.head() {
            return Ok(head.ownership().cloned());
        }
    }
}

/// Reads a backup. Passes each piece of the snapshot to `on_step`, and then, if the whole file is
/// valid, [`RestoreStep::End`].
fn read_backup(
    file: impl Read,
    mut on_step: impl FnMut(RestoreStep) -> Result<(), String>,
) -> Result<(VerifiedBackup, Option<u64>), BackupError> {
    let mut reader = BlockReader { file, offset: 0 };
    let FirstBlock { info, set } = reader.read_info()?;
    let mut snapshot_hasher = XxHash64::with_seed(0);
    let snapshot_end = loop {
        let (offset, piece) = reader.read_block()?;
        if piece.is_empty() {
            break offset;
        }
        snapshot_hasher.write(&piece);
        on_step(RestoreStep::Piece(piece)).map_err(|reason| BackupError { offset, reason })?;
    };
    let (offset, digest_block) = reader.read_block()?;
    if !digest_block.starts_with(&snapshot_hasher.finish().to_le_bytes()) {
        return Err(BackupError {
            offset,
            reason: "the digest of the snapshot is wrong".to_owned(),
        });
    }
    if !matches!(reader.file.read(&mut [0]), Ok(0)) {
        return Err(reader.error_at_offset("there are extra bytes after the end"));
    }
    on_step(RestoreStep::End).map_err(|reason| BackupError { offset: snapshot_end, reason })?;
    Ok((VerifiedBackup { info, digest: snapshot_hasher.finish() }, set))
}

struct BlockReader<R> {
    file: R,
    offset: u64,
}

impl<R: Read> BlockReader<R> {
    fn read_info(&mut self) -> Result<FirstBlock, BackupError> {
        let magic = self.read_bytes(MAGIC.len())?;
        if magic != MAGIC[..] {
            let reason = if set::MANIFEST_START.as_bytes().starts_with(&magic) {
                "this is the manifest of a set: give each cluster the file that it names"
            } else if magic == [0; 8] {
                "this is not a kv backup; kv-daemon --check --restore FILE checks a snapshot of etcd"
            } else if magic.starts_with(b"{\"") {
                "this is not a kv backup; kv import reads the output of kv export, and other JSON"
            } else {
                "this is not a kv backup; if it is compressed or an archive, unpack it"
            };
            return Err(BackupError { offset: 0, reason: reason.to_owned() });
        }
        let (offset, json) = self.read_block()?;
        let info_error = |reason| BackupError { offset, reason };
        let FirstBlock { info, set } =
            serde_json::from_slice(&json).map_err(|why| info_error(why.to_string()))?;
        if !(FORMAT_VERSION..=FORMAT_VERSION + LEVEL_MAX).contains(&info.format) {
            let writer = if info.format < FORMAT_VERSION { "an older" } else { "a newer" };
            let reason = format!(
                "it has format {}, so {writer} program wrote it: use that one",
                info.format
            );
            return Err(info_error(reason));
        }
        Ok(FirstBlock { info, set })
    }

    /// Returns the file offset of the next block, and the block's content.
    fn read_block(&mut self) -> Result<(u64, Bytes), BackupError> {
        let offset = self.offset;
        let header = self.read_bytes(8)?;
        let (length, stored_checksum) =
            ([header[0], header[1], header[2], header[3]], &header[4..]);
        let content_bytes = u32::from_le_bytes(length) as usize;
        if BLOCK_BYTES_MAX < content_bytes {
            let reason =
                format!("a block of {content_bytes} bytes is too large, so the file is damaged");
            return Err(BackupError { offset, reason });
        }
        let content =
            self.read_bytes(content_bytes).map_err(|error| BackupError { offset, ..error })?;
        if block_checksum(offset, length, &content).to_le_bytes() != *stored_checksum {
            return Err(BackupError {
                offset,
                reason: "the checksum is wrong, so the file is damaged".to_owned(),
            });
        }
        Ok((offset, content.into()))
    }

    fn read_bytes(&mut self, length: usize) -> Result<Vec<u8>, BackupError> {
        let mut bytes = vec![0; length];
        self.file.read_exact(&mut bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => {
                self.error_at_offset("the file ends too early, as if it was cut short")
            }
            _ => self.error_at_offset(&error.to_string()),
        })?;
        self.offset += length as u64;
        Ok(bytes)
    }

    fn error_at_offset(&self, reason: &str) -> BackupError {
        BackupError { offset: self.offset, reason: reason.to_owned() }
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the backup is not valid, at byte {}: {}", self.offset, self.reason)
    }
}

impl std::error::Error for BackupError {}

/// Whether a file begins like a backup, or like the manifest of a set.
pub fn is_backup(head: &[u8]) -> bool {
    head.starts_with(MAGIC) || head.starts_with(set::MANIFEST_START.as_bytes())
}

/// The level of the store in a verified backup.
pub fn level_of_backup(info: &BackupInfo) -> u32 {
    info.format - FORMAT_VERSION
}

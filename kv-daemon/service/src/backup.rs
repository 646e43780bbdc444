//! A backup: the snapshot of a store as a file, with checksums.
//!
//! The file consists of:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | `KVBACKUP` |
//! | | a block with the [`BackupInfo`] as JSON |
//! | | the snapshot of the store, in blocks |
//! | | an empty block |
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
//! Numbers are little-endian. The checksums show at which byte a block is damaged, missing or
//! misplaced, and the last two blocks show that the file is complete.

use std::fmt;
use std::hash::Hasher;
use std::io::{ErrorKind, Read};

use bytes::{BufMut, Bytes};
use raft_core::state_machine::{Restore, SnapshotSource, StateMachine};
use raft_core::types::{Index, LogPosition, Term};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use crate::store::Store;
use crate::store::shared::SharedStore;
use crate::store::snapshot::SnapshotEncoder;

const MAGIC: &[u8; 8] = b"KVBACKUP";
const BLOCK_BYTES_MAX: usize = 4 << 20;

/// The version of the backup format.
const FORMAT: u32 = 3;

/// What a backup contains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    /// The version of the file format.
    pub format: u32,
    /// The id of the cluster.
    pub cluster: String,
    /// When the backup was made, in seconds since 1970.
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
    pub position: u64,
    /// What is wrong.
    pub what: String,
}

impl BackupInfo {
    /// Describes this store. `last` is the last log entry that the store has applied, or a later
    /// one.
    pub fn new(store: &Store, cluster: String, created: u64, last: LogPosition) -> BackupInfo {
        BackupInfo {
            format: FORMAT,
            cluster,
            created,
            revision: store.revision(),
            keys: store.key_count(),
            bytes: store.bytes(),
            last: (last.index.0, last.term.0),
        }
    }

    /// The entry after which the log of a restored cluster begins.
    pub fn last(&self) -> LogPosition {
        LogPosition::new(Index(self.last.0), Term(self.last.1))
    }
}

/// Writes a backup, one piece (chunk of bytes) at a time.
pub struct BackupEncoder {
    snapshot: SnapshotEncoder,
    digest: XxHash64,
    position: u64,
    next: NextPart,
}

/// The part of the file that the encoder writes next.
enum NextPart {
    Info(Box<BackupInfo>),
    Snapshot,
    End,
    Nothing,
}

impl BackupEncoder {
    /// The backup of this store, without its history.
    pub fn new(store: &Store, info: BackupInfo) -> BackupEncoder {
        BackupEncoder {
            snapshot: SnapshotEncoder::new(store.without_history()),
            digest: XxHash64::with_seed(0),
            position: 0,
            next: NextPart::Info(Box::new(info)),
        }
    }

    /// The next bytes of the file; `None` after the last. Takes about a millisecond, except for the
    /// beginning of the snapshot: all leases, and all answers kept for retried writes, are encoded
    /// at once.
    pub fn next_piece(&mut self) -> Option<Bytes> {
        let mut out = Vec::new();
        match &self.next {
            NextPart::Info(info) => {
                let json = serde_json::to_vec(info).expect("numbers and strings can be encoded");
                out.put_slice(MAGIC);
                self.put_block(&mut out, &json);
                self.next = NextPart::Snapshot;
            }
            NextPart::Snapshot => {
                let piece = self.snapshot.next_piece().unwrap_or_default();
                self.digest.write(&piece);
                if piece.is_empty() {
                    self.next = NextPart::End;
                }
                self.put_block(&mut out, &piece);
            }
            NextPart::End => {
                let mut content = self.digest.finish().to_le_bytes().to_vec();
                // `etcdctl snapshot save` only keeps a file whose length is 32 modulo 512.
                let length = self.position + 8 + content.len() as u64;
                content.resize(content.len() + (32u64.wrapping_sub(length) % 512) as usize, 0);
                self.put_block(&mut out, &content);
                self.next = NextPart::Nothing;
            }
            NextPart::Nothing => return None,
        }
        self.position += out.len() as u64;
        Some(out.into())
    }

    fn put_block(&self, out: &mut Vec<u8>, content: &[u8]) {
        let position = self.position + out.len() as u64;
        let length = (content.len() as u32).to_le_bytes();
        out.put_slice(&length);
        out.put_u32_le(checksum(position, length, content));
        out.put_slice(content);
    }
}

fn checksum(position: u64, length: [u8; 4], content: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&position.to_le_bytes());
    crc.update(&length);
    crc.update(content);
    crc.finalize()
}

/// Checks all checksums of a backup, without keeping it in memory.
///
/// # Errors
/// The file is damaged or not a backup. The error says where.
pub fn verify(file: impl Read) -> Result<VerifiedBackup, BackupError> {
    read(file, |_| Ok(()))
}

/// Reads the store from a backup.
///
/// # Errors
/// As [`verify`].
pub fn restore(file: impl Read) -> Result<(BackupInfo, SharedStore), BackupError> {
    let mut store = SharedStore::new();
    let mut step = |step| store.restore(step).map_err(|malformed| malformed.to_string());
    step(Restore::Begin).expect("an empty store can be restored");
    let info = read(file, |piece| step(Restore::Piece(piece)))?.info;
    let restored = step(Restore::End).map_err(|what| BackupError { position: 0, what });
    restored.map(|()| (info, store))
}

/// Reads a backup, and passes each block of the snapshot to `on_block`.
fn read(
    file: impl Read,
    mut on_block: impl FnMut(Bytes) -> Result<(), String>,
) -> Result<VerifiedBackup, BackupError> {
    let mut reader = Reader { file, position: 0 };
    if reader.take(MAGIC.len())? != MAGIC[..] {
        return Err(BackupError { position: 0, what: "this is not a kv backup".to_owned() });
    }
    let (position, json) = reader.block()?;
    let error_here = |what| BackupError { position, what };
    let info: BackupInfo =
        serde_json::from_slice(&json).map_err(|why| error_here(why.to_string()))?;
    if info.format != FORMAT {
        let what = format!("it has format {}; this program needs format {FORMAT}", info.format);
        return Err(error_here(what));
    }
    let mut digest = XxHash64::with_seed(0);
    loop {
        let (position, piece) = reader.block()?;
        if piece.is_empty() {
            break;
        }
        digest.write(&piece);
        on_block(piece).map_err(|what| BackupError { position, what })?;
    }
    let (position, expected) = reader.block()?;
    if !expected.starts_with(&digest.finish().to_le_bytes()) {
        return Err(BackupError {
            position,
            what: "the digest of the snapshot is wrong".to_owned(),
        });
    }
    match reader.file.read(&mut [0]) {
        Ok(0) => Ok(VerifiedBackup { info, digest: digest.finish() }),
        _ => Err(reader.error("there are extra bytes after the end")),
    }
}

struct Reader<R> {
    file: R,
    position: u64,
}

impl<R: Read> Reader<R> {
    /// The next block and its position.
    fn block(&mut self) -> Result<(u64, Bytes), BackupError> {
        let position = self.position;
        let head = self.take(8)?;
        let (length, expected) = ([head[0], head[1], head[2], head[3]], &head[4..]);
        let bytes = u32::from_le_bytes(length) as usize;
        if BLOCK_BYTES_MAX < bytes {
            let what = format!("a block of {bytes} bytes is too large");
            return Err(BackupError { position, what });
        }
        let content = self.take(bytes).map_err(|error| BackupError { position, ..error })?;
        if checksum(position, length, &content).to_le_bytes() != *expected {
            return Err(BackupError { position, what: "the checksum is wrong".to_owned() });
        }
        Ok((position, content.into()))
    }

    fn take(&mut self, length: usize) -> Result<Vec<u8>, BackupError> {
        let mut bytes = vec![0; length];
        self.file.read_exact(&mut bytes).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => self.error("the file ends too early"),
            _ => self.error(&error.to_string()),
        })?;
        self.position += length as u64;
        Ok(bytes)
    }

    fn error(&self, what: &str) -> BackupError {
        BackupError { position: self.position, what: what.to_owned() }
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the backup is not valid, at byte {}: {}", self.position, self.what)
    }
}

impl std::error::Error for BackupError {}

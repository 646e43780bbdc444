//! The format of a snapshot file. The functions here only encode and decode; they do no IO. The
//! state machine returns its snapshot as a sequence of byte strings, called *pieces*.
//!
//! ```text
//! file = header | body
//!
//! header      0  magic         8  "RAFTSNAP"
//!             8  format    u32 4
//!            12  length    u32 4  the size of the header: a multiple of 4096
//!            16  cluster   u64 8
//!            24  node id   u64 8  the node that wrote this file
//!            32  meta_len  u32 4
//!            36  crc       u32 4  CRC-32 of the header without these four bytes
//!            40  meta             the `SnapshotMeta`, encoded by `codec`; then zeroes up to
//!                                 `length`
//!
//! body = manifest* | record* | footer
//!
//! manifest    like a record, but with the top bit of `len` set and `crc` inverted; in place of a
//!             piece it has ids of the values that the snapshot names, sorted
//!
//! record      0  len       u32 4  1 to PIECE_BYTES_MAX
//!             4  crc       u32 4  CRC-32 of `len` and the piece
//!             8  piece            as the state machine returned it
//!
//! footer      0  zero      u32 4  marks the footer, since a record never has the length 0
//!             4  crc       u32 4  CRC-32 of the other fields
//!             8  pieces    u64 8  how many records there are
//!            16  digest    u64 8  XXH64, seed 0, of all records
//! ```
//!
//! The numbers before and after a field are its offset and its size. Integers are little-endian.
//!
//! The body is the same on every node that has the snapshot, because a leader sends the body to a
//! follower unchanged. The header is different on each node, because it contains the node id.
//!
//! There are two digests, both XXH64 with seed 0. The one in the footer covers only the records.
//! The one in the `SnapshotMeta` covers the whole body, footer included.
//!
//! Every future format must keep the header fields `magic`, `format`, `length` and `crc` at the
//! same offsets, so that an older program can tell a newer file from a damaged one.

use crate::codec;
use crate::state_machine::PIECE_BYTES_MAX;
use crate::storage::error::StorageError;
use crate::storage::format::{crc_without_field, u32_at, u64_at};
use crate::types::{ClusterId, Index, LogPosition, NodeId, Term};
use crate::values::ValueId;
use crate::write::SnapshotMeta;

/// The newest snapshot format that this program reads, and the one it writes.
pub const FORMAT_VERSION: u32 = 1;

/// The length of the header is a multiple of this, in bytes.
pub const PAGE_BYTES: usize = 4096;

/// The size of the fields `len` and `crc`, which precede the piece in a record.
pub const RECORD_HEAD_BYTES: usize = 8;

/// Bytes of the footer.
pub const FOOTER_BYTES: usize = 24;

const MANIFEST_FLAG: u32 = 1 << 31;
const MAGIC: &[u8; 8] = b"RAFTSNAP";
const CRC_OFFSET: usize = 36;
const META_OFFSET: usize = 40;
const HEADER_BYTES_MAX: usize = codec::HEAD_BYTES_MAX + PAGE_BYTES;

/// The cluster and the node to which files belong. Files with a different owner are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileOwner {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
}

impl FileOwner {
    /// Fails if `found`, the owner recorded in `file`, is another cluster or node.
    pub(in crate::storage) fn check(
        self,
        found: FileOwner,
        file: &str,
    ) -> Result<(), StorageError> {
        if found.cluster != self.cluster {
            let (expected, found) = (self.cluster, found.cluster);
            return Err(StorageError::ForeignCluster { file: file.into(), expected, found });
        }
        if found.node != self.node {
            let (expected, found) = (self.node, found.node);
            return Err(StorageError::ForeignNode { file: file.into(), expected, found });
        }
        Ok(())
    }
}

/// The first eight bytes of a record or of the footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordHead {
    /// A piece of `len` bytes follows.
    Piece {
        /// 1 to [`PIECE_BYTES_MAX`].
        len: usize,
        /// The stored CRC. The caller must compare it with the [`record_crc`] of the piece.
        crc: u32,
    },
    /// The rest of the footer follows.
    Footer,
}

/// The contents of the footer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footer {
    /// How many records there are.
    pub piece_count: u64,
    /// XXH64 of all records.
    pub digest: u64,
}

/// The file name of the snapshot at this position: `5-2.snap` for index 5 and term 2.
pub fn file_name(position: LogPosition) -> String {
    format!("{}-{}.snap", position.index, position.term)
}

/// The position in the name of a snapshot file; `None` for other names.
pub fn parse_file_name(name: &str) -> Option<LogPosition> {
    let (index, term) = name.strip_suffix(".snap")?.split_once('-')?;
    // Accept only the spelling that `file_name` produces: `05-2.snap` is not one of our files.
    let parse_number = |text: &str| match text.as_bytes() {
        [b'0'] | [b'1'..=b'9', ..] => text.parse().ok(),
        _ => None,
    };
    Some(LogPosition::new(Index(parse_number(index)?), Term(parse_number(term)?)))
}

/// Encodes the header, padded to a multiple of [`PAGE_BYTES`]. Its length depends only on
/// `meta.membership`.
pub fn encode_header(owner: FileOwner, meta: &SnapshotMeta) -> Vec<u8> {
    let meta = codec::encode_snapshot_meta(meta);
    let length = (META_OFFSET + meta.len()).next_multiple_of(PAGE_BYTES);
    let mut bytes = vec![0; length];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
    bytes[12..16].copy_from_slice(&(length as u32).to_le_bytes());
    bytes[16..24].copy_from_slice(&owner.cluster.0.to_le_bytes());
    bytes[24..32].copy_from_slice(&owner.node.0.to_le_bytes());
    bytes[32..CRC_OFFSET].copy_from_slice(&(meta.len() as u32).to_le_bytes());
    bytes[META_OFFSET..META_OFFSET + meta.len()].copy_from_slice(&meta);
    let crc = crc_without_field(&bytes, CRC_OFFSET);
    bytes[CRC_OFFSET..META_OFFSET].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Reads the header's length from its first page. `file` is the file name for error messages.
pub fn decode_header_length(page: &[u8], file: &str) -> Result<usize, StorageError> {
    assert_eq!(page.len(), PAGE_BYTES, "the caller must pass exactly one page");
    if !page.starts_with(MAGIC) {
        let found = String::from_utf8_lossy(&page[..MAGIC.len()]).into_owned();
        return Err(StorageError::damage(file, 0, "the magic RAFTSNAP", format!("{found:?}")));
    }
    let length = u32_at(page, 12) as usize;
    if length == 0 || !length.is_multiple_of(PAGE_BYTES) || HEADER_BYTES_MAX < length {
        let found = format!("{length} bytes");
        return Err(StorageError::damage(file, 12, "a header of whole pages", found));
    }
    Ok(length)
}

/// Decodes a header, if it is undamaged and belongs to `owner`. `file` is the file name for error
/// messages.
pub fn decode_header(
    bytes: &[u8],
    owner: FileOwner,
    file: &str,
) -> Result<SnapshotMeta, StorageError> {
    let (computed, stored) = (crc_without_field(bytes, CRC_OFFSET), u32_at(bytes, CRC_OFFSET));
    if computed != stored {
        let expected = format!("CRC {computed:08x} of the header");
        return Err(StorageError::damage(
            file,
            CRC_OFFSET as u64,
            expected,
            format!("{stored:08x}"),
        ));
    }
    // The CRC matches, so an unknown format number means a newer program, not damage.
    let format = u32_at(bytes, 8);
    if FORMAT_VERSION < format {
        return Err(StorageError::NewerFormat {
            file: file.into(),
            found: format,
            supported_max: FORMAT_VERSION,
        });
    }
    let (cluster, node) = (ClusterId(u64_at(bytes, 16)), NodeId(u64_at(bytes, 24)));
    owner.check(FileOwner { cluster, node }, file)?;
    let meta_end = META_OFFSET.saturating_add(u32_at(bytes, 32) as usize);
    let meta = bytes.get(META_OFFSET..meta_end).ok_or_else(|| {
        StorageError::damage(
            file,
            32,
            "metadata inside the header",
            format!("its end at {meta_end}"),
        )
    })?;
    codec::decode_snapshot_meta(meta).map_err(|error| {
        StorageError::damage(file, META_OFFSET as u64, "valid metadata", error.to_string())
    })
}

/// Appends a piece as a record.
///
/// # Panics
///
/// If the piece is empty or longer than [`PIECE_BYTES_MAX`]: the state machine must keep its
/// pieces within these limits.
pub fn encode_record(piece: &[u8], out: &mut Vec<u8>) {
    let is_valid_length = !piece.is_empty() && piece.len() <= PIECE_BYTES_MAX;
    assert!(is_valid_length, "a piece has 1 to {PIECE_BYTES_MAX} bytes, not {}", piece.len());
    out.extend_from_slice(&(piece.len() as u32).to_le_bytes());
    out.extend_from_slice(&record_crc(piece).to_le_bytes());
    out.extend_from_slice(piece);
}

/// Appends a record of the manifest.
pub fn encode_manifest(ids: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(ids.len() as u32 | MANIFEST_FLAG).to_le_bytes());
    out.extend_from_slice(&(!record_crc(ids)).to_le_bytes());
    out.extend_from_slice(ids);
}

/// The length of the record with this head, if it is one of the manifest.
pub fn manifest_record_bytes(head: &[u8]) -> Option<usize> {
    let length = u32_at(head, 0).checked_sub(MANIFEST_FLAG)? as usize;
    let is_valid = length <= PIECE_BYTES_MAX && length.is_multiple_of(ValueId::BYTES);
    is_valid.then_some(RECORD_HEAD_BYTES + length)
}

/// The encoded ids in a record of the manifest, if its CRC is correct.
pub fn decode_manifest(record: &[u8]) -> Option<&[u8]> {
    Some(&record[RECORD_HEAD_BYTES..]).filter(|ids| !record_crc(ids) == u32_at(record, 4))
}

/// Finds the manifest in the chunks of a body. It ends at the first other record, or at damage.
#[derive(Default)]
pub struct ManifestDecoder {
    next_offset: u64,
    buffer: Vec<u8>,
    has_ended: bool,
}

impl ManifestDecoder {
    /// Whether a body with this first chunk can have a manifest.
    pub fn may_begin(chunk: &[u8]) -> bool {
        chunk.len() < 4 || manifest_record_bytes(chunk).is_some()
    }

    /// Takes a chunk, which may be repeated or out of turn. Returns the encoded ids that it completes.
    pub fn feed(&mut self, offset: u64, chunk: &[u8]) -> Vec<u8> {
        let known_bytes = self.next_offset.checked_sub(offset).filter(|_| !self.has_ended);
        let new = known_bytes.and_then(|known| chunk.get(known as usize..)).unwrap_or_default();
        self.next_offset += new.len() as u64;
        self.buffer.extend_from_slice(new);
        let (mut ids, mut rest) = (Vec::new(), &self.buffer[..]);
        while RECORD_HEAD_BYTES <= rest.len() {
            let length = manifest_record_bytes(rest);
            if length.is_some_and(|length| rest.len() < length) {
                break;
            }
            match length.and_then(|length| decode_manifest(&rest[..length])) {
                Some(more) => {
                    ids.extend_from_slice(more);
                    rest = &rest[RECORD_HEAD_BYTES + more.len()..];
                }
                None => (self.has_ended, rest) = (true, &[]),
            }
        }
        self.buffer.drain(..self.buffer.len() - rest.len());
        ids
    }

    /// Whether no more ids will come.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }
}

/// Encodes the footer.
pub fn encode_footer(footer: Footer) -> [u8; FOOTER_BYTES] {
    let mut bytes = [0; FOOTER_BYTES];
    bytes[8..16].copy_from_slice(&footer.piece_count.to_le_bytes());
    bytes[16..24].copy_from_slice(&footer.digest.to_le_bytes());
    let crc = crc_without_field(&bytes, 4);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Decodes the beginning of a record or of the footer. If the stored length is too large for a
/// piece, returns that length as the error.
pub fn decode_record_head(bytes: &[u8]) -> Result<RecordHead, usize> {
    match u32_at(bytes, 0) as usize {
        0 => Ok(RecordHead::Footer),
        len if len <= PIECE_BYTES_MAX => Ok(RecordHead::Piece { len, crc: u32_at(bytes, 4) }),
        len => Err(len),
    }
}

/// The CRC of a piece and its length.
pub fn record_crc(piece: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&(piece.len() as u32).to_le_bytes());
    crc.update(piece);
    crc.finalize()
}

/// Decodes the footer, if its CRC is correct.
pub fn decode_footer(bytes: &[u8]) -> Option<Footer> {
    let crc = crc_without_field(&bytes[..FOOTER_BYTES], 4);
    let is_valid = u32_at(bytes, 4) == crc && u32_at(bytes, 0) == 0;
    is_valid.then(|| Footer { piece_count: u64_at(bytes, 8), digest: u64_at(bytes, 16) })
}

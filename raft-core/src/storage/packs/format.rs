//! The bytes of a pack; see `docs/disk-format.md`. The functions here do no IO.
//!
//! ```text
//! pack   = header | record* | index
//! header = "RAFTPACK" | format u32 | crc u32 | cluster u64 | node u64
//! record = length u32 | crc of the length u32 | value
//! index  = id* | count u32 | crc u32
//!
//! index of a linked segment = copy | copy
//! copy   = header | sequence u64 | count u32 | (id | offset u32)* | crc u32 | zeroes up to a page
//! ```

use std::num::NonZeroU32;

use crate::storage::error::StorageError;
use crate::storage::format::{PAGE, crc_without_field, u32_at, u64_at};
use crate::storage::snapshot::FileOwner;
use crate::types::{ClusterId, NodeId};
use crate::values::{VALUE_BYTES_MAX, ValueId};

pub const HEADER_BYTES: usize = 32;
pub const TRAILER_BYTES: usize = 8;
pub const LINK_HEAD_BYTES: usize = HEADER_BYTES + 12;
const LINK_ENTRY_BYTES: usize = ValueId::BYTES + 4;
const RECORD_HEAD_BYTES: usize = 8;
const MAGIC: &[u8; 8] = b"RAFTPACK";
const FORMAT_VERSION: u32 = 1;

/// The values of a pack, each with the offset of its bytes.
pub type Contents = Vec<(ValueId, NonZeroU32)>;

pub fn encode_header(owner: FileOwner) -> Vec<u8> {
    let (cluster, node) = (owner.cluster.0.to_le_bytes(), owner.node.0.to_le_bytes());
    let mut bytes = [&MAGIC[..], &FORMAT_VERSION.to_le_bytes(), &[0; 4], &cluster, &node].concat();
    let crc = crc_without_field(&bytes, 12);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Whether the header is intact. Fails if it is, but the pack is foreign or too new.
pub fn check_header(bytes: &[u8], owner: FileOwner, file: &str) -> Result<bool, StorageError> {
    if !bytes.starts_with(MAGIC) || crc_without_field(bytes, 12) != u32_at(bytes, 12) {
        return Ok(false);
    }
    let (found, supported_max) = (u32_at(bytes, 8), FORMAT_VERSION);
    if supported_max < found {
        return Err(StorageError::NewerFormat { file: file.into(), found, supported_max });
    }
    let (cluster, node) = (ClusterId(u64_at(bytes, 16)), NodeId(u64_at(bytes, 24)));
    owner.check(FileOwner { cluster, node }, file).map(|()| true)
}

pub fn encode_record(value: &[u8], out: &mut Vec<u8>) {
    let length = (value.len() as u32).to_le_bytes();
    out.extend_from_slice(&length);
    out.extend_from_slice(&crc32fast::hash(&length).to_le_bytes());
    out.extend_from_slice(value);
}

pub fn encode_index(ids: &[ValueId]) -> Vec<u8> {
    let mut bytes = Vec::from_iter(ids.iter().flat_map(|id| *id.as_bytes()));
    bytes.extend_from_slice(&(ids.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    bytes
}

/// The length of the index that ends with `trailer`.
pub fn index_bytes(trailer: &[u8]) -> u64 {
    u64::from(u32_at(trailer, 0)) * ValueId::BYTES as u64 + TRAILER_BYTES as u64
}

/// Decodes the index at the end of a file of `file_bytes`, if it is intact and fits the file.
pub fn decode_index(index: &[u8], file_bytes: u64) -> Option<Contents> {
    let (checked, crc) = index.split_last_chunk()?;
    if crc32fast::hash(checked) != u32::from_le_bytes(*crc) {
        return None;
    }
    let (mut contents, mut end) = (Vec::new(), HEADER_BYTES);
    for id in ValueId::list(checked) {
        let offset = value_offset(end).filter(|_| id.length() <= VALUE_BYTES_MAX)?;
        contents.push((id, offset));
        end += RECORD_HEAD_BYTES + id.length();
    }
    ((end + index.len()) as u64 == file_bytes).then_some(contents)
}

/// Finds the values of a pack without its index. A damaged one gets an id that nothing names.
pub fn scan(file: &[u8]) -> Contents {
    let (mut contents, mut at) = (Vec::new(), HEADER_BYTES);
    while let Some(head) = file.get(at..at + RECORD_HEAD_BYTES) {
        let length = u32_at(head, 0) as usize;
        if length <= VALUE_BYTES_MAX
            && crc32fast::hash(&head[..4]) == u32_at(head, 4)
            && let Some(value) = file[at + RECORD_HEAD_BYTES..].get(..length)
        {
            contents.extend(value_offset(at).map(|offset| (ValueId::of(value), offset)));
            at += RECORD_HEAD_BYTES + length;
        } else {
            at += 1;
        }
    }
    contents
}

/// The index of a linked segment has two copies, in different pages, because the library cannot tell
/// the values of a command.
pub fn encode_link_index(owner: FileOwner, sequence: u64, contents: &Contents) -> Vec<u8> {
    let mut bytes = encode_header(owner);
    bytes.extend_from_slice(&sequence.to_le_bytes());
    bytes.extend_from_slice(&(contents.len() as u32).to_le_bytes());
    for (id, offset) in contents {
        bytes.extend_from_slice(id.as_bytes());
        bytes.extend_from_slice(&offset.get().to_le_bytes());
    }
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    bytes.resize(bytes.len().next_multiple_of(PAGE), 0);
    bytes.repeat(2)
}

/// The length of the copy that begins with `head`, without its zeroes.
pub fn link_index_bytes(head: &[u8]) -> u64 {
    LINK_HEAD_BYTES as u64 + u64::from(u32_at(head, HEADER_BYTES + 8)) * LINK_ENTRY_BYTES as u64 + 4
}

/// The segment's sequence and its values, if this copy is intact.
pub fn decode_link_index(copy: &[u8]) -> Option<(u64, Contents)> {
    let (checked, crc) = copy.split_last_chunk()?;
    if crc32fast::hash(checked) != u32::from_le_bytes(*crc) {
        return None;
    }
    let (entries, _) = checked.get(LINK_HEAD_BYTES..)?.as_chunks::<LINK_ENTRY_BYTES>();
    let contents = entries.iter().map(|entry| {
        let id = ValueId::list(entry).next().filter(|id| id.length() <= VALUE_BYTES_MAX)?;
        Some((id, NonZeroU32::new(u32_at(entry, ValueId::BYTES))?))
    });
    Some((u64_at(checked, HEADER_BYTES), contents.collect::<Option<_>>()?))
}

fn value_offset(record_offset: usize) -> Option<NonZeroU32> {
    NonZeroU32::new((record_offset + RECORD_HEAD_BYTES).try_into().ok()?)
}

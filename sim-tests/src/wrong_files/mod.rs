//! Forges *wrong files*: files that have valid checksums, but that a node must refuse to use. Each
//! is made from the bytes of a correct file.
//!
//! A forged file belongs to another cluster, has a newer format, or contradicts itself as if a
//! buggy program had written it. All checksums are recomputed, so the storage code can only detect
//! the problem by checking the content. This module only changes bytes in memory.

mod meta;
mod segment;
mod snapshot;

use crate::plan::{FileKind, WrongFileOrigin};
use crate::rng::Rng;

/// Forges a wrong file from `bytes`. `origin` says where the file should seem to come from. Returns
/// `None` if `origin` does not apply to this file, and always for [`WrongFileOrigin::Machine`]:
/// such a file is not forged, but copied from another disk.
pub fn forge(
    kind: FileKind,
    bytes: Vec<u8>,
    origin: WrongFileOrigin,
    rng: &mut Rng,
) -> Option<Vec<u8>> {
    match kind {
        FileKind::Wal => segment::forge(bytes, origin, rng),
        FileKind::Snapshot => snapshot::forge(bytes, origin, rng),
        FileKind::Meta => meta::forge(bytes, origin, rng),
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("the slice has four bytes"))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("the slice has eight bytes"))
}

fn set_u32(bytes: &mut [u8], offset: usize, value: u32) {
    bytes[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
}

fn set_u64(bytes: &mut [u8], offset: usize, value: u64) {
    bytes[offset..offset + 8].copy_from_slice(&value.to_le_bytes());
}

/// The CRC-32 of these parts, one after the other.
fn crc_of(parts: &[&[u8]]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| crc.update(part));
    crc.finalize()
}

/// Writes at `crc_offset` the checksum of all bytes except the checksum field itself.
fn update_crc(bytes: &mut [u8], crc_offset: usize) {
    let crc = crc_of(&[&bytes[..crc_offset], &bytes[crc_offset + 4..]]);
    set_u32(bytes, crc_offset, crc);
}

//! Alters a snapshot file so that it seems to come from another cluster, a newer program, or a
//! buggy program. `raft_core::storage::snapshot` documents the format.

use std::hash::Hasher;

use raft_core::state_machine::PIECE_BYTES_MAX;
use twox_hash::XxHash64;

use super::{crc_of, set_u32, set_u64, u32_at, u64_at, update_crc};
use crate::plan::WrongFileOrigin;
use crate::rng::Rng;

// Offsets in the header.
const FORMAT_OFFSET: usize = 8;
const HEADER_LENGTH_OFFSET: usize = 12;
const CLUSTER_OFFSET: usize = 16;
const META_LENGTH_OFFSET: usize = 32;
const CRC_OFFSET: usize = 36;
const META_OFFSET: usize = 40;

/// The body of a snapshot is a sequence of pieces. Each piece begins with a header of this size,
/// which holds the piece's length and checksum.
const PIECE_HEADER_BYTES: usize = 8;
/// The length of the whole footer.
const FOOTER_BYTES: usize = 24;

pub(super) fn forge(mut bytes: Vec<u8>, origin: WrongFileOrigin, rng: &mut Rng) -> Option<Vec<u8>> {
    let header_length = u32_at(&bytes, HEADER_LENGTH_OFFSET) as usize;
    let meta_length = u32_at(&bytes, META_LENGTH_OFFSET);
    match origin {
        // There is nothing to forge: the caller copies a real file from another machine's disk.
        WrongFileOrigin::Machine(_) => return None,
        WrongFileOrigin::AnotherCluster => bytes[CLUSTER_OFFSET] ^= 0xff,
        WrongFileOrigin::NewerProgram => {
            let format = u32_at(&bytes, FORMAT_OFFSET);
            set_u32(&mut bytes, FORMAT_OFFSET, format + 1);
        }
        WrongFileOrigin::BuggyProgram => match rng.below(12) {
            0 => set_u32(&mut bytes, HEADER_LENGTH_OFFSET, *rng.pick(&[0, 4097, u32::MAX])),
            1 => set_u32(&mut bytes, HEADER_LENGTH_OFFSET, 1 << 20),
            2 => set_u32(&mut bytes, META_LENGTH_OFFSET, 1 << 20),
            3 => set_u32(&mut bytes, META_LENGTH_OFFSET, meta_length - 1),
            // The header gives a wrong index for the snapshot's last entry.
            4 => {
                let index = u64_at(&bytes, META_OFFSET);
                set_u64(&mut bytes, META_OFFSET, index + 1);
            }
            5 => bytes.push(0),
            6 => bytes.truncate(rng.range(8..header_length as u64) as usize),
            _ => make_body_inconsistent(&mut bytes, header_length, rng),
        },
    }
    if let Some(header) = bytes.get_mut(..header_length) {
        update_crc(header, CRC_OFFSET);
    }
    Some(bytes)
}

/// Changes the body at random, so that a piece has a wrong length, the footer has a wrong piece
/// count or digest, or the snapshot's digest differs from the digest that the log has recorded.
fn make_body_inconsistent(bytes: &mut [u8], header_length: usize, rng: &mut Rng) {
    let footer_offset = bytes.len() - FOOTER_BYTES;
    let body = &mut bytes[header_length..];
    // `pieces_end` is the offset of the footer in `body`. The footer has its checksum at offset 4,
    // the number of pieces at 8, and the digest of the pieces at 16.
    let pieces_end = footer_offset - header_length;
    let has_piece = 0 < pieces_end;
    match rng.below(5) {
        // The first piece is longer than allowed, longer than the rest of the file, or empty.
        0 => set_u32(body, 0, PIECE_BYTES_MAX as u32 + 1),
        1 => set_u32(body, 0, PIECE_BYTES_MAX as u32),
        2 if has_piece => set_u32(body, 0, 0),
        3 if has_piece => {
            // The file is consistent in itself, but its digest differs from the digest that the log
            // has recorded for this snapshot.
            corrupt_first_piece(body);
            let pieces_digest = digest(&body[..pieces_end]);
            set_u64(body, pieces_end + 16, pieces_digest);
            update_crc(&mut body[pieces_end..], 4);
            let body_digest = digest(body);
            let meta_end = META_OFFSET + u32_at(bytes, META_LENGTH_OFFSET) as usize;
            set_u64(bytes, meta_end - 8, body_digest);
        }
        4 if has_piece && rng.coin() => corrupt_first_piece(body),
        _ => {
            let piece_count = u64_at(body, pieces_end + 8);
            set_u64(body, pieces_end + 8, piece_count + 1);
            update_crc(&mut body[pieces_end..], 4);
        }
    }
}

/// Flips a bit in the first piece and recomputes the piece's checksum.
fn corrupt_first_piece(mut body: &mut [u8]) {
    // The records of the manifest come first, and have the top bit of their length set.
    while let Some(length) = u32_at(body, 0).checked_sub(1 << 31) {
        body = &mut body[PIECE_HEADER_BYTES + length as usize..];
    }
    let piece_end = PIECE_HEADER_BYTES + u32_at(body, 0) as usize;
    body[piece_end - 1] ^= 1;
    let crc = crc_of(&[&body[..4], &body[PIECE_HEADER_BYTES..piece_end]]);
    set_u32(body, 4, crc);
}

fn digest(bytes: &[u8]) -> u64 {
    let mut hasher = XxHash64::with_seed(0);
    hasher.write(bytes);
    hasher.finish()
}

//! Makes wrong snapshot files. `raft_core::storage::snapshot` documents the format.

use std::hash::Hasher;

use raft_core::state_machine::PIECE_BYTES_MAX;
use twox_hash::XxHash64;

use super::{crc_of, set_u32, set_u64, u32_at, u64_at, update_crc};
use crate::plan::Origin;
use crate::rng::Rng;

// Offsets in the header.
const FORMAT_AT: usize = 8;
const LENGTH_AT: usize = 12;
const CLUSTER_AT: usize = 16;
const META_LENGTH_AT: usize = 32;
const CRC_AT: usize = 36;
const META_AT: usize = 40;

/// The length of the head of each piece. The body of a snapshot is a sequence of pieces.
const PIECE_HEAD_BYTES: usize = 8;
/// The length of the whole footer.
const FOOTER_BYTES: usize = 24;

pub(super) fn forge(mut bytes: Vec<u8>, origin: Origin, rng: &mut Rng) -> Option<Vec<u8>> {
    let header_length = u32_at(&bytes, LENGTH_AT) as usize;
    let meta_length = u32_at(&bytes, META_LENGTH_AT);
    match origin {
        // The caller copies a file from another disk.
        Origin::Machine(_) => return None,
        Origin::Cluster => bytes[CLUSTER_AT] ^= 0xff,
        Origin::Newer => {
            let format = u32_at(&bytes, FORMAT_AT);
            set_u32(&mut bytes, FORMAT_AT, format + 1);
        }
        Origin::BuggyProgram => match rng.below(12) {
            0 => set_u32(&mut bytes, LENGTH_AT, *rng.pick(&[0, 4097, u32::MAX])),
            1 => set_u32(&mut bytes, LENGTH_AT, 1 << 20),
            2 => set_u32(&mut bytes, META_LENGTH_AT, 1 << 20),
            3 => set_u32(&mut bytes, META_LENGTH_AT, meta_length - 1),
            // The header gives a wrong index for the snapshot's last entry.
            4 => {
                let index = u64_at(&bytes, META_AT);
                set_u64(&mut bytes, META_AT, index + 1);
            }
            5 => bytes.push(0),
            6 => bytes.truncate(rng.range(8..header_length as u64) as usize),
            _ => make_body_inconsistent(&mut bytes, header_length, rng),
        },
    }
    if let Some(page) = bytes.get_mut(..header_length) {
        update_crc(page, CRC_AT);
    }
    Some(bytes)
}

/// Makes the pieces, their count and their digests contradict each other or the log.
fn make_body_inconsistent(bytes: &mut [u8], header_length: usize, rng: &mut Rng) {
    let footer = bytes.len() - FOOTER_BYTES;
    let body = &mut bytes[header_length..];
    // The pieces end and the footer begins at `end`. The footer has its checksum at offset 4, the
    // number of pieces at 8, and the digest of the pieces at 16.
    let end = footer - header_length;
    let has_piece = 0 < end;
    match rng.below(5) {
        // The first piece is longer than allowed, longer than the rest of the file, or empty.
        0 => set_u32(body, 0, PIECE_BYTES_MAX as u32 + 1),
        1 => set_u32(body, 0, PIECE_BYTES_MAX as u32),
        2 if has_piece => set_u32(body, 0, 0),
        3 if has_piece => {
            // The file is consistent in itself, but its digest differs from the digest that the log
            // has recorded for this snapshot.
            change_piece(body);
            let digest = digest(&body[..end]);
            set_u64(body, end + 16, digest);
            update_crc(&mut body[end..], 4);
            let digest = self::digest(body);
            let meta_end = META_AT + u32_at(bytes, META_LENGTH_AT) as usize;
            set_u64(bytes, meta_end - 8, digest);
        }
        4 if has_piece && rng.coin() => change_piece(body),
        _ => {
            let pieces = u64_at(body, end + 8);
            set_u64(body, end + 8, pieces + 1);
            update_crc(&mut body[end..], 4);
        }
    }
}

/// Flips a bit in the first piece and recomputes the piece's checksum.
fn change_piece(body: &mut [u8]) {
    let piece_end = PIECE_HEAD_BYTES + u32_at(body, 0) as usize;
    body[piece_end - 1] ^= 1;
    let crc = crc_of(&[&body[..4], &body[PIECE_HEAD_BYTES..piece_end]]);
    set_u32(body, 4, crc);
}

fn digest(bytes: &[u8]) -> u64 {
    let mut digest = XxHash64::with_seed(0);
    digest.write(bytes);
    digest.finish()
}

//! Forges META files that a node must not accept, such as one of another cluster. The META file
//! holds a node's identity; `raft_core::storage::meta` documents its format.

use super::{set_u32, u32_at, update_crc};
use crate::plan::WrongFileOrigin;
use crate::rng::Rng;

// Offsets in the file.
const FORMAT_OFFSET: usize = 8;
const LENGTH_OFFSET: usize = 12;
/// The offset of the flag that is 1 if the node belongs to a cluster, and 0 otherwise.
const HAS_CLUSTER_OFFSET: usize = 24;
const NAME_LENGTH_OFFSET: usize = 28;
const CLUSTER_ID_OFFSET: usize = 32;
const NAME_OFFSET: usize = 40;
const CRC_BYTES: usize = 4;

/// Changes the `bytes` of a valid META file so that the file seems to come from `origin`, and gives
/// it a matching checksum. Returns `None` if changing this file cannot achieve that.
pub(super) fn forge(mut bytes: Vec<u8>, origin: WrongFileOrigin, rng: &mut Rng) -> Option<Vec<u8>> {
    match origin {
        // Nothing is forged in this case: the caller copies the real file from that machine's disk.
        WrongFileOrigin::Machine(_) => return None,
        // A node without a cluster has no cluster id that could be changed.
        WrongFileOrigin::AnotherCluster if u32_at(&bytes, HAS_CLUSTER_OFFSET) == 0 => return None,
        WrongFileOrigin::AnotherCluster => bytes[CLUSTER_ID_OFFSET] ^= 0xff,
        // Each level has a format of its own, so the next one may be known.
        WrongFileOrigin::NewerProgram => set_u32(&mut bytes, FORMAT_OFFSET, u32::MAX),
        WrongFileOrigin::BuggyProgram => match rng.below(6) {
            0 => set_u32(&mut bytes, HAS_CLUSTER_OFFSET, 2),
            1 => {
                let length = u32_at(&bytes, NAME_LENGTH_OFFSET);
                set_u32(&mut bytes, NAME_LENGTH_OFFSET, length + 1);
            }
            2 => {
                let length = u32_at(&bytes, LENGTH_OFFSET);
                set_u32(&mut bytes, LENGTH_OFFSET, length - 1);
            }
            // Make the node's name invalid UTF-8.
            3 => bytes[NAME_OFFSET] = 0xff,
            // Truncate the file, so that the checksum directly follows the node id.
            4 => {
                bytes.truncate(HAS_CLUSTER_OFFSET + CRC_BYTES);
                let length = bytes.len() as u32;
                set_u32(&mut bytes, LENGTH_OFFSET, length);
            }
            // Truncate the file, so that the checksum directly follows the first eight bytes.
            _ => bytes.truncate(FORMAT_OFFSET + CRC_BYTES),
        },
    }
    let crc_offset = bytes.len() - CRC_BYTES;
    update_crc(&mut bytes, crc_offset);
    Some(bytes)
}

//! Makes wrong META files (the file with a node's identity). `raft_core::storage::meta` documents
//! the format.

use super::{set_u32, u32_at, update_crc};
use crate::plan::Origin;
use crate::rng::Rng;

// Offsets in the file.
const FORMAT_AT: usize = 8;
const LENGTH_AT: usize = 12;
/// The offset of the flag that is 1 if the node belongs to a cluster, and 0 otherwise.
const FORMED_AT: usize = 24;
const NAME_LENGTH_AT: usize = 28;
const CLUSTER_AT: usize = 32;
const NAME_AT: usize = 40;
const CRC_BYTES: usize = 4;

pub(super) fn forge(mut bytes: Vec<u8>, origin: Origin, rng: &mut Rng) -> Option<Vec<u8>> {
    match origin {
        // The caller copies a file from another disk.
        Origin::Machine(_) => return None,
        // A node without a cluster has no cluster id that could be changed.
        Origin::Cluster if u32_at(&bytes, FORMED_AT) == 0 => return None,
        Origin::Cluster => bytes[CLUSTER_AT] ^= 0xff,
        Origin::Newer => {
            let format = u32_at(&bytes, FORMAT_AT);
            set_u32(&mut bytes, FORMAT_AT, format + 1);
        }
        Origin::BuggyProgram => match rng.below(6) {
            0 => set_u32(&mut bytes, FORMED_AT, 2),
            1 => {
                let length = u32_at(&bytes, NAME_LENGTH_AT);
                set_u32(&mut bytes, NAME_LENGTH_AT, length + 1);
            }
            2 => {
                let length = u32_at(&bytes, LENGTH_AT);
                set_u32(&mut bytes, LENGTH_AT, length - 1);
            }
            // Make the node's name invalid UTF-8.
            3 => bytes[NAME_AT] = 0xff,
            // Truncate the file, so that the checksum directly follows the node id.
            4 => {
                bytes.truncate(FORMED_AT + CRC_BYTES);
                let length = bytes.len() as u32;
                set_u32(&mut bytes, LENGTH_AT, length);
            }
            // Truncate the file, so that the checksum directly follows the first eight bytes.
            _ => bytes.truncate(FORMAT_AT + CRC_BYTES),
        },
    }
    let end = bytes.len() - CRC_BYTES;
    update_crc(&mut bytes, end);
    Some(bytes)
}

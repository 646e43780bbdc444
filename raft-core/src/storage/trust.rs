//! Two small files about whether a directory can be trusted although its checksums are right. Older
//! programs ignore both.
//!
//! ```text
//! ACKED        bincode of the `Acknowledged` table, and its CRC-32
//! DISTRUSTED   why this directory must never vote again, as text
//! ```

use super::disk::Disk;
use super::error::StorageError;
use crate::codec::{decode_value, encode_value};
use crate::integrity::Acknowledged;

/// What the members have acknowledged.
pub const ACKED_FILE: &str = "ACKED";
/// Marks a directory that is an old copy, or differs from the other replicas.
pub const DISTRUSTED_FILE: &str = "DISTRUSTED";

const FILE_BYTES_MAX: usize = 64 << 10;

/// `None` if the node has never had a table.
pub fn load_acknowledged(disk: &dyn Disk) -> Result<Option<Acknowledged>, StorageError> {
    let decode = |bytes: Vec<u8>| {
        let (table, crc) = bytes.split_last_chunk()?;
        (crc32fast::hash(table).to_le_bytes() == *crc).then(|| decode_value(table, "").ok())?
    };
    let damage =
        || StorageError::damage(disk.display_path(ACKED_FILE), 0, "a table", "a wrong checksum");
    let bytes = disk.read_small(ACKED_FILE, FILE_BYTES_MAX)?;
    bytes.map(|bytes| decode(bytes).ok_or_else(damage)).transpose()
}

/// Whether the table is missing from a directory that is still in use.
pub(crate) fn lacks_acknowledged(disk: &dyn Disk) -> bool {
    disk.lacks(ACKED_FILE) && !disk.lacks(super::meta::META_FILE)
}

/// Stores the table. After a failure, the file has the previous one.
pub fn store_acknowledged(disk: &dyn Disk, table: &Acknowledged) {
    let mut bytes = encode_value(table);
    let crc = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    if let Err(error) = disk.replace_atomically(ACKED_FILE, &bytes) {
        log::debug!("the acknowledged positions are not stored: {error}");
    }
}

/// Makes every later start fail with [`error`].
pub fn distrust(disk: &dyn Disk, why: &str) {
    // A full disk may still take an empty file.
    let store = |text: &str| disk.replace_atomically(DISTRUSTED_FILE, text.as_bytes());
    if let Err(error) = store(why).or_else(|_| store("")) {
        log::error!("a restart will forget that this node's data is unusable: {error}");
    }
}

/// The damage of a distrusted directory.
pub fn error(disk: &dyn Disk, why: &str) -> StorageError {
    StorageError::damage(disk.display_path(DISTRUSTED_FILE), 0, "no such file", why)
}

/// Fails if the directory is distrusted.
pub fn check(disk: &dyn Disk) -> Result<(), StorageError> {
    let why = disk.read_small(DISTRUSTED_FILE, FILE_BYTES_MAX)?;
    why.map_or(Ok(()), |why| Err(error(disk, &String::from_utf8_lossy(&why))))
}

//! The file TYPES: what the bytes of a [`TypedState`](crate::typed::TypedState) in this directory
//! mean. Older programs ignore it.
//!
//! ```text
//! TYPES        bincode of `StoredTypes`, and its CRC-32
//! ```

use super::disk::Disk;
use super::error::StorageError;
use crate::integrity::Findings;
use crate::state_machine::Malformed;
use crate::typed::{StoredTypes, from_bincode, to_bincode};

pub(crate) const FILE: &str = "TYPES";
const FILE_BYTES_MAX: usize = 16 << 20;

/// Empty if the file is missing or damaged: the next [`update`] writes it again.
pub(crate) fn load(disk: &dyn Disk, findings: &Findings) -> Result<StoredTypes, StorageError> {
    let bytes = match disk.read_small(FILE, FILE_BYTES_MAX).transpose() {
        None => return Ok(StoredTypes::default()),
        Some(Err(error)) if error.is_damage() => Vec::new(),
        Some(bytes) => bytes?,
    };
    let checked =
        bytes.split_last_chunk().filter(|(it, crc)| crc32fast::hash(it).to_le_bytes() == **crc);
    Ok(checked.and_then(|(it, _)| from_bincode(it).ok()).unwrap_or_else(|| {
        let file = disk.display_path(FILE);
        findings.note(format!(
            "{file} is damaged, so the types of this program are not checked this time"
        ));
        StoredTypes::default()
    }))
}

/// Checks the `own` types of this program against the `stored` ones, and returns what to store.
pub(crate) fn check(
    disk: &dyn Disk,
    own: &StoredTypes,
    stored: &StoredTypes,
) -> Result<StoredTypes, Malformed> {
    own.succeed(stored).map_err(|why| {
        let file = disk.display_path(FILE);
        Malformed(format!("{why}. If no log or snapshot has such a value, delete {file} instead"))
    })
}

/// A full disk must not keep a node from starting, so a failure is only logged.
pub(crate) fn update(disk: &dyn Disk, types: &StoredTypes) {
    let mut bytes = to_bincode(types).expect("our own types can always be encoded");
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    if let Err(error) = disk.replace_atomically(FILE, &bytes) {
        log::warn!("a later program is not checked against the types of this one: {error}");
    }
}

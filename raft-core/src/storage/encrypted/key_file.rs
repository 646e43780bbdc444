//! The file KEY marks a directory as encrypted, and is used to check that a secret is the one with
//! which the directory was encrypted. Despite its name, the file contains no key.
//!
//! KEY is written once, before any other file: first under a temporary name, then synced and
//! renamed. No encryption key is derived from KEY. So a lost KEY can be written again, or replaced
//! with a copy from any other directory that uses the same secret.
//!
//! ```text
//! KEY         0  magic         8  "RAFT-KEY"
//!             8  format    u32 4  how the files of the directory are encrypted
//!            12  salt         32  random
//!            44  secret_check 32  derived from the secret and the salt
//!            76  crc       u32 4  CRC-32 of everything before it
//! ```
//!
//! All future formats keep the magic, the file length, and the layout of the `format` and `crc`
//! fields, so that a newer file is not mistaken for a damaged one.

use super::cipher::{Salt, derive_bytes};
use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::storage::format::u32_at;
use crate::storage::meta::KEY_FILE;

/// The newest format that this program reads, and the one it writes.
const FORMAT_VERSION: u32 = 1;

const MAGIC: &[u8; 8] = b"RAFT-KEY";
const FILE_BYTES: usize = 80;
const CRC_OFFSET: usize = FILE_BYTES - 4;

/// The contents of KEY.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyFile {
    salt: Salt,
    secret_check: [u8; 32],
}

impl KeyFile {
    pub(super) fn new(secret: &[u8], salt: Salt) -> KeyFile {
        KeyFile { salt, secret_check: derive_bytes(secret, &salt, "raft-core KEY check") }
    }

    /// Whether the directory was encrypted with this secret.
    pub(super) fn matches_secret(&self, secret: &[u8]) -> bool {
        *self == KeyFile::new(secret, self.salt)
    }

    /// Reads the KEY of a directory; `None` when there is none.
    pub(super) fn load(disk: &dyn Disk) -> Result<Option<KeyFile>, StorageError> {
        let bytes = disk.read_small(KEY_FILE, FILE_BYTES)?;
        bytes.map(|bytes| KeyFile::decode(&bytes, &disk.display_path(KEY_FILE))).transpose()
    }

    /// Makes this the KEY of the directory, durably.
    pub(super) fn store(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        disk.replace_atomically(KEY_FILE, &self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(FILE_BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.salt);
        bytes.extend_from_slice(&self.secret_check);
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], file: &str) -> Result<KeyFile, StorageError> {
        let damage_error = |offset: usize, expected: &str| {
            Err(StorageError::damage(file, offset as u64, expected, "something else"))
        };
        if !bytes.starts_with(MAGIC) {
            return damage_error(0, "the magic RAFT-KEY");
        }
        if bytes.len() != FILE_BYTES
            || crc32fast::hash(&bytes[..CRC_OFFSET]) != u32_at(bytes, CRC_OFFSET)
        {
            return damage_error(CRC_OFFSET, "80 bytes that end with their CRC");
        }
        let format = u32_at(bytes, 8);
        if format != FORMAT_VERSION {
            return Err(StorageError::NewerFormat {
                file: file.into(),
                found: format,
                supported_max: FORMAT_VERSION,
            });
        }
        let field_at =
            |offset: usize| bytes[offset..offset + 32].try_into().expect("the slice has 32 bytes");
        Ok(KeyFile { salt: field_at(12), secret_check: field_at(44) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"thirty-two bytes of a key file..";

    /// The expected bytes were computed by an independent program, not by the code under test.
    #[test]
    fn the_encoding_of_the_key_file_never_changes() {
        let bytes = KeyFile::new(SECRET, [7; 32]).encode();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        let salt = "07".repeat(32);
        assert_eq!(
            hex,
            format!(
                "524146542d4b455901000000{salt}\
                 25ff7cb3b47bd16d7386b7fe95d68f1f5633cec6a5124bffe7614da3f058207efb591c28"
            )
        );
        assert_eq!(KeyFile::decode(&bytes, KEY_FILE).unwrap(), KeyFile::new(SECRET, [7; 32]));
    }

    #[test]
    fn damage_and_newer_formats_are_told_apart() {
        let bytes = KeyFile::new(SECRET, [7; 32]).encode();
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(KeyFile::decode(&damaged, KEY_FILE).unwrap_err().is_damage(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(
                KeyFile::decode(&bytes[..length], KEY_FILE).unwrap_err().is_damage(),
                "{length}"
            );
        }
        let mut newer = bytes;
        newer[8] = 2;
        let crc = crc32fast::hash(&newer[..CRC_OFFSET]);
        newer[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        let error = KeyFile::decode(&newer, KEY_FILE).unwrap_err();
        assert!(
            matches!(error, StorageError::NewerFormat { found: 2, supported_max: 1, .. }),
            "{error}"
        );
    }
}

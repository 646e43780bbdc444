//! The file KEY marks a directory as encrypted, and is used to check that a secret is the right
//! one.
//!
//! KEY is written once, before any other file, as a new file that is synced and renamed. No
//! encryption key is derived from this file: if it is lost, the KEY of any other directory with the
//! same secret can replace it.
//!
//! ```text
//! KEY         0  magic         8  "RAFT-KEY"
//!             8  format    u32 4  how the files of the directory are encrypted
//!            12  salt         32  random
//!            44  check        32  derived from the secret and the salt
//!            76  crc       u32 4  CRC-32 of everything before it
//! ```
//!
//! All future formats keep the magic, the file length, and the layout of the `format` and `crc`
//! fields, so that a newer file is not mistaken for a damaged one.

use super::cipher::{Salt, derive};
use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::storage::format::u32_at;
use crate::storage::meta::KEY;

/// The newest format that this program reads, and the one it writes.
const FORMAT: u32 = 1;

const MAGIC: &[u8; 8] = b"RAFT-KEY";
const FILE_BYTES: usize = 80;
const CRC_OFFSET: usize = FILE_BYTES - 4;

/// The contents of KEY.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyFile {
    salt: Salt,
    check: [u8; 32],
}

impl KeyFile {
    pub(super) fn new(secret: &[u8], salt: Salt) -> KeyFile {
        KeyFile { salt, check: derive(secret, &salt, "raft-core KEY check") }
    }

    /// Whether the directory was encrypted with this secret.
    pub(super) fn matches_secret(&self, secret: &[u8]) -> bool {
        *self == KeyFile::new(secret, self.salt)
    }

    /// Reads the KEY of a directory; `None` when there is none.
    pub(super) fn load(disk: &dyn Disk) -> Result<Option<KeyFile>, StorageError> {
        let bytes = disk.read_small(KEY, FILE_BYTES)?;
        bytes.map(|bytes| KeyFile::decode(&bytes, &disk.describe(KEY))).transpose()
    }

    /// Makes this the KEY of the directory, durably.
    pub(super) fn store(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        disk.replace(KEY, &self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(FILE_BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&FORMAT.to_le_bytes());
        bytes.extend_from_slice(&self.salt);
        bytes.extend_from_slice(&self.check);
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], file: &str) -> Result<KeyFile, StorageError> {
        let damage = |offset: usize, expected: &str| {
            Err(StorageError::damage(file, offset as u64, expected, "something else"))
        };
        if !bytes.starts_with(MAGIC) {
            return damage(0, "the magic RAFT-KEY");
        }
        if bytes.len() != FILE_BYTES
            || crc32fast::hash(&bytes[..CRC_OFFSET]) != u32_at(bytes, CRC_OFFSET)
        {
            return damage(CRC_OFFSET, "80 bytes that end with their CRC");
        }
        let format = u32_at(bytes, 8);
        if format != FORMAT {
            return Err(StorageError::NewerFormat {
                file: file.into(),
                found: format,
                known: FORMAT,
            });
        }
        let field = |at: usize| bytes[at..at + 32].try_into().expect("the slice has 32 bytes");
        Ok(KeyFile { salt: field(12), check: field(44) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"thirty-two bytes of a key file..";

    /// The expected bytes were computed by another program.
    #[test]
    fn the_bytes_of_key_never_change() {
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
        assert_eq!(KeyFile::decode(&bytes, KEY).unwrap(), KeyFile::new(SECRET, [7; 32]));
    }

    #[test]
    fn damage_and_newer_formats_are_told_apart() {
        let bytes = KeyFile::new(SECRET, [7; 32]).encode();
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(KeyFile::decode(&damaged, KEY).unwrap_err().is_damage(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(KeyFile::decode(&bytes[..length], KEY).unwrap_err().is_damage(), "{length}");
        }
        let mut newer = bytes;
        newer[8] = 2;
        let crc = crc32fast::hash(&newer[..CRC_OFFSET]);
        newer[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        let error = KeyFile::decode(&newer, KEY).unwrap_err();
        assert!(matches!(error, StorageError::NewerFormat { found: 2, known: 1, .. }), "{error}");
    }
}

//! Opens data directories. Their files are encrypted if `--encryption-key-file` is given.

use std::path::Path;
use std::sync::Arc;

use kv_service::store::level::LEVEL_MAX;
use raft_core::internal::open_file_disk;
use raft_core::storage::disk::{Disk, FileDisk};
use raft_core::storage::encrypted::EncryptedDisk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta;
use raft_core::storage::meta::Meta;

/// Opens data directories, with the encryption key if one is configured.
#[derive(Clone, Default)]
pub struct DataDirOpener {
    /// The content of the key file.
    secret: Option<Arc<[u8]>>,
}

impl DataDirOpener {
    /// Reads the key file. If `key_file` is `None`, directories are not encrypted. The error is a
    /// human-readable message.
    pub fn new(key_file: Option<&Path>) -> Result<DataDirOpener, String> {
        let Some(path) = key_file else { return Ok(DataDirOpener::default()) };
        match std::fs::read(path) {
            Ok(secret) => Ok(DataDirOpener { secret: Some(secret.into()) }),
            Err(error) => {
                let path = kv_api::text::without_secrets(&path.to_string_lossy());
                Err(format!("--encryption-key-file {path}: {error}"))
            }
        }
    }

    /// Opens a directory. If it does not exist, it is created.
    pub fn open(&self, dir: &Path) -> Result<Arc<dyn Disk>, StorageError> {
        self.with_encryption(Arc::new(open_file_disk(dir)?))
    }

    /// Opens a directory without changing it. The directory need not exist.
    pub fn open_read_only(&self, dir: &Path) -> Result<Arc<dyn Disk>, StorageError> {
        let disk: Arc<dyn Disk> = Arc::new(FileDisk::read_only(dir));
        match meta::is_encrypted(&*disk)? {
            true => self.with_encryption(disk),
            // Without its KEY, an encrypted directory seems to have a damaged META.
            false if load_meta(&*disk).is_err_and(|it| it.is_damage()) => {
                Ok(self.with_encryption(Arc::clone(&disk)).unwrap_or(disk))
            }
            false => Ok(disk),
        }
    }

    /// Wraps the disk so that its files are encrypted and decrypted, if there is a key.
    pub fn with_encryption(&self, disk: Arc<dyn Disk>) -> Result<Arc<dyn Disk>, StorageError> {
        let Some(secret) = &self.secret else { return Ok(disk) };
        let open = |secret: &[u8]| EncryptedDisk::open(disk.clone(), secret);
        let opened = open(secret).or_else(|error| match error {
            StorageError::WrongSecret { .. }
            | StorageError::NotEncrypted { .. }
            | StorageError::Damage { .. } => {
                other_forms(secret).iter().find_map(|it| open(it.as_bytes()).ok()).ok_or(error)
            }
            error => Err(error),
        });
        Ok(Arc::new(opened?))
    }
}

/// What a key file of text may have been before an editor saved it again. Every byte of the file is
/// part of the secret, even its line ends.
fn other_forms(secret: &[u8]) -> Vec<String> {
    let Ok(text) = kv_api::text::decode(secret) else { return Vec::new() };
    let lines: Vec<&str> = text.trim().lines().map(str::trim).collect();
    ["\n", "\r\n"].into_iter().flat_map(|end| [lines.join(end), lines.join(end) + end]).collect()
}

/// Reads the META of a directory at any level that this program supports.
pub fn load_meta(disk: &dyn Disk) -> Result<Option<Meta>, StorageError> {
    Meta::load_up_to_level(disk, LEVEL_MAX)
}

//! Opens the files of data directories, which are encrypted if there is a key file.

use std::path::Path;
use std::sync::Arc;

use raft_core::storage::disk::{Disk, FileDisk};
use raft_core::storage::encrypted::EncryptedDisk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta;

/// Opens data directories, with the encryption key if one is configured.
#[derive(Clone, Default)]
pub struct DataFiles {
    /// The content of the key file.
    secret: Option<Arc<[u8]>>,
}

impl DataFiles {
    /// Reads the key file. Without one, directories are not encrypted. The error is a
    /// human-readable message.
    pub fn new(key_file: Option<&Path>) -> Result<DataFiles, String> {
        let Some(path) = key_file else { return Ok(DataFiles::default()) };
        match std::fs::read(path) {
            Ok(secret) => Ok(DataFiles { secret: Some(secret.into()) }),
            Err(error) => Err(format!("--encryption-key-file {}: {error}", path.display())),
        }
    }

    /// Opens a directory. If it does not exist, it is created.
    pub fn open(&self, dir: &Path) -> Result<Arc<dyn Disk>, StorageError> {
        let files = FileDisk::open(dir)
            .map_err(|error| StorageError::io(dir.display().to_string(), "open", error))?;
        self.with_encryption(Arc::new(files))
    }

    /// Opens a directory without changing it. The directory need not exist.
    pub fn read_only(&self, dir: &Path) -> Result<Arc<dyn Disk>, StorageError> {
        let files: Arc<dyn Disk> = Arc::new(FileDisk::read_only(dir));
        match meta::is_encrypted(&*files)? {
            true => self.with_encryption(files),
            false => Ok(files),
        }
    }

    /// Wraps `files` so that they are encrypted and decrypted, if there is a key.
    fn with_encryption(&self, files: Arc<dyn Disk>) -> Result<Arc<dyn Disk>, StorageError> {
        match &self.secret {
            Some(secret) => Ok(Arc::new(EncryptedDisk::open(files, secret)?)),
            None => Ok(files),
        }
    }
}

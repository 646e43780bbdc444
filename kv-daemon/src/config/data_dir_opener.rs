//! Opens data directories. Their files are encrypted if `--encryption-key-file` is given.

use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;

use kv_api::text::bounded::{ENCRYPTION_KEY, FileLimit, Limit, Size, read_bytes};
use kv_client::internal::denied::open_file;
use kv_service::store::level::LEVEL_MAX;
use raft_core::internal::open_file_disk;
use raft_core::storage::disk::{Disk, FileDisk};
use raft_core::storage::encrypted::EncryptedDisk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta;
use raft_core::storage::meta::Meta;

/// The limit for a key that a pipe delivers for an encrypted directory.
const PIPED_KEY_BYTES_MAX: u64 = 1 << 30;

/// Opens data directories, with the encryption key if one is configured.
#[derive(Clone, Default)]
pub struct DataDirOpener {
    /// The content of the key file.
    secret: Option<Arc<Vec<u8>>>,
}

impl DataDirOpener {
    /// Reads the key file for `dirs`. If `key_file` is `None`, directories are not encrypted. The
    /// error is a human-readable message.
    pub fn new(
        key_file: Option<&Path>,
        dirs: &[impl AsRef<Path>],
    ) -> Result<DataDirOpener, String> {
        let Some(path) = key_file else { return Ok(DataDirOpener::default()) };
        match read_key(path, dirs.iter().any(|it| may_be_encrypted(it.as_ref()))) {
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

/// Earlier releases took a key of any size, and a key cannot be changed. So one that may be in use is
/// read whole, unless it is a device without an end.
fn read_key(path: &Path, may_be_in_use: bool) -> io::Result<Vec<u8>> {
    let mut file = open_file(path)?;
    if !may_be_in_use || file.metadata()?.file_type().is_char_device() {
        return read_bytes(file, &ENCRYPTION_KEY);
    }
    let size = file.seek(SeekFrom::End(0)).and_then(|size| file.rewind().map(|()| size));
    let (limit, mut key) = (
        FileLimit {
            bytes_max: size.unwrap_or(PIPED_KEY_BYTES_MAX).max(ENCRYPTION_KEY.bytes_max),
            what: "a key",
        },
        Vec::new(),
    );
    // `read_bytes` would also ask for the memory of copies, which a key does not get.
    let bytes = file.take(limit.bytes_max + 1).read_to_end(&mut key)? as u64;
    limit.check(Size { bytes, ..Size::default() }).map(|()| key).map_err(io::Error::other)
}

/// Without its KEY, an encrypted directory seems to have a damaged META.
fn may_be_encrypted(dir: &Path) -> bool {
    let disk = FileDisk::read_only(dir);
    meta::is_encrypted(&disk).is_ok_and(|it| it) || load_meta(&disk).is_err_and(|it| it.is_damage())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_beyond_the_limit_is_read_only_for_a_directory_that_is_encrypted_already() {
        let root = tempfile::tempdir().unwrap();
        let (key, dirs) = (root.path().join("key"), [root.path().join("data")]);
        let size = ENCRYPTION_KEY.bytes_max + 1;
        std::fs::File::create(&key).unwrap().set_len(size).unwrap();
        let read =
            |key: &Path| DataDirOpener::new(Some(key), &dirs).map(|it| it.secret.unwrap().len());
        let error = read(&key).unwrap_err();
        assert!(error.starts_with("--encryption-key-file") && error.contains("16MiB"), "{error}");
        DataDirOpener { secret: Some(vec![7; 32].into()) }.open(&dirs[0]).unwrap();
        assert_eq!(read(&key), Ok(size as usize));
        assert!(read(Path::new("/dev/zero")).unwrap_err().contains("16MiB"));
    }
}

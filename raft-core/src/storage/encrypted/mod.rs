//! Encryption at rest: a disk that encrypts the contents of all files and stores them on another
//! disk.
//!
//! The code that writes and recovers the log does not know about the encryption. This disk gives
//! the same guarantees after a crash as an unencrypted one. `docs/decisions/encryption-at-rest.md`
//! lists what a stolen disk still reveals.
//!
//! The submodules are:
//!
//! ```text
//! file       how a file is stored, and how a part of a sector is written
//! cipher     derives each file's key from the secret and a salt, and encrypts with AES-256-XTS
//! key_file   the file KEY, which says that a directory is encrypted
//! ```

mod cipher;
mod file;
mod key_file;

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use sha2::{Digest, Sha256};

use self::cipher::Salt;
use self::file::EncryptedFile;
pub use self::file::{HEADER_PAGE_BYTES, decrypt_file, encrypt_file};
use self::key_file::KeyFile;
use super::disk::{Disk, DiskFile, FileIdentity};
use super::error::StorageError;
use super::meta::{self, KEY_FILE, LOCK_FILE};
use super::salvage;
use crate::values::lock;

/// The minimum length of a secret. The secret must be random, not a password: there is no key
/// stretching, so a password could be found by brute force.
pub const SECRET_BYTES_MIN: usize = 32;

/// A data directory whose files are encrypted. Only the lock file and the file KEY, which marks the
/// directory as encrypted, are stored unencrypted.
///
/// ```
/// use std::sync::Arc;
///
/// use raft_core::node::random_bits;
/// use raft_core::storage::disk::FileDisk;
/// use raft_core::storage::encrypted::EncryptedDisk;
/// use raft_core::storage::meta::DataDir;
///
/// # let (path, secret) = (tempfile::tempdir()?, [7; 32]);
/// let files = Arc::new(FileDisk::open(path.path())?);
/// let disk = EncryptedDisk::open(files, &secret)?;
/// let dir = DataDir::open(Arc::new(disk), Some("node1"), random_bits())?;
/// // The rest is as with any other directory: `node::form`, `OpenedNode::read`, `Node::start`.
/// # assert_eq!(dir.meta().name, "node1");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct EncryptedDisk {
    inner: Arc<dyn Disk>,
    secrets: Arc<Secrets>,
}

struct Secrets {
    secret: Vec<u8>,
    /// The random seed from which all salts are derived.
    salt_seed: [u8; 32],
    /// How many salts have been derived so far.
    salt_count: AtomicU64,
    /// Why KEY was written anew, until that is reported.
    mended: Mutex<Option<String>>,
}

impl EncryptedDisk {
    /// Opens an encrypted directory. In an empty directory it creates the marker file KEY, so that
    /// the directory is encrypted from now on. `secret` is at least [`SECRET_BYTES_MIN`] random
    /// bytes.
    ///
    /// Fails if the secret is too short ([`StorageError::ShortSecret`]), if it is the wrong one for
    /// this directory ([`StorageError::WrongSecret`]), or if the directory has unencrypted files
    /// ([`StorageError::NotEncrypted`]). In these cases nothing is changed. A KEY that is damaged or
    /// lost is written again, if the secret decrypts the files of a cluster's member.
    pub fn open(inner: Arc<dyn Disk>, secret: &[u8]) -> Result<EncryptedDisk, StorageError> {
        let mut salt_seed = [0; 32];
        getrandom::fill(&mut salt_seed).map_err(|error| {
            StorageError::io(
                "the system's random source",
                "read",
                io::Error::other(error.to_string()),
            )
        })?;
        EncryptedDisk::open_with_seed(inner, secret, salt_seed)
    }

    /// Like [`EncryptedDisk::open`], for simulations: the same `salt_seed` and the same calls give
    /// the same files. `salt_seed` must be different each time a directory is opened, or else
    /// different files would get the same salt and therefore the same key.
    pub fn open_with_seed(
        inner: Arc<dyn Disk>,
        secret: &[u8],
        salt_seed: [u8; 32],
    ) -> Result<EncryptedDisk, StorageError> {
        if secret.len() < SECRET_BYTES_MIN {
            let (bytes, bytes_min) = (secret.len(), SECRET_BYTES_MIN);
            return Err(StorageError::ShortSecret { bytes, bytes_min });
        }
        let (salt_count, mended) = Default::default();
        let secrets = Secrets { secret: secret.to_vec(), salt_seed, salt_count, mended };
        let disk = EncryptedDisk { inner, secrets: Arc::new(secrets) };
        disk.check_secret().or_else(|error| disk.repair_key_file(error))?;
        // KEY has to be durable before the first encrypted file is written. Otherwise a crash could
        // leave encrypted files in a directory that looks unencrypted. Sync even if KEY existed:
        // the process that created KEY may have died before it synced the directory.
        disk.inner.sync_dir("").map_err(disk.inner.error_mapper("sync", KEY_FILE))?;
        Ok(disk)
    }

    fn check_secret(&self) -> Result<(), StorageError> {
        let key_file = match KeyFile::load(&*self.inner)? {
            Some(key_file) => key_file,
            None => create_key_file(&*self.inner, &self.secrets)?,
        };
        match key_file.matches_secret(&self.secrets.secret) {
            true => Ok(()),
            false => Err(StorageError::WrongSecret { file: self.display_path(KEY_FILE) }),
        }
    }

    /// KEY only checks the secret, and a file that has valid checksums after its decryption does that
    /// as well. Without such a file, `error` stands.
    fn repair_key_file(&self, error: StorageError) -> Result<(), StorageError> {
        let file = self.display_path(KEY_FILE);
        let why = match &error {
            StorageError::Damage { .. } => error.message_without_advice(),
            StorageError::WrongSecret { .. } => format!("{file} is that of another secret"),
            StorageError::NotEncrypted { .. } | StorageError::Locked { .. } => {
                format!("{file} is missing")
            }
            _ => return Err(error),
        };
        let (inner, secrets) = (Arc::clone(&self.inner), Arc::clone(&self.secrets));
        let files: Arc<dyn Disk> = Arc::new(EncryptedDisk { inner, secrets });
        salvage::owner_of(&files).ok_or(error)?;
        let key_file = KeyFile::new(&self.secrets.secret, self.secrets.new_salt());
        match meta::lock(&*self.inner).and_then(|_lock| key_file.store(&*self.inner)) {
            Ok(()) => {
                log::warn!("{why}; it was written anew");
                *lock(&self.secrets.mended) = Some(why);
            }
            // The directory may be read-only, or in use.
            Err(error) => log::warn!("{why}; the data is read without it: {error}"),
        }
        Ok(())
    }

    fn wrap_file(&self, inner: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(EncryptedFile::new(inner, Arc::clone(&self.secrets)))
    }
}

impl Secrets {
    fn new_salt(&self) -> Salt {
        let number = self.salt_count.fetch_add(1, Ordering::Relaxed);
        Sha256::new()
            .chain_update(self.salt_seed)
            .chain_update(number.to_le_bytes())
            .finalize()
            .into()
    }
}

/// Creates KEY in a directory without data.
fn create_key_file(disk: &dyn Disk, secrets: &Secrets) -> Result<KeyFile, StorageError> {
    // Take the lock, because another process might be creating the directory right now, with or
    // without encryption.
    let _lock = meta::lock(disk)?;
    if let Some(key_file) = KeyFile::load(disk)? {
        return Ok(key_file);
    }
    if let Some(path) = meta::find_data_file(disk)? {
        let (key_file, plaintext_file) = (disk.display_path(KEY_FILE), disk.display_path(&path));
        return Err(StorageError::NotEncrypted { key_file, plaintext_file });
    }
    let key_file = KeyFile::new(&secrets.secret, secrets.new_salt());
    key_file.store(disk)?;
    Ok(key_file)
}

/// Whether `path` is KEY, or the temporary file that becomes KEY. Both are hidden from users of
/// this disk.
fn is_key_file(path: &str) -> bool {
    path.strip_suffix(".tmp").unwrap_or(path) == KEY_FILE
}

impl Disk for EncryptedDisk {
    fn create(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
        assert!(!is_key_file(path), "only the encryption writes KEY");
        self.inner.create(path).map(|inner| self.wrap_file(inner))
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
        if is_key_file(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.inner.open(path).map(|it| if path == LOCK_FILE { it } else { self.wrap_file(it) })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        assert!(!is_key_file(from) && !is_key_file(to), "only the encryption writes KEY");
        self.inner.rename(from, to)
    }

    fn link(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.link(from, to)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        assert!(!is_key_file(path), "KEY is never removed");
        self.inner.remove(path)
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = self.inner.list(dir)?;
        names.retain(|name| !dir.is_empty() || !is_key_file(name));
        Ok(names)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.inner.create_dir(dir)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.inner.sync_dir(dir)
    }

    fn lock(&self, path: &str, note: &str) -> io::Result<Box<dyn Send + Sync>> {
        self.inner.lock(path, note)
    }

    fn display_path(&self, path: &str) -> String {
        self.inner.display_path(path)
    }

    fn free_bytes(&self) -> Option<u64> {
        self.inner.free_bytes()
    }

    fn encrypts(&self) -> bool {
        true
    }

    fn mend(&self) -> Option<String> {
        let Secrets { secret, mended, .. } = &*self.secrets;
        if self.inner.lacks(KEY_FILE) {
            KeyFile::new(secret, self.secrets.new_salt()).store(&*self.inner).ok()?;
            return Some(format!("{} is missing", self.display_path(KEY_FILE)));
        }
        lock(mended).take()
    }

    fn is_moved(&self) -> bool {
        self.inner.is_moved()
    }

    fn identity(&self, path: &str) -> Option<FileIdentity> {
        self.inner.identity(path)
    }

    fn is_volume(&self, dir: &str) -> Option<bool> {
        self.inner.is_volume(dir)
    }

    fn file_system(&self, dir: &str) -> Option<(u64, u64)> {
        self.inner.file_system(dir)
    }

    fn free_inodes(&self, dir: &str) -> Option<u64> {
        self.inner.free_inodes(dir)
    }

    fn used_bytes(&self, dir: &str) -> Option<u64> {
        self.inner.used_bytes(dir)
    }
}

//! The lock of a data directory, and the file META, which stores the node's identity.
//!
//! META is created with the data directory. It changes when the node becomes part of a cluster, and
//! when it prepares a [level](crate::level). It is always written as a new file, synced and renamed, so a crash leaves either the
//! old META or the new META. A directory without META is fresh (never used), unless it contains a
//! log or a snapshot. In that case META was lost, and the node must not get a new identity.
//!
//! Each line below gives a field's offset, name, type and size in bytes:
//!
//! ```text
//! META        0  magic         8  "RAFTMETA"
//!             8  format    u32 4  1 + the level that the node has prepared
//!            12  length    u32 4  of the whole file
//!            16  node id   u64 8
//!            24  formed    u32 4  1 if the node belongs to a cluster, else 0
//!            28  name_len  u32 4  1 to 255; in a new directory at most 63
//!            32  cluster   u64 8  0 if the node belongs to none
//!            40  name          name_len, UTF-8
//!             .  crc       u32 4  CRC-32 of everything before it
//! ```
//!
//! Future formats must keep the layout of the first 16 bytes and the CRC at the end. An older
//! program can then tell a file of a newer format from a damaged file.

use std::io;
use std::process;
use std::sync::Arc;

use super::disk::Disk;
use super::error::StorageError;
use super::format::{u32_at, u64_at};
use super::level_mark::LevelMark;
use super::ownership::{self, OwnDisk};
use super::packs::{self, PACK_DIR};
use super::segment::{WAL_DIR, is_temporary};
use super::snapshot::{self, SNAPSHOT_DIR};
use super::stop_mark;
use crate::legacy::STORED_NAME_BYTES_MAX;
use crate::membership::NAME_BYTES_MAX;
use crate::types::{ClusterId, NodeId};

/// The format of a data directory at level 0. Each level adds 1.
pub const FORMAT: u32 = 1;

/// The name of the identity file.
pub const META_FILE: &str = "META";

/// The name of the lock file.
pub const LOCK_FILE: &str = "LOCK";

/// The name of the file that only an encrypted directory has.
pub const KEY_FILE: &str = "KEY";

const MAGIC: &[u8; 8] = b"RAFTMETA";
const HEADER_BYTES: usize = 40;
const CRC_BYTES: usize = 4;
const FILE_BYTES_MAX: usize = HEADER_BYTES + STORED_NAME_BYTES_MAX + CRC_BYTES;

/// An open data directory, locked for this process until it is dropped.
pub struct DataDir {
    disk: Arc<dyn Disk>,
    meta: Meta,
    level_mark: LevelMark,
}

/// The identity of the node that owns a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// 64 random bits, created with the data directory.
    pub node_id: NodeId,
    /// The name that people use for the node; 1 to [`NAME_BYTES_MAX`] bytes, or up to 255 in a
    /// directory of release ac9c422.
    pub name: String,
    /// The node's cluster; `None` if the node has not formed or joined one yet.
    pub cluster: Option<ClusterId>,
    /// The format version of all files in the directory.
    pub format: u32,
}

impl DataDir {
    /// Takes the lock, then reads META and makes sure that it is durable. In a fresh directory it
    /// creates META, with `wanted_name` as the name (by default the node id as text) and with
    /// `new_node_id` as the node id.
    ///
    /// Fails if the directory is in use ([`StorageError::Locked`]), or if the stored node name is
    /// not `wanted_name` ([`StorageError::WrongName`]). Also fails if META is damaged, has a newer
    /// format, or is missing although a log or a snapshot exists. A new name is refused if it is
    /// empty or too long. So is a folder that belongs to another node, or whose volume is missing or outdated.
    ///
    /// Pass random bits as `new_node_id` each time: they also tell the volumes from their copies.
    pub fn open(
        disk: Arc<dyn Disk>,
        wanted_name: Option<&str>,
        new_node_id: u64,
    ) -> Result<DataDir, StorageError> {
        DataDir::open_up_to_level(disk, wanted_name, new_node_id, 0)
    }

    /// Like [`open`](DataDir::open), for a program that supports the [levels](crate::level) up to
    /// `level_max`. A directory that is prepared for a higher level has a newer format.
    pub fn open_up_to_level(
        disk: Arc<dyn Disk>,
        wanted_name: Option<&str>,
        new_node_id: u64,
        level_max: u32,
    ) -> Result<DataDir, StorageError> {
        let lock = lock(&*disk)?;
        let stored = Meta::load_up_to_level(&*disk, level_max);
        if stored.as_ref().map_or_else(StorageError::is_damage, Option::is_none) {
            ownership::check_before_first_use(&*disk, wanted_name)?;
        }
        let stored = stored?;
        let is_stored = stored.is_some();
        let meta = match stored {
            Some(meta) => meta.check_name(&*disk, wanted_name)?,
            None => {
                refuse_if_meta_is_lost(&*disk)?;
                let name =
                    wanted_name.map_or_else(|| NodeId(new_node_id).to_string(), str::to_owned);
                check_name_length(&*disk, &name)?;
                Meta::create(&name, new_node_id)
            }
        };
        let own_disk = Arc::new(OwnDisk::open(disk, lock, &meta, new_node_id)?);
        let disk: Arc<dyn Disk> = own_disk.clone();
        // Write META even if it exists, to be sure that it is durable. The previous process may
        // have died after it renamed the file but before it synced the directory. A power loss
        // could then still undo the rename, after this node has voted under that identity. Reading
        // cannot tell whether the file is durable, because every read uses the same page cache.
        match meta.store(&*disk) {
            // The contents were synced before the rename, so a full disk need only sync the name.
            Err(StorageError::NoSpace { .. }) if is_stored => {
                disk.sync_dir("").map_err(disk.error_mapper("sync", META_FILE))?;
            }
            result => result?,
        }
        if own_disk.is_log_accepted() {
            stop_mark::remove(&*disk)?;
        }
        // A node has to start on a full disk too. It tries again while it runs.
        match own_disk.stamp_volumes() {
            Err(StorageError::NoSpace { .. }) => {}
            result => result?,
        }
        // Before another new node can write to the same volume.
        if meta.cluster.is_none() {
            own_disk.claim_folders(true)?;
        }
        let level_mark = LevelMark::new(own_disk, meta.clone(), level_max);
        Ok(DataDir { disk, meta, level_mark })
    }

    /// The disk that contains the directory.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// The identity of the node that owns this directory. Its `format` does not follow the levels
    /// that are prepared while the directory is open.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Reads and raises the level that this directory is prepared for.
    pub fn level_mark(&self) -> &LevelMark {
        &self.level_mark
    }

    /// Records durably that this node belongs to `cluster`. The node's log must exist already,
    /// because from now on a node that starts from this directory expects to find a log.
    ///
    /// # Panics
    ///
    /// When the node belongs to another cluster: a disk never changes its cluster.
    pub fn set_cluster(&mut self, cluster: ClusterId) -> Result<(), StorageError> {
        let old_cluster = self.meta.cluster;
        assert!(
            old_cluster.is_none_or(|old| old == cluster),
            "the disk belongs to another cluster"
        );
        self.meta = self.level_mark.update(|meta| meta.cluster = Some(cluster))?;
        Ok(())
    }
}

impl Drop for DataDir {
    /// Releases the lock. Nothing may write META afterwards.
    fn drop(&mut self) {
        self.level_mark.close();
    }
}

impl Meta {
    /// The identity of a fresh node with this name.
    ///
    /// # Panics
    ///
    /// When the name is empty or longer than [`NAME_BYTES_MAX`]. [`DataDir::open`] returns an error
    /// for such a name instead.
    pub fn create(name: &str, node_id: u64) -> Meta {
        assert!(is_valid_name(name), "a node's name has 1 to {NAME_BYTES_MAX} bytes");
        Meta { node_id: NodeId(node_id), name: name.to_owned(), cluster: None, format: FORMAT }
    }

    /// Reads the META of a directory; `None` when there is none. Refuses an encrypted directory,
    /// unless `disk` decrypts it ([`StorageError::Encrypted`]).
    pub fn load(disk: &dyn Disk) -> Result<Option<Meta>, StorageError> {
        Meta::load_up_to_level(disk, 0)
    }

    /// Like [`load`](Meta::load), for a program that supports the [levels](crate::level) up to
    /// `level_max`.
    pub fn load_up_to_level(disk: &dyn Disk, level_max: u32) -> Result<Option<Meta>, StorageError> {
        if is_encrypted(disk)? {
            return Err(StorageError::Encrypted { file: disk.display_path(KEY_FILE) });
        }
        let bytes = disk.read_small(META_FILE, FILE_BYTES_MAX)?;
        let (file, format_max) = (disk.display_path(META_FILE), format_of_level(level_max));
        let meta = bytes.map(|bytes| Meta::decode(&bytes, &file, format_max)).transpose();
        // An encrypted file loses its length with its head page.
        meta.map_err(|error| disk.check_hidden(META_FILE).err().unwrap_or(error))
    }

    /// The [level](crate::level) that the directory is prepared for.
    pub fn prepared_level(&self) -> u32 {
        self.format.saturating_sub(FORMAT)
    }

    /// Durably stores this value as the file META of the directory.
    pub fn store(&self, disk: &dyn Disk) -> Result<(), StorageError> {
        disk.replace_atomically(META_FILE, &self.encode())
    }

    fn check_name(self, disk: &dyn Disk, wanted: Option<&str>) -> Result<Meta, StorageError> {
        match wanted {
            Some(wanted) if wanted != self.name => Err(StorageError::WrongName {
                file: disk.display_path(META_FILE),
                expected: wanted.to_owned(),
                found: self.name,
            }),
            _ => Ok(self),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let length = HEADER_BYTES + self.name.len() + CRC_BYTES;
        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&self.format.to_le_bytes());
        bytes.extend_from_slice(&(length as u32).to_le_bytes());
        bytes.extend_from_slice(&self.node_id.0.to_le_bytes());
        bytes.extend_from_slice(&u32::from(self.cluster.is_some()).to_le_bytes());
        bytes.extend_from_slice(&(self.name.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&self.cluster.map_or(0, |cluster| cluster.0).to_le_bytes());
        bytes.extend_from_slice(self.name.as_bytes());
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], file: &str, format_max: u32) -> Result<Meta, StorageError> {
        let damage = |offset: usize, expected: String, found: String| {
            Err(StorageError::damage(file, offset as u64, expected, found))
        };
        if !bytes.starts_with(MAGIC) {
            let found = String::from_utf8_lossy(&bytes[..bytes.len().min(MAGIC.len())]);
            return damage(0, "the magic RAFTMETA".into(), format!("{found:?}"));
        }
        if bytes.len() < 16 + CRC_BYTES {
            return damage(bytes.len(), "a complete META".into(), "the end of the file".into());
        }
        let length = u32_at(bytes, 12) as usize;
        if length != bytes.len() {
            let found = format!("{} bytes", bytes.len());
            return damage(12, format!("a file of {length} bytes"), found);
        }
        let crc_offset = bytes.len() - CRC_BYTES;
        let (computed, stored) = (crc32fast::hash(&bytes[..crc_offset]), u32_at(bytes, crc_offset));
        if computed != stored {
            return damage(
                crc_offset,
                format!("CRC {computed:08x} of the bytes before"),
                format!("{stored:08x}"),
            );
        }
        // The CRC matches, so the bytes are as some version of this program wrote them.
        let format = u32_at(bytes, 8);
        if format_max < format {
            return Err(StorageError::NewerFormat {
                file: file.into(),
                found: format,
                supported_max: format_max,
            });
        }
        if crc_offset < HEADER_BYTES || u32_at(bytes, 28) as usize != crc_offset - HEADER_BYTES {
            return damage(28, "a name that fills the file".into(), format!("{length} bytes"));
        }
        let cluster = match u32_at(bytes, 24) {
            0 => None,
            1 => Some(ClusterId(u64_at(bytes, 32))),
            formed => return damage(24, "0 or 1".into(), formed.to_string()),
        };
        match std::str::from_utf8(&bytes[HEADER_BYTES..crc_offset]) {
            Ok(name) if (1..=STORED_NAME_BYTES_MAX).contains(&name.len()) => Ok(Meta {
                node_id: NodeId(u64_at(bytes, 16)),
                name: name.to_owned(),
                cluster,
                format,
            }),
            _ => {
                let expected = format!("a name of 1 to {STORED_NAME_BYTES_MAX} bytes in UTF-8");
                damage(HEADER_BYTES, expected, "something else".into())
            }
        }
    }
}

pub(crate) fn format_of_level(level: u32) -> u32 {
    FORMAT.saturating_add(level)
}

/// Whether the files of a directory are encrypted. This function looks for the file KEY. An
/// `EncryptedDisk` hides that file, so pass the underlying disk.
pub fn is_encrypted(disk: &dyn Disk) -> Result<bool, StorageError> {
    exists(disk, KEY_FILE)
}

/// Locks a data directory. The lock is held until the result is dropped.
pub fn lock(disk: &dyn Disk) -> Result<Box<dyn Send + Sync>, StorageError> {
    let result = disk.lock(LOCK_FILE, &lock_note());
    result.map_err(|error| match super::error::is_no_space(&error) {
        true => disk.error_mapper("create", LOCK_FILE)(error),
        false => lock_error(disk.display_path(LOCK_FILE), error),
    })
}

/// What this process writes into the lock file.
pub(super) fn lock_note() -> String {
    format!("{}\n", process::id())
}

/// The id and the name in META, if that is intact.
pub(super) fn stored_node(disk: &dyn Disk) -> Option<(NodeId, String)> {
    let bytes = disk.read_small(META_FILE, FILE_BYTES_MAX).ok()??;
    Meta::decode(&bytes, META_FILE, u32::MAX).ok().map(|meta| (meta.node_id, meta.name))
}

pub(super) fn lock_error(file: String, error: io::Error) -> StorageError {
    if error.kind() != io::ErrorKind::WouldBlock {
        return StorageError::io(file, "lock", error);
    }
    // The error's text is the content of the lock file: the process id of the holder. The text is
    // empty if the holder has not written its id yet.
    let holder = match error.to_string() {
        note if note.is_empty() => "another process".to_owned(),
        note => format!("process {note}"),
    };
    StorageError::Locked { file, holder }
}

fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.len() <= NAME_BYTES_MAX
}

pub(crate) fn check_name_length(disk: &dyn Disk, name: &str) -> Result<(), StorageError> {
    if is_valid_name(name) {
        return Ok(());
    }
    let text = format!("a node's name must have 1 to {NAME_BYTES_MAX} bytes, not {}", name.len());
    let error = io::Error::new(io::ErrorKind::InvalidInput, text);
    Err(StorageError::io(disk.display_path(META_FILE), "write", error))
}

/// Fails if a directory without META contains a log or a snapshot. META is created before those
/// files, so META must have been lost. The node must not create a new META: with a new node id, it
/// could vote a second time in a term.
fn refuse_if_meta_is_lost(disk: &dyn Disk) -> Result<(), StorageError> {
    let Some(path) = find_log_or_snapshot(disk)? else { return Ok(()) };
    let found = format!("no META, although {} exists", disk.display_path(&path));
    Err(StorageError::damage(disk.display_path(META_FILE), 0, "the file META", found))
}

/// The path of META, of a log file or of a snapshot; `None` if the directory has none of them.
#[cfg(feature = "encryption")]
pub(super) fn find_data_file(disk: &dyn Disk) -> Result<Option<String>, StorageError> {
    if exists(disk, META_FILE)? {
        Ok(Some(META_FILE.to_owned()))
    } else {
        find_log_or_snapshot(disk)
    }
}

/// Whether a node gives its files such a name. A volume brings others along, such as `lost+found`.
pub(super) fn is_data_file(name: &str) -> bool {
    let is_log = name.strip_suffix(".log").is_some_and(|it| it.parse::<u64>().is_ok());
    is_log || is_temporary(name) || snapshot::is_own_file(name) || packs::is_own_file(name)
}

fn find_log_or_snapshot(disk: &dyn Disk) -> Result<Option<String>, StorageError> {
    for dir in [WAL_DIR, SNAPSHOT_DIR, PACK_DIR] {
        if let Some(name) = disk
            .list(dir)
            .map_err(disk.error_mapper("list", dir))?
            .iter()
            .find(|it| is_data_file(it))
        {
            return Ok(Some(format!("{dir}/{name}")));
        }
    }
    Ok(None)
}

fn exists(disk: &dyn Disk, path: &str) -> Result<bool, StorageError> {
    match disk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        opened => opened.map(|_| true).map_err(disk.error_mapper("open", path)),
    }
}

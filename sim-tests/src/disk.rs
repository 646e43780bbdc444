//! A machine's disk. It adds latency, encryption and *wrong files* to raft-core's simulated disk.
//!
//! A wrong file replaces the correct one for a while, as if an operator had restored the
//! wrong backup. The module `wrong_files` generates the wrong contents. This module replaces the
//! correct file while no process uses the disk, and restores it later. The replacement is durable.
//! Only fully synced files are replaced, because a crash could still change any other file.
//!
//! On an encrypted disk, the processes encrypt their files before they write them. So crashes and
//! damage affect the encrypted bytes.

pub(crate) mod mounts;

use std::collections::BTreeSet;
use std::ops::{Deref, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft_core::internal::format::{PAGE, SECTOR};
use raft_core::internal::packs::PACK_DIR;
use raft_core::storage::disk::Disk;
use raft_core::storage::encrypted::{EncryptedDisk, HEADER_PAGE_BYTES, decrypt_file, encrypt_file};
use raft_core::storage::error::StorageError;
use raft_core::storage::simulated_disk::{FileEncoding, SimulatedDisk};
use raft_core::values::{ValueId, ValueMessage};

use self::mounts::Mounts;
use crate::plan::{DiskError, DiskLatency, WrongFileOrigin};
use crate::rng::Rng;

pub use raft_core::storage::simulated_disk::{
    BitRot, Crash, CrashEffects, DamagedFile, FileKind, OpKind,
};

/// A disk. Clones are handles to the same disk: two machines swap disks by swapping their handles.
#[derive(Clone)]
pub struct MachineDisk {
    disk: SimulatedDisk,
    mounts: Mounts,
    extras: Arc<Mutex<DiskExtras>>,
}

/// What a machine's disk has in addition to raft-core's simulated disk.
struct DiskExtras {
    latency: DiskLatency,
    /// Every call takes this much longer.
    extra_delay: Duration,
    /// The random stream for the durations of calls.
    duration_rng: Rng,
    /// The random stream for the salts of encrypted files; `None` if the disk is not encrypted.
    salt_rng: Option<Rng>,
    replaced_file: Option<ReplacedFile>,
    /// The values that damage may have hit, until they are healed.
    rotted_values: BTreeSet<ValueId>,
    rotted_packs: BTreeSet<String>,
    /// A value that the log has, so that no loss at a peer excuses its absence.
    logged_value: Option<ValueId>,
    has_rot_in_log: bool,
    had_read_error: bool,
    has_lost_file: bool,
    was_full: bool,
}

/// A file that was replaced by a wrong one.
struct ReplacedFile {
    path: String,
    /// The original file as it was stored (encrypted, if the disk is).
    original_bytes: Vec<u8>,
    wrong_file: WrongFile,
    /// The wrong file as a process sees it (decrypted).
    wrong_bytes: Vec<u8>,
    packed_values: BTreeSet<ValueId>,
}

/// A wrong file on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongFile {
    /// The number of the fault that put it there.
    pub fault_index: usize,
    /// The kind of file.
    pub kind: FileKind,
    /// Where the file came from, for example another cluster or a newer program.
    pub origin: WrongFileOrigin,
}

/// Larger files are never replaced: copying them would take most of the time of a run.
const REPLACED_FILE_BYTES_MAX: u64 = 512 * PAGE as u64;

const CIPHER_BLOCK_BYTES: u64 = 16;
const PACK_HEADER_BYTES: u64 = 32;
const RECORD_HEAD_BYTES: u64 = 8;

/// The secret of all encrypted disks.
const SECRET: &[u8] = b"the secret of all simulated disks";

fn read_u32(bytes: &[u8]) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.first_chunk()?))
}

impl MachineDisk {
    /// An empty disk whose random decisions all come from this seed.
    pub fn new(seed: u64, is_encrypted: bool) -> MachineDisk {
        let extras = DiskExtras {
            latency: DiskLatency::default(),
            extra_delay: Duration::ZERO,
            duration_rng: Rng::stream(seed, "a disk's time", 0),
            salt_rng: is_encrypted.then(|| Rng::stream(seed, "salts", 0)),
            replaced_file: None,
            rotted_values: BTreeSet::new(),
            logged_value: None,
            has_rot_in_log: false,
            had_read_error: false,
            has_lost_file: false,
            rotted_packs: BTreeSet::new(),
            was_full: false,
        };
        let disk = SimulatedDisk::new(seed);
        if is_encrypted {
            let decode = |stored: &[u8]| decrypt_file(SECRET, stored);
            disk.set_file_encoding(FileEncoding { header_bytes: HEADER_PAGE_BYTES, decode });
        }
        MachineDisk { disk, mounts: Mounts::default(), extras: Arc::new(Mutex::new(extras)) }
    }

    /// The handle through which a newly started process uses this disk; see
    /// [`SimulatedDisk::start_process`].
    pub fn new_process_handle(&self) -> Result<Arc<dyn Disk>, StorageError> {
        self.with_encryption(self.mounts.wrap(self.disk.start_process()))
    }

    /// Like [`MachineDisk::new_process_handle`], but opens `copy`, a copy of this disk's contents.
    /// The handle encrypts if this disk is encrypted.
    pub fn handle_for_copy(&self, copy: &SimulatedDisk) -> Result<Arc<dyn Disk>, StorageError> {
        self.with_encryption(copy.start_process())
    }

    pub(crate) fn mounts(&self) -> &Mounts {
        &self.mounts
    }

    fn with_encryption(&self, raw_handle: Arc<dyn Disk>) -> Result<Arc<dyn Disk>, StorageError> {
        match self.new_salt() {
            Some(salt_seed) => {
                Ok(Arc::new(EncryptedDisk::open_with_seed(raw_handle, SECRET, salt_seed)?))
            }
            None => Ok(raw_handle),
        }
    }

    /// The contents of a file as a process sees them; `None` when it does not exist.
    pub fn contents(&self, path: &str) -> Option<Vec<u8>> {
        let stored = self.disk.contents(path)?;
        let is_encrypted = self.extras().salt_rng.is_some();
        Some(if is_encrypted { decrypt_file(SECRET, &stored) } else { stored })
    }

    /// Draws a random salt. Returns `None` if the disk is not encrypted.
    fn new_salt(&self) -> Option<[u8; 32]> {
        let mut extras = self.extras();
        let salt_rng = extras.salt_rng.as_mut()?;
        let mut salt = [0; 32];
        salt.as_chunks_mut::<8>().0.iter_mut().for_each(|it| *it = salt_rng.bits().to_le_bytes());
        Some(salt)
    }

    /// Makes one future read, write or sync fail, after `success_count` such operations have
    /// succeeded. For example, with `DiskError::Sync` and a count of 2, the next two syncs succeed
    /// and the third fails. A crash does not cancel the pending error.
    pub fn inject_error(&self, error_kind: DiskError, success_count: u32) {
        let nth = u64::from(success_count) + 1;
        self.extras().had_read_error |= error_kind == DiskError::Read;
        match error_kind {
            DiskError::Read => self.disk.fail_nth(OpKind::Read, nth),
            DiskError::Write => self.disk.fail_nth(OpKind::Write, nth),
            DiskError::ShortWrite => self.disk.tear_nth_write(nth),
            DiskError::Sync => self.disk.fail_nth(OpKind::Sync, nth),
        }
    }

    /// Sets whether the disk is full. On a full disk, creating, renaming and growing files fails.
    pub fn set_full(&self, is_full: bool) {
        self.disk.set_free_bytes(is_full.then_some(0));
    }

    /// Sets how long calls take while no fault makes them slower.
    pub fn set_latency(&self, latency: DiskLatency) {
        self.extras().latency = latency;
    }

    /// Makes every call take this much longer. Zero restores the normal time.
    pub fn set_extra_delay(&self, delay: Duration) {
        self.extras().extra_delay = delay;
    }

    /// Returns a random duration for the next storage call. The simulator has to wait that long
    /// before it carries out the call.
    pub fn random_call_duration(&self) -> Duration {
        let mut extras = self.extras();
        let DiskLatency { sync_min, sync_max } = extras.latency;
        extras.extra_delay + extras.duration_rng.log_uniform_duration(sync_min, sync_max)
    }

    /// Ends all faults. Afterwards no injected error is pending, the disk has free space, and calls
    /// take their normal time. Damaged data stays damaged.
    pub fn clear_faults(&self) {
        self.disk.clear_faults();
        self.set_extra_delay(Duration::ZERO);
    }

    /// Removes everything, durably, and ends the processes on the disk. Injected errors stay
    /// pending.
    pub fn wipe(&self) {
        self.disk.wipe();
        self.extras().rotted_values.clear();
        self.extras().replaced_file = None;
        self.extras().rotted_packs.clear();
        self.extras().has_rot_in_log = false;
        self.extras().has_lost_file = false;
    }

    pub(crate) fn note_full(&self) {
        self.extras().was_full = true;
    }

    /// Whether a node has reported that this disk lacks room.
    pub(crate) fn was_full(&self) -> bool {
        self.extras().was_full
    }

    /// Where the contents of a file begin.
    pub(crate) fn header_bytes(&self) -> u64 {
        if self.extras().salt_rng.is_some() { HEADER_PAGE_BYTES } else { 0 }
    }

    /// Simulates bit rot: damages stored bytes or a whole file. Returns `None` if nothing can be
    /// damaged. Also returns `None` while a wrong file is on the disk, because
    /// [`MachineDisk::restore_file`] has to find that file unchanged.
    pub fn inject_rot(&self, rot: BitRot, kind: FileKind) -> Option<DamagedFile> {
        if self.wrong_file().is_some() {
            return None;
        }
        // A misdirected write also damages the file for which it was meant.
        let logs = self.paths().into_iter().filter(|it| it.ends_with(".log"));
        let linked = logs.filter(|it| rot == BitRot::Misdirected && self.link_of(it).is_some());
        let linked = Vec::from_iter(linked.filter_map(|it| Some((self.disk.contents(&it)?, it))));
        let damaged = self.disk.damage_random_file(rot, kind)?;
        let DamagedFile { path, offset, .. } = &damaged;
        match rot {
            BitRot::Flip => self.note_rot_in_segment(path, *offset..offset + 1),
            BitRot::Zero | BitRot::Stale => {
                self.note_rot_in_segment(path, *offset..offset + SECTOR as u64)
            }
            BitRot::Truncated => self.note_rot_in_segment(path, *offset..u64::MAX),
            BitRot::Misdirected | BitRot::Deleted => {}
        }
        for (before, path) in linked {
            let after = self.disk.contents(&path).unwrap_or_default();
            let sectors =
                (0..).step_by(SECTOR).zip(before.chunks(SECTOR).zip(after.chunks(SECTOR)));
            for (start, _) in sectors.filter(|(_, (before, after))| before != after) {
                self.note_rot_in_segment(&path, start..start + SECTOR as u64);
            }
        }
        Some(damaged)
    }

    /// Damages one pack, and returns whether there was one.
    pub(crate) fn rot_pack(&self, rng: &mut Rng) -> bool {
        let mut paths = self.pack_paths();
        paths.retain(|path| !path.ends_with(".tmp"));
        if paths.is_empty() {
            return false;
        }
        let path = rng.pick(&paths);
        let length = self.disk.contents(path).map_or(0, |it| it.len() as u64);
        let offset = rng.below(length.max(1));
        let (kind, start) = (rng.below(4), offset.saturating_sub(self.header_bytes()));
        if path.ends_with(".index") && 1 < kind && self.extras().rotted_packs.insert(path.clone()) {
            // The first bad bit loses no value.
        } else {
            self.note_rot_in_pack(path, start..start + [length, 512, 1, 1][kind as usize]);
        }
        match kind {
            _ if length == 0 => {}
            0 => self.disk.truncate(path, offset),
            1 => self.disk.overwrite(path, offset, &vec![0; (length - offset).min(512) as usize]),
            _ => self.disk.flip_bit(path, 8 * offset + rng.below(8)),
        }
        true
    }

    pub(crate) fn is_intact_index(&self, path: &str) -> bool {
        path.ends_with(".index") && !self.extras().rotted_packs.contains(path)
    }

    /// Notes damage to these bytes, as they are stored, if the file is a segment of the log. It excuses
    /// values only if the segment is a pack already: otherwise the node has them elsewhere.
    pub(crate) fn note_rot_in_segment(&self, path: &str, bytes: Range<u64>) {
        self.extras().has_rot_in_log |= path.ends_with(".log");
        let bytes = match bytes.start.checked_sub(self.header_bytes()) {
            Some(start) => start..bytes.end - self.header_bytes(),
            None => 0..u64::MAX,
        };
        self.link_of(path).inspect(|link| self.note_rot_in_pack(link, bytes));
    }

    pub(crate) fn has_rot_in_log(&self) -> bool {
        self.extras().has_rot_in_log
    }

    /// The name that a segment has among the packs.
    fn link_of(&self, path: &str) -> Option<String> {
        let inode = |path: &str| self.disk.open(path).ok()?.inode();
        let segment = inode(path)?;
        self.pack_paths().into_iter().find(|it| inode(it) == Some(segment))
    }

    /// Whether damage to this value would damage the log too.
    pub(crate) fn shares_with_log(&self, id: ValueId) -> bool {
        let logs = self.paths().into_iter().filter(|it| it.ends_with(".log"));
        let links = Vec::from_iter(logs.filter_map(|it| self.link_of(&it)));
        self.places_of(id).iter().any(|(path, _)| links.contains(path))
    }

    /// Call this before these bytes are damaged. Damage in the header or the index may hit any value.
    pub(crate) fn note_rot_in_pack(&self, path: &str, bytes: Range<u64>) {
        // Encryption spreads the damage over its block.
        let spread = if self.header_bytes() == 0 { 0 } else { CIPHER_BLOCK_BYTES };
        let bytes = bytes.start.saturating_sub(spread)..bytes.end.saturating_add(spread);
        let mut records = self.records_in_pack(path);
        if path.ends_with(".index") {
            records = self.records_in_pack(&path.replace(".index", ".segment"));
        } else if PACK_HEADER_BYTES <= bytes.start
            && (path.contains(".segment") || records.last().is_some_and(|it| bytes.end <= it.1.end))
        {
            records.retain(|(_, record)| record.start < bytes.end && bytes.start < record.end);
        }
        self.extras().rotted_values.extend(records.into_iter().map(|(id, _)| id));
        self.extras().rotted_packs.insert(path.trim_end_matches(".tmp").to_owned());
    }

    /// A value is no longer excused once the damaged packs are gone, and another one has it.
    pub(crate) fn forget_healed_values(&self) {
        if self.extras().rotted_values.is_empty() || !self.disk.unsynced().is_empty() {
            return;
        }
        let (paths, rotted_packs) = (self.pack_paths(), self.extras().rotted_packs.clone());
        if paths.iter().all(|it| !rotted_packs.contains(it.trim_end_matches(".tmp"))) {
            let packed = self.packed_values();
            self.extras().rotted_values.retain(|id| !packed.contains(id));
        }
    }

    /// The packs that have this value, each with the offset of its last byte.
    pub(crate) fn places_of(&self, id: ValueId) -> Vec<(String, u64)> {
        let paths = self.pack_paths().into_iter().filter(|it| !it.ends_with(".tmp"));
        let end_in =
            |path: &str| Some(self.records_in_pack(path).iter().find(|it| it.0 == id)?.1.end);
        paths.filter_map(|path| end_in(&path).map(|end| (path, end - 1))).collect()
    }

    fn records_in_pack(&self, path: &str) -> Vec<(ValueId, Range<u64>)> {
        match path.trim_end_matches(".tmp").rsplit_once('.') {
            Some((stem, "segment")) => return self.records_in_index(&format!("{stem}.index")),
            Some((_, "index")) => return Vec::new(),
            _ => {}
        }
        let records = self.values_in_pack(path).into_iter().scan(PACK_HEADER_BYTES, |end, id| {
            let start = std::mem::replace(end, *end + RECORD_HEAD_BYTES + id.length() as u64);
            Some((id, start..*end))
        });
        records.collect()
    }

    /// An index has two copies of a header, a sequence, a count, ids with offsets, and a checksum.
    /// Returns an intact one, without the checksum.
    fn intact_index(&self, path: &str) -> Option<Vec<u8>> {
        let index = self.contents(path)?;
        [&index[..], &index[index.len() / 2..]].into_iter().find_map(|copy| {
            let (checked, rest) =
                copy.split_at_checked(44 + 40 * read_u32(copy.get(40..)?)? as usize)?;
            (crc32fast::hash(checked) == read_u32(rest)?).then(|| checked.to_vec())
        })
    }

    fn records_in_index(&self, path: &str) -> Vec<(ValueId, Range<u64>)> {
        let index = self.intact_index(path).unwrap_or_default();
        let records = index.get(44..).unwrap_or_default().chunks(40).filter_map(|entry| {
            let (id, start) = (ValueId::list(entry).next()?, u64::from(read_u32(&entry[36..])?));
            Some((id, start..start + id.length() as u64))
        });
        records.collect()
    }

    fn packed_values(&self) -> BTreeSet<ValueId> {
        self.pack_paths()
            .iter()
            .filter(|it| !it.ends_with(".tmp"))
            .flat_map(|it| self.records_in_pack(it))
            .map(|(id, _)| id)
            .collect()
    }

    /// A pack ends with the ids of its values, their number, and a checksum.
    fn values_in_pack(&self, path: &str) -> Vec<ValueId> {
        let pack = self.contents(path).unwrap_or_default();
        let Some((rest, &[a, b, c, d, ..])) = pack.split_last_chunk::<8>() else {
            return Vec::new();
        };
        let index_bytes = u32::from_le_bytes([a, b, c, d]) as usize * ValueId::BYTES;
        let index = &rest[rest.len().saturating_sub(index_bytes)..];
        ValueId::list(index).collect()
    }

    /// Whether no fault can have made the read of a value fail.
    pub(crate) fn has_reliable_packs(&self) -> bool {
        let extras = self.extras();
        extras.rotted_values.is_empty() && extras.rotted_packs.is_empty() && !extras.had_read_error
    }

    /// A snapshot may come without the values that its sender cannot read.
    pub(crate) fn excuse_losses_of(&self, sender: &MachineDisk, request: &Bytes) {
        if let Ok(ValueMessage::Request(mut ids)) = ValueMessage::decode(request) {
            let had_read_error = sender.extras().had_read_error;
            ids.retain(|id| had_read_error || sender.may_have_rotted(*id));
            ids.retain(|id| self.extras().logged_value != Some(*id));
            self.extras().rotted_values.extend(ids);
        }
    }

    pub(crate) fn set_logged_value(&self, id: Option<ValueId>) {
        self.extras().logged_value = id;
    }

    /// The value was written again, so earlier damage no longer excuses it.
    pub(crate) fn end_excuse(&self, id: ValueId) {
        self.extras().rotted_values.remove(&id);
    }

    pub(crate) fn may_have_rotted(&self, id: ValueId) -> bool {
        self.extras().rotted_values.contains(&id)
    }

    /// The paths of all packs, finished or not.
    pub(crate) fn pack_paths(&self) -> Vec<String> {
        self.disk
            .paths()
            .into_iter()
            .filter(|it| it.starts_with(PACK_DIR) && !it.contains("OWNER") && !it.contains("STAMP"))
            .collect()
    }

    /// The sorted paths of the files of this kind that can be replaced. Such a file is durable,
    /// undamaged and not too large.
    pub fn replaceable_files(&self, kind: FileKind) -> Vec<String> {
        self.disk.intact_files(kind, REPLACED_FILE_BYTES_MAX)
    }

    /// Replaces the contents of a file by these bytes, durably. Call this only while no process
    /// runs on the disk.
    ///
    /// # Panics
    ///
    /// If there is no such file, or there already is a [`MachineDisk::wrong_file`].
    pub fn replace_file(&self, path: &str, wrong_bytes: Vec<u8>, wrong_file: WrongFile) {
        let original_bytes = self.disk.contents(path).expect("the file exists");
        match self.new_salt() {
            Some(salt) => self.disk.put_file(path, &encrypt_file(SECRET, salt, &wrong_bytes)),
            None => self.disk.put_file(path, &wrong_bytes),
        }
        let replaced_file = ReplacedFile {
            packed_values: self.packed_values(),
            path: path.to_owned(),
            original_bytes,
            wrong_file,
            wrong_bytes,
        };
        assert!(
            self.extras().replaced_file.replace(replaced_file).is_none(),
            "a file is already replaced"
        );
    }

    /// The wrong file on the disk, if there is one.
    pub fn wrong_file(&self) -> Option<WrongFile> {
        self.extras().replaced_file.as_ref().map(|replaced_file| replaced_file.wrong_file)
    }

    /// Puts the original file back, unless the wrong file has been changed or removed. Returns
    /// whether the original was put back.
    ///
    /// # Panics
    ///
    /// If there is no wrong file.
    pub fn restore_file(&self) -> bool {
        let replaced_file = self.extras().replaced_file.take().expect("a file was replaced");
        let is_unchanged = self.contents(&replaced_file.path) == Some(replaced_file.wrong_bytes);
        if is_unchanged {
            self.disk.put_file(&replaced_file.path, &replaced_file.original_bytes);
            // A node that has run without its snapshot may have collected the values of that.
            let collected = &replaced_file.packed_values - &self.packed_values();
            self.extras().rotted_values.extend(collected);
        }
        self.extras().has_lost_file |= !is_unchanged;
        is_unchanged
    }

    /// Whether a node has removed or changed a wrong file, so that the original did not come back.
    pub(crate) fn has_lost_file(&self) -> bool {
        self.extras().has_lost_file
    }

    fn extras(&self) -> MutexGuard<'_, DiskExtras> {
        self.extras.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Deref for MachineDisk {
    type Target = SimulatedDisk;

    fn deref(&self) -> &SimulatedDisk {
        &self.disk
    }
}

impl WrongFile {
    /// Whether a node has to refuse to start with this file. That is true of every wrong file
    /// except an inconsistent snapshot from a buggy program. A node may ignore such a snapshot, if
    /// the node can rebuild its state from an older snapshot and the log.
    pub fn must_be_refused(&self) -> bool {
        self.kind != FileKind::Snapshot || self.origin != WrongFileOrigin::BuggyProgram
    }
}

//! Stores the contents of one simulated file. The file holds its current bytes, which a process
//! reads. For each sector with unsynced changes, the file also keeps the old bytes, so that a
//! simulated crash can undo the changes.
//!
//! Sectors that were never written take no memory, and the work of a sync or a crash depends only
//! on the number of unsynced sectors. Nothing here is random: `crash.rs` or the caller decides
//! which sectors a crash loses.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use crate::storage::format::{PAGE, is_zero};

/// The unit in which contents survive or are lost, in bytes.
pub const SECTOR_BYTES: usize = 512;

pub(super) const SECTORS_PER_PAGE: u64 = (PAGE / SECTOR_BYTES) as u64;

pub(super) type Sector = [u8; SECTOR_BYTES];

/// The bytes that a sector had before its unsynced changes; `None` stands for zeroes.
pub(super) type EarlierBytes = Option<Box<Sector>>;

/// Sector numbers with their earlier bytes, sorted by number and without duplicates.
#[derive(Clone, Default)]
pub(super) struct UnsyncedSectors(Vec<(u64, EarlierBytes)>);

/// A file, independent of its name, like an inode.
#[derive(Clone)]
pub(super) struct File {
    /// The file's newest name. It is used only in messages.
    pub(super) path: Arc<str>,
    /// The contents as a process sees them, including unsynced changes.
    pub(super) live: Contents,
    pub(super) durable_len: u64,
    /// Sectors that the next sync makes durable, with their durable bytes.
    pub(super) dirty: UnsyncedSectors,
    /// Sectors whose sync has failed, with their durable bytes. The new bytes can be read until the
    /// page cache drops them, but no later sync writes them.
    pub(super) sync_failed: UnsyncedSectors,
    /// What each sector contained before its last synced write, so that simulated bit rot can bring
    /// the old bytes back. Sectors that were all zero are left out.
    pub(super) overwritten_sectors: BTreeMap<u64, Box<Sector>>,
    /// A process that has written past the cache, and from which offset on. Later processes read zeroes
    /// there, until they make the cache forget the file.
    pub(super) stale_from: Option<(u64, u64)>,
    /// Whether simulated bit rot (`bit_rot.rs`) has damaged the file.
    pub(super) is_damaged: bool,
    /// The numbers of the pages whose reads fail with `EIO`.
    pub(super) unreadable_pages: BTreeSet<u64>,
    /// Survives every crash that the file survives.
    pub(super) label: Option<[u8; 32]>,
    /// Whether it has ever had two names. It must not be written then.
    pub(super) was_linked: bool,
    /// The number of handles to this file that running processes hold.
    pub(super) open_handle_count: u32,
}

/// The bytes of a file. Only sectors into which something other than zeroes was written take
/// memory.
///
/// These sectors are stored in one vector, in the order of their first write. That avoids an
/// allocation per sector. A small batch of the write-ahead log fills one sector, and is padded with
/// zeroes to a page of eight sectors. So a log of such batches needs only an eighth of its file
/// size in memory.
#[derive(Clone, Default)]
pub(super) struct Contents {
    pub(super) len: u64,
    /// Indexed by sector number: the sector's index in `stored_sectors`, plus one. If this value is
    /// 0 or missing, the sector is all zero and is not stored.
    stored_indexes: Vec<u32>,
    stored_sectors: Vec<Sector>,
}

impl File {
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) {
        // A small log batch is padded with zeroes. In an unused part of the file these zeroes
        // change nothing, so only the first sector needs to be written.
        let is_in_unused_part = self.sync_failed.is_empty() && self.live.end_of_stored() <= offset;
        let is_padded = is_in_unused_part && data.get(SECTOR_BYTES..).is_some_and(is_zero);
        let changed_bytes = if is_padded { SECTOR_BYTES } else { data.len() };
        if is_in_unused_part {
            let sector_count = changed_bytes / SECTOR_BYTES + PAGE / SECTOR_BYTES;
            self.live.reserve(offset, sector_count);
            self.dirty.0.reserve(sector_count);
        }
        for part in sector_parts(offset, changed_bytes) {
            self.write_sector(part.sector, part.offset_in_sector, &data[part.buffer_range]);
        }
        if !data.is_empty() {
            self.live.len = self.live.len.max(offset + data.len() as u64);
        }
    }

    /// Writes `len` zeroes. Fast for a new log file: sectors that are not stored are zero
    /// already.
    pub(super) fn write_zeroes(&mut self, offset: u64, len: u64) {
        let end = offset + len;
        let stored_end = self.live.end_of_stored().min(end).max(offset);
        self.write(offset, &vec![0; (stored_end - offset) as usize]);
        if 0 < len {
            self.live.len = self.live.len.max(end);
        }
    }

    fn write_sector(&mut self, sector: u64, offset_in_sector: usize, bytes: &[u8]) {
        let old = self.live.sector(sector);
        let is_unchanged = old.map_or_else(
            || is_zero(bytes),
            |old| old[offset_in_sector..offset_in_sector + bytes.len()] == *bytes,
        );
        match self.sync_failed.take(sector) {
            // Writing makes the sector dirty again, even with the same bytes, so the next sync
            // writes it.
            Some(durable) => self.dirty.insert(sector, durable),
            // If the bytes do not change, a crash cannot lose anything.
            None if is_unchanged => return,
            None if self.dirty.contains(sector) => {}
            None => {
                let earlier = old.filter(|old| !is_zero(&old[..])).map(|old| Box::new(*old));
                self.dirty.insert(sector, earlier);
            }
        }
        self.live.sector_mut(sector)[offset_in_sector..offset_in_sector + bytes.len()]
            .copy_from_slice(bytes);
    }

    pub(super) fn sync(&mut self) {
        for (sector, earlier) in self.dirty.drain() {
            match earlier {
                Some(bytes) => self.overwritten_sectors.insert(sector, bytes),
                None => self.overwritten_sectors.remove(&sector),
            };
        }
        self.durable_len = self.live.len;
    }

    /// Simulates a failed sync. The operating system marks the dirty pages as clean although it has
    /// not written them, so no later sync writes them either.
    pub(super) fn fail_sync(&mut self) {
        for (sector, earlier) in self.dirty.drain() {
            self.sync_failed.insert(sector, earlier);
        }
    }

    /// Whether the file has only synced zeroes from here on.
    pub(super) fn is_unwritten_from(&self, offset: u64) -> bool {
        (self.live.end_of_stored()..self.durable_len).contains(&offset)
    }

    /// Drops the clean pages of the cache. Those whose sync has failed count as clean.
    pub(super) fn forget_cached(&mut self) {
        self.stale_from = None;
        for (sector, durable) in self.sync_failed.drain() {
            self.live.set_sector(sector, durable.as_deref());
        }
    }

    pub(super) fn is_durable(&self) -> bool {
        self.durable_len == self.live.len && self.dirty.is_empty() && self.sync_failed.is_empty()
    }

    /// The file after a crash. `keeps_len` says whether the file's unsynced length survives.
    /// `keeps_sector` decides whether an unsynced sector survives. Its arguments are the number of
    /// the sector, and whether the sync of that sector has failed.
    pub(super) fn after_crash(
        &self,
        keeps_len: bool,
        mut keeps_sector: impl FnMut(u64, bool) -> bool,
    ) -> File {
        let mut surviving = self.live.clone();
        let dirty = self.dirty.iter().map(|(sector, earlier)| (sector, earlier, false));
        let has_sync_failed =
            self.sync_failed.iter().map(|(sector, earlier)| (sector, earlier, true));
        for (sector, earlier, sync_failed) in dirty.chain(has_sync_failed) {
            if !keeps_sector(sector, sync_failed) {
                surviving.set_sector(sector, earlier.as_deref());
            }
        }
        surviving.set_len(if keeps_len { self.live.len } else { self.durable_len });
        File {
            path: self.path.clone(),
            is_damaged: self.is_damaged,
            unreadable_pages: self.unreadable_pages.clone(),
            label: self.label,
            was_linked: self.was_linked,
            ..File::from_durable(surviving)
        }
    }

    pub(super) fn durable_contents(&self) -> Contents {
        self.after_crash(false, |_, _| false).live
    }

    /// Overwrites synced bytes directly on the disk: the change needs no sync.
    pub(super) fn overwrite_durable(&mut self, offset: u64, data: &[u8]) {
        let end = offset + data.len() as u64;
        assert!(end <= self.live.len, "{} ends before byte {end}", self.path);
        for part in sector_parts(offset, data.len()) {
            let sector = part.sector;
            let is_durable = !self.dirty.contains(sector) && !self.sync_failed.contains(sector);
            assert!(is_durable, "sector {sector} of {} is not durable", self.path);
            let range_in_sector =
                part.offset_in_sector..part.offset_in_sector + part.buffer_range.len();
            self.live.sector_mut(sector)[range_in_sector].copy_from_slice(&data[part.buffer_range]);
        }
    }

    pub(super) fn truncate(&mut self, len: u64) {
        assert!(len <= self.live.len, "`truncate` cannot make a file longer");
        let sector_count = len.div_ceil(SECTOR_BYTES as u64);
        for sectors in [&mut self.dirty, &mut self.sync_failed] {
            sectors.0.retain(|(sector, _)| *sector < sector_count);
        }
        self.live.set_len(len);
        self.durable_len = self.durable_len.min(len);
    }

    pub(super) fn new(path: &str) -> File {
        File { path: path.into(), ..File::from_durable(Contents::default()) }
    }

    /// A file with durable contents and without a name.
    pub(super) fn from_durable(contents: Contents) -> File {
        File {
            path: "".into(),
            durable_len: contents.len,
            live: contents,
            dirty: UnsyncedSectors::default(),
            sync_failed: UnsyncedSectors::default(),
            overwritten_sectors: BTreeMap::new(),
            stale_from: None,
            is_damaged: false,
            unreadable_pages: BTreeSet::new(),
            label: None,
            was_linked: false,
            open_handle_count: 0,
        }
    }
}

impl Contents {
    /// Fills `buf` from `offset`. The caller checks that the file is long enough.
    pub(super) fn read(&self, offset: u64, buf: &mut [u8]) {
        let stored_len = self.end_of_stored().saturating_sub(offset).min(buf.len() as u64);
        let (stored_part, zero_part) = buf.split_at_mut(stored_len as usize);
        for part in sector_parts(offset, stored_part.len()) {
            let target = &mut stored_part[part.buffer_range];
            match self.sector(part.sector) {
                Some(sector) => target.copy_from_slice(
                    &sector[part.offset_in_sector..part.offset_in_sector + target.len()],
                ),
                None => target.fill(0),
            }
        }
        // The first write to newly allocated memory causes a slow page fault. So a buffer that is
        // already zero is not filled again.
        if !is_zero(zero_part) {
            zero_part.fill(0);
        }
    }

    /// The bytes of a sector; `None` stands for zeroes.
    pub(super) fn sector(&self, sector: u64) -> Option<&Sector> {
        let index_plus_one = *self.stored_indexes.get(sector as usize)?;
        Some(&self.stored_sectors[index_plus_one.checked_sub(1)? as usize])
    }

    /// The sectors that are not all zero, in order, with their bytes.
    pub(super) fn nonzero_sectors(&self) -> impl Iterator<Item = (u64, &Sector)> {
        let stored =
            (0..self.stored_indexes.len() as u64).filter_map(|it| Some((it, self.sector(it)?)));
        stored.filter(|(_, bytes)| !is_zero(&bytes[..]))
    }

    pub(super) fn set_sector(&mut self, sector: u64, bytes: Option<&Sector>) {
        match bytes {
            Some(bytes) => *self.sector_mut(sector) = *bytes,
            None if self.sector(sector).is_none() => {}
            None => self.sector_mut(sector).fill(0),
        }
    }

    /// Truncates the file, or extends it with zeroes.
    pub(super) fn set_len(&mut self, len: u64) {
        self.len = len;
        let last_sector = len / SECTOR_BYTES as u64;
        self.stored_indexes.truncate(last_sector as usize + 1);
        // If the file grows again, the bytes beyond this end must be zero.
        if self.sector(last_sector).is_some() {
            self.sector_mut(last_sector)[len as usize % SECTOR_BYTES..].fill(0);
        }
    }

    /// Returns a byte offset beyond which no sector is stored, so all later bytes are zero.
    fn end_of_stored(&self) -> u64 {
        (self.stored_indexes.len() * SECTOR_BYTES) as u64
    }

    /// Reserves memory for `sector_count` new sectors, starting at the byte `offset`.
    fn reserve(&mut self, offset: u64, sector_count: usize) {
        let end = offset as usize / SECTOR_BYTES + sector_count;
        self.stored_indexes.reserve(end.saturating_sub(self.stored_indexes.len()));
        self.stored_sectors.reserve(sector_count);
    }

    fn sector_mut(&mut self, sector: u64) -> &mut Sector {
        let sector = sector as usize;
        if self.stored_indexes.len() <= sector {
            self.stored_indexes.resize(sector + 1, 0);
        }
        let index_plus_one = &mut self.stored_indexes[sector];
        if *index_plus_one == 0 {
            self.stored_sectors.push([0; SECTOR_BYTES]);
            *index_plus_one =
                u32::try_from(self.stored_sectors.len()).expect("2 TiB cannot fit in memory");
        }
        &mut self.stored_sectors[*index_plus_one as usize - 1]
    }
}

impl UnsyncedSectors {
    pub(super) fn contains(&self, sector: u64) -> bool {
        self.find(sector).is_ok()
    }

    /// Adds a sector, unless it is there already.
    fn insert(&mut self, sector: u64, earlier: EarlierBytes) {
        if let Err(at) = self.find(sector) {
            self.0.insert(at, (sector, earlier));
        }
    }

    fn take(&mut self, sector: u64) -> Option<EarlierBytes> {
        self.find(sector).ok().map(|at| self.0.remove(at).1)
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = (u64, EarlierBytes)> {
        self.0.drain(..)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &EarlierBytes)> {
        self.0.iter().map(|(sector, earlier)| (*sector, earlier))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    fn find(&self, sector: u64) -> Result<usize, usize> {
        match self.0.last() {
            // The usual case, because files are written from front to back.
            Some((last, _)) if *last < sector => Err(self.0.len()),
            None => Err(0),
            Some(_) => self.0.binary_search_by_key(&sector, |(number, _)| *number),
        }
    }
}

/// The part of a range of bytes that lies in one sector.
struct SectorPart {
    /// The number of the sector.
    sector: u64,
    /// Where in the sector the part begins.
    offset_in_sector: usize,
    /// Which bytes of the caller's buffer belong to this part.
    buffer_range: Range<usize>,
}

fn sector_parts(offset: u64, len: usize) -> impl Iterator<Item = SectorPart> {
    let mut bytes_done = 0;
    std::iter::from_fn(move || {
        if bytes_done == len {
            return None;
        }
        let file_offset = offset + bytes_done as u64;
        let offset_in_sector = (file_offset % SECTOR_BYTES as u64) as usize;
        let buffer_range = bytes_done..len.min(bytes_done + SECTOR_BYTES - offset_in_sector);
        bytes_done = buffer_range.end;
        Some(SectorPart {
            sector: file_offset / SECTOR_BYTES as u64,
            offset_in_sector,
            buffer_range,
        })
    })
}

//! The contents of a file: its bytes as a process sees them and, for each sector with unsynced
//! changes, the bytes that the sector had before those changes.
//!
//! Sectors that were never written take no memory, and the work of a sync or a crash depends only
//! on the number of unsynced sectors. Nothing here is random: `crash.rs` or the caller decides
//! which sectors a crash loses.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use crate::storage::format::{PAGE, is_zero};

/// The unit in which contents survive or are lost, in bytes.
pub const SECTOR_BYTES: usize = 512;

pub(super) const SECTORS_PER_PAGE: u64 = (PAGE / SECTOR_BYTES) as u64;

pub(super) type Sector = [u8; SECTOR_BYTES];

/// The earlier bytes of a sector; `None` stands for zeroes.
pub(super) type EarlierBytes = Option<Box<Sector>>;

/// Sector numbers with their earlier bytes, sorted by number and without duplicates.
#[derive(Clone, Default)]
pub(super) struct Sectors(Vec<(u64, EarlierBytes)>);

/// A file, independent of its name, like an inode.
#[derive(Clone)]
pub(super) struct File {
    /// Its newest name, for messages.
    pub(super) path: Arc<str>,
    /// The contents as a process sees them, including unsynced changes.
    pub(super) live: Contents,
    pub(super) durable_len: u64,
    /// Sectors that the next sync makes durable, with their durable bytes.
    pub(super) dirty: Sectors,
    /// Sectors whose sync has failed, with their durable bytes. The new bytes can be read until the
    /// page cache drops them, but no later sync writes them.
    pub(super) sync_failed: Sectors,
    /// What each sector contained before its last synced write, so that simulated bit rot can bring
    /// the old bytes back. Sectors that were all zero are left out.
    pub(super) previous_bytes: BTreeMap<u64, Box<Sector>>,
    /// Whether simulated bit rot (`rot.rs`) has damaged the file.
    pub(super) is_damaged: bool,
    /// The number of open handles of running processes.
    pub(super) handles: u32,
}

/// The bytes of a file. Only sectors into which something other than zeroes was written take
/// memory.
///
/// These sectors are stored in one vector, in the order of their first write. That avoids an
/// allocation per sector. A small log batch fills only one of the eight sectors of its page, so a
/// log of such batches needs only an eighth of its file size in memory.
#[derive(Clone, Default)]
pub(super) struct Contents {
    pub(super) len: u64,
    /// Indexed by sector number: the sector's index in `stored`, plus one. A sector whose value is
    /// 0 or missing is all zero and is not stored.
    positions: Vec<u32>,
    stored: Vec<Sector>,
}

impl File {
    pub(super) fn write(&mut self, offset: u64, data: &[u8]) {
        // A small log batch is padded with zeroes. In an unused part of the file these zeroes
        // change nothing, so only the first sector needs to be written.
        let is_unused = self.sync_failed.is_empty() && self.live.end_of_stored() <= offset;
        let is_padded = is_unused && data.get(SECTOR_BYTES..).is_some_and(is_zero);
        let changed_bytes = if is_padded { SECTOR_BYTES } else { data.len() };
        if is_unused {
            let sectors = changed_bytes / SECTOR_BYTES + PAGE / SECTOR_BYTES;
            self.live.reserve(offset, sectors);
            self.dirty.0.reserve(sectors);
        }
        for part in sector_parts(offset, changed_bytes) {
            self.write_sector(part.number, part.at, &data[part.in_data]);
        }
        if !data.is_empty() {
            self.live.len = self.live.len.max(offset + data.len() as u64);
        }
    }

    /// Writes `bytes` zeroes. Fast for a new log file: sectors that are not stored are zero
    /// already.
    pub(super) fn write_zeroes(&mut self, offset: u64, bytes: u64) {
        let end = offset + bytes;
        let in_use = self.live.end_of_stored().min(end).max(offset);
        self.write(offset, &vec![0; (in_use - offset) as usize]);
        if 0 < bytes {
            self.live.len = self.live.len.max(end);
        }
    }

    fn write_sector(&mut self, sector: u64, at: usize, bytes: &[u8]) {
        let old = self.live.sector(sector);
        let is_unchanged =
            old.map_or_else(|| is_zero(bytes), |old| old[at..at + bytes.len()] == *bytes);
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
        self.live.sector_mut(sector)[at..at + bytes.len()].copy_from_slice(bytes);
    }

    pub(super) fn sync(&mut self) {
        for (sector, earlier) in self.dirty.drain() {
            match earlier {
                Some(bytes) => self.previous_bytes.insert(sector, bytes),
                None => self.previous_bytes.remove(&sector),
            };
        }
        self.durable_len = self.live.len;
    }

    /// A sync that fails: the operating system marks the pages as clean, so no later sync writes
    /// them.
    pub(super) fn fail_sync(&mut self) {
        for (sector, earlier) in self.dirty.drain() {
            self.sync_failed.insert(sector, earlier);
        }
    }

    pub(super) fn is_durable(&self) -> bool {
        self.durable_len == self.live.len && self.dirty.is_empty() && self.sync_failed.is_empty()
    }

    /// The file after a crash. `keeps_len` says whether its new length survives, and `keeps_sector`
    /// which of its unsynced sectors do. The arguments of `keeps_sector` are the number of the
    /// sector, and whether its sync has failed.
    pub(super) fn after_crash(
        &self,
        keeps_len: bool,
        mut keeps_sector: impl FnMut(u64, bool) -> bool,
    ) -> File {
        let mut surviving = self.live.clone();
        let dirty = self.dirty.iter().map(|(sector, earlier)| (sector, earlier, false));
        let sync_failed = self.sync_failed.iter().map(|(sector, earlier)| (sector, earlier, true));
        for (sector, earlier, sync_failed) in dirty.chain(sync_failed) {
            if !keeps_sector(sector, sync_failed) {
                surviving.set_sector(sector, earlier.as_deref());
            }
        }
        surviving.set_len(if keeps_len { self.live.len } else { self.durable_len });
        File {
            path: self.path.clone(),
            is_damaged: self.is_damaged,
            ..File::from_durable(surviving)
        }
    }

    pub(super) fn durable(&self) -> Contents {
        self.after_crash(false, |_, _| false).live
    }

    /// Overwrites synced bytes directly on the disk: the change needs no sync.
    pub(super) fn overwrite(&mut self, offset: u64, data: &[u8]) {
        let end = offset + data.len() as u64;
        assert!(end <= self.live.len, "{} ends before byte {end}", self.path);
        for part in sector_parts(offset, data.len()) {
            let sector = part.number;
            let durable = !self.dirty.contains(sector) && !self.sync_failed.contains(sector);
            assert!(durable, "sector {sector} of {} is not durable", self.path);
            let at = part.at..part.at + part.in_data.len();
            self.live.sector_mut(sector)[at].copy_from_slice(&data[part.in_data]);
        }
    }

    pub(super) fn cut(&mut self, len: u64) {
        assert!(len <= self.live.len, "`cut` cannot make a file longer");
        let end = len.div_ceil(SECTOR_BYTES as u64);
        for sectors in [&mut self.dirty, &mut self.sync_failed] {
            sectors.0.retain(|(sector, _)| *sector < end);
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
            dirty: Sectors::default(),
            sync_failed: Sectors::default(),
            previous_bytes: BTreeMap::new(),
            is_damaged: false,
            handles: 0,
        }
    }
}

impl Contents {
    /// Fills `buf` from `offset`. The caller checks that the file is long enough.
    pub(super) fn read(&self, offset: u64, buf: &mut [u8]) {
        let in_use = self.end_of_stored().saturating_sub(offset).min(buf.len() as u64);
        let (used, unused) = buf.split_at_mut(in_use as usize);
        for part in sector_parts(offset, used.len()) {
            let target = &mut used[part.in_data];
            match self.sector(part.number) {
                Some(sector) => target.copy_from_slice(&sector[part.at..part.at + target.len()]),
                None => target.fill(0),
            }
        }
        // The first write to untouched memory is expensive, so a buffer that is already zero is not
        // filled again.
        if !is_zero(unused) {
            unused.fill(0);
        }
    }

    /// The bytes of a sector; `None` stands for zeroes.
    pub(super) fn sector(&self, sector: u64) -> Option<&Sector> {
        let position = *self.positions.get(sector as usize)?;
        Some(&self.stored[position.checked_sub(1)? as usize])
    }

    /// The sectors that are not all zero, in order, with their bytes.
    pub(super) fn sectors_in_use(&self) -> impl Iterator<Item = (u64, &Sector)> {
        let kept = (0..self.positions.len() as u64).filter_map(|it| Some((it, self.sector(it)?)));
        kept.filter(|(_, bytes)| !is_zero(&bytes[..]))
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
        let last = len / SECTOR_BYTES as u64;
        self.positions.truncate(last as usize + 1);
        // If the file grows again, the bytes beyond this end must be zero.
        if self.sector(last).is_some() {
            self.sector_mut(last)[len as usize % SECTOR_BYTES..].fill(0);
        }
    }

    /// Beyond this offset no sector is stored.
    fn end_of_stored(&self) -> u64 {
        (self.positions.len() * SECTOR_BYTES) as u64
    }

    /// Makes room for this many new sectors from `offset` on.
    fn reserve(&mut self, offset: u64, sectors: usize) {
        let end = offset as usize / SECTOR_BYTES + sectors;
        self.positions.reserve(end.saturating_sub(self.positions.len()));
        self.stored.reserve(sectors);
    }

    fn sector_mut(&mut self, sector: u64) -> &mut Sector {
        let sector = sector as usize;
        if self.positions.len() <= sector {
            self.positions.resize(sector + 1, 0);
        }
        let position = &mut self.positions[sector];
        if *position == 0 {
            self.stored.push([0; SECTOR_BYTES]);
            *position = u32::try_from(self.stored.len()).expect("2 TiB cannot fit in memory");
        }
        &mut self.stored[*position as usize - 1]
    }
}

impl Sectors {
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
    number: u64,
    /// Where in the sector the part begins.
    at: usize,
    /// Which bytes of the caller's buffer belong to this part.
    in_data: Range<usize>,
}

fn sector_parts(offset: u64, len: usize) -> impl Iterator<Item = SectorPart> {
    let mut done = 0;
    std::iter::from_fn(move || {
        if done == len {
            return None;
        }
        let from = offset + done as u64;
        let at = (from % SECTOR_BYTES as u64) as usize;
        let in_data = done..len.min(done + SECTOR_BYTES - at);
        done = in_data.end;
        Some(SectorPart { number: from / SECTOR_BYTES as u64, at, in_data })
    })
}

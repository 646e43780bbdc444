//! Simulated bit rot: durable bytes that change, both on the disk and in the cache.
//!
//! A node must report such damage when it starts, but it cannot distinguish all damage from the
//! effects of a crash: if the last batch of the log becomes zeroes, it looks as if it had never
//! been written. So rot that looks like a missing write is applied only to bytes that are *proven*:
//! something durable was written after them, which shows that they had reached the disk. A file
//! rots only once, because more rot could destroy that later write. Bytes that are not durable
//! never rot.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::contents::{Contents, File, SECTOR_BYTES, SECTORS_PER_PAGE, Sector};
use super::state::State;
use crate::storage::format::{PAGE, SegmentChecksum, SegmentHeader, is_zero, read_batch_header};

/// How durable bytes change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rot {
    /// One bit flips.
    Flip,
    /// A sector becomes zeroes.
    Zero,
    /// A sector gets the bytes from before its last write.
    Stale,
    /// A sector gets the bytes that were written to another sector.
    Misdirected,
    /// The file loses its end.
    Cut,
    /// The file disappears.
    Gone,
}

/// A kind of file in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FileKind {
    /// Log segments.
    Wal,
    /// Snapshots.
    Snapshot,
    /// The META file.
    Meta,
}

/// The place and the kind of the damage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedFile {
    /// How it was damaged.
    pub rot: Rot,
    /// The file.
    pub path: String,
    /// The byte offset of the damage. For [`Rot::Cut`] the new length, for [`Rot::Gone`] 0.
    pub offset: u64,
}

/// How the contents of a file are stored on the disk: unchanged, or encrypted behind a header.
#[derive(Clone, Copy)]
pub struct FileEncoding {
    /// The contents begin after this many bytes: a whole number of pages.
    pub head_bytes: u64,
    /// Turns the stored bytes of a file into its plain contents.
    pub decode: fn(&[u8]) -> Vec<u8>,
}

struct Candidate {
    path: String,
    inode: u64,
    /// The durable sectors that are not all zero.
    in_use: Vec<u64>,
    /// Sectors with a lower number are proven: a later durable write shows that they existed.
    proven_end: u64,
    /// The shortest length to which the file may be cut.
    cut_len_min: u64,
}

impl Default for FileEncoding {
    /// The contents are stored unchanged, without encryption.
    fn default() -> FileEncoding {
        FileEncoding { head_bytes: 0, decode: <[u8]>::to_vec }
    }
}

/// Damages one file; `None` when no file is suitable for this kind of damage.
pub(super) fn rot(state: &mut State, rot: Rot, kind: FileKind) -> Option<DamagedFile> {
    let mut candidates = candidates(state, kind);
    candidates.retain(|candidate| match rot {
        Rot::Gone => true,
        Rot::Cut => candidate.cut_len_min < state.files[&candidate.inode].live.len,
        Rot::Flip | Rot::Misdirected => !candidate.in_use.is_empty(),
        Rot::Zero | Rot::Stale => candidate.proven_sectors().next().is_some(),
    });
    if candidates.is_empty() {
        return None;
    }
    let mut rng = state.random.rot.clone();
    let chosen = rng.pick(&candidates);
    let file = state.file(chosen.inode);
    let offset = match rot {
        Rot::Gone => {
            state.live.names.remove(&chosen.path);
            state.durable.names.remove(&chosen.path);
            state.free_unreachable();
            0
        }
        Rot::Cut => {
            let len = rng.range(chosen.cut_len_min..file.live.len);
            file.cut(len);
            len
        }
        Rot::Flip => {
            // Half of the flips are in the last batch of the log, if there is one, because only
            // there can damage look like a torn write.
            let last_batch: Vec<u64> =
                chosen.in_use.iter().copied().filter(|it| chosen.proven_end <= *it).collect();
            let in_last_batch = !last_batch.is_empty() && rng.coin();
            // A quarter of the other flips go to the header. The header identifies the file, but is
            // too small to be hit often by chance.
            let sector = match chosen.in_use.first() {
                _ if in_last_batch => *rng.pick(&last_batch),
                Some(header) if rng.below(4) == 0 => *header,
                _ => *rng.pick(&chosen.in_use),
            };
            let bit = flip_random_bit(file, sector, sector < chosen.proven_end, rng.bits());
            sector * SECTOR_BYTES as u64 + bit / 8
        }
        Rot::Zero | Rot::Stale => {
            let proven: Vec<u64> = chosen.proven_sectors().collect();
            let sector = *rng.pick(&proven);
            let stale = file.previous_bytes.get(&sector).filter(|_| rot == Rot::Stale).cloned();
            file.live.set_sector(sector, stale.as_deref());
            sector * SECTOR_BYTES as u64
        }
        Rot::Misdirected => {
            let sector = *rng.pick(&chosen.in_use);
            let chosen = (chosen.inode, sector);
            let sources = misdirection_sources(state, chosen);
            if sources.is_empty() {
                return None;
            }
            let (source, from, becomes_stale) = *rng.pick(&sources);
            misdirect(state, chosen, (source, from), becomes_stale);
            sector * SECTOR_BYTES as u64
        }
    };
    let damaged_file = DamagedFile { rot, path: chosen.path.clone(), offset };
    if let Some(file) = state.files.get_mut(&chosen.inode) {
        file.is_damaged = true;
    }
    state.random.rot = rng;
    Some(damaged_file)
}

/// The files that may be damaged.
fn candidates(state: &State, kind: FileKind) -> Vec<Candidate> {
    let last_used_path = last_used_segment(state);
    let candidate = |(path, inode, file): (&String, u64, &File)| {
        let is_durable =
            |sector: &u64| !file.dirty.contains(*sector) && !file.sync_failed.contains(*sector);
        let in_use = file.live.sectors_in_use().map(|it| it.0).filter(is_durable).collect();
        let (mut proven_end, mut cut_len_min) = (u64::MAX, 0);
        if kind == FileKind::Wal && last_used_path.as_ref().is_none_or(|last| last <= path) {
            let tail = file.durable();
            proven_end = first_unproven_sector(&tail, state.file_encoding);
            // Never cut off a batch. Otherwise the next write could restore the length of the file,
            // and nobody could detect that the batch is missing.
            cut_len_min = end_of_nonzero_data(&file.live).max(end_of_nonzero_data(&tail));
        }
        Candidate { path: path.clone(), inode, in_use, proven_end, cut_len_min }
    };
    undamaged_files(state, kind).map(candidate).collect()
}

impl Candidate {
    fn proven_sectors(&self) -> impl Iterator<Item = u64> {
        self.in_use.iter().copied().filter(|sector| *sector < self.proven_end)
    }
}

/// See [`SimulatedDisk::intact_files`](super::SimulatedDisk::intact_files).
pub(super) fn intact_files(state: &State, kind: FileKind, shorter_than: u64) -> Vec<String> {
    let intact = undamaged_files(state, kind)
        .filter(|(_, _, file)| file.is_durable() && file.live.len < shorter_than);
    intact.map(|(path, ..)| path.clone()).collect()
}

/// The files of this kind whose name is durable, and that are not damaged yet.
fn undamaged_files(state: &State, kind: FileKind) -> impl Iterator<Item = (&String, u64, &File)> {
    let names = state.durable.names.iter().filter(move |(path, inode)| {
        is_of_kind(kind, path) && state.live.names.get(*path) == Some(*inode)
    });
    names
        .map(|(path, inode)| (path, *inode, &state.files[inode]))
        .filter(|(_, _, file)| !file.is_damaged)
}

/// Whether the file with this path is of this kind.
fn is_of_kind(kind: FileKind, path: &str) -> bool {
    match kind {
        FileKind::Wal => is_segment(path),
        FileKind::Snapshot => path.starts_with("snap/") && path.ends_with(".snap"),
        FileKind::Meta => path == "META",
    }
}

fn is_segment(path: &str) -> bool {
    path.starts_with("wal/") && path.ends_with(".log")
}

/// The last segment that contains a durable batch. That batch proves that all earlier segments were
/// synced.
fn last_used_segment(state: &State) -> Option<String> {
    let first_batch = state.file_encoding.head_bytes / SECTOR_BYTES as u64 + SECTORS_PER_PAGE;
    let segments = state.durable.names.iter().rev().filter(|(path, _)| is_segment(path));
    let mut used = segments.filter(|(_, inode)| {
        let durable = state.files[inode].durable();
        durable.sectors_in_use().any(|(sector, _)| first_batch <= sector)
    });
    used.next().map(|(path, _)| path.clone())
}

/// The first sector of a segment's last batch. All earlier sectors are known to be durable: the
/// header page is synced before the segment is renamed, and each earlier batch is followed by
/// another one.
fn first_unproven_sector(segment: &Contents, file_encoding: FileEncoding) -> u64 {
    let mut bytes = vec![0; segment.len as usize];
    segment.read(0, &mut bytes);
    let bytes = (file_encoding.decode)(&bytes);
    let Some(Ok(header)) = bytes.get(..PAGE).map(SegmentHeader::decode) else { return 0 };
    let checksum = SegmentChecksum::new(header.salt);
    let (mut last, mut end) = (PAGE as u64, PAGE as u64);
    while end < bytes.len() as u64
        && let Ok(Some(batch)) = read_batch_header(&checksum, &bytes, end)
    {
        (last, end) = (end, end + batch.padded_length());
    }
    (file_encoding.head_bytes + last) / SECTOR_BYTES as u64
}

/// The byte offset at which the last sector that is not all zero ends.
fn end_of_nonzero_data(contents: &Contents) -> u64 {
    contents.sectors_in_use().last().map_or(0, |(sector, _)| (sector + 1) * SECTOR_BYTES as u64)
}

/// Flips a bit of a byte that is not zero, and returns the bit's position in the sector. A sector
/// that is not proven never becomes all zero, because that would look like a write lost in a crash.
fn flip_random_bit(file: &mut File, sector: u64, is_proven: bool, random: u64) -> u64 {
    let mut bytes: Sector = *file.live.sector(sector).expect("the sector is in use");
    let from = random as usize % SECTOR_BYTES;
    let at = (0..SECTOR_BYTES)
        .map(|step| (from + step) % SECTOR_BYTES)
        .find(|at| bytes[*at] != 0)
        .expect("the sector is in use");
    let mut bit = (random >> 32) % 8;
    bytes[at] ^= 1 << bit;
    if !is_proven && is_zero(&bytes) {
        bytes[at] ^= 1 << bit;
        bit = (bit + 1) % 8;
        bytes[at] ^= 1 << bit;
    }
    file.live.set_sector(sector, Some(&bytes));
    at as u64 * 8 + bit
}

/// The sectors whose bytes a misdirected write may put into `target` (inode, sector number). Each
/// is (inode, sector number, whether that sector may also revert to its previous bytes).
fn misdirection_sources(state: &State, target: (u64, u64)) -> Vec<(u64, u64, bool)> {
    let at_target = state.files[&target.0].live.sector(target.1);
    let kinds = [FileKind::Wal, FileKind::Snapshot, FileKind::Meta];
    let all: BTreeMap<u64, Candidate> = kinds
        .into_iter()
        .flat_map(|kind| candidates(state, kind))
        .map(|candidate| (candidate.inode, candidate))
        .collect();
    let mut sources = Vec::new();
    for (inode, candidate) in all {
        for sector in &candidate.in_use {
            let may_be_stale = inode != target.0 && *sector < candidate.proven_end;
            if state.files[&inode].live.sector(*sector) != at_target {
                sources.push((inode, *sector, may_be_stale));
            }
        }
    }
    // A misdirected write never reaches its intended sector, which therefore keeps its old bytes.
    // So prefer source sectors that may be reverted. If there are none, the drive is assumed to
    // have written to both places.
    if sources.iter().any(|source| source.2) {
        sources.retain(|source| source.2);
    }
    sources
}

/// Copies the sector `from` over the sector `to`; both are (inode, sector number). With
/// `becomes_stale`, `from` also reverts to the bytes that it had before its last write.
fn misdirect(state: &mut State, to: (u64, u64), from: (u64, u64), becomes_stale: bool) {
    let file = state.file(from.0);
    let bytes = *file.live.sector(from.1).expect("the sector is in use");
    if becomes_stale {
        let stale = file.previous_bytes.get(&from.1).cloned();
        file.live.set_sector(from.1, stale.as_deref());
        file.is_damaged = true;
    }
    state.file(to.0).live.set_sector(to.1, Some(&bytes));
}

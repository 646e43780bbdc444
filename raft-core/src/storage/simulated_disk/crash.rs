//! Simulates a crash: everything durable survives, and each unsynced change may survive or be lost
//! at random.
//!
//! A power failure can also leave a sector *torn*: the sector has new bytes followed by old ones.
//! A torn sector makes its batch (the log records written with one sync) invalid. If a whole sector
//! of that batch is missing too, the recovery of the log sees an interrupted write and discards the
//! batch. If no sector is missing, recovery fails and reports damage.
//!
//! Tests expect recovery to succeed after every [`Crash::Power`]. So `Crash::Power` tears a sector
//! only if both of these conditions hold:
//!
//! - The same file also loses a whole sector.
//! - The sector is not the first of its page. A first sector might hold the header of a batch, and
//!   recovery reports an unreadable header as damage.

use super::contents::{Contents, File, SECTOR_BYTES, SECTORS_PER_PAGE, Sector};
use super::rng::Rng;
use super::state::State;
use super::tree::Tree;

/// The kind of crash that ends the processes which use the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Only the processes die. Everything that was written is still in the machine's cache: it can
    /// be read, but is not durable. The exception: sectors whose sync has failed may revert to
    /// their old bytes.
    Process,
    /// The machine loses power. Each unsynced sector and directory change survives or is lost. Some
    /// sectors are torn, and a file may get a length between its old and its new one. Recovery must
    /// always succeed after such a crash.
    Power,
    /// Like [`Crash::Power`], but any unsynced sector may be torn or contain garbage. Recovery may
    /// have to report damage.
    PowerAndDamage,
}

/// The effects of a crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CrashEffects {
    /// Unsynced sectors that have their new bytes.
    pub sectors_kept: u64,
    /// Unsynced sectors that have their old bytes.
    pub sectors_dropped: u64,
    /// Unsynced sectors that are torn: they begin with their new bytes and end with their old ones.
    pub sectors_torn: u64,
    /// Unsynced sectors that contain random bytes.
    pub sectors_garbage: u64,
    /// Files that did not keep their new length: they have the old one, or one in between.
    pub lengths_lost: u64,
    /// Directory changes (creations, renames, removals) that were undone.
    pub dir_changes_dropped: u64,
    /// Whether the crash caused damage that recovery might have to report.
    pub has_damage: bool,
}

/// Which unsynced items a crash keeps.
#[derive(Clone, Copy)]
enum LossPattern {
    LoseAll,
    KeepAll,
    /// Keeps a random prefix of the items, as if later ones had not been written in time.
    KeepPrefix,
    /// Keeps each item with this probability, in parts per million.
    KeepWithChance(u32),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SectorFate {
    Kept,
    Dropped,
    Torn,
    Garbage,
}

/// A probability of 1, in parts per million.
const PPM_CERTAIN: u64 = 1_000_000;

/// Ends all processes and carries out the crash.
pub(super) fn crash(state: &mut State, crash: Crash) -> CrashEffects {
    state.kill_processes();
    match crash {
        Crash::Process => drop_sectors_of_failed_syncs(state),
        Crash::Power => power_failure(state, false),
        Crash::PowerAndDamage => power_failure(state, true),
    }
}

impl CrashEffects {
    /// Whether anything that was written is lost.
    pub fn lost_anything(&self) -> bool {
        let sectors = self.sectors_dropped + self.sectors_torn + self.sectors_garbage;
        0 < sectors + self.lengths_lost + self.dir_changes_dropped
    }
}

/// After a failed sync, an operating system may drop the unsynced sectors from its cache at any
/// time. Reads then return the old, durable bytes. This function simulates that loss: each file
/// with a failed sync has a 50 % chance of losing all sectors of that sync.
fn drop_sectors_of_failed_syncs(state: &mut State) -> CrashEffects {
    let mut effects = CrashEffects::default();
    let rng = &mut state.rngs.crash;
    for file in state.files.values_mut().filter(|file| !file.sync_failed.is_empty()) {
        if rng.coin() {
            continue;
        }
        for (sector, durable) in file.sync_failed.drain() {
            file.live.set_sector(sector, durable.as_deref());
            effects.sectors_dropped += 1;
        }
    }
    effects
}

/// With `may_damage`, this is [`Crash::PowerAndDamage`]; without it, [`Crash::Power`].
fn power_failure(state: &mut State, may_damage: bool) -> CrashEffects {
    let mut effects = CrashEffects::default();
    let rng = &mut state.rngs.crash;

    let pattern = LossPattern::draw(rng);
    let mut tree: Tree = state.durable.clone();
    let dir_changes = std::mem::take(&mut state.unsynced_changes);
    for (change, kept) in dir_changes.iter().zip(pattern.choose_kept(rng, dir_changes.len())) {
        if kept {
            tree.apply(change);
        } else {
            effects.dir_changes_dropped += 1;
        }
    }
    tree.drop_orphans();

    // Draw a separate loss pattern for the contents: a file's name may survive without its
    // contents, and vice versa.
    let pattern = LossPattern::draw(rng);
    for (path, inode) in &tree.inode_by_path {
        let file = state.files.get_mut(inode).expect("every name refers to a file");
        if !file.is_durable() {
            let contents = contents_after_crash(file, pattern, may_damage, rng, &mut effects);
            let (is_damaged, unreadable_pages) = (file.is_damaged, file.unreadable_pages.clone());
            *file = File {
                is_damaged,
                unreadable_pages,
                label: file.label,
                was_linked: file.was_linked,
                ..File::from_durable(contents)
            };
        }
        file.path = path.as_str().into();
    }
    (state.live, state.durable) = (tree.clone(), tree);
    state.free_unreachable();
    effects
}

fn contents_after_crash(
    file: &File,
    pattern: LossPattern,
    may_damage: bool,
    rng: &mut Rng,
    effects: &mut CrashEffects,
) -> Contents {
    let mut surviving_contents = file.live.clone();
    let len = length_after_crash(file, pattern, rng);
    effects.lengths_lost += u64::from(len != file.live.len);

    let mut is_kept = pattern.choose_kept(rng, file.dirty.len());
    // Sectors whose sync has failed usually did not reach the disk, so few of them survive, if any.
    let keep_chance_ppm = if rng.coin() { 0 } else { 250_000 };
    is_kept.extend(
        LossPattern::KeepWithChance(keep_chance_ppm).choose_kept(rng, file.sync_failed.len()),
    );
    let fates: Vec<SectorFate> = is_kept
        .iter()
        .map(|kept| if *kept { SectorFate::Kept } else { SectorFate::Dropped })
        .collect();
    let loses_sectors = fates.contains(&SectorFate::Dropped);
    let may_tear = rng.coin();

    for ((sector, durable), fate) in file.dirty.iter().chain(file.sync_failed.iter()).zip(fates) {
        let fate = match (fate, may_damage) {
            // Tear only where recovery will not report damage (see the top of this file).
            (SectorFate::Kept, false) if sector % SECTORS_PER_PAGE != 0 && loses_sectors => {
                if may_tear && rng.chance_ppm(250_000) {
                    SectorFate::Torn
                } else {
                    fate
                }
            }
            (_, true) if may_tear => match rng.below(4) {
                0 => SectorFate::Torn,
                1 => SectorFate::Garbage,
                _ => fate,
            },
            _ => fate,
        };
        effects.has_damage |= may_damage && matches!(fate, SectorFate::Torn | SectorFate::Garbage);
        let old = durable.as_deref();
        match fate {
            SectorFate::Kept => effects.sectors_kept += 1,
            SectorFate::Dropped => {
                effects.sectors_dropped += 1;
                surviving_contents.set_sector(sector, old);
            }
            SectorFate::Torn => {
                effects.sectors_torn += 1;
                let mut bytes = file.live.sector(sector).copied().unwrap_or([0; SECTOR_BYTES]);
                let tear_offset = rng.range(1..SECTOR_BYTES as u64) as usize;
                match old {
                    Some(old) => bytes[tear_offset..].copy_from_slice(&old[tear_offset..]),
                    None => bytes[tear_offset..].fill(0),
                }
                surviving_contents.set_sector(sector, Some(&bytes));
            }
            SectorFate::Garbage => {
                effects.sectors_garbage += 1;
                surviving_contents.set_sector(sector, Some(&garbage(rng)));
            }
        }
    }
    surviving_contents.set_len(len);
    surviving_contents
}

/// The length of a file after the crash: the old one, the new one, or one in between.
fn length_after_crash(file: &File, pattern: LossPattern, rng: &mut Rng) -> u64 {
    let (old, new) = (file.durable_len, file.live.len);
    if old == new {
        return new;
    }
    match pattern {
        LossPattern::LoseAll => old,
        LossPattern::KeepAll => new,
        LossPattern::KeepPrefix | LossPattern::KeepWithChance(_) => match rng.below(3) {
            0 => old,
            1 => new,
            _ => {
                let sector_bytes = SECTOR_BYTES as u64;
                let (low, high) = (old.min(new), old.max(new));
                (rng.range(low..high) / sector_bytes * sector_bytes).max(low)
            }
        },
    }
}

fn garbage(rng: &mut Rng) -> Sector {
    let mut bytes = [0; SECTOR_BYTES];
    for word in bytes.as_chunks_mut::<8>().0 {
        *word = rng.bits().to_le_bytes();
    }
    bytes
}

impl LossPattern {
    fn draw(rng: &mut Rng) -> LossPattern {
        match rng.below(8) {
            0 | 1 => LossPattern::LoseAll,
            2 => LossPattern::KeepAll,
            3 => LossPattern::KeepPrefix,
            _ => LossPattern::KeepWithChance(rng.below(PPM_CERTAIN) as u32),
        }
    }

    /// Returns, for each of `count` items, whether it is kept.
    fn choose_kept(self, rng: &mut Rng, count: usize) -> Vec<bool> {
        let kept_count = match self {
            LossPattern::LoseAll => 0,
            LossPattern::KeepAll => count as u64,
            LossPattern::KeepPrefix => rng.below(count as u64 + 1),
            LossPattern::KeepWithChance(chance) => {
                return (0..count).map(|_| rng.chance_ppm(chance)).collect();
            }
        };
        (0..count as u64).map(|index| index < kept_count).collect()
    }
}

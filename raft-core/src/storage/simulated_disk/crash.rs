//! A random crash: everything durable survives, and chance decides what is left of the rest.
//!
//! A power failure can also tear a sector, so that it contains new bytes followed by old ones. The
//! recovery of the log reports a torn sector as damage, with one exception. If the same batch (the
//! records written with one sync) also lacks a whole sector, recovery treats the batch as an
//! interrupted write. Therefore [`Crash::Power`] tears sectors only in a file that also loses whole
//! sectors, and never the first sector of a page, which might contain the header of a batch.

use super::contents::{Contents, File, SECTOR_BYTES, SECTORS_PER_PAGE, Sector};
use super::names::Tree;
use super::rng::Rng;
use super::state::State;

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
    pub lengths_cut: u64,
    /// Directory changes (creations, renames, removals) that were undone.
    pub names_dropped: u64,
    /// Whether the crash caused damage that recovery might have to report.
    pub damage: bool,
}

/// Which unsynced items a crash keeps.
#[derive(Clone, Copy)]
enum LossPattern {
    LoseAll,
    KeepAll,
    /// Keeps a random prefix of the items, as if later ones had not been written in time.
    KeepFirst,
    /// Keeps each item with this probability, in parts per million.
    KeepWithChance(u32),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Kept,
    Dropped,
    Torn,
    Garbage,
}

const PPM: u64 = 1_000_000;

/// Ends all processes and carries out the crash.
pub(super) fn crash(state: &mut State, crash: Crash) -> CrashEffects {
    state.end_processes();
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
        0 < sectors + self.lengths_cut + self.names_dropped
    }
}

/// After a failed sync the cache may drop the unsynced pages at any time. Reads then return the
/// old, durable bytes. This drops those pages for a random half of the files.
fn drop_sectors_of_failed_syncs(state: &mut State) -> CrashEffects {
    let mut effects = CrashEffects::default();
    let rng = &mut state.random.crash;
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

/// With `damage`, this is [`Crash::PowerAndDamage`]; without it, [`Crash::Power`].
fn power_failure(state: &mut State, damage: bool) -> CrashEffects {
    let mut effects = CrashEffects::default();
    let rng = &mut state.random.crash;

    let pattern = LossPattern::draw(rng);
    let mut tree: Tree = state.durable.clone();
    let names = std::mem::take(&mut state.unsynced_changes);
    for (change, kept) in names.iter().zip(pattern.choose(rng, names.len())) {
        if kept {
            tree.apply(change);
        } else {
            effects.names_dropped += 1;
        }
    }
    tree.drop_orphans();

    // Draw a separate loss pattern for the contents: a name may survive without its contents, and
    // vice versa.
    let pattern = LossPattern::draw(rng);
    for (path, inode) in &tree.names {
        let file = state.files.get_mut(inode).expect("every name refers to a file");
        if !file.is_durable() {
            let contents = contents_after_crash(file, pattern, damage, rng, &mut effects);
            *file = File { is_damaged: file.is_damaged, ..File::from_durable(contents) };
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
    damage: bool,
    rng: &mut Rng,
    effects: &mut CrashEffects,
) -> Contents {
    let mut surviving = file.live.clone();
    let len = length_after_crash(file, pattern, rng);
    effects.lengths_cut += u64::from(len != file.live.len);

    let mut fates = pattern.choose(rng, file.dirty.len());
    // Sectors whose sync has failed were usually not written.
    let chance = if rng.coin() { 0 } else { 250_000 };
    fates.extend(LossPattern::KeepWithChance(chance).choose(rng, file.sync_failed.len()));
    let fates: Vec<Fate> =
        fates.iter().map(|kept| if *kept { Fate::Kept } else { Fate::Dropped }).collect();
    let loses_sectors = fates.contains(&Fate::Dropped);
    let may_tear = rng.coin();

    for ((sector, durable), fate) in file.dirty.iter().chain(file.sync_failed.iter()).zip(fates) {
        let fate = match (fate, damage) {
            // Tear only where recovery will not report damage (see the top of this file).
            (Fate::Kept, false) if sector % SECTORS_PER_PAGE != 0 && loses_sectors => {
                if may_tear && rng.chance_ppm(250_000) { Fate::Torn } else { fate }
            }
            (_, true) if may_tear => match rng.below(4) {
                0 => Fate::Torn,
                1 => Fate::Garbage,
                _ => fate,
            },
            _ => fate,
        };
        effects.damage |= damage && matches!(fate, Fate::Torn | Fate::Garbage);
        let old = durable.as_deref();
        match fate {
            Fate::Kept => effects.sectors_kept += 1,
            Fate::Dropped => {
                effects.sectors_dropped += 1;
                surviving.set_sector(sector, old);
            }
            Fate::Torn => {
                effects.sectors_torn += 1;
                let mut bytes = file.live.sector(sector).copied().unwrap_or([0; SECTOR_BYTES]);
                let from = rng.range(1..SECTOR_BYTES as u64) as usize;
                match old {
                    Some(old) => bytes[from..].copy_from_slice(&old[from..]),
                    None => bytes[from..].fill(0),
                }
                surviving.set_sector(sector, Some(&bytes));
            }
            Fate::Garbage => {
                effects.sectors_garbage += 1;
                surviving.set_sector(sector, Some(&garbage(rng)));
            }
        }
    }
    surviving.set_len(len);
    surviving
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
        LossPattern::KeepFirst | LossPattern::KeepWithChance(_) => match rng.below(3) {
            0 => old,
            1 => new,
            _ => {
                let sector = SECTOR_BYTES as u64;
                let (low, high) = (old.min(new), old.max(new));
                (rng.range(low..high) / sector * sector).max(low)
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
            3 => LossPattern::KeepFirst,
            _ => LossPattern::KeepWithChance(rng.below(PPM) as u32),
        }
    }

    /// For each of `count` items whether it is kept.
    fn choose(self, rng: &mut Rng, count: usize) -> Vec<bool> {
        let kept_count = match self {
            LossPattern::LoseAll => 0,
            LossPattern::KeepAll => count as u64,
            LossPattern::KeepFirst => rng.below(count as u64 + 1),
            LossPattern::KeepWithChance(chance) => {
                return (0..count).map(|_| rng.chance_ppm(chance)).collect();
            }
        };
        (0..count as u64).map(|at| at < kept_count).collect()
    }
}

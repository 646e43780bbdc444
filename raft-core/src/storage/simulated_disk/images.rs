//! Crash images: the states in which a crash may leave the disk, for tests that try all of them.
//! The caller chooses what is lost.

use super::state::State;

/// Something that is not durable, so that a crash may lose or keep it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unsynced {
    /// The creation, renaming or removal of a file, or the creation of a folder, as text such as
    /// `rename a.tmp b`.
    DirectoryChange(String),
    /// The new length of a file. If it is lost, so is everything beyond the old length.
    Length {
        /// The newest name of the file.
        path: String,
    },
    /// The new contents of a sector.
    Sector {
        /// The newest name of the file.
        path: String,
        /// Counted from 0 in units of [`SECTOR_BYTES`](super::SECTOR_BYTES).
        sector: u64,
        /// Whether its sync has failed, so that no later sync will write it.
        sync_failed: bool,
    },
}

/// Up to this many unsynced items, `images` returns one image for every subset of them.
const ITEMS_MAX_FOR_ALL_SUBSETS: usize = 8;

impl State {
    /// The state after a crash that keeps only the unsynced items for which `survives` is true.
    pub(super) fn image(&self, mut survives: impl FnMut(&Unsynced) -> bool) -> State {
        let mut tree = self.durable.clone();
        for change in &self.unsynced_changes {
            if survives(&Unsynced::DirectoryChange(change.to_string())) {
                tree.apply(change);
            }
        }
        tree.drop_orphans();
        let mut image = State::new(0);
        image.last_inode = self.last_inode;
        for inode in self.reachable() {
            let file = &self.files[&inode];
            let path = || file.path.to_string();
            let keeps_len =
                file.durable_len == file.live.len || survives(&Unsynced::Length { path: path() });
            let surviving_file = file.after_crash(keeps_len, |sector, sync_failed| {
                survives(&Unsynced::Sector { path: path(), sector, sync_failed })
            });
            image.files.insert(inode, surviving_file);
        }
        for (path, inode) in &tree.names {
            image.file(*inode).path = path.as_str().into();
        }
        (image.live, image.durable) = (tree.clone(), tree);
        image.free_unreachable();
        image
    }

    pub(super) fn unsynced(&self) -> Vec<Unsynced> {
        let mut all = Vec::new();
        self.image(|item| {
            all.push(item.clone());
            false
        });
        all
    }

    /// See [`SimulatedDisk::crash_images`](super::SimulatedDisk::crash_images).
    pub(super) fn images(&self) -> Vec<(Vec<Unsynced>, State)> {
        let count = self.unsynced().len();
        // Builds the image that keeps an item if `survives` is true for the item's number.
        let image_of = |survives: &dyn Fn(usize) -> bool| {
            let (mut number, mut kept) = (0, Vec::new());
            let state = self.image(|item| {
                let survives = survives(number);
                number += 1;
                kept.extend(survives.then(|| item.clone()));
                survives
            });
            (kept, state)
        };
        if count <= ITEMS_MAX_FOR_ALL_SUBSETS {
            return (0..1 << count)
                .map(|subset| image_of(&|item| subset >> item & 1 == 1))
                .collect();
        }
        let only_one = (0..count).map(|one| image_of(&|item| item == one));
        let all_but_one = (0..count).map(|one| image_of(&|item| item != one));
        let prefixes = (0..=count).map(|length| image_of(&|item| item < length));
        only_one.chain(all_but_one).chain(prefixes).collect()
    }
}

//! Crash images: the states in which a crash may leave the disk, for tests that try all of them.
//! The caller chooses what is lost.

use super::state::State;

/// Something that is not durable, so that a crash may lose or keep it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unsynced {
    /// The creation, renaming or removal of a file, or the creation of a folder, as text such as
    /// `rename a.tmp b`.
    DirectoryChange(String),
    /// The new length of a file. A crash that loses the new length also loses all data beyond the
    /// old length.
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
        /// Whether a sync of this sector has failed. If so, no later sync writes the sector.
        sync_failed: bool,
    },
}

/// If there are at most this many unsynced items, `crash_images` returns one image for every subset
/// of them.
const ITEMS_MAX_FOR_ALL_SUBSETS: usize = 8;

impl State {
    /// The state after a crash that keeps only the unsynced items for which `survives` is true.
    pub(super) fn crash_image(&self, mut survives: impl FnMut(&Unsynced) -> bool) -> State {
        let mut tree = self.durable.clone();
        for change in &self.unsynced_changes {
            if survives(&Unsynced::DirectoryChange(change.to_string())) {
                tree.apply(change);
            }
        }
        tree.drop_orphans();
        let mut image = State::new(0);
        image.last_inode = self.last_inode;
        for inode in self.reachable_inodes() {
            let file = &self.files[&inode];
            let path = || file.path.to_string();
            let keeps_len =
                file.durable_len == file.live.len || survives(&Unsynced::Length { path: path() });
            let surviving_file = file.after_crash(keeps_len, |sector, sync_failed| {
                survives(&Unsynced::Sector { path: path(), sector, sync_failed })
            });
            image.files.insert(inode, surviving_file);
        }
        for (path, inode) in &tree.inode_by_path {
            image.file(*inode).path = path.as_str().into();
        }
        (image.live, image.durable) = (tree.clone(), tree);
        image.free_unreachable();
        image
    }

    /// Lists the unsynced items, by recording each item that `crash_image` asks about.
    pub(super) fn unsynced(&self) -> Vec<Unsynced> {
        let mut items = Vec::new();
        self.crash_image(|item| {
            items.push(item.clone());
            false
        });
        items
    }

    /// See [`SimulatedDisk::crash_images`](super::SimulatedDisk::crash_images).
    pub(super) fn crash_images(&self) -> Vec<(Vec<Unsynced>, State)> {
        let item_count = self.unsynced().len();
        // Builds the image that keeps an item if `survives` is true for the item's index.
        let image_of = |survives: &dyn Fn(usize) -> bool| {
            let (mut item_index, mut kept_items) = (0, Vec::new());
            let state = self.crash_image(|item| {
                let is_kept = survives(item_index);
                item_index += 1;
                kept_items.extend(is_kept.then(|| item.clone()));
                is_kept
            });
            (kept_items, state)
        };
        if item_count <= ITEMS_MAX_FOR_ALL_SUBSETS {
            return (0..1 << item_count)
                .map(|subset| image_of(&|index| subset >> index & 1 == 1))
                .collect();
        }
        // There are too many subsets to try them all, so try three simple families of them.
        let one_kept = (0..item_count).map(|kept_index| image_of(&|index| index == kept_index));
        let one_lost = (0..item_count).map(|lost_index| image_of(&|index| index != lost_index));
        let prefixes = (0..=item_count).map(|length| image_of(&|index| index < length));
        one_kept.chain(one_lost).chain(prefixes).collect()
    }
}

//! Tells the current volume from a copy of it, which has the same mark.
//!
//! The volume and the root of the directory each have the empty file `STAMP-<folder>-<id>-<number>`. The number is
//! random, and is renewed at each start and clean stop. So a copy of either side stops fitting the other.
//! A renewal only renames, which needs no space. While it lasts, the root's file has the old and the next number.
//!
//! A side without a number fits anything, because older programs make none.

use crate::storage::disk::Disk;
use crate::storage::error::StorageError;
use crate::types::NodeId;

/// The stamps for one folder, as they are on the disk.
pub(super) struct Stamps<'a> {
    root: Side<'a>,
    volume: Side<'a>,
}

struct Side<'a> {
    disk: &'a dyn Disk,
    dir: &'a str,
    /// The path of this node's stamps, up to their numbers.
    stem: String,
    /// There are several after one copy was put over another, or after the node has got a new id.
    paths: Vec<String>,
}

impl<'a> Stamps<'a> {
    pub fn read(disk: &'a dyn Disk, folder: &'a str, node: NodeId) -> Result<Self, StorageError> {
        let kind = format!("STAMP-{folder}-");
        let side = |dir: &'a str| {
            let path_of =
                |name: &str| format!("{dir}{}{name}", if dir.is_empty() { "" } else { "/" });
            let names = disk.list(dir).map_err(disk.error_mapper("list", dir))?;
            let paths =
                names.iter().filter(|it| it.starts_with(&kind)).map(|it| path_of(it)).collect();
            Ok(Side { disk, dir, stem: path_of(&format!("{kind}{:016x}-", node.0)), paths })
        };
        Ok(Stamps { root: side("")?, volume: side(folder)? })
    }

    /// Whether the node has run with one side since it last had the other.
    pub fn disagree(&self) -> bool {
        self.root.numbers().next().and(self.volume.numbers().next()).is_some()
            && self.common().is_none()
    }

    /// Gives both sides a new number. They agree after a crash at any point.
    pub fn renew(mut self, random_bits: u64) -> Result<(), StorageError> {
        let old = self.common().or(self.volume.numbers().next()).unwrap_or(0);
        let next = old.wrapping_add(random_bits | 1);
        // The last process may have died before its rename was durable.
        self.volume.sync()?;
        self.root.replace(old, &format!("{old:016x}-{next:016x}"))?;
        self.volume.replace(old, &format!("{next:016x}"))?;
        self.root.replace(old, &format!("{next:016x}"))
    }

    /// For a folder that is no volume any more.
    pub fn remove(mut self) -> Result<(), StorageError> {
        // Of several stamps, the one that fits stays until the other side has none.
        if let Some(common) = self.common() {
            self.volume.replace(common, &format!("{common:016x}"))?;
        }
        self.volume.remove_all().and_then(|()| self.root.remove_all())
    }

    fn common(&self) -> Option<u64> {
        self.volume.numbers().find(|number| self.root.numbers().any(|it| it == *number))
    }
}

impl Side<'_> {
    fn numbers(&self) -> impl Iterator<Item = u64> {
        self.paths.iter().flat_map(|path| self.numbers_in(path))
    }

    fn numbers_in(&self, path: &str) -> impl Iterator<Item = u64> {
        let numbers = path.strip_prefix(&self.stem).unwrap_or_default();
        numbers.split('-').filter_map(|it| u64::from_str_radix(it, 16).ok())
    }

    /// Leaves one stamp, with these numbers. It takes the place of the one that has `old`.
    fn replace(&mut self, old: u64, numbers: &str) -> Result<(), StorageError> {
        let (disk, new) = (self.disk, format!("{}{numbers}", self.stem));
        let source =
            self.paths.iter().max_by_key(|path| self.numbers_in(path).any(|it| it == old)).cloned();
        match &source {
            Some(source) if *source == new => {}
            Some(source) => {
                disk.rename(source, &new).map_err(disk.error_mapper("rename", source))?
            }
            None => drop(disk.create(&new).map_err(disk.error_mapper("create", &new))?),
        }
        self.sync()?;
        self.paths.retain(|it| Some(it) != source.as_ref() && *it != new);
        self.remove_all()?;
        self.paths.push(new);
        Ok(())
    }

    fn remove_all(&mut self) -> Result<(), StorageError> {
        while let Some(path) = self.paths.pop() {
            self.disk.remove(&path).map_err(self.disk.error_mapper("remove", &path))?;
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.disk.sync_dir(self.dir).map_err(self.disk.error_mapper("sync", self.dir))
    }
}

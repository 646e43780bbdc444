//! Files and folders are deleted, swapped or damaged, under the running node or before its start. It keeps all
//! keys, or refuses the directory and changes nothing.

use std::time::Duration;

use kv_service::store::level::{LEVEL_MAX, encode_raise};
use kv_service::store::shared::SharedStore;
use raft_core::internal::{check_presence, is_wrong_place, set_unreadable_pages};
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, KEY_FILE, LOCK_FILE, META_FILE, Meta};
use raft_core::storage::simulated_disk::OpKind;
use raft_core::storage::{Founding, Scrubber};
use raft_core::types::ClusterId;

use super::{Checked, Directory, Keys, Node, World, contents, text};

#[derive(Clone, Copy, Debug)]
enum Mishap {
    /// The paths with this part.
    Deleted(&'static str),
    DeletedBeforeScrub,
    DeletedBeforeSnapshot,
    DeletedBeforeStart(&'static str),
    OutdatedMeta,
    CopiedLog,
    /// It is of the same entry, in a copy of the directory that has run on.
    OtherSnapshot,
}

pub(super) fn run(world: &World, original: &Directory, keys: &Keys) -> Checked {
    use Mishap::*;
    let mut mishaps =
        vec![DeletedBeforeScrub, DeletedBeforeSnapshot, OutdatedMeta, CopiedLog, OtherSnapshot];
    mishaps.extend([META_FILE, "snap", "wal", "values", ""].map(Deleted));
    mishaps.extend([".index", ".segment", "values/"].map(DeletedBeforeStart));
    mishaps.extend(original.secret.map(|_| Deleted(KEY_FILE)));
    for mishap in mishaps.into_iter().filter(|_| world.below(5) == 0) {
        survive(&original.copy(), mishap).map_err(|why| format!("after {mishap:?}: {why}"))?;
    }
    if original.secret.is_some() {
        lose_key_file(world, &original.copy(), keys)?;
    }
    damage_founding(&Directory::default())?;
    match world.below(6) {
        0 => delete_member(&original.copy()),
        1 => use_volume(world, &original.copy()),
        2 => fail_to_link(world, &original.copy()),
        3 => garble_copies(&original.copy(), keys),
        4 => take_name_of_pack(&original.copy()),
        _ => start_without_room(world, &original.copy()),
    }
}

fn survive(dir: &Directory, mishap: Mishap) -> Checked {
    let mut node = dir.start()?;
    node.put(101, "before".into())?;
    let mut keys = contents(node.replica.state())?;
    match mishap {
        Mishap::Deleted(part) => {
            dir.delete(part);
            node.check_files()?;
            let names = node.dir.disk().list("").map_err(text)?;
            ensure!(names.contains(&"snap".to_owned()), "the directory has only {names:?}");
            ensure!(
                dir.disk.contents(KEY_FILE).is_some() == dir.secret.is_some(),
                "KEY stays away"
            );
        }
        Mishap::DeletedBeforeScrub => {
            dir.delete(META_FILE);
            node.scrub();
        }
        Mishap::DeletedBeforeSnapshot => {
            dir.delete("snap");
            node.take_snapshot()?;
            node.check_files()?;
        }
        Mishap::DeletedBeforeStart(part) => {
            // Then the values are only in a segment that has no index, and has left the log.
            if part == ".index" {
                node.shorten_log()?;
            }
            drop(node);
            dir.delete(part);
            node = dir.start()?;
            node.await_keys(&keys)?;
        }
        Mishap::OutdatedMeta => {
            let outdated = Meta { cluster: None, ..node.dir.meta().clone() };
            outdated.store(&**node.dir.disk()).map_err(text)?;
            node.scrub();
        }
        Mishap::CopiedLog => {
            dir.take_files(dir, ".log");
            node.check_files()?;
        }
        Mishap::OtherSnapshot => {
            drop(node);
            let twin = dir.copy();
            node = dir.start()?;
            for (node, value) in [(&mut node, "ours"), (&mut twin.start()?, "theirs")] {
                node.put(101, value.into())?;
                node.take_snapshot()?;
            }
            keys = contents(node.replica.state())?;
            dir.take_files(&twin, "snap/");
            node.scrub();
        }
    }
    let is_reported = node.snapshots.findings().report().found != 0;
    ensure!(is_reported || matches!(mishap, Mishap::DeletedBeforeStart(_)), "nothing is reported");
    // Lost packs are written again after a pause.
    let until = node.now + Duration::from_secs(20);
    node.run_until("it has healed", |it, _| until < it.now && !it.snapshots.findings().has_any())?;
    ensure!(contents(node.replica.state())? == keys, "the keys have changed");
    ensure_matches!("the removal of old files", node.removal_error, None);
    if let Mishap::DeletedBeforeStart("values/") = mishap {
        // The old packs may come back.
        ensure_matches!("numbering new packs", dir.paths_with("values/0")[..], []);
    }
    node.put(101, "after".into())?;
    dir.expect(&contents(node.replica.state())?)
}

/// A member whose data others have too stops, and lets its directory go.
fn delete_member(dir: &Directory) -> Checked {
    let node = dir.start()?;
    dir.delete("");
    node.scrub();
    let result = check_presence(&node.snapshots, node.dir.level_mark(), false);
    ensure_matches!("a deleted directory", result, Err(it) if is_wrong_place(it));
    ensure_matches!("a list of a deleted directory", dir.disk.paths()[..], []);
    Ok(())
}

/// Only the right secret writes KEY again, and only if no node runs.
fn lose_key_file(world: &World, dir: &Directory, keys: &Keys) -> Checked {
    let (other_secret, lock) = (Some([2; 32]), dir.disk.lock(LOCK_FILE, "1").map_err(text)?);
    let with_other = || Directory { secret: other_secret, ..dir.copy() }.open().map(drop);
    ensure_matches!("another secret", with_other(), Err(StorageError::WrongSecret { .. }));
    match world.below(3) {
        0 => dir.delete(KEY_FILE),
        1 => dir.disk.flip_bit(KEY_FILE, 200),
        _ => {
            let third = Directory { secret: Some([3; 32]), ..Directory::default() };
            third.open().map_err(text)?;
            dir.take_files(&third, KEY_FILE);
        }
    }
    ensure_matches!("another secret without a good KEY", with_other(), Err(_));
    let before = dir.disk.contents(KEY_FILE);
    dir.open().map_err(text)?;
    ensure!(dir.disk.contents(KEY_FILE) == before, "KEY is written in a directory that is in use");
    drop(lock);
    let reports = [dir.open().map_err(text)?.mend(), dir.open().map_err(text)?.mend()];
    ensure_matches!("mending KEY at two starts", reports, [Some(_), None]);
    dir.expect(keys)
}

/// A node that cannot read its fence does not take that for having none.
fn damage_founding(Directory { disk, .. }: &Directory) -> Checked {
    Founding::Fenced(ClusterId(7)).store(disk).map_err(text)?;
    disk.fail_nth(OpKind::Read, 1);
    ensure_matches!("a failed read of the fence", Founding::load(disk), Err(_));
    set_unreadable_pages(disk, "ALONE", [0]);
    ensure_matches!("an unreadable fence", Founding::load(disk), Ok(Founding::Fenced(_)));
    Ok(())
}

/// The log moves onto a volume, from where its segments cannot be linked.
fn use_volume(world: &World, dir: &Directory) -> Checked {
    let plain = dir.copy();
    dir.mounts.set_volumes(vec!["wal"]);
    set_unreadable_pages(&dir.disk, "VOLUMES", [0]);
    let mut node = dir.start()?;
    node.check_files()?;
    dir.mounts.renumber_folders();
    node.check_files()?;
    for after in [10, 20] {
        node.fill_segment(world, after)?;
        node.take_snapshot()?;
    }
    dir.expect(&contents(node.replica.state())?)?;
    drop(node);
    dir.disk.set_free_bytes(Some(0));
    dir.lock().map_err(|it| format!("a full disk with a volume gives {it:?}"))?;

    let new = Directory::default();
    for other in [&plain, &new] {
        other.take_files(dir, "wal/");
        other.mounts.set_volumes(vec!["wal"]);
    }
    let result = plain.lock().map(drop);
    ensure_matches!("a former volume", result, Err(it) if text(it).contains("former volume"));
    plain.delete(META_FILE);
    let result = plain.stopped().map(drop);
    ensure_matches!("a recovery from it", result, Err(it) if it.contains("former volume"));
    let result = new.open().and_then(|it| DataDir::open(it, Some("other"), 2)).map(drop);
    ensure_matches!("the volume of another name", result, Err(StorageError::WrongName { .. }));

    // The link to the volume goes with the directory.
    dir.disk.set_free_bytes(None);
    survive(dir, Mishap::Deleted(""))
}

/// A segment that is about to become a pack is swapped, or there is no room for its link. Only the first
/// ends all linking.
fn fail_to_link(world: &World, dir: &Directory) -> Checked {
    let mut node = dir.start()?;
    node.fill_segment(world, 10)?;
    node.fill_segment(world, 20)?;
    let (links, is_swapped) = (dir.paths_with(".segment"), world.below(2) == 0);
    match is_swapped {
        true => dir.take_files(dir, ".log"),
        // The snapshot and the index come first.
        false => dir.disk.fail_nth_as_disk_full(OpKind::Create, 3),
    }
    node.take_snapshot()?;
    node.fill_segment(world, 30)?;
    node.take_snapshot()?;
    let has_linked = links.len() < dir.paths_with(".index").len();
    ensure!(has_linked != is_swapped, "a failed link leaves {:?}", dir.paths_with("values/"));
    dir.expect(&contents(node.replica.state())?)
}

/// A start that lacks room keeps the older snapshot and the log while the newer snapshot is damaged or lacks values.
fn start_without_room(world: &World, dir: &Directory) -> Checked {
    let mut node = dir.start()?;
    let older = dir.paths_with("snap/");
    node.put(102, vec![102; 2000].into())?;
    node.fill_segment(world, 10)?;
    node.take_snapshot()?;
    node.put(101, "after".into())?;
    let keys = contents(node.replica.state())?;
    drop(node);
    let newest = dir
        .paths_with("snap/")
        .into_iter()
        .find(|it| !older.contains(it))
        .ok_or("there is no snapshot")?;
    let length = dir.disk.contents(&newest).unwrap_or_default().len() as u64;
    match world.below(2) {
        0 => dir.disk.truncate(&newest, length - 100),
        _ => dir.delete(&dir.paths_with(".pack").pop().ok_or("there is no pack")?),
    }
    dir.disk.resize(0);
    dir.disk.set_free_bytes(Some(0));
    dir.load(SharedStore::new()).map_err(text)?;
    dir.copy().start()?.await_keys(&keys)
}

/// The disk spoils the copy of the log's end, and then of values that only the log has. The originals stay.
fn garble_copies(dir: &Directory, keys: &Keys) -> Checked {
    dir.mounts.garble("wal");
    ensure!(dir.load(SharedStore::new()).is_err(), "a node starts on a bad copy of its log");
    dir.mounts.garble("values");
    dir.delete("values/");
    let mut node = dir.start()?;
    node.shorten_log()?;
    dir.copy().start()?.await_keys(keys)
}

/// Somebody puts back a pack whose number the node is about to use.
fn take_name_of_pack(dir: &Directory) -> Checked {
    let mut node = dir.start()?;
    let count = dir.paths_with(".pack").len() + dir.paths_with(".index").len();
    let path = &format!("values/{:010}.pack", count + 1);
    dir.disk.put_file(path, b"put back");
    node.put(101, vec![101; 2000].into())?;
    let result = (node.take_snapshot(), dir.disk.contents(path));
    ensure_matches!("a pack whose name is taken", result, (Ok(()), Some(it)) if it == b"put back");
    Ok(())
}

impl Directory {
    fn take_files(&self, source: &Directory, part: &str) {
        for path in source.paths_with(part) {
            self.disk.put_file(&path, &source.disk.contents(&path).expect("it is listed"));
        }
    }
}

impl Node {
    pub(super) fn await_keys(&mut self, keys: &Keys) -> Checked {
        self.run_until("it has found its values", |it, _| {
            contents(it.replica.state()).is_ok_and(|it| it == keys)
        })
        .map(drop)
    }

    pub(super) fn shorten_log(&mut self) -> Checked {
        (0..3).try_for_each(|_| {
            self.commit(encode_raise(LEVEL_MAX)).and_then(|()| self.take_snapshot())
        })
    }

    fn scrub(&self) {
        let meta = self.dir.level_mark().clone();
        let mut scrubber = Scrubber::new(self.snapshots.clone(), meta, Scrubber::INTERVAL);
        while scrubber.step() < Scrubber::INTERVAL {}
    }
}

//! Files and folders are deleted, swapped or damaged, under the running node or before its start. It keeps all
//! keys, or refuses the directory and changes nothing.

use std::time::Duration;

use kv_service::store::level::{LEVEL_MAX, encode_raise};
use kv_service::store::shared::SharedStore;
use raft_core::internal::{check_presence, is_wrong_place};
use raft_core::storage::disk::Disk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, KEY_FILE, LOCK_FILE, META_FILE, Meta};
use raft_core::storage::simulated_disk::OpKind;
use raft_core::storage::{Founding, Scrubber};
use raft_core::types::ClusterId;

use super::{
    Checked, Directory, Keys, Node, contents, expect_failure, plain_and_encrypted, text, used,
};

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

#[test]
fn a_running_node_writes_deleted_files_and_folders_again() -> Checked {
    survive_each([META_FILE, "snap", "wal", "values", ""].map(Mishap::Deleted))?;
    survive(&used(Some([1; 32]))?.0, Mishap::Deleted(KEY_FILE))
}

#[test]
fn a_scrub_replaces_a_deleted_or_outdated_meta() -> Checked {
    survive_each([Mishap::DeletedBeforeScrub, Mishap::OutdatedMeta])
}

#[test]
fn a_snapshot_makes_its_deleted_folder_again() -> Checked {
    survive_each([Mishap::DeletedBeforeSnapshot])
}

#[test]
fn a_start_finds_the_values_of_deleted_packs_and_indexes() -> Checked {
    survive_each([".index", ".segment", "values/"].map(Mishap::DeletedBeforeStart))
}

#[test]
fn a_swapped_log_or_snapshot_is_noticed_and_replaced() -> Checked {
    survive_each([Mishap::CopiedLog, Mishap::OtherSnapshot])
}

fn survive_each(mishaps: impl IntoIterator<Item = Mishap>) -> Checked {
    mishaps.into_iter().try_for_each(|it| {
        plain_and_encrypted(|dir, _| survive(dir, it)).map_err(|why| format!("after {it:?}: {why}"))
    })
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

#[test]
fn a_member_whose_data_others_have_lets_its_deleted_directory_go() -> Checked {
    plain_and_encrypted(|dir, _| {
        let node = dir.start()?;
        dir.delete("");
        node.scrub();
        let result = check_presence(&node.snapshots, node.dir.level_mark(), false);
        ensure_matches!("a deleted directory", result, Err(it) if is_wrong_place(it));
        ensure_matches!("a list of a deleted directory", dir.disk.paths()[..], []);
        Ok(())
    })
}

#[test]
fn only_the_right_secret_writes_key_again_and_only_if_no_node_runs() -> Checked {
    lose_key_file("NotEncrypted", |dir| dir.delete(KEY_FILE))?;
    lose_key_file("Damage", |dir| dir.disk.flip_bit(KEY_FILE, 200))?;
    let third = Directory { secret: Some([3; 32]), ..Directory::default() };
    third.open().map_err(text)?;
    lose_key_file("WrongSecret", |dir| dir.take_files(&third, KEY_FILE))
}

fn lose_key_file(error_of_other_secret: &str, lose: impl FnOnce(&Directory)) -> Checked {
    let (dir, keys) = &used(Some([1; 32]))?;
    let (other_secret, lock) = (Some([2; 32]), dir.disk.lock(LOCK_FILE, "1").map_err(text)?);
    let with_other = || Directory { secret: other_secret, ..dir.copy() }.open().map(drop);
    ensure_matches!("another secret", with_other(), Err(StorageError::WrongSecret { .. }));
    lose(dir);
    expect_failure(with_other(), error_of_other_secret)?;
    let before = dir.disk.contents(KEY_FILE);
    dir.open().map_err(text)?;
    ensure!(dir.disk.contents(KEY_FILE) == before, "KEY is written in a directory that is in use");
    drop(lock);
    let reports = [dir.open().map_err(text)?.mend(), dir.open().map_err(text)?.mend()];
    ensure_matches!("mending KEY at two starts", reports, [Some(_), None]);
    dir.expect(keys)
}

#[test]
fn a_fence_that_cannot_be_read_does_not_count_as_none() -> Checked {
    let disk = &Directory::default().disk;
    Founding::Fenced(ClusterId(7)).store(disk).map_err(text)?;
    disk.fail_nth(OpKind::Read, 1);
    expect_failure(Founding::load(disk), "Read failed")?;
    disk.set_unreadable_pages("ALONE", [0]);
    ensure_matches!("an unreadable fence", Founding::load(disk), Ok(Founding::Fenced(_)));
    Ok(())
}

/// The log moves onto a volume, from where its segments cannot be linked.
#[test]
fn a_volume_serves_only_the_directory_that_it_belongs_to() -> Checked {
    plain_and_encrypted(|dir, _| {
        let plain = dir.copy();
        dir.mounts.set_volumes(vec!["wal"]);
        dir.disk.set_unreadable_pages("VOLUMES", [0]);
        let mut node = dir.start()?;
        node.check_files()?;
        dir.mounts.renumber_folders();
        node.check_files()?;
        for after in [10, 20] {
            node.fill_segment(after)?;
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
    })
}

#[test]
fn a_swapped_segment_ends_all_linking() -> Checked {
    plain_and_encrypted(|dir, _| fail_to_link(dir, true))
}

#[test]
fn linking_goes_on_after_a_link_had_no_room() -> Checked {
    plain_and_encrypted(|dir, _| fail_to_link(dir, false))
}

fn fail_to_link(dir: &Directory, is_swapped: bool) -> Checked {
    let mut node = dir.start()?;
    node.fill_segment(10)?;
    node.fill_segment(20)?;
    let links = dir.paths_with(".segment");
    match is_swapped {
        true => dir.take_files(dir, ".log"),
        // The snapshot and the index come first.
        false => dir.disk.fail_nth_as_disk_full(OpKind::Create, 3),
    }
    node.take_snapshot()?;
    node.fill_segment(30)?;
    node.take_snapshot()?;
    let has_linked = links.len() < dir.paths_with(".index").len();
    ensure!(has_linked != is_swapped, "a failed link leaves {:?}", dir.paths_with("values/"));
    dir.expect(&contents(node.replica.state())?)
}

#[test]
fn a_start_without_room_keeps_the_fallback_of_a_damaged_snapshot() -> Checked {
    plain_and_encrypted(|dir, _| start_without_room(dir, true))
}

#[test]
fn a_start_without_room_keeps_the_fallback_of_a_snapshot_that_lacks_values() -> Checked {
    plain_and_encrypted(|dir, _| start_without_room(dir, false))
}

fn start_without_room(dir: &Directory, is_truncated: bool) -> Checked {
    let mut node = dir.start()?;
    let older = dir.paths_with("snap/");
    node.put(102, vec![102; 2000].into())?;
    node.fill_segment(10)?;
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
    match is_truncated {
        true => dir.disk.truncate(&newest, length - 100),
        false => dir.delete(&dir.paths_with(".pack").pop().ok_or("there is no pack")?),
    }
    dir.disk.resize(0);
    dir.disk.set_free_bytes(Some(0));
    dir.load(SharedStore::new()).map_err(text)?;
    dir.copy().start()?.await_keys(&keys)
}

/// The disk spoils the copy of the log's end, and then of values that only the log has.
#[test]
fn the_original_of_a_garbled_copy_stays() -> Checked {
    plain_and_encrypted(|dir, keys| {
        dir.mounts.garble("wal");
        expect_failure(dir.load(SharedStore::new()), "other bytes than were written")?;
        dir.mounts.garble("values");
        dir.delete("values/");
        let mut node = dir.start()?;
        node.shorten_log()?;
        dir.copy().start()?.await_keys(keys)
    })
}

#[test]
fn a_file_that_has_the_name_of_the_next_pack_stays() -> Checked {
    plain_and_encrypted(|dir, _| {
        let mut node = dir.start()?;
        let count = dir.paths_with(".pack").len() + dir.paths_with(".index").len();
        let path = &format!("values/{:010}.pack", count + 1);
        dir.disk.put_file(path, b"put back");
        node.put(101, vec![101; 2000].into())?;
        let result = (node.take_snapshot(), dir.disk.contents(path));
        ensure_matches!("a pack whose name is taken", result, (Ok(()), Some(it)) if it == b"put back");
        Ok(())
    })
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

//! The file META, which stores the identity of a node: its exact bytes, crashes at any point, and
//! directories that are refused. A node is "formed" once META has a cluster id.
//!
//! "pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.

use std::sync::Arc;

use raft_core::storage::disk::{Disk, DiskFile, FileDisk};
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, LOCK, META, Meta};
use raft_core::storage::simulated_disk::{OpKind, SimulatedDisk};
use raft_core::types::{ClusterId, NodeId};

const ID: u64 = 0x1122_3344_5566_7788;

fn open(disk: &SimulatedDisk, name: Option<&str>) -> Result<DataDir, StorageError> {
    DataDir::open(Arc::new(disk.clone()), name, ID)
}

/// Opens a directory that must be refused, and returns the error. Checks that the disk is
/// unchanged.
fn refusal(disk: &SimulatedDisk, name: Option<&str>) -> StorageError {
    let before: Vec<_> = disk.paths().iter().map(|path| disk.contents(path)).collect();
    let ops = disk.ops();
    let error = open(disk, name).err().expect("the directory must be refused");
    let after: Vec<_> = disk.paths().iter().map(|path| disk.contents(path)).collect();
    assert_eq!((before, ops), (after, disk.ops()), "a refusal must not change the disk");
    error
}

fn formed_meta() -> Meta {
    Meta { cluster: Some(ClusterId(0xabcd)), ..Meta::create("node1", ID) }
}

fn disk_with(meta: &Meta) -> SimulatedDisk {
    let disk = SimulatedDisk::default();
    meta.store(&disk).unwrap();
    disk
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn the_bytes_of_meta_never_change() {
    let fresh = disk_with(&Meta::create("node1", ID)).contents(META).unwrap();
    assert_eq!(
        hex(&fresh),
        "524146544d455441010000003100000088776655443322110000000005000000\
         00000000000000006e6f646531eef90233"
    );
    let formed = disk_with(&formed_meta()).contents(META).unwrap();
    assert_eq!(
        hex(&formed),
        "524146544d455441010000003100000088776655443322110100000005000000\
         cdab0000000000006e6f646531a4be77ff"
    );
}

/// Regression: a name of 64 bytes used to be accepted, although no membership can contain it.
#[test]
fn a_name_that_is_too_long_is_damage() {
    let too_long = Meta { name: "n".repeat(64), ..formed_meta() };
    assert!(refusal(&disk_with(&too_long), None).is_damage());
}

#[test]
fn a_fresh_directory_gets_an_identity_and_keeps_it() {
    let disk = SimulatedDisk::default();
    let made = open(&disk, Some("node1")).unwrap().meta().clone();
    assert_eq!(made, Meta::create("node1", ID));
    assert_eq!(made.node_id, NodeId(ID));
    let again = DataDir::open(Arc::new(disk.durable_image()), Some("node1"), 99).unwrap();
    assert_eq!(*again.meta(), made, "the node id must not change");
    drop(again);
    assert_eq!(
        open(&disk, None).unwrap().meta().name,
        "node1",
        "without a name, any directory is accepted"
    );

    let unnamed = SimulatedDisk::default();
    assert_eq!(open(&unnamed, None).unwrap().meta().name, NodeId(ID).to_string());
}

#[test]
fn forming_is_durable() {
    let disk = SimulatedDisk::default();
    let mut dir = open(&disk, Some("node1")).unwrap();
    dir.form(ClusterId(0xabcd)).unwrap();
    assert_eq!(*dir.meta(), formed_meta());
    assert_eq!(Meta::load(&disk.durable_image()).unwrap(), Some(formed_meta()));
}

#[test]
#[should_panic(expected = "another cluster")]
fn a_disk_never_changes_its_cluster() {
    let mut dir = open(&disk_with(&formed_meta()), None).unwrap();
    let _ = dir.form(ClusterId(1));
}

/// Stops the disk after each operation while META is created and the node is formed, and tries
/// every disk state that a crash could leave. Each state must have the old META or the new one, and
/// the next start must succeed.
#[test]
fn a_crash_at_any_point_leaves_the_old_meta_or_the_new_one() {
    let form = |disk: &SimulatedDisk| -> Result<(), StorageError> {
        open(disk, Some("node1"))?.form(ClusterId(0xabcd))
    };
    let uninterrupted = SimulatedDisk::default();
    form(&uninterrupted).unwrap();
    let mut image_count = 0;
    for last in 0..=uninterrupted.ops() {
        let disk = SimulatedDisk::default();
        disk.stop_after_ops(Some(last));
        let made = open(&disk, Some("node1")).is_ok();
        let finished = made && form(&disk).is_ok();
        assert!(made || last < uninterrupted.ops(), "without a crash, META must be created");
        for (_, image) in disk.crash_images() {
            image_count += 1;
            let found = Meta::load(&image).expect("META is valid or missing");
            let fresh = Meta::create("node1", ID);
            let known = [None, Some(fresh), Some(formed_meta())];
            let stage =
                known.iter().position(|known| *known == found).expect("one of the three states");
            // The index in `known` of the newest state whose write was reported as successful.
            let reported_stage = if finished { 2 } else { usize::from(made) };
            assert!(
                reported_stage <= stage,
                "after {last} operations: stage {reported_stage} was reported, but the disk has {stage}"
            );
            // The next start completes the formation.
            form(&image).unwrap();
            assert_eq!(Meta::load(&image.durable_image()).unwrap(), Some(formed_meta()));
        }
    }
    assert!(20 < image_count, "there were only {image_count} images");
}

/// Kills the process at each operation in turn. The next process reads META, possibly from the page
/// cache. From then on this META must survive a power failure, because the node may have voted with
/// this identity.
#[test]
fn a_meta_file_that_was_read_survives_the_next_crash() {
    let form = |disk: &SimulatedDisk| -> Result<(), StorageError> {
        open(disk, Some("node1"))?.form(ClusterId(0xabcd))
    };
    let uninterrupted = SimulatedDisk::default();
    form(&uninterrupted).unwrap();
    let mut unsynced_read_count = 0;
    for last in 0..=uninterrupted.ops() {
        let disk = SimulatedDisk::default();
        disk.stop_after_ops(Some(last));
        let _ = form(&disk);
        disk.end_processes();
        let unsynced = !disk.unsynced().is_empty();
        let seen = open(&disk, Some("node1")).unwrap().meta().clone();
        assert_eq!(Meta::load(&disk.durable_image()).unwrap(), Some(seen.clone()));
        unsynced_read_count += u32::from(seen == formed_meta() && unsynced);
    }
    assert!(0 < unsynced_read_count, "META was never read before it was synced");
}

#[test]
fn a_disk_error_is_returned_and_loses_nothing() {
    let kinds = [OpKind::Create, OpKind::Write, OpKind::Sync, OpKind::Rename, OpKind::SyncDir];
    for kind in kinds {
        let disk = disk_with(&Meta::create("node1", ID));
        let mut dir = open(&disk, None).unwrap();
        disk.fail_nth(kind, 1);
        let error = dir.form(ClusterId(0xabcd)).unwrap_err();
        assert!(matches!(error, StorageError::Io { .. }), "{kind:?}: {error}");
        assert_eq!(dir.meta().cluster, None);
        assert!(Meta::load(&disk.durable_image()).unwrap().is_some(), "{kind:?}");
    }
    let disk = SimulatedDisk::default();
    disk.set_free_bytes(Some(10));
    assert!(matches!(open(&disk, None), Err(StorageError::NoSpace { .. })));
    assert_eq!(Meta::load(&disk).unwrap(), None);
}

#[test]
fn every_flipped_bit_and_every_truncation_is_damage() {
    let bytes = disk_with(&formed_meta()).contents(META).unwrap();
    for bit in 0..bytes.len() as u64 * 8 {
        let disk = disk_with(&formed_meta());
        disk.flip_bit(META, bit);
        let error = refusal(&disk, Some("node1"));
        assert!(error.is_damage(), "bit {bit}: {error}");
    }
    for len in 0..bytes.len() {
        let disk = disk_with(&formed_meta());
        disk.cut(META, len as u64);
        assert!(refusal(&disk, None).is_damage(), "cut to {len}");
    }
    let disk = disk_with(&formed_meta());
    disk.put(META, &[&bytes[..], b"more"].concat());
    assert!(refusal(&disk, None).is_damage());
    disk.put(META, &vec![b'X'; 1 << 20]);
    let text = refusal(&disk, None).to_string();
    assert!(text.contains("META") && text.contains("byte 0"), "{text}");
}

#[test]
fn a_newer_format_is_refused_and_both_versions_are_named() {
    let disk = disk_with(&Meta { format: 7, ..formed_meta() });
    match refusal(&disk, None) {
        StorageError::NewerFormat { found: 7, known: 1, .. } => {}
        other => panic!("{other}"),
    }
}

#[test]
fn a_wrong_node_name_is_refused_and_the_error_gives_the_right_one() {
    let disk = disk_with(&formed_meta());
    let error = refusal(&disk, Some("node2"));
    assert!(matches!(&error, StorageError::WrongName { wanted, found, .. }
        if wanted == "node2" && found == "node1"));
    let text = error.to_string();
    assert!(text.contains("--id node1") && text.contains("--data-dir"), "{text}");
}

/// pitfall 15: a directory with a log but without META is refused. With a new identity, the node
/// could vote twice in one term.
#[test]
fn pitfall_15_a_log_that_lost_its_meta_gets_no_new_identity() {
    for path in ["wal/1.log", "snap/5-2.snap"] {
        let disk = SimulatedDisk::default();
        disk.put(path, b"something");
        let error = refusal(&disk, Some("node1"));
        assert!(error.is_damage() && error.to_string().contains(path), "{error}");
    }
}

/// pitfall 15: a node with a wiped disk gets a new node id.
#[test]
fn pitfall_15_a_wiped_directory_is_another_node() {
    let first = DataDir::open(Arc::new(SimulatedDisk::default()), Some("node1"), 1).unwrap();
    let second = DataDir::open(Arc::new(SimulatedDisk::default()), Some("node1"), 2).unwrap();
    assert_ne!(first.meta().node_id, second.meta().node_id);
}

#[test]
fn a_directory_can_be_opened_only_once_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let real: Arc<dyn Disk> = Arc::new(FileDisk::open(dir.path().join("data")).unwrap());
    for disk in [real, Arc::new(SimulatedDisk::default())] {
        let holder = DataDir::open(disk.clone(), Some("node1"), ID).unwrap();
        match DataDir::open(disk.clone(), Some("node1"), ID).err() {
            Some(StorageError::Locked { file, holder }) => {
                assert_eq!(holder, format!("process {}", std::process::id()));
                assert!(file.ends_with(LOCK));
            }
            other => panic!("{other:?}"),
        }
        drop(holder);
        let again = DataDir::open(disk, Some("node1"), 99).unwrap();
        assert_eq!(again.meta().node_id, NodeId(ID));
    }
}

#[test]
fn a_name_that_is_empty_or_too_long_is_refused() {
    for name in [String::new(), "x".repeat(64)] {
        let error = refusal(&SimulatedDisk::default(), Some(&name));
        assert!(error.to_string().contains("1 to 63 bytes"), "{error}");
    }
    let disk = SimulatedDisk::default();
    let longest = "x".repeat(63);
    open(&disk, Some(&longest)).unwrap();
    assert_eq!(open(&disk, Some(&longest)).unwrap().meta().name, longest);
}

/// A lock file is empty until its holder has written its process id. The lock must work even then.
#[test]
fn an_empty_lock_file_still_locks_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let real: Arc<dyn Disk> = Arc::new(FileDisk::open(dir.path()).unwrap());
    let _holder = real.lock(LOCK, "").unwrap();
    let error = DataDir::open(real, None, ID).err().unwrap();
    assert!(error.to_string().contains("held by another process"), "{error}");
}

#[test]
fn files_of_an_interrupted_start_are_replaced() {
    let disk = SimulatedDisk::default();
    disk.put("META.tmp", &[7; 10_000]);
    let dir = open(&disk, Some("node1")).unwrap();
    drop(dir);
    assert_eq!(Meta::load(&disk).unwrap(), Some(Meta::create("node1", ID)));
    let mut file: Box<dyn DiskFile> = disk.create("META.tmp").expect("the old file is gone");
    file.write_at(0, b"again").unwrap();
}

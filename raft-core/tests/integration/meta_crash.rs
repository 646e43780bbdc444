//! Tests of the file META, which stores the identity of a node. They check its exact bytes, what a
//! crash at any point leaves behind, and which directories are refused. A node is "formed" once
//! META has a cluster id. An "image" is a state in which a crash could leave the disk.
//!
//! "pitfall N" refers to the table of known Raft bugs in `docs/raft.md`.

use std::sync::Arc;

use raft_core::storage::disk::{Disk, DiskFile, FileDisk};
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, LOCK_FILE, META_FILE, Meta};
use raft_core::storage::simulated_disk::{OpKind, SimulatedDisk};
use raft_core::types::{ClusterId, NodeId};

const NODE_ID: u64 = 0x1122_3344_5566_7788;

fn open(disk: &SimulatedDisk, name: Option<&str>) -> Result<DataDir, StorageError> {
    DataDir::open(Arc::new(disk.clone()), name, NODE_ID)
}

/// Opens a directory that must be refused, and returns the error. Checks that the disk is
/// unchanged.
fn expect_refusal(disk: &SimulatedDisk, name: Option<&str>) -> StorageError {
    let before: Vec<_> = disk.paths().iter().map(|path| disk.contents(path)).collect();
    let ops_before = disk.op_count();
    let error = open(disk, name).err().expect("the directory must be refused");
    let after: Vec<_> = disk.paths().iter().map(|path| disk.contents(path)).collect();
    assert_eq!(
        (before, ops_before),
        (after, disk.op_count()),
        "a refusal must not change the disk"
    );
    error
}

fn formed_meta() -> Meta {
    Meta { cluster: Some(ClusterId(0xabcd)), ..Meta::create("node1", NODE_ID) }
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
    let fresh = disk_with(&Meta::create("node1", NODE_ID)).contents(META_FILE).unwrap();
    assert_eq!(
        hex(&fresh),
        "524146544d455441010000003100000088776655443322110000000005000000\
         00000000000000006e6f646531eef90233"
    );
    let formed = disk_with(&formed_meta()).contents(META_FILE).unwrap();
    assert_eq!(
        hex(&formed),
        "524146544d455441010000003100000088776655443322110100000005000000\
         cdab0000000000006e6f646531a4be77ff"
    );
}

/// No release has stored a name of more than 255 bytes.
#[test]
fn a_stored_name_that_is_too_long_is_reported_as_damage() {
    let too_long = Meta { name: "n".repeat(256), ..formed_meta() };
    assert!(expect_refusal(&disk_with(&too_long), None).is_damage());
}

#[test]
fn a_fresh_directory_gets_an_identity_and_keeps_it() {
    let disk = SimulatedDisk::default();
    let created_meta = open(&disk, Some("node1")).unwrap().meta().clone();
    assert_eq!(created_meta, Meta::create("node1", NODE_ID));
    assert_eq!(created_meta.node_id, NodeId(NODE_ID));
    let reopened = DataDir::open(Arc::new(disk.durable_image()), Some("node1"), 99).unwrap();
    assert_eq!(*reopened.meta(), created_meta, "the node id must not change");
    drop(reopened);
    assert_eq!(
        open(&disk, None).unwrap().meta().name,
        "node1",
        "without a name, any directory is accepted"
    );

    let unnamed = SimulatedDisk::default();
    assert_eq!(open(&unnamed, None).unwrap().meta().name, NodeId(NODE_ID).to_string());
}

#[test]
fn forming_is_durable() {
    let disk = SimulatedDisk::default();
    let mut dir = open(&disk, Some("node1")).unwrap();
    dir.set_cluster(ClusterId(0xabcd)).unwrap();
    assert_eq!(*dir.meta(), formed_meta());
    assert_eq!(Meta::load(&disk.durable_image()).unwrap(), Some(formed_meta()));
}

#[test]
#[should_panic(expected = "another cluster")]
fn a_disk_never_changes_its_cluster() {
    let mut dir = open(&disk_with(&formed_meta()), None).unwrap();
    let _ = dir.set_cluster(ClusterId(1));
}

/// For each n, creates META and forms the node on a disk that stops after n operations. Then tries
/// every disk state that a crash could leave. Each state must have the old META or the new one, and
/// the next start must succeed.
#[test]
fn a_crash_at_any_point_leaves_the_old_meta_or_the_new_one() {
    let form = |disk: &SimulatedDisk| -> Result<(), StorageError> {
        open(disk, Some("node1"))?.set_cluster(ClusterId(0xabcd))
    };
    let uninterrupted = SimulatedDisk::default();
    form(&uninterrupted).unwrap();
    let mut image_count = 0;
    for ops_before_crash in 0..=uninterrupted.op_count() {
        let disk = SimulatedDisk::default();
        disk.stop_after_ops(Some(ops_before_crash));
        let is_created = open(&disk, Some("node1")).is_ok();
        let is_formed = is_created && form(&disk).is_ok();
        assert!(
            is_created || ops_before_crash < uninterrupted.op_count(),
            "without a crash, META must be created"
        );
        for (_, image) in disk.crash_images() {
            image_count += 1;
            let loaded_meta = Meta::load(&image).expect("META is valid or missing");
            let fresh = Meta::create("node1", NODE_ID);
            let meta_by_stage = [None, Some(fresh), Some(formed_meta())];
            let stage = meta_by_stage
                .iter()
                .position(|meta| *meta == loaded_meta)
                .expect("one of the three states");
            // The newest state that was written without an error, as an index into `meta_by_stage`.
            let acknowledged_stage = if is_formed { 2 } else { usize::from(is_created) };
            assert!(
                acknowledged_stage <= stage,
                "after {ops_before_crash} operations: stage {acknowledged_stage} was reported, but the disk has {stage}"
            );
            // The next start completes the formation.
            form(&image).unwrap();
            assert_eq!(Meta::load(&image.durable_image()).unwrap(), Some(formed_meta()));
        }
    }
    assert!(20 < image_count, "there were only {image_count} images");
}

/// Once a node has read META, it may vote with that identity, so the file must survive a power
/// failure. But a killed process can leave a META that is only in the page cache. The next process
/// must therefore sync the file when it opens the directory. The test kills the first process at
/// each operation in turn.
#[test]
fn a_meta_file_that_was_read_survives_the_next_crash() {
    let form = |disk: &SimulatedDisk| -> Result<(), StorageError> {
        open(disk, Some("node1"))?.set_cluster(ClusterId(0xabcd))
    };
    let uninterrupted = SimulatedDisk::default();
    form(&uninterrupted).unwrap();
    let mut unsynced_read_count = 0;
    for ops_before_kill in 0..=uninterrupted.op_count() {
        let disk = SimulatedDisk::default();
        disk.stop_after_ops(Some(ops_before_kill));
        let _ = form(&disk);
        disk.kill_processes();
        let has_unsynced_writes = !disk.unsynced().is_empty();
        let opened_meta = open(&disk, Some("node1")).unwrap().meta().clone();
        assert_eq!(Meta::load(&disk.durable_image()).unwrap(), Some(opened_meta.clone()));
        unsynced_read_count += u32::from(opened_meta == formed_meta() && has_unsynced_writes);
    }
    assert!(0 < unsynced_read_count, "META was never read before it was synced");
}

#[test]
fn a_disk_error_is_returned_and_loses_nothing() {
    let kinds = [OpKind::Create, OpKind::Write, OpKind::Sync, OpKind::Rename, OpKind::SyncDir];
    for kind in kinds {
        let disk = disk_with(&Meta::create("node1", NODE_ID));
        let mut dir = open(&disk, None).unwrap();
        disk.fail_nth(kind, 1);
        let error = dir.set_cluster(ClusterId(0xabcd)).unwrap_err();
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
fn every_flipped_bit_and_every_truncation_is_reported_as_damage() {
    let bytes = disk_with(&formed_meta()).contents(META_FILE).unwrap();
    for bit in 0..bytes.len() as u64 * 8 {
        let disk = disk_with(&formed_meta());
        disk.flip_bit(META_FILE, bit);
        let error = expect_refusal(&disk, Some("node1"));
        assert!(error.is_damage(), "bit {bit}: {error}");
    }
    for len in 0..bytes.len() {
        let disk = disk_with(&formed_meta());
        disk.truncate(META_FILE, len as u64);
        assert!(expect_refusal(&disk, None).is_damage(), "cut to {len}");
    }
    let disk = disk_with(&formed_meta());
    disk.put_file(META_FILE, &[&bytes[..], b"more"].concat());
    assert!(expect_refusal(&disk, None).is_damage());
    disk.put_file(META_FILE, &vec![b'X'; 1 << 20]);
    let text = expect_refusal(&disk, None).to_string();
    assert!(text.contains("META") && text.contains("byte 0"), "{text}");
}

#[test]
fn a_newer_format_is_refused_and_both_versions_are_named() {
    let disk = disk_with(&Meta { format: 7, ..formed_meta() });
    match expect_refusal(&disk, None) {
        StorageError::NewerFormat { found: 7, supported_max: 1, .. } => {}
        other => panic!("{other}"),
    }
}

#[test]
fn a_wrong_node_name_is_refused_and_the_error_gives_the_right_one() {
    let disk = disk_with(&formed_meta());
    let error = expect_refusal(&disk, Some("node2"));
    assert!(matches!(&error, StorageError::WrongName { expected, found, .. }
        if expected == "node2" && found == "node1"));
    let text = error.to_string();
    assert!(text.contains("--id node1") && text.contains("--data-dir"), "{text}");
}

/// pitfall 15: a directory with a log but without META is refused. With a new identity, the node
/// could vote twice in one term.
#[test]
fn pitfall_15_a_log_that_lost_its_meta_gets_no_new_identity() {
    for path in ["wal/1.log", "snap/5-2.snap"] {
        let disk = SimulatedDisk::default();
        disk.put_file(path, b"something");
        let error = expect_refusal(&disk, Some("node1"));
        assert!(error.is_damage() && error.to_string().contains(path), "{error}");
    }
}

/// pitfall 15: a node with a wiped disk gets a new node id.
#[test]
fn pitfall_15_a_wiped_directory_gets_a_new_node_id() {
    let first = DataDir::open(Arc::new(SimulatedDisk::default()), Some("node1"), 1).unwrap();
    let second = DataDir::open(Arc::new(SimulatedDisk::default()), Some("node1"), 2).unwrap();
    assert_ne!(first.meta().node_id, second.meta().node_id);
}

#[test]
fn a_directory_can_be_opened_only_once_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let file_disk: Arc<dyn Disk> = Arc::new(FileDisk::open(dir.path().join("data")).unwrap());
    for disk in [file_disk, Arc::new(SimulatedDisk::default())] {
        let open_dir = DataDir::open(disk.clone(), Some("node1"), NODE_ID).unwrap();
        match DataDir::open(disk.clone(), Some("node1"), NODE_ID).err() {
            Some(StorageError::Locked { file, holder }) => {
                assert_eq!(holder, format!("process {}", std::process::id()));
                assert!(file.ends_with(LOCK_FILE));
            }
            other => panic!("{other:?}"),
        }
        drop(open_dir);
        let reopened = DataDir::open(disk, Some("node1"), 99).unwrap();
        assert_eq!(reopened.meta().node_id, NodeId(NODE_ID));
    }
}

#[test]
fn a_name_that_is_empty_or_too_long_is_refused() {
    for name in [String::new(), "x".repeat(64)] {
        let error = expect_refusal(&SimulatedDisk::default(), Some(&name));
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
    let file_disk: Arc<dyn Disk> = Arc::new(FileDisk::open(dir.path()).unwrap());
    let _holder = file_disk.lock(LOCK_FILE, "").unwrap();
    let error = DataDir::open(file_disk, None, NODE_ID).err().unwrap();
    assert!(error.to_string().contains("held by another process"), "{error}");
}

#[test]
fn files_of_an_interrupted_start_are_replaced() {
    let disk = SimulatedDisk::default();
    disk.put_file("META.tmp", &[7; 10_000]);
    let dir = open(&disk, Some("node1")).unwrap();
    drop(dir);
    assert_eq!(Meta::load(&disk).unwrap(), Some(Meta::create("node1", NODE_ID)));
    let mut file: Box<dyn DiskFile> = disk.create("META.tmp").expect("the old file is gone");
    file.write_at(0, b"again").unwrap();
}

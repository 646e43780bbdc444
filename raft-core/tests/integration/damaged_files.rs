//! Damage to the log, to snapshots and to the small files has the same result with and without
//! encryption. A read error is damage at its place, and the scrubber compares files with what the node
//! knows of them. `value_files/damaged_packs.rs` has the same for packs.

use raft_core::internal::format::{PAGE, SECTOR};
use raft_core::storage::disk::Disk;
use raft_core::storage::encrypted::EncryptedDisk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, KEY_FILE, META_FILE, Meta};
use raft_core::storage::simulated_disk::{OpKind, SimulatedDisk};
use raft_core::storage::{Founding, Scrubber, Storage};
use raft_core::types::{ClusterId, NodeId};
use raft_core::write::{SnapshotWrite, Write};

use crate::encrypted_log::ENCRYPTED;
use crate::repair::{open_or_repair, sample_disk};
use crate::wal_support::stored::{PLAIN, open_node_disk, set_encoding};
use crate::wal_support::*;

/// Damage to a stored file. Page 0 of an encrypted file is its head page.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    UnreadablePage(u64),
    FlippedByte(u64),
    ZeroedSector(u64),
    /// 32 bytes of garbage, which at offset 0 of an encrypted file look like another salt.
    Garbage(u64),
    CutTo(u64),
    Removed,
}

impl Damage {
    /// Each kind, at the start of each page and of its second sector.
    pub fn all(disk: &SimulatedDisk, path: &str) -> Vec<Damage> {
        let length = disk.contents(path).unwrap().len() as u64;
        let pages = (0..length.div_ceil(PAGE as u64)).map(Damage::UnreadablePage);
        let offsets = (0..length).step_by(PAGE).flat_map(|it| [it, it + SECTOR as u64]);
        let others = offsets.filter(|it| *it < length).flat_map(|offset| {
            [Damage::FlippedByte, Damage::ZeroedSector, Damage::Garbage, Damage::CutTo]
                .map(|kind| kind(offset))
        });
        pages.chain(others).chain([Damage::Removed]).collect()
    }

    pub fn apply(self, disk: &SimulatedDisk, path: &str) {
        match self {
            Damage::UnreadablePage(page) => disk.set_unreadable_pages(path, [page]),
            Damage::FlippedByte(offset) => disk.flip_bit(path, 8 * offset + 3),
            Damage::ZeroedSector(offset) => {
                let rest = disk.contents(path).unwrap().len() - offset as usize;
                disk.overwrite(path, offset, &vec![0; rest.min(SECTOR)]);
            }
            Damage::Garbage(offset) => {
                let rest = disk.contents(path).unwrap().len() - offset as usize;
                disk.overwrite(path, offset, &vec![0xa7; rest.min(32)]);
            }
            Damage::CutTo(length) => disk.truncate(path, length),
            Damage::Removed => disk.remove(path).unwrap(),
        }
    }
}

/// Runs `test` without and with encryption. Its argument says whether files are encrypted.
pub fn in_both_encodings<T>(test: impl Fn(bool) -> T) -> [T; 2] {
    [false, true].map(|is_encrypted| {
        set_encoding(if is_encrypted { ENCRYPTED } else { PLAIN });
        test(is_encrypted)
    })
}

/// Makes one pass of the scrubber, and returns the latest damage.
pub fn scrub(storage: &Storage, dir: &DataDir) -> Option<String> {
    let snapshots = storage.snapshots();
    let mut scrubber =
        Scrubber::new(snapshots.clone(), dir.level_mark().clone(), Scrubber::INTERVAL);
    assert!((0..1000).any(|_| scrubber.step() == Scrubber::INTERVAL));
    snapshots.findings().report().latest
}

/// A log of several segments, of which the last is not in use yet.
fn log_with_unused_segment() -> SimulatedDisk {
    let disk = sample_disk();
    let (mut storage, _) = open_storage(&disk).unwrap();
    storage.segment_job().unwrap().run().unwrap();
    let temporary = disk.paths().into_iter().find(|it| it.ends_with(".tmp")).unwrap();
    disk.rename(&temporary, &format!("wal/{:010}.log", segments(&disk).len() + 1)).unwrap();
    disk.sync_dir("wal").unwrap();
    disk.durable_image()
}

fn segments(disk: &SimulatedDisk) -> Vec<String> {
    disk.paths().into_iter().filter(|it| it.ends_with(".log")).collect()
}

/// Whether the node keeps its directory. If so, it has the state of `intact`.
fn is_repaired(intact: &SimulatedDisk, damage: impl Fn(&SimulatedDisk)) -> bool {
    let (disk, expected) =
        (intact.durable_image(), open_storage(&intact.durable_image()).unwrap().1);
    damage(&disk);
    open_or_repair(&disk, intact).unwrap().inspect(|it| assert!(*it == expected)).is_some()
}

fn offset_of(error: StorageError) -> u64 {
    let StorageError::Damage { offset, .. } = error else { panic!("{error}") };
    offset
}

#[test]
fn an_unreadable_page_of_the_log_is_reported_at_its_place_and_repaired_like_wrong_bytes() {
    let [plain, encrypted] = in_both_encodings(|is_encrypted| {
        let (intact, mut results) = (log_with_unused_segment(), Vec::new());
        for path in segments(&intact) {
            for page in 0..(stored::contents(&intact, &path).len() / PAGE) as u64 {
                let (stored_page, disk) = (page + u64::from(is_encrypted), intact.durable_image());
                disk.set_unreadable_pages(&path, [stored_page]);
                assert_eq!(offset_of(open_storage(&disk).err().unwrap()), page * PAGE as u64);
                let result =
                    is_repaired(&intact, |it| it.set_unreadable_pages(&path, [stored_page]));
                let garble =
                    |it: &SimulatedDisk| it.overwrite(&path, stored_page * PAGE as u64, &[9; PAGE]);
                assert_eq!(result, is_repaired(&intact, garble), "page {page} of {path}");
                results.push(result);
            }
        }
        results
    });
    assert_eq!(plain, encrypted);
}

const HEAD_PAGE_DAMAGE: [Damage; 4] = [
    Damage::UnreadablePage(0),
    Damage::FlippedByte(0),
    Damage::ZeroedSector(0),
    Damage::Garbage(0),
];

#[test]
fn a_copied_directory_survives_damage_to_head_pages_once_it_was_opened() {
    set_encoding(ENCRYPTED);
    let copy = sample_disk().durable_image();
    segments(&copy).iter().for_each(|path| copy.put_file(path, &copy.contents(path).unwrap()));
    let expected = open_storage(&copy).unwrap().1;
    for damage in HEAD_PAGE_DAMAGE {
        let disk = copy.durable_image();
        segments(&disk).iter().for_each(|path| damage.apply(&disk, path));
        assert!(open_storage(&disk).unwrap().1 == expected, "{damage:?}");
    }
}

#[test]
fn an_unreadable_identity_is_reported_as_damage_at_its_start() {
    in_both_encodings(|_| {
        let disk = sample_disk();
        disk.set_unreadable_pages(META_FILE, [0]);
        assert_eq!(offset_of(Meta::load(&*open_node_disk(&disk).unwrap()).unwrap_err()), 0);
    });
}

#[test]
fn damage_to_the_head_page_of_a_segment_costs_no_entry_and_is_reported() {
    set_encoding(ENCRYPTED);
    let intact = log_with_unused_segment();
    let (paths, expected) = (segments(&intact), open_storage(&intact.durable_image()).unwrap().1);
    for path in &paths {
        for damage in HEAD_PAGE_DAMAGE {
            let disk = intact.durable_image();
            damage.apply(&disk, path);
            assert!(open_storage(&disk).unwrap().1 == expected, "{damage:?} in {path}");
        }
    }
    let (storage, _) = open_storage(&intact).unwrap();
    let dir = DataDir::open(open_node_disk(&intact).unwrap(), None, 0).unwrap();
    Damage::FlippedByte(0).apply(&intact, &paths[0]);
    assert!(scrub(&storage, &dir).unwrap().contains(&paths[0]));
}

#[test]
fn an_encrypted_file_that_is_copied_over_another_one_is_read_with_its_own_salt() {
    set_encoding(ENCRYPTED);
    let disk = SimulatedDisk::default();
    let files = open_node_disk(&disk).unwrap();
    for name in ["a", "b"] {
        let mut file = files.create(name).unwrap();
        file.write_at(0, name.as_bytes()).and_then(|()| file.sync()).unwrap();
    }
    disk.overwrite("b", 0, &disk.contents("a").unwrap());
    let mut byte = [0];
    files.open("b").unwrap().read_at(0, &mut byte).unwrap();
    assert_eq!(&byte, b"a");
}

#[test]
fn a_wrong_length_of_an_encrypted_segment_is_repaired() {
    set_encoding(ENCRYPTED);
    let intact = log_with_unused_segment();
    for path in &segments(&intact) {
        assert!(is_repaired(&intact, |it| Damage::ZeroedSector(512).apply(it, path)), "{path}");
        for bit in 8 * 512..8 * 515 {
            assert!(is_repaired(&intact, |it| it.flip_bit(path, bit)), "bit {bit} of {path}");
        }
    }
}

#[test]
fn a_running_log_is_written_although_its_first_pages_have_become_unreadable() {
    in_both_encodings(|_| {
        let disk = log_with_unused_segment();
        let (mut storage, _) = open_storage(&disk).unwrap();
        segments(&disk).iter().for_each(|path| disk.set_unreadable_pages(path, [0]));
        for index in 14..24 {
            storage.write(&[append_write(index, 3, index, index, 30)]).unwrap();
        }
    });
}

#[test]
fn a_key_file_with_any_damage_is_written_again_if_the_secret_fits_the_data() {
    set_encoding(ENCRYPTED);
    let intact = sample_disk();
    for damage in Damage::all(&intact, KEY_FILE) {
        let disk = intact.durable_image();
        damage.apply(&disk, KEY_FILE);
        assert!(EncryptedDisk::open(disk.start_process(), &[4; 32]).is_err(), "{damage:?}");
        assert_eq!(disk.op_count(), u64::from(matches!(damage, Damage::Removed)), "{damage:?}");
        assert_eq!(Meta::load(&*open_node_disk(&disk).unwrap()).unwrap(), Some(meta()));
        let refusal = EncryptedDisk::open(disk.durable_image().start_process(), &[4; 32]).err();
        assert!(matches!(refusal, Some(StorageError::WrongSecret { .. })), "{damage:?}");
    }
}

#[test]
fn an_unreadable_fence_still_fences() {
    in_both_encodings(|_| {
        let disk = SimulatedDisk::default();
        let files = open_node_disk(&disk).unwrap();
        Founding::Fenced(ClusterId(5)).store(&*files).unwrap();
        disk.set_unreadable_pages("ALONE", [0]);
        assert!(matches!(Founding::load(&*files), Ok(Founding::Fenced(_))));
    });
}

/// A node with a snapshot of ten pieces of `byte`, and the path of that snapshot.
fn node_with_snapshot(byte: u8) -> (SimulatedDisk, Storage, String) {
    let disk = sample_disk();
    let (mut storage, _) = open_storage(&disk).unwrap();
    let mut writer = storage.snapshots().new_writer(at(13, 2), &membership()).unwrap();
    (0..10).for_each(|_| writer.write_piece(&[byte; 2000]).unwrap());
    let snapshots = vec![SnapshotWrite::RecordInLog(writer.finish().unwrap())];
    storage.write(&[Write { snapshots, ..empty_write(1) }]).unwrap();
    let path = disk.paths().into_iter().find(|it| it.ends_with(".snap")).unwrap();
    (disk, storage, path)
}

#[test]
fn the_pieces_before_an_unreadable_page_of_a_snapshot_are_read() {
    in_both_encodings(|is_encrypted| {
        let (disk, storage, path) = node_with_snapshot(1);
        disk.set_unreadable_pages(&path, [4 + u64::from(is_encrypted)]);
        let mut reader = storage.snapshots().reader(at(13, 2)).unwrap();
        (0..6).for_each(|_| assert_eq!(reader.next_piece().unwrap().unwrap(), [1; 2000][..]));
        (0..2)
            .for_each(|_| assert_eq!(offset_of(reader.next_piece().unwrap_err()), 4 * PAGE as u64));
    });
}

#[test]
fn a_received_snapshot_with_an_unreadable_header_is_refused_and_the_log_goes_on() {
    in_both_encodings(|is_encrypted| {
        let disk = formed_disk();
        let (mut storage, _) = open_storage(&disk).unwrap();
        let (meta, data) = leader_snapshot(at(5, 1));
        let snapshots = vec![SnapshotWrite::Chunk { meta: meta.clone(), offset: 0, data }];
        storage.write(&[Write { snapshots, ..empty_write(1) }]).unwrap();
        disk.set_unreadable_pages("snap/received.tmp", [u64::from(is_encrypted)]);
        let install = Write { snapshots: vec![SnapshotWrite::Install(meta)], ..empty_write(2) };
        assert_eq!(storage.write(&[install]).unwrap().mismatched_snapshots, [at(5, 1)]);
    });
}

#[test]
fn the_scrubber_finds_a_snapshot_that_is_replaced_by_another_valid_one() {
    in_both_encodings(|_| {
        let ((disk, storage, path), (other, ..)) = (node_with_snapshot(1), node_with_snapshot(2));
        let dir = DataDir::open(open_node_disk(&disk).unwrap(), None, 0).unwrap();
        assert_eq!(scrub(&storage, &dir), None);
        disk.put_file(&path, &other.contents(&path).unwrap());
        assert!(scrub(&storage, &dir).unwrap().contains(&path));
    });
}

#[test]
fn the_scrubber_finds_a_segment_that_is_replaced_by_another_valid_one() {
    in_both_encodings(|_| {
        let [(disk, storage), (other, _)] = [1, 2].map(|seed| {
            let disk = formed_disk();
            let files = open_node_disk(&disk).unwrap();
            let (mut storage, _) = Storage::open(files, &meta(), options(10 + seed)).unwrap();
            for index in 2..20 {
                storage.write(&[append_write(index, 1, index, index, 30 + seed as usize)]).unwrap();
            }
            meta().store(&*open_node_disk(&disk).unwrap()).unwrap();
            (disk, storage)
        });
        let dir = DataDir::open(open_node_disk(&disk).unwrap(), None, 0).unwrap();
        assert_eq!(scrub(&storage, &dir), None);
        let path = &segments(&disk)[1];
        disk.put_file(path, &other.contents(path).unwrap());
        assert!(scrub(&storage, &dir).unwrap().contains(path));
    });
}

#[test]
fn the_scrubber_writes_meta_again_if_it_is_unreadable_missing_or_replaced() {
    let damages: [fn(&SimulatedDisk); 3] = [
        |disk| disk.set_unreadable_pages(META_FILE, [0]),
        |disk| Meta { cluster: None, ..meta() }.store(&*open_node_disk(disk).unwrap()).unwrap(),
        |disk| disk.remove(META_FILE).unwrap(),
    ];
    in_both_encodings(|_| {
        for (number, damage) in damages.iter().enumerate() {
            let (disk, storage, _) = node_with_snapshot(1);
            let dir = DataDir::open(open_node_disk(&disk).unwrap(), None, 0).unwrap();
            damage(&disk);
            assert!(scrub(&storage, &dir).is_some_and(|it| it.contains(META_FILE)), "{number}");
            assert_eq!(Meta::load(&**dir.disk()).unwrap(), Some(meta()));
        }
    });
}

#[test]
fn a_directory_with_the_identity_of_another_node_is_not_changed() {
    in_both_encodings(|_| {
        let (disk, storage, _) = node_with_snapshot(1);
        let dir = DataDir::open(open_node_disk(&disk).unwrap(), None, 0).unwrap();
        let other = Meta { node_id: NodeId(8), ..meta() };
        other.store(&*open_node_disk(&disk).unwrap()).unwrap();
        scrub(&storage, &dir);
        assert_eq!(Meta::load(&**dir.disk()).unwrap(), Some(other));
        assert!(dir.disk().create("new").is_err());
    });
}

/// The server notices a deleted directory by its missing META.
#[test]
fn the_scrubber_leaves_a_deleted_directory_empty() {
    let (disk, storage, _) = node_with_snapshot(1);
    let dir = DataDir::open(disk.start_process(), None, 0).unwrap();
    disk.paths().iter().for_each(|path| disk.remove(path).unwrap());
    assert!(scrub(&storage, &dir).is_some() && disk.paths().is_empty());
}

/// File systems that copy on write need room even to overwrite.
#[test]
fn a_batch_that_finds_the_disk_full_is_written_later() {
    in_both_encodings(|_| {
        let mut was_refused = false;
        for (length, nth) in [(30, 1), (30, 2), (10_000, 1), (10_000, 2)] {
            let disk = formed_disk();
            let (mut storage, _) = open_storage(&disk).unwrap();
            storage.write(&[append_write(1, 1, 2, 2, length)]).unwrap();
            let segment = storage.segment_job().unwrap().run().unwrap();
            storage.adopt_segment(segment);
            let mut writes = vec![append_write(2, 1, 3, 3, length)];
            disk.fail_nth_as_disk_full(OpKind::Write, nth);
            if let Err(error) = storage.write(&writes) {
                was_refused = true;
                assert!(matches!(error, StorageError::NoSpace { .. }), "{error}");
                assert_eq!(open_storage(&disk.durable_image()).unwrap().1.entries.len(), 2);
            } else {
                writes.clear();
                disk.clear_faults();
            }
            writes.push(append_write(3, 1, 4, 4, 30));
            storage.write(&writes).unwrap();
            assert_eq!(open_storage(&disk.durable_image()).unwrap().1.entries.len(), 4);
        }
        assert!(was_refused, "no batch found the disk full");
    });
}

/// NFS refuses an exclusive lock on any other file.
#[cfg(target_os = "linux")]
#[test]
fn the_lock_of_a_directory_that_is_only_read_is_open_for_writing() {
    use raft_core::storage::disk::FileDisk;
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().canonicalize().unwrap().join("LOCK");
    std::fs::write(&file, "").unwrap();
    let _lock = FileDisk::read_only(dir.path()).lock("LOCK", "").unwrap();
    let mut descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let link = descriptors.find(|it| it.path().read_link().is_ok_and(|it| it == file)).unwrap();
    assert_ne!(link.metadata().unwrap().permissions().mode() & 0o200, 0);
}

//! The simulated disk without faults: it works like a directory on a real disk, and knows which
//! changes are durable.
//!
//! An "image" is an independent copy of the disk, as a crash could leave it. Each call of
//! `start_process()` starts a new simulated process, and returns the handle through which that
//! process uses the disk.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use raft_core::storage::disk::{Disk, FileDisk};
use raft_core::storage::simulated_disk::{Crash, SECTOR_BYTES, SimulatedDisk, Unsynced};

/// Counts the changes that are not durable: sectors, file lengths and directory entries.
fn count_unsynced(sim: &SimulatedDisk) -> [usize; 3] {
    let mut counts = [0; 3];
    for item in sim.unsynced() {
        counts[match item {
            Unsynced::Sector { .. } => 0,
            Unsynced::Length { .. } => 1,
            Unsynced::DirectoryChange(_) => 2,
        }] += 1;
    }
    counts
}

/// Runs a test twice: on the simulated disk, and in a new directory of the real file system.
fn on_both_disks(test: fn(&dyn Disk)) {
    test(&*SimulatedDisk::new(1).start_process());
    let dir = tempfile::tempdir().unwrap();
    test(&FileDisk::open(dir.path().join("a/b")).unwrap());
}

/// Creates a file and syncs its contents, but not its directory entry.
fn write_file(disk: &dyn Disk, path: &str, bytes: &[u8]) {
    let mut file = disk.create(path).unwrap();
    file.write_at(0, bytes).unwrap();
    file.sync().unwrap();
}

#[test]
fn bytes_are_read_where_they_were_written() {
    on_both_disks(check_reads_and_writes);
}

fn check_reads_and_writes(disk: &dyn Disk) {
    disk.create_dir("wal").unwrap();
    disk.create_dir("wal").unwrap();
    let mut file = disk.create("wal/1.tmp").unwrap();
    assert!(file.is_empty().unwrap());
    let bytes: Vec<u8> = (0..10_000).map(|at| (at % 251) as u8).collect();
    file.write_at(4090, &bytes).unwrap();
    file.write_at(5000, &[0; 700]).unwrap();
    assert_eq!(file.len().unwrap(), 14_090);
    disk.rename("wal/1.tmp", "wal/1.log").unwrap();
    disk.sync_dir("wal").unwrap();

    let file = disk.open("wal/1.log").unwrap();
    let mut read_bytes = vec![9; 14_090];
    file.read_at(0, &mut read_bytes).unwrap();
    let mut expected = [vec![0; 4090], bytes].concat();
    expected[5000..5700].fill(0);
    assert!(read_bytes == expected);
    let error_past_end = file.read_at(14_000, &mut [0; 91]).unwrap_err();
    assert_eq!(error_past_end.kind(), ErrorKind::UnexpectedEof);
    file.read_at(14_090, &mut []).unwrap();
}

#[test]
fn write_zeroes_is_the_same_as_writing_zero_bytes() {
    // The ranges lie inside the data, across its end, or after its end. The last one is empty.
    for (offset, length) in [(0, 600), (700, 9), (300, 9_000), (5_000, 3_000), (20_000, 0)] {
        let sim = SimulatedDisk::new(1);
        let disk = sim.start_process();
        write_file(&*disk, "by_write_zeroes", &[7; 1_000]);
        write_file(&*disk, "by_write_at", &[7; 1_000]);
        disk.sync_dir("").unwrap();
        disk.open("by_write_zeroes").unwrap().write_zeroes(offset, length).unwrap();
        disk.open("by_write_at").unwrap().write_at(offset, &vec![0; length as usize]).unwrap();
        assert!(
            sim.contents("by_write_zeroes") == sim.contents("by_write_at"),
            "{length} at {offset}"
        );
        let [sectors, lengths, _] = count_unsynced(&sim);
        assert_eq!(
            (sectors % 2, lengths % 2),
            (0, 0),
            "the counts must be even, because both files must have the same unsynced changes"
        );
        let durable = sim.durable_image();
        assert!(
            durable.contents("by_write_zeroes") == Some(vec![7; 1_000]),
            "{length} at {offset} unsynced"
        );
        disk.open("by_write_zeroes").unwrap().sync().unwrap();
        assert!(sim.durable_image().contents("by_write_zeroes") == sim.contents("by_write_zeroes"));
    }
    // After 3 MiB are zeroed, only the two sectors that held non-zero bytes count as unsynced.
    let sim = SimulatedDisk::new(1);
    let disk = sim.start_process();
    let mut file = disk.create("segment").unwrap();
    file.write_at(0, &[1; 600]).unwrap();
    file.write_zeroes(0, 3 << 20).unwrap();
    assert_eq!((file.len().unwrap(), count_unsynced(&sim)[0]), (3 << 20, 2));
}

#[test]
fn names_are_sorted_and_missing_files_are_errors() {
    on_both_disks(check_directory_operations);
}

fn check_directory_operations(disk: &dyn Disk) {
    disk.create_dir("snap").unwrap();
    for name in ["b", "c", "snap/x", "a"] {
        disk.create(name).unwrap();
    }
    assert_eq!(disk.list("").unwrap(), ["a", "b", "c", "snap"]);
    assert_eq!(disk.list("snap").unwrap(), ["x"]);
    assert!(disk.list("nowhere").unwrap().is_empty());
    disk.remove("b").unwrap();
    disk.rename("c", "a").unwrap();
    assert_eq!(disk.list("").unwrap(), ["a", "snap"]);
    assert_eq!(disk.open("b").err().unwrap().kind(), ErrorKind::NotFound);
    assert_eq!(disk.create("a").err().unwrap().kind(), ErrorKind::AlreadyExists);
    assert_eq!(disk.create("wal/1").err().unwrap().kind(), ErrorKind::NotFound);
    assert_eq!(disk.sync_dir("wal").unwrap_err().kind(), ErrorKind::NotFound);
    assert!(disk.display_path("a").ends_with('a'));
}

#[test]
fn a_lock_excludes_other_processes_until_its_process_ends() {
    let sim = SimulatedDisk::new(1);
    let first_process = sim.start_process();
    let guard = first_process.lock("LOCK", "process 1\n").unwrap();
    let second_process = sim.start_process();
    let lock_error = second_process.lock("LOCK", "process 2\n").err().unwrap();
    assert_eq!(
        (lock_error.kind(), lock_error.to_string()),
        (ErrorKind::WouldBlock, "process 1".into())
    );
    drop(second_process);
    first_process.create("still works").unwrap();

    sim.crash(Crash::Process);
    let third_process = sim.start_process();
    let new_guard = third_process.lock("LOCK", "process 3").unwrap();
    // Dropping the guard of the dead process must not release the lock of the new one.
    drop(guard);
    assert_eq!(sim.start_process().lock("LOCK", "").err().unwrap().to_string(), "process 3");
    drop(new_guard);
    sim.start_process().lock("LOCK", "").unwrap();
}

#[test]
fn a_dead_process_can_no_longer_use_the_disk() {
    for end_process in [
        |sim: &SimulatedDisk| sim.kill_processes(),
        |sim: &SimulatedDisk| {
            sim.crash(Crash::Power);
        },
    ] {
        let sim = SimulatedDisk::new(1);
        let disk = sim.start_process();
        write_file(&*disk, "a", b"before");
        disk.sync_dir("").unwrap();
        let mut file = disk.open("a").unwrap();
        end_process(&sim);

        let digest = sim.digest();
        assert!(file.write_at(0, b"after").is_err());
        assert!(file.sync().is_err());
        assert!(file.read_at(0, &mut [0]).is_err() && file.len().is_err());
        assert!(disk.create("b").is_err() && disk.open("a").is_err());
        assert!(disk.rename("a", "b").is_err() && disk.remove("a").is_err());
        assert!(disk.list("").is_err() && disk.sync_dir("").is_err());
        assert!(disk.create_dir("wal").is_err() && disk.lock("LOCK", "").is_err());
        drop((file, disk));
        assert_eq!(sim.digest(), digest);
        assert_eq!(sim.contents("a").unwrap(), b"before");
        sim.start_process().open("a").unwrap().write_at(0, b"after").unwrap();
    }
}

#[test]
fn synced_changes_survive_a_crash_and_others_may_be_lost() {
    let (mut lost_count, mut kept_count) = (0, 0);
    for seed in 0..200 {
        let sim = SimulatedDisk::new(seed);
        let disk = sim.start_process();
        write_file(&*disk, "durable", &[7; 2000]);
        disk.sync_dir("").unwrap();
        let mut file = disk.open("durable").unwrap();
        file.write_at(SECTOR_BYTES as u64, &[8; SECTOR_BYTES]).unwrap();
        write_file(&*disk, "name_not_durable", &[9; 600]);

        let image = sim.durable_image();
        assert_eq!(image.paths(), ["durable"]);
        assert_eq!(image.contents("durable").unwrap(), [7; 2000]);

        let effects = sim.crash(Crash::Power);
        assert!(!effects.has_damage);
        assert_eq!(sim.unsynced(), []);
        let bytes = sim.contents("durable").unwrap();
        let sector_start = SECTOR_BYTES;
        assert!(
            bytes[..sector_start] == [7; SECTOR_BYTES]
                && bytes[2 * sector_start..] == [7; 2000 - 2 * SECTOR_BYTES]
        );
        let sector = &bytes[sector_start..2 * sector_start];
        assert!(sector == [7; SECTOR_BYTES] || sector == [8; SECTOR_BYTES], "seed {seed}");
        let unsynced_file = sim.contents("name_not_durable");
        assert!(unsynced_file.as_ref().is_none_or(|bytes| *bytes == [9; 600]));
        for was_kept in [sector[0] == 8, unsynced_file.is_some()] {
            *(if was_kept { &mut kept_count } else { &mut lost_count }) += 1;
        }
    }
    assert!(100 < lost_count && 80 < kept_count, "{lost_count} lost, {kept_count} kept");
}

#[test]
fn writes_of_a_dead_process_are_readable_but_not_durable() {
    let sim = SimulatedDisk::new(1);
    let disk = sim.start_process();
    write_file(&*disk, "a", &[1; 512]);
    disk.sync_dir("").unwrap();
    disk.open("a").unwrap().write_at(0, &[2; 512]).unwrap();
    disk.create("b").unwrap();

    assert!(!sim.crash(Crash::Process).lost_anything());
    assert_eq!(sim.contents("a").unwrap(), [2; 512]);
    assert_eq!(count_unsynced(&sim), [1, 0, 1]);
    assert_eq!(sim.durable_image().contents("a").unwrap(), [1; 512]);
    // The next process can still make the write durable.
    sim.start_process().open("a").unwrap().sync().unwrap();
    assert_eq!(sim.durable_image().contents("a").unwrap(), [2; 512]);
    assert_eq!(sim.durable_image().paths(), ["a"]);
}

#[test]
fn an_image_is_independent_of_its_disk() {
    let sim = SimulatedDisk::new(1);
    write_file(&*sim.start_process(), "a", &[1; 5000]);
    sim.start_process().sync_dir("").unwrap();
    let image = sim.durable_image();
    sim.start_process().open("a").unwrap().write_at(10, &[2; 10]).unwrap();
    image.start_process().open("a").unwrap().write_at(4500, &[3; 10]).unwrap();
    assert_eq!(sim.contents("a").unwrap()[8..12], [1, 1, 2, 2]);
    assert_eq!(sim.contents("a").unwrap()[4498..4502], [1, 1, 1, 1]);
    assert_eq!(image.contents("a").unwrap()[8..12], [1, 1, 1, 1]);
    assert_eq!(image.contents("a").unwrap()[4498..4502], [1, 1, 3, 3]);
}

#[test]
fn a_large_file_of_zeroes_uses_no_sectors() {
    let sim = SimulatedDisk::new(1);
    let disk = sim.start_process();
    let mut file = disk.create("a").unwrap();
    let zeroes = vec![0; 1 << 20];
    for mebibyte in 0..64 {
        file.write_at(mebibyte << 20, &zeroes).unwrap();
    }
    assert_eq!(count_unsynced(&sim), [0, 1, 1]);
    file.sync().unwrap();
    assert_eq!(sim.file_count_and_bytes(), (1, 64 << 20));
    let mut read_bytes = vec![1; 3 << 20];
    file.read_at(61 << 20, &mut read_bytes).unwrap();
    assert!(read_bytes.iter().all(|byte| *byte == 0));
}

#[test]
fn a_file_that_grows_after_a_crash_has_zeroes_after_its_old_end() {
    // The crash can leave the file at any length between the old and the new one. A later write
    // beyond that end must leave zeroes in the gap.
    for seed in 0..100 {
        let sim = SimulatedDisk::new(seed);
        let disk = sim.start_process();
        write_file(&*disk, "a", &[5; 100]);
        disk.sync_dir("").unwrap();
        disk.open("a").unwrap().write_at(0, &[6; 9000]).unwrap();
        sim.crash(Crash::Power);
        let len = sim.contents("a").unwrap().len();
        let mut file = sim.start_process().open("a").unwrap();
        file.write_at(10_000, &[1]).unwrap();
        let bytes = sim.contents("a").unwrap();
        assert!(bytes[len..10_000].iter().all(|byte| *byte == 0), "seed {seed}, {len} bytes left");
    }
}

#[test]
fn any_subset_of_the_unsynced_changes_can_survive() {
    let sim = SimulatedDisk::default();
    sim.put_file("a", &[1; 1024]);
    sim.open("a").unwrap().write_at(0, &[2; 1536]).unwrap();
    let contents_if =
        |survives: fn(&Unsynced) -> bool| sim.crash_image(survives).contents("a").unwrap();
    let with_second_sector = contents_if(|item| matches!(item, Unsynced::Sector { sector: 1, .. }));
    assert_eq!(with_second_sector, [[1; 512], [2; 512]].concat());
    // Only the new length survives, so the new sector is zero.
    let with_new_length = contents_if(|item| matches!(item, Unsynced::Length { .. }));
    assert_eq!(with_new_length, [&[1; 1024][..], &[0; 512]].concat());
    // Only the sectors survive, so the file still has its old length.
    assert_eq!(contents_if(|item| matches!(item, Unsynced::Sector { .. })), [2; 1024]);
    assert_eq!(sim.image_with_all_changes().contents("a"), sim.contents("a"));
}

#[test]
fn with_few_unsynced_changes_there_is_an_image_for_each_subset() {
    let sim = SimulatedDisk::default();
    sim.put_file("a", &[0; 5120]);
    let mut file = sim.open("a").unwrap();
    file.write_at(0, &[7; 1536]).unwrap();
    let count_sevens =
        |sim: &SimulatedDisk| sim.contents("a").unwrap().iter().filter(|b| **b == 7).count();
    let mut seen_subsets = BTreeSet::new();
    for (surviving_changes, image) in sim.crash_images() {
        let contents = image.contents("a").unwrap();
        seen_subsets.insert([0, 512, 1024].map(|at| contents[at]));
        assert_eq!(count_sevens(&image), surviving_changes.len() * SECTOR_BYTES);
    }
    assert_eq!(seen_subsets.len(), 8);

    file.write_at(0, &[7; 5120]).unwrap();
    let images = sim.crash_images();
    // Ten changed sectors have too many subsets, so only some are tried. In 10 images, exactly one
    // change survives. In 10 more, exactly one is lost. In 11, the first 0 to 10 changes survive.
    assert_eq!(images.len(), 10 + 10 + 11);
    let counts: BTreeSet<usize> = images.iter().map(|(_, image)| count_sevens(image)).collect();
    assert_eq!(counts, (0..=10).map(|sectors| sectors * 512).collect());
}

#[test]
fn renames_are_atomic_and_files_need_a_durable_directory() {
    let sim = SimulatedDisk::default();
    sim.put_file("meta", b"old");
    write_file(&sim, "tmp", b"new");
    sim.rename("tmp", "meta").unwrap();
    assert_eq!((sim.contents("meta").unwrap(), sim.paths().len()), (b"new".to_vec(), 1));
    let without_rename = sim.durable_image();
    assert_eq!(
        (without_rename.contents("meta").unwrap(), without_rename.contents("tmp")),
        (b"old".to_vec(), None)
    );
    let with_rename =
        sim.crash_image(|item| *item == Unsynced::DirectoryChange("rename tmp meta".into()));
    assert_eq!(with_rename.contents("meta").unwrap(), b"new");

    sim.create_dir("wal").unwrap();
    write_file(&sim, "wal/1", b"x");
    sim.sync_dir("wal").unwrap();
    assert_eq!(sim.durable_image().contents("wal/1"), None);
    sim.sync_dir("").unwrap();
    assert_eq!(sim.durable_image().contents("wal/1").unwrap(), b"x");

    sim.remove("wal/1").unwrap();
    assert_eq!(sim.durable_image().contents("wal/1").unwrap(), b"x");
    sim.sync_dir("wal").unwrap();
    assert_eq!(sim.durable_image().contents("wal/1"), None);
}

#[test]
fn calls_without_a_handle_count_as_calls_of_the_newest_process() {
    let sim = SimulatedDisk::default();
    let mut file = sim.create("a").unwrap();
    let _lock = sim.lock("LOCK", "process 1").unwrap();
    sim.kill_processes();
    assert!(file.write_at(0, b"x").is_err(), "the process that opened the file has ended");
    let _lock = sim.lock("LOCK", "process 2").unwrap();
    sim.open("a").unwrap().write_at(0, b"x").unwrap();
}

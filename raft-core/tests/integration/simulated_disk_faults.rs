//! The faults of the simulated disk. The same seed must give the same faults.
//!
//! An "image" is an independent copy of the disk, as a crash could leave it. A "torn" write or
//! sector is one that was only partly written. "Bit rot" is damage to bytes that were already
//! durable. A "stale" sector is one kind of bit rot: the sector has its previous contents again.

use std::io::ErrorKind;

use raft_core::storage::disk::{Disk, DiskFile};
use raft_core::storage::simulated_disk::rng::Rng;
use raft_core::storage::simulated_disk::{
    BitRot, Crash, FileKind, OpKind, SECTOR_BYTES, SimulatedDisk, Unsynced,
};

const SECTOR: usize = SECTOR_BYTES;

/// Creates the durable file `a`, which has `len` bytes of value 1.
fn file_of_ones(sim: &SimulatedDisk, len: usize) -> Box<dyn DiskFile> {
    let disk = sim.start_process();
    let mut file = disk.create("a").unwrap();
    file.write_at(0, &vec![1; len]).unwrap();
    file.sync().unwrap();
    disk.sync_dir("").unwrap();
    file
}

/// Counts the sectors whose sync has failed. No later sync will write them.
fn count_sectors_with_failed_sync(sim: &SimulatedDisk) -> usize {
    let has_failed_sync =
        |item: &Unsynced| matches!(item, Unsynced::Sector { sync_failed: true, .. });
    sim.unsynced().iter().filter(|item| has_failed_sync(item)).count()
}

#[test]
fn a_planned_fault_happens_once_at_the_given_operation() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, 512);
    sim.fail_nth(OpKind::Read, 2);
    sim.fail_nth(OpKind::Write, 3);
    sim.fail_nth(OpKind::Sync, 1);
    let reads: Vec<bool> = (0..4).map(|_| file.read_at(0, &mut [0]).is_ok()).collect();
    let writes: Vec<bool> = (0..4).map(|_| file.write_at(0, &[1]).is_ok()).collect();
    let syncs: Vec<bool> = (0..2).map(|_| file.sync().is_ok()).collect();
    assert_eq!(reads, [true, false, true, true]);
    assert_eq!(writes, [true, true, false, true]);
    assert_eq!(syncs, [false, true]);

    sim.fail_nth(OpKind::Read, 1);
    assert!(sim.start_process().list("").is_err(), "listing a directory counts as a read");
    sim.fail_nth(OpKind::Read, 1);
    sim.clear_faults();
    file.read_at(0, &mut [0]).unwrap();
}

#[test]
fn a_failed_write_writes_nothing_and_a_torn_write_writes_whole_sectors() {
    let mut runs_by_sectors_written = [0; 4];
    for seed in 0..100 {
        let sim = SimulatedDisk::new(seed);
        let mut file = file_of_ones(&sim, 8 * SECTOR);
        sim.fail_nth(OpKind::Write, 1);
        file.write_at(0, &[2; 2 * SECTOR]).unwrap_err();
        assert_eq!(sim.contents("a").unwrap(), [1; 8 * SECTOR]);

        sim.tear_nth_write(1);
        file.write_at(0, &[2; 4 * SECTOR - 7]).unwrap_err();
        let bytes = sim.contents("a").unwrap();
        let written_bytes = bytes.iter().take_while(|byte| **byte == 2).count();
        assert_eq!(written_bytes % SECTOR, 0);
        assert!(bytes[written_bytes..].iter().all(|byte| *byte == 1));
        runs_by_sectors_written[written_bytes / SECTOR] += 1;
    }
    assert!(runs_by_sectors_written.iter().all(|count| 0 < *count), "{runs_by_sectors_written:?}");
}

/// Pitfall 50 (see `docs/raft.md`): after a failed sync, the unsynced bytes are still readable, but
/// later syncs succeed without making them durable.
#[test]
fn pitfall_50_a_sync_after_a_failed_one_does_not_make_its_bytes_durable() {
    let mut runs_with_bytes_kept = 0;
    for seed in 0..200 {
        let sim = SimulatedDisk::new(seed);
        let mut file = file_of_ones(&sim, 4 * SECTOR);
        file.write_at(0, &[2; SECTOR]).unwrap();
        sim.fail_nth(OpKind::Sync, 1);
        file.sync().unwrap_err();
        file.write_at(2 * SECTOR as u64, &[3; SECTOR]).unwrap();
        file.sync().unwrap();
        assert_eq!((sim.unsynced().len(), count_sectors_with_failed_sync(&sim)), (1, 1));
        assert_eq!(sim.contents("a").unwrap()[..SECTOR], [2; SECTOR]);
        assert_eq!(sim.durable_image().contents("a").unwrap()[..SECTOR], [1; SECTOR]);

        sim.crash(Crash::Power);
        let bytes = sim.contents("a").unwrap();
        assert_eq!(
            bytes[2 * SECTOR..3 * SECTOR],
            [3; SECTOR],
            "these bytes were synced successfully"
        );
        runs_with_bytes_kept += usize::from(bytes[0] == 2);
    }
    assert!(
        (1..100).contains(&runs_with_bytes_kept),
        "most must be lost, but not all: {runs_with_bytes_kept} of 200 survived"
    );
}

#[test]
fn after_a_failed_sync_a_new_process_may_or_may_not_see_the_bytes() {
    let mut runs_with_bytes_visible = 0;
    for seed in 0..100 {
        let sim = SimulatedDisk::new(seed);
        let mut file = file_of_ones(&sim, SECTOR);
        file.write_at(0, &[2; SECTOR]).unwrap();
        sim.fail_nth(OpKind::Sync, 1);
        file.sync().unwrap_err();
        sim.crash(Crash::Process);
        let is_visible = sim.contents("a").unwrap() == [2; SECTOR];
        runs_with_bytes_visible += usize::from(is_visible);
        assert_eq!(count_sectors_with_failed_sync(&sim), usize::from(is_visible));
    }
    assert!((30..70).contains(&runs_with_bytes_visible), "{runs_with_bytes_visible}");
}

#[test]
fn after_a_failed_sync_writing_the_same_bytes_again_makes_them_durable() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, SECTOR);
    file.write_at(0, &[2; SECTOR]).unwrap();
    sim.fail_nth(OpKind::Sync, 1);
    file.sync().unwrap_err();
    file.write_at(0, &[2; SECTOR]).unwrap();
    file.sync().unwrap();
    assert_eq!(sim.durable_image().contents("a").unwrap(), [2; SECTOR]);
}

#[test]
fn a_full_disk_refuses_only_operations_that_need_space() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, 1000);
    let disk = sim.start_process();
    sim.set_free_bytes(Some(0));
    let assert_disk_full = |result: std::io::Result<()>| {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::StorageFull);
    };
    assert_disk_full(disk.create("b").map(drop));
    assert_disk_full(disk.rename("a", "b"));
    assert_disk_full(disk.create_dir("wal"));
    assert_disk_full(file.write_at(900, &[2; 200]));
    assert_eq!(file.len().unwrap(), 1000);
    assert_eq!(sim.contents("a").unwrap()[899..1000], [&[1][..], &[2; 100]].concat());
    file.write_at(500, &[3; 500]).unwrap();
    file.sync().unwrap();
    disk.sync_dir("").unwrap();
    disk.remove("a").unwrap();
    sim.set_free_bytes(None);
    disk.create("b").unwrap();
}

#[test]
fn a_write_to_a_full_disk_writes_the_bytes_that_fit() {
    let sim = SimulatedDisk::default();
    sim.set_free_bytes(Some(100));
    let mut file = sim.create("a").unwrap();
    file.write_at(0, &[1; 60]).unwrap();
    file.write_at(0, &[2; 60]).unwrap();
    let error = file.write_at(60, &[3; 60]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    assert_eq!(file.len().unwrap(), 100, "the bytes that fit must be written");
    sim.set_free_bytes(None);
    file.write_at(60, &[3; 60]).unwrap();
}

#[test]
fn any_kind_of_operation_can_fail_without_effect() {
    let sim = SimulatedDisk::default();
    sim.put_file("a", b"x");
    let succeeds = |kind| match kind {
        OpKind::Create => sim.create("b").is_ok(),
        OpKind::Rename => sim.rename("a", "b").is_ok(),
        OpKind::Remove => sim.remove("a").is_ok(),
        OpKind::CreateDir => sim.create_dir("wal").is_ok(),
        _ => sim.sync_dir("").is_ok(),
    };
    let kinds =
        [OpKind::Create, OpKind::Rename, OpKind::Remove, OpKind::CreateDir, OpKind::SyncDir];
    for kind in kinds {
        sim.fail_nth(kind, 1);
        assert!(!succeeds(kind), "{kind:?}");
        assert_eq!((sim.paths(), sim.unsynced()), (vec!["a".to_owned()], vec![]), "{kind:?}");
    }
    assert!(sim.create("b").is_ok(), "an operation must fail only once");
}

#[test]
fn the_operation_log_lists_all_changes_to_the_disk() {
    let sim = SimulatedDisk::default();
    let mut file = sim.create("a").unwrap();
    file.write_at(3, b"xy").unwrap();
    file.read_at(3, &mut [0]).unwrap();
    file.sync().unwrap();
    let log: Vec<String> = sim.recent_ops().iter().map(ToString::to_string).collect();
    assert_eq!(log, ["1 create a", "2 write a 3+2", "3 sync a"]);
    assert_eq!(sim.op_count(), 3);
}

#[test]
fn a_held_sync_waits_until_it_is_released() {
    let sim = SimulatedDisk::default();
    sim.put_file("a", b"old");
    sim.hold_syncs();
    let mut file = sim.open("a").unwrap();
    file.write_at(0, b"new").unwrap();
    let sync_thread = std::thread::spawn(move || file.sync());
    sim.wait_for_held_sync("a");
    assert_eq!(sim.durable_image().contents("a").unwrap(), b"old");
    sim.release_syncs();
    sync_thread.join().unwrap().unwrap();
    assert_eq!(sim.durable_image().contents("a").unwrap(), b"new");
}

#[test]
fn a_test_can_flip_bits_and_truncate_files_directly() {
    let sim = SimulatedDisk::default();
    sim.put_file("a", &[0; 600]);
    sim.flip_bit("a", 8 * 513 + 2);
    assert_eq!(sim.contents("a").unwrap()[513], 4);
    assert_eq!(sim.durable_image().contents("a").unwrap()[513], 4);
    sim.truncate("a", 514);
    assert_eq!(sim.durable_image().contents("a").unwrap().len(), 514);
}

/// The limit of `stop_after_ops` counts only operations that change the disk, not reads.
#[test]
fn stop_after_ops_allows_a_number_of_changes_and_then_stops_the_disk() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, 512);
    sim.stop_after_ops(Some(2));
    file.read_at(0, &mut [0]).unwrap();
    file.write_at(0, &[2]).unwrap();
    assert!(!sim.has_stopped());
    file.sync().unwrap();
    // Both allowed changes are used up, but the disk stops only when a third is attempted.
    assert!(!sim.has_stopped());
    file.write_at(0, &[3]).unwrap_err();
    assert!(sim.has_stopped());
    file.read_at(0, &mut [0]).unwrap_err();
    assert_eq!(sim.contents("a").unwrap()[0], 2);
    sim.crash(Crash::Power);
    assert!(!sim.has_stopped());
    sim.start_process().open("a").unwrap().write_at(0, &[3]).unwrap();
}

#[test]
fn a_wiped_disk_is_empty_and_its_process_is_dead() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, 512);
    let disk = sim.start_process();
    let _lock = disk.lock("LOCK", "1").unwrap();
    sim.wipe();
    assert!(file.sync().is_err() && disk.create("b").is_err());
    assert!(sim.paths().is_empty() && sim.durable_image().paths().is_empty());
    let _lock = sim.start_process().lock("LOCK", "2").unwrap();
    sim.start_process().create("a").unwrap();
}

#[test]
fn only_a_crash_with_damage_leaves_garbage() {
    let (mut torn_counts, mut garbage_counts) = ([0, 0], [0, 0]);
    for seed in 0..300 {
        for (crash_index, crash) in [Crash::Power, Crash::PowerAndDamage].into_iter().enumerate() {
            let sim = SimulatedDisk::new(seed);
            let mut file = file_of_ones(&sim, 32 * SECTOR);
            file.write_at(0, &[2; 32 * SECTOR]).unwrap();
            let effects = sim.crash(crash);
            let bytes = sim.contents("a").unwrap();
            let sectors: Vec<&[u8]> = bytes.chunks(SECTOR).collect();
            let count_filled_with =
                |byte| sectors.iter().filter(|it| it.iter().all(|b| *b == byte)).count();
            assert_eq!(count_filled_with(1) as u64, effects.sectors_dropped);
            assert_eq!(count_filled_with(2) as u64, effects.sectors_kept);
            let has_no_garbage = |sector: &&&[u8]| sector.iter().all(|byte| [1, 2].contains(byte));
            let torn_sector_count = sectors.iter().filter(has_no_garbage).count()
                - count_filled_with(1)
                - count_filled_with(2);
            assert_eq!(torn_sector_count as u64, effects.sectors_torn);
            if effects.sectors_torn + effects.sectors_garbage == 0 {
                assert!(!effects.has_damage);
            }
            if crash == Crash::Power {
                // A plain power loss tears a sector only if it also loses another sector entirely.
                // It never tears the first sector of a page (8 sectors).
                assert!(!effects.has_damage);
                assert!(effects.sectors_torn == 0 || 0 < effects.sectors_dropped);
                let mut first_sectors_of_pages = sectors.iter().step_by(8);
                assert!(first_sectors_of_pages.all(|it| it.iter().all(|byte| *byte == it[0])));
            }
            torn_counts[crash_index] += effects.sectors_torn;
            garbage_counts[crash_index] += effects.sectors_garbage;
        }
    }
    assert!(100 < torn_counts[0] && 100 < torn_counts[1], "{torn_counts:?}");
    assert!(garbage_counts[0] == 0 && 100 < garbage_counts[1], "{garbage_counts:?}");
}

/// Runs random operations and crashes on the disk. `seed` chooses the operations. In step `n`, all
/// written bytes have the value `first_byte + n`.
fn run_random_operations(first_byte: u64, sim: &SimulatedDisk, seed: u64) {
    let mut rng = Rng::stream(seed, "what the process does", 0);
    let mut disk = sim.start_process();
    disk.create_dir("wal").unwrap();
    for step in 0..200 {
        let path = format!("wal/{}", rng.below(4));
        match rng.below(10) {
            0 => drop(disk.create(&path)),
            1 => drop(disk.remove(&path)),
            2 => drop(disk.rename(&path, &format!("wal/{}", rng.below(4)))),
            3 => drop(disk.sync_dir(["", "wal"][rng.below(2) as usize])),
            4 => {
                sim.crash([Crash::Process, Crash::Power, Crash::PowerAndDamage][step % 3]);
                disk = sim.start_process();
                drop(disk.create_dir("wal"));
            }
            5 => sim.fail_nth(OpKind::Sync, 1 + rng.below(5)),
            6 => sim.tear_nth_write(1 + rng.below(5)),
            _ => {
                let bytes = vec![(first_byte + step as u64) as u8; rng.below(6000) as usize];
                if let Ok(mut file) = disk.open(&path) {
                    let _ = file.write_at(rng.below(20_000), &bytes);
                    if rng.coin() {
                        let _ = file.sync();
                    }
                }
            }
        }
    }
}

#[test]
fn the_same_operations_give_the_same_disk_only_with_the_same_seed() {
    let run = |seed: u64| {
        let sim = SimulatedDisk::new(seed);
        run_random_operations(0, &sim, 7);
        sim
    };
    let mut differing_disk_count = 0;
    for seed in 0..20 {
        let (first, second) = (run(seed), run(seed));
        assert_eq!(first.digest(), second.digest());
        assert_eq!(first.recent_ops(), second.recent_ops());
        assert_eq!(first.paths(), second.paths());
        for path in first.paths() {
            assert_eq!(first.contents(&path), second.contents(&path));
        }
        differing_disk_count += usize::from(first.digest() != run(seed + 100).digest());
    }
    assert_eq!(differing_disk_count, 20);
}

#[test]
fn the_digest_depends_on_what_is_durable() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, 512);
    let digest_before = sim.digest();
    file.write_at(0, &[2]).unwrap();
    let digest_after_write = sim.digest();
    assert_ne!(digest_before, digest_after_write);
    file.sync().unwrap();
    assert_ne!(sim.digest(), digest_after_write);
}

#[test]
fn a_durable_image_survives_any_crash_unchanged() {
    for seed in 0..100 {
        let sim = SimulatedDisk::new(seed);
        run_random_operations(seed, &sim, seed);
        let image = sim.durable_image();
        assert_eq!(image.unsynced(), []);
        assert_eq!(image.durable_image().paths(), image.paths());
        // A crash does not change a disk without unsynced changes.
        let paths = image.paths();
        let contents_before: Vec<_> = paths.iter().map(|path| image.contents(path)).collect();
        assert!(!image.crash(Crash::PowerAndDamage).lost_anything());
        assert_eq!(image.paths(), paths);
        let contents_after: Vec<_> = paths.iter().map(|path| image.contents(path)).collect();
        assert!(contents_before == contents_after, "seed {seed}");
    }
}

#[test]
fn a_stale_sector_has_its_previous_bytes_and_no_file_is_damaged_twice() {
    for seed in 0..20 {
        let sim = SimulatedDisk::new(seed);
        let disk = sim.start_process();
        disk.create_dir("snap").unwrap();
        disk.sync_dir("").unwrap();
        let mut file = disk.create("snap/1-1.snap").unwrap();
        file.write_at(0, &[1; SECTOR]).unwrap();
        file.sync().unwrap();
        file.write_at(0, &[2; SECTOR]).unwrap();
        file.sync().unwrap();
        assert_eq!(
            sim.damage_random_file(BitRot::Stale, FileKind::Snapshot),
            None,
            "files without a durable name must not be damaged"
        );
        disk.sync_dir("snap").unwrap();

        assert_eq!(sim.damage_random_file(BitRot::Stale, FileKind::Wal), None);
        let damaged_file = sim.damage_random_file(BitRot::Stale, FileKind::Snapshot).unwrap();
        assert_eq!((&*damaged_file.path, damaged_file.offset), ("snap/1-1.snap", 0));
        assert_eq!(sim.contents("snap/1-1.snap").unwrap(), [1; SECTOR]);
        // After a crash, the file still counts as damaged and is not damaged again.
        file.write_at(SECTOR as u64, &[3; SECTOR]).unwrap();
        sim.crash(Crash::Power);
        assert_eq!(sim.damage_random_file(BitRot::Flip, FileKind::Snapshot), None);
    }
}

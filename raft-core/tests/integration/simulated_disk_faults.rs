//! The faults of the simulated disk. The same seed must give the same faults.

use std::io::ErrorKind;

use raft_core::storage::disk::{Disk, DiskFile};
use raft_core::storage::simulated_disk::rng::Rng;
use raft_core::storage::simulated_disk::{
    Crash, FileKind, OpKind, Rot, SECTOR_BYTES, SimulatedDisk, Unsynced,
};

const SECTOR: usize = SECTOR_BYTES;

/// Creates the durable file `a`, which has `len` bytes of value 1.
fn file_of_ones(sim: &SimulatedDisk, len: usize) -> Box<dyn DiskFile> {
    let disk = sim.handle();
    let mut file = disk.create("a").unwrap();
    file.write_at(0, &vec![1; len]).unwrap();
    file.sync().unwrap();
    disk.sync_dir("").unwrap();
    file
}

/// Counts the sectors whose sync has failed. No later sync will write them.
fn count_sync_failed(sim: &SimulatedDisk) -> usize {
    let sync_failed = |item: &Unsynced| matches!(item, Unsynced::Sector { sync_failed: true, .. });
    sim.unsynced().iter().filter(|item| sync_failed(item)).count()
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
    assert!(sim.handle().list("").is_err(), "listing a directory counts as a read");
    sim.fail_nth(OpKind::Read, 1);
    sim.heal();
    file.read_at(0, &mut [0]).unwrap();
}

#[test]
fn a_failed_write_writes_nothing_and_a_torn_write_writes_whole_sectors() {
    let mut lengths = [0; 4];
    for seed in 0..100 {
        let sim = SimulatedDisk::new(seed);
        let mut file = file_of_ones(&sim, 8 * SECTOR);
        sim.fail_nth(OpKind::Write, 1);
        file.write_at(0, &[2; 2 * SECTOR]).unwrap_err();
        assert_eq!(sim.contents("a").unwrap(), [1; 8 * SECTOR]);

        sim.tear_nth_write(1);
        file.write_at(0, &[2; 4 * SECTOR - 7]).unwrap_err();
        let bytes = sim.contents("a").unwrap();
        let written = bytes.iter().take_while(|byte| **byte == 2).count();
        assert_eq!(written % SECTOR, 0);
        assert!(bytes[written..].iter().all(|byte| *byte == 1));
        lengths[written / SECTOR] += 1;
    }
    assert!(lengths.iter().all(|count| 0 < *count), "{lengths:?}");
}

/// pitfall 50 (see `docs/raft.md`): after a failed sync, the unsynced bytes are still readable, but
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
        assert_eq!((sim.unsynced().len(), count_sync_failed(&sim)), (1, 1));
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
        let still_there = sim.contents("a").unwrap() == [2; SECTOR];
        runs_with_bytes_visible += usize::from(still_there);
        assert_eq!(count_sync_failed(&sim), usize::from(still_there));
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
    let disk = sim.handle();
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
    let full = file.write_at(60, &[3; 60]).unwrap_err();
    assert_eq!(full.kind(), ErrorKind::StorageFull);
    assert_eq!(file.len().unwrap(), 100, "the bytes that fit must be written");
    sim.set_free_bytes(None);
    file.write_at(60, &[3; 60]).unwrap();
}

#[test]
fn any_kind_of_operation_can_fail_without_effect() {
    let sim = SimulatedDisk::default();
    sim.put("a", b"x");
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
    let log: Vec<String> = sim.log().iter().map(ToString::to_string).collect();
    assert_eq!(log, ["1 create a", "2 write a 3+2", "3 sync a"]);
    assert_eq!(sim.ops(), 3);
}

#[test]
fn a_held_sync_waits_until_it_is_released() {
    let sim = SimulatedDisk::default();
    sim.put("a", b"old");
    sim.hold_syncs();
    let mut file = sim.open("a").unwrap();
    file.write_at(0, b"new").unwrap();
    let syncing = std::thread::spawn(move || file.sync());
    sim.wait_for_held_sync("a");
    assert_eq!(sim.durable_image().contents("a").unwrap(), b"old");
    sim.release_syncs();
    syncing.join().unwrap().unwrap();
    assert_eq!(sim.durable_image().contents("a").unwrap(), b"new");
}

#[test]
fn bits_can_be_flipped_and_files_cut_without_a_process() {
    let sim = SimulatedDisk::default();
    sim.put("a", &[0; 600]);
    sim.flip_bit("a", 8 * 513 + 2);
    assert_eq!(sim.contents("a").unwrap()[513], 4);
    assert_eq!(sim.durable_image().contents("a").unwrap()[513], 4);
    sim.cut("a", 514);
    assert_eq!(sim.durable_image().contents("a").unwrap().len(), 514);
}

/// Only operations that change the disk count against the limit; reads do not.
#[test]
fn stop_after_ops_allows_a_number_of_changes_and_then_stops_the_disk() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, 512);
    sim.stop_after_ops(Some(2));
    file.read_at(0, &mut [0]).unwrap();
    file.write_at(0, &[2]).unwrap();
    assert!(!sim.has_stopped());
    file.sync().unwrap();
    // The disk counts as stopped only when an operation has failed.
    assert!(!sim.has_stopped());
    file.write_at(0, &[3]).unwrap_err();
    assert!(sim.has_stopped());
    file.read_at(0, &mut [0]).unwrap_err();
    assert_eq!(sim.contents("a").unwrap()[0], 2);
    sim.crash(Crash::Power);
    assert!(!sim.has_stopped());
    sim.handle().open("a").unwrap().write_at(0, &[3]).unwrap();
}

#[test]
fn a_wiped_disk_is_empty_and_its_process_is_dead() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, 512);
    let disk = sim.handle();
    let _lock = disk.lock("LOCK", "1").unwrap();
    sim.wipe();
    assert!(file.sync().is_err() && disk.create("b").is_err());
    assert!(sim.paths().is_empty() && sim.durable_image().paths().is_empty());
    let _lock = sim.handle().lock("LOCK", "2").unwrap();
    sim.handle().create("a").unwrap();
}

#[test]
fn only_a_crash_with_damage_leaves_garbage() {
    let (mut torn, mut garbage) = ([0, 0], [0, 0]);
    for seed in 0..300 {
        for (number, crash) in [Crash::Power, Crash::PowerAndDamage].into_iter().enumerate() {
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
            let mixtures = sectors.iter().filter(has_no_garbage).count()
                - count_filled_with(1)
                - count_filled_with(2);
            assert_eq!(mixtures as u64, effects.sectors_torn);
            if effects.sectors_torn + effects.sectors_garbage == 0 {
                assert!(!effects.damage);
            }
            if crash == Crash::Power {
                // A sector is torn (half written) only if another sector is lost entirely. The
                // first sector of a page is never torn.
                assert!(!effects.damage);
                assert!(effects.sectors_torn == 0 || 0 < effects.sectors_dropped);
                let mut first_of_pages = sectors.iter().step_by(8);
                assert!(first_of_pages.all(|it| it.iter().all(|byte| *byte == it[0])));
            }
            torn[number] += effects.sectors_torn;
            garbage[number] += effects.sectors_garbage;
        }
    }
    assert!(100 < torn[0] && 100 < torn[1], "{torn:?}");
    assert!(garbage[0] == 0 && 100 < garbage[1], "{garbage:?}");
}

/// Runs random operations and crashes on the disk. `seed` chooses the operations, and `first_byte`
/// the bytes that they write.
fn run_random_operations(first_byte: u64, sim: &SimulatedDisk, seed: u64) {
    let mut rng = Rng::stream(seed, "what the process does", 0);
    let mut disk = sim.handle();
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
                disk = sim.handle();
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
    let mut differing_disks = 0;
    for seed in 0..20 {
        let (one, two) = (run(seed), run(seed));
        assert_eq!(one.digest(), two.digest());
        assert_eq!(one.log(), two.log());
        assert_eq!(one.paths(), two.paths());
        for path in one.paths() {
            assert_eq!(one.contents(&path), two.contents(&path));
        }
        differing_disks += usize::from(one.digest() != run(seed + 100).digest());
    }
    assert_eq!(differing_disks, 20);
}

#[test]
fn the_digest_depends_on_what_is_durable() {
    let sim = SimulatedDisk::new(1);
    let mut file = file_of_ones(&sim, 512);
    let before = sim.digest();
    file.write_at(0, &[2]).unwrap();
    let written = sim.digest();
    assert_ne!(before, written);
    file.sync().unwrap();
    assert_ne!(sim.digest(), written);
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
        let contents: Vec<_> = paths.iter().map(|path| image.contents(path)).collect();
        assert!(!image.crash(Crash::PowerAndDamage).lost_anything());
        assert_eq!(image.paths(), paths);
        let after: Vec<_> = paths.iter().map(|path| image.contents(path)).collect();
        assert!(contents == after, "seed {seed}");
    }
}

#[test]
fn a_stale_sector_has_its_previous_bytes_and_no_file_is_damaged_twice() {
    for seed in 0..20 {
        let sim = SimulatedDisk::new(seed);
        let disk = sim.handle();
        disk.create_dir("snap").unwrap();
        disk.sync_dir("").unwrap();
        let mut file = disk.create("snap/1-1.snap").unwrap();
        file.write_at(0, &[1; SECTOR]).unwrap();
        file.sync().unwrap();
        file.write_at(0, &[2; SECTOR]).unwrap();
        file.sync().unwrap();
        assert_eq!(
            sim.rot(Rot::Stale, FileKind::Snapshot),
            None,
            "files without a durable name must not be damaged"
        );
        disk.sync_dir("snap").unwrap();

        assert_eq!(sim.rot(Rot::Stale, FileKind::Wal), None);
        let damaged_file = sim.rot(Rot::Stale, FileKind::Snapshot).unwrap();
        assert_eq!((&*damaged_file.path, damaged_file.offset), ("snap/1-1.snap", 0));
        assert_eq!(sim.contents("snap/1-1.snap").unwrap(), [1; SECTOR]);
        // After a crash, the file still counts as damaged and is not damaged again.
        file.write_at(SECTOR as u64, &[3; SECTOR]).unwrap();
        sim.crash(Crash::Power);
        assert_eq!(sim.rot(Rot::Flip, FileKind::Snapshot), None);
    }
}

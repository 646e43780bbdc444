//! A start on a disk that refuses new files cannot copy the last segment, and repairs it in place.

use raft_core::storage::simulated_disk::{OpKind, SimulatedDisk};

use crate::wal_support::{Run, Step, append_write, formed_disk, open_storage};

/// Opens the log without inodes, and appends an entry.
fn start_and_write(disk: &SimulatedDisk) -> Option<usize> {
    disk.take_inodes(true, true);
    let (mut storage, recovered) = open_storage(disk).ok()?;
    let index = recovered.entries.len() as u64 + 1;
    storage.write(&[append_write(1, 1, index, index, 10)]).ok()?;
    Some(index as usize)
}

/// After the failed sync, the batch is only in the page cache.
#[test]
fn what_a_start_without_inodes_has_seen_survives_a_power_loss() {
    let disk = formed_disk();
    let (mut storage, _) = open_storage(&disk).unwrap();
    disk.fail_nth(OpKind::Sync, 1);
    storage.write(&[append_write(1, 1, 2, 2, 1500)]).expect_err("the disk failed");
    drop(storage);

    disk.take_inodes(true, true);
    let (_, after_restart) = open_storage(&disk).unwrap();
    assert_eq!(after_restart.entries.len(), 2);
    assert_eq!(open_storage(&disk.durable_image()).unwrap().1, after_restart);
}

/// The first crash leaves a torn batch, an unproven one or none. The second one interrupts the repair.
#[test]
fn every_crash_point_of_a_start_without_inodes() {
    let steps = [Step::Write(vec![append_write(1, 1, 2, 2, 1200)])];
    let op_count = Run::execute(&formed_disk(), &steps).disk.op_count() - formed_disk().op_count();
    for first_stop in 0..=op_count {
        let disk = formed_disk();
        disk.stop_after_ops(Some(first_stop));
        let run = Run::execute(&disk, &steps);
        for (_, crashed) in disk.crash_images() {
            let found = open_storage(&crashed.durable_image()).unwrap().1.entries;
            assert!(run.error.is_some() || found.len() == 2);
            let has_finished = |second_stop| {
                let disk = crashed.durable_image();
                disk.stop_after_ops(Some(second_stop));
                let written = start_and_write(&disk);
                for (survivors, image) in disk.crash_images() {
                    let case = format!("stops {first_stop} and {second_stop}, {survivors:?}");
                    let opened = open_storage(&image).unwrap_or_else(|it| panic!("{case}: {it}"));
                    let entries = opened.1.entries;
                    assert!(entries.starts_with(&found), "{case}");
                    assert!(written.is_none_or(|count| count == entries.len()), "{case}");
                }
                written.is_some()
            };
            assert!((0..100).any(has_finished), "no start succeeds after {first_stop} operations");
        }
    }
}

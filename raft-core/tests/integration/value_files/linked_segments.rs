//! Closed segments of the log become packs.

use super::*;
use crate::damaged_files::{Damage, in_both_encodings};

/// A value of this size leaves little of its pages unused.
const LARGE_BYTES: usize = 8000;

fn large_value(key: u8) -> Vec<u8> {
    value(key).repeat(LARGE_BYTES / VALUE_BYTES as usize)
}

/// One node whose log has these keys, in several segments.
fn cluster_with(keys: Range<u8>, may_link: bool) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.disks[0].enable_direct_io();
    cluster.map(0).values.set_pack_bytes(64 << 10);
    if may_link {
        cluster.map(0).values.allow_links();
    }
    keys.for_each(|key| cluster.apply([[vec![key], large_value(key)].concat()]));
    cluster
}

fn unreadable(map: &Map) -> Vec<u8> {
    let lacks = |key: &u8| map.get(*key).inspect(|it| assert!(*it == large_value(*key))).is_none();
    map.references.keys().copied().filter(lacks).collect()
}

#[track_caller]
fn assert_has(map: &Map, keys: Range<u8>) {
    assert_eq!(Vec::from_iter(map.references.keys().copied()), Vec::from_iter(keys));
    assert_eq!(unreadable(map), [0u8; 0]);
}

/// Takes snapshots until the log has given up the segments that it has now.
fn outlive_log(cluster: &mut Cluster) {
    for _ in 0..3 {
        cluster.delete([255]);
        cluster.snapshot();
    }
}

#[test]
fn a_snapshot_copies_only_the_values_of_the_open_segment_once_links_are_allowed() {
    in_both_encodings(|_| {
        let [copied, linked] = [false, true].map(|may_link| {
            let mut cluster = cluster_with(0..40, may_link);
            cluster.snapshot();
            outlive_log(&mut cluster);
            cluster.start(0);
            cluster.leader();
            assert_has(cluster.map(0), 0..40);
            let disk = &cluster.disks[0];
            assert_eq!(files(disk, ".segment").is_empty(), !may_link);
            files(disk, ".pack").iter().map(|it| disk.contents(it).unwrap().len()).sum::<usize>()
        });
        assert!(40 * LARGE_BYTES < copied && linked < copied / 3, "{copied}, {linked}");
    });
}

#[test]
fn a_segment_that_is_mostly_dead_is_not_linked_and_one_that_dies_is_removed() {
    let mut cluster = cluster_with(0..40, true);
    cluster.delete((0..40).filter(|key| key % 4 != 0));
    cluster.snapshot();
    assert!(files(&cluster.disks[0], ".segment").is_empty());

    let mut cluster = cluster_with(0..40, true);
    cluster.snapshot();
    cluster.delete(1..40);
    cluster.until(|it| files(&it.disks[0], ".segment").is_empty());
    assert!(files(&cluster.disks[0], ".index").is_empty());
    assert_has(&stored(&cluster.disks[0]), 0..1);
}

#[test]
fn a_linked_segment_counts_once_on_the_disk_also_after_a_restart() {
    let mut cluster = cluster_with(0..40, true);
    let disk = cluster.disks[0].clone();
    disk.resize(64 << 20);
    let capacity_bytes = disk.file_count_and_bytes().1 + (64 << 20);
    cluster.snapshot();
    for _ in 0..2 {
        cluster.run(2000);
        let counted = cluster.running[&0].replica.disk_usage().unwrap().capacity_bytes();
        assert!(capacity_bytes.abs_diff(counted) < 100 << 10, "{counted} of {capacity_bytes}");
        assert!(4 < files(&disk, ".segment").len() && 5 < files(&disk, ".log").len());
        cluster.start(0);
    }
}

#[test]
fn a_crash_at_any_step_of_linking_and_removing_loses_nothing() {
    in_both_encodings(|_| {
        for operations in 0.. {
            let mut cluster = cluster_with(0..16, true);
            let disk = cluster.disks[0].clone();
            disk.stop_after_ops(Some(operations));
            cluster.snapshot();
            if !disk.has_stopped() {
                return assert!(!files(&disk, ".index").is_empty());
            }
            drop(cluster);
            disk.crash_images().iter().for_each(|(_, image)| assert_has(&stored(image), 0..16));
            disk.crash(Crash::Power);
            disk.clear_faults();
            let mut cluster = Cluster::on(vec![disk.clone()]);
            outlive_log(&mut cluster);
            cluster.run(500);
            assert_has(&stored(&disk.durable_image()), 0..16);
            assert_eq!(files(&disk, ".index").len(), files(&disk, ".segment").len());
            assert_eq!(cluster.running[&0].log.storage().snapshots().findings().report().found, 0);
        }
    });
}

#[test]
fn damage_to_one_place_of_an_index_loses_no_value_and_the_pack_is_rewritten() {
    in_both_encodings(|_| {
        let mut cluster = cluster_with(0..16, true);
        cluster.snapshot();
        outlive_log(&mut cluster);
        let intact = cluster.disks[0].durable_image();
        let path = &files(&intact, ".index")[0];
        for damage in Damage::all(&intact, path) {
            if matches!(damage, Damage::CutTo(_) | Damage::Removed) {
                continue;
            }
            let disk = intact.durable_image();
            damage.apply(&disk, path);
            assert_eq!(unreadable(&stored(&disk)), [0u8; 0], "{damage:?}");
        }
        Damage::FlippedByte(4096 + 50).apply(&intact, path);
        let mut cluster = Cluster::on(vec![intact.clone()]);
        cluster.until(|_| !files(&intact, ".index").contains(path));
        assert_has(&stored(&intact), 0..16);
    });
}

#[test]
fn a_segment_whose_index_is_lost_is_kept_and_searched() {
    let mut cluster = cluster_with(0..16, true);
    cluster.snapshot();
    outlive_log(&mut cluster);
    let disk = cluster.disks[0].durable_image();
    files(&disk, ".index").iter().for_each(|path| disk.remove(path).unwrap());
    let segments = files(&disk, ".segment");
    let mut cluster = Cluster::on(vec![disk.clone()]);
    cluster.run(5000);
    assert!(!unreadable(cluster.map(0)).is_empty() && files(&disk, ".segment") == segments);

    cluster.start(0);
    cluster.map(0).values.set_values_of_command(|command| vec![command.slice(1..)]);
    cluster.until(|_| files(&disk, ".segment").is_empty());
    assert_has(&stored(&disk), 0..16);
}

#[test]
fn a_segment_that_somebody_has_replaced_is_not_linked() {
    let mut cluster = cluster_with(0..16, true);
    let disk = cluster.disks[0].clone();
    let logs = files(&disk, ".log");
    for path in &logs[..logs.len() - 1] {
        disk.put_file(path, &vec![0; disk.contents(path).unwrap().len()]);
    }
    cluster.snapshot();
    assert_has(cluster.map(0), 0..16);
}

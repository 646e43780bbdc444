//! A single node gives up a copy of a value only after it has read the one that stays.

use std::fs;
use std::path::PathBuf;

use super::value_files::{damage, restart, snapshot_and_kill, value};
use crate::support::cluster::Cluster;
use crate::support::files::{FilePosition, find_in_log, read_all};
use crate::support::small_disk::SmallDisk;

/// One chunk.
const VALUE_BYTES: usize = 20_000;

fn prepare() -> Cluster {
    Cluster::prepare(1, &["--scrub-interval=0s", "--disk-quota=1GiB"])
}

fn prepare_on_small_disk() -> Option<(SmallDisk, Cluster)> {
    let mut cluster = prepare();
    let disk = SmallDisk::mount(&cluster.sandbox.path("disk"), 64)?;
    std::os::unix::fs::symlink(&disk.root, data_dir(&mut cluster)).unwrap();
    Some((disk, cluster))
}

fn data_dir(cluster: &mut Cluster) -> PathBuf {
    cluster.node_setup_mut(0).data_dir.clone()
}

fn files(cluster: &mut Cluster, folder: &str, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir(cluster).join(folder)).unwrap();
    let paths = entries.map(|it| it.unwrap().path());
    paths.filter(|it| it.extension().is_some_and(|it| it == extension)).collect()
}

/// Starts the node, and leaves it with a copy of the value in a pack, and one in its first segment.
fn start_with(cluster: &mut Cluster, value: &[u8]) {
    restart(cluster, 0);
    cluster.put(0, "/kv/v", value);
    cluster.put(0, "/kv/small", b"another entry");
    cluster.take_snapshot(0);
}

#[track_caller]
fn assert_survives_restart(cluster: &mut Cluster, value: &[u8]) {
    for _ in 0..2 {
        assert!(cluster.get(0, "/kv/v") == value);
        cluster.kill(0);
        restart(cluster, 0);
    }
}

fn leave_free(cluster: &mut Cluster, disk: &SmallDisk, bytes: u64) {
    files(cluster, "wal", "tmp").iter().for_each(|it| fs::remove_file(it).unwrap());
    disk.fill();
    let filler = fs::File::options().write(true).open(disk.root.join("filler")).unwrap();
    filler.set_len(filler.metadata().unwrap().len() - bytes).unwrap();
}

#[test]
fn a_repair_that_does_not_fit_says_what_it_needs_and_keeps_the_log() {
    let Some((disk, mut cluster)) = prepare_on_small_disk() else { return };
    start_with(&mut cluster, &value(1, VALUE_BYTES));
    cluster.kill(0);
    find_in_log(&data_dir(&mut cluster), b"another entry").flip_bit();
    leave_free(&mut cluster, &disk, 8 << 10);
    let log = read_all(&data_dir(&mut cluster).join("wal"));
    let refusal = cluster.node_setup_mut(0).run_until_exit().1.stderr();
    assert!(refusal.contains("KiB for the repaired log"), "{refusal}");
    assert!(read_all(&data_dir(&mut cluster).join("wal")) == log);
}

#[test]
fn a_second_repair_keeps_the_log_that_the_first_has_set_aside() {
    let (mut cluster, value) = (prepare(), value(1, VALUE_BYTES));
    start_with(&mut cluster, &value);
    cluster.kill(0);
    find_in_log(&data_dir(&mut cluster), b"another entry").flip_bit();
    restart(&mut cluster, 0);
    cluster.put(0, "/kv/small", b"a later entry");
    snapshot_and_kill(&mut cluster, 0);

    damage(&mut cluster, 0, &value);
    find_in_log(&data_dir(&mut cluster), b"a later entry").flip_bit();
    restart(&mut cluster, 0);
    assert_survives_restart(&mut cluster, &value);
}

#[test]
fn a_good_chunk_is_taken_from_a_damaged_entry() {
    let (mut cluster, value) = (prepare(), value(1, VALUE_BYTES));
    start_with(&mut cluster, &value);
    cluster.kill(0);
    damage(&mut cluster, 0, &value);
    let FilePosition { file, offset } = find_in_log(&data_dir(&mut cluster), &value);
    let log = fs::read(&file).unwrap();
    let key = log[..offset as usize].iter().rposition(|it| *it == b'v').unwrap();
    FilePosition { file, offset: key as u64 }.flip_bit();
    restart(&mut cluster, 0);
    assert_survives_restart(&mut cluster, &value);
}

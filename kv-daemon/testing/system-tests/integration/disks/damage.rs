//! Damaged logs. If acknowledged entries are damaged, a single node exits with code 13, names the
//! file and the offset, and changes nothing on disk. A member that is beyond repair is
//! instead replaced by a new node, whose directory is created next to the damaged one.
//!
//! `docs/disk-format.md` describes the format. The numbered pitfalls are listed in `docs/raft.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::files::{FilePosition, PAGE_BYTES, find_in_log, read_all};
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// A value of 6000 bytes (several sectors), none of them zero. Each `seed` gives another value.
fn value(seed: u8) -> Vec<u8> {
    let byte_at = |i: usize| (i * 31 + i / 251 * 7 + usize::from(seed) * 101) as u8 | 1;
    (0..6000).map(byte_at).collect()
}

/// Starts a single node, writes the keys `first`, `second` and `third`, and kills the node. Returns
/// the setup with which the node can be started again.
fn write_three_keys_and_kill(sandbox: &Sandbox) -> Setup {
    let mut daemon = Setup::new(sandbox.root(), "node1", sandbox.reserve_port()).start();
    daemon.wait_ready();
    daemon.put("/kv/first", &value(1));
    daemon.put("/kv/second", &value(2));
    daemon.put("/kv/third", &value(3));
    daemon.kill();
    daemon.setup().clone()
}

/// Checks that the node exits with code 13, names the file and an offset near the damage, and
/// changes nothing on disk. Starts the node twice, because the second start must do the same.
fn assert_reports_damage(setup: &Setup, damage_position: &FilePosition) {
    let files_before = read_all(&setup.data_dir);
    for attempt in 1..=2 {
        let (exit, daemon) = setup.run_until_exit();
        let log = daemon.stderr();
        assert_eq!(exit, Exit::Code(13), "attempt {attempt}: {log}");
        assert!(
            log.contains(&damage_position.file_name()),
            "{} is not named: {log}",
            damage_position.file_name()
        );
        let logged_numbers = numbers_in(&log);
        // The node logs the offset at which the damaged batch (the records of one write to the log)
        // begins. In these tests, a batch is at most two pages long.
        let is_near_damage =
            |offset: &u64| offset.abs_diff(damage_position.offset) <= 2 * PAGE_BYTES;
        assert!(
            logged_numbers.iter().any(is_near_damage),
            "no offset near {} is named: {log}",
            damage_position.offset
        );
        assert_eq!(
            files_before,
            read_all(&setup.data_dir),
            "attempt {attempt} changed something on disk"
        );
        assert!(
            !replacement_dir(&setup.data_dir).exists(),
            "attempt {attempt} left an empty directory"
        );
    }
}

/// All numbers in a text.
fn numbers_in(text: &str) -> Vec<u64> {
    let words = text.split(|character: char| !character.is_ascii_digit());
    words.filter_map(|word| word.parse().ok()).collect()
}

/// Pitfall 49: a flipped bit in a record that other records follow must be reported as damage, and
/// not mistaken for a torn write.
#[test]
fn pitfall_49_a_flipped_bit_in_the_middle_is_damage() {
    let sandbox = Sandbox::new();
    let setup = write_three_keys_and_kill(&sandbox);
    let damage_position = find_in_log(&setup.data_dir, &value(2)).plus(3000);
    damage_position.flip_bit();
    assert_reports_damage(&setup, &damage_position);
    damage_position.flip_bit();
    let mut daemon = setup.start();
    daemon.wait_ready();
    assert_eq!(
        daemon.read_value("/kv/second"),
        Some(value(2)),
        "the node must start after the repair"
    );
}

#[test]
fn a_missing_meta_file_is_damage_and_is_not_recreated() {
    let sandbox = Sandbox::new();
    let setup = write_three_keys_and_kill(&sandbox);
    fs::remove_file(setup.data_dir.join("META")).expect("META can be removed");
    let files_before = read_all(&setup.data_dir);
    let (exit, daemon) = setup.run_until_exit();
    assert_eq!(exit, Exit::Code(13), "{}", daemon.stderr());
    assert_eq!(files_before, read_all(&setup.data_dir), "something on disk was changed");
}

/// Starts three nodes, writes some keys, and kills all nodes.
fn stopped_cluster() -> Cluster {
    let mut cluster = Cluster::start(3, &[]);
    for seed in 1..=3 {
        cluster.put(0, &format!("/kv/{seed}"), &value(seed));
        // This gives each write its own batch in every log.
        (0..3).for_each(|i| cluster.wait_synced(i));
    }
    cluster.kill_all();
    cluster
}

/// Damages a stopped node beyond repair.
fn damage_meta(cluster: &mut Cluster, node_index: usize) -> FilePosition {
    let file = cluster.node_setup_mut(node_index).data_dir.join("META");
    let damage_position = FilePosition { file, offset: 20 };
    damage_position.flip_bit();
    damage_position
}

/// The directory in which the replacement node keeps its data until the cluster admits the node.
fn replacement_dir(data_dir: &Path) -> PathBuf {
    PathBuf::from(format!("{}.replacement", data_dir.display()))
}

/// The `.damaged-TIME` directories, which keep the damaged data of a replaced node.
fn kept_damaged_dirs(data_dir: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}.damaged-", data_dir.display());
    let entries =
        fs::read_dir(data_dir.parent().expect("a parent directory")).expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.display().to_string().starts_with(&prefix)).collect()
}

/// All files of a directory, by their relative paths.
fn files_by_relative_path(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let to_relative = |path: PathBuf| path.strip_prefix(directory).expect("a subpath").to_owned();
    read_all(directory).into_iter().map(|(path, bytes)| (to_relative(path), bytes)).collect()
}

#[test]
fn a_damaged_node_is_replaced_automatically() {
    let mut cluster = stopped_cluster();
    damage_meta(&mut cluster, 2);
    let data_dir = cluster.node_setup_mut(2).data_dir.clone();
    let files_before = files_by_relative_path(&data_dir);
    // The replacement node is ready only once it is a voter.
    cluster.start_all();
    for part in ["is damaged at byte", "asks the cluster to accept it in place", "is kept in"] {
        cluster.daemon(2).wait_for_log_text(part);
    }
    let damaged_dirs = kept_damaged_dirs(&data_dir);
    assert_eq!(damaged_dirs.len(), 1, "{damaged_dirs:?}");
    assert!(
        files_by_relative_path(&damaged_dirs[0]) == files_before,
        "the damaged data was changed"
    );
    assert!(!replacement_dir(&data_dir).exists());

    // A voter is ready while the old voters still need a majority of their own.
    wait_until("the change is complete", || {
        cluster.daemon(2).get("/cluster/status").unwrap().json()["changing"] == false
    });
    // With another node down, the cluster depends on the vote and the data of the new node.
    cluster.kill(0);
    cluster.wait_leader();
    for seed in 1..=3 {
        assert_eq!(cluster.get(2, &format!("/kv/{seed}")), value(seed));
    }
    cluster.spawn_node(0);

    // The replacement ends with two renames: the damaged directory is moved aside, and the new
    // directory takes its place. Simulate a crash before each rename.
    for renames_done in [0, 1] {
        cluster.kill(2);
        fs::rename(&data_dir, replacement_dir(&data_dir)).expect("the node is stopped");
        if renames_done == 0 {
            fs::rename(&damaged_dirs[0], &data_dir).expect("the node is stopped");
        }
        cluster.start_node(2);
        assert_eq!(cluster.get(2, "/kv/2"), value(2));
        assert!(!replacement_dir(&data_dir).exists());
    }
}

/// A power failure has damaged two of three nodes. Their two empty replacements would be a
/// majority, but must not form a cluster.
#[test]
fn two_damaged_nodes_do_not_form_an_empty_cluster() {
    let mut cluster = stopped_cluster();
    let flipped_bit = damage_meta(&mut cluster, 0);
    damage_meta(&mut cluster, 1);
    let data_dirs = [0, 1].map(|i| cluster.node_setup_mut(i).data_dir.clone());
    let files_before = data_dirs.clone().map(|data| files_by_relative_path(&data));
    let wait_for_reason = |cluster: &Cluster, why: &str| {
        for i in [0, 1] {
            let explains_reason = |text: &str| text.contains(why) && text.contains("kv recover");
            let health =
                cluster.wait_health(i, "says why", |health| explains_reason(&health.status));
            assert!(health.http_status == 503 && health.role == "forming", "{health:?}");
            assert!(health.status.contains("is damaged"), "{health:?}");
        }
    };
    cluster.spawn_node(0);
    cluster.spawn_node(1);
    wait_for_reason(&cluster, "no member that has its data answers");
    cluster.daemon(0).wait_for_log_text("kv recover");
    cluster.spawn_node(2);
    wait_for_reason(&cluster, "not added yet");
    cluster.kill(0);
    cluster.spawn_node(0);
    wait_for_reason(&cluster, "not added yet");
    assert!(
        data_dirs.clone().map(|data| files_by_relative_path(&data)) == files_before,
        "the damaged data was changed"
    );
    assert!(
        data_dirs.iter().all(|data| kept_damaged_dirs(data).is_empty()),
        "a directory was renamed"
    );

    // Once one damaged node is repaired, there is a majority again, and the other damaged node is
    // replaced.
    cluster.kill(0);
    flipped_bit.flip_bit();
    cluster.start_all();
    assert_eq!(cluster.get(1, "/kv/2"), value(2));
    assert!(
        kept_damaged_dirs(&data_dirs[0]).is_empty() && kept_damaged_dirs(&data_dirs[1]).len() == 1
    );
}

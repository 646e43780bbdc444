//! Damaged logs. If acknowledged entries are damaged, a single node exits with code 13, names the
//! file and the offset, and changes nothing on disk. A damaged member of a larger cluster is
//! instead replaced by a new node, whose directory is created next to the damaged one. A torn write
//! at the end of the log is removed and the node starts.
//!
//! `docs/disk-format.md` describes the format. The numbered pitfalls are listed in `docs/raft.md`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::files::{FilePosition, PAGE, SECTOR, contents, find_in_log};
use crate::support::sandbox::Sandbox;

/// A value of 6000 bytes (several sectors), none of them zero. Each `seed` gives another value.
fn value(seed: u8) -> Vec<u8> {
    let noise = |i: usize| (i * 31 + i / 251 * 7 + usize::from(seed) * 101) as u8 | 1;
    (0..6000).map(noise).collect()
}

/// Runs a single node until it has acknowledged `first`, `second` and `third`, and kills it.
/// Returns its setup.
fn setup_after_kill(sandbox: &Sandbox) -> Setup {
    let mut daemon = Setup::new(sandbox.root(), "node1", sandbox.port()).start();
    daemon.wait_ready();
    daemon.put("/kv/first", &value(1));
    daemon.put("/kv/second", &value(2));
    daemon.put("/kv/third", &value(3));
    daemon.kill();
    daemon.setup().clone()
}

/// Checks that the node exits with code 13, names the file and an offset near the damage, and
/// changes nothing on disk. Starts the node twice, because the second start must do the same.
fn assert_reports_damage(setup: &Setup, damaged: &FilePosition) {
    let before = contents(&setup.data);
    for attempt in 1..=2 {
        let (exit, daemon) = setup.run();
        let log = daemon.stderr();
        assert_eq!(exit, Exit::Code(13), "attempt {attempt}: {log}");
        assert!(log.contains(&damaged.name()), "{} is not named: {log}", damaged.name());
        let logged_numbers = numbers(&log);
        // The node names the start of the damaged batch. A batch of this test has at most two
        // pages.
        let near = |offset: &u64| offset.abs_diff(damaged.offset) <= 2 * PAGE;
        assert!(
            logged_numbers.iter().any(near),
            "no offset near {} is named: {log}",
            damaged.offset
        );
        assert_eq!(before, contents(&setup.data), "attempt {attempt} changed something on disk");
        assert!(!replacement(&setup.data).exists(), "attempt {attempt} left an empty directory");
    }
}

/// All numbers in a text.
fn numbers(text: &str) -> Vec<u64> {
    let words = text.split(|byte: char| !byte.is_ascii_digit());
    words.filter_map(|word| word.parse().ok()).collect()
}

/// Pitfall 49: a flipped bit in an acknowledged record is not a torn write if other records follow.
#[test]
fn pitfall_49_a_flipped_bit_in_the_middle_is_damage() {
    let sandbox = Sandbox::new();
    let setup = setup_after_kill(&sandbox);
    let damaged = find_in_log(&setup.data, &value(2)).plus(3000);
    damaged.flip();
    assert_reports_damage(&setup, &damaged);
    damaged.flip();
    let mut daemon = setup.start();
    daemon.wait_ready();
    assert_eq!(daemon.read("/kv/second"), Some(value(2)), "the node must start after the repair");
}

/// A flipped bit in the last record is damage too: all sectors of the record were written, so it
/// cannot be a torn write.
#[test]
fn pitfall_49_a_flipped_bit_in_the_last_record_is_damage() {
    let sandbox = Sandbox::new();
    let setup = setup_after_kill(&sandbox);
    let damaged = find_in_log(&setup.data, &value(3)).plus(3000);
    damaged.flip();
    assert_reports_damage(&setup, &damaged);
}

#[test]
fn pitfall_49_a_sector_zeroed_in_the_middle_is_damage() {
    let sandbox = Sandbox::new();
    let setup = setup_after_kill(&sandbox);
    let damaged = find_in_log(&setup.data, &value(2)).plus(1000).align_up(SECTOR);
    damaged.zero(SECTOR);
    assert_reports_damage(&setup, &damaged);
}

/// A truncated log is reported as damage. Possible causes are an incomplete copy of the directory
/// or a bad repair of the file system.
#[test]
fn pitfall_49_a_log_cut_short_inside_acknowledged_bytes_is_damage() {
    let sandbox = Sandbox::new();
    let setup = setup_after_kill(&sandbox);
    let damaged = find_in_log(&setup.data, &value(2)).plus(3000);
    damaged.truncate();
    assert_reports_damage(&setup, &damaged);
}

#[test]
fn a_missing_log_is_damage_and_not_a_fresh_start() {
    let sandbox = Sandbox::new();
    let setup = setup_after_kill(&sandbox);
    fs::remove_dir_all(setup.data.join("wal")).expect("the log can be removed");
    let (exit, daemon) = setup.run();
    assert_eq!(exit, Exit::Code(13), "{}", daemon.stderr());
}

#[test]
fn a_missing_identity_is_not_replaced() {
    let sandbox = Sandbox::new();
    let setup = setup_after_kill(&sandbox);
    fs::remove_file(setup.data.join("META")).expect("META can be removed");
    let before = contents(&setup.data);
    let (exit, daemon) = setup.run();
    assert_eq!(exit, Exit::Code(13), "{}", daemon.stderr());
    assert_eq!(before, contents(&setup.data), "something on disk was changed");
}

#[test]
fn a_flipped_bit_in_the_identity_is_damage() {
    let sandbox = Sandbox::new();
    let setup = setup_after_kill(&sandbox);
    FilePosition { file: setup.data.join("META"), offset: 20 }.flip();
    let (exit, daemon) = setup.run();
    assert_eq!(exit, Exit::Code(13), "{}", daemon.stderr());
    assert!(daemon.stderr().contains("META"), "the file is not named: {}", daemon.stderr());
}

/// If the data directory is a symlink, the node exits instead of being replaced. The link might
/// lead to another disk, so the replacement directory cannot be created next to the damaged data.
#[test]
fn damaged_data_behind_a_link_is_not_replaced() {
    let sandbox = Sandbox::new();
    let mut setup = setup_after_kill(&sandbox);
    find_in_log(&setup.data, &value(2)).plus(3000).flip();
    let link = sandbox.path("link");
    symlink(&setup.data, &link).expect("a link can be made");
    setup.data = link;
    let (exit, daemon) = setup.run();
    assert_eq!(exit, Exit::Code(13), "{}", daemon.stderr());
    assert!(daemon.stderr().contains("a mount point or a link"), "{}", daemon.stderr());
}

/// Pitfall 48: a power failure during the last write. One sector of the batch was not written, and
/// nothing follows it. The batch was not acknowledged, so the node removes it.
#[test]
fn pitfall_48_a_torn_last_batch_is_trimmed_and_the_node_starts() {
    for missing_from in [0, 1000, 4000] {
        let sandbox = Sandbox::new();
        let setup = setup_after_kill(&sandbox);
        let last = find_in_log(&setup.data, &value(3));
        last.plus(6000).align_up(PAGE).zero_rest();
        last.plus(missing_from).align_up(SECTOR).zero(SECTOR);

        let mut daemon = setup.start();
        daemon.wait_ready();
        assert_eq!(daemon.read("/kv/first"), Some(value(1)));
        assert_eq!(daemon.read("/kv/second"), Some(value(2)));
        assert_eq!(daemon.read("/kv/third"), None, "a torn write must not be applied");
        daemon.put("/kv/third", &value(4));
        daemon.kill();

        let mut daemon = setup.start();
        daemon.wait_ready();
        assert_eq!(daemon.read("/kv/second"), Some(value(2)));
        assert_eq!(daemon.read("/kv/third"), Some(value(4)), "later writes must be kept");
    }
}

/// Starts three nodes, writes some keys, and kills all nodes.
fn stopped_cluster() -> Cluster {
    let mut cluster = Cluster::start(3, &[]);
    for seed in 1..=3 {
        cluster.put(0, &format!("/kv/{seed}"), &value(seed));
    }
    (0..3).for_each(|i| cluster.wait_caught_up(i));
    cluster.kill_all();
    cluster
}

/// Damages an acknowledged write in the log of a stopped node.
fn damage(cluster: &mut Cluster, i: usize) -> FilePosition {
    let damaged = find_in_log(&cluster.setup(i).data, &value(2)).plus(3000);
    damaged.flip();
    damaged
}

/// The directory in which the replacement node keeps its data until the cluster admits the node.
fn replacement(data: &Path) -> PathBuf {
    PathBuf::from(format!("{}.replacement", data.display()))
}

/// The `.damaged-TIME` directories, which keep the damaged data of a replaced node.
fn kept_damaged_dirs(data: &Path) -> Vec<PathBuf> {
    let prefix = format!("{}.damaged-", data.display());
    let entries = fs::read_dir(data.parent().expect("a parent directory")).expect("a directory");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths.filter(|path| path.display().to_string().starts_with(&prefix)).collect()
}

/// All files of a directory, by their relative paths.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let inside = |path: PathBuf| path.strip_prefix(directory).expect("a subpath").to_owned();
    contents(directory).into_iter().map(|(path, bytes)| (inside(path), bytes)).collect()
}

#[test]
fn a_damaged_node_is_replaced_automatically() {
    let mut cluster = stopped_cluster();
    damage(&mut cluster, 2);
    let data = cluster.setup(2).data.clone();
    let before = files(&data);
    cluster.start_all();
    // The replacement node is ready only once it is a voter.
    cluster.daemon(2).wait_ready();
    let log = cluster.daemon(2).stderr();
    for part in ["is damaged at byte", "asks the cluster to accept it in place", "is kept in"] {
        assert!(log.contains(part), "{part:?} is missing: {log}");
    }
    let kept = kept_damaged_dirs(&data);
    assert_eq!(kept.len(), 1, "{kept:?}");
    assert!(files(&kept[0]) == before, "the damaged data was changed");
    assert!(!replacement(&data).exists());

    // With another node down, the cluster depends on the vote and the data of the new node.
    cluster.kill(0);
    cluster.wait_leader();
    for seed in 1..=3 {
        assert_eq!(cluster.get(2, &format!("/kv/{seed}")), value(seed));
    }
    cluster.start_node(0);

    // The replacement ends with two renames: the damaged directory is moved aside, and the new
    // directory takes its place. Simulate a crash before each rename.
    for renames_done in [0, 1] {
        cluster.kill(2);
        fs::rename(&data, replacement(&data)).expect("the node is stopped");
        if renames_done == 0 {
            fs::rename(&kept[0], &data).expect("the node is stopped");
        }
        cluster.start_node(2);
        cluster.daemon(2).wait_ready();
        assert_eq!(cluster.get(2, "/kv/2"), value(2));
        assert!(!replacement(&data).exists());
    }
}

/// The first node of a cluster is often started without `--peers`. When its data is damaged, it
/// still finds its cluster, because the other members contact it.
#[test]
fn a_damaged_node_without_peers_is_found_by_its_cluster() {
    let mut cluster = stopped_cluster();
    damage(&mut cluster, 0);
    cluster.setup(0).peers.clear();
    cluster.setup(0).flags = vec!["--form-after".to_owned(), "60s".to_owned()];
    cluster.start_all();
    cluster.daemon(0).wait_ready();
    assert_eq!(cluster.get(0, "/kv/2"), value(2));
}

/// A power failure has damaged two of three nodes. Their two empty replacements would be a
/// majority, but must not form a cluster.
#[test]
fn two_damaged_nodes_do_not_form_an_empty_cluster() {
    let mut cluster = stopped_cluster();
    let flipped_bit = damage(&mut cluster, 0);
    damage(&mut cluster, 1);
    let data = [0, 1].map(|i| cluster.setup(i).data.clone());
    let before = data.clone().map(|data| files(&data));
    let wait_for_reason = |cluster: &Cluster, why: &str| {
        for i in [0, 1] {
            let says_why = |text: &str| text.contains(why) && text.contains("kv recover");
            let health = cluster.wait_health(i, "says why", |health| says_why(&health.status));
            assert!(health.http == 503 && health.role == "forming", "{health:?}");
            assert!(health.status.contains("is damaged"), "{health:?}");
        }
    };
    cluster.start_node(0);
    cluster.start_node(1);
    wait_for_reason(&cluster, "no member that has its data answers");
    cluster.daemon(0).wait_log("kv recover");
    cluster.start_node(2);
    wait_for_reason(&cluster, "not added yet");
    cluster.kill(0);
    cluster.start_node(0);
    wait_for_reason(&cluster, "not added yet");
    assert!(data.clone().map(|data| files(&data)) == before, "the damaged data was changed");
    assert!(data.iter().all(|data| kept_damaged_dirs(data).is_empty()), "a directory was renamed");

    // Once one damaged node is repaired, there is a majority again, and the other damaged node is
    // replaced.
    cluster.kill(0);
    flipped_bit.flip();
    cluster.start_node(0);
    (0..3).for_each(|i| cluster.daemon(i).wait_ready());
    assert_eq!(cluster.get(1, "/kv/2"), value(2));
    assert!(kept_damaged_dirs(&data[0]).is_empty() && kept_damaged_dirs(&data[1]).len() == 1);
}

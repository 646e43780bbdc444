//! Damage on several nodes, old copies of a directory, and replicas that differ.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use raft_core::internal::format::{
    PAGE, SegmentChecksum, SegmentHeader, encode_batch, read_batch_header, read_records,
};
use raft_core::internal::trust::load_acknowledged;
use raft_core::storage::disk::FileDisk;
use raft_core::storage::encrypted::{HEADER_PAGE_BYTES, decrypt_file};
use raft_core::types::NodeId;

use crate::access::secure::{create_certificates, with_paths};
use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::daemon::Setup;
use crate::support::files::{FilePosition, SECTOR_BYTES, copy_dir, find_in_log, read_all};
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv, new_token};
use crate::support::{budget, wait_for, wait_until};

const SECRET: [u8; 32] = [7; 32];
const SMALL_SEGMENTS: [&str; 2] = ["--segment-bytes", "64KiB"];

fn tag(key: usize) -> String {
    format!("<value of {key}>")
}

/// The values of the first ten keys go into packs.
pub fn value(key: usize) -> Vec<u8> {
    (tag(key) + &"x".repeat(if key < 10 { 3000 } else { 10 })).into()
}

/// Gives each key a batch of its own in every log.
pub fn write(cluster: &Cluster, keys: impl IntoIterator<Item = usize>) {
    for key in keys {
        cluster.put(0, &format!("/kv/{key}"), &value(key));
        (0..cluster.ports().len()).for_each(|i| cluster.wait_synced(i));
    }
}

fn snapshot_all(cluster: &Cluster) {
    for i in 0..cluster.ports().len() {
        cluster.wait_caught_up(i);
        cluster.take_snapshot(i);
    }
}

/// Keys 0 to 19 are only in snapshots and packs, and keys 30 to 39 only in the log.
fn fill(cluster: &Cluster) {
    wait_until("values go into files", || metric(cluster, 0, "kv_values_converting") == 0);
    for keys in [0..25, 25..30] {
        write(cluster, keys);
        snapshot_all(cluster);
    }
    write(cluster, 30..40);
}

pub fn dir_of(cluster: &mut Cluster, i: usize) -> PathBuf {
    cluster.node_setup_mut(i).data_dir.clone()
}

/// Where the files of a folder have the value of a key.
fn find(dir: &Path, folder: &str, key: usize) -> Vec<FilePosition> {
    let (is_encrypted, tag) = (dir.join("KEY").exists(), tag(key));
    let files = fs::read_dir(dir.join(folder)).unwrap().map(|it| it.unwrap().path());
    let places =
        Vec::from_iter(files.filter(|it| it.extension().unwrap() != "tmp").filter_map(|file| {
            let bytes = fs::read(&file).ok()?;
            let (bytes, header) = if is_encrypted {
                (decrypt_file(&SECRET, &bytes), HEADER_PAGE_BYTES)
            } else {
                (bytes, 0)
            };
            let offset = bytes.windows(tag.len()).position(|it| it == tag.as_bytes())?;
            Some(FilePosition { file, offset: header + offset as u64 + 5 })
        }));
    assert!(!places.is_empty(), "{folder} has no {tag}");
    places
}

pub fn flip(dir: &Path, folder: &str, key: usize) {
    find(dir, folder, key).iter().for_each(FilePosition::flip_bit);
}

fn metric(cluster: &Cluster, i: usize, name: &str) -> u64 {
    cluster.call(i, &Request::get("/metrics")).metric(name)
}

/// Waits until a field of `/health` contains this text, and returns the field.
pub fn reported(cluster: &mut Cluster, i: usize, field: &str, text: &str) -> String {
    wait_for(text, || {
        Some(cluster.daemon(i).health()?[field].as_str().filter(|it| it.contains(text))?.to_owned())
    })
}

pub fn assert_all_have(cluster: &mut Cluster, key_count: usize) {
    for i in 0..cluster.ports().len() {
        cluster.daemon(i).wait_ready();
        cluster.wait_caught_up(i);
        for key in 0..key_count {
            let read = || {
                cluster
                    .daemon(i)
                    .get(&format!("/kv/{key}?consistency=stale"))
                    .ok()
                    .filter(|it| it.status < 500)
            };
            assert!(
                wait_for("the key is readable", read).body == value(key),
                "key {key} on node {i}"
            );
        }
    }
}

fn recover(cluster: &mut Cluster, to: &str) -> (KvOutput, Vec<usize>) {
    let dirs = Vec::from_iter((0..cluster.ports().len()).map(|i| dir_of(cluster, i)));
    recover_from(cluster, &dirs, to, &[])
}

/// Also returns which of the first 40 keys the new cluster lacks.
pub fn recover_from(
    cluster: &Cluster,
    dirs: &[PathBuf],
    to: &str,
    flags: &[&str],
) -> (KvOutput, Vec<usize>) {
    let data_dir = cluster.sandbox.path(to);
    let dirs = Vec::from_iter(dirs.iter().map(|it| it.to_str().unwrap()));
    let output =
        kv(&[&["recover", "--yes", "--to", data_dir.to_str().unwrap()], flags, &dirs].concat());
    let name =
        output.stderr.split_once("--id ").expect(&output.stderr).1.split(' ').next().unwrap();
    let mut daemon = Setup {
        data_dir,
        ..Setup::new(cluster.sandbox.root(), name, cluster.sandbox.reserve_port())
    }
    .start();
    daemon.wait_ready();
    let lost = (0..40)
        .filter(|key| daemon.read_value(&format!("/kv/{key}")) != Some(value(*key)))
        .collect();
    (output, lost)
}

#[test]
fn different_damage_on_all_nodes_is_repaired() {
    budget::reserve(5);
    for (count, is_encrypted) in [(3, true), (5, false)] {
        let mut cluster = Cluster::prepare(count, &SMALL_SEGMENTS);
        let key_file = cluster.sandbox.path("key");
        fs::write(&key_file, SECRET).unwrap();
        for i in (0..count).filter(|_| is_encrypted) {
            cluster
                .node_setup_mut(i)
                .flags
                .push(format!("--encryption-key-file={}", key_file.display()));
        }
        cluster.start_all();
        assert_all_have(&mut cluster, 0);
        fill(&cluster);
        cluster.kill_all();
        // Everything that is damaged has exactly one good copy.
        for i in 0..count {
            let dir = dir_of(&mut cluster, i);
            for other in cluster.others(i) {
                flip(&dir, "values", other);
                let FilePosition { file, offset } = find(&dir, "wal", 30 + other).remove(0);
                match other % 2 {
                    0 => FilePosition { file, offset }.flip_bit(),
                    _ => FilePosition { file, offset: offset - offset % SECTOR_BYTES }
                        .write_zeroes(SECTOR_BYTES),
                }
            }
            (0 < i).then(|| flip(&dir, "snap", 10 + i));
        }
        cluster.start_all();
        assert_all_have(&mut cluster, 40);
        (0..count).for_each(|i| _ = reported(&mut cluster, i, "damage", "repaired"));
    }
}

#[test]
fn a_node_that_has_lost_its_identity_still_gives_its_copies() {
    let mut cluster = Cluster::start(3, &SMALL_SEGMENTS);
    fill(&cluster);
    cluster.kill_all();
    for dir in [0, 1].map(|i| dir_of(&mut cluster, i)) {
        flip(&dir, "wal", 33);
        flip(&dir, "values", 3);
    }
    // A link stands in for a mount point.
    let link = cluster.sandbox.path("link");
    symlink(dir_of(&mut cluster, 2), &link).unwrap();
    cluster.node_setup_mut(2).data_dir = link.clone();
    fs::remove_file(link.join("META")).unwrap();
    let (output, lost) = recover(&mut cluster, "whole");
    assert!(output.code == Some(0) && lost.is_empty(), "{output:?} {lost:?}");
    assert!(format!("{output:?}").contains("link has no readable META"));
    cluster.start_all();
    assert_all_have(&mut cluster, 40);
    assert!(link.is_symlink() && !link.join("replacement").exists());
    assert!(
        fs::read_dir(&link).unwrap().any(|it| it.unwrap().path().join("wal").exists()),
        "the old files are kept"
    );

    // As after a crash while the new files are moved into place.
    cluster.kill(2);
    fs::create_dir(link.join("replacement.admitted")).unwrap();
    fs::rename(link.join("wal"), link.join("replacement.admitted/wal")).unwrap();
    cluster.start_node(2);
    assert_all_have(&mut cluster, 40);
    assert_eq!(metric(&cluster, 2, "kv_damage_found_total"), 0);
}

#[test]
fn without_a_good_copy_nothing_is_served_and_recover_saves_the_rest() {
    let mut cluster = Cluster::start(3, &SMALL_SEGMENTS);
    fill(&cluster);
    cluster.kill_all();
    let dirs = [0, 1, 2].map(|i| dir_of(&mut cluster, i));
    dirs.iter().for_each(|dir| flip(dir, "wal", 35));
    let files = read_all(&dirs[0]);
    cluster.spawn_all();
    for i in 0..3 {
        assert!(
            reported(&mut cluster, i, "status", "no good copy of entry").contains("kv recover")
        );
        let refusal = cluster.daemon(i).get("/kv/35?consistency=stale").unwrap();
        assert!(refusal.status == 503 && refusal.text().contains("kv recover"));
        assert_eq!(metric(&cluster, i, "kv_damage_unhealed"), 1);
    }
    cluster.stop_all();
    assert!(read_all(&dirs[0]) == files);
    let (output, lost) = recover(&mut cluster, "most");
    assert!(
        output.code == Some(1) && output.stderr.contains("(after the change of 34)"),
        "{output:?}"
    );
    assert_eq!(lost, [35]);

    dirs.iter().for_each(|dir| flip(dir, "snap", 10));
    let (output, lost) = recover(&mut cluster, "some");
    assert!(output.code == Some(1) && output.stderr.contains("entries 1 to"), "{output:?}");
    assert!(lost.contains(&0) && lost.iter().all(|key| *key < 25 || *key == 35), "{lost:?}");
}

#[test]
fn the_scrubber_heals_an_idle_cluster() {
    let mut cluster = Cluster::start(3, &["--scrub-interval", "200ms"]);
    fill(&cluster);
    snapshot_all(&cluster);
    for i in 0..3 {
        let dir = dir_of(&mut cluster, i);
        let places = [find(&dir, "wal", 35), find(&dir, "snap", 10), find(&dir, "values", i)];
        cluster.pause(i);
        places.iter().flatten().filter(|it| it.file.exists()).for_each(FilePosition::flip_bit);
        FilePosition { file: dir.join("META"), offset: 20 }.flip_bit();
        cluster.resume(i);
        wait_until("the damaged files are gone", || {
            places.iter().flatten().all(|it| !it.file.exists())
        });
        cluster.daemon(i).wait_for_log_text("it was written anew");
        wait_until("all is healed", || metric(&cluster, i, "kv_damage_unhealed") == 0);
    }
    cluster.kill_all();
    cluster.start_all();
    assert_all_have(&mut cluster, 40);
    assert_eq!([0, 1, 2].map(|i| metric(&cluster, i, "kv_damage_found_total")), [0; 3]);
}

#[test]
fn an_old_copy_of_a_directory_is_replaced() {
    for (was_leader, stops_all) in [(false, false), (true, true)] {
        let mut cluster = Cluster::start(3, &[]);
        let old = (cluster.wait_leader() + usize::from(!was_leader)) % 3;
        let (dir, copy) = (dir_of(&mut cluster, old), cluster.sandbox.path("copy"));
        let id =
            NodeId(u64::from_str_radix(&reported(&mut cluster, old, "node_id", ""), 16).unwrap());
        wait_until("the node has a table", || dir.join("ACKED").exists());
        cluster.pause(old);
        copy_dir(&dir, &copy);
        cluster.resume(old);
        write(&cluster, 0..5);
        let (index, others) = (cluster.health(old).unwrap().commit_index, cluster.others(old));
        for disk in
            Vec::from_iter(others.iter().map(|i| FileDisk::read_only(dir_of(&mut cluster, *i))))
        {
            wait_until("the peer has the evidence", || {
                load_acknowledged(&disk).unwrap().is_some_and(|it| index <= it.of(id).0.0)
            });
        }
        if stops_all {
            cluster.kill_all();
            // The old copy must get the chance to vote.
            let flags = Vec::from_iter(SHORT_ELECTION_TIMEOUT.iter().map(|it| it.to_string()));
            (0..3).for_each(|i| cluster.node_setup_mut(i).flags.clone_from(&flags));
        } else {
            cluster.kill(old);
        }
        fs::remove_dir_all(&dir).unwrap();
        fs::rename(&copy, &dir).unwrap();
        cluster.spawn_node(old);
        if stops_all {
            // With the vote of the old copy, these two would be a majority.
            cluster.spawn_node(others[0]);
            reported(&mut cluster, old, "damage", "it is an old copy");
            cluster.kill(old);
            cluster.spawn_node(old);
            reported(&mut cluster, old, "status", "must not vote again");
            assert_eq!(cluster.health(others[0]).unwrap().leader, None);
            cluster.spawn_node(others[1]);
        }
        reported(&mut cluster, old, "damage", "it is an old copy");
        assert_all_have(&mut cluster, 5);
        cluster.wait_voters(&[0, 1, 2]);
    }
}

/// Changes the value of a key in the log, and the checksums with it, as bad memory would.
fn forge(dir: &Path, key: usize) {
    let FilePosition { file, offset } = find_in_log(dir, &value(key));
    let (mut bytes, start, mut forged) =
        (fs::read(&file).unwrap(), offset - offset % PAGE as u64, Vec::new());
    let checksum = SegmentChecksum::new(SegmentHeader::decode(&bytes[..PAGE]).unwrap().salt);
    let header = read_batch_header(&checksum, &bytes, start).unwrap().unwrap();
    let mut records = read_records(&checksum, &bytes, start, &header).unwrap();
    let has_value = |it: &[u8]| it.windows(value(key).len()).position(|it| it == value(key));
    let (at, record) =
        records.iter_mut().find_map(|it| Some((has_value(it.payload)?, it))).unwrap();
    let mut payload = record.payload.to_vec();
    payload[at] ^= 1;
    record.payload = &payload;
    encode_batch(&mut forged, &checksum, start, header.sequence, header.previous_crc, &records);
    bytes[start as usize..][..PAGE].copy_from_slice(&forged);
    fs::write(file, bytes).unwrap();
}

#[test]
fn a_replica_that_differs_from_the_majority_is_named_and_replaced() {
    let mut cluster = Cluster::start(3, &["--compare-interval", "2s"]);
    write(&cluster, 0..20);
    wait_until("the replicas are compared", || 0 < metric(&cluster, 0, "kv_comparisons_total"));
    assert_eq!(metric(&cluster, 0, "kv_comparison_differences_total"), 0);
    cluster.kill(2);
    forge(&dir_of(&mut cluster, 2), 15);
    cluster.spawn_node(2);
    let text = reported(&mut cluster, 2, "damage", "a new node takes its place");
    assert!(text.contains("node3 differs") && text.contains(r#"from "15" to "15""#), "{text}");
    assert_all_have(&mut cluster, 20);
}

#[test]
fn replicas_that_differ_without_a_majority_stay_a_problem() {
    let mut cluster = Cluster::start(2, &["--compare-interval", "1s"]);
    write(&cluster, 0..20);
    wait_until("the replicas are compared", || 0 < metric(&cluster, 0, "kv_comparisons_total"));
    cluster.kill(1);
    forge(&dir_of(&mut cluster, 1), 15);
    cluster.spawn_node(1);
    cluster.daemon(0).wait_problem("replicas-differ", r#"from "15" to "15""#);
}

#[test]
fn with_tokens_health_does_not_name_the_keys_that_differ() {
    let mut cluster = Cluster::start(3, &[]);
    write(&cluster, 10..20);
    wait_until("the level is raised", || metric(&cluster, 0, "kv_values_converting") == 0);
    write(&cluster, [20]);
    cluster.kill_all();
    forge(&dir_of(&mut cluster, 2), 15);
    let file = cluster.sandbox.path("tokens").display().to_string();
    let header = format!("Authorization: Bearer {}", new_token(&file, "reader", &[]));
    let (_dir, path_of) = create_certificates();
    let mut flags = with_paths(
        &["--peer-cert", "node.pem", "--peer-key", "node-key.pem", "--peer-ca", "ca.pem"],
        &path_of,
    );
    flags.extend([format!("--auth-file={file}"), "--compare-interval=1s".to_owned()]);
    (0..3).for_each(|i| cluster.node_setup_mut(i).flags.extend(flags.clone()));
    cluster.spawn_all();
    let text = wait_for("a difference", || {
        let health =
            cluster.daemon(2).call(&Request::get("/health").with_headers(&[&header])).ok()?;
        Some(health.json()["damage"].as_str()?.to_owned())
    });
    assert!(text.contains("keys that the log names") && !text.contains('"'), "{text}");
}

//! A backup takes the place only of an earlier one of its own clusters.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use kv_service::backup::{BackupEncoder, BackupInfo, restore, verify};

use crate::support::kv::{kv, kv_at, kv_ok};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};

/// Makes the file look like the backup of another cluster or moment, and returns its bytes.
fn relabel(path: &Path, change: fn(&mut BackupInfo)) -> Vec<u8> {
    let (mut info, store) = restore(&fs::read(path).unwrap()[..]).unwrap();
    change(&mut info);
    let mut encoder = BackupEncoder::new(&store.view(), info);
    let bytes = Vec::from_iter(std::iter::from_fn(|| encoder.next_piece()).flatten());
    fs::write(path, &bytes).unwrap();
    bytes
}

fn key_count(path: &Path) -> u64 {
    verify(&fs::read(path).unwrap()[..]).unwrap().info.keys
}

#[track_caller]
fn assert_refused(port: u16, path: &Path, why: &str) {
    let output = kv_at(port, &format!("backup {}", path.display()));
    let saved = format!("is saved as {}.new", path.display());
    assert!(output.code == Some(1) && output.stderr.contains(why), "{output:?}");
    assert!(output.stderr.contains(&saved), "{output:?}");
}

fn two_clusters() -> ShardedClusters {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let store = ShardedClusters::start(layout);
    store.write_keys(&[store.key_of(0, "k"), store.key_of(1, "k")], 1);
    store
}

#[test]
fn a_node_that_has_started_empty_does_not_replace_the_last_good_backup() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let [file, new] = ["all", "all.new"].map(|it| sandbox.path(it));
    let line = format!("backup {}", file.display());
    for key in ["/kv/a", "/kv/a", "/kv/b"] {
        node.put(key, b"1");
        kv_ok(node.port(), &line, "");
    }
    kv_ok(node.port(), &line, "");
    assert!(!new.exists());

    drop(node);
    let node = OneNode::start("");
    // In the end its revision is the higher one.
    for count in 0..6 {
        assert_refused(node.port(), &file, "another cluster");
        assert_eq!([key_count(&file), key_count(&new)], [2, count]);
        node.put(&format!("/kv/{count}"), b"1");
    }
    fs::rename(&file, sandbox.path("kept")).unwrap();
    kv_ok(node.port(), &line, "");
}

#[test]
fn a_later_backup_stays_and_so_does_one_that_cannot_be_read() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let file = sandbox.path("all");
    let line = format!("backup {}", file.display());
    kv_ok(node.port(), &line, "");
    let own = relabel(&file, |it| it.created += 3600);
    for (content, why) in [
        (relabel(&file, |it| it.revision += 1), "a later backup"),
        (relabel(&file, |it| it.format += 1000), "a newer program"),
        (b"{\n  \"kv_backup_set\": 1,".to_vec(), "cut short"),
        (b"\x1f\x8b\x08\0\0\0\0\0\0\x03".to_vec(), "unpack it"),
        ([&[0; 16][..], b"\xed\xda\x0c\xed"].concat(), "it may be the backup"),
        (b"Salted__ and then an encrypted backup".to_vec(), "it may be the backup"),
    ] {
        fs::write(&file, &content).unwrap();
        assert_refused(node.port(), &file, why);
        assert_eq!(fs::read(&file).unwrap(), content);
    }
    // Neither a clock that was ahead nor a damaged backup of this cluster is in the way.
    for content in [&own[..], &own[..own.len() - 1], b""] {
        fs::write(&file, content).unwrap();
        kv_ok(node.port(), &line, "");
    }
}

/// Regression: the refusals ended as soon as the revision had caught up.
#[test]
fn a_cluster_that_went_back_is_refused_until_the_operator_has_decided() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let [file, new] = ["all", "all.new"].map(|it| sandbox.path(it));
    let line = format!("backup {}", file.display());
    for decided in [&file, &new] {
        kv_ok(node.port(), &line, "");
        let later = relabel(&file, |it| it.revision += 1);
        let written = fs::File::options().write(true).open(&file).unwrap();
        written.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_refused(node.port(), &file, "a later backup");
        for _ in 0..2 {
            node.put("/kv/a", b"1");
            assert_refused(node.port(), &file, "an earlier run");
        }
        assert_eq!(fs::read(&file).unwrap(), later);
        fs::rename(decided, sandbox.path("kept")).unwrap();
        kv_ok(node.port(), &line, "");
    }
}

#[test]
fn a_set_stays_whole_if_one_of_its_files_has_to_stay() {
    let mut store = two_clusters();
    let [set, a, b] = ["set", "set.a", "set.b"].map(|it| store.path(it));
    let line = format!("backup {}", set.display());
    let contents = || [&set, &a, &b].map(|it| fs::read(it).ok());
    kv_ok(store.port(0), &line, "");
    kv_ok(store.port(0), &line, "");
    relabel(&b, |it| it.cluster = "lost".to_owned());
    let before = contents();
    for _ in 0..2 {
        assert_refused(store.port(0), &set, "another cluster, lost");
        assert_eq!(kv(&["backup", "verify", &format!("{}.new", set.display())]).code, Some(0));
    }
    assert_eq!(contents(), before);

    fs::rename(&set, store.path("manifest")).unwrap();
    assert_refused(store.port(0), &set, "another cluster, lost");
    fs::rename(store.path("manifest"), &set).unwrap();

    // A node that has started empty has no shard map, so its backup is a single file.
    store.clusters.iter_mut().for_each(|it| it.kill_all());
    let empty = OneNode::start("");
    assert_refused(empty.port(), &set, "another cluster");
    assert_eq!(contents(), before);

    // The file of a cluster that is called `new`.
    let manifest = fs::read_to_string(&set).unwrap().replace("set.b", "set.new");
    fs::write(&set, manifest).unwrap();
    fs::rename(&b, store.path("set.new")).unwrap();
    assert_refused(empty.port(), &set, "set.new.new");
    assert_eq!(fs::read(store.path("set.new")).ok(), before[2]);
}

#[test]
fn a_round_spares_a_set_in_which_one_cluster_is_later() {
    let store = two_clusters();
    let dir = store.path("backups");
    let line = format!("backup {} --keep 1", dir.display());
    kv_ok(store.port(0), &line, "");
    let later = fs::read_dir(dir.join("b")).unwrap().next().unwrap().unwrap().path();
    relabel(&later, |it| it.revision += 5);
    let [in_a, in_b] = [0, 1].map(|it| format!("put {} 1", store.key_of(it, "k")));
    (0..10).for_each(|_| _ = kv_ok(store.port(0), &in_a, ""));
    kv_ok(store.port(0), &in_b, "");
    kv_ok(store.port(0), &line, "");
    assert!(later.exists());
    (0..5).for_each(|_| _ = kv_ok(store.port(0), &in_b, ""));
    kv_ok(store.port(0), &line, "");
    assert!(!later.exists());
}

#[test]
fn a_partial_backup_does_not_replace_that_of_another_cluster() {
    let mut store = two_clusters();
    let dir = store.path("backups");
    let partial = dir.join("a/partial.backup");
    fs::create_dir_all(dir.join("a")).unwrap();
    fs::write(&partial, store.get(0, "/backup?cluster=a").body).unwrap();
    let lost = relabel(&partial, |it| it.cluster = "lost".to_owned());
    store.clusters[1].kill(0);
    let output = kv_at(store.port(0), &format!("backup {} --keep 1", dir.display()));
    assert_eq!(fs::read(&partial).unwrap(), lost, "{output:?}");
    assert_eq!(key_count(&dir.join("a/partial.backup.new")), 1);
}

//! What one run of `kv backup` leaves in its directory, and in the metrics of its node.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::UNIX_EPOCH;

use kv_service::backup::{BackupEncoder, restore};

use crate::support::backups::{files, key_count};
use crate::support::kv::{kv_at, kv_ok};
use crate::support::one_node::OneNode;
use crate::support::random::Random;
use crate::support::sandbox::Sandbox;

#[test]
fn a_backup_removes_the_file_of_a_killed_one_but_not_that_of_a_running_one() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let paths = [".kv-backup-killed", ".kv-backup-running", "new"].map(|it| sandbox.path(it));
    paths[..2].iter().for_each(|path| fs::write(path, "a part").unwrap());
    let running = fs::File::open(&paths[1]).unwrap();
    running.lock().unwrap();
    kv_ok(node.port(), &format!("backup {}", paths[2].display()), "");
    assert_eq!(paths.map(|it| it.exists()), [false, true, true]);
}

#[test]
fn one_round_adds_a_backup_and_keeps_the_newest() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let dir = sandbox.path("new/backups");
    for key in ["/kv/a", "/kv/b", "/kv/c"] {
        node.put(key, b"1");
        kv_ok(node.port(), &format!("backup {} --keep 2", dir.display()), "");
    }
    let kept = files(&dir, "");
    for wrong in [
        "- --keep 2".to_owned(),
        format!("{} --keep 2", kept[0]),
        format!("{} --keep 0", dir.display()),
    ] {
        assert_eq!(kv_at(node.port(), &format!("backup {wrong}")).code, Some(2), "{wrong}");
    }
    let mut key_counts = Vec::from_iter(kept.iter().map(|it| key_count(it)));
    key_counts.sort_unstable();
    assert_eq!(key_counts, [2, 3]);
}

/// A file with a later time stands for the backup of a round that has overtaken this one.
#[test]
fn a_round_spares_a_backup_that_is_later_than_its_own() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let (mut info, store) = restore(&node.get("/backup").body[..]).unwrap();
    info.created = 9_999_999_999;
    let mut encoder = BackupEncoder::new(&store.view(), info);
    let later = sandbox.path("9999999999-1.backup");
    fs::write(&later, Vec::from_iter(std::iter::from_fn(|| encoder.next_piece()).flatten()))
        .unwrap();
    let round = format!("backup {} --keep 1", sandbox.root().display());
    kv_ok(node.port(), &round, "");
    assert_eq!(files(sandbox.root(), ".backup").len(), 2);
    node.put("/kv/a", b"1");
    kv_ok(node.port(), &round, "");
    assert!(!later.exists(), "the revision counts before the time");
}

#[test]
fn the_metric_has_the_time_of_a_backup_that_was_sent_whole() {
    let (sandbox, node) = (Sandbox::new(), OneNode::start(""));
    let sent_at = || node.get("/metrics").metric("kv_backup_last_sent_timestamp_seconds");
    let back_up =
        |name: &str| kv_at(node.port(), &format!("backup {}", sandbox.path(name).display())).code;
    assert_eq!((back_up("missing/file"), sent_at()), (Some(1), 0));

    // This is more than the buffers of a connection hold.
    let value = Random::new(1).bytes(2 << 20);
    for key in 0..12 {
        assert!(node.put(&format!("/kv/{key}"), &value).status < 300);
    }
    let mut reader = TcpStream::connect(("127.0.0.1", node.port())).unwrap();
    reader.write_all(b"GET /backup HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
    reader.read_exact(&mut [0; 4096]).unwrap();
    drop(reader);
    assert_eq!(sent_at(), 0);

    let now = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let before = now();
    assert_eq!(back_up("file"), Some(0));
    let time = sent_at();
    assert!((before..=now()).contains(&time), "{time}");
}

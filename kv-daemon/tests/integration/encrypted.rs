//! `--encryption-key-file`: nothing that clients write is readable on the disk, and every command
//! that reads a data directory needs the same key file.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::files::{FilePosition, contents};
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::sandbox::Sandbox;

/// Text that every value contains, so that the tests can search the disk for it.
const SECRET: &str = "a value that nobody may read";

fn key_file(sandbox: &Sandbox, name: &str, byte: u8) -> PathBuf {
    let path = sandbox.path(name);
    fs::write(&path, [byte; 32]).expect("the key file can be written");
    path
}

fn flags(key_file: &Path) -> Vec<String> {
    vec!["--encryption-key-file".to_owned(), key_file.display().to_string()]
}

fn assert_nothing_is_readable(data: &Path) {
    for (path, bytes) in contents(data) {
        for text in [SECRET, "color", "node1"] {
            let is_readable = bytes.windows(text.len()).any(|window| window == text.as_bytes());
            assert!(!is_readable, "{text:?} is readable in {}", path.display());
        }
    }
}

/// Checks that the node exits with code 12, logs the text `expected_text`, and changes nothing.
fn assert_refuses(setup: &Setup, flags: Vec<String>, expected_text: &str) {
    let before = contents(&setup.data);
    let (exit, daemon) = Setup { flags, ..setup.clone() }.run();
    assert_eq!(exit, Exit::Code(12), "{}", daemon.stderr());
    assert!(
        daemon.stderr().contains(expected_text),
        "{expected_text:?} is missing: {}",
        daemon.stderr()
    );
    assert_eq!(before, contents(&setup.data), "something on disk was changed");
}

#[test]
fn an_encrypted_directory_can_be_read_only_with_its_key_file() {
    let sandbox = Sandbox::new();
    let key = key_file(&sandbox, "key", 7);
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.port());
    setup.flags = flags(&key);
    let mut daemon = setup.start();
    daemon.wait_ready();
    daemon.put("/kv/color", SECRET.as_bytes());
    assert_eq!(daemon.call(&Request::post("/cluster/snapshot", b"")).expect("a reply").status, 200);
    daemon.put("/kv/color", SECRET.as_bytes());
    daemon.kill();
    assert_nothing_is_readable(&setup.data);

    assert_refuses(&setup, Vec::new(), "is encrypted");
    let other = key_file(&sandbox, "other", 8);
    assert_refuses(&setup, flags(&other), "another secret");
    fs::write(&other, [8; 31]).expect("the key file can be written");
    assert_refuses(&setup, flags(&other), "31 bytes");
    let unencrypted = Setup::new(sandbox.root(), "open", sandbox.port());
    unencrypted.start().wait_ready();
    assert_refuses(&unencrypted, flags(&key), "not encrypted");

    let data = setup.data.display().to_string();
    let with_key = ["--encryption-key-file", &key.display().to_string()];
    for what in ["log", "keys"] {
        let refused = kv(&["debug", what, &data]);
        assert!(refused.code == Some(1) && refused.err.contains("is encrypted"), "{refused:?}");
        let shown = kv(&[&["debug", what, &data], &with_key[..]].concat());
        assert!(shown.text().contains("color"), "{shown:?}");
    }
    let recovered = kv(&[&["recover", &data, "--yes"], &with_key[..]].concat());
    assert!(recovered.err.contains(&with_key.join(" ")), "the flag is missing: {recovered:?}");
    setup.data.set_file_name("node1.recovered");
    assert_nothing_is_readable(&setup.data);
    let mut daemon = setup.start();
    daemon.wait_ready();
    assert_eq!(daemon.read("/kv/color").as_deref(), Some(SECRET.as_bytes()));
}

/// The node that replaces a damaged node encrypts its new directory too.
#[test]
fn a_damaged_node_of_an_encrypted_cluster_is_replaced() {
    let mut cluster = Cluster::prepare(3, &[]);
    let key = key_file(&cluster.sandbox, "key", 7);
    (0..3).for_each(|i| cluster.setup(i).flags = flags(&key));
    cluster.start_all();
    cluster.wait_leader();
    let value = SECRET.repeat(1000);
    for key in 0..10 {
        cluster.put(0, &format!("/kv/{key}"), value.as_bytes());
    }
    (0..3).for_each(|i| cluster.wait_caught_up(i));
    cluster.kill_all();

    let data = cluster.setup(2).data.clone();
    let log = fs::read_dir(data.join("wal")).expect("the node has a log");
    let log = log.map(|file| file.expect("an entry").path()).min().expect("a log segment");
    FilePosition { file: log, offset: 100_000 }.flip();
    cluster.start_all();
    cluster.daemon(2).wait_ready();
    cluster.daemon(2).wait_log("is kept in");
    cluster.kill(0);
    cluster.wait_leader();
    assert_eq!(cluster.get(2, "/kv/9"), value.as_bytes());
    assert_nothing_is_readable(&data);
}

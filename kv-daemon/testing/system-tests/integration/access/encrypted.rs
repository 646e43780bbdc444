//! Tests of `--encryption-key-file`: the clients' data never appears on the disk as plain text, and
//! every command that reads a data directory needs the same key file.

use std::fs;
use std::path::{Path, PathBuf};

use crate::support::cluster::Cluster;
use crate::support::daemon::{Exit, Setup};
use crate::support::files::{FilePosition, read_all};
use crate::support::http::Request;
use crate::support::kv::{kv, kv_at};
use crate::support::sandbox::Sandbox;

/// Text that every value contains, so that the tests can search the disk for it.
const PLAINTEXT: &str = "a value that nobody may read";

fn write_key_file(sandbox: &Sandbox, name: &str, fill_byte: u8) -> PathBuf {
    let path = sandbox.path(name);
    fs::write(&path, [fill_byte; 32]).expect("the key file can be written");
    path
}

fn encryption_flags(key_file: &Path) -> Vec<String> {
    vec!["--encryption-key-file".to_owned(), key_file.display().to_string()]
}

fn assert_nothing_is_readable(data_dir: &Path) {
    for (path, bytes) in read_all(data_dir) {
        for text in [PLAINTEXT, "color", "node1"] {
            let is_readable = bytes.windows(text.len()).any(|window| window == text.as_bytes());
            assert!(!is_readable, "{text:?} is readable in {}", path.display());
        }
    }
}

/// Checks that the node exits with code 12, logs `expected_text`, and changes nothing on disk.
fn assert_refuses_to_start(setup: &Setup, flags: Vec<String>, expected_text: &str) {
    let before = read_all(&setup.data_dir);
    let (exit, daemon) = Setup { flags, ..setup.clone() }.run_until_exit();
    assert_eq!(exit, Exit::Code(12), "{}", daemon.stderr());
    assert!(
        daemon.stderr().contains(expected_text),
        "{expected_text:?} is missing: {}",
        daemon.stderr()
    );
    assert_eq!(before, read_all(&setup.data_dir), "something on disk was changed");
}

#[test]
fn an_encrypted_directory_can_be_read_only_with_its_key_file() {
    let sandbox = Sandbox::new();
    let key_path = write_key_file(&sandbox, "key", 7);
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    setup.flags = encryption_flags(&key_path);
    let mut daemon = setup.start();
    daemon.wait_ready();
    daemon.put("/kv/color", PLAINTEXT.as_bytes());
    assert_eq!(daemon.call(&Request::post("/cluster/snapshot", b"")).expect("a reply").status, 200);
    daemon.put("/kv/color", PLAINTEXT.as_bytes());
    daemon.kill();
    assert_nothing_is_readable(&setup.data_dir);

    assert_refuses_to_start(&setup, Vec::new(), "is encrypted");
    let wrong_key_path = write_key_file(&sandbox, "other", 8);
    assert_refuses_to_start(&setup, encryption_flags(&wrong_key_path), "another secret");
    fs::write(&wrong_key_path, [8; 31]).expect("the key file can be written");
    assert_refuses_to_start(&setup, encryption_flags(&wrong_key_path), "31 bytes");
    let unencrypted = Setup::new(sandbox.root(), "open", sandbox.reserve_port());
    unencrypted.start().wait_ready();
    assert_refuses_to_start(&unencrypted, encryption_flags(&key_path), "not encrypted");

    let data_dir = setup.data_dir.display().to_string();
    let key_args = ["--encryption-key-file", &key_path.display().to_string()];
    for subcommand in ["log", "keys"] {
        let output_without_key = kv(&["debug", subcommand, &data_dir]);
        assert!(
            output_without_key.code == Some(1)
                && output_without_key.stderr.contains("is encrypted"),
            "{output_without_key:?}"
        );
        let output_with_key = kv(&[&["debug", subcommand, &data_dir], &key_args[..]].concat());
        assert!(output_with_key.text().contains("color"), "{output_with_key:?}");
    }
    let recover_output = kv(&[&["recover", &data_dir, "--yes"], &key_args[..]].concat());
    assert!(
        recover_output.stderr.contains(&key_args.join(" ")),
        "the flag is missing: {recover_output:?}"
    );
    setup.data_dir.set_file_name("node1.recovered");
    assert_nothing_is_readable(&setup.data_dir);
    let mut daemon = setup.start();
    daemon.wait_ready();
    assert_eq!(daemon.read_value("/kv/color").as_deref(), Some(PLAINTEXT.as_bytes()));
}

#[test]
fn a_directory_that_has_lost_its_key_file_is_recovered_and_started() {
    let sandbox = Sandbox::new();
    let key_path = write_key_file(&sandbox, "key", 7);
    let mut setup = Setup::new(sandbox.root(), "node1", sandbox.reserve_port());
    setup.flags = encryption_flags(&key_path);
    let mut daemon = setup.start();
    daemon.wait_ready();
    daemon.put("/kv/color", PLAINTEXT.as_bytes());
    daemon.kill();
    fs::remove_file(setup.data_dir.join("KEY")).expect("the file exists");

    let (data_dir, key) = (setup.data_dir.display().to_string(), key_path.display().to_string());
    let output = kv(&["recover", &data_dir, "--yes", "--encryption-key-file", &key]);
    assert!(output.code == Some(0) && !output.stderr.contains("META"), "{output:?}");
    assert!(!setup.data_dir.join("KEY").exists(), "a recovery changes no directory that it reads");
    let mut daemon = setup.start();
    daemon.wait_ready();
    assert_eq!(daemon.read_value("/kv/color").as_deref(), Some(PLAINTEXT.as_bytes()));
}

/// A node whose log is damaged sets its data directory aside and rejoins with a new one. The new
/// directory must be encrypted too.
#[test]
fn a_damaged_node_of_an_encrypted_cluster_is_replaced() {
    let mut cluster = Cluster::prepare(3, &[]);
    let key_path = write_key_file(&cluster.sandbox, "key", 7);
    (0..3).for_each(|i| cluster.node_setup_mut(i).flags = encryption_flags(&key_path));
    cluster.start_all();
    let value = PLAINTEXT.repeat(1000);
    for key in 0..10 {
        cluster.put(0, &format!("/kv/{key}"), value.as_bytes());
        (0..3).for_each(|i| cluster.wait_synced(i));
    }
    cluster.kill_all();

    let data_dir = cluster.node_setup_mut(2).data_dir.clone();
    FilePosition { file: data_dir.join("META"), offset: 4100 }.flip_bit();
    cluster.start_all();
    cluster.daemon(2).wait_for_log_text("is kept in");
    cluster.kill(0);
    cluster.settle();
    assert_eq!(cluster.get(2, "/kv/9"), value.as_bytes());
    assert_nothing_is_readable(&data_dir);
}

/// Prepares three founders, of which the first `encrypted_count` have the key file that is returned.
fn founders(encrypted_count: usize) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::prepare(3, &[]);
    let key_path = write_key_file(&cluster.sandbox, "key", 7);
    for i in 0..encrypted_count {
        cluster.node_setup_mut(i).flags = encryption_flags(&key_path);
    }
    (cluster, key_path)
}

fn assert_exits_without_data(setup: &Setup) {
    let (exit, daemon) = setup.run_until_exit();
    assert_eq!(exit, Exit::Code(2), "{}", daemon.stderr());
    assert!(daemon.stderr().contains("start it with --encryption-key-file"), "{}", daemon.stderr());
    assert_nothing_is_readable(&setup.data_dir);
}

fn member_count(cluster: &Cluster) -> usize {
    cluster.call(0, &Request::get("/cluster/nodes")).json().as_array().expect("a list").len()
}

#[test]
fn a_node_without_a_key_does_not_get_into_an_encrypted_cluster() {
    let (mut cluster, key_path) = founders(3);
    cluster.start_all();
    cluster.settle();
    cluster.put(0, "/kv/color", PLAINTEXT.as_bytes());
    let (member, port) = (cluster.node_setup_mut(0).address(), cluster.ports()[0]);
    let new_setup = |name| Setup::new(cluster.sandbox.root(), name, cluster.sandbox.reserve_port());
    let [mut joiner, mut waiting, alone] = ["joiner", "waiting", "alone"].map(new_setup);

    joiner.flags = vec!["--join".to_owned(), member.clone()];
    assert_exits_without_data(&joiner);

    waiting.flags = vec!["--form-after=10m".to_owned()];
    let mut daemon = waiting.start();
    daemon.wait_alive();
    let added = kv_at(port, &format!("member add waiting {}", waiting.address()));
    assert!(added.code != Some(0) && added.stderr.contains("has no key"), "{added:?}");

    let mut daemon = alone.start();
    daemon.wait_ready();
    let joined = kv_at(alone.port, &format!("join-cluster --known-cluster-node {member}"));
    assert!(joined.code != Some(0) && joined.stderr.contains("has no key"), "{joined:?}");
    assert_eq!(member_count(&cluster), 3);
    let added = kv_at(port, &format!("carp add plain --url {}", alone.address()));
    assert!(added.code != Some(0) && added.stderr.contains("has no key"), "{added:?}");

    joiner.flags.extend(encryption_flags(&key_path));
    let mut daemon = joiner.start();
    daemon.wait_ready();
    assert_eq!(daemon.read_value("/kv/color").as_deref(), Some(PLAINTEXT.as_bytes()));
}

#[test]
fn a_founder_or_a_wiped_member_without_a_key_exits_among_nodes_that_encrypt() {
    let (mut cluster, key_path) = founders(2);
    let keyless = cluster.node_setup_mut(2).clone();
    (0..2).for_each(|i| cluster.spawn_node(i));
    assert_exits_without_data(&keyless);

    cluster.node_setup_mut(2).flags = encryption_flags(&key_path);
    cluster.start_all();
    cluster.settle();
    cluster.put(0, "/kv/color", PLAINTEXT.as_bytes());
    cluster.kill(2);
    fs::remove_dir_all(&keyless.data_dir).expect("the directory exists");
    assert_exits_without_data(&keyless);
    assert_eq!(member_count(&cluster), 3);
}

#[test]
fn a_node_with_plain_data_goes_on_while_the_others_change_to_encryption() {
    let (mut cluster, key_path) = founders(1);
    cluster.start_all();
    cluster.settle();
    cluster.put(0, "/kv/color", PLAINTEXT.as_bytes());
    cluster.kill(1);
    fs::remove_dir_all(&cluster.node_setup_mut(1).data_dir).expect("the directory exists");
    cluster.node_setup_mut(1).flags = encryption_flags(&key_path);
    cluster.start_node(1);
    cluster.settle();

    cluster.stop(2);
    cluster.start_node(2);
    cluster.settle();
    assert_eq!(cluster.get(2, "/kv/color"), PLAINTEXT.as_bytes());
}

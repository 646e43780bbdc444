//! Nodes that are started with the data, the name or the address of another node. Each mistake has
//! its own exit code and an error message that names both nodes, and changes nothing on disk.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, Exit, Setup};
use crate::support::files::{contents, copy};
use crate::support::http::Request;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// Starts a single node and stores `color`.
fn start_single(sandbox: &Sandbox, name: &str) -> Daemon {
    let mut daemon = Setup::new(sandbox.root(), name, sandbox.port()).start();
    daemon.wait_ready();
    daemon.put("/kv/color", name.as_bytes());
    daemon
}

/// Checks that the node exits with this code and that its log contains each text in `parts`.
fn assert_refuses(setup: &Setup, code: i32, parts: &[&str]) {
    let (exit, daemon) = setup.run();
    let log = daemon.stderr();
    assert_eq!(exit, Exit::Code(code), "{log}");
    for part in parts {
        assert!(log.contains(part), "{part:?} is not in: {log}");
    }
}

#[test]
fn a_second_process_on_a_directory_is_refused_and_names_the_first() {
    let sandbox = Sandbox::new();
    let first = start_single(&sandbox, "node1");
    let mut second = first.setup().clone();
    second.port = sandbox.port();
    // A link to the same directory, so that the two processes have separate output files.
    second.data = sandbox.path("link");
    std::os::unix::fs::symlink(&first.setup().data, &second.data).expect("a link");
    assert_refuses(&second, 11, &[&first.id().to_string()]);
    assert_eq!(first.get("/kv/color").expect("the first node still runs").text(), "node1");
}

/// Pitfall 32 of `docs/raft.md`: the writes that a killed node has acknowledged survive a restart.
/// The lock file that the node left behind does not prevent the restart.
#[test]
fn pitfall_32_what_was_acknowledged_survives_a_kill() {
    let sandbox = Sandbox::new();
    let mut daemon = start_single(&sandbox, "node1");
    for key in 0..20 {
        daemon.put(&format!("/kv/{key}"), b"x");
    }
    daemon.kill();
    let mut again = daemon.setup().start();
    again.wait_ready();
    assert_eq!(again.get("/kv/color").unwrap().text(), "node1");
    assert_eq!(again.get("/kv?count").unwrap().json()["count"], 21);
}

/// A node started with a different port or name gets a new, empty directory, which looks like lost
/// data. So the node logs the flags that would serve the neighboring data directories.
#[test]
fn a_new_node_logs_the_flags_that_select_neighboring_data_directories() {
    let sandbox = Sandbox::new();
    fs::create_dir(sandbox.path("data")).expect("a folder");
    // Starts a node with these flags only, so that its directory is `data/ID`.
    let start = |name: &str, flags: &[&str]| {
        let setup = Setup::new(&sandbox.path("data"), name, sandbox.port());
        let mut command = Command::new(setup.command().get_program());
        command.args(["--port", &setup.port.to_string()]).args(flags);
        command.current_dir(sandbox.root());
        let mut daemon = setup.start_as(command);
        daemon.wait_ready();
        daemon
    };
    let mut old = start("old", &["--id", "old"]);
    old.put("/kv/color", b"blue");
    old.terminate();
    assert!(!old.stderr().contains("also holds"), "{}", old.stderr());
    let mut new = start("new", &["--id", "new"]);
    new.wait_log("data/ also holds the data of other nodes: to serve it, start with --id old");
    assert_eq!(new.read("/kv/color"), None);
    new.terminate();
    assert_eq!(start("old", &["--id", "old"]).read("/kv/color").as_deref(), Some(&b"blue"[..]));

    // With another --data-dir, `--id` alone would not find the data, so the hint has `--data-dir`
    // too.
    let dir = sandbox.path("data/third").display().to_string();
    let third = start("third", &["--data-dir", &dir]);
    let old = sandbox.path("data/old");
    third.wait_log(&format!(" or --id old --data-dir {}", old.display()));
}

#[test]
fn a_directory_of_a_node_with_another_name_is_refused() {
    let sandbox = Sandbox::new();
    let mut daemon = start_single(&sandbox, "node1");
    daemon.terminate();
    let mut other = daemon.setup().clone();
    other.name = "node2".to_owned();
    let before = contents(&other.data);
    assert_refuses(&other, 12, &["node1", "node2"]);
    assert_eq!(before, contents(&other.data), "something on disk was changed");
}

#[test]
fn a_log_of_another_node_is_refused() {
    let sandbox = Sandbox::new();
    let (mut one, mut two) = (start_single(&sandbox, "node1"), start_single(&sandbox, "node2"));
    one.terminate();
    two.terminate();
    let setup = two.setup();
    fs::remove_dir_all(setup.data.join("wal")).expect("its own log can be removed");
    copy(&one.setup().data.join("wal"), &setup.data.join("wal"));
    let before = contents(&setup.data);
    assert_refuses(setup, 12, &["wal/"]);
    assert_eq!(before, contents(&setup.data), "something on disk was changed");
}

/// Another node's snapshot is refused in two cases: under a file name that this node's log does not
/// mention, and in place of this node's own snapshot.
#[test]
fn a_snapshot_of_another_node_is_refused() {
    let sandbox = Sandbox::new();
    let (mut one, mut two) = (start_single(&sandbox, "node1"), start_single(&sandbox, "node2"));
    for daemon in [&one, &two] {
        let taken = daemon.call(&Request::post("/cluster/snapshot", b"")).expect("the node runs");
        assert_eq!(taken.status, 200, "{}", taken.text());
    }
    one.terminate();
    two.terminate();
    let setup = two.setup();
    let (from, to) = (one.setup().data.join("snap"), setup.data.join("snap"));
    let only_file = |folder: &Path| {
        let mut files = fs::read_dir(folder).expect("a folder").map(|file| file.unwrap().path());
        files.next().expect("a snapshot was taken")
    };
    let (foreign, own) = (only_file(&from), only_file(&to));
    let unknown = own.with_file_name("900-9.snap");
    fs::copy(&foreign, &unknown).expect("the snapshot can be copied");
    let before = contents(&setup.data);
    assert_refuses(setup, 12, &["snap/"]);
    assert_eq!(before, contents(&setup.data), "something on disk was changed");
    fs::remove_file(&unknown).expect("the snapshot can be removed");
    fs::copy(&foreign, &own).expect("the snapshot can be copied");
    let before = contents(&setup.data);
    assert_refuses(setup, 12, &["snap/"]);
    assert_eq!(before, contents(&setup.data), "something on disk was changed");
}

#[test]
fn a_port_in_use_is_reported_with_the_node_that_holds_it_and_the_flag() {
    let sandbox = Sandbox::new();
    let first = start_single(&sandbox, "node1");
    let second = Setup::new(sandbox.root(), "node2", first.setup().port);
    assert_refuses(&second, 10, &[&first.setup().port.to_string(), "--port", "node1"]);

    let other_program = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = other_program.local_addr().expect("a bound port").port();
    let third = Setup::new(sandbox.root(), "node3", port);
    assert_refuses(&third, 10, &[&port.to_string(), "--port"]);
}

/// The test fakes a later format version in the file `META`. In every version of that file, the
/// version number is at byte 8, and the last four bytes are the CRC of the bytes before them.
#[test]
fn a_directory_of_a_later_version_is_refused_and_not_changed() {
    let sandbox = Sandbox::new();
    let mut daemon = start_single(&sandbox, "node1");
    daemon.terminate();
    let setup = daemon.setup();
    let file = setup.data.join("META");
    let mut meta = fs::read(&file).expect("every data directory has a META file");
    meta[8..12].copy_from_slice(&77_u32.to_le_bytes());
    let end = meta.len() - 4;
    let crc = crc32fast::hash(&meta[..end]);
    meta[end..].copy_from_slice(&crc.to_le_bytes());
    fs::write(&file, meta).expect("META can be written");
    let before = contents(&setup.data);
    assert_refuses(setup, 14, &["META", "77"]);
    assert_eq!(before, contents(&setup.data), "something on disk was changed");
}

/// Two clusters use the same addresses, one after the other. A node of the old cluster then finds
/// nodes of the new one at the addresses of its peers. Neither cluster's state changes, and the
/// node reports both cluster ids.
#[test]
fn peers_of_another_cluster_are_reported_and_change_nothing() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/color", b"blue");
    let old_cluster_id = cluster.health(0).expect("the node runs").cluster.expect("a cluster id");
    cluster.stop_all();
    let old = cluster.sandbox.path("old");
    fs::create_dir(&old).expect("a folder");
    for i in 0..3 {
        let data = cluster.setup(i).data.clone();
        fs::rename(&data, old.join(cluster.name(i))).expect("the directory can be moved");
    }
    cluster.start_all();
    cluster.wait_leader();
    let new_cluster_id = cluster.health(0).expect("the node runs").cluster.expect("a cluster id");
    assert_ne!(
        old_cluster_id, new_cluster_id,
        "nodes with empty directories must form a new cluster"
    );
    cluster.put(0, "/kv/color", b"red");

    // Start the first node of the old cluster together with two nodes of the new one.
    cluster.stop(0);
    cluster.setup(0).data = old.join("node1");
    let leader = cluster.wait_leader();
    let before = cluster.health(leader).expect("the node runs");
    cluster.start_node(0);
    cluster.daemon(0).wait_alive();
    let names_both = |text: &str| text.contains(&old_cluster_id) && text.contains(&new_cluster_id);
    let health = cluster.wait_health(0, "names both clusters", |health| names_both(&health.status));
    assert_eq!((health.http, health.cluster.as_ref()), (503, Some(&old_cluster_id)));
    wait_until("the log names both clusters", || names_both(&cluster.daemon(0).stderr()));

    let refused = cluster.call(0, &Request::put("/kv/color?timeout=1s", b"green"));
    assert!(matches!(refused.status, 503 | 504), "{} {}", refused.status, refused.text());
    let after = cluster.health(leader).expect("the node runs");
    assert_eq!((before.term, before.role, before.cluster), (after.term, after.role, after.cluster));
    assert_eq!(cluster.get(leader, "/kv/color"), b"red");

    // Together with the other nodes of its own cluster, the old node serves requests again.
    cluster.stop_all();
    for i in 1..3 {
        let name = cluster.name(i).to_owned();
        cluster.setup(i).data = old.join(name);
    }
    cluster.start_all();
    cluster.wait_leader();
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
}

//! Nodes that are started with the data, the name or the address of another node. Each mistake has
//! its own exit code. The refused node names both nodes in its error, and changes nothing on disk.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, Exit, Setup};
use crate::support::files::read_all;
use crate::support::http::Request;
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// Starts a single node and writes its name to the key `color`.
fn start_single_node(sandbox: &Sandbox, name: &str) -> Daemon {
    let mut daemon = Setup::new(sandbox.root(), name, sandbox.reserve_port()).start();
    daemon.wait_ready();
    daemon.put("/kv/color", name.as_bytes());
    daemon
}

/// Checks that the node exits with `exit_code` and that its log contains all `log_fragments`.
fn assert_refuses_to_start(setup: &Setup, exit_code: i32, log_fragments: &[&str]) {
    let (exit, daemon) = setup.run_until_exit();
    let log = daemon.stderr();
    assert_eq!(exit, Exit::Code(exit_code), "{log}");
    for fragment in log_fragments {
        assert!(log.contains(fragment), "{fragment:?} is not in: {log}");
    }
}

#[test]
fn a_second_process_on_a_directory_is_refused_and_names_the_first() {
    let sandbox = Sandbox::new();
    let first = start_single_node(&sandbox, "node1");
    let mut second = first.setup().clone();
    second.port = sandbox.reserve_port();
    // The output files of a process are named after its data directory. So the second process uses
    // a link to the same directory, to get output files of its own.
    second.data_dir = sandbox.path("link");
    std::os::unix::fs::symlink(&first.setup().data_dir, &second.data_dir).expect("a link");
    assert_refuses_to_start(&second, 11, &[&first.pid().to_string()]);
    assert_eq!(first.get("/kv/color").expect("the first node still runs").text(), "node1");
}

/// If a user restarts a node with a different port or name, the node gets a new, empty directory,
/// and the data seems to be lost. To help, the node looks for other data directories next to its
/// own, and logs the flags that would select each of them.
#[test]
fn a_new_node_logs_the_flags_that_select_neighboring_data_directories() {
    let sandbox = Sandbox::new();
    fs::create_dir(sandbox.path("data")).expect("a folder");
    // Starts a node with these flags only, so that its directory defaults to `data/<--id>`.
    let start = |name: &str, flags: &[&str]| {
        let setup = Setup::new(&sandbox.path("data"), name, sandbox.reserve_port());
        let mut command = Command::new(setup.command().get_program());
        command.args(["--port", &setup.port.to_string()]).args(flags);
        command.current_dir(sandbox.root());
        let mut daemon = setup.start_with_command(command);
        daemon.wait_ready();
        daemon
    };
    let mut old = start("old", &["--id", "old"]);
    old.put("/kv/color", b"blue");
    old.terminate();
    assert!(!old.stderr().contains("also holds"), "{}", old.stderr());
    let mut new = start("new", &["--id", "new"]);
    new.wait_for_log_text(
        "data/ also holds the data of other nodes: to serve it, start with --id old",
    );
    assert_eq!(new.read_value("/kv/color"), None);
    new.terminate();
    assert_eq!(
        start("old", &["--id", "old"]).read_value("/kv/color").as_deref(),
        Some(&b"blue"[..])
    );

    // If the node was started with `--data-dir`, changing only `--id` would not select the old
    // data. So the logged hint includes `--data-dir` too.
    let dir = sandbox.path("data/third").display().to_string();
    let third = start("third", &["--data-dir", &dir]);
    let old_data_dir = sandbox.path("data/old");
    third.wait_for_log_text(&format!(" or --id old --data-dir '{}'", old_data_dir.display()));
}

#[test]
fn a_directory_of_a_node_with_another_name_is_refused() {
    let sandbox = Sandbox::new();
    let mut daemon = start_single_node(&sandbox, "node1");
    daemon.terminate();
    let mut renamed_setup = daemon.setup().clone();
    renamed_setup.name = "node2".to_owned();
    let files_before = read_all(&renamed_setup.data_dir);
    assert_refuses_to_start(&renamed_setup, 12, &["node1", "node2"]);
    assert_eq!(files_before, read_all(&renamed_setup.data_dir), "something on disk was changed");
}

/// Another node's snapshot is refused in two cases: under a file name that this node's log does not
/// mention, and in place of this node's own snapshot.
#[test]
fn a_snapshot_of_another_node_is_refused() {
    let sandbox = Sandbox::new();
    let (mut one, mut two) =
        (start_single_node(&sandbox, "node1"), start_single_node(&sandbox, "node2"));
    for daemon in [&one, &two] {
        let response =
            daemon.call(&Request::post("/cluster/snapshot", b"")).expect("the node runs");
        assert_eq!(response.status, 200, "{}", response.text());
    }
    one.terminate();
    two.terminate();
    let setup = two.setup();
    let (foreign_snapshot_dir, own_snapshot_dir) =
        (one.setup().data_dir.join("snap"), setup.data_dir.join("snap"));
    let only_file_in = |folder: &Path| {
        let mut files = fs::read_dir(folder).expect("a folder").map(|file| file.unwrap().path());
        files.next().expect("a snapshot was taken")
    };
    let (foreign_snapshot, own_snapshot) =
        (only_file_in(&foreign_snapshot_dir), only_file_in(&own_snapshot_dir));
    let unknown_snapshot = own_snapshot.with_file_name("900-9.snap");
    fs::copy(&foreign_snapshot, &unknown_snapshot).expect("the snapshot can be copied");
    let files_before = read_all(&setup.data_dir);
    assert_refuses_to_start(setup, 12, &["snap/"]);
    assert_eq!(files_before, read_all(&setup.data_dir), "something on disk was changed");
    fs::remove_file(&unknown_snapshot).expect("the snapshot can be removed");
    fs::copy(&foreign_snapshot, &own_snapshot).expect("the snapshot can be copied");
    let files_before = read_all(&setup.data_dir);
    assert_refuses_to_start(setup, 12, &["snap/"]);
    assert_eq!(files_before, read_all(&setup.data_dir), "something on disk was changed");
}

#[test]
fn a_port_in_use_is_reported_with_the_node_that_holds_it_and_the_flag() {
    let sandbox = Sandbox::new();
    let first = start_single_node(&sandbox, "node1");
    let second = Setup::new(sandbox.root(), "node2", first.setup().port);
    // The owner of the port has only a second to tell its name.
    wait_until("the error names the first node", || {
        let (exit, daemon) = second.run_until_exit();
        let (log, port) = (daemon.stderr(), first.setup().port.to_string());
        assert!(exit == Exit::Code(10) && log.contains(&port) && log.contains("--port"), "{log}");
        log.contains("node1")
    });

    let other_program = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = other_program.local_addr().expect("a bound port").port();
    let third = Setup::new(sandbox.root(), "node3", port);
    assert_refuses_to_start(&third, 10, &[&port.to_string(), "--port"]);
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
    let old_cluster_dir = cluster.sandbox.path("old");
    fs::create_dir(&old_cluster_dir).expect("a folder");
    for i in 0..3 {
        let data_dir = cluster.node_setup_mut(i).data_dir.clone();
        fs::rename(&data_dir, old_cluster_dir.join(cluster.name(i)))
            .expect("the directory can be moved");
    }
    cluster.start_all();
    let new_cluster_id = cluster.health(0).expect("the node runs").cluster.expect("a cluster id");
    assert_ne!(
        old_cluster_id, new_cluster_id,
        "nodes with empty directories must form a new cluster"
    );
    cluster.put(0, "/kv/color", b"red");

    // Start the first node of the old cluster together with two nodes of the new one.
    cluster.stop(0);
    cluster.node_setup_mut(0).data_dir = old_cluster_dir.join("node1");
    let leader = cluster.settle();
    let health_before = cluster.health(leader).expect("the node runs");
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    let mentions_both_ids =
        |text: &str| text.contains(&old_cluster_id) && text.contains(&new_cluster_id);
    let health =
        cluster.wait_health(0, "names both clusters", |health| mentions_both_ids(&health.status));
    assert_eq!((health.http_status, health.cluster.as_ref()), (503, Some(&old_cluster_id)));
    wait_until("the log names both clusters", || mentions_both_ids(&cluster.daemon(0).stderr()));

    let put_response = cluster.call(0, &Request::put("/kv/color?timeout=1s", b"green"));
    assert!(
        matches!(put_response.status, 503 | 504),
        "{} {}",
        put_response.status,
        put_response.text()
    );
    let health_after = cluster.health(leader).expect("the node runs");
    assert_eq!(
        (health_before.term, health_before.role, health_before.cluster),
        (health_after.term, health_after.role, health_after.cluster)
    );
    assert_eq!(cluster.get(leader, "/kv/color"), b"red");

    // Together with the other nodes of its own cluster, the old node serves requests again.
    cluster.stop_all();
    for i in 1..3 {
        let name = cluster.name(i).to_owned();
        cluster.node_setup_mut(i).data_dir = old_cluster_dir.join(name);
    }
    cluster.start_all();
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
}

//! `kv recover`: a majority of the nodes is lost for good, and a new cluster continues from a
//! surviving data directory. The tests use real processes and the commands that an operator types.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::files::{find_in_log, read_all};
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv};
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// Runs `kv recover` on these directories and returns its exit code and output.
fn recover(dirs: &[&Path], flags: &[&str]) -> KvOutput {
    let dirs = dirs.iter().map(|dir| dir.to_str().expect("text"));
    let args: Vec<&str> =
        ["recover"].into_iter().chain(dirs).chain(flags.iter().copied()).collect();
    kv(&args)
}

fn assert_refused(output: &KvOutput, message_parts: &[&str]) {
    assert_eq!(output.code, Some(1), "{output:?}");
    for part in message_parts {
        assert!(output.stderr.contains(part), "{part:?} is missing: {output:?}");
    }
}

/// A node that is slow to answer blocks the recovery too, as a program that may be a member.
fn assert_blocked_by(output: &KvOutput, node: &Setup) {
    assert_refused(output, &[&node.address()]);
    let is_named = output.stderr.contains("is still running") && output.stderr.contains(&node.name);
    assert!(is_named || output.stderr.contains("does not say who it is"), "{output:?}");
}

fn revision_of_key(port: u16, key: &str) -> u64 {
    let output = kv(&["-p", &port.to_string(), "get", key, "--rev"]);
    output.text().trim().parse().unwrap_or_else(|_| panic!("no revision: {output:?}"))
}

fn assert_serves_numbered_keys(cluster: &Cluster, node: usize) {
    for n in 0..50 {
        assert_eq!(cluster.get(node, &format!("/kv/{n}")), n.to_string().as_bytes(), "key {n}");
    }
}

#[test]
fn one_survivor_of_three_becomes_a_cluster_of_three() {
    let mut cluster = Cluster::start(3, &[]);
    for n in 0..50 {
        cluster.put(n % 3, &format!("/kv/{n}"), n.to_string().as_bytes());
    }
    cluster.wait_synced(0);
    let ports = cluster.ports();
    let revision_before = revision_of_key(ports[0], "49");
    cluster.kill_all();
    for lost in [1, 2] {
        fs::remove_dir_all(cluster.node_setup_mut(lost).data_dir.clone())
            .expect("the data can be deleted");
    }
    let old_dir = cluster.node_setup_mut(0).data_dir.clone();
    let new_dir = old_dir.with_file_name("node1.recovered");
    let all_files = || (read_all(&old_dir), fs::read(old_dir.join("LOCK")).expect("a lock file"));
    let files_before = all_files();

    let dry_run = recover(&[&old_dir], &[]);
    assert_eq!(dry_run.code, Some(0), "{dry_run:?}");
    assert!(dry_run.text().contains("node1\t") && dry_run.text().contains("\t50\t"), "{dry_run:?}");
    assert!(
        dry_run.stderr.contains("--yes") && dry_run.stderr.contains("not_applied"),
        "{dry_run:?}"
    );
    assert!(!new_dir.exists(), "only --yes writes");

    let recovery = recover(&[&old_dir], &["--yes"]);
    assert_eq!(recovery.code, Some(0), "{recovery:?}");
    let start_command =
        format!("kv serve --id node1 --port {} --data-dir {}", ports[0], new_dir.display());
    let join_command =
        format!("kv serve --id node2 --port {} --join 127.0.0.1:{}", ports[1], ports[0]);
    assert!(
        recovery.stderr.contains(&start_command) && recovery.stderr.contains(&join_command),
        "{recovery:?}"
    );
    assert_eq!(all_files(), files_before, "the old directory was changed");
    assert_refused(&recover(&[&old_dir], &["--yes"]), &["node1.recovered exists already"]);

    // A single node started on the recovered directory serves all keys.
    let setup = cluster.node_setup_mut(0);
    (setup.data_dir, setup.peers) = (new_dir, Vec::new());
    cluster.start_node(0);
    assert_serves_numbered_keys(&cluster, 0);
    assert!(revision_before < revision_of_key(ports[0], "49"));
    let condition = format!("If-Match: \"{revision_before}\"");
    let (headers, put) = ([condition.as_str()], Request::put("/kv/49", b"x"));
    assert_eq!(
        cluster.call(0, &put.with_headers(&headers)).status,
        412,
        "old revisions must not match"
    );
    cluster.put(0, "/kv/color", b"blue");

    for i in [1, 2] {
        let setup = cluster.node_setup_mut(i);
        (setup.peers, setup.flags) =
            (Vec::new(), vec!["--join".to_owned(), format!("127.0.0.1:{}", ports[0])]);
        cluster.spawn_node(i);
    }
    cluster.wait_voters(&[0, 1, 2]);
    cluster.settle();
    assert_serves_numbered_keys(&cluster, 2);

    // Start another process on the survivor's old directory. This process finds the new nodes at
    // the addresses of its old peers, but the old and the new cluster reject each other's messages.
    let new_cluster_id = cluster.health(0).expect("node1 runs").cluster.expect("a cluster id");
    let mut outdated = Setup::new(cluster.sandbox.root(), "node1", cluster.sandbox.reserve_port());
    outdated.data_dir = old_dir;
    outdated.peers = ports[1..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut outdated = outdated.start();
    outdated.wait_alive();
    outdated.wait_for_log_text(&new_cluster_id);
    wait_until("the outdated node reports that its peers are in another cluster", || {
        outdated
            .health()
            .is_some_and(|health| health["status"].to_string().contains(&new_cluster_id))
    });
    let response = outdated.call(&Request::put("/kv/color?timeout=1s", b"green")).expect("a reply");
    assert!(matches!(response.status, 503 | 504), "{response:?}");
    assert_eq!(cluster.members(0).iter().filter(|node| node["voter"] == true).count(), 3);
    assert_eq!(cluster.get(1, "/kv/color"), b"blue");
}

#[test]
fn fencing_numbers_rise_through_restores_and_recoveries_of_the_same_data() {
    let mut cluster = Cluster::start(1, &[]);
    let (port, backup) = (cluster.ports()[0], cluster.sandbox.path("backup").display().to_string());
    assert_eq!(kv(&["-p", &port.to_string(), "backup", &backup]).code, Some(0));
    cluster.kill_all();
    let mut fences = Vec::new();
    for (name, source) in [("a", None), ("b", Some("a")), ("c", Some("a")), ("d", None)] {
        let dir = cluster.sandbox.path(name);
        if let Some(source) = source {
            let flags = ["--yes", "--to", dir.to_str().expect("text")];
            let output = recover(&[&cluster.sandbox.path(source)], &flags);
            assert_eq!(output.code, Some(0), "{output:?}");
        }
        let setup = cluster.node_setup_mut(0);
        setup.data_dir = dir;
        setup.flags = Vec::from_iter(source.is_none().then(|| format!("--restore={backup}")));
        cluster.start_node(0);
        cluster.put(0, "/kv/lock", b"");
        fences.push(revision_of_key(port, "lock"));
        cluster.kill_all();
    }
    assert!(fences.is_sorted_by(|a, b| a < b), "{fences:?}");
}

/// An image has no `mv`.
#[test]
fn a_recovery_in_place_keeps_the_old_directory_beside_the_new_one() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(1, "/kv/a", b"1");
    cluster.wait_synced(1);
    cluster.kill_all();
    let dir = cluster.node_setup_mut(1).data_dir.clone();
    let (files_before, link) = (read_all(&dir), dir.with_file_name("link"));
    std::os::unix::fs::symlink(&dir, &link).unwrap();
    assert_refused(
        &recover(&[&link], &["--yes", "--in-place"]),
        &["link.recovered is ready", "a link"],
    );

    let recovery = recover(&[&dir], &["--yes", "--in-place"]);
    assert!(recovery.stderr.contains(&format!("--data-dir {}\n", dir.display())), "{recovery:?}");
    let old_dir =
        recovery.stderr.lines().find_map(|it| it.strip_prefix("The old directory is now "));
    assert_eq!(
        read_all(Path::new(old_dir.unwrap().trim_end_matches('.'))).len(),
        files_before.len()
    );
    cluster.node_setup_mut(1).peers.clear();
    cluster.start_node(1);
    assert_eq!(cluster.get(1, "/kv/a"), b"1");
}

#[test]
fn recovery_chooses_the_directory_with_the_newest_log() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/color", b"blue");
    cluster.wait_synced(2);
    cluster.kill(2);
    cluster.settle();
    cluster.put(0, "/kv/color", b"green");
    cluster.wait_synced(0);
    let dirs: Vec<_> = (0..3).map(|i| cluster.node_setup_mut(i).data_dir.clone()).collect();

    // Recovery is refused while nodes of the old cluster are still running.
    let pid = cluster.daemon(0).pid().to_string();
    assert_refused(&recover(&[&dirs[0]], &["--yes"]), &["in use by process", &pid]);
    cluster.kill(1);
    assert_blocked_by(&recover(&[&dirs[2]], &["--yes"]), cluster.node_setup_mut(0));
    cluster.kill(0);

    let new_dir = cluster.sandbox.path("new");
    let flags = ["--yes", "--format", "json", "--to", new_dir.to_str().expect("text")];
    let output = recover(&[&dirs[2], &dirs[0]], &flags);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(output.json()["best"], dirs[0].to_str().expect("text"), "{output:?}");
    let setup = cluster.node_setup_mut(0);
    (setup.data_dir, setup.peers) = (new_dir, Vec::new());
    cluster.start_node(0);
    assert_eq!(cluster.get(0, "/kv/color"), b"green");
}

#[test]
fn mismatched_missing_and_damaged_directories_are_refused() {
    let sandbox = Sandbox::new();
    let create_data_dir = |name: &str| {
        let mut daemon = Setup::new(sandbox.root(), name, sandbox.reserve_port()).start();
        daemon.wait_ready();
        daemon.put("/kv/first", &[7; 6000]);
        daemon.put("/kv/second", b"x");
        daemon.kill();
        daemon.setup().data_dir.clone()
    };
    let (dir1, dir2) = (create_data_dir("node1"), create_data_dir("node2"));
    assert_refused(&recover(&[&dir1, &dir2], &["--yes"]), &["belongs to cluster", "node2"]);
    assert_refused(&recover(&[&dir1, &dir1], &["--yes"]), &["named twice"]);
    let missing = sandbox.path("missing");
    assert_refused(&recover(&[&missing], &["--yes"]), &["missing: ", "no data of a node"]);
    assert!(!missing.exists(), "the missing directory was created");

    let damaged_at = find_in_log(&dir1, &[7; 6000]).plus(3000);
    damaged_at.flip_bit();
    let files_before = read_all(&dir1);
    assert_refused(
        &recover(&[&dir1], &["--yes"]),
        &["is damaged at byte", &damaged_at.file_name()],
    );
    assert_eq!(read_all(&dir1), files_before);
    assert!(dir1.with_file_name("node1.recovered").exists(), "the rest is saved");
}

/// A removed node that is still running does not block the recovery, because it cannot be part of a
/// majority of the old cluster.
#[test]
fn a_running_removed_node_does_not_block_recovery() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/color", b"blue");
    let removed_name = cluster.name(2).to_owned();
    cluster.retry_kv_member(0, &["remove", &removed_name]);
    cluster.wait_voters(&[0, 1]);
    cluster.wait_synced(0);
    let data_dir = cluster.node_setup_mut(0).data_dir.clone();
    cluster.kill(0);
    let refusal = recover(&[&data_dir], &["--ignore", &cluster.node_setup_mut(2).address()]);
    assert_blocked_by(&refusal, cluster.node_setup_mut(1));
    cluster.kill(1);
    wait_until("the removed node answers in time, and the recovery succeeds", || {
        recover(&[&data_dir], &["--yes"]).code == Some(0)
    });
}

/// Recovery is refused if a program listens at a member's address but does not identify itself. The
/// program could be that member: a member with TLS rejects the query, and a paused member never
/// answers it.
#[test]
fn an_unidentified_program_at_the_address_of_a_member_blocks_recovery() {
    let sandbox = Sandbox::new();
    let mut daemon = Setup::new(sandbox.root(), "node1", sandbox.reserve_port()).start();
    daemon.wait_ready();
    daemon.kill();
    let (data_dir, address) = (&daemon.setup().data_dir, daemon.setup().address());
    let _silent_listener = TcpListener::bind(&address).expect("the port is free again");
    assert_refused(
        &recover(&[data_dir], &["--yes"]),
        &[&address, "does not say who it is", "--ignore"],
    );
    let recovery = recover(&[data_dir], &["--yes", "--ignore", &address]);
    assert_eq!(recovery.code, Some(0), "{recovery:?}");
}

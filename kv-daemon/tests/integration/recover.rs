//! `kv recover`: a majority of the nodes is lost for good, and a new cluster continues from a
//! surviving data directory. The tests use real processes and the commands that an operator types.

use std::fs;
use std::net::TcpListener;
use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::daemon::Setup;
use crate::support::files::{contents, find_in_log};
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv};
use crate::support::sandbox::Sandbox;
use crate::support::wait_until;

/// `kv recover` adds this number to every revision, so that old revisions no longer match.
const REVISION_OFFSET: u64 = 1 << 32;

/// Runs `kv recover` on these directories and returns its exit code and output.
fn recover(dirs: &[&Path], flags: &[&str]) -> KvOutput {
    let dirs = dirs.iter().map(|dir| dir.to_str().expect("text"));
    let args: Vec<&str> =
        ["recover"].into_iter().chain(dirs).chain(flags.iter().copied()).collect();
    kv(&args)
}

fn assert_refused(output: &KvOutput, parts: &[&str]) {
    assert_eq!(output.code, Some(1), "{output:?}");
    for part in parts {
        assert!(output.err.contains(part), "{part:?} is missing: {output:?}");
    }
}

fn revision(port: u16, key: &str) -> u64 {
    let output = kv(&["-p", &port.to_string(), "get", key, "--rev"]);
    output.text().trim().parse().unwrap_or_else(|_| panic!("no revision: {output:?}"))
}

fn check_keys(cluster: &Cluster, at: usize) {
    for n in 0..50 {
        assert_eq!(cluster.get(at, &format!("/kv/{n}")), n.to_string().as_bytes(), "key {n}");
    }
}

#[test]
fn one_survivor_of_three_becomes_a_cluster_of_three() {
    let mut cluster = Cluster::start(3, &[]);
    for n in 0..50 {
        cluster.put(n % 3, &format!("/kv/{n}"), n.to_string().as_bytes());
    }
    let last = cluster.health(cluster.others(0)[0]).expect("node2 runs").commit_index;
    cluster.wait_health(0, "has the last key", |health| last <= health.applied_index);
    let ports = cluster.ports();
    let revision_before = revision(ports[0], "49");
    cluster.kill_all();
    for lost in [1, 2] {
        fs::remove_dir_all(cluster.setup(lost).data.clone()).expect("the data can be deleted");
    }
    let old = cluster.setup(0).data.clone();
    let new = old.with_file_name("node1.recovered");
    let all_files = || (contents(&old), fs::read(old.join("LOCK")).expect("a lock file"));
    let before = all_files();

    let shown = recover(&[&old], &[]);
    assert_eq!(shown.code, Some(0), "{shown:?}");
    assert!(shown.text().contains("node1\t") && shown.text().contains("\t50\t"), "{shown:?}");
    assert!(shown.err.contains("--yes") && shown.err.contains("not_applied"), "{shown:?}");
    assert!(!new.exists(), "only --yes writes");

    let recovered = recover(&[&old], &["--yes"]);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    let start = format!("kv serve --id node1 --port {} --data-dir {}", ports[0], new.display());
    let join = format!("kv serve --id node2 --port {} --join 127.0.0.1:{}", ports[1], ports[0]);
    assert!(recovered.err.contains(&start) && recovered.err.contains(&join), "{recovered:?}");
    assert_eq!(all_files(), before, "the old directory was changed");
    assert_refused(&recover(&[&old], &["--yes"]), &["node1.recovered exists already"]);

    // A single node started on the recovered directory serves all keys.
    let setup = cluster.setup(0);
    (setup.data, setup.peers) = (new, Vec::new());
    cluster.start_node(0);
    cluster.daemon(0).wait_ready();
    check_keys(&cluster, 0);
    assert_eq!(revision(ports[0], "49"), revision_before + REVISION_OFFSET);
    let condition = format!("If-Match: \"{revision_before}\"");
    let (headers, put) = ([condition.as_str()], Request::put("/kv/49", b"x"));
    assert_eq!(cluster.call(0, &put.with(&headers)).status, 412, "old revisions must not match");
    cluster.put(0, "/kv/color", b"blue");

    for i in [1, 2] {
        let setup = cluster.setup(i);
        (setup.peers, setup.flags) =
            (Vec::new(), vec!["--join".to_owned(), format!("127.0.0.1:{}", ports[0])]);
        cluster.start_node(i);
    }
    let voters = |cluster: &Cluster, at| {
        let nodes = cluster.call(at, &Request::get("/cluster/nodes")).json();
        let nodes = nodes.as_array().cloned().unwrap_or_default();
        nodes.iter().filter(|node| node["voter"] == true).count()
    };
    wait_until("all three vote", || voters(&cluster, 0) == 3);
    for i in 0..3 {
        cluster.daemon(i).wait_ready();
    }
    check_keys(&cluster, 2);

    // The survivor is started on its old directory. It finds the new nodes at the addresses of its
    // old peers, but neither side accepts the other.
    let new_cluster_id = cluster.health(0).expect("node1 runs").cluster.expect("a cluster id");
    let mut outdated = Setup::new(cluster.sandbox.root(), "node1", cluster.sandbox.port());
    outdated.data = old;
    outdated.peers = ports[1..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let mut outdated = outdated.start();
    outdated.wait_alive();
    outdated.wait_log(&new_cluster_id);
    wait_until("the outdated node reports that its peers are in another cluster", || {
        outdated
            .health()
            .is_some_and(|health| health["status"].to_string().contains(&new_cluster_id))
    });
    let refused = outdated.call(&Request::put("/kv/color?timeout=1s", b"green")).expect("a reply");
    assert!(matches!(refused.status, 503 | 504), "{refused:?}");
    assert_eq!(voters(&cluster, 0), 3);
    assert_eq!(cluster.get(1, "/kv/color"), b"blue");
}

#[test]
fn the_directory_with_the_newest_log_is_the_best() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/color", b"blue");
    cluster.kill(2);
    cluster.wait_leader();
    cluster.put(0, "/kv/color", b"green");
    let dirs: Vec<_> = (0..3).map(|i| cluster.setup(i).data.clone()).collect();

    // Recovery is refused while nodes of the old cluster are still running.
    let process = cluster.daemon(0).id().to_string();
    assert_refused(&recover(&[&dirs[0]], &["--yes"]), &["in use by process", &process]);
    assert_refused(&recover(&[&dirs[2]], &["--yes"]), &["is still running", "127.0.0.1", "node"]);
    let last = cluster.health(1).expect("node2 runs").commit_index;
    cluster.wait_health(0, "has the last value", |health| last <= health.applied_index);
    cluster.kill(1);
    assert_refused(&recover(&[&dirs[2]], &[]), &["is still running", "node1"]);
    cluster.kill(0);

    let to = cluster.sandbox.path("new");
    let flags = ["--yes", "--format", "json", "--to", to.to_str().expect("text")];
    let output = recover(&[&dirs[2], &dirs[0]], &flags);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(output.json()["best"], dirs[0].to_str().expect("text"), "{output:?}");
    let setup = cluster.setup(0);
    (setup.data, setup.peers) = (to, Vec::new());
    cluster.start_node(0);
    cluster.daemon(0).wait_ready();
    assert_eq!(cluster.get(0, "/kv/color"), b"green");
}

#[test]
fn what_cannot_be_recovered_is_refused() {
    let sandbox = Sandbox::new();
    let start = |name: &str| {
        let mut daemon = Setup::new(sandbox.root(), name, sandbox.port()).start();
        daemon.wait_ready();
        daemon.put("/kv/first", &[7; 6000]);
        daemon.put("/kv/second", b"x");
        daemon.kill();
        daemon.setup().data.clone()
    };
    let (dir1, dir2) = (start("node1"), start("node2"));
    assert_refused(&recover(&[&dir1, &dir2], &["--yes"]), &["belongs to cluster", "node2"]);
    assert_refused(&recover(&[&dir1, &dir1], &["--yes"]), &["named twice"]);
    let missing = sandbox.path("missing");
    assert_refused(&recover(&[&missing], &["--yes"]), &["missing: ", "no data of a node"]);
    assert!(!missing.exists(), "the missing directory was created");

    let damaged_at = find_in_log(&dir1, &[7; 6000]).plus(3000);
    damaged_at.flip();
    let before = contents(&dir1);
    assert_refused(&recover(&[&dir1], &["--yes"]), &["is damaged at byte", &damaged_at.name()]);
    assert_eq!(contents(&dir1), before);
    assert!(!dir1.with_file_name("node1.recovered").exists());
}

/// A removed node that is still running does not block the recovery, because it cannot be part of a
/// majority of the old cluster.
#[test]
fn a_removed_node_that_runs_is_no_reason_to_refuse() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/color", b"blue");
    let removed = cluster.name(2).to_owned();
    assert_eq!(cluster.kv_member(0, &["remove", &removed]).code, Some(0));
    let commit = |cluster: &Cluster| cluster.health(1).map_or(0, |health| health.commit_index);
    let last = commit(&cluster);
    cluster.wait_health(0, "has the removal", |health| last <= health.applied_index);
    let data = cluster.setup(0).data.clone();
    cluster.kill(0);
    assert_refused(&recover(&[&data], &["--yes"]), &["node2", "is still running"]);
    cluster.kill(1);
    let recovered = recover(&[&data], &["--yes"]);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
}

/// Recovery is refused if a program listens at a member's address but does not identify itself. The
/// program could be that member: a member with TLS rejects the query, and a paused member never
/// answers it.
#[test]
fn an_unidentified_program_at_the_address_of_a_member_blocks_recovery() {
    let sandbox = Sandbox::new();
    let mut daemon = Setup::new(sandbox.root(), "node1", sandbox.port()).start();
    daemon.wait_ready();
    daemon.kill();
    let (data, address) = (&daemon.setup().data, daemon.setup().address());
    let _silent = TcpListener::bind(&address).expect("the port is free again");
    assert_refused(
        &recover(&[data], &["--yes"]),
        &[&address, "does not say who it is", "--ignore"],
    );
    let recovered = recover(&[data], &["--yes", "--ignore", &address]);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
}

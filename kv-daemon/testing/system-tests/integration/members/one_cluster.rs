//! However nodes are started, none of them passes another store off as the one that was meant.

use std::fs;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, ELECTION_TIMEOUT, Setup};
use crate::support::http::Request;
use crate::support::kv::{kv_at, kv_ok, kv_output};
use crate::support::paths::{daemon_program, kv_program};
use crate::support::process::Exit;
use crate::support::wait_until;

fn start_alone(cluster: &mut Cluster, node: usize) -> Daemon {
    let mut alone = Setup { peers: Vec::new(), ..cluster.node_setup_mut(node).clone() }.start();
    alone.wait_ready();
    alone
}

fn set_join(cluster: &mut Cluster, node: usize, member: usize) {
    let flag = format!("--join={}", cluster.node_setup_mut(member).address());
    let setup = cluster.node_setup_mut(node);
    (setup.peers, setup.flags) = (Vec::new(), vec![flag]);
}

/// Runs the two commands of a message that take the keys of a stopped node to another cluster.
fn save_keys(cluster: &Cluster, message: &str) {
    let commands = Vec::from_iter(message.split('`').filter(|it| it.starts_with("kv ")));
    assert_eq!(commands.len(), 2, "{message}");
    for command in commands {
        let mut shell = Command::new("sh");
        shell.args(["-c", &command.replacen("kv", kv_program(), 1)]);
        let output = kv_output(shell.current_dir(cluster.sandbox.root()).output().unwrap());
        assert_eq!(output.code, Some(0), "{command}: {output:?}");
    }
}

fn assert_serves_no_keys(node: &Daemon) {
    for request in [
        Request::get("/kv/everywhere?stale"),
        Request::get("/kv"),
        Request::put("/kv/lock", b"mine"),
        Request::post("/leases", br#"{"ttl":"1h"}"#),
        Request::post("/v3/kv/range", br#"{"key":"YQ==","serializable":true}"#),
        Request::get("/readyz"),
    ] {
        let response = node.call(&request).unwrap();
        assert_eq!(response.status, 503, "{}", response.text());
    }
}

/// Regression: all three served, and granted the same lock.
#[test]
fn of_nodes_that_were_first_started_alone_only_one_with_keys_serves() {
    let mut cluster = Cluster::prepare(3, &[]);
    for node in 0..3 {
        let alone = start_alone(&mut cluster, node);
        if node != 0 {
            alone.put(&format!("/kv/k{node}"), b"v");
            alone.put("/kv/everywhere", node.to_string().as_bytes());
        }
    }
    cluster.spawn_node(0);
    cluster.daemon(0).wait_alive();
    assert_serves_no_keys(cluster.daemon(0));
    cluster.daemon(0).wait_problem("split-cluster", "until it knows");

    (1..3).for_each(|node| cluster.spawn_node(node));
    let problem = cluster.daemon(0).wait_problem("split-cluster", "Only the cluster at");
    let is_named = |port| problem["message"].as_str().unwrap().contains(&format!(":{port} may"));
    let kept = cluster.ports().into_iter().position(is_named).unwrap();
    assert_ne!(kept, 0, "it is empty");
    let other = 3 - kept;
    cluster.daemon(kept).wait_ready();
    cluster.daemon(other).wait_problem("split-cluster", "Only the cluster at");
    for node in [0, other] {
        assert_serves_no_keys(cluster.daemon(node));
    }
    assert_eq!(kv_at(cluster.ports()[kept], "health").code, Some(8));

    let advice = kv_at(cluster.ports()[other], "doctor").text().to_owned();
    cluster.kill(other);
    save_keys(&cluster, &advice);
    fs::remove_dir_all(&cluster.node_setup_mut(other).data_dir).unwrap();
    cluster.kill(0);
    for node in [0, other] {
        set_join(&mut cluster, node, kept);
    }
    cluster.start_nodes([0, other]);
    cluster.wait_voters(&[0, 1, 2]);
    cluster.settle();
    assert_eq!(cluster.get(0, "/kv/everywhere"), kept.to_string().as_bytes());
    (1..3).for_each(|node| assert_eq!(cluster.get(0, &format!("/kv/k{node}")), b"v"));
    wait_until("all is well", || kv_at(cluster.ports()[kept], "health").code == Some(0));
}

#[test]
fn a_single_node_that_gets_join_does_so_only_if_it_never_had_anything() {
    let mut cluster = Cluster::prepare(5, &[]);
    let target = start_alone(&mut cluster, 0);
    drop(start_alone(&mut cluster, 1));
    start_alone(&mut cluster, 2).put("/kv/color?ttl=1h", b"blue");
    for (node, command) in [(3, "user add anna"), (4, "quota set team/ 1MiB")] {
        kv_ok(start_alone(&mut cluster, node).setup().port, command, "");
    }
    let mut messages = Vec::new();
    for (node, data) in [(2, "with keys"), (3, "with users"), (4, "or quotas")] {
        set_join(&mut cluster, node, 0);
        let (exit, node) = cluster.node_setup_mut(node).run_until_exit();
        assert!(exit == Exit::Code(2) && node.stderr().contains(data), "{}", node.stderr());
        messages.push(node.stderr());
    }
    assert!(messages[0].contains("which has no keys"), "{}", messages[0]);
    save_keys(&cluster, &messages[0]);
    assert_eq!(target.get("/kv/color").unwrap().header("kv-ttl-ms"), "3600000");

    set_join(&mut cluster, 1, 0);
    cluster.start_node(1);
    assert_eq!(cluster.get(1, "/kv/color"), b"blue");
}

/// Regression: such nodes were ready, and answered 404 for the keys of the backup.
#[test]
fn a_cluster_that_began_empty_refuses_restore() {
    let mut cluster = Cluster::start(3, &[]);
    let backup = cluster.sandbox.path("backup");
    kv_ok(cluster.ports()[0], &format!("backup {}", backup.display()), "");
    cluster.kill_all();
    // An earlier release has left no record.
    let _ = fs::remove_file(cluster.node_setup_mut(1).data_dir.join("BEGAN-EMPTY"));
    for (node, more_flags) in [(0, &["--check"][..]), (0, &[]), (1, &[])] {
        let mut setup = cluster.node_setup_mut(node).clone();
        setup.flags.push(format!("--restore={}", backup.display()));
        setup.flags.extend(more_flags.iter().map(|it| it.to_string()));
        let (exit, node) = setup.run_until_exit();
        let stderr = node.stderr();
        assert!(exit == Exit::Code(2) && stderr.contains("nothing was restored"), "{stderr}");
    }
    cluster.start_all();
}

#[test]
fn a_node_that_came_from_a_snapshot_of_etcd_restarts_with_restore() {
    let mut cluster = Cluster::prepare(1, &[]);
    let file = "../../../sim-tests/fuzz/corpora/etcd-snapshot/leases-and-users";
    let file = fs::canonicalize(file).unwrap();
    cluster.node_setup_mut(0).flags.push(format!("--restore={}", file.display()));
    cluster.start_node(0);
    cluster.kill(0);
    cluster.start_node(0);
    cluster.daemon(0).wait_for_log_text("--restore is ignored");
}

#[test]
fn a_start_without_flags_beside_a_stopped_cluster_names_the_command_that_was_meant() {
    let mut cluster = Cluster::prepare(3, &[]);
    let root = cluster.sandbox.root().to_owned();
    fs::create_dir(root.join("data")).unwrap();
    (0..3).for_each(|i| {
        cluster.node_setup_mut(i).data_dir = root.join(format!("data/node{}", i + 1))
    });
    cluster.start_all();
    cluster.put(0, "/kv/color", b"blue");
    cluster.stop_all();
    let setup = cluster.node_setup_mut(1).clone();
    let start = |flags: &str| {
        let mut command = Command::new(daemon_program());
        command.current_dir(&root).args(flags.split(' '));
        command.env("KV_ELECTION_TIMEOUT", ELECTION_TIMEOUT).env("CARGO_PKG_NAME", "kv-daemon");
        setup.start_with_command(command)
    };
    let meant_flags = |flags: &str| {
        let mut node = start(flags);
        assert_eq!(node.wait(), Exit::Code(2), "{}", node.stderr());
        node.stderr().split_once("`cargo run -- ").unwrap().1.split_once('`').unwrap().0.to_owned()
    };
    // With `--check`, the test needs no fixed port.
    assert!(meant_flags("--check").starts_with("--id node1 --port"));
    let port_flag = format!("--port={}", setup.port);
    let flags = meant_flags(&port_flag);
    assert!(flags.starts_with("--id node2 ") && flags.contains("--peers"), "{flags}");
    assert!(!root.join(format!("data/node-{}", setup.port)).exists());
    for flag in ["--id=new", "--data-dir=elsewhere"] {
        start(&format!("{port_flag} {flag} --form-after=0s")).wait_ready();
    }

    let mut node = start(&flags);
    cluster.start_node(0);
    node.wait_ready();
    assert_eq!(node.read_value("/kv/color").unwrap(), b"blue");
}

/// Regression: the node answered from its last snapshot, or from an empty store.
#[test]
fn a_node_that_restarts_without_a_majority_answers_no_stale_read_without_its_log() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.put(0, "/kv/color", b"blue");
    assert_eq!(cluster.get(0, "/kv/color"), b"blue");
    cluster.kill_all();
    cluster.spawn_node(0);
    cluster.wait_health(0, "has read its log", |it| it.status.contains("no leader"));
    for request in [
        Request::get("/kv/color?stale"),
        Request::get("/kv?stale"),
        Request::get("/usage?stale"),
        Request::post("/v3/kv/range", br#"{"key":"Y29sb3I=","serializable":true}"#),
    ] {
        let response = cluster.daemon(0).call(&request).unwrap();
        assert_eq!(response.status, 503, "{}", response.text());
    }

    cluster.start_node(1);
    cluster.settle();
    cluster.kill(1);
    assert_eq!(cluster.get(0, "/kv/color?stale"), b"blue");
}

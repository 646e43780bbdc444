//! An address is no identity: the shard map follows the nodes of a cluster, and a copy of a cluster
//! never acts as the original.

use std::process::Command;

use crate::support::budget;
use crate::support::daemon::{Daemon, Setup};
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv, kv_command};
use crate::support::sandbox::Sandbox;
use crate::support::sharded_clusters::{NAMES, ShardedClusters, ShardingLayout};
use crate::support::wait_until;

/// Two clusters with a backup, and a key of each.
fn two_clusters() -> (ShardedClusters, [String; 2]) {
    // Most tests add a copy or a replacement.
    budget::reserve(3);
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let clusters = ShardedClusters::start(layout);
    let keys = [0, 1].map(|i| clusters.key_of(i, "k"));
    clusters.write_keys(&keys, 1);
    assert_eq!(clusters.kv(&["backup", clusters.path("set").to_str().unwrap()]).code, Some(0));
    (clusters, keys)
}

fn start(clusters: &ShardedClusters, name: &str, port: Option<u16>, flags: &[&str]) -> Daemon {
    start_in(&clusters.clusters[0].sandbox, name, port, flags)
}

fn start_in(sandbox: &Sandbox, name: &str, port: Option<u16>, flags: &[&str]) -> Daemon {
    let mut setup =
        Setup::new(sandbox.root(), name, port.unwrap_or_else(|| sandbox.reserve_port()));
    setup.flags = flags.iter().map(|it| it.to_string()).collect();
    let mut daemon = setup.start();
    daemon.wait_ready();
    daemon
}

fn restore_flag(clusters: &ShardedClusters, cluster: usize) -> String {
    format!("--restore={}.{}", clusters.path("set").display(), NAMES[cluster])
}

fn kv_at(daemon: &Daemon, args: &[&str]) -> KvOutput {
    kv(&[&["-p", &daemon.setup().port.to_string()], args].concat())
}

fn check_is_only_a_copy(copy: &Daemon, live: &ShardedClusters, [own, foreign]: [&String; 2]) {
    assert_eq!(kv_at(copy, &["put", own, "copy"]).code, Some(0));
    for args in [
        &["delete", foreign][..],
        &["carp", "pause"],
        &["export"],
        &["delete", "k", "--prefix", "--yes"],
        &["watch", foreign],
    ] {
        let output = kv_at(copy, args);
        assert!(
            output.code != Some(0) && output.stderr.contains("is a copy"),
            "{args:?}: {output:?}"
        );
    }
    let delete_all = Request { method: "DELETE", ..Request::get("/kv?prefix=k&scatter") };
    assert!(copy.call(&delete_all).unwrap().text().contains("is a copy"));
    assert!(kv_at(copy, &["carp", "attach"]).stderr.contains("stop it first"));
    for key in [own, foreign] {
        assert_eq!(live.clusters[0].get(0, &format!("/kv/{key}")), b"k");
    }
}

fn wait_until_listed(node: &Daemon, cluster: usize, listed: &Daemon) {
    let urls = serde_json::json!([format!("http://{}", listed.setup().address())]);
    wait_until("the map has the new URL", || {
        node.get("/carp").is_ok_and(|it| it.json()["members"][cluster]["urls"] == urls)
    });
}

#[test]
fn a_restored_shard_is_a_copy_until_it_is_attached() {
    for (lost, other) in [(0, 1), (1, 0)] {
        let (mut clusters, keys) = two_clusters();
        let mut copy = start(&clusters, "copy", None, &[&restore_flag(&clusters, lost)]);
        check_is_only_a_copy(&copy, &clusters, [&keys[lost], &keys[other]]);

        let port = clusters.port(other);
        let command = kv_command(&["-p", &port.to_string(), "watch", &keys[lost]]);
        let mut watch = Setup::new(&clusters.path(""), "watch", port).start_with_command(command);
        wait_until("the watch is open", || {
            clusters.write_keys(&keys, 1);
            !watch.stdout().is_empty()
        });
        clusters.clusters[lost].kill(0);
        copy.kill();
        copy = copy.setup().start();
        copy.wait_ready();
        assert!(kv_at(&copy, &["delete", &keys[other]]).stderr.contains("is a copy"));
        assert_eq!(kv_at(&copy, &["carp", "attach"]).code, Some(0));
        assert_eq!(clusters.clusters[other].get(0, &format!("/kv/{}", keys[lost])), b"copy");
        watch.wait();
        assert!(watch.stderr().contains("was restored"));
        wait_until("the copy forwards", || kv_at(&copy, &["get", &keys[other]]).code == Some(0));
    }
}

#[test]
fn only_the_right_backup_serves_at_the_address_of_a_lost_shard() {
    let (mut clusters, keys) = two_clusters();
    clusters.clusters[1].kill(0);
    let (flag, port) = (restore_flag(&clusters, 1), Some(clusters.port(1)));
    let target = format!("/kv/{}", keys[1]);
    let alone = start(&clusters, "alone", port, &[&flag, "--restore-alone"]);
    assert_eq!(kv_at(&alone, &["export"]).text().lines().count(), 1);
    assert_ne!(clusters.kv(&["--timeout", "1s", "put", &keys[1], "astray"]).code, Some(0));
    let forwarded = clusters.clusters[0].daemon(0).call(&Request::put(&target, b"astray"));
    assert_eq!(forwarded.unwrap().status, 503);
    assert_eq!(alone.read_value(&target).unwrap(), b"k");
    drop(alone);

    let _replacement = start(&clusters, "replacement", port, &[&flag]);
    assert_eq!(clusters.clusters[0].get(0, &target), b"k");
}

#[test]
fn the_map_follows_replaced_nodes() {
    let (mut clusters, keys) = two_clusters();
    let new_nodes = [1, 0].map(|i| {
        let join = format!("--join=127.0.0.1:{}", clusters.port(i));
        let new = start(&clusters, &format!("new{i}"), None, &[&join]);
        wait_until("the old node is removed", || {
            kv_at(&new, &["member", "remove", "node1"]);
            let status = new.get("/cluster/status").unwrap().json();
            status["members"].as_array().is_some_and(|it| it.len() == 1)
        });
        new.put(&format!("/kv/{}", keys[i]), b"new");
        clusters.clusters[i].kill(0);
        wait_until_listed(&new, i, &new);
        new
    });
    for (node, key) in new_nodes.iter().zip(&keys) {
        assert_eq!(node.read_value(&format!("/kv/{key}")).unwrap(), b"new");
    }
}

#[test]
fn the_map_follows_a_node_that_moves_but_not_a_copy_of_its_directory() {
    let (mut clusters, keys) = two_clusters();
    clusters.clusters[1].stop(0);
    let mut setup = clusters.clusters[1].node_setup_mut(0).clone();
    setup.port = clusters.clusters[1].sandbox.reserve_port();
    let twin_setup = Setup { data_dir: clusters.path("twin"), ..setup.clone() };
    let copied =
        Command::new("cp").arg("-r").args([&setup.data_dir, &twin_setup.data_dir]).status();
    assert!(copied.unwrap().success());
    clusters.clusters[1].start_node(0);
    let mut twin = twin_setup.start();
    twin.wait_ready();
    check_is_only_a_copy(&twin, &clusters, [&keys[1], &keys[0]]);
    drop(twin);

    clusters.clusters[1].stop(0);
    let moved = setup.start();
    wait_until_listed(clusters.clusters[0].daemon(0), 1, &moved);
    assert_eq!(clusters.clusters[0].get(0, &format!("/kv/{}", keys[1])), b"k");
}

#[test]
fn no_restored_or_new_cluster_grants_the_lease_ids_of_another() {
    budget::reserve(3);
    let post = |node: &Daemon, target: &str, body| node.call(&Request::post(target, body)).unwrap();
    let grant =
        |it: &Daemon| post(it, "/leases", br#"{"ttl":"1h"}"#).json()["id"].as_u64().unwrap();
    let sandbox = Sandbox::new();
    let start = |name, flags: &[&str]| start_in(&sandbox, name, None, flags);
    let (old, file) = (start("old", &[]), sandbox.path("all").display().to_string());
    assert_eq!(kv_at(&old, &["backup", &file]).code, Some(0));
    let old_id = grant(&old);
    for new in [start("restored", &["--restore", &file]), start("fresh", &[])] {
        assert!((1 << 52..1 << 53).contains(&grant(&new)));
        assert_eq!(post(&new, &format!("/leases/{old_id}/keepalive"), b"").status, 404);
    }
}

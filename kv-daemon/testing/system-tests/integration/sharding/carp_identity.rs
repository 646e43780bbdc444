//! An address is no identity: the shard map follows the nodes of a cluster, and a copy of a cluster
//! never acts as the original.

use std::process::Command;

use crate::support::budget;
use crate::support::daemon::{Daemon, Setup};
use crate::support::http::Request;
use crate::support::kv::{KvOutput, kv};
use crate::support::restores::assert_serves_no_key;
use crate::support::sandbox::Sandbox;
use crate::support::sharded_clusters::ShardedClusters;
use crate::support::wait_until;

/// Two clusters, and a key of each.
fn two_clusters() -> (ShardedClusters, [String; 2]) {
    // Most tests add a copy or a replacement.
    budget::reserve(3);
    let clusters = ShardedClusters::of_single_nodes(2, 0);
    let keys = [0, 1].map(|i| clusters.key_of(i, "k"));
    clusters.write_keys(&keys, 1);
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

fn kv_at(daemon: &Daemon, args: &[&str]) -> KvOutput {
    kv(&[&["-p", &daemon.setup().port.to_string()], args].concat())
}

fn wait_until_listed(node: &Daemon, cluster: usize, port: u16) {
    let urls = serde_json::json!([format!("http://127.0.0.1:{port}")]);
    wait_until("the map has the URL", || {
        node.get("/carp").is_ok_and(|it| it.json()["members"][cluster]["urls"] == urls)
    });
}

#[test]
fn a_backup_that_is_restored_alone_is_no_member_at_the_address_of_a_lost_one() {
    let (mut clusters, keys) = two_clusters();
    let flag = format!("--restore={}.b", clusters.back_up("set"));
    clusters.clusters[1].kill(0);
    let target = format!("/kv/{}", keys[1]);
    let alone = start(&clusters, "alone", Some(clusters.port(1)), &[&flag, "--restore-alone"]);
    assert_eq!(kv_at(&alone, &["export"]).text().lines().count(), 1);
    assert_ne!(clusters.kv(&["--timeout", "1s", "put", &keys[1], "astray"]).code, Some(0));
    let forwarded = clusters.clusters[0].daemon(0).call(&Request::put(&target, b"astray"));
    assert_eq!(forwarded.unwrap().status, 503);
    assert_eq!(alone.read_value(&target).unwrap(), b"k");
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
        wait_until_listed(&new, i, new.setup().port);
        new
    });
    for (node, key) in new_nodes.iter().zip(&keys) {
        assert_eq!(node.read_value(&format!("/kv/{key}")).unwrap(), b"new");
    }
}

#[test]
fn the_map_follows_a_node_that_moves_but_not_a_copy_of_its_directory() {
    let (mut clusters, keys) = two_clusters();
    let listed_port = clusters.port(1);
    clusters.clusters[1].stop(0);
    let mut setup = clusters.clusters[1].node_setup_mut(0).clone();
    setup.port = clusters.clusters[1].sandbox.reserve_port();
    let twin_setup = Setup { data_dir: clusters.path("twin"), ..setup.clone() };
    let copied =
        Command::new("cp").arg("-r").args([&setup.data_dir, &twin_setup.data_dir]).status();
    assert!(copied.unwrap().success());
    clusters.clusters[1].start_node(0);
    let mut twin = twin_setup.start();
    twin.wait_alive();
    keys.iter().for_each(|key| assert_serves_no_key(twin_setup.port, key));
    twin.wait_problem("shard-map", "a copy of the directory of another");
    let refusal = kv_at(&twin, &["carp", "attach"]);
    assert!(refusal.code == Some(1) && refusal.stderr.contains("stop one of them"), "{refusal:?}");
    wait_until_listed(clusters.clusters[0].daemon(0), 1, listed_port);
    keys.iter()
        .for_each(|key| assert_eq!(clusters.clusters[0].get(0, &format!("/kv/{key}")), b"k"));
    drop(twin);

    clusters.clusters[1].stop(0);
    let moved = setup.start();
    wait_until_listed(clusters.clusters[0].daemon(0), 1, moved.setup().port);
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

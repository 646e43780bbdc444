//! What the programs do about release ac9c422, beyond opening its ordinary directories.

use std::collections::BTreeMap;

use carp::{Change, ClusterName, ShardMap};
use kv_service::codec::encode_request;
use kv_service::request::Request::SetMap;

use crate::support::budget;
use crate::support::daemon::{Exit, Setup};
use crate::support::http::Request;
use crate::support::kv::kv;
use crate::support::releases::{Fixture, call, key_state, unpack};
use crate::support::restores::NOT_THE_MEMBER;
use crate::support::sandbox::Sandbox;

fn path_of(sandbox: &Sandbox, name: &str) -> String {
    sandbox.path(name).display().to_string()
}

fn debug(what: &str, dir: &str) -> String {
    let output = kv(&["debug", what, dir]);
    assert_eq!(output.code, Some(0), "{output:?}");
    output.text().to_owned()
}

/// The ports in the shard map of the archives in `special`.
const SPECIAL_PORTS: [u16; 2] = [21_300, 21_301];

#[test]
fn a_node_with_arriving_slots_refuses_to_start_and_appends_nothing() {
    for archive in ["arriving-in-log", "arriving-in-snapshot"] {
        let sandbox = unpack(&format!("ac9c422/special/{archive}"));
        let dir = path_of(&sandbox, "b1");
        let log_before = debug("log", &dir);
        let (exit, node) =
            Setup::new(sandbox.root(), "b1", sandbox.reserve_port()).run_until_exit();
        let log = node.stderr();
        assert_eq!(exit, Exit::Code(14), "{log}");
        assert!(log.contains("4096 slots were arriving") && log.contains("ac9c422 again"), "{log}");
        assert_eq!(debug("log", &dir), log_before);
    }
}

#[test]
fn writes_that_21019b6f_took_after_it_lost_the_map_are_kept() {
    budget::reserve(1);
    let sandbox = unpack("ac9c422/special/map-lost-by-21019b6f");
    sandbox.ports.reserve_fixed(&SPECIAL_PORTS);
    let mut node = Setup::new(sandbox.root(), "a1", SPECIAL_PORTS[0]).start();
    node.wait_ready();
    for number in 0..10 {
        assert_eq!(node.read_value(&format!("/kv/key{number}")), Some(b"value".to_vec()));
    }
    node.wait_for_log_text("release 21019b6f lost that map");
}

/// In ac9c422, other clusters could take a map that this one had refused because of its keys.
#[test]
fn a_map_from_another_cluster_does_not_give_away_keys_that_never_moved() {
    budget::reserve(1);
    let Fixture { sandbox, .. } = Fixture::unpack("ac9c422/two-clusters-clean");
    sandbox.ports.reserve_fixed(&[21_160, 21_161]);
    let setup = Setup::new(sandbox.root(), "a1", 21_160);
    // Two snapshots replace all that ac9c422 has written.
    for _ in 0..2 {
        let mut node = setup.start();
        node.wait_ready();
        assert_eq!(call(&node, &Request::post("/cluster/snapshot", b"")).status, 200);
    }
    let mut node = setup.start();
    node.wait_ready();
    let mut map = ShardMap::from_json(&call(&node, &Request::get("/carp")).body).unwrap();
    let cluster = ClusterName::new("a").unwrap();
    map.apply_plan_at_once(&map.plan(Change::Drain(cluster.clone())).unwrap()).unwrap();
    let request = encode_request(&SetMap { cluster, map_json: map.to_json().into() });
    let request = [&request.head[..], &request.values[..]].concat();
    let body = [&crc32fast::hash(&request).to_le_bytes()[..], &request].concat();
    let push = Request::post("/carp/ask", &body).with_headers(&["kv-time-left-ms: 60000"]);
    let answer = String::from_utf8_lossy(&call(&node, &push).body).into_owned();
    assert!(answer.contains("the map of epoch 2 gives 8192 slots of a another owner"), "{answer}");
    assert_eq!(call(&node, &Request::get("/cluster/status")).json()["carp_epoch"], 1);
}

#[test]
fn kv_debug_shows_the_commands_and_the_keys() {
    for name in ["ac9c422/log-only-kill", "ac9c422/snapshots-kill"] {
        let fixture = Fixture::unpack(name);
        let dir = path_of(&fixture.sandbox, "n1");
        let log = debug("log", &dir);
        assert!(log.contains("ac9c422: Command") && !log.contains("not a valid"), "{log}");
        let keys = debug("keys", &dir);
        let keys = keys.lines().map(|line| key_state(&serde_json::from_str(line).unwrap()));
        assert_eq!(keys.collect::<BTreeMap<_, _>>(), fixture.keys);
    }
}

#[test]
fn kv_recover_keeps_the_keys_and_the_map() {
    budget::reserve(1);
    for (name, node_name, port) in
        [("snapshots-kill", "n1", 21_130), ("map-only-clean", "a1", 21_240)]
    {
        let Fixture { sandbox, keys, .. } = Fixture::unpack(&format!("ac9c422/{name}"));
        sandbox.ports.reserve_fixed(&[port, port + 1]);
        let (old_dir, new_dir) = (path_of(&sandbox, node_name), path_of(&sandbox, "new"));
        let output = kv(&["recover", &old_dir, "--to", &new_dir, "--yes"]);
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(debug("keys", &new_dir).lines().count(), keys.len());
        let setup =
            Setup { data_dir: new_dir.into(), ..Setup::new(sandbox.root(), node_name, port) };
        let mut node = setup.start();
        match name {
            "map-only-clean" => drop(node.wait_problem("shard-map", NOT_THE_MEMBER)),
            _ => node.wait_ready(),
        }
        let status = call(&node, &Request::get("/cluster/status")).json();
        assert_eq!(status["carp_epoch"] == 1, name == "map-only-clean", "{status}");
    }
}

//! A cluster that may lack its data, or its part of the map, passes nothing off as the store.

use std::{fs, thread};

use carp::{Change, Member, ShardMap, SlotBits};
use kv_proto::encoding::Encoding;
use kv_proto::status::Code;
use kv_proto::{AuthEmptyRequest, DeleteRangeRequest, DeleteRangeResponse};
use serde_json::json;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::daemon::{Daemon, Setup};
use crate::support::etcd::GrpcClient;
use crate::support::http::{Connection, Request, send_once};
use crate::support::kv::{kv_at, kv_ok};
use crate::support::restores::NOT_THE_MEMBER;
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout, shard_map_at};
use crate::support::wait_until;

fn at(store: &ShardedClusters, cluster: usize) -> Caller {
    Caller::nobody(store.port(cluster))
}

/// Starts `b` on an empty directory, and waits until it has a leader.
fn replace_b(store: &mut ShardedClusters, adjust: impl FnOnce(&mut Vec<String>)) {
    store.lose(1);
    adjust(&mut store.clusters[1].node_setup_mut(0).flags);
    store.clusters[1].start_unready();
}

#[track_caller]
fn assert_waits(node: &Caller, key: &str) {
    for line in
        [format!("GET /kv/{key}?consistency=stale"), format!("PUT /kv/{key}"), "GET /readyz".into()]
    {
        assert_eq!(node.send(&line, &[]).status, 503, "{line}");
    }
}

/// Writes and reads this key from the first moment of the node, until it has a leader and has refused both because of
/// the map.
fn assert_never_serves(port: u16, key: &str) {
    let target = format!("/kv/{key}?timeout=500ms");
    let is_refused = |request: Request<'_>| {
        send_once(port, &request).is_ok_and(|response| {
            assert!(matches!(response.status, 503 | 504), "{}: {response:?}", request.method);
            response.problem_kind() == "map-missing"
        })
    };
    wait_until("the node has a leader, and refuses the key", || {
        let has_leader = send_once(port, &Request::get("/readyz?exclude=storage"));
        let refusals = [Request::put(&target, b"astray"), Request::get(&target)].map(is_refused);
        has_leader.is_ok_and(|it| it.status == 200) && refusals == [true; 2]
    });
}

/// Regression: the nodes ignored the questions of the store while they formed, and then acknowledged writes.
#[test]
fn three_emptied_nodes_without_a_map_file_acknowledge_no_write() {
    budget::reserve(4);
    let mut store = ShardedClusters::of_single_nodes(1, 0);
    store.clusters.push(Cluster::start(3, &[]));
    kv_ok(store.port(0), &format!("carp add b --url {}", store.member(1).urls.join(",")), "");
    let key = store.key_of(1, "k");
    store.clusters[0].put(0, &format!("/kv/{key}"), b"v");

    store.lose(1);
    let (ports, b) = (store.clusters[1].ports(), &mut store.clusters[1]);
    // Other tests do not wait at all. The default is twice the election timeout, and a little more.
    (0..3).for_each(|node| b.node_setup_mut(node).flags.push("--form-after=6s".to_owned()));
    thread::scope(|scope| {
        for port in ports {
            let key = &key;
            scope.spawn(move || assert_never_serves(port, key));
        }
        b.spawn_all();
    });
    b.assert_is_not_the_member(&key);
    assert_eq!(at(&store, 0).send(&format!("GET /kv/{key}"), &[]).status, 503);
}

#[test]
fn an_emptied_cluster_with_its_map_file_is_a_problem_of_the_store() {
    let mut store = ShardedClusters::of_single_nodes(2, 0);
    let ([a, b], keys) = ([0, 1].map(|it| store.port(it)), [0, 1].map(|it| store.key_of(it, "k")));
    store.clusters[0].put(0, &format!("/kv/{}", keys[1]), b"v");
    store.lose(1);
    store.clusters[1].spawn_all();
    keys.iter().for_each(|key| assert_never_serves(b, key));
    for cluster in &mut store.clusters {
        cluster.daemon(0).wait_problem("shard-map", "kv carp forget b");
    }
    for command in ["health", "doctor"] {
        let output = store.kv(&[command]);
        assert!(output.code == Some(8) && output.text().contains(" carp forget b"), "{output:?}");
    }
    let backup = format!("--timeout 1s backup {}", store.path("set").display());
    for port in [a, b] {
        assert_ne!(kv_at(port, &backup).code, Some(0), "at {port}");
    }
    kv_ok(a, "carp forget b --accept-data-loss", "");
    store.clusters[0].daemon(0).wait_no_problem("shard-map");
    kv_ok(a, &format!("put {} v", keys[1]), "");
}

#[test]
fn an_operator_gives_an_empty_cluster_its_map_without_the_others() {
    let mut store = ShardedClusters::of_single_nodes(2, 0);
    let (b, key) = (at(&store, 1), store.key_of(1, "k"));
    store.clusters[0].kill(0);
    replace_b(&mut store, |_| {});
    store.clusters[1].daemon(0).wait_problem("shard-map", "kv carp apply");
    let apply = format!("carp apply {}", store.path("carp.json").display());
    let refused = kv_at(b.port, &apply);
    assert!(refused.stderr.contains("with --accept-data-loss"), "{refused:?}");
    assert_waits(&b, &key);

    let mut undoing = Connection::to_port(b.port);
    undoing.send(b"POST /undo?to=1&prefix=k HTTP/1.1\r\nHost: b\r\n\r\n").unwrap();
    let etcd = GrpcClient::connect(b.port);
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    let mut deleting = etcd.open_stream("KV/DeleteRange");
    deleting.send_bytes(Encoding::Grpc.encode(&delete).into(), true);
    // The delete has to arrive before the map. Any answer to a later call shows that it has.
    let _ = etcd.call::<AuthEmptyRequest>("grpc.health.v1.Health/Check", &AuthEmptyRequest {});
    let applied = kv_at(b.port, &format!("{apply} --accept-data-loss"));
    let refusal = etcd
        .block_on(deleting.receive::<DeleteRangeResponse>())
        .expect_err("the keys of a are not deleted");
    assert_ne!(refusal.code, Code::InvalidArgument, "{refusal:?}");
    assert_ne!(undoing.receive("POST").unwrap().status, 200, "the undo covers only b");
    assert!(applied.stderr.contains("a does not have the shard map yet"), "{applied:?}");
    kv_ok(b.port, &format!("put {key} v"), "");
}

#[test]
fn a_member_that_has_taken_keys_alone_stops_once_its_store_asks_it() {
    for flag_count in [2, 0] {
        let mut store = ShardedClusters::of_single_nodes(2, 0);
        let (b, key) = (at(&store, 1), store.key_of(1, "astray"));
        let all_flags = store.clusters[1].node_setup_mut(0).flags.clone();
        store.clusters[0].kill(0);
        replace_b(&mut store, |flags| flags.truncate(flag_count));
        b.expect(201, &format!("PUT /kv/{key}"));
        store.clusters[0].start_node(0);
        store.clusters[1].daemon(0).wait_problem("shard-map", "kv carp forget b");
        assert_waits(&b, &key);

        let file = store.clusters[1].node_setup_mut(0).data_dir.join("MAP-LOST-b");
        wait_until("it is recorded", || file.exists());
        store.clusters.iter_mut().for_each(|it| it.kill(0));
        store.clusters[1].start_unready();
        assert_waits(&b, &key);

        store.clusters[1].kill(0);
        store.clusters[1].node_setup_mut(0).flags = all_flags;
        store.clusters[1].start_unready();
        assert_waits(&b, &key);
        store.clusters[1].daemon(0).wait_problem("shard-map", "until cluster a answers");

        store.clusters[1].kill(0);
        store.clusters[1].node_setup_mut(0).flags = vec!["--cluster-name=other".into()];
        store.clusters.iter_mut().for_each(|it| it.start_node(0));
        assert!(kv_at(b.port, "export").text().contains("astray"));

        // From now on it is an unrelated store at the address of a member, also without a name.
        wait_until("the record is gone", || !file.exists());
        store.clusters[1].stop(0);
        store.clusters[1].node_setup_mut(0).flags.clear();
        store.clusters[1].start_node(0);
        store.clusters[1].daemon(0).wait_problem("shard-map", "kv carp forget b");
        b.expect(200, &format!("GET /kv/{key}"));
    }
}

fn join_b(store: &ShardedClusters, name: &str) -> (Daemon, Caller) {
    let sandbox = &store.clusters[1].sandbox;
    let mut setup = Setup::new(sandbox.root(), name, sandbox.reserve_port());
    setup.flags = vec![format!("--join=127.0.0.1:{}", store.port(1))];
    let (mut node, caller) = (setup.start(), Caller::nobody(setup.port));
    node.wait_alive();
    caller.expect(200, "GET /readyz?exclude=storage");
    (node, caller)
}

#[test]
fn a_node_that_the_map_does_not_list_hears_of_the_loss_from_its_peers() {
    let mut store = ShardedClusters::of_single_nodes(2, 0);
    store.clusters[0].kill(0);
    replace_b(&mut store, Vec::clear);
    let (node, second) = join_b(&store, "second");
    second.expect(201, "PUT /kv/astray");
    store.clusters[0].start_node(0);
    node.wait_problem("shard-map", NOT_THE_MEMBER);
    assert_waits(&second, "astray");
}

#[test]
fn a_follower_that_has_missed_a_new_cluster_passes_no_part_of_a_range_off_as_the_whole() {
    let layout =
        ShardingLayout { member_count: 1, spare_count: 1, nodes_per_cluster: 3, slot_bits: 8 };
    let mut store = ShardedClusters::start(layout);
    store.write_keys(&Vec::from_iter((0..40).map(|it| format!("k{it}"))), 1);
    let follower = if store.clusters[0].settle() == 2 { 1 } else { 2 };
    let port = store.clusters[0].ports()[follower];
    let range = json!({"key": "aw==", "range_end": "bA=="});
    let mut calls = [
        ("txn", json!({"success": [{"request_range": range}]})),
        ("txn", json!({"compare": [range]})),
        ("deleterange", range),
    ]
    .map(|(method, body)| (Connection::to_port(port), method, body.to_string()));
    for (connection, ..) in &mut calls {
        assert_eq!(connection.call(&Request::get("/kv/k0")).unwrap().status, 200);
    }

    store.clusters[0].pause(follower);
    store.change_and_wait(Change::Add(store.member(1)));
    for (connection, method, body) in &mut calls {
        let head = format!("POST /v3/kv/{method} HTTP/1.1\r\nHost: a\r\nContent-Length");
        connection.send(format!("{head}: {}\r\n\r\n{body}", body.len()).as_bytes()).unwrap();
    }
    store.clusters[0].resume(follower);

    for (connection, _, body) in &mut calls {
        let response = connection.receive("POST").unwrap();
        assert_ne!(response.status, 200, "{body}: {}", response.text());
    }
    store.wait_key_count(40);
}

#[test]
fn an_operator_chooses_between_two_maps_with_the_same_epoch() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut store = ShardedClusters::prepare(&layout);
    let members = vec![store.member(0), Member { weight: 9, ..store.member(1) }];
    let other = ShardMap::with_members("kv", SlotBits::new(8).unwrap(), 0, members).unwrap();
    let file = store.path("other.json");
    fs::write(&file, other.to_json()).unwrap();
    *store.clusters[1].node_setup_mut(0).flags.last_mut().unwrap() = file.display().to_string();
    store.clusters.iter_mut().for_each(Cluster::spawn_all);
    let b = store.port(1);
    let command = format!("kv carp adopt a --accept-data-loss -s http://127.0.0.1:{b}");
    for cluster in &mut store.clusters {
        cluster.daemon(0).wait_problem("shard-map", &command);
    }
    for (line, advice) in [("carp check", "carp adopt"), ("carp adopt a", "add --accept-data-loss")]
    {
        let output = kv_at(b, line);
        assert!(output.stderr.contains(advice), "{line}: {output:?}");
    }
    wait_until("b takes the map", || kv_at(b, "carp adopt a --accept-data-loss").code == Some(0));
    store.settle();
    store.clusters.iter_mut().for_each(|it| it.daemon(0).wait_no_problem("shard-map"));
    assert_eq!(shard_map_at(b), shard_map_at(store.port(0)));
    assert_eq!(shard_map_at(b).members()[1].weight, 1);
}

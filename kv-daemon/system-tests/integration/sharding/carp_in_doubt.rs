//! A cluster that may lack its data, or hold outdated slots, serves no keys until the others have answered.

use std::fs;

use carp::Change;
use kv_proto::encoding::Encoding;
use kv_proto::status::Code;
use kv_proto::{
    AuthEmptyRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
};
use serde_json::json;

use crate::support::daemon::{Daemon, Setup};
use crate::support::etcd::GrpcClient;
use crate::support::forwarded_port::ForwardedPort;
use crate::support::http::{Connection, Request};
use crate::support::kv::{kv_at, kv_ok};
use crate::support::rights::Caller;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::wait_until;

fn start(member_count: usize) -> ShardedClusters {
    let layout =
        ShardingLayout { member_count, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    ShardedClusters::start(layout)
}

fn at(store: &ShardedClusters, cluster: usize) -> Caller {
    Caller::nobody(store.port(cluster))
}

/// Starts `b` on an empty directory, and waits until it has a leader.
fn replace_b(store: &mut ShardedClusters, adjust: impl FnOnce(&mut Vec<String>)) {
    store.clusters[1].kill(0);
    let setup = store.clusters[1].node_setup_mut(0);
    fs::remove_dir_all(&setup.data_dir).unwrap();
    adjust(&mut setup.flags);
    spawn_b(store);
}

fn spawn_b(store: &mut ShardedClusters) {
    store.clusters[1].spawn_node(0);
    store.clusters[1].daemon(0).wait_alive();
    at(store, 1).expect(200, "GET /readyz?exclude=storage");
}

#[track_caller]
fn assert_waits(node: &Caller, key: &str) {
    for line in
        [format!("GET /kv/{key}?consistency=stale"), format!("PUT /kv/{key}"), "GET /readyz".into()]
    {
        assert_eq!(node.send(&line, &[]).status, 503, "{line}");
    }
}

#[test]
fn an_operator_gives_an_empty_cluster_its_map_without_the_others() {
    let mut store = start(2);
    let (b, key) = (at(&store, 1), store.key_of(1, "k"));
    store.clusters[0].kill(0);
    replace_b(&mut store, |_| {});
    store.clusters[1].daemon(0).wait_problem("shard-map", "kv carp apply");
    let mut undoing = Connection::to_port(b.port);
    undoing.send(b"POST /undo?to=1&prefix=k HTTP/1.1\r\nHost: b\r\n\r\n").unwrap();
    let etcd = GrpcClient::connect(b.port);
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    let mut deleting = etcd.open_stream("KV/DeleteRange");
    deleting.send_bytes(Encoding::Grpc.encode(&delete).into(), true);
    // The delete has to arrive before the map. Any answer to a later call shows that it has.
    let _ = etcd.call::<AuthEmptyRequest>("grpc.health.v1.Health/Check", &AuthEmptyRequest {});
    let applied = kv_at(b.port, &format!("carp apply {}", store.path("carp.json").display()));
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
        let mut store = start(2);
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
        spawn_b(&mut store);
        assert_waits(&b, &key);

        store.clusters[1].kill(0);
        store.clusters[1].node_setup_mut(0).flags = all_flags;
        spawn_b(&mut store);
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

fn back_up_b(store: &ShardedClusters) -> String {
    fs::write(store.path("b.backup"), at(store, 1).own_backup()).unwrap();
    format!("--restore={}", store.path("b.backup").display())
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
fn a_restored_cluster_serves_no_slot_that_has_left_it() {
    let mut store = start(2);
    let (b, key) = (at(&store, 1), store.key_of(1, "k"));
    b.expect(201, &format!("PUT /kv/{key} old"));
    let restore = back_up_b(&store);
    kv_ok(b.port, "--timeout 30s carp drain b", "");
    kv_ok(b.port, &format!("put {key} new"), "");
    store.clusters[0].kill(0);
    replace_b(&mut store, |flags| flags.push(restore));
    assert_waits(&b, &key);
    store.clusters[1].daemon(0).wait_problem("shard-map", "kv carp forget a");

    // Neither a restart nor another node ends the wait.
    store.clusters[1].kill(0);
    spawn_b(&mut store);
    let (_second, second) = join_b(&store, "second");
    assert_waits(&second, &key);
    store.clusters[0].spawn_node(0);
    for node in [&b, &second] {
        assert_eq!(node.expect(200, &format!("GET /kv/{key}")).text(), "new");
        node.expect(200, "GET /readyz");
    }

    // Nor does either begin it again.
    let file = store.clusters[1].node_setup_mut(0).data_dir.join("SLOTS-UNCHECKED");
    wait_until("the end is recorded", || !file.exists());
    store.clusters.iter_mut().for_each(|it| it.kill(0));
    store.clusters[1].start_node(0);
    let (_third, third) = join_b(&store, "third");
    third.expect(200, "GET /readyz");
}

#[test]
fn a_recovered_cluster_waits_for_every_member_until_that_is_forgotten() {
    let mut store = start(3);
    let (b, key) = (at(&store, 1), store.key_of(1, "k"));
    b.expect(201, &format!("PUT /kv/{key}"));
    store.clusters[1..].iter_mut().for_each(|it| it.kill(0));
    let dir = store.clusters[1].node_setup_mut(0).data_dir.clone();
    kv_ok(b.port, &format!("recover {} --in-place --yes", dir.display()), "");
    spawn_b(&mut store);
    assert_waits(&b, &key);
    store.clusters[1].daemon(0).wait_problem("shard-map", "kv carp forget c");
    kv_ok(b.port, "--timeout 30s carp forget c --accept-data-loss", "");
    b.expect(200, &format!("GET /kv/{key}"));
}

#[test]
fn a_copy_takes_no_write_that_comes_through_the_load_balancer_of_its_original() {
    for reaches_itself in [true, false] {
        let mut store = start(2);
        let (key, restore, balanced) = (store.key_of(1, "k"), back_up_b(&store), at(&store, 1));
        kv_ok(balanced.port, "--timeout 30s carp drain b", "");
        store.clusters.iter_mut().for_each(|it| it.kill(0));
        let sandbox = &store.clusters[1].sandbox;
        let setup = Setup {
            flags: vec![restore],
            ..Setup::new(sandbox.root(), "copy", sandbox.reserve_port())
        };
        let mut node = setup.start();
        node.wait_ready();
        let (_balancer, host) = match reaches_itself {
            true => (ForwardedPort::open(balanced.port, setup.port), "upstream".to_owned()),
            false => (
                ForwardedPort::open_for(balanced.port, setup.port, |it| !it.contains("/carp/ask")),
                format!("127.0.0.1:{}", balanced.port),
            ),
        };
        let mut connection = Connection::to_port(balanced.port);
        let put = format!("PUT /kv/{key} HTTP/1.1\r\nHost: {host}\r\nContent-Length: 0\r\n\r\n");
        connection.send(put.as_bytes()).unwrap();
        let refusal = connection.receive("PUT").unwrap();
        assert_eq!(refusal.status, 503);
        assert!(reaches_itself || refusal.text().contains("kv carp attach here"));
        let put = PutRequest { key: key.clone().into(), ..PutRequest::default() };
        let refusal = GrpcClient::connect(balanced.port).call::<PutResponse>("KV/Put", &put);
        assert_eq!(refusal.expect_err("the copy takes no write").code, Code::Unavailable);
        store.clusters[0].start_node(0);
        if !reaches_itself {
            kv_ok(balanced.port, "--timeout 30s carp attach", "");
        }
        balanced.expect(201, &format!("PUT /kv/{key} new"));
        assert_eq!(at(&store, 0).expect(200, &format!("GET /kv/{key}")).text(), "new");
    }
}

#[test]
fn a_node_that_the_map_does_not_list_hears_of_the_loss_from_its_peers() {
    let mut store = start(2);
    store.clusters[0].kill(0);
    replace_b(&mut store, Vec::clear);
    let (node, second) = join_b(&store, "second");
    second.expect(201, "PUT /kv/astray");
    store.clusters[0].start_node(0);
    node.wait_problem("shard-map", "kv carp forget b");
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

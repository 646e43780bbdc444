//! Running clients while nodes hang, members are replaced, or another cluster takes an address.

use std::net::TcpListener;
use std::time::Duration;

use carp::Change;
use kv_client::{
    Client, Error, Expiry, Precondition, Protocol, PutOptions, ServerUrl, Settings, WatchOptions,
};
use tokio::runtime::Runtime;

use crate::support::budget;
use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::http::{Connection, Request};
use crate::support::kv::{kv, kv_ok, spawn_kv};
use crate::support::process::{Exit, Process};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout, to_cluster_name};
use crate::support::{TIMEOUT, wait_until};

/// A client that gives a node a share of this timeout would still wait when the test gives up.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

fn clients(ports: &[u16]) -> [Client; 2] {
    let settings = Settings::new(ports.iter().copied().map(ServerUrl::local).collect());
    [Protocol::Http, Protocol::Grpc].map(|protocol| {
        Client::new(Settings { protocol, timeout: LONG_TIMEOUT, ..settings.clone() })
    })
}

fn start_kv(ports: &[u16], line: &str) -> Process {
    let servers = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
    let options = ["--timeout", "600s", "-s", &servers];
    spawn_kv(&Vec::from_iter(options.into_iter().chain(line.split(' '))))
}

fn finish<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, work).await.expect("the client hangs") })
}

fn read(runtime: &Runtime, client: &Client) -> Result<String, Error> {
    let record = finish(runtime, client.get(b"k", Default::default()))?;
    Ok(record.map(|it| String::from_utf8_lossy(&it.value).into_owned()).unwrap_or_default())
}

fn start_keepalive(ports: &[u16]) -> Process {
    let mut grant = start_kv(ports, "lease grant 6s");
    assert_eq!(grant.wait(), Exit::Code(0));
    let keepalive = start_kv(ports, &format!("--verbose lease keepalive {}", grant.log().trim()));
    keepalive.wait_for_log_text("# 200");
    keepalive
}

fn wait_for_renewal(keepalive: &Process) {
    let count = || keepalive.log().matches("# 200").count();
    let count_before = count();
    wait_until("the lease is renewed", || count_before < count());
}

fn wipe(cluster: &mut Cluster, node: usize) {
    cluster.kill(node);
    std::fs::remove_dir_all(&cluster.node_setup_mut(node).data_dir).unwrap();
}

#[track_caller]
fn assert_replaced<T: std::fmt::Debug>(result: Result<T, Error>) {
    let is_reported =
        matches!(&result, Err(Error::InvalidRequest(it)) if it.kind == "another-cluster");
    assert!(is_reported, "{result:?}");
}

#[test]
fn clients_get_past_a_leader_that_hangs() {
    let (mut cluster, runtime) =
        (Cluster::start(3, SHORT_ELECTION_TIMEOUT), Runtime::new().unwrap());
    let (leader, mut ports) = (cluster.wait_leader(), cluster.ports());
    ports.swap(0, leader);
    cluster.put(leader, "/kv/k", b"before");
    let clients = clients(&ports);
    clients.iter().for_each(|client| assert_eq!(read(&runtime, client).unwrap(), "before"));
    let (watch, keepalive) = (start_kv(&ports, "watch k --from 1"), start_keepalive(&ports));
    watch.wait_for_log_text("before");

    cluster.pause(leader);
    let mut commands = ["put a 1", "--protocol grpc get k", "list", "snapshot", "lock job -- true"]
        .map(|line| start_kv(&ports, line));
    cluster.put(cluster.others(leader)[0], "/kv/k", b"after");
    clients.iter().for_each(|client| assert_eq!(read(&runtime, client).unwrap(), "after"));
    watch.wait_for_log_text("after");
    wait_for_renewal(&keepalive);
    commands.iter_mut().for_each(|command| assert_eq!(command.wait(), Exit::Code(0)));
    cluster.wait_leader();
    assert_eq!(start_kv(&ports, "cluster-status").wait(), Exit::Code(8));
}

#[test]
fn clients_get_past_a_server_that_hangs_in_the_middle_of_an_error() {
    let (cluster, listener) = (Cluster::start(1, &[]), TcpListener::bind("127.0.0.1:0").unwrap());
    let ports = [listener.local_addr().unwrap().port(), cluster.ports()[0]];
    std::thread::spawn(move || {
        let mut connections = Vec::new();
        for mut connection in listener.incoming().flatten().map(Connection::from) {
            let response = match connection.read_head() {
                Ok((line, _)) if line.contains("/carp") => {
                    "404 X\r\nconnection: close\r\ncontent-length: 1"
                }
                _ => "503 X\r\ncontent-length: 99",
            };
            let _ = connection.send(format!("HTTP/1.1 {response}\r\n\r\n{{").as_bytes());
            connections.push(connection);
        }
    });
    cluster.put(0, "/kv/k", b"found");
    for command in ["watch k --from 1", "get k"].map(|line| start_kv(&ports, line)) {
        command.wait_for_log_text("found");
    }
}

#[test]
fn clients_outlive_the_only_server_that_they_were_given() {
    let (mut cluster, runtime) = (Cluster::start_only_first(3), Runtime::new().unwrap());
    let ports = &cluster.ports()[..1];
    cluster.put(0, "/kv/k", b"before");
    let clients = clients(ports);
    clients.iter().for_each(|client| assert_eq!(read(&runtime, client).unwrap(), "before"));
    let (watch, keepalive) = (start_kv(ports, "watch --from 1"), start_keepalive(ports));
    cluster.start_all();
    cluster.wait_voters(&[0, 1, 2]);
    let status_count_of = |i| {
        let metrics = cluster.call(i, &Request::get("/metrics"));
        let is_count = |line: &&str| line.contains("_count{") && line.contains("/cluster/status");
        let line = metrics.text().lines().find(is_count);
        line.and_then(|it| it.rsplit(' ').next()?.parse::<u64>().ok()).unwrap_or(0)
    };
    // An earlier check may have come before the new members served. A round takes up to three requests.
    let status_count = || (0..3).map(status_count_of).sum::<u64>();
    let count_before = status_count();
    wait_until("each of the four clients has checked the new members", || {
        count_before + 4 * (3 + 1) <= status_count()
    });

    // The removed node keeps running.
    cluster.retry_kv_member(1, &["remove", "node1"]);
    cluster.wait_voters(&[1, 2]);
    cluster.put(1, "/kv/k", b"after");
    watch.wait_for_log_text("after");
    wait_for_renewal(&keepalive);
    clients.iter().for_each(|client| assert_eq!(read(&runtime, client).unwrap(), "after"));
}

#[test]
fn clients_report_a_restore_and_keep_their_leases_and_positions_from_the_new_cluster() {
    let (mut cluster, runtime) = (Cluster::start(1, &[]), Runtime::new().unwrap());
    let ports = cluster.ports();
    cluster.put(0, "/kv/k", b"saved");
    let clients = clients(&ports);
    let (client, clone) = (&clients[0], clients[0].clone());
    clients.iter().for_each(|client| assert_eq!(read(&runtime, client).unwrap(), "saved"));
    let id = finish(&runtime, client.grant_lease(b"", LONG_TIMEOUT)).unwrap();
    let (watch, keepalive) = (start_kv(&ports, "watch k --from 1"), start_keepalive(&ports));
    watch.wait_for_log_text("saved");
    let file = cluster.sandbox.path("backup").display().to_string();
    assert_eq!(kv(&["-p", &ports[0].to_string(), "backup", &file]).code, Some(0));

    wipe(&mut cluster, 0);
    cluster.node_setup_mut(0).flags = vec!["--restore".to_owned(), file];
    cluster.start_node(0);
    cluster.wait_leader();
    for mut command in [watch, keepalive] {
        assert_eq!(command.wait(), Exit::Code(1));
        command.wait_for_log_text("kv: another cluster answers at");
    }
    for client in &clients {
        assert_replaced(finish(&runtime, client.put(b"k", "lost", Precondition::Always)));
        assert_eq!(read(&runtime, client).unwrap(), "saved");
    }
    let options = WatchOptions { from: Some("2.0".parse().unwrap()), ..Default::default() };
    assert_replaced(finish(&runtime, async { clone.watch(options).await.next().await.unwrap() }));
    assert_replaced(finish(&runtime, client.renew_lease(b"", id)));
    assert_replaced(finish(&runtime, client.revoke_lease(b"", id)));
    let options = PutOptions { expiry: Expiry::WithLease { id }, ..Default::default() };
    assert_replaced(finish(&runtime, client.put(b"k", "lost", options)));
    let new_id = finish(&runtime, client.grant_lease(b"", LONG_TIMEOUT)).unwrap();
    finish(&runtime, client.renew_lease(b"", new_id)).unwrap();
}

#[test]
fn clients_stay_with_their_cluster_if_another_takes_one_of_its_addresses() {
    budget::reserve(4);
    let (mut cluster, runtime) = (Cluster::start(3, &[]), Runtime::new().unwrap());
    let (mut stranger, ports) = (Cluster::start(1, &[]), cluster.ports());
    cluster.put(0, "/kv/k", b"before");
    let clients = clients(&ports);
    clients.iter().for_each(|client| assert_eq!(read(&runtime, client).unwrap(), "before"));
    let watch = start_kv(&[ports[0], stranger.ports()[0], ports[1]], "watch k --from 1");
    watch.wait_for_log_text("before");

    cluster.kill(0);
    watch.wait_for_log_text("another cluster answers at");
    stranger.stop(0);
    stranger.node_setup_mut(0).port = ports[0];
    stranger.spawn_node(0);
    stranger.daemon(0).wait_alive();
    stranger.put(0, "/kv/k", b"strange");
    cluster.put(1, "/kv/k", b"after");
    watch.wait_for_log_text("after");
    clients.iter().for_each(|client| assert_eq!(read(&runtime, client).unwrap(), "after"));
}

#[test]
fn a_client_drops_the_newer_shard_map_of_clusters_that_were_replaced() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let mut sharded = ShardedClusters::start(layout);
    sharded.change_and_wait(Change::Drain(to_cluster_name("a")));
    let old_epoch = sharded.shard_map().epoch();
    read(&sharded.runtime, &sharded.client).unwrap();
    sharded.clusters.iter_mut().for_each(|cluster| wipe(cluster, 0));
    for cluster in &mut sharded.clusters {
        // Without a file, the epochs of a store begin at 1.
        cluster.node_setup_mut(0).flags.truncate(2);
        cluster.start_all();
    }
    kv_ok(sharded.port(0), &format!("carp add b --url {}", sharded.member(1).urls[0]), "");
    assert_replaced(read(&sharded.runtime, &sharded.client));
    wait_until("the client has the map of the new clusters", || {
        let map = finish(&sharded.runtime, sharded.client.shard_map());
        matches!(map, Ok(Some(map)) if map.epoch() < old_epoch)
    });
    wait_until("the client reads again", || read(&sharded.runtime, &sharded.client).is_ok());
}

//! A client misses nothing silently: at the start of a watch, behind a forgetful NAT, at a node that is cut off,
//! or in several runtimes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use kv_client::{Client, Error, Protocol, ServerUrl, Settings, WatchOptions};
use tokio::runtime::{Builder, Runtime};

use crate::support::TIMEOUT;
use crate::support::cluster::{Cluster, SHORT_ELECTION_TIMEOUT};
use crate::support::fake_server::{FakeServer, Reaction, answer, closed_address, get_succeeded};
use crate::support::kv::spawn_kv;
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};

/// Its tasks run only during [`finish`].
fn new_runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn finish<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, work).await.expect("the client hangs") })
}

fn settings(port: u16, timeout: Duration) -> Settings {
    Settings { timeout, ..Settings::new(vec![ServerUrl::local(port)]) }
}

#[test]
fn a_watch_has_begun_in_every_cluster_when_the_call_returns_or_says_so() {
    let mut store = ShardedClusters::start(ShardingLayout {
        member_count: 2,
        spare_count: 0,
        nodes_per_cluster: 1,
        slot_bits: 8,
    });
    store.settle();
    let (runtime, client) = (new_runtime(), Client::new(settings(store.port(0), TIMEOUT)));
    for cluster in [0, 1] {
        let key = store.key_of(cluster, "k");
        for range in [Default::default(), kv_client::KeyRange::of_key(key.as_bytes())] {
            let mut watcher =
                finish(&runtime, client.watch(WatchOptions { range, ..Default::default() }));
            store.clusters[cluster].put(0, &format!("/kv/{key}"), b"");
            assert_eq!(finish(&runtime, watcher.next()).unwrap().unwrap().key, key);
        }
    }
    let client = Client::new(settings(closed_address().port(), Duration::from_millis(100)));
    let first = finish(&runtime, async { client.watch(Default::default()).await.next().await });
    assert!(matches!(first, Some(Err(Error::Unavailable(why))) if why.contains("misses its")));
}

#[test]
fn only_one_request_meets_the_connections_that_were_forgotten() {
    for renews in [false, true] {
        let forgotten_count = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&forgotten_count);
        let server = FakeServer::start(move |request, _| match request.path() {
            _ if request.connection_number < count.load(Ordering::Relaxed) => Reaction::Silence,
            "/kv/k" => get_succeeded("v"),
            _ => answer(200, r#"{"id":7,"ttl_ms":15000,"keys":[],"key_count":0}"#),
        });
        let client = Client::new(Settings {
            use_shard_map: false,
            ..settings(server.address.port(), Duration::from_secs(5))
        });
        let (runtime, read) = (new_runtime(), || client.get(b"k", Default::default()));
        assert!(finish(&runtime, join_all((0..32).map(|_| read()))).iter().all(Result::is_ok));
        let newest = server.requests().iter().map(|it| it.connection_number).max().unwrap();
        forgotten_count.store(newest + 1, Ordering::Relaxed);
        match renews {
            true => assert_eq!(finish(&runtime, client.renew_lease(b"", 7)).unwrap().id, 7),
            false => assert!(matches!(finish(&runtime, read()), Err(Error::Timeout(_)))),
        }
        assert!(finish(&runtime, join_all((0..8).map(|_| read()))).iter().all(Result::is_ok));
    }
}

#[test]
fn a_watch_at_a_node_without_a_leader_says_so_and_goes_on_afterwards() {
    let mut cluster = Cluster::start(2, SHORT_ELECTION_TIMEOUT);
    cluster.put(0, "/kv/k", b"before");
    let watch = spawn_kv(&["-p", &cluster.ports()[0].to_string(), "watch", "k", "--from", "1"]);
    watch.wait_for_log_text("before");
    cluster.kill(1);
    watch.wait_for_log_text("trying again");
    cluster.start_node(1);
    cluster.put(0, "/kv/k", b"after");
    watch.wait_for_log_text("after");
}

#[test]
fn a_client_works_in_a_second_runtime_while_the_first_is_idle_or_gone() {
    let mut cluster = Cluster::start(3, &[]);
    let clients = [Protocol::Http, Protocol::Grpc].map(|protocol| {
        Client::new(Settings { protocol, ..settings(cluster.ports()[0], TIMEOUT / 2) })
    });
    let read_in = |runtime: &Runtime| {
        clients
            .iter()
            .for_each(|it| assert_eq!(finish(runtime, it.get(b"k", Default::default())), Ok(None)))
    };
    let (first, second) = (new_runtime(), new_runtime());
    read_in(&first);
    let mut watcher = finish(&first, clients[0].watch(Default::default()));
    read_in(&second);
    drop(first);
    let end = finish(&second, watcher.next());
    assert!(matches!(end, Some(Err(Error::Unavailable(why))) if why.contains("runtime")));
    finish(&second, async {
        while clients.iter().any(|it| it.known_servers().len() < 3) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    cluster.kill(0);
    read_in(&second);
}

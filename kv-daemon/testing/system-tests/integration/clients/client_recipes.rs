//! The client's lease, lock and follower, and the example that uses them.

#[path = "../../../../client/examples/service.rs"]
#[expect(dead_code, reason = "the test does not call the example's `main`")]
mod service;

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use futures_util::FutureExt;
use kv_client::{Bytes, Client, Follower, ServerUrl, Settings, Update};
use tokio::runtime::{Builder, Runtime};

use crate::support::cluster::Cluster;
use crate::support::kv::{kv_at, kv_ok};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout};
use crate::support::{TIMEOUT, wait_until};

const HOUR: Duration = Duration::from_secs(3600);

fn client_of(ports: &[u16]) -> Client {
    Client::new(Settings {
        timeout: TIMEOUT,
        ..Settings::new(ports.iter().copied().map(ServerUrl::local).collect())
    })
}

fn finish<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, work).await.expect("the client hangs") })
}

fn wait_for_key_count(port: u16, prefix: &str, count: usize) {
    wait_until("the number of keys", || {
        let listed = kv_at(port, &format!("list {prefix} --keys"));
        listed.code == Some(0) && listed.text().lines().count() == count
    });
}

#[test]
fn a_lease_lives_until_it_is_dropped_and_reports_its_loss_without_a_server() {
    let (mut cluster, runtime) = (Cluster::start(1, &[]), Runtime::new().unwrap());
    let (client, port) = (client_of(&cluster.ports()), cluster.ports()[0]);
    let [kept, revoked, dropped] = [b"k1", b"k2", b"k3"].map(|key| {
        let lease = finish(&runtime, client.hold_lease(key, Duration::from_secs(9))).unwrap();
        finish(&runtime, client.put(key, "", &lease)).unwrap();
        lease
    });
    drop(dropped);
    kv_ok(port, &format!("lease revoke {}", revoked.id()), "");
    assert_eq!(
        finish(&runtime, revoked.lost()),
        kv_client::Error::Lost("its lease has ended".into())
    );
    finish(&runtime, revoked.revoke()).unwrap();
    wait_for_key_count(port, "k", 1);
    assert_eq!(finish(&runtime, async { kept.lost().now_or_never() }), None);
    cluster.pause(0);
    assert!(finish(&runtime, kept.lost()).to_string().contains("not be renewed"));
}

#[test]
fn a_lock_excludes_others_and_a_cancelled_wait_leaves_the_queue() {
    let (cluster, runtime) = (Cluster::start(1, &[]), Runtime::new().unwrap());
    let (client, port) = (client_of(&cluster.ports()), cluster.ports()[0]);
    let first = finish(&runtime, client.try_lock("job", HOUR)).unwrap().unwrap();
    assert!(finish(&runtime, client.try_lock("job", HOUR)).unwrap().is_none());
    assert_eq!(kv_at(port, "lock job --wait 0s -- true").code, Some(5));
    let [cancelled, second] = [2, 3].map(|count| {
        let client = client.clone();
        let waiting = runtime.spawn(async move { client.lock("job", HOUR).await });
        wait_for_key_count(port, "locks/", count);
        waiting
    });
    cancelled.abort();
    wait_for_key_count(port, "locks/", 2);
    assert!(!second.is_finished());

    kv_ok(port, &format!("delete {}", first.key()), "");
    assert!(finish(&runtime, first.lost()).to_string().contains("deleted its key"));
    let second = finish(&runtime, second).unwrap().unwrap();
    assert!(first.fence() < second.fence());
    let guard = |lock: &kv_client::Lock| {
        kv_ok(port, &format!("get {} --rev", lock.key()), "").text().trim().parse()
            == Ok(lock.fence())
    };
    assert!(guard(&second));
    let overwritten = finish(&runtime, client.lock("other", HOUR)).unwrap();
    kv_ok(port, &format!("put {} address", overwritten.key()), "");
    finish(&runtime, overwritten.lost());
    assert!(!guard(&overwritten));
    drop(second);
    kv_ok(port, "lock job -- true", "");
}

/// Applies updates until the copy is equal to the store. Returns the number of fresh starts.
fn catch_up(
    runtime: &Runtime,
    follower: &mut Follower,
    copy: &mut BTreeMap<Bytes, Bytes>,
    port: u16,
) -> usize {
    let (listed, mut reset_count) = (kv_ok(port, "list app/", ""), 0);
    let line = |(key, value): (&Bytes, &Bytes)| [key, &b"\t"[..], value, b"\n"].concat();
    while Vec::from_iter(copy.iter().flat_map(line)) != listed.stdout {
        let often_cancelled = async {
            loop {
                tokio::select! {
                    update = follower.next() => break update,
                    () = tokio::time::sleep(Duration::from_millis(1)) => {}
                }
            }
        };
        match finish(runtime, often_cancelled).unwrap() {
            Update::Reset(items) => {
                *copy = items.into_iter().map(|it| (it.key, it.record.value)).collect();
                reset_count += 1;
            }
            Update::Put(item) => _ = copy.insert(item.key, item.record.value),
            Update::Delete(key) => _ = copy.remove(&key),
        }
    }
    reset_count
}

#[test]
fn a_follower_stays_equal_to_the_store_through_moves_and_announces_a_fresh_start() {
    let mut store = ShardedClusters::start(ShardingLayout {
        member_count: 2,
        spare_count: 0,
        nodes_per_cluster: 1,
        slot_bits: 8,
    });
    store.settle();
    // The follower falls behind whenever the test does something else.
    let (runtime, port) =
        (Builder::new_current_thread().enable_all().build().unwrap(), store.port(0));
    let write = |value| {
        kv_ok(
            port,
            "import -",
            &String::from_iter((10..40).map(|it| format!("app/{it}\t{value}\n"))),
        )
    };
    let (mut follower, mut copy) = (client_of(&[port]).follow(b"app/"), BTreeMap::new());
    write(0);
    assert_eq!(catch_up(&runtime, &mut follower, &mut copy, port), 1);
    (1..4).for_each(|value| drop(write(value)));
    kv_ok(port, "carp drain a", "");
    write(4);
    kv_ok(port, "delete app/2 --prefix --yes", "");
    catch_up(&runtime, &mut follower, &mut copy, port);
    kv_ok(port, "put app/10 moved", "");
    kv_ok(port, "carp weight a 100", "");
    kv_ok(port, "delete app/11", "");
    kv_ok(port, "carp drain a", "");
    assert_eq!(catch_up(&runtime, &mut follower, &mut copy, port), 0);

    store.clusters[1].kill(0);
    store.clusters[1].node_setup_mut(0).flags.push("--history-bytes=1MiB".into());
    store.clusters[1].start_node(0);
    store.settle();
    write(5);
    wait_until("the history is gone", || {
        store.clusters[1].put(0, "/kv/filler", &[0; 500_000]);
        !kv_ok(port, "history app/ --prefix", "").text().contains("b=")
    });
    assert_eq!(catch_up(&runtime, &mut follower, &mut copy, port), 1);
}

/// The rest of the next line that begins with `start`.
fn line_after(lines: &Receiver<String>, start: &str) -> String {
    std::iter::from_fn(|| lines.recv_timeout(TIMEOUT).ok())
        .take(100)
        .find_map(|it| it.strip_prefix(start).map(str::to_owned))
        .expect(start)
}

#[test]
fn the_example_outlives_the_leader_of_the_store_and_its_own() {
    const LEADS: &str = "leading with the fencing number ";
    assert!(include_str!("../../../../client/examples/service.rs").lines().count() < 60);
    let mut cluster = Cluster::start(3, &[]);
    let ports = cluster.ports();
    let start = |name: &'static str| {
        let (runtime, client, (sender, lines)) =
            (Runtime::new().unwrap(), client_of(&ports), channel());
        runtime
            .spawn(async move { service::run(&client, name, &|it| drop(sender.send(it))).await });
        (runtime, lines)
    };
    let (first, lines) = start("first");
    let fence: u64 = line_after(&lines, LEADS).parse().unwrap();
    let (_second, lines) = start("second");
    line_after(&lines, "0 settings");
    wait_for_key_count(ports[0], "services/", 2);

    let leader = cluster.wait_leader();
    cluster.kill(leader);
    drop(first);
    assert!(fence < line_after(&lines, LEADS).parse().unwrap());
    let other = cluster.others(leader)[0];
    wait_for_key_count(ports[other], "services/", 1);
    wait_until("it has a new setting", || {
        cluster.put(other, "/kv/config/level", b"debug");
        lines.try_iter().any(|it| it.contains("debug"))
    });
}

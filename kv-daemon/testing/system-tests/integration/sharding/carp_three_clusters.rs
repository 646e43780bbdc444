//! Three clusters of three nodes that share a shard map: every key can be read and written through
//! any node, and an outdated map is refused. The shard map assigns each slot (a group of keys) to
//! one cluster, and its epoch is its version number.
//!
//! `KEYS=100000 cargo test --release -p system-tests carp_three_clusters --
//! --nocapture` writes that many keys, checks that each cluster's key count is within 2 % of its
//! expected share, and prints times and shares.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crate::support::budget;
use crate::support::dev::DevDir;
use crate::support::http::{ConnectionPool, Request, send_once};
use crate::support::kv::{kv, kv_ok};
use crate::support::sharded_clusters::{ShardedClusters, ShardingLayout, shard_map_at};
use crate::support::{TIMEOUT, round_count, wait_until};
use carp::ShardMap;
use kv_client::{Client, Precondition, Settings};
use serde_json::{Value, json};

const CLUSTERS: [&str; 3] = ["a", "b", "c"];
/// The number of nodes in each cluster.
const NODES_PER_CLUSTER: usize = 3;
/// The number of threads that read and write at the same time.
const WORKER_COUNT: usize = 12;

fn start_clusters() -> ShardedClusters {
    let mut store = ShardedClusters::start(ShardingLayout {
        member_count: CLUSTERS.len(),
        spare_count: 0,
        nodes_per_cluster: NODES_PER_CLUSTER,
        slot_bits: 14,
    });
    store.settle();
    store
}

/// The value of a metric at each node.
fn metric_per_node(store: &ShardedClusters, name: &str) -> Vec<u64> {
    let metric = |port| send_once(port, &Request::get("/metrics")).unwrap().metric(name);
    store.ports().into_iter().map(metric).collect()
}

fn key(number: usize) -> String {
    format!("user:{number:06}")
}

fn value_for(key: &str) -> String {
    format!("value of {key}")
}

/// Runs `work` for each number below `count`, on several threads with their own connections.
fn in_parallel(count: usize, work: impl Fn(&mut ConnectionPool, usize) + Sync) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..WORKER_COUNT {
            scope.spawn(|| {
                let mut connections = ConnectionPool::new(TIMEOUT);
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if count <= number {
                        break;
                    }
                    work(&mut connections, number);
                }
            });
        }
    });
}

#[test]
fn every_key_is_readable_at_every_cluster_and_shares_are_correct() {
    budget::run_alone();
    let store = start_clusters();
    let key_count = round_count("KEYS", 400, 1500);
    let (half_count, initial_count) = (key_count / 2, key_count);

    // Write half of the keys through one node of cluster a. That node forwards a write if another
    // cluster owns the key.
    let start = Instant::now();
    let first_port = store.clusters[0].ports()[0];
    in_parallel(half_count, |connections, number| {
        let (key, value) = (key(number), value_for(&key(number)));
        let target = format!("/kv/{key}");
        let put = connections.call(first_port, &Request::put(&target, value.as_bytes())).unwrap();
        assert_eq!(put.status, 201, "{key}: {}", put.text());
    });
    println!("{half_count} keys written through one node in {:.1?}", start.elapsed());
    let forwarded_counts = metric_per_node(&store, "kv_carp_forwarded_total");
    let map = shard_map_at(first_port);
    let is_forwarded =
        |number: &usize| map.route(key(*number).as_bytes()).member.id.as_str() != "a";
    assert_eq!(forwarded_counts[0], (0..half_count).filter(is_forwarded).count() as u64);
    assert_eq!(forwarded_counts[1..], [0; 8], "the owners must not forward requests");

    // Write the other half with the client, which sends each key directly to its owner.
    let start = Instant::now();
    put_with_client(store.clusters[1].ports()[1], half_count..initial_count);
    println!(
        "{} keys written by the client in {:.1?}",
        initial_count - half_count,
        start.elapsed()
    );
    // Write one more key with `kv` through each node.
    for (port, number) in store.ports().iter().zip(initial_count..) {
        let port = port.to_string();
        let put = kv(&["-p", &port, "-q", "put", &key(number), &value_for(&key(number))]);
        assert_eq!(put.code, Some(0), "{put:?}");
    }
    let total_count = initial_count + 9;
    assert_eq!(
        metric_per_node(&store, "kv_carp_forwarded_total"),
        forwarded_counts,
        "the client must send each key to its owner, so that no request is forwarded"
    );
    assert_eq!(metric_per_node(&store, "kv_carp_misdirected_total"), [0; 9]);
    assert_eq!(metric_per_node(&store, "kv_carp_epoch"), [store.shard_map().epoch().0; 9]);
    assert_eq!(metric_per_node(&store, "kv_carp_slots_serving")[2..4], [5462, 5461]);

    // Read each key through a node of each cluster, then list all keys at every node.
    let start = Instant::now();
    in_parallel(total_count, |connections, number| {
        let (key, target) = (key(number), format!("/kv/{}", key(number)));
        for (index, cluster) in store.clusters.iter().enumerate() {
            let port = cluster.ports()[(number + index) % NODES_PER_CLUSTER];
            let response = connections.call(port, &Request::get(&target)).unwrap();
            assert_eq!(
                (response.status, response.text()),
                (200, value_for(&key).as_str()),
                "{key} at {port}"
            );
        }
    });
    println!("{} reads in {:.1?}", total_count * CLUSTERS.len(), start.elapsed());
    let start = Instant::now();
    store.ports().iter().for_each(|port| assert_lists_all_keys(*port, total_count));
    println!("{} lists of all keys in {:.1?}", store.ports().len(), start.elapsed());

    let mut key_count_sum = 0;
    for (index, cluster) in CLUSTERS.iter().enumerate() {
        let stats = send_once(store.clusters[index].ports()[2], &Request::get("/carp/stats?top=0"))
            .unwrap()
            .json();
        assert!(stats["slots_with_keys"].is_null(), "with `top=0` the slots are not counted");
        let key_count = stats["keys"].as_u64().unwrap();
        let share = map.slot_counts()[index] as f64 / map.slot_bits().slot_count() as f64;
        let expected = share * total_count as f64;
        let difference = key_count as f64 - expected;
        let percent = 100.0 * difference / expected;
        println!("{cluster} holds {key_count} keys, expected {expected:.0}: {percent:+.2} %");
        // With few keys the random deviation is larger: allow four standard deviations.
        let tolerance = (0.02 * expected).max(4.0 * (expected * (1.0 - share)).sqrt());
        assert!(
            difference.abs() <= tolerance,
            "{cluster} holds {key_count} keys, not {expected:.0} +- {tolerance:.0}"
        );
        key_count_sum += key_count;
    }
    assert_eq!(key_count_sum, total_count as u64, "each key must be in exactly one cluster");
}

/// Writes the keys with these numbers through the client library, in [`WORKER_COUNT`] tasks.
fn put_with_client(port: u16, numbers: std::ops::Range<usize>) {
    let mut settings = Settings::new(vec![format!("127.0.0.1:{port}").parse().unwrap()]);
    settings.timeout = TIMEOUT;
    // A busy machine can cause an election, after which a write must be sent again.
    settings.idempotent_writes = true;
    let client = Client::new(settings);
    let numbers = Arc::new(std::sync::Mutex::new(numbers));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let workers: Vec<_> = (0..WORKER_COUNT)
            .map(|_| {
                let (client, numbers) = (client.clone(), Arc::clone(&numbers));
                tokio::spawn(async move {
                    let next = || numbers.lock().unwrap().next();
                    while let Some(number) = next() {
                        let (key, value) = (key(number), value_for(&key(number)));
                        let put = client.put(key.as_bytes(), value, Precondition::Absent).await;
                        assert!(put.as_ref().is_ok_and(|put| put.created), "{key}: {put:?}");
                    }
                })
            })
            .collect();
        for worker in workers {
            worker.await.unwrap();
        }
    });
}

/// Checks that a node lists all keys of all clusters in order, each once, with its value.
fn assert_lists_all_keys(port: u16, key_count: usize) {
    let mut connections = ConnectionPool::new(TIMEOUT);
    let (mut listed_count, mut cursor_param) = (0, String::new());
    loop {
        let target = format!("/kv?scatter&limit=10000{cursor_param}");
        let page = connections.call(port, &Request::get(&target)).unwrap();
        assert_eq!(page.status, 200, "{port}: {}", page.text());
        let page = page.json();
        for item in page["items"].as_array().unwrap() {
            let key = key(listed_count);
            assert_eq!((&item["key"], &item["value"]), (&json!(key), &json!(value_for(&key))));
            listed_count += 1;
        }
        match page["next"].as_str() {
            Some(next) => cursor_param = format!("&cursor={next}"),
            None => break,
        }
    }
    assert_eq!(listed_count, key_count, "at {port}");
}

#[test]
fn bad_maps_and_misdirected_requests_are_refused() {
    let store = start_clusters();
    let first_map = shard_map_at(store.clusters[0].ports()[0]);

    // A newer map spreads from one node to all others.
    let mut newer_map: Value = serde_json::from_str(&first_map.to_json()).unwrap();
    let epoch = first_map.epoch().0 + 1;
    (newer_map["epoch"], newer_map["ttl_s"]) = (json!(epoch), json!(77));
    let newer_map = newer_map.to_string();
    let put = send_once(store.clusters[1].ports()[2], &Request::put("/carp", newer_map.as_bytes()))
        .unwrap();
    assert_eq!((put.status, put.json()["epoch"].as_u64()), (200, Some(epoch)), "{}", put.text());
    for port in &store.ports() {
        wait_until("the newer map", || shard_map_at(*port).epoch().0 == epoch);
    }
    let second_map = shard_map_at(store.clusters[2].ports()[1]);

    // Every node refuses a bad map with the reason, and keeps `second_map`.
    let outdated_map = first_map.to_json();
    let empty_map = json!({"carp": 2, "name": "kv", "epoch": epoch + 1, "members": []}).to_string();
    for port in store.ports() {
        for (map, status, why) in [
            (outdated_map.as_str(), 409, &*format!("cannot replace one of epoch {epoch}")),
            (empty_map.as_str(), 400, "no members"),
        ] {
            let response = send_once(port, &Request::put("/carp", map.as_bytes())).unwrap();
            let text = response.text();
            assert!(response.status == status && text.contains(why), "at {port}: {text}");
        }
    }
    for port in &store.ports() {
        assert_eq!(shard_map_at(*port), second_map, "at {port}");
    }

    let owner = |key: &String| first_map.route(key.as_bytes()).member.id.to_string();
    let key = (0..).map(key).find(|key| owner(key) == "c").unwrap();
    assert_eq!(kv(&["-p", &store.ports()[0].to_string(), "put", &key, "mine"]).code, Some(0));
    let target = format!("/kv/{key}");
    let get = Request::get(&target);
    // With `Carp-Epoch`, a client says that it routes requests itself. So the six nodes of clusters
    // a and b, which do not own the key, redirect the request instead of forwarding it.
    let get_with_epoch = get.with_headers(&["Carp-Epoch: 1"]);
    for port in &store.ports()[..6] {
        let redirect = send_once(*port, &get_with_epoch).unwrap();
        let moved = redirect.json();
        let fields = (redirect.status, &moved["owner"], &moved["epoch"], &moved["type"]);
        assert_eq!(fields, (421, &json!("c"), &json!(epoch), &json!("urn:kv:moved")));
        // The servers named in the redirect own the key, so they return its value.
        for index in 0..NODES_PER_CLUSTER {
            let url = moved["urls"][index].as_str().unwrap();
            let port = url.rsplit(':').next().unwrap().parse().unwrap();
            assert_eq!(send_once(port, &get_with_epoch).unwrap().text(), "mine");
        }
        assert_eq!(
            send_once(*port, &get).unwrap().text(),
            "mine",
            "a request without `Carp-Epoch` must be forwarded"
        );
    }
    check_transaction_routing(&store, &first_map);
}

/// A transaction is forwarded to the cluster that owns all its keys. Keys with the same `{tag}`
/// always have the same owner. A transaction whose keys have different owners is refused.
fn check_transaction_routing(store: &ShardedClusters, map: &ShardMap) {
    let txn = |port: u16, operations: Value| {
        let body = json!({"success": operations}).to_string();
        let request = Request::post("/txn", body.as_bytes());
        send_once(port, &request).unwrap()
    };
    let put = |key: &str| json!({"put": {"key": key, "value": "v"}});
    let key_owned_by = |cluster: &str| {
        let is_owned = |key: &String| map.route(key.as_bytes()).member.id.as_str() == cluster;
        (0..).map(|n| format!("t{n}")).find(is_owned).unwrap()
    };
    let (key_of_a, key_of_b) = (key_owned_by("a"), key_owned_by("b"));
    for port in &store.ports() {
        let tagged_response = txn(*port, json!([put("{tag}/1"), {"list": {"prefix": "{tag}/"}}]));
        assert_eq!(
            tagged_response.json()["results"][1]["list"]["count"],
            1,
            "{port}: {}",
            tagged_response.text()
        );
        let cross_cluster_response = txn(*port, json!([put(&key_of_a), put(&key_of_b)]));
        let owners = json!({"a": [&key_of_a], "b": [&key_of_b]});
        assert_eq!(
            (cross_cluster_response.status, &cross_cluster_response.json()["owners"]),
            (409, &owners),
            "{}",
            cross_cluster_response.text()
        );
        let untagged_range_response =
            txn(*port, json!([put(&key_of_a), {"delete": {"prefix": "t"}}]));
        assert!(
            untagged_range_response.status == 400
                && untagged_range_response.text().contains("{tag}"),
            "{}",
            untagged_range_response.text()
        );
    }
    for key in [&key_of_a, &key_of_b] {
        send_once(store.ports()[0], &Request::put(&format!("/kv/{key}"), b"v")).unwrap();
    }
    let delete_in_a =
        send_once(store.ports()[0], &Request::new("DELETE", "/kv?prefix=t&cluster=a")).unwrap();
    assert_eq!(
        (&delete_in_a.json()["deleted"], &delete_in_a.json()["cluster"]),
        (&json!(1), &json!("a"))
    );
    let delete_in_all = send_once(store.ports()[8], &Request::new("DELETE", "/kv?prefix=t"));
    assert_eq!(
        delete_in_all.unwrap().json()["deleted"],
        1,
        "the remaining key, which cluster b owns, must be deleted"
    );
}

/// These nodes have the product's election timeout, so only `kv` writes and reads: it retries.
#[test]
fn kv_dev_starts_three_clusters_of_three_nodes() {
    let dev_dir = DevDir::new();
    let ports = dev_dir.up(3, 3);
    for (number, port) in ports.iter().enumerate() {
        assert_eq!(shard_map_at(*port).slot_counts(), [5462, 5461, 5461]);
        kv_ok(*port, &format!("put {} v", key(number)), "");
    }
    let listed = kv_ok(ports[0], "list --keys", "");
    assert_eq!(Vec::from_iter(listed.text().lines()), Vec::from_iter((0..9).map(key)));
}

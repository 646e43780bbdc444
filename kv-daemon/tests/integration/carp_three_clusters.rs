//! Three clusters of three nodes that share a shard map, started by `kv dev up`: every key can be
//! read and written through any node, invalid maps are refused, and a killed leader does not
//! disturb the other clusters.
//!
//! `KEYS=100000 cargo test --release -p kv-daemon --test integration carp_three_clusters --
//! --nocapture` writes that many keys, checks that each cluster's key count is within 2 % of its
//! expected share, and prints times and shares.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::support::dev::DevDir;
use crate::support::http::{Connections, Request, send_once};
use crate::support::kv::kv;
use crate::support::load::parse_put_response;
use crate::support::{SetOnDrop, TIMEOUT, number_from_env, wait_for, wait_until};
use carp::ShardMap;
use kv_client::{Client, Precondition, Settings};
use kv_service::request::{Answer, Outcome};
use serde_json::{Value, json};

const CLUSTERS: [&str; 3] = ["a", "b", "c"];
/// The number of nodes in each cluster.
const NODES: usize = 3;
/// The number of threads that read and write at the same time.
const WORKERS: usize = 12;
/// The number of writers while a leader is killed: [`kill_a_leader`] uses two writers for each of
/// seven pairs. A pair is the cluster that owns a key and the cluster that receives the write.
const WRITERS: usize = 14;
/// How long the load runs before a leader is killed.
const LOAD_BEFORE_KILL: Duration = Duration::from_secs(1);
/// How long the load continues after a leader was killed.
const LOAD_AFTER_KILL: Duration = Duration::from_secs(3);
/// The pause of a writer between two writes.
const WRITE_PAUSE: Duration = Duration::from_millis(3);

/// Three clusters of three processes each.
struct ThreeClusters {
    dev: DevDir,
    ports: Vec<u16>,
}

impl ThreeClusters {
    fn start() -> ThreeClusters {
        let dev = DevDir::new();
        let ports = dev.up(CLUSTERS.len() as u16, NODES as u16);
        ThreeClusters { dev, ports }
    }

    /// The port of a node, given by the index of its cluster and its index in the cluster.
    fn port(&self, cluster: usize, node: usize) -> u16 {
        self.ports[cluster * NODES + node]
    }

    fn shard_map(&self, port: u16) -> ShardMap {
        let response = send_once(port, &Request::get("/carp")).unwrap();
        ShardMap::from_json(&response.body).unwrap_or_else(|problem| panic!("{port}: {problem}"))
    }

    /// The value of a metric at each node.
    fn metrics(&self, family: &str) -> Vec<u64> {
        let metric = |port| send_once(port, &Request::get("/metrics")).unwrap().metric(family);
        self.ports.iter().map(|port| metric(*port)).collect()
    }

    /// Term and leader of a cluster. Waits until one of its nodes reports a leader.
    fn leader_of(&self, cluster: usize) -> (u64, String) {
        wait_for("a leader", || {
            (0..NODES).find_map(|node| {
                let health =
                    send_once(self.port(cluster, node), &Request::get("/health")).ok()?.json();
                let leader = health["leader"].as_str().filter(|_| health["status"] == "ok")?;
                Some((health["term"].as_u64()?, leader.to_owned()))
            })
        })
    }
}

fn key(number: usize) -> String {
    format!("user:{number:06}")
}

fn value(key: &str) -> String {
    format!("value of {key}")
}

/// Runs `work` for each number below `count`, on several threads with their own connections.
fn in_parallel(count: usize, work: impl Fn(&mut Connections, usize) + Sync) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| {
                let mut connections = Connections::new(TIMEOUT);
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
    let clusters = ThreeClusters::start();
    let keys = number_from_env("KEYS", 1500);
    let (half, all) = (keys / 2, keys);

    // Write half of the keys through one node, which forwards the keys that other clusters own.
    let start = Instant::now();
    let first_port = clusters.port(0, 0);
    in_parallel(half, |connections, number| {
        let (key, value) = (key(number), value(&key(number)));
        let target = format!("/kv/{key}");
        let put = connections.call(first_port, &Request::put(&target, value.as_bytes())).unwrap();
        assert_eq!(put.status, 201, "{key}: {}", put.text());
    });
    println!("{half} keys written through one node in {:.1?}", start.elapsed());
    let forwarded_counts = clusters.metrics("kv_carp_forwarded_total");
    let map = clusters.shard_map(first_port);
    let is_forwarded =
        |number: &usize| map.route(key(*number).as_bytes()).member.id.as_str() != "a";
    assert_eq!(forwarded_counts[0], (0..half).filter(is_forwarded).count() as u64);
    assert_eq!(forwarded_counts[1..], [0; 8], "the owners must not forward requests");

    // Write the other half with the client, which sends each key directly to its owner.
    let start = Instant::now();
    put_by_client(clusters.port(1, 1), half..all);
    println!("{} keys written by the client in {:.1?}", all - half, start.elapsed());
    // Write one more key with `kv` through each node.
    for (port, number) in clusters.ports.iter().zip(all..) {
        let port = port.to_string();
        let put = kv(&["-p", &port, "-q", "put", &key(number), &value(&key(number))]);
        assert_eq!(put.code, Some(0), "{put:?}");
    }
    let all = all + 9;
    assert_eq!(
        clusters.metrics("kv_carp_forwarded_total"),
        forwarded_counts,
        "the client must send each key to its owner, so that no request is forwarded"
    );
    assert_eq!(clusters.metrics("kv_carp_misdirected_total"), [0; 9]);

    // Read each key through a node of each cluster, then list all keys at every node.
    let start = Instant::now();
    in_parallel(all, |connections, number| {
        let (key, target) = (key(number), format!("/kv/{}", key(number)));
        for cluster in 0..CLUSTERS.len() {
            let port = clusters.port(cluster, (number + cluster) % NODES);
            let got = connections.call(port, &Request::get(&target)).unwrap();
            assert_eq!((got.status, got.text()), (200, value(&key).as_str()), "{key} at {port}");
        }
    });
    println!("{} reads in {:.1?}", all * CLUSTERS.len(), start.elapsed());
    let start = Instant::now();
    clusters.ports.iter().for_each(|port| assert_lists_all(*port, all));
    println!("{} lists of all keys in {:.1?}", clusters.ports.len(), start.elapsed());

    let mut sum = 0;
    for (index, cluster) in CLUSTERS.iter().enumerate() {
        let stats =
            send_once(clusters.port(index, 2), &Request::get("/carp/stats?top=0")).unwrap().json();
        assert!(stats["slots_with_keys"].is_null(), "with `top=0` the slots are not counted");
        let key_count = stats["keys"].as_u64().unwrap();
        let share = map.slot_counts()[index] as f64 / map.slots().count() as f64;
        let expected = share * all as f64;
        let difference = key_count as f64 - expected;
        let percent = 100.0 * difference / expected;
        println!("{cluster} holds {key_count} keys, expected {expected:.0}: {percent:+.2} %");
        // With few keys the random deviation is larger: allow four standard deviations.
        let bound = (0.02 * expected).max(4.0 * (expected * (1.0 - share)).sqrt());
        assert!(
            difference.abs() <= bound,
            "{cluster} holds {key_count} keys, not {expected:.0} +- {bound:.0}"
        );
        sum += key_count;
    }
    assert_eq!(sum, all as u64, "each key must be in exactly one cluster");
}

/// Writes these keys with the client library, [`WORKERS`] at the same time.
fn put_by_client(port: u16, numbers: std::ops::Range<usize>) {
    let mut settings = Settings::new(vec![format!("127.0.0.1:{port}").parse().unwrap()]);
    settings.timeout = TIMEOUT;
    let client = Client::new(settings);
    let numbers = Arc::new(std::sync::Mutex::new(numbers));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let workers: Vec<_> = (0..WORKERS)
            .map(|_| {
                let (client, numbers) = (client.clone(), Arc::clone(&numbers));
                tokio::spawn(async move {
                    let next = || numbers.lock().unwrap().next();
                    while let Some(number) = next() {
                        let (key, value) = (key(number), value(&key(number)));
                        let put = client.put(key.as_bytes(), value, Precondition::Absent).await;
                        assert!(put.is_ok_and(|put| put.created), "{key}");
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
fn assert_lists_all(port: u16, all: usize) {
    let mut connections = Connections::new(TIMEOUT);
    let (mut listed, mut cursor) = (0, String::new());
    loop {
        let target = format!("/kv?scatter&limit=10000{cursor}");
        let page = connections.call(port, &Request::get(&target)).unwrap();
        assert_eq!(page.status, 200, "{port}: {}", page.text());
        let page = page.json();
        for item in page["items"].as_array().unwrap() {
            let key = key(listed);
            assert_eq!((&item["key"], &item["value"]), (&json!(key), &json!(value(&key))));
            listed += 1;
        }
        match page["next"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => break,
        }
    }
    assert_eq!(listed, all, "at {port}");
}

#[test]
fn bad_maps_and_misdirected_requests_are_refused() {
    let clusters = ThreeClusters::start();
    let first_map = clusters.shard_map(clusters.port(0, 0));

    let changed_map = |epoch: u64, change: &dyn Fn(&mut Value)| {
        let mut map: Value = serde_json::from_str(&first_map.to_json()).unwrap();
        map["epoch"] = json!(epoch);
        change(&mut map);
        map.to_string()
    };
    // A newer map spreads from one node to all others.
    let newer = changed_map(2, &|map| map["ttl_s"] = json!(77));
    let put = send_once(clusters.port(1, 2), &Request::put("/carp", newer.as_bytes())).unwrap();
    assert_eq!((put.status, put.json()["epoch"].as_u64()), (200, Some(2)), "{}", put.text());
    for port in &clusters.ports {
        wait_until("the newer map", || clusters.shard_map(*port).epoch().0 == 2);
    }
    let second_map = clusters.shard_map(clusters.port(2, 1));

    // Every node refuses invalid maps with a reason, and all nodes keep the old map.
    let short_map = |members: Value, epoch: u64| {
        json!({"carp": 2, "name": "dev", "epoch": epoch, "members": members}).to_string()
    };
    let not_json: String = "{\"carp\":2,\"name\":[".chars().cycle().take(1 << 20).collect();
    let invalid_maps = [
        (short_map(json!([]), 3), 400, "no members"),
        (changed_map(3, &|map| map["members"] = json!([{"id": "a"}])), 400, "which does not exist"),
        (short_map(json!([{"id": "a"}, {"id": "a"}]), 3), 400, "two members have the name a"),
        (
            changed_map(3, &|map| map["members"][0]["slots"] = json!(3)),
            400,
            "is listed with 3 slots",
        ),
        (changed_map(1, &|_| {}), 409, "cannot replace one of epoch 2"),
        (not_json, 400, "not a shard map in JSON"),
    ];
    for (index, (map, status, why)) in invalid_maps.iter().enumerate() {
        for port in [clusters.ports[index], clusters.ports[8 - index]] {
            let response = send_once(port, &Request::put("/carp", map.as_bytes())).unwrap();
            let text = response.text();
            assert_eq!(response.status, *status, "{why}: {text}");
            let has_reason = text.to_lowercase().contains(&why.to_lowercase());
            assert!(has_reason && text.len() < 1000, "{why}: {text}");
        }
    }
    for port in &clusters.ports {
        assert_eq!(clusters.shard_map(*port), second_map, "at {port}");
    }

    let owner = |key: &String| first_map.route(key.as_bytes()).member.id.to_string();
    let key = (0..).map(key).find(|key| owner(key) == "c").unwrap();
    assert_eq!(kv(&["-p", &clusters.ports[0].to_string(), "put", &key, "mine"]).code, Some(0));
    let target = format!("/kv/{key}");
    let get = Request::get(&target);
    let get_with_epoch = get.with(&["Carp-Epoch: 1"]);
    for port in &clusters.ports[..6] {
        let redirect = send_once(*port, &get_with_epoch).unwrap();
        let moved = redirect.json();
        let fields = (redirect.status, &moved["owner"], &moved["epoch"], &moved["type"]);
        assert_eq!(fields, (421, &json!("c"), &json!(2), &json!("urn:kv:moved")));
        // The servers named in the redirect answer the same request.
        for index in 0..NODES {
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
    transactions_belong_to_one_cluster(&clusters, &first_map);
}

/// A transaction is forwarded to the cluster that owns all its keys. Keys with the same `{tag}`
/// always have the same owner. A transaction whose keys have different owners is refused.
fn transactions_belong_to_one_cluster(clusters: &ThreeClusters, map: &ShardMap) {
    let txn = |port: u16, operations: Value| {
        let body = json!({"success": operations}).to_string();
        let request = Request::post("/txn", body.as_bytes());
        send_once(port, &request).unwrap()
    };
    let put = |key: &str| json!({"put": {"key": key, "value": "v"}});
    let key_owned_by = |cluster: &str| {
        let is_owner = |key: &String| map.route(key.as_bytes()).member.id.as_str() == cluster;
        (0..).map(|n| format!("t{n}")).find(is_owner).unwrap()
    };
    let (key_of_a, key_of_b) = (key_owned_by("a"), key_owned_by("b"));
    for port in &clusters.ports {
        let done = txn(*port, json!([put("{tag}/1"), {"list": {"prefix": "{tag}/"}}]));
        assert_eq!(done.json()["results"][1]["list"]["count"], 1, "{port}: {}", done.text());
        let spans_clusters = txn(*port, json!([put(&key_of_a), put(&key_of_b)]));
        let owners = json!({"a": [&key_of_a], "b": [&key_of_b]});
        assert_eq!(
            (spans_clusters.status, &spans_clusters.json()["owners"]),
            (409, &owners),
            "{}",
            spans_clusters.text()
        );
        let mixed = txn(*port, json!([put(&key_of_a), {"delete": {"prefix": "t"}}]));
        assert!(mixed.status == 400 && mixed.text().contains("{tag}"), "{}", mixed.text());
    }
    for key in [&key_of_a, &key_of_b] {
        send_once(clusters.ports[0], &Request::put(&format!("/kv/{key}"), b"v")).unwrap();
    }
    let delete_in_a =
        send_once(clusters.ports[0], &Request::new("DELETE", "/kv?prefix=t")).unwrap();
    assert_eq!(
        (&delete_in_a.json()["deleted"], &delete_in_a.json()["cluster"]),
        (&json!(1), &json!("a"))
    );
    let delete_in_all =
        send_once(clusters.ports[8], &Request::new("DELETE", "/kv?prefix=t&scatter"));
    assert_eq!(
        delete_in_all.unwrap().json()["deleted"],
        1,
        "the remaining key, which cluster b owns, must be deleted"
    );
}

/// A write and its outcome. Every key is written once.
struct WriteRecord {
    key: String,
    outcome: Result<Answer, Outcome>,
    start: Instant,
}

/// Writes keys that one cluster owns, through the nodes of the same or another cluster.
#[derive(Clone, Copy, Debug)]
struct Writer {
    /// The number of the writer, which makes its keys unique.
    number: usize,
    /// The cluster that owns its keys, as an index into [`CLUSTERS`].
    owner: usize,
    /// The cluster whose nodes it uses, as an index into [`CLUSTERS`].
    through: usize,
}

impl Writer {
    /// Writes keys until `stop` is set. After a failure, switches to the next node.
    fn write(self, map: &ShardMap, ports: [u16; 3], stop: &AtomicBool) -> Vec<WriteRecord> {
        let mut connections = Connections::new(TIMEOUT);
        let (mut log, mut node) = (Vec::new(), self.number);
        let keys = (0..).map(|number| format!("ledger:{}:{number}", self.number));
        let owner = CLUSTERS[self.owner];
        let is_owned = |key: &String| map.route(key.as_bytes()).member.id.as_str() == owner;
        for key in keys.filter(is_owned) {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let (path, value) = (format!("/kv/{key}"), value(&key));
            let start = Instant::now();
            let put = Request::put(&path, value.as_bytes());
            let outcome = parse_put_response(connections.call(ports[node % 3], &put));
            if outcome.is_err() {
                node += 1;
            }
            log.push(WriteRecord { key, outcome, start });
            std::thread::sleep(WRITE_PAUSE);
        }
        log
    }
}

/// What happened to the clusters whose leaders were not killed.
#[derive(Debug, PartialEq, Eq)]
enum OtherClusters {
    /// There were no errors, and their leaders have not changed.
    Untouched,
    /// One of these clusters elected a new leader too. On an overloaded machine that election can
    /// be unrelated to the kill.
    ChangedLeader,
}

#[test]
fn a_killed_leader_loses_nothing_and_does_not_disturb_other_clusters() {
    let untouched = (1..=3).any(|attempt| {
        let others = kill_a_leader();
        println!("attempt {attempt}: other clusters: {others:?}");
        others == OtherClusters::Untouched
    });
    assert!(untouched, "each time a leader was killed, another cluster elected a new leader too");
}

/// Kills a leader under load and checks the outcome of every write.
fn kill_a_leader() -> OtherClusters {
    let clusters = ThreeClusters::start();
    let victim = 0;
    let map = clusters.shard_map(clusters.ports[0]);
    let ports = |cluster| [0, 1, 2].map(|node| clusters.port(cluster, node));
    let before: Vec<(u64, String)> = (0..3).map(|cluster| clusters.leader_of(cluster)).collect();

    // Write the keys of each cluster through its own nodes and through those of the others. The
    // victim (the cluster whose leader is killed) is sent only its own keys. Otherwise, writes for
    // other clusters would fail just because they were sent to the killed node.
    let pairs = (0..3).flat_map(|owner| (0..3).map(move |through| (owner, through)));
    let pairs = pairs.filter(|(owner, through)| *through != victim || *owner == victim);
    let writers: Vec<Writer> = pairs
        .cycle()
        .take(WRITERS)
        .enumerate()
        .map(|(number, (owner, through))| Writer { number, owner, through })
        .collect();
    let stop = AtomicBool::new(false);
    let (logs, killed_at) = std::thread::scope(|scope| {
        let start = |writer: &Writer| {
            let (writer, map, stop) = (*writer, &map, &stop);
            scope.spawn(move || (writer, writer.write(map, ports(writer.through), stop)))
        };
        let threads: Vec<_> = writers.iter().map(start).collect();
        let stop_writers = SetOnDrop(&stop);
        std::thread::sleep(LOAD_BEFORE_KILL);
        let killed_at = Instant::now();
        clusters.dev.kill_9(&before[victim].1);
        wait_for("the cluster has a new leader", || {
            let (term, leader) = clusters.leader_of(victim);
            (before[victim].0 < term && leader != before[victim].1).then_some(())
        });
        println!(
            "{} was killed; the cluster had a new leader after {:.1?}",
            before[victim].1,
            killed_at.elapsed()
        );
        std::thread::sleep(LOAD_AFTER_KILL);
        drop(stop_writers);
        let logs: Vec<_> = threads.into_iter().map(|thread| thread.join().unwrap()).collect();
        (logs, killed_at)
    });

    // Read every key through another cluster: acknowledged writes must be there, and writes that
    // were not applied must not.
    let (mut done, mut not_applied, mut unknown) = (0, 0, 0);
    let (mut connections, mut errors) = (Connections::new(TIMEOUT), Vec::new());
    for (writer, log) in &logs {
        let other_cluster = if writer.owner == 2 { 1 } else { 2 };
        let port = clusters.port(other_cluster, writer.number % 3);
        for entry in log {
            let target = format!("/kv/{}", entry.key);
            let got = connections.call(port, &Request::get(&target)).unwrap();
            let is_there = (got.status, got.text()) == (200, value(&entry.key).as_str());
            let is_absent =
                (got.status, got.json()["type"].as_str()) == (404, Some("urn:kv:no-key"));
            let (count, is_correct) = match entry.outcome {
                Ok(_) => (&mut done, is_there),
                Err(Outcome::NotApplied) => (&mut not_applied, is_absent),
                Err(Outcome::Unknown) => (&mut unknown, is_there || is_absent),
            };
            *count += 1;
            assert!(
                is_correct,
                "{writer:?}: {}: {:?}, and now {}",
                entry.key,
                entry.outcome,
                got.text()
            );
            if entry.outcome.is_err() && writer.owner != victim {
                errors.push(format!("{writer:?}: {}: {:?}", entry.key, entry.outcome));
            }
        }
        let succeeded_after_kill =
            |entry: &WriteRecord| killed_at < entry.start && entry.outcome.is_ok();
        assert!(log.iter().any(succeeded_after_kill), "{writer:?} wrote nothing after the kill");
        assert!(
            log.iter().any(|entry| entry.start < killed_at),
            "{writer:?} wrote nothing before the kill"
        );
    }
    println!("{done} writes done and read, {not_applied} not applied, {unknown} unknown");
    let has_new_leader =
        |cluster: usize| cluster != victim && clusters.leader_of(cluster) != before[cluster];
    if (0..CLUSTERS.len()).any(has_new_leader) {
        return OtherClusters::ChangedLeader;
    }
    assert!(errors.is_empty(), "errors in clusters whose leader was not killed: {errors:#?}");
    OtherClusters::Untouched
}

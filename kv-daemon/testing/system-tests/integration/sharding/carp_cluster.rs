//! Single-node clusters that share a shard map (which assigns keys to clusters), run as real
//! processes. The tests cover forwarding and redirects, lists over all clusters, and how a map
//! spreads. CARP is the name of the sharding protocol, and the epoch of a map is its version number.

use std::fs;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::http::{Request, Response, send_once};
use crate::support::sharded_clusters::{
    NAMES, ShardedClusters, ShardingLayout, shard_map_at, to_cluster_name,
};
use crate::support::{wait_for, wait_until};
use carp::ShardMap;
use serde_json::{Value, json};

// The indexes of the clusters `a`, `b` and `c`.
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

fn layout(member_count: usize) -> ShardingLayout {
    ShardingLayout { member_count, spare_count: 0, nodes_per_cluster: 1, slot_bits: 14 }
}

/// Starts clusters with a map file in the short form.
fn start(member_count: usize) -> ShardedClusters {
    let mut store = ShardedClusters::prepare(&layout(member_count));
    let map = short_map(&store, 1, &[A, B, C][..member_count]);
    fs::write(store.path("carp.json"), map.to_string()).unwrap();
    store.start_all(member_count);
    store.settle();
    store
}

/// Clusters that have only their names, and do not run yet.
fn prepare_without_map(cluster_count: usize) -> ShardedClusters {
    let mut store = ShardedClusters::prepare(&layout(cluster_count));
    for (cluster, name) in store.clusters.iter_mut().zip(NAMES) {
        cluster.node_setup_mut(0).flags = vec![format!("--cluster-name={name}")];
    }
    store
}

/// Gives a cluster the map file at its next start.
fn use_map_file(store: &mut ShardedClusters, cluster: usize) {
    let flag = format!("--carp={}", store.path("carp.json").display());
    store.clusters[cluster].node_setup_mut(0).flags.push(flag);
}

/// A map in the short form that an operator writes: members only, with no assignment of slots
/// (groups of keys).
fn short_map(store: &ShardedClusters, epoch: u64, members: &[usize]) -> Value {
    let member = |i: &usize| json!({ "id": NAMES[*i], "urls": store.member(*i).urls });
    let members: Vec<Value> = members.iter().map(member).collect();
    json!({ "carp": 2, "name": "kv", "epoch": epoch, "members": members })
}

fn put_map(store: &ShardedClusters, cluster: usize, map: &str) -> Response {
    store.call(cluster, &Request::put("/carp", map.as_bytes()))
}

fn epoch_at(store: &ShardedClusters, cluster: usize) -> Option<u64> {
    store.get(cluster, "/carp").header("carp-epoch").parse().ok()
}

fn wait_for_epoch(store: &ShardedClusters, cluster: usize, epoch: u64) {
    wait_until(&format!("{} has a map of epoch {epoch}", NAMES[cluster]), || {
        epoch_at(store, cluster) == Some(epoch)
    });
}

/// Waits until all clusters have a map whose members own `counts` slots, in member order.
fn wait_for_slot_counts(store: &ShardedClusters, counts: &[usize]) {
    for (port, name) in store.ports().into_iter().zip(NAMES) {
        let what = format!("the map of {name} gives the members {counts:?} slots");
        wait_until(&what, || shard_map_at(port).slot_counts() == counts);
    }
}

/// The endless sequence of keys `key-000`, `key-001` and so on.
fn keys() -> impl Iterator<Item = String> {
    (0..).map(|n| format!("key-{n:03}"))
}

/// The first key that this cluster owns.
fn key_owned_by(map: &ShardMap, cluster: &str) -> String {
    let owns = |key: &String| map.route(key.as_bytes()).member.id.as_str() == cluster;
    keys().find(owns).unwrap()
}

fn key_path(key: &str) -> String {
    format!("/kv/{key}")
}

#[track_caller]
fn assert_problem(response: &Response, status: u16, kind: &str) -> Value {
    let body = response.json();
    assert_eq!(
        (response.status, &body["type"]),
        (status, &json!(format!("urn:kv:{kind}"))),
        "{body}"
    );
    body
}

/// A write that was forwarded to a cluster whose process is paused times out with an unknown
/// outcome, because that cluster may still apply the write.
#[test]
fn a_write_that_another_cluster_does_not_answer_ends_with_a_timeout() {
    let mut store = start(2);
    let path_in_b = key_path(&key_owned_by(&shard_map_at(store.port(A)), "b"));
    store.clusters[B].pause(0);
    // On a busy machine, the timeout may expire before the request is forwarded. Then try again.
    wait_for("the write was forwarded to b", || {
        let write = store.call(A, &Request::put(&format!("{path_in_b}?timeout=200ms"), b"v"));
        (write.json()["outcome"] == "unknown").then(|| assert_problem(&write, 504, "deadline"))
    });
}

#[test]
fn a_client_with_a_map_is_redirected_to_the_owner() {
    let store = start(2);
    let map = shard_map_at(store.port(A));
    let (path_in_a, path_in_b) =
        (key_path(&key_owned_by(&map, "a")), key_path(&key_owned_by(&map, "b")));
    let put_with_header = |target, epoch_header: &str| {
        store.call(A, &Request::put(target, b"v").with_headers(&[epoch_header]))
    };
    let epoch = map.epoch().0;
    let newer_epoch = format!("Carp-Epoch: {}", epoch + 1);
    let redirect = put_with_header(&path_in_b, "Carp-Epoch: 1");
    let body = assert_problem(&redirect, 421, "moved");
    let moved = carp::Moved::from_json(&redirect.body).expect("a redirect");
    let slot = map.slot(key_owned_by(&map, "b").as_bytes());
    assert_eq!(
        (moved.slot, moved.owner, Some(moved.slot_epoch), moved.epoch.0),
        (slot, to_cluster_name("b"), map.slot_epoch(slot), epoch)
    );
    assert_eq!(moved.urls, store.member(B).urls);
    assert_eq!(body["outcome"], "not_applied");
    let read = store.call(A, &Request::get(&path_in_b).with_headers(&["Carp-Epoch: 1"]));
    assert_eq!((read.status, read.json()["outcome"].is_null()), (421, true));
    assert_eq!(put_with_header(&path_in_a, "Carp-Epoch: 1").status, 201);
    // If the client has a newer map than the node, the node forwards instead of redirecting.
    assert_eq!(put_with_header(&path_in_b, &newer_epoch).status, 201);
    assert_problem(&put_with_header(&path_in_b, "Carp-Epoch: x"), 400, "invalid");
    assert_eq!(store.get(A, "/metrics").metric("kv_carp_misdirected_total"), 2);

    // A request is forwarded only a few times. Otherwise two clusters with different maps could
    // forward a request forever.
    let forwarded = store.call(A, &Request::get(&path_in_b).with_headers(&["KV-Forwarded: 3"]));
    assert_problem(&forwarded, 503, "too-many-hops");
}

#[test]
fn a_list_over_all_clusters_is_complete_and_in_order() {
    let mut store = start(3);
    let expected_keys: Vec<String> = keys().take(100).collect();
    for key in &expected_keys {
        assert_eq!(store.call(A, &Request::put(&key_path(key), key.as_bytes())).status, 201);
    }
    for (cluster, limit) in [(A, 7), (B, 33), (C, 100), (A, 1000)] {
        let (mut listed_keys, mut cursor, mut page_sizes) = (Vec::new(), String::new(), Vec::new());
        loop {
            let page = store.get(cluster, &format!("/kv?scatter&limit={limit}{cursor}"));
            let page = page.json();
            let items = page["items"].as_array().unwrap_or_else(|| panic!("{page}")).clone();
            page_sizes.push(items.len());
            for item in &items {
                assert_eq!(item["key"], item["value"]);
                listed_keys.push(item["key"].as_str().unwrap().to_owned());
            }
            match page["next"].as_str() {
                Some(next) => cursor = format!("&cursor={next}"),
                None => break,
            }
        }
        assert_eq!(listed_keys, expected_keys, "the list must have each key once, in order");
        let (last_size, earlier_sizes) = page_sizes.split_last().unwrap();
        assert!(
            earlier_sizes.iter().all(|size| *size == limit) && *last_size <= limit,
            "{limit}: {page_sizes:?}"
        );
    }
    let range_target = "/kv?scatter&prefix=key-01&start=key-013&keys";
    let page = store.get(B, range_target).json();
    let listed_keys: Vec<&str> =
        page["items"].as_array().unwrap().iter().map(|it| it["key"].as_str().unwrap()).collect();
    assert_eq!(listed_keys, expected_keys[13..20]);
    // The request also succeeds with the largest possible hop count in `KV-Forwarded`. The node
    // must not overflow when it increments that count.
    let count_request = Request::get("/kv?scatter&count").with_headers(&["KV-Forwarded: 255"]);
    assert_eq!(store.call(C, &count_request).json()["count"], 100);

    // If a cluster is down, the request fails and names that cluster, instead of returning an
    // incomplete list.
    store.clusters[B].stop(0);
    let failed_list = store.get(A, "/kv?scatter&keys");
    let body = assert_problem(&failed_list, 503, "unreachable");
    assert_eq!(body["cluster"], "b");
    let map = shard_map_at(store.port(A));
    let write = store.call(A, &Request::put(&key_path(&key_owned_by(&map, "b")), b"x"));
    let body = assert_problem(&write, 503, "unreachable");
    assert_eq!((&body["cluster"], &body["outcome"]), (&json!("b"), &json!("not_applied")));
    assert_eq!(store.call(A, &Request::put(&key_path(&key_owned_by(&map, "c")), b"x")).status, 200);
}

#[test]
fn a_map_spreads_to_all_clusters_and_survives_a_restart() {
    let mut store = prepare_without_map(3);
    // Without a map, each cluster owns every key.
    for cluster in [A, B, C] {
        store.clusters[cluster].start_node(0);
        let no_map = store.get(cluster, "/carp");
        assert_problem(&no_map, 404, "no-map");
        assert_eq!(no_map.header("carp-epoch"), "");
    }
    // A cluster that has had a key is not added later.
    for cluster in [A, B] {
        assert_eq!(store.call(cluster, &Request::put("/kv/x", b"v")).status, 201);
        assert_eq!(store.call(cluster, &Request::new("DELETE", "/kv/x")).status, 200);
    }
    let first_map = short_map(&store, 1, &[A, B]).to_string();
    for cluster in [A, B] {
        let expected_answer = json!({"epoch": 1, "changed": true, "slots_left": 0});
        assert_eq!(put_map(&store, cluster, &first_map).json(), expected_answer);
    }
    store.settle();
    let present_map = store.get(A, "/carp");
    assert_eq!(put_map(&store, A, present_map.text()).json()["changed"], false);

    // Install a map with one more member in one cluster. The map spreads to the other clusters, and
    // the new member gets its share of the slots.
    let next_epoch = epoch_at(&store, A).unwrap() + 1;
    let second_map = short_map(&store, next_epoch, &[A, B, C]).to_string();
    assert_eq!(put_map(&store, A, &second_map).json()["epoch"], next_epoch);
    wait_for_slot_counts(&store, &[5462, 5461, 5461]);
    store.settle();
    let map = shard_map_at(store.port(C));
    let (path_in_c, epoch) = (key_path(&key_owned_by(&map, "c")), map.epoch().0);
    assert_eq!(store.call(A, &Request::put(&path_in_c, b"v")).status, 201);
    let check = wait_for("all clusters answer in time", || {
        let check = store.call(B, &Request::post("/carp/check", b"")).json();
        (0..3).all(|i| check["clusters"][i]["state"] != "unknown").then_some(check)
    });
    assert_eq!((&check["agree"], &check["epoch"]), (&json!(true), &json!(epoch)), "{check}");

    store.clusters[C].stop(0);
    let check = store.call(B, &Request::post("/carp/check", b"")).json();
    assert_eq!(check["agree"], false, "{check}");
    let stopped_cluster = &check["clusters"][2];
    assert_eq!(
        (&stopped_cluster["id"], &stopped_cluster["state"]),
        (&json!("c"), &json!("unknown")),
        "{check}"
    );
    assert!(stopped_cluster["error"].is_string(), "{check}");
    store.clusters[C].start_node(0);
    store.settle();
    assert_eq!(shard_map_at(store.port(C)), map);
    assert_eq!(store.get(B, &path_in_c).text(), "v");
    // The map is also in snapshots.
    assert_eq!(store.call(C, &Request::post("/cluster/snapshot", b"")).status, 200);
    store.clusters[C].stop(0);
    store.clusters[C].start_node(0);
    store.settle();
    assert_eq!(store.get(C, &path_in_c).text(), "v");
    let status = store.get(C, "/cluster/status").json();
    assert_eq!((&status["cluster_name"], &status["carp_epoch"]), (&json!("c"), &json!(epoch)));
    let config = store.get(C, "/config").json();
    assert_eq!((&config["cluster_name"], &config["carp_epoch"]), (&json!("c"), &json!(epoch)));
}

/// Regression: the new cluster took the plan in its file for the present, and served slots whose
/// keys were still elsewhere.
#[test]
fn a_new_cluster_gets_the_keys_of_the_slots_that_its_map_file_gives_it() {
    let mut store = prepare_without_map(2);
    let write_map = |store: &ShardedClusters, epoch, members| {
        let mut map = short_map(store, epoch, members);
        map["slot_bits"] = json!(4);
        fs::write(store.path("carp.json"), map.to_string()).unwrap();
    };
    write_map(&store, 1, &[A][..]);
    use_map_file(&mut store, A);
    store.clusters[A].start_node(0);
    store.settle();
    let next_epoch = epoch_at(&store, A).unwrap() + 1;
    let keys: Vec<String> = (0..20).map(|number| format!("/kv/k{number}")).collect();
    for key in &keys {
        assert_eq!(store.call(A, &Request::put(key, b"v")).status, 201);
    }

    write_map(&store, next_epoch, &[A, B]);
    store.clusters[A].stop(0);
    store.clusters[A].start_node(0);
    wait_for_epoch(&store, A, next_epoch);
    use_map_file(&mut store, B);
    store.clusters[B].start_node(0);
    wait_until("b has a map", || epoch_at(&store, B).is_some());
    wait_for_slot_counts(&store, &[8, 8]);
    for key in &keys {
        assert_eq!(store.get(B, key).text(), "v", "{key}");
    }
}

#[test]
fn the_map_can_be_read_in_several_formats() {
    let store = start(2);
    let map = shard_map_at(store.port(A));
    let full_map = store.get(A, "/carp");
    assert!(full_map.body.len() <= 48 << 10, "{}", full_map.body.len());
    let first = map.epoch().0;
    assert_eq!(full_map.header("etag"), format!("\"{first}\""));
    assert_eq!(full_map.header("carp-cluster"), "a");
    let condition = format!("If-None-Match: \"{first}\"");
    let unchanged = store.call(A, &Request::get("/carp").with_headers(&[&condition]));
    assert_eq!((unchanged.status, unchanged.body.len()), (304, 0));
    let expired_poll = store.get(A, &format!("/carp?wait={first}&timeout=200ms"));
    assert_eq!(expired_poll.status, 304);
    assert_eq!(store.get(A, "/carp?wait=0").status, 200);

    // A long poll is answered when the map changes.
    let port = store.port(A);
    let poll = std::thread::spawn(move || {
        send_once(port, &Request::get(&format!("/carp?wait={first}&timeout=100s")))
    });
    let mut second_map = short_map(&store, first + 1, &[A, B]);
    // Move only a few slots. Moves create new maps, and the node keeps only its most recent maps.
    // With many moves, it would forget the first map, which `?since` below needs.
    second_map["members"][0]["weight"] = json!(33);
    second_map["members"][1]["weight"] = json!(31);
    assert_eq!(put_map(&store, A, &second_map.to_string()).status, 200);
    let poll_response = poll.join().unwrap().unwrap();
    let polled_map = ShardMap::from_json(&poll_response.body).unwrap();
    assert!(poll_response.status == 200 && map.epoch() < polled_map.epoch());
    wait_for_slot_counts(&store, &[8448, 7936]);
    let final_map = shard_map_at(store.port(A));
    let epoch = final_map.epoch().0;

    let diff = store.get(A, &format!("/carp?since={first}")).json();
    assert_eq!(diff["changes"].as_array().unwrap().len(), map.diff(&final_map).len());
    assert!(store.get(A, "/carp?since=7777").json()["slot_owners"].is_string());
    let ranges = store.get(A, "/carp?format=ranges").json();
    assert_eq!(ranges["members"][0]["slots"], 8448);
    assert!(ranges["members"][0]["ranges"].as_str().unwrap().contains('-'));
    let table = store.get(A, "/carp.txt");
    let text = table.text();
    // The draft has 32 bits for it.
    let config_id = epoch % (1 << 32);
    let expected_start =
        format!("Proxy Array Information/1.0\r\nArrayEnabled: 1\r\nConfigID: {config_id}\r\n");
    assert!(text.starts_with(&expected_start), "{text}");
    carp::draft::MembershipTable::parse(text.as_bytes()).expect("a valid CARP draft table");

    let route = store.get(B, "/carp/route?key=%7Buser:7%7D/name").json();
    assert_eq!(
        (&route["hashed"], &route["slot"]),
        (&json!("user:7"), &json!(map.slot(b"user:7").0))
    );
    let slot = store.get(B, &format!("/carp/slots/{}", route["slot"])).json();
    assert_eq!((&slot["owner"], &slot["rank"]), (&route["owner"], &route["rank"]));
    assert_problem(&store.get(A, "/carp/slots/16384"), 404, "no-slot");
    assert_problem(&store.get(A, "/carp/route"), 400, "invalid");

    let key = key_owned_by(&final_map, "a");
    store.call(A, &Request::put(&key_path(&key), b"12345"));
    let stats = store.get(A, "/carp/stats").json();
    assert_eq!((&stats["cluster"], &stats["map"]), (&json!("a"), &json!("kv")));
    assert_eq!((&stats["keys"], &stats["slots_with_keys"]), (&json!(1), &json!(1)));
    let largest_slot =
        json!({"slot": final_map.slot(key.as_bytes()).0, "keys": 1, "bytes": key.len() + 5});
    assert_eq!(stats["top"], json!([largest_slot]));

    let request_plan = |body: Value| {
        let body = body.to_string();
        store.call(A, &Request::post("/carp/plan", body.as_bytes()))
    };
    let plan_answer =
        request_plan(json!({"add": {"id": "c", "urls": ["http://127.0.0.1:9"]}})).json();
    assert_eq!(
        (&plan_answer["moved"], &plan_answer["epoch_after"]),
        (&json!(252), &json!(epoch + 1))
    );
    assert!(ShardMap::from_json(plan_answer["map"].to_string().as_bytes()).is_ok());
    assert_problem(&request_plan(json!({"drain": "z"})), 409, "plan");
    assert_problem(&request_plan(json!({"drain": "a b"})), 400, "invalid");
    assert_eq!(epoch_at(&store, A), Some(epoch), "a plan must not change the map");
}

/// In a cluster of three nodes, every node forwards requests and accepts maps, not only the leader.
#[test]
fn followers_forward_requests_and_accept_maps() {
    budget::reserve(4);
    let mut store = prepare_without_map(2);
    store.clusters[A] = Cluster::prepare(3, &["--cluster-name", "a"]);
    store.start_all(0);
    let follower = (store.clusters[A].wait_leader() + 1) % 3;
    let mut map = short_map(&store, 1, &[A, B]);
    // A first map needs no epoch.
    map.as_object_mut().unwrap().remove("epoch");
    let map = map.to_string();
    wait_until("b accepts the map", || put_map(&store, B, &map).status == 200);
    let response = store.clusters[A].call(follower, &Request::put("/carp", map.as_bytes()));
    assert_eq!(response.status, 200, "{}", response.text());
    store.settle();
    for n in 0..30 {
        let key = key_path(&format!("key-{n}"));
        let put = store.clusters[A].call(n % 3, &Request::put(&key, b"v"));
        assert_eq!(put.status, 201, "{}", put.text());
        assert_eq!(store.clusters[B].get(0, &key), b"v");
    }
    // With the first node of `a` down, `b` forwards requests to another node of `a`.
    store.clusters[A].kill(0);
    for n in 0..30 {
        assert_eq!(store.clusters[B].get(0, &key_path(&format!("key-{n}"))), b"v");
    }
}

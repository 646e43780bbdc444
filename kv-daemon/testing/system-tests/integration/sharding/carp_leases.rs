//! What clients of one cluster meet when a second one is added: their leases, and their ranges.

use carp::{Change, Member, ShardMap};
use serde_json::json;

use crate::support::budget;
use crate::support::cluster::Cluster;
use crate::support::etcd::{base64, post_json};
use crate::support::http::{Request, send_once};
use crate::support::kv::{kv, spawn_kv};
use crate::support::sharded_clusters::{
    ShardedClusters, ShardingLayout, is_moving, to_cluster_name,
};
use crate::support::{wait_for, wait_until};

#[test]
fn a_lease_follows_its_keys_and_a_range_can_ask_for_all_clusters() {
    budget::reserve(4);
    let (mut first, second) = (Cluster::start(3, &[]), Cluster::start(1, &[]));
    let leader = first.settle();
    let port = first.ports()[first.others(leader)[0]];
    let run = |line: &str| {
        let output = kv(&Vec::from_iter(format!("-p {port} --timeout 60s {line}").split(' ')));
        assert_eq!(output.code, Some(0), "{line}: {}", output.stderr);
        output
    };
    let member = |name| Member::new(to_cluster_name(name), Vec::new());
    let mut map = ShardMap::new("kv", member("cluster-1")).unwrap();
    map.start_plan(&map.plan(Change::Add(member("b"))).unwrap()).unwrap();
    let (moving, staying): (Vec<_>, Vec<_>) =
        (0..40).map(|number| format!("web/{number:02}")).partition(|key| is_moving(&map, key));
    let lease_with = |keys: &[&String]| {
        let id = run("lease grant 1h").text().trim().to_owned();
        keys.iter().for_each(|key| drop(run(&format!("put {key} v --lease {id}"))));
        id
    };
    let alone = lease_with(&[&moving[0]]);
    let together = lease_with(&Vec::from_iter(&moving[1..6]));
    let split = lease_with(&[&moving[6], &staying[0]]);
    // The follower looks for leases in its own copy, which this read brings up to date.
    first.get(first.others(leader)[0], &format!("/kv/{}", staying[0]));

    let add = format!("carp add b --url http://127.0.0.1:{}", second.ports()[0]);
    let warnings = run(&format!("{add} --dry-run")).stderr;
    assert!(warnings.contains("Clients of etcd's API"), "{warnings}");
    let is_named = [&alone, &together, &split].map(|id| warnings.contains(&format!("lease {id} ")));
    assert_eq!(is_named, [false, false, true], "{warnings}");
    run(&format!("lease revoke {split}"));
    let short = run("lease grant 20s").text().trim().to_owned();
    let keepalive = spawn_kv(&["-p", &port.to_string(), "lease", "keepalive", &short]);
    run(&format!("put {} v --lease {short}", moving[7]));
    run(&add);

    run(&format!("lease keepalive {alone} --once"));
    let renewed = post_json(port, "lease/keepalive", json!({ "ID": together }));
    assert_eq!(renewed["result"]["TTL"], "3600");
    assert_eq!(run(&format!("lease show {together}")).json()["key_count"], 5);
    assert!(run(&format!("lease revoke {together}")).stderr.contains("deleted 5 keys"));
    assert_eq!(Vec::from_iter(run("list --keys").text().lines()), [&moving[0], &moving[7]]);

    // A put would take its key from the lease, and the client needs that key to find the cluster.
    for key in moving.iter().chain(&staying).filter(|it| **it != moving[7]) {
        run(&format!("put {key} v"));
    }
    let range = |headers: &[&str], more: &str| {
        let body =
            format!(r#"{{"key":"{}","range_end":"{}"{more}}}"#, base64("web/"), base64("web0"));
        let request = Request::post("/v3/kv/range", body.as_bytes()).with_headers(headers);
        send_once(port, &request).unwrap()
    };
    let (refused, scatter) = (range(&[], ""), &["Grpc-Metadata-Scatter: true"]);
    assert!(refused.status == 400 && refused.text().contains("scatter"), "{refused:?}");
    assert_eq!(range(scatter, "").json()["kvs"].as_array().unwrap().len(), 40);
    let page = range(scatter, r#","limit":3,"sort_order":"DESCEND""#).json();
    assert_eq!(
        json!([page["kvs"][2]["key"], page["more"], page["count"]]),
        json!([base64("web/37"), true, "40"])
    );
    assert_eq!(range(scatter, r#","revision":5"#).status, 400);

    // A slow renewal is sent several times, so their number does not tell whether the client has the map.
    let wait_for_direct_renewal = |after: u64| {
        wait_for("the client renews at the second cluster", || {
            assert!(!keepalive.has_ended(), "{}", keepalive.log());
            let renewals =
                r#"kv_http_requests_total{route="/leases/{id}",method="POST",code="200"}"#;
            let metrics = second.call(0, &Request::get("/metrics"));
            let count = metrics.text().contains(renewals).then(|| metrics.metric(renewals));
            count.filter(|it| after < *it)
        })
    };
    wait_for_direct_renewal(0);
    first.kill_all();
    wait_for_direct_renewal(wait_for_direct_renewal(0));
}

/// Three clusters, and in the first one a lease that was granted without a key. Returns its only key.
fn start_with_lease(nodes_per_cluster: usize) -> (ShardedClusters, String) {
    let layout =
        ShardingLayout { member_count: 3, spare_count: 0, nodes_per_cluster, slot_bits: 6 };
    let store = ShardedClusters::start(layout);
    let key = store.key_of(0, "lock");
    assert_eq!(grant_lease_7(&store, 0), 201);
    store.clusters[0].put(0, &format!("/kv/{key}?lease=7"), b"holder");
    (store, key)
}

fn grant_lease_7(store: &ShardedClusters, cluster: usize) -> u16 {
    store.clusters[cluster].call(0, &Request::post("/leases", br#"{"ttl":"1h","id":7}"#)).status
}

/// Moves all slots to that cluster.
fn move_all(store: &ShardedClusters, to: &str) {
    store.change_and_wait(Change::Weight(to_cluster_name(to), 1));
    for other in ["a", "b", "c"].into_iter().filter(|it| *it != to) {
        store.change_and_wait(Change::Drain(to_cluster_name(other)));
    }
}

#[test]
fn a_lease_is_found_from_every_cluster_that_it_has_left_and_keeps_its_id() {
    let (store, key) = start_with_lease(1);
    move_all(&store, "b");
    move_all(&store, "c");
    let call = |cluster: usize, method, target: &str| {
        store.clusters[cluster].call(0, &Request::new(method, target)).status
    };
    for cluster in 0..3 {
        assert_eq!(grant_lease_7(&store, cluster), 409, "at {cluster}");
        assert_eq!(call(cluster, "POST", "/leases/7/keepalive"), 200, "at {cluster}");
    }
    assert_eq!(call(1, "DELETE", "/leases/7"), 200);
    assert_eq!(call(2, "GET", &format!("/kv/{key}")), 404);
    assert_eq!(grant_lease_7(&store, 0), 201);
}

#[test]
fn a_follower_waits_for_no_revision_of_another_cluster() {
    let (mut store, key) = start_with_lease(3);
    store.change_and_wait(Change::Drain(to_cluster_name("a")));
    let owner = store.shard_map().route(key.as_bytes()).member.id.clone();
    let is_staying = |weight: &u32| {
        let map = store.map_after(Change::Weight(to_cluster_name("a"), *weight));
        map.target(map.slot(key.as_bytes())).is_some_and(|it| it.id == owner)
    };
    store.change_and_wait(Change::Weight(owner.clone(), 8));
    let weight = (1..8).find(is_staying).expect("the key stays for some weight");
    store.change_and_wait(Change::Weight(to_cluster_name("a"), weight));
    (0..100).for_each(|_| store.clusters[0].put(0, &format!("/kv/{key}?lease=7"), b"holder"));
    let (own_key, cluster) = (store.key_of(0, "k"), &mut store.clusters[0]);
    let follower = (cluster.settle() + 1) % 3;
    assert_eq!(cluster.call(follower, &Request::new("DELETE", "/leases/7")).status, 200);

    // A read that waits takes half of its time, or 0.5 s. That would be 150 s in all.
    let (mut count, target) = (0, format!("/kv/{own_key}?stale"));
    wait_until("many stale reads are answered", || {
        (0..50)
            .for_each(|_| assert_eq!(cluster.call(follower, &Request::get(&target)).status, 404));
        count += 50;
        300 <= count
    });
}

#[test]
fn a_client_of_etcd_names_the_key_of_a_lease_or_is_told_to() {
    let layout =
        ShardingLayout { member_count: 2, spare_count: 0, nodes_per_cluster: 1, slot_bits: 8 };
    let store = ShardedClusters::start(layout);
    let (port, [near, far]) =
        (store.port(0), [0, 1].map(|i| format!("{{{}}}", store.key_of(i, "job"))));
    let grant = |headers: &[&str]| {
        let request = Request::post("/v3/lease/grant", br#"{"TTL":3600}"#).with_headers(headers);
        send_once(port, &request).unwrap().json()["ID"].take()
    };
    let lock =
        |name, lease| post_json(port, "lock/lock", json!({ "name": base64(name), "lease": lease }));
    let (plain, named) = (grant(&[]), grant(&[&format!("Grpc-Metadata-Lease-Key: {far}")]));
    assert!(lock(&near, &plain)["key"].is_string());
    assert!(lock(&far, &plain)["message"].as_str().unwrap().contains("lease-key"));
    let key = lock(&far, &named)["key"].take();
    assert_eq!(post_json(port, "lease/keepalive", json!({ "ID": named }))["result"]["TTL"], "3600");
    assert_eq!(post_json(port, "kv/range", json!({ "key": key }))["count"], "1");
    post_json(port, "lease/revoke", json!({ "ID": named }));
    let range = post_json(port, "kv/range", json!({ "key": key }));
    assert!(range["header"].is_object() && range["kvs"].is_null(), "{range}");
}

#[test]
fn a_restored_cluster_forwards_to_the_leases_that_have_left_since_its_backup() {
    let (mut store, key) = start_with_lease(1);
    let set = store.back_up("set");
    store.move_tag(&key, "b");
    store.restore(0, &set);
    store.attach(&[0]);
    let cluster = &mut store.clusters[0];
    cluster.daemon(0).wait_ready();
    assert_eq!(cluster.call(0, &Request::new("DELETE", "/leases/7")).json()["deleted"], 1);
    assert_eq!(store.clusters[1].call(0, &Request::get(&format!("/kv/{key}"))).status, 404);
}

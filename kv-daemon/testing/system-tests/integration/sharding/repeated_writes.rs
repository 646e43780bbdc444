//! A write that concerns all clusters is applied once, at whichever node it is repeated.

use carp::Change;
use serde_json::{Value, json};

use crate::support::etcd::post_json;
use crate::support::http::{Request, Response};
use crate::support::kv::kv_ok;
use crate::support::sharded_clusters::{
    ShardedClusters, ShardingLayout, shard_map_at, to_cluster_name,
};
use crate::support::wait_until;

fn start(member_count: usize, spare_count: usize) -> ShardedClusters {
    let layout = ShardingLayout { member_count, spare_count, nodes_per_cluster: 1, slot_bits: 8 };
    ShardedClusters::start(layout)
}

fn grant(store: &ShardedClusters, cluster: usize, id: u64) -> Response {
    let body = json!({"ttl": "1h", "id": id}).to_string();
    store.call(cluster, &Request { body: body.as_bytes(), ..Request::new("POST", "/leases") })
}

fn write_keys(store: &ShardedClusters) {
    store.write_keys(&Vec::from_iter((0..40).map(|it| format!("e/{it}"))), 8);
}

fn delete(store: &ShardedClusters, cluster: usize, prefix: &str) -> Value {
    let target = format!("/kv?prefix={prefix}&timeout=100s");
    let request = Request::new("DELETE", &target).with_headers(&["Idempotency-Key: once"]);
    store.call(cluster, &request).json()
}

fn count_keys(store: &ShardedClusters) -> Value {
    store.get(0, "/kv?prefix=e/&count&timeout=100s").json()["count"].clone()
}

fn assert_retry_is_refused(store: &ShardedClusters, cluster: usize) {
    let refusal = delete(store, cluster, "e/");
    assert_eq!(refusal["outcome"], "unknown", "{refusal}");
    assert!(refusal.to_string().contains("list the keys"), "{refusal}");
    assert_eq!(store.get(cluster, "/kv?prefix=e/&count&timeout=100s").json()["count"], 40);
}

/// Deletes keys and writes them again, adds the last cluster, and repeats the delete in each cluster.
fn repeat_delete_after_adding_a_cluster(old_count: usize) -> ShardedClusters {
    let mut store = start(old_count, 1);
    write_keys(&store);
    assert_eq!(delete(&store, old_count - 1, "e/")["deleted"], 40);
    write_keys(&store);
    for cluster in 0..old_count {
        assert_eq!(delete(&store, cluster, "e/")["deleted"], 40);
        assert_eq!(delete(&store, cluster, "other/")["status"], 422);
    }
    store.change_and_wait(Change::Add(store.member(old_count)));
    store.settle();
    (0..=old_count).for_each(|cluster| assert_retry_is_refused(&store, cluster));
    store
}

/// Regression: the new cluster deleted its part of the new keys.
#[test]
fn a_range_delete_is_not_applied_again_by_a_new_cluster() {
    repeat_delete_after_adding_a_cluster(2);
}

/// Regression: the retry was taken for another write, and without the first cluster for a new one.
#[test]
fn a_range_delete_is_recognized_after_its_cluster_was_replaced() {
    let store = repeat_delete_after_adding_a_cluster(1);
    store.change_and_wait(Change::Drain(to_cluster_name("a")));
    kv_ok(store.port(1), "carp remove a", "");
    wait_until("the first cluster is gone", || shard_map_at(store.port(1)).members().len() == 1);
    assert_retry_is_refused(&store, 1);
}

#[test]
fn a_retry_finishes_a_range_delete_that_only_the_first_cluster_has_applied() {
    let store = start(2, 0);
    write_keys(&store);
    assert_eq!(delete(&store, 0, "e/&cluster=a")["cluster"], "a");
    store.write_keys(&[store.key_of(0, "e/new")], 8);
    assert_eq!(delete(&store, 1, "e/")["deleted"], 40);
    assert_eq!(count_keys(&store), 1);
}

/// Regression: each cluster granted it, and a request about the lease covered half of its keys.
#[test]
fn a_chosen_lease_id_is_granted_in_one_cluster_only() {
    let mut store = start(2, 0);
    let id = 7_000_000_000_000;
    assert_eq!(grant(&store, 0, id).status, 201);
    for cluster in [0, 1] {
        assert_eq!(grant(&store, cluster, id).json()["type"], "urn:kv:lease-exists");
        let refusal = post_json(store.port(cluster), "lease/grant", json!({"TTL": 60, "ID": id}));
        assert!(refusal.to_string().contains("lease already exists"), "{refusal}");
    }

    for id in 1..=20 {
        let statuses = std::thread::scope(|scope| {
            let other = scope.spawn(|| grant(&store, 1, id).status);
            [grant(&store, 0, id).status, other.join().unwrap()]
        });
        assert!(matches!(statuses, [201 | 409, 409] | [409, 201]), "{statuses:?}");
        for (name, status) in ["a", "b"].into_iter().zip(statuses) {
            let shown = store.get(0, &format!("/leases/{id}?cluster={name}"));
            assert_eq!(shown.status == 200, status == 201, "{}", shown.text());
        }
    }

    store.clusters[0].kill_all();
    let refusal = grant(&store, 1, id).json();
    assert_eq!((&refusal["status"], &refusal["outcome"]), (&json!(503), &json!("not_applied")));
}

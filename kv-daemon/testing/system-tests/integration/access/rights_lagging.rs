//! A node that has missed a change of the rights is no way around it.

use serde_json::json;

use crate::support::rights::{Caller, SecuredStore};
use crate::support::wait_until;

/// The rights arrive while the request waits for the leader.
#[test]
fn a_returning_node_gives_no_backup_by_the_rights_that_it_had() {
    let mut store = SecuredStore::start();
    let (nobody, key) = (Caller::nobody(store.port(1)), store.key_of(1, "secret"));
    store.miss(|a| a.enable().expect(201, &format!("PUT /kv/{key}")));
    let lines = ["GET /backup?timeout=100s", "POST /v3/maintenance/snapshot"];
    let requests = lines.map(|line| nobody.begin(line, &["Content-Length: 0"]));
    // Without a leader, it still takes rights to be off.
    nobody.expect(200, "GET /config");
    store.resume();
    for (line, mut connection) in lines.into_iter().zip(requests) {
        let response = connection.receive("GET").unwrap();
        assert!([400, 401, 503].contains(&response.status), "{line}: {}", response.status);
    }
    nobody.expect(401, "GET /backup");
    let refusal = nobody.etcd("maintenance/snapshot", json!({})).to_string();
    assert!(refusal.contains("user name is empty"), "{refusal}");
}

#[test]
fn a_returning_node_asks_other_clusters_in_the_name_of_its_client() {
    let mut store = SecuredStore::start();
    let (nobody, map) = (Caller::nobody(store.port(1)), store.shard_map().to_json());
    let root = store.miss(|a| a.enable());
    // Each node of `a` has the rights.
    for port in store.clusters[0].ports() {
        root.at(port).expect(200, "GET /kv?count&cluster=a");
    }
    let line = format!("POST /carp/leases {map}");
    nobody.expect(401, &line);
    let progress = nobody.expect(200, "GET /carp/moves?timeout=30s").json();
    assert!(progress["clusters"][0]["keys"].is_null(), "{progress}");
    assert!(progress.to_string().contains("its rights are on"), "{progress}");
    store.resume();
    wait_until("both clusters answer root", || {
        root.at(nobody.port).expect(200, &line).json()["moving"].is_array()
    });
}

#[test]
fn a_change_whose_body_arrives_after_the_rights_is_refused() {
    let store = SecuredStore::with_nodes(1);
    let nobody = Caller::nobody(store.port(0));
    let requests = [
        ("PATCH /carp/members/b", r#"{"weight":7}"#),
        ("POST /cluster/leader", r#"{"id":"node1"}"#),
        ("PATCH /cluster/nodes/node1", r#"{"voter":true}"#),
    ];
    let connections = requests.map(|(line, body)| {
        let length = format!("Content-Length: {}", body.len());
        let mut connection = nobody.begin(line, &[&length, "Expect: 100-continue"]);
        assert!(connection.read_head().unwrap().0.contains("100"));
        connection
    });
    nobody.enable();
    for ((line, body), mut connection) in requests.into_iter().zip(connections) {
        connection.send(body.as_bytes()).unwrap();
        assert_eq!(connection.receive("POST").unwrap().status, 401, "{line}");
    }
}

/// No cluster is left that could have newer rights.
#[test]
fn a_restored_cluster_that_forgets_all_others_goes_by_the_rights_of_its_backup() {
    for has_rights_in_backup in [true, false] {
        let mut store = SecuredStore::with_nodes(1);
        let nobody = Caller::nobody(store.port(1));
        let admin = if has_rights_in_backup { nobody.enable() } else { nobody.clone() };
        store.restore_b_alone(&admin.own_backup());
        admin.expect(200, "GET /readyz?exclude=storage");
        admin.expect(503, "PUT /kv/a");

        let clusters = json!({ "b": store.member(1).urls });
        let wish = json!({ "clusters": clusters, "forget": ["a"], "accept_data_loss": true });
        let attach = format!("POST /carp/attach {wish}");
        if has_rights_in_backup {
            nobody.expect(401, &attach);
        }
        admin.expect(200, &attach);
        admin.expect(201, "PUT /kv/a");
        nobody.expect(if has_rights_in_backup { 401 } else { 200 }, "GET /kv/a");
        admin.expect(200, "GET /readyz");
    }
}

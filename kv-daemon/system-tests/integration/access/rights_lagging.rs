//! A node that has missed a change of the rights is no way around it.

use serde_json::json;

use crate::support::kv::{kv, kv_ok};
use crate::support::rights::{Caller, SecuredStore};
use crate::support::{wait_for, wait_until};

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

/// The cluster cannot tell who has been deleted since its backup, or whether rights were turned on.
#[test]
fn only_a_token_of_the_file_ends_the_wait_for_a_lost_cluster() {
    for has_rights_in_backup in [true, false] {
        let mut store = SecuredStore::with_nodes(1);
        let nobody = Caller::nobody(store.port(1));
        let admin = if has_rights_in_backup { nobody.enable() } else { nobody };
        store.restore_b_alone(&admin.own_backup());
        admin.expect(200, "GET /carp");
        for line in ["DELETE /carp/members/a?accept_data_loss", "POST /carp/attach"] {
            let refusal = wait_for("the cluster waits for the rights", || {
                Some(admin.expect(503, line)).filter(|it| it.problem_kind() == "no-rights")
            });
            assert!(refusal.text().contains("--auth-file"), "{line}: {}", refusal.text());
        }

        let file = store.path("tokens").display().to_string();
        let made = kv(&["token", "new", "ada", "--role", "admin", "--file", &file]);
        let ada = admin.with_token(made.text().trim());
        let b = &mut store.clusters[1];
        b.stop(0);
        b.node_setup_mut(0).flags.push(format!("--auth-file={file}"));
        b.spawn_node(0);
        b.daemon(0).wait_for_log_text("restored the snapshot");
        ada.expect(200, "GET /carp");
        let forget = format!("--token {} carp forget a --accept-data-loss --yes", ada.token);
        kv_ok(ada.port, &forget, "");
        ada.expect(201, "PUT /kv/a");
        ada.expect(200, "GET /readyz");
    }
}

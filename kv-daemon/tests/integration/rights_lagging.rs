//! A node that has missed a change of the rights is no way around it.

use serde_json::json;

use crate::support::rights::{Caller, SecuredStore};

/// The node used to check its client before it waited for the leader, and not after.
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

/// The node used to send the new map to the coordinator in its own name.
#[test]
fn a_returning_node_changes_no_map_by_the_rights_that_it_had() {
    let mut store = SecuredStore::start();
    let (nobody, root) = (Caller::nobody(store.port(1)), store.miss(|a| a.enable()));
    let line = r#"PATCH /carp/members/b {"weight":7}"#;
    assert_eq!(nobody.send(line, &[]).status, 503);
    store.resume();
    nobody.expect(401, line);
    assert_eq!(root.expect(200, "GET /carp").json()["members"][1]["weight"], 1);
    root.at(nobody.port).expect(200, line);
    assert_eq!(root.expect(200, "GET /carp").json()["members"][1]["weight"], 7);
}

/// A client without a token used to be checked only before its body.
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

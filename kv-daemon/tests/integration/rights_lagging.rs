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

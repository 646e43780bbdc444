//! One team neither harms another, nor learns how many keys that has.

use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::kv::{kv_at, new_token};
use crate::support::rights::Caller;

/// Returns `root`, the user `pay`, and a token of the file for `web/`.
fn start() -> (Cluster, [Caller; 3]) {
    let mut cluster = Cluster::prepare(1, &[]);
    let (nobody, file) =
        (Caller::nobody(cluster.ports()[0]), cluster.sandbox.path("tokens").display().to_string());
    let admin = nobody.with_token(&new_token(&file, "admin", &["--role", "admin"]));
    let web = nobody.with_token(&new_token(&file, "web", &["--role", "write", "--prefix", "web/"]));
    cluster.node_setup_mut(0).flags.push(format!("--auth-file={file}"));
    cluster.start_node(0);
    let root = admin.enable();
    let pay = root.add_team("pay");
    (cluster, [root, pay, web])
}

#[test]
fn the_key_of_another_team_ends_no_renewals() {
    let (mut cluster, [root, pay, web]) = start();
    let shop = root.add_team("shop");
    let renew = |id| format!("POST /leases/{id}/keepalive");
    [1, 2]
        .iter()
        .for_each(|id| _ = pay.expect(201, &format!(r#"POST /leases {{"ttl":"1h","id":{id}}}"#)));
    pay.expect(201, "PUT /kv/pay/lock?lease=1");
    [1, 2].iter().for_each(|id| _ = web.expect(201, &format!("PUT /kv/web/{id}?lease={id}")));
    root.expect(200, "POST /cluster/snapshot");
    cluster.stop(0);
    cluster.start_node(0);
    for id in [1, 2] {
        pay.expect(200, &renew(id));
        shop.expect(403, &renew(id));
    }
    pay.expect(201, "PUT /kv/pay/other-lock?lease=1");
    pay.expect(201, r#"POST /leases {"ttl":"1h","id":3}"#);
    root.change_role("pay", "grant", "more/", "read write");
    pay.expect(201, "PUT /kv/more/lock?lease=3");
    root.change_role("pay", "revoke", "more/", "read write");
    pay.expect(403, &renew(3));
    pay.expect(200, &renew(1));
    root.change_role("pay", "revoke", "pay/", "write");
    pay.expect(403, &renew(1));
}

#[test]
fn a_lease_counts_no_keys_of_others() {
    let (_cluster, [root, pay, web]) = start();
    root.expect(200, r#"POST /auth/users {"name":"idle"}"#);
    pay.expect(201, r#"POST /leases {"ttl":"1h","id":1}"#);
    // More than a lease lists.
    for batch in 0..22 {
        let keys = (0..50).map(|it| format!("pay/{batch}/{it}"));
        let attach = |key: String| {
            [
                json!({ "put": { "key": key, "value": "" } }),
                json!({ "expire": { "key": key, "lease": 1 } }),
            ]
        };
        let body = json!({ "success": Vec::from_iter(keys.flat_map(attach)) });
        pay.expect(200, &format!("POST /txn {body}"));
    }
    web.expect(201, "PUT /kv/web/a?lease=1");
    for (caller, count) in [(&root, 1101), (&pay, 1100), (&web, 1), (&root.new_token("idle").0, 0)]
    {
        assert_eq!(caller.expect(200, "GET /leases/1").json()["key_count"], count);
    }
}

#[test]
fn an_undo_counts_no_keys_of_others() {
    let (_cluster, [root, pay, _]) = start();
    ["pay/a", "web/a", "web/b", "web/c"]
        .iter()
        .for_each(|it| _ = root.expect(201, &format!("PUT /kv/{it}")));
    let revision = &root.expect(200, "DELETE /kv?all").json()["revision"];
    assert_eq!(pay.expect(200, &format!("POST /undo?dry_run&rev={revision}")).json()["hidden"], 1);
    let output = kv_at(pay.port, &format!("--token {} undo {revision}", pay.token));
    assert_eq!(output.code, Some(8), "{output:?}");
    assert!(output.stderr.contains("left other keys alone: not yours to read"), "{output:?}");
}
